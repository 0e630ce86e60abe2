//! Progress notices that wait for lasting feeds, which learn of a revision later than the history does.

use std::collections::{BTreeMap, VecDeque};

/// Maximum number of waiting notices about the whole stream. The newest ones stay.
const HELD_MAX: usize = 64;

/// Maximum number of outdated notices in a row that are requested again. On a busy stream, each would be outdated.
const OUTDATED_MAX: u32 = 2;

/// The revisions of one stream's waiting notices.
#[derive(Default)]
pub(super) struct HeldProgress {
    of_stream: VecDeque<i64>,
    /// By watcher handle.
    of_watchers: BTreeMap<u32, i64>,
    awaited: i64,
    /// How many notices about the stream in a row were outdated by the time the feeds had reached them.
    outdated: u32,
}

impl HeldProgress {
    /// The highest revision that a notice has waited for.
    pub(super) fn awaited(&self) -> i64 {
        self.awaited
    }

    pub(super) fn hold_for_watcher(&mut self, watcher: u32, revision: i64) {
        self.awaited = self.awaited.max(revision);
        self.of_watchers.insert(watcher, revision);
    }

    /// Takes the notice of a watcher if its revision is below `next`.
    pub(super) fn take_for_watcher(&mut self, watcher: u32, next: i64) -> Option<i64> {
        self.of_watchers.get(&watcher).filter(|revision| **revision < next)?;
        self.of_watchers.remove(&watcher)
    }

    /// Drops the notice of a watcher whose feed has ended.
    pub(super) fn forget(&mut self, watcher: u32) {
        self.of_watchers.remove(&watcher);
    }

    pub(super) fn hold_for_stream(&mut self, revision: i64) {
        self.awaited = self.awaited.max(revision);
        if self.of_stream.len() == HELD_MAX {
            self.of_stream.pop_front();
        }
        self.of_stream.push_back(revision);
    }

    /// Takes the oldest notice about the stream if all feeds have passed its revision. A notice below `sent`, the
    /// stream's last revision, is outdated; see [`OUTDATED_MAX`].
    pub(super) fn take_for_stream(&mut self, has_passed: impl Fn(i64) -> bool, sent: i64) -> Option<i64> {
        loop {
            let revision = self.of_stream.pop_front_if(|revision| has_passed(*revision))?;
            self.outdated = if revision < sent { self.outdated.saturating_add(1) } else { 0 };
            if self.outdated <= OUTDATED_MAX {
                return Some(revision);
            }
        }
    }
}
