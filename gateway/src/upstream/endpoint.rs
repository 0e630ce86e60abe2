//! One endpoint of a pool, and whether it can be used.

use std::{
    fmt,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use super::{
    Address, Connector,
    connections::{
        ConnectionSet, connect_error::ConnectError, connection::Connection, host::UpstreamHosts,
        lifecycle::ConnectionPurpose,
    },
    endpoint_list::EndpointContext,
    forward::{catch_up::SharedReads, receive_window::WidenedWindows, unread_responses::UnreadResponses},
    health::{
        EndpointHealth, EndpointRank, cluster_check::ClusterCheck, hidden_members::HiddenMembers,
        liveness::MemberLiveness, round_trip::RoundTrip, state_log::LoggedStates,
    },
};
use crate::metrics::EndpointMetrics;

/// Time after which the gateway examines again why the endpoint closes connections.
const DIAGNOSE_INTERVAL: Duration = Duration::from_secs(10);

/// One endpoint of a pool.
pub(super) struct Endpoint {
    pub(super) index: usize,
    pub(super) address: Address,
    pub(super) metrics: EndpointMetrics,
    pub(super) liveness: MemberLiveness,
    pub(super) hidden_members: HiddenMembers,
    pub(super) round_trip: RoundTrip,
    pub(super) shared_reads: SharedReads,
    pub(super) widened: WidenedWindows,
    pub(super) hosts: UpstreamHosts,
    pub(super) connections: ConnectionSet,
    health: ArcSwap<EndpointHealth>,
    /// Why the last attempt to connect failed. Cleared when the endpoint is usable again.
    connect_error: ArcSwapOption<ConnectError>,
    logged_states: Mutex<LoggedStates>,
    /// When the gateway last examined why the endpoint closes connections.
    diagnosed_at: Mutex<Option<Instant>>,
    cluster: Arc<ClusterCheck>,
    /// Unread responses of all endpoints in the pool.
    pub(super) unread: Arc<UnreadResponses>,
    /// The highest raft index in a simple token that the pool has sent.
    pub(super) highest_token_index: Arc<AtomicU64>,
    /// Wakes calls that wait for an endpoint or a stream.
    changed: watch::Sender<()>,
    /// Announces each new regular connection.
    connected: watch::Sender<()>,
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint").field("address", &self.address).field("health", &self.health).finish()
    }
}

impl Endpoint {
    pub(super) fn new(
        index: usize,
        address: Address,
        cluster: Arc<ClusterCheck>,
        context: &EndpointContext,
    ) -> Endpoint {
        let metrics = context.metrics.endpoint(&address.to_string());
        Endpoint {
            index,
            address,
            connections: ConnectionSet::new(metrics.connections.clone()),
            metrics,
            liveness: MemberLiveness::default(),
            shared_reads: SharedReads::default(),
            hidden_members: HiddenMembers::default(),
            round_trip: RoundTrip::default(),
            widened: WidenedWindows::default(),
            hosts: UpstreamHosts::default(),
            health: ArcSwap::from_pointee(EndpointHealth::of(EndpointRank::Doubtful)),
            connect_error: ArcSwapOption::empty(),
            logged_states: Mutex::default(),
            diagnosed_at: Mutex::default(),
            cluster,
            unread: Arc::clone(&context.unread),
            highest_token_index: Arc::clone(&context.highest_token_index),
            changed: context.changed.clone(),
            connected: context.connected.clone(),
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connections.has_regular()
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

    /// Returns true if the endpoint is connected, healthy and in the cluster that is used.
    pub(super) fn is_good(&self) -> bool {
        self.is_connected() && self.rank() == EndpointRank::Good
    }

    /// Returns true if the endpoint takes calls, however slowly.
    pub(super) fn is_serving(&self) -> bool {
        let is_refusing = self.liveness.is_not_serving() || self.health.load().error.is_some();
        self.is_connected() && self.rank() < EndpointRank::Ourselves && !is_refusing
    }

    /// The member of the cluster to which the endpoint leads, or has led last.
    pub(super) fn member_id(&self) -> Option<u64> {
        Some(self.hidden_members.last_member_id()).filter(|id| *id != 0 && !self.cluster.is_foreign(self.index))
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
            EndpointRank::Doubtful if let Some(error) = &self.health.load().error => {
                Some(format!("its health check fails: {error}"))
            }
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
        if !self.connections.add(connection, purpose) {
            return;
        }
        if purpose == ConnectionPurpose::Regular {
            self.connect_error.store(None);
            self.liveness.set_lost(false);
            self.connected.send_replace(());
        }
        self.changed();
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

    /// Records the member and cluster of a new connection, and waits until it is decided which cluster is used.
    pub(super) async fn check_cluster(&self, health: &EndpointHealth) {
        if self.connections.all().is_empty() {
            self.hidden_members.forget();
        }
        self.record_ids(health);
        self.cluster.first_decision().await;
    }

    fn record_ids(&self, health: &EndpointHealth) {
        self.hidden_members.record_member(health.member_id);
        self.cluster.record(self.index, health.cluster_id);
    }

    /// Records the result of a probe.
    pub(super) fn record_health(&self, health: EndpointHealth) {
        self.record_ids(&health);
        match health.rank {
            EndpointRank::Good => self.connect_error.store(None),
            // The probe has met a bad member behind a load balancer, and others work.
            EndpointRank::Leaderless | EndpointRank::Doubtful if self.hidden_members.any_has_leader() => return,
            _ => {}
        }
        self.liveness.probed(&health);
        let error = health.error.clone();
        self.health.store(Arc::new(health));
        let rank = self.rank();
        let state = rank.describe();
        let should_log = match rank {
            EndpointRank::Good => self.logged_states.lock().should_log_recovery(state),
            _ => self.logged_states.lock().should_log(state, Instant::now()),
        };
        if should_log {
            match rank {
                EndpointRank::Good => tracing::info!(endpoint = %self.address, state, "connected to the endpoint"),
                EndpointRank::Leaderless | EndpointRank::Doubtful => {
                    tracing::warn!(endpoint = %self.address, state, error, "connected to the endpoint");
                }
                EndpointRank::Ourselves | EndpointRank::Foreign => {
                    tracing::error!(endpoint = %self.address, state, "cannot use the endpoint");
                }
            }
        }
        self.changed();
    }
}
