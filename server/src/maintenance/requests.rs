//! Maintenance that an operator or another member requests, and the limits on how much of it runs at a time.

use std::time::Instant;

use forebay_keyspace::RevisionHash;
use forebay_proto::{Error, etcdserverpb::AlarmType};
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
    /// client with a thousand such requests cannot use up all threads and all memory.
    pub(crate) async fn run_maintenance<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Member) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let permit = self.0.maintenance.clone().acquire_owned().await.expect("the semaphore is never closed");
        self.blocking(move |member| {
            // The permit is held here, because the caller may cancel the request before the work is done.
            let _permit = permit;
            work(member)
        })
        .await
    }

    /// Defragments the db file.
    pub(crate) fn defragment(&self) -> Result<(), Status> {
        let stops_serving = self.0.config.stop_grpc_service_on_defrag;
        if stops_serving {
            self.0.serving.send_replace(false);
        }
        // During the alarm, the copy cannot make it worse for writers, and is the way out.
        let is_read_only = self.is_alarm_raised(AlarmType::Nospace);
        let disk_guard = self.0.backend.reserve.copy_guard(self.0.backend.db());
        let obstacle = || disk_guard().filter(|_| !is_read_only);
        let defragmented = self.0.backend.defragment(&obstacle);
        // During the defragmentation there were two db files. Measure the free space again, so that the next write is
        // not refused for it.
        self.refresh_disk_reserve();
        if stops_serving {
            self.0.serving.send_replace(true);
        }
        defragmented
    }

    /// Returns the hash of the keyspace at a revision; 0 stands for the current one.
    pub(crate) fn hash_kv(&self, revision: i64) -> Result<(RevisionHash, i64), Status> {
        let _timer = self.0.metrics.hash_revision_seconds.start_timer();
        self.0.reader.hash(revision).map_err(forebay_services::range::read_error_status)
    }

    /// Returns a permit to read a snapshot. Hold it until the snapshot is read.
    pub(crate) fn snapshot_permit(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.0.snapshots.clone().try_acquire_owned().map_err(|_| queue_error_status(QueueError::TooManyRequests))
    }

    /// Transfers leadership away from a leader that is about to go, so that clients need not wait for an election. A
    /// follower asks for it itself, and a leader chooses the voter that has been connected for the longest time.
    pub(crate) async fn replace_leader(&self) {
        let cluster_state = self.0.cluster.current();
        let voters = cluster_state.members.iter().filter(|member| member.id != self.id() && !member.is_learner);
        let longest = voters.filter_map(|voter| Some((self.0.peers.active_since(voter.id)?, voter.id))).min();
        let next = if self.raft_status().leader == self.id() { longest.map(|(_, id)| id) } else { Some(self.id()) };
        if let Some(to) = next
            // Raft gives up after one election timeout.
            && self.move_leader(to, Some(Instant::now() + 2 * self.config().election_timeout)).await.is_err()
        {
            tracing::warn!("leadership transfer failed");
        }
    }

    /// Transfers leadership to another member. Resolves when that member leads, or at `until`.
    pub(crate) async fn move_leader(&self, to: u64, until: Option<Instant>) -> Result<(), Status> {
        self.0.raft.transfer_leader(to).map_err(queue_error_status)?;
        let moved = async {
            while self.raft_status().leader != to {
                tokio::time::sleep(self.config().heartbeat_interval).await;
            }
        };
        let passed = async {
            match until {
                Some(until) => tokio::time::sleep_until(until.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = moved => Ok(()),
            () = passed => {
                Err(Status::unknown("etcdserver: request timed out, leader transfer took too long"))
            }
            () = self.0.raft.stopped() => Err(Error::Stopped.into()),
        }
    }
}
