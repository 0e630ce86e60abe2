//! Bursts of large writes that arrive faster than the cluster commits them.

use forebay_conformance::cluster::SLOW_ELECTIONS;
use futures::future::join_all;
use tonic::transport::Endpoint;

use super::*;

tests! {
    OwnCore a_leader_keeps_its_limit_in_a_burst_of_its_own_clients = within(check_burst_at(LEADER));
    OwnCore a_leader_keeps_its_limit_in_a_burst_at_a_follower = within(check_burst_at(FOLLOWER));
}

const LEADER: usize = 0;
const FOLLOWER: usize = 1;
const LIMIT_MIB: u64 = 256;
/// All puts together have twice the size of the limit.
const CONNECTIONS: usize = 16;
const PUTS_PER_CONNECTION: usize = 32;
const PUT_BYTES: usize = 1 << 20;

/// Only the leader has a small limit. Half of the members are down during the burst, so nothing is committed.
async fn check_burst_at(member: usize) -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut cluster = Cluster::start(&[TargetKind::Server; 4], SLOW_ELECTIONS).await?;
    cluster.stop(LEADER).await?;
    cluster.set_server_args(&[&format!("--memory-limit={LIMIT_MIB}MiB")]);
    cluster.restart_as(LEADER, TargetKind::Server).await?;
    cluster.move_leader(LEADER).await?;

    let endpoint = Endpoint::from_shared(cluster.members[member].url())?.timeout(Duration::from_secs(5));
    let request = PutRequest { key: "burst".into(), value: vec![7; PUT_BYTES].into(), ..Default::default() };
    let mut puts = Vec::new();
    for _ in 0..CONNECTIONS {
        let (kv, request) = (KvClient::new(endpoint.connect().await?), &request);
        puts.extend(vec![kv; PUTS_PER_CONNECTION].into_iter().map(async move |mut kv| kv.put(request.clone()).await));
    }
    cluster.kill(2);
    cluster.kill(3);
    assert!(join_all(puts).await.iter().all(Result::is_err), "a put was committed without a quorum");
    let peak_mib = cluster.members[LEADER].peak_anonymous_memory()? >> 20;
    // Some forwarded writes still pass, until the leader steps down. And a busy machine measures its memory late.
    assert!(peak_mib <= LIMIT_MIB * 115 / 100, "the leader has used {peak_mib} MiB");
    Ok(())
}
