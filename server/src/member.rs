//! A running member: the state that all requests share, their deadlines, and the wait of a linearizable read.
//!
//! Other modules add methods to [`Member`]. Those for writes are in [`crate::propose`].

use std::{
    sync::Arc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use forebay_edge::{grpc, listener::Drain, log_limiter::LogLimiter, trace};
use forebay_keyspace::Reader;
use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{self, AlarmMember, AlarmType, ResponseHeader},
};
use forebay_services::watch::WatchService;
use forebay_storage::disk::Disk;
use http::HeaderMap;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};
use tonic::Status;

use crate::{
    apply::ApplyResult,
    auth::Auth,
    backend::Backend,
    config::Config,
    lease::Lessor,
    maintenance::{
        compactor::CompactionBacklog, disk_space::DiskAlarm, memory::MemoryLimit, outage::Outages, stall::StallState,
    },
    membership::cluster::{self, ClusterView},
    metrics::Metrics,
    peer::Peers,
    propose::waiters::{RequestIds, Waiters},
    quotas::Quotas,
    raft::{Progress, QueueError, RaftHandle, RaftStatus, Role},
    version::{self, Version},
};

/// A read that waits longer for its read index counts as slow. etcd repeats its request after this time.
const SLOW_READ_INDEX: Duration = Duration::from_millis(500);

/// A handle of a running member. Clones refer to the same member.
#[derive(Clone)]
pub struct Member(pub(crate) Arc<MemberInner>);

pub(crate) struct MemberInner {
    pub(crate) config: Config,
    pub(crate) cluster_id: u64,
    pub(crate) member_id: u64,
    pub(crate) ids: RequestIds,
    pub(crate) waiters: Arc<Waiters<ApplyResult>>,
    pub(crate) raft: RaftHandle,
    pub(crate) reader: Reader,
    pub(crate) watches: WatchService,
    pub(crate) lessor: Arc<Mutex<Lessor>>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) auth: Arc<Auth>,
    pub(crate) audit: LogLimiter,
    pub(crate) cluster: Arc<ClusterView>,
    pub(crate) peers: Peers,
    /// Stops serving other members.
    pub(crate) peers_closing: Drain,
    pub(crate) backend: Arc<Backend>,
    pub(crate) disk: Arc<dyn Disk>,
    /// Held by the first of the writes that raise the NOSPACE alarm together, so that only one logs it.
    pub(crate) raising_nospace: tokio::sync::Mutex<()>,
    pub(crate) disk_alarm: DiskAlarm,
    pub(crate) memory: Arc<MemoryLimit>,
    pub(crate) metrics: Metrics,
    /// The state that the health service reports: true if the member serves calls.
    pub(crate) serving: watch::Sender<bool>,
    /// Limits the requests that scan the whole db file or keyspace at the same time.
    pub(crate) maintenance: Arc<Semaphore>,
    /// Locked while a client's defragmentation runs.
    pub(crate) defragmenting: Arc<tokio::sync::Mutex<()>>,
    /// Limits the clients that read a snapshot of the db file at the same time.
    pub(crate) snapshots: Arc<Semaphore>,
    /// Has permits while streams may forward several lease renewals at once.
    pub(crate) forwarded_renewals: Arc<Semaphore>,
    /// Limits the streams that have thousands of unanswered lease renewals.
    pub(crate) long_renewal_queues: Arc<Semaphore>,
    /// Limits the bytes of the responses with many keys of a lease that are made at the same time.
    pub(crate) key_lists: Semaphore,
    pub(crate) stall: StallState,
    pub(crate) outages: Mutex<Outages>,
    pub(crate) stopping: Drain,
    /// Notified repeatedly while there is no leader, once that has lasted for a long time.
    pub(crate) leader_lost: watch::Sender<()>,
    /// Set once, with the reason, when the member cannot continue.
    pub(crate) failed: watch::Sender<Option<MemberEnd>>,
    /// Set when the raft thread has ended.
    pub(crate) raft_ended: watch::Sender<bool>,
    pub(crate) compactions: CompactionBacklog,
    pub(crate) compactor_thread: Mutex<Option<JoinHandle<()>>>,
}

/// The reason why a member ended by itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberEnd {
    /// The member was removed from the cluster.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// A snapshot is saved that only a new process has the memory to install.
    #[error("the member must start again")]
    Restart,
    /// Something failed.
    #[error("{0}")]
    Failed(String),
}

/// The time until which a request waits. It is set by the caller or by this member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline {
    at: Instant,
    is_from_caller: bool,
}

impl Deadline {
    pub(crate) fn at(self) -> Instant {
        self.at
    }

    /// The remaining time.
    pub(crate) fn left(self, now: Instant) -> Duration {
        self.at.saturating_duration_since(now)
    }

    /// The error for a request that waited until the deadline.
    pub(crate) fn passed(self) -> Status {
        match self.is_from_caller {
            true => grpc::deadline_exceeded(),
            false => Error::Timeout.into(),
        }
    }
}

/// Sizes of the db file in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DbSizes {
    pub(crate) total: u64,
    pub(crate) in_use: u64,
}

impl Member {
    /// The configuration with which the member was started.
    pub fn config(&self) -> &Config {
        &self.0.config
    }

    /// The member ID.
    pub fn id(&self) -> u64 {
        self.0.member_id
    }

    /// The cluster ID.
    pub fn cluster_id(&self) -> u64 {
        self.0.cluster_id
    }

    /// The cluster version, once it is decided.
    pub fn cluster_version(&self) -> Option<String> {
        self.0.cluster.current().version.clone()
    }

    /// The version of the db file's schema. `None` if there is no cluster version yet, or if it is below 3.6.
    pub fn storage_version(&self) -> Option<String> {
        self.cluster_version().and_then(|cluster| version::storage(&cluster).map(str::to_owned))
    }

    /// The storage version for operators. As in etcd, it is 3.5.0 in a cluster of 3.5, although the file names none.
    pub(crate) fn reported_storage_version(&self) -> Option<String> {
        self.storage_version().or_else(|| self.cluster_version().filter(|cluster| cluster.starts_with("3.5.")))
    }

    /// Returns true if this member knows a leader, and is able to follow it.
    pub fn has_leader(&self) -> bool {
        self.raft_status().leader != 0 && !self.0.stall.is_left_behind()
    }

    /// The term of the leader that this member follows, if there is one.
    pub(crate) fn term_of_leader(&self) -> Option<u64> {
        self.has_leader().then(|| self.raft_status().term)
    }

    /// Returns true if this member had no leader within this period. The first election of a new member does not count.
    pub fn was_leaderless_within(&self, period: Duration) -> bool {
        self.0.outages.lock().was_leaderless_within(Instant::now(), self.term_of_leader(), period)
    }

    /// Returns true if the raft thread or the whole process stood still for an election timeout within this period.
    pub fn has_halted_within(&self, period: Duration) -> bool {
        self.0.outages.lock().has_halted_within(Instant::now(), period)
    }

    /// Resolves when there has been no leader for a long time. etcd then ends the streams that require a leader.
    pub(crate) fn lost_leader(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut lost = self.0.leader_lost.subscribe();
        async move {
            if lost.changed().await.is_err() {
                // The member has ended, and so have its streams.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Creates a response header with the current revision.
    pub(crate) fn header(&self) -> ResponseHeader {
        self.header_at(self.0.reader.revision())
    }

    /// Creates a response header with this revision.
    pub(crate) fn header_at(&self, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.0.cluster_id,
            member_id: self.0.member_id,
            revision,
            raft_term: self.raft_status().term,
        }
    }

    pub(crate) fn next_request_id(&self) -> u64 {
        self.0.ids.next()
    }

    pub(crate) fn reader(&self) -> &Reader {
        &self.0.reader
    }

    /// Counts the keys in these ranges, unless auth is enabled.
    pub fn count_public_keys(&self, ranges: &[KeyRange]) -> Option<u64> {
        if self.auth().is_enabled() {
            return None;
        }
        self.0.reader.evaluate(|snapshot| Ok(snapshot.count_now(ranges))).ok()
    }

    /// The number of keys.
    pub(crate) fn key_count(&self) -> i64 {
        let view = self.0.reader.view();
        // A compaction in the meantime does not change the count.
        view.evaluate(|snapshot| Ok(snapshot.count_now(&[KeyRange::all()]))).unwrap_or(0) as i64
    }

    pub(crate) fn lessor(&self) -> MutexGuard<'_, Lessor> {
        self.0.lessor.lock()
    }

    pub(crate) fn auth(&self) -> &Auth {
        &self.0.auth
    }

    pub(crate) fn audit(&self) -> &LogLimiter {
        &self.0.audit
    }

    pub(crate) fn watches(&self) -> &WatchService {
        &self.0.watches
    }

    pub(crate) fn backend(&self) -> &Backend {
        &self.0.backend
    }

    /// The state that the health service reports: true if the member serves calls.
    pub(crate) fn serving(&self) -> watch::Receiver<bool> {
        self.0.serving.subscribe()
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    pub(crate) fn raft_status(&self) -> RaftStatus {
        self.0.raft.status()
    }

    /// The raised alarms.
    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.0.cluster.current().alarms.clone()
    }

    pub(crate) fn members(&self) -> Vec<etcdserverpb::Member> {
        self.0.cluster.current().members.iter().map(cluster::to_wire).collect()
    }

    pub(crate) fn db_sizes(&self) -> DbSizes {
        let db = self.0.backend.db();
        DbSizes { total: db.size(), in_use: db.size_in_use() }
    }

    /// The target version of the downgrade in progress, if there is one.
    pub(crate) fn downgrade_target(&self) -> Option<Version> {
        self.0.cluster.current().downgrade.as_deref().and_then(Version::parse)
    }

    /// Returns true if this member is a learner, which has no vote.
    pub(crate) fn is_learner(&self) -> bool {
        self.raft_status().role == Role::Learner
    }

    /// The deadline of a request: the caller's, or this member's if that is earlier.
    pub(crate) fn deadline(&self, headers: &HeaderMap) -> Result<Deadline, Status> {
        let now = Instant::now();
        let ours = now + self.0.config.request_timeout();
        Ok(match grpc::deadline(headers, now)? {
            Some(theirs) if theirs < ours => Deadline { at: theirs, is_from_caller: true },
            _ => Deadline { at: ours, is_from_caller: false },
        })
    }

    /// The deadline of a request that this member makes itself.
    pub(crate) fn internal_deadline(&self) -> Deadline {
        Deadline { at: Instant::now() + self.0.config.request_timeout(), is_from_caller: false }
    }

    /// Returns true if the cluster has members of older releases. They may apply some requests differently.
    pub(crate) fn has_older_members(&self) -> bool {
        self.0.peers.has_older() || self.0.cluster.is_older()
    }

    /// Returns true if the cluster has members before 3.5. They crash on requests that are new in 3.5.
    pub(crate) fn has_members_before_3_5(&self) -> bool {
        let is_before = |version: &Version| *version < version::V3_5;
        // A new cluster starts with the lowest version, which says nothing about its members.
        let cluster = self.cluster_version().filter(|version| version != version::MIN_CLUSTER);
        self.has_older_members()
            && (cluster.as_deref().and_then(Version::parse).is_some_and(|version| is_before(&version))
                || self.0.peers.releases().iter().any(is_before))
    }

    /// Returns true if any member has raised an alarm of this type.
    pub(crate) fn is_alarm_raised(&self, alarm: AlarmType) -> bool {
        self.0.cluster.current().alarms.iter().any(|raised| raised.alarm == alarm as i32)
    }

    /// The last index at which each member's log matches this one, if this member leads.
    pub(crate) async fn progress(&self) -> Result<Option<Progress>, Status> {
        let receiver = self.0.raft.progress().map_err(queue_error_status)?;
        receiver.await.map_err(|_| queue_error_status(QueueError::Stopped))
    }

    /// Waits until this member has applied everything that was committed before this call.
    pub(crate) async fn linearize(&self, deadline: Deadline) -> Result<(), Status> {
        let start = Instant::now();
        let _span = trace::part("read index");
        let waited = tokio::time::timeout_at(deadline.at.into(), self.0.raft.read_index()).await;
        if start.elapsed() > SLOW_READ_INDEX {
            self.0.metrics.slow_read_indexes.inc();
        }
        let failed = match waited {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) => queue_error_status(error),
            Err(_) => deadline.passed(),
        };
        self.0.metrics.read_indexes_failed.inc();
        Err(failed)
    }

    /// The memory limit of this member.
    pub(crate) fn memory(&self) -> &MemoryLimit {
        &self.0.memory
    }

    /// Runs work that waits for the disk or computes for a long time, on a thread that serves no other requests.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Member) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let member = self.clone();
        tokio::task::spawn_blocking(move || work(&member)).await.map_err(task_failed)?
    }
}

/// The error if work on another thread panics.
pub(crate) fn task_failed(error: tokio::task::JoinError) -> Status {
    Status::internal(format!("the background task failed: {error}"))
}

/// The status for a request that could not be queued.
pub(crate) fn queue_error_status(error: QueueError) -> Status {
    match error {
        QueueError::Stopped => Error::Stopped.into(),
        // etcd's server sends this text with this code.
        QueueError::TooManyRequests => Status::unknown(Error::TooManyRequests.message()),
    }
}
