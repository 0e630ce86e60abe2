//! Limits the deletes between two compactions on a member whose keys fill its memory.
//!
//! Each compaction allows some deletes again, even if it frees nothing, because deleting is the only way out. Small and
//! large deletes have a budget each. So clients cannot use up what the operator needs, and a large delete can still be
//! followed by the small one that lets a compaction remove it.

/// A delete whose tombstones take more bytes is large.
const SMALL_BYTES_MAX: u64 = 64 << 10;

/// The bytes for tombstones since the last compaction.
#[derive(Debug, Default)]
pub(super) struct DeleteBudget {
    compacted_revision: i64,
    small: u64,
    large: u64,
}

impl DeleteBudget {
    /// Counts a delete, unless earlier ones of its size have taken `budget` bytes. Returns true if it was counted.
    pub(super) fn spend(&mut self, bytes: u64, budget: u64, compacted_revision: i64) -> bool {
        if compacted_revision > self.compacted_revision {
            *self = DeleteBudget { compacted_revision, ..DeleteBudget::default() };
        }
        let spent = if bytes <= SMALL_BYTES_MAX { &mut self.small } else { &mut self.large };
        let is_allowed = bytes == 0 || *spent < budget;
        if is_allowed {
            *spent += bytes;
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_compaction_allows_small_and_large_deletes_again() {
        let mut budget = DeleteBudget::default();
        for compacted_revision in [0, 7] {
            let spent = [600, 600, 600, 0, 1 << 20, 1 << 20].map(|bytes| budget.spend(bytes, 1000, compacted_revision));
            assert_eq!(spent, [true, true, false, true, true, false]);
        }
    }
}
