//! The endpoints of a cluster and the choice between them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use forebay_proto::{
    etcdserverpb::StatusResponse,
    methods::{Method, Priority, Scope, Shape},
};
use http::HeaderValue;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{self, Instant},
};
use tonic::{Code, Status};

use super::{
    Address, Connector, EndpointHealth, EndpointRank,
    connection::ConnectionSlot,
    endpoint::{Endpoint, StreamUnavailable},
    endpoints::{EndpointContext, Endpoints},
    removal::LeaderTransfer,
    retry_budget::RetryBudget,
    unread_responses::UnreadResponses,
};
use crate::{gateway_id::GatewayId, metrics::Metrics, request::call::CallFailure, upstream::config::PoolConfig};

/// Error text for a call that may last and finds no free stream.
const NO_STREAM: &str =
    "forebay: the upstream has no free streams for watches, locks, elections and other long-running calls";

/// Connections to all endpoints of a cluster. Clones share them, and dropping the last clone closes them.
#[derive(Clone, Debug)]
pub struct Pool(pub(super) Arc<PoolState>);

#[derive(Debug)]
pub(super) struct PoolState {
    pub(super) endpoints: Endpoints,
    /// Status that a member returned to the gateway's own user. See [`Pool::set_fallback_status`].
    fallback_status: ArcSwapOption<StatusResponse>,
    /// Position at which the next call begins its search for an endpoint.
    next: AtomicUsize,
    /// Index of the endpoint that gets member-specific calls. It changes only when that endpoint cannot be reached,
    /// because clients compare such responses (status, hashes, snapshots) with each other.
    chosen: AtomicUsize,
    changed: watch::Sender<()>,
    pub(super) retry_budget: RetryBudget,
    pub(super) leader_transfer: LeaderTransfer,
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
        let (metrics_of, changed_of) = (metrics.clone(), changed.clone());
        let context =
            EndpointContext { config: pool, connector, via, metrics: metrics_of, unread, changed: changed_of };
        Pool(Arc::new(PoolState {
            endpoints: Endpoints::new(context, addresses),
            fallback_status: ArcSwapOption::empty(),
            next: AtomicUsize::new(0),
            chosen: AtomicUsize::new(0),
            changed,
            retry_budget: RetryBudget::default(),
            leader_transfer: LeaderTransfer::default(),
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

    /// Replaces the endpoints by those that the cluster's member list names, as soon as one of them can be reached.
    pub(crate) fn replace_endpoints(&self, wanted: &[Address]) {
        self.0.endpoints.replace(wanted);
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

    /// Stores the status that a member returned to the gateway's own user.
    pub(crate) fn set_fallback_status(&self, status: Option<StatusResponse>) {
        self.0.fallback_status.store(status.map(Arc::new));
    }

    /// Waits until an endpoint takes calls.
    pub async fn ready(&self) {
        let mut changed = self.0.changed.subscribe();
        while self.0.choose(&self.0.endpoints.load(), Scope::Cluster, 0, TriedEndpoints::default()).is_none() {
            // Waiting cannot fail, because the sender lives in the pool.
            let _ = changed.changed().await;
        }
    }

    /// Returns why no endpoint takes calls, and what to do about it; `None` if one does.
    pub fn fault(&self) -> Option<String> {
        self.0.fault()
    }
}

/// The endpoints to which a call was already sent, as a bit set of their indexes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TriedEndpoints(u64);

impl TriedEndpoints {
    pub(super) fn add(&mut self, endpoint: &Endpoint) {
        self.0 |= 1 << endpoint.index;
    }

    fn has(self, endpoint: &Endpoint) -> bool {
        self.0 & (1 << endpoint.index) != 0
    }
}

/// Reason why a call was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoConnection {
    /// No endpoint takes calls, apart from those already tried.
    Endpoint,
    /// The call may last, and no stream is free for it.
    Stream(StreamUnavailable),
}

impl PoolState {
    /// Selects an endpoint outside `tried` and a connection to it. The search begins at `start_index`.
    pub(super) fn pick_connection(
        &self,
        method: &Method,
        is_own: bool,
        start_index: usize,
        mut tried: TriedEndpoints,
    ) -> Result<ConnectionSlot, NoConnection> {
        let endpoints = self.endpoints.load();
        let endpoint = self.choose(&endpoints, method.scope, start_index, tried).ok_or(NoConnection::Endpoint)?;
        if !method.may_last() {
            return endpoint.pick_connection().ok_or(NoConnection::Endpoint);
        }
        let (keeps_alive, rank) = (is_own || method.priority == Priority::Reserved, endpoint.present_rank());
        let mut next = Some(endpoint);
        while let Some(endpoint) = next.filter(|endpoint| endpoint.present_rank() == rank) {
            match endpoint.reserve_stream(keeps_alive) {
                Ok(slot) => return Ok(slot),
                Err(StreamUnavailable::Exhausted) if method.scope == Scope::Cluster => tried.add(endpoint),
                Err(reason) => return Err(NoConnection::Stream(reason)),
            }
            next = self.choose(&endpoints, method.scope, start_index, tried);
        }
        Err(NoConnection::Stream(StreamUnavailable::Exhausted))
    }

    /// Returns the position at which the next call begins its search.
    pub(super) fn next_start_index(&self) -> usize {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Chooses an endpoint outside `tried`. For a member-specific call, later ones stay with this endpoint.
    fn choose<'e>(
        &self,
        endpoints: &'e [Arc<Endpoint>],
        scope: Scope,
        start_index: usize,
        tried: TriedEndpoints,
    ) -> Option<&'e Arc<Endpoint>> {
        let endpoint = self.candidate(endpoints, scope, start_index, tried)?;
        if scope == Scope::Member && endpoint.index != self.chosen.load(Ordering::Relaxed) {
            tracing::info!(endpoint = %endpoint.address, "member-specific calls now go to a different endpoint");
            self.chosen.store(endpoint.index, Ordering::Relaxed);
        }
        Some(endpoint)
    }

    /// Returns the endpoint that [`PoolState::choose`] would choose, and changes nothing.
    pub(super) fn candidate<'e>(
        &self,
        endpoints: &'e [Arc<Endpoint>],
        scope: Scope,
        start_index: usize,
        tried: TriedEndpoints,
    ) -> Option<&'e Arc<Endpoint>> {
        let start = match scope {
            Scope::Cluster => start_index,
            Scope::Member => {
                let chosen = self.chosen.load(Ordering::Relaxed);
                endpoints.iter().position(|endpoint| endpoint.index == chosen).unwrap_or(0)
            }
        };
        let count = endpoints.len();
        let in_order = (0..count).map(|offset| &endpoints[(start + offset) % count]);
        let mut usable = in_order.filter(|endpoint| {
            !tried.has(endpoint) && endpoint.rank() < EndpointRank::Ourselves && endpoint.is_connected()
        });
        match scope {
            // Takes the best rank. Among equals, `min_by_key` returns the first one from `start_index` on.
            Scope::Cluster => usable.min_by_key(|endpoint| endpoint.present_rank()),
            Scope::Member => usable.next(),
        }
    }

    /// Returns the error for a call that was never sent.
    pub(super) fn never_sent(&self, method: &Method, reason: NoConnection) -> CallFailure {
        if let NoConnection::Stream(_) = reason {
            // Clients reopen a stream after UNAVAILABLE, but give up their watches after RESOURCE_EXHAUSTED.
            let code = if method.shape == Shape::Unary { Code::ResourceExhausted } else { Code::Unavailable };
            return CallFailure::Refused(Status::new(code, NO_STREAM));
        }
        // Clients retry after `Unreachable`. If no retry can help, they get the cause instead.
        let is_permanent = |endpoint: &Arc<Endpoint>| {
            !endpoint.is_connected()
                && endpoint.connect_error().is_some_and(|connect_error| connect_error.is_permanent())
        };
        match self.fault().filter(|_| self.endpoints.load().iter().all(is_permanent)) {
            Some(fault) => {
                CallFailure::Refused(Status::unavailable(format!("forebay: no endpoint can be used: {fault}")))
            }
            None => CallFailure::Unreachable,
        }
    }

    /// See [`Pool::fault`].
    fn fault(&self) -> Option<String> {
        let endpoints = self.endpoints.load();
        let faults = endpoints.iter().map(|endpoint| Some(format!("{}: {}", endpoint.address, endpoint.fault()?)));
        Some(faults.collect::<Option<Vec<_>>>()?.join("; "))
    }

    /// Waits until an endpoint or a stream may have become available, at most until `until` and for `at_most`.
    pub(super) async fn changed(&self, until: Instant, at_most: Duration) {
        let mut changed = self.changed.subscribe();
        let until = until.min(Instant::now() + at_most);
        let _ = time::timeout_at(until, changed.changed()).await;
    }
}
