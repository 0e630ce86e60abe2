//! Confirms a change of auth or members, a login or a compaction only after the members have applied it.
//!
//! Members decide later calls by these without asking the leader, and the client's next call may reach any member. The
//! layer is above admission, so a call that waits here holds neither a seat nor one of its address's logins.

use forebay_edge::Response;
use forebay_proto::{etcdserverpb::AuthenticateResponse, methods::Rpc};
use futures::FutureExt as _;
use prost::Message as _;

use crate::{
    own_calls::identity::index_in_token,
    request::call::{Call, CallFailure, Handler, SkippableLayer},
    response,
    upstream::Upstream,
};

/// Layer that lets all members catch up before a client gets its response.
pub(crate) struct ReadBarrierLayer<S> {
    inner: S,
    upstream: Upstream,
}

impl<S> ReadBarrierLayer<S> {
    pub(crate) fn new(inner: S, upstream: Upstream) -> ReadBarrierLayer<S> {
        ReadBarrierLayer { inner, upstream }
    }
}

impl<S: Handler> SkippableLayer for ReadBarrierLayer<S> {
    type Inner = S;

    fn inner(&self) -> &S {
        &self.inner
    }
}

impl<S: Handler> Handler for ReadBarrierLayer<S> {
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let (rpc, deadline) = (call.method.rpc, call.deadline);
        let response = self.inner.handle(call).boxed().await?;
        let pool = match &self.upstream {
            Upstream::Remote(pool) if pool.endpoint_count() > 1 => pool,
            _ => return Ok(response),
        };
        let confirming = response::rewrite_unary(response, async |message| {
            // Members need no state to check a JWT.
            let is_simple_token = |login: AuthenticateResponse| index_in_token(login.token.as_bytes()).is_some();
            if rpc != Rpc::Authenticate || AuthenticateResponse::decode(message.clone()).is_ok_and(is_simple_token) {
                pool.catch_up_all(deadline).await;
            }
            Ok(message)
        });
        confirming.boxed().await
    }
}
