//! The upstream's seats and the queues before them: a [`Scheduler`] with the tasks that wait.
//!
//! While most seats are free, the order of small requests does not matter, and [`Seats::take_free`] only counts them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use foldhash::HashMap;
use forebay_policies::{
    EnqueueOutcome, Level, LevelId, Occupancy, RejectReason, Scheduler, SeatRequest, Ticket, WakeOutcome,
    adaptive::{AdaptiveLimit, GradientConfig, UpstreamOutcome},
};
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::{sync::oneshot, time};

use crate::clock::now;

/// The seats for one kind of request.
pub(crate) struct Seats {
    state: Mutex<SeatState>,
    /// The longest wait in the queues of each level.
    waits_max: Vec<Duration>,
    /// The number of free seats that each level has taken. `None` means that every request must ask the scheduler,
    /// because the level is exempt or limits how many seats it borrows.
    free: Vec<Option<AtomicU32>>,
    /// The most free seats that all levels may take together.
    free_max: AtomicU32,
}

struct SeatState {
    scheduler: Scheduler,
    /// Measures how many seats the upstream can serve at once.
    limit: AdaptiveLimit,
    /// The requests that wait, by ticket.
    waiting: HashMap<Ticket, oneshot::Sender<Result<(), RejectReason>>>,
    /// A buffer that is reused by each poll.
    woken: Vec<WakeOutcome>,
}

/// A seat, or a position in a queue. Dropping it gives it back.
pub(crate) struct Seat {
    seats: Arc<Seats>,
    /// `None` after the seat was given back.
    ticket: Option<Ticket>,
    /// How long the request waited for the seat.
    pub(crate) waited: Duration,
}

impl Seats {
    pub(crate) fn new(levels: &[Level], gradient: GradientConfig) -> Arc<Seats> {
        let limit = AdaptiveLimit::new(gradient);
        let scheduler = Scheduler::new(levels, limit.limit());
        let free_max = AtomicU32::new(scheduler.room());
        let state = SeatState { scheduler, limit, waiting: HashMap::default(), woken: Vec::new() };
        let waits_max = levels.iter().map(|level| level.max_wait).collect();
        let is_plain = |level: &Level| !level.exempt && level.borrowing.is_none();
        let free = levels.iter().map(|level| is_plain(level).then(AtomicU32::default)).collect();
        Arc::new(Seats { state: Mutex::new(state), waits_max, free, free_max })
    }

    /// Takes one seat without asking the scheduler, if enough seats are free.
    pub(crate) fn take_free(&self, level: LevelId) -> Option<FreeSeat<'_>> {
        if self.free_max.load(Ordering::SeqCst) == 0 {
            return None;
        }
        let seat = FreeSeat { level: self.free[level.0].as_ref()?, seats: self };
        seat.level.fetch_add(1, Ordering::SeqCst);
        let taken: u32 = self.free.iter().flatten().map(|taken| taken.load(Ordering::SeqCst)).sum();
        (taken <= self.free_max.load(Ordering::SeqCst)).then_some(seat)
    }

    /// The scheduler, after the free seats that are taken were reported to it.
    fn synced_scheduler<'s>(&self, state: &'s mut SeatState) -> &'s mut Scheduler {
        for (level, free) in self.free.iter().enumerate() {
            if let Some(free) = free {
                state.scheduler.set_unscheduled_seats(LevelId(level), free.load(Ordering::SeqCst));
            }
        }
        &mut state.scheduler
    }

    /// Gives free seats to waiting requests.
    fn poll(&self, state: &mut SeatState, now: Instant) {
        // `free_max` is stored before the free seats are counted. So a free seat that is given back meanwhile is either
        // seen as free here, or its owner sees that `free_max` is 0 and polls again.
        self.free_max.store(state.scheduler.room(), Ordering::SeqCst);
        self.synced_scheduler(state);
        state.poll(now);
        self.free_max.store(state.scheduler.room(), Ordering::SeqCst);
    }

    /// Takes seats, and waits in the fair queue if necessary.
    pub(crate) async fn take(self: &Arc<Seats>, now: Instant, entry: SeatRequest) -> Result<Seat, RejectReason> {
        let seat = |ticket| Seat { seats: Arc::clone(self), ticket: Some(ticket), waited: Duration::ZERO };
        let (seat, verdict) = {
            let mut state = self.state.lock();
            match self.synced_scheduler(&mut state).enqueue(now, entry) {
                EnqueueOutcome::Admitted(ticket) => {
                    self.free_max.store(state.scheduler.room(), Ordering::SeqCst);
                    return Ok(seat(ticket));
                }
                EnqueueOutcome::Rejected(rejected) => return Err(rejected),
                EnqueueOutcome::Queued(ticket) => {
                    let (sender, receiver) = oneshot::channel();
                    state.waiting.insert(ticket, sender);
                    self.poll(&mut state, now);
                    // From here on, dropping the future leaves the queue.
                    (seat(ticket), receiver)
                }
            }
        };
        let wait_max = entry.wait_max.min(self.waits_max[entry.level.0]);
        seat.wait(now, wait_max, verdict).boxed().await
    }

    /// Changes the limit of seats that get no [`SeatFeedback`].
    pub(crate) fn set_limit(&self, limit: u32) {
        let mut state = self.state.lock();
        if state.scheduler.seats().0 != limit {
            state.scheduler.set_limit(limit);
            self.poll(&mut state, now());
        }
    }

    /// The limit of seats, and how many are taken.
    pub(crate) fn seats(&self) -> (u32, u32) {
        self.synced_scheduler(&mut self.state.lock()).seats()
    }

    /// The seats and queues of one level.
    pub(crate) fn occupancy(&self, level: LevelId) -> Occupancy {
        self.synced_scheduler(&mut self.state.lock()).occupancy(level)
    }
}

/// A seat that was taken without the scheduler. Dropping it gives it back.
pub(crate) struct FreeSeat<'s> {
    level: &'s AtomicU32,
    seats: &'s Seats,
}

impl Drop for FreeSeat<'_> {
    fn drop(&mut self) {
        self.level.fetch_sub(1, Ordering::SeqCst);
        if self.seats.free_max.load(Ordering::SeqCst) == 0 {
            self.seats.poll(&mut self.seats.state.lock(), now());
        }
    }
}

/// A measurement from the upstream's response, used to adapt the number of seats.
pub(crate) struct SeatFeedback {
    /// The time that the upstream took.
    pub(crate) duration: Duration,
    /// The cost units of the request.
    pub(crate) units: u64,
    pub(crate) outcome: UpstreamOutcome,
}

impl Seat {
    async fn wait(
        mut self,
        began: Instant,
        wait_max: Duration,
        mut verdict: oneshot::Receiver<Result<(), RejectReason>>,
    ) -> Result<Seat, RejectReason> {
        let verdict = match time::timeout(wait_max, &mut verdict).await {
            Ok(verdict) => verdict,
            Err(_elapsed) => {
                self.seats.poll(&mut self.seats.state.lock(), now());
                verdict.await
            }
        };
        self.waited = now().saturating_duration_since(began);
        verdict.expect("every queued request gets a verdict").map(|()| self)
    }

    /// Gives the seat back, with a measurement if there is one.
    pub(crate) fn release(mut self, now: Instant, feedback: Option<SeatFeedback>) {
        self.end(now, feedback);
    }

    fn end(&mut self, now: Instant, feedback: Option<SeatFeedback>) {
        let Some(ticket) = self.ticket.take() else { return };
        let mut state = self.seats.state.lock();
        if let Some(SeatFeedback { duration, units, outcome }) = feedback {
            let in_flight = self.seats.synced_scheduler(&mut state).demand();
            if let Some(limit) = state.limit.record(now, duration, units, in_flight, outcome) {
                state.scheduler.set_limit(limit);
            }
        }
        state.waiting.remove(&ticket);
        state.scheduler.finish(now, ticket);
        self.seats.poll(&mut state, now);
    }
}

impl SeatState {
    /// Wakes each task whose wait is over.
    fn poll(&mut self, now: Instant) {
        self.scheduler.poll(now, &mut self.woken);
        for woken in self.woken.drain(..) {
            let (ticket, verdict) = match woken {
                WakeOutcome::Admitted(ticket) => (ticket, Ok(())),
                WakeOutcome::Rejected(ticket, rejected) => (ticket, Err(rejected)),
            };
            if let Some(waiter) = self.waiting.remove(&ticket) {
                // If the task is gone, its `Seat` gives the ticket back as soon as it gets the lock.
                let _ = waiter.send(verdict);
            }
        }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        if self.ticket.is_some() {
            self.end(now(), None);
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_policies::{Policy, units::Percent};
    use futures::poll;

    use super::*;

    /// Returns the limit after 50 clients have used the second of these levels for ten seconds, at a steady latency.
    /// Each request takes `width` seats.
    async fn limit_after_load(levels: [Level; 2], width: u32) -> u32 {
        let seats = Seats::new(&levels, GradientConfig { initial: 20, ..GradientConfig::default() });
        let client = async |flow| loop {
            let entry =
                SeatRequest { level: LevelId(1), flow, seats: width, bytes: 0, wait_max: Duration::from_secs(2) };
            let Ok(seat) = seats.take(now(), entry).await else { continue };
            let duration = Duration::from_millis(20);
            time::sleep(duration).await;
            seat.release(now(), Some(SeatFeedback { duration, units: 1_000, outcome: UpstreamOutcome::Served }));
        };
        let _ = time::timeout(Duration::from_secs(10), futures::future::join_all((0..50).map(client))).await;
        seats.seats().0
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_grows_if_an_idle_level_keeps_most_seats_but_not_without_evidence() {
        let builtin = Policy::builtin();
        let plain = builtin.levels.iter().find(|level| level.name == "catch-all").expect("it has one");
        let level = |name: &str, shares| Level { name: name.into(), shares, lendable: Percent(100), ..plain.clone() };
        let keeping = |shares| Level { lendable: Percent(0), ..level("idle", shares) };
        for (kept, width, least) in [(65, 1, 60), (50, 6, 30)] {
            let grown = limit_after_load([keeping(kept), level("busy", 100 - kept)], width).await;
            assert!(grown > least, "{kept} % are kept, {width} seats each: {grown}");
        }
        let modest = Level { borrowing: Some(Percent(0)), ..level("busy", 35) };
        let lending = Level { lendable: Percent(50), ..level("idle", 65) };
        assert_eq!(limit_after_load([lending, modest], 1).await, 20, "its own limit makes it wait");
        assert_eq!(limit_after_load([keeping(98), level("busy", 2)], 1).await, 20, "hardly any seat is used");
    }

    #[tokio::test(start_paused = true)]
    async fn free_seats_count_while_others_wait_and_wake_them_when_they_are_given_back() {
        let gradient = GradientConfig { initial: 20, min: 20, max: 20 };
        let policy = Policy::builtin();
        let level = policy.levels.iter().position(|level| level.name == "workload").map(LevelId).expect("it has one");
        let seats = Seats::new(&policy.levels, gradient);
        let mut free: Vec<FreeSeat<'_>> = std::iter::from_fn(|| seats.take_free(level)).collect();
        assert_eq!((free.len(), seats.seats()), (10, (20, 10)), "half of them");
        assert_eq!(seats.occupancy(level).seats, 10);
        let entry = SeatRequest { level, flow: 1, seats: 15, bytes: 0, wait_max: Duration::from_secs(1) };
        let mut wide = Box::pin(seats.take(now(), entry));
        assert!(poll!(&mut wide).is_pending(), "there are not so many left");
        assert!(seats.take_free(level).is_none(), "somebody waits");
        while let Some(seat) = free.pop() {
            drop(seat);
        }
        let wide = wide.await.expect("all were given back");
        assert_eq!(wide.waited, Duration::ZERO);
        assert!(seats.take_free(level).is_none(), "more than half are taken");
        wide.release(now(), None);
        assert!(seats.take_free(level).is_some());
    }
}
