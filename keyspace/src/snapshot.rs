//! Gets, scans and counts the keys of one state, at any revision that is not compacted.
//!
//! A snapshot records the lowest revision that it has read at, for the check that [`crate::reader`] describes.

use std::{
    cell::{Cell, OnceCell},
    ops::ControlFlow,
    sync::{Arc, OnceLock},
};

use forebay_proto::{Error, KeyRange};

use crate::{
    batch::Batch,
    cold::{ColdValues, ReadError, ValueError},
    reader::RangeSize,
    record::{RecordForm, Version},
    revision::Revision,
    shared::SharedKeyspace,
    tree::{Direction, Tree},
};

/// Maximum number of changes that a count at a past revision undoes. The history is locked while they are collected.
const COUNT_BACK_MAX: usize = 1 << 16;

/// The use of a [`Snapshot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotKind {
    /// Reads a published state.
    PublishedState,
    /// Reads the writer's state, whose last changes are not in the history yet.
    Writing,
    /// Reads a past state of a write txn. The tree may have later changes.
    Retained,
}

/// A state for evaluations: a published one, or the current state of a write txn.
pub struct Snapshot<'s> {
    tree: &'s Tree,
    /// The last change that the snapshot sees.
    position: Revision,
    compacted: i64,
    shared: &'s SharedKeyspace,
    kind: SnapshotKind,
    /// The lowest revision that was read at, for the check after the read.
    lowest: Cell<i64>,
    /// The reason why the evaluation has failed, if the wire errors have no room for it.
    failure: OnceCell<ValueError>,
    /// For a retained state: set once another db file has replaced the one with its values.
    replaced_file: Option<&'s OnceLock<ColdValues>>,
    /// Once this returns false, no more values are loaded.
    is_wanted: &'s dyn Fn() -> bool,
}

impl std::fmt::Debug for Snapshot<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Snapshot").field("position", &self.position).field("kind", &self.kind).finish_non_exhaustive()
    }
}

impl<'s> Snapshot<'s> {
    pub(crate) fn new(
        tree: &'s Tree,
        revision: i64,
        compacted: i64,
        shared: &'s SharedKeyspace,
        kind: SnapshotKind,
    ) -> Snapshot<'s> {
        let (position, lowest) = (Revision::end_of(revision), Cell::new(i64::MAX));
        Snapshot {
            tree,
            position,
            compacted,
            shared,
            kind,
            lowest,
            failure: OnceCell::new(),
            replaced_file: None,
            is_wanted: &|| true,
        }
    }

    /// Makes [`Snapshot::load`] fail once `is_wanted` returns false.
    pub(crate) fn while_wanted(self, is_wanted: &'s dyn Fn() -> bool) -> Snapshot<'s> {
        Snapshot { is_wanted, ..self }
    }

    /// The state of a txn after the change at `position`. The caller makes sure that it reads nothing compacted.
    pub(crate) fn within_txn(
        tree: &'s Tree,
        position: Revision,
        shared: &'s SharedKeyspace,
        replaced_file: &'s OnceLock<ColdValues>,
    ) -> Snapshot<'s> {
        let replaced_file = Some(replaced_file);
        Snapshot { position, replaced_file, ..Snapshot::new(tree, position.main, -1, shared, SnapshotKind::Retained) }
    }

    /// Access to the values of these versions, if some are cold and the response contains values.
    pub(crate) fn cold_values<'v>(
        &self,
        versions: impl IntoIterator<Item = &'v Version>,
        form: RecordForm,
    ) -> Option<ColdValues> {
        let may_be_cold = form == RecordForm::Full && self.shared.cold.is_used();
        let current = (may_be_cold && versions.into_iter().any(Version::is_cold)).then(|| self.shared.cold.values())?;
        // This is read last, because the file may be replaced at any time.
        self.replaced_file.and_then(OnceLock::get).cloned().or(current)
    }

    /// Loads the values of cold versions, for the few requests whose result depends on values. Waits for the disk.
    ///
    /// # Panics
    /// In a write txn, if a value cannot be read. The member must stop then, because other members have applied the
    /// txn.
    pub fn load(&self, versions: &mut [Version]) -> Result<(), Error> {
        let Some(values) = self.cold_values(&*versions, RecordForm::Full) else { return Ok(()) };
        if !(self.is_wanted)() {
            return Err(self.fail(ValueError::Cancelled));
        }
        match (values.load(versions), self.kind) {
            (Ok(()), _) => Ok(()),
            (Err(error), SnapshotKind::Writing) => panic!("a txn needs a value that cannot be read: {error}"),
            (Err(ValueError::Compacted(_)), _) => Err(Error::Compacted),
            (Err(error), _) => Err(self.fail(error)),
        }
    }

    /// Notes why an evaluation fails, and returns the error that stands for it until [`Snapshot::explain`].
    pub(crate) fn fail(&self, reason: ValueError) -> Error {
        self.failure.get_or_init(|| reason);
        Error::Corrupt
    }

    /// Replaces the error of an evaluation by its reason, after [`Snapshot::fail`].
    pub(crate) fn explain<T>(&self, result: Result<T, Error>) -> Result<T, ReadError> {
        result.map_err(|error| self.failure.get().cloned().map_or(error.into(), ReadError::Value))
    }

    /// The current revision of the snapshot.
    pub fn revision(&self) -> i64 {
        self.position.main
    }

    /// The revision of the last compaction; -1 before the first one.
    pub fn compacted_revision(&self) -> i64 {
        self.compacted
    }

    /// The revision to read at for the `revision` of a request. Zero and negative values mean the current revision.
    pub fn at(&self, requested: i64) -> Result<i64, Error> {
        match requested {
            // A compaction may have passed this revision already. The reader notices this after the read.
            ..=0 => Ok(self.revision()),
            _ if requested > self.revision() => Err(Error::FutureRev),
            _ if requested < self.compacted => Err(Error::Compacted),
            _ => Ok(requested),
        }
    }

    /// The version of a key that was live at revision `at`.
    pub fn get(&self, key: &[u8], at: i64) -> Option<Version> {
        self.tree.get(key, self.begin_read(at))
    }

    /// Calls `visit` for each key that was live at revision `at`, ascending, until `visit` breaks. A lock is held
    /// during the calls, so `visit` should only clone the version and return.
    pub fn scan(&self, range: &KeyRange, at: i64, visit: &mut dyn FnMut(&Version) -> ControlFlow<()>) {
        self.tree.scan(range, self.begin_read(at), Direction::Ascending, visit);
    }

    /// Does the same as [`Snapshot::scan`] in descending order.
    pub fn scan_back(&self, range: &KeyRange, at: i64, visit: &mut dyn FnMut(&Version) -> ControlFlow<()>) {
        self.tree.scan(range, self.begin_read(at), Direction::Descending, visit);
    }

    /// The number of keys that are in these ranges now. A key counts once for each range that has it.
    pub fn count_now(&self, ranges: &[KeyRange]) -> u64 {
        ranges.iter().map(|range| self.count(range, self.revision()) as u64).sum()
    }

    /// The number of keys in a range at revision `at`. This takes O(log n) at the current revision.
    ///
    /// At a past revision, it either undoes the later changes in the current count, or reads the leaves in which
    /// keys were created or deleted since. It chooses the way that touches less.
    pub fn count(&self, range: &KeyRange, at: i64) -> usize {
        let position = self.begin_read(at);
        if at < self.revision() && self.kind == SnapshotKind::PublishedState {
            let (mut changes, limit) = (0, self.tree.count_cost(range, position).min(COUNT_BACK_MAX));
            let since = self.shared.batches(at + 1, |batch| {
                changes += batch.changes.len();
                changes <= limit && batch.first() <= self.revision()
            });
            if changes <= limit {
                return self.count_back(range, at, &since);
            }
        }
        self.tree.count(range, position)
    }

    /// Measures a range before it is read at the `revision` of a request.
    pub(crate) fn range_size(&self, range: &KeyRange, revision: i64) -> RangeSize {
        let at = if revision > 0 { Revision::end_of(revision).min(self.position) } else { self.position };
        let is_past = at < self.position || self.kind == SnapshotKind::Retained;
        RangeSize {
            keys: self.tree.count(range, Revision::end_of(i64::MAX)) as u64,
            changed: if is_past { self.tree.count_cost(range, at) as u64 } else { 0 },
        }
    }

    /// The count at revision `at`: the current count without the creations and deletions after `at`.
    fn count_back(&self, range: &KeyRange, at: i64, since: &[Arc<Batch>]) -> usize {
        let now = self.tree.count(range, self.position);
        let changes = since.iter().flat_map(|batch| batch.since(at + 1));
        let visible = changes.take_while(|change| change.version.mod_revision() <= self.revision());
        let (mut deleted, mut created) = (0, 0);
        for change in visible.filter(|change| range.contains(change.version.key())) {
            // A tombstone has the version 0. Only live keys are deleted.
            deleted += usize::from(change.version.version() == 0);
            created += usize::from(change.version.version() == 1);
        }
        now + deleted - created
    }

    /// Records a read at a revision, and returns the last change that it sees.
    fn begin_read(&self, at: i64) -> Revision {
        self.lowest.set(self.lowest.get().min(at));
        Revision::end_of(at).min(self.position)
    }

    pub(crate) fn has_read_below(&self, compacted: i64) -> bool {
        self.lowest.get() < compacted
    }
}
