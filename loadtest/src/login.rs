//! The user of a target, and the token that all its connections share.

use std::sync::{Arc, RwLock};

use anyhow::Context as _;
use forebay_proto::etcdserverpb::{AuthenticateRequest, auth_client::AuthClient};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    service::Interceptor,
    transport::Channel,
};

/// A user's name, password and latest token.
pub struct Login {
    name: String,
    password: String,
    /// The number of logins, and the token of the last one.
    latest: RwLock<(u64, Option<MetadataValue<Ascii>>)>,
    /// Held while an expired token is replaced, so that one login serves all clients.
    pub(crate) renewing: tokio::sync::Mutex<()>,
}

impl Login {
    /// Creates a user who has not logged in yet.
    pub fn new(name: String, password: String) -> Login {
        Login { name, password, latest: RwLock::default(), renewing: tokio::sync::Mutex::default() }
    }

    pub(crate) fn logins(&self) -> u64 {
        self.latest.read().expect("nothing panics under this lock").0
    }

    pub(crate) async fn log_in(&self, channel: Channel) -> anyhow::Result<()> {
        let request = AuthenticateRequest { name: self.name.clone(), password: self.password.clone() };
        let answer = AuthClient::new(channel).authenticate(request).await;
        let answer = answer.with_context(|| format!("cannot log in as {}", self.name))?.into_inner();
        let token = answer.token.parse().context("the token is not a valid header")?;
        let mut latest = self.latest.write().expect("nothing panics under this lock");
        *latest = (latest.0 + 1, Some(token));
        Ok(())
    }
}

/// Adds the latest token to every request.
#[derive(Clone)]
pub struct Token(pub(crate) Option<Arc<Login>>);

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(login) = &self.0
            && let Some(token) = &login.latest.read().expect("nothing panics under this lock").1
        {
            request.metadata_mut().insert("authorization", token.clone());
        }
        Ok(request)
    }
}
