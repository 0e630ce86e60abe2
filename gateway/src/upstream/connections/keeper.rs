//! Opens an endpoint's connections and looks after them, as [`ConnectionLifecycle`] decides.

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use http::HeaderValue;
use tokio::{
    sync::mpsc,
    task::{AbortHandle, JoinSet},
    time::{self, Instant, MissedTickBehavior},
};

use super::{
    ConnectionSet,
    address_rotation::{AddressRotation, has_other_member},
    connect_error::ConnectError,
    connection::{Connection, ConnectionDriver},
    lifecycle::{
        ConnectionId, ConnectionLifecycle, ConnectionLimits, ConnectionPhase, ConnectionPurpose, LifecycleAction,
    },
    watchdog::watch_over,
};
use crate::{
    clock::upstream_timeout,
    upstream::{
        Connector,
        config::{PROBE_INTERVAL, PROBE_TIMEOUT, PoolConfig},
        endpoint::Endpoint,
        health::{EndpointHealth, EndpointRank, probe::probe},
    },
};

/// An additional connection is closed after this many probe intervals without calls.
const IDLE_INTERVALS: usize = 12;
/// How often a member that reports NOT_SERVING is probed. It must be back in use when the next one is defragmented.
const NOT_SERVING_INTERVAL: Duration = Duration::from_secs(1);

/// Reports from the task of a connection to the keeper.
enum ConnectionReport {
    /// The attempt has reached this phase.
    Reached(ConnectionPhase),
    /// HTTP/2 has begun.
    Handshaking(Arc<Connection>),
    /// The endpoint has answered the first probe.
    Ready(EndpointHealth),
    /// The endpoint has answered a later probe in time, or has not.
    Answers(bool),
    /// The connection takes no new calls.
    Draining,
}

/// How a connection ended.
struct ConnectionEnd {
    id: ConnectionId,
    has_served: bool,
    /// Why the attempt to connect failed, if it did.
    connect_error: Option<ConnectError>,
}

/// The keeper's handles for one connection.
struct ConnectionHandle {
    task: AbortHandle,
    connection: Option<Arc<Connection>>,
}

/// Removes an endpoint's connections when its keeper ends.
struct EndpointCleanup(Arc<Endpoint>);

impl Drop for EndpointCleanup {
    fn drop(&mut self) {
        self.0.connections.clear();
    }
}

/// Keeps an endpoint connected and never returns. Dropping the future closes all connections.
pub(crate) async fn keep_connected(
    endpoint: Arc<Endpoint>,
    connector: Arc<dyn Connector>,
    config: Arc<PoolConfig>,
    via: HeaderValue,
) {
    let bounds = ConnectionLimits {
        regular: config.connections.max(1),
        additional_max: ConnectionSet::ADDITIONAL_MAX,
        connect_timeout: config.connect_timeout,
        handshake_timeout: PROBE_TIMEOUT.max(config.connect_timeout),
    };
    let _clearing = EndpointCleanup(Arc::clone(&endpoint));
    let (reports, mut reported) = mpsc::unbounded_channel();
    let mut lifecycle = ConnectionLifecycle::new(bounds, Instant::now().into_std());
    let mut handles: HashMap<ConnectionId, ConnectionHandle> = HashMap::new();
    let (mut tasks, rotation) = (JoinSet::new(), Arc::<AddressRotation>::default());
    loop {
        let now = || Instant::now().into_std();
        let next = lifecycle.next(now(), &mut rand::rng());
        let until = match next {
            LifecycleAction::Open(id) => {
                let (endpoint, connector) = (Arc::clone(&endpoint), Arc::clone(&connector));
                let (config, via, reports) = (Arc::clone(&config), via.clone(), reports.clone());
                let task =
                    ConnectionTask { id, endpoint, connector, rotation: Arc::clone(&rotation), config, via, reports };
                handles.insert(id, ConnectionHandle { task: tasks.spawn(task.run()), connection: None });
                continue;
            }
            LifecycleAction::Abandon(id, phase) => {
                let Some(ConnectionHandle { task, connection }) = handles.remove(&id) else { continue };
                if let (ConnectionPhase::Draining(_), Some(connection)) = (phase, &connection) {
                    connection.close_after_finite_calls();
                } else {
                    task.abort();
                    let streams_max = connection.map(|connection| connection.sender.streams_max());
                    endpoint.record_connect_error(ConnectError::timed_out(phase, streams_max));
                }
                continue;
            }
            LifecycleAction::Retire(id) => {
                if let Some(connection) = handles.get(&id).and_then(|handle| handle.connection.as_ref()) {
                    connection.retire();
                }
                continue;
            }
            LifecycleAction::Wait(until) => until,
        };
        let until = until.map(Instant::from_std);
        tokio::select! {
            Some((id, report)) = reported.recv() => {
                // A connection may have sent a report just before it was abandoned.
                let Some(handle) = handles.get_mut(&id) else { continue };
                match (report, &handle.connection) {
                    (ConnectionReport::Reached(phase), _) => lifecycle.reached(id, phase, now()),
                    (ConnectionReport::Handshaking(connection), _) => {
                        handle.connection = Some(connection);
                        lifecycle.reached(id, ConnectionPhase::Handshaking, now());
                    }
                    (ConnectionReport::Ready(health), Some(connection)) => match lifecycle.ready(id, now()) {
                        Some(purpose) => {
                            if purpose == ConnectionPurpose::Regular {
                                endpoint.record_health(health);
                            }
                            endpoint.publish(connection, purpose);
                        }
                        None => connection.retire(),
                    },
                    (ConnectionReport::Answers(is_responsive), _) => lifecycle.answers(id, is_responsive),
                    (ConnectionReport::Draining, Some(connection)) => {
                        lifecycle.draining(id, connection.has_served(), now(), &mut rand::rng());
                    }
                    (ConnectionReport::Ready(_) | ConnectionReport::Draining, None) => {
                        unreachable!("the handshake is reported first")
                    }
                }
            }
            Some(ended) = tasks.join_next() => {
                let ConnectionEnd { id, has_served, connect_error } = match ended {
                    Ok(ended) => ended,
                    Err(error) => match handles.iter().find(|(_, handle)| handle.task.id() == error.id()) {
                        Some((&id, _)) => ConnectionEnd { id, has_served: false, connect_error: None },
                        // The connection was abandoned and is already removed.
                        None => continue,
                    },
                };
                handles.remove(&id);
                if let Some(connect_error) = connect_error {
                    endpoint.record_connect_error(connect_error);
                }
                lifecycle.ended(id, has_served, now(), &mut rand::rng());
            }
            () = endpoint.connections.streams_wanted.notified() => lifecycle.want(endpoint.connections.wanted()),
            () = time::sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => {}
        }
    }
}

/// The task of one connection.
struct ConnectionTask {
    id: ConnectionId,
    endpoint: Arc<Endpoint>,
    connector: Arc<dyn Connector>,
    rotation: Arc<AddressRotation>,
    config: Arc<PoolConfig>,
    via: HeaderValue,
    reports: mpsc::UnboundedSender<(ConnectionId, ConnectionReport)>,
}

/// The task that drives a connection's socket. Dropping this value aborts the task.
struct DriverTask(JoinSet<io::Result<()>>);

impl DriverTask {
    /// Starts the driver in a task of its own, so that calls do not wait for probes.
    fn start(driver: ConnectionDriver) -> DriverTask {
        let mut tasks = JoinSet::new();
        tasks.spawn(driver);
        DriverTask(tasks)
    }

    async fn ended(&mut self) -> io::Result<()> {
        self.0.join_next().await.unwrap_or(Ok(Ok(()))).unwrap_or_else(|panic| Err(io::Error::other(panic)))
    }
}

impl ConnectionTask {
    fn report(&self, report: ConnectionReport) {
        // Sending fails only if the keeper has ended. Then this task ends as well.
        let _ = self.reports.send((self.id, report));
    }

    async fn run(self) -> ConnectionEnd {
        let (has_served, connect_error) = match self.open().await {
            Ok((connection, driving)) => {
                tokio::select! {
                    () = self.serve(&connection, driving) => {}
                    () = connection.host.gone.notified() => {}
                    () = connection.due_to_close() => {}
                    () = watch_over(&connection) => {}
                }
                connection.retire();
                (connection.has_served(), None)
            }
            Err(connect_error) => (false, Some(self.endpoint.diagnose(connect_error, &*self.connector).await)),
        };
        ConnectionEnd { id: self.id, has_served, connect_error }
    }

    /// Opens the connection and waits until the endpoint has answered a first probe.
    async fn open(&self) -> Result<(Arc<Connection>, DriverTask), ConnectError> {
        let address = &self.endpoint.address;
        let failed = |phase, error: io::Error| {
            tracing::debug!(endpoint = %address, %error, ?phase, "failed to connect");
            ConnectError::of(phase, &error)
        };
        let found = self.connector.resolve(address).await;
        let mut found = found.map_err(|error| failed(ConnectionPhase::Resolving, error))?;
        self.rotation.order(&mut found);
        self.report(ConnectionReport::Reached(ConnectionPhase::Connecting));
        let opened = self.connector.open(address, found.clone()).await;
        let opened = opened.map_err(|error| failed(ConnectionPhase::Connecting, error))?;
        let has_other_member = opened.peer.is_some_and(|peer| has_other_member(&found, peer));
        let (connection, driver) = Connection::open(Arc::clone(&self.endpoint), opened, &self.config);
        self.report(ConnectionReport::Handshaking(Arc::clone(&connection)));
        let mut driving = DriverTask::start(driver);
        // Only the endpoint's SETTINGS tell whether the connection allows a call.
        connection.sender.begun().await;
        let health = probe(&connection, &self.via).await;
        // Calls choose among endpoints, so they could not avoid a learner on one of an endpoint's connections.
        if health.is_learner && has_other_member {
            return Err(ConnectError::Learner);
        }
        self.endpoint.check_cluster(&health).await;
        if connection.sender.is_closed() {
            // The probe failed because the connection ended. The driver knows the reason.
            let error = driving.ended().await.err().unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into());
            return Err(failed(ConnectionPhase::Handshaking, error));
        }
        self.report(ConnectionReport::Ready(health));
        Ok((connection, driving))
    }

    /// Returns true if the endpoint's name may now lead to another member than that of this connection.
    async fn has_other_member(&self, connection: &Connection) -> bool {
        let Some(peer) = connection.host.address else { return false };
        let found = time::timeout(PROBE_TIMEOUT, self.connector.resolve(&self.endpoint.address)).await;
        matches!(found, Ok(Ok(found)) if has_other_member(&found, peer))
    }

    /// Probes the connection while it is regular, and closes it when it is additional and idle. Returns when it has
    /// ended.
    async fn serve(&self, connection: &Arc<Connection>, mut driving: DriverTask) {
        let mut probing = time::interval_at(Instant::now() + PROBE_INTERVAL, PROBE_INTERVAL);
        probing.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut idle_intervals = 0;
        loop {
            tokio::select! {
                ended = driving.ended() => {
                    if let Err(error) = ended {
                        tracing::debug!(endpoint = %self.endpoint.address, %error, "connection failed");
                    }
                    return;
                }
                () = connection.sender.closed() => break,
                _ = probing.tick() => {}
            }
            if self.endpoint.connections.is_regular(connection) {
                let probe_timeout = self.endpoint.round_trip.extend(PROBE_TIMEOUT);
                let health = upstream_timeout(probe_timeout, probe(connection, &self.via)).await.ok();
                if health.as_ref().is_some_and(|health| health.is_learner) && self.has_other_member(connection).await {
                    break;
                }
                if health.as_ref().is_some_and(|health| health.is_not_serving) {
                    probing.reset_after(NOT_SERVING_INTERVAL);
                }
                if !connection.sender.is_closed() {
                    self.report(ConnectionReport::Answers(health.is_some()));
                    self.endpoint.record_health(health.unwrap_or(EndpointHealth::of(EndpointRank::Doubtful)));
                }
                continue;
            }
            idle_intervals = if connection.is_idle() { idle_intervals + 1 } else { 0 };
            if idle_intervals > IDLE_INTERVALS {
                break;
            }
        }
        connection.retire();
        self.report(ConnectionReport::Draining);
        let _ = driving.ended().await;
    }
}
