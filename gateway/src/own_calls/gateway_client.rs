//! Client for the gateway's own keys, for counting objects, and for announcing quotas to a cluster of Forebay members.
//!
//! Client requests never use the gateway's user, and calls of this client never use a client's token.

use std::time::Duration;

use bytes::Bytes;
use forebay_edge::grpc;
use forebay_proto::{
    Error,
    methods::{Method, Scope},
};
use http::HeaderName;
use prost::Message;
use tokio::sync::Mutex;
use tonic::Status;

use crate::{
    own_calls::{
        caller::{UpstreamCaller, decode},
        credentials::{Credentials, GatewayUser, LOGINS_MAX},
        identity::{needs_login, needs_user},
    },
    upstream::Upstream,
};

/// Calls the upstream as the gateway's own user.
pub(crate) struct GatewayClient {
    caller: UpstreamCaller,
    own: Mutex<GatewayUser>,
    has_user: bool,
}

impl GatewayClient {
    /// Creates a client for this upstream user. Without a user, the calls are anonymous.
    pub(crate) fn new(upstream: Upstream, user: Option<Credentials>) -> GatewayClient {
        let has_user = user.is_some();
        GatewayClient { caller: UpstreamCaller::new(upstream), own: Mutex::new(GatewayUser::new(user)), has_user }
    }

    /// Returns true if the operator has given the gateway a user, as an upstream with auth needs.
    pub(crate) fn has_user(&self) -> bool {
        self.has_user
    }

    pub(crate) fn upstream(&self) -> &Upstream {
        self.caller.upstream()
    }

    /// Sends one request and waits for one response, each attempt at most for `timeout`. If the upstream rejects the
    /// token, the client logs in again and repeats the call, a few times at most.
    ///
    /// Calls about the cluster require a leader. etcd confirms one linearizable read at a time, so without a quorum a
    /// read of ours would delay the error of a client's read by up to seven seconds.
    pub(crate) async fn unary<M: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
        timeout: Duration,
    ) -> Result<M, Status> {
        self.unary_with_mark(path, request, timeout, None).await
    }

    /// Like [`GatewayClient::unary`], with a metadata key for an upstream that is a gateway.
    pub(crate) async fn unary_with_mark<M: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
        timeout: Duration,
        mark: Option<HeaderName>,
    ) -> Result<M, Status> {
        decode(self.unary_bytes(path, grpc::encode(request), timeout, mark).await?)
    }

    /// The part of [`GatewayClient::unary`] that is compiled only once.
    async fn unary_bytes(
        &self,
        path: &'static str,
        request: Bytes,
        timeout: Duration,
        mark: Option<HeaderName>,
    ) -> Result<Bytes, Status> {
        let caller = self.caller.with_mark(mark).with_leader_required(Method::find(path).scope == Scope::Cluster);
        let mut logins = 0;
        loop {
            let identity = self.own.lock().await.identity().clone();
            let answered = caller.unary_bytes(path, request.clone(), &identity, timeout).await;
            // After a restore, etcd does not refuse an old simple token. It waits for the token's raft index.
            if self.has_user
                && answered.as_ref().is_err_and(|status| Error::Timeout.matches(status))
                && let Ok(mut own) = self.own.try_lock()
                && *own.identity() == identity
            {
                own.forget_simple_token();
            }
            let wants_token = |status: &Status| {
                needs_login(status) || Error::UserEmpty.matches(status) || identity.is_anonymous() && needs_user(status)
            };
            if !self.has_user || logins == LOGINS_MAX || !answered.as_ref().err().is_some_and(wants_token) {
                return answered;
            }
            logins += 1;
            let mut own = self.own.lock().await;
            // Another call may have logged in meanwhile.
            if *own.identity() == identity {
                own.authenticate(&caller).await?;
            }
        }
    }
}
