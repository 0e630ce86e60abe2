//! Decides when to delay a batch of proposals so that it grows.
//!
//! Each batch costs a sync, and a wake-up and a write on both sides of each connection that gets a response. With many
//! concurrent writers, a few large batches therefore serve all of them sooner than many small ones. Batches also form
//! without a delay while the disk is busy, but on a fast disk they are smaller than ideal. Databases call this a commit
//! delay. Here the delay depends on the number of concurrent writers: a single writer, or one of a few, never waits.

use std::time::{Duration, Instant};

/// Minimum number of concurrent writers. With fewer, a delay gains nothing.
const WRITERS_MIN: usize = 32;
/// The longest delay of a batch. It limits the wait for writers that have gone.
const WAIT_MAX: Duration = Duration::from_millis(1);

/// An estimate of the number of concurrent writers, based on the size of recent batches.
#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    writers_estimate: usize,
    last_batch: usize,
    /// When the first proposal of the next batch was seen.
    since: Option<Instant>,
}

impl GroupCommit {
    /// Returns how many more proposals to wait for, and until when; `None` if the `waiting` proposals are enough.
    ///
    /// Half of the concurrent writers are enough: while their batch is written and answered, the other half gathers.
    pub(super) fn commit_delay(&mut self, waiting: usize, now: Instant) -> Option<(usize, Instant)> {
        if waiting == 0 {
            return None;
        }
        let until = *self.since.get_or_insert(now) + WAIT_MAX;
        let seen = self.last_batch + waiting;
        let enough = self.writers_estimate.max(seen) / 2;
        (enough >= WRITERS_MIN / 2 && waiting < enough && now < until).then(|| (enough - waiting, until))
    }

    /// Records that a batch was proposed. An empty batch is ignored.
    pub(super) fn record_batch(&mut self, batch: usize) {
        if batch == 0 {
            return;
        }
        let seen = self.last_batch + batch;
        // New writers count at once. Missing writers are forgotten only gradually, over several batches.
        self.writers_estimate = if seen >= self.writers_estimate {
            seen
        } else {
            self.writers_estimate - (self.writers_estimate - seen).div_ceil(8)
        };
        (self.last_batch, self.since) = (batch, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates `writers` clients that each write again after each response; returns the sizes of the batches.
    fn batches(group_commit: &mut GroupCommit, writers: usize, first: usize) -> Vec<usize> {
        let now = Instant::now();
        let mut waiting = first;
        let mut sizes = Vec::new();
        for _ in 0..64 {
            // Idle clients write, one after the other, for as long as the batch is delayed.
            while group_commit.commit_delay(waiting, now).is_some() && waiting < writers {
                waiting += 1;
            }
            group_commit.record_batch(waiting);
            sizes.push(waiting);
            // A few clients write while the batch is being committed.
            waiting = (writers - waiting).clamp(1, 8);
        }
        sizes
    }

    #[test]
    fn half_of_the_concurrent_writers_make_a_batch() {
        let sizes = batches(&mut GroupCommit::default(), 100, 60);
        assert!(sizes[32..].iter().all(|size| (20..=60).contains(size)), "{sizes:?}");
    }

    #[test]
    fn a_few_writers_are_never_delayed() {
        let mut group_commit = GroupCommit::default();
        let now = Instant::now();
        for waiting in [1, 1, 2, 7, 15, 1, 15, 16, 3] {
            assert_eq!(group_commit.commit_delay(waiting, now), None);
            group_commit.record_batch(waiting);
        }
    }

    #[test]
    fn the_delay_ends_soon_after_the_writers_have_gone() {
        let mut group_commit = GroupCommit::default();
        group_commit.record_batch(1000);
        let now = Instant::now();
        let (missing, until) = group_commit.commit_delay(1, now).expect("a crowd was there");
        assert!(missing > 400 && until == now + WAIT_MAX);
        assert_eq!(group_commit.commit_delay(1, until), None, "the wait has an end");
        let waits = (0..100).filter(|_| {
            let waits = group_commit.commit_delay(1, now).is_some();
            group_commit.record_batch(1);
            waits
        });
        assert!(waits.count() < 40);
        assert_eq!(group_commit.commit_delay(1, now), None);
    }
}
