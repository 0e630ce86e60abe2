//! Tests of the whole raft thread, on a simulated disk.

use std::{
    assert_matches, io,
    path::Path,
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use forebay_storage::{
    data_dir::LockedDataDir,
    disk::{Disk as _, sim::SimDisk},
    snap::{MemberRecord, Membership},
    wal,
};
use prometheus::Registry;

use super::*;
use crate::raft::{
    AppliedPosition, Bootstrap, BoxError, DropReason, Leadership, OpenedLog, PendingSnapshotData, Progress, Proposal,
    QueueError, RaftConfig, RaftError, RaftHandle, RaftMetrics, RaftThread, Role, SnapshotData, StateMachine,
    Transport,
};

/// The calls that the state machine received. The test can read them while the thread runs.
#[derive(Default)]
struct SharedCalls {
    state: Mutex<RecordedCalls>,
    changed: Condvar,
    /// The index up to which the simulated db file survives a crash.
    durable: AtomicU64,
}

#[derive(Default)]
struct RecordedCalls {
    /// The entries of each call of `apply`, with their indexes.
    applies: Vec<Vec<(u64, Bytes)>>,
    dropped: Vec<(u64, DropReason)>,
    leaderships: Vec<Leadership>,
    /// The applied index when this member first became a settled leader.
    settled_at: Option<u64>,
    flushes: usize,
    conf_state: Option<ConfState>,
    index: u64,
    /// While true, `apply` does not return.
    held: bool,
    fails: bool,
    is_out_of_memory: bool,
}

impl SharedCalls {
    fn wait(&self, what: &str, mut until: impl FnMut(&RecordedCalls) -> bool) {
        let state = self.state.lock().unwrap();
        let (_state, timeout) =
            self.changed.wait_timeout_while(state, Duration::from_secs(20), |state| !until(state)).unwrap();
        assert!(!timeout.timed_out(), "waited too long for {what}");
    }

    fn change(&self, change: impl FnOnce(&mut RecordedCalls)) {
        change(&mut self.state.lock().unwrap());
        self.changed.notify_all();
    }

    fn values(&self) -> Vec<(u64, Bytes)> {
        let state = self.state.lock().unwrap();
        state.applies.iter().flatten().filter(|(_, data)| !data.is_empty()).cloned().collect()
    }
}

struct Recorder {
    seen: Arc<SharedCalls>,
    start: AppliedPosition,
}

impl StateMachine for Recorder {
    fn applied(&self) -> AppliedPosition {
        self.start.clone()
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<(), BoxError> {
        self.seen.change(|state| {
            state
                .applies
                .push(entries.iter().map(|entry| (entry.index(), entry.data.clone().unwrap_or_default())).collect());
            state.index = entries.last().unwrap().index();
        });
        self.seen.wait("the test to let go", |state| !state.held);
        if self.seen.state.lock().unwrap().fails { Err("the db is gone".into()) } else { Ok(()) }
    }

    fn accepts(&self, change: &ConfChange) -> bool {
        change.node_id() != 666
    }

    fn apply_conf_change(
        &mut self,
        entry: &Entry,
        _change: &ConfChange,
        _accepted: bool,
        conf_state: &ConfState,
    ) -> Result<(), BoxError> {
        self.seen.change(|state| {
            state.conf_state = Some(conf_state.clone());
            state.index = entry.index();
        });
        Ok(())
    }

    fn dropped(&mut self, proposal: u64, reason: DropReason) {
        self.seen.change(|state| state.dropped.push((proposal, reason)));
    }

    fn leader_changed(&mut self, leadership: Leadership) {
        self.seen.change(|state| {
            state.leaderships.push(leadership);
            if leadership.is_settled {
                state.settled_at.get_or_insert(state.index);
            }
        });
    }

    fn flush(&mut self) {
        self.seen.change(|state| state.flushes += 1);
    }

    fn durable_index(&self) -> u64 {
        self.seen.durable.load(Ordering::Relaxed)
    }

    fn is_out_of_memory(&self) -> bool {
        self.seen.state.lock().unwrap().is_out_of_memory
    }

    fn membership(&self) -> Membership {
        Membership { members: vec![member(7)], ..Membership::default() }
    }

    fn snapshot(&mut self) -> PendingSnapshotData {
        let (sender, pending) = std::sync::mpsc::channel::<Box<dyn SnapshotData>>();
        sender.send(Box::new(Db(io::Cursor::new(b"db".to_vec())))).expect("the receiver is here");
        pending
    }

    fn restore(&mut self, _snapshot: &Snapshot) -> Result<(), BoxError> {
        Err("no snapshot is expected here".into())
    }
}

struct Db(io::Cursor<Vec<u8>>);

impl io::Read for Db {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.0.read(buf)
    }
}

impl SnapshotData for Db {
    fn len(&self) -> u64 {
        self.0.get_ref().len() as u64
    }
}

fn member(id: u64) -> MemberRecord {
    MemberRecord { id, name: "m".into(), peer_urls: vec!["http://h:2380".into()], ..MemberRecord::default() }
}

struct Fixture {
    disk: SimDisk,
    config: RaftConfig,
    registry: Registry,
    seen: Arc<SharedCalls>,
    thread: RaftThread<Recorder>,
}

fn config() -> RaftConfig {
    RaftConfig {
        tick: Duration::from_millis(10),
        election_ticks: 10,
        pre_vote: true,
        snapshot_count: 10_000,
        catchup_bytes_max: usize::MAX,
        transfer_bytes_max: usize::MAX,
        follow_release: || false,
        snapshot_catchup_entries: 100,
        snapshots_max: 5,
        wal: wal::Options { segment_bytes: 16 << 10, segments_max: 3 },
        unsafe_no_fsync: false,
    }
}

/// Locks the data directory of a disk.
fn locked(disk: &SimDisk) -> LockedDataDir {
    let (db, wal) = (Path::new("/data/member/snap/db"), Path::new("/data/member/wal"));
    LockedDataDir::lock(Arc::new(disk.clone()), db, wal).unwrap()
}

/// Creates a disk with an empty data directory.
fn disk() -> SimDisk {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new("/data/member")).unwrap();
    disk
}

fn try_start(
    disk: &SimDisk,
    config: RaftConfig,
    voters: &[u64],
    applied: AppliedPosition,
    transport: impl Transport,
) -> Result<Fixture, RaftError> {
    let members = voters.iter().copied().map(member).collect();
    let bootstrap = Bootstrap { member_id: 7, cluster_id: 9, members };
    let opened = OpenedLog::open(config.clone(), &locked(disk), Some(&bootstrap), None)?;
    assert_eq!((opened.member_id(), opened.cluster_id()), (7, 9));
    let (seen, registry) = (Arc::new(SharedCalls::default()), Registry::new());
    let recorder = Recorder { seen: seen.clone(), start: applied };
    let thread = opened.start(recorder, transport, RaftMetrics::register(&registry).unwrap())?;
    Ok(Fixture { disk: disk.clone(), config, registry, seen, thread })
}

fn start(disk: &SimDisk, config: RaftConfig, applied: AppliedPosition) -> Fixture {
    try_start(disk, config, &[7], applied, NoPeers).unwrap()
}

impl Fixture {
    fn handle(&self) -> RaftHandle {
        self.thread.handle().clone()
    }

    fn propose(&self, ids: std::ops::Range<u64>) {
        for id in ids {
            self.handle().propose(Proposal { id, data: Bytes::from(format!("p{id}")), term: None }).unwrap();
        }
    }

    fn wait_for_values(&self, count: usize) {
        self.seen.wait("values", |state| {
            state.applies.iter().flatten().filter(|(_, data)| !data.is_empty()).count() >= count
        });
    }

    /// Applies one proposal, and blocks the raft thread in `apply` until `unblock`.
    fn hold(&self, id: u64) {
        let applied = self.seen.state.lock().unwrap().index;
        while self.handle().status().applied < applied {
            std::thread::yield_now();
        }
        let values = self.seen.values().len();
        self.seen.change(|state| state.held = true);
        self.propose(id..id + 1);
        self.wait_for_values(values + 1);
    }

    fn unblock(&self) {
        self.seen.change(|state| state.held = false);
    }

    /// Waits until the thread has processed all earlier requests, which it does by the end of a turn. Returns the
    /// progress of the members after that.
    fn settle(&self) -> Option<Progress> {
        let progress = || self.handle().progress().unwrap().blocking_recv().unwrap();
        progress();
        progress()
    }

    fn stop(self) -> Arc<SharedCalls> {
        self.handle().stop();
        self.thread.join().unwrap().seen
    }

    fn metric(&self, name: &str) -> f64 {
        let families = self.registry.gather();
        let family = families.iter().find(|family| family.name() == name).unwrap();
        let metric = &family.get_metric()[0];
        metric.get_gauge().get_value()
            + metric.get_counter().get_value()
            + metric.get_histogram().get_sample_count() as f64
    }
}

fn expected(ids: std::ops::Range<u64>, first_index: u64) -> Vec<(u64, Bytes)> {
    (first_index..).zip(ids).map(|(index, id)| (index, Bytes::from(format!("p{id}")))).collect()
}

#[test]
fn a_new_member_adds_itself_leads_and_applies_in_order() {
    let fixture = start(&disk(), config(), AppliedPosition::default());
    fixture.propose(0..500);
    fixture.wait_for_values(500);
    // Entry 1 adds the member, and entry 2 is the first of the leader's term.
    assert_eq!(fixture.seen.values(), expected(0..500, 3));
    let status = fixture.handle().status();
    assert_eq!((status.id, status.leader, status.role, status.term), (7, 7, Role::Leader, 2));
    assert_eq!(fixture.metric("etcd_server_leader_changes_seen_total"), 1.0);
    let seen = fixture.stop();
    let state = seen.state.lock().unwrap();
    assert_eq!(state.conf_state.as_ref().unwrap().voters, [7]);
    assert_eq!(state.leaderships.last(), Some(&Leadership { term: 2, leader: 7, is_settled: true }));
}

#[test]
fn everything_that_waits_becomes_one_batch_with_one_sync() {
    let fixture = start(&disk(), config(), AppliedPosition::default());
    fixture.propose(0..1);
    fixture.wait_for_values(1);
    fixture.hold(1);
    let syncs = fixture.metric("etcd_disk_wal_fsync_duration_seconds");
    fixture.propose(2..1002);
    fixture.unblock();
    fixture.wait_for_values(1002);
    let last = fixture.seen.state.lock().unwrap().applies.last().unwrap().len();
    assert_eq!(last, 1000);
    // One sync for the batch, and at most two for the ends of full segments.
    assert!(fixture.metric("etcd_disk_wal_fsync_duration_seconds") - syncs <= 3.0);
    fixture.stop();
}

#[test]
fn a_member_whose_ticks_are_advanced_waits_less_for_a_leader() {
    let slow = RaftConfig { tick: Duration::from_secs(3600), ..config() };
    let fixture = try_start(&disk(), slow, &[7, 8, 9], AppliedPosition::default(), NoPeers).unwrap();
    let handle = fixture.handle();
    let role_after = |ticks| {
        handle.advance_ticks(ticks).unwrap();
        assert!(fixture.settle().is_none());
        handle.status().role
    };
    assert_eq!(role_after(8), Role::Follower, "less than the shortest timeout");
    assert_ne!(role_after(12), Role::Follower, "the longest timeout");
    fixture.stop();
}

#[tokio::test]
async fn reads_see_what_was_acknowledged_before_them() {
    let fixture = start(&disk(), config(), AppliedPosition::default());
    let handle = fixture.handle();
    // There is no leader yet, so the read waits for one.
    assert!(handle.read_index().await.unwrap() >= 2);
    fixture.propose(0..10);
    fixture.wait_for_values(10);
    // A settled leader without other voters responds without the raft thread. The test blocks the thread to prove this.
    let settled = handle.read_index().await.unwrap();
    fixture.hold(10);
    let index = tokio::time::timeout(Duration::from_secs(5), handle.read_index()).await.unwrap().unwrap();
    assert!(index >= settled);
    fixture.unblock();
    fixture.stop();
}

#[test]
fn a_restart_applies_what_the_db_lacks_and_nothing_else() {
    let disk = disk();
    let fixture = start(&disk, config(), AppliedPosition::default());
    fixture.propose(0..300);
    fixture.wait_for_values(300);
    fixture.stop();
    let conf_state = ConfState { voters: vec![7], auto_leave: Some(false), ..ConfState::default() };
    for (index, conf_state) in
        [(0, None), (1, None), (100, Some(conf_state.clone())), (100, None), (302, Some(conf_state))]
    {
        let fixture = start(&disk, config(), AppliedPosition { index, conf_state });
        fixture.seen.wait("its own entry", |state| {
            state.settled_at.is_some() && state.applies.iter().flatten().any(|(i, data)| *i > 302 && data.is_empty())
        });
        assert!(fixture.seen.state.lock().unwrap().settled_at > Some(302), "it led before it had applied all");
        let all = expected(0..300, 3);
        let missing = all.iter().filter(|(i, _)| *i > index).cloned().collect::<Vec<_>>();
        assert_eq!(fixture.seen.values(), missing, "from {index}");
        fixture.stop();
    }
}

#[test]
fn a_power_cut_loses_nothing_that_was_applied() {
    for odds in [false, true] {
        let disk = disk();
        let fixture = start(&disk, config(), AppliedPosition::default());
        fixture.propose(0..200);
        fixture.wait_for_values(200);
        let crashed = fixture.disk.crash(|| odds);
        fixture.stop();
        let fixture = start(&crashed, config(), AppliedPosition::default());
        fixture.wait_for_values(200);
        assert_eq!(fixture.seen.values(), expected(0..200, 3));
        fixture.stop();
    }
}

#[test]
fn a_db_that_the_log_does_not_know_is_refused() {
    let disk = disk();
    let fixture = start(&disk, config(), AppliedPosition::default());
    fixture.propose(0..5);
    fixture.wait_for_values(5);
    fixture.stop();
    let applied = AppliedPosition { index: 99, conf_state: None };
    let Err(error) = try_start(&disk, config(), &[7], applied, NoPeers) else { panic!("not refused") };
    assert!(error.to_string().contains("invariant: the db is at an index the WAL knows"), "{error}");
}

#[test]
fn a_nearly_full_disk_gets_a_snapshot_for_each_segment() {
    let disk = disk();
    disk.report_free(0);
    let wal = forebay_storage::wal::Options { segment_bytes: 4096, segments_max: 5 };
    let fixture = start(&disk, RaftConfig { wal, ..config() }, AppliedPosition::default());
    fixture.seen.durable.store(u64::MAX, Ordering::Relaxed);
    let is_first = |name: &String| name.starts_with("0000000000000000-");
    let mut proposed = 0;
    while disk.list(Path::new("/data/member/wal")).unwrap().iter().any(is_first) {
        assert!(proposed < 9000, "the first segment stays");
        fixture.propose(proposed..proposed + 1);
        proposed += 1;
        fixture.wait_for_values(proposed as usize);
    }
    let config = fixture.config.clone();
    fixture.stop();
    assert!(OpenedLog::open(config, &locked(&disk), None, None).unwrap().snapshot_index() > 0);
}

#[test]
fn an_idle_member_without_memory_shrinks_its_log() {
    let fixture = start(&disk(), RaftConfig { catchup_bytes_max: 128 << 10, ..config() }, AppliedPosition::default());
    let values: Vec<Bytes> = (0..64).map(|byte| Bytes::from(vec![byte; 1 << 10])).collect();
    for (id, data) in (0..).zip(values.iter().cloned()) {
        fixture.handle().propose(Proposal { id, data, term: None }).unwrap();
    }
    fixture.wait_for_values(values.len());
    fixture.seen.change(|state| state.applies.clear());
    let in_log = || values.iter().filter(|value| !value.is_unique()).count();
    assert_eq!(in_log(), 64);
    fixture.seen.change(|state| state.is_out_of_memory = true);
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while in_log() > 16 {
        assert!(std::time::Instant::now() < deadline, "the log keeps {} entries", in_log());
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(in_log() >= 8, "followers that lag a little still need no snapshot");
    fixture.stop();
}

#[test]
fn a_snapshot_waits_for_the_db_and_then_releases_the_log() {
    let disk = disk();
    let config = RaftConfig { snapshot_count: 100, ..config() };
    let fixture = start(&disk, config, AppliedPosition::default());
    let snap_files = || disk.list(Path::new("/data/member/snap")).unwrap();
    for batch in 0..40 {
        fixture.propose(batch * 10..batch * 10 + 10);
        fixture.wait_for_values(batch as usize * 10 + 10);
    }
    fixture.seen.wait("a flush", |state| state.flushes > 0);
    assert_eq!(snap_files(), [""; 0], "the db holds nothing yet");
    fixture.seen.durable.store(u64::MAX, Ordering::Relaxed);
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while snap_files().is_empty() || fixture.metric("etcd_debugging_snap_save_total_duration_seconds") == 0.0 {
        assert!(std::time::Instant::now() < deadline, "no snapshot was saved");
        std::thread::yield_now();
    }
    assert_eq!(fixture.seen.state.lock().unwrap().conf_state.as_ref().unwrap().voters, [7]);
    let config = fixture.config.clone();
    fixture.stop();

    let opened = OpenedLog::open(
        config.clone(),
        &locked(&disk),
        Some(&Bootstrap { member_id: 0, cluster_id: 0, members: vec![] }),
        None,
    );
    let index = opened.unwrap().snapshot_index();
    assert!(index >= 100, "{index}");
    let Err(error) = try_start(&disk, config.clone(), &[7], AppliedPosition::default(), NoPeers) else {
        panic!("not refused")
    };
    assert!(error.to_string().contains("the db is at an index the WAL knows"), "{error}");
    let fixture = start(&disk, config, AppliedPosition { index, conf_state: None });
    fixture.wait_for_values((402 - index) as usize);
    let rest: Vec<_> = expected(0..400, 3).into_iter().filter(|(i, _)| *i > index).collect();
    assert_eq!(fixture.seen.values(), rest);
    fixture.stop();
}

#[test]
fn a_snapshot_file_of_another_term_is_not_taken_for_the_beginning_of_the_log() {
    let (disk, conf_state) = (disk(), Some(ConfState { voters: vec![7], ..ConfState::default() }));
    let foreign =
        forebay_proto::raftpb::SnapshotMetadata { conf_state: conf_state.clone(), index: Some(5), term: Some(6) };
    let foreign = Snapshot { data: Some(Bytes::from_static(b"{}")), metadata: Some(foreign) };
    forebay_storage::snap::Snapshots::open(&locked(&disk)).unwrap().save(&foreign).unwrap();
    let bootstrap = Bootstrap { member_id: 7, cluster_id: 9, members: vec![member(7)] };
    let mut log = OpenedLog::open(config(), &locked(&disk), Some(&bootstrap), None).unwrap();
    log.begin_at_db(&AppliedPosition { index: 5, conf_state }, 2, &Membership::default()).unwrap();
    let (base, _) = log.entries().unwrap().unwrap();
    assert_eq!(base.unwrap().metadata.unwrap().term(), 2);
}

#[test]
fn the_only_snapshot_file_stays_until_the_log_has_a_record_of_the_next_one() {
    let config = RaftConfig { snapshot_count: 1, snapshots_max: 1, ..config() };
    for call in 0..12 {
        let disk = disk();
        let fixture = start(&disk, config.clone(), AppliedPosition::default());
        fixture.seen.durable.store(u64::MAX, Ordering::Relaxed);
        let saved = || fixture.metric("etcd_debugging_snap_save_total_duration_seconds");
        let deadline = std::time::Instant::now() + Duration::from_secs(20);
        for id in 0.. {
            if id == 3 {
                disk.fail_at("/member/wal", call, io::ErrorKind::Other);
            }
            let before = saved();
            if fixture.handle().propose(Proposal { id, data: Bytes::from_static(b"x"), term: None }).is_err() {
                break;
            }
            while saved() == before && (id < 3 || !disk.has_failed()) {
                assert!(std::time::Instant::now() < deadline, "no snapshot was saved");
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        assert!(fixture.thread.join().is_err());
        let opened = OpenedLog::open(config.clone(), &locked(&disk.killed()), None, None).unwrap();
        assert!(opened.snapshot_index() > 0);
        assert!(opened.entries().unwrap().is_some(), "the file is gone after a failure at call {call}");
    }
}

#[tokio::test]
async fn a_failing_disk_stops_the_member_without_acknowledging() {
    for after in 0..4 {
        let fixture = start(&disk(), config(), AppliedPosition::default());
        fixture.propose(0..10);
        fixture.wait_for_values(10);
        let handle = fixture.handle();
        fixture.disk.fail_after(after, io::ErrorKind::StorageFull);
        for id in 10..30 {
            if handle.propose(Proposal { id, data: Bytes::from_static(b"x"), term: None }).is_err() {
                break;
            }
        }
        // Proposals that came in time are applied. Those of the failed write are not.
        let _ = handle.propose(Proposal { id: 30, data: vec![0; 20_000].into(), term: None });
        tokio::time::timeout(Duration::from_secs(20), handle.stopped()).await.unwrap();
        assert_eq!(handle.read_index().await, Err(QueueError::Stopped));
        assert_eq!(handle.propose(Proposal { id: 31, data: Bytes::new(), term: None }), Err(QueueError::Stopped));
        let applied = fixture.seen.values();
        let Err(error) = fixture.thread.join() else { panic!("not stopped") };
        assert_matches!(error, RaftError::Wal(_), "{error}");
        // All applied entries are in the log after a restart.
        let fixture = start(&fixture.disk.crash(|| false), config(), AppliedPosition::default());
        fixture.wait_for_values(applied.len());
        assert_eq!(fixture.seen.values()[..applied.len()], applied);
        fixture.stop();
    }
}

#[test]
fn a_state_machine_that_cannot_go_on_stops_the_member() {
    let fixture = start(&disk(), config(), AppliedPosition::default());
    fixture.seen.change(|state| state.fails = true);
    fixture.propose(0..1);
    let Err(error) = fixture.thread.join() else { panic!("not stopped") };
    assert_eq!(error.to_string(), "apply: the db is gone");
}

/// Drops all messages.
struct NoPeers;

impl Transport for NoPeers {
    fn send(&mut self, _messages: Vec<Message>) {}

    fn send_snapshot(&mut self, _message: Message, _db: Box<dyn SnapshotData>) {}

    fn set_members(&mut self, _membership: &Membership) {}
}

/// Keeps the messages that would be sent. The number is its answer to [`Transport::unsent_proposal_bytes`].
#[derive(Clone, Default)]
struct Outbox(Arc<Mutex<Vec<Message>>>, Arc<AtomicUsize>);

impl Transport for Outbox {
    fn send(&mut self, messages: Vec<Message>) {
        self.0.lock().unwrap().extend(messages);
    }

    fn unsent_proposal_bytes(&self, _to: u64) -> usize {
        self.1.load(Ordering::Relaxed)
    }

    fn send_snapshot(&mut self, message: Message, mut db: Box<dyn SnapshotData>) {
        let mut bytes = Vec::new();
        io::Read::read_to_end(&mut db, &mut bytes).unwrap();
        assert_eq!(bytes, b"db");
        self.0.lock().unwrap().push(message);
    }

    fn set_members(&mut self, _membership: &Membership) {}
}

#[test]
fn without_a_leader_proposals_wait_and_are_dropped_when_the_member_stops() {
    let outbox = Outbox::default();
    let fixture = try_start(&disk(), config(), &[7, 8, 9], AppliedPosition::default(), outbox.clone()).unwrap();
    fixture.propose(0..5);
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while outbox.0.lock().unwrap().is_empty() {
        assert!(std::time::Instant::now() < deadline, "it never asked for votes");
        std::thread::yield_now();
    }
    let asked = outbox.0.lock().unwrap()[0].clone();
    assert_eq!(asked.r#type(), MessageType::MsgPreVote);
    assert_eq!((asked.from(), asked.index(), asked.log_term()), (7, 3, 1));
    assert_eq!(fixture.seen.values(), []);
    let seen = fixture.stop();
    let state = seen.state.lock().unwrap();
    assert_eq!(state.dropped, (0..5).map(|id| (id, DropReason::Stopped)).collect::<Vec<_>>());
}

/// A message of member 8 in term 2.
fn from_8(kind: MessageType) -> Message {
    Message { r#type: Some(kind as i32), from: Some(8), to: Some(7), term: Some(2), ..Message::default() }
}

#[test]
fn a_follower_keeps_proposals_while_earlier_ones_wait_for_the_connection() {
    let outbox = Outbox::default();
    let no_ticks = RaftConfig { tick: Duration::from_secs(3600), ..config() };
    let fixture = try_start(&disk(), no_ticks, &[7, 8], AppliedPosition::default(), outbox.clone()).unwrap();
    let forwarded_with = |unsent_bytes: usize, id: u64| {
        outbox.1.store(unsent_bytes, Ordering::Relaxed);
        assert!(fixture.handle().step(from_8(MessageType::MsgHeartbeat)));
        fixture.propose(id..id + 1);
        fixture.settle();
        let sent = std::mem::take(&mut *outbox.0.lock().unwrap());
        sent.into_iter().flat_map(|message| message.entries).filter_map(|entry| entry.data).collect::<Vec<_>>()
    };
    assert_eq!(forwarded_with((1 << 20) - 1, 0), ["p0"]);
    assert!(forwarded_with(1 << 20, 1).is_empty());
    assert_eq!(forwarded_with(0, 2), ["p1", "p2"]);
    fixture.stop();
}

#[test]
fn a_leader_keeps_proposals_while_too_many_of_its_own_are_uncommitted() {
    // Two proposals reach the limit.
    let config = RaftConfig { tick: Duration::from_secs(3600), pre_vote: false, catchup_bytes_max: 4, ..config() };
    let fixture = try_start(&disk(), config, &[7, 8], AppliedPosition::default(), NoPeers).unwrap();
    let last_index = || fixture.settle().unwrap().into_iter().find(|(id, _)| *id == 7).unwrap().1;
    fixture.handle().campaign().unwrap();
    fixture.settle();
    assert!(fixture.handle().step(from_8(MessageType::MsgVoteResp)));
    let entries = vec![Entry { data: Some("forwarded".into()), ..Entry::default() }];
    assert!(fixture.handle().step(Message { term: None, entries, ..from_8(MessageType::MsgProp) }));
    assert_eq!(last_index(), 4, "two members, the entry of the new term, and the forwarded one");
    for (id, expected) in [(0, 5), (1, 6), (2, 6), (3, 6)] {
        fixture.propose(id..id + 1);
        assert_eq!(last_index(), expected, "after p{id}");
    }
    assert!(fixture.handle().step(Message { index: Some(5), ..from_8(MessageType::MsgAppResp) }));
    assert_eq!(last_index(), 8, "p0 is committed");
    fixture.stop();
}

#[test]
fn a_follower_behind_the_log_gets_a_current_snapshot() {
    let outbox = Outbox::default();
    let config = RaftConfig { snapshot_catchup_entries: 0, ..config() };
    let fixture = try_start(&disk(), config, &[7], AppliedPosition::default(), outbox.clone()).unwrap();
    fixture.propose(0..50);
    fixture.wait_for_values(50);
    let kind = Some(ConfChangeType::ConfChangeAddLearnerNode as i32);
    let change = ConfChange { id: Some(1), r#type: kind, node_id: Some(8), context: None };
    fixture.handle().propose_conf_change(change).unwrap();
    let sent = |kind: MessageType| {
        let deadline = std::time::Instant::now() + Duration::from_secs(20);
        loop {
            let found = outbox.0.lock().unwrap().iter().find(|message| message.r#type() == kind).cloned();
            if let Some(message) = found {
                return message;
            }
            assert!(std::time::Instant::now() < deadline, "no {kind:?} was sent");
            std::thread::yield_now();
        }
    };
    let probe = sent(MessageType::MsgApp);
    let answer = Message {
        r#type: Some(MessageType::MsgAppResp as i32),
        from: Some(8),
        to: Some(7),
        term: probe.term,
        index: probe.index,
        reject: Some(true),
        ..Message::default()
    };
    assert!(fixture.handle().step(answer));
    let message = sent(MessageType::MsgSnap);
    let metadata = message.snapshot.as_ref().unwrap().metadata.clone().unwrap();
    assert_eq!((message.to(), metadata.index(), metadata.term()), (8, 53, 2));
    assert_eq!(metadata.conf_state.unwrap().learners, [8]);
    assert!(message.snapshot.unwrap().data.unwrap().starts_with(b"{\"Root\""));
    fixture.stop();
}

#[test]
fn a_change_that_is_not_accepted_changes_nothing_and_removal_ends_the_member() {
    let fixture = start(&disk(), config(), AppliedPosition::default());
    let propose = |kind: ConfChangeType, id: u64| {
        let change = ConfChange { id: Some(id), r#type: Some(kind as i32), node_id: Some(id), context: None };
        fixture.handle().propose_conf_change(change).unwrap();
    };
    fixture.propose(0..1);
    fixture.wait_for_values(1);
    propose(ConfChangeType::ConfChangeAddNode, 666);
    fixture.seen.wait("the refused change", |state| state.index == 4);
    assert_eq!(fixture.seen.state.lock().unwrap().conf_state.as_ref().unwrap().voters, [7]);
    propose(ConfChangeType::ConfChangeAddLearnerNode, 8);
    fixture.seen.wait("the learner", |state| state.conf_state.as_ref().unwrap().learners == [8]);
    // The library refuses to remove the last voter, so there must be two.
    propose(ConfChangeType::ConfChangeRemoveNode, 8);
    fixture.seen.wait("no learner", |state| state.conf_state.as_ref().unwrap().learners.is_empty());
    propose(ConfChangeType::ConfChangeRemoveNode, 7);
    let Err(error) = fixture.thread.join() else { panic!("not stopped") };
    assert_matches!(error, RaftError::Removed | RaftError::Invariant(_), "{error}");
}

#[test]
fn a_member_recovers_from_a_crash_right_after_creating_its_log() {
    let disk = disk();
    let metadata = forebay_proto::etcdserverpb::Metadata { node_id: Some(7), cluster_id: Some(9) };
    drop(wal::Wal::create(&locked(&disk), config().wal, metadata.encode_to_vec().into()).unwrap());
    let fixture = start(&disk, config(), AppliedPosition::default());
    fixture.propose(0..3);
    fixture.wait_for_values(3);
    fixture.stop();
}
