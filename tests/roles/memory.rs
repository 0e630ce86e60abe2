//! Tests that a gateway returns memory to the system.

use std::time::{Duration, Instant};

use forebay_loadtest::client::Target;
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

/// Writes keys, deletes those that begin with `a`, and waits until half of the memory is returned.
async fn check_deletion(value_bytes: usize, key: fn(usize) -> String) {
    let dir = tempfile::tempdir().unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &["--unsafe-no-fsync"]);
    let gateway = Role::start_plain(dir.path(), "gateway", &[format!("--endpoints=127.0.0.1:{}", member.port)]);
    let wait_for = async |is_reached: &dyn Fn(usize) -> bool| {
        let began = Instant::now();
        while !is_reached(gateway.resident()) {
            assert!(began.elapsed() < Duration::from_secs(90), "{} bytes\n{}", gateway.resident(), gateway.log_text());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let empty = gateway.resident();
    let target = Target::at(([127, 0, 0, 1], member.port).into());
    let mut kv = KvClient::new(target.connect(1).await.unwrap().remove(0));
    let put = |key: String| PutRequest { key: key.into(), value: vec![1; value_bytes].into(), ..Default::default() };
    for numbers in (0..BYTES / value_bytes).collect::<Vec<_>>().chunks(10) {
        let op = |number: &usize| RequestOp { request: Some(Request::RequestPut(put(key(*number)))) };
        kv.txn(TxnRequest { success: numbers.iter().map(op).collect(), ..Default::default() }).await.unwrap();
    }
    wait_for(&|bytes| bytes > empty + BYTES * 9 / 10).await;

    kv.delete_range(DeleteRangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() }).await.unwrap();
    kv.put(put("b".into())).await.unwrap();
    let revision = kv.put(put("b".into())).await.unwrap().into_inner().header.unwrap().revision;
    kv.compact(CompactionRequest { revision, physical: false }).await.unwrap();
    wait_for(&|bytes| bytes < empty + BYTES / 2).await;
}
