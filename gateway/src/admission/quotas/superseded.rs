//! Tracks the bytes of old versions. etcd keeps these versions until a compaction, and they count towards its database
//! size.

use std::collections::{HashMap, VecDeque};

/// Revisions that are tracked together. Their bytes count until all of them are compacted.
const STRETCH: i64 = 1_000;
/// Spans that are tracked at most. Beyond this number, each two neighbours are merged.
const STRETCHES_MAX: usize = 50;

/// The bytes of superseded versions that the upstream has not compacted yet, by budget.
#[derive(Debug, Default)]
pub(super) struct SupersededBytes {
    stretches: VecDeque<RevisionSpan>,
    compacted: i64,
    /// True if the next change may be added to the last span. A compaction ends that span, so that the next compaction
    /// can free it.
    is_open: bool,
}

#[derive(Debug)]
struct RevisionSpan {
    first: i64,
    last: i64,
    bytes: HashMap<Vec<u8>, u64>,
}

impl SupersededBytes {
    /// Records the bytes that a change has superseded. `revision` must not be lower than the previous one.
    pub(super) fn add(&mut self, revision: i64, budget: &[u8], bytes: u64) {
        if bytes == 0 {
            return;
        }
        if !self.is_open || self.stretches.back().is_none_or(|stretch| revision - stretch.first >= STRETCH) {
            if self.stretches.len() >= STRETCHES_MAX {
                self.halve();
            }
            self.stretches.push_back(RevisionSpan { first: revision, last: revision, bytes: HashMap::new() });
            self.is_open = true;
        }
        let stretch = self.stretches.back_mut().expect("there is at least one span");
        stretch.last = revision;
        match stretch.bytes.get_mut(budget) {
            Some(sum) => *sum += bytes,
            None => _ = stretch.bytes.insert(budget.to_vec(), bytes),
        }
    }

    /// Removes and returns the bytes that the upstream freed by compacting this revision.
    pub(super) fn compact(&mut self, revision: i64) -> impl Iterator<Item = (Vec<u8>, u64)> {
        if revision > self.compacted {
            (self.compacted, self.is_open) = (revision, false);
        }
        let gone = self.stretches.partition_point(|stretch| stretch.last <= revision);
        self.stretches.drain(..gone).flat_map(|stretch| stretch.bytes)
    }

    fn halve(&mut self) {
        let mut stretches = std::mem::take(&mut self.stretches).into_iter();
        while let Some(mut stretch) = stretches.next() {
            if let Some(next) = stretches.next() {
                stretch.last = next.last;
                for (budget, bytes) in next.bytes {
                    *stretch.bytes.entry(budget).or_default() += bytes;
                }
            }
            self.stretches.push_back(stretch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(gone: impl Iterator<Item = (Vec<u8>, u64)>) -> u64 {
        gone.map(|(_, bytes)| bytes).sum()
    }

    #[test]
    fn what_is_compacted_is_gone_and_nothing_else() {
        let mut superseded = SupersededBytes::default();
        (1..=10 * STRETCH).for_each(|revision| superseded.add(revision, b"/a/", 2));
        assert_eq!(sum(superseded.compact(STRETCH - 1)), 0, "a stretch goes as a whole");
        assert_eq!(sum(superseded.compact(3 * STRETCH)), 6 * STRETCH as u64);
        assert_eq!(sum(superseded.compact(i64::MAX)), 14 * STRETCH as u64);
    }

    #[test]
    fn an_upstream_that_never_compacts_takes_no_more_memory_for_it() {
        let mut superseded = SupersededBytes::default();
        let revisions = 3 * STRETCHES_MAX as i64;
        (1..=revisions).for_each(|n| superseded.add(n * STRETCH, b"/a/", 1));
        assert!(superseded.stretches.len() <= STRETCHES_MAX);
        assert_eq!(sum(superseded.compact(revisions * STRETCH)), revisions as u64);
    }
}
