//! Shrinks the db file after a compaction, by copying it without its free pages.
//!
//! Nothing is committed during a copy, so it gives way to work that cannot wait, and is tried again afterwards.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use forebay_storage::disk::Space;

use crate::backend::{Backend, disk_reserve::room};

/// Free space in the file that is always kept for new data. The limit is this or 30 % of the space in use, whichever is
/// larger.
const SPARE_BYTES: u64 = 32 << 20;
/// Disk space that must remain beside the copy and the reserve, for the writes meanwhile: twice the copy, within these
/// limits. The upper one has room for a segment of the log.
const MARGIN_MIN: u64 = 32 << 20;
const MARGIN_MAX: u64 = 96 << 20;

/// The pause before a copy that has given way is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// After this many copies in a row have given way, the next one gives way only to raft, and follows a longer pause.
/// Otherwise the member might copy all the time, and never finish.
const INTERRUPTIONS_MAX: u32 = 2;
const LONG_RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Decides when the file is copied.
#[derive(Debug, Default)]
pub(super) struct Shrinker {
    /// The bytes of keys and values that the last compaction has removed.
    last_removed_bytes: u64,
    /// Set while the file must be looked at, to its [`FileUsage::churn`].
    due: Option<u64>,
    interruptions: u32,
}

impl Shrinker {
    /// Notes a finished compaction.
    pub(super) fn compacted(&mut self, removed_bytes: u64) {
        let churn = std::mem::replace(&mut self.last_removed_bytes, removed_bytes).min(removed_bytes);
        self.due = Some(self.due.map_or(churn, |earlier| earlier.min(churn)));
    }

    /// The time after which [`Shrinker::run`] must be called again, even without a compaction.
    pub(super) fn retry_after(&self) -> Duration {
        match self.due {
            None => Duration::MAX,
            Some(_) if self.interruptions < INTERRUPTIONS_MAX => RETRY_PAUSE,
            Some(_) => LONG_RETRY_PAUSE,
        }
    }

    /// Copies the file if that is due, and if it is fragmented. This rewrites at most a few times its free space.
    pub(super) fn run(&mut self, backend: &Backend, is_compaction_urgent: &dyn Fn() -> bool) {
        let Some(churn) = self.due else { return };
        let may_yield = self.interruptions < INTERRUPTIONS_MAX;
        let urgent_work = || {
            if backend.is_claimed_by_raft() {
                Some("raft needs the file for a snapshot")
            } else if may_yield && backend.is_claimed_by_client() {
                Some("a backup or a hash waits for the file")
            } else {
                (may_yield && is_compaction_urgent()).then_some("a compaction is urgent")
            }
        };
        if urgent_work().is_some() {
            return;
        }
        // A running backup keeps the removed pages in use, but a copy leaves them out.
        let usage = FileUsage { size: backend.db().size(), in_use: backend.db().size_of_content(), churn };
        match usage.is_fragmented().then(|| copy(backend, usage, &urgent_work)).flatten() {
            Some(reason) => {
                tracing::info!(reason, "the free space of the db file will be released later");
                self.interruptions += 1;
            }
            None => (self.due, self.interruptions) = (None, 0),
        }
    }
}

/// Copies the file. Returns the urgent work to which the copy has given way, if it has.
fn copy(backend: &Backend, usage: FileUsage, urgent_work: &dyn Fn() -> Option<&'static str>) -> Option<&'static str> {
    let (reserve, db) = (&backend.reserve, backend.db());
    if reserve.db_space(db).is_some_and(|disk| !usage.can_be_copied(disk)) {
        tracing::info!(usage.size, usage.in_use, "the db file keeps its size, because the disk has no room for a copy");
        return None;
    }
    let (disk_guard, interrupted_by) = (reserve.copy_guard(db), Cell::new(None));
    let obstacle = || {
        interrupted_by.set(urgent_work());
        let for_writers = || backend.is_half_full().then_some("it would block writers");
        interrupted_by.get().or_else(for_writers).or_else(&disk_guard)
    };
    tracing::info!(usage.size, usage.in_use, "releasing the free space of the db file");
    if let Err(status) = backend.defragment(Instant::now(), &obstacle)
        && interrupted_by.get().is_none()
    {
        tracing::warn!(error = status.message(), "cannot release the free space of the db file");
    }
    interrupted_by.get()
}

/// The state of the db file after a compaction.
#[derive(Clone, Copy, Debug)]
struct FileUsage {
    size: u64,
    in_use: u64,
    /// The bytes of keys and values that each of the last two compactions has removed, at least.
    churn: u64,
}

impl FileUsage {
    /// Returns true if the file has much more free space than the writes until the next compaction will need.
    fn is_fragmented(self) -> bool {
        // Small values take up to twice their size in pages.
        self.size.saturating_sub(self.in_use + 2 * self.churn) > SPARE_BYTES.max(self.in_use * 3 / 10)
    }

    /// Returns true if the copy fits on the disk without raising the NOSPACE alarm.
    fn can_be_copied(self, disk: Space) -> bool {
        match u64::try_from(room(disk)) {
            Ok(room) => self.in_use + (2 * self.in_use).clamp(MARGIN_MIN, MARGIN_MAX) <= room,
            // The alarm is raised already, and a small copy is the way out.
            Err(_) => 2 * self.in_use < disk.free,
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_storage::{
        db::{Db, Options},
        schema,
    };

    use super::*;
    use crate::{backend::CommitInterval, metrics::BackendMetrics};

    /// Returns a backend whose file has 20 MB in use and 50 MB free, its metrics, and a shrinker that knows of that.
    fn fragmented(dir: &std::path::Path) -> (Backend, BackendMetrics, Shrinker) {
        let db = Db::open(dir.join("db"), Options { sync: false, ..Options::default() }).unwrap();
        let value = vec![1; 1_000_000];
        for (keys, value) in [(0..70_u8, &value[..]), (0..50, &[][..])] {
            let mut txn = db.begin_write().unwrap();
            schema::create(&mut txn).unwrap();
            let mut bucket = txn.create_bucket_if_missing(b"filling").unwrap();
            keys.for_each(|key| bucket.put(&[key], value).unwrap());
            txn.commit().unwrap();
        }
        let interval = CommitInterval { interval: RETRY_PAUSE, limit: 100, bytes_max: usize::MAX };
        let metrics = BackendMetrics::register(&Default::default()).unwrap();
        let mut shrinker = Shrinker::default();
        shrinker.compacted(50_000_000);
        (Backend::new(db, 0, 0, interval, metrics.clone(), drop), metrics, shrinker)
    }

    fn is_small(backend: &Backend) -> bool {
        backend.db().size() < 30 << 20
    }

    #[test]
    fn a_copy_gives_way_to_a_snapshot_and_is_tried_again_without_a_compaction() {
        let dir = tempfile::tempdir().unwrap();
        let (backend, metrics, mut shrinker) = fragmented(dir.path());
        // Raft asks for a snapshot at the last check before the copy begins.
        let checks = Cell::new(0);
        shrinker.run(&backend, &|| {
            if checks.replace(checks.get() + 1) == 1 {
                backend.begin_snapshot(drop);
            }
            false
        });
        assert_eq!(metrics.defragment_seconds.get_sample_count(), 1);
        shrinker.run(&backend, &|| false);
        assert!(!is_small(&backend) && shrinker.retry_after() == RETRY_PAUSE);
        backend.flush().unwrap();
        shrinker.run(&backend, &|| false);
        assert!(is_small(&backend) && shrinker.retry_after() == Duration::MAX);
    }

    #[test]
    fn urgent_compactions_interrupt_only_two_copies_in_a_row() {
        let dir = tempfile::tempdir().unwrap();
        let (backend, metrics, mut shrinker) = fragmented(dir.path());
        let has_shrunk = [(); 3].map(|()| {
            shrinker.run(&backend, &|| metrics.defragmenting.get() == 1);
            // So much would be kept for later writes, if no copy were due.
            shrinker.compacted(50_000_000);
            is_small(&backend)
        });
        assert_eq!(has_shrunk, [false, false, true]);
    }

    fn usage(size: u64, in_use: u64, churn: u64) -> FileUsage {
        FileUsage { size: size << 20, in_use: in_use << 20, churn: churn << 20 }
    }

    #[test]
    fn space_that_the_next_writes_need_is_kept() {
        assert!(usage(144, 100, 0).is_fragmented() && !usage(144, 100, 42).is_fragmented());
        assert!(!usage(130, 100, 0).is_fragmented() && !usage(1250, 1000, 0).is_fragmented());
        assert!(usage(500, 100, 42).is_fragmented(), "a burst is over");
    }

    #[test]
    fn a_copy_never_takes_the_reserve_of_a_disk_that_has_one() {
        let fits = |in_use, free: u64| usage(1000, in_use, 0).can_be_copied(Space { free: free << 20, total: 1 << 40 });
        assert!(fits(200, 360) && !fits(200, 359) && !fits(200, 150));
        assert!(fits(6, 150) && !fits(6, 100));
        assert!(fits(10, 40) && !fits(30, 40), "the alarm is raised already");
    }
}
