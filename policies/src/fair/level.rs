//! A priority level: its seats, and its queues in fair order.

use std::{
    cmp::Ordering,
    time::{Duration, Instant},
};

use super::{
    Ticket,
    queue::{Queue, QueuedRequest},
    shuffle,
};
use crate::{Codel, policy, units::Percent};

/// The most that one request counts towards the expected duration, in nanoseconds. After a pause of the process, new
/// requests would otherwise be charged that pause in advance. That moves the virtual time, at which new flows begin,
/// far ahead of the busy queues, which get the charge back.
const ESTIMATED_MAX: u64 = 500_000_000;

#[derive(Debug)]
pub(super) struct LevelState {
    pub name: String,
    pub exempt: bool,
    pub shares: u32,
    pub lendable: Percent,
    borrowing: Option<Percent>,
    pub max_wait: Duration,
    queue_length: usize,
    hand_size: u32,
    codel: Codel,
    /// New requests use only the first of these many queues. There may be more after a change of the policy.
    dealt: u32,
    queues: Vec<Queue>,
    /// The queues with waiting requests, in any order.
    active: Vec<u32>,
    /// Number of waiting requests in all queues.
    pub waiting: u32,
    /// Seats in use that were assigned by the scheduler.
    pub in_use: u32,
    /// Seats in use without the scheduler, see [`Scheduler::room`](super::Scheduler::room).
    pub unscheduled: u32,
    /// The level's share of the seats while all levels are busy.
    pub nominal: u32,
    /// Seats that other levels may not use, even while they are idle.
    pub kept: u32,
    /// The time at which the scheduler last started a request of the level.
    pub last_start: Option<Instant>,
    /// The virtual time: the start time of the last started request. An idle queue continues from here, so that a flow
    /// cannot save up unused time.
    clock: u64,
    /// The expected duration of a request in nanoseconds, a moving mean. It is used until the request has ended.
    estimate: u64,
}

impl LevelState {
    pub fn new(spec: &policy::Level) -> LevelState {
        let mut level = LevelState {
            name: String::new(),
            exempt: false,
            shares: 0,
            lendable: Percent(100),
            borrowing: None,
            max_wait: Duration::ZERO,
            queue_length: 0,
            hand_size: 1,
            codel: spec.codel,
            dealt: 1,
            queues: Vec::new(),
            active: Vec::new(),
            waiting: 0,
            in_use: 0,
            unscheduled: 0,
            nominal: 0,
            kept: 0,
            last_start: None,
            clock: 0,
            estimate: 1_000_000,
        };
        level.reconfigure(spec);
        level
    }

    /// Applies the settings of a new policy. Waiting and running requests stay.
    pub fn reconfigure(&mut self, spec: &policy::Level) {
        self.name.clone_from(&spec.name);
        self.exempt = spec.exempt;
        self.shares = if spec.exempt { 0 } else { spec.shares };
        self.lendable = spec.lendable;
        self.borrowing = spec.borrowing;
        self.max_wait = spec.max_wait;
        self.queue_length = spec.queue_length as usize;
        self.hand_size = spec.hand_size;
        self.codel = spec.codel;
        self.dealt = spec.queues;
        let queues = self.queues.len().max(spec.queues as usize);
        self.queues.resize_with(queues, Queue::default);
    }

    /// Marks a level that the policy no longer has.
    pub fn retire(&mut self) {
        self.name.clear();
        self.shares = 0;
    }

    /// Returns true if the policy no longer has the level, and no request is in it.
    pub fn is_retired(&self) -> bool {
        self.name.is_empty() && self.waiting == 0 && self.in_use == 0
    }

    /// Chooses the queue for a flow: the one with the least work among its queues. A queue that was idle starts at the
    /// virtual time.
    pub fn choose(&mut self, flow: u64) -> u32 {
        let hand = shuffle::hand(flow, self.dealt, self.hand_size);
        let at = hand.min_by_key(|at| self.queues[*at as usize].work()).expect("invariant: a hand is not empty");
        let queue = &mut self.queues[at as usize];
        if queue.work() == 0 {
            queue.start = queue.start.max(self.clock);
        }
        at
    }

    /// Returns true if the level's own limits allow it to take this number of seats.
    pub fn may_take(&self, seats: u32) -> bool {
        let borrowed = |borrowing: Percent| borrowing.of(u64::from(self.nominal)) as u32;
        let bound = self.borrowing.map_or(u32::MAX, |borrowing| self.nominal.saturating_add(borrowed(borrowing)));
        self.taken() == 0 || self.taken().saturating_add(seats) <= bound
    }

    /// All seats in use.
    pub fn taken(&self) -> u32 {
        self.in_use + self.unscheduled
    }

    /// The seats that the level keeps and does not use.
    pub fn kept_idle(&self) -> u32 {
        self.kept.saturating_sub(self.taken())
    }

    /// Returns true if requests of the queue are running.
    pub fn runs(&self, queue: u32) -> bool {
        self.queues[queue as usize].running > 0
    }

    /// Returns true if the queue is not full.
    pub fn has_room(&self, queue: u32, bytes: usize) -> bool {
        self.queues[queue as usize].len() < self.queue_length.min(length_by_memory(bytes))
    }

    /// Drops the oldest request of an overloaded queue to make room for one of `bytes`. Such a queue serves the newest
    /// first, so the oldest would not be served.
    pub fn evict(&mut self, at: u32, bytes: usize) -> Option<QueuedRequest> {
        let queue = Some(&mut self.queues[at as usize]).filter(|queue| queue.len() <= length_by_memory(bytes))?;
        queue.note_full();
        let evicted = queue.evict()?;
        self.left(at);
        Some(evicted)
    }

    pub fn push(&mut self, at: u32, waiting: QueuedRequest) {
        let queue = &mut self.queues[at as usize];
        if queue.is_empty() {
            self.active.push(at);
        }
        queue.push(waiting);
        self.waiting += 1;
    }

    /// The queue that has received the least work, and the seats of its next request. Among equal ones, a queue without
    /// running requests goes first, because only that one may take the last seats.
    pub fn next(&self) -> (u32, u32) {
        let queue = self.active.iter().copied().min_by_key(|at| (self.queues[*at as usize].start, self.runs(*at)));
        let at = queue.expect("invariant: a level with queued requests has an active queue");
        let next = self.queues[at as usize].next().expect("invariant: an active queue is not empty");
        (at, next.seats)
    }

    pub fn pop(&mut self, at: u32) -> QueuedRequest {
        let popped = self.queues[at as usize].pop().expect("invariant: an active queue is not empty");
        self.left(at);
        popped
    }

    pub fn remove(&mut self, at: u32, ticket: Ticket) {
        if self.queues[at as usize].remove(ticket).is_some() {
            self.left(at);
        }
    }

    /// Removes one request that has waited too long in an overloaded queue, if there is one.
    pub fn shed(&mut self, now: Instant) -> Option<QueuedRequest> {
        let found = self.active.iter().find_map(|at| Some((*at, self.queues[*at as usize].shed(now, self.codel)?)));
        let (at, waiting) = found?;
        self.left(at);
        Some(waiting)
    }

    /// Starts a request of the queue. Returns the work that the queue is charged until the request ends.
    pub fn start(&mut self, at: u32, seats: u32) -> u64 {
        let queue = &mut self.queues[at as usize];
        self.clock = self.clock.max(queue.start);
        let charged = self.estimate.saturating_mul(u64::from(seats));
        queue.start = queue.start.saturating_add(charged);
        queue.running += seats;
        self.in_use += seats;
        charged
    }

    /// Ends a request of the queue, and replaces the charge by the actual work.
    pub fn settle(&mut self, at: u32, seats: u32, charged: u64, duration: Duration) {
        let duration = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let queue = &mut self.queues[at as usize];
        queue.start = queue.start.saturating_sub(charged).saturating_add(duration.saturating_mul(u64::from(seats)));
        queue.running -= seats;
        self.in_use -= seats;
        self.estimate = self.estimate - self.estimate / 16 + duration.min(ESTIMATED_MAX) / 16;
    }

    /// Compares levels by the part of their share that is in use. Levels with the same part take turns.
    pub fn compare_use(&self, other: &LevelState) -> Ordering {
        let ours = u64::from(self.taken()) * u64::from(other.nominal);
        let by_use = ours.cmp(&(u64::from(other.taken()) * u64::from(self.nominal)));
        by_use.then(self.last_start.cmp(&other.last_start))
    }

    pub fn overloaded_queues(&self) -> u32 {
        self.active.iter().filter(|at| self.queues[**at as usize].is_overloaded()).count() as u32
    }

    fn left(&mut self, at: u32) {
        self.waiting -= 1;
        if self.queues[at as usize].is_empty() {
            self.active.retain(|active| *active != at);
        }
    }
}

/// The length up to which a queue takes a request of this size. Requests of up to 64 KiB count towards no memory limit,
/// so a queue holds about 32 MiB of them.
fn length_by_memory(bytes: usize) -> usize {
    (32 << 20) / bytes.clamp(1, 64 << 10)
}
