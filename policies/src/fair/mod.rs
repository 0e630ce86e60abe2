//! Seats and fair queues, modelled on Kubernetes API priority and fairness.
//!
//! Seats are the number of concurrent requests that the upstream can serve. Each priority level has a share of them,
//! and may use idle seats of other levels. A request that gets no seat waits in a queue of its level. The queue is one
//! of a few that belong to the request's flow ([`shuffle`]). A level serves the queue that has received the least work
//! so far ([`level`]). So a flow that sends a thousand requests only waits behind itself.
//!
//! [`Scheduler`] is a state machine. The caller passes in the time, and informs each request about its outcome.

mod level;
mod queue;
mod shuffle;

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    time::{Duration, Instant},
};

use smallvec::SmallVec;

use crate::{LevelId, policy};
use level::LevelState;
use queue::QueuedRequest;

/// Identifies a request from [`Scheduler::enqueue`] until [`Scheduler::finish`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Ticket {
    slot: u32,
    /// Distinguishes requests that have used the same slot.
    generation: u32,
}

/// A request for seats.
#[derive(Clone, Copy, Debug)]
pub struct SeatRequest {
    pub level: LevelId,
    pub flow: u64,
    /// The number of seats, at least 1.
    pub seats: u32,
    /// The size of the request, which stays in memory while it waits.
    pub bytes: usize,
    /// Maximum waiting time. The level may have a lower one.
    pub wait_max: Duration,
}

/// The immediate result for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EnqueueOutcome {
    /// The request has its seats.
    Admitted(Ticket),
    /// The request waits. [`Scheduler::poll`] reports the outcome.
    Queued(Ticket),
    /// The request was refused. There is no ticket to finish.
    Rejected(RejectReason),
}

/// The reason why a request got no seats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RejectReason {
    /// The queue is full.
    QueueFull,
    /// The request has reached its maximum waiting time.
    TimedOut,
    /// The queue is overloaded, and drops requests that have waited longer than the target.
    Overloaded,
}

/// The outcome of a request that has waited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WakeOutcome {
    /// The request has its seats.
    Admitted(Ticket),
    /// The request was refused. The ticket is no longer valid.
    Rejected(Ticket, RejectReason),
}

/// The seats of an upstream and the queues for them.
#[derive(Debug)]
pub struct Scheduler {
    /// The levels of the policy, and levels of an earlier policy that still have requests.
    levels: Vec<LevelState>,
    /// For each level of the policy, its index in `levels`.
    level_indices: Vec<usize>,
    requests: Vec<RequestSlot>,
    free: Vec<u32>,
    /// The number of seats that the levels share, at least 1.
    limit: u32,
    /// Number of seats in use, without exempt requests. It may exceed the limit after the limit was lowered.
    in_use: u32,
    /// Seats of all levels that are used without [`Scheduler::enqueue`], see [`Scheduler::room`].
    unscheduled: u32,
    /// The deadlines of waiting requests. It also contains tickets that are no longer valid. They are skipped.
    deadlines: BinaryHeap<Reverse<(Instant, Ticket)>>,
    /// Number of waiting requests.
    waiting: usize,
    /// Requests that were dropped from full queues. The next poll reports them.
    evicted: Vec<Ticket>,
}

#[derive(Debug)]
struct RequestSlot {
    generation: u32,
    state: RequestState,
}

#[derive(Clone, Copy, Debug)]
enum RequestState {
    Free,
    Waiting { level: u16, queue: u32 },
    Running { level: u16, queue: u32, seats: u32, charged: u64, since: Instant },
    Exempt,
}

/// The current use of a level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Occupancy {
    /// Seats in use.
    pub seats: u32,
    /// The level's share of the seats while all levels are busy.
    pub nominal: u32,
    /// Number of waiting requests.
    pub waiting: u32,
    /// Number of overloaded queues.
    pub overloaded: u32,
}

/// The part of the seats (1/16) that is reserved for queues without running requests.
const SPARE_PART: u32 = 16;
/// The most idle seats that [`Scheduler::demand`] counts for each one in use. The latency of a few requests says
/// nothing about a high limit.
const KEPT_PER_TAKEN_MAX: u32 = 3;

impl Scheduler {
    /// Creates a scheduler without requests. `limit` is the initial number of seats.
    pub fn new(levels: &[policy::Level], limit: u32) -> Scheduler {
        let mut scheduler = Scheduler {
            levels: Vec::new(),
            level_indices: Vec::new(),
            requests: Vec::new(),
            free: Vec::new(),
            limit: limit.max(1),
            in_use: 0,
            unscheduled: 0,
            deadlines: BinaryHeap::new(),
            waiting: 0,
            evicted: Vec::new(),
        };
        scheduler.reconfigure(levels);
        scheduler
    }

    /// Changes to the levels of another policy. Requests stay in the level of the same name. A level that is gone
    /// serves its waiting requests, but accepts no new ones. Call [`Scheduler::poll`] afterwards.
    pub fn reconfigure(&mut self, levels: &[policy::Level]) {
        self.unscheduled = 0;
        for level in &mut self.levels {
            level.unscheduled = 0;
            if levels.iter().all(|spec| spec.name != level.name) {
                level.retire();
            }
        }
        let mut level_indices: Vec<usize> = Vec::new();
        for spec in levels {
            let same = self.levels.iter().position(|level| level.name == spec.name);
            let empty =
                || (0..self.levels.len()).find(|at| self.levels[*at].is_retired() && !level_indices.contains(at));
            match same.or_else(empty) {
                Some(at) if same.is_some() => {
                    self.levels[at].reconfigure(spec);
                    level_indices.push(at);
                }
                Some(at) => {
                    self.levels[at] = LevelState::new(spec);
                    level_indices.push(at);
                }
                None => {
                    self.levels.push(LevelState::new(spec));
                    level_indices.push(self.levels.len() - 1);
                }
            }
        }
        self.level_indices = level_indices;
        self.set_limit(self.limit);
    }

    /// Changes the number of seats. Running requests continue. Call [`Scheduler::poll`] afterwards.
    pub fn set_limit(&mut self, limit: u32) {
        self.limit = limit.max(1);
        let shares: u64 = self.levels.iter().map(|level| u64::from(level.shares)).sum();
        for level in &mut self.levels {
            level.nominal = (u64::from(self.limit) * u64::from(level.shares)).div_ceil(shares.max(1)) as u32;
            level.kept = level.nominal - level.lendable.of(u64::from(level.nominal)) as u32;
        }
    }

    /// Requests seats. If the request has to wait, call [`Scheduler::poll`] afterwards.
    pub fn enqueue(&mut self, now: Instant, entry: SeatRequest) -> EnqueueOutcome {
        let at = self.level_indices[entry.level.0];
        if self.levels[at].exempt {
            return EnqueueOutcome::Admitted(self.issue(RequestState::Exempt));
        }
        let seats = entry.seats.max(1);
        let queue = self.levels[at].choose(entry.flow);
        let level = &self.levels[at];
        let is_its_turn = self.waiting == 0 || level.waiting == 0 && level.taken() < level.nominal;
        if is_its_turn && self.fits(at, queue, seats) {
            let running = self.start(at, queue, seats, now);
            return EnqueueOutcome::Admitted(self.issue(running));
        }
        let deadline = now + entry.wait_max.min(self.levels[at].max_wait);
        if deadline == now {
            return EnqueueOutcome::Rejected(RejectReason::TimedOut);
        }
        if !self.levels[at].has_room(queue, entry.bytes) {
            let Some(evicted) = self.levels[at].evict(queue, entry.bytes) else {
                return EnqueueOutcome::Rejected(RejectReason::QueueFull);
            };
            self.waiting -= 1;
            self.release(evicted.ticket);
            self.evicted.push(evicted.ticket);
        }
        let ticket = self.issue(RequestState::Waiting { level: at as u16, queue });
        self.levels[at].push(queue, QueuedRequest { ticket, since: now, seats });
        self.deadlines.push(Reverse((deadline, ticket)));
        self.waiting += 1;
        self.forget_old_deadlines();
        EnqueueOutcome::Queued(ticket)
    }

    /// Ends a request, after its response or because its caller is gone. Call [`Scheduler::poll`] afterwards, because
    /// seats may be free. The ticket of a refused request needs no call.
    pub fn finish(&mut self, now: Instant, ticket: Ticket) {
        match self.state(ticket) {
            None | Some(RequestState::Free) => return,
            Some(RequestState::Exempt) => {}
            Some(RequestState::Waiting { level, queue }) => self.leave(level, queue, ticket),
            Some(RequestState::Running { level, queue, seats, charged, since }) => {
                self.levels[usize::from(level)].settle(queue, seats, charged, now.saturating_duration_since(since));
                self.in_use -= seats;
            }
        }
        self.release(ticket);
    }

    /// Assigns free seats, and ends waits that took too long. Call it after the other methods, and when a request's
    /// wait is over. A caller without a timer for each request gets that time from [`Scheduler::poll_at`].
    pub fn poll(&mut self, now: Instant, woken: &mut Vec<WakeOutcome>) {
        if self.evicted.is_empty() && self.deadlines.is_empty() {
            return;
        }
        woken.extend(self.evicted.drain(..).map(|ticket| WakeOutcome::Rejected(ticket, RejectReason::Overloaded)));
        while let Some(&Reverse((deadline, ticket))) = self.deadlines.peek() {
            let waiting = self.state(ticket);
            if deadline > now && matches!(waiting, Some(RequestState::Waiting { .. })) {
                break;
            }
            self.deadlines.pop();
            if let Some(RequestState::Waiting { level, queue }) = waiting {
                self.leave(level, queue, ticket);
                self.release(ticket);
                woken.push(WakeOutcome::Rejected(ticket, RejectReason::TimedOut));
            }
        }
        if self.waiting == 0 {
            return;
        }
        while let Some((at, queue)) = self.next() {
            let QueuedRequest { ticket, seats, .. } = self.levels[at].pop(queue);
            self.waiting -= 1;
            let running = self.start(at, queue, seats, now);
            self.requests[ticket.slot as usize].state = running;
            woken.push(WakeOutcome::Admitted(ticket));
        }
        for at in 0..self.levels.len() {
            while let Some(QueuedRequest { ticket, .. }) = self.levels[at].shed(now) {
                self.waiting -= 1;
                self.release(ticket);
                woken.push(WakeOutcome::Rejected(ticket, RejectReason::Overloaded));
            }
        }
    }

    /// The time at which [`Scheduler::poll`] must be called even if nothing else happens.
    pub fn poll_at(&mut self) -> Option<Instant> {
        while let Some(&Reverse((deadline, ticket))) = self.deadlines.peek() {
            if matches!(self.state(ticket), Some(RequestState::Waiting { .. })) {
                return Some(deadline);
            }
            self.deadlines.pop();
        }
        None
    }

    /// The number of seats, and how many of them are in use.
    pub fn seats(&self) -> (u32, u32) {
        (self.limit, self.in_use + self.unscheduled)
    }

    /// The seats that count as used when the limit is adapted. If a request waits for lack of seats, those that idle
    /// levels keep count too. Otherwise a level with less than half of the seats could never raise the limit.
    pub fn demand(&self) -> u32 {
        let taken = self.in_use + self.unscheduled;
        let lacks_seats = |(at, level): (usize, &LevelState)| {
            let (queue, seats) = level.next();
            level.may_take(seats) && !self.fits(at, queue, seats)
        };
        if self.waiting == 0 || !self.levels.iter().enumerate().filter(|(_, level)| level.waiting > 0).any(lacks_seats)
        {
            return taken;
        }
        let kept: u32 = self.levels.iter().map(LevelState::kept_idle).sum();
        taken + kept.min(KEPT_PER_TAKEN_MAX * taken)
    }

    /// Sets the number of seats that a level uses without [`Scheduler::enqueue`]. Call it before [`Scheduler::enqueue`]
    /// and [`Scheduler::poll`].
    pub fn set_unscheduled_seats(&mut self, level: LevelId, seats: u32) {
        let level = &mut self.levels[self.level_indices[level.0]];
        self.unscheduled = self.unscheduled - level.unscheduled + seats;
        level.unscheduled = seats;
    }

    /// The number of seats that may be used without [`Scheduler::enqueue`]. Then the order does not matter, because no
    /// request waits, half of all seats are free, and so are the seats that the levels reserve for themselves.
    pub fn room(&self) -> u32 {
        let kept: u32 = self.levels.iter().map(|level| level.kept).sum();
        let room = (self.limit / 2).min(self.limit.saturating_sub(kept));
        if self.waiting > 0 { 0 } else { room.saturating_sub(self.in_use) }
    }

    /// The current use of a level.
    pub fn occupancy(&self, level: LevelId) -> Occupancy {
        let level = &self.levels[self.level_indices[level.0]];
        Occupancy {
            seats: level.taken(),
            nominal: level.nominal,
            waiting: level.waiting,
            overloaded: level.overloaded_queues(),
        }
    }

    /// The level and the queue that get the next seats, if the next request there fits.
    ///
    /// This is the level that uses the smallest part of its share. If its next request does not fit while the level is
    /// below its share, the other levels wait too. Otherwise wide requests would never get their seats. Other levels
    /// may go first if the level has reached its share, or if it waits for its own borrowing limit.
    fn next(&self) -> Option<(usize, u32)> {
        let mut passed: SmallVec<usize, 8> = SmallVec::new();
        loop {
            let waiting = (0..self.levels.len()).filter(|at| self.levels[*at].waiting > 0 && !passed.contains(at));
            let at = waiting.min_by(|a, b| self.levels[*a].compare_use(&self.levels[*b]))?;
            let level = &self.levels[at];
            let (queue, seats) = level.next();
            if self.fits(at, queue, seats) {
                return Some((at, queue));
            }
            if level.taken() < level.nominal && level.may_take(seats) {
                return None;
            }
            passed.push(at);
        }
    }

    /// Returns true if a queue of a level may take this number of seats. A request that needs more seats than there are
    /// has to run alone.
    fn fits(&self, at: usize, queue: u32, seats: u32) -> bool {
        let others = self.levels.iter().enumerate().filter(|(other, _)| *other != at);
        let kept: u32 = others.clone().map(|(_, level)| level.kept_idle()).sum();
        // A queue with running requests leaves the last seats to other queues. So a new flow does not have to wait
        // until a seat is returned.
        let spare = if self.levels[at].runs(queue) { self.limit / SPARE_PART } else { 0 };
        let taken = self.in_use.saturating_add(self.unscheduled);
        let wanted = taken.saturating_add(kept).saturating_add(spare).saturating_add(seats);
        // Other levels may keep so many seats that the rest is never enough. A level then runs one request at a time,
        // while the others use only what they keep. A request for most of all seats still waits to run alone.
        let is_crowded_out = || {
            let all_kept: u32 = others.map(|(_, level)| level.kept).sum();
            self.levels[at].taken() == 0 && seats <= self.limit / 2 && taken.saturating_add(kept) <= all_kept
        };
        let has_room = taken == 0 || wanted <= self.limit || is_crowded_out();
        has_room && self.levels[at].may_take(seats)
    }

    fn start(&mut self, at: usize, queue: u32, seats: u32, now: Instant) -> RequestState {
        self.in_use += seats;
        self.levels[at].last_start = Some(now);
        let charged = self.levels[at].start(queue, seats);
        RequestState::Running { level: at as u16, queue, seats, charged, since: now }
    }

    /// Removes a request from its queue.
    fn leave(&mut self, level: u16, queue: u32, ticket: Ticket) {
        self.levels[usize::from(level)].remove(queue, ticket);
        self.waiting -= 1;
    }

    fn issue(&mut self, state: RequestState) -> Ticket {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.requests.push(RequestSlot { generation: 0, state: RequestState::Free });
            self.requests.len() as u32 - 1
        });
        let entry = &mut self.requests[slot as usize];
        entry.state = state;
        Ticket { slot, generation: entry.generation }
    }

    fn release(&mut self, ticket: Ticket) {
        let entry = &mut self.requests[ticket.slot as usize];
        entry.generation = entry.generation.wrapping_add(1);
        entry.state = RequestState::Free;
        self.free.push(ticket.slot);
    }

    fn state(&self, ticket: Ticket) -> Option<RequestState> {
        let entry = self.requests.get(ticket.slot as usize)?;
        (entry.generation == ticket.generation).then_some(entry.state)
    }

    /// Removes old deadlines, so that requests that were served early do not fill the heap.
    fn forget_old_deadlines(&mut self) {
        if self.deadlines.len() > 2 * self.waiting + 1024 {
            let mut deadlines = std::mem::take(&mut self.deadlines);
            deadlines.retain(|Reverse((_, ticket))| matches!(self.state(*ticket), Some(RequestState::Waiting { .. })));
            self.deadlines = deadlines;
        }
    }
}

#[cfg(test)]
mod tests;
