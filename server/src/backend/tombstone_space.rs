//! Counts the disk space that the tombstones of deletes may take. They may use the reserve, because deleting is how to
//! free space.

use std::sync::atomic::{AtomicU64, Ordering};

use forebay_storage::db::Db;
use tonic::Status;

/// Tombstones of up to this many bytes are never refused.
const SMALL_DELETE: u64 = 1 << 20;
/// The space that is left while the db could double.
const UNLIMITED: u64 = u64::MAX;

/// The disk space for tombstones.
#[derive(Debug)]
pub(crate) struct TombstoneSpace {
    left: AtomicU64,
    /// The bytes of accepted tombstones since the last measurement. They may not be in the db file yet.
    taken: AtomicU64,
}

impl Default for TombstoneSpace {
    fn default() -> TombstoneSpace {
        TombstoneSpace { left: AtomicU64::new(UNLIMITED), taken: AtomicU64::new(0) }
    }
}

impl TombstoneSpace {
    pub(crate) fn fits_any_delete(&self) -> bool {
        self.left.load(Ordering::Relaxed) == UNLIMITED
    }

    /// Returns true if there is room for tombstones of this many bytes.
    pub(crate) fn fits(&self, bytes: u64) -> bool {
        left_after(self.left.load(Ordering::Relaxed), bytes).is_some()
    }

    /// Accepts a delete whose tombstones take this many bytes, if the db can grow by as much.
    pub(crate) fn reserve(&self, bytes: u64) -> Result<(), Status> {
        if let Err(left) = self.left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left_after(left, bytes)) {
            return Err(Status::resource_exhausted(format!(
                "forebay: the delete needs {} MiB of disk space until the next compaction, but there are only {} MiB; \
                 delete fewer keys at a time, and compact in between",
                bytes.div_ceil(1 << 20),
                left >> 20
            )));
        }
        self.taken.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Computes the space from the free bytes of the db's disk. If those are `None`, any delete fits.
    pub(super) fn measure(&self, db: &Db, free: Option<u64>) {
        let (in_use, taken) = (db.size_in_use(), self.taken.swap(0, Ordering::Relaxed));
        // A quarter of the free space stays for the log, and for the pages that a compaction copies.
        let left = free.map(|free| (free / 4 * 3 + db.size().saturating_sub(in_use)).saturating_sub(taken));
        self.left.store(left.filter(|left| *left < in_use).unwrap_or(UNLIMITED), Ordering::Relaxed);
    }
}

/// The space that is left after a delete, or `None` if the delete does not fit.
fn left_after(left: u64, bytes: u64) -> Option<u64> {
    match left {
        UNLIMITED => Some(UNLIMITED),
        _ => (bytes <= SMALL_DELETE.max(left)).then(|| left.saturating_sub(bytes)),
    }
}
