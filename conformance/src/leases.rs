//! Checks that leases survive changes of the leader.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::ensure;
use forebay_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseTimeToLiveRequest,
    PutRequest, lease_client::LeaseClient,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rustix::process::Signal;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::{Status, transport::Channel};

use crate::{
    cluster::{Cluster, LIMIT},
    faults::{RECOVERY_TIME, start_cluster},
    target::TargetKind,
};

/// L4: the leader of a cluster with `count` leases is killed. The new leader must know all leases, and must not expire
/// any of them early.
pub async fn take_over(count: i64) -> anyhow::Result<()> {
    const GRANTERS: i64 = 64;
    let mut cluster = Cluster::start(&[TargetKind::Server; 3], &[]).await?;
    let ttl = 600;
    let mut granters = JoinSet::new();
    for first in 1..=GRANTERS {
        let mut leases = LeaseClient::new(cluster.members[first as usize % 3].channel.clone());
        granters.spawn(async move {
            for id in (first..=count).step_by(GRANTERS as usize) {
                leases.lease_grant(LeaseGrantRequest { id, ttl }).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(granted) = granters.join_next().await {
        granted??;
    }
    let leader = cluster.leader().await?;
    let other = (leader + 1) % 3;
    cluster.kill(leader);
    let began = Instant::now();
    let call_timeout = Duration::from_millis(200);
    while !matches!(timeout(call_timeout, cluster.members[other].put("a", "1")).await, Ok(Ok(_))) {
        ensure!(began.elapsed() < LIMIT, "nobody takes over");
    }
    let channel = cluster.members[other].channel.clone();
    while !matches!(timeout(call_timeout, renew(channel.clone(), count)).await, Ok(Ok(Some(answer))) if answer.ttl == ttl)
    {
        ensure!(began.elapsed() < LIMIT, "nobody renews a lease");
    }
    for node in cluster.running() {
        // After this write, the member has applied all earlier entries.
        node.put("a", "2").await?;
        let mut leases = LeaseClient::new(node.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut listed: Vec<i64> = leases
            .lease_leases(LeaseLeasesRequest {})
            .await?
            .into_inner()
            .leases
            .iter()
            .map(|lease| lease.id)
            .collect();
        listed.sort_unstable();
        ensure!(listed.iter().copied().eq(1..=count), "{} of {count} leases are left", listed.len());
    }
    let mut leases = LeaseClient::new(channel);
    for id in (1..=count).step_by(997) {
        let left = leases.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await?.into_inner().ttl;
        let least = ttl - began.elapsed().as_secs() as i64 - 1;
        ensure!(left >= least, "lease {id} has {left} s left and was promised {least}");
    }
    Ok(())
}

/// The TTL of the leases that are renewed.
const TTL: Duration = Duration::from_secs(10);

/// The result of [`renew_during_elections`].
#[derive(Debug)]
pub struct LeaseSurvival {
    /// Number of successful renewals of all leases.
    pub renewals: u64,
    /// Number of leases that could not be renewed within their TTL.
    pub lapsed: usize,
    /// The time from the last renewal until the last lease had expired.
    pub gone_after: Duration,
}

/// L1: leases are renewed through each member. They survive while leaders are killed and paused, and expire when the
/// renewals stop.
pub async fn renew_during_elections(cycles: usize, seed: u64) -> anyhow::Result<LeaseSurvival> {
    let mut cluster = start_cluster().await?;
    let mut rng = StdRng::seed_from_u64(seed);
    let should_stop = Arc::new(AtomicBool::new(false));
    let mut keepers = JoinSet::new();
    for (member, id) in (1..).enumerate().take(3) {
        let channel = cluster.members[member].channel.clone();
        let sent_at = Instant::now();
        let grant = LeaseGrantRequest { id, ttl: TTL.as_secs() as i64 };
        LeaseClient::new(channel.clone()).lease_grant(grant).await?;
        let (key, value) = (format!("kept/{id}").into(), "1".into());
        cluster.members[member].kv().put(PutRequest { key, value, lease: id, ..Default::default() }).await?;
        keepers.spawn(keep_alive(channel, id, sent_at, should_stop.clone()));
    }
    for cycle in 0..cycles {
        let leader = cluster.leader().await?;
        if cycle % 2 == 0 {
            cluster.kill(leader);
            sleep(RECOVERY_TIME).await;
            cluster.restart_as(leader, TargetKind::Server).await?;
        } else {
            cluster.signal(leader, Signal::STOP)?;
            sleep(Duration::from_millis(rng.random_range(500..4000))).await;
            cluster.signal(leader, Signal::CONT)?;
            sleep(RECOVERY_TIME).await;
        }
    }
    should_stop.store(true, Ordering::Relaxed);
    let (mut renewals, mut lapsed, mut last) = (0, 0, Instant::now());
    while let Some(kept) = keepers.join_next().await {
        let (count, renewed) = kept??;
        (renewals, last) = (renewals + count, last.max(renewed));
        lapsed += usize::from(renewed.elapsed() >= TTL);
    }
    let mut leases = LeaseClient::new(cluster.members[0].channel.clone());
    for id in 1..=3 {
        while leases.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await?.into_inner().ttl >= 0 {
            ensure!(last.elapsed() < TTL + LIMIT, "lease {id} outlives {:?}", last.elapsed());
            sleep(Duration::from_millis(50)).await;
        }
    }
    let gone_after = last.elapsed();
    for id in 1..=3 {
        let left = cluster.members[0].get(&format!("kept/{id}"), false).await?.count;
        ensure!(left == 0, "the key of lease {id} is still there");
    }
    Ok(LeaseSurvival { renewals, lapsed, gone_after })
}

/// Renews a lease until `should_stop` is set. Returns the number of successful renewals, and when the last one was
/// sent.
async fn keep_alive(
    channel: Channel,
    id: i64,
    mut renewed: Instant,
    should_stop: Arc<AtomicBool>,
) -> anyhow::Result<(u64, Instant)> {
    let mut renewals = 0;
    while !should_stop.load(Ordering::Relaxed) {
        let sent_at = Instant::now();
        // Renewals fail or time out while there is no leader.
        if let Ok(Ok(Some(answer))) = timeout(Duration::from_secs(1), renew(channel.clone(), id)).await {
            if answer.ttl > 0 {
                (renewals, renewed) = (renewals + 1, sent_at);
            } else {
                let lived = renewed.elapsed();
                ensure!(lived >= TTL, "lease {id} was gone {lived:?} after it had been renewed");
            }
        }
        sleep(Duration::from_millis(300)).await;
    }
    Ok((renewals, renewed))
}

async fn renew(channel: Channel, id: i64) -> Result<Option<LeaseKeepAliveResponse>, Status> {
    let once = futures::stream::iter([LeaseKeepAliveRequest { id }]);
    LeaseClient::new(channel).lease_keep_alive(once).await?.into_inner().message().await
}
