//! Ranges that the mirror answers.

use std::sync::Arc;

use forebay_gateway::mirror::MirrorConfig;

use super::*;

#[tokio::test(start_paused = true)]
async fn b02_a_range_is_answered_from_the_mirror_at_the_revision_of_its_data() {
    let setup = Setup::new().await;
    let asked = setup.etcd.calls("Range");
    let response = setup.get("k").await;
    assert_eq!((value(&response), revision(&response), response.count), ("v2", 3, 1));
    assert_eq!(setup.served("hit"), 1.0);
    assert_eq!(setup.etcd.calls("Range") - asked, 1, "one small read asked whether it may");
    let header = response.header.unwrap();
    assert_eq!((header.cluster_id, header.member_id, header.raft_term), (7, 1, 2));
}

#[tokio::test(start_paused = true)]
async fn b25_a_read_that_comes_during_a_round_waits_for_the_next_one() {
    let setup = Arc::new(Setup::new().await);
    let get = |setup: &Arc<Setup>| {
        let setup = Arc::clone(setup);
        tokio::spawn(async move { setup.get("k").await })
    };
    setup.etcd.hold(true);
    let asked = setup.etcd.calls("Range");
    let early = get(&setup);
    let rounds = || setup.etcd.calls("Range") - asked;
    setup.until("the first round is under way", || rounds() >= 1).await;
    // The round's revision was determined before this write. The response arrives after it.
    let written = setup.etcd.put("k", "v3");
    let late: Vec<_> = (0..10).map(|_| get(&setup)).collect();
    sleep(Duration::from_millis(10)).await;
    assert_eq!(rounds(), 1, "one round at a time");
    sleep(Duration::from_millis(40)).await;
    assert_eq!(rounds(), 2, "unless that round is late");
    setup.etcd.hold(false);
    assert!(revision(&early.await.unwrap()) >= 3);
    for late in late {
        let late = late.await.unwrap();
        assert_eq!((value(&late), revision(&late)), ("v3", written), "what was written before the read came");
    }
    assert!(rounds() <= 3, "all who waited share a round: {}", rounds());
}

#[tokio::test(start_paused = true)]
async fn without_memory_to_wait_for_a_round_gets_are_passed_on_and_lists_are_refused() {
    let etcd = FakeEtcd::new();
    etcd.put("k", "v");
    let setup = Setup::over(etcd, MirrorConfig { waiting_bytes_max: 80 << 10, ..MirrorConfig::default() }).await;
    setup.etcd.hold(true);
    let released = async {
        sleep(Duration::from_millis(10)).await;
        setup.etcd.hold(false);
    };
    let list = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let gets = futures::future::join_all((0..25).map(|_| setup.get("k")));
    let lists = futures::future::join_all((0..12).map(|_| setup.range(&list, None)));
    let (gets, lists, ()) = tokio::join!(gets, lists, released);
    assert!(gets.iter().all(|response| value(response) == "v"));
    let refusals: Vec<_> = lists.into_iter().filter_map(Result::err).map(|(code, _)| code).collect();
    assert_eq!(refusals, [8, 8]);
    assert_eq!((setup.served("hit"), setup.served("lagging")), (20.0, 15.0));
    setup.get("k").await;
    assert_eq!(setup.served("hit"), 21.0);
}

#[tokio::test(start_paused = true)]
async fn b27_a_mirror_that_is_behind_does_not_answer() {
    let setup = Setup::new().await;
    setup.etcd.set_mute(true);
    setup.etcd.put("k", "v3");
    assert_eq!(value(&setup.get("k").await), "v3");
    assert_eq!((setup.served("hit"), setup.served("lagging")), (0.0, 1.0));
}

#[tokio::test(start_paused = true)]
async fn b28_the_mirror_supports_every_range_option() {
    let setup = Setup::new().await;
    for at in 0..5 {
        setup.etcd.put(&format!("p/{at}"), &at.to_string());
    }
    let all = pb::RangeRequest { key: "p/".into(), range_end: "p0".into(), ..Default::default() };
    let limited = setup.range(&pb::RangeRequest { limit: 2, ..all.clone() }, None).await.unwrap();
    assert_eq!((limited.kvs.len(), limited.count, limited.more), (2, 5, true));
    let counted = setup.range(&pb::RangeRequest { count_only: true, ..all.clone() }, None).await.unwrap();
    assert_eq!((counted.kvs.len(), counted.count), (0, 5));
    let order = pb::range_request::SortOrder::Descend.into();
    let sorted = setup.range(&pb::RangeRequest { sort_order: order, keys_only: true, ..all }, None).await.unwrap();
    assert_eq!((&sorted.kvs[0].key[..], sorted.kvs[0].value.len()), (&b"p/4"[..], 0));
    assert_eq!(setup.served("hit"), 3.0);
}

#[tokio::test(start_paused = true)]
async fn b29_a_compaction_past_the_gateway_takes_effect_at_once() {
    let setup = Setup::new().await;
    let first = setup.etcd.put("k", "v3");
    setup.etcd.put("k", "v4");
    let past = pb::RangeRequest { revision: first, ..get("k") };
    assert_eq!(value(&setup.range(&past, None).await.unwrap()), "v3");
    assert_eq!(setup.served("hit"), 1.0, "it is in the window");
    setup.etcd.compact(first + 1);
    let (code, text) = setup.range(&past, None).await.unwrap_err();
    assert_eq!((code, text.as_str()), (11, "etcdserver: mvcc: required revision has been compacted"));
    let future = pb::RangeRequest { revision: 100, ..get("k") };
    let (code, text) = setup.range(&future, None).await.unwrap_err();
    assert_eq!((code, text.as_str()), (11, "etcdserver: mvcc: required revision is a future revision"));
}

#[tokio::test(start_paused = true)]
async fn a_compaction_waits_for_a_mirror_that_lags_but_not_for_long() {
    let setup = Setup::new().await;
    let delay_of = async |revision| {
        let (began, sent) = (tokio::time::Instant::now(), setup.etcd.calls("Compact"));
        setup.call("KV/Compact", pb::CompactionRequest { revision, physical: false }.encode_to_vec(), None).await;
        assert_eq!(setup.etcd.calls("Compact"), sent + 1);
        began.elapsed().as_millis()
    };
    let mirrored = setup.etcd.put("k", "v3");
    assert!(delay_of(mirrored).await < 100);
    setup.etcd.set_mute(true);
    let missing = setup.etcd.put("k", "v4");
    assert!(delay_of(mirrored).await < 100 && delay_of(missing + 1).await < 100);
    let delay = delay_of(missing).await;
    assert!((500..10_100).contains(&delay), "{delay} ms");
}

#[tokio::test(start_paused = true)]
async fn b34_reads_of_the_compacted_past_do_not_keep_others_from_the_mirror() {
    let setup = Setup::new().await;
    setup.etcd.put("k", "v3");
    setup.get("k").await;
    setup.etcd.compact(4);
    let served = setup.served("hit");
    for _ in 0..10 {
        let (past, now) = (pb::RangeRequest { revision: 3, ..get("k") }, get("k"));
        let (past, now) = tokio::join!(setup.range(&past, None), setup.range(&now, None));
        assert_eq!((past.unwrap_err().0, value(&now.unwrap())), (11, "v3"));
    }
    assert_eq!(setup.served("hit") - served, 10.0);
}

#[tokio::test(start_paused = true)]
async fn a_revision_before_the_window_is_read_at_the_upstream() {
    let setup = Setup::with_past(0).await;
    let past = pb::RangeRequest { revision: 2, ..get("k") };
    assert_eq!(value(&setup.range(&past, None).await.unwrap()), "v1");
    assert_eq!((setup.served("hit"), setup.served("window")), (0.0, 1.0));
}

#[tokio::test(start_paused = true)]
async fn b30_a_serializable_read_is_recent_and_sees_acknowledged_writes() {
    let setup = Setup::new().await;
    let serializable = pb::RangeRequest { serializable: true, ..get("k") };
    assert_eq!(value(&setup.range(&serializable, None).await.unwrap()), "v2");
    assert_eq!(setup.served("hit"), 1.0);
    setup.etcd.set_mute(true);
    setup.put("k", "mine").await;
    assert_eq!(value(&setup.range(&serializable, None).await.unwrap()), "mine");
    assert_eq!((setup.served("hit"), setup.served("lagging")), (1.0, 1.0));
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_only_serializable_reads_succeed() {
    let setup = Setup::new().await;
    setup.etcd.set_leaderless(true);
    let serializable = pb::RangeRequest { serializable: true, ..get("k") };
    assert_eq!(value(&setup.range(&serializable, None).await.unwrap()), "v2");
    let (code, text) = setup.range(&get("k"), None).await.unwrap_err();
    assert_eq!((code, text.as_str()), (14, "etcdserver: no leader"));
}

#[tokio::test(start_paused = true)]
async fn b31_a_txn_is_never_answered_from_the_mirror() {
    let setup = Setup::new().await;
    let range = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(get("k"))) };
    let txn = pb::TxnRequest { success: vec![range], ..Default::default() };
    let asked = setup.etcd.calls("Txn");
    setup.call("KV/Txn", txn.encode_to_vec(), None).await;
    assert_eq!(setup.etcd.calls("Txn") - asked, 1);
}

#[tokio::test(start_paused = true)]
async fn b37_a_read_sees_writes_through_another_gateway() {
    let one = Setup::new().await;
    let other = Setup::over(one.etcd.clone(), MirrorConfig::default()).await;
    for value_written in ["a", "b", "c"] {
        let written = one.put("k", value_written).await;
        let read = other.get("k").await;
        assert_eq!((value(&read), revision(&read)), (value_written, written));
    }
    assert_eq!(other.served("hit"), 3.0);
}

#[tokio::test(start_paused = true)]
async fn a_confined_mirror_has_no_other_keys_although_they_fit() {
    let etcd = FakeEtcd::new();
    etcd.put_all(["own/1", "other/1"].map(str::to_owned).into_iter(), "v");
    let mirror = MirrorConfig { prefixes: vec!["own/".into()], is_confined: true, ..MirrorConfig::default() };
    let setup = Setup::over(etcd, mirror).await;
    assert_eq!((setup.get("own/1").await.count, setup.get("other/1").await.count), (1, 1));
    assert_eq!((setup.served("hit"), setup.served("uncovered")), (1.0, 1.0));
}

#[tokio::test(start_paused = true)]
async fn reads_of_unmirrored_keys_are_forwarded() {
    let etcd = FakeEtcd::new();
    for at in 0..100 {
        etcd.put(&format!("big/{at}"), &"x".repeat(10_000));
    }
    etcd.put("small/1", "v");
    let mirror = MirrorConfig { max_bytes: 200_000, prefixes: vec!["small/".into()], ..MirrorConfig::default() };
    let setup = Setup::over(etcd, mirror).await;
    setup.get("small/1").await;
    assert_eq!((setup.served("hit"), setup.served("uncovered")), (1.0, 0.0));
    assert_eq!(setup.get("big/7").await.count, 1);
    assert_eq!(setup.served("uncovered"), 1.0);
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", "too_large"), 1.0);
    // The upstream's revision grows by a change outside the mirrored keys. The mirror requests a progress notification,
    // and so learns that it has missed nothing.
    setup.etcd.put("big/0", "y");
    setup.get("small/1").await;
    assert_eq!(setup.served("hit"), 2.0);
}
