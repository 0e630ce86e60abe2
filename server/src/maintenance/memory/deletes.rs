//! Limits the deletes of a member whose keys fill its memory. A delete adds tombstones, which only a compaction frees.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use forebay_keyspace::Reader;
use tonic::Status;

use super::{EVICT_PERCENT, MemoryLimit, pressure::KEYS_HIGH_PERCENT, take_turn};

/// The part of the limit that the tombstones of one delete may always take, because deleting is how to free memory.
const DELETE_PERCENT: u64 = 20;
/// The part of the limit for keys from which on deletes have a [`DeleteBudget`]. It is well below the 80 % at which a
/// member cannot start, because the measurement lags.
const KEYS_OVERFULL_PERCENT: u64 = 75;
/// A delete whose tombstones take more bytes is large.
const SMALL_BYTES_MAX: u64 = 64 << 10;
/// A delete that has not changed the revision within this time has failed, or has deleted nothing.
const APPLIED_WITHIN: Duration = Duration::from_secs(3);

impl MemoryLimit {
    /// Returns true if the process is so small that it could double.
    pub(crate) fn fits_any_delete(&self) -> bool {
        self.used.load(Ordering::Relaxed) <= self.part(EVICT_PERCENT) / 2
    }

    /// Returns true if keys take so much memory that deletes have a budget.
    pub(crate) fn is_overfull(&self) -> bool {
        self.keys_at_most() >= self.part(KEYS_OVERFULL_PERCENT)
    }

    /// An upper bound of the memory that no eviction frees. It is not measured in a small process.
    fn keys_at_most(&self) -> u64 {
        let used = self.used.load(Ordering::Relaxed);
        if used < self.part(KEYS_HIGH_PERCENT) { used } else { self.keys.load(Ordering::Relaxed) }
    }

    /// Returns true if a delete whose tombstones need this many bytes must wait for unfinished compactions.
    pub(crate) fn delays_delete(&self, needed: u64) -> bool {
        needed >= self.part(1) && self.needs_compaction()
    }

    /// Fails if the tombstones of a delete need too many bytes. Nothing frees them before a compaction, and a member
    /// whose keys do not fit can neither serve nor start.
    pub(crate) fn check_tombstones(&self, needed: u64) -> Result<(), Status> {
        let keys = self.keys_at_most();
        let limit = self.part(DELETE_PERCENT).max(self.part(EVICT_PERCENT).saturating_sub(keys.max(needed)));
        if needed <= limit {
            return Ok(());
        }
        Err(Status::resource_exhausted(format!(
            "forebay: the delete needs {} MiB of memory until the next compaction, which the memory limit does not \
             leave; delete a tenth of the keys at a time, and compact in between",
            needed.div_ceil(1 << 20)
        )))
    }

    /// Counts an accepted delete. Fails if keys take too much memory, and earlier deletes wait for a compaction.
    pub(crate) fn spend_on_tombstones(&self, needed: u64, reader: &Reader) -> Result<(), Status> {
        let budget = if self.is_overfull() { self.part(1) / 2 } else { u64::MAX };
        let mut delete_budget = self.delete_budget.lock();
        delete_budget.renew(reader.compacted_revision(), reader.revision(), Instant::now());
        // The measurement of the keys lags, so deletes in quick succession count as one.
        let recent: u64 = delete_budget.recent.iter().sum();
        if needed > SMALL_BYTES_MAX && recent > 0 && self.check_tombstones(needed + recent).is_err() {
            return Err(Status::resource_exhausted(
                "forebay: the memory limit leaves no room for this delete beside those of the last seconds; compact, \
                 or try again in a few seconds",
            ));
        }
        if delete_budget.spend(needed, budget) {
            return Ok(());
        }
        Err(Status::resource_exhausted(
            "forebay: deletes need memory until the next compaction, and the memory limit leaves no more; compact \
             before you delete more keys",
        ))
    }
}

/// The bytes for tombstones since the last compaction.
///
/// Each compaction allows some deletes again, even if it frees nothing, because deleting is the only way out. Small and
/// large deletes have a budget each. So clients cannot use up what the operator needs, and a large delete can still be
/// followed by the small one that lets a compaction remove it.
#[derive(Debug, Default)]
pub(super) struct DeleteBudget {
    compacted_revision: i64,
    small: u64,
    large: u64,
    spent_at: Option<Instant>,
    /// The bytes of the current period of [`APPLIED_WITHIN`], and of the one before it.
    recent: [u64; 2],
    period_began_at: Option<Instant>,
}

impl DeleteBudget {
    /// Starts again after a compaction. It also does so if the counted deletes have had no effect, because then there
    /// is nothing to compact.
    fn renew(&mut self, compacted_revision: i64, revision: i64, now: Instant) {
        let is_settled = self.spent_at.is_some_and(|at| now >= at + APPLIED_WITHIN);
        if compacted_revision > self.compacted_revision || (revision <= compacted_revision && is_settled) {
            *self = DeleteBudget { compacted_revision, ..DeleteBudget::default() };
        }
        if take_turn(&mut self.period_began_at, now, APPLIED_WITHIN) {
            self.recent = [0, if is_settled { 0 } else { self.recent[0] }];
        }
    }

    /// Counts a delete, unless earlier ones of its size have taken `budget` bytes. Returns true if it was counted.
    fn spend(&mut self, bytes: u64, budget: u64) -> bool {
        let spent = if bytes <= SMALL_BYTES_MAX { &mut self.small } else { &mut self.large };
        let is_counted = bytes > 0 && *spent < budget;
        if is_counted {
            *spent += bytes;
            self.recent[0] += bytes;
            self.spent_at = Some(Instant::now());
        }
        is_counted || bytes == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_compaction_allows_small_and_large_deletes_again() {
        let mut budget = DeleteBudget::default();
        for compacted_revision in [0, 7] {
            budget.renew(compacted_revision, 9, Instant::now());
            let spent = [600, 600, 600, 0, 1 << 20, 1 << 20].map(|bytes| budget.spend(bytes, 1000));
            assert_eq!(spent, [true, true, false, true, true, false]);
        }
    }

    #[test]
    fn deletes_that_are_not_measured_yet_count_as_one() {
        let (memory, reader) = (MemoryLimit::new(Some(100 << 20)), forebay_keyspace::Keyspace::new().reader());
        memory.used.store(80 << 20, Ordering::Relaxed);
        memory.keys.store(70 << 20, Ordering::Relaxed);
        let accepted = (0..20).filter(|_| memory.spend_on_tombstones(6 << 20, &reader).is_ok());
        assert_eq!(accepted.count(), 3);
        assert!(memory.spend_on_tombstones(SMALL_BYTES_MAX, &reader).is_ok(), "a compaction may need one more");
        let mut budget = memory.delete_budget.lock();
        budget.renew(0, 9, Instant::now() + APPLIED_WITHIN);
        assert_eq!(budget.recent, [0, 0]);
    }

    #[test]
    fn deletes_without_an_effect_need_no_compaction() {
        let mut budget = DeleteBudget { compacted_revision: 7, ..DeleteBudget::default() };
        assert!(budget.spend(1000, 1000));
        let spent_at = budget.spent_at.unwrap();
        let allowed = [(7, Duration::ZERO), (8, APPLIED_WITHIN), (7, APPLIED_WITHIN)].map(|(revision, after)| {
            budget.renew(7, revision, spent_at + after);
            budget.spend(1, 1000)
        });
        assert_eq!(allowed, [false, false, true]);
    }
}
