//! What happens to other work while a member copies its db file.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use forebay_proto::etcdserverpb::*;
use tokio::time;
use tonic::Code;

use crate::{
    disk::TestDisk,
    support::{Node, compaction, eventually, get, put},
};

/// The time that a call gets to reach the place where it waits.
const ARRIVAL: Duration = Duration::from_millis(300);

/// Starts a member with 40 MB of keys, and 50 MB of history up to revision 60.
async fn fragmented_member() -> (Node, Arc<TestDisk>) {
    let disk = Arc::new(TestDisk::default());
    let node = Node::on_disk(disk.clone()).await;
    for n in 0..90 {
        node.put(put(&format!("k{}", n.max(50)), &"v".repeat(1_000_000))).await.unwrap();
    }
    node.hash(HashRequest {}).await.unwrap();
    (node, disk)
}

async fn a_minute_passes() {
    time::pause();
    time::advance(Duration::from_secs(60)).await;
    time::resume();
}

async fn copy_begins(node: &Node, disk: &TestDisk) {
    let is_waiting = async || node.metric("etcd_disk_defrag_inflight") > 0.0 && disk.is_blocked.load(Ordering::Relaxed);
    eventually("a copy begins", is_waiting).await;
}

#[tokio::test]
async fn the_wait_for_a_copy_does_not_count_against_the_client_of_a_snapshot() {
    let disk = Arc::new(TestDisk::default());
    let node = Node::on_disk(disk.clone()).await;
    let blocked = disk.creating.lock().await;
    let defragmenting = node.open("/etcdserverpb.Maintenance/Defragment").await;
    defragmenting.send(&DefragmentRequest {});
    copy_begins(&node, &disk).await;
    // The snapshot must include this, so it waits for the file.
    node.put(put("k", "v")).await.unwrap();
    let saving = node.open("/etcdserverpb.Maintenance/Snapshot").await;
    saving.send(&SnapshotRequest {});
    time::sleep(ARRIVAL).await;
    a_minute_passes().await;
    drop(blocked);
    let (_, status) = saving.rest::<SnapshotResponse>().await;
    assert_eq!(status.code(), Code::Ok, "{status:?}");
}

#[tokio::test]
async fn the_copy_after_a_compaction_gives_way_to_a_backup() {
    let (node, disk) = fragmented_member().await;
    let blocked = disk.creating.lock().await;
    node.compact(compaction(60)).await.unwrap();
    copy_begins(&node, &disk).await;
    node.put(put("k", "v")).await.unwrap();
    let mut saving = node.open("/etcdserverpb.Maintenance/Snapshot").await;
    saving.send(&SnapshotRequest {});
    time::sleep(4 * ARRIVAL).await;
    drop(blocked);
    let first: SnapshotResponse = saving.next().await.unwrap();
    assert!(first.remaining_bytes > 80 << 20, "it has waited for the copy");
}

#[tokio::test]
async fn an_alarm_that_a_copy_has_caused_ends_by_itself_and_others_stay() {
    let disk = Arc::new(TestDisk::default());
    let node = Node::on_disk(disk.clone()).await;
    let is_read_only = async || node.put(put("k", "v")).await.is_err();
    let blocked = disk.creating.lock().await;
    let fills_meanwhile = async {
        copy_begins(&node, &disk).await;
        disk.is_short.store(true, Ordering::Relaxed);
        eventually("the alarm is raised", is_read_only).await;
        drop(blocked);
    };
    let _ = tokio::join!(node.defragment(DefragmentRequest {}), fills_meanwhile);
    disk.is_short.store(false, Ordering::Relaxed);
    eventually("the alarm is cleared", async || !is_read_only().await).await;

    a_minute_passes().await;
    disk.is_short.store(true, Ordering::Relaxed);
    eventually("the alarm is raised again", is_read_only).await;
    disk.is_short.store(false, Ordering::Relaxed);
    time::sleep(4 * ARRIVAL).await;
    assert!(is_read_only().await);
}

#[tokio::test]
async fn defragmentations_share_a_running_copy_and_leave_room_for_a_hash() {
    let (node, disk) = fragmented_member().await;
    let blocked = disk.creating.lock().await;
    node.compact(compaction(60)).await.unwrap();
    copy_begins(&node, &disk).await;
    let meanwhile = async {
        time::sleep(ARRIVAL).await;
        node.hash_kv(HashKvRequest::default()).await.unwrap();
        drop(blocked);
    };
    let (first, second, ()) =
        tokio::join!(node.defragment(DefragmentRequest {}), node.defragment(DefragmentRequest {}), meanwhile);
    assert!(first.is_ok() && second.is_ok(), "{first:?}, {second:?}");
    assert_eq!(node.metric("etcd_disk_backend_defrag_duration_seconds"), 1.0);
    assert!(node.status(StatusRequest {}).await.unwrap().db_size < 55 << 20);
}

#[tokio::test]
async fn the_copy_after_a_compaction_gives_way_to_a_physical_one_and_is_repeated() {
    let (node, disk) = fragmented_member().await;
    let size = async || node.status(StatusRequest {}).await.unwrap().db_size;
    let blocked = disk.creating.lock().await;
    node.compact(compaction(60)).await.unwrap();
    copy_begins(&node, &disk).await;
    let only_the_first_copy_goes_on = async {
        let is_compacted = async || node.range(RangeRequest { revision: 60, ..get("k50") }).await.is_err();
        eventually("the second compaction is applied", is_compacted).await;
        drop(blocked);
        disk.creating.lock().await
    };
    let (compacted, blocked) = tokio::join!(node.compact(compaction(61)), only_the_first_copy_goes_on);
    assert!(compacted.is_ok() && size().await > 80 << 20, "{compacted:?}");
    drop(blocked);
    eventually("the file shrinks", async || size().await < 55 << 20).await;
}
