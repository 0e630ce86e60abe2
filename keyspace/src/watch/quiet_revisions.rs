//! Remembers revisions in which a range of keys has no changes.
//!
//! After a restart, many watchers of one range resume far in the past. Only the first needs to search that history.

use std::ops::Range;

/// The most runs that are kept for one range. Changes of the range lie between them.
const RUNS_MAX: usize = 64;

/// The longest known runs of revisions without a change of one range.
#[derive(Default)]
pub(super) struct QuietRevisions {
    /// The epoch of the hub to whose history the revisions belong.
    epoch: u64,
    /// In ascending order. No two overlap or touch.
    runs: Vec<Range<i64>>,
}

impl QuietRevisions {
    /// Records that these revisions have no changes.
    pub(super) fn add(&mut self, epoch: u64, quiet: Range<i64>) {
        if epoch < self.epoch {
            return;
        }
        if epoch > self.epoch {
            *self = QuietRevisions { epoch, runs: Vec::new() };
        }
        let runs = &mut self.runs;
        let first = runs.partition_point(|run| run.end < quiet.start);
        let touched = runs.drain(first..runs.partition_point(|run| run.start <= quiet.end));
        let joined = touched.fold(quiet, |joined, run| joined.start.min(run.start)..joined.end.max(run.end));
        runs.insert(first, joined);
        if runs.len() > RUNS_MAX {
            // The new run stays, because the next slice may continue it.
            let others = (0..runs.len()).filter(|at| *at != first);
            runs.remove(others.min_by_key(|at| runs[*at].end - runs[*at].start).expect("there are several runs"));
        }
    }

    /// The first revision from `next` on that may have a change.
    pub(super) fn skip(&self, epoch: u64, next: i64) -> i64 {
        let run = self.runs.get(self.runs.partition_point(|run| run.end <= next));
        run.filter(|run| epoch == self.epoch && run.contains(&next)).map_or(next, |run| run.end)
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
        assert_eq!([4, 5, 29, 30, 31, 35].map(|next| quiet.skip(0, next)), [4, 30, 30, 30, 35, 35]);
        assert_eq!(quiet.skip(1, 10), 10);
        quiet.add(1, 28..32);
        quiet.add(0, 2..100);
        assert_eq!([10, 28].map(|next| quiet.skip(1, next)), [10, 32]);
    }

    #[test]
    fn the_shortest_runs_are_forgotten_and_a_run_can_join_several() {
        let mut quiet = QuietRevisions::default();
        for run in 1..=RUNS_MAX as i64 + 1 {
            quiet.add(0, run * 1000..run * 1000 + run);
        }
        assert_eq!([1000, 2000, 3000].map(|next| quiet.skip(0, next)), [1000, 2002, 3003]);
        quiet.add(0, 2001..4000);
        assert_eq!((quiet.skip(0, 2000), quiet.runs.len()), (4004, RUNS_MAX - 2));
    }
}
