//! Large values, long keys, large revisions, and many budgets.

use forebay_proto::KeyRange;
use http_body_util::BodyExt as _;

use super::*;
use crate::admission::{page, policy};

const MIB: usize = 1 << 20;

fn without_past() -> MirrorConfig {
    MirrorConfig { past_revisions: 0, ..MirrorConfig::default() }
}

#[tokio::test(start_paused = true)]
async fn the_upstream_is_asked_for_fragments_only_for_a_very_long_response() {
    let etcd = FakeEtcd::new();
    etcd.put_all((0..30_000).map(|number| format!("small/{number}")), &"v".repeat(100));
    let setup = Setup::over(etcd, without_past()).await;
    let mut from_the_past = setup.watch(None).await;
    from_the_past.create(all_from(2)).await;
    assert_eq!(from_the_past.next().await.events.len(), 30_000, "one revision is one response");
    drop(from_the_past);
    assert_eq!(setup.etcd.fragments(), [false, false], "the mirror's watch, and the catch-up");

    let written = setup.etcd.put_all((0..70).map(|number| format!("large/{number}")), &"v".repeat(MIB));
    setup.until("fragments are no longer needed", || setup.etcd.fragments().len() == 4).await;
    assert_eq!(setup.etcd.fragments()[2..], [true, false]);
    let hits = setup.served("hit");
    let read = setup.get("large/69").await;
    assert_eq!((revision(&read), read.count, setup.served("hit")), (written, 1, hits + 1.0));
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), 0.0);
}

#[tokio::test(start_paused = true)]
async fn new_events_come_in_responses_that_any_client_accepts_after_a_lag() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    // First the mirror lags behind, and then its client.
    setup.etcd.break_streams();
    sleep(Duration::from_millis(1)).await;
    for _ in 0..40 {
        setup.etcd.put("k", &"v".repeat(MIB / 4));
    }
    sleep(Duration::from_secs(1)).await;
    let mut events = 0;
    while events < 40 {
        let response = stream.next().await;
        assert!(response.encoded_len() < 4 * MIB, "{} events", response.events.len());
        events += response.events.len();
    }
}

#[tokio::test(start_paused = true)]
async fn a_page_of_large_values_after_small_ones_is_read_again_in_parts() {
    let etcd = FakeEtcd::new();
    etcd.put_all((0..80).map(|number| format!("a/{number}")), "v");
    etcd.put_all((0..40).map(|number| format!("b/{number}")), &"v".repeat(MIB));
    let setup = Setup::over(etcd, without_past()).await;
    assert_eq!(setup.etcd.keys_read(), 120 + (120 - 16), "the second page was too long, and no other");
    let count = pb::RangeRequest { range_end: "c".into(), count_only: true, ..get("a") };
    assert_eq!((setup.range(&count, None).await.unwrap().count, setup.served("hit")), (120, 1.0));
}

#[tokio::test(start_paused = true)]
async fn a_streamed_list_continues_in_pages_after_a_message_that_is_too_long() {
    let etcd = FakeEtcd::new();
    etcd.stream_ranges(40);
    etcd.put_all((0..80).map(|number| format!("a/{number}")), "v");
    etcd.put_all((0..40).map(|number| format!("b/{number}")), &"v".repeat(MIB));
    let setup = Setup::over(etcd, without_past()).await;
    assert_eq!((setup.etcd.calls("RangeStream"), setup.etcd.keys_read()), (1, 40), "only the rest is read in pages");
    let count = pb::RangeRequest { range_end: "c".into(), count_only: true, ..get("a") };
    assert_eq!((setup.range(&count, None).await.unwrap().count, setup.served("hit")), (120, 1.0));
}

#[tokio::test(start_paused = true)]
async fn a_page_that_is_a_little_too_long_adds_few_calls() {
    let etcd = FakeEtcd::new();
    etcd.put_all((0..1200).map(|number| format!("a/{number}")), "v");
    etcd.put_all((0..8000).map(|number| format!("b/{number}")), &"v".repeat(5000));
    let setup = Setup::over(etcd, without_past()).await;
    assert!(setup.etcd.keys_read() > 9200 && setup.etcd.calls("Range") < 40, "{}", setup.etcd.calls("Range"));
}

#[tokio::test(start_paused = true)]
async fn a_slow_client_gets_past_events_in_small_responses_from_one_upstream_response() {
    let etcd = FakeEtcd::new();
    for _ in 0..40 {
        etcd.put("k", &"v".repeat(MIB / 4));
    }
    let setup = Setup::over(etcd, without_past()).await;
    let mut stream = setup.watch(None).await;
    stream.create(all_from(2)).await;
    let mut revisions = Vec::new();
    while revisions.len() < 40 {
        sleep(Duration::from_secs(1)).await;
        let response = stream.next().await;
        assert!(response.encoded_len() < 4 * MIB, "{} events", response.events.len());
        revisions.extend(response.events.iter().flat_map(|event| &event.kv).map(|kv| kv.mod_revision));
    }
    assert!(revisions.into_iter().eq(2..42));
    assert!(setup.etcd.calls("Watch") <= 3, "{}", setup.etcd.calls("Watch"));
}

#[tokio::test(start_paused = true)]
async fn a_large_delete_does_not_switch_the_mirror_off() {
    let (etcd, key) = (FakeEtcd::new(), "k".repeat(MIB));
    etcd.put(&key, "v");
    let setup = Setup::over(etcd, MirrorConfig { max_bytes: 3 * MIB as u64 / 2, ..without_past() }).await;
    setup.etcd.delete(&key);
    setup.get("k").await;
    assert_eq!((setup.served("hit"), setup.metric("forebay_mirror_rebuilds_total", "")), (1.0, 0.0));
}

#[tokio::test(start_paused = true)]
async fn keys_that_were_deleted_do_not_keep_the_mirror_off() {
    // The key comes with the list, or with the watch.
    for past_revisions in [1, 2] {
        let etcd = FakeEtcd::new();
        etcd.put("k", &"v".repeat(2 * MIB));
        etcd.delete("k");
        let mirror = MirrorConfig { max_bytes: 100_000, past_revisions, ..MirrorConfig::default() };
        let setup = Setup::over(etcd, mirror).await;
        assert_eq!(setup.metric("forebay_mirror_rebuilds_total", "too_large"), 0.0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_that_waits_for_a_quiet_prefix_is_replaced_by_a_list() {
    let etcd = FakeEtcd::new();
    let last = (0..300).map(|_| etcd.put("a/k", &"v".repeat(10_000))).max();
    let prefixes = vec!["a/".into(), "c/".into()];
    let mirror = MirrorConfig { max_bytes: 200_000, prefixes, is_confined: true, ..MirrorConfig::default() };
    let setup = Setup::over(etcd, mirror).await;
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", "behind"), 1.0);
    assert_eq!((Some(setup.get("a/k").await.kvs[0].mod_revision), setup.served("hit")), (last, 1.0));
}

#[tokio::test(start_paused = true)]
async fn a_revocation_ends_a_stream_with_long_keys() {
    let (setup, all) = (identity::with_auth().await, [KeyRange::all()]);
    setup.etcd.enable_auth(&[("gateway", &all), ("alice", &all)]);
    let mut stream = setup.watch(Some("alice")).await;
    // Together, they are longer than the upstream allows for a request.
    for number in 0..25 {
        let key = format!("{number}{}", "k".repeat(100_000)).into();
        assert!(!stream.create(pb::WatchCreateRequest { key, ..Default::default() }).await.canceled);
    }
    setup.etcd.enable_auth(&[("gateway", &all), ("alice", &[])]);
    assert_eq!(stream.try_next().await.unwrap_err().0, 14);
}

#[tokio::test(start_paused = true)]
async fn many_budgets_are_counted_in_the_mirror() {
    let etcd = FakeEtcd::new();
    etcd.put_all((0..300).map(|number| format!("/q/{}/{number}", number % 100)).chain(["/q/direct".into()]), "v");
    let quota = "  quotas:\n    - {name: each, prefix: /q/, per: segment(3), hard: {objects: 10}}\n";
    let admission = AdmissionConfig { policy: policy(quota), ..AdmissionConfig::default() };
    let setup = Setup::configured(etcd, Config { mirror: Some(without_past()), admission, ..Config::default() }).await;
    let calls = setup.etcd.calls("Range");
    let status = page(&setup.gateway, "quota").await.collect().await.unwrap().to_bytes();
    let status: serde_json::Value = serde_json::from_slice(&status).unwrap();
    let used = status["budgets"].as_array().expect("a list").iter().map(|budget| budget["used"].as_u64());
    assert_eq!(used.collect::<Vec<_>>(), [Some(3); 100]);
    assert_eq!(setup.etcd.calls("Range"), calls);
}
