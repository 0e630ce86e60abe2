//! Makes the gRPC health service describe a gateway that has several endpoints, instead of one of its members.
//!
//! A client that checks health sends no calls while it is told NOT_SERVING. A member says so when it stops or
//! defragments, although the gateway has other members.

use std::time::Duration;

use bytes::Bytes;
use forebay_edge::{Body, Request, Response, grpc};
use forebay_proto::{
    health::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus},
    methods::Rpc,
};
use futures::{FutureExt as _, stream};
use prost::Message as _;
use tokio::time;
use tonic::Status;

use crate::{
    request::call::{Call, CallFailure, Handler, SkippableLayer},
    response,
    upstream::{Pool, Upstream},
};

/// Largest request. It contains only the name of a service.
const REQUEST_BYTES_MAX: usize = 4096;
/// How long a stream waits for a connection to an endpoint, so that a gateway that is connecting fails no calls.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(1);
/// How often a stream looks for a change.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Layer that reports whether any endpoint takes calls.
pub(crate) struct HealthLayer<S> {
    inner: S,
    upstream: Upstream,
}

impl<S> HealthLayer<S> {
    /// Reports the health of `upstream`, to which `inner` leads.
    pub(crate) fn new(inner: S, upstream: Upstream) -> HealthLayer<S> {
        HealthLayer { inner, upstream }
    }
}

impl<S: Handler> SkippableLayer for HealthLayer<S> {
    type Inner = S;

    fn inner(&self) -> &S {
        &self.inner
    }
}

impl<S: Handler> Handler for HealthLayer<S> {
    /// Must get only Check and Watch calls of the health service. `stack.rs` takes all other calls past this layer.
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let pool = match &self.upstream {
            Upstream::Remote(pool) if pool.endpoint_count() > 1 => pool,
            // The only member reports a change sooner than a probe finds it.
            _ => return self.inner.handle(call).await,
        };
        match call.method.rpc {
            // Checks are forwarded, because other gateways use them to find loops and to ask for a leader.
            Rpc::HealthCheck => correct_check(self.inner.handle(call).await?, pool).boxed().await,
            // Only a member ends a stream when it loses its leader.
            _ if grpc::requires_leader(call.request.headers()) => self.inner.handle(call).await,
            _ => watch(call.request, pool).boxed().await,
        }
    }
}

/// Replaces a member's NOT_SERVING by SERVING if another member serves.
async fn correct_check(response: Box<Response>, pool: &Pool) -> Result<Box<Response>, CallFailure> {
    response::rewrite_unary(response, async |message| {
        let is_wrong = response::is_not_serving(&message) && pool.check_serving().await;
        Ok(if is_wrong { encode(ServingStatus::Serving) } else { message })
    })
    .await
}

/// Streams the state of all endpoints, and the new state at each change.
async fn watch(request: Request, pool: &Pool) -> Result<Box<Response>, CallFailure> {
    let (_, check) = grpc::unary::<HealthCheckRequest>(request, REQUEST_BYTES_MAX).await?;
    let is_known = check.service.is_empty();
    let changes = stream::unfold((pool.clone(), None), move |(pool, reported)| async move {
        loop {
            let status = if is_known { serving_status(&pool).await } else { ServingStatus::ServiceUnknown };
            if Some(status) != reported {
                return Some((Ok::<_, Status>(grpc::framed(&encode(status))), (pool, Some(status))));
            }
            time::sleep(POLL_INTERVAL).await;
        }
    });
    Ok(grpc::respond(Body::grpc_stream(changes)).into())
}

async fn serving_status(pool: &Pool) -> ServingStatus {
    let _ = time::timeout(CONNECT_WAIT_MAX, pool.ready()).await;
    if pool.is_serving() { ServingStatus::Serving } else { ServingStatus::NotServing }
}

fn encode(status: ServingStatus) -> Bytes {
    HealthCheckResponse { status: status.into() }.encode_to_vec().into()
}
