//! Records the requests of the last hour, so that the operator can try another policy on them.
//!
//! The record has no values. Its memory is bounded by [`RECORD_BYTES_MAX`]: when it is full, the oldest requests are
//! dropped, and the covered time becomes shorter.
//!
//! Each thread adds its requests to one of a few open chunks, so threads hardly ever wait for each other. A full chunk
//! is sealed and moved to a common list. Streams are added when they end; until then they are in a list of their own.

mod chunk;
mod open_streams;

use std::{
    cell::Cell,
    collections::{HashSet, VecDeque},
    mem,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use foldhash::quality::RandomState;
use forebay_policies::{ActualCost, Client, Recording};
use parking_lot::Mutex;

pub(crate) use self::chunk::{TrafficEntry, TrafficOutcome};
use self::{
    chunk::Chunk,
    open_streams::{OpenStream, OpenStreams},
};

/// The memory of the whole record. Requests that clients repeat take about 15 bytes each, other requests those of their
/// keys in addition.
const RECORD_BYTES_MAX: usize = 8 << 20;
/// The size at which a chunk is full.
const CHUNK_BYTES: usize = 128 << 10;
/// Open chunks. More than one thread may use the same.
const OPEN_MAX: usize = 8;
/// The memory of all full chunks and open streams. An open chunk may use twice its size, because its lists double when
/// they grow.
const FULL_BYTES_MAX: usize = RECORD_BYTES_MAX - OPEN_MAX * 2 * CHUNK_BYTES;
/// The time after which requests are dropped.
const KEPT: Duration = Duration::from_secs(3600);

/// The record of a gateway.
pub(crate) struct TrafficRecorder {
    began: Instant,
    /// `began`, since the Unix epoch.
    began_at: Duration,
    /// Has a random key, so that no client can choose keys that are taken for others.
    hasher: RandomState,
    open: Box<[Mutex<Chunk>]>,
    full: Mutex<FullChunks>,
    streams: Mutex<OpenStreams>,
    /// Locked while the record is replayed.
    pub(crate) replaying: Arc<tokio::sync::Mutex<()>>,
}

/// The chunks that are full, in the order in which they became so.
#[derive(Default)]
struct FullChunks {
    chunks: VecDeque<Arc<Chunk>>,
    bytes: usize,
    /// All requests that were admitted from this time on are recorded.
    since: Duration,
}

/// Identifies a recorded stream until it ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamId(u64);

impl TrafficRecorder {
    pub(crate) fn new(now: Instant) -> TrafficRecorder {
        let open = thread::available_parallelism().map_or(1, usize::from).min(OPEN_MAX);
        TrafficRecorder {
            began: now,
            began_at: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
            hasher: RandomState::default(),
            open: (0..open).map(|_| Mutex::default()).collect(),
            full: Mutex::default(),
            streams: Mutex::default(),
            replaying: Arc::default(),
        }
    }

    /// Records a request that has ended. `at` is the time of its admission.
    pub(crate) fn add(&self, entry: &TrafficEntry<'_>, at: Instant, served: Duration, outcome: TrafficOutcome<'_>) {
        let at = self.since_start(at);
        self.change(|chunk| chunk.add(&self.hasher, entry, at, served, outcome));
    }

    /// Records a stream that begins. Its end is recorded by [`TrafficRecorder::close`].
    pub(crate) fn open(&self, entry: &TrafficEntry<'_>, at: Instant) -> StreamId {
        let stream = OpenStream::new(entry, self.since_start(at));
        self.streams.lock().insert(stream)
    }

    /// Records the end of a stream.
    pub(crate) fn close(&self, stream: StreamId, at: Instant, actual: ActualCost) {
        let closed = self.streams.lock().remove(stream);
        let Some(stream) = closed else { return self.change(Chunk::leave_out) };
        let served = self.since_start(at).saturating_sub(stream.at);
        let outcome = TrafficOutcome::Answered { succeeded: true, actual, count: None };
        stream.describe(|entry| self.change(|chunk| chunk.add(&self.hasher, entry, stream.at, served, outcome)));
    }

    fn since_start(&self, at: Instant) -> Duration {
        at.saturating_duration_since(self.began)
    }

    /// Changes the open chunk of this thread.
    fn change(&self, change: impl FnOnce(&mut Chunk)) {
        let mut chunk = self.open[thread_number() % self.open.len()].lock();
        change(&mut chunk);
        if chunk.bytes() >= CHUNK_BYTES {
            let full = mem::take(&mut *chunk);
            drop(chunk);
            self.keep(full);
        }
    }

    /// Adds a chunk to the full ones.
    fn keep(&self, chunk: Chunk) {
        let bytes_max = FULL_BYTES_MAX - self.streams.lock().bytes();
        self.full.lock().add(chunk, bytes_max);
    }

    /// The time before `now` that the record covers.
    pub(crate) fn covered(&self, now: Instant) -> Duration {
        let now = self.since_start(now);
        now - self.full.lock().since(now)
    }

    /// The clients of about the covered time that `is_wanted` accepts, with all their attributes.
    pub(crate) fn clients(&self, now: Instant, is_wanted: impl Fn(&Client) -> bool) -> HashSet<Client> {
        let (full, since) = {
            let full = self.full.lock();
            (full.chunks.clone(), full.since(self.since_start(now)))
        };
        let mut found: HashSet<Client> =
            self.streams.lock().clients().filter(|client| is_wanted(client)).cloned().collect();
        let mut add = |chunk: &Chunk| {
            found.extend(chunk.clients().iter().filter(|client| chunk.last >= since && is_wanted(client)).cloned());
        };
        self.open.iter().for_each(|chunk| add(&chunk.lock()));
        full.iter().for_each(|chunk| add(chunk));
        found
    }

    /// The requests of the covered time.
    pub(crate) fn recording(&self, now: Instant) -> Recording {
        let now = self.since_start(now);
        for open in &self.open {
            let chunk = mem::take(&mut *open.lock());
            self.keep(chunk);
        }
        let (chunks, since) = {
            let full = self.full.lock();
            (full.chunks.clone(), full.since(now))
        };
        let mut recording = Recording { began: self.began_at + since, duration: now - since, ..Recording::default() };
        for chunk in chunks {
            chunk.read(since, &mut recording);
        }
        self.streams.lock().read(since, &mut recording);
        recording.sort();
        recording
    }
}

impl FullChunks {
    /// Adds a chunk, and drops the oldest ones if there are more than `bytes_max` bytes.
    fn add(&mut self, mut chunk: Chunk, bytes_max: usize) {
        if chunk.bytes() == 0 {
            return;
        }
        chunk.seal();
        let last = chunk.last;
        self.bytes += chunk.bytes();
        self.chunks.push_back(Arc::new(chunk));
        while let Some(first) = self.chunks.front() {
            if self.bytes <= bytes_max && first.last + KEPT >= last {
                break;
            }
            self.bytes -= first.bytes();
            self.since = self.since.max(first.last);
            self.chunks.pop_front();
        }
    }

    /// The time from which on requests are recorded, at most [`KEPT`] before `now`.
    fn since(&self, now: Duration) -> Duration {
        self.since.max(now.saturating_sub(KEPT)).min(now)
    }
}

/// A number that differs between threads.
fn thread_number() -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static NUMBER: Cell<usize> = Cell::new(THREADS.fetch_add(1, Ordering::Relaxed));
    }
    NUMBER.get()
}

#[cfg(test)]
mod tests {
    use forebay_policies::{Client, Request, Rpc, recording::RecordedOutcome};
    use forebay_proto::KeyRange;

    use super::*;
    use crate::request::summary::PutSummary;

    fn client(name: &str) -> Client {
        Client { common_name: Some(name.into()), ..Client::default() }
    }

    fn entry<'a>(request: &'a Request<'a>, puts: &'a [PutSummary]) -> TrafficEntry<'a> {
        TrafficEntry { request, puts, reveals_sizes: false, rule: "all", wait_max: Duration::from_secs(1) }
    }

    #[test]
    fn recorded_requests_are_read_in_order() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let recorder = TrafficRecorder::new(start);
        let (alice, bob) = (client("alice"), client("bob"));
        let keys =
            [KeyRange::Key("/a/b".into()), KeyRange::Key("/a/b".into()), KeyRange::new("/a/".into(), "/a0".into())];
        let put = Request { keys: &keys, bytes: 300, writes: 1, limit: 7, ..Request::new(&alice, Rpc::Txn) };
        let puts = [PutSummary { keeps_value: false, key: 1, value_bytes: 200 }];
        let refused = TrafficOutcome::Refused { by: "puts", reason: "requests" };
        recorder.add(&entry(&put, &puts), at(500), Duration::ZERO, refused);
        let watch = Request::new(&bob, Rpc::Watch);
        let ended = recorder.open(&entry(&watch, &[]), at(100));
        recorder.open(&entry(&watch, &[]), at(600));
        recorder.close(ended, at(900), ActualCost { objects: 3, bytes: 40 });
        let actual = ActualCost { objects: 2, bytes: 900 };
        let answered = TrafficOutcome::Answered { succeeded: true, actual, count: Some(50) };
        recorder.add(&entry(&put, &puts), at(400), Duration::from_millis(20), answered);

        assert_eq!(recorder.clients(at(1000), |client| *client != bob), [alice.clone()].into());
        assert_eq!(recorder.clients(at(1000) + KEPT, |_| true), [bob.clone()].into(), "only the open stream is left");
        let recording = recorder.recording(at(1000));
        assert_eq!(recording.duration, Duration::from_secs(1));
        let requests = &recording.requests;
        let times: Vec<u128> = requests.iter().map(|request| request.at.as_millis()).collect();
        assert_eq!(times, [100, 400, 500, 600]);
        let served: Vec<_> = requests.iter().map(|request| request.served.map(|served| served.as_millis())).collect();
        assert_eq!(served, [Some(800), Some(20), Some(0), None]);
        assert_eq!(requests[1].outcome, RecordedOutcome::Answered { succeeded: true, actual, count: Some(50) });
        let RecordedOutcome::Refused { by, reason } = requests[2].outcome else { panic!("{:?}", requests[2]) };
        assert_eq!(
            [by, reason, requests[2].rule].map(|name| &*recording.names[name as usize]),
            ["puts", "requests", "all"]
        );
        let shape = recording.shape(&requests[2]);
        assert_eq!((&shape.client, shape.rpc, &shape.keys[..], shape.limit), (&alice, Rpc::Txn, &keys[..], 7));
        assert_eq!((&shape.puts[..], &requests[2].value_bytes[..], requests[2].bytes), (&[1][..], &[200][..], 300));
        assert_eq!(recording.shape(&requests[0]).client, bob);
    }

    #[test]
    fn a_full_record_covers_less_time_and_never_more_memory() {
        let start = Instant::now();
        let recorder = TrafficRecorder::new(start);
        let alice = client("alice");
        let answered = TrafficOutcome::Answered { succeeded: true, actual: ActualCost::default(), count: None };
        let mut now = start;
        for number in 0..200_000 {
            now = start + Duration::from_millis(number);
            let keys = [KeyRange::Key(format!("/registry/pods/default/web-{number}").into())];
            let get = Request { keys: &keys, bytes: 40, ..Request::new(&alice, Rpc::Range) };
            recorder.add(&entry(&get, &[]), now, Duration::ZERO, answered);
        }
        let bytes = recorder.full.lock().bytes;
        assert!((FULL_BYTES_MAX / 2..=FULL_BYTES_MAX).contains(&bytes), "{bytes}");
        let covered = recorder.covered(now);
        assert!((Duration::from_secs(60)..Duration::from_secs(199)).contains(&covered), "{covered:?}");
        let recording = recorder.recording(now);
        assert_eq!(
            recording.requests.len() as u128,
            recording.duration.as_millis(),
            "every request of the covered time"
        );
    }

    #[test]
    fn long_lists_of_one_key_do_not_make_the_record_larger_when_it_is_read() {
        let start = Instant::now();
        let recorder = TrafficRecorder::new(start);
        let alice = client("alice");
        let keys = vec![KeyRange::Key("/a".into()); 4000];
        let answered = TrafficOutcome::Answered { succeeded: true, actual: ActualCost::default(), count: None };
        for limit in 0..500 {
            let txn = Request { keys: &keys, limit, ..Request::new(&alice, Rpc::Txn) };
            recorder.add(&entry(&txn, &[]), start + Duration::from_millis(limit), Duration::ZERO, answered);
        }
        let recording = recorder.recording(start + Duration::from_secs(1));
        let bytes: usize = recording.shapes.iter().map(|shape| shape.keys.len() * size_of::<KeyRange>()).sum();
        assert!((FULL_BYTES_MAX / 2..=RECORD_BYTES_MAX).contains(&bytes), "{bytes}");
    }

    #[test]
    fn streams_that_are_older_than_the_record_are_open_when_it_begins() {
        let start = Instant::now();
        let at = |minute: u64| start + Duration::from_secs(60 * minute);
        let recorder = TrafficRecorder::new(start);
        let (alice, keys) = (client("alice"), [KeyRange::Key("/a".into())]);
        let watch = Request { keys: &keys, ..Request::new(&alice, Rpc::Watch) };
        let [early, late, _open] = [0, 1, 2].map(|minute| recorder.open(&entry(&watch, &[]), at(minute)));
        recorder.close(early, at(10), ActualCost::default());
        recorder.close(late, at(80), ActualCost::default());
        let recording = recorder.recording(at(90));
        assert_eq!(recording.duration, KEPT);
        let requests: Vec<_> = recording.requests.iter().map(|request| (request.at, request.served)).collect();
        assert_eq!(requests, [(Duration::ZERO, Some(Duration::from_secs(50 * 60))), (Duration::ZERO, None)]);
        assert_eq!(recording.shape(&recording.requests[1]).keys, keys);
    }

    #[test]
    fn requests_are_dropped_after_an_hour() {
        let start = Instant::now();
        let recorder = TrafficRecorder::new(start);
        let alice = client("alice");
        let get = Request::new(&alice, Rpc::Range);
        let answered = TrafficOutcome::Answered { succeeded: true, actual: ActualCost::default(), count: None };
        for minute in 0..90 {
            let at = start + Duration::from_secs(60 * minute);
            recorder.add(&entry(&get, &[]), at, Duration::ZERO, answered);
        }
        let now = start + Duration::from_secs(60 * 89);
        assert_eq!(recorder.covered(now), KEPT);
        assert_eq!(recorder.recording(now).requests.len(), 61);
    }
}
