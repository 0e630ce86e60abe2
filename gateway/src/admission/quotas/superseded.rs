//! Tracks the bytes of old versions. etcd keeps these versions until a compaction, and they count towards its database
//! size.

use std::collections::{HashMap, VecDeque};

/// Spans that are tracked at most. Beyond this number, each two neighbours are merged, and new spans are twice as long.
const SPANS_MAX: usize = 50;

/// The bytes of superseded versions that the upstream has not compacted yet, by budget.
#[derive(Debug, Default)]
pub(super) struct SupersededBytes {
    spans: VecDeque<RevisionSpan>,
    /// A new span has 2 to this power of revisions. Their bytes count until all of them are compacted.
    span_bits: u32,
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
        if !self.is_open || self.spans.back().is_none_or(|span| (revision - span.first) >> self.span_bits > 0) {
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
        if gone > 0 && self.spans.len() < SPANS_MAX / 4 {
            self.span_bits = self.span_bits.saturating_sub(1);
        }
        self.spans.drain(..gone).flat_map(|span| span.bytes)
    }

    fn halve(&mut self) {
        self.span_bits = (self.span_bits + 1).min(40);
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
        for revisions in [100, 10_000] {
            let start = superseded.compacted;
            (1..=revisions).for_each(|revision| superseded.add(start + revision, b"/a/", 1));
            let (compacted, all) = (revisions.cast_unsigned() * 95 / 100, revisions.cast_unsigned());
            let freed = sum(superseded.compact(start + compacted.cast_signed()));
            assert!((compacted - all / 20..=compacted).contains(&freed), "{freed} of {compacted}");
            assert_eq!(freed + sum(superseded.compact(start + revisions)), all);
        }
    }

    #[test]
    fn memory_is_bounded_without_compactions() {
        let mut superseded = SupersededBytes::default();
        let revisions = 3 * SPANS_MAX as i64;
        (1..=revisions).for_each(|n| superseded.add(n * 1000, b"/a/", 1));
        assert!(superseded.spans.len() <= SPANS_MAX);
        assert_eq!(sum(superseded.compact(revisions * 1000)), revisions as u64);
    }
}
