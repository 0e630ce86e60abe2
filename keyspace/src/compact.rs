//! Compaction: removes versions that can no longer be read, in small steps.
//!
//! A compaction at revision R keeps the newest version of each key at or below R, unless that version is a tombstone
//! older than R. (A tombstone exactly at R stays until the next compaction. etcd keeps it since 3.5.16, so that a watch
//! from R sees the deletion.) If the last compaction was at C, the changes from C to R name everything that has to be
//! removed:
//!
//! ```text
//! revision     C              R
//!              d   p1  p2  d2 d3
//!              |   |   |   |  '-- a tombstone at R: stays
//!              |   |   |   '----- deletes p2: p2 goes, and the tombstone
//!              |   |   '--------- replaces p1: p1 goes
//!              |   '------------- replaces what was kept at C: that goes
//!              '----------------- a tombstone at C: goes now
//! ```
//!
//! So the cost of a compaction depends on the number of removed versions, not on the number of keys. Each removed
//! version is the oldest one of its key.

use std::sync::Arc;

use forebay_proto::Error;

use crate::{batch::Change, hash::HashJob, record::Version, revision::Revision, store::Keyspace, tree::Tree};

/// An accepted compaction whose removals are not finished.
#[derive(Debug)]
pub(crate) struct Compaction {
    /// The revision of the previous compaction.
    from: i64,
    revision: i64,
    /// The next change of the history to process.
    cursor: Revision,
    /// Shared with those who need the old versions: the [`HashJob`], and the ranges of earlier txns. Nothing is removed
    /// while they have their references.
    guard: Arc<()>,
}

/// The outcome of one compaction step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompactStep {
    /// There is no compaction to work on.
    Idle,
    /// The step cannot run yet, because the compaction is not published, or its [`HashJob`] or the ranges of an earlier
    /// txn have not run. Call again afterwards.
    Waiting,
    /// These entries of bucket `key` were removed, in ascending order. The flag marks tombstones. Call again.
    Removed(Vec<(Revision, bool)>),
    /// These entries were removed, and the compaction at this revision is finished.
    Finished(i64, Vec<(Revision, bool)>),
}

impl Keyspace {
    /// Accepts a compaction. After the next publish, reads at older revisions fail as compacted.
    /// [`Keyspace::compact_step`] removes the old versions.
    ///
    /// The returned job computes the hash of the compacted revisions. It may run on any thread, and the removal waits
    /// for it. Drop the job if no hash is needed. While an earlier compaction is unfinished, no job is returned, as in
    /// etcd.
    pub fn compact(&mut self, revision: i64) -> Result<Option<HashJob>, Error> {
        if revision <= self.compacted {
            return Err(Error::Compacted);
        }
        if revision > self.revision {
            return Err(Error::FutureRev);
        }
        let is_first = self.compactions.is_empty();
        let from = std::mem::replace(&mut self.compacted, revision);
        let (cursor, guard) = (Revision { main: from, sub: 0 }, std::mem::take(&mut self.next_compaction_guard));
        self.compactions.push_back(Compaction { from, revision, cursor, guard: guard.clone() });
        Ok(is_first.then(|| HashJob::new(self.published(), from, revision, self.shared.clone(), guard)))
    }

    /// Continues the pending compactions. A step processes `limit` changes of the history, at least one. It removes at
    /// most two versions for each change. The caller must remove the same versions from its db file.
    pub fn compact_step(&mut self, limit: usize) -> CompactStep {
        self.compact_step_showing(limit, &mut |_| {})
    }

    /// Does the same as [`Keyspace::compact_step`], and calls `show` for each removed version of a key.
    pub fn compact_step_showing(&mut self, limit: usize, show: &mut dyn FnMut(&Version)) -> CompactStep {
        let limit = limit.max(1);
        let is_published = self.is_published();
        let Some(compaction) = self.compactions.front_mut() else { return CompactStep::Idle };
        if !is_published || Arc::strong_count(&compaction.guard) > 1 {
            return CompactStep::Waiting;
        }
        if !self.leftovers.is_empty() {
            return CompactStep::Removed(self.remove_leftovers(limit, show));
        }
        let Compaction { from, revision, cursor, .. } = *compaction;
        // Collect one change more than the limit, to find out if another step is needed.
        let mut collected = 0;
        let batches = self.shared.batches(cursor.main, |batch| {
            let goes_on = collected <= limit && batch.first() <= revision;
            collected += batch.since_change(cursor).len();
            goes_on
        });
        let changes = batches.iter().flat_map(|batch| batch.since_change(cursor));
        let mut changes = changes.take_while(|change| change.version.mod_revision() <= revision);
        let mut removed = Vec::new();
        for change in changes.by_ref().take(limit) {
            for version in garbage(change, from, revision) {
                show(version);
                removed.push(remove(&mut self.tree, version));
            }
        }
        if let Some(next) = changes.next() {
            compaction.cursor = next.version.revision();
            // Free the history in small steps. Freeing a million versions at once would block the writer for too long.
            self.shared.forget_below(compaction.cursor.main);
            removed.sort_unstable();
            return CompactStep::Removed(removed);
        }
        self.compactions.pop_front();
        let outdated = self.placeholders.partition_point(|placeholder| placeholder.main <= revision).saturating_sub(1);
        removed.extend(self.placeholders[..outdated].iter().map(|placeholder| (*placeholder, false)));
        self.placeholders = self.placeholders[outdated..].into();
        self.shared.forget_below(revision);
        removed.sort_unstable();
        CompactStep::Finished(revision, removed)
    }

    /// Removes up to `limit` of the versions that a restored file had below its compacted revision.
    pub(crate) fn remove_leftovers(&mut self, limit: usize, show: &mut dyn FnMut(&Version)) -> Vec<(Revision, bool)> {
        let leftovers = self.leftovers.drain(..limit.min(self.leftovers.len())).inspect(|version| show(version));
        let mut removed: Vec<_> = leftovers.map(|version| remove(&mut self.tree, &version)).collect();
        removed.sort_unstable();
        if self.leftovers.is_empty() {
            self.leftovers.shrink_to_fit();
        }
        removed
    }

    /// The compactions that are not finished, oldest first.
    pub fn compacting(&self) -> impl Iterator<Item = i64> {
        self.compactions.iter().map(|compaction| compaction.revision)
    }
}

fn remove(tree: &mut Tree, version: &Version) -> (Revision, bool) {
    let taken = tree.take(version.key(), version.revision());
    assert!(taken, "a version that is removed belongs to its key: {version:?}");
    (version.revision(), version.is_tombstone())
}

/// The versions that one change allows a compaction at `revision` to remove, if the previous one was at `from`.
fn garbage(change: &Change, from: i64, revision: i64) -> impl Iterator<Item = &Version> {
    let at = change.version.revision();
    // The previous compaction has removed what the changes at or below `from` replaced.
    let replaced = change.prev.as_ref().filter(|_| at.main > from);
    let tombstone = (change.version.is_tombstone() && at.main < revision).then_some(&change.version);
    replaced.into_iter().chain(tombstone)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn each_compaction_step_frees_its_part_of_the_history() {
        let mut keyspace = Keyspace::new();
        for _ in 0..100 {
            keyspace.write().put(b"key", b"value", 0);
            keyspace.publish();
        }
        drop(keyspace.compact(101).unwrap());
        keyspace.publish();
        for left in [90, 80, 70] {
            assert_matches!(keyspace.compact_step(10), CompactStep::Removed(_));
            assert_eq!(keyspace.reader().history(0, usize::MAX).len(), left);
        }
    }

    #[test]
    fn a_compaction_of_an_empty_store_shadows_the_current_hash_as_in_etcd() {
        let mut keyspace = Keyspace::new();
        keyspace.compact(0).unwrap().expect("no other compaction is running").run(&|| true).unwrap();
        keyspace.write().put(b"key", b"value", 0);
        keyspace.publish();
        let reader = keyspace.reader();
        assert_eq!(reader.hash(0).unwrap().0.revision, 0);
        assert_eq!(reader.fresh_hash(0, &|| true).unwrap().0.revision, reader.revision());
    }
}
