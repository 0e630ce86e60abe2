//! An upstream that stalls, sends wrong data, is restored to an older state, or loses its leader.

use forebay_edge::Request;
use forebay_proto::etcdserverpb::LeaseKeepAliveRequest;
use tokio::time::Instant;

use super::{upstream::LEADERLESS_MAX, *};

#[tokio::test(start_paused = true)]
async fn b23_a_stalled_upstream_watch_is_replaced() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    setup.etcd.set_mute(true);
    setup.etcd.put("k", "v3");
    setup.until("the stall is noticed", || setup.metric("forebay_mirror_reconnects_total", "stalled") >= 1.0).await;
    setup.etcd.set_mute(false);
    setup.etcd.put("k", "v4");
    assert_eq!(stream.events(2).await, ["4 k v3", "5 k v4"]);
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), 0.0);
}

#[tokio::test(start_paused = true)]
async fn b23_the_stall_timeout_grows_for_a_slow_upstream() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    setup.etcd.delay_watches(Duration::from_secs(7));
    setup.etcd.break_streams();
    setup.etcd.put("k", "v3");
    assert_eq!(stream.events(1).await, ["4 k v3"]);
    assert_eq!(setup.metric("forebay_mirror_reconnects_total", "stalled"), 2.0, "after two and four seconds");
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), 0.0);
}

#[tokio::test(start_paused = true)]
async fn a_mirror_begins_at_the_present_if_the_past_takes_too_long() {
    let etcd = FakeEtcd::new();
    etcd.put("k", "v1");
    etcd.delay_watches(Duration::from_secs(20));
    let setup = Setup::over(etcd, MirrorConfig::default()).await;
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", "late"), 1.0);
    assert_eq!(value(&setup.get("k").await), "v1");
    assert_eq!(setup.served("hit"), 1.0);
}

#[tokio::test(start_paused = true)]
async fn a_mirror_that_stays_behind_is_listed_anew_and_its_watchers_miss_nothing() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    setup.etcd.delay_watches(Duration::from_secs(60));
    setup.etcd.break_streams();
    setup.etcd.put("k", "v3");
    setup.until("it is listed anew", || setup.metric("forebay_mirror_rebuilds_total", "behind") == 1.0).await;
    setup.serving().await;
    let hits = setup.served("hit");
    assert_eq!(value(&setup.get("k").await), "v3");
    assert_eq!(setup.served("hit"), hits + 1.0);
    setup.etcd.delay_watches(Duration::ZERO);
    setup.etcd.break_streams();
    setup.etcd.put("k", "v4");
    assert_eq!(stream.events(2).await, ["4 k v3", "5 k v4"]);
}

#[tokio::test(start_paused = true)]
async fn b39_streams_that_break_lose_and_repeat_nothing() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    let mut expected = Vec::new();
    for round in 0..30 {
        setup.etcd.break_streams();
        expected.push(format!("{} k {round}", setup.etcd.put("k", &round.to_string())));
    }
    assert_eq!(stream.events(30).await, expected);
    assert_eq!(value(&setup.get("k").await), "29");
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), 0.0);
}

#[tokio::test(start_paused = true)]
async fn b32_a_lost_event_is_fatal_for_the_mirror_and_not_for_its_clients() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    setup.etcd.lose_next();
    setup.etcd.put("k", "v3");
    setup.etcd.put("k", "v4");
    assert_eq!(value(&setup.get("k").await), "v4");
    setup.until("it is built anew", || setup.metric("forebay_mirror_rebuilds_total", "gap") == 1.0).await;
    setup.serving().await;
    setup.etcd.put("k", "v5");
    assert_eq!(stream.events(3).await, ["4 k v3", "5 k v4", "6 k v5"]);
    assert_eq!(value(&setup.get("k").await), "v5");
}

#[tokio::test(start_paused = true)]
async fn b32_the_audit_finds_a_difference_that_no_event_shows() {
    let setup = Setup::new().await;
    setup.until("a page is compared", || setup.metric("forebay_mirror_audits_total", "same") >= 1.0).await;
    let mut stream = setup.watch_all().await;
    setup.etcd.falsify("k", "another past");
    setup.until("it is found out", || setup.metric("forebay_mirror_rebuilds_total", "audit") == 1.0).await;
    assert!(stream.next().await.compact_revision > 0, "the client must read again");
    setup.serving().await;
    assert_eq!(value(&setup.get("k").await), "another past");
}

#[tokio::test(start_paused = true)]
async fn the_audit_reads_large_values_a_few_at_a_time() {
    let etcd = FakeEtcd::new();
    etcd.put_all((0..10).map(|number| format!("k{number}")), &"v".repeat(600 << 10));
    let setup = Setup::over(etcd, MirrorConfig::default()).await;
    let listed = setup.etcd.keys_read();
    setup.until("pages are compared", || setup.metric("forebay_mirror_audits_total", "same") == 3.0).await;
    assert_eq!(setup.etcd.keys_read() - listed, 3 * 2);
}

#[tokio::test(start_paused = true)]
async fn b40_a_rollback_discards_the_mirror_and_cancels_watchers() {
    for cluster_id in [7, 8] {
        let setup = Setup::new().await;
        let mut stream = setup.watch_all().await;
        setup.etcd.restore(cluster_id);
        let read = setup.get("k").await;
        assert_eq!((read.count, revision(&read)), (0, 1), "cluster {cluster_id}: old revisions are never served");
        let canceled = stream.next().await;
        assert!(canceled.canceled && canceled.compact_revision > 0, "{canceled:?}");
        let (code, _) = stream.try_next().await.unwrap_err();
        assert_eq!(code, 14, "the client comes back");
        let reason = if cluster_id == 7 { "revision" } else { "cluster" };
        assert_eq!(setup.metric("forebay_mirror_rebuilds_total", reason), 1.0);
        setup.serving().await;
        setup.etcd.put("k", "anew");
        assert_eq!(value(&setup.get("k").await), "anew");
    }
}

#[tokio::test(start_paused = true)]
async fn b40_a_rollback_cancels_watchers_even_if_the_new_list_takes_long() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    setup.etcd.hold_lists(true);
    setup.etcd.restore(7);
    setup.get("k").await;
    sleep(Duration::from_secs(4)).await;
    let canceled = stream.next().await;
    assert_eq!((canceled.canceled, canceled.compact_revision), (true, 1));
    assert_eq!(stream.try_next().await.unwrap_err().0, 14);
}

#[tokio::test(start_paused = true)]
async fn b40_a_watcher_that_resumes_after_a_rollback_ends_as_compacted() {
    let setup = Setup::new().await;
    assert_eq!(revision(&setup.get("k").await), 3);
    setup.etcd.restore(7);
    assert_eq!(revision(&setup.get("k").await), 1);
    setup.serving().await;
    let is_canceled = async |start_revision: i64| {
        let mut stream = setup.watch(None).await;
        assert!(stream.create(all_from(start_revision)).await.created);
        let next = tokio::time::timeout(Duration::from_secs(1), stream.next()).await;
        next.is_ok_and(|next| next.canceled && next.compact_revision == 1)
    };
    for (start_revision, is_lost) in [(0, false), (2, false), (3, true), (4, true), (5, false)] {
        assert_eq!(is_canceled(start_revision).await, is_lost, "from {start_revision}");
    }
    setup.etcd.delay_watches(Duration::from_secs(2));
    setup.etcd.lag_at(1);
    assert_eq!(setup.etcd.put("k", "new"), 2);
    assert!(!is_canceled(3).await, "the client has revision 2 from a member that is ahead");
    sleep(Duration::from_secs(300)).await;
    assert!(!is_canceled(4).await, "later, it is a watch from a future revision");
}

#[tokio::test(start_paused = true)]
async fn b40_a_rollback_that_an_upstream_gateway_reports_reaches_the_watchers() {
    for is_restored in [false, true] {
        let setup = Setup::new().await;
        let mut stream = setup.watch_all().await;
        setup.etcd.purge_watchers();
        if is_restored {
            setup.etcd.falsify("k", "restored");
        }
        sleep(Duration::from_secs(1)).await;
        setup.etcd.put("other", "1");
        assert_eq!(stream.next().await.canceled, is_restored);
        assert_eq!(setup.metric("forebay_mirror_rebuilds_total", "revision"), f64::from(is_restored));
    }
}

#[tokio::test(start_paused = true)]
async fn b40_a_rollback_below_a_watched_revision_is_detected() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    assert_eq!(revision(&setup.get("k").await), 3);
    for value in ["v3", "v4", "v5"] {
        setup.etcd.put("k", value);
    }
    stream.events(3).await;
    setup.etcd.restore(7);
    for value in ["new", "newer", "newest"] {
        setup.etcd.put("k", value);
    }
    let read = setup.get("k").await;
    assert_eq!((value(&read), revision(&read)), ("newest", 4), "a watch had told of revision 6");
    assert!(stream.next().await.canceled);
}

#[tokio::test(start_paused = true)]
async fn b40_after_an_outage_the_mirror_continues_only_with_the_same_history() {
    for is_restored in [false, true] {
        let setup = Setup::new().await;
        let mut stream = setup.watch_all().await;
        setup.etcd.set_down(true);
        sleep(Duration::from_secs(5)).await;
        if is_restored {
            setup.etcd.falsify("k", "restored");
        }
        setup.etcd.put("other", "1");
        setup.etcd.set_down(false);
        let expected = if is_restored { "restored" } else { "v2" };
        for _ in 0..30 {
            assert_eq!(value(&setup.get("k").await), expected);
            sleep(Duration::from_millis(500)).await;
        }
        assert_eq!(stream.next().await.canceled, is_restored);
        assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), f64::from(is_restored));
        assert!(setup.served("hit") > 0.0);
    }
}

#[tokio::test(start_paused = true)]
async fn b40_a_gateway_that_was_paused_during_a_restore_notices_it() {
    let setup = Setup::new().await;
    sleep(Duration::from_secs(1)).await;
    setup.etcd.falsify("k", "restored");
    setup.etcd.put("other", "1");
    setup.etcd.break_streams();
    tokio::time::advance(Duration::from_secs(3)).await;
    assert_eq!(value(&setup.get("k").await), "restored");
}

#[tokio::test(start_paused = true)]
async fn b40_a_switch_to_a_restored_cluster_without_an_outage_is_noticed() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    setup.etcd.put("k", "lost");
    stream.next().await;
    sleep(Duration::from_secs(1)).await;
    setup.etcd.falsify("k", "restored");
    setup.etcd.break_streams();
    setup.etcd.put("other", "1");
    assert_eq!(value(&setup.get("k").await), "restored");
    assert!(stream.next().await.canceled);
}

#[tokio::test(start_paused = true)]
async fn b40_a_rollback_below_a_compaction_is_noticed_without_a_read() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    setup.etcd.put("k", "lost");
    stream.next().await;
    setup.etcd.compact(3);
    sleep(Duration::from_secs(2)).await;
    setup.etcd.restore_behind_open_streams(7);
    assert!(tokio::time::timeout(Duration::from_secs(2), stream.next()).await.expect("the watcher ends").canceled);
}

#[tokio::test(start_paused = true)]
async fn b40_a_restore_that_is_compacted_at_the_mirrors_next_revision_is_noticed() {
    let etcd = FakeEtcd::new();
    etcd.put("k", "lost");
    etcd.put_all((0..100).map(|number| format!("big/{number}")), &"x".repeat(10_000));
    let only_k = MirrorConfig { max_bytes: 200_000, prefixes: vec!["k".into()], ..MirrorConfig::default() };
    let setup = Setup::over(etcd, only_k).await;
    let mut stream = setup.watch(None).await;
    stream.create(super::prefixes::on_key("k")).await;
    setup.etcd.set_down(true);
    sleep(Duration::from_secs(5)).await;
    setup.etcd.falsify("k", "restored");
    // Like a bump, this revision has no event for the mirror.
    setup.etcd.compact(setup.etcd.put("other", "1"));
    setup.etcd.set_down(false);
    assert!(stream.next().await.canceled);
    assert_eq!(value(&setup.get("k").await), "restored");
}

#[tokio::test(start_paused = true)]
async fn b40_a_watch_from_a_compacted_revision_gets_no_events_from_before_a_restore() {
    let setup = Setup::new().await;
    for value in ["v3", "v4", "v5"] {
        setup.etcd.put("k", value);
    }
    assert_eq!(revision(&setup.get("k").await), 6);
    setup.etcd.restore(7);
    for value in ["new", "newer", "newest"] {
        setup.etcd.put("k", value);
    }
    setup.etcd.compact(3);
    let mut early = setup.watch(None).await;
    early.send_create(all_from(2)).await;
    assert_eq!(early.try_next().await.unwrap_err().0, 14, "the client comes back");
    let mut stream = setup.watch(None).await;
    let created = stream.create(all_from(2)).await;
    let canceled = stream.next().await;
    assert!(created.created && canceled.canceled && canceled.compact_revision == 3, "{created:?} {canceled:?}");
    assert_eq!(created.header.unwrap().revision, 4);
}

fn requiring_a_leader(path: &str) -> (Writer, Request) {
    let (writer, body) = Writer::new();
    let mut request = with_body(path, body);
    request.headers_mut().insert("hasleader", "true".parse().unwrap());
    (writer, request)
}

#[tokio::test(start_paused = true)]
async fn b38_streams_that_require_a_leader_can_be_resumed_after_the_upstream_was_unreachable() {
    let setup = Setup::new().await;
    let (writer, request) = requiring_a_leader("/etcdserverpb.Watch/Watch");
    let response = setup.api.call(request).await;
    let mut watch = Stream { writer, reader: Reader::new(response.into_body()) };
    watch.create(all_from(0)).await;
    let (_silent, request) = requiring_a_leader("/etcdserverpb.Lease/LeaseKeepAlive");
    let mut keep_alive = Reader::new(setup.api.call(request).await.into_body());
    setup.etcd.set_unreachable(true);
    // Clients resume streams after this error, but not after "no leader".
    let lost = (14, "etcdserver: request timed out, possibly due to connection lost".to_owned());
    assert_eq!(watch.try_next().await.unwrap_err(), lost);
    assert_eq!(keep_alive.next().await, None);
    assert_eq!(keep_alive.status(), (lost.0, format!("forebay: {}", lost.1)));

    // gRPC retries a new stream only if its error is in the head.
    sleep(Duration::from_secs(10)).await;
    let (writer, request) = requiring_a_leader("/etcdserverpb.Lease/LeaseKeepAlive");
    writer.send(LeaseKeepAliveRequest { id: 1 }.encode_to_vec()).await;
    let response = forebay_edge::grpc::call_with_go_framing(&setup.api, request).await;
    assert_eq!(forebay_edge::grpc::code(response.headers()), Some(tonic::Code::Unavailable));
}

#[tokio::test(start_paused = true)]
async fn a_pause_of_the_gateway_does_not_count_as_time_without_a_leader() {
    let setup = Setup::new().await;
    let (writer, request) = requiring_a_leader("/etcdserverpb.Watch/Watch");
    let mut watch = Stream { writer, reader: Reader::new(setup.api.call(request).await.into_body()) };
    watch.create(all_from(0)).await;
    let pause = async {
        setup.etcd.set_unreachable(true);
        tokio::time::advance(Duration::from_secs(4)).await;
        sleep(Duration::from_millis(300)).await;
        setup.etcd.set_unreachable(false);
        sleep(Duration::from_secs(1)).await;
        setup.etcd.put("a", "later");
    };
    assert_eq!(tokio::join!(watch.events(1), pause).0, ["4 a later"]);
}

#[tokio::test(start_paused = true)]
async fn a_read_outlasts_a_pause_of_the_gateway() {
    let setup = Setup::new().await;
    setup.etcd.put("a", "value");
    setup.etcd.hold(true);
    let pause = async {
        sleep(Duration::from_millis(10)).await;
        tokio::time::advance(Duration::from_secs(8)).await;
        sleep(Duration::from_millis(10)).await;
        setup.etcd.hold(false);
    };
    assert_eq!(value(&tokio::join!(setup.get("a"), pause).0), "value");
}

#[tokio::test(start_paused = true)]
async fn the_gauge_of_watchers_follows_them_during_an_outage() {
    let setup = Setup::new().await;
    let watchers_after = async |seconds| {
        sleep(Duration::from_secs(seconds)).await;
        setup.metric("forebay_mirror_watchers", "")
    };
    let stream = setup.watch_all().await;
    assert_eq!(watchers_after(5).await, 1.0);
    setup.etcd.set_down(true);
    assert_eq!(watchers_after(15).await, 1.0);
    drop(stream);
    assert_eq!(watchers_after(15).await, 0.0);
}

#[tokio::test(start_paused = true)]
async fn without_an_upstream_a_new_stream_ends_and_one_with_watchers_waits() {
    let setup = Setup::new().await;
    let (mut old, mut new) = (setup.watch_all().await, setup.watch(None).await);
    setup.etcd.set_down(true);
    let began = Instant::now();
    old.send_create(all_from(0)).await;
    new.send_create(all_from(0)).await;
    let lost = (14, "etcdserver: request timed out, possibly due to connection lost".to_owned());
    assert_eq!(new.try_next().await.unwrap_err(), lost);
    assert!((10..15).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
    let recover = async {
        sleep(Duration::from_secs(15)).await;
        setup.etcd.set_down(false);
    };
    assert!(tokio::join!(old.next(), recover).0.created);
}

#[tokio::test(start_paused = true)]
async fn b38_a_lost_leader_ends_the_streams_that_require_one() {
    let setup = Setup::new().await;
    let (writer, request) = requiring_a_leader("/etcdserverpb.Watch/Watch");
    let response = setup.api.call(request).await;
    let mut asking = Stream { writer, reader: Reader::new(response.into_body()) };
    let mut other = setup.watch(None).await;
    asking.create(all_from(0)).await;
    other.create(all_from(0)).await;
    // This stream never sends a request.
    let (_silent, request) = requiring_a_leader("/etcdserverpb.Lease/LeaseKeepAlive");
    let mut keep_alive = Reader::new(setup.api.call(request).await.into_body());
    sleep(Duration::from_secs(60)).await;
    // An election: it ends before the upstream ends streams that require a leader.
    setup.etcd.set_leaderless(true);
    sleep(LEADERLESS_MAX / 2).await;
    setup.etcd.set_leaderless(false);
    asking.is_silent().await;

    let lost = Instant::now();
    setup.etcd.set_leaderless(true);
    let no_leader = (14, "etcdserver: no leader".to_owned());
    assert_eq!(asking.try_next().await.unwrap_err(), no_leader);
    assert_eq!(keep_alive.next().await, None);
    assert_eq!(keep_alive.status(), no_leader);
    let waited = lost.elapsed();
    assert!((LEADERLESS_MAX..LEADERLESS_MAX + Duration::from_millis(500)).contains(&waited), "{waited:?}");
    other.is_silent().await;
    for path in ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"] {
        let began = Instant::now();
        let (_writer, request) = requiring_a_leader(path);
        let mut refused = Reader::new(setup.api.call(request).await.into_body());
        assert_eq!(refused.next().await, None);
        assert!(began.elapsed() < Duration::from_millis(500), "{path}: {:?}", began.elapsed());
    }

    setup.etcd.set_leaderless(false);
    sleep(Duration::from_secs(1)).await;
    let (writer, request) = requiring_a_leader("/etcdserverpb.Watch/Watch");
    let response = setup.api.call(request).await;
    let mut back = Stream { writer, reader: Reader::new(response.into_body()) };
    back.create(all_from(0)).await;
    setup.etcd.put("k", "led");
    assert_eq!(back.events(1).await.len() + other.events(1).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_lost_leader_is_reported_in_time_although_the_stream_of_the_renewals_broke_meanwhile() {
    let setup = Setup::new().await;
    let (writer, request) = requiring_a_leader("/etcdserverpb.Lease/LeaseKeepAlive");
    let mut keep_alive = Reader::new(setup.api.call(request).await.into_body());
    sleep(Duration::from_secs(10)).await;
    writer.send(LeaseKeepAliveRequest { id: 1 }.encode_to_vec()).await;
    let outage = async {
        sleep(Duration::from_secs(1)).await;
        let lost = Instant::now();
        setup.etcd.set_leaderless(true);
        sleep(LEADERLESS_MAX - Duration::from_secs(1)).await;
        setup.etcd.break_streams();
        lost
    };
    let (response, lost) = tokio::join!(keep_alive.next(), outage);
    assert_eq!((response, keep_alive.status()), (None, (14, "etcdserver: no leader".to_owned())));
    let waited = lost.elapsed();
    assert!((LEADERLESS_MAX..LEADERLESS_MAX + Duration::from_millis(500)).contains(&waited), "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn b40_a_rollback_is_handled_while_the_keys_do_not_fit() {
    let etcd = FakeEtcd::new();
    for number in 0..10 {
        etcd.put(&format!("k{number}"), &"v".repeat(100 << 10));
    }
    let mirror = MirrorConfig { max_bytes: 200 << 10, past_revisions: 0, ..MirrorConfig::default() };
    let setup = Setup::start(etcd, Config { mirror: Some(mirror), ..Config::default() });
    setup.until("the list fails", || setup.metric("forebay_mirror_rebuilds_total", "too_large") == 1.0).await;
    setup.etcd.restore(7);
    assert_eq!(setup.put("k", "anew").await, 2);
    setup.serving().await;
}

#[tokio::test(start_paused = true)]
async fn a_mirror_whose_watch_is_refused_ends_its_streams_and_returns_later() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    setup.etcd.refuse_watchers(true);
    setup.etcd.break_streams();
    assert_eq!(stream.try_next().await.unwrap_err().0, 14);
    let metrics = [("forebay_mirror_serving", ""), ("forebay_mirror_rebuilds_total", "refused")];
    assert_eq!(metrics.map(|(name, label)| setup.metric(name, label)), [0.0, 1.0]);
    assert!(setup.watch(None).await.create(all_from(0)).await.canceled, "the client learns of the refusal");
    setup.etcd.refuse_watchers(false);
    sleep(Duration::from_secs(30)).await;
    setup.serving().await;
}

#[tokio::test(start_paused = true)]
async fn a_limit_on_reads_does_not_delay_the_next_upstream_watch() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    sleep(Duration::from_secs(1)).await;
    setup.etcd.limit_ranges(Duration::from_secs(3600));
    setup.etcd.break_streams();
    setup.etcd.put("k", "next");
    let response = tokio::time::timeout(Duration::from_millis(200), stream.next()).await.expect("an event");
    assert_eq!(response.events.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_comparison_after_an_outage_ends_under_a_rate_limit() {
    let setup = Setup::new().await;
    setup.etcd.put_all((0..20).map(|number| number.to_string()), "v");
    setup.get("k").await;
    let mut stream = setup.watch_all().await;
    setup.etcd.set_down(true);
    setup.etcd.break_streams();
    sleep(Duration::from_secs(15)).await;
    let reads = setup.etcd.keys_read();
    setup.etcd.limit_ranges(Duration::from_millis(200));
    setup.etcd.set_down(false);
    let revision = setup.etcd.put("k", "v3");
    assert_eq!(stream.events(1).await, [format!("{revision} k v3")]);
    assert!(setup.etcd.keys_read() > reads + 20, "the histories were compared");
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), 0.0);
}

#[tokio::test(start_paused = true)]
async fn b40_watchers_end_as_compacted_if_a_limit_prevents_the_comparison_after_an_outage() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    setup.etcd.set_down(true);
    setup.etcd.break_streams();
    sleep(Duration::from_secs(15)).await;
    setup.etcd.limit_ranges(Duration::from_secs(3600));
    setup.etcd.set_down(false);
    let ended = stream.next().await;
    assert!(ended.canceled && ended.compact_revision > 0, "{ended:?}");
}
