//! Passes the outcomes of applied requests to the callers that proposed them.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, Hasher},
    sync::atomic::{AtomicU64, Ordering},
    time::Instant,
};

use forebay_edge::trace::{self, Span};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Creates request IDs that are unique among all members and across restarts.
///
/// An ID has the low 16 bits of the member ID, 40 bits of the start time in milliseconds, and an 8-bit counter, which
/// overflows into the time.
#[derive(Debug)]
pub struct RequestIds(AtomicU64);

impl RequestIds {
    /// Creates the IDs of a member that started `start_ms` milliseconds after the beginning of 1970.
    pub fn new(member_id: u64, start_ms: u64) -> RequestIds {
        let member = member_id & 0xffff;
        let time = start_ms & 0xff_ffff_ffff;
        RequestIds(AtomicU64::new(member << 48 | time << 8))
    }

    /// Returns the next ID, which is never 0.
    pub fn next(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed) + 1
    }
}

/// The callers that wait for the outcomes of their requests.
///
/// If a caller goes away, its entry stays until the request is applied or the deadline passes.
pub struct Waiters<T> {
    waiting: Mutex<HashMap<u64, Waiter<T>, BuildHasherDefault<IdHasher>>>,
    failed: AtomicU64,
}

struct Waiter<T> {
    reply: oneshot::Sender<T>,
    deadline: Instant,
    /// The term of the leader that has got the request, if any has.
    term: Option<u64>,
    /// The span of the way through raft, if the call is traced.
    span: Option<Span>,
}

impl<T> Default for Waiters<T> {
    fn default() -> Waiters<T> {
        Waiters { waiting: Mutex::default(), failed: AtomicU64::new(0) }
    }
}

impl<T> Waiters<T> {
    /// Begins to wait for the request `id`. The receiver fails if `deadline` passes first.
    pub fn register(&self, id: u64, deadline: Instant) -> oneshot::Receiver<T> {
        let (reply, receiver) = oneshot::channel();
        let waiter = Waiter { reply, deadline, term: None, span: trace::part("raft") };
        self.waiting.lock().insert(id, waiter);
        receiver
    }

    /// Notes that these requests were given to the leader of `term`.
    pub fn record_term(&self, ids: impl IntoIterator<Item = u64>, term: u64) {
        let mut waiting = self.waiting.lock();
        for id in ids {
            if let Some(waiter) = waiting.get_mut(&id) {
                waiter.term = Some(term);
            }
        }
    }

    /// The number of waiting callers.
    pub fn len(&self) -> usize {
        self.waiting.lock().len()
    }

    /// The number of requests so far that were refused, or whose deadline has passed.
    pub fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    /// Stops waiting for a request that could not be queued.
    pub fn forget(&self, id: u64) {
        self.waiting.lock().remove(&id);
    }

    /// Sends the outcomes of a batch to the waiting callers. `began` is the time at which the committed batch began to
    /// be applied.
    pub fn complete(&self, outcomes: impl Iterator<Item = (u64, T)>, began: Instant) {
        let mut waiting = self.waiting.lock();
        for (id, outcome) in outcomes {
            if let Some(waiter) = waiting.remove(&id) {
                if let Some(raft) = waiter.span {
                    raft.since("apply", began);
                }
                // Ignore callers that went away. Their requests were applied all the same.
                let _ = waiter.reply.send(outcome);
            }
        }
    }

    /// Sends an outcome to the caller of a request that was not applied.
    pub fn refuse(&self, id: u64, outcome: T) {
        if let Some(waiter) = self.waiting.lock().remove(&id) {
            self.failed.fetch_add(1, Ordering::Relaxed);
            let _ = waiter.reply.send(outcome);
        }
    }

    /// Sends an outcome to the callers whose requests were given to a leader before `term`.
    pub fn abandon_before(&self, term: u64, outcome: impl Fn() -> T) {
        for (_, waiter) in self.waiting.lock().extract_if(|_, waiter| waiter.term.is_some_and(|given| given < term)) {
            self.failed.fetch_add(1, Ordering::Relaxed);
            let _ = waiter.reply.send(outcome());
        }
    }

    /// Removes the callers whose deadline has passed. Their receivers fail.
    pub fn expire(&self, now: Instant) {
        let expired = self.waiting.lock().extract_if(|_, waiter| waiter.deadline <= now).count();
        self.failed.fetch_add(expired as u64, Ordering::Relaxed);
    }

    /// Removes all callers, because the member stops. Their receivers fail.
    pub fn clear(&self) {
        self.waiting.lock().clear();
    }
}

/// Hashes request IDs. They are consecutive numbers, so one multiplication is enough.
#[derive(Default)]
struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("request ids are u64");
    }

    fn write_u64(&mut self, id: u64) {
        // The hash map also uses the top bits of the hash, so the multiplication must spread the ID over all bits.
        self.0 = id.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn ids_hold_the_member_and_count_up() {
        let ids = RequestIds::new(0x8e9e_05c5_2164_694d, 0x01_9300_1122_3344);
        let first = ids.next();
        assert_eq!(first >> 48, 0x694d);
        assert_eq!(ids.next(), first + 1);
    }

    #[test]
    fn an_outcome_reaches_its_waiter_and_no_other() {
        let waiters = Waiters::default();
        let now = Instant::now();
        let mut one = waiters.register(1, now + Duration::from_secs(5));
        let mut two = waiters.register(2, now + Duration::from_secs(1));
        waiters.complete([(1, "one"), (3, "nobody")].into_iter(), now);
        assert_eq!(one.try_recv(), Ok("one"));
        waiters.expire(now);
        assert_eq!(two.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        waiters.expire(now + Duration::from_secs(1));
        assert_eq!(two.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert!(waiters.waiting.lock().is_empty());
    }

    #[test]
    fn a_request_that_is_refused_or_times_out_fails_once() {
        let (waiters, now) = (Waiters::default(), Instant::now());
        (1..=3).for_each(|id| drop(waiters.register(id, now)));
        waiters.complete([(1, ())].into_iter(), now);
        waiters.refuse(2, ());
        waiters.expire(now);
        waiters.refuse(3, ());
        assert_eq!(waiters.failed(), 2);
    }

    #[test]
    fn only_requests_that_an_earlier_leader_has_got_are_abandoned() {
        let (waiters, now) = (Waiters::default(), Instant::now());
        let receivers = [1, 2, 3].map(|id| waiters.register(id, now));
        waiters.record_term([1], 4);
        waiters.record_term([2], 5);
        waiters.abandon_before(5, || "lost");
        assert_eq!(receivers.map(|mut receiver| receiver.try_recv().ok()), [Some("lost"), None, None]);
        assert_eq!((waiters.len(), waiters.failed()), (2, 1));
    }

    #[test]
    fn a_request_that_was_not_queued_leaves_nothing_behind() {
        let waiters = Waiters::<()>::default();
        let mut receiver = waiters.register(1, Instant::now() + Duration::from_secs(7));
        waiters.forget(1);
        assert_eq!(receiver.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert!(waiters.waiting.lock().is_empty());
    }
}
