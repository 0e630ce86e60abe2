//! One of three members fails, so the cluster keeps its quorum.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forebay_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, WatchResponse, lease_client::LeaseClient};
use futures::{future::try_join_all, stream};
use tokio::time::{sleep, timeout};
use tonic::{Code, Streaming};

use super::{
    DETECTION_TIME, MIRRORS, NO_LEADER, Outage, SLACK, StreamingClient, begin_watch, fail, start_cluster,
    start_gateway, without_delay,
};
use crate::target::TargetKind;

/// Time limit for an election. It includes a second election if the first one fails.
const ELECTION_MAX: Duration = Duration::from_secs(5);
/// Time that a gateway may take to end the streams that it has forwarded to an unusable member.
const STREAM_END_MAX: Duration = Duration::from_millis(2500);

/// Waits until a forwarded watch gets an event, or ends with an error after which clients resume it.
async fn event_or_resumable_end(mut events: Streaming<WatchResponse>) -> anyhow::Result<()> {
    match events.message().await {
        Ok(response) => ensure!(response.is_some_and(|response| !response.events.is_empty()), "it ends silently"),
        Err(status) => ensure!(status.code() == Code::Unavailable && status.message() != NO_LEADER.1, "{status}"),
    }
    Ok(())
}

/// Freezes the leader just before a follower gets a renewal. The follower must ask the next leader.
pub async fn renew_while_the_leader_is_frozen(kind: TargetKind) -> anyhow::Result<()> {
    let mut cluster = start_cluster(kind, Outage::Frozen).await?;
    let leader = cluster.leader().await?;
    let mut leases = LeaseClient::new(cluster.members[(leader + 1) % 3].channel.clone());
    leases.lease_grant(LeaseGrantRequest { id: 1, ttl: 60 }).await?;
    fail(&mut cluster, &[leader], Outage::Frozen)?;
    let mut responses = leases.lease_keep_alive(stream::iter([LeaseKeepAliveRequest { id: 1 }])).await?.into_inner();
    let renewed = responses.message().await?.context("the stream has ended")?;
    ensure!(renewed.ttl == 60, "{renewed:?}");
    Ok(())
}

/// Stops one of three members. Clients of gateways in front of them must not notice, except during the election of a
/// new leader. After that, no call may take longer than usual.
pub async fn fail_one_member(kind: TargetKind, outage: Outage, is_leader: bool) -> anyhow::Result<()> {
    let mut cluster = start_cluster(kind, outage).await?;
    let (mirrored, forwarding) =
        (start_gateway(&cluster, &[MIRRORS[0]]).await?, start_gateway(&cluster, &[MIRRORS[1]]).await?);
    let leader = cluster.leader().await?;
    let (victim, other) = if is_leader { (leader, (leader + 1) % 3) } else { ((leader + 1) % 3, leader) };
    let early = StreamingClient::open(&mirrored, 1).await?;
    sleep(Duration::from_secs(2)).await;
    // The gateway uses the members in turn, so each member gets some of these streams. The streams do not require a
    // leader, so only the gateway ends them.
    let channel = forwarding.channel();
    let forwarded = try_join_all((0..6).map(|_| begin_watch(&channel, "2", false))).await?;

    let victim_id = cluster.members[victim].id().await?;
    fail(&mut cluster, &[victim], outage)?;
    if is_leader {
        let began = Instant::now();
        // A leader that is shutting down still accepts writes until it has transferred its leadership.
        while outage == Outage::Stopping && cluster.members[other].status().await?.leader == victim_id {
            ensure!(began.elapsed() < ELECTION_MAX, "the leader does not hand over");
            sleep(Duration::from_millis(20)).await;
        }
        while !matches!(timeout(Duration::from_secs(1), cluster.members[other].put("elected", "")).await, Ok(Ok(_))) {
            ensure!(began.elapsed() < ELECTION_MAX, "nobody takes over");
        }
    }
    // A disconnected member trusts its leader for up to two election timeouts.
    sleep(if outage == Outage::CutOff { DETECTION_TIME + Duration::from_secs(2) } else { DETECTION_TIME }).await;
    let ends = try_join_all(forwarded.into_iter().map(event_or_resumable_end));
    let forwarded = tokio::spawn(timeout(STREAM_END_MAX + *SLACK, ends));
    let mut clients = [early, without_delay("new streams", StreamingClient::open(&forwarding, 2)).await?];
    for round in 0..9 {
        let calls = clients.iter_mut().zip(MIRRORS).map(async |(client, mirror)| {
            let case = format!("{kind}, {outage:?}, the leader: {is_leader}, {mirror}, round {round}");
            client.call_everything(round).await.context(case)
        });
        try_join_all(calls).await?;
        sleep(Duration::from_millis(100)).await;
    }
    forwarded.await?.context("a forwarded watch hangs")?.context("a forwarded watch")?;
    if outage == Outage::Stopping {
        let began = Instant::now();
        while cluster.exit(victim)?.is_none() {
            // etcd waits seven seconds for open streams.
            ensure!(began.elapsed() < Duration::from_secs(3), "the member waits for the gateway");
            sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}
