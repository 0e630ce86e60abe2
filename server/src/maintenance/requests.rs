//! Maintenance that an operator or another member requests, and the limits on how much of it runs at a time.

use std::time::Instant;

use forebay_keyspace::RevisionHash;
use forebay_proto::etcdserverpb::AlarmType;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use crate::{
    member::{Member, queue_error_status},
    raft::QueueError,
};

/// The number of requests that may scan the whole db file or keyspace at the same time. Each uses a core, and memory
/// for every version.
pub(crate) const MAINTENANCE_MAX: usize = 2;

/// The number of clients that may read a snapshot at the same time. Each uses one of 512 threads for as long as it
/// likes, and keeps pages of the db file from being reused.
pub(crate) const SNAPSHOTS_MAX: usize = 16;

impl Member {
    /// Runs work that scans the whole db file or keyspace, like [`Member::blocking`], but only a few at a time. So a
    /// client with a thousand such requests cannot use up all threads and all memory. `work` gets a function that
    /// returns false once its caller has gone.
    pub(crate) async fn run_maintenance<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Member, &dyn Fn() -> bool) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let permit = self.0.maintenance.clone().acquire_owned().await.expect("the semaphore is never closed");
        let (_caller, is_wanted) = forebay_services::disk_threads::caller_guard();
        self.blocking(move |member| {
            // The permit is held here, because the caller may cancel the request before the work is done.
            let _permit = permit;
            work(member, &is_wanted)
        })
        .await
    }

    /// Defragments the db file. Calls take turns here, so one whose client has left makes no copy.
    pub(crate) async fn defragment(&self) -> Result<(), Status> {
        let requested = Instant::now();
        let turn = self.0.defragmenting.clone().lock_owned().await;
        self.run_maintenance(move |member, _| {
            let _turn = turn;
            member.defragment_in_turn(requested)
        })
        .await
    }

    fn defragment_in_turn(&self, requested: Instant) -> Result<(), Status> {
        let stops_serving = self.0.config.stop_grpc_service_on_defrag;
        if stops_serving {
            self.0.serving.send_replace(false);
        }
        // During the alarm, the copy cannot make it worse for writers, and is the way out.
        let is_read_only = self.is_alarm_raised(AlarmType::Nospace);
        let disk_guard = self.0.backend.reserve.copy_guard(self.0.backend.db());
        let obstacle = || disk_guard().filter(|_| !is_read_only);
        let defragmented = self.0.backend.defragment(requested, &obstacle);
        // During the defragmentation there were two db files. Measure the free space again, so that the next write is
        // not refused for it.
        self.refresh_disk_reserve();
        if stops_serving {
            self.0.serving.send_replace(true);
        }
        defragmented
    }

    /// Returns the hash of the keyspace at a revision; 0 stands for the current one.
    pub(crate) async fn hash_kv(&self, revision: i64) -> Result<(RevisionHash, i64), Status> {
        self.run_maintenance(move |member, is_wanted| {
            let _timer = member.0.metrics.hash_revision_seconds.start_timer();
            member.0.reader.hash_while(revision, is_wanted).map_err(forebay_services::range::read_error_status)
        })
        .await
    }

    /// Returns a permit to read a snapshot. Hold it until the snapshot is read.
    pub(crate) fn snapshot_permit(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.0.snapshots.clone().try_acquire_owned().map_err(|_| queue_error_status(QueueError::TooManyRequests))
    }
}
