//! The connections to one endpoint, and the choice of one for a call.
//!
//! [`ConnectionSet`] holds each open HTTP/2 `connection`. The other files work in the background:
//!
//! - `lifecycle` decides when connections are opened and closed, and `keeper` does that.
//! - `connector` opens a socket. If that fails, `connect_error` explains why.
//! - `host` is one IP address of an endpoint. `address_change` leaves it when the member has moved.
//! - `watchdog` replaces a single connection whose member is frozen or has no leader.

pub(super) mod address_change;
mod address_rotation;
pub(super) mod connect_error;
pub(super) mod connection;
pub(super) mod connector;
pub(super) mod host;
pub(super) mod keeper;
pub(super) mod lifecycle;
mod watchdog;

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::Notify;

use self::{
    connection::{Connection, ConnectionSlot, StreamPermit},
    lifecycle::ConnectionPurpose,
};

/// Maximum number of additional connections to one endpoint. If the endpoint allows only one stream per connection,
/// this is also the maximum number of open watches, locks and elections there.
const ADDITIONAL_MAX: usize = 100;
/// Further connections for calls that other calls depend on, such as lease keep-alives: a lock is lost if its lease is
/// not renewed.
const ADDITIONAL_FOR_KEEP_ALIVES: usize = 10;

/// The kind of a call that may last. Each kind has its own connections: a member serves a connection in one task, so
/// thousands of new lock waiters would hold up a lease's renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamKind {
    /// A call that other calls depend on, such as a lease keep-alive.
    KeepAlive,
    /// A watch, a lock or an election.
    Waiter,
}

impl StreamKind {
    fn connections_max(self) -> usize {
        match self {
            StreamKind::KeepAlive => ConnectionSet::ADDITIONAL_MAX,
            StreamKind::Waiter => ADDITIONAL_MAX,
        }
    }

    /// The time that a call waits for a new connection before it takes a stream beside calls of the other kind.
    fn shares_after(self) -> Duration {
        match self {
            StreamKind::KeepAlive => Duration::from_millis(100),
            // With a short time, a burst of waiters would fill the keep-alives' connection.
            StreamKind::Waiter => Duration::from_secs(2),
        }
    }
}

/// Reason why no stream could be reserved for a call that may last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamUnavailable {
    /// No stream is free yet. Another connection was requested.
    Connecting,
    /// All streams are in use, and the endpoint has its maximum number of connections.
    Exhausted,
}

/// The connections to one endpoint that take new calls.
pub(super) struct ConnectionSet {
    regular: ArcSwap<Vec<Arc<Connection>>>,
    additional: ArcSwap<Vec<Arc<Connection>>>,
    /// Held while one of the lists changes.
    changing: Mutex<()>,
    next: AtomicUsize,
    /// Number of calls that found no free stream since the keeper last looked.
    starved: AtomicUsize,
    /// Wakes the keeper when `starved` has increased.
    pub(super) streams_wanted: Notify,
    /// The number of regular connections, for the metrics page.
    regular_gauge: IntGauge,
}

impl ConnectionSet {
    /// Maximum number of additional connections, those for keep-alives included.
    const ADDITIONAL_MAX: usize = ADDITIONAL_MAX + ADDITIONAL_FOR_KEEP_ALIVES;

    pub(super) fn new(regular_gauge: IntGauge) -> ConnectionSet {
        ConnectionSet {
            regular: ArcSwap::default(),
            additional: ArcSwap::default(),
            changing: Mutex::default(),
            next: AtomicUsize::new(0),
            starved: AtomicUsize::new(0),
            streams_wanted: Notify::new(),
            regular_gauge,
        }
    }

    /// Selects the connection for a short call: the next regular one with a free stream. If all are full, the call goes
    /// to an additional connection, or waits on a regular one until another short call ends.
    pub(super) fn pick(&self) -> Option<ConnectionSlot> {
        let regular = self.regular.load();
        let start = self.next.fetch_add(1, Ordering::Relaxed);
        let at = |offset| &regular[(start + offset) % regular.len()];
        if let Some(free) = (0..regular.len()).map(at).find(|connection| !connection.sender.is_full()) {
            return Some(ConnectionSlot { connection: Arc::clone(free), permit: None });
        }
        if regular.is_empty() {
            return None;
        }
        self.reserve_stream(StreamKind::Waiter, Duration::MAX)
            .ok()
            .or_else(|| Some(ConnectionSlot { connection: Arc::clone(at(0)), permit: None }))
    }

    /// Reserves a stream on an additional connection for a call that may last. The call has waited `connecting_for`
    /// for a new connection; `Duration::MAX` stands for a call that cannot wait.
    pub(super) fn reserve_stream(
        &self,
        kind: StreamKind,
        connecting_for: Duration,
    ) -> Result<ConnectionSlot, StreamUnavailable> {
        let additional = self.additional.load();
        let max = kind.connections_max();
        let reserve = |connection: &Arc<Connection>| {
            let permit = StreamPermit::take(connection)?;
            Some(ConnectionSlot { connection: Arc::clone(connection), permit: Some(permit) })
        };
        let usable = || additional.iter().take(max);
        if let Some(slot) = usable().filter(|connection| connection.claim(kind)).find_map(reserve) {
            return Ok(slot);
        }
        if additional.len() >= max {
            return usable().find_map(reserve).ok_or(StreamUnavailable::Exhausted);
        }
        self.request_additional();
        let may_share = connecting_for > kind.shares_after();
        usable().filter(|_| may_share).find_map(reserve).ok_or(StreamUnavailable::Connecting)
    }

    /// Asks the keeper for an additional connection. Requests that come together share one.
    pub(super) fn request_additional(&self) {
        self.starved.fetch_add(1, Ordering::Relaxed);
        self.streams_wanted.notify_one();
    }

    /// Returns how many connections are needed for the calls that found no free stream, and resets their number.
    pub(super) fn wanted(&self) -> usize {
        let starved = self.starved.swap(0, Ordering::Relaxed);
        let streams = self.regular.load().first().map_or(1, |connection| connection.reserved_max());
        starved.div_ceil(streams.max(1))
    }

    /// Returns true if there is a connection for short calls.
    pub(super) fn has_regular(&self) -> bool {
        !self.regular.load().is_empty()
    }

    /// Adds a connection to the list. Returns false if it was retired meanwhile.
    pub(super) fn add(&self, connection: &Arc<Connection>, purpose: ConnectionPurpose) -> bool {
        let _changing = self.changing.lock();
        if connection.sender.is_closed() {
            return false;
        }
        self.list(purpose).rcu(|list| [&list[..], std::slice::from_ref(connection)].concat());
        if purpose == ConnectionPurpose::Regular {
            self.regular_gauge.inc();
        }
        true
    }

    /// Removes a connection from the list, so that it gets no new calls.
    pub(super) fn remove(&self, connection: &Connection) {
        let is_same = |listed: &Arc<Connection>| std::ptr::eq(Arc::as_ptr(listed), connection);
        let _changing = self.changing.lock();
        for purpose in [ConnectionPurpose::Regular, ConnectionPurpose::Additional] {
            let list = self.list(purpose).load();
            if list.iter().any(is_same) {
                let others = list.iter().filter(|listed| !is_same(listed)).cloned().collect();
                self.list(purpose).store(Arc::new(others));
                if purpose == ConnectionPurpose::Regular {
                    self.regular_gauge.dec();
                }
            }
        }
    }

    /// Returns whether short calls are sent on a connection.
    pub(super) fn is_regular(&self, connection: &Arc<Connection>) -> bool {
        self.regular.load().iter().any(|listed| Arc::ptr_eq(listed, connection))
    }

    /// Returns the connections that take new calls, the regular ones first.
    pub(super) fn all(&self) -> Vec<Arc<Connection>> {
        [&self.regular.load()[..], &self.additional.load()[..]].concat()
    }

    /// Drops all connections. They hold references to the endpoint, so neither would be freed otherwise.
    pub(super) fn clear(&self) {
        let _changing = self.changing.lock();
        self.regular_gauge.sub(self.regular.swap(Arc::default()).len() as i64);
        self.additional.store(Arc::default());
    }

    fn list(&self, purpose: ConnectionPurpose) -> &ArcSwap<Vec<Arc<Connection>>> {
        match purpose {
            ConnectionPurpose::Regular => &self.regular,
            ConnectionPurpose::Additional => &self.additional,
        }
    }
}
