//! Reads published states while the writer continues.
//!
//! A reader takes the newest view, which is one pointer, and reads it while the writer continues. Only compaction can
//! disturb the reader, because it removes versions from leaves that the view shares. It raises the compacted revision
//! before it removes anything. So the reader checks the compacted revision after the read. If none of the revisions
//! that it has read at is compacted, the result is correct. Otherwise the reader repeats the read on a fresh view, or
//! reports its revision as compacted.

use std::sync::Arc;

use forebay_proto::{Error, KeyRange};

use crate::{
    batch::Batch,
    cold::ReadError,
    record::Version,
    revision::Revision,
    shared::{PublishedState, SharedKeyspace},
    snapshot::{Snapshot, SnapshotKind},
    tree::Leaf,
};

/// The cost of reading one key, as a number of changes in the history that could be read instead.
pub(crate) const KEY_IN_CHANGES: usize = 8;

/// Number of leaves that one step of [`Reader::for_each_leaf`] visits. Each step uses a fresh view, so that old nodes
/// are freed soon.
const LEAVES_PER_STEP: usize = 64;

/// A handle for reading a keyspace. Clones read the same keyspace.
#[derive(Clone, Debug)]
pub struct Reader {
    pub(crate) shared: Arc<SharedKeyspace>,
}

/// The numbers that decide how long a read of a range takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeSize {
    /// The keys that the range has now.
    pub keys: u64,
    /// The most keys that a read at a past revision looks at in addition, because keys were created or deleted since.
    pub changed: u64,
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
        self.evaluate_while(&|| true, evaluation)
    }

    fn evaluate_while<T>(
        &self,
        is_wanted: &dyn Fn() -> bool,
        evaluation: impl Fn(&Snapshot<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        loop {
            let published = self.shared.published.load();
            let snapshot = snapshot(&published, &self.shared).while_wanted(is_wanted);
            let result = evaluation(&snapshot);
            if !snapshot.has_read_below(self.shared.compacted()) {
                return result;
            }
        }
    }

    /// Like [`Reader::evaluate`], for an evaluation that may load values. If that fails, the error says why. It
    /// gives up once `is_wanted` returns false, because a compare of a range may read the whole db file.
    pub fn evaluate_loading<T>(
        &self,
        is_wanted: &dyn Fn() -> bool,
        evaluation: impl Fn(&Snapshot<'_>) -> Result<T, Error>,
    ) -> Result<T, ReadError> {
        self.evaluate_while(is_wanted, |snapshot| Ok(snapshot.explain(evaluation(snapshot))))?
    }

    /// Measures a range before it is read at this revision. Zero and negative values mean the current revision.
    pub fn range_size(&self, range: &KeyRange, revision: i64) -> RangeSize {
        snapshot(&self.shared.published.load(), &self.shared).range_size(range, revision)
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
    /// [`Reader::history`] is faster, because little has changed since `from`, or the range has more than `keys_max`
    /// keys or changes.
    pub fn history_of(&self, range: &KeyRange, from: i64, keys_max: usize) -> Option<Vec<Arc<Batch>>> {
        let published = self.shared.published.load();
        let count = published.tree.count(range, Revision::end_of(published.revision));
        let revisions = usize::try_from(published.revision.saturating_sub(from)).ok()?;
        let cost = count.saturating_mul(KEY_IN_CHANGES);
        if count > keys_max || revisions < cost && !self.has_changes_since(from, cost) {
            return None;
        }
        let mut changes = published.tree.changes(range, from, published.revision, keys_max)?;
        if from <= self.shared.compacted() {
            // A compaction may have removed versions from the tree that the history still has.
            return None;
        }
        changes.sort_unstable_by_key(|change| change.version.revision());
        Some((!changes.is_empty()).then(|| Arc::new(Batch::new(changes))).into_iter().collect())
    }

    /// Returns true if the history has at least `count` changes from revision `from` on.
    fn has_changes_since(&self, from: i64, count: usize) -> bool {
        let mut changes = 0;
        self.shared.batches(from, |batch| {
            changes += batch.since(from).len();
            changes < count
        });
        changes >= count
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
        let found = self.shared.published.load().tree.get(version.key(), version.revision());
        found.filter(|found| found.revision() == version.revision())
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
