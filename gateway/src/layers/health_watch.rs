//! Answers the stream of the gRPC health service for a gateway that has several endpoints.
//!
//! A client that checks health sends no calls while this stream says NOT_SERVING. A forwarded stream would say so
//! whenever its member stops or defragments, although the gateway has other members.

use std::time::Duration;

use forebay_edge::{Body, Response, grpc};
use forebay_proto::health::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus};
use futures::stream;
use tokio::time;

use crate::{
    request::call::{Call, CallFailure, Handler, SkippableLayer},
    upstream::{Pool, Upstream},
};

/// Largest request. It contains only the name of a service.
const REQUEST_BYTES_MAX: usize = 4096;
/// How long the first response waits for an endpoint, so that a gateway that is still connecting fails no calls.
const FIRST_WAIT_MAX: Duration = Duration::from_secs(1);
/// How often a stream looks for a change.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Layer that reports whether any endpoint takes calls.
pub(crate) struct HealthWatchLayer<S> {
    inner: S,
    upstream: Upstream,
}

impl<S> HealthWatchLayer<S> {
    /// Reports the health of `upstream`, to which `inner` leads.
    pub(crate) fn new(inner: S, upstream: Upstream) -> HealthWatchLayer<S> {
        HealthWatchLayer { inner, upstream }
    }
}

impl<S: Handler> SkippableLayer for HealthWatchLayer<S> {
    type Inner = S;

    fn inner(&self) -> &S {
        &self.inner
    }
}

impl<S: Handler> Handler for HealthWatchLayer<S> {
    /// Must get only Watch calls of the health service. `stack.rs` takes all other calls past this layer.
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let pool = match &self.upstream {
            Upstream::Remote(pool) if pool.health().len() > 1 && !grpc::requires_leader(call.request.headers()) => pool,
            // The only member reports a change sooner than a probe finds it. Only members end a stream without a leader.
            _ => return self.inner.handle(call).await,
        };
        let (_, check) = grpc::unary::<HealthCheckRequest>(call.request, REQUEST_BYTES_MAX).await?;
        let _ = time::timeout(FIRST_WAIT_MAX, pool.ready()).await;
        let is_known = check.service.is_empty();
        let changes = stream::unfold((pool.clone(), None), move |(pool, reported)| async move {
            loop {
                let status = if is_known { serving_status(&pool) } else { ServingStatus::ServiceUnknown };
                if Some(status) != reported {
                    let response = grpc::encode(&HealthCheckResponse { status: status.into() });
                    return Some((Ok::<_, tonic::Status>(response), (pool, Some(status))));
                }
                time::sleep(POLL_INTERVAL).await;
            }
        });
        Ok(grpc::respond(Body::grpc_stream(changes)).into())
    }
}

fn serving_status(pool: &Pool) -> ServingStatus {
    if pool.fault().is_none() { ServingStatus::Serving } else { ServingStatus::NotServing }
}
