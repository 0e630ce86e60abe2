//! The backend quota, and the NOSPACE and CORRUPT alarms.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use forebay_proto::{
    Error,
    etcdserverpb::{alarm_request::AlarmAction, request_op::Request as Op, *},
};

use crate::{
    disk::TestDisk,
    support::{
        Node, alarm, all, bytes, compaction, delete, error, eventually, get, grant, leased, nested, new_dir, op, put,
        refusal, watching_all, zero,
    },
};

const QUOTA: u64 = 2 << 20;

fn large(key: &str) -> PutRequest {
    PutRequest { value: Bytes::from(vec![b'v'; 100 << 10]), ..put(key, "") }
}

/// Starts a member and fills it up to its backend quota.
async fn full() -> Node {
    let node = Node::with(|config| config.quota_backend_bytes = Some(QUOTA)).await;
    node.grant(grant(7, 600)).await.unwrap();
    node.put(leased("leased", 7)).await.unwrap();
    node.put(put("small", "1")).await.unwrap();
    for n in 0.. {
        match node.put(large(&format!("large/{n}"))).await {
            Ok(_) => assert!(n < QUOTA / (100 << 10), "what is not in the file yet counts"),
            Err(status) => {
                assert_eq!((status.code(), status.message()), (Error::NoSpace.code(), Error::NoSpace.message()));
                break;
            }
        }
    }
    assert_eq!(raised(&node).await.len(), 1, "the alarm is raised before anybody is refused");
    // Hashing flushes the backend.
    node.hash(HashRequest {}).await.unwrap();
    node
}

async fn raised(node: &Node) -> Vec<(u64, AlarmType)> {
    let listed = node.alarm(alarm(AlarmAction::Get, 0, AlarmType::None)).await.unwrap();
    listed.alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm())).collect()
}

async fn disarm(node: &Node, kind: AlarmType) {
    let cleared = node.alarm(alarm(AlarmAction::Deactivate, node.member.id(), kind)).await.unwrap();
    assert_eq!(cleared.alarms, [AlarmMember { member_id: node.member.id(), alarm: kind as i32 }]);
}

#[tokio::test]
async fn a_full_member_raises_the_alarm_and_says_so() {
    let node = full().await;
    assert_eq!(raised(&node).await, [(node.member.id(), AlarmType::Nospace)]);
    let status = node.status(StatusRequest {}).await.unwrap();
    assert_eq!(status.errors, [format!("memberID:{} alarm:NOSPACE ", node.member.id())]);
    assert_eq!(status.db_size_quota, QUOTA as i64);
    assert!(status.db_size as u64 + (100 << 10) >= QUOTA, "{status:?}");
}

#[tokio::test]
async fn a_full_member_refuses_whatever_could_grow() {
    let node = full().await;
    let tiny = || op(Op::RequestPut(put("tiny", "")));
    let before = node.revision().await;
    assert_eq!(refusal(node.put(put("tiny", "")).await), error(Error::NoSpace));
    assert_eq!(refusal(node.put(put("small", "")).await), error(Error::NoSpace), "replacing is growing");
    assert_eq!(refusal(node.grant(grant(8, 60)).await), error(Error::NoSpace));
    assert_eq!(refusal(node.txn(all(vec![tiny()])).await), error(Error::NoSpace));
    let untaken = TxnRequest { failure: vec![tiny()], ..all(vec![op(Op::RequestRange(get("small")))]) };
    assert_eq!(refusal(node.txn(untaken).await), error(Error::NoSpace), "the branch not taken counts");
    assert_eq!(refusal(node.txn(nested(3, all(vec![tiny()]))).await), error(Error::NoSpace));
    assert_eq!(node.revision().await, before);
}

#[tokio::test]
async fn the_quota_is_checked_before_the_request_is_validated() {
    let node = Node::with(|config| config.quota_backend_bytes = Some(100 << 10)).await;
    assert_eq!(refusal(node.put(large("")).await), error(Error::NoSpace));
    assert_eq!(refusal(node.txn(all(vec![op(Op::RequestPut(large("")))])).await), error(Error::NoSpace));
    // If a request fits into the quota, it is validated before the alarm is checked.
    assert_eq!(refusal(node.put(put("", "")).await), error(Error::EmptyKey));
}

#[tokio::test]
async fn a_full_member_serves_reads_and_requests_that_free_space() {
    let node = full().await;
    assert_eq!(node.range(get("small")).await.unwrap().count, 1);
    assert!(node.txn(all(vec![op(Op::RequestRange(get("small")))])).await.unwrap().succeeded);
    let mut watch = node.watcher(watching_all(0)).await;
    assert_eq!(node.delete(delete("large/0")).await.unwrap().deleted, 1);
    let deletes = all(vec![op(Op::RequestDeleteRange(delete("large/1"))), op(Op::RequestRange(get("small")))]);
    assert!(node.txn(deletes).await.unwrap().succeeded);
    node.revoke(LeaseRevokeRequest { id: 7 }).await.unwrap();
    for key in ["large/0", "large/1", "leased"] {
        assert_eq!(watch.events().await.events[0].kv.as_ref().unwrap().key, bytes(key));
    }
    node.compact(compaction(node.revision().await)).await.unwrap();
    node.defragment(DefragmentRequest {}).await.unwrap();
    node.hash_kv(HashKvRequest { revision: 0 }).await.unwrap();
}

#[tokio::test]
async fn a_full_member_takes_writes_again_once_space_is_back_and_the_alarm_is_off() {
    let node = full().await;
    let large_keys = DeleteRangeRequest { range_end: bytes("large0"), ..delete("large/") };
    assert!(node.delete(large_keys).await.unwrap().deleted > 10);
    node.compact(compaction(node.revision().await)).await.unwrap();
    let full_size = node.status(StatusRequest {}).await.unwrap().db_size;
    node.defragment(DefragmentRequest {}).await.unwrap();
    let size = node.status(StatusRequest {}).await.unwrap().db_size;
    assert!(size < full_size / 2, "{size} of {full_size} bytes are left");

    assert_eq!(refusal(node.put(put("a", "1")).await), error(Error::NoSpace), "the alarm stays until it is turned off");
    disarm(&node, AlarmType::Nospace).await;
    assert!(raised(&node).await.is_empty());
    node.put(large("large/again")).await.unwrap();
    node.grant(grant(8, 60)).await.unwrap();
}

#[tokio::test]
async fn an_alarm_that_is_turned_off_too_early_comes_back() {
    let node = full().await;
    disarm(&node, AlarmType::Nospace).await;
    assert_eq!(refusal(node.put(large("one/more")).await), error(Error::NoSpace));
    eventually("the alarm is raised again", async || !raised(&node).await.is_empty()).await;
}

#[tokio::test]
async fn a_member_without_a_quota_is_never_full() {
    let node = Node::with(|config| config.quota_backend_bytes = None).await;
    for n in 0..30 {
        node.put(large(&format!("large/{n}"))).await.unwrap();
    }
    node.hash(HashRequest {}).await.unwrap();
    let status = node.status(StatusRequest {}).await.unwrap();
    assert!(status.db_size as u64 > QUOTA && status.errors.is_empty(), "{status:?}");
}

#[tokio::test]
async fn the_nospace_alarm_of_any_member_holds_for_all() {
    let node = Node::start().await;
    node.alarm(alarm(AlarmAction::Activate, 12345, AlarmType::Nospace)).await.unwrap();
    let index = node.status(StatusRequest {}).await.unwrap().raft_index;
    assert_eq!(refusal(node.put(put("a", "1")).await), error(Error::NoSpace));
    assert_eq!(refusal(node.grant(grant(7, 600)).await), error(Error::NoSpace));
    assert_eq!(refusal(node.put(put("a", &"v".repeat(1_700_000))).await), error(Error::RequestTooLarge));
    assert_eq!(node.status(StatusRequest {}).await.unwrap().raft_index, index, "refused writes stay out of the log");
    // Clearing an alarm needs both its member ID and its type.
    for other in [
        alarm(AlarmAction::Deactivate, 1, AlarmType::Nospace),
        alarm(AlarmAction::Deactivate, 12345, AlarmType::Corrupt),
    ] {
        assert!(node.alarm(other).await.unwrap().alarms.is_empty());
    }
    assert_eq!(refusal(node.put(put("a", "1")).await), error(Error::NoSpace));
    assert_eq!(node.alarm(alarm(AlarmAction::Deactivate, 12345, AlarmType::Nospace)).await.unwrap().alarms.len(), 1);
    node.put(put("a", "1")).await.unwrap();
}

#[tokio::test]
async fn alarms_are_raised_once_and_listed_by_type() {
    let node = Node::start().await;
    let on = |id, kind| alarm(AlarmAction::Activate, id, kind);
    for (id, kind) in
        [(1, AlarmType::Nospace), (1, AlarmType::Nospace), (2, AlarmType::Nospace), (1, AlarmType::Corrupt)]
    {
        let answer = node.alarm(on(id, kind)).await.unwrap();
        assert_eq!(answer.alarms, [AlarmMember { member_id: id, alarm: kind as i32 }]);
    }
    assert!(node.alarm(on(3, AlarmType::None)).await.unwrap().alarms.is_empty());
    for (kind, count) in [(AlarmType::None, 3), (AlarmType::Nospace, 2), (AlarmType::Corrupt, 1)] {
        // The member ID in the request is ignored.
        let listed = node.alarm(alarm(AlarmAction::Get, 99, kind)).await.unwrap();
        assert_eq!(listed.alarms.len(), count, "{kind:?}");
    }
}

#[tokio::test]
async fn a_corrupt_member_refuses_writes_but_still_responds() {
    let node = Node::start().await;
    let corrupt = || error(Error::Corrupt);
    node.grant(grant(7, 600)).await.unwrap();
    node.put(leased("a", 7)).await.unwrap();
    node.alarm(alarm(AlarmAction::Activate, node.member.id(), AlarmType::Corrupt)).await.unwrap();

    assert_eq!(refusal(node.put(put("a", "2")).await), corrupt());
    assert_eq!(refusal(node.delete(delete("a")).await), corrupt());
    assert_eq!(refusal(node.txn(all(vec![op(Op::RequestPut(put("a", "2")))])).await), corrupt());
    assert_eq!(refusal(node.txn(all(vec![op(Op::RequestDeleteRange(delete("a")))])).await), corrupt());
    assert_eq!(refusal(node.compact(compaction(2)).await), corrupt());
    assert_eq!(refusal(node.grant(grant(8, 60)).await), corrupt());
    assert_eq!(refusal(node.revoke(LeaseRevokeRequest { id: 7 }).await), corrupt());

    assert_eq!(node.range(get("a")).await.unwrap().count, 1);
    assert!(node.txn(all(vec![op(Op::RequestRange(get("a")))])).await.unwrap().succeeded);
    let mut watch = node.watcher(watching_all(2)).await;
    assert_eq!(watch.events().await.events.len(), 1);
    let mut renewals = node.open("/etcdserverpb.Lease/LeaseKeepAlive").await;
    renewals.send(&LeaseKeepAliveRequest { id: 7 });
    assert_eq!(renewals.next::<LeaseKeepAliveResponse>().await.unwrap().ttl, 600);
    let status = node.status(StatusRequest {}).await.unwrap();
    assert_eq!(status.errors, [format!("memberID:{} alarm:CORRUPT ", node.member.id())]);

    disarm(&node, AlarmType::Corrupt).await;
    let all_keys = DeleteRangeRequest { key: zero(), range_end: zero(), prev_kv: false };
    assert_eq!(node.delete(all_keys).await.unwrap().deleted, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_defragmentation_is_given_up_before_it_fills_the_disk() {
    let disk = Arc::new(TestDisk::default());
    let node = Node::on_disk(disk.clone()).await;
    for key in 0..20 {
        node.put(put(&key.to_string(), &"v".repeat(1 << 20))).await.unwrap();
    }
    // This also measures the disk, so that the writes above no longer count against the reserve.
    node.defragment(DefragmentRequest {}).await.unwrap();
    disk.is_tight.store(true, Ordering::Relaxed);
    let (_, text) = refusal(node.defragment(DefragmentRequest {}).await);
    assert!(text.ends_with("the disk has no room for a copy of the db file"), "{text}");
    node.put(put("0", "writes go on")).await.unwrap();
    assert_eq!(node.everything().await.len(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn tombstones_have_a_reserve_on_the_disk_or_their_delete_is_refused() {
    let disk = Arc::new(TestDisk::default());
    let node = Node::on_disk(disk.clone()).await;
    node.grant(grant(7, 600)).await.unwrap();
    for key in 0..20 {
        node.put(leased(&format!("{key}{}", "k".repeat(1 << 20)), 7)).await.unwrap();
    }
    // This leaves no free pages for the tombstones, and no writes that count against the reserve.
    node.defragment(DefragmentRequest {}).await.unwrap();
    disk.is_tight.store(true, Ordering::Relaxed);
    eventually("the alarm is raised", async || !raised(&node).await.is_empty()).await;
    disk.is_short.store(true, Ordering::Relaxed);
    // The copy does not fit, but the disk is measured afterwards.
    let (_, text) = refusal(node.defragment(DefragmentRequest {}).await);
    assert!(text.ends_with("the disk has no room for a copy of the db file"), "{text}");
    let all_keys = DeleteRangeRequest { key: zero(), range_end: zero(), prev_kv: false };
    let (_, text) = refusal(node.delete(all_keys).await);
    assert!(text.contains("needs 21 MiB of disk space"), "{text}");
    disk.is_short.store(false, Ordering::Relaxed);
    node.revoke(LeaseRevokeRequest { id: 7 }).await.unwrap();
    eventually("writes resume", async || {
        node.alarm(alarm(AlarmAction::Deactivate, node.member.id(), AlarmType::Nospace)).await.unwrap();
        node.put(put("a", "1")).await.is_ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_metrics_show_a_filling_disk_before_writes_are_refused() {
    let disk = Arc::new(TestDisk::default());
    let node = Node::on_disk(disk.clone()).await;
    let shows = async |pressure: f64, free: u64| {
        let metric = |name| node.metric(&format!("forebay_server_disk_{name}"));
        eventually("the metrics", async || (metric("pressure"), metric("free_bytes")) == (pressure, free as f64)).await;
    };
    disk.is_tight.store(true, Ordering::Relaxed);
    shows(1.0, 74 << 20).await;
    node.put(put("a", "1")).await.unwrap();
    disk.is_short.store(true, Ordering::Relaxed);
    shows(2.0, 1 << 20).await;
    eventually("the alarm is counted", async || node.metric("forebay_server_alarms") == 1.0).await;
    disk.is_tight.store(false, Ordering::Relaxed);
    disk.is_short.store(false, Ordering::Relaxed);
    shows(0.0, 1 << 40).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nearly_full_disk_raises_the_alarm_and_space_can_still_be_freed() {
    let disk = Arc::new(TestDisk::default());
    let node = Node::on_disk(disk.clone()).await;
    let revision = node.put(put("a", "1")).await.unwrap().header.unwrap().revision;
    disk.is_short.store(true, Ordering::Relaxed);
    eventually("the alarm is raised, though nobody writes", async || {
        raised(&node).await == [(node.member.id(), AlarmType::Nospace)]
    })
    .await;
    assert_eq!(refusal(node.put(put("b", "2")).await), error(Error::NoSpace));
    node.range(get("a")).await.unwrap();
    node.delete(delete("a")).await.unwrap();
    node.compact(compaction(revision)).await.unwrap();
    node.defragment(DefragmentRequest {}).await.unwrap();
    // The alarm is raised again if it is cleared while space is still short.
    disarm(&node, AlarmType::Nospace).await;
    eventually("the alarm is raised again", async || !raised(&node).await.is_empty()).await;

    disk.is_short.store(false, Ordering::Relaxed);
    node.defragment(DefragmentRequest {}).await.unwrap();
    disarm(&node, AlarmType::Nospace).await;
    node.put(put("b", "2")).await.expect("writes resume at once");
}

#[tokio::test(flavor = "multi_thread")]
async fn values_that_ignore_value_stores_again_count_against_the_disk() {
    let disk = Arc::new(TestDisk::default());
    let node = Node::on_disk(disk.clone()).await;
    for key in 0..20 {
        node.put(put(&key.to_string(), &"v".repeat(1 << 20))).await.unwrap();
    }
    node.defragment(DefragmentRequest {}).await.unwrap();
    disk.is_tight.store(true, Ordering::Relaxed);
    eventually("the disk is measured", async || node.metric("forebay_server_disk_pressure") == 1.0).await;
    let again = |key: u32| PutRequest { ignore_value: true, ..put(&key.to_string(), "") };
    node.put(again(0)).await.unwrap();
    let of_all = all((0..20).map(|key| op(Op::RequestPut(again(key)))).collect());
    assert_eq!(refusal(node.txn(nested(2, of_all)).await), error(Error::NoSpace));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_does_not_fit_on_the_disk_is_saved_later() {
    let (disk, dir) = (Arc::new(TestDisk::default()), Arc::new(new_dir()));
    let node = Node::try_on_disk(dir, disk.clone(), |config| config.snapshot_count = 20).await.unwrap();
    let has_snapshot = || {
        let mut files = node.path().join("member/snap").read_dir().unwrap();
        files.any(|file| file.unwrap().path().extension().is_some_and(|extension| extension == "snap"))
    };
    disk.is_full.store(true, Ordering::Relaxed);
    for n in 0..100 {
        node.put(put("a", &n.to_string())).await.unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    assert!(!has_snapshot());
    disk.is_full.store(false, Ordering::Relaxed);
    eventually("the snapshot is saved", async || has_snapshot()).await;
}
