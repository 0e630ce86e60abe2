//! Storage problems: a nearly full quota, uncompacted history, fragmentation, and members whose data differs.

use std::process::Command;

use anyhow::Context as _;
use forebay_conformance::{
    corruption,
    peers::{self, Release},
    session,
    target::{Target, TargetKind, require},
};
use forebay_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashRequest, PutRequest, StatusRequest, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use tonic::transport::Channel;

use super::{WAIT_MAX, endpoints, examine};
use crate::harness::tests;

tests! {
    Light diverged_members_are_reported;
    OwnCore low_space_is_reported_before_it_runs_out;
    OwnCore a_fragmented_file_is_reported_unless_it_shrinks_by_itself;
    OwnCore a_history_that_nobody_compacts_is_found;
}

const KINDS: [TargetKind; 2] = [TargetKind::Etcd(Release::V3_7), TargetKind::Server];

async fn put(kv: &mut KvClient<Channel>, number: u32, bytes: usize) -> i64 {
    let put = PutRequest { key: format!("k{number}").into(), value: vec![b'x'; bytes].into(), ..Default::default() };
    kv.put(put).await.unwrap().into_inner().header.unwrap().revision
}

async fn diverged_members_are_reported() -> anyhow::Result<()> {
    require(&KINDS)?;
    for kind in KINDS {
        let (cluster, _) = corruption::cluster_with_alarm(kind, false).await.context(kind)?;
        let ill = examine(&[&endpoints(&cluster)]).unwrap();
        ill.expect("space", "FAIL", "CORRUPT").unwrap();
        assert_eq!(ill.status, 2);
    }
    Ok(())
}

async fn low_space_is_reported_before_it_runs_out() -> anyhow::Result<()> {
    require(&KINDS)?;
    for kind in KINDS {
        let target = Target::start(kind, &["--quota-backend-bytes", "8000000"]).await.unwrap();
        let endpoint = format!("--endpoints={}", target.client);
        let channel = session::connect(&target).await.unwrap();
        let (mut kv, mut maintenance) = (KvClient::new(channel.clone()), MaintenanceClient::new(channel));
        examine(&[&endpoint]).unwrap().expect("space", "PASS", "7.6MiB").unwrap();
        for number in 0.. {
            // A put can grow the file by four values. That must be too little to skip from below 80 % to 90 %.
            put(&mut kv, number, 100_000).await;
            // The reported size grows only after a backend commit, which a hash waits for.
            maintenance.hash(HashRequest {}).await?;
            let examined = examine(&[&endpoint]).unwrap();
            if examined.expect("space", "PASS", "").is_err() {
                examined.expect("space", "WARN", "(8").unwrap();
                break;
            }
        }
    }
    Ok(())
}

async fn a_fragmented_file_is_reported_unless_it_shrinks_by_itself() -> anyhow::Result<()> {
    require(&KINDS)?;
    for kind in KINDS {
        let target = Target::start(kind, &[]).await.unwrap();
        let endpoint = format!("--endpoints={}", target.client);
        let channel = session::connect(&target).await.unwrap();
        let mut kv = KvClient::new(channel.clone());
        for number in 0..110 {
            put(&mut kv, number, 1_000_000).await;
        }
        let all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let revision = kv.delete_range(all).await.unwrap().into_inner().header.unwrap().revision;
        kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
        let began = std::time::Instant::now();
        loop {
            let examined = examine(&[&endpoint]).unwrap();
            let found = match kind {
                TargetKind::Etcd(_) => examined.expect("space", "WARN", "in use"),
                _ => match MaintenanceClient::new(channel.clone()).status(StatusRequest {}).await.unwrap().into_inner()
                {
                    status if status.db_size < 50 << 20 => examined.expect("space", "PASS", "in use"),
                    status => Err(anyhow::anyhow!("{} bytes are not given back", status.db_size)),
                },
            };
            match found {
                Ok(()) => break,
                other => assert!(began.elapsed() < WAIT_MAX, "{kind}: {other:?}"),
            }
        }
    }
    Ok(())
}

async fn a_history_that_nobody_compacts_is_found() -> anyhow::Result<()> {
    require(&KINDS)?;
    let etcd = Target::start(KINDS[0], &[]).await.unwrap();
    examine(&[&format!("--endpoints={}", etcd.client)]).unwrap().expect("data", "PASS", "no compaction yet").unwrap();
    let target = Target::start(TargetKind::Server, &[]).await.unwrap();
    let endpoint = format!("--endpoints={}", target.client);
    examine(&[&endpoint]).unwrap().expect("data", "PASS", "no compaction yet").unwrap();
    let put = Command::new(peers::forebay().unwrap())
        .args(["bench", "put", &endpoint, "--total=26000", "--closed-loop", "--clients=300", "--quiet"])
        .args(["--key-space-size=100", "--val-size=8"])
        .output()
        .unwrap();
    assert!(put.status.success(), "{put:?}");
    examine(&[&endpoint]).unwrap().expect("data", "WARN", "not being compacted").unwrap();
    let mut kv = KvClient::new(session::connect(&target).await.unwrap());
    kv.compact(CompactionRequest { revision: 25_000, physical: true }).await.unwrap();
    examine(&[&endpoint]).unwrap().expect("data", "PASS", "since the last compaction").unwrap();
    Ok(())
}
