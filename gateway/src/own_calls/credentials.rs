//! The gateway's own user in the upstream. The gateway fills the mirror and writes its own keys as this user.

use std::time::Duration;

use forebay_proto::{
    Error,
    etcdserverpb::{AuthenticateRequest, AuthenticateResponse},
    methods::AUTHENTICATE,
};
use http::HeaderValue;
use tonic::{Code, Status};

use super::{caller::UpstreamCaller, identity::CallerIdentity};

/// Name and password of an upstream user.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub name: String,
    pub password: String,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Time limit for a login. Checking a password is slow on purpose.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Identity of the gateway's own calls: its configured user, or anonymous.
pub(crate) struct GatewayUser {
    credentials: Option<Credentials>,
    identity: CallerIdentity,
}

impl GatewayUser {
    pub(crate) fn new(credentials: Option<Credentials>) -> GatewayUser {
        GatewayUser { credentials, identity: CallerIdentity::default() }
    }

    /// Returns the identity for the gateway's next call.
    pub(crate) fn identity(&self) -> &CallerIdentity {
        &self.identity
    }

    /// Gets a new token if a user is configured. An upstream with auth disabled needs no token.
    pub(crate) async fn authenticate(&mut self, caller: &UpstreamCaller) -> Result<(), Status> {
        self.identity = CallerIdentity::default();
        let Some(Credentials { name, password }) = &self.credentials else { return Ok(()) };
        let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
        let anonymous = CallerIdentity::default();
        let result = caller.unary::<AuthenticateResponse>(AUTHENTICATE, &request, &anonymous, TIMEOUT).await;
        let token = match result {
            Ok(response) => response.token,
            // Auth is disabled, or the upstream has no Auth service.
            Err(status) if status.message() == Error::AuthNotEnabled.message() => return Ok(()),
            Err(status) if status.code() == Code::Unimplemented => return Ok(()),
            Err(status) => return Err(status),
        };
        let mut token = HeaderValue::try_from(token)
            .map_err(|_| Status::internal("the upstream's auth token is not a valid metadata value"))?;
        token.set_sensitive(true);
        self.identity = CallerIdentity::with_token(token);
        Ok(())
    }
}
