//! Limits the number of connections, and decides which one to close when there is no room.
//!
//! A new connection is opening until the client has shown that it speaks HTTP, after the TLS handshake if the port uses
//! TLS. After that, it is idle or has open requests. An honest client opens its connection within milliseconds. So
//! the connection that has been opening for longest is closed first, then the one that has been idle for longest.
//!
//! A connection with open requests is never closed to make room. Neither is one that has just been used again:
//! otherwise, clients with streams would displace all that make short calls, and those would find no way back.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::{
    limit_alarm::LimitAlarm,
    limits::ListenerLimits,
    memory::{
        backlog::{ConnectionBacklog, ListenerBacklog},
        budget::MemoryBudget,
    },
    metrics::ConnectionLimit,
};

/// A connection counts as reused if its requests end this far apart. A leaked connection has only one short burst.
const REUSE_MS: u64 = 1_000;
/// How long a reused connection counts as in use after a request.
const IN_USE_MS: u64 = 30_000;

/// The connections of a listener and their limits.
pub(super) struct ConnectionLimiter {
    limits: ListenerLimits,
    /// The memory that all connections share.
    budget: MemoryBudget,
    backlog: ListenerBacklog,
    pub(super) alarm: Mutex<LimitAlarm>,
    /// The time from which milliseconds are counted.
    start: Instant,
    connections: Mutex<OpenConnections>,
}

#[derive(Default)]
struct OpenConnections {
    next: u64,
    /// Connections that are opening, in the order of their arrival.
    opening: BTreeMap<u64, Arc<ConnectionActivity>>,
    established: HashMap<u64, Arc<ConnectionActivity>>,
    /// The number of connections to which another limit applies. They still take file descriptors.
    released: usize,
}

impl OpenConnections {
    fn count(&self) -> usize {
        self.opening.len() + self.established.len()
    }

    fn all(&self) -> impl Iterator<Item = &Arc<ConnectionActivity>> {
        self.opening.values().chain(self.established.values())
    }

    /// The connection to close next, among those that `is_candidate` accepts.
    fn next_to_close(
        &self,
        now_ms: u64,
        is_candidate: impl Fn(&ConnectionActivity) -> bool,
    ) -> Option<Arc<ConnectionActivity>> {
        let opening = self.opening.values().find(|activity| activity.is_not_closing() && is_candidate(activity));
        let idle = || {
            self.established
                .values()
                .filter(|activity| activity.is_not_closing() && !activity.is_in_use(now_ms) && is_candidate(activity))
        };
        opening.or_else(|| idle().min_by_key(|activity| activity.idle_since_ms.load(Ordering::Relaxed))).cloned()
    }
}

/// The state of one connection that the limiter needs.
struct ConnectionActivity {
    source: IpAddr,
    /// Requests whose responses were not sent completely.
    requests: AtomicUsize,
    /// The time at which the last request ended.
    idle_since_ms: AtomicU64,
    /// The time at which the connection first became idle after a request, or `u64::MAX`.
    first_idle_ms: AtomicU64,
    /// How often the connection was asked to close.
    close_requests: AtomicUsize,
    close: Notify,
    abort: Notify,
    backlog: ConnectionBacklog,
}

impl ConnectionActivity {
    fn is_idle(&self) -> bool {
        self.requests.load(Ordering::Relaxed) == 0
    }

    fn is_in_use(&self, now_ms: u64) -> bool {
        let idle_since_ms = self.idle_since_ms.load(Ordering::Relaxed);
        let is_reused = idle_since_ms.saturating_sub(self.first_idle_ms.load(Ordering::Relaxed)) >= REUSE_MS;
        !self.is_idle() || (is_reused && now_ms < idle_since_ms + IN_USE_MS)
    }

    fn is_not_closing(&self) -> bool {
        self.close_requests.load(Ordering::Relaxed) == 0
    }

    fn request_close(&self) {
        self.close_requests.fetch_add(1, Ordering::Relaxed);
        self.close.notify_one();
    }
}

impl ConnectionLimiter {
    pub(super) fn new(limits: ListenerLimits) -> Arc<ConnectionLimiter> {
        let (budget, backlog) = (MemoryBudget::new(&limits), ListenerBacklog::new(limits.max_backlog_bytes));
        let alarm = Mutex::new(LimitAlarm::new(&limits.metrics));
        let (start, connections) = (Instant::now(), Mutex::default());
        Arc::new(ConnectionLimiter { limits, budget, backlog, alarm, start, connections })
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// The most connections.
    pub(super) fn capacity(&self) -> usize {
        self.limits.max_connections
    }

    /// All connections that take a file descriptor.
    pub(super) fn open_connections(&self) -> usize {
        let connections = self.connections.lock();
        connections.count() + connections.released
    }

    /// The connections that another limit applies to.
    pub(super) fn released_connections(&self) -> usize {
        self.connections.lock().released
    }

    /// Returns true if one more connection can be accepted, possibly after closing another one.
    pub(super) fn has_room(&self) -> bool {
        let connections = self.connections.lock();
        if connections.count() < self.limits.max_connections {
            return true;
        }
        self.alarm.lock().raise(ConnectionLimit::Port);
        connections.next_to_close(self.now_ms(), |_| true).is_some()
    }

    /// Registers a new connection. Returns `None` if its source has too many connections that cannot be closed.
    pub(super) fn take(self: &Arc<ConnectionLimiter>, source: IpAddr) -> Option<ConnectionPermit> {
        let mut connections = self.connections.lock();
        let from_source =
            || connections.all().filter(|activity| activity.source == source && activity.is_not_closing()).count();
        if let Some(max) = self.limits.max_connections_per_source
            && from_source() >= max
        {
            self.alarm.lock().raise(ConnectionLimit::Address);
            connections.next_to_close(self.now_ms(), |activity| activity.source == source)?.request_close();
        }
        let full = connections.count() >= self.limits.max_connections;
        if (full || connections.opening.len() >= self.limits.max_opening)
            && let Some(activity) = connections.next_to_close(self.now_ms(), |_| true)
        {
            activity.request_close();
        }
        let id = connections.next;
        connections.next += 1;
        let activity = Arc::new(ConnectionActivity {
            source,
            requests: AtomicUsize::new(0),
            idle_since_ms: AtomicU64::new(self.now_ms()),
            first_idle_ms: AtomicU64::new(u64::MAX),
            close_requests: AtomicUsize::new(0),
            close: Notify::new(),
            abort: Notify::new(),
            backlog: ConnectionBacklog::default(),
        });
        connections.opening.insert(id, Arc::clone(&activity));
        Some(ConnectionPermit(Arc::new(PermitInner { limiter: Arc::clone(self), id, activity })))
    }

    /// Closes connections that are too slow for the memory that they hold, if memory is short. Call this often.
    pub(super) fn close_slow_connections(&self) {
        self.budget.close_slow_connections();
        let now_ms = self.now_ms();
        for activity in self.connections.lock().established.values() {
            if activity.backlog.scan(&self.backlog, now_ms, self.limits.answer_timeout) {
                activity.abort.notify_one();
            }
        }
    }

    /// Asks one connection to close, because the process has no file descriptors left. Returns false if all are in use.
    pub(super) fn make_room(&self) -> bool {
        self.alarm.lock().raise(ConnectionLimit::OpenFiles);
        let next = self.connections.lock().next_to_close(self.now_ms(), |_| true);
        next.inspect(|activity| activity.request_close()).is_some()
    }
}

/// The registration of one connection. It ends when the last clone is dropped.
#[derive(Clone)]
pub(super) struct ConnectionPermit(Arc<PermitInner>);

struct PermitInner {
    limiter: Arc<ConnectionLimiter>,
    id: u64,
    activity: Arc<ConnectionActivity>,
}

impl Drop for PermitInner {
    fn drop(&mut self) {
        let mut connections = self.limiter.connections.lock();
        if connections.opening.remove(&self.id).is_none() && connections.established.remove(&self.id).is_none() {
            connections.released -= 1;
        }
    }
}

impl ConnectionPermit {
    /// The memory that all connections of the listener share.
    pub(super) fn budget(&self) -> &MemoryBudget {
        &self.0.limiter.budget
    }

    /// The alarms of the listener.
    pub(super) fn alarm(&self) -> &Mutex<LimitAlarm> {
        &self.0.limiter.alarm
    }

    /// The backlog of this connection, and that of all connections of the listener.
    pub(super) fn backlogs(&self) -> (&ConnectionBacklog, &ListenerBacklog) {
        (&self.0.activity.backlog, &self.0.limiter.backlog)
    }

    /// Marks the connection as open: the client speaks HTTP.
    pub(super) fn begin(&self) {
        let mut connections = self.0.limiter.connections.lock();
        if let Some(activity) = connections.opening.remove(&self.0.id) {
            activity.idle_since_ms.store(self.0.limiter.now_ms(), Ordering::Relaxed);
            connections.established.insert(self.0.id, activity);
        }
    }

    /// Stops counting the connection, because another limit applies to it from now on.
    pub(super) fn release(&self) {
        let mut connections = self.0.limiter.connections.lock();
        if connections.established.remove(&self.0.id).is_some() {
            connections.released += 1;
        }
    }

    /// Counts a request as open until the guard is dropped.
    pub(super) fn open(&self) -> RequestGuard {
        self.0.activity.requests.fetch_add(1, Ordering::Relaxed);
        RequestGuard(self.clone())
    }

    /// Closes the connection at once, even with open requests.
    pub(super) fn abort(&self) {
        self.0.activity.abort.notify_one();
    }

    /// Waits until [`ConnectionPermit::abort`] is called.
    pub(super) async fn aborted(&self) {
        self.0.activity.abort.notified().await;
    }

    /// Waits until the connection should close, because it was asked to or was idle for too long.
    pub(super) async fn close_requested(&self) {
        let activity = &self.0.activity;
        let idle = async {
            let timeout = self.0.limiter.limits.idle_timeout;
            let mut wait = timeout;
            loop {
                tokio::time::sleep(wait).await;
                let idle_since = Duration::from_millis(activity.idle_since_ms.load(Ordering::Relaxed));
                let idle = self.0.limiter.start.elapsed().saturating_sub(idle_since);
                match (activity.is_idle(), timeout.checked_sub(idle)) {
                    (true, None | Some(Duration::ZERO)) => return,
                    (true, Some(left)) => wait = left,
                    (false, _) => wait = timeout,
                }
            }
        };
        tokio::select! {
            _ = activity.close.notified() => {}
            _ = idle => {}
        }
    }
}

/// Counts a request as open.
pub(crate) struct RequestGuard(ConnectionPermit);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let PermitInner { limiter, activity, .. } = &*self.0.0;
        // Only the connection's own task drops guards, so this value cannot change in between.
        if activity.requests.load(Ordering::Relaxed) == 1 {
            let now_ms = limiter.now_ms();
            activity.idle_since_ms.store(now_ms, Ordering::Relaxed);
            activity.first_idle_ms.store(activity.first_idle_ms.load(Ordering::Relaxed).min(now_ms), Ordering::Relaxed);
        }
        activity.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALICE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
    const BOB: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

    fn limiter(limits: ListenerLimits) -> Arc<ConnectionLimiter> {
        ConnectionLimiter::new(limits)
    }

    fn was_asked(place: &ConnectionPermit) -> bool {
        !place.0.activity.is_not_closing()
    }

    #[tokio::test(start_paused = true)]
    async fn opening_connections_are_closed_before_idle_ones_and_busy_ones_never() {
        let limiter = limiter(ListenerLimits { max_connections: 4, ..ListenerLimits::default() });
        let take = || limiter.take(ALICE).expect("no bound for a source");
        let (busy, idle_long, idle_short, opening) = (take(), take(), take(), take());
        let request = busy.open();
        for place in [&busy, &idle_long, &idle_short] {
            place.begin();
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        let mut newcomers = Vec::new();
        for victim in [&opening, &idle_long, &idle_short] {
            assert!(limiter.has_room() && !was_asked(victim));
            let newcomer = take();
            newcomer.begin();
            assert!(was_asked(victim));
            newcomers.push((newcomer.open(), newcomer));
        }
        assert!(!limiter.has_room());
        assert!(!was_asked(&busy));
        drop(request);
        assert!(limiter.has_room());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_keeps_its_connection_between_short_calls() {
        let registry = prometheus::Registry::new();
        let limiter = limiter(ListenerLimits { max_connections: 1, ..ListenerLimits::default() });
        limiter.limits.metrics.register(&registry).unwrap();
        let full_ports = || registry.gather()[0].get_metric()[0].get_gauge().get_value();
        assert!(limiter.has_room());
        assert_eq!(full_ports(), 0.0);
        let client = limiter.take(ALICE).unwrap();
        client.begin();
        drop(client.open());
        drop(client.open());
        assert!(limiter.has_room(), "a connection with a login and one call may have been leaked");
        tokio::time::advance(Duration::from_secs(1)).await;
        for _ in 0..5 {
            drop(client.open());
            tokio::time::advance(Duration::from_secs(29)).await;
            assert!(!limiter.has_room() && !limiter.make_room());
        }
        assert_eq!(full_ports(), 1.0);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(limiter.make_room() && was_asked(&client));
    }

    #[tokio::test(start_paused = true)]
    async fn opening_connections_have_their_own_limit() {
        let limiter = limiter(ListenerLimits { max_opening: 2, ..ListenerLimits::default() });
        let taken: Vec<ConnectionPermit> = (0..4).map(|_| limiter.take(ALICE).unwrap()).collect();
        assert_eq!(taken.iter().map(was_asked).collect::<Vec<_>>(), [true, true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_source_over_its_limit_replaces_only_its_own_connections() {
        let limiter = limiter(ListenerLimits { max_connections_per_source: Some(1), ..ListenerLimits::default() });
        let bob = limiter.take(BOB).unwrap();
        let first = limiter.take(ALICE).unwrap();
        let second = limiter.take(ALICE).unwrap();
        assert!(was_asked(&first) && !was_asked(&bob));
        second.begin();
        let _request = second.open();
        assert!(limiter.take(ALICE).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn the_idle_timeout_closes_only_connections_without_requests() {
        let timeout = Duration::from_secs(60);
        let limiter = limiter(ListenerLimits { idle_timeout: timeout, ..ListenerLimits::default() });
        let place = limiter.take(ALICE).unwrap();
        place.begin();
        let begin = Instant::now();
        let request = place.open();
        let close_requested = tokio::spawn({
            let place = place.clone();
            async move {
                place.close_requested().await;
                Instant::now()
            }
        });
        tokio::time::sleep(Duration::from_secs(90)).await;
        drop(request);
        let after = close_requested.await.unwrap() - begin;
        assert!((Duration::from_secs(150)..Duration::from_secs(181)).contains(&after), "{after:?}");
    }
}
