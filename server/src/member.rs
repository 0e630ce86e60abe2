//! A running member, with the functions that requests call.

use std::{
    sync::Arc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_edge::{grpc, listener::Drain, trace};
use forebay_keyspace::{Reader, RevisionHash};
use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{
        self, AlarmMember, AlarmRequest, AlarmType, InternalRaftRequest, ResponseHeader, alarm_request::AlarmAction,
    },
};
use forebay_services::watch::WatchService;
use forebay_storage::disk::Disk;
use futures::future::Either;
use http::HeaderMap;
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tonic::Status;

use crate::{
    apply::{self, Applied, Outcome},
    auth::{AuditLog, Auth, Caller},
    backend::Backend,
    config::Config,
    lease::Lessor,
    maintenance::{alarms, disk_space::DiskReserve, memory::MemoryLimit},
    membership::{
        cluster::{self, ClusterView},
        cluster_version,
    },
    metrics::{Kind, Metrics},
    peer::Peers,
    propose::{
        limits,
        waiters::{RequestIds, Waiters},
    },
    quotas::Quotas,
    raft::{Progress, Proposal, QueueError, RaftError, RaftHandle, RaftThread, Role},
    version::{self, Version},
};

/// The number of requests that may scan the whole db file or keyspace at the same time. Each uses a core, and memory
/// for every version.
pub(crate) const MAINTENANCE_MAX: usize = 2;
/// The number of clients that may read a snapshot at the same time. Each uses one of 512 threads for as long as it
/// likes, and keeps pages of the db file from being reused.
pub(crate) const SNAPSHOTS_MAX: usize = 16;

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
    pub(crate) waiters: Arc<Waiters<Applied>>,
    pub(crate) raft: RaftHandle,
    pub(crate) reader: Reader,
    pub(crate) watches: WatchService,
    pub(crate) lessor: Arc<Mutex<Lessor>>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) auth: Arc<Auth>,
    pub(crate) audit: AuditLog,
    pub(crate) cluster: Arc<ClusterView>,
    pub(crate) peers: Peers,
    /// Stops serving other members.
    pub(crate) peers_closing: Drain,
    pub(crate) backend: Arc<Backend>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) reserve: DiskReserve,
    pub(crate) memory: Arc<MemoryLimit>,
    pub(crate) metrics: Metrics,
    /// The state that the health service reports: true if the member serves calls.
    pub(crate) serving: watch::Sender<bool>,
    /// Limits the requests that scan the whole db file or keyspace at the same time.
    pub(crate) maintenance: Arc<Semaphore>,
    /// Limits the clients that read a snapshot of the db file at the same time.
    pub(crate) snapshots: Arc<Semaphore>,
    pub(crate) stopping: Drain,
    /// Notified repeatedly while there is no leader, once that has lasted for a long time.
    pub(crate) leader_lost: watch::Sender<()>,
    /// Set once, with the reason, when the member cannot continue.
    pub(crate) failed: watch::Sender<Option<MemberEnd>>,
    pub(crate) running: MemberThreads,
}

/// The threads of a member.
pub(crate) struct MemberThreads {
    /// Set when the raft thread has ended.
    raft_ended: watch::Sender<bool>,
    compactor: Mutex<Option<JoinHandle<()>>>,
}

impl MemberThreads {
    pub(crate) fn new(compactor: JoinHandle<()>) -> MemberThreads {
        MemberThreads { raft_ended: watch::Sender::new(false), compactor: Mutex::new(Some(compactor)) }
    }

    /// Starts a thread that waits for the end of the raft thread, and then notifies everything that depends on it.
    pub(crate) fn watch_raft<S: Send + 'static>(
        &self,
        thread: RaftThread<S>,
        waiters: Arc<Waiters<Applied>>,
        fail: impl FnOnce(RaftError) + Send + 'static,
    ) {
        let ended = self.raft_ended.clone();
        let wait = move || {
            if let Err(error) = thread.join() {
                fail(error);
            }
            waiters.clear();
            ended.send_replace(true);
        };
        std::thread::Builder::new().name("raft-end".into()).spawn(wait).expect("a thread can be started");
    }
}

/// The reason why a member ended by itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberEnd {
    /// The member was removed from the cluster.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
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
            true => Status::deadline_exceeded("context deadline exceeded"),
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

    /// Returns true if this member knows a leader.
    pub fn has_leader(&self) -> bool {
        self.raft_status().leader != 0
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

    /// The number of keys.
    pub(crate) fn key_count(&self) -> i64 {
        let view = self.0.reader.view();
        // A compaction in the meantime does not change the count.
        view.evaluate(|snapshot| Ok(snapshot.count(&KeyRange::all(), snapshot.revision()))).unwrap_or(0) as i64
    }

    pub(crate) fn lessor(&self) -> MutexGuard<'_, Lessor> {
        self.0.lessor.lock()
    }

    pub(crate) fn auth(&self) -> &Auth {
        &self.0.auth
    }

    pub(crate) fn audit(&self) -> &AuditLog {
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

    /// Defragments the db file.
    pub(crate) fn defragment(&self) -> Result<(), Status> {
        let stops_serving = self.0.config.stop_grpc_service_on_defrag;
        if stops_serving {
            self.0.serving.send_replace(false);
        }
        let defragmented = self.0.backend.defragment();
        // During the defragmentation there were two db files. Measure the free space again, so that the next write is
        // not refused for it.
        self.refresh_disk_reserve();
        if stops_serving {
            self.0.serving.send_replace(true);
        }
        defragmented
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    pub(crate) fn raft_status(&self) -> crate::raft::Status {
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

    /// Resolves with the reason when the member cannot continue. The caller should then stop it.
    pub async fn ended(&self) -> MemberEnd {
        let mut failed = self.0.failed.subscribe();
        match failed.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or(MemberEnd::Removed),
            // The sender lives as long as the member, and `self` keeps the member alive.
            Err(_) => std::future::pending().await,
        }
    }

    /// Begins to stop: streams end, and no new ones start.
    pub fn drain(&self) {
        self.0.stopping.start();
    }

    /// Stops the member. Afterwards all proposals are finished or dropped, and everything applied is in the db file.
    pub async fn stop(&self) {
        self.drain();
        self.transfer_leadership().await;
        self.0.raft.stop();
        let mut ended = self.0.running.raft_ended.subscribe();
        let _ = ended.wait_for(|ended| *ended).await;
        self.0.peers.close();
        self.0.peers_closing.start();
        let member = self.clone();
        let stopped = tokio::task::spawn_blocking(move || {
            // The raft thread had the last handle of the compactor, so the compactor ends after its current step.
            if let Some(compactor) = member.0.running.compactor.lock().take() {
                let _ = compactor.join();
            }
            member.0.backend.stop();
        });
        if let Err(panic) = stopped.await {
            std::panic::resume_unwind(panic.into_panic());
        }
    }

    /// Returns true if the member has begun to stop.
    pub(crate) fn is_draining(&self) -> bool {
        self.0.stopping.has_started()
    }

    /// If this member leads, transfers leadership to another voter, so that clients need not wait for an election.
    async fn transfer_leadership(&self) {
        let cluster_state = self.0.cluster.current();
        let voters = cluster_state.members.iter().filter(|member| member.id != self.id() && !member.is_learner);
        let longest = voters.filter_map(|voter| Some((self.0.peers.active_since(voter.id)?, voter.id))).min();
        if let (Role::Leader, Some((_, to))) = (self.raft_status().role, longest)
            // Raft gives up after one election timeout.
            && self.move_leader(to, Some(Instant::now() + 2 * self.config().election_timeout)).await.is_err()
        {
            tracing::warn!("leadership transfer failed");
        }
    }

    /// Transfers leadership to another member. Resolves when that member leads, or at `until`.
    pub(crate) async fn move_leader(&self, to: u64, until: Option<Instant>) -> Result<(), Status> {
        self.0.raft.transfer_leader(to).map_err(refused)?;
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

    /// The target version of the downgrade in progress, if there is one.
    pub(crate) fn downgrade_target(&self) -> Option<Version> {
        self.0.cluster.current().downgrade.as_deref().and_then(Version::parse)
    }

    /// Returns true if this member is a learner, which has no vote.
    pub(crate) fn is_learner(&self) -> bool {
        self.raft_status().role == Role::Learner
    }

    /// Resolves when the member begins to stop.
    pub(crate) async fn draining(&self) {
        self.0.stopping.started().await;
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

    /// Proposes a request and returns its outcome. Apply checks the permissions of `caller`.
    ///
    /// Dropping the future does not cancel the proposal.
    pub(crate) fn propose<'a>(
        &'a self,
        caller: &Caller,
        request: InternalRaftRequest,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Outcome, Status>> + Send + use<'a> {
        // This member may lag behind a change of permissions. That matters during an alarm, when older releases check none.
        let is_surely_allowed =
            || self.check_proposal(caller, &request).is_ok() && !self.is_alarm_raised(AlarmType::Nospace);
        if !self.has_older_members() || is_surely_allowed() {
            return Either::Left(self.propose_as_leader(caller, None, request, deadline));
        }
        // Members of older releases check fewer permissions, and forget an alarm when another one is raised or cleared.
        // So a request that must be refused must not get into the log.
        let caller = caller.clone();
        Either::Right(Box::pin(async move {
            // This member may not have applied the entry that gives or takes the permission.
            self.linearize(deadline).await?;
            self.check_proposal(&caller, &request)?;
            self.propose_as_leader(&caller, None, request, deadline).await
        }))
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

    /// Proposes an announcement about this member or the cluster, in a format that all members understand.
    pub(crate) async fn announce(&self, request: InternalRaftRequest) -> Result<Outcome, Status> {
        // A member that joins knows neither the other members nor the cluster version until it has applied the log.
        if !self.0.cluster.current().members.iter().any(|member| member.id == self.id()) {
            self.linearize(self.internal_deadline()).await?;
        }
        // In this order, because the member may learn the version while it asks the others.
        let needs_old_format = cluster_version::begins_before_3_5(self).await || self.has_members_before_3_5();
        let (id, deadline) = (self.next_request_id(), self.internal_deadline());
        let old = needs_old_format.then(|| apply::old_announcement(id, &request)).flatten();
        let Some(data) = old else { return self.propose(&Caller::nobody(), request, deadline).await };
        let applied = self.wait_for(id, deadline, |raft| raft.propose(Proposal { id, data, term: None })).await?;
        self.outcome(applied, deadline)
    }

    /// Checks the raised alarms and the caller's permissions in the same way as apply.
    fn check_proposal(&self, caller: &Caller, request: &InternalRaftRequest) -> Result<(), Error> {
        alarms::check(request, |alarm| self.is_alarm_raised(alarm))?;
        self.authorize(caller, request)
    }

    /// Returns true if any member has raised an alarm of this type.
    pub(crate) fn is_alarm_raised(&self, alarm: AlarmType) -> bool {
        self.0.cluster.current().alarms.iter().any(|raised| raised.alarm == alarm as i32)
    }

    /// Checks the caller's permissions in the same way as apply.
    fn authorize(&self, caller: &Caller, request: &InternalRaftRequest) -> Result<(), Error> {
        self.auth().authorize(caller, |rights| rights.request(request, &self.lessor()))
    }

    /// Proposes a request like [`Member::propose`]. If a term is given, the request is only proposed while this member
    /// leads in that term.
    ///
    /// The request has more than a kilobyte, so it is encoded before the future is created. If the future held it, and
    /// with it all futures that await this one, each open call would need many kilobytes. Requests that no quota
    /// applies to are queued before this function returns, in the order of the calls.
    pub(crate) fn propose_as_leader<'a>(
        &'a self,
        caller: &Caller,
        term: Option<u64>,
        mut request: InternalRaftRequest,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Outcome, Status>> + Send + use<'a> {
        let start = Instant::now();
        let kind = Kind::of(&request);
        let id = self.0.ids.next();
        request.header = Some(caller.header(id));
        let data = limits::check(&request, caller, &self.0.auth, self.0.config.max_request_bytes)
            .map(|()| Bytes::from(request.encode_to_vec()));
        let is_priority = self.0.config.priority_request && request.lease_revoke.is_some();
        // Quotas apply only to puts and transactions. The leader's own proposals, which have a `term`, are neither.
        let within_quotas = self.0.quotas.applies_to(&request).then(|| Box::new(request));
        let propose = move |raft: &RaftHandle, data| match is_priority {
            true => raft.propose_priority(Proposal { id, data, term }),
            false => raft.propose(Proposal { id, data, term }),
        };
        let proposed = data.map(|data| match within_quotas {
            None => Either::Left(self.wait_for(id, deadline, move |raft| propose(raft, data))),
            Some(request) => Either::Right((request, data)),
        });
        async move {
            let applied = match proposed.map_err(|refused| *refused)? {
                Either::Left(answer) => answer.await?,
                Either::Right((request, data)) => {
                    Box::pin(self.propose_within_quotas(&request, id, data, deadline)).await?
                }
            };
            self.0.metrics.request_seconds.observe(kind, applied.is_some(), start.elapsed());
            self.outcome(applied, deadline)
        }
    }

    /// Proposes something with this ID. Resolves to its outcome, or to `None` if the outcome is not known in time.
    pub(crate) fn wait_for<P: FnOnce(&RaftHandle) -> Result<(), QueueError>>(
        &self,
        id: u64,
        deadline: Deadline,
        propose: P,
    ) -> impl Future<Output = Result<Option<Applied>, Status>> + Send + use<P> {
        let receiver = self.0.waiters.register(id, deadline.at);
        let proposed = propose(&self.0.raft).map_err(|error| {
            self.0.waiters.forget(id);
            refused(error)
        });
        async move {
            proposed?;
            Ok(receiver.await.ok())
        }
    }

    /// Converts the result of [`Member::wait_for`].
    pub(crate) fn outcome(&self, applied: Option<Applied>, deadline: Deadline) -> Result<Outcome, Status> {
        match applied {
            Some(outcome) => Ok(outcome?),
            None if self.0.stopping.has_started() => Err(Error::Stopped.into()),
            None => Err(deadline.passed()),
        }
    }

    /// The last index at which each member's log matches this one, if this member leads.
    pub(crate) async fn progress(&self) -> Result<Option<Progress>, Status> {
        let receiver = self.0.raft.progress().map_err(refused)?;
        receiver.await.map_err(|_| refused(QueueError::Stopped))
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
            Ok(Err(error)) => refused(error),
            Err(_) => deadline.passed(),
        };
        self.0.metrics.read_indexes_failed.inc();
        Err(failed)
    }

    /// The memory limit of this member.
    pub(crate) fn memory(&self) -> &MemoryLimit {
        &self.0.memory
    }

    /// Fails if this member knows no leader.
    pub(crate) fn check_leader(&self) -> Result<(), Error> {
        if self.has_leader() { Ok(()) } else { Err(Error::NoLeader) }
    }

    /// Fails if the backend quota, the disk or the memory has no room for a write of this size. Unless only memory is
    /// short, also raises the NOSPACE alarm and waits until it is raised. Memory may be short on this member alone.
    pub(crate) async fn check_quota(&self, cost: u64) -> Result<(), Error> {
        self.memory().check_room()?;
        let fits = |quota| self.0.backend.size() + cost < quota;
        if self.0.config.quota_backend_bytes.is_none_or(fits) && self.0.reserve.try_reserve(cost) {
            return Ok(());
        }
        let member = self.clone();
        // Runs as a task of its own, because the client may cancel its request.
        let _ = tokio::spawn(async move { member.raise_nospace().await }).await;
        Err(Error::NoSpace)
    }

    /// Raises the NOSPACE alarm. Returns false if it was raised already or could not be raised.
    pub(crate) async fn raise_nospace(&self) -> bool {
        let kind = AlarmType::Nospace as i32;
        let is_own_alarm = |alarm: &AlarmMember| alarm.member_id == self.id() && alarm.alarm == kind;
        if self.0.cluster.current().alarms.iter().any(is_own_alarm) {
            return false;
        }
        let alarm = AlarmRequest { action: AlarmAction::Activate as i32, member_id: self.id(), alarm: kind };
        let request = InternalRaftRequest { alarm: Some(alarm), ..Default::default() };
        let raised = self.propose(&Caller::nobody(), request, self.internal_deadline()).await;
        if let Err(status) = &raised {
            tracing::warn!(error = status.message(), "failed to raise the NOSPACE alarm");
        }
        raised.is_ok()
    }

    /// Returns the hash of the keyspace at a revision; 0 stands for the current one.
    pub(crate) fn hash_kv(&self, revision: i64) -> Result<(RevisionHash, i64), Status> {
        let _timer = self.0.metrics.hash_revision_seconds.start_timer();
        self.0.reader.hash(revision).map_err(forebay_services::range::failed)
    }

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

    /// Returns a permit to read a snapshot. Hold it until the snapshot is read.
    pub(crate) fn snapshot_permit(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.0.snapshots.clone().try_acquire_owned().map_err(|_| refused(QueueError::TooManyRequests))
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

/// The error if such work panics.
pub(crate) fn task_failed(error: tokio::task::JoinError) -> Status {
    Status::internal(format!("the background task failed: {error}"))
}

pub(crate) fn refused(error: QueueError) -> Status {
    match error {
        QueueError::Stopped => Error::Stopped.into(),
        // etcd's server sends this text with this code.
        QueueError::TooManyRequests => Status::unknown(Error::TooManyRequests.message()),
    }
}
