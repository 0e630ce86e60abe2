//! Removes old versions after a compaction, in small steps while the member serves requests.
//!
//! A compaction takes effect at once: from then on, reads below its revision fail. The memory and the file space are
//! freed afterwards by a thread. It works in small steps with pauses, and holds the lock of the keyspace for one step
//! at a time.

use std::{
    cell::RefCell,
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
        mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    },
    thread::JoinHandle,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use forebay_keyspace::{CompactStep, HashJob, Keyspace, Version, cold::ValueError};
use forebay_storage::{
    failpoint::{Point, reach},
    schema,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::{memory::MemoryLimit, shrink::Shrinker};
use crate::{
    backend::{Backend, BackendOp},
    metrics::CompactionMetrics,
    quotas::Quotas,
    raft::panic_text,
};

/// The size of a page in the db file.
const PAGE_BYTES: u64 = 4096;
/// The bytes that a commit may copy even if the file has no free space.
const COPIED_BYTES_MIN: u64 = 1 << 20;

/// The longest pause between two steps while the member needs the memory.
const URGENT_PAUSE: Duration = Duration::from_millis(1);

/// The speed of compactions.
#[derive(Clone, Debug)]
pub struct CompactionPace {
    /// The number of revisions in one step.
    pub limit: usize,
    /// The pause between two steps.
    pub pause: Duration,
    /// The pause is shorter while keys fill this limit.
    pub(crate) memory: Arc<MemoryLimit>,
}

impl CompactionPace {
    fn next_pause(&self) -> Duration {
        if self.memory.needs_compaction() { self.pause.min(URGENT_PAUSE) } else { self.pause }
    }
}

/// Counts the compactions whose versions are not all removed yet.
#[derive(Clone, Debug, Default)]
pub struct CompactionBacklog(Arc<AtomicUsize>);

impl CompactionBacklog {
    pub fn is_empty(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }
}

/// A handle of the compaction thread.
#[derive(Clone, Debug)]
pub struct Compactor {
    requests: Sender<CompactionRequest>,
    backlog: CompactionBacklog,
}

#[derive(Debug)]
struct CompactionRequest {
    revision: i64,
    hash: Option<HashJob>,
    done: oneshot::Sender<()>,
}

impl Compactor {
    /// Starts the thread. It ends after its current step when the last [`Compactor`] is dropped. An unfinished
    /// compaction continues after the next start of the member. If the thread panics, `fail` is called with the panic
    /// message.
    pub fn start(
        keyspace: Arc<Mutex<Keyspace>>,
        quotas: Arc<Quotas>,
        backend: Arc<Backend>,
        pace: CompactionPace,
        metrics: CompactionMetrics,
        release_memory: fn(),
        fail: impl FnOnce(String) + Send + 'static,
    ) -> (Compactor, JoinHandle<()>) {
        let (compactor, compaction) = Compactor::new(keyspace, quotas, backend, pace.limit, metrics);
        let run = move || {
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(compaction, &pace, release_memory))) {
                fail(format!("compaction failed: {}", panic_text(&*panic)));
            }
        };
        let thread = std::thread::Builder::new().name("compactor".into()).spawn(run).expect("a thread can be started");
        (compactor, thread)
    }

    /// Does the same as [`Compactor::start`], but without a thread: the caller does the work by calling
    /// [`Compaction::step`].
    pub(crate) fn new(
        keyspace: Arc<Mutex<Keyspace>>,
        quotas: Arc<Quotas>,
        backend: Arc<Backend>,
        limit: usize,
        metrics: CompactionMetrics,
    ) -> (Compactor, Compaction) {
        let (sender, scheduled) = channel();
        let compactor = Compactor { requests: sender, backlog: CompactionBacklog::default() };
        let compaction = Compaction {
            scheduled,
            waiting: VecDeque::new(),
            current: None,
            backlog: compactor.backlog.clone(),
            shrinker: Shrinker::default(),
            keyspace,
            quotas,
            backend,
            limit,
            metrics,
        };
        (compactor, compaction)
    }

    pub fn backlog(&self) -> &CompactionBacklog {
        &self.backlog
    }

    /// Schedules the removals of the compaction at `revision`, which the keyspace has already accepted. The receiver
    /// resolves when the removals are durable. It fails if the member stops before that.
    pub fn schedule(&self, revision: i64, hash: Option<HashJob>) -> oneshot::Receiver<()> {
        let (done, finished) = oneshot::channel();
        self.backlog.0.fetch_add(1, Ordering::Relaxed);
        // If the thread has ended, the member is stopping. `done` is dropped then, so the receiver fails.
        let _ = self.requests.send(CompactionRequest { revision, hash, done });
        finished
    }
}

fn run(mut compaction: Compaction, pace: &CompactionPace, release_memory: fn()) {
    loop {
        // The thread waits for messages during the pause, so that it notices at once when the member stops. The member
        // must not wait for a long compaction, nor for one whose revision will never be published.
        let has_more = compaction.step();
        compaction.shrink_file(&pace.memory);
        let another = match has_more || !compaction.waiting.is_empty() {
            true => compaction.scheduled.recv_timeout(pace.next_pause()),
            false => {
                release_memory();
                compaction.scheduled.recv_timeout(compaction.shrinker.retry_after())
            }
        };
        match another {
            Ok(another) => compaction.waiting.push_back(another),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// The state of the compaction thread.
#[derive(Debug)]
pub(crate) struct Compaction {
    scheduled: Receiver<CompactionRequest>,
    waiting: VecDeque<CompactionRequest>,
    current: Option<RunningCompaction>,
    backlog: CompactionBacklog,
    shrinker: Shrinker,
    keyspace: Arc<Mutex<Keyspace>>,
    quotas: Arc<Quotas>,
    backend: Arc<Backend>,
    limit: usize,
    metrics: CompactionMetrics,
}

/// A compaction in progress.
#[derive(Debug)]
struct RunningCompaction {
    revision: i64,
    done: oneshot::Sender<()>,
    began: Instant,
    is_first: bool,
    removed_bytes: u64,
    /// An estimate of the bytes that the next commit copies because of this compaction.
    bytes_to_copy: u64,
}

impl Compaction {
    /// Does one step. Returns true if there is more to do.
    pub(crate) fn step(&mut self) -> bool {
        self.waiting.extend(self.scheduled.try_iter());
        let Some(mut current) = self.current.take().or_else(|| self.begin()) else { return false };
        if self.backend.is_behind() {
            self.current = Some(current);
            return true;
        }
        let stepped = step(current.revision, &self.keyspace, &self.quotas, &self.backend, self.limit);
        stepped.observe(&self.metrics, std::mem::take(&mut current.is_first));
        current.removed_bytes += stepped.removed_bytes;
        current.bytes_to_copy += stepped.removed_bytes + PAGE_BYTES * stepped.removed as u64;
        if stepped.is_last {
            self.finish(current);
        } else {
            self.commit_before_the_file_grows(&mut current);
            self.current = Some(current);
        }
        self.current.is_some() || !self.waiting.is_empty()
    }

    /// A commit copies the neighbours of each removed version, and frees their old pages only afterwards. One large
    /// commit would grow the file, perhaps beyond its quota.
    fn commit_before_the_file_grows(&self, current: &mut RunningCompaction) {
        let db = self.backend.db();
        if current.bytes_to_copy > COPIED_BYTES_MIN.max(db.size().saturating_sub(db.size_in_use()) / 2) {
            current.bytes_to_copy = 0;
            // If the file cannot be written, the member stops.
            let _ = self.backend.flush();
        }
    }

    fn begin(&mut self) -> Option<RunningCompaction> {
        let CompactionRequest { revision, hash, done } = self.waiting.pop_front()?;
        if let Some(Err(error)) = hash.map(|hash| hash.run(&|| !self.backend.is_stopping()))
            && error != ValueError::Cancelled
        {
            tracing::error!(%error, revision, "cannot hash the keys for a comparison with other members");
        }
        Some(RunningCompaction {
            revision,
            done,
            began: Instant::now(),
            is_first: true,
            removed_bytes: 0,
            bytes_to_copy: 0,
        })
    }

    fn finish(&mut self, current: RunningCompaction) {
        self.metrics.total_millis.observe(millis(current.began.elapsed()));
        self.metrics.last.set(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64);
        // If the file cannot be written, the member stops, and `done` is dropped.
        let flushed = self.backend.flush();
        self.backlog.0.fetch_sub(1, Ordering::Relaxed);
        if flushed.is_err() {
            return;
        }
        let db = self.backend.db();
        // This is etcd's log message. Tools wait for it.
        tracing::info!(
            "compact-revision" = current.revision,
            took = ?current.began.elapsed(),
            "current-db-size-bytes" = db.size(),
            "current-db-size-in-use-bytes" = db.size_in_use(),
            "finished scheduled compaction"
        );
        let _ = current.done.send(());
        self.shrinker.compacted(current.removed_bytes);
    }

    /// Shrinks the file between two compactions, if that is due.
    fn shrink_file(&mut self, memory: &MemoryLimit) {
        if self.current.is_some() {
            return;
        }
        let waiting = RefCell::new(&mut self.waiting);
        self.shrinker.run(&self.backend, &|| {
            let mut waiting = waiting.borrow_mut();
            waiting.extend(self.scheduled.try_iter());
            // Only the client of a physical compaction waits for its end.
            waiting.iter().any(|request| !request.done.is_closed() || memory.needs_compaction())
        });
    }
}

/// The result of one step.
struct CompactionStep {
    /// Set if this step finished the requested compaction.
    is_last: bool,
    /// The number of removed versions.
    removed: usize,
    /// The size of their keys and values.
    removed_bytes: u64,
    /// The time for which the step blocked writers.
    took: Duration,
}

impl CompactionStep {
    fn observe(&self, metrics: &CompactionMetrics, is_first: bool) {
        metrics.keys.inc_by(self.removed as u64);
        metrics.step_millis.observe(millis(self.took));
        if is_first {
            metrics.index_millis.observe(millis(self.took));
        }
    }
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

/// Does one step of the oldest unfinished compaction, until the one at `revision` is finished.
fn step(revision: i64, keyspace: &Mutex<Keyspace>, quotas: &Quotas, backend: &Backend, limit: usize) -> CompactionStep {
    // The removals are sent to the backend while the keyspace is locked. So they are ahead of all changes that are
    // applied later.
    reach(Point::CompactStep);
    let mut keyspace = keyspace.lock();
    let start = Instant::now();
    let mut removed_bytes = 0;
    let mut count = |version: &Version| {
        removed_bytes += version.size();
        quotas.compacted(version);
    };
    let (is_last, removed) = match keyspace.compact_step_showing(limit, &mut count) {
        // After a snapshot from the leader, the first compaction may be a later one. It waits for its own request's
        // hash.
        CompactStep::Waiting => (keyspace.compacting().next().is_some_and(|first| first > revision), 0),
        CompactStep::Removed(removed) => {
            let count = removed.len();
            backend.add_untracked([BackendOp::Compacted(removed)]);
            (false, count)
        }
        CompactStep::Finished(finished, removed) => {
            let count = removed.len();
            let mark = BackendOp::Put(schema::finished_compaction(finished));
            backend.add_untracked([BackendOp::Compacted(removed), mark]);
            reach(Point::CompactFinish);
            keyspace.republish();
            (finished >= revision, count)
        }
        CompactStep::Idle => (true, 0),
    };
    reach(Point::CompactStepped);
    // Hand the lock to a waiting write, because the pause before the next step may be zero.
    MutexGuard::unlock_fair(keyspace);
    CompactionStep { is_last, removed, removed_bytes, took: start.elapsed() }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use forebay_storage::db::{self, Db};
    use prometheus::Registry;

    use super::*;
    use crate::{backend, metrics::Metrics};

    fn fail(message: String) {
        panic!("{message}");
    }

    /// Returns a backend, and a keyspace at revision 101 whose versions are all of one key.
    fn store(dir: &Path) -> (Arc<Backend>, Keyspace, CompactionMetrics) {
        let db = Db::open(dir.join("db"), db::Options::default()).unwrap();
        let mut txn = db.begin_write().unwrap();
        schema::create(&mut txn).unwrap();
        txn.commit().unwrap();
        let pace = backend::CommitInterval { interval: Duration::from_millis(1), limit: 1, bytes_max: usize::MAX };
        let metrics = Metrics::register(&Registry::new()).unwrap();
        let backend = Arc::new(Backend::start(db, 0, 0, pace, metrics.backend, Default::default(), fail));

        let mut keyspace = Keyspace::new();
        for _ in 0..100 {
            keyspace.write().put(b"key", b"value", 0);
        }
        keyspace.publish();
        (backend, keyspace, metrics.compaction)
    }

    #[test]
    fn a_request_from_before_a_snapshot_does_not_block_later_ones() {
        let dir = tempfile::tempdir().unwrap();
        let (backend, mut keyspace, metrics) = store(dir.path());
        let hash = keyspace.compact(101).unwrap();
        keyspace.publish();
        let keyspace = Arc::new(Mutex::new(keyspace));
        let quotas = Arc::new(Quotas::new(keyspace.clone()));
        let (compactor, mut compaction) = Compactor::new(keyspace, quotas, backend.clone(), 1000, metrics);
        drop(compactor.schedule(50, None));
        let mut finished = compactor.schedule(101, hash);
        (0..10).for_each(|_| _ = compaction.step());
        assert_eq!(finished.try_recv(), Ok(()));
        backend.stop();
    }

    #[test]
    fn a_waiting_write_gets_the_keyspace_before_the_next_step() {
        let dir = tempfile::tempdir().unwrap();
        let (backend, mut keyspace, _) = store(dir.path());
        drop(keyspace.compact(101).unwrap());
        keyspace.publish();
        let keyspace = Arc::new(Mutex::new(keyspace));
        let quotas = Quotas::new(keyspace.clone());
        let steps = AtomicUsize::new(0);
        let wait_until_parked = || std::thread::sleep(Duration::from_millis(500));
        std::thread::scope(|scope| {
            let held = keyspace.lock();
            scope.spawn(|| {
                while !step(101, &keyspace, &quotas, &backend, 1).is_last {
                    steps.fetch_add(1, Ordering::Relaxed);
                }
            });
            wait_until_parked();
            let write = scope.spawn(|| {
                let _keyspace = keyspace.lock();
                steps.load(Ordering::Relaxed)
            });
            wait_until_parked();
            MutexGuard::unlock_fair(held);
            let waited = write.join().unwrap();
            assert!(waited <= 1, "the write waited for {waited} steps");
        });
        assert!(steps.into_inner() > 50);
        backend.stop();
    }

    #[test]
    fn stopping_does_not_wait_for_a_running_compaction() {
        let dir = tempfile::tempdir().unwrap();
        let (backend, mut keyspace, metrics) = store(dir.path());
        let hash = keyspace.compact(101).unwrap();
        keyspace.publish();
        let keyspace = Arc::new(Mutex::new(keyspace));
        let pace = CompactionPace { limit: 1, pause: Duration::from_secs(3600), memory: Arc::default() };
        let quotas = Arc::new(Quotas::new(keyspace.clone()));
        let (compactor, thread) =
            Compactor::start(keyspace.clone(), quotas, backend.clone(), pace, metrics, || (), fail);
        let mut finished = compactor.schedule(101, hash);
        drop(compactor);
        thread.join().unwrap();
        assert_eq!(finished.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert_eq!(keyspace.lock().compacting().collect::<Vec<_>>(), [101], "left for the next start");
        backend.stop();
    }
}
