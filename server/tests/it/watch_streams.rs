//! Watch streams with many watchers, under load. The name of each test begins with its row in `docs/FAULTS.md`.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use forebay_proto::etcdserverpb::{kv_client::KvClient, request_op::Request as Op, watch_client::WatchClient, *};
use futures::StreamExt as _;
use prost::Message as _;
use tonic::transport::{Channel, Endpoint};

use crate::support::{LIMIT, Node, all, eventually, op, put, watch_cancel, watch_create, watch_progress, watching};

#[tokio::test(flavor = "multi_thread")]
async fn w6_watches_come_and_go_by_the_thousand_beside_writes_progress_and_a_snapshot() {
    const ROUNDS: usize = 5;
    const WATCHERS: usize = 2000;
    let node = Node::start().await;
    let mut comes_and_goes = node.watch().await;
    let mut stays = node.watcher(watching("written")).await;
    let coming_and_going = async {
        for round in 0..ROUNDS {
            let mut ids = Vec::new();
            for n in 0..WATCHERS {
                // Some watchers get events from the concurrent writes.
                let key = if n % 100 == 0 { "written" } else { "silent" };
                comes_and_goes.send(&watch_create(watching(key)));
            }
            while ids.len() < WATCHERS {
                let response: WatchResponse = comes_and_goes.next().await.expect("the stream goes on");
                ids.extend(response.created.then_some(response.watch_id));
            }
            ids.iter().for_each(|id| comes_and_goes.send(&watch_cancel(*id)));
            let mut canceled = 0;
            while canceled < WATCHERS {
                let response: WatchResponse = comes_and_goes.next().await.expect("the stream goes on");
                canceled += usize::from(response.canceled);
            }
            assert_eq!(node.metric("etcd_debugging_mvcc_watcher_total"), 1.0, "after round {round}");
        }
    };
    let is_over = std::sync::atomic::AtomicBool::new(false);
    let writing = async {
        let mut written: i64 = 0;
        while !is_over.load(std::sync::atomic::Ordering::SeqCst) {
            node.put(put("written", &written.to_string())).await.unwrap();
            written += 1;
        }
        written
    };
    let snapshots = async {
        for _ in 0..3 {
            let mut call = node.open("/etcdserverpb.Maintenance/Snapshot").await;
            call.send(&SnapshotRequest {});
            call.half_close();
            let (parts, status) = call.rest::<SnapshotResponse>().await;
            assert!(!parts.is_empty() && status.code() == tonic::Code::Ok, "{status}");
        }
    };
    let others = async {
        futures::join!(coming_and_going, snapshots);
        is_over.store(true, std::sync::atomic::Ordering::SeqCst);
    };
    let ((), written) = futures::join!(others, writing);
    let (mut revision, last) = (1, written + 1);
    stays.send(&watch_progress());
    while revision < last {
        let response: WatchResponse = stays.next().await.expect("the watch goes on");
        for event in &response.events {
            revision += 1;
            assert_eq!(event.kv.as_ref().unwrap().mod_revision, revision, "each revision once, in order");
        }
    }
    drop((comes_and_goes, stays));
    eventually("all watchers to be gone", async || node.metric("etcd_debugging_mvcc_watcher_total") == 0.0).await;
    assert_eq!(node.metric("etcd_debugging_mvcc_watch_stream_total"), 0.0);
}

/// The bytes that the slow client reads per second.
const PACE: usize = 8 << 20;
/// The most bytes that the client may read between a write and its event, or between two responses of an unsynced
/// watcher. It allows 1 MiB each for: events queued for the stream, events that came meanwhile, one round among the
/// unsynced watchers, and data in transit. That takes half a second, however far other watchers lag.
const WAIT_MAX: usize = 4 << 20;

const QUIET_WATCHES: usize = 300;
const BUSY_WATCHES: usize = 20;
/// The writes to busy keys before and during the watch. Together they cause 24 MiB of events.
const BUSY_BEFORE: usize = 200;
const BUSY_MEANWHILE: usize = 100;
const BUSY_VALUE: usize = 4 << 10;

/// A watcher, and the events that it received.
struct Watcher {
    keys: Range<String>,
    /// The first expected revision. For a watcher without a start revision, it is 0 until the watcher is created.
    from: i64,
    /// The bytes that the client had read when the watcher was created.
    created_after: usize,
    /// For each event: its revision, its key, and the bytes that the client had read before it.
    arrived: Vec<(i64, String, usize)>,
}

/// The state that the writers share with the slow client.
#[derive(Default)]
struct StreamProgress {
    /// The bytes that the client has read so far.
    taken: AtomicUsize,
    /// For each event, the bytes that the client had read when its write was acknowledged.
    written: Mutex<BTreeMap<(i64, String), usize>>,
}

impl StreamProgress {
    async fn write(&self, client: &mut KvClient<Channel>, keys: Vec<String>, value: &str) -> i64 {
        let puts = keys.iter().map(|key| op(Op::RequestPut(put(key, value)))).collect();
        let revision = client.txn(all(puts)).await.unwrap().into_inner().header.unwrap().revision;
        let taken = self.taken.load(Ordering::SeqCst);
        self.written.lock().unwrap().extend(keys.into_iter().map(|key| ((revision, key), taken)));
        revision
    }

    /// The entries of `written` that this watcher must receive, in order.
    fn expected_events(&self, watcher: &Watcher) -> Vec<((i64, String), usize)> {
        let written = self.written.lock().unwrap();
        let since = written.range((watcher.from, String::new())..);
        let seen = since.filter(|((_, key), _)| watcher.keys.contains(key));
        seen.map(|(event, taken)| (event.clone(), *taken)).collect()
    }
}

fn quiet(key: usize) -> String {
    format!("quiet/{key:03}")
}

/// etcd guarantees the order of events, but not their delay. In this scenario, a watcher of etcd waits for 22 MiB of
/// other watchers' events, which is nearly all of them.
#[tokio::test(flavor = "multi_thread")]
async fn w4_none_of_hundreds_of_watches_on_one_slow_stream_waits_for_the_others_to_catch_up() {
    let node = Node::start().await;
    let progress = StreamProgress::default();
    let endpoint = Endpoint::from_shared(node.listen().await).unwrap();
    let mut client = KvClient::new(endpoint.connect().await.unwrap());
    let busy_value = "v".repeat(BUSY_VALUE);
    for _ in 0..5 {
        for keys in (0..QUIET_WATCHES).collect::<Vec<_>>().chunks(100) {
            progress.write(&mut client, keys.iter().map(|key| quiet(*key)).collect(), "before").await;
        }
    }
    let mut before = 0;
    for n in 0..BUSY_BEFORE {
        before = progress.write(&mut client, vec![format!("busy/{}", n % 10)], &busy_value).await;
    }

    // Watch one key or ten. Start at the current revision, at the first one, or at a future one.
    let of_quiet = (0..QUIET_WATCHES).map(|n| {
        let end = if n % 10 == 0 { quiet(n + 10) } else { quiet(n) + "\0" };
        (quiet(n)..end, [0, 2, before + n as i64][n % 3])
    });
    let of_busy = std::iter::repeat_n(("busy/".to_owned().."busy0".to_owned(), 2), BUSY_WATCHES);
    let mut watches: Vec<Watcher> = of_quiet
        .chain(of_busy)
        .map(|(keys, from)| Watcher { keys, from, created_after: usize::MAX, arrived: Vec::new() })
        .collect();
    let creates: Vec<WatchRequest> = watches
        .iter()
        .zip(1..)
        .map(|(watcher, watch_id)| {
            let Range { start, end } = watcher.keys.clone();
            let (key, range_end, start_revision) = (start.into(), end.into(), watcher.from);
            watch_create(WatchCreateRequest { key, range_end, start_revision, watch_id, ..Default::default() })
        })
        .collect();

    let (over, mut is_over) = tokio::sync::watch::channel(false);
    let reading = async {
        // With a small window, unread events stay in the member.
        let endpoint = endpoint.initial_stream_window_size(65_535);
        let mut client = WatchClient::new(endpoint.connect().await.unwrap());
        let requests = futures::stream::iter(creates).chain(futures::stream::pending());
        let mut responses = client.watch(requests).await.unwrap().into_inner();
        let (mut taken, mut arrived, started) = (0, 0, Instant::now());
        let mut expected = None;
        loop {
            if *is_over.borrow_and_update() && expected.is_none() && watches.iter().all(|watcher| watcher.from != 0) {
                expected = Some(watches.iter().map(|watcher| progress.expected_events(watcher).len()).sum());
            }
            if expected == Some(arrived) {
                break;
            }
            let response = tokio::select! {
                response = responses.message() => response.unwrap().expect("the stream goes on"),
                Ok(()) = is_over.changed() => continue,
            };
            assert!(!response.canceled, "{response:?}");
            let watcher = &mut watches[response.watch_id as usize - 1];
            if response.created {
                watcher.created_after = taken;
                let next = response.header.as_ref().unwrap().revision + 1;
                watcher.from = if watcher.from == 0 { next } else { watcher.from };
            }
            for event in &response.events {
                let kv = event.kv.as_ref().unwrap();
                let key = String::from_utf8(kv.key.to_vec()).unwrap();
                watcher.arrived.push((kv.mod_revision, key, taken));
            }
            arrived += response.events.len();
            taken += response.encoded_len();
            progress.taken.store(taken, Ordering::SeqCst);
            let due = started + Duration::from_secs_f64(taken as f64 / PACE as f64);
            tokio::time::sleep_until(due.into()).await;
        }
        (watches, started.elapsed())
    };

    let busy = async {
        let mut client = client.clone();
        for n in 0..BUSY_MEANWHILE {
            progress.write(&mut client, vec![format!("busy/{}", n % 10)], &busy_value).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let quietly = async {
        let mut client = client.clone();
        // Keep writing until the client has read nearly everything. These events must overtake those of unsynced
        // watchers.
        let much = (BUSY_BEFORE + BUSY_MEANWHILE) * BUSY_WATCHES * BUSY_VALUE;
        for n in 0.. {
            if n > QUIET_WATCHES && progress.taken.load(Ordering::SeqCst) > much {
                break;
            }
            progress.write(&mut client, vec![quiet(n * 7 % QUIET_WATCHES)], "meanwhile").await;
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    let writing = async {
        futures::join!(busy, quietly);
        over.send_replace(true);
    };
    let both = async { futures::join!(reading, writing).0 };
    let (watches, took) = tokio::time::timeout(4 * LIMIT, both).await.expect("everything arrives");

    let mut waited_most = 0;
    for watcher in &watches {
        let expected = progress.expected_events(watcher);
        let arrived = watcher.arrived.iter().map(|(revision, key, _)| (revision, key));
        let is_complete = arrived.eq(expected.iter().map(|((revision, key), _)| (revision, key)));
        assert!(is_complete, "{:?} from {}", watcher.keys, watcher.from);
        let is_busy = watcher.keys.start == "busy/";
        let mut before = watcher.created_after;
        for ((_, written), (.., arrived)) in expected.iter().zip(&watcher.arrived) {
            // For a busy watcher, the wait for its own earlier events does not count.
            let since = if is_busy { before.max(*written) } else { watcher.created_after.max(*written) };
            waited_most = waited_most.max(arrived.saturating_sub(since));
            before = *arrived;
        }
    }
    let taken = progress.taken.load(Ordering::SeqCst);
    assert!(waited_most <= WAIT_MAX, "one waited for {waited_most} bytes of others, of {taken} in {took:?}");
}
