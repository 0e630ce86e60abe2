//! The additional steps of a login: its permit before, and its token or wrong password afterwards.
//!
//! A wrong password counts only after the upstream has refused it. So that few passwords can be tried before the first
//! refusal counts, each address may have only a few logins under way. Its other logins wait.

use std::{
    hash::{BuildHasher as _, RandomState},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use forebay_edge::{Body, Response, grpc};
use forebay_policies::{
    Client,
    failed_logins::{BYSTANDERS_MAX, FailedLoginLimiter},
    host_address,
};
use forebay_proto::{Error, etcdserverpb::AuthenticateResponse};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::{AdmissionState, refusal::Refusal};
use crate::{
    clock::now,
    request::{admitted::AdmittedRequest, call::CallFailure},
    response,
};

/// Logins that one address may have under way. A large value lets more wrong passwords through before they count. With
/// a small value, clients that start together wait longer.
const CONCURRENT_LOGINS_MAX: usize = 16;
/// Number of semaphores. Addresses are distributed over them by a keyed hash, so a client cannot find out with which
/// addresses it shares one.
const SHARDS: usize = 1024;

/// Limits how many logins run at once, and delays logins after failed ones.
pub(super) struct LoginLimiter {
    hasher: RandomState,
    shards: Box<[Arc<Semaphore>]>,
    failed: Mutex<FailedLoginLimiter>,
    bystanders: Semaphore,
}

impl Default for LoginLimiter {
    fn default() -> LoginLimiter {
        let shards = (0..SHARDS).map(|_| Arc::new(Semaphore::new(CONCURRENT_LOGINS_MAX))).collect();
        let failed = Mutex::new(FailedLoginLimiter::new(RandomState::new(), now(), 1));
        LoginLimiter { hasher: RandomState::new(), shards, failed, bystanders: Semaphore::new(BYSTANDERS_MAX) }
    }
}

impl LoginLimiter {
    /// Waits until a login may start. It ends when the permit is dropped. The error tells the client how long it must
    /// wait because of its wrong passwords. The request's `message` stands for its password.
    pub(super) async fn acquire(
        &self,
        address: IpAddr,
        user: &[u8],
        message: &[u8],
    ) -> Result<OwnedSemaphorePermit, Refusal> {
        let shard = self.hasher.hash_one(host_address(address)) as usize % SHARDS;
        loop {
            let permit = Arc::clone(&self.shards[shard]).acquire_owned().await.expect("the semaphore is never closed");
            let wait = self.check(address, user, message)?;
            if wait.is_zero() {
                return Ok(permit);
            }
            drop(permit);
            let _place = self.bystanders.try_acquire().map_err(|_| Refusal::guesses(wait))?;
            tokio::time::sleep(wait).await;
        }
    }

    /// Returns how long a login must wait for the wrong passwords of others at its address. Fails for its own.
    pub(super) fn check(&self, address: IpAddr, user: &[u8], message: &[u8]) -> Result<Duration, Refusal> {
        self.failed.lock().check(now(), address, user, message).map_err(Refusal::guesses)
    }
}

impl AdmissionState {
    /// Remembers the user of a new token, or counts a wrong password.
    pub(super) async fn record_login(
        &self,
        admitted: &AdmittedRequest,
        response: Box<Response>,
    ) -> Result<Box<Response>, CallFailure> {
        let (mut head, body) = response.into_parts();
        let user = admitted.login().and_then(|(_, user)| std::str::from_utf8(user).ok());
        match response::unary(Response::from_parts(head.clone(), body).into()).await? {
            Ok((message, trailers)) => {
                if let (Some(user), Ok(answer)) = (user, AuthenticateResponse::decode(message.clone())) {
                    self.identities.logged_in(user, &answer.token);
                }
                Ok(Response::from_parts(head, Body::with_trailers(grpc::framed(&message), trailers)).into())
            }
            Err(trailers) => {
                let status = response::status(&trailers);
                if let Some(user) = user.filter(|_| Error::AuthNotEnabled.matches(&status)) {
                    refuse_user_with_namespace(admitted, user)?;
                }
                if Error::AuthFailed.matches(&status)
                    && let Some((address, user)) = admitted.login()
                {
                    self.logins.failed.lock().failed(now(), address, user, &admitted.message);
                }
                head.headers.extend(trailers);
                Ok(Response::from_parts(head, Body::empty()).into())
            }
        }
    }
}

/// Fails if a login would have put the client into another namespace. When clients hear that auth is off, they go on
/// without a token, and would read and delete the keys of others.
fn refuse_user_with_namespace(admitted: &AdmittedRequest, user: &str) -> Result<(), Status> {
    let policy = &admitted.policy.policy;
    let as_user =
        |user: Option<&str>| policy.namespace(&Client { user: user.map(Into::into), ..admitted.client.clone() });
    let Some(namespace) = as_user(Some(user)).filter(|namespace| Some(*namespace) != as_user(None)) else {
        return Ok(());
    };
    tracing::warn!(namespace = namespace.name, "refused a login: a namespace for users needs auth, which is off");
    let name = &namespace.name;
    Err(Status::failed_precondition(format!("forebay: namespace {name} is for users, but auth is not enabled")))
}
