//! Injects faults from outside into a cluster of three members, and records what clients and watchers see. The history
//! must be linearizable and keep the watch guarantees, and all members must end with the same hash.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use forebay_loadtest::{
    check::{self, Report},
    client::{Connection, Target as Client},
    history::{Recording, RecordingConfig},
};
use forebay_proto::etcdserverpb::{DefragmentRequest, maintenance_client::MaintenanceClient};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rustix::process::Signal;
use tokio::time::sleep;

use crate::{
    cluster::Cluster,
    faulty_proxy::{NetworkFaults, SharedFaults},
    network::Network,
    peers::Release,
    target::TargetKind,
};

/// The pause after a fault. It is long enough for an election and a few operations.
pub(crate) const RECOVERY_TIME: Duration = Duration::from_millis(1500);

/// Flags that make members take snapshots and compact their raft log very often.
const FREQUENT_SNAPSHOTS: [&str; 2] = ["--snapshot-count=10", "--snapshot-catchup-entries=5"];

/// Opens one connection to each running member.
pub async fn connections(cluster: &Cluster) -> anyhow::Result<Vec<Connection>> {
    let mut all = Vec::new();
    for node in cluster.running() {
        let (endpoints, dial_timeout) = (vec![node.url()], Duration::from_secs(1));
        let client = Client { endpoints, tls: None, user: None, dial_timeout, source: None };
        all.extend(client.connect(1).await?);
    }
    Ok(all)
}

/// Starts to record the requests and responses of clients of all members. No other client may write meanwhile.
pub async fn record(cluster: &Cluster, seed: u64) -> anyhow::Result<Recording> {
    let setup = RecordingConfig {
        seed,
        exclusive: true,
        compacts: true,
        timeout: Duration::from_secs(2),
        ..RecordingConfig::default()
    };
    Recording::begin(setup, &connections(cluster).await?).await
}

/// Lets the cluster recover, ends the recording, and checks it.
pub async fn check_history(cluster: &Cluster, recording: Recording) -> anyhow::Result<Report> {
    check_history_except(&[], cluster, recording).await
}

async fn check_history_except(
    allowed: &[check::ViolationKind],
    cluster: &Cluster,
    recording: Recording,
) -> anyhow::Result<Report> {
    sleep(RECOVERY_TIME).await;
    let mut report = check::check(&recording.end().await);
    report.violations.retain(|violation| !allowed.contains(&violation.kind));
    ensure!(report.violations.is_empty(), "{}", report.summary());
    cluster.agree().await?;
    Ok(report)
}

pub(crate) async fn start_cluster() -> anyhow::Result<Cluster> {
    Cluster::start(&[TargetKind::Server; 3], &FREQUENT_SNAPSHOTS).await
}

/// K2: random members are killed and restarted, one at a time.
pub async fn kills(cycles: usize, seed: u64) -> anyhow::Result<Report> {
    let mut cluster = start_cluster().await?;
    let mut rng = StdRng::seed_from_u64(seed);
    let recording = record(&cluster, seed).await?;
    for cycle in 0..cycles {
        sleep(Duration::from_millis(rng.random_range(50..400))).await;
        let member = rng.random_range(0..3);
        cluster.kill(member);
        // The member sometimes restarts at once, and sometimes only after the other members are far ahead.
        sleep(Duration::from_millis(rng.random_range(0..200))).await;
        cluster
            .restart_as(member, TargetKind::Server)
            .await
            .with_context(|| format!("cycle {cycle} of seed {seed}"))?;
    }
    check_history(&cluster, recording).await
}

/// K4: all members are killed at once.
pub async fn kills_of_all(cycles: usize, seed: u64) -> anyhow::Result<Report> {
    let mut cluster = start_cluster().await?;
    let mut rng = StdRng::seed_from_u64(seed);
    let recording = record(&cluster, seed).await?;
    for cycle in 0..cycles {
        sleep(Duration::from_millis(rng.random_range(200..1000))).await;
        (0..3).for_each(|member| cluster.kill(member));
        for member in 0..3 {
            cluster.spawn(member)?;
        }
        cluster.wait_until_serving().await.with_context(|| format!("cycle {cycle} of seed {seed}"))?;
    }
    check_history(&cluster, recording).await
}

/// K8: members are defragmented while clients write and compact. In every second cycle, the member is killed during its
/// defragmentation.
pub async fn defragmentations(cycles: usize, seed: u64) -> anyhow::Result<Report> {
    let mut cluster = start_cluster().await?;
    let mut rng = StdRng::seed_from_u64(seed);
    let recording = record(&cluster, seed).await?;
    for cycle in 0..cycles {
        let member = rng.random_range(0..3);
        let mut client = MaintenanceClient::new(cluster.members[member].channel.clone());
        let defragmentation = tokio::spawn(async move { client.defragment(DefragmentRequest {}).await });
        if cycle % 2 == 0 {
            defragmentation.await?.with_context(|| format!("cycle {cycle} of seed {seed}"))?;
        } else {
            sleep(Duration::from_millis(rng.random_range(0..30))).await;
            cluster.kill(member);
            cluster
                .restart_as(member, TargetKind::Server)
                .await
                .with_context(|| format!("cycle {cycle} of seed {seed}"))?;
            // The caller gets a success, or an error if the member ended.
            let _ = defragmentation.await?;
        }
    }
    check_history(&cluster, recording).await
}

/// N4: the leader is paused with reads in flight, and resumes when another member may have become leader.
pub async fn pauses(cycles: usize, seed: u64) -> anyhow::Result<Report> {
    let cluster = start_cluster().await?;
    let mut rng = StdRng::seed_from_u64(seed);
    let recording = record(&cluster, seed).await?;
    for _ in 0..cycles {
        let leader = cluster.leader().await?;
        cluster.signal(leader, Signal::STOP)?;
        sleep(Duration::from_millis(rng.random_range(500..4000))).await;
        cluster.signal(leader, Signal::CONT)?;
        sleep(RECOVERY_TIME).await;
    }
    check_history(&cluster, recording).await
}

/// N5: leadership is transferred again and again, and members are killed in between.
pub async fn moves(cycles: usize, seed: u64) -> anyhow::Result<Report> {
    let mut cluster = start_cluster().await?;
    let mut rng = StdRng::seed_from_u64(seed);
    let recording = record(&cluster, seed).await?;
    for cycle in 0..cycles {
        for _ in 0..5 {
            let leader = cluster.leader().await?;
            let target_id = cluster.members[(leader + 1 + rng.random_range(0..2)) % 3].id().await?;
            // This fails if the member is no longer the leader.
            let _ = cluster.members[leader].hand_over(target_id).await;
            sleep(Duration::from_millis(300)).await;
        }
        let member = rng.random_range(0..3);
        cluster.kill(member);
        cluster
            .restart_as(member, TargetKind::Server)
            .await
            .with_context(|| format!("cycle {cycle} of seed {seed}"))?;
    }
    check_history(&cluster, recording).await
}

/// An etcd cluster moves to Forebay and back, one member at a time, while clients keep sending requests.
pub async fn swaps(release: Release, seed: u64) -> anyhow::Result<Report> {
    let etcd = TargetKind::Etcd(release);
    let mut cluster = Cluster::start(&[etcd; 3], &[]).await?;
    // Keep the cluster version. If it were raised, an older etcd would refuse the files afterwards.
    cluster.set_server_args(&["--hold-cluster-version"]);
    let recording = record(&cluster, seed).await?;
    for kind in [TargetKind::Server, etcd] {
        for member in 0..3 {
            cluster.stop(member).await?;
            sleep(Duration::from_millis(200)).await;
            cluster.restart_as(member, kind).await.with_context(|| format!("member {member} becomes {kind}"))?;
            cluster.leader().await?;
        }
    }
    // Before 3.5.8, etcd may send a progress notification before the events that it covers.
    let allowed = [check::ViolationKind::Disordered, check::ViolationKind::FalseProgress];
    check_history_except(if release <= Release::V3_5 { &allowed } else { &[] }, &cluster, recording).await
}

/// N6: a follower with watchers is paused until it is so far behind that it needs a snapshot.
pub async fn lagging_followers(cycles: usize, seed: u64) -> anyhow::Result<Report> {
    let cluster = start_cluster().await?;
    let recording = record(&cluster, seed).await?;
    for _ in 0..cycles {
        let leader = cluster.leader().await?;
        let follower = (leader + 1) % 3;
        cluster.signal(follower, Signal::STOP)?;
        let behind = cluster.members[leader].status().await?.raft_index + 200;
        let is_behind = async |cluster: &Cluster| Ok(cluster.members[leader].status().await?.raft_index > behind);
        cluster.wait("the others to go on", is_behind).await?;
        cluster.signal(follower, Signal::CONT)?;
        sleep(RECOVERY_TIME).await;
    }
    check_history(&cluster, recording).await
}

/// N9: while clients keep sending requests, a learner is added, promoted, made leader, and removed again.
pub async fn replacements(cycles: usize, seed: u64) -> anyhow::Result<Report> {
    let mut cluster = start_cluster().await?;
    // The history is recorded from three members that stay. The fourth one is replaced.
    let recording = record(&cluster, seed).await?;
    for _ in 0..cycles {
        let added = cluster.join(0, TargetKind::Server, true).await?;
        let id = cluster.members[added].id().await?;
        cluster.promote(0, id).await?;
        cluster.wait_until_serving().await?;
        cluster.move_leader(added).await?;
        // Retry, because the cluster refuses the removal until all members have been healthy for five seconds.
        cluster.wait("the leader to be removed", async |cluster| Ok(cluster.remove(0, id).await.is_ok())).await?;
        ensure!(cluster.wait_for_exit(added).await?, "a removed member ends well");
        cluster.mark_removed(added);
        cluster.leader().await?;
        sleep(RECOVERY_TIME).await;
    }
    check_history(&cluster, recording).await
}

/// A kind of network partition.
#[derive(Clone, Copy, Debug)]
pub enum Partition {
    /// The leader is isolated.
    Leader,
    /// A follower is isolated.
    Follower,
    /// The leader and one follower cannot reach each other. The other follower reaches both.
    Bridge,
    /// The leader can send, but not receive.
    LeaderInbound,
    /// The leader can receive, but not send.
    LeaderOutbound,
}

impl Partition {
    /// All kinds of partition.
    pub const ALL: [Partition; 5] = [
        Partition::Leader,
        Partition::Follower,
        Partition::Bridge,
        Partition::LeaderInbound,
        Partition::LeaderOutbound,
    ];

    /// Returns the links that lose their messages, as pairs of sender and receiver.
    fn links(self, leader: usize) -> Vec<(usize, usize)> {
        let (one, other) = ((leader + 1) % 3, (leader + 2) % 3);
        match self {
            Partition::Leader => vec![(leader, one), (leader, other), (one, leader), (other, leader)],
            Partition::Follower => vec![(one, leader), (one, other), (leader, one), (other, one)],
            Partition::Bridge => vec![(leader, one), (one, leader)],
            Partition::LeaderInbound => vec![(one, leader), (other, leader)],
            Partition::LeaderOutbound => vec![(leader, one), (leader, other)],
        }
    }
}

/// N1, N2: the network between the members is partitioned.
pub async fn partitions(cycles: usize, seed: u64) -> anyhow::Result<Report> {
    let cluster = Cluster::start_in(Network::new(3)?, &[TargetKind::Server; 3], &FREQUENT_SNAPSHOTS).await?;
    let network = cluster.network().context("it was given one")?;
    let recording = record(&cluster, seed).await?;
    for _ in 0..cycles {
        for cut in Partition::ALL {
            let leader = cluster.leader().await?;
            for (from, to) in cut.links(leader) {
                network.cut(from, to)?;
            }
            let is_alone = matches!(cut, Partition::Leader | Partition::LeaderInbound | Partition::LeaderOutbound);
            let elected = cluster.wait("another leader, or the same", async |cluster| {
                let others = [(leader + 1) % 3, (leader + 2) % 3];
                let mut named = Vec::new();
                for other in others {
                    named.push(cluster.members[other].status().await?.leader);
                }
                let of_old = cluster.members[leader].id().await?;
                Ok(!is_alone || named[0] != 0 && named[0] == named[1] && named[0] != of_old)
            });
            elected.await.with_context(|| format!("{cut:?}"))?;
            sleep(RECOVERY_TIME).await;
            network.heal();
            cluster.leader().await.with_context(|| format!("after {cut:?}"))?;
            sleep(RECOVERY_TIME).await;
        }
    }
    check_history(&cluster, recording).await
}

/// N3: connections between members have delay, loss or little bandwidth, and are reset repeatedly.
pub async fn bad_networks(cycles: usize, seed: u64) -> anyhow::Result<Report> {
    let shared = SharedFaults::new(NetworkFaults::default(), seed);
    let cluster = Cluster::start_with_faults(&shared, &[TargetKind::Server; 3], &FREQUENT_SNAPSHOTS).await?;
    let recording = record(&cluster, seed).await?;
    let ms = Duration::from_millis;
    let bad = [
        NetworkFaults { delay: ms(25), jitter: ms(100), ..NetworkFaults::default() },
        NetworkFaults { loss: 0.5, ..NetworkFaults::default() },
        // One megabit per second.
        NetworkFaults { bytes_per_second: Some(125_000), ..NetworkFaults::default() },
        NetworkFaults { delay: ms(25), jitter: ms(50), loss: 0.2, bytes_per_second: Some(125_000) },
    ];
    for _ in 0..cycles {
        for faults in bad {
            shared.set(faults);
            sleep(RECOVERY_TIME).await;
            for _ in 0..10 {
                shared.reset_connections();
                sleep(ms(50)).await;
            }
            shared.set(NetworkFaults::default());
            cluster.leader().await.with_context(|| format!("after {faults:?}"))?;
            sleep(RECOVERY_TIME).await;
        }
    }
    check_history(&cluster, recording).await
}
