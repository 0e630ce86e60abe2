//! One endpoint: its connections and its health.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{
    Address, Connector,
    cluster::ClusterCheck,
    connect_error::{ConnectError, LoggedStates},
    connection::{Connection, ConnectionSlot, StreamPermit},
    health::{EndpointHealth, EndpointRank},
    host::UpstreamHosts,
    lifecycle::ConnectionPurpose,
    liveness::MemberLiveness,
    unread_responses::UnreadResponses,
};
use crate::metrics::EndpointMetrics;

/// Maximum number of additional connections to one endpoint. If the endpoint allows only one stream per connection,
/// this is also the maximum number of open watches, locks and elections there.
const ADDITIONAL_MAX: usize = 100;
/// Further connections for calls that other calls depend on, such as lease keep-alives: a lock is lost if its lease is
/// not renewed.
const ADDITIONAL_FOR_KEEP_ALIVES: usize = 10;

/// Time after which the gateway examines again why the endpoint closes connections.
const DIAGNOSE_INTERVAL: Duration = Duration::from_secs(10);

/// Reason why no stream could be reserved for a call that may last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamUnavailable {
    /// No stream is free yet. Another connection was requested.
    Connecting,
    /// All streams are in use, and the endpoint has its maximum number of connections.
    Exhausted,
}

/// One endpoint of a pool.
pub(super) struct Endpoint {
    pub(super) index: usize,
    pub(super) address: Address,
    pub(super) metrics: EndpointMetrics,
    pub(super) liveness: MemberLiveness,
    pub(super) hosts: UpstreamHosts,
    /// Connections that take new calls, by purpose.
    regular: ArcSwap<Vec<Arc<Connection>>>,
    additional: ArcSwap<Vec<Arc<Connection>>>,
    /// Held while one of the lists changes.
    changing: Mutex<()>,
    next: AtomicUsize,
    /// Number of calls that found no free stream since the keeper last looked.
    starved: AtomicUsize,
    /// Wakes the keeper when `starved` has increased.
    pub(super) streams_wanted: Notify,
    health: ArcSwap<EndpointHealth>,
    /// Why the last attempt to connect failed. Cleared when the endpoint is usable again.
    connect_error: ArcSwapOption<ConnectError>,
    logged_states: Mutex<LoggedStates>,
    /// When the gateway last examined why the endpoint closes connections.
    diagnosed_at: Mutex<Option<Instant>>,
    cluster: Arc<ClusterCheck>,
    /// Unread responses of all endpoints in the pool.
    pub(super) unread: Arc<UnreadResponses>,
    /// Wakes calls that wait for an endpoint or a stream.
    changed: watch::Sender<()>,
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint").field("address", &self.address).field("health", &self.health).finish()
    }
}

impl Endpoint {
    /// Maximum number of additional connections, those for keep-alives included.
    pub(super) const ADDITIONAL_MAX: usize = ADDITIONAL_MAX + ADDITIONAL_FOR_KEEP_ALIVES;

    pub(super) fn new(
        index: usize,
        address: Address,
        metrics: EndpointMetrics,
        cluster: Arc<ClusterCheck>,
        unread: Arc<UnreadResponses>,
        changed: watch::Sender<()>,
    ) -> Endpoint {
        Endpoint {
            index,
            address,
            metrics,
            liveness: MemberLiveness::default(),
            hosts: UpstreamHosts::default(),
            regular: ArcSwap::default(),
            additional: ArcSwap::default(),
            changing: Mutex::default(),
            next: AtomicUsize::new(0),
            starved: AtomicUsize::new(0),
            streams_wanted: Notify::new(),
            health: ArcSwap::from_pointee(EndpointHealth::of(EndpointRank::Doubtful)),
            connect_error: ArcSwapOption::empty(),
            logged_states: Mutex::default(),
            diagnosed_at: Mutex::default(),
            cluster,
            unread,
            changed,
        }
    }

    /// Selects the connection for a short call: the next regular one with a free stream. If all are full, the call goes
    /// to an additional connection, or waits on a regular one until another short call ends.
    pub(super) fn pick_connection(&self) -> Option<ConnectionSlot> {
        let regular = self.regular.load();
        let start = self.next.fetch_add(1, Ordering::Relaxed);
        let at = |offset| &regular[(start + offset) % regular.len()];
        if let Some(free) = (0..regular.len()).map(at).find(|connection| !connection.sender.is_full()) {
            return Some(ConnectionSlot { connection: Arc::clone(free), permit: None });
        }
        if regular.is_empty() {
            return None;
        }
        self.reserve_stream(false).ok().or_else(|| Some(ConnectionSlot { connection: Arc::clone(at(0)), permit: None }))
    }

    /// Reserves a stream on an additional connection for a call that may last. `keeps_alive` is set for calls that
    /// other calls depend on; they may use more connections.
    pub(super) fn reserve_stream(&self, keeps_alive: bool) -> Result<ConnectionSlot, StreamUnavailable> {
        let additional = self.additional.load();
        let max = if keeps_alive { Endpoint::ADDITIONAL_MAX } else { ADDITIONAL_MAX };
        for connection in additional.iter().take(max) {
            if let Some(permit) = StreamPermit::take(connection) {
                return Ok(ConnectionSlot { connection: Arc::clone(connection), permit: Some(permit) });
            }
        }
        if additional.len() >= max {
            return Err(StreamUnavailable::Exhausted);
        }
        self.starved.fetch_add(1, Ordering::Relaxed);
        self.streams_wanted.notify_one();
        Err(StreamUnavailable::Connecting)
    }

    /// Returns how many connections are needed for the calls that found no free stream, and resets their number.
    pub(super) fn connections_wanted(&self) -> usize {
        let starved = self.starved.swap(0, Ordering::Relaxed);
        let streams = self.regular.load().first().map_or(1, |connection| connection.reserved_max());
        starved.div_ceil(streams.max(1))
    }

    pub(super) fn is_connected(&self) -> bool {
        !self.regular.load().is_empty()
    }

    pub(super) fn health(&self) -> Arc<EndpointHealth> {
        match self.rank() {
            EndpointRank::Foreign => Arc::new(EndpointHealth::of(EndpointRank::Foreign)),
            _ => self.health.load_full(),
        }
    }

    pub(super) fn rank(&self) -> EndpointRank {
        if self.cluster.is_foreign(self.index) { EndpointRank::Foreign } else { self.health.load().rank }
    }

    /// Returns the rank, corrected by what `liveness` has found out since the last probe.
    pub(super) fn present_rank(&self) -> EndpointRank {
        self.liveness.rank(self.rank())
    }

    /// Returns why the endpoint is not used; `None` if it is used.
    pub(super) fn fault(&self) -> Option<String> {
        let connect_error = self.connect_error();
        match self.rank() {
            _ if !self.is_connected() => Some(
                connect_error
                    .map_or_else(|| "it is not connected yet".to_owned(), |connect_error| connect_error.to_string()),
            ),
            EndpointRank::Doubtful if let Some(connect_error) = connect_error => Some(connect_error.to_string()),
            rank @ (EndpointRank::Doubtful | EndpointRank::Ourselves | EndpointRank::Foreign) => {
                Some(rank.describe().to_owned())
            }
            EndpointRank::Good | EndpointRank::Leaderless => None,
        }
    }

    /// Returns why the last attempt to connect failed.
    pub(super) fn connect_error(&self) -> Option<Arc<ConnectError>> {
        self.connect_error.load_full()
    }

    /// Wakes calls that wait for an endpoint or a stream.
    pub(super) fn changed(&self) {
        self.changed.send_replace(());
    }

    /// Makes a connection available to new calls, unless it was retired meanwhile.
    pub(super) fn publish(&self, connection: &Arc<Connection>, purpose: ConnectionPurpose) {
        let changing = self.changing.lock();
        if connection.sender.is_closed() {
            return;
        }
        self.list(purpose).rcu(|list| [&list[..], std::slice::from_ref(connection)].concat());
        drop(changing);
        if purpose == ConnectionPurpose::Regular {
            self.metrics.connections.inc();
            self.connect_error.store(None);
        }
        self.changed();
    }

    /// Removes a connection from the list, so that it gets no new calls.
    pub(super) fn withdraw(&self, connection: &Connection) {
        let is_same = |listed: &Arc<Connection>| std::ptr::eq(Arc::as_ptr(listed), connection);
        let _changing = self.changing.lock();
        for purpose in [ConnectionPurpose::Regular, ConnectionPurpose::Additional] {
            let list = self.list(purpose).load();
            if list.iter().any(is_same) {
                let others = list.iter().filter(|listed| !is_same(listed)).cloned().collect();
                self.list(purpose).store(Arc::new(others));
                if purpose == ConnectionPurpose::Regular {
                    self.metrics.connections.dec();
                }
            }
        }
    }

    /// Returns whether short calls are sent on a connection.
    pub(super) fn is_regular(&self, connection: &Arc<Connection>) -> bool {
        self.regular.load().iter().any(|listed| Arc::ptr_eq(listed, connection))
    }

    /// Returns the connections that take new calls, the regular ones first.
    pub(super) fn connections(&self) -> Vec<Arc<Connection>> {
        [&self.regular.load()[..], &self.additional.load()[..]].concat()
    }

    /// Drops all connections. They hold references to the endpoint, so neither would be freed otherwise.
    pub(super) fn clear(&self) {
        let _changing = self.changing.lock();
        self.metrics.connections.sub(self.regular.swap(Arc::default()).len() as i64);
        self.additional.store(Arc::default());
    }

    fn list(&self, purpose: ConnectionPurpose) -> &ArcSwap<Vec<Arc<Connection>>> {
        match purpose {
            ConnectionPurpose::Regular => &self.regular,
            ConnectionPurpose::Additional => &self.additional,
        }
    }

    /// Records that an attempt to connect has failed.
    pub(super) fn record_connect_error(&self, connect_error: ConnectError) {
        let reason = connect_error.to_string();
        if !self.is_connected() && self.logged_states.lock().should_log(&reason, Instant::now()) {
            tracing::warn!(endpoint = %self.address, reason, "cannot use the endpoint");
        }
        self.connect_error.store(Some(Arc::new(connect_error)));
    }

    /// Examines why the endpoint closes connections, unless that was done within `DIAGNOSE_INTERVAL`.
    pub(super) async fn diagnose(&self, connect_error: ConnectError, connector: &dyn Connector) -> ConnectError {
        let now = Instant::now();
        if let Some(known) = self.connect_error()
            && connect_error == ConnectError::Closes
            && matches!(
                *known,
                ConnectError::Closes
                    | ConnectError::SpeaksTls
                    | ConnectError::SpeaksPlaintext
                    | ConnectError::SpeaksHttp1
            )
            && self.diagnosed_at.lock().is_some_and(|diagnosed_at| now - diagnosed_at < DIAGNOSE_INTERVAL)
        {
            return (*known).clone();
        }
        *self.diagnosed_at.lock() = Some(now);
        connect_error.diagnose(connector, &self.address).await
    }

    /// Records the cluster of a new connection, and waits until it is decided which cluster is used.
    pub(super) async fn check_cluster(&self, health: &EndpointHealth) {
        self.cluster.record(self.index, health.cluster_id);
        self.cluster.first_decision().await;
    }

    /// Records the result of a probe.
    pub(super) fn record_health(&self, health: EndpointHealth) {
        self.cluster.record(self.index, health.cluster_id);
        if health.rank == EndpointRank::Good {
            self.connect_error.store(None);
        }
        self.liveness.probed(&health);
        self.health.store(Arc::new(health));
        let rank = self.rank();
        let state = rank.describe();
        if self.logged_states.lock().should_log(state, Instant::now()) {
            match rank {
                EndpointRank::Good => tracing::info!(endpoint = %self.address, state, "connected to the endpoint"),
                EndpointRank::Leaderless | EndpointRank::Doubtful => {
                    tracing::warn!(endpoint = %self.address, state, "connected to the endpoint");
                }
                EndpointRank::Ourselves | EndpointRank::Foreign => {
                    tracing::error!(endpoint = %self.address, state, "cannot use the endpoint");
                }
            }
        }
        self.changed();
    }
}
