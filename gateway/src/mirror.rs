//! The mirror: a copy of the upstream's keys, from which the gateway answers ranges and watches.
//!
//! One upstream watch keeps the mirror current for any number of clients. Clients see no difference to the upstream.
//!
//! In reading order: `feed` fills the mirror from a `list`, and keeps it current with a `tail`. `watch_protocol` is the
//! state machine for the messages of that watch. `quorum_read_batcher` asks the upstream at which revision, and to
//! whom, the mirror may answer. One small `quorum_read_request` does so for all reads that wait. `reads` and `watches`
//! serve the clients. They share `state` with the feed. `rollback_detector` notices an upstream that was restored to an
//! older state or replaced. With a `file`, values can leave memory, and a restarted gateway can `resume`.
//!
//! The gateway does not decide about permissions. Before each response from the mirror, the upstream itself checks the
//! caller's token and the permission for the range. In case of doubt, the request is passed on to the upstream.

mod audit;
mod bypass;
mod catch_up;
mod catch_up_limiter;
mod config;
mod feed;
mod feed_error;
mod file;
mod leader_watch;
mod lease_renewals;
mod list;
pub(crate) mod metrics;
mod mirror_view;
mod quorum_read_batcher;
mod quorum_read_request;
mod reads;
mod resume;
mod revision_waiters;
mod rollback_detector;
mod state;
mod tail;
mod upstream_watch;
mod watch_authorizer;
mod watch_protocol;
mod watches;

use std::{sync::Arc, time::Duration};

use forebay_edge::{Response, grpc, listener::RequestMemory};
use forebay_policies::Rpc;
use forebay_services::watch::WatchService;
use futures::FutureExt as _;
use http::HeaderMap;
use tokio::task::JoinSet;
use tonic::Status;

pub use self::config::{Credentials, MAX_BYTES, MirrorConfig};
use self::{
    bypass::MirrorBypass,
    feed::MirrorFeed,
    leader_watch::LeaderWatch,
    lease_renewals::LeaseRenewals,
    metrics::MirrorOutcome,
    reads::{RangeForm, ReadOutcome},
    state::MirrorState,
    watch_authorizer::WatchAuthorizer,
    watches::MirroredWatch,
};
pub(crate) use self::{
    metrics::MirrorMetrics,
    mirror_view::{FilledMirror, FilledMirrorId, MirrorView},
};
use crate::{
    own_calls::{caller::UpstreamCaller, identity::CallerIdentity},
    request::call::{Call, CallFailure, Handler},
    upstream::Upstream,
};

/// How long a new watch stream waits while the mirror is being filled. When a gateway starts, all clients connect at
/// once.
const FILL_MAX: Duration = Duration::from_secs(5);

/// Layer that answers from the mirror. Without a mirror, it passes every call on.
pub(crate) struct MirrorLayer<S> {
    inner: Arc<S>,
    /// `None` if a single member in this process answers all calls.
    bypass: Option<MirrorBypass>,
    active: Option<Arc<ActiveMirror>>,
}

/// A mirror with its background tasks.
pub(crate) struct ActiveMirror {
    state: Arc<MirrorState>,
    authorizer: Arc<WatchAuthorizer>,
    renewals: LeaseRenewals,
    max_message: usize,
    max_request: usize,
    progress_interval: Duration,
    /// Dropping the mirror aborts these tasks.
    _tasks: JoinSet<()>,
}

impl<S> MirrorLayer<S> {
    /// Creates the layer. Calls that the mirror does not answer go to `inner`. `is_single_member` says that `inner`
    /// leads to a single member, whose responses are always in order.
    pub(crate) fn new(inner: S, active: Option<Arc<ActiveMirror>>, is_single_member: bool) -> MirrorLayer<S> {
        let state = active.as_ref().map(|active| Arc::clone(&active.state));
        let bypass = (state.is_some() || !is_single_member).then(|| MirrorBypass::new(state));
        MirrorLayer { inner: Arc::new(inner), bypass, active }
    }
}

impl<S: Handler> MirrorLayer<S> {
    async fn pass(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        match &self.bypass {
            Some(bypass) => bypass.pass(&self.inner, call).await,
            None => self.inner.handle(call).await,
        }
    }
}

impl<S: Handler> Handler for MirrorLayer<S> {
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let Some(active) = &self.active else { return self.pass(call).await };
        let is_answered_here =
            matches!(call.method.rpc, Rpc::Range | Rpc::RangeStream | Rpc::Watch | Rpc::LeaseKeepAlive);
        if is_answered_here && grpc::requires_leader(call.request.headers()) {
            active.state.leader.check().boxed().await?;
        }
        let call = match call.method.rpc {
            Rpc::Range | Rpc::RangeStream => match active.range(call).await? {
                ReadOutcome::Answered(response) => return Ok(response),
                ReadOutcome::Pass(call, _) => call,
            },
            Rpc::Watch => match active.watch(call).boxed().await? {
                Ok(response) => return Ok(response.into()),
                Err(call) => call,
            },
            Rpc::LeaseKeepAlive if !has_unusual_metadata(call.request.headers()) => {
                let bypass = self.bypass.as_ref().expect("invariant: a mirror has a bypass");
                return Ok(bypass.raise_headers(active.renewals.serve(call)).into());
            }
            _ => call,
        };
        self.pass(call).await
    }
}

impl ActiveMirror {
    /// Starts a mirror of `upstream`. Must be called in a tokio runtime.
    pub(crate) fn new(
        config: &MirrorConfig,
        upstream: &Upstream,
        max_message: usize,
        metrics: &MirrorMetrics,
    ) -> Arc<ActiveMirror> {
        let caller = UpstreamCaller::new(upstream.clone());
        let leader = Arc::new(LeaderWatch::new(upstream));
        let renewals = LeaseRenewals::new(caller.clone(), Arc::clone(&leader), metrics.clone());
        let state = MirrorState::new(caller, Arc::clone(&leader), config.has_common_name, metrics.clone());
        let authorizer = Arc::new(WatchAuthorizer::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(MirrorFeed::new(Arc::clone(&state), config.clone()).run());
        tasks.spawn(Arc::clone(&authorizer).run(Arc::clone(&state)));
        tasks.spawn(async move { leader.follow().await });
        let MirrorConfig { max_request_bytes: max_request, progress_interval, .. } = *config;
        Arc::new(ActiveMirror {
            state,
            authorizer,
            renewals,
            max_message,
            max_request,
            progress_interval,
            _tasks: tasks,
        })
    }

    /// Returns read access to the mirror for other layers.
    pub(crate) fn mirror_view(&self) -> MirrorView {
        MirrorView(Arc::clone(&self.state))
    }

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
        call.method.rpc == Rpc::RangeStream && !self.state.caller.can_stream_ranges()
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
        let (authorization, mut denied) = self.authorizer.admit(CallerIdentity::of(call.request.headers()));
        let streams_ended = self.state.streams_ended();
        let lost_leader = self.state.leader.lost_by(call.request.headers());
        let ended = async move {
            tokio::select! {
                // The client resumes its watches. Then the upstream serves them, or the next mirror does.
                () = streams_ended => Status::unavailable("etcdserver: the gateway's mirror is unavailable"),
                _ = denied.changed() => Status::unavailable("etcdserver: watch permissions must be checked again"),
                lost = lost_leader => lost,
            }
        };
        let watches = WatchService {
            hub: serving.hub.clone(),
            max_message: self.max_message,
            progress_interval: self.progress_interval,
        };
        let memory = RequestMemory::of(call.request.extensions());
        let source =
            MirroredWatch { state: Arc::clone(&self.state), serving, authorization: Arc::new(authorization), memory };
        Ok(Ok(watches.serve(call.request, Arc::new(source), ended.boxed())))
    }
}

/// Returns whether a call has metadata that etcd refuses, or may refuse. The upstream must decide about such calls.
fn has_unusual_metadata(metadata: &HeaderMap) -> bool {
    let version = grpc::field(metadata, &grpc::CLIENT_API_VERSION);
    grpc::field(metadata, &grpc::ENCODING).is_some()
        || version.is_some_and(|version| std::str::from_utf8(version.as_bytes()).is_err())
}
