//! Tests that a gateway returns memory to the system.

use std::time::{Duration, Instant};

use forebay_loadtest::client::Target;
use forebay_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, kv_client::KvClient};

use crate::role::Role;

const KEYS: usize = 1000;
const VALUE_BYTES: usize = 100_000;

#[tokio::test]
async fn a_quiet_gateway_returns_the_memory_of_deleted_and_compacted_keys() {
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
    let put = |key: String| PutRequest { key: key.into(), value: vec![1; VALUE_BYTES].into(), ..Default::default() };
    for number in 0..KEYS {
        kv.put(put(format!("a{number}"))).await.unwrap();
    }
    wait_for(&|bytes| bytes > empty + KEYS * VALUE_BYTES * 9 / 10).await;

    kv.delete_range(DeleteRangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() }).await.unwrap();
    kv.put(put("b".into())).await.unwrap();
    let revision = kv.put(put("b".into())).await.unwrap().into_inner().header.unwrap().revision;
    kv.compact(CompactionRequest { revision, physical: false }).await.unwrap();
    wait_for(&|bytes| bytes < empty + KEYS * VALUE_BYTES / 2).await;
}
