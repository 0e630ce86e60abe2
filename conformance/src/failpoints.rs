//! Fault k1: a member ends at each failpoint in its code, as with `kill -9`, and is restarted. The cluster must lose no
//! data.
//!
//! For each failpoint, a member is started that will end there. It lags far behind, so it must use the log, its db file
//! and another member's snapshot at its start. Then the cluster does all kinds of work until the member has reached the
//! failpoint. Clients and watchers are recorded all the time.

use std::{
    collections::BTreeSet,
    os::unix::process::ExitStatusExt as _,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use forebay_loadtest::{
    check::{self, Report},
    history::{Recording, RecordingConfig},
};
use forebay_proto::{
    authpb::{Permission, UserAddOptions},
    etcdserverpb::{
        AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest, AuthStatusRequest,
        AuthUserAddRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest, AuthUserListRequest, CompactionRequest,
        DefragmentRequest, InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest,
        LeaseLeasesRequest, LeaseRevokeRequest, MemberAddRequest, MemberListRequest, auth_client::AuthClient,
        lease_client::LeaseClient, maintenance_client::MaintenanceClient,
    },
    raftpb::{Entry, Message, MessageType},
};
use prost::Message as _;
use tokio::time::{sleep, timeout};

use crate::{
    cluster::{Cluster, LIMIT},
    faults,
    http::Call,
    target::{TargetKind, free_addresses, named_command},
};

/// The members by their roles: `VICTIM` ends at the failpoint, `LAGGING` sometimes lags behind it, and `STABLE` always
/// runs.
const VICTIM: usize = 2;
const LAGGING: usize = 1;
const STABLE: usize = 0;

const ARGS: [&str; 6] = [
    "--snapshot-count=10",
    "--snapshot-catchup-entries=5",
    "--max-snapshots=1",
    "--max-wals=1",
    "--feature-gates=LeaseCheckpoint=true",
    // The test adds members shortly after another member has restarted.
    "--strict-reconfig-check=false",
];

/// Failpoints that only a member without files reaches.
const FIRST_START_FAILPOINTS: [&str; 3] = ["wal-create-built", "wal-created", "db-created"];

/// The first failpoint is reached only if the member has ended at the second one before. Then a received db file waits
/// to be installed.
const DEPENDENT_FAILPOINT: (&str, &str) = ("start-install", "raft-restore");

/// Number of failpoints in one recording. The test also sends writes that are not recorded. Any of them may explain a
/// write without a response, so the check of a long recording has many possibilities to try.
const FAILPOINTS_PER_RECORDING: usize = 6;

/// The result of a run.
#[derive(Debug)]
pub struct FailpointRun {
    /// Failpoints that no member reached.
    pub missed: Vec<String>,
    /// The result of the check of the recorded histories.
    pub report: Report,
}

/// Returns the names of all failpoints. The binary lists them if it is started with an unknown name.
pub fn names() -> anyhow::Result<Vec<String>> {
    let dir = tempfile::tempdir()?;
    let [client, peer] = free_addresses()?;
    let mut command = named_command(TargetKind::Server, "asked", dir.path(), client, peer)?;
    let printed = command.env("FOREBAY_FAILPOINT", "no-such-place").output()?;
    let text = [printed.stdout, printed.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    let names = text.split_once("choose one of ").with_context(|| format!("no names in {text}"))?.1;
    let names = names.split(|c: char| !(c.is_ascii_lowercase() || c == '-' || c == ' ' || c == ',')).next();
    Ok(names
        .unwrap_or_default()
        .split(',')
        .map(|name| name.trim().to_owned())
        .filter(|name| !name.is_empty())
        .collect())
}

/// Ends a member at each of these failpoints, `repetitions` times.
pub async fn run(names: &[String], repetitions: usize, seed: u64) -> anyhow::Result<FailpointRun> {
    let mut cluster = Cluster::start(&[TargetKind::Server; 3], &ARGS).await?;
    let (mut missed, mut report) = (Vec::new(), Report::default());
    let names: Vec<&String> = names.iter().filter(|name| !FIRST_START_FAILPOINTS.contains(&name.as_str())).collect();
    for names in names.chunks(FAILPOINTS_PER_RECORDING) {
        let setup =
            RecordingConfig { seed, compacts: true, timeout: Duration::from_secs(2), ..RecordingConfig::default() };
        let recording = Recording::begin(setup, &faults::connections(&cluster).await?).await?;
        for name in names {
            for repetition in 1..=repetitions {
                let ended = end_at(&mut cluster, name, repetition).await.with_context(|| format!("at {name}"))?;
                if ended {
                    cluster.restart_as(VICTIM, TargetKind::Server).await.with_context(|| format!("after {name}"))?;
                } else {
                    missed.push((*name).clone());
                }
            }
        }
        let part = check::check(&recording.end().await);
        ensure!(part.violations.is_empty(), "at one of {names:?}: {}", part.summary());
        report.operations += part.operations;
        report.placed += part.placed;
        report.uncompared += part.uncompared;
        report.events += part.events;
    }
    agree(&cluster).await?;
    Ok(FailpointRun { missed, report })
}

/// Ends a member without files at each failpoint that only such a member reaches.
pub async fn run_new() -> anyhow::Result<()> {
    for name in FIRST_START_FAILPOINTS {
        let mut cluster = Cluster::unstarted(&[TargetKind::Server])?;
        cluster.spawn_with(0, &[("FOREBAY_FAILPOINT", name)])?;
        ensure!(ends_within(&mut cluster, 0, LIMIT).await?, "no member ended at {name}");
        cluster.restart_as(0, TargetKind::Server).await.with_context(|| format!("after {name}"))?;
        cluster.members[0].put("a", "1").await?;
    }
    Ok(())
}

/// Returns true if the member has ended with SIGKILL, as it does at a failpoint.
fn has_ended(cluster: &mut Cluster, member: usize) -> anyhow::Result<bool> {
    if !cluster.members[member].is_running() {
        return Ok(true);
    }
    let log = cluster.members[member].log();
    match cluster.exit(member)? {
        None => Ok(false),
        Some(status) if status.signal() == Some(9) => Ok(true),
        Some(status) => bail!("the member ended with {status}:\n{log}"),
    }
}

async fn ends_within(cluster: &mut Cluster, member: usize, limit: Duration) -> anyhow::Result<bool> {
    let began = Instant::now();
    while !has_ended(cluster, member)? {
        if began.elapsed() > limit {
            return Ok(false);
        }
        sleep(Duration::from_millis(20)).await;
    }
    Ok(true)
}

/// Starts the member with this failpoint, and keeps the cluster working until the member has ended.
async fn end_at(cluster: &mut Cluster, name: &str, count: usize) -> anyhow::Result<bool> {
    if name == DEPENDENT_FAILPOINT.0 && !Box::pin(end_at(cluster, DEPENDENT_FAILPOINT.1, 1)).await? {
        return Ok(false);
    }
    cluster.kill(VICTIM);
    puts(cluster, STABLE, 30).await;
    change_users(cluster).await;
    cluster.spawn_with(VICTIM, &[("FOREBAY_FAILPOINT", &format!("{name}:{count}"))])?;
    let likely = Work::likely(name);
    let mut all: Vec<Work> = WORK.into_iter().filter(|work| *work == likely || *work != Work::Segments).collect();
    all.sort_by_key(|work| *work != likely);
    for round in 0..4 {
        for work in all.iter().copied() {
            if has_ended(cluster, VICTIM)? {
                return Ok(true);
            }
            // Errors are expected here, because a member may end during the call.
            let _ = timeout(LIMIT, do_work(cluster, work, round)).await;
        }
        if ends_within(cluster, VICTIM, Duration::from_millis(500)).await? {
            return Ok(true);
        }
    }
    // The failpoint was not reached. Start the member without it.
    cluster.kill(VICTIM);
    cluster.restart_as(VICTIM, TargetKind::Server).await?;
    Ok(false)
}

/// A kind of work for the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Puts,
    Users,
    Leases,
    Compaction,
    Defragmentation,
    Segments,
    LeaderChange,
    SnapshotTransfer,
    Membership,
    Checkpoint,
}

impl Work {
    /// Returns the work that is most likely to reach a failpoint. It is tried first, and the other kinds after it.
    fn likely(name: &str) -> Work {
        let by_prefix = [
            ("wal-cut", Work::Segments),
            ("wal-re", Work::Segments),
            ("defrag-", Work::Defragmentation),
            ("compact-", Work::Compaction),
            ("raft-conf-", Work::Membership),
            ("apply-membership", Work::Membership),
            ("raft-snapshot-send", Work::SnapshotTransfer),
            ("lease-checkpoint", Work::Checkpoint),
            ("lease-promote", Work::LeaderChange),
            ("lease-demote", Work::LeaderChange),
            ("lease-", Work::Leases),
        ];
        by_prefix.iter().find(|(prefix, _)| name.starts_with(prefix)).map_or(Work::Puts, |(_, work)| *work)
    }
}

const WORK: [Work; 10] = [
    Work::Puts,
    Work::Users,
    Work::Leases,
    Work::Compaction,
    Work::Defragmentation,
    Work::Segments,
    Work::LeaderChange,
    Work::SnapshotTransfer,
    Work::Membership,
    Work::Checkpoint,
];

async fn do_work(cluster: &mut Cluster, work: Work, round: usize) -> anyhow::Result<()> {
    match work {
        Work::Puts => puts(cluster, STABLE, 30).await,
        Work::Users => change_users(cluster).await,
        Work::Leases => {
            let mut leases = LeaseClient::new(cluster.members[STABLE].channel.clone());
            for id in [1, 2] {
                let _ = timeout(CALL_TIMEOUT, leases.lease_grant(LeaseGrantRequest { id, ttl: 1 })).await;
            }
            let _ = timeout(CALL_TIMEOUT, leases.lease_revoke(LeaseRevokeRequest { id: 1 })).await;
        }
        Work::Compaction => {
            let revision = cluster.members[STABLE].put("base", "1").await?;
            let compaction = CompactionRequest { revision: revision - 1, physical: false };
            cluster.members[STABLE].kv().compact(compaction).await?;
        }
        Work::Defragmentation => {
            let mut client = MaintenanceClient::new(cluster.members[VICTIM].channel.clone());
            client.defragment(DefragmentRequest {}).await?;
        }
        Work::Segments => {
            // This is enough data for more than two WAL segments.
            for _ in 0..150 {
                cluster.members[STABLE].put("big", &"v".repeat(1 << 20)).await?;
                if has_ended(cluster, VICTIM)? {
                    break;
                }
            }
            cluster.members[STABLE].put("big", "").await?;
        }
        Work::LeaderChange => {
            make_leader(cluster, VICTIM).await?;
            sleep(Duration::from_millis(300)).await;
            // The member also has failpoints in the work that it does by itself as leader, and when it loses the
            // leadership.
            if round > 0 {
                make_leader(cluster, STABLE).await?;
            }
        }
        Work::SnapshotTransfer => {
            make_leader(cluster, VICTIM).await?;
            cluster.kill(LAGGING);
            // Without a quorum each put waits, and the other member must come back in any case.
            let _ = timeout(LIMIT / 3, puts(cluster, STABLE, 30)).await;
            cluster.spawn(LAGGING)?;
            cluster
                .wait("the other member", async |cluster| {
                    Ok(cluster.members[LAGGING].get("base", true).await.is_ok()
                        && cluster.members[LAGGING].put("back", "1").await.is_ok())
                })
                .await?;
            make_leader(cluster, STABLE).await?;
        }
        Work::Membership => {
            let [peer] = free_addresses()?;
            let add = MemberAddRequest { peer_ur_ls: vec![format!("http://{peer}")], is_learner: true };
            let added = cluster.members[STABLE].cluster().member_add(add).await?.into_inner();
            cluster.remove(STABLE, added.member.context("it was added")?.id).await?;
        }
        Work::Checkpoint => checkpoint(cluster).await?,
    }
    Ok(())
}

/// Sends a lease checkpoint. A leader writes one only every five minutes. To avoid the wait, the test sends the same
/// proposal to a member's peer port.
async fn checkpoint(cluster: &Cluster) -> anyhow::Result<()> {
    let lease = LeaseGrantRequest { id: 3, ttl: 600 };
    // The lease may exist from an earlier round.
    let _ = LeaseClient::new(cluster.members[STABLE].channel.clone()).lease_grant(lease).await;
    let header = cluster.members[STABLE].status().await?.header.context("a status has a header")?;
    let from = cluster.members[LAGGING].id().await?;
    let checkpoints = vec![LeaseCheckpoint { id: 3, remaining_ttl: 500 }];
    let request =
        InternalRaftRequest { lease_checkpoint: Some(LeaseCheckpointRequest { checkpoints }), ..Default::default() };
    let proposal = Message {
        r#type: Some(MessageType::MsgProp.into()),
        from: Some(from),
        to: Some(header.member_id),
        entries: vec![Entry { data: Some(request.encode_to_vec().into()), ..Default::default() }],
        ..Default::default()
    };
    let response = Call::post("/raft", proposal.encode_to_vec())
        .header("X-Server-From", format!("{from:x}"))
        .header("X-Server-Version", "3.7.1")
        .header("X-Min-Cluster-Version", "3.0.0")
        .header("X-Etcd-Cluster-ID", format!("{:x}", header.cluster_id))
        .send(cluster.members[STABLE].peer)
        .await?;
    ensure!(response.status == 204, "the proposal was refused: {}", response.body_text());
    Ok(())
}

async fn make_leader(cluster: &Cluster, member: usize) -> anyhow::Result<()> {
    let target_id = cluster.members[member].id().await?;
    for node in cluster.running() {
        let status = node.status().await?;
        if status.leader == status.header.map_or(0, |header| header.member_id) && status.leader != target_id {
            // The call gets no response if the member ends before it becomes leader.
            node.hand_over(target_id).await?;
        }
    }
    Ok(())
}

/// Time limit for calls whose result does not matter. A member that ends during the call does not respond.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

async fn puts(cluster: &Cluster, by: usize, count: usize) {
    for _ in 0..count {
        // This is refused during an election.
        let _ = timeout(CALL_TIMEOUT, cluster.members[by].put("base", "value")).await;
    }
}

/// Creates and deletes users and roles. Auth stays disabled, because otherwise the other clients would need to log in.
async fn change_users(cluster: &Cluster) {
    let (name, role) = ("a user".to_owned(), "a role".to_owned());
    let options = Some(UserAddOptions { no_password: true });
    let permission = Permission { perm_type: 2, key: "a".into(), range_end: "b".into() };
    let mut auth = AuthClient::new(cluster.members[STABLE].channel.clone());
    let changes = async {
        // These calls may fail, because an earlier round may or may not have left the user and the role.
        let _ = auth.user_delete(AuthUserDeleteRequest { name: name.clone() }).await;
        let _ = auth.role_delete(AuthRoleDeleteRequest { role: role.clone() }).await;
        let _ = auth.user_add(AuthUserAddRequest { name: name.clone(), options, ..Default::default() }).await;
        let _ = auth.role_add(AuthRoleAddRequest { name: role.clone() }).await;
        let grant = AuthRoleGrantPermissionRequest { name: role.clone(), perm: Some(permission) };
        let _ = auth.role_grant_permission(grant).await;
        let _ = auth.user_grant_role(AuthUserGrantRoleRequest { user: name, role }).await;
    };
    let _ = timeout(CALL_TIMEOUT, changes).await;
}

/// Waits until all members have the same keys, users, leases and members.
async fn agree(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.agree().await?;
    let is_same = async |cluster: &Cluster| {
        let mut states = Vec::new();
        for node in cluster.running() {
            let mut auth = AuthClient::new(node.channel.clone());
            let auth_revision = auth.auth_status(AuthStatusRequest {}).await?.into_inner().auth_revision;
            ensure!(auth_revision > 1, "no user was made");
            let users = auth.user_list(AuthUserListRequest {}).await?.into_inner().users;
            let leases = LeaseClient::new(node.channel.clone()).lease_leases(LeaseLeasesRequest {}).await?.into_inner();
            let leases: BTreeSet<i64> = leases.leases.iter().map(|lease| lease.id).collect();
            let list = node.cluster().member_list(MemberListRequest { linearizable: false }).await?.into_inner();
            states.push((auth_revision, users, leases, list.members));
        }
        ensure!(states.iter().all(|one| *one == states[0]), "the members differ: {states:?}");
        Ok(true)
    };
    // The leases expire during this wait.
    cluster.wait("all members to know the same", is_same).await
}
