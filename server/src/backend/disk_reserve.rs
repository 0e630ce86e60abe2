//! Keeps disk space free for the writes that a member cannot refuse.
//!
//! A member cannot write its log to a full disk, and would stop. So some space is kept free for deletions, compactions,
//! the end of leases and the alarm itself. The space is not allocated: writes are refused while it is still free.

use std::{
    path::Path,
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use forebay_storage::{
    db::Db,
    disk::{Disk, Space},
};
use parking_lot::Mutex;

use super::tombstone_space::TombstoneSpace;

/// The largest reserve in bytes, without the part for leases.
const RESERVE_MAX: u64 = 64 << 20;
/// On a small disk, the reserve is this fraction of the disk: one eighth.
const RESERVE_PART: u64 = 8;
/// The most that a defragmentation writes between two of its checks.
const COPY_STEP: u64 = 64 << 20;
/// The time that the file system gets to free the reserve after a snapshot has replaced the db file.
const FREEING_TIME: Duration = Duration::from_secs(3);

/// The reason why a copy was given up.
pub(super) const NO_ROOM_FOR_COPY: &str = "the disk has no room for a copy of the db file";

/// The space that writes may still use.
#[derive(Debug)]
pub(crate) struct DiskReserve {
    /// Free bytes beyond the reserve at the last check, minus the writes since then. Below zero, writes are refused.
    room: AtomicI64,
    /// The bytes of accepted writes since the last check.
    taken: AtomicI64,
    /// The bytes that the tombstones of all leased keys will add to the db.
    tombstones: AtomicU64,
    pub(crate) deletes: TombstoneSpace,
    second_db: Mutex<SecondDb>,
}

/// How close a member's disks are to being full. The numbers are the values of `forebay_server_disk_pressure`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DiskPressure {
    None = 0,
    /// A second db file may not fit, or a few more log files would reach the reserve.
    Low = 1,
    /// The reserve is in use, so writes are refused.
    Full = 2,
}

/// The state of the disk of the db file or of that of the log, whichever is worse.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskUsage {
    pub(crate) free: u64,
    pub(crate) pressure: DiskPressure,
}

/// A db file that is on the disk beside the current one, because of a snapshot from the leader.
#[derive(Debug)]
enum SecondDb {
    None,
    Receiving,
    FreeingSince(Instant),
}

/// Lends the reserve to a snapshot from the leader until it is dropped.
pub(crate) struct SnapshotLoan<'r>(&'r DiskReserve);

impl Drop for SnapshotLoan<'_> {
    fn drop(&mut self) {
        *self.0.second_db.lock() = SecondDb::FreeingSince(Instant::now());
    }
}

impl Default for DiskReserve {
    fn default() -> DiskReserve {
        DiskReserve {
            room: AtomicI64::new(i64::MAX),
            taken: AtomicI64::new(0),
            tombstones: AtomicU64::new(0),
            deletes: TombstoneSpace::default(),
            second_db: Mutex::new(SecondDb::None),
        }
    }
}

impl DiskReserve {
    pub(crate) fn is_short(&self) -> bool {
        !self.has_room(0)
    }

    /// Returns true if a few more log files would reach the reserve.
    pub(crate) fn is_low(&self) -> bool {
        !self.has_room(2 * RESERVE_MAX.cast_signed())
    }

    pub(crate) fn has_room(&self, bytes: i64) -> bool {
        self.room.load(Ordering::Relaxed) >= bytes
    }

    /// Accepts a write of this size if there is room. Counting each write is necessary because a fast disk could fill
    /// up between two checks.
    pub(crate) fn try_reserve(&self, bytes: u64) -> bool {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX / 4);
        // A write needs space in the log and in the db file.
        let needed = bytes.saturating_mul(2);
        let left = |room: i64| Some(room.saturating_sub(needed));
        let had = self.room.try_update(Ordering::Relaxed, Ordering::Relaxed, left);
        let is_in = had.is_ok_and(|room| room >= needed);
        if is_in {
            self.taken.fetch_add(bytes, Ordering::Relaxed);
        }
        is_in
    }

    /// Lets a snapshot from the leader take the reserve. The member writes nothing else meanwhile, and one of its two
    /// db files is deleted afterwards. An alarm would outlast that, and make the whole cluster read-only.
    pub(crate) fn lend_to_snapshot(&self) -> SnapshotLoan<'_> {
        *self.second_db.lock() = SecondDb::Receiving;
        SnapshotLoan(self)
    }

    fn is_lent(&self) -> bool {
        match *self.second_db.lock() {
            SecondDb::None => false,
            SecondDb::Receiving => true,
            SecondDb::FreeingSince(since) => since.elapsed() < FREEING_TIME,
        }
    }

    /// Checks the free space for the db and the log. `tombstones` are the bytes that the end of all leases would add.
    /// Returns `None` if the free space is unknown.
    pub(crate) fn measure(&self, disk: &dyn Disk, db: &Db, wal_dir: &Path, tombstones: u64) -> Option<DiskUsage> {
        self.tombstones.store(tombstones, Ordering::Relaxed);
        // Recently accepted writes are in the log, but may not be in the db file yet.
        let pending = self.taken.swap(0, Ordering::Relaxed);
        // If the free space is unknown, writes are accepted until one fails.
        let [of_db, of_wal] = if self.is_lent() { [None; 2] } else { [db.disk_space().ok(), disk.space(wal_dir).ok()] };
        let spaces = [of_db.map(|space| self.without_tombstones(space, db)), of_wal];
        let room = spaces.into_iter().flatten().map(room).min().unwrap_or(i64::MAX);
        self.room.store(room.saturating_sub(pending), Ordering::Relaxed);
        self.deletes.measure(db, of_db.map(|space| space.free));
        let pressures = spaces.into_iter().zip([db.size(), 0]).filter_map(|(space, copy)| Some(pressure(space?, copy)));
        let free = [of_db, of_wal].into_iter().flatten().map(|space| space.free).min()?;
        Some(DiskUsage { free, pressure: pressures.max()? })
    }

    /// The space of the db's disk, without that for the tombstones of leased keys.
    pub(crate) fn db_space(&self, db: &Db) -> Option<Space> {
        db.disk_space().ok().map(|space| self.without_tombstones(space, db))
    }

    fn without_tombstones(&self, space: Space, db: &Db) -> Space {
        // Tombstones fill the free pages of the db first.
        let free_pages = db.size().saturating_sub(db.size_in_use());
        let owed = self.tombstones.load(Ordering::Relaxed).saturating_sub(free_pages);
        Space { free: space.free.saturating_sub(owed), ..space }
    }

    /// Returns a check that stops a copy of the db file before it takes the reserve, and so makes the cluster
    /// read-only. If the reserve is already in use, a copy is the way out, and is not stopped.
    pub(crate) fn copy_guard(&self, db: &Db) -> impl Fn() -> Option<&'static str> {
        let has_room = move |bytes: u64| self.db_space(db).is_none_or(|space| room(space) >= bytes.cast_signed());
        // The copy may be much smaller than the pages in use, so it is also tried if those do not fit.
        let (had_room, needed) = (has_room(0), if has_room(db.size_in_use()) { 0 } else { COPY_STEP });
        move || (had_room && !has_room(needed)).then_some(NO_ROOM_FOR_COPY)
    }
}

/// The free bytes beyond the reserve.
pub(crate) fn room(space: Space) -> i64 {
    let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    signed(space.free) - signed(reserve(space))
}

fn reserve(space: Space) -> u64 {
    RESERVE_MAX.min(space.total / RESERVE_PART)
}

/// Judges a disk that should have room for a `copy` of this size, and for twice the reserve beside the reserve.
fn pressure(space: Space, copy: u64) -> DiskPressure {
    match u64::try_from(room(space)) {
        Err(_) => DiskPressure::Full,
        Ok(room) if room < copy.saturating_add(2 * reserve(space)) => DiskPressure::Low,
        Ok(_) => DiskPressure::None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use forebay_storage::{db::Options, disk::sim::SimDisk};

    use super::*;

    #[test]
    fn a_snapshot_may_take_the_reserve_until_the_old_file_is_freed() {
        let (disk, dir, reserve) = (SimDisk::new(), Path::new("/data"), DiskReserve::default());
        disk.create_dir_all(dir).unwrap();
        let db = Db::open(dir.join("db"), Options { disk: Arc::new(disk.clone()), ..Options::default() }).unwrap();
        let is_short = || {
            reserve.measure(&disk, &db, dir, 0);
            reserve.is_short()
        };
        disk.report_free(1 << 20);
        assert!(is_short());
        let loan = reserve.lend_to_snapshot();
        assert!(!is_short());
        drop(loan);
        assert!(!is_short());
        *reserve.second_db.lock() = SecondDb::FreeingSince(Instant::now().checked_sub(FREEING_TIME).unwrap());
        assert!(is_short());
    }

    #[test]
    fn the_reserve_is_64_mib_or_an_eighth_of_a_small_disk() {
        let room = |free, total| room(Space { free, total });
        assert_eq!((room((64 << 20) - 1, 100 << 30), room(64 << 20, 100 << 30)), (-1, 0));
        assert_eq!((room((25 << 20) - 1, 200 << 20), room(25 << 20, 200 << 20)), (-1, 0));
    }

    #[test]
    fn a_disk_is_low_before_it_is_full_and_earlier_with_a_large_db_file() {
        use DiskPressure::{Full, Low, None};
        let with_free = |mib: u64, copy_mib: u64| pressure(Space { free: mib << 20, total: 100 << 30 }, copy_mib << 20);
        assert_eq!([63, 64, 191, 192].map(|mib| with_free(mib, 0)), [Full, Low, Low, None]);
        assert_eq!([2191, 2192].map(|mib| with_free(mib, 2000)), [Low, None]);
    }

    #[test]
    fn writes_accepted_between_two_measurements_fit_into_log_and_db() {
        let reserve = DiskReserve { room: AtomicI64::new(100), ..DiskReserve::default() };
        assert!(reserve.try_reserve(30) && reserve.try_reserve(20) && !reserve.is_short());
        assert!(!reserve.try_reserve(1) && reserve.is_short());
        assert!(DiskReserve::default().try_reserve(u64::MAX), "nobody has looked yet");
    }
}
