//! Quotas that the mirror counts for.

use futures::future::join_all;

use super::*;
use crate::admission::policy;

const KEY: usize = "/q/a".len();

/// Starts a gateway in front of a store, with a quota for `/q/`.
async fn limited(etcd: FakeEtcd, hard: &str) -> Setup {
    limited_by(etcd, hard, "Enforce").await
}

async fn limited_by(etcd: FakeEtcd, hard: &str, mode: &str) -> Setup {
    Setup::configured(etcd, with_quota(hard, mode, Some(MirrorConfig::default()))).await
}

/// Creates a configuration with a quota for `/q/`.
pub(super) fn with_quota(hard: &str, mode: &str, mirror: Option<MirrorConfig>) -> Config {
    let quota = format!("  quotas:\n    - {{name: small, prefix: /q/, mode: {mode}, hard: {{{hard}}}}}\n");
    let admission = AdmissionConfig { policy: policy(&quota), ..AdmissionConfig::default() };
    Config { mirror, admission, ..Config::default() }
}

impl Setup {
    /// Lets the gateway offer its quotas to the upstream, and returns whether it reports this one as not enforced.
    pub(super) async fn is_uncounted(&self, quota: &str) -> bool {
        tokio::time::timeout(Duration::from_millis(100), self.gateway.run(None)).await.unwrap_err();
        self.metric("forebay_quota_bytes_uncounted", quota) == 1.0
    }

    /// Puts an object of this size, and returns the status.
    pub(super) async fn put_object(&self, key: &str, bytes: usize) -> (i32, String) {
        let value = vec![b'v'; bytes - key.len()].into();
        let put = pb::PutRequest { key: key.to_owned().into(), value, ..Default::default() };
        self.call("KV/Put", put.encode_to_vec(), None).await.status()
    }
}

#[tokio::test(start_paused = true)]
async fn budgets_with_a_very_long_prefix_share_a_short_label_with_the_usage_of_the_fullest() {
    let policy = policy("  quotas:\n    - {name: teams, prefix: /q/, per: segment(3), hard: {bytes: 100000}}\n");
    let admission = AdmissionConfig { policy, ..AdmissionConfig::default() };
    let config = Config { mirror: Some(MirrorConfig::default()), admission, ..Config::default() };
    let setup = Setup::configured(FakeEtcd::new(), config).await;
    let long = format!("/q/{}", "x".repeat(10_000));
    for (team, bytes) in [("a", 20_000), ("b", 40_000), ("c", 30_000)] {
        assert_eq!(setup.put_object(&format!("{long}{team}/k"), bytes).await, (0, String::new()));
    }
    tokio::time::timeout(Duration::from_secs(10), setup.gateway.run(None)).await.unwrap_err();
    assert_eq!(setup.metric("forebay_quota_used", &long[..1024]), 40_000.0);
    assert_eq!(setup.metric("forebay_quota_used", "teams"), 40_000.0);
}

#[tokio::test(start_paused = true)]
async fn the_operator_learns_that_a_shadow_quota_counts_nothing_without_a_mirror() {
    for mirror in [None, Some(MirrorConfig::default())] {
        let is_mirrored = mirror.is_some();
        let config = with_quota("bytes: 100", "Shadow", mirror);
        let (gateway, _) = crate::gateways::local_gateway(&config, FakeEtcd::new());
        let page = crate::admission::page(&gateway, "quota").await;
        let page = http_body_util::BodyExt::collect(page).await.unwrap().to_bytes();
        let page: serde_json::Value = serde_json::from_slice(&page).unwrap();
        assert_eq!(page["quotas"][0]["bytesUncounted"], !is_mirrored);
    }
}

#[tokio::test]
async fn a_full_budget_of_bytes_refuses_growth_and_nothing_else() {
    let etcd = FakeEtcd::new();
    etcd.put("/q/a", &"v".repeat(60 - KEY));
    let setup = limited(etcd, "bytes: 100").await;
    assert_eq!(setup.put_object("/q/b", 40).await.0, 0, "what was there before counts, and no more than that");
    let refused = setup.put_object("/q/c", 5).await;
    assert_eq!(refused, (8, "forebay: quota small exceeded: 100 of 100 bytes under /q/ used, 5 more requested".into()));
    assert_eq!(setup.put_object("/q/b", 41).await.0, 8, "a larger object");
    assert_eq!(setup.put_object("/q/b", 40).await.0, 0, "one of the same size");
    assert_eq!(setup.put_object("/p/c", 500).await.0, 0, "another prefix");
    assert_eq!(setup.put_object("/q/b", 30).await.0, 0, "a smaller one");
    assert_eq!(setup.put_object("/q/c", 10).await.0, 0, "makes room");
    assert_eq!(setup.put_object("/q/d", 10).await.0, 8);
    setup.etcd.delete("/q/c");
    assert_eq!(setup.put_object("/q/d", 10).await.0, 0, "as soon as somebody else has made room");
}

#[tokio::test(start_paused = true)]
async fn a_full_budget_lets_kubernetes_mark_an_object_for_deletion() {
    for hard in ["bytes: 40", "objectBytes: 40"] {
        let etcd = FakeEtcd::new();
        let revision = etcd.put("/q/a", &"v".repeat(40 - KEY));
        let setup = limited(etcd, hard).await;
        for (field, code) in [("creationTimestamp", 8), ("deletionTimestamp", 0)] {
            let value = format!(r#"{{"metadata":{{"{field}":"2026-01-01"}}}}"#).into();
            let put = pb::PutRequest { key: "/q/a".into(), value, ..Default::default() };
            let compare = pb::Compare {
                target: pb::compare::CompareTarget::Mod.into(),
                key: "/q/a".into(),
                target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
                ..Default::default()
            };
            let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }];
            let txn = pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() };
            assert_eq!(setup.call("KV/Txn", txn.encode_to_vec(), None).await.status().0, code, "{hard}, {field}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_object_above_the_limit_for_its_size_may_shrink() {
    let etcd = FakeEtcd::new();
    etcd.put("/q/a", &"x".repeat(1000 - KEY));
    let setup = limited(etcd, "objectBytes: 100").await;
    for (key, bytes, code) in [("/q/a", 1001, 8), ("/q/a", 500, 0), ("/q/b", 500, 8)] {
        assert_eq!(setup.put_object(key, bytes).await.0, code, "{key}, {bytes} bytes");
    }
}

/// The gateway counts the objects of a quota by a range of its own, which must not include keys after the prefix.
#[tokio::test]
async fn keys_after_the_prefix_are_not_counted() {
    for (hard, mode) in [("objects: 2", "Enforce"), ("objects: 2", "Shadow"), ("objects: 100000", "Enforce")] {
        let etcd = FakeEtcd::new();
        for key in ["/r/1", "/r/2", "/r/3"] {
            etcd.put(key, &"v".repeat(1_400_000));
        }
        let setup = limited_by(etcd, hard, mode).await;
        for key in ["/q/a", "/q/b", "/q/b"] {
            assert_eq!(setup.put_object(key, 10).await, (0, String::new()), "{key}, {hard}, {mode}");
        }
        let refused = if (hard, mode) == ("objects: 2", "Enforce") { 8 } else { 0 };
        assert_eq!(setup.put_object("/q/c", 10).await.0, refused, "{hard}, {mode}");
        let counted = if mode == "Shadow" { 1.0 } else { 0.0 };
        assert_eq!(setup.metric("forebay_admission_shadow_refused_total", "small"), counted);
    }
}

#[tokio::test]
async fn writers_at_the_same_time_exceed_no_budget_of_bytes() {
    let setup = limited(FakeEtcd::new(), "bytes: 1000").await;
    let keys: Vec<String> = (0..200).map(|n| format!("/q/{n:03}")).collect();
    let answers = join_all(keys.iter().map(|key| setup.put_object(key, 10))).await;
    let created = answers.iter().filter(|(code, _)| *code == 0).count();
    assert_eq!(created, 100);
    assert!(answers.iter().all(|(code, text)| *code == 0 || text.contains("quota small exceeded: ")), "{answers:?}");
}

#[tokio::test]
async fn a_compaction_makes_room_for_revisions() {
    let setup = limited(FakeEtcd::new(), "uncompactedBytes: 100").await;
    for _ in 0..5 {
        assert_eq!(setup.put_object("/q/a", 20).await.0, 0);
    }
    let refused = setup.put_object("/q/a", 20).await;
    let text = "forebay: quota small exceeded: 100 of 100 uncompactedBytes under /q/ used, 20 more requested";
    assert_eq!(refused, (8, text.into()));
    assert_eq!(setup.put_object("/q/a", 19).await.0, 0, "how it would be emptied");
    setup.etcd.compact(setup.get("/q/a").await.header.unwrap().revision);
    timeout(Duration::from_secs(60), async {
        while setup.put_object("/q/a", 20).await.0 != 0 {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await
    .expect("the gateway hears of the compaction");
}

#[tokio::test(start_paused = true)]
async fn old_revisions_still_count_after_a_burst_that_overruns_the_window() {
    let mirror = MirrorConfig { max_bytes: 1 << 20, ..MirrorConfig::default() };
    let setup = Setup::configured(FakeEtcd::new(), with_quota("uncompactedBytes: 100", "Enforce", Some(mirror))).await;
    for _ in 0..5 {
        assert_eq!(setup.put_object("/q/a", 20).await.0, 0);
    }
    assert_eq!(setup.put_object("/q/a", 20).await.0, 8);
    (0..400).for_each(|_| _ = setup.etcd.put("other", &"x".repeat(10_000)));
    setup.get("other").await;
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), 0.0);
    assert!(setup.put_object("/q/a", 20).await.1.contains("100 of 100 uncompactedBytes"));
}

#[tokio::test(start_paused = true)]
async fn a_failed_txn_soon_leaves_its_room_behind_a_mirror_of_one_prefix() {
    let mirror = MirrorConfig { prefixes: vec!["/q/".into()], is_confined: true, ..MirrorConfig::default() };
    let setup = Setup::configured(FakeEtcd::new(), with_quota("bytes: 100", "Enforce", Some(mirror))).await;
    setup.etcd.put("other", "v");
    let put = pb::PutRequest { key: "/q/a".into(), value: vec![0; 80].into(), ..Default::default() };
    let version = Some(pb::compare::TargetUnion::Version(7));
    let txn = pb::TxnRequest {
        compare: vec![pb::Compare { key: "/q/a".into(), target_union: version, ..Default::default() }],
        success: vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }],
        failure: Vec::new(),
    };
    assert_eq!(setup.call("KV/Txn", txn.encode_to_vec(), None).await.status().0, 0);
    let put = timeout(Duration::from_millis(200), setup.put_object("/q/b", 80)).await;
    assert_eq!(put.expect("it does not wait for the mirror's next heartbeat").0, 0);
}

#[tokio::test]
async fn bytes_are_recounted_after_a_rollback() {
    let setup = limited(FakeEtcd::new(), "bytes: 100").await;
    assert_eq!(setup.put_object("/q/a", 100).await.0, 0);
    setup.etcd.restore(8);
    timeout(Duration::from_secs(60), async {
        while setup.put_object("/q/b", 10).await.0 != 0 {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await
    .expect("nothing is left of the objects from before");
    assert_eq!(setup.put_object("/q/c", 90).await.0, 0);
    assert_eq!(setup.put_object("/q/d", 10).await.0, 8);
}

#[tokio::test(start_paused = true)]
async fn the_mirror_knows_the_size_of_a_range_that_nobody_has_read() {
    let rule = "  flowRules: [{name: few, matchingPrecedence: 5, mode: Enforce, match: {}, limits: {objects: 2}}]\n";
    let admission = AdmissionConfig { policy: policy(rule), ..AdmissionConfig::default() };
    let etcd = FakeEtcd::new();
    for key in ["/q/a", "/q/b", "/q/c"] {
        etcd.put(key, "v");
    }
    let setup =
        Setup::configured(etcd, Config { mirror: Some(MirrorConfig::default()), admission, ..Config::default() }).await;
    let until = |end: &'static str| pb::RangeRequest { range_end: end.into(), ..get("/q/") };
    assert_eq!(setup.range(&until("/q/c"), None).await.expect("two objects").kvs.len(), 2);
    assert_eq!(setup.range(&until("/q0"), None).await.expect_err("three objects").0, 8);
}

fn limited_to(limits: &str, mirror: Option<MirrorConfig>) -> Setup {
    let rule =
        format!("  flowRules: [{{name: few, matchingPrecedence: 5, mode: Enforce, match: {{}}, limits: {limits}}}]\n");
    let admission = AdmissionConfig { policy: policy(&rule), ..AdmissionConfig::default() };
    let etcd = FakeEtcd::new();
    (0..100).for_each(|number| _ = etcd.put(&format!("/q/{number}"), &"v".repeat(1_000)));
    Setup::start(etcd, Config { mirror, admission, ..Config::default() })
}

#[tokio::test(start_paused = true)]
async fn txn_objects_counts_the_ranges_that_a_txn_compares() {
    let setup = limited_to("{txnObjects: 250}", Some(MirrorConfig::default()));
    setup.serving().await;
    let txn = async |compares| {
        let compare = pb::Compare { key: "/q/".into(), range_end: "/q0".into(), ..Default::default() };
        let txn = pb::TxnRequest { compare: vec![compare; compares], ..Default::default() };
        setup.call("KV/Txn", txn.encode_to_vec(), None).await.status()
    };
    assert_eq!(txn(2).await.0, 0);
    let text = "forebay: rule few: the txn may read 300 objects, but only 250 are allowed; use fewer or smaller ranges";
    assert_eq!(txn(3).await, (8, text.to_owned()));
    for (limit, code) in [(83, 0), (84, 8), (0, 8)] {
        let range =
            pb::request_op::Request::RequestRange(pb::RangeRequest { range_end: "/q0".into(), limit, ..get("/q/") });
        let txn = pb::TxnRequest { failure: vec![pb::RequestOp { request: Some(range) }; 3], ..Default::default() };
        assert_eq!(setup.call("KV/Txn", txn.encode_to_vec(), None).await.status().0, code, "limit {limit}");
    }
}

#[tokio::test(start_paused = true)]
async fn txns_that_compare_many_objects_take_turns_without_a_policy() {
    let etcd = FakeEtcd::new();
    etcd.put_all((0..1_000).map(|number| format!("/q/{number}")), "v");
    let setup = Setup::start(etcd.clone(), Config { mirror: Some(MirrorConfig::default()), ..Config::default() });
    setup.serving().await;
    // An object of unknown size counts as 1 KiB.
    for (compares, at_once) in [(1, 8), (70, 1)] {
        let compare = pb::Compare { key: "/q/".into(), range_end: "/q0".into(), ..Default::default() };
        let txn = pb::TxnRequest { compare: vec![compare; compares], ..Default::default() };
        let before = etcd.calls("Txn");
        etcd.hold(true);
        let sent = async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            let sent = etcd.calls("Txn") - before;
            etcd.hold(false);
            sent
        };
        let (answers, sent) =
            tokio::join!(join_all((0..8).map(|_| setup.call("KV/Txn", txn.encode_to_vec(), None))), sent);
        assert!(answers.iter().all(|answer| answer.status().0 == 0));
        assert_eq!(sent, at_once, "{compares} compares");
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_at_a_past_revision_has_the_objects_that_the_mirror_had_then() {
    let setup = limited_to("{objects: 50}", Some(MirrorConfig::default()));
    setup.serving().await;
    let deletes: Vec<i64> = (0..100).map(|number| setup.etcd.delete(&format!("/q/{number}"))).collect();
    setup.get("/q/0").await;
    let list = async |revision| {
        let list = pb::RangeRequest { range_end: "/q0".into(), revision, ..get("/q/") };
        setup.range(&list, None).await.map(|response| response.kvs.len()).map_err(|(code, _)| code)
    };
    assert_eq!([list(deletes[49]).await, list(deletes[99]).await, list(deletes[48]).await], [Ok(50), Ok(0), Err(8)]);
}

#[tokio::test(start_paused = true)]
async fn a_list_that_its_client_does_not_read_leaves_its_concurrency_to_others() {
    let setup = limited_to("{concurrency: 1}", Some(MirrorConfig::default()));
    setup.etcd.put_all((100..1_000).map(|number| format!("/q/{number}")), &"v".repeat(1_000));
    setup.serving().await;
    let list = pb::RangeRequest { range_end: "/q0".into(), ..get("/q/") };
    let unread = async || setup.api.call(request("/etcdserverpb.KV/Range", list.encode_to_vec())).await;
    let frozen = unread().await;
    assert_eq!(setup.range(&list, None).await.expect_err("the slot is taken").0, 8);
    tokio::time::sleep(Duration::from_secs(7)).await;
    assert_eq!(setup.range(&list, None).await.expect("the slot becomes free").kvs.len(), 1_000);

    let _running = unread().await;
    assert_eq!(crate::client::collect(frozen).await.status().0, 0);
    assert_eq!(setup.range(&list, None).await.expect_err("a slot is released only once").0, 8);
}

#[tokio::test(start_paused = true)]
async fn a_sorted_range_corrects_the_count_of_an_earlier_list() {
    use pb::range_request::{SortOrder, SortTarget};
    let setup = limited_to("{objects: 50}", None);
    let list = pb::RangeRequest { range_end: "/q0".into(), ..get("/q/") };
    let first = pb::RangeRequest { limit: 1, ..list.clone() };
    setup.range(&first, None).await.expect("a response with the count of 100");
    (10..100).for_each(|number| _ = setup.etcd.delete(&format!("/q/{number}")));
    assert_eq!(setup.range(&list, None).await.expect_err("the count is outdated").0, 8);
    let oldest =
        pb::RangeRequest { sort_order: SortOrder::Ascend.into(), sort_target: SortTarget::Create.into(), ..first };
    setup.range(&oldest, None).await.expect("one object");
    assert_eq!(setup.range(&list, None).await.expect("the count is 10").kvs.len(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_sorted_range_with_a_limit_has_the_load_of_the_whole_range() {
    use pb::range_request::{SortOrder, SortTarget};
    let cases = [
        (SortOrder::None, SortTarget::Mod, false, 20),
        (SortOrder::Descend, SortTarget::Mod, false, 4),
        (SortOrder::Descend, SortTarget::Key, false, 4),
        (SortOrder::Descend, SortTarget::Key, true, 20),
    ];
    for (order, target, has_mirror, passed) in cases {
        let setup = limited_to("{load: 10KiB/s, loadBurst: 350KiB}", has_mirror.then(MirrorConfig::default));
        if has_mirror {
            setup.serving().await;
        }
        let range = pb::RangeRequest {
            range_end: "/q0".into(),
            limit: 1,
            sort_order: order.into(),
            sort_target: target.into(),
            ..get("/q/")
        };
        let first_page = pb::RangeRequest { range_end: "/q0".into(), limit: 1, ..get("/q/") };
        setup.range(&first_page, None).await.expect("a response from which the gateway learns the sizes");
        let mut answered = 0;
        for _ in 0..20 {
            answered += usize::from(setup.range(&range, None).await.is_ok());
        }
        assert_eq!(answered, passed, "{order:?} {target:?}, mirror: {has_mirror}");
    }
}
