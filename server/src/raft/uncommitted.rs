//! Counts the bytes that a leader has proposed itself, and that are not committed.
//!
//! The raft library's own count includes forwarded proposals. If the leader waited for those too, busy followers would
//! starve its clients and the expiry of leases.

use std::collections::VecDeque;

/// Invariant: the indexes of `batches` ascend, and `bytes` is the sum of their bytes.
#[derive(Debug, Default)]
pub(super) struct UncommittedProposals {
    /// The term in which the batches were appended. A later leader may have replaced them.
    term: u64,
    /// The last index and the size of each batch.
    batches: VecDeque<(u64, usize)>,
    bytes: usize,
}

impl UncommittedProposals {
    /// Counts a batch that was appended in the term of the last [`UncommittedProposals::update`].
    pub(super) fn record(&mut self, last_index: u64, bytes: usize) {
        self.batches.push_back((last_index, bytes));
        self.bytes += bytes;
    }

    /// Forgets the batches that are committed or of an earlier term. Returns the size of the others.
    pub(super) fn update(&mut self, term: u64, commit: u64) -> usize {
        let is_new_term = std::mem::replace(&mut self.term, term) != term;
        while let Some((_, bytes)) = self.batches.pop_front_if(|(index, _)| is_new_term || *index <= commit) {
            self.bytes -= bytes;
        }
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_count_until_their_commit_or_a_new_term() {
        let mut uncommitted = UncommittedProposals::default();
        assert_eq!(uncommitted.update(2, 10), 0);
        uncommitted.record(12, 100);
        uncommitted.record(15, 20);
        assert_eq!([11, 12].map(|commit| uncommitted.update(2, commit)), [120, 20]);
        assert_eq!(uncommitted.update(4, 12), 0);
    }
}
