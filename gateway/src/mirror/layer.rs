//! The layer that decides which calls the mirror gets, and counts how they were served.

use std::{sync::Arc, time::Duration};

use forebay_edge::{Response, grpc};
use forebay_policies::Rpc;
use futures::FutureExt as _;
use http::HeaderMap;
use tonic::Status;

use super::{
    compactions,
    metrics::MirrorOutcome,
    reads::{self, RangeForm, ReadOutcome},
    start::ActiveMirror,
    watches,
};
use crate::{
    own_calls::identity::CallerIdentity,
    request::call::{Call, CallFailure, Handler, SkippableLayer},
    response::interruption::interrupt,
};

/// How long a new watch stream waits while the mirror is being filled. When a gateway starts, all clients connect at
/// once.
const FILL_MAX: Duration = Duration::from_secs(5);

/// Layer that answers from the mirror. Without a mirror, it passes every call on.
pub(crate) struct MirrorLayer<S> {
    inner: S,
    active: Option<Arc<ActiveMirror>>,
}

impl<S> MirrorLayer<S> {
    /// Creates the layer. Calls that the mirror does not answer go to `inner`.
    pub(crate) fn new(inner: S, active: Option<Arc<ActiveMirror>>) -> MirrorLayer<S> {
        MirrorLayer { inner, active }
    }
}

impl<S: Handler> SkippableLayer for MirrorLayer<S> {
    type Inner = S;

    fn inner(&self) -> &S {
        &self.inner
    }
}

impl<S: Handler> Handler for MirrorLayer<S> {
    /// Must get only ranges, watches, keep-alives and compactions. `stack.rs` takes all other calls past this layer.
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let Some(active) = &self.active else { return self.inner.handle(call).await };
        if grpc::requires_leader(call.request.headers()) {
            active.state.leader.check().boxed().await?;
        }
        let call = match call.method.rpc {
            Rpc::Range | Rpc::RangeStream => match active.range(call).await? {
                ReadOutcome::Answered(response) => return Ok(response),
                ReadOutcome::Pass(call, _) => call,
            },
            Rpc::Watch => match active.watch(call).boxed().await? {
                Ok(response) => return Ok(response.into()),
                Err(call) if active.awaits_recheck(call.request.headers()) => {
                    let served = active.state.next_serving().map(|()| Status::unavailable(watches::CHECK_AGAIN).into());
                    return Ok(interrupt(*self.inner.handle(call).boxed().await?, served.boxed()));
                }
                Err(call) => call,
            },
            Rpc::LeaseKeepAlive if !has_unusual_metadata(call.request.headers()) => {
                let identity = active.state.identity_of(call.request.headers());
                return Ok(active.tracker.raise_headers(active.renewals.serve(call, identity)).into());
            }
            Rpc::Compact => compactions::wait_for_mirror(&active.state, call).boxed().await,
            _ => call,
        };
        self.inner.handle(call).await
    }
}

impl ActiveMirror {
    async fn range(&self, call: Box<Call>) -> Result<ReadOutcome, CallFailure> {
        let outcome = match self.state.serving() {
            None => ReadOutcome::Pass(call, MirrorOutcome::Absent),
            Some(_) if has_unusual_metadata(call.request.headers()) || self.may_be_unsupported(&call) => {
                ReadOutcome::Pass(call, MirrorOutcome::Uncovered)
            }
            Some(serving) => {
                let form = match call.method.rpc {
                    Rpc::Range => RangeForm::Whole,
                    _ => RangeForm::Chunks(self.max_request),
                };
                let answered = reads::range(&self.state, serving, call, form).boxed().await;
                answered.inspect_err(|_| self.state.metrics.served(MirrorOutcome::Unavailable))?
            }
        };
        self.state.metrics.served(match &outcome {
            ReadOutcome::Answered(_) => MirrorOutcome::Hit,
            ReadOutcome::Pass(_, why) => *why,
        });
        Ok(outcome)
    }

    /// Returns whether the upstream may lack the call's method.
    fn may_be_unsupported(&self, call: &Call) -> bool {
        call.method.rpc == Rpc::RangeStream && !self.state.caller.upstream().can_stream_ranges()
    }

    /// Returns whether a watch stream that is passed on must come back once there is a mirror. etcd would not end it
    /// when its user loses a permission.
    fn awaits_recheck(&self, metadata: &HeaderMap) -> bool {
        self.state.rechecks_watches && !has_unusual_metadata(metadata) && !CallerIdentity::of(metadata).is_anonymous()
    }

    /// Serves a watch stream. Returns the call if there is no mirror for it.
    async fn watch(&self, call: Box<Call>) -> Result<Result<Response, Box<Call>>, CallFailure> {
        if has_unusual_metadata(call.request.headers()) {
            self.state.metrics.served(MirrorOutcome::Uncovered);
            return Ok(Err(call));
        }
        let Some(serving) = self.state.wait_until_serving(FILL_MAX).await else {
            self.state.metrics.served(MirrorOutcome::Absent);
            return Ok(Err(call));
        };
        self.state.metrics.served(MirrorOutcome::Hit);
        Ok(Ok(watches::serve(self, serving, call.request)))
    }
}

/// Returns whether a call has metadata that etcd refuses, or may refuse. The upstream must decide about such calls.
fn has_unusual_metadata(metadata: &HeaderMap) -> bool {
    let version = grpc::field(metadata, &grpc::CLIENT_API_VERSION);
    grpc::field(metadata, &grpc::ENCODING).is_some()
        || version.is_some_and(|version| std::str::from_utf8(version.as_bytes()).is_err())
}
