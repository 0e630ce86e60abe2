//! The handle of all connections to a cluster: it starts them and reports their health. Calls enter at `forward`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use forebay_proto::{Error, etcdserverpb::StatusResponse};
use futures::{StreamExt as _, future, stream::FuturesUnordered};
use http::HeaderValue;
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
};
use tonic::Status;

use super::{
    Address, Connector, EndpointHealth,
    config::PoolConfig,
    endpoint::Endpoint,
    endpoint_list::{EndpointContext, EndpointList},
    forward::{
        hedging::REPEATED_MAX, removal::LeaderTransfer, retry_budget::RetryBudget, unread_responses::UnreadResponses,
    },
    health::{leader_check::leader_report, liveness::LeaderReport, write_silence::WriteSilence},
};
use crate::{gateway_id::GatewayId, metrics::Metrics};

/// Connections to all endpoints of a cluster. Clones share them, and dropping the last clone closes them.
#[derive(Clone, Debug)]
pub struct Pool(pub(super) Arc<PoolState>);

#[derive(Debug)]
pub(super) struct PoolState {
    pub(super) endpoints: EndpointList,
    /// Status that a member returned to the gateway's own user. See [`Pool::set_fallback_status`].
    fallback_status: ArcSwapOption<StatusResponse>,
    /// True if a member has refused its status to the gateway's own user, because that is not root.
    pub(super) is_status_restricted: AtomicBool,
    /// Position at which the next call begins its search for an endpoint.
    pub(super) next: AtomicUsize,
    /// Index of the endpoint that gets member-specific calls. It changes only when that endpoint cannot be reached,
    /// because clients compare such responses (status, hashes, snapshots) with each other.
    pub(super) chosen: AtomicUsize,
    pub(super) changed: watch::Sender<()>,
    /// It has a receiver while the gateway follows the member list.
    pub(super) sync_requests: watch::Sender<()>,
    pub(super) retry_budget: RetryBudget,
    /// See [`REPEATED_MAX`].
    pub(super) repeated_reads: Semaphore,
    pub(super) leader_transfer: LeaderTransfer,
    pub(super) write_silence: WriteSilence,
    pub(super) metrics: Metrics,
    pub(super) hold: Duration,
    pub(super) message_bytes_max: usize,
    /// The task that gives up unread responses. It is aborted when the pool is dropped.
    _tasks: JoinSet<()>,
}

impl Pool {
    /// Starts connecting to `addresses`. Must be called in a tokio runtime.
    ///
    /// # Panics
    ///
    /// If there are no addresses, or more than [`Address::MAX`]. Lists from [`Address::list`] are always valid.
    pub fn connect(
        id: GatewayId,
        message_bytes_max: usize,
        pool: PoolConfig,
        addresses: Vec<Address>,
        connector: Arc<dyn Connector>,
        metrics: Metrics,
    ) -> Pool {
        assert!((1..=Address::MAX).contains(&addresses.len()), "a pool has 1 to {} endpoints", Address::MAX);
        let via = HeaderValue::try_from(id.to_string()).expect("an id is hexadecimal");
        let changed = watch::Sender::new(());
        let pool = Arc::new(pool);
        let mut tasks = JoinSet::new();
        let unread = Arc::new(UnreadResponses::default());
        tasks.spawn(Arc::clone(&unread).run());
        let hold = pool.hold;
        let context = EndpointContext {
            config: pool,
            connector,
            via,
            metrics: metrics.clone(),
            unread,
            highest_token_index: Arc::default(),
            changed: changed.clone(),
            connected: watch::Sender::new(()),
        };
        Pool(Arc::new(PoolState {
            endpoints: EndpointList::new(context, addresses),
            fallback_status: ArcSwapOption::empty(),
            is_status_restricted: AtomicBool::new(false),
            next: AtomicUsize::new(0),
            chosen: AtomicUsize::new(0),
            changed,
            sync_requests: watch::Sender::new(()),
            retry_budget: RetryBudget::default(),
            repeated_reads: Semaphore::new(REPEATED_MAX),
            leader_transfer: LeaderTransfer::default(),
            write_silence: WriteSilence::default(),
            metrics,
            hold,
            message_bytes_max,
            _tasks: tasks,
        }))
    }

    /// Returns the health of each endpoint, in order; `None` for an endpoint without a connection.
    pub fn health(&self) -> Vec<(Address, Option<Arc<EndpointHealth>>)> {
        let health = |endpoint: &Arc<Endpoint>| endpoint.is_connected().then(|| endpoint.health());
        self.0.endpoints.load().iter().map(|endpoint| (endpoint.address.clone(), health(endpoint))).collect()
    }

    pub(crate) fn endpoint_count(&self) -> usize {
        self.0.endpoints.load().len()
    }

    /// Returns true if any endpoint takes calls, as far as the last checks have shown.
    pub(crate) fn is_serving(&self) -> bool {
        self.0.endpoints.load().iter().any(|endpoint| endpoint.is_serving())
    }

    /// Like [`Pool::is_serving`], but asks the members now.
    pub(crate) async fn check_serving(&self) -> bool {
        let endpoints = Arc::clone(&self.0.endpoints.load());
        let serves = async |endpoint| leader_report(endpoint).await != LeaderReport::Unknown && endpoint.is_serving();
        endpoints.iter().map(serves).collect::<FuturesUnordered<_>>().any(future::ready).await
    }

    /// Replaces the endpoints by those that the cluster's member list names, as soon as one of them can be reached.
    pub(crate) fn replace_endpoints(&self, wanted: &[Address], voter_ids: &[u64]) {
        self.0.endpoints.replace(wanted, voter_ids);
    }

    /// Returns a receiver that changes when the member list should be read at once.
    pub(crate) fn sync_requests(&self) -> watch::Receiver<()> {
        self.0.sync_requests.subscribe()
    }

    /// Returns the status of each reachable member from its last probe. If there is none, returns the status that the
    /// gateway's own user got.
    pub(crate) fn statuses(&self) -> Vec<Arc<StatusResponse>> {
        let probed = self.probed_statuses();
        if probed.is_empty() { self.0.fallback_status.load_full().into_iter().collect() } else { probed }
    }

    /// Returns the status of each reachable member from its last probe.
    pub(crate) fn probed_statuses(&self) -> Vec<Arc<StatusResponse>> {
        self.health().into_iter().filter_map(|(_, health)| health?.status.clone()).collect()
    }

    /// Stores the answer to a status request of the gateway's own user.
    pub(crate) fn set_fallback_status(&self, answer: Result<StatusResponse, Status>) {
        let is_denied = answer.as_ref().is_err_and(|error| Error::PermissionDenied.matches(error));
        self.0.is_status_restricted.store(is_denied, Ordering::Relaxed);
        self.0.fallback_status.store(answer.ok().map(Arc::new));
    }

    /// Returns why no endpoint takes calls, and what to do about it; `None` if one does.
    pub fn fault(&self) -> Option<String> {
        let endpoints = self.0.endpoints.load();
        let faults = endpoints.iter().map(|endpoint| Some(format!("{}: {}", endpoint.address, endpoint.fault()?)));
        Some(faults.collect::<Option<Vec<_>>>()?.join("; "))
    }
}
