//! Decides if a member shrinks its db file after a compaction. It does so by copying the file without its free pages.

use forebay_storage::disk::Space;

use crate::backend::disk_reserve::room;

/// Free space in the file that is always kept for new data. The limit is this or 30 % of the space in use, whichever is
/// larger.
const SPARE_BYTES: u64 = 32 << 20;
/// Disk space that must remain beside the copy and the reserve, for the writes meanwhile: twice the copy, within these
/// limits. The upper one has room for a segment of the log.
const MARGIN_MIN: u64 = 32 << 20;
const MARGIN_MAX: u64 = 96 << 20;

/// The state of the db file after a compaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileUsage {
    pub(super) size: u64,
    pub(super) in_use: u64,
    /// The bytes of keys and values that each of the last two compactions has removed, at least.
    pub(super) churn: u64,
}

impl FileUsage {
    /// Returns true if the file has much more free space than the writes until the next compaction will need.
    pub(super) fn is_fragmented(self) -> bool {
        // Small values take up to twice their size in pages.
        self.size.saturating_sub(self.in_use + 2 * self.churn) > SPARE_BYTES.max(self.in_use * 3 / 10)
    }

    /// Returns true if the copy fits on the disk without raising the NOSPACE alarm.
    pub(super) fn can_be_copied(self, disk: Space) -> bool {
        match u64::try_from(room(disk)) {
            Ok(room) => self.in_use + (2 * self.in_use).clamp(MARGIN_MIN, MARGIN_MAX) <= room,
            // The alarm is raised already, and a small copy is the way out.
            Err(_) => 2 * self.in_use < disk.free,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
