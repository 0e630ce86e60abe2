//! A raft thread on a simulated disk, with a state machine and transports that record its calls.

use super::*;

/// The calls that the state machine received. The test can read them while the thread runs.
#[derive(Default)]
pub(super) struct SharedCalls {
    pub(super) state: Mutex<RecordedCalls>,
    pub(super) changed: Condvar,
    /// The index up to which the simulated db file survives a crash.
    pub(super) durable: AtomicU64,
}

#[derive(Default)]
pub(super) struct RecordedCalls {
    /// The entries of each call of `apply`, with their indexes.
    pub(super) applies: Vec<Vec<(u64, Bytes)>>,
    pub(super) dropped: Vec<(u64, DropReason)>,
    pub(super) leaderships: Vec<Leadership>,
    /// The applied index when this member first became a settled leader.
    pub(super) settled_at: Option<u64>,
    pub(super) flushes: usize,
    pub(super) conf_state: Option<ConfState>,
    pub(super) index: u64,
    /// While true, `apply` does not return.
    pub(super) held: bool,
    pub(super) fails: bool,
    pub(super) is_out_of_memory: bool,
}

impl SharedCalls {
    pub(super) fn wait(&self, what: &str, mut until: impl FnMut(&RecordedCalls) -> bool) {
        let state = self.state.lock().unwrap();
        let (_state, timeout) =
            self.changed.wait_timeout_while(state, Duration::from_secs(20), |state| !until(state)).unwrap();
        assert!(!timeout.timed_out(), "waited too long for {what}");
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut RecordedCalls)) {
        change(&mut self.state.lock().unwrap());
        self.changed.notify_all();
    }

    pub(super) fn values(&self) -> Vec<(u64, Bytes)> {
        let state = self.state.lock().unwrap();
        state.applies.iter().flatten().filter(|(_, data)| !data.is_empty()).cloned().collect()
    }
}

pub(super) struct Recorder {
    pub(super) seen: Arc<SharedCalls>,
    pub(super) start: AppliedPosition,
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

pub(super) fn member(id: u64) -> MemberRecord {
    MemberRecord { id, name: "m".into(), peer_urls: vec!["http://h:2380".into()], ..MemberRecord::default() }
}

pub(super) struct Fixture {
    pub(super) disk: SimDisk,
    pub(super) config: RaftConfig,
    pub(super) registry: Registry,
    pub(super) seen: Arc<SharedCalls>,
    pub(super) thread: RaftThread<Recorder>,
}

pub(super) fn config() -> RaftConfig {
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
pub(super) fn locked(disk: &SimDisk) -> LockedDataDir {
    let (db, wal) = (Path::new("/data/member/snap/db"), Path::new("/data/member/wal"));
    LockedDataDir::lock(Arc::new(disk.clone()), db, wal).unwrap()
}

/// Creates a disk with an empty data directory.
pub(super) fn disk() -> SimDisk {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new("/data/member")).unwrap();
    disk
}

pub(super) fn try_start(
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

pub(super) fn start(disk: &SimDisk, config: RaftConfig, applied: AppliedPosition) -> Fixture {
    try_start(disk, config, &[7], applied, NoPeers).unwrap()
}

impl Fixture {
    pub(super) fn handle(&self) -> RaftHandle {
        self.thread.handle().clone()
    }

    pub(super) fn propose(&self, ids: std::ops::Range<u64>) {
        for id in ids {
            self.handle().propose(Proposal { id, data: Bytes::from(format!("p{id}")), term: None }).unwrap();
        }
    }

    pub(super) fn wait_for_values(&self, count: usize) {
        self.seen.wait("values", |state| {
            state.applies.iter().flatten().filter(|(_, data)| !data.is_empty()).count() >= count
        });
    }

    /// Applies one proposal, and blocks the raft thread in `apply` until `unblock`.
    pub(super) fn hold(&self, id: u64) {
        let applied = self.seen.state.lock().unwrap().index;
        while self.handle().status().applied < applied {
            std::thread::yield_now();
        }
        let values = self.seen.values().len();
        self.seen.change(|state| state.held = true);
        self.propose(id..id + 1);
        self.wait_for_values(values + 1);
    }

    pub(super) fn unblock(&self) {
        self.seen.change(|state| state.held = false);
    }

    /// Waits until the thread has processed all earlier requests, which it does by the end of a turn. Returns the
    /// progress of the members after that.
    pub(super) fn settle(&self) -> Option<Progress> {
        let progress = || self.handle().progress().unwrap().blocking_recv().unwrap();
        progress();
        progress()
    }

    pub(super) fn stop(self) -> Arc<SharedCalls> {
        self.handle().stop();
        self.thread.join().unwrap().seen
    }

    pub(super) fn metric(&self, name: &str) -> f64 {
        let families = self.registry.gather();
        let family = families.iter().find(|family| family.name() == name).unwrap();
        let metric = &family.get_metric()[0];
        metric.get_gauge().get_value()
            + metric.get_counter().get_value()
            + metric.get_histogram().get_sample_count() as f64
    }
}

pub(super) fn expected(ids: std::ops::Range<u64>, first_index: u64) -> Vec<(u64, Bytes)> {
    (first_index..).zip(ids).map(|(index, id)| (index, Bytes::from(format!("p{id}")))).collect()
}

/// Drops all messages.
pub(super) struct NoPeers;

impl Transport for NoPeers {
    fn send(&mut self, _messages: Vec<Message>) {}

    fn send_snapshot(&mut self, _message: Message, _db: Box<dyn SnapshotData>) {}

    fn set_members(&mut self, _membership: &Membership) {}
}

/// Keeps the messages that would be sent. The number is its answer to [`Transport::unsent_proposal_bytes`].
#[derive(Clone, Default)]
pub(super) struct Outbox(pub(super) Arc<Mutex<Vec<Message>>>, pub(super) Arc<AtomicUsize>);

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

/// A message of member 8 in term 2.
pub(super) fn from_8(kind: MessageType) -> Message {
    Message { r#type: Some(kind as i32), from: Some(8), to: Some(7), term: Some(2), ..Message::default() }
}
