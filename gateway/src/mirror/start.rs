//! Starts a mirror and its background tasks.

use std::{sync::Arc, time::Duration};

use tokio::task::JoinSet;

use super::{
    config::MirrorConfig, feed::MirrorFeed, leader_watch::LeaderWatch, lease_renewals::LeaseRenewals,
    metrics::MirrorMetrics, mirror_view::MirrorView, state::MirrorState, watches::authorizer::WatchAuthorizer,
};
use crate::{monotonic_reads::RevisionTracker, own_calls::caller::UpstreamCaller, upstream::Upstream};

/// A mirror with its background tasks.
pub(crate) struct ActiveMirror {
    pub(super) state: Arc<MirrorState>,
    pub(super) authorizer: Arc<WatchAuthorizer>,
    pub(super) renewals: LeaseRenewals,
    pub(crate) tracker: RevisionTracker,
    pub(super) max_message: usize,
    pub(super) max_request: usize,
    pub(super) progress_interval: Duration,
    /// Dropping the mirror aborts these tasks.
    _tasks: JoinSet<()>,
}

impl ActiveMirror {
    /// Starts a mirror of `upstream`. Must be called in a tokio runtime.
    pub(crate) fn start(
        config: &MirrorConfig,
        upstream: &Upstream,
        max_message: usize,
        metrics: &MirrorMetrics,
    ) -> Arc<ActiveMirror> {
        metrics.enabled.set(1);
        let caller = UpstreamCaller::new(upstream.clone());
        let leader = Arc::new(LeaderWatch::new(upstream));
        let renewals = LeaseRenewals::new(caller.clone(), Arc::clone(&leader), metrics.clone());
        let state = MirrorState::new(caller, Arc::clone(&leader), config, metrics.clone());
        let authorizer = Arc::new(WatchAuthorizer::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(MirrorFeed::new(Arc::clone(&state), config.clone()).run());
        if config.rechecks_watches {
            tasks.spawn(Arc::clone(&authorizer).run(Arc::clone(&state)));
        }
        tasks.spawn(async move { leader.follow().await });
        let MirrorConfig { max_request_bytes: max_request, progress_interval, .. } = *config;
        let reported_to = Arc::clone(&state);
        let on_rollback = move |rollback| reported_to.report_rollback(rollback);
        Arc::new(ActiveMirror {
            tracker: RevisionTracker::new(Arc::clone(&state.rollback_detector), on_rollback),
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
}
