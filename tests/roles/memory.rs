//! Tests that a quiet process returns memory to the system.

use std::time::{Duration, Instant};

use forebay_loadtest::client::{Connection, Target};
use forebay_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, kv_client::KvClient, request_op::Request,
};

use crate::role::Role;

/// The size of all values.
const BYTES: usize = 100_000_000;

#[tokio::test]
async fn a_quiet_gateway_returns_the_memory_of_deleted_and_compacted_keys() {
    check_deletion(100_000, |number| format!("a{number}")).await;
}

#[tokio::test]
async fn a_gateway_returns_the_memory_of_keys_that_were_written_between_others() {
    check_deletion(4_000, |number| format!("{}{number}", if number % 10 == 0 { "c" } else { "a" })).await;
}

#[tokio::test]
async fn a_quiet_member_returns_the_memory_of_its_tree_after_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--unsafe-no-fsync", "--max-txn-ops=10000", "--compaction-batch-limit=100000"];
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &flags);
    let empty = member.resident();
    let mut kv = connect(&member).await;
    for first in (0..1_000_000).step_by(10_000) {
        let op = |number: u32| {
            let put = PutRequest { key: format!("a{number:07}").into(), ..Default::default() };
            RequestOp { request: Some(Request::RequestPut(put)) }
        };
        kv.txn(TxnRequest { success: (first..first + 10_000).map(op).collect(), ..Default::default() }).await.unwrap();
    }
    delete_and_compact(&mut kv, PutRequest { key: "b".into(), ..Default::default() }).await;
    wait_for_memory(&member, |bytes| bytes < empty + (25 << 20)).await;
}

async fn connect(member: &Role) -> KvClient<Connection> {
    KvClient::new(Target::at(([127, 0, 0, 1], member.port).into()).connect(1).await.unwrap().remove(0))
}

async fn wait_for_memory(role: &Role, is_reached: impl Fn(usize) -> bool) {
    let began = Instant::now();
    while !is_reached(role.resident()) {
        assert!(began.elapsed() < Duration::from_secs(90), "{} bytes\n{}", role.resident(), role.log_text());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Deletes the keys that begin with `a`, makes the put twice, and compacts.
async fn delete_and_compact(kv: &mut KvClient<Connection>, put: PutRequest) {
    kv.delete_range(DeleteRangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() }).await.unwrap();
    kv.put(put.clone()).await.unwrap();
    let revision = kv.put(put).await.unwrap().into_inner().header.unwrap().revision;
    kv.compact(CompactionRequest { revision, physical: false }).await.unwrap();
}

/// Writes keys, deletes those that begin with `a`, and waits until half of the memory is returned.
async fn check_deletion(value_bytes: usize, key: fn(usize) -> String) {
    let dir = tempfile::tempdir().unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &["--unsafe-no-fsync"]);
    let gateway = Role::start_plain(dir.path(), "gateway", &[format!("--endpoints=127.0.0.1:{}", member.port)]);
    let empty = gateway.resident();
    let mut kv = connect(&member).await;
    let put = |key: String| PutRequest { key: key.into(), value: vec![1; value_bytes].into(), ..Default::default() };
    for numbers in (0..BYTES / value_bytes).collect::<Vec<_>>().chunks(10) {
        let op = |number: &usize| RequestOp { request: Some(Request::RequestPut(put(key(*number)))) };
        kv.txn(TxnRequest { success: numbers.iter().map(op).collect(), ..Default::default() }).await.unwrap();
    }
    wait_for_memory(&gateway, |bytes| bytes > empty + BYTES * 9 / 10).await;
    delete_and_compact(&mut kv, put("b".into())).await;
    wait_for_memory(&gateway, |bytes| bytes < empty + BYTES / 2).await;
}
