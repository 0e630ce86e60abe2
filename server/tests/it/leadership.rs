//! Changes of the leader: transfers on request or before it goes, and the writes of that moment.

use std::{cell::Cell, time::Duration};

use forebay_proto::{Error, etcdserverpb::*};

use crate::{
    cluster::{Cluster, port},
    quotas::objects,
    support::{Node, error, get, grant, metadata, put, refusal},
};

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_transferred_to_the_requested_member() {
    let cluster = Cluster::start(3, |_| {}).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let to = |target_id| MoveLeaderRequest { target_id };
    let moved: Result<MoveLeaderResponse, _> =
        cluster.nodes[follower].call("/etcdserverpb.Maintenance/MoveLeader", &to(1)).await;
    assert_eq!(refusal(moved), error(Error::NotLeader));
    let moved: Result<MoveLeaderResponse, _> =
        cluster.nodes[leader].call("/etcdserverpb.Maintenance/MoveLeader", &to(1)).await;
    assert_eq!(refusal(moved), error(Error::BadLeaderTransferee));
    let wish = to(cluster.nodes[follower].member.id());
    let _: MoveLeaderResponse =
        cluster.nodes[leader].call("/etcdserverpb.Maintenance/MoveLeader", &wish).await.unwrap();
    assert_eq!(cluster.leader().await, follower);
}

/// Writes at these members until `change` ends, and returns the number of writes. All must succeed.
async fn write_during(nodes: impl Iterator<Item = &Node>, change: impl Future<Output = ()>) -> i64 {
    let (is_changing, written) = (Cell::new(true), Cell::new(0));
    let write = async |node: &Node, key: &str| {
        while is_changing.get() {
            node.put(put(key, "v")).await.unwrap();
            written.set(written.get() + 1);
        }
    };
    // Writes under a quota take another way to the leader.
    let writers = nodes.flat_map(|node| ["a", "b", "c", "/q/a", "/q/b"].map(|key| write(node, key)));
    let changing = async {
        change.await;
        is_changing.set(false);
    };
    tokio::join!(futures::future::join_all(writers), changing);
    written.get()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_fails_or_is_repeated_while_leadership_is_transferred() {
    let cluster = Cluster::start(3, |_| {}).await;
    cluster.nodes[0].member.store_quotas("p", &objects(100)).await.unwrap();
    let before = cluster.agree().await;
    let moves = async {
        for _ in 0..6 {
            let leader = cluster.leader().await;
            let to = MoveLeaderRequest { target_id: cluster.nodes[(leader + 1) % 3].member.id() };
            let moved = cluster.nodes[leader].call("/etcdserverpb.Maintenance/MoveLeader", &to).await;
            let _: MoveLeaderResponse = moved.unwrap();
        }
    };
    let written = write_during(cluster.nodes.iter(), moves).await;
    assert_eq!(cluster.agree().await, before + written);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_fails_or_is_repeated_while_the_leader_is_removed() {
    for removes_itself in [true, false] {
        let mut cluster = Cluster::start(3, |_| {}).await;
        cluster.nodes[0].member.store_quotas("p", &objects(100)).await.unwrap();
        let before = cluster.agree().await;
        let leader = cluster.nodes.remove(cluster.leader().await);
        let removal = async {
            let (by, id) = (if removes_itself { &leader } else { &cluster.nodes[0] }, leader.member.id());
            let removed: MemberRemoveResponse =
                by.call("/etcdserverpb.Cluster/MemberRemove", &MemberRemoveRequest { id }).await.unwrap();
            assert_eq!(removed.members.iter().map(|member| member.id == id).collect::<Vec<_>>(), [false; 2]);
            assert_eq!(leader.member.ended().await, forebay_server::MemberEnd::Removed);
        };
        let written = write_during(cluster.nodes.iter(), removal).await;
        assert_eq!(cluster.agree().await, before + written);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_served_between_the_update_of_a_leaders_url_and_its_restart() {
    let cluster = Cluster::start(3, |_| {}).await;
    let (leader, unserved) = (cluster.leader().await, port());
    let lease = cluster.nodes[leader].grant(grant(0, 100)).await.unwrap().id;
    let update = MemberUpdateRequest { id: cluster.nodes[leader].member.id(), peer_ur_ls: vec![unserved.url.clone()] };
    let _: MemberUpdateResponse =
        cluster.nodes[leader].call("/etcdserverpb.Cluster/MemberUpdate", &update).await.unwrap();
    cluster.agree().await;
    for node in &cluster.nodes {
        let ask = LeaseTimeToLiveRequest { id: lease, keys: false };
        let found: LeaseTimeToLiveResponse = node.call("/etcdserverpb.Lease/LeaseTimeToLive", &ask).await.unwrap();
        assert_eq!(found.granted_ttl, 100);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_stops_hands_over_to_a_follower_that_can_take_over() {
    let (mut cluster, disks) = Cluster::simulated(5, |_| {}).await;
    let leader = cluster.leader().await;
    cluster.agree().await;
    // These two have the whole log, but fail when they stand for election.
    for broken in [1, 2] {
        disks[(leader + broken) % 5].fail_at("/member/wal", 0, std::io::ErrorKind::Other);
    }
    cluster.nodes.rotate_left(leader);
    cluster.nodes[0].member.stop().await;
    // The successor may know that it leads before the other follower does.
    let leads = async |node: &Node| node.status(StatusRequest {}).await.unwrap().leader == node.member.id();
    assert!(leads(&cluster.nodes[3]).await || leads(&cluster.nodes[4]).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_begins_only_when_its_target_has_caught_up() {
    let (cluster, disks) = Cluster::simulated(3, |config| config.unsafe_no_fsync = false).await;
    let leader = cluster.leader().await;
    let target = (leader + 1) % 3;
    cluster.agree().await;
    // The target is behind for longer than raft waits for a transfer.
    disks[target].slow_down(Duration::from_secs(2));
    cluster.nodes[leader].put(put("a", "v")).await.unwrap();
    let to = MoveLeaderRequest { target_id: cluster.nodes[target].member.id() };
    let moved = cluster.nodes[leader].call::<MoveLeaderResponse>("/etcdserverpb.Maintenance/MoveLeader", &to);
    let recovery = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        disks[target].slow_down(Duration::ZERO);
    };
    tokio::join!(tokio::time::timeout(Duration::from_secs(20), moved), recovery).0.unwrap().unwrap();
    assert_eq!(cluster.leader().await, target);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_that_waits_for_its_target_ends_with_the_leadership() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    let leader = cluster.leader().await;
    cluster.nodes.rotate_left(leader);
    let [stopped, successor] = [2, 1].map(|index| cluster.nodes[index].member.id());
    cluster.nodes[2].member.stop().await;
    cluster.nodes[0].put(put("a", "v")).await.unwrap();
    let move_to = async |target_id| {
        let to = MoveLeaderRequest { target_id };
        cluster.nodes[0].call::<MoveLeaderResponse>("/etcdserverpb.Maintenance/MoveLeader", &to).await
    };
    let later = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        move_to(successor).await.unwrap();
    };
    let (waiting, ()) = tokio::join!(tokio::time::timeout(Duration::from_secs(20), move_to(stopped)), later);
    assert_eq!(refusal(waiting.unwrap()), error(Error::NotLeader));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_is_updated_within_a_short_deadline_although_two_followers_hang() {
    let (mut cluster, disks) = Cluster::simulated(5, |config| {
        (config.unsafe_no_fsync, config.election_timeout) = (false, Duration::from_secs(8));
    })
    .await;
    let (leader, unserved) = (cluster.leader().await, port());
    cluster.agree().await;
    // These two have the whole log, but hang when they stand for election.
    for hanging in [1, 2] {
        disks[(leader + hanging) % 5].slow_down(Duration::from_secs(6));
    }
    cluster.nodes.rotate_left(leader);
    let update = MemberUpdateRequest { id: cluster.nodes[0].member.id(), peer_ur_ls: vec![unserved.url.clone()] };
    let updated =
        cluster.nodes[0].call_with("/etcdserverpb.Cluster/MemberUpdate", metadata("grpc-timeout", b"6S"), &update);
    let updated: Result<MemberUpdateResponse, _> = updated.await;
    disks.iter().for_each(|disk| disk.slow_down(Duration::ZERO));
    updated.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_update_of_the_leader_does_not_replace_it() {
    let cluster = Cluster::start(3, |_| {}).await;
    let leader = cluster.leader().await;
    let taken = cluster.urls[(leader + 1) % 3].clone();
    let update = MemberUpdateRequest { id: cluster.nodes[leader].member.id(), peer_ur_ls: vec![taken] };
    let updated = cluster.nodes[leader].call::<MemberUpdateResponse>("/etcdserverpb.Cluster/MemberUpdate", &update);
    assert_eq!(refusal(updated.await), error(Error::PeerUrlExist));
    assert_eq!(cluster.leader().await, leader);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_is_lost_with_the_leader_fails_before_its_timeout() {
    let (cluster, disks) = Cluster::simulated(3, |_| {}).await;
    let leader = cluster.leader().await;
    cluster.agree().await;
    disks[leader].fail_at("/member/wal", 0, std::io::ErrorKind::Other);
    cluster.nodes[leader].put(put("fatal", "v")).await.unwrap_err();
    let follower = &cluster.nodes[(leader + 1) % 3];
    // The write succeeds only if this test was paused until the election.
    if let lost @ Err(_) = follower.put(put("lost", "v")).await {
        assert_eq!(refusal(lost), error(Error::TimeoutDueToLeaderFail));
        assert_eq!(follower.range(get("lost")).await.unwrap().count, 0);
    }
}
