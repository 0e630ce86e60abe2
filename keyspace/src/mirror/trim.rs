//! Limits the size of the mirror's window.
//!
//! Each published batch is counted. When the window is too large, the floor rises above the oldest batches. The
//! versions below the floor are then removed in small steps: one with each following batch, and more while
//! none arrives.

use std::collections::VecDeque;

use super::Journal;
use crate::{
    batch::{Batch, Change},
    compact::CompactStep,
    reader::Reader,
    record::Version,
    store::Keyspace,
};

/// Memory for a change in addition to the records: its entries in the batch and in the chain of its key, and a
/// version's header.
const CHANGE_COST: usize = 160;

/// Changes that each step processes in addition to twice the number of new ones, so that the backlog always shrinks.
const STEP_CHANGES: usize = 64;

/// After a step has removed this much, the tree is published at once, because the next write may be far away.
const REPUBLISH_BYTES: u64 = 1 << 20;

/// The maximum size of the window. With a small window, more resumed watches and reads of old revisions go to the
/// upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowLimits {
    /// Maximum memory for replaced versions and for the changes themselves. The last batch is always kept.
    pub bytes: u64,
    /// Maximum number of revisions with changes.
    pub revisions: u64,
}

/// Tracks the size of the window.
#[derive(Debug)]
pub(super) struct WindowTrimmer {
    limits: WindowLimits,
    /// The batches above the floor, oldest first.
    stretches: VecDeque<RevisionSpan>,
    bytes: u64,
    revisions: u64,
}

#[derive(Debug)]
struct RevisionSpan {
    /// The last revision of the batch.
    last: i64,
    bytes: u64,
    revisions: u64,
}

impl WindowTrimmer {
    pub(super) fn new(limits: WindowLimits) -> WindowTrimmer {
        WindowTrimmer { limits, stretches: VecDeque::new(), bytes: 0, revisions: 0 }
    }

    pub(super) fn limits(&self) -> WindowLimits {
        self.limits
    }

    /// Approximate memory use of the window.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Counts a published batch. Returns the lowest floor that respects the limits.
    pub(super) fn add(&mut self, batch: &Batch) -> i64 {
        let span = self.count(batch, 0);
        self.stretches.push_back(span);
        let mut floor = 0;
        while (self.bytes > self.limits.bytes || self.revisions > self.limits.revisions) && self.stretches.len() > 1 {
            floor = self.forget();
        }
        floor
    }

    /// Removes the changes at or below a new floor from the count.
    pub(super) fn forget_through(&mut self, floor: i64, reader: &Reader) {
        while self.stretches.front().is_some_and(|stretch| stretch.last <= floor) {
            self.forget();
        }
        if let Some(batch) = reader.history(floor + 1, 1).pop().filter(|batch| batch.first() <= floor) {
            self.forget();
            let rest = self.count(&batch, floor + 1);
            self.stretches.push_front(rest);
        }
    }

    /// Adds the changes of a batch from revision `from` on to the totals.
    fn count(&mut self, batch: &Batch, from: i64) -> RevisionSpan {
        let (bytes, revisions) = (batch.since(from).iter().map(cost).sum(), batch.revisions_since(from) as u64);
        (self.bytes, self.revisions) = (self.bytes + bytes, self.revisions + revisions);
        RevisionSpan { last: batch.last(), bytes, revisions }
    }

    fn forget(&mut self) -> i64 {
        let RevisionSpan { last, bytes, revisions } = self.stretches.pop_front().expect("the caller looked");
        (self.bytes, self.revisions) = (self.bytes - bytes, self.revisions - revisions);
        last
    }

    /// Removes some of the versions below the floor. `added` is the number of changes just published.
    pub(super) fn step(&self, keyspace: &mut Keyspace, added: usize, mut journal: Option<&mut Journal>) {
        let mut freed = 0;
        let mut count = |version: &Version| freed += version.memory();
        // Each batch can raise the floor once. Process up to two compactions, so that a backlog shrinks.
        for _ in 0..2 {
            let limit = 2 * added + STEP_CHANGES;
            let (removed, is_finished) = match keyspace.compact_step_showing(limit, &mut count) {
                CompactStep::Finished(floor, removed) => {
                    keyspace.shared.forget_compacted(floor);
                    (removed, true)
                }
                CompactStep::Removed(removed) => (removed, false),
                // The gateway was stopped before it had removed these, and the floor may not rise again for long.
                CompactStep::Idle if !keyspace.leftovers.is_empty() && keyspace.is_published() => {
                    (keyspace.remove_leftovers(limit, &mut count), false)
                }
                CompactStep::Idle | CompactStep::Waiting => break,
            };
            if let Some(journal) = &mut journal {
                journal.removed.extend(removed);
            }
            if !is_finished {
                break;
            }
        }
        if freed >= REPUBLISH_BYTES {
            keyspace.republish();
        }
    }
}

/// Memory for a change that the live records do not include.
fn cost(change: &Change) -> u64 {
    let tombstone = if change.version.is_tombstone() { change.version.record_len() } else { 0 };
    let prev = change.prev.as_ref().map_or(0, |prev| prev.record_len());
    (CHANGE_COST + tombstone + prev) as u64
}
