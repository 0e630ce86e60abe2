//! Reads published states while the writer continues.
//!
//! A reader takes the newest view, which is one pointer, and reads it while the writer continues. Only compaction can
//! disturb the reader, because it removes versions from leaves that the view shares. It raises the compacted revision
//! before it removes anything. So the reader checks the compacted revision after the read. If none of the revisions
//! that it has read at is compacted, the result is correct. Otherwise the reader repeats the read on a fresh view, or
//! reports its revision as compacted.

use std::{
    cell::{Cell, OnceCell},
    collections::VecDeque,
    ops::ControlFlow,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
};

use arc_swap::ArcSwap;
use forebay_proto::{Error, KeyRange};
use parking_lot::Mutex;

use crate::{
    cold::{ColdTier, ColdValues, ReadError, ValueError},
    hash::RevisionHash,
    record::{Batch, RecordForm, Revision, Version},
    tree::{Direction, Leaf, Tree},
};

/// Maximum number of changes that a count at a past revision undoes. The history is locked while they are collected.
const COUNT_BACK_MAX: usize = 1 << 16;

/// Up to this number of keys and changes, [`Reader::history_of`] reads the keys instead of the whole history.
const NARROW_MAX: usize = 256;

/// The cost of reading one key, as a number of history revisions that could be read instead.
const KEY_IN_REVISIONS: usize = 8;

/// Number of leaves that one step of [`Reader::for_each_leaf`] visits. Each step uses a fresh view, so that old nodes
/// are freed soon.
const LEAVES_PER_STEP: usize = 64;

/// A published state.
#[derive(Clone, Debug)]
pub(crate) struct PublishedState {
    pub(crate) tree: Tree,
    pub(crate) revision: i64,
    pub(crate) placeholders: Arc<[Revision]>,
}

/// The state that the writer shares with its readers.
#[derive(Debug)]
pub(crate) struct SharedKeyspace {
    published: ArcSwap<PublishedState>,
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

    /// The batches starting with the one that contains `from`, while `take` returns true.
    pub(crate) fn batches(&self, from: i64, take: impl FnMut(&&Arc<Batch>) -> bool) -> Vec<Arc<Batch>> {
        let history = self.history.lock();
        let first = history.partition_point(|batch| batch.last() < from);
        history.range(first..).take_while(take).cloned().collect()
    }
}

/// A handle for reading a keyspace. Clones read the same keyspace.
#[derive(Clone, Debug)]
pub struct Reader {
    pub(crate) shared: Arc<SharedKeyspace>,
}

impl Reader {
    pub(crate) fn new(shared: Arc<SharedKeyspace>) -> Reader {
        Reader { shared }
    }

    /// The published revision.
    pub fn revision(&self) -> i64 {
        self.shared.revision()
    }

    /// The revision of the last compaction; -1 before the first one.
    pub fn compacted_revision(&self) -> i64 {
        self.shared.compacted()
    }

    /// A view of the published state, for more than one read. Drop it soon, because it keeps old versions in memory.
    pub fn view(&self) -> View {
        View { published: self.shared.published(), shared: self.shared.clone() }
    }

    /// Runs an evaluation on the published state. If a compaction removes its revision meanwhile, the evaluation runs
    /// again on a newer state.
    ///
    /// Each repetition needs another compaction, so the loop ends.
    pub fn evaluate<T>(&self, evaluation: impl Fn(&Snapshot<'_>) -> Result<T, Error>) -> Result<T, Error> {
        loop {
            let published = self.shared.published.load();
            let snapshot = snapshot(&published, &self.shared);
            let result = evaluation(&snapshot);
            if !snapshot.has_read_below(self.shared.compacted()) {
                return result;
            }
        }
    }

    /// Like [`Reader::evaluate`], for an evaluation that may load values. If that fails, the error says why.
    pub fn evaluate_loading<T>(&self, evaluation: impl Fn(&Snapshot<'_>) -> Result<T, Error>) -> Result<T, ReadError> {
        self.evaluate(|snapshot| Ok(snapshot.explain(evaluation(snapshot))))?
    }

    /// Returns true if some values may be only in the db file.
    pub fn has_cold_values(&self) -> bool {
        self.shared.cold.is_used()
    }

    /// The batches from revision `from` on, in ascending order, until they contain `max_revisions`. The first batch may
    /// begin before `from`. If `from` is at or below [`Reader::compacted_revision`] after the call, changes may be
    /// missing.
    pub fn history(&self, from: i64, max_revisions: usize) -> Vec<Arc<Batch>> {
        let mut spanned = 0;
        self.shared.batches(from, |batch| {
            let goes_on = spanned < max_revisions;
            spanned += batch.revisions_since(from);
            goes_on
        })
    }

    /// The changes to the keys of a range from revision `from` to the current one, in one batch. Returns `None` if
    /// [`Reader::history`] is faster, because the range has many keys or `from` is recent.
    pub fn history_of(&self, range: &KeyRange, from: i64) -> Option<Vec<Arc<Batch>>> {
        let published = self.shared.published.load();
        let count = published.tree.count(range, published.revision);
        let revisions = usize::try_from(published.revision.saturating_sub(from)).ok()?;
        if count > NARROW_MAX || revisions < count.saturating_mul(KEY_IN_REVISIONS) {
            return None;
        }
        let mut changes = published.tree.changes(range, from, published.revision, NARROW_MAX)?;
        if from <= self.shared.compacted() {
            // Versions may be missing here that the history still has.
            return None;
        }
        changes.sort_unstable_by_key(|change| change.version.revision());
        Some((!changes.is_empty()).then(|| Arc::new(Batch::new(changes))).into_iter().collect())
    }

    /// Keeps loaded values in memory because a client has read them, if [`Reader::allow_keeping`] has left room.
    pub fn keep(&self, loaded: &[Version]) {
        if self.shared.cold.reserve(loaded.iter().map(Version::memory).sum()) {
            let published = self.shared.published.load();
            loaded.iter().for_each(|version| published.tree.replace(version.clone()));
        }
    }

    /// Limits the bytes that [`Reader::keep`] keeps from now on, so that readers cannot fill memory faster than values
    /// are evicted. Returns the bytes that were kept since the last call.
    pub fn allow_keeping(&self, bytes: u64) -> u64 {
        self.shared.cold.allow_keeping(bytes)
    }

    /// Limits the bytes of values that one response or one revision of a watch may load at once.
    pub fn limit_loads(&self, bytes: usize) {
        self.shared.cold.load_max.set(bytes);
    }

    /// Announces that versions up to this revision may be cold.
    pub(crate) fn allow_cold(&self, upto: i64) {
        self.shared.cold.extend_to(upto);
    }

    /// Visits all leaves of the tree. Keys whose leaves the writer merges meanwhile may be visited twice.
    pub(crate) fn for_each_leaf(&self, visit: &mut dyn FnMut(&Leaf)) {
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            next = self.shared.published().tree.visit_leaves(&from, LEAVES_PER_STEP, visit);
        }
    }

    /// The tree's copy of a version, if the tree still has one.
    pub(crate) fn copy_in_tree(&self, version: &Version) -> Option<Version> {
        let found = self.shared.published.load().tree.get(version.key(), version.mod_revision());
        found.filter(|found| found.revision() == version.revision())
    }

    /// Replaces a batch of the history by one with the same changes.
    pub(crate) fn replace_history(&self, old: &Arc<Batch>, new: Arc<Batch>) {
        let mut history = self.shared.history.lock();
        let index = history.partition_point(|batch| batch.last() < old.last());
        if history.get(index).is_some_and(|batch| Arc::ptr_eq(batch, old)) {
            history[index] = new;
        }
    }
}

/// A published state.
#[derive(Clone, Debug)]
pub struct View {
    published: Arc<PublishedState>,
    shared: Arc<SharedKeyspace>,
}

impl View {
    /// The revision of the view.
    pub fn revision(&self) -> i64 {
        self.published.revision
    }

    /// Runs an evaluation on this state. Fails as compacted if a compaction has removed a revision that was read, even
    /// if this happened during the evaluation.
    pub fn evaluate<T>(&self, evaluation: impl FnOnce(&Snapshot<'_>) -> Result<T, Error>) -> Result<T, Error> {
        let snapshot = snapshot(&self.published, &self.shared);
        let result = evaluation(&snapshot);
        if snapshot.has_read_below(self.shared.compacted()) { Err(Error::Compacted) } else { result }
    }
}

fn snapshot<'s>(published: &'s PublishedState, shared: &'s SharedKeyspace) -> Snapshot<'s> {
    Snapshot::new(&published.tree, published.revision, shared.compacted(), shared, SnapshotKind::PublishedState)
}

/// The use of a [`Snapshot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotKind {
    /// Reads a published state.
    PublishedState,
    /// Reads the writer's state, whose last changes are not in the history yet.
    Writing,
}

/// A state for evaluations: a published one, or the current state of a write txn.
#[derive(Debug)]
pub struct Snapshot<'s> {
    tree: &'s Tree,
    revision: i64,
    compacted: i64,
    shared: &'s SharedKeyspace,
    kind: SnapshotKind,
    /// The lowest revision that was read at, for the check after the read.
    lowest: Cell<i64>,
    /// The reason why [`Snapshot::load`] has failed. The wire errors of an evaluation have no room for it.
    load_error: OnceCell<ValueError>,
}

impl<'s> Snapshot<'s> {
    pub(crate) fn new(
        tree: &'s Tree,
        revision: i64,
        compacted: i64,
        shared: &'s SharedKeyspace,
        kind: SnapshotKind,
    ) -> Snapshot<'s> {
        Snapshot { tree, revision, compacted, shared, kind, lowest: Cell::new(i64::MAX), load_error: OnceCell::new() }
    }

    /// Access to the values of these versions, if some are cold and the response contains values.
    pub(crate) fn cold_values<'v>(
        &self,
        versions: impl IntoIterator<Item = &'v Version>,
        form: RecordForm,
    ) -> Option<ColdValues> {
        let may_be_cold = form == RecordForm::Full && self.shared.cold.is_used();
        (may_be_cold && versions.into_iter().any(Version::is_cold)).then(|| self.shared.cold.values()).flatten()
    }

    /// Loads the values of cold versions, for the few requests whose result depends on values. Waits for the disk.
    ///
    /// # Panics
    /// In a write txn, if a value cannot be read. The member must stop then, because other members have applied the txn.
    pub fn load(&self, versions: &mut [Version]) -> Result<(), Error> {
        let Some(values) = self.cold_values(&*versions, RecordForm::Full) else { return Ok(()) };
        match (values.load(versions), self.kind) {
            (Ok(()), _) => Ok(()),
            (Err(error), SnapshotKind::Writing) => panic!("a txn needs a value that cannot be read: {error}"),
            (Err(ValueError::Compacted(_)), SnapshotKind::PublishedState) => Err(Error::Compacted),
            (Err(error), SnapshotKind::PublishedState) => {
                self.load_error.get_or_init(|| error);
                Err(Error::Corrupt)
            }
        }
    }

    /// Replaces the error of an evaluation by its reason, if [`Snapshot::load`] has failed.
    pub(crate) fn explain<T>(&self, result: Result<T, Error>) -> Result<T, ReadError> {
        result.map_err(|error| self.load_error.get().cloned().map_or(error.into(), ReadError::Value))
    }

    /// The current revision of the snapshot.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The revision of the last compaction; -1 before the first one.
    pub fn compacted_revision(&self) -> i64 {
        self.compacted
    }

    /// The revision to read at for the `revision` of a request. Zero and negative values mean the current revision.
    pub fn at(&self, requested: i64) -> Result<i64, Error> {
        match requested {
            // A compaction may have passed this revision already. The reader notices this after the read.
            ..=0 => Ok(self.revision),
            _ if requested > self.revision => Err(Error::FutureRev),
            _ if requested < self.compacted => Err(Error::Compacted),
            _ => Ok(requested),
        }
    }

    /// The version of a key that was live at revision `at`.
    pub fn get(&self, key: &[u8], at: i64) -> Option<Version> {
        self.record_read_at(at);
        self.tree.get(key, at)
    }

    /// Calls `visit` for each key that was live at revision `at`, ascending, until `visit` breaks. A lock is held
    /// during the calls, so `visit` should only clone the version and return.
    pub fn scan(&self, range: &KeyRange, at: i64, visit: &mut dyn FnMut(&Version) -> ControlFlow<()>) {
        self.record_read_at(at);
        self.tree.scan(range, at, Direction::Ascending, visit);
    }

    /// Does the same as [`Snapshot::scan`] in descending order.
    pub fn scan_back(&self, range: &KeyRange, at: i64, visit: &mut dyn FnMut(&Version) -> ControlFlow<()>) {
        self.record_read_at(at);
        self.tree.scan(range, at, Direction::Descending, visit);
    }

    /// The number of keys in a range at revision `at`. This takes O(log n) at the current revision.
    ///
    /// At a past revision, it either undoes the later changes in the current count, or scans the range. It chooses the
    /// way that touches less.
    pub fn count(&self, range: &KeyRange, at: i64) -> usize {
        self.record_read_at(at);
        let now = self.tree.count(range, self.revision);
        if at == self.revision {
            return now;
        }
        if self.kind == SnapshotKind::PublishedState {
            let (mut changes, limit) = (0, now.min(COUNT_BACK_MAX));
            let since = self.shared.batches(at + 1, |batch| {
                changes += batch.changes.len();
                changes <= limit && batch.first() <= self.revision
            });
            if changes <= limit {
                return self.count_back(now, range, at, &since);
            }
        }
        let mut count = 0;
        self.tree.scan(range, at, Direction::Ascending, &mut |_| {
            count += 1;
            ControlFlow::Continue(())
        });
        count
    }

    /// The count at revision `at`: the current count without the creations and deletions after `at`.
    fn count_back(&self, now: usize, range: &KeyRange, at: i64, since: &[Arc<Batch>]) -> usize {
        let changes = since.iter().flat_map(|batch| batch.since(at + 1));
        let visible = changes.take_while(|change| change.version.mod_revision() <= self.revision);
        visible.filter(|change| range.contains(change.version.key())).fold(now, |count, change| {
            match change.version.version() {
                // A tombstone. Only live keys are deleted, so one key more existed before.
                0 => count + 1,
                // The creation of a key.
                1 => count - 1,
                _ => count,
            }
        })
    }

    fn record_read_at(&self, at: i64) {
        self.lowest.set(self.lowest.get().min(at));
    }

    fn has_read_below(&self, compacted: i64) -> bool {
        self.lowest.get() < compacted
    }
}
