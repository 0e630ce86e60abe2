//! Remembers revisions in which a range of keys has no changes.
//!
//! After a restart, many watchers of one range resume far in the past. Only the first needs to search that history.

use std::ops::Range;

/// The longest known run of revisions without a change of one range.
#[derive(Default)]
pub(super) struct QuietRevisions {
    /// The epoch of the hub to whose history the revisions belong.
    epoch: u64,
    revisions: Range<i64>,
}

impl QuietRevisions {
    /// Records that these revisions have no changes.
    pub(super) fn add(&mut self, epoch: u64, quiet: Range<i64>) {
        let known = &mut self.revisions;
        if epoch == self.epoch && quiet.start <= known.end && known.start <= quiet.end {
            *known = known.start.min(quiet.start)..known.end.max(quiet.end);
        } else if (epoch, quiet.end - quiet.start) > (self.epoch, known.end - known.start) {
            *self = QuietRevisions { epoch, revisions: quiet };
        }
    }

    /// The first revision from `next` on that may have a change.
    pub(super) fn skip(&self, epoch: u64, next: i64) -> i64 {
        if epoch == self.epoch && self.revisions.contains(&next) { self.revisions.end } else { next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_revisions_that_are_known_to_be_quiet_in_this_epoch_are_skipped() {
        let mut quiet = QuietRevisions::default();
        for revisions in [10..20, 20..30, 31..35, 5..12] {
            quiet.add(0, revisions);
        }
        assert_eq!([4, 5, 29, 30, 31].map(|next| quiet.skip(0, next)), [4, 30, 30, 30, 31]);
        assert_eq!(quiet.skip(1, 10), 10);
        quiet.add(1, 28..32);
        quiet.add(0, 2..100);
        assert_eq!([10, 28].map(|next| quiet.skip(1, next)), [10, 32]);
    }
}
