//! Gives requests to free clients when they are due.
//!
//! A thread does the timing. tokio's timers have a resolution of a millisecond, which is longer than many responses
//! take.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use tokio::sync::Semaphore;

use super::schedule::Schedule;

/// The shortest sleep. Requests that are due within this time are sent together.
const SLEEP_MIN: Duration = Duration::from_micros(50);

#[derive(Clone, Copy, Debug)]
pub struct Slot {
    /// The request's position in the schedule.
    pub number: u64,
    /// The scheduled time.
    pub intended: Instant,
}

/// Gives requests to clients. All clients of a flow share one pacer.
#[derive(Debug)]
pub enum Pacer {
    /// Open loop: requests are sent at their scheduled times, however slow responses are.
    Open {
        schedule: Schedule,
        /// The time at which the schedule begins.
        begin: Instant,
        /// The number of requests that clients have taken.
        taken: AtomicU64,
        /// A permit for each request that is due and not taken yet.
        due: Semaphore,
    },
    /// Closed loop: each client sends its next request after its last response.
    Closed {
        /// The end of the run.
        end: Instant,
        /// The number of requests that may still be taken.
        left: AtomicU64,
    },
}

impl Pacer {
    /// Creates an open loop with this schedule, for `clients` clients.
    pub fn open(schedule: Schedule, begin: Instant, clients: usize) -> Arc<Pacer> {
        let (taken, due) = (AtomicU64::new(0), Semaphore::new(0));
        let pacer = Arc::new(Pacer::Open { schedule, begin, taken, due });
        let paced = Arc::clone(&pacer);
        thread::spawn(move || paced.release(clients));
        pacer
    }

    /// Creates a closed loop that ends at `end`, or after `total` requests.
    pub fn closed(end: Instant, total: u64) -> Arc<Pacer> {
        Arc::new(Pacer::Closed { end, left: AtomicU64::new(total) })
    }

    /// Releases requests when they are due. Returns after the last request, or when no client uses the pacer any more.
    fn release(self: Arc<Pacer>, clients: usize) {
        let Pacer::Open { schedule, begin, due, .. } = &*self else { return };
        let mut released = 0;
        while released < schedule.total() && Arc::strong_count(&self) > 1 {
            let elapsed = begin.elapsed();
            let now = schedule.due(elapsed);
            due.add_permits(usize::try_from(now - released).unwrap_or_default());
            released = now;
            if released < schedule.total() {
                // Sleeps are short, so that the thread notices the end of a run soon.
                let wait = schedule.at(released).saturating_sub(elapsed);
                thread::sleep(wait.clamp(SLEEP_MIN, Duration::from_millis(100)));
            }
        }
        // Wakes every waiting client, which then finds that no requests are left.
        due.add_permits(clients);
    }

    /// Returns true if this is an open loop whose last request is due.
    pub(super) fn is_schedule_over(&self) -> bool {
        matches!(self, Pacer::Open { schedule, begin, .. } if schedule.due(begin.elapsed()) >= schedule.total())
    }

    /// Waits until the next request is due. Returns `None` after the last one.
    pub async fn next(&self) -> Option<Slot> {
        match self {
            Pacer::Open { schedule, begin, taken, due } => {
                due.acquire().await.expect("nobody closes it").forget();
                let number = taken.fetch_add(1, Ordering::Relaxed);
                (number < schedule.total()).then(|| Slot { number, intended: *begin + schedule.at(number) })
            }
            Pacer::Closed { end, left } => {
                let intended = Instant::now();
                let taken = left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
                let left = taken.ok().filter(|_| intended < *end)?;
                Some(Slot { number: u64::MAX - left, intended })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::schedule::Rate;

    #[tokio::test]
    async fn every_request_is_handed_out_once_and_not_before_it_is_due() {
        let schedule = Schedule::new(&Rate::constant(2000.0), Duration::ZERO, Duration::from_millis(200));
        let pacer = Pacer::open(schedule, Instant::now(), 3);
        let mut clients = tokio::task::JoinSet::new();
        for _ in 0..3 {
            let pacer = Arc::clone(&pacer);
            clients.spawn(async move {
                let mut numbers = Vec::new();
                while let Some(slot) = pacer.next().await {
                    assert!(slot.intended <= Instant::now(), "{slot:?} is early");
                    numbers.push(slot.number);
                }
                numbers
            });
        }
        let mut numbers: Vec<u64> = clients.join_all().await.concat();
        numbers.sort_unstable();
        assert_eq!(numbers, (0..400).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn a_closed_loop_ends_by_number_or_by_time() {
        let counted = Pacer::closed(Instant::now() + Duration::from_secs(60), 2);
        assert!(counted.next().await.is_some() && counted.next().await.is_some());
        assert!(counted.next().await.is_none());
        assert!(Pacer::closed(Instant::now(), u64::MAX).next().await.is_none());
    }
}
