//! The thread that writes a mirror's file, and then evicts values that the file has.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
        mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use forebay_keyspace::{
    Reader, Revision, Version,
    evict::Evictor,
    mirror::{Journal, KEPT_VALUES},
};
use forebay_storage::{
    db::{self, Db},
    schema::{self, RevisionKey},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{CHECKPOINT_BUCKET, CHECKPOINT_KEY, Checkpoint, FileError, checksum::with_checksum};
use crate::mirror::metrics::MirrorMetrics;

/// The longest time for which changes are collected before a commit.
const INTERVAL: Duration = Duration::from_millis(200);
/// The longest wait for the disk. Watchers get no events meanwhile, so the file is given up after it.
const STALL_MAX: Duration = Duration::from_secs(10);
/// The most bytes that wait for the file, if the mirror has much memory.
const QUEUE_BYTES_MAX: u64 = 64 << 20;

/// A handle of the thread. When it is dropped, the thread writes what waits, and ends.
pub(super) struct FileWriter {
    pub(super) state: Arc<WriterState>,
    queue: Sender<QueuedChanges>,
    queue_bytes: u32,
    thread: JoinHandle<()>,
}

/// The state that the thread shares with the feed and with readers of the file.
#[derive(Debug)]
pub(super) struct WriterState {
    /// The approximate memory of the mirror.
    pub(super) memory: AtomicU64,
    /// One permit for each byte that may wait for the file. It is closed after a failure.
    room: Arc<Semaphore>,
    failure: OnceLock<String>,
}

impl WriterState {
    /// Makes all further calls of the [`FileWriter`] fail.
    pub(super) fn fail(&self, reason: String) {
        self.failure.get_or_init(|| reason);
        self.room.close();
    }
}

struct QueuedChanges {
    journal: Journal,
    bytes: u64,
    /// The state after these changes, and the mirror's keyspace; `None` during a list.
    reached: Option<(Checkpoint, Reader)>,
    _room: OwnedSemaphorePermit,
}

impl FileWriter {
    /// Starts the thread for a file with this many records. `max_bytes` is the memory of the mirror; an eighth of it is
    /// for changes that wait.
    pub(super) fn start(db: Db, records: u64, max_bytes: u64, metrics: MirrorMetrics) -> Result<FileWriter, FileError> {
        let queue_bytes = QUEUE_BYTES_MAX.min(max_bytes / 8);
        let room = Arc::new(Semaphore::new(queue_bytes as usize));
        let state = Arc::new(WriterState { memory: AtomicU64::new(0), room, failure: OnceLock::new() });
        let (queue, queued) = channel();
        let shared = state.clone();
        let thread = thread::Builder::new().name("mirror file".into()).spawn(move || {
            let (mut written, mut budget) = (FileContent { records, checkpoint: None }, None);
            while let Some(group) = collect(&queued, queue_bytes / 2) {
                let reached = group.last().and_then(|changes| changes.reached.clone());
                let checkpoint = reached.as_ref().map(|(checkpoint, _)| checkpoint);
                if let Err(error) = commit(&db, &group, checkpoint, &mut written) {
                    return shared.fail(error.to_string());
                }
                metrics.file_bytes.set(db.size() as i64);
                let Some((checkpoint, keyspace)) = reached else { continue };
                let added = group.iter().map(|changes| changes.bytes).sum();
                let removed = group.iter().map(|changes| changes.journal.removed.len() as u64).sum();
                let budget = budget.get_or_insert_with(|| HotBudget::new(keyspace, max_bytes - queue_bytes));
                shared.memory.store(budget.enforce(added, removed, checkpoint.revision), Ordering::Relaxed);
            }
        })?;
        Ok(FileWriter { state, queue, queue_bytes: queue_bytes as u32, thread })
    }

    /// Queues changes. Waits while the queue is full.
    pub(super) async fn add(&self, journal: Journal, reached: Option<(Checkpoint, Reader)>) -> Result<(), FileError> {
        let bytes: u64 = journal.added.iter().map(Version::memory).sum();
        // At most half of the queue, so that the thread has a reason to commit whenever a caller waits.
        let _room = self.reserve(bytes.min(u64::from(self.queue_bytes / 2)) as u32).await?;
        self.queue.send(QueuedChanges { journal, bytes, reached, _room }).map_err(|_| self.failure())
    }

    /// Waits until all queued versions are committed.
    pub(super) async fn flush(&self) -> Result<(), FileError> {
        self.reserve(self.queue_bytes).await.map(drop)
    }

    /// Waits until the thread has ended.
    pub(super) fn stop(self) {
        drop(self.queue);
        self.thread.join().expect("the writer of the mirror's file does not panic");
    }

    async fn reserve(&self, bytes: u32) -> Result<OwnedSemaphorePermit, FileError> {
        match tokio::time::timeout(STALL_MAX, self.state.room.clone().acquire_many_owned(bytes)).await {
            Ok(reserved) => reserved.map_err(|_| self.failure()),
            Err(_) => Err(FileError::Failed(format!("writing to the disk has stalled for {STALL_MAX:?}"))),
        }
    }

    fn failure(&self) -> FileError {
        FileError::Failed(self.state.failure.get().cloned().unwrap_or_default())
    }
}

/// Waits for the changes of the next commit. Returns `None` when the handle is dropped and nothing waits.
fn collect(queued: &Receiver<QueuedChanges>, bytes_max: u64) -> Option<Vec<QueuedChanges>> {
    let mut group = vec![queued.recv().ok()?];
    let (mut bytes, deadline) = (group[0].bytes, Instant::now() + INTERVAL);
    while bytes < bytes_max {
        match queued.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(changes) => {
                bytes += changes.bytes;
                group.push(changes);
            }
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
        }
    }
    Some(group)
}

/// The state of the file after the last commit.
struct FileContent {
    records: u64,
    checkpoint: Option<Checkpoint>,
}

fn commit(
    db: &Db,
    group: &[QueuedChanges],
    checkpoint: Option<&Checkpoint>,
    written: &mut FileContent,
) -> db::Result<()> {
    let key = |revision: Revision, tombstone| RevisionKey::new(revision.main, revision.sub, tombstone);
    let mut txn = db.begin_write()?;
    let mut keys = txn.create_bucket_if_missing(schema::KEY)?;
    keys.set_fill(db::APPEND_FILL);
    let mut added: Vec<&Version> = group.iter().flat_map(|changes| &changes.journal.added).collect();
    // A list comes in the order of keys. In the order of the file, each page is written once.
    added.sort_unstable_by_key(|version| version.revision());
    let mut buffer = Vec::new();
    written.records += added.len() as u64;
    for version in added {
        let key = key(version.revision(), version.is_tombstone());
        keys.put(&key, with_checksum(&key, version.record(), &mut buffer))?;
    }
    for (revision, tombstone) in group.iter().flat_map(|changes| &changes.journal.removed) {
        written.records -= u64::from(keys.delete(&key(*revision, *tombstone))?);
    }
    let checkpoint = checkpoint.map(|checkpoint| Checkpoint { records: Some(written.records), ..checkpoint.clone() });
    if let Some(checkpoint) = checkpoint.filter(|new| written.checkpoint.as_ref() != Some(new)) {
        let json =
            serde_json::to_vec(written.checkpoint.insert(checkpoint)).expect("a checkpoint can be written as JSON");
        txn.create_bucket_if_missing(CHECKPOINT_BUCKET)?
            .put(CHECKPOINT_KEY, with_checksum(CHECKPOINT_KEY, &json, &mut buffer))?;
    }
    txn.commit()
}

/// The least growth after which a mirror that is far from its limit is measured again.
const MEASURED_GROWTH_MIN: u64 = 4 << 20;
/// A mirror is measured again when one version was removed for every so many bytes of its keys. With short keys, that
/// is about every fourth version.
const KEY_BYTES_PER_REMOVAL: u64 = 512;

/// Keeps the memory of a mirror below a limit.
struct HotBudget {
    keyspace: Reader,
    evictor: Evictor,
    limit: u64,
    /// The bytes that were added or loaded since the evictor last measured.
    growth: u64,
    /// The number of versions that were removed since then.
    removed: u64,
}

impl HotBudget {
    fn new(keyspace: Reader, limit: u64) -> HotBudget {
        let evictor = Evictor::new(keyspace.clone(), KEPT_VALUES);
        // The size of the list is unknown here, so the first step must measure.
        HotBudget { keyspace, evictor, limit, growth: limit, removed: 0 }
    }

    /// Counts `added` bytes and `removed` versions, and evicts values up to revision `stored` if memory is short.
    /// Returns the memory in use.
    fn enforce(&mut self, added: u64, removed: u64, stored: i64) -> u64 {
        self.removed += removed;
        self.growth += added + self.keyspace.allow_keeping(0);
        let step = self.limit / 16;
        // Each measurement walks the whole tree, so it waits for some growth even if the keys alone are near the limit.
        let is_near_limit = self.used() > self.limit - step && self.growth >= step;
        // Growth includes versions that have been replaced since. Without a measurement, they would look like a leak.
        let is_outdated = self.growth >= (self.evictor.memory().total() / 4).max(MEASURED_GROWTH_MIN);
        let has_shrunk = self.removed * KEY_BYTES_PER_REMOVAL > self.evictor.memory().keys;
        if is_near_limit || is_outdated || has_shrunk {
            let excess = self.evictor.measure().total().saturating_sub(self.limit - 3 * step);
            if excess > 0 {
                self.evictor.evict(excess, stored);
            }
            (self.growth, self.removed) = (0, 0);
        }
        self.keyspace.allow_keeping(self.limit.saturating_sub(self.used()));
        self.used()
    }

    fn used(&self) -> u64 {
        self.evictor.memory().total() + self.growth
    }
}

#[cfg(test)]
mod tests {
    use forebay_keyspace::Keyspace;

    use super::*;

    #[test]
    fn versions_that_are_gone_do_not_count_as_memory_for_long() {
        let empty = Keyspace::new();
        let mut budget = HotBudget::new(empty.reader(), 1 << 30);
        let highest = (0..100).map(|_| budget.enforce(1 << 20, 0, 1)).max().unwrap();
        assert!((1 << 20..=MEASURED_GROWTH_MIN).contains(&highest), "{highest}");

        budget.enforce(MEASURED_GROWTH_MIN, 0, 1);
        assert_eq!([0, 1].map(|removed| budget.enforce(1 << 20, removed, 1)), [1 << 20, 0]);
    }
}
