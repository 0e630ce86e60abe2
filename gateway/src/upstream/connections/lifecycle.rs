//! State machine for the connections of one endpoint.
//!
//! It does no I/O; the caller passes in the time and the randomness.
//!
//! ```text
//!   ┌────────── the attempt failed, or the connection is gone ──────────┐
//!   ▼                                                                   │
//! waiting ─► resolving ─► connecting ─► handshaking ─► ready ─► draining ┘
//! ```
//!
//! `keeper` does what [`ConnectionLifecycle::next`] returns, and reports the results. An endpoint always has a fixed
//! number of *regular* connections. It has *additional* ones while calls need them.

use std::time::{Duration, Instant};

use rand::{Rng, RngExt as _};

/// Pause after the first failed attempt. Each further failure multiplies the pause by `PAUSE_FACTOR`, up to
/// `PAUSE_MAX`.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_FACTOR: f64 = 1.6;
/// Short enough that clients are served again within a second after the endpoint returns.
const PAUSE_MAX: Duration = Duration::from_millis(400);
/// A connection that was ready for this long is replaced at once. One that ended sooner counts as a failed attempt,
/// because an endpoint that accepts connections only to end them is no better than one that refuses them. If the
/// connection served calls, earlier failures are forgotten.
const PROVEN: Duration = Duration::from_secs(1);
/// Maximum number of parallel attempts while no attempt fails or is overdue.
const PARALLEL_ATTEMPTS_MAX: usize = 4;
/// Maximum number of attempts under way, overdue ones included. This is enough to begin one after each pause while
/// earlier attempts wait for their timeouts.
const ATTEMPTS_MAX: usize = 12;

/// How long a draining connection keeps its place if calls need it for a new connection.
const DRAINING_MIN: Duration = Duration::from_secs(60);

/// Number of a connection. An endpoint never uses a number twice.
pub(crate) type ConnectionId = u64;

/// The kind of calls that a connection serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionPurpose {
    /// Short calls.
    Regular,
    /// Calls that may last. Each reserves a stream.
    Additional,
}

/// Phase in the life of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionPhase {
    /// The host name is being resolved. This phase has no deadline, because a lookup cannot be cancelled.
    Resolving,
    /// The TCP connection is being opened, with TLS if the endpoint uses it.
    Connecting,
    /// HTTP/2 has begun, and the endpoint has not yet answered a first call.
    Handshaking,
    /// New calls are sent on the connection.
    Ready(ConnectionPurpose),
    /// The connection takes no new calls, and ends when its open calls have ended.
    Draining(ConnectionPurpose),
}

/// The next step for the owner of the connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LifecycleAction {
    /// Begin an attempt to connect.
    Open(ConnectionId),
    /// Give up an attempt, or close a draining connection. The state machine has already removed it. The phase is its
    /// last one.
    Abandon(ConnectionId, ConnectionPhase),
    /// Send no new calls on a connection.
    Retire(ConnectionId),
    /// Wait for a report, at most until this time.
    Wait(Option<Instant>),
}

/// Limits for the connections of one endpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionLimits {
    pub(crate) regular: usize,
    /// Maximum number of additional connections, draining ones included.
    pub(crate) additional_max: usize,
    pub(crate) connect_timeout: Duration,
    pub(crate) handshake_timeout: Duration,
}

#[derive(Debug)]
struct TrackedConnection {
    id: ConnectionId,
    phase: ConnectionPhase,
    /// When the phase began.
    since: Instant,
    began: Instant,
    /// When the attempt should have ended. It may be waiting for an address that the endpoint has left, or for a host
    /// that was down. So from this time on, another attempt may begin in parallel.
    overdue: Instant,
    /// Set when the last probe on a regular connection was not answered. The connection is replaced as soon as another
    /// one is ready.
    is_silent: bool,
}

impl TrackedConnection {
    fn is_opening(&self) -> bool {
        matches!(self.phase, ConnectionPhase::Resolving | ConnectionPhase::Connecting | ConnectionPhase::Handshaking)
    }
}

/// The connections of one endpoint.
#[derive(Debug)]
pub(crate) struct ConnectionLifecycle {
    bounds: ConnectionLimits,
    connections: Vec<TrackedConnection>,
    next_id: ConnectionId,
    /// Number of consecutive failures. A connection that has proven itself resets it.
    failures: i32,
    /// Set if the last attempt that ended has failed.
    last_attempt_failed: bool,
    /// Earliest time for the next attempt.
    next_attempt: Instant,
    /// Number of additional connections that waiting calls need.
    wanted: usize,
}

impl ConnectionLifecycle {
    pub(crate) fn new(bounds: ConnectionLimits, now: Instant) -> ConnectionLifecycle {
        ConnectionLifecycle {
            bounds,
            connections: Vec::new(),
            next_id: 0,
            failures: 0,
            last_attempt_failed: false,
            next_attempt: now,
            wanted: 0,
        }
    }

    /// Requests additional connections for calls that wait for a stream.
    pub(crate) fn want(&mut self, connections: usize) {
        self.wanted = self.wanted.max(connections);
    }

    /// Records that an attempt has reached another phase.
    pub(crate) fn reached(&mut self, id: ConnectionId, phase: ConnectionPhase, now: Instant) {
        if let Some(connection) = self.connections.iter_mut().find(|connection| connection.id == id) {
            (connection.phase, connection.since) = (phase, now);
        }
    }

    /// Records that the endpoint has answered a first call on a connection. Returns the connection's purpose, or `None`
    /// if the connection is no longer needed.
    pub(crate) fn ready(&mut self, id: ConnectionId, now: Instant) -> Option<ConnectionPurpose> {
        self.last_attempt_failed = false;
        let purpose = if self.lacks_regular() > 0 {
            Some(ConnectionPurpose::Regular)
        } else if self.wanted > 0 {
            self.wanted -= 1;
            Some(ConnectionPurpose::Additional)
        } else {
            None
        };
        self.reached(
            id,
            purpose.map_or(ConnectionPhase::Draining(ConnectionPurpose::Regular), ConnectionPhase::Ready),
            now,
        );
        purpose
    }

    /// Records whether the last probe on a regular connection was answered.
    pub(crate) fn answers(&mut self, id: ConnectionId, is_responsive: bool) {
        if let Some(connection) = self.connections.iter_mut().find(|connection| connection.id == id) {
            connection.is_silent = !is_responsive;
        }
    }

    /// Records that a connection takes no new calls. `has_served` tells whether any call was answered on it.
    pub(crate) fn draining(&mut self, id: ConnectionId, has_served: bool, now: Instant, rng: &mut impl Rng) {
        let Some(connection) = self.connections.iter_mut().find(|connection| connection.id == id) else { return };
        if let ConnectionPhase::Ready(purpose) = connection.phase {
            let lasted = now - connection.since;
            (connection.phase, connection.since) = (ConnectionPhase::Draining(purpose), now);
            self.lost(lasted, has_served, now, rng);
        }
    }

    /// Records that a connection has ended or an attempt has failed.
    pub(crate) fn ended(&mut self, id: ConnectionId, has_served: bool, now: Instant, rng: &mut impl Rng) {
        let Some(index) = self.connections.iter().position(|connection| connection.id == id) else { return };
        let ended = self.connections.remove(index);
        match ended.phase {
            ConnectionPhase::Ready(_) => self.lost(now - ended.since, has_served, now, rng),
            ConnectionPhase::Draining(_) => {}
            _ => {
                self.last_attempt_failed = true;
                // The pause counts from the start of the attempt. After a slow attempt it has already passed, and other
                // attempts have begun meanwhile.
                self.failed(ended.began, rng);
            }
        }
    }

    /// Returns what to do now. Call this again after doing it, and after each report.
    pub(crate) fn next(&mut self, now: Instant, rng: &mut impl Rng) -> LifecycleAction {
        let late = |connection: &&TrackedConnection| self.deadline(connection).is_some_and(|deadline| deadline <= now);
        if let Some(&TrackedConnection { id, phase, .. }) = self
            .connections
            .iter()
            .find(late)
            .or_else(|| self.draining_at_stopping_endpoint())
            .or_else(|| self.draining_in_the_way(now))
        {
            self.ended(id, false, now, rng);
            return LifecycleAction::Abandon(id, phase);
        }
        if let Some(id) = self.replaced() {
            self.reached(id, ConnectionPhase::Draining(ConnectionPurpose::Regular), now);
            return LifecycleAction::Retire(id);
        }
        let is_proven = |connection: &TrackedConnection| {
            matches!(connection.phase, ConnectionPhase::Ready(_))
                && !connection.is_silent
                && now - connection.since >= PROVEN
        };
        if self.failures > 0 && self.connections.iter().any(is_proven) {
            self.failures = 0;
        }
        let due = self.due(now);
        if due.is_some_and(|due| due <= now) {
            self.next_id += 1;
            let (id, overdue) = (self.next_id, now + jittered(PAUSE_MAX, rng));
            self.connections.push(TrackedConnection {
                id,
                phase: ConnectionPhase::Resolving,
                since: now,
                began: now,
                overdue,
                is_silent: false,
            });
            return LifecycleAction::Open(id);
        }
        let deadlines = self.connections.iter().filter_map(|connection| self.deadline(connection));
        LifecycleAction::Wait(deadlines.chain(due).min())
    }

    /// Returns when the next attempt begins; `None` if none is needed or too many are under way.
    fn due(&self, now: Instant) -> Option<Instant> {
        let missing = self.lacks_regular() + self.wanted.min(self.room_for_additional());
        let opening = || self.connections.iter().filter(|connection| connection.is_opening());
        if missing == 0 || opening().count() >= ATTEMPTS_MAX {
            return None;
        }
        let in_time = || opening().map(|connection| connection.overdue).filter(|&overdue| overdue > now);
        // While attempts fail, one at a time is enough to notice that the endpoint is back.
        let is_in_doubt = self.failures > 0 || in_time().count() < opening().count();
        match in_time().count() < if is_in_doubt { 1 } else { missing.min(PARALLEL_ATTEMPTS_MAX) } {
            true => Some(self.next_attempt),
            false => in_time().min().map(|overdue| overdue.max(self.next_attempt)),
        }
    }

    /// Returns the time by which a connection must have left its phase.
    fn deadline(&self, connection: &TrackedConnection) -> Option<Instant> {
        match connection.phase {
            ConnectionPhase::Connecting => Some(connection.since + self.bounds.connect_timeout),
            ConnectionPhase::Handshaking => Some(connection.since + self.bounds.handshake_timeout),
            _ => None,
        }
    }

    fn room_for_additional(&self) -> usize {
        let is_additional = |connection: &&TrackedConnection| {
            matches!(
                connection.phase,
                ConnectionPhase::Ready(ConnectionPurpose::Additional)
                    | ConnectionPhase::Draining(ConnectionPurpose::Additional)
            )
        };
        self.bounds.additional_max.saturating_sub(self.connections.iter().filter(is_additional).count())
    }

    fn lacks_regular(&self) -> usize {
        let is_there = |connection: &&TrackedConnection| {
            connection.phase == ConnectionPhase::Ready(ConnectionPurpose::Regular) && !connection.is_silent
        };
        self.bounds.regular.saturating_sub(self.connections.iter().filter(is_there).count())
    }

    /// Finds a silent connection for which a replacement is ready.
    fn replaced(&self) -> Option<ConnectionId> {
        let regular = || {
            self.connections
                .iter()
                .filter(|connection| connection.phase == ConnectionPhase::Ready(ConnectionPurpose::Regular))
        };
        let is_too_many = regular().count() > self.bounds.regular;
        regular().find(|connection| is_too_many && connection.is_silent).map(|connection| connection.id)
    }

    /// Finds a draining connection of an endpoint that is about to stop.
    ///
    /// Such an endpoint takes no more calls on its connections, and refuses new connections. A member that is told to
    /// stop waits for its open streams. Closing the connection lets watches and locks continue at another member.
    fn draining_at_stopping_endpoint(&self) -> Option<&TrackedConnection> {
        let is_there =
            |connection: &TrackedConnection| connection.phase == ConnectionPhase::Ready(ConnectionPurpose::Regular);
        let is_draining = |connection: &&TrackedConnection| {
            connection.phase == ConnectionPhase::Draining(ConnectionPurpose::Additional)
        };
        if !self.last_attempt_failed || self.connections.iter().any(is_there) {
            return None;
        }
        self.connections.iter().find(is_draining)
    }

    /// Finds the oldest draining connection, if calls wait for a new one and there is no room for it.
    ///
    /// A load balancer may retire a connection every hour, and a single watch keeps each of them open.
    fn draining_in_the_way(&self, now: Instant) -> Option<&TrackedConnection> {
        if self.wanted == 0 || self.room_for_additional() > 0 {
            return None;
        }
        let is_old = |connection: &&TrackedConnection| {
            connection.phase == ConnectionPhase::Draining(ConnectionPurpose::Additional)
                && now - connection.since >= DRAINING_MIN
        };
        self.connections.iter().find(is_old)
    }

    /// Handles a ready connection that has ended or takes no new calls.
    fn lost(&mut self, lasted: Duration, has_served: bool, now: Instant, rng: &mut impl Rng) {
        if lasted >= PROVEN {
            (self.failures, self.next_attempt) = (0, now);
        } else {
            if has_served {
                self.failures = 0;
            }
            self.failed(now, rng);
        }
    }

    /// Counts a failure and delays the next attempt until a pause after `from`.
    fn failed(&mut self, from: Instant, rng: &mut impl Rng) {
        let pause = PAUSE.mul_f64(PAUSE_FACTOR.powi(self.failures.min(16))).min(PAUSE_MAX);
        self.next_attempt = self.next_attempt.max(from + jittered(pause, rng));
        self.failures += 1;
        // Calls that still wait will request connections again.
        self.wanted = 0;
    }
}

/// Varies a pause by ±20 %, so that gateways do not all reconnect at the same moment.
fn jittered(pause: Duration, rng: &mut impl Rng) -> Duration {
    pause.mul_f64(rng.random_range(0.8..1.2))
}

#[cfg(test)]
mod tests;
