//! The file of a mirror: it holds values that do not fit into memory, and lets a restarted gateway resume.
//!
//! The file has bbolt's format. Bucket `key` has each version under its revision, as in a member. Bucket `mirror` has a
//! [`Checkpoint`], which is committed together with the versions. A file without one is an unfinished list. Each value
//! begins with a [`checksum`].
//!
//! The file is only a cache. After any error it is removed, and the upstream is listed again.

mod checksum;
mod writer;

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};

use forebay_keyspace::{
    Keyspace, RecordError, Restore, RestorePiece, Revision,
    cold::{OnRecord, PinnedRecords, ValueError, ValueStore},
    mirror::{Journal, KEPT_VALUES, ListFile, Mirror, Ranges},
};
use forebay_services::db_values::DbValues;
use forebay_storage::{
    db::{self, Db},
    schema,
};
use serde::{Deserialize, Serialize};

use self::{
    checksum::verified,
    writer::{FileWriter, WriterState},
};
use crate::{mirror::metrics::MirrorMetrics, monotonic_reads::rollback_detector::UpstreamPosition};

const CHECKPOINT_BUCKET: &[u8] = b"mirror";
const CHECKPOINT_KEY: &[u8] = b"checkpoint";

/// The reason why the file cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("another gateway uses the directory; give each its own --data-dir")]
    Locked,
    #[error(transparent)]
    Db(#[from] db::Error),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("the file does not hold a complete mirror")]
    Incomplete,
    #[error("a wrong checksum; check the disk of --data-dir")]
    Checksum,
    /// An earlier write or read has failed, with this message.
    #[error("{0}")]
    Failed(String),
}

/// The state of the upstream that the file holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub(super) cluster_id: u64,
    pub(super) revision: i64,
    /// The memory of the mirror, which decided if all keys are mirrored.
    pub(super) max_bytes: u64,
    /// The oldest revision that can be read.
    floor: i64,
    /// `key` and `range_end` of each mirrored range.
    ranges: Vec<(Vec<u8>, Vec<u8>)>,
    /// The number of records, because no checksum shows that a damaged page has lost one. The writer sets it, except in
    /// files of earlier releases.
    records: Option<u64>,
}

impl Checkpoint {
    /// Returns true if the file holds exactly these ranges.
    pub(super) fn is_of(&self, ranges: &Ranges) -> bool {
        self.ranges == pairs(ranges)
    }
}

fn pairs(ranges: &Ranges) -> Vec<(Vec<u8>, Vec<u8>)> {
    ranges.iter().map(|range| range.key_and_range_end()).map(|(key, end)| (key.into(), end.into())).collect()
}

/// The directory of the file, locked against other gateways. Its methods wait for the disk.
pub(super) struct MirrorDir {
    path: PathBuf,
    /// The memory of the mirror.
    max_bytes: u64,
    metrics: MirrorMetrics,
    _lock: File,
}

/// A mirror that an earlier process has left.
pub(super) struct SavedMirror {
    pub(super) file: MirrorFile,
    pub(super) keyspace: Keyspace,
    pub(super) checkpoint: Checkpoint,
}

impl MirrorDir {
    /// Creates the directory if necessary, and locks it. Only this user can read it, because it holds all values.
    pub(super) fn lock(dir: &Path, max_bytes: u64, metrics: MirrorMetrics) -> Result<MirrorDir, FileError> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let lock = File::open(dir)?;
        lock.try_lock().map_err(|error| match error {
            fs::TryLockError::WouldBlock => FileError::Locked,
            fs::TryLockError::Error(error) => error.into(),
        })?;
        Ok(MirrorDir { path: dir.join("db"), max_bytes, metrics, _lock: lock })
    }

    /// Removes the file. Responses that have it open can still read it.
    pub(super) fn clear(&self) -> Result<(), FileError> {
        self.metrics.file_bytes.set(0);
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Replaces the file by an empty one.
    pub(super) fn create(&self) -> Result<MirrorFile, FileError> {
        self.clear()?;
        self.start(Db::open(&self.path, db::Options::default())?, 0)
    }

    /// Reads the file, if there is one. The values stay in it unless all of them fit into memory.
    pub(super) fn read(&self) -> Result<Option<SavedMirror>, FileError> {
        let Ok(metadata) = fs::metadata(&self.path) else { return Ok(None) };
        let mut piece =
            if metadata.len() < self.max_bytes / 2 { RestorePiece::default() } else { RestorePiece::cold(KEPT_VALUES) };
        let (mut loaded, mut records) = (Ok::<(), FileError>(()), 0);
        let db = Db::open_showing(&self.path, db::Options::default(), schema::KEY, &mut |leaf| {
            if loaded.is_ok() {
                loaded = leaf.entries().try_for_each(|(key, record)| {
                    let (revision, tombstone) = Revision::from_bytes(key).ok_or(FileError::Incomplete)?;
                    records += 1;
                    Ok(piece.record(revision, tombstone, verified(key, record)?)?)
                });
            }
        })?;
        loaded?;
        let json = db.begin_read().bucket(CHECKPOINT_BUCKET)?.ok_or(FileError::Incomplete)?.get(CHECKPOINT_KEY)?;
        let json = json.ok_or(FileError::Incomplete)?;
        let checkpoint: Checkpoint =
            serde_json::from_slice(verified(CHECKPOINT_KEY, &json)?).map_err(|_| FileError::Incomplete)?;
        let mut restore = Restore::new(Some(checkpoint.floor));
        restore.piece(piece)?;
        let keyspace = restore.finish(checkpoint.revision);
        let has_lost_records = checkpoint.records.is_some_and(|written| written != records);
        if has_lost_records || keyspace.revision() != checkpoint.revision || checkpoint.floor > checkpoint.revision {
            return Err(FileError::Incomplete);
        }
        let file = self.start(db, records)?;
        keyspace.set_store(file.values.clone());
        Ok(Some(SavedMirror { file, keyspace, checkpoint }))
    }

    fn start(&self, db: Db, records: u64) -> Result<MirrorFile, FileError> {
        let writer = FileWriter::start(db.clone(), records, self.max_bytes, self.metrics.clone())?;
        let values = DbValues { db, metrics: self.metrics.cold_reads.clone() };
        let values = Arc::new(ReportingFailures { inner: values, state: writer.state.clone() });
        Ok(MirrorFile { writer, values, max_bytes: self.max_bytes })
    }
}

/// The open file of one list and the changes after it.
pub(super) struct MirrorFile {
    writer: FileWriter,
    values: Arc<ReportingFailures<DbValues>>,
    max_bytes: u64,
}

impl MirrorFile {
    /// The settings for a list into this file.
    pub(super) fn for_list(&self) -> ListFile {
        ListFile { store: self.values.clone(), hot_bytes: self.max_bytes / 2, next_sub: rand::random() }
    }

    /// Writes records of a list in the background. Waits while the disk lags.
    pub(super) async fn add_listed(&self, journal: Journal) -> Result<(), FileError> {
        self.writer.add(journal, None).await
    }

    /// Waits until everything that was added can be read from the file.
    pub(super) async fn flush(&self) -> Result<(), FileError> {
        self.writer.flush().await
    }

    /// Writes the changes of the mirror in the background, and lets its values leave memory. Waits while the disk lags.
    pub(super) async fn follow(&self, mirror: &mut Mirror, upstream: UpstreamPosition) -> Result<(), FileError> {
        let reader = mirror.reader();
        let (revision, floor, ranges) = (reader.revision(), reader.floor(), pairs(reader.ranges()));
        let checkpoint = Checkpoint {
            cluster_id: upstream.cluster_id,
            revision,
            max_bytes: self.max_bytes,
            floor,
            ranges,
            records: None,
        };
        self.writer.add(mirror.take_journal(), Some((checkpoint, reader.keyspace().clone()))).await
    }

    /// The approximate memory of the mirror, in bytes.
    pub(super) fn memory(&self) -> u64 {
        self.writer.state.memory.load(Ordering::Relaxed)
    }

    /// The size of the file, in bytes.
    pub(super) fn size(&self) -> u64 {
        self.values.inner.db.size()
    }

    /// Stops writing and evicting. Must be called before the mirror gets other content. Waits for the disk.
    pub(super) fn close(self) {
        self.writer.stop();
    }
}

/// Reads and verifies values, and reports an error to the feed, which then lists the upstream again.
#[derive(Debug)]
struct ReportingFailures<T> {
    inner: T,
    state: Arc<WriterState>,
}

impl ValueStore for ReportingFailures<DbValues> {
    fn pin(&self) -> Arc<dyn PinnedRecords> {
        Arc::new(ReportingFailures { inner: self.inner.pin(), state: self.state.clone() })
    }
}

impl PinnedRecords for ReportingFailures<Arc<dyn PinnedRecords>> {
    fn read(&self, revisions: &[Revision], found: &mut OnRecord<'_>) -> Result<(), ValueError> {
        let found = &mut |index: usize, stored: &[u8]| {
            found(index, verified(&revisions[index].to_bytes(), stored).map_err(|error| error.to_string())?)
        };
        self.inner.read(revisions, found).map_err(|error| {
            self.state.fail(error.to_string());
            ValueError::Unavailable("etcdserver: the file of the gateway's mirror cannot be read".into())
        })
    }
}
