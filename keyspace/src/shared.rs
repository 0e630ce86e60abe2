//! The state that the writer shares with its readers: the published tree, the history, and the results of compactions.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use crate::{
    batch::{Batch, Change},
    cold::ColdTier,
    record::Version,
    revision::Revision,
    tree::Tree,
};

/// A published state.
#[derive(Clone, Debug)]
pub(crate) struct PublishedState {
    pub(crate) tree: Tree,
    pub(crate) revision: i64,
    pub(crate) placeholders: Arc<[Revision]>,
}

/// A hash of the keyspace up to a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RevisionHash {
    /// The CRC-32C checksum.
    pub hash: u32,
    /// The last compaction before the hash; -1 if there was none.
    pub compact_revision: i64,
    /// The last revision that the hash covers.
    pub revision: i64,
    /// Another checksum that a correct member may report. If the revision deletes the last key, the checksum depends on
    /// whether the member has compacted at that revision, as in etcd.
    pub alternative: Option<u32>,
}

impl RevisionHash {
    /// Returns true if a member that reports `hash` for the same revision and compaction has the same data.
    pub fn matches(&self, hash: u32) -> bool {
        self.hash == hash || self.alternative == Some(hash)
    }
}

/// The state that the writer shares with its readers.
#[derive(Debug)]
pub(crate) struct SharedKeyspace {
    pub(crate) published: ArcSwap<PublishedState>,
    compacted: AtomicI64,
    /// All changes above the last compaction and some at or below it, in ascending order.
    history: Mutex<VecDeque<Arc<Batch>>>,
    /// Hashes computed by compactions, ascending by revision. There are at most [`crate::hash::KEPT_MAX`].
    pub(crate) hashes: Mutex<Vec<RevisionHash>>,
    pub(crate) cold: ColdTier,
}

impl SharedKeyspace {
    pub(crate) fn new(published: PublishedState, compacted: i64, history: VecDeque<Arc<Batch>>) -> SharedKeyspace {
        SharedKeyspace {
            published: ArcSwap::from_pointee(published),
            compacted: AtomicI64::new(compacted),
            history: Mutex::new(history),
            hashes: Mutex::new(Vec::new()),
            cold: ColdTier::default(),
        }
    }

    pub(crate) fn published(&self) -> Arc<PublishedState> {
        self.published.load_full()
    }

    pub(crate) fn revision(&self) -> i64 {
        self.published.load().revision
    }

    pub(crate) fn compacted(&self) -> i64 {
        self.compacted.load(Ordering::SeqCst)
    }

    pub(crate) fn set_compacted(&self, compacted: i64) {
        self.compacted.store(compacted, Ordering::SeqCst);
    }

    pub(crate) fn publish(&self, batch: Arc<Batch>, published: PublishedState) {
        // Both are changed under the lock. So the history always has all changes of a view, and none of the next view.
        let mut history = self.history.lock();
        history.push_back(batch);
        self.published.store(Arc::new(published));
    }

    /// Publishes a state that differs from the previous one only by its revision.
    pub(crate) fn advance(&self, published: PublishedState) {
        self.published.store(Arc::new(published));
    }

    /// Replaces the content with that of `other`.
    pub(crate) fn take_over(&self, other: &SharedKeyspace) {
        self.cold.take_over(&other.cold);
        let restored = std::mem::take(&mut *other.history.lock());
        let mut history = self.history.lock();
        *history = restored;
        // The compaction comes first, because the new state lacks what lies before it.
        self.set_compacted(self.compacted().max(other.compacted()));
        self.published.store(other.published.load_full());
        self.cold.release();
        self.hashes.lock().clear();
        self.set_compacted(other.compacted());
    }

    /// Removes the batches that are completely below a revision.
    pub(crate) fn forget_below(&self, revision: i64) {
        let mut history = self.history.lock();
        let keep = history.partition_point(|batch| batch.last() < revision);
        let forgotten: Vec<_> = history.drain(..keep).collect();
        if history.len() < history.capacity() / 8 {
            history.shrink_to_fit();
        }
        // Free the versions after unlocking, because it takes time and readers would have to wait.
        drop(history);
        drop(forgotten);
    }

    /// Removes the last versions of a finished compaction from the history. The compaction leaves the whole batch that
    /// contains its revision, with all values that this batch has replaced or deleted.
    pub(crate) fn forget_compacted(&self, revision: i64) {
        let kept = |change: &Change| {
            let prev = change.prev.clone().filter(|_| change.version.mod_revision() > revision);
            Change { version: change.version.clone(), prev }
        };
        let copy = |batch: &Batch| {
            let changes = batch.since(revision);
            // A put that its own txn has replaced is gone from the db file too, so a watcher could not load its value.
            let of_txn = changes.iter().take_while(|change| change.version.mod_revision() == revision);
            let replaced = of_txn.filter_map(|change| change.prev.as_ref()).map(Version::revision);
            let replaced: BTreeSet<Revision> = replaced.filter(|at| at.main == revision).collect();
            changes.iter().filter(|change| !replaced.contains(&change.version.revision())).map(kept).collect()
        };
        if let Some(batch) = self.batches(revision, |batch| batch.first() <= revision).pop() {
            self.rewrite_batch(batch, copy);
        }
    }

    /// Replaces a batch of the history by a copy that ends at the same revision. The copy is made without the lock. If
    /// another thread has replaced the batch meanwhile, its result is copied again.
    pub(crate) fn rewrite_batch(&self, mut old: Arc<Batch>, copy: impl Fn(&Batch) -> Vec<Change>) {
        loop {
            let new = Arc::new(Batch::new(copy(&old)));
            let mut history = self.history.lock();
            let index = history.partition_point(|batch| batch.last() < old.last());
            let Some(current) = history.get_mut(index).filter(|batch| batch.last() == old.last()) else { return };
            if Arc::ptr_eq(current, &old) {
                *current = new;
                return;
            }
            old = current.clone();
        }
    }

    /// The batches starting with the one that contains `from`, while `take` returns true.
    pub(crate) fn batches(&self, from: i64, take: impl FnMut(&&Arc<Batch>) -> bool) -> Vec<Arc<Batch>> {
        let history = self.history.lock();
        let first = history.partition_point(|batch| batch.last() < from);
        history.range(first..).take_while(take).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_state_is_never_seen_without_its_compaction() {
        let at = |revision, compacted| {
            let published = PublishedState { tree: Tree::new(), revision, placeholders: Arc::default() };
            SharedKeyspace::new(published, compacted, VecDeque::new())
        };
        let (shared, restored) = (at(2, -1), at(9, 8));
        let compacted = std::thread::scope(|scope| {
            // This lock stops the restore just after it has published the state.
            let _hashes = shared.hashes.lock();
            scope.spawn(|| shared.take_over(&restored));
            while shared.revision() < 9 {
                std::thread::yield_now();
            }
            shared.compacted()
        });
        assert_eq!(compacted, 8);
    }
}
