//! Writes the changes that apply decided to the db file, in the background.
//!
//! The WAL made each change durable before a client was answered, so the file may lag. Changes are collected and
//! committed together with the index of the last entry that made them. After a crash, the member applies the entries
//! after that index again, starting with the file's state. The result is the same.

mod defragment;
pub(crate) mod disk_reserve;
pub(crate) mod files;
pub(crate) mod load;
mod ops;
pub(crate) mod state;
mod tombstone_space;

use std::{
    io::Read,
    mem,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use forebay_keyspace::Version;
use forebay_storage::{
    db::{self, Db, SnapshotReader},
    failpoint::{Point, reach},
    schema,
};
use parking_lot::{Condvar, FairMutex, Mutex, MutexGuard};
use tonic::Status;

pub use self::ops::BackendOp;
use self::{
    defragment::{Defragmentations, FileClaim},
    disk_reserve::DiskReserve,
};
use crate::{AllocatorControl, metrics::BackendMetrics, raft::panic_text};

/// The maximum number of changes that wait for the file. When it is reached, apply waits. With a large value, apply
/// rarely waits for a slow disk. With a small value, a restart has less work to repeat.
const PENDING_MAX: usize = 200_000;
/// From this number of waiting changes on, work that can wait does so. For example, a compaction pauses, so that its
/// changes do not make apply wait.
const PENDING_MANY: usize = PENDING_MAX / 10;

/// The speed of apply while memory is short: 4 MB/s.
const THROTTLED_BYTES_PER_MICRO: usize = 4;
/// The longest pause of apply for each batch while memory is short. A longer one would delay heartbeats.
const THROTTLE_PAUSE: Duration = Duration::from_millis(50);

/// After this time without changes, the writer returns the memory of its buffers.
const IDLE: Duration = Duration::from_secs(1);

/// Defines how often changes are committed.
#[derive(Clone, Copy, Debug)]
pub struct CommitInterval {
    /// The longest time for which changes are collected.
    pub interval: Duration,
    /// The number of changes that are collected at most.
    pub limit: usize,
    /// The number of bytes that may wait for the file. When it is reached, apply waits.
    pub bytes_max: usize,
}

/// The db file and the thread that writes it.
#[derive(Debug)]
pub struct Backend {
    shared: Arc<BackendWriter>,
    thread: Mutex<Option<JoinHandle<()>>>,
    pub(crate) reserve: DiskReserve,
    defragmentations: Defragmentations,
}

struct BackendWriter {
    db: Db,
    commit_interval: CommitInterval,
    pending: Mutex<PendingCommit>,
    /// Wakes the writer when there is something to do.
    work: Condvar,
    /// Wakes apply when memory is no longer short.
    unthrottled: Condvar,
    /// The bytes that were added but are not in the file yet, including those of a running commit.
    unwritten: AtomicU64,
    /// The last revision of keys that was committed since the start.
    committed_revision: AtomicI64,
    is_stopping: AtomicBool,
    /// Held during a commit. Must be locked before `pending`. Fair, so that a flush ends while one commit follows
    /// another.
    committing: FairMutex<()>,
    /// Called once, when the file cannot be written.
    fail: Mutex<Option<OnFailure>>,
    metrics: BackendMetrics,
}

type OnFailure = Box<dyn FnOnce(String) + Send>;

/// A request for a copy of the file that has exactly the first `ops_len` waiting changes.
struct SnapshotRequest {
    ops_len: usize,
    index: u64,
    term: u64,
    deliver: Box<dyn FnOnce(SnapshotReader) + Send>,
    _claim: FileClaim,
}

#[derive(Default)]
struct PendingCommit {
    ops: Vec<BackendOp>,
    snapshots: Vec<SnapshotRequest>,
    changes: usize,
    bytes: usize,
    bytes_max: usize,
    /// The last entry whose changes are in `ops` or in the file.
    index: u64,
    term: u64,
    /// The last entry whose changes are durable in the file.
    durable_index: u64,
    /// Set if there is something to commit.
    dirty: bool,
    /// See [`Backend::throttle`].
    is_throttled: bool,
    flush: bool,
    stop: bool,
    failed: Option<String>,
}

impl Backend {
    /// Starts the writer thread.
    ///
    /// `index` and `term` are those of the last entry whose changes the file contains. If the file cannot be written,
    /// `fail` is called once with a message that says why.
    pub fn start(
        db: Db,
        index: u64,
        term: u64,
        commit_interval: CommitInterval,
        metrics: BackendMetrics,
        allocator: AllocatorControl,
        fail: impl FnOnce(String) + Send + 'static,
    ) -> Backend {
        let backend = Backend::new(db, index, term, commit_interval, metrics, fail);
        let writer = backend.shared.clone();
        let thread = std::thread::Builder::new().name("backend".into()).spawn(move || writer.run(allocator));
        *backend.thread.lock() = Some(thread.expect("a thread can be started"));
        backend
    }

    /// Like [`Backend::start`], but without a thread. Changes are written only by a flush.
    pub(crate) fn new(
        db: Db,
        index: u64,
        term: u64,
        commit_interval: CommitInterval,
        metrics: BackendMetrics,
        fail: impl FnOnce(String) + Send + 'static,
    ) -> Backend {
        let bytes_max = commit_interval.bytes_max;
        let pending = PendingCommit { index, term, durable_index: index, bytes_max, ..PendingCommit::default() };
        let shared = BackendWriter {
            db,
            commit_interval,
            pending: Mutex::new(pending),
            work: Condvar::new(),
            unthrottled: Condvar::new(),
            unwritten: AtomicU64::new(0),
            committed_revision: AtomicI64::new(0),
            is_stopping: AtomicBool::new(false),
            committing: FairMutex::new(()),
            fail: Mutex::new(Some(Box::new(fail))),
            metrics,
        };
        Backend {
            shared: Arc::new(shared),
            thread: Mutex::new(None),
            reserve: DiskReserve::default(),
            defragmentations: Defragmentations::default(),
        }
    }

    /// Adds the changes made by the entries up to `index`.
    pub fn add(&self, ops: impl IntoIterator<Item = BackendOp>, index: u64, term: u64) {
        self.extend(ops, Some((index, term)));
    }

    fn extend(&self, ops: impl IntoIterator<Item = BackendOp>, applied: Option<(u64, u64)>) {
        let mut pending = self.shared.pending.lock();
        while pending.is_full() && pending.failed.is_none() {
            drop(pending);
            // The disk is too slow, so the caller waits for a commit. If the commit fails, the member stops.
            let _ = self.shared.commit();
            pending = self.shared.pending.lock();
        }
        let was_idle = !pending.dirty;
        let bytes_before = pending.bytes;
        for op in ops {
            pending.changes += op.changes();
            pending.bytes += op.bytes();
            pending.ops.push(op);
        }
        self.shared.unwritten.fetch_add((pending.bytes - bytes_before) as u64, Ordering::Relaxed);
        if let Some(applied) = applied {
            (pending.index, pending.term) = applied;
        }
        pending.dirty = true;
        if was_idle || pending.is_due(&self.shared.commit_interval) {
            self.shared.work.notify_one();
        }
        if pending.is_throttled {
            // Small batches hardly wait: deletions, leases and compactions must go on while memory is short.
            let pause = Duration::from_micros(((pending.bytes - bytes_before) / THROTTLED_BYTES_PER_MICRO) as u64);
            self.shared.unthrottled.wait_for(&mut pending, pause.min(THROTTLE_PAUSE));
        }
    }

    /// Adds changes that belong to no entry, such as the versions that a compaction step removed.
    pub fn add_untracked(&self, ops: impl IntoIterator<Item = BackendOp>) {
        self.extend(ops, None);
    }

    /// Slows apply down, so that values can leave memory as fast as new ones come.
    pub(crate) fn throttle(&self, is_throttled: bool) {
        self.shared.pending.lock().is_throttled = is_throttled;
        if !is_throttled {
            self.shared.unthrottled.notify_all();
        }
    }

    /// Returns true if so many changes are waiting that callers who can wait should add no more now.
    pub fn is_behind(&self) -> bool {
        self.shared.pending.lock().changes >= PENDING_MANY
    }

    /// Writes all changes added so far to the file and makes them durable.
    pub fn flush(&self) -> Result<(), Status> {
        self.shared.commit().map_err(Status::unavailable)
    }

    /// The minimum size of the database once all added changes are written.
    ///
    /// If the disk is slow, the file lags. A quota that looked only at the file's size would then be exceeded.
    pub(crate) fn size(&self) -> u64 {
        let db = &self.shared.db;
        db.size().max(db.size_in_use() + self.shared.unwritten.load(Ordering::Relaxed))
    }

    /// Requests a commit soon, without waiting for it.
    pub fn begin_flush(&self) {
        self.shared.pending.lock().flush = true;
        self.shared.work.notify_one();
    }

    /// The index of the last entry whose changes are durable in the file.
    pub fn durable_index(&self) -> u64 {
        self.shared.pending.lock().durable_index
    }

    /// The last revision of keys that was committed since the start; 0 if there was none.
    pub(crate) fn committed_revision(&self) -> i64 {
        self.shared.committed_revision.load(Ordering::Relaxed)
    }

    /// Returns true once the member has begun to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.shared.is_stopping.load(Ordering::Relaxed)
    }

    /// The db file, for reading only.
    pub fn db(&self) -> &Db {
        &self.shared.db
    }

    /// Returns true if so many changes are waiting that apply might soon have to wait.
    pub(crate) fn is_half_full(&self) -> bool {
        self.shared.pending.lock().is_half_full()
    }

    /// Gives up a running defragmentation and later ones, because [`Backend::stop`] would wait for them.
    pub(crate) fn begin_stop(&self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Returns the hash of the whole file. Gives up once `is_wanted` returns false.
    pub fn hash(&self, is_wanted: &dyn Fn() -> bool) -> Result<u32, Status> {
        self.flush_for_client()?;
        let _timer = self.shared.metrics.hash_seconds.start_timer();
        let hash = schema::hash(&self.shared.db.begin_read(), is_wanted).map_err(unknown)?;
        hash.ok_or_else(|| Status::cancelled("context canceled"))
    }

    /// Returns the size of a consistent copy of the file, and a reader for it.
    pub fn snapshot(&self) -> Result<(u64, impl Read + use<>), Status> {
        self.flush_for_client()?;
        let reader = self.shared.db.snapshot();
        Ok((reader.size(), reader))
    }

    /// Calls `deliver` with a copy of the file that has the changes added so far, and no later ones. Does not wait.
    pub(crate) fn begin_snapshot(&self, deliver: impl FnOnce(SnapshotReader) + Send + 'static) {
        let mut pending = self.shared.pending.lock();
        let (ops_len, index, term) = (pending.ops.len(), pending.index, pending.term);
        pending.snapshots.push(SnapshotRequest {
            ops_len,
            index,
            term,
            deliver: Box::new(deliver),
            _claim: self.claim_for_raft(),
        });
        (pending.dirty, pending.flush) = (true, true);
        self.shared.work.notify_one();
    }

    /// Replaces the file by another one, which contains all changes up to the entry at `index`, and to `revision`.
    ///
    /// The caller must ensure that no other changes are added meanwhile.
    pub fn replace(&self, replacement: db::Replacement, index: u64, term: u64, revision: i64) -> Result<(), Status> {
        self.flush()?;
        let _committing = self.shared.committing.lock();
        reach(Point::BackendReplace);
        self.shared.db.replace(replacement).map_err(unknown)?;
        // The file may come from a member of another release, which does not have all buckets.
        let mut txn = self.shared.db.begin_write().map_err(unknown)?;
        schema::create(&mut txn).and_then(|()| txn.commit()).map_err(unknown)?;
        let mut pending = self.shared.pending.lock();
        (pending.index, pending.term, pending.durable_index) = (index, term, index);
        self.shared.committed_revision.fetch_max(revision, Ordering::Relaxed);
        Ok(())
    }

    /// Writes all waiting changes, ends the writer thread, and closes the file so that another process can open it.
    pub fn stop(&self) {
        self.shared.pending.lock().stop = true;
        self.shared.work.notify_one();
        if let Some(thread) = self.thread.lock().take() {
            thread.join().expect("the backend's writer does not panic");
        }
        // A failure was already reported through `fail`.
        let _ = self.shared.commit();
        self.shared.db.close();
    }
}

impl Drop for Backend {
    /// Stops the thread and unlocks the file, also if the member could not start.
    fn drop(&mut self) {
        self.stop();
    }
}

impl std::fmt::Debug for BackendWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackendWriter").field("db", &self.db).finish_non_exhaustive()
    }
}

impl PendingCommit {
    fn is_full(&self) -> bool {
        self.changes >= PENDING_MAX || self.bytes >= self.bytes_max
    }

    /// Returns true if a commit should begin before its interval is over, so that apply does not have to wait.
    fn is_due(&self, commit_interval: &CommitInterval) -> bool {
        self.changes >= commit_interval.limit || self.bytes >= self.bytes_max / 4
    }

    fn is_half_full(&self) -> bool {
        self.changes >= PENDING_MAX / 2 || self.bytes >= self.bytes_max / 2
    }
}

fn unknown(error: impl std::fmt::Display) -> Status {
    Status::unknown(error.to_string())
}

impl BackendWriter {
    fn run(&self, allocator: AllocatorControl) {
        while self.wait(allocator.release) {
            if self.commit().is_err() {
                return;
            }
            (allocator.follow_release)();
        }
    }

    /// Waits until there are changes and it is time to commit them. Returns false when the writer should end.
    fn wait(&self, release_memory: fn()) -> bool {
        let mut pending = self.pending.lock();
        let is_idle = |pending: &mut PendingCommit| !pending.dirty && !pending.stop;
        if self.work.wait_while_for(&mut pending, is_idle, IDLE).timed_out() {
            MutexGuard::unlocked(&mut pending, release_memory);
        }
        self.work.wait_while(&mut pending, is_idle);
        let deadline = Instant::now() + self.commit_interval.interval;
        while !pending.stop && !pending.flush && !pending.is_due(&self.commit_interval) {
            if self.work.wait_until(&mut pending, deadline).timed_out() {
                break;
            }
        }
        !pending.stop
    }

    /// Commits all waiting changes. When this returns, all changes added before the call are durable, even if another
    /// thread committed them.
    fn commit(&self) -> Result<(), String> {
        let _committing = self.committing.lock();
        let (ops, snapshots, bytes, index, term) = {
            let mut pending = self.pending.lock();
            if let Some(message) = &pending.failed {
                return Err(message.clone());
            }
            pending.flush = false;
            if !mem::take(&mut pending.dirty) {
                return Ok(());
            }
            pending.changes = 0;
            let (ops, snapshots) = (mem::take(&mut pending.ops), mem::take(&mut pending.snapshots));
            (ops, snapshots, mem::take(&mut pending.bytes), pending.index, pending.term)
        };
        reach(Point::BackendCommit);
        // A panic must be reported like any other failure, because callers wait for the file.
        let written = catch_unwind(AssertUnwindSafe(|| self.write_with_snapshots(&ops, snapshots, index, term)))
            .map_err(|panic| panic_text(&*panic))
            .and_then(|result| result.map_err(|error| error.to_string()));
        if written.is_ok() {
            // From now on, the size of the file includes these bytes.
            self.unwritten.fetch_sub(bytes as u64, Ordering::Relaxed);
            let last = ops::last_version(&ops).map_or(0, Version::mod_revision);
            self.committed_revision.fetch_max(last, Ordering::Relaxed);
        }
        // Free the batches before taking the lock, so that no other thread waits for this.
        drop(ops);
        let failed = match written {
            Ok(()) => {
                reach(Point::BackendCommitted);
                self.pending.lock().durable_index = index;
                return Ok(());
            }
            Err(error) => format!("the db file cannot be written: {error}"),
        };
        self.pending.lock().failed = Some(failed.clone());
        if let Some(fail) = self.fail.lock().take() {
            fail(failed.clone());
        }
        Err(failed)
    }

    /// Writes the changes in one transaction, or in one more for each snapshot that lies between them.
    fn write_with_snapshots(
        &self,
        ops: &[BackendOp],
        snapshots: Vec<SnapshotRequest>,
        index: u64,
        term: u64,
    ) -> Result<(), db::Error> {
        let mut written = 0;
        for snapshot in snapshots {
            self.write(&ops[written..snapshot.ops_len], snapshot.index, snapshot.term)?;
            written = snapshot.ops_len;
            (snapshot.deliver)(self.db.snapshot());
        }
        self.write(&ops[written..], index, term)
    }

    fn write(&self, ops: &[BackendOp], index: u64, term: u64) -> Result<(), db::Error> {
        let mut txn = self.db.begin_write()?;
        // The wait for a defragmentation is left out, as in etcd. Alerts would take it for a slow disk.
        let start = Instant::now();
        ops::write(&mut txn, ops, index, term)?;
        let spilled = start.elapsed();
        txn.commit()?;
        let committed = start.elapsed();
        self.metrics.spill_seconds.observe(spilled.as_secs_f64());
        self.metrics.write_seconds.observe((committed - spilled).as_secs_f64());
        self.metrics.commit_seconds.observe(committed.as_secs_f64());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, sync::mpsc, thread};

    use forebay_proto::leasepb::Lease;

    use super::*;

    fn backend_in(dir: &std::path::Path, options: db::Options) -> Backend {
        let db = Db::open(dir.join("db"), options).unwrap();
        let mut txn = db.begin_write().unwrap();
        schema::create(&mut txn).and_then(|()| txn.commit()).unwrap();
        let interval = CommitInterval { interval: IDLE, limit: 100, bytes_max: usize::MAX };
        Backend::new(db, 0, 0, interval, BackendMetrics::register(&Default::default()).unwrap(), drop)
    }

    #[test]
    fn the_wait_for_another_writer_is_not_part_of_the_commit_duration() {
        const WAIT: Duration = Duration::from_secs(1);
        let dir = tempfile::tempdir().unwrap();
        let backend = backend_in(dir.path(), db::Options { sync: false, ..db::Options::default() });
        thread::scope(|scope| {
            let _other_writer = backend.db().begin_write().unwrap();
            backend.add([BackendOp::Put(schema::lease(&Lease::default()))], 1, 1);
            scope.spawn(|| backend.flush().unwrap());
            thread::sleep(WAIT);
        });
        let commits = &backend.shared.metrics.commit_seconds;
        assert!(commits.get_sample_count() > 0 && commits.get_sample_sum() < WAIT.as_secs_f64() / 2.0);
    }

    /// Makes one commit follow another, and returns how many of them pass a thread that waits for a lock.
    fn commits_that_pass<Guard>(backend: &Backend, lock: impl Fn() -> Guard + Sync) -> u64 {
        let wait_until_parked = || thread::sleep(Duration::from_millis(500));
        let commits = || backend.shared.metrics.commit_seconds.get_sample_count();
        let before = commits();
        thread::scope(|scope| {
            let held = lock();
            scope.spawn(|| {
                for index in 1..=100 {
                    backend.add([BackendOp::Put(schema::lease(&Lease::default()))], index, 1);
                    backend.flush().unwrap();
                }
            });
            wait_until_parked();
            let waiter = scope.spawn(|| {
                let _guard = lock();
                commits() - before
            });
            wait_until_parked();
            drop(held);
            waiter.join().unwrap()
        })
    }

    #[test]
    fn a_flush_and_another_writer_wait_for_one_commit() {
        let dir = tempfile::tempdir().unwrap();
        let backend = backend_in(dir.path(), db::Options::default());
        assert_matches!(commits_that_pass(&backend, || backend.shared.committing.lock()), 0..=1);
        assert_matches!(commits_that_pass(&backend, || backend.db().begin_write().unwrap()), 0..=1);
    }

    #[test]
    fn a_snapshot_waits_for_no_commit_and_has_exactly_the_changes_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let backend = backend_in(dir.path(), db::Options::default());
        let grant =
            |id: i64| backend.add([BackendOp::Put(schema::lease(&Lease { id, ..Default::default() }))], id as u64, 1);
        let content = |db: &Db| {
            let txn = db.begin_read();
            (schema::read_applied(&txn).unwrap().0, schema::read_leases(&txn).unwrap().len())
        };

        let (sender, snapshots) = mpsc::channel();
        for id in 1..=2 {
            grant(id);
            let sender = sender.clone();
            backend.begin_snapshot(move |snapshot| sender.send(snapshot).unwrap());
        }
        grant(3);
        assert!(snapshots.try_recv().is_err() && backend.is_claimed_by_raft());
        backend.flush().unwrap();
        assert!(!backend.is_claimed_by_raft());
        assert_eq!(content(backend.db()), (3, 3));
        for expected in [(1, 1), (2, 2)] {
            let path = dir.path().join(format!("copy {}", expected.0));
            std::io::copy(&mut snapshots.try_recv().unwrap(), &mut std::fs::File::create(&path).unwrap()).unwrap();
            assert_eq!(content(&Db::open(path, db::Options::default()).unwrap()), expected);
        }
    }
}
