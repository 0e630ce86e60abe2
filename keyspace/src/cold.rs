//! Values that are in the db file and not in memory.
//!
//! A member stores more data than fits in memory by dropping values that are in its db file. Such a *cold* version
//! keeps its key, its numbers and its lease. So counts, watches, compactions and most compares need no disk.
//!
//! A result may contain cold versions. Then it also has [`ColdValues`], which can read their values even if a
//! compaction removes them from the file in the meantime. The caller loads the values before it writes the result, on a
//! thread that may wait for the disk.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicUsize, Ordering},
    },
};

use forebay_proto::Error;
use parking_lot::Mutex;

use crate::{record::Version, revision::Revision};

/// The db file, as the keyspace sees it.
pub trait ValueStore: fmt::Debug + Send + Sync {
    /// Returns the current content. It stays readable until it is dropped, whatever is removed from the file.
    fn pin(&self) -> Arc<dyn PinnedRecords>;
}

/// The records in one state of the db file.
pub trait PinnedRecords: fmt::Debug + Send + Sync {
    /// Calls `found` for each revision that exists. `revisions` ascends, and may contain duplicates. Waits for the
    /// disk.
    fn read(&self, revisions: &[Revision], found: &mut OnRecord<'_>) -> Result<(), ValueError>;
}

/// Takes the index of a revision and its record. If the record is not the expected one, it returns what was found
/// instead.
pub type OnRecord<'f> = dyn FnMut(usize, &[u8]) -> Result<(), String> + 'f;

/// The reason why values cannot be loaded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// The db file cannot be read. The text names the file and the place.
    #[error("{0}")]
    Unreadable(String),
    /// A compaction has removed the version at this revision from the db file.
    #[error("the value of revision {} is compacted", .0.main)]
    Compacted(Revision),
    /// The values cannot be read now, but the same request may succeed later.
    #[error("{0}")]
    Unavailable(String),
    /// The caller no longer wants the result.
    #[error("the read was cancelled")]
    Cancelled,
    /// Sorting by value would need too much memory.
    #[error("values of more than {0} bytes cannot be sorted; sort by another field, or set a limit")]
    TooLarge(usize),
    /// A response, or the values for it, would not fit into memory.
    #[error(
        "the response needs {} MiB of memory at once, but the memory limit leaves {} MiB; ask for fewer keys",
        .needed.div_ceil(1 << 20), .limit >> 20
    )]
    NoMemory {
        /// In bytes.
        needed: usize,
        /// The most that one response may take now, in bytes.
        limit: usize,
    },
}

/// The reason why a read that depends on values has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The request is refused, as by etcd.
    #[error(transparent)]
    Refused(#[from] Error),
    /// A value cannot be loaded.
    #[error(transparent)]
    Value(#[from] ValueError),
}

/// The part of a keyspace that is on disk.
#[derive(Debug, Default)]
pub(crate) struct ColdTier {
    /// The db file. A keyspace without one has no cold versions.
    store: Mutex<Option<Arc<dyn ValueStore>>>,
    /// The file has all versions up to this revision, and any of them may be cold. It is 0 while none is.
    upto: AtomicI64,
    /// The values of the published state, while the db file is replaced by another one.
    held: Mutex<Option<ColdValues>>,
    /// The bytes of loaded values that were kept in memory, and their limit.
    kept: Mutex<(u64, Option<u64>)>,
    pub(crate) load_max: LoadLimit,
}

/// The most bytes that one call may load, see [`crate::Reader::limit_loads`]. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct LoadLimit(Arc<AtomicUsize>);

impl Default for LoadLimit {
    fn default() -> LoadLimit {
        LoadLimit(Arc::new(AtomicUsize::new(usize::MAX)))
    }
}

impl LoadLimit {
    pub(crate) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, bytes: usize) {
        self.0.store(bytes, Ordering::Relaxed);
    }
}

impl ColdTier {
    pub(crate) fn set_store(&self, store: Arc<dyn ValueStore>) {
        *self.store.lock() = Some(store);
    }

    /// Lets go of the db file. No version may be cold any more.
    pub(crate) fn close(&self) {
        *self.store.lock() = None;
    }

    /// Must be called before a version up to this revision becomes cold.
    pub(crate) fn extend_to(&self, revision: i64) {
        self.upto.fetch_max(revision, Ordering::Relaxed);
    }

    pub(crate) fn upto(&self) -> i64 {
        self.upto.load(Ordering::Relaxed)
    }

    /// Returns true if there may be cold versions.
    pub(crate) fn is_used(&self) -> bool {
        self.upto() > 0
    }

    /// Access to the cold values, if there may be any.
    pub(crate) fn values(&self) -> Option<ColdValues> {
        self.is_used().then(|| self.held.lock().clone().or_else(|| self.pin())).flatten()
    }

    fn pin(&self) -> Option<ColdValues> {
        self.store.lock().as_ref().map(|store| ColdValues::new(store, self.load_max.clone()))
    }

    /// Keeps the present values readable until [`ColdTier::release`]. Returns a pin of its own for the caller.
    pub(crate) fn hold(&self) -> Option<ColdValues> {
        *self.held.lock() = self.pin();
        self.pin()
    }

    pub(crate) fn release(&self) {
        *self.held.lock() = None;
    }

    /// Prepares for the versions of another keyspace. If that has a file of its own, it replaces this one's.
    pub(crate) fn take_over(&self, other: &ColdTier) {
        self.extend_to(other.upto());
        if let Some(store) = other.store.lock().clone() {
            self.set_store(store);
        }
    }

    /// Counts loaded values that are about to be kept in memory. Returns false if there is no room for them.
    pub(crate) fn reserve(&self, bytes: u64) -> bool {
        let (kept, limit) = &mut *self.kept.lock();
        let fits = limit.is_none_or(|limit| *kept + bytes <= limit);
        *kept += if fits { bytes } else { 0 };
        fits
    }

    /// See [`crate::Reader::allow_keeping`].
    pub(crate) fn allow_keeping(&self, bytes: u64) -> u64 {
        std::mem::replace(&mut *self.kept.lock(), (0, Some(bytes))).0
    }
}

/// Reads the values of the cold versions in a result. Clones share the pinned state of the db file.
#[derive(Clone, Debug)]
pub struct ColdValues(Arc<StorePin>);

#[derive(Debug)]
struct StorePin {
    store: Arc<dyn ValueStore>,
    /// `None` after [`ColdValues::unpin`], until the next load.
    records: Mutex<Option<Arc<dyn PinnedRecords>>>,
    load_max: LoadLimit,
}

impl ColdValues {
    fn new(store: &Arc<dyn ValueStore>, load_max: LoadLimit) -> ColdValues {
        ColdValues(Arc::new(StorePin { store: store.clone(), records: Mutex::new(Some(store.pin())), load_max }))
    }

    /// Lets the db file reuse the space of removed records. Later loads read its state at that time, in which records
    /// may be missing.
    pub fn unpin(&self) {
        *self.0.records.lock() = None;
    }

    /// See [`crate::Reader::limit_loads`].
    pub(crate) fn load_max(&self) -> usize {
        self.0.load_max.get()
    }

    /// Loads the value of every cold version. Waits for the disk.
    pub fn load<'v>(&self, versions: impl IntoIterator<Item = &'v mut Version>) -> Result<(), ValueError> {
        let mut cold: Vec<&mut Version> = versions.into_iter().filter(|version| version.is_cold()).collect();
        self.load_existing(&mut cold)?;
        let lost = cold.iter().find(|version| version.is_cold());
        lost.map_or(Ok(()), |lost| Err(ValueError::Compacted(lost.revision())))
    }

    /// Loads the values of these cold versions. A version that was removed from the file stays cold.
    pub(crate) fn load_existing(&self, cold: &mut [&mut Version]) -> Result<(), ValueError> {
        let lens = cold.iter().map(|version| version.value_len());
        let (needed, longest): (usize, _) = (lens.clone().sum(), lens.max().unwrap_or(0));
        let limit = self.load_max();
        // The longest value does not count, so that a caller who loads in small pieces never fails.
        if needed - longest > limit {
            return Err(ValueError::NoMemory { needed, limit });
        }
        cold.sort_unstable_by_key(|version| version.revision());
        let revisions: Vec<Revision> = cold.iter().map(|version| version.revision()).collect();
        let records = self.0.records.lock().get_or_insert_with(|| self.0.store.pin()).clone();
        records.read(&revisions, &mut |index, record| {
            let version = &mut *cold[index];
            let loaded = Version::restore(version.revision(), false, record).map_err(|error| error.to_string())?;
            if loaded.key() != version.key() || loaded.value_len() != version.value_len() {
                return Err(format!("another key or length than in {version:?}"));
            }
            *version = loaded;
            Ok(())
        })
    }
}
