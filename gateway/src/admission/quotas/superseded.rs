//! Tracks the bytes of old versions. etcd keeps these versions until a compaction, and they count towards its database
//! size.

use std::collections::{HashMap, VecDeque};

/// A span ends once it has this fraction of its budget's bytes. So a compaction misses no more than that, and the
/// number of spans grows with the logarithm of the bytes.
const SPAN_DIVISOR: u64 = 32;

/// The bytes of superseded versions that the upstream has not compacted yet, by budget.
#[derive(Debug, Default)]
pub(super) struct SupersededBytes {
    budgets: HashMap<Vec<u8>, BudgetHistory>,
    /// No span ends before this revision, so a compaction of an earlier one needs no search.
    search_from: i64,
}

#[derive(Debug, Default)]
struct BudgetHistory {
    spans: VecDeque<RevisionSpan>,
    /// The sum of the spans.
    bytes: u64,
}

/// The revisions after the span before, up to `last`. Their bytes count until all of them are compacted.
#[derive(Debug)]
struct RevisionSpan {
    last: i64,
    bytes: u64,
}

impl SupersededBytes {
    /// Records the bytes that a change has superseded. `revision` must not be lower than the previous one.
    pub(super) fn add(&mut self, revision: i64, budget: Vec<u8>, bytes: u64) {
        if bytes == 0 {
            return;
        }
        self.search_from = self.search_from.min(revision);
        let history = self.budgets.entry(budget).or_default();
        history.bytes += bytes;
        match history.spans.back_mut() {
            Some(span) if span.last == revision || span.bytes < history.bytes / SPAN_DIVISOR => {
                (span.last, span.bytes) = (revision, span.bytes + bytes);
            }
            _ => history.spans.push_back(RevisionSpan { last: revision, bytes }),
        }
    }

    /// Removes the bytes that the upstream freed by compacting this revision. `free` gets those of each budget.
    pub(super) fn compact(&mut self, revision: i64, mut free: impl FnMut(&[u8], u64)) {
        if revision < self.search_from {
            return;
        }
        self.search_from = revision + 1;
        self.budgets.retain(|budget, history| {
            let gone = history.spans.partition_point(|span| span.last <= revision);
            if gone > 0 {
                let freed = history.spans.drain(..gone).map(|span| span.bytes).sum();
                history.bytes -= freed;
                free(budget, freed);
            }
            !history.spans.is_empty()
        });
    }

    /// Returns each budget with its bytes.
    pub(super) fn budgets(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.budgets.iter().map(|(budget, history)| (&budget[..], history.bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: &[u8] = b"/a/";

    fn freed(superseded: &mut SupersededBytes, revision: i64) -> u64 {
        let mut sum = 0;
        superseded.compact(revision, |budget, bytes| sum += if budget == BUDGET { bytes } else { 0 });
        sum
    }

    #[test]
    fn a_compaction_frees_only_compacted_revisions() {
        let (mut superseded, mut start) = (SupersededBytes::default(), 0);
        for revisions in [100, 10_000] {
            (1..=revisions).for_each(|revision| superseded.add(start + revision, BUDGET.into(), 1));
            let (compacted, all) = (revisions.cast_unsigned() * 95 / 100, revisions.cast_unsigned());
            let first = freed(&mut superseded, start + compacted.cast_signed());
            assert!((compacted - all / 20..=compacted).contains(&first), "{first} of {compacted}");
            start += revisions;
            assert_eq!(first + freed(&mut superseded, start), all);
        }
    }

    #[test]
    fn a_compaction_frees_most_of_a_short_burst_after_a_long_history() {
        let mut superseded = SupersededBytes::default();
        (1..=20_000).for_each(|revision| superseded.add(revision, b"/other/".into(), 1 << 20));
        (20_001..=20_100).for_each(|revision| superseded.add(revision, BUDGET.into(), 1));
        assert!((85..=90).contains(&freed(&mut superseded, 20_090)));
    }

    #[test]
    fn a_change_that_arrives_after_its_compaction_is_freed() {
        let mut superseded = SupersededBytes::default();
        assert_eq!(freed(&mut superseded, 10), 0);
        superseded.add(9, BUDGET.into(), 7);
        assert_eq!((freed(&mut superseded, 10), superseded.budgets().count()), (7, 0));
    }

    #[test]
    fn memory_grows_slowly_without_compactions() {
        let mut superseded = SupersededBytes::default();
        (1..=1_000_000).for_each(|revision| superseded.add(revision, BUDGET.into(), 1));
        assert!(superseded.budgets[BUDGET].spans.len() <= 400);
        assert_eq!(freed(&mut superseded, 1_000_000), 1_000_000);
    }
}
