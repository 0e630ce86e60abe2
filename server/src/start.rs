//! Starts a member from its files, or creates the files of a new member.

pub(crate) mod error;
mod restored_db;
mod revision_bump;
mod unused_db;

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use forebay_edge::{
    listener::{self, Drain, Listener, ListenerLimits, Port, PortMetrics},
    tls::Connector,
};
use forebay_keyspace::watch::Hub;
use forebay_proto::raftpb::ConfState;
use forebay_services::{db_values::DbValues, watch::WatchService};
use forebay_storage::{
    data_dir::{LockedDataDir, UnfinishedMarker, data_dir_below, is_member_dir},
    db::{self, Db},
    disk::{self, Disk, OsDisk},
    failpoint,
    snap::MemberRecord,
    wal,
};
use futures::future::LocalBoxFuture;
use parking_lot::Mutex;
use prometheus::Registry;
use tokio::sync::{Semaphore, watch};

use self::error::StartError;
use crate::{
    apply::{Replica, ReplicatedState, RestoredState, warn_of_v2_keys},
    auth::{Auth, Passwords, Tokens},
    backend::{self, Backend, BackendOp, files, state::StoredState},
    clock::Clock,
    config::{Config, InitialState},
    maintenance::{
        auto_compaction,
        compactor::{self, Compactor},
        corruption, disk_space,
        memory::MemoryLimit,
        outage::Outages,
        requests::{MAINTENANCE_MAX, SNAPSHOTS_MAX},
        stall::{self, StallState},
        upkeep,
    },
    member::{Member, MemberEnd, MemberInner},
    membership::{
        announce, bootstrap, change::LearnerLimit, cluster::ClusterView, cluster_version, downgrade, history, peer_urls,
    },
    metrics::{self, Metrics},
    peer::{PeerClient, PeerIdentity, PeerMetrics, PeerService, Peers, SnapshotReceiver, Timeouts, id_text},
    propose::waiters::{RequestIds, Waiters},
    quotas::Quotas,
    raft::{self, RaftMetrics},
    rpc::{
        audit,
        keep_alive::{FORWARDED_RENEWALS_MAX, LONG_QUEUES_MAX},
        lease::KEY_LIST_BYTES_MAX,
    },
    stop::{record_end, watch_raft},
};

/// The time that requests of other members get to finish when the member stops. Streams never end by themselves.
const PEER_GRACE: Duration = Duration::from_millis(100);

/// The connections to and from other members.
#[derive(Default)]
pub struct PeerPorts {
    /// The ports on which other members connect. Without a port, the member can only be a cluster of one.
    pub ports: Vec<Port>,
    /// TLS for connections to members with https URLs.
    pub connector: Option<Connector>,
    /// The metrics of these ports. The caller registers them.
    pub metrics: PortMetrics,
}

/// Starts a member. It answers its peers and its probes, but may serve clients only after [`Member::join`].
///
/// Metrics are registered in `registry`. Must be called in a tokio runtime.
pub fn start(
    config: Config,
    peer_ports: PeerPorts,
    registry: &Registry,
) -> LocalBoxFuture<'_, Result<Member, StartError>> {
    Box::pin(start_on(Arc::new(OsDisk), config, peer_ports, registry))
}

/// Like [`start`](start()), with the files on the given disk.
pub async fn start_on(
    disk: Arc<dyn Disk>,
    mut config: Config,
    peer_ports: PeerPorts,
    registry: &Registry,
) -> Result<Member, StartError> {
    if config.force_new_cluster && config.force_new_cluster_bump_amount > 0 {
        Box::pin(revision_bump::force_and_bump(disk.clone(), config.clone(), peer_ports.connector.clone())).await?;
        config.force_new_cluster = false;
    } else if config.force_new_cluster_bump_amount > 0 {
        tracing::warn!("--force-new-cluster-bump-amount has no effect without --force-new-cluster");
    }
    start_from_files(disk, config, peer_ports, registry).await
}

async fn start_from_files(
    disk: Arc<dyn Disk>,
    mut config: Config,
    peer_ports: PeerPorts,
    registry: &Registry,
) -> Result<Member, StartError> {
    failpoint::arm_from_environment().map_err(StartError::Failed)?;
    let tokens = Tokens::open(&config.auth_token)?;
    let memory = Arc::new(MemoryLimit::new(config.memory_limit));
    let (task_config, task_memory) = (config.clone(), memory.clone());
    let task_disk = disk.clone();
    let (mut dir, mut db, mut state, log) = blocking(move || open_files(&task_config, &task_memory, task_disk)).await?;
    let timeouts = Timeouts { read: config.peer_read_timeout, write: config.peer_write_timeout };
    let client = PeerClient::new(peer_ports.connector, timeouts, config.local_address());
    let is_restart = log.is_some();
    let plan = match log {
        Some(_) => bootstrap::replan(&config),
        None => {
            let plan = bootstrap::plan(&config, &client, &peer_ports.ports).await?;
            if !plan.can_use_db(&state) {
                let (log, unused) = (config.wal_path(), config.default_wal_path());
                if wal::written_at(&unused).is_some() {
                    return Err(StartError::LogInDataDir { log, unused });
                }
                if !config.force_new_cluster {
                    return Err(StartError::MissingLog { log, db: db.path().to_owned() });
                }
            }
            Some(if config.force_new_cluster { plan.avoiding(&state.membership.removed) } else { plan })
        }
    };
    let joining_id = plan.as_ref().filter(|plan| !plan.others.is_empty()).map(|plan| plan.bootstrap.member_id);
    if let Some(id) = joining_id.filter(|_| state.applied.index > 0 && !config.force_new_cluster) {
        let (config, memory, disk) = (config.clone(), memory.clone(), disk.clone());
        (dir, db, state, _) = blocking(move || {
            let path = config.snap_path();
            unused_db::set_aside(&*disk, &path, id).map_err(|source| StartError::Directory { path, source })?;
            drop((state, db, dir));
            open_files(&config, &memory, disk)
        })
        .await?;
    }
    let (bootstrap, others) = plan.map(|plan| (plan.bootstrap, plan.others)).unzip();
    if config.force_new_cluster && lacks_data_of_others(&state, log.as_ref(), bootstrap.as_ref()) {
        return Err(StartError::NothingToForce(config.data_dir));
    }
    let (task_config, task_memory) = (config.clone(), memory.clone());
    let (log, db, state, snapshot_needed_at, has_v2_keys) = blocking(move || {
        let mut log = match log {
            Some(log) => log,
            None => raft::OpenedLog::open(raft_config(&task_config, &task_memory), &dir, bootstrap.as_ref(), None)?,
        };
        let mut state = files::install_received(&task_config, &task_memory, &dir, &db, state, log.snapshot_index())?;
        if would_mix_clusters(&task_config, &state, &log)? {
            return Err(StartError::ForeignLog { log: task_config.wal_path(), db: db.path().to_owned() });
        }
        let adopted = restored_db::adopt(&mut state, &log, !is_restart)?;
        let is_adopted = adopted.is_some();
        let mut repairs = adopted.map_or_else(|| repair_members(&task_config, &mut state, &log), Ok)?;
        repairs.extend(state.repair_storage_version());
        // Once the log has moved on, a db file with other members counts as that of another cluster.
        files::write_repairs(&db, &repairs, &state)?;
        if is_adopted {
            log.begin_at_db(&state.applied, state.term, &state.membership)?;
        }
        log.catch_up_with_db(&state.applied, state.term, &state.membership)?;
        if task_config.force_new_cluster {
            revision_bump::check(task_config.force_new_cluster_bump_amount, &state, &log)?;
            let peer_urls = task_config.advertise_peer_urls.clone();
            let own = MemberRecord { peer_urls, ..MemberRecord::default() };
            log.force_new_cluster(state.applied.index, state.term, &own, &state.membership.members)?;
        } else {
            bootstrap::check_learners(&state.membership.members, task_config.max_learners)?;
        }
        let (base, entries) = log.entries().ok().flatten().unwrap_or_default();
        let has_v2_keys = state.is_before_3_6() && warn_of_v2_keys(base.as_ref(), entries);
        let has_other_version = history::has_other_version(base.as_ref(), entries, &state);
        // A snapshot deletes the v2 keys, so nothing that etcd has written may cause one.
        if has_v2_keys {
            log.postpone_snapshot(state.applied.index);
        }
        // The db file of a forced cluster may be a backup, whose keys the log does not show to members that join.
        let needs_snapshot = has_other_version || task_config.force_new_cluster;
        let snapshot_needed_at = if needs_snapshot && !has_v2_keys { state.applied.index } else { 0 };
        Ok((log, db, state, snapshot_needed_at, has_v2_keys))
    })
    .await?;
    if has_v2_keys && !std::mem::replace(&mut config.hold_cluster_version, true) {
        // A new version would cause a snapshot at once, and lock out the etcd that can read the keys.
        tracing::warn!("holding the cluster version because of the v2 keys, until a restart after the next snapshot");
    }
    let (member_id, cluster_id) = (log.member_id(), log.cluster_id());
    if state.membership.removed.contains(&member_id) {
        return Err(StartError::Removed(id_text(member_id)));
    }
    if let Some(own) = state.membership.members.iter().find(|member| member.id == member_id) {
        let was_always_alone = state.membership.members.len() == 1 && state.membership.removed.is_empty();
        if was_always_alone && config.initial_cluster.len() > 1 {
            tracing::warn!(
                "this member is a cluster of its own, although --initial-cluster lists others; if they were restored \
                 too, stop all, and restore them again with --name, --initial-advertise-peer-urls and --initial-cluster"
            );
        }
        spawn(peer_urls::warn_if_moved(own.clone(), config.advertise_peer_urls.clone()));
    }
    let identity = PeerIdentity { member_id, cluster_id, peer_urls: config.advertise_peer_urls.clone() };
    let metrics = Metrics::register(registry)?;
    state.keyspace.set_store(Arc::new(DbValues { db: db.clone(), metrics: metrics.cold_reads.clone() }));
    if config.initial_corrupt_check {
        let (own, _) = state.keyspace.reader().hash(0).map_err(|error| StartError::Failed(error.to_string()))?;
        let limit = config.request_timeout();
        let checking = corruption::check_at_start(own, &client, &identity, &state.membership.members, limit);
        bootstrap::closing_connections(&peer_ports.ports, checking).await.map_err(StartError::Failed)?;
    }

    let (failed, _) = watch::channel(None);
    let fail = {
        let failed = failed.clone();
        move |message: String| {
            tracing::error!(error = message, "the member cannot continue");
            record_end(&failed, MemberEnd::Failed(message));
        }
    };
    let pace = backend::CommitInterval {
        interval: config.backend_batch_interval,
        limit: config.backend_batch_limit,
        bytes_max: memory.share(16),
    };
    let backend = Backend::start(
        db,
        state.applied.index,
        state.term,
        pace,
        metrics.backend.clone(),
        config.allocator,
        fail.clone(),
    );
    let backend = Arc::new(backend);
    let reader = state.keyspace.reader();
    let keyspace = Arc::new(Mutex::new(state.keyspace));
    let quotas = Arc::new(Quotas::new(keyspace.clone()));
    let lessor = Arc::new(Mutex::new(state.lessor));
    memory.watch(&keyspace, &lessor, &backend, config.allocator);
    let passwords = Passwords::new(config.bcrypt_cost);
    let auth = Arc::new(Auth::new(state.auth, tokens, passwords, config.client_cert_auth));
    let cluster = Arc::new(ClusterView::default());
    let waiters = Arc::new(Waiters::default());
    let hub = Hub::new(Arc::new(reader.clone()), config.max_request_bytes);
    let pace = compactor::CompactionPace {
        limit: config.compaction_batch_limit,
        pause: config.compaction_sleep_interval,
        memory: memory.clone(),
    };
    let (compactor, compactor_thread) = Compactor::start(
        keyspace.clone(),
        quotas.clone(),
        backend.clone(),
        pace,
        metrics.compaction.clone(),
        config.allocator.release,
        fail.clone(),
    );
    let compactions = compactor.backlog().clone();
    if let Some(revision) = state.unfinished {
        tracing::info!("scheduled-compact-revision" = revision, "resume scheduled compaction");
        drop(compactor.schedule(revision, None));
    }
    let peer_metrics = PeerMetrics::register(registry)?;
    let peers = Peers::new(identity, client, log.handle(), cluster.clone(), peer_metrics, memory.clone());
    let others = others.unwrap_or_default();
    peers.set(&others, &[]);
    let added = others.iter().map(|member| member.id).chain([member_id]).collect();
    peers.set(&state.membership.members, &state.membership.removed);
    let prepared = Arc::new(Mutex::new(None));
    let receiver = SnapshotReceiver::new(backend.clone(), config.lease_rules(), memory.clone(), prepared.clone());
    let restored = RestoredState {
        keyspace,
        lessor: lessor.clone(),
        auth: auth.clone(),
        alarms: state.alarms,
        membership: state.membership,
        downgrade: state.downgrade,
        snapshot_needed_at,
    };
    let replica = Replica {
        machine: ReplicatedState::new(restored, cluster.clone(), compactor, metrics.apply.clone(), quotas.clone()),
        learner_limit: LearnerLimit { max: config.max_learners, added },
        clock: Clock::System,
        prepared,
        backend: backend.clone(),
        hub: hub.clone(),
        waiters: waiters.clone(),
        quotas: quotas.clone(),
        lessor: lessor.clone(),
        lease_extension: config.election_timeout,
        metrics: metrics.apply.clone(),
        warning_apply_duration: config.warning_apply_duration,
        memory: memory.clone(),
        restored: state.applied,
        applying: None,
    };
    let thread = log.start(replica, peers.clone(), RaftMetrics::register(registry)?)?;
    let raft = thread.handle().clone();
    let raft_failed = failed.clone();
    let raft_ended = watch_raft(thread, waiters.clone(), move |error| match error {
        raft::RaftError::Removed => record_end(&raft_failed, MemberEnd::Removed),
        raft::RaftError::RestartToRestore => record_end(&raft_failed, MemberEnd::Restart),
        error => fail(error.to_string()),
    });

    let watches = WatchService {
        hub,
        max_message: config.max_message_bytes(),
        progress_interval: config.watch_progress_notify_interval,
    };
    let start_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let outages = Mutex::new(Outages::new(Instant::now(), config.election_timeout, is_restart));
    let member = Member(Arc::new(MemberInner {
        config,
        cluster_id,
        member_id,
        ids: RequestIds::new(member_id, start_ms),
        waiters,
        raft,
        reader,
        watches,
        lessor,
        quotas,
        auth,
        audit: audit::refusal_limiter(),
        cluster,
        peers: peers.clone(),
        peers_closing: Drain::default(),
        backend,
        disk,
        raising_nospace: tokio::sync::Mutex::default(),
        disk_alarm: disk_space::DiskAlarm::default(),
        memory,
        metrics,
        serving: watch::Sender::new(true),
        maintenance: Arc::new(Semaphore::new(MAINTENANCE_MAX)),
        defragmenting: Arc::default(),
        snapshots: Arc::new(Semaphore::new(SNAPSHOTS_MAX)),
        forwarded_renewals: Arc::new(Semaphore::new(FORWARDED_RENEWALS_MAX)),
        long_renewal_queues: Arc::new(Semaphore::new(LONG_QUEUES_MAX)),
        key_lists: Semaphore::new(KEY_LIST_BYTES_MAX),
        stopping: Drain::default(),
        stall: StallState::default(),
        outages,
        leader_lost: watch::Sender::default(),
        failed,
        raft_ended,
        compactions,
        compactor_thread: Mutex::new(Some(compactor_thread)),
    }));
    spawn(upkeep::expire_waiters(member.clone()));
    spawn(upkeep::watch_leader(member.clone()));
    spawn(upkeep::log_slow_clients(member.clone()));
    spawn(stall::watch_raft_thread(member.clone()));
    if member.config().advance_first_election {
        spawn(upkeep::advance_first_election(member.clone()));
    }
    let service = PeerService::new(peers, receiver, member.clone());
    serve_peers(peer_ports.ports, &peer_ports.metrics, &service, timeouts, &member);
    if let Err(error) = metrics::collector::register(registry, &member) {
        member.stop().await;
        return Err(error.into());
    }
    Ok(member)
}

impl Member {
    /// Waits until a started member can serve clients, which needs a quorum.
    pub async fn join(&self) -> Result<(), StartError> {
        announce_after_replay(self).await?;
        self.memory().set_caught_up();
        spawn(upkeep::expire_leases(self.clone()));
        spawn(disk_space::watch(self.clone()));
        if let Some(wanted) = self.config().auto_compaction {
            spawn(auto_compaction::run(self.clone(), wanted));
        }
        Ok(())
    }
}

/// The open files of a member: the locked directory, the db file, its state, and the log if there is one.
type OpenFiles = (LockedDataDir, Db, StoredState, Option<raft::OpenedLog>);

/// Opens the db file and the log at the same time, because both can take long.
fn open_files(config: &Config, memory: &MemoryLimit, disk: Arc<dyn Disk>) -> Result<OpenFiles, StartError> {
    if is_member_dir(&config.data_dir) {
        return Err(StartError::MemberDir(config.data_dir.clone()));
    }
    let dir = LockedDataDir::lock(disk.clone(), &config.snap_path().join("db"), &config.wal_path())?;
    let marker = UnfinishedMarker(&config.data_dir).path();
    if marker.exists() {
        return Err(StartError::Unfinished(marker));
    }
    let unused = config.default_wal_path();
    if config.wal_dir.as_deref().and_then(wal::written_at).is_some_and(|own| wal::written_at(&unused) > Some(own)) {
        return Err(StartError::NewerLog { log: config.wal_path(), unused });
    }
    make_directory(&config.data_dir)?;
    make_directory(&config.snap_path())?;
    let options = db::Options { sync: !config.unsafe_no_fsync, disk, ..db::Options::default() };
    let has_log = dir.has_log().map_err(raft::RaftError::Wal)?;
    let (db, state, log) = thread::scope(|scope| {
        let (send_applied, applied) = mpsc::channel();
        // This member makes a snapshot after half as many bytes, so its own log rarely reaches the limit.
        let limit = wal::EntryDataLimit::new(2 * memory.share(16), history::is_read_at_start, applied);
        let open_log = || {
            let plan = bootstrap::replan(config);
            let bootstrap = plan.as_ref().map(|plan| &plan.bootstrap);
            raft::OpenedLog::open(raft_config(config, memory), &dir, bootstrap, Some(limit))
        };
        let log = has_log.then(|| scope.spawn(open_log));
        let (db, state) = files::open(config, memory, &dir, options)?;
        // This fails if the log is already open or does not exist, which is fine.
        let _ = send_applied.send(state.applied.index);
        let log = log.map(|log| log.join().expect("a log is opened without a panic")).transpose()?;
        Ok::<_, StartError>((db, state, log))
    })?;
    if config.initial_state == InitialState::New && !has_log && state.applied.index == 0 {
        check_for_data_below(&config.data_dir)?;
    }
    Ok((dir, db, state, log))
}

/// Looks for signs that a member is about to found an empty cluster by mistake.
fn check_for_data_below(data_dir: &Path) -> Result<(), StartError> {
    // The manual restores a cluster into this directory.
    let restored = data_dir.join("restored");
    if UnfinishedMarker(&restored).path().exists() {
        return Err(StartError::UnfinishedRestoreBelow(restored));
    }
    if restored.join("member").exists() {
        return Err(StartError::RestoreBelow(restored));
    }
    if let Some(found) = data_dir_below(data_dir) {
        tracing::warn!(found = %found.display(), "the member has no data, but a directory below has; check --data-dir");
    }
    Ok(())
}

/// Returns true if the member has never had any data, and is not the only one of its cluster.
fn lacks_data_of_others(state: &StoredState, log: Option<&raft::OpenedLog>, plan: Option<&raft::Bootstrap>) -> bool {
    let founders = match log {
        Some(log) => log.founders(),
        None => plan.map(|plan| plan.members.len()),
    };
    // The db file may be a backup.
    let is_unused = |founders: usize| state.applied.index <= founders as u64 && state.keyspace.reader().revision() <= 1;
    founders.is_some_and(|founders| founders != 1 && is_unused(founders))
}

/// Returns true after a restore by etcdctl 3.4, which leaves the backup's members in the db file.
fn has_members_of_backup(state: &StoredState, log: &raft::OpenedLog) -> bool {
    let members = &state.membership.members;
    // Later tools write the new members, which have no client URLs yet. Such a file belongs to another restore.
    let have_run =
        history::may_have_stale_members(state) || members.iter().any(|member| !member.client_urls.is_empty());
    have_run && log.is_restored_for_others(state.applied.index, members)
}

/// Returns true if the member would continue a db file with the log of another cluster.
fn would_mix_clusters(config: &Config, state: &StoredState, log: &raft::OpenedLog) -> Result<bool, StartError> {
    let index = state.applied.index;
    // Up to 3.5, a new cluster can also start from a plain copy of a backup.
    let is_just_restored =
        has_members_of_backup(state, log) || history::may_have_stale_members(state) && log.founders().is_some();
    // With this flag, people use a backup as the db file. That is safe if the log adds nothing to it.
    let starts_from_backup = config.force_new_cluster && !log.has_committed_after(index);
    Ok(!is_just_restored && !starts_from_backup && log.is_foreign_to(index, &state.membership.members)?)
}

/// Repairs the list of members in a db file that etcd 3.5 or older may have written wrongly. Returns the changes for
/// the file.
fn repair_members(
    config: &Config,
    state: &mut StoredState,
    log: &raft::OpenedLog,
) -> Result<Vec<BackendOp>, StartError> {
    let may_be_stale = history::may_have_stale_members(state) || has_members_of_backup(state, log);
    // When etcdutl restores a snapshot, it keeps the conf state of the old members, which may be some of the new ones.
    // If the log confirms the conf state, the members are wrong instead.
    state.applied.conf_state.take_if(|stored| {
        !has_same_members(stored, &state.membership.conf_state())
            && !log.conf_state_at(state.applied.index).is_ok_and(|logged| has_same_members(stored, &logged))
    });
    // A file that etcd 3.4 began or that etcdutl restored has no conf state, even after an upgrade. Raft would then
    // count the changes in the log that were refused.
    if !may_be_stale && (state.applied.conf_state.is_some() || state.applied.index == 0) {
        return Ok(Vec::new());
    }
    let Some((base, entries)) = log.entries()? else { return Ok(Vec::new()) };
    let from_log =
        history::members(base.as_ref(), entries, state.applied.index, &state.membership, config.max_learners);
    if may_be_stale {
        return Ok(from_log.map_or_else(Vec::new, |from_log| history::repair(state, &from_log)));
    }
    // In a newer file the members are right, so the log may only confirm them. The snapshots of etcd 3.7 list no
    // members. It takes the voters from the db file, too.
    let stored = state.membership.conf_state();
    if from_log.is_none_or(|from_log| from_log.conf_state() == stored) {
        state.applied.conf_state = Some(stored);
    }
    Ok(Vec::new())
}

/// Returns true if two conf states have the same voters and the same learners.
fn has_same_members(one: &ConfState, other: &ConfState) -> bool {
    let sets = |of: &ConfState| [&of.voters, &of.learners].map(|ids| ids.iter().copied().collect::<BTreeSet<_>>());
    sets(one) == sets(other)
}

/// Waits until the member has applied all entries that were committed before, and then publishes its attributes.
async fn announce_after_replay(member: &Member) -> Result<(), StartError> {
    let publish = async {
        member.0.raft.replayed().await;
        announce::publish(member).await
    };
    tokio::select! {
        published = publish => published.map_err(StartError::Publish)?,
        ended = member.ended() => return Err(StartError::Failed(ended.to_string())),
    }
    // Start this after the first cluster version was proposed, or the version would be proposed twice.
    spawn(cluster_version::watch(member.clone()));
    watch_cluster(member);
    Ok(())
}

/// Starts the leader's periodic checks, each with its configured interval.
fn watch_cluster(member: &Member) {
    let config = member.config();
    if !config.downgrade_check_time.is_zero() {
        spawn(downgrade::watch(member.clone(), config.downgrade_check_time));
    }
    if !config.corrupt_check_time.is_zero() {
        spawn(corruption::watch_periodically(member.clone(), config.corrupt_check_time));
    }
    if !config.compact_hash_check_time.is_zero() {
        spawn(corruption::watch_compactions(member.clone(), config.compact_hash_check_time));
    }
}

/// Runs blocking work, such as disk access, outside the async threads.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
}

/// Starts a background task. It is boxed, so that tokio's code for tasks is compiled once for all of them.
fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(futures::FutureExt::boxed(task));
}

/// Serves requests of other members until this member stops.
fn serve_peers(ports: Vec<Port>, metrics: &PortMetrics, service: &PeerService, timeouts: Timeouts, member: &Member) {
    for port in ports {
        if let Listener::Tcp(listener) = &port.listener
            && let Err(error) = timeouts.bound(listener)
        {
            tracing::warn!(%error, "cannot set timeouts on the peer port; unresponsive members will be detected late");
        }
        let closing = member.0.peers_closing.clone();
        let limits = ListenerLimits { metrics: metrics.clone(), ..ListenerLimits::default() };
        spawn(listener::serve(port, service.clone(), limits, closing, PEER_GRACE));
    }
}

pub(crate) fn raft_config(config: &Config, memory: &MemoryLimit) -> raft::RaftConfig {
    raft::RaftConfig {
        tick: config.heartbeat_interval,
        election_ticks: config.election_ticks(),
        pre_vote: config.pre_vote,
        snapshot_count: config.snapshot_count,
        snapshot_catchup_entries: config.snapshot_catchup_entries,
        catchup_bytes_max: memory.share(16),
        transfer_bytes_max: memory.transfer_share(),
        follow_release: config.allocator.follow_release,
        snapshots_max: config.max_snapshots,
        unsafe_no_fsync: config.unsafe_no_fsync,
        wal: wal::Options { segments_max: config.max_wals, ..wal::Options::default() },
    }
}

/// Creates a directory that only this user can use.
///
/// An existing directory may be open to other users, as volumes of containers often are. The files in it are not, so
/// this only logs a warning.
fn make_directory(path: &Path) -> Result<(), StartError> {
    let failed = |source| StartError::Directory { path: path.to_owned(), source };
    disk::create_dir_all_durably(&OsDisk, path).map_err(failed)?;
    let mode = fs::metadata(path).map_err(failed)?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        let (path, mode) = (path.display(), format!("{mode:o}"));
        tracing::warn!(%path, mode, recommended = "700", "other users have access to the data directory");
    }
    Ok(())
}
