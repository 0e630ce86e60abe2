//! The Lock and Election services: order of waiters, notifications and clean-up. `conformance` compares the responses
//! with etcd's.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_proto::{
    etcdserverpb::{
        AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGrantRoleResponse, AuthUserRevokeRoleRequest,
        AuthUserRevokeRoleResponse, DeleteRangeResponse, LeaseRevokeRequest, PutRequest, RangeResponse, StatusRequest,
    },
    v3electionpb::*,
    v3lockpb::*,
};
use forebay_storage::disk::sim::SimDisk;
use prost::Message;
use tonic::{Code, Status};

use crate::auth::{self, log_in, set_up_auth};
use crate::support::{
    Call, Node, bytes, compaction, delete, eventually, get, grant, metadata, new_dir_on, put, refusal,
};

const LOCK: &str = "/v3lockpb.Lock/Lock";
const CAMPAIGN: &str = "/v3electionpb.Election/Campaign";
const PROCLAIM: &str = "/v3electionpb.Election/Proclaim";

/// A node with leases 1 to `count`.
async fn with_leases(count: i64) -> Node {
    let node = Node::start().await;
    for id in 1..=count {
        node.grant(grant(id, 1000)).await.unwrap();
    }
    node
}

async fn begin(node: &Node, path: &str, request: &impl Message) -> Call {
    let mut call = node.open(path).await;
    call.send(request);
    call.half_close();
    call
}

fn lock(lease: i64) -> LockRequest {
    LockRequest { name: bytes("l"), lease }
}

fn campaign(lease: i64, value: &str) -> CampaignRequest {
    CampaignRequest { name: bytes("e"), lease, value: bytes(value) }
}

/// Starts a call that has to wait. Returns when its key exists.
async fn waiting(node: &Node, path: &str, request: &impl Message) -> Call {
    let before = node.everything().await.len();
    let call = begin(node, path, request).await;
    eventually("one more waits", async || node.everything().await.len() == before + 1).await;
    call
}

async fn keys(node: &Node) -> Vec<Bytes> {
    node.everything().await.into_iter().map(|kv| kv.key).collect()
}

#[tokio::test]
async fn a_lock_is_granted_in_the_order_of_arrival() {
    let node = with_leases(3).await;
    let first: LockResponse = node.call(LOCK, &lock(3)).await.unwrap();
    assert_eq!((&first.key[..], first.header.unwrap().revision), (&b"l/3"[..], 2));
    let mut second = waiting(&node, LOCK, &lock(1)).await;
    let mut third = waiting(&node, LOCK, &lock(2)).await;
    node.delete(delete("l/3")).await.unwrap();
    let got: LockResponse = second.next().await.unwrap();
    assert_eq!((&got.key[..], got.header.unwrap().revision), (&b"l/1"[..], 5));
    node.revoke(LeaseRevokeRequest { id: 1 }).await.unwrap();
    assert_eq!(third.next::<LockResponse>().await.unwrap().key, "l/2");
}

#[tokio::test]
async fn a_waiter_whose_token_is_no_longer_valid_leaves_no_key() {
    let node = with_leases(2).await;
    set_up_auth(&node).await;
    let (root, alice) = (log_in(&node, "root").await, log_in(&node, "alice").await);
    let lock = |lease| LockRequest { name: bytes("a"), lease };
    let is_waiting = async || {
        node.call_with::<RangeResponse>("/etcdserverpb.KV/Range", root.clone(), &get("a/2")).await.unwrap().count == 1
    };
    node.call_with::<LockResponse>(LOCK, root.clone(), &lock(1)).await.unwrap();
    let unlock = async {
        eventually("alice waits", is_waiting).await;
        let alice = AuthUserDeleteRequest { name: "alice".to_owned() };
        node.call_with::<AuthUserDeleteResponse>("/etcdserverpb.Auth/UserDelete", root.clone(), &alice).await.unwrap();
        node.call_with::<DeleteRangeResponse>("/etcdserverpb.KV/DeleteRange", root.clone(), &delete("a/1"))
            .await
            .unwrap();
    };
    let second = lock(2);
    let (locked, ()) = tokio::join!(node.call_with::<LockResponse>(LOCK, alice, &second), unlock);
    assert!(locked.is_err());
    assert!(!is_waiting().await);
}

#[tokio::test]
async fn waiters_keep_their_places_while_a_role_is_replaced_and_an_observer_is_told() {
    let node = with_leases(2).await;
    let lock = |lease| LockRequest { name: bytes("a"), lease };
    let campaign = |lease| CampaignRequest { name: bytes("b"), lease, value: bytes("v") };
    node.call::<LockResponse>(LOCK, &lock(1)).await.unwrap();
    node.call::<CampaignResponse>(CAMPAIGN, &campaign(1)).await.unwrap();
    set_up_auth(&node).await;
    let (root, alice) = (log_in(&node, "root").await, log_in(&node, "alice").await);
    let mut observer = node.open_with("/v3electionpb.Election/Observe", alice.clone()).await;
    observer.send(&LeaderRequest { name: bytes("b") });
    observer.half_close();
    observer.next::<LeaderResponse>().await.unwrap();
    let (ended, has_ended) = tokio::sync::oneshot::channel();
    let observe = async {
        assert_eq!(refusal(observer.next::<LeaderResponse>().await).0, Code::Unavailable);
        ended.send(()).unwrap();
    };
    let replace_role = async {
        eventually("all three watch", async || node.metric("etcd_debugging_mvcc_watcher_total") == 3.0).await;
        let revoke = AuthUserRevokeRoleRequest { name: "alice".into(), role: "some".into() };
        let revoked =
            node.call_with::<AuthUserRevokeRoleResponse>("/etcdserverpb.Auth/UserRevokeRole", root.clone(), &revoke);
        revoked.await.unwrap();
        assert!(has_ended.await.is_ok());
        let grant = auth::grant("alice", "some");
        let granted =
            node.call_with::<AuthUserGrantRoleResponse>("/etcdserverpb.Auth/UserGrantRole", root.clone(), &grant);
        granted.await.unwrap();
        for key in ["a/1", "b/1"] {
            let deleted = delete(key);
            node.call_with::<DeleteRangeResponse>("/etcdserverpb.KV/DeleteRange", root.clone(), &deleted)
                .await
                .unwrap();
        }
    };
    let (lock, campaign) = (lock(2), campaign(2));
    let (locked, elected, (), ()) = tokio::join!(
        node.call_with::<LockResponse>(LOCK, alice.clone(), &lock),
        node.call_with::<CampaignResponse>(CAMPAIGN, alice.clone(), &campaign),
        observe,
        replace_role
    );
    assert_eq!((locked.unwrap().key, elected.unwrap().leader.unwrap().key), (bytes("a/2"), bytes("b/2")));
}

#[tokio::test]
async fn the_holder_of_a_lock_gets_it_again_at_once() {
    let node = with_leases(1).await;
    let first: LockResponse = node.call(LOCK, &lock(1)).await.unwrap();
    let again: LockResponse = node.call(LOCK, &lock(1)).await.unwrap();
    assert_eq!((again.key, again.header), (first.key, first.header));
}

/// Waits until the key of lease 2 under the prefix `name` has this version.
async fn has_version(node: &Node, name: &str, version: i64) {
    let has_it = async || node.range(get(&format!("{name}/2"))).await.unwrap().kvs[0].version == version;
    eventually("the key is put again", has_it).await;
}

/// Lease 2 calls twice, and one call ends while the other waits.
async fn one_of_two_calls_ends<R: Message>(path: &str, name: &str, request: impl Fn(i64) -> R) {
    let node = with_leases(3).await;
    begin(&node, path, &request(1)).await.next_bytes().await.unwrap();
    let gone = waiting(&node, path, &request(2)).await;
    let _behind = waiting(&node, path, &request(3)).await;
    let mut retry = begin(&node, path, &request(2)).await;
    has_version(&node, name, 2).await;
    let applied = async || node.status(StatusRequest {}).await.unwrap().raft_applied_index;
    let before = applied().await;
    gone.abandon();
    eventually("the first call has tried to delete the key", async || applied().await > before).await;
    assert_eq!(keys(&node).await.len(), 3, "{path}");
    node.delete(delete(&format!("{name}/1"))).await.unwrap();
    retry.next_bytes().await.unwrap();
}

#[tokio::test]
async fn the_end_of_an_earlier_call_does_not_delete_the_key_of_its_retry() {
    one_of_two_calls_ends(LOCK, "l", lock).await;
    one_of_two_calls_ends(CAMPAIGN, "e", |lease| campaign(lease, "v")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_end_before_their_first_commit_leave_only_the_key_of_a_retry() {
    let disk = SimDisk::new();
    let syncs = |config: &mut forebay_server::Config| config.unsafe_no_fsync = false;
    let node = Node::try_on_disk(new_dir_on(&disk), Arc::new(disk.clone()), syncs).await.unwrap();
    for id in 1..=3 {
        node.grant(grant(id, 1000)).await.unwrap();
    }
    node.call::<LockResponse>(LOCK, &lock(1)).await.unwrap();
    disk.slow_down(Duration::from_millis(200));
    for lease in [3, 2, 2, 2] {
        node.call_with::<LockResponse>(LOCK, metadata("grpc-timeout", b"20m"), &lock(lease)).await.unwrap_err();
    }
    let mut retry = begin(&node, LOCK, &lock(2)).await;
    disk.slow_down(Duration::ZERO);
    eventually("only the retry waits", async || keys(&node).await == ["l/1", "l/2"]).await;
    node.delete(delete("l/1")).await.unwrap();
    retry.next::<LockResponse>().await.unwrap();
    node.put(put("later", "")).await.unwrap();
    assert_eq!(keys(&node).await, ["l/2", "later"]);
}

#[tokio::test]
async fn a_call_that_gets_the_lock_puts_the_key_if_another_call_could_still_delete_it() {
    let node = with_leases(2).await;
    node.call::<LockResponse>(LOCK, &lock(1)).await.unwrap();
    let mut second = waiting(&node, LOCK, &lock(2)).await;
    // This stands for the put of an earlier call that a slow member proposes late.
    node.put(PutRequest { lease: 2, ..put("l/2", "v") }).await.unwrap();
    node.delete(delete("l/1")).await.unwrap();
    second.next::<LockResponse>().await.unwrap();
    // A member cannot tell this call from the retry of one that has ended elsewhere.
    node.call::<LockResponse>(LOCK, &lock(2)).await.unwrap();
    let held = node.everything().await.remove(0);
    assert_eq!((held.version, held.value, held.lease), (4, bytes("v"), 2));
}

#[tokio::test]
async fn a_disconnected_caller_does_not_block_other_callers() {
    for path in [LOCK, CAMPAIGN] {
        let node = with_leases(3).await;
        let request = |lease| match path {
            LOCK => lock(lease).encode_to_vec(),
            _ => campaign(lease, "v").encode_to_vec(),
        };
        let open = async |lease| {
            let mut call = node.open(path).await;
            let message = request(lease);
            call.send_bytes([&forebay_edge::grpc::prefix(message.len())[..], &message].concat().into());
            call.half_close();
            call
        };
        open(1).await.next_bytes().await.unwrap();
        let gone = open(2).await;
        eventually("the second waits", async || keys(&node).await.len() == 2).await;
        let mut third = open(3).await;
        eventually("the third waits", async || keys(&node).await.len() == 3).await;
        gone.abandon();
        eventually("the second's key goes", async || keys(&node).await.len() == 2).await;
        let first = keys(&node).await.remove(0);
        node.delete(delete(std::str::from_utf8(&first).unwrap())).await.unwrap();
        third.next_bytes().await.unwrap();
    }
}

#[tokio::test]
async fn a_deadline_ends_the_wait_and_deletes_the_key() {
    let node = with_leases(2).await;
    node.call::<LockResponse>(LOCK, &lock(1)).await.unwrap();
    let waited = node.call_with::<LockResponse>(LOCK, metadata("grpc-timeout", b"2S"), &lock(2)).await;
    assert_eq!(refusal(waited), (Code::DeadlineExceeded, "context deadline exceeded".to_owned()));
    eventually("the key goes", async || keys(&node).await == ["l/1"]).await;
}

#[tokio::test]
async fn a_lock_whose_lease_ends_while_it_waits_is_not_taken() {
    let node = with_leases(2).await;
    node.call::<LockResponse>(LOCK, &lock(1)).await.unwrap();
    let mut second = waiting(&node, LOCK, &lock(2)).await;
    node.revoke(LeaseRevokeRequest { id: 2 }).await.unwrap();
    node.revoke(LeaseRevokeRequest { id: 1 }).await.unwrap();
    let answer = second.next::<LockResponse>().await;
    assert_eq!(refusal(answer), (Code::Unknown, "mutex: session is expired".to_owned()));
}

#[tokio::test]
async fn a_waiter_whose_key_was_deleted_does_not_win_beside_the_next_one() {
    let node = with_leases(3).await;
    node.call::<CampaignResponse>(CAMPAIGN, &campaign(1, "v")).await.unwrap();
    let mut second = waiting(&node, CAMPAIGN, &campaign(2, "v")).await;
    let mut third = waiting(&node, CAMPAIGN, &campaign(3, "v")).await;
    node.delete(delete("e/2")).await.unwrap();
    node.delete(delete("e/1")).await.unwrap();
    assert_eq!(third.next::<CampaignResponse>().await.unwrap().leader.unwrap().key, "e/3");
    assert_eq!(refusal(second.next::<CampaignResponse>().await), (Code::Unknown, "election: not leader".to_owned()));

    // A key that a retry has created again stands behind the others.
    node.call::<LockResponse>(LOCK, &lock(1)).await.unwrap();
    let mut second = waiting(&node, LOCK, &lock(2)).await;
    let mut third = waiting(&node, LOCK, &lock(3)).await;
    node.delete(delete("l/2")).await.unwrap();
    let _retry = waiting(&node, LOCK, &lock(2)).await;
    node.delete(delete("l/1")).await.unwrap();
    assert_eq!(third.next::<LockResponse>().await.unwrap().key, "l/3");
    assert_eq!(refusal(second.next::<LockResponse>().await), (Code::Unknown, "mutex: session is expired".to_owned()));
}

#[tokio::test]
async fn errors_of_internal_calls_keep_their_text_but_not_their_code() {
    let node = Node::start().await;
    let lost = (Code::Unknown, "etcdserver: requested lease not found".to_owned());
    assert_eq!(refusal(node.call::<LockResponse>(LOCK, &lock(404)).await), lost);
    assert_eq!(refusal(node.call::<CampaignResponse>(CAMPAIGN, &campaign(404, "v")).await), lost);
    let nameless: Result<UnlockResponse, Status> = node.call("/v3lockpb.Lock/Unlock", &UnlockRequest::default()).await;
    assert_eq!(refusal(nameless), (Code::Unknown, "etcdserver: key is not provided".to_owned()));
    assert_eq!(keys(&node).await, [""; 0]);
}

#[tokio::test]
async fn an_observer_receives_each_leader_and_each_value() {
    let node = with_leases(2).await;
    let mut observer = begin(&node, "/v3electionpb.Election/Observe", &LeaderRequest { name: bytes("e") }).await;
    let first: CampaignResponse = node.call(CAMPAIGN, &campaign(1, "one")).await.unwrap();
    let told: LeaderResponse = observer.next().await.unwrap();
    assert_eq!((told.header, told.kv.unwrap().value), (first.header, bytes("one")));
    // Observers are not notified of a waiting candidate.
    let mut second = waiting(&node, CAMPAIGN, &campaign(2, "two")).await;
    let proclaim = ProclaimRequest { leader: first.leader.clone(), value: bytes("uno") };
    let proclaimed: ProclaimResponse = node.call(PROCLAIM, &proclaim).await.unwrap();
    let told: LeaderResponse = observer.next().await.unwrap();
    assert_eq!((told.header, told.kv.unwrap().value), (proclaimed.header, bytes("uno")));
    let resign = ResignRequest { leader: first.leader };
    node.call::<ResignResponse>("/v3electionpb.Election/Resign", &resign).await.unwrap();
    let won: CampaignResponse = second.next().await.unwrap();
    let told: LeaderResponse = observer.next().await.unwrap();
    assert_eq!(
        (told.kv.as_ref().unwrap().create_revision, told.kv.unwrap().value),
        (won.leader.unwrap().rev, bytes("two"))
    );
    assert_eq!(refusal(node.call::<ProclaimResponse>(PROCLAIM, &proclaim).await).1, "election: not leader");
}

#[tokio::test]
async fn waiters_may_try_another_member_when_this_one_stops() {
    let node = with_leases(2).await;
    node.call::<LockResponse>(LOCK, &lock(1)).await.unwrap();
    node.call::<CampaignResponse>(CAMPAIGN, &campaign(1, "v")).await.unwrap();
    let waiters = [waiting(&node, LOCK, &lock(2)).await, waiting(&node, CAMPAIGN, &campaign(2, "v")).await];
    node.member.drain();
    for mut waiter in waiters {
        assert_eq!(refusal(waiter.next_bytes().await), (Code::Unavailable, "etcdserver: server stopped".to_owned()));
    }
    assert_eq!(keys(&node).await, ["e/1", "l/1"], "those who were refused do not become first later");
}

#[tokio::test]
async fn an_observer_hears_when_the_member_stops() {
    let node = with_leases(1).await;
    let mut observer = begin(&node, "/v3electionpb.Election/Observe", &LeaderRequest { name: bytes("e") }).await;
    node.call::<CampaignResponse>(CAMPAIGN, &campaign(1, "one")).await.unwrap();
    observer.next::<LeaderResponse>().await.unwrap();
    node.member.drain();
    assert_eq!(refusal(observer.next::<LeaderResponse>().await).0, Code::Unavailable);
}

#[tokio::test]
async fn a_waiting_call_survives_a_compaction() {
    let node = with_leases(2).await;
    node.call::<LockResponse>(LOCK, &lock(1)).await.unwrap();
    let mut second = waiting(&node, LOCK, &lock(2)).await;
    for value in ["1", "2", "3"] {
        node.put(put("other", value)).await.unwrap();
    }
    node.compact(compaction(5)).await.unwrap();
    tokio::time::sleep(Duration::from_millis(20)).await;
    node.delete(delete("l/1")).await.unwrap();
    assert_eq!(second.next::<LockResponse>().await.unwrap().key, "l/2");
}
