//! Watches the free disk space, and raises the NOSPACE alarm before a disk is full.

use std::time::Duration;

use crate::{member::Member, propose::DISK_FULL};

/// The interval between two checks.
const INTERVAL: Duration = Duration::from_millis(250);

impl Member {
    /// Updates the reserve from the free disk space.
    pub(crate) fn refresh_disk_reserve(&self) {
        // A tombstone takes less space in the db file than in memory, so this estimate is enough.
        let (backend, tombstones) = (&self.0.backend, self.lessor().memory().tombstones);
        backend.reserve.measure(&*self.0.disk, backend.db(), &self.config().wal_path(), tombstones);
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
            if looked.await.is_ok() && member.0.backend.reserve.is_short() {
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
