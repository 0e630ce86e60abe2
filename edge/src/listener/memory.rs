//! Limits the memory for long responses that are being sent, and for long requests that are being received.
//!
//! A client that requests much data and reads slowly keeps memory in use. So does a client that sends a long request
//! slowly. All long messages of a listener share one budget; short ones have a [`backlog`]. The memory for a long
//! response, or for its next piece, is reserved *before* it is made. If there is none, a long request is refused
//! with etcd's error for too many requests, and so is a range after a short wait. Other responses wait, because their
//! request has changed data, or because they belong to a stream. While any request needs memory, connections that move
//! no data, or too little for the memory that they hold, are closed.
//!
//! Data that was given to a connection still uses memory. If the client's window is too small for its last byte, all of
//! it stays in the buffers. So the permit is [attached to the bytes](MemoryPermit::with) until they are freed.
//!
//! This file has the handles that requests use. [`budget`] does the accounting, [`read_line`] orders the reads that
//! wait, and [`progress`] finds slow clients.

pub(super) mod backlog;
pub(super) mod budget;
mod progress;
mod read_line;

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http::Extensions;
use parking_lot::Mutex;

use self::budget::{ExchangeMemory, MemoryShare, ReservedUnits, UNIT};
use super::{connection_limiter::ConnectionPermit, upload_turns::UploadTurn};

/// Messages up to this size need no permit. With a large value, a thousand streams can use more than the budget. With
/// a small value, more responses have the cost of a permit.
pub const SHORT: usize = 16 << 10;
/// A request that is being received is counted in steps of this size. The first step is free.
const STEP: usize = 64 << 10;
/// The memory for a message and its JSON, in relation to the size of the message.
const JSON_FACTOR: usize = 3;
/// How long a read waits for the memory of its response while its line does not move.
const READ_STALL_MAX: Duration = Duration::from_secs(5);
/// How long it waits in a line that moves. Clients that reload together, such as the workers of a proxy, need this.
const READ_WAIT_MAX: Duration = Duration::from_secs(30);
/// The memory of a call that waits, without its data.
const CALL_BYTES: usize = 4 << 10;

/// The memory of one request and its response, from the budget of the listener. It is an extension of the request.
/// Requests that were made in this process have no limit.
#[derive(Clone)]
pub struct RequestMemory {
    exchange: Option<Arc<ExchangeMemory>>,
    /// The bytes of memory to reserve for each requested byte.
    factor: usize,
    /// Keeps all permits until the whole response was sent, if its pieces are collected first.
    kept: Option<Arc<Mutex<MemoryPermit>>>,
    reads_may_wait: bool,
}

impl Default for RequestMemory {
    fn default() -> RequestMemory {
        RequestMemory { exchange: None, factor: 1, kept: None, reads_may_wait: true }
    }
}

/// There is no memory left in the budget.
#[derive(Debug)]
pub struct MemoryExhausted;

impl From<MemoryExhausted> for tonic::Status {
    fn from(_: MemoryExhausted) -> tonic::Status {
        forebay_proto::Error::TooManyRequests.into()
    }
}

impl RequestMemory {
    pub(super) fn new(connection: ConnectionPermit) -> RequestMemory {
        RequestMemory { exchange: Some(Arc::new(ExchangeMemory::new(connection))), ..RequestMemory::default() }
    }

    /// The memory of the request with these extensions.
    pub fn of(extensions: &Extensions) -> RequestMemory {
        extensions.get().cloned().unwrap_or_default()
    }

    /// The same memory, for a response whose messages are converted to JSON one at a time.
    pub fn for_json(&self) -> RequestMemory {
        RequestMemory { factor: JSON_FACTOR, ..self.clone() }
    }

    /// The same memory, for a response that is collected before it is sent. All permits are kept until the result of
    /// [`RequestMemory::kept`] is dropped.
    pub fn collecting(&self) -> RequestMemory {
        RequestMemory { kept: Some(Arc::default()), ..self.clone() }
    }

    /// The same memory, for a read that will need a second reservation. If such reads waited for their first, they
    /// could take all memory, and none would get its second.
    pub fn refusing_reads(&self) -> RequestMemory {
        RequestMemory { reads_may_wait: false, ..self.clone() }
    }

    /// The same memory, for the request instead of the response.
    pub fn of_request(&self) -> RequestMemory {
        RequestMemory { exchange: self.exchange.clone(), ..RequestMemory::default() }
    }

    /// Takes the permits of a response that is being collected.
    pub(crate) fn kept(&self) -> MemoryPermit {
        self.kept.as_ref().map(|kept| std::mem::take(&mut *kept.lock())).unwrap_or_default()
    }

    /// Returns true if the response is collected before it is sent, so that all of it needs memory at once.
    pub fn is_collecting(&self) -> bool {
        self.kept.is_some()
    }

    /// The memory that a message of this size takes, including its JSON if it is converted.
    pub fn needed_for(&self, bytes: usize) -> usize {
        bytes.saturating_mul(self.factor)
    }

    /// Returns true once the service has reserved memory for a message that becomes JSON. A service that only forwards
    /// the messages of another process never does.
    pub(crate) fn is_reserved_by_service(&self) -> bool {
        self.exchange.as_ref().is_some_and(|exchange| exchange.reserves_for_json.load(Ordering::Relaxed))
    }

    /// Records that the client has read or sent this many bytes.
    pub(crate) fn record_transfer(&self, bytes: usize) {
        if let Some(exchange) = &self.exchange {
            exchange.progress.transferred_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    /// Marks the response as being made until the result is dropped. During this time, the client does not count as
    /// slow.
    pub fn begin_response(&self) -> ResponseInProgress {
        if let Some(exchange) = &self.exchange {
            exchange.progress.responses_in_progress.fetch_add(1, Ordering::Relaxed);
        }
        ResponseInProgress(self.clone())
    }

    /// Takes the connection out of the listener's count of connections. Its memory still counts.
    pub(crate) fn release_connection(&self) {
        self.exchange.iter().for_each(|exchange| exchange.connection.release());
    }

    /// Waits until the connection is closed for being too slow.
    pub async fn aborted(&self) {
        match &self.exchange {
            Some(exchange) => exchange.connection.aborted().await,
            None => std::future::pending().await,
        }
    }

    /// Reserves memory until the permit is dropped. Returns an error if there is not enough.
    pub fn try_hold(&self, bytes: usize) -> Result<MemoryPermit, MemoryExhausted> {
        self.try_reserve(bytes, false)
    }

    /// Like [`RequestMemory::try_hold`], for what cannot wait, such as a request that is being received. Responses that
    /// wait do not keep it out. A failure counts as a refused request.
    pub fn try_hold_with_reserve(&self, bytes: usize) -> Result<MemoryPermit, MemoryExhausted> {
        self.try_reserve(bytes, true).map_err(|_| self.refuse())
    }

    /// Returns the error for a request that gets no memory, and tells the operator.
    pub fn refuse(&self) -> MemoryExhausted {
        self.exchange.iter().for_each(|exchange| exchange.connection.alarm().lock().raise_for_memory());
        MemoryExhausted
    }

    pub(super) fn try_reserve(&self, bytes: usize, may_use_reserve: bool) -> Result<MemoryPermit, MemoryExhausted> {
        let Some((exchange, share)) = self.counted(bytes) else { return Ok(MemoryPermit::default()) };
        let reserved = exchange.try_reserve(share, may_use_reserve).ok_or(MemoryExhausted)?;
        Ok(self.keep(MemoryPermit::of(reserved)))
    }

    /// Returns a future that waits some seconds for the memory of a read's response. The caller keeps `kept_bytes`
    /// meanwhile, and is refused at once if those that wait already keep too much.
    pub fn queue_for_read(
        &self,
        bytes: usize,
        kept_bytes: usize,
    ) -> Result<impl Future<Output = Result<MemoryPermit, MemoryExhausted>> + use<>, MemoryExhausted> {
        let units = u32::try_from((CALL_BYTES + kept_bytes).div_ceil(UNIT)).map_err(|_| self.refuse())?;
        let exchange = self.exchange.as_ref().filter(|_| self.reads_may_wait).ok_or_else(|| self.refuse())?;
        let room = Arc::clone(&exchange.budget().waiting_room).try_acquire_many_owned(units);
        let (room, memory, exchange) = (room.map_err(|_| self.refuse())?, self.clone(), Arc::clone(exchange));
        Ok(async move {
            let _room = room;
            let line = exchange.budget().read_line(memory.needed_for(bytes));
            tokio::select! {
                biased;
                permit = line.in_turn(memory.hold(bytes)) => Ok(permit),
                _ = tokio::time::timeout(READ_WAIT_MAX, line.stalled(READ_STALL_MAX)) => Err(memory.refuse()),
            }
        })
    }

    /// Reserves memory as soon as there is enough, in the order of the calls.
    pub async fn hold(&self, bytes: usize) -> MemoryPermit {
        self.hold_share(bytes, |_, share| share).await
    }

    /// Like [`RequestMemory::hold`], for a copy that keeps the memory of its source. Both together take at most the
    /// half of the budget that large messages can use, because the copy would otherwise wait for its source.
    pub async fn hold_beside_own(&self, bytes: usize) -> MemoryPermit {
        self.hold_share(bytes, ExchangeMemory::beside_own).await
    }

    async fn hold_share(&self, bytes: usize, adjust: fn(&ExchangeMemory, MemoryShare) -> MemoryShare) -> MemoryPermit {
        let Some((exchange, share)) = self.counted(bytes) else { return MemoryPermit::default() };
        let (budget, share) = (exchange.budget(), adjust(exchange, share));
        let _waiting = WaiterCount::of(&budget.waiting);
        let permit = MemoryPermit::of(exchange.reserve(share).await);
        if let Some(gate) = &budget.gate {
            let _in_progress = self.begin_response();
            gate.pass(self.needed_for(bytes) as u64).await;
        }
        self.keep(permit)
    }

    fn counted(&self, bytes: usize) -> Option<(&Arc<ExchangeMemory>, MemoryShare)> {
        let bytes = self.needed_for(bytes);
        let exchange = self.exchange.as_ref().filter(|_| bytes > SHORT)?;
        if self.factor == JSON_FACTOR {
            exchange.reserves_for_json.store(true, Ordering::Relaxed);
        }
        Some((exchange, exchange.budget().share_of(bytes)))
    }

    fn keep(&self, permit: MemoryPermit) -> MemoryPermit {
        match &self.kept {
            None => permit,
            Some(kept) => {
                kept.lock().add(permit);
                MemoryPermit::default()
            }
        }
    }
}

/// Marks a response as being made until it is dropped.
pub struct ResponseInProgress(RequestMemory);

impl Drop for ResponseInProgress {
    fn drop(&mut self) {
        if let Some(exchange) = &self.0.exchange {
            exchange.progress.responses_in_progress.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Counts a waiting request until it is dropped.
struct WaiterCount<'a>(&'a AtomicUsize);

impl WaiterCount<'_> {
    /// Adds one to the count.
    fn of(count: &AtomicUsize) -> WaiterCount<'_> {
        count.fetch_add(1, Ordering::Relaxed);
        WaiterCount(count)
    }
}

impl Drop for WaiterCount<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Reserved memory. It is freed when the last clone is dropped.
#[derive(Clone, Default)]
pub struct MemoryPermit(Vec<Arc<ReservedUnits>>);

impl MemoryPermit {
    fn of(reserved: ReservedUnits) -> MemoryPermit {
        MemoryPermit(vec![Arc::new(reserved)])
    }

    /// Adds the memory of another permit.
    pub fn add(&mut self, other: MemoryPermit) {
        self.0.extend(other.0);
    }

    /// Attaches the permit to these bytes, so that the memory is freed with them.
    pub fn with(self, bytes: Bytes) -> Bytes {
        if self.is_counted() { with_guard(bytes, self) } else { bytes }
    }

    /// Does the same as [`RequestMemory::begin_response`] for the request that holds this permit.
    pub fn begin_response(&self) -> ResponseInProgress {
        let exchange = self.0.first().map(|reserved| Arc::clone(&reserved.exchange));
        RequestMemory { exchange, ..RequestMemory::default() }.begin_response()
    }

    /// Returns true if the permit stands for any memory.
    pub fn is_counted(&self) -> bool {
        !self.0.is_empty()
    }
}

/// Returns the same bytes, which also keep `kept` until they are freed.
pub fn with_guard(bytes: impl AsRef<[u8]> + Send + 'static, kept: impl Send + 'static) -> Bytes {
    struct GuardedBytes<B, K>(B, K);
    impl<B: AsRef<[u8]>, K> AsRef<[u8]> for GuardedBytes<B, K> {
        fn as_ref(&self) -> &[u8] {
            self.0.as_ref()
        }
    }
    Bytes::from_owner(GuardedBytes(bytes, kept))
}

/// The memory of a request that is being received. Dropping it frees the memory.
#[derive(Default)]
pub(crate) struct RequestBuffer {
    memory: RequestMemory,
    /// The size at the last call of [`RequestBuffer::set`].
    bytes: usize,
    permits: Vec<MemoryPermit>,
}

impl RequestBuffer {
    /// Creates an empty buffer.
    pub(crate) fn new(memory: RequestMemory) -> RequestBuffer {
        RequestBuffer { memory, bytes: 0, permits: Vec::new() }
    }

    /// Keeps the turn of the request until its response was sent.
    pub(crate) fn keep_until_response(&self, turn: UploadTurn) {
        if let Some(exchange) = &self.memory.exchange {
            exchange.turn.get_or_init(|| turn);
        }
    }

    /// The number of buffered bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the number of buffered bytes, after new data has arrived.
    pub(crate) fn set(&mut self, bytes: usize) -> Result<(), MemoryExhausted> {
        let steps = bytes.saturating_sub(STEP).div_ceil(STEP);
        self.permits.truncate(steps);
        self.memory.record_transfer(bytes.saturating_sub(self.bytes));
        self.bytes = bytes;
        while self.permits.len() < steps {
            self.permits.push(self.memory.try_hold_with_reserve(STEP)?);
        }
        Ok(())
    }
}

/// For the tests of this crate, and of crates that use the feature `test-util`.
#[cfg(any(test, feature = "test-util"))]
impl RequestMemory {
    /// Memory from a listener with this budget.
    pub fn with_budget(bytes: usize) -> RequestMemory {
        let limits = super::limits::ListenerLimits { max_answer_bytes: bytes, ..Default::default() };
        let connection =
            super::connection_limiter::ConnectionLimiter::new(limits).take(std::net::Ipv4Addr::LOCALHOST.into());
        RequestMemory::new(connection.expect("the first connection gets a permit"))
    }

    /// The memory of another request on the same connection.
    #[must_use]
    pub fn of_another_request(&self) -> RequestMemory {
        RequestMemory::new(self.exchange.as_ref().expect("the request came from a listener").connection.clone())
    }

    fn budget(&self) -> &budget::MemoryBudget {
        self.exchange.as_ref().expect("the request came from a listener").budget()
    }

    /// The reserved bytes of the whole budget.
    pub fn taken(&self) -> usize {
        self.budget().reserved_bytes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::{FutureExt as _, poll};

    use super::*;
    use crate::listener::{connection_limiter::ConnectionLimiter, limits::ListenerLimits};

    #[tokio::test]
    async fn a_refused_reservation_holds_nothing_and_waiters_are_served_in_order() {
        let memory = RequestMemory::with_budget(2 << 20);
        let first = memory.try_hold(700 << 10).unwrap();
        assert!(!memory.try_hold(SHORT).unwrap().is_counted(), "what is short is not counted");
        assert!(memory.try_hold(400 << 10).is_err());
        assert_eq!(memory.taken(), 700 << 10);
        let mut large = Box::pin(memory.hold(4 << 20));
        let mut less = Box::pin(memory.hold(300 << 10));
        assert!(poll!(&mut large).is_pending() && poll!(&mut less).is_pending());
        drop(first);
        // A reservation that exceeds the budget gets all of its half, as soon as that half is free.
        let all = large.now_or_never().unwrap();
        assert!(poll!(&mut less).is_pending());
        drop(all);
        drop(less.now_or_never().unwrap());
        assert_eq!(memory.taken(), 0);
        // A request that stops waiting reserves nothing.
        let first = memory.try_hold(1 << 20).unwrap();
        let mut waits = Box::pin(memory.hold(1 << 19));
        assert!(poll!(&mut waits).is_pending());
        drop(waits);
        drop(first);
        assert_eq!(memory.taken(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_waits_for_a_while_and_keeps_no_request_out() {
        let memory = RequestMemory::with_budget(2 << 20);
        let mut all: Vec<MemoryPermit> = (0..8).map(|_| memory.try_hold(256 << 10).unwrap()).collect();
        assert!(memory.try_hold_with_reserve(STEP).is_err(), "without a line, the budget is the limit");
        let mut read = Box::pin(memory.queue_for_read(256 << 10, 400 << 10).unwrap());
        assert!(poll!(&mut read).is_pending());
        assert!(memory.try_hold_with_reserve(STEP).is_ok());
        assert!(memory.queue_for_read(256 << 10, 400 << 10).is_err(), "the line is full");
        assert!(memory.refusing_reads().queue_for_read(256 << 10, 0).is_err());
        all.pop();
        all.push(read.await.unwrap());
        let began = tokio::time::Instant::now();
        assert!(memory.queue_for_read(256 << 10, 0).unwrap().await.is_err());
        assert_eq!(began.elapsed(), READ_STALL_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn reads_wait_longer_while_their_line_moves() {
        let memory = RequestMemory::with_budget(2 << 20);
        let began = tokio::time::Instant::now();
        // One at a time gets memory, and keeps it for four seconds.
        let reads = (0..10).map(|_| async {
            let Ok(_permit) = memory.queue_for_read(1 << 20, 0).unwrap().await else { return Err(began.elapsed()) };
            tokio::time::sleep(Duration::from_secs(4)).await;
            Ok(())
        });
        let outcomes = futures::future::join_all(reads).await;
        assert_eq!(outcomes[..8], [Ok(()); 8]);
        assert_eq!(outcomes[8..], [Err(READ_WAIT_MAX); 2]);
    }

    #[tokio::test]
    async fn a_line_of_lists_delays_other_responses_by_one_list() {
        let memory = RequestMemory::with_budget(2 << 20);
        let mut all: Vec<MemoryPermit> = (0..8).map(|_| memory.try_hold(256 << 10).unwrap()).collect();
        let mut lists: Vec<_> = (0..20).map(|_| Box::pin(memory.queue_for_read(256 << 10, 0).unwrap())).collect();
        let (mut event, mut get) =
            (Box::pin(memory.hold(30 << 10)), Box::pin(memory.queue_for_read(30 << 10, 0).unwrap()));
        for list in &mut lists {
            assert!(poll!(list).is_pending());
        }
        assert!(poll!(&mut event).is_pending() && poll!(&mut get).is_pending());
        all.truncate(6);
        assert!(poll!(&mut event).is_ready() && poll!(&mut get).is_ready());
    }

    #[tokio::test]
    async fn large_reservations_leave_half_of_the_memory_to_small_ones() {
        const LITTLE: usize = 256 << 10;
        let memory = RequestMemory::with_budget(2 << 20);
        let all = memory.try_hold(1 << 30).unwrap();
        let mut waits = Box::pin(memory.hold(1 << 30));
        assert!(poll!(&mut waits).is_pending());
        let little: Vec<MemoryPermit> = (0..4).map(|_| memory.try_hold(LITTLE).expect("half is free")).collect();
        assert!(memory.try_hold(LITTLE).is_err());
        let mut also_waits = Box::pin(memory.hold(LITTLE));
        assert!(poll!(&mut also_waits).is_pending());
        drop(little);
        assert!(also_waits.now_or_never().is_some());
        // While there is no large reservation, small ones can use the whole budget.
        drop((all, waits));
        let little: Vec<MemoryPermit> = (0..8).map(|_| memory.try_hold(LITTLE).expect("all is free")).collect();
        assert_eq!(memory.taken(), 2 << 20);
        drop(little);
        assert_eq!(memory.taken(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_holds_much_memory_is_disconnected_only_if_it_is_too_slow() {
        const HELD: usize = 512 << 10;
        // To finish within 300 s, the client must move 874 bytes in half a second.
        for (step, is_cut) in [(500, true), (1000, false)] {
            let memory = RequestMemory::with_budget(1 << 20);
            let held = memory.try_hold(HELD).unwrap();
            for _ in 0..HELD / step {
                memory.record_transfer(step);
                tokio::time::advance(Duration::from_millis(500)).await;
                assert!(memory.try_hold(HELD).is_err());
                memory.budget().close_slow_connections();
            }
            assert_eq!(memory.aborted().now_or_never().is_some(), is_cut, "{step} bytes in half a second");
            drop(held);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_of_the_process_does_not_make_a_client_slow() {
        let memory = RequestMemory::with_budget(1 << 20);
        let _held = memory.try_hold(1 << 20).unwrap();
        let is_cut_after = async |millis| {
            tokio::time::advance(Duration::from_millis(millis)).await;
            assert!(memory.try_hold(1 << 20).is_err());
            memory.budget().close_slow_connections();
            memory.aborted().now_or_never().is_some()
        };
        for millis in [500, 60_000].into_iter().chain([500; 15]) {
            assert!(!is_cut_after(millis).await);
        }
        assert!(is_cut_after(500).await, "it has read nothing for ten seconds");
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_counts_as_slow_only_after_its_response_is_ready() {
        let memory = RequestMemory::with_budget(1 << 20);
        let is_cut_after = async |seconds| {
            for _ in 0..2 * seconds {
                tokio::time::advance(Duration::from_millis(500)).await;
                assert!(memory.try_hold(1 << 20).is_err());
                memory.budget().close_slow_connections();
            }
            memory.aborted().now_or_never().is_some()
        };
        let held = memory.try_hold(1 << 20).unwrap();
        let in_progress = memory.begin_response();
        assert!(!is_cut_after(60).await);
        drop(in_progress);
        assert!(!is_cut_after(8).await);
        assert!(is_cut_after(20).await);
        drop(held);
    }

    #[tokio::test(start_paused = true)]
    async fn the_operator_learns_of_a_refused_read_but_not_of_one_that_waits() {
        let (limits, registry) = (ListenerLimits::default(), prometheus::Registry::new());
        limits.metrics.register(&registry).unwrap();
        let ports_at_limit = || registry.gather()[1].get_metric()[0].get_gauge().get_value();
        let bytes = limits.max_answer_bytes;
        let memory = RequestMemory::new(ConnectionLimiter::new(limits).take([127, 0, 0, 1].into()).unwrap());
        let _held = memory.try_hold(bytes).unwrap();
        assert!(memory.try_hold(bytes).is_err());
        let waiting = memory.queue_for_read(bytes, 0).unwrap();
        assert_eq!(ports_at_limit(), 0.0);
        assert!(waiting.await.is_err());
        assert_eq!(ports_at_limit(), 1.0);
    }

    #[test]
    fn a_collected_response_holds_its_memory_until_it_is_dropped() {
        let memory = RequestMemory::with_budget(1 << 20);
        let json = memory.for_json().collecting();
        assert!(!json.try_hold(100 << 10).unwrap().is_counted(), "it is kept");
        let kept = json.kept();
        assert_eq!(memory.taken(), JSON_FACTOR * (100 << 10));
        drop(json);
        drop(kept);
        assert_eq!(memory.taken(), 0);
    }
}
