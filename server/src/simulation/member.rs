//! One machine of a simulated cluster, with a disk and an inaccurate clock. While it runs, it has a member. The member
//! runs the real code from the mailbox of its raft driver down to its files, but without threads, sockets and request
//! handlers.

use std::{
    io::Read as _,
    ops::ControlFlow,
    path::Path,
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_keyspace::{
    Reader, Snapshot, Version,
    evict::{Evictor, KeptValues},
    watch::Hub,
};
use forebay_proto::{
    KeyRange,
    etcdserverpb::LeaseCheckpoint,
    raftpb::{self, ConfChange, ConfState, Entry, Message},
};
use forebay_services::db_values::DbValues;
use forebay_storage::{
    data_dir::LockedDataDir,
    db,
    disk::{Disk, sim::SimDisk},
    snap::received_db_name,
    snap::{MemberRecord, Membership},
    wal::EntryDataLimit,
};
use parking_lot::Mutex;
use prometheus::Registry;

use super::{
    damage,
    plan::{Bug, Plan},
};
use crate::{
    apply::{self, Replica, ReplicatedState, RestoredState},
    auth::{Auth, Passwords, Tokens},
    backend::{self, Backend, files},
    clock::Clock,
    config::Config,
    lease::{LeaseRules, Lessor},
    maintenance::{
        compactor::{Compaction, Compactor},
        memory::MemoryLimit,
    },
    membership::{change::LearnerLimit, cluster::ClusterView, history},
    metrics::Metrics,
    peer::PreparedSnapshot,
    propose::waiters::{RequestIds, Waiters},
    quotas::{self, Quotas},
    raft::{
        self, Bootstrap, BoxError, Driver, DropReason, Leadership, OpenedLog, PendingSnapshotData, RaftHandle,
        RaftMetrics, SnapshotData, StartContext, StateMachine, Transport,
    },
    start::raft_config,
};

pub(super) const CLUSTER: u64 = 0xf0eba;

/// A machine.
pub(super) struct Machine {
    pub(super) id: u64,
    pub(super) disk: SimDisk,
    pub(super) running: Option<RunningMember>,
    /// The bootstrap data of the member. Only its first start uses it.
    pub(super) bootstrap: Bootstrap,
    pub(super) starts: u64,
    /// Set if the cluster has removed the member. It does not start again.
    pub(super) is_removed: bool,
    /// Set if the disk has changed synced data.
    pub(super) is_damaged: bool,
    /// Set if the member did not start on a damaged disk, until another one has replaced it.
    pub(super) is_refused: bool,
    /// An older copy of the db file. Set shortly before the disk is damaged.
    pub(super) old_db: Option<Vec<u8>>,
    /// The time before which the member cannot run, because it waits for its disk or is paused.
    pub(super) busy_until: Duration,
    pub(super) slow_until: Duration,
    /// The time of its next turn.
    pub(super) turn_at: Option<Duration>,
    hand: Arc<Mutex<Instant>>,
    epoch: Instant,
    /// The speed of its clock.
    rate: f64,
    leases: LeaseRules,
}

/// A running member.
pub(super) struct RunningMember {
    pub(super) driver: Driver<RecordingReplica, Outbox>,
    pub(super) raft: RaftHandle,
    pub(super) reader: Reader,
    pub(super) hub: Hub,
    pub(super) lessor: Arc<Mutex<Lessor>>,
    pub(super) waiters: Arc<Waiters<apply::ApplyResult>>,
    pub(super) backend: Arc<Backend>,
    pub(super) compaction: Compaction,
    pub(super) cluster: Arc<ClusterView>,
    pub(super) prepared: Arc<Mutex<Option<PreparedSnapshot>>>,
    pub(super) ids: RequestIds,
    pub(super) sent: Arc<Mutex<OutgoingMessages>>,
    pub(super) seen: Arc<Mutex<AppliedAndDropped>>,
    pub(super) commit_due: bool,
    /// Takes all values out of memory now and then, so that reads get them from the db file.
    pub(super) evictor: Evictor,
    pub(super) compaction_due: bool,
}

/// Messages and snapshots that a member wants to send.
#[derive(Default)]
pub(super) struct OutgoingMessages {
    pub(super) messages: Vec<Message>,
    pub(super) snapshots: Vec<(Message, Bytes)>,
}

/// The entries that a member has applied, and the proposals that it has dropped.
#[derive(Default)]
pub(super) struct AppliedAndDropped {
    /// True if a snapshot for a follower waits for the db file.
    pub(super) awaits_commit: bool,
    pub(super) applied: Vec<Entry>,
    pub(super) dropped: Vec<u64>,
}

impl Machine {
    pub(super) fn new(id: u64, bootstrap: Bootstrap, epoch: Instant, rate: f64) -> Self {
        Self {
            id,
            disk: SimDisk::new(),
            running: None,
            bootstrap,
            starts: 0,
            is_removed: false,
            is_damaged: false,
            is_refused: false,
            old_db: None,
            busy_until: Duration::ZERO,
            slow_until: Duration::ZERO,
            turn_at: None,
            hand: Arc::new(Mutex::new(epoch)),
            epoch,
            rate,
            leases: LeaseRules::default(),
        }
    }

    /// Sets the member's clock; returns its time.
    pub(super) fn update_clock(&self, now: Duration) -> Instant {
        let shown = self.epoch + now.mul_f64(self.rate);
        let mut hand = self.hand.lock();
        *hand = (*hand).max(shown);
        *hand
    }

    /// The simulated time at which the member's clock will show `shown`.
    pub(super) fn when(&self, shown: Instant) -> Duration {
        shown.saturating_duration_since(self.epoch).div_f64(self.rate) + Duration::from_micros(1)
    }

    /// Starts the member from the files on its disk.
    pub(super) fn start(&mut self, plan: &Plan, now: Duration, seed: u64, others: &[Reader]) -> Result<(), String> {
        self.update_clock(now);
        self.starts += 1;
        let config = Config {
            lease_checkpoint_interval: Some(Duration::from_secs(5)),
            // This setting may differ between members, and between two starts of the same member.
            lease_checkpoint_persist: (seed + self.id + self.starts).is_multiple_of(2),
            data_dir: "/data".into(),
            heartbeat_interval: plan.tick,
            election_timeout: plan.election(),
            snapshot_count: plan.snapshot_count,
            snapshot_catchup_entries: plan.catchup_entries,
            ..Config::default()
        };
        let memory = MemoryLimit::new(Some(0));
        self.leases = config.lease_rules();
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        disk.create_dir_all(&config.snap_path()).map_err(|error| error.to_string())?;
        if plan.bug == Some(Bug::LyingDisk) {
            self.disk.lie();
        }
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let dir = LockedDataDir::lock(disk.clone(), &config.snap_path().join("db"), &config.wal_path());
        let dir = dir.map_err(|error| text(&error))?;
        let (db, state) = files::open(&config, &memory, &dir, db_options(disk)).map_err(|error| text(&error))?;
        let mut raft_config = raft_config(&config, &memory);
        raft_config.wal.segment_bytes = plan.segment_bytes;
        let (send_applied, applied) = mpsc::channel();
        send_applied.send(state.applied.index).expect("the receiver exists");
        let limit = (seed + self.starts)
            .is_multiple_of(3)
            .then(|| EntryDataLimit::new(256, history::is_read_at_start, applied));
        let log = OpenedLog::open(raft_config, &dir, Some(&self.bootstrap), limit).map_err(|error| text(&error))?;
        let state = files::install_received(&config, &memory, &dir, &db, state, log.snapshot_index());
        let state = state.map_err(|error| text(&error))?;
        let registry = Registry::new();
        let metrics = Metrics::register(&registry).map_err(|error| text(&error))?;
        state.keyspace.set_store(Arc::new(DbValues { db: db.clone(), metrics: metrics.cold_reads.clone() }));
        if plan.bug != Some(Bug::UncheckedStart) {
            let (own, _) = state.keyspace.reader().hash(0).map_err(|error| text(&error))?;
            damage::compare(self, &own, others)?;
        }

        let clock = Clock::Simulated(self.hand.clone());
        let pace = backend::CommitInterval {
            interval: config.backend_batch_interval,
            limit: config.backend_batch_limit,
            bytes_max: usize::MAX,
        };
        // If the file cannot be written, the member ends at its next flush.
        let backend = Backend::new(db, state.applied.index, state.term, pace, metrics.backend.clone(), drop);
        let backend = Arc::new(backend);
        let reader = state.keyspace.reader();
        let evictor = Evictor::new(reader.clone(), KeptValues { shorter_than: 0, of_keys: quotas::is_record });
        let keyspace = Arc::new(Mutex::new(state.keyspace));
        let mut leases = state.lessor;
        if plan.bug == Some(Bug::ForgottenCheckpoint) {
            // Do the same as an entry in the log that removes the checkpoint.
            for id in leases.list() {
                leases.checkpoint(&LeaseCheckpoint { id, remaining_ttl: 0 }, clock.now());
            }
        }
        let lessor = Arc::new(Mutex::new(leases));
        let cluster = Arc::new(ClusterView::default());
        let waiters = Arc::new(Waiters::default());
        let hub = Hub::new(Arc::new(reader.clone()), config.max_request_bytes);
        let quotas = Arc::new(Quotas::new(keyspace.clone()));
        let (compactor, compaction) =
            Compactor::new(keyspace.clone(), quotas.clone(), backend.clone(), 10, metrics.compaction.clone());
        if let Some(revision) = state.unfinished {
            drop(compactor.schedule(revision, None));
        }
        let prepared = Arc::new(Mutex::new(None));
        let restored = RestoredState {
            keyspace,
            lessor: lessor.clone(),
            auth: Arc::new(Auth::new(state.auth, Tokens::None, Passwords::new(config.bcrypt_cost), false)),
            alarms: state.alarms,
            membership: state.membership,
            downgrade: state.downgrade,
            snapshot_needed_at: 0,
        };
        let replica = Replica {
            machine: ReplicatedState::new(restored, cluster.clone(), compactor, metrics.apply.clone(), quotas.clone()),
            learner_limit: LearnerLimit { max: config.max_learners, added: Vec::new() },
            clock: clock.clone(),
            prepared: prepared.clone(),
            backend: backend.clone(),
            hub: hub.clone(),
            waiters: waiters.clone(),
            quotas,
            lessor: lessor.clone(),
            lease_extension: config.election_timeout,
            metrics: metrics.apply,
            warning_apply_duration: config.warning_apply_duration,
            memory: Arc::new(memory),
            restored: state.applied,
            applying: None,
        };
        let (seen, sent) = (Arc::<Mutex<AppliedAndDropped>>::default(), Arc::<Mutex<OutgoingMessages>>::default());
        let observed = RecordingReplica { replica, seen: seen.clone() };
        let raft = log.handle();
        // Two starts within a millisecond must not use the same IDs.
        let since_1970 = now + Duration::from_millis(self.starts);
        let circumstances = StartContext { clock, seed: seed ^ self.id << 32 ^ self.starts, since_1970 };
        let raft_metrics = RaftMetrics::register(&registry).map_err(|error| text(&error))?;
        let outbox = Outbox(sent.clone());
        let mut driver =
            log.into_driver(observed, outbox, raft_metrics, circumstances).map_err(|error| text(&error))?;
        driver.begin().map_err(|error| text(&error))?;
        let ids = RequestIds::new(self.id, since_1970.as_millis() as u64);
        self.running = Some(RunningMember {
            driver,
            raft,
            reader,
            hub,
            lessor,
            waiters,
            backend,
            compaction,
            cluster,
            prepared,
            ids,
            sent,
            seen,
            commit_due: false,
            evictor,
            compaction_due: false,
        });
        Ok(())
    }

    /// Receives the db of a snapshot like `peer::receive`. Returns false if the member does not need it.
    pub(super) fn receive(&self, message: &Message, content: &[u8]) -> Result<bool, String> {
        let Some(running) = &self.running else { return Ok(false) };
        let metadata = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.clone()).unwrap_or_default();
        let dir = Path::new("/data/member/snap");
        let path = dir.join(received_db_name(metadata.index()));
        let temporary = dir.join(format!("tmp.{}", received_db_name(metadata.index())));
        let write = || {
            let file = self.disk.create(&temporary)?;
            file.write_at(content, 0)?;
            file.sync_data()?;
            self.disk.rename(&temporary, &path)?;
            self.disk.sync_dir(dir)
        };
        write().map_err(|error| error.to_string())?;
        let memory = MemoryLimit::new(Some(0));
        let prepared = PreparedSnapshot::open(running.backend.db(), path, metadata.index(), self.leases, &memory);
        *running.prepared.lock() = Some(prepared.map_err(|error| error.to_string())?);
        Ok(running.raft.step_snapshot(message.clone()).is_ok())
    }
}

impl RunningMember {
    /// All current keys, ascending.
    pub(super) fn contents(&self) -> Vec<Version> {
        let everything = |snapshot: &Snapshot<'_>| {
            let mut versions = Vec::new();
            snapshot.scan(&KeyRange::all(), snapshot.revision(), &mut |version| {
                versions.push(version.clone());
                ControlFlow::Continue(())
            });
            snapshot.load(&mut versions)?;
            Ok(versions)
        };
        self.reader.evaluate(everything).expect("the current revision is not compacted")
    }
}

/// The state machine of a member. It also records the calls.
pub(super) struct RecordingReplica {
    replica: Replica,
    seen: Arc<Mutex<AppliedAndDropped>>,
}

impl StateMachine for RecordingReplica {
    fn applied(&self) -> raft::AppliedPosition {
        self.replica.applied()
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<(), BoxError> {
        self.seen.lock().applied.extend_from_slice(entries);
        self.replica.apply(entries)
    }

    fn accepts(&self, change: &ConfChange) -> bool {
        self.replica.accepts(change)
    }

    fn apply_conf_change(
        &mut self,
        entry: &Entry,
        change: &ConfChange,
        accepted: bool,
        conf_state: &ConfState,
    ) -> Result<(), BoxError> {
        self.seen.lock().applied.push(entry.clone());
        self.replica.apply_conf_change(entry, change, accepted, conf_state)
    }

    fn dropped(&mut self, proposal: u64, reason: DropReason) {
        self.seen.lock().dropped.push(proposal);
        self.replica.dropped(proposal, reason);
    }

    fn proposed(&mut self, proposals: impl Iterator<Item = u64>, term: u64) {
        self.replica.proposed(proposals, term);
    }

    fn abandon_before(&mut self, term: u64) {
        self.replica.abandon_before(term);
    }

    fn leader_changed(&mut self, leadership: Leadership) {
        self.replica.leader_changed(leadership);
    }

    fn flush(&mut self) {
        self.replica.flush();
    }

    fn durable_index(&self) -> u64 {
        self.replica.durable_index()
    }

    fn membership(&self) -> Membership {
        self.replica.membership()
    }

    fn snapshot(&mut self) -> PendingSnapshotData {
        self.seen.lock().awaits_commit = true;
        self.replica.snapshot()
    }

    fn restore(&mut self, snapshot: &raftpb::Snapshot) -> Result<(), BoxError> {
        self.replica.restore(snapshot)
    }
}

/// Keeps outgoing messages until the simulated network takes them.
pub(super) struct Outbox(Arc<Mutex<OutgoingMessages>>);

impl Transport for Outbox {
    fn send(&mut self, messages: Vec<Message>) {
        self.0.lock().messages.extend(messages);
    }

    fn send_snapshot(&mut self, message: Message, mut db: Box<dyn SnapshotData>) {
        let mut content = Vec::new();
        db.read_to_end(&mut content).expect("the db of a member that runs can be read");
        self.0.lock().snapshots.push((message, content.into()));
    }

    fn set_members(&mut self, _membership: &Membership) {}
}

/// The options with which a member opens its db file.
pub(super) fn db_options(disk: Arc<dyn Disk>) -> db::Options {
    db::Options { page_size: damage::PAGE, growth: 32 << 10, disk, ..db::Options::default() }
}

/// The record of a member in the membership.
pub(super) fn record(id: u64, is_learner: bool) -> MemberRecord {
    MemberRecord { id, peer_urls: vec![format!("http://m{id}:2380")], is_learner, ..MemberRecord::default() }
}
