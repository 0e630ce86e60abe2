//! Tracks the bytes of old versions. etcd keeps these versions until a compaction, and they count towards its database
//! size.

use std::collections::{HashMap, VecDeque};

/// Revisions that are tracked together. Their bytes count until all of them are compacted.
const SPAN_REVISIONS: i64 = 1_000;
/// Spans that are tracked at most. Beyond this number, each two neighbours are merged.
const SPANS_MAX: usize = 50;

/// The bytes of superseded versions that the upstream has not compacted yet, by budget.
#[derive(Debug, Default)]
pub(super) struct SupersededBytes {
    spans: VecDeque<RevisionSpan>,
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
        if !self.is_open || self.spans.back().is_none_or(|span| revision - span.first >= SPAN_REVISIONS) {
            if self.spans.len() >= SPANS_MAX {
                self.halve();
            }
            self.spans.push_back(RevisionSpan { first: revision, last: revision, bytes: HashMap::new() });
            self.is_open = true;
        }
        let span = self.spans.back_mut().expect("there is at least one span");
        span.last = revision;
        match span.bytes.get_mut(budget) {
            Some(sum) => *sum += bytes,
            None => _ = span.bytes.insert(budget.to_vec(), bytes),
        }
    }

    /// Removes and returns the bytes that the upstream freed by compacting this revision.
    pub(super) fn compact(&mut self, revision: i64) -> impl Iterator<Item = (Vec<u8>, u64)> {
        if revision > self.compacted {
            (self.compacted, self.is_open) = (revision, false);
        }
        let gone = self.spans.partition_point(|span| span.last <= revision);
        self.spans.drain(..gone).flat_map(|span| span.bytes)
    }

    fn halve(&mut self) {
        let mut spans = std::mem::take(&mut self.spans).into_iter();
        while let Some(mut span) = spans.next() {
            if let Some(next) = spans.next() {
                span.last = next.last;
                for (budget, bytes) in next.bytes {
                    *span.bytes.entry(budget).or_default() += bytes;
                }
            }
            self.spans.push_back(span);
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
    fn a_compaction_frees_only_compacted_revisions() {
        let mut superseded = SupersededBytes::default();
        (1..=10 * SPAN_REVISIONS).for_each(|revision| superseded.add(revision, b"/a/", 2));
        assert_eq!(sum(superseded.compact(SPAN_REVISIONS - 1)), 0, "a stretch goes as a whole");
        assert_eq!(sum(superseded.compact(3 * SPAN_REVISIONS)), 6 * SPAN_REVISIONS as u64);
        assert_eq!(sum(superseded.compact(i64::MAX)), 14 * SPAN_REVISIONS as u64);
    }

    #[test]
    fn memory_is_bounded_without_compactions() {
        let mut superseded = SupersededBytes::default();
        let revisions = 3 * SPANS_MAX as i64;
        (1..=revisions).for_each(|n| superseded.add(n * SPAN_REVISIONS, b"/a/", 1));
        assert!(superseded.spans.len() <= SPANS_MAX);
        assert_eq!(sum(superseded.compact(revisions * SPAN_REVISIONS)), revisions as u64);
    }
}
