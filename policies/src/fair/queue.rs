//! A queue: first in, first out, until it is overloaded.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use super::Ticket;
use crate::Codel;

/// In a level that requires growth, an overload ends if the queue serves more requests in this time than it drops. The
/// queue of many clients that wait for their responses never becomes empty, so one stall would overload it for good.
const OVERLOAD_PERIOD: Duration = Duration::from_secs(2);

/// A waiting request.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueuedRequest {
    pub ticket: Ticket,
    pub since: Instant,
    pub seats: u32,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// In the order of arrival.
    waiting: VecDeque<QueuedRequest>,
    /// The sum of the seats of all waiting requests.
    seats: u32,
    /// The seats of the queue's running requests.
    pub running: u32,
    /// The virtual start time of the queue's next request. It grows with the work that the queue has received, in seats
    /// × nanoseconds. The level serves the queue with the lowest value.
    pub start: u64,
    /// The time since which the oldest request has exceeded the target, and the length of the queue at that time.
    late_since: Option<(Instant, usize)>,
    /// Set when the target was exceeded for a whole interval, until the queue is empty. See also [`OVERLOAD_PERIOD`].
    overload: Option<OverloadPeriod>,
}

/// The requests that have left an overloaded queue since a certain time.
#[derive(Clone, Copy, Debug)]
struct OverloadPeriod {
    since: Instant,
    served: u64,
    dropped: u64,
}

impl Queue {
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn is_overloaded(&self) -> bool {
        self.overload.is_some()
    }

    /// The seats of all waiting and running requests.
    pub fn work(&self) -> u32 {
        self.seats + self.running
    }

    pub fn push(&mut self, waiting: QueuedRequest) {
        self.seats += waiting.seats;
        self.waiting.push_back(waiting);
    }

    /// The request to serve next. In an overloaded queue this is the newest, because its client still waits. The oldest
    /// would be too late in any case.
    pub fn next(&self) -> Option<QueuedRequest> {
        if self.is_overloaded() { self.waiting.back().copied() } else { self.waiting.front().copied() }
    }

    pub fn pop(&mut self) -> Option<QueuedRequest> {
        let popped = match &mut self.overload {
            Some(period) => self.waiting.pop_back().inspect(|_| period.served += 1),
            None => self.waiting.pop_front(),
        };
        popped.inspect(|waiting| self.left(waiting))
    }

    pub fn remove(&mut self, ticket: Ticket) -> Option<QueuedRequest> {
        let at = self.waiting.iter().position(|waiting| waiting.ticket == ticket)?;
        self.waiting.remove(at).inspect(|waiting| self.left(waiting))
    }

    /// Checks the oldest request. Removes it if the queue is overloaded and the request has waited longer than the
    /// target.
    pub fn shed(&mut self, now: Instant, codel: Codel) -> Option<QueuedRequest> {
        let oldest = self.waiting.front()?;
        let new_period = OverloadPeriod { since: now, served: 0, dropped: 0 };
        match self.overload.filter(|period| codel.needs_growth && now >= period.since + OVERLOAD_PERIOD) {
            Some(period) if period.served > period.dropped => (self.late_since, self.overload) = (None, None),
            Some(_) => self.overload = Some(new_period),
            None => {}
        }
        if now.saturating_duration_since(oldest.since) <= codel.target {
            self.late_since = None;
            return None;
        }
        let (late_since, len) = *self.late_since.get_or_insert((now, self.waiting.len()));
        let is_overload = !codel.needs_growth || self.waiting.len() > len + len / 2;
        if is_overload && now.saturating_duration_since(late_since) >= codel.interval {
            self.overload.get_or_insert(new_period);
        }
        self.evict()
    }

    /// Notes that a request found no room. If the queue is late, this counts as growth.
    pub fn note_full(&mut self) {
        self.late_since = self.late_since.map(|(since, _)| (since, 0));
    }

    /// Removes the oldest request if the queue is overloaded.
    pub fn evict(&mut self) -> Option<QueuedRequest> {
        self.overload.as_mut()?.dropped += 1;
        self.waiting.pop_front().inspect(|waiting| self.left(waiting))
    }

    fn left(&mut self, waiting: &QueuedRequest) {
        self.seats -= waiting.seats;
        if self.waiting.is_empty() {
            (self.late_since, self.overload) = (None, None);
        }
    }
}
