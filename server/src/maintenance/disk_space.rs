//! Watches the free disk space, and stops writes before a disk is full.
//!
//! A member cannot write its log to a full disk, and would stop. So some space is kept free for deletions, compactions
//! and the alarm itself. The space is not allocated: writes are refused while it is still free.

use std::{
    path::Path,
    sync::atomic::{AtomicI64, Ordering},
    time::Duration,
};

use forebay_storage::{
    db::Db,
    disk::{Disk, Space},
};

use crate::{member::Member, propose::DISK_FULL};

/// The largest reserve in bytes.
const RESERVE_MAX: u64 = 64 << 20;
/// On a small disk, the reserve is this fraction of the disk: one eighth.
const RESERVE_PART: u64 = 8;
/// The most that a defragmentation writes between two of its checks.
const COPY_STEP: u64 = 64 << 20;
/// The interval between two checks.
const INTERVAL: Duration = Duration::from_millis(250);

/// The space that writes may still use.
#[derive(Debug)]
pub(crate) struct DiskReserve {
    /// Free bytes beyond the reserve at the last check, minus the writes since then. Below zero, writes are refused.
    room: AtomicI64,
    /// The bytes of accepted writes since the last check.
    taken: AtomicI64,
}

impl Default for DiskReserve {
    fn default() -> DiskReserve {
        DiskReserve { room: AtomicI64::new(i64::MAX), taken: AtomicI64::new(0) }
    }
}

impl DiskReserve {
    pub(crate) fn is_short(&self) -> bool {
        self.room.load(Ordering::Relaxed) < 0
    }

    /// Accepts a write of this size if there is room. Counting each write is necessary because a fast disk could fill
    /// up between two checks.
    pub(crate) fn try_reserve(&self, bytes: u64) -> bool {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX / 4);
        // A write needs space in the log and in the db file.
        let needed = bytes.saturating_mul(2);
        let left = |room: i64| Some(room.saturating_sub(needed));
        let had = self.room.fetch_update(Ordering::Relaxed, Ordering::Relaxed, left);
        let is_in = had.is_ok_and(|room| room >= needed);
        if is_in {
            self.taken.fetch_add(bytes, Ordering::Relaxed);
        }
        is_in
    }

    /// Checks the free space of the disks with these directories.
    pub(crate) fn measure(&self, disk: &dyn Disk, directories: [&Path; 2]) {
        // Recently accepted writes are in the log, but may not be in the db file yet.
        let pending = self.taken.swap(0, Ordering::Relaxed);
        // If the free space is unknown, writes are accepted until one fails.
        let room = |directory: &Path| disk.space(directory).map_or(i64::MAX, room);
        let room = directories.into_iter().map(room).min().unwrap_or(i64::MAX);
        self.room.store(room.saturating_sub(pending), Ordering::Relaxed);
    }
}

/// The free bytes beyond the reserve.
pub(super) fn room(space: Space) -> i64 {
    let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    signed(space.free) - signed(RESERVE_MAX.min(space.total / RESERVE_PART))
}

/// Returns a check that stops a copy of the db file before it takes the reserve, and so makes the cluster read-only. If
/// the reserve is already in use, a copy is the way out, and is not stopped.
pub(super) fn copy_guard(db: &Db) -> impl Fn() -> Option<&'static str> {
    let has_room = move |bytes: u64| db.disk_space().map_or(true, |space| room(space) >= bytes.cast_signed());
    // The copy may be much smaller than the pages in use, so it is also tried if those do not fit.
    let (had_room, needed) = (has_room(0), if has_room(db.size_in_use()) { 0 } else { COPY_STEP });
    move || (had_room && !has_room(needed)).then_some("the disk has no room for a copy of the db file")
}

impl Member {
    /// Updates the reserve from the free disk space.
    pub(crate) fn refresh_disk_reserve(&self) {
        let config = self.config();
        self.0.reserve.measure(&*self.0.disk, [&config.data_dir, &config.wal_path()]);
    }
}

/// Checks the disks at regular intervals, and raises the NOSPACE alarm if necessary. Ends when the member stops.
pub(crate) async fn watch(member: Member) {
    let work = async {
        loop {
            let looked = member.blocking(|member| {
                member.refresh_disk_reserve();
                Ok(())
            });
            if looked.await.is_ok() && member.0.reserve.is_short() {
                member.raise_nospace(DISK_FULL).await;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    };
    tokio::select! {
        () = work => {}
        () = member.draining() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_64_mib_or_an_eighth_of_a_small_disk() {
        let room = |free, total| room(Space { free, total });
        assert_eq!((room((64 << 20) - 1, 100 << 30), room(64 << 20, 100 << 30)), (-1, 0));
        assert_eq!((room((25 << 20) - 1, 200 << 20), room(25 << 20, 200 << 20)), (-1, 0));
    }

    #[test]
    fn writes_accepted_between_two_measurements_fit_into_log_and_db() {
        let reserve = DiskReserve { room: AtomicI64::new(100), taken: AtomicI64::new(0) };
        assert!(reserve.try_reserve(30) && reserve.try_reserve(20) && !reserve.is_short());
        assert!(!reserve.try_reserve(1) && reserve.is_short());
        assert!(DiskReserve::default().try_reserve(u64::MAX), "nobody has looked yet");
    }
}
