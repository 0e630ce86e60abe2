//! The state that the readers and watchers of a mirror share.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering},
};

use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{RangeRequest, range_request::SortTarget},
};

use super::Ranges;
use crate::{
    batch::{Batch, Change},
    cold::ColdValues,
    eval::{self, RangeResult, ResultChunks},
    reader::{Reader, View},
    record::Version,
    snapshot::Snapshot,
    watch::History,
};

/// The compacted revision while no compaction is known.
const NEVER: i64 = -1;

/// The revision of an empty store. No change has led to it.
const EMPTY: i64 = 1;

/// The keyspace and the upstream's compacted revision. The keyspace's own compacted revision is the floor.
#[derive(Debug)]
pub(super) struct Window {
    reader: Reader,
    ranges: Ranges,
    compacted: AtomicI64,
}

impl Window {
    pub(super) fn new(reader: Reader, ranges: Ranges) -> Window {
        Window { reader, ranges, compacted: AtomicI64::new(NEVER) }
    }

    pub(super) fn ranges(&self) -> &Ranges {
        &self.ranges
    }

    pub(super) fn set_compacted(&self, revision: i64) {
        self.compacted.fetch_max(revision, Ordering::SeqCst);
    }

    pub(super) fn forget_compacted(&self) {
        self.compacted.store(NEVER, Ordering::SeqCst);
    }

    fn floor(&self) -> i64 {
        self.reader.compacted_revision()
    }
}

impl History for Window {
    fn revision(&self) -> i64 {
        self.reader.revision()
    }

    fn compacted(&self) -> i64 {
        self.compacted.load(Ordering::SeqCst)
    }

    fn retained(&self) -> i64 {
        // At the floor itself, the state is known, but not the change that led to it.
        match self.floor() {
            ..=EMPTY => EMPTY,
            floor => floor + 1,
        }
    }

    fn changes(&self, from: i64, max_revisions: usize) -> Vec<Arc<Batch>> {
        self.reader.history(from, max_revisions)
    }

    fn changes_of(&self, range: &KeyRange, from: i64, keys_max: usize) -> Option<Vec<Arc<Batch>>> {
        self.reader.history_of(range, from, keys_max)
    }

    fn cold_values(&self) -> Option<ColdValues> {
        self.reader.cold_values()
    }
}

/// The reason why the mirror does not serve a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MirrorReadError {
    /// The upstream would refuse the read with this error.
    #[error(transparent)]
    Refused(#[from] Error),
    /// The revision is before the window, and not known to be compacted. The upstream may still have it.
    #[error("the revision lies before the window, which begins at {floor}")]
    Outside {
        /// The lowest revision that the mirror can read.
        floor: i64,
    },
    /// The mirror does not contain the whole range. The upstream does.
    #[error("the range is not mirrored")]
    Unmirrored,
}

/// A handle for reading a mirror. Clones share the same mirror.
#[derive(Clone, Debug)]
pub struct MirrorReader {
    window: Arc<Window>,
}

impl MirrorReader {
    pub(super) fn new(window: Arc<Window>) -> MirrorReader {
        MirrorReader { window }
    }

    /// The mirrored ranges.
    pub fn ranges(&self) -> &Ranges {
        &self.window.ranges
    }

    /// The revision up to which the mirror knows all changes.
    pub fn revision(&self) -> i64 {
        self.window.reader.revision()
    }

    /// The oldest revision that can be read. It rises, but may fall when the mirror restarts with another upstream.
    pub fn floor(&self) -> i64 {
        self.window.floor()
    }

    /// The last known compaction of the upstream; -1 if none is known.
    pub fn compacted_revision(&self) -> i64 {
        self.window.compacted()
    }

    /// The keyspace that holds the mirror's versions.
    pub fn keyspace(&self) -> &Reader {
        &self.window.reader
    }

    /// A view of the current state, for more than one read.
    pub fn view(&self) -> View {
        self.window.reader.view()
    }

    /// All changes at revisions `from..=upto`; `None` if the window begins later.
    pub fn changes(&self, from: i64, upto: i64) -> Option<Vec<Change>> {
        let batches = self.window.reader.history(from, usize::MAX);
        let changes = batches.iter().flat_map(|batch| batch.since(from));
        let changes = changes.take_while(|change| change.version.mod_revision() <= upto).cloned().collect();
        // Check the floor after the read, because it may have risen meanwhile.
        (from > self.floor()).then_some(changes)
    }

    /// The last `count` changes in the window, the newest first.
    pub fn last_changes(&self, count: usize) -> Vec<Change> {
        let from = self.floor() + 1;
        let batches = self.window.reader.history(from, usize::MAX);
        batches.iter().flat_map(|batch| batch.since(from)).rev().take(count).cloned().collect()
    }

    /// Evaluates a Range. See [`MirrorReader::evaluate`].
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResult, MirrorReadError> {
        let range = KeyRange::new(request.key.clone(), request.range_end.clone());
        if !self.window.ranges.covers(&range) {
            return Err(MirrorReadError::Unmirrored);
        }
        self.evaluate(request.revision, |snapshot| eval::range(snapshot, request))
    }

    /// Evaluates a RangeStream at once, at one revision. The revision may leave the window while the client reads.
    /// `target_bytes` is the upstream's `--max-request-bytes`.
    pub fn range_chunks(&self, request: &RangeRequest, target_bytes: usize) -> Result<ResultChunks, MirrorReadError> {
        let result = self.range(&eval::as_range(request))?;
        // Chunks are sorted before their values are loaded.
        if request.sort_target() == SortTarget::Value && result.kvs.iter().any(Version::is_cold) {
            return Err(MirrorReadError::Unmirrored);
        }
        Ok(ResultChunks::new(result, request, target_bytes))
    }

    /// Runs an evaluation on the current state. `requested` is the revision that it reads at; zero and negative values
    /// mean the current one. The evaluation must read only mirrored keys.
    pub fn evaluate<T>(
        &self,
        requested: i64,
        evaluation: impl Fn(&Snapshot<'_>) -> Result<T, Error>,
    ) -> Result<T, MirrorReadError> {
        if requested > 0 && requested < self.compacted_revision() {
            return Err(MirrorReadError::Refused(Error::Compacted));
        }
        self.window.reader.evaluate(evaluation).map_err(|error| match error {
            // This error is from the keyspace, whose compacted revision is the floor, not the upstream's compaction.
            Error::Compacted => MirrorReadError::Outside { floor: self.floor() },
            error => MirrorReadError::Refused(error),
        })
    }
}
