//! Watch streams that the mirror serves.

use forebay_edge::listener::{Drain, ListenerLimits, serve};
use tokio::{net::TcpListener, time::Instant};

use super::*;
use crate::{admission::policy, etcd::connect};

#[tokio::test(start_paused = true)]
async fn many_watches_share_one_upstream_watch() {
    let setup = Setup::new().await;
    let mut streams = Vec::new();
    for _ in 0..10 {
        let mut stream = setup.watch(None).await;
        for _ in 0..3 {
            assert!(stream.create(all_from(0)).await.created);
        }
        streams.push(stream);
    }
    setup.put("k", "v3").await;
    for stream in &mut streams {
        assert_eq!(stream.events(3).await, ["4 k v3"; 3]);
    }
    assert_eq!(setup.etcd.calls("Watch"), 1);
}

#[tokio::test(start_paused = true)]
async fn b04_a_watch_begins_after_acknowledged_writes() {
    let setup = Setup::new().await;
    for round in 0..20 {
        let written = setup.put("k", "before").await;
        let mut stream = setup.watch(None).await;
        let created = stream.create(all_from(0)).await;
        assert!(created.created && created.header.unwrap().revision >= written, "round {round}");
        let after = setup.put("k", "after").await;
        assert_eq!(stream.events(1).await, [format!("{after} k after")]);
    }
}

#[tokio::test(start_paused = true)]
async fn b20_a_watch_from_before_the_window_sees_everything_once_and_in_order() {
    let setup = Setup::with_past(0).await;
    setup.etcd.put("k", "v3");
    let mut stream = setup.watch(None).await;
    assert!(stream.create(all_from(1)).await.created);
    setup.etcd.put("k", "v4");
    setup.etcd.delete("k");
    assert_eq!(stream.events(5).await, ["2 k v1", "3 k v2", "4 k v3", "5 k v4", "6 k"]);
    setup.etcd.put("k", "v5");
    assert_eq!(stream.events(1).await, ["7 k v5"]);
    stream.is_silent().await;
    assert_eq!(setup.metric("forebay_mirror_upstream_watches", ""), 1.0, "the private one is closed");
    assert_eq!(setup.metric("forebay_mirror_private_watches", ""), 0.0);
    assert_eq!(setup.etcd.calls("Watch"), 2, "one to mirror, one to catch up");
}

/// Creates a store with `k` = `v1`, `k` = `v2`, `other` = `v` and `k` = `v3` at the revisions 2 to 5, compacted at 3.
fn compacted_etcd() -> FakeEtcd {
    let etcd = FakeEtcd::new();
    for (key, value) in [("k", "v1"), ("k", "v2"), ("other", "v"), ("k", "v3")] {
        etcd.put(key, value);
    }
    etcd.compact(3);
    etcd
}

/// Checks watches and reads of past revisions after a start. Returns how many of the three reads the mirror answered.
async fn past_is_as_it_was(setup: &Setup) -> f64 {
    let mut compacted = setup.watch(None).await;
    assert!(compacted.create(all_from(2)).await.created);
    assert_eq!(compacted.next().await.compact_revision, 3);
    let mut past = setup.watch(None).await;
    let from_the_past = pb::WatchCreateRequest { prev_kv: true, ..all_from(4) };
    assert!(past.create(from_the_past).await.created);
    let mut edge = setup.watch(None).await;
    assert!(edge.create(all_from(6)).await.created);
    setup.etcd.delete("k");
    assert_eq!(past.events(3).await, ["4 other v", "5 k v3", "6 k"]);
    assert_eq!(edge.events(1).await, ["6 k"]);
    let at = |revision| pb::RangeRequest { revision, ..get("k") };
    let served = setup.served("hit");
    for (revision, told) in [(3, "v2"), (4, "v2"), (5, "v3")] {
        assert_eq!(value(&setup.range(&at(revision), None).await.unwrap()), told, "at {revision}");
    }
    let served = setup.served("hit") - served;
    assert_eq!(setup.range(&at(6), None).await.unwrap().count, 0);
    assert_eq!(setup.range(&at(2), None).await.unwrap_err().0, 11);
    served
}

#[tokio::test(start_paused = true)]
async fn b11_after_a_start_everything_that_is_not_compacted_is_resumed_in_the_window() {
    let setup = Setup::over(compacted_etcd(), MirrorConfig::default()).await;
    let watches = setup.etcd.calls("Watch");
    assert_eq!(past_is_as_it_was(&setup).await, 3.0);
    assert_eq!(setup.metric("forebay_mirror_catch_ups_total", ""), 1.0, "for the compacted start alone");
    assert_eq!(setup.etcd.calls("Watch") - watches, 1);
}

#[tokio::test(start_paused = true)]
async fn b21_revisions_before_the_window_come_from_the_upstream() {
    let setup = Setup::over(compacted_etcd(), MirrorConfig { past_revisions: 0, ..MirrorConfig::default() }).await;
    assert_eq!(past_is_as_it_was(&setup).await, 1.0);
    assert_eq!(setup.metric("forebay_mirror_catch_ups_total", ""), 2.0);
}

#[tokio::test(start_paused = true)]
async fn catch_ups_are_limited_and_unread_ones_hold_no_permit() {
    const STREAMS: usize = 100;
    const WRITES: usize = 40;
    let etcd = FakeEtcd::new();
    let value = "v".repeat(64 << 10);
    for _ in 0..WRITES {
        etcd.put("k", &value);
    }
    let setup = Setup::over(etcd, MirrorConfig { past_revisions: 0, ..MirrorConfig::default() }).await;
    let mut streams = Vec::new();
    for _ in 0..STREAMS {
        let mut stream = setup.watch(None).await;
        assert!(stream.create(all_from(1)).await.created);
        streams.push(stream);
    }
    let seen = streams.into_iter().enumerate().map(|(number, mut stream)| {
        let setup = &setup;
        async move {
            let (mut seen, mut open_max) = (0, 0.0_f64);
            while seen < WRITES {
                let events = stream.next().await.events;
                let revisions = events.iter().map(|event| event.kv.as_ref().expect("an event has a key").mod_revision);
                let due = (seen + 2..).map(|revision| revision as i64).take(events.len());
                assert!(revisions.eq(due), "each once, in order");
                seen += events.len();
                let open = setup.metric("forebay_mirror_upstream_watches", "");
                assert_eq!(setup.metric("forebay_mirror_private_watches", ""), open - 1.0, "all but the mirror's own");
                open_max = open_max.max(open);
                if number % 2 == 0 {
                    sleep(Duration::from_secs(10)).await;
                }
            }
            open_max
        }
    });
    let open_max = futures::future::join_all(seen).await.into_iter().fold(0.0, f64::max);
    assert!((2.0..=7.0).contains(&open_max), "4 that begin, 2 that go on, and the mirror's own; not {open_max}");
}

#[tokio::test(start_paused = true)]
async fn watch_history_counts_as_load_and_new_events_are_not_delayed() {
    const WRITES: i64 = 64;
    let etcd = FakeEtcd::new();
    let value = "v".repeat(64 << 10);
    for _ in 0..WRITES {
        etcd.put("k", &value);
    }
    let limited = policy(
        "
  identity: [peerIP]
  flowRules:
    - {name: all, matchingPrecedence: 1, mode: Enforce, match: {}, priorityLevel: catch-all, limits: {load: 1MiB/s}}
",
    );
    let admission = AdmissionConfig { policy: limited, ..AdmissionConfig::default() };
    let mirror = Some(MirrorConfig::default());
    let setup = Setup::configured(etcd, Config { admission, mirror, ..Config::default() }).await;
    let mut stream = setup.watch(None).await;
    let began = Instant::now();
    assert!(stream.create(pb::WatchCreateRequest { key: "now".into(), ..Default::default() }).await.created);
    assert!(stream.create(all_from(1)).await.created);
    let mut seen = 0;
    while seen < WRITES {
        let answer = stream.next().await;
        if answer.watch_id == 0 {
            assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
            continue;
        }
        if seen == 0 {
            setup.etcd.put("now", "v");
        }
        seen += answer.events.iter().filter(|event| event.kv.as_ref().is_some_and(|kv| kv.key == "k")).count() as i64;
    }
    let took = began.elapsed().as_secs();
    assert!((2..=4).contains(&took), "4 MiB, of which one comes at once, and another as debt: {took} s");
}

#[tokio::test]
async fn b20_a_revision_larger_than_the_memory_limit_is_delivered() {
    const EACH: usize = 512 << 10;
    const KEYS: usize = 24;
    let etcd = FakeEtcd::new();
    let value = "v".repeat(EACH);
    for _ in 0..KEYS {
        etcd.put("k", &value);
    }
    etcd.put_all((0..KEYS).map(|n| format!("k{n:02}")), &value);
    let without_past = MirrorConfig { past_revisions: 0, ..MirrorConfig::default() };
    let setup = Setup::over(etcd, without_past).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let limits = ListenerLimits { max_answer_bytes: 8 * EACH, ..ListenerLimits::default() };
    let api = setup.api.clone();
    let serving = serve(listener, api, limits, Drain::default(), Duration::ZERO);
    let serving = tokio::spawn(serving);
    let client = connect(&url).await.unwrap();
    let mut stream = Stream::open(&client, None).await;
    let from_the_past = pb::WatchCreateRequest { fragment: true, ..all_from(2) };
    assert!(stream.create(from_the_past).await.created);
    let mut events = stream.events(KEYS).await;
    let opened = setup.etcd.calls("Watch");
    events.extend(stream.events(KEYS).await);
    let opened = setup.etcd.calls("Watch") - opened;
    assert!(opened < 8, "{opened} watches upstream: one that has to begin anew asks for twice the memory");
    let seen = events.iter().map(|event| event.trim_end_matches('v').trim_end());
    let due = (0..KEYS).map(|n| format!("{} k", n + 2)).chain((0..KEYS).map(|n| format!("{} k{n:02}", KEYS + 2)));
    assert!(seen.eq(due), "each once, in order");
    serving.abort();
}

#[tokio::test(start_paused = true)]
async fn b16_a_compacted_start_reports_the_upstreams_compact_revision() {
    let setup = Setup::new().await;
    for value in ["v3", "v4", "v5"] {
        setup.etcd.put("k", value);
    }
    setup.get("k").await;
    setup.etcd.compact(5);
    let mut stream = setup.watch(None).await;
    assert!(stream.create(all_from(4)).await.created);
    let canceled = stream.next().await;
    assert!(canceled.canceled && canceled.compact_revision == 5, "{canceled:?}");
    let mut stream = setup.watch(None).await;
    assert!(stream.create(all_from(5)).await.created);
    assert_eq!(stream.events(2).await, ["5 k v4", "6 k v5"]);
}

#[tokio::test(start_paused = true)]
async fn a_compacted_start_costs_the_watchers_in_its_round_no_private_watch() {
    let setup = Setup::over(compacted_etcd(), MirrorConfig::default()).await;
    let before = setup.etcd.calls("Watch");
    let create = async |start_revision| {
        let mut stream = setup.watch(None).await;
        assert!(stream.create(all_from(start_revision)).await.created);
        stream.next().await.canceled
    };
    let is_canceled = futures::future::join_all([5, 5, 2, 5, 5].map(create)).await;
    assert_eq!(is_canceled, [false, false, true, false, false]);
    assert_eq!(setup.etcd.calls("Watch") - before, 1);
}

#[tokio::test(start_paused = true)]
async fn b17_a_start_in_the_future_is_waited_for() {
    let setup = Setup::new().await;
    let mut stream = setup.watch(None).await;
    assert!(stream.create(all_from(6)).await.created);
    setup.etcd.put("k", "v3");
    setup.etcd.put("k", "v4");
    stream.is_silent().await;
    setup.etcd.put("k", "v5");
    assert_eq!(stream.events(1).await, ["6 k v5"]);
}

#[tokio::test(start_paused = true)]
async fn b13_progress_follows_acknowledged_writes() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    let written = setup.put("k", "v3").await;
    let union = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
    stream.writer.send(pb::WatchRequest { request_union: Some(union) }.encode_to_vec()).await;
    assert_eq!(stream.events(1).await, ["4 k v3"]);
    let progress = stream.next().await;
    assert_eq!((progress.watch_id, progress.events.len()), (-1, 0));
    assert_eq!(progress.header.unwrap().revision, written);
}

#[tokio::test(start_paused = true)]
async fn b24_a_half_closed_stream_keeps_its_watchers() {
    let setup = Setup::new().await;
    let stream = setup.watch_all().await;
    let Stream { writer, reader } = stream;
    drop(writer);
    let (writer, _body) = Writer::new();
    let mut stream = Stream { writer, reader };
    setup.put("k", "v3").await;
    assert_eq!(stream.events(1).await, ["4 k v3"]);
}

#[tokio::test(start_paused = true)]
async fn b09_events_of_one_upstream_response_arrive_in_one_response() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    setup.etcd.set_mute(true);
    setup.etcd.put_often("k", 12);
    setup.etcd.break_streams();
    setup.etcd.set_mute(false);
    setup.etcd.put("k", "last");
    assert_eq!(stream.next().await.events.len(), 13);
}
