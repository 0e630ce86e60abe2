//! Checks that Forebay and etcd can take over each other's data directories after a random history.
//!
//! An etcd cluster of one release gets requests of every kind. Between them, members are added, promoted, removed,
//! killed, defragmented and restored from a snapshot. Then Forebay takes over every data directory and continues in the
//! same way. At the end, etcd gets the directories back. Both handovers must leave the data unchanged.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forebay_proto::etcdserverpb::SnapshotRequest;
use futures::future::join_all;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use rustix::process::Signal;

use super::{
    actions::{Action, ActionGenerator},
    kill_or_stop,
    member_state::MemberState,
    send_batch,
    sender::ActionSender,
    wait_for_equal_state,
};
use crate::{cluster::Cluster, grpc, peers::Release, target::TargetKind, tools::Tool};

/// Number of requests between two steps.
const BATCH: usize = 30;
/// Number of steps with etcd, and then with Forebay.
const STEPS: [usize; 2] = [6, 3];
/// Maximum size of a cluster.
const MEMBERS_MAX: usize = 4;
/// Number of writes to a leader while its followers are paused.
const ISOLATED_WRITES: usize = 20;

/// Runs histories until `length` has passed, and at least one. Their seeds count up from `seed`.
pub async fn check(release: Release, seed: u64, length: Duration) -> anyhow::Result<()> {
    let began = Instant::now();
    for seed in seed.. {
        let mut history = History::begin(release, seed).await.with_context(|| format!("seed {seed}"))?;
        if let Err(error) = history.run().await {
            let events = history.events.join("\n  ");
            let logs: Vec<String> = history.cluster.running().map(|node| node.log()).collect();
            let (logs, sender) = (logs.join("\n"), &history.sender);
            return Err(
                error.context(format!("seed {seed} of etcd {release} ({sender}), after\n  {events}\nlogs:\n{logs}"))
            );
        }
        if began.elapsed() >= length {
            break;
        }
    }
    Ok(())
}

/// One cluster and the record of its events.
struct History {
    release: Release,
    /// The program that the members run now.
    kind: TargetKind,
    cluster: Cluster,
    sender: ActionSender,
    actions: ActionGenerator,
    random: StdRng,
    events: Vec<String>,
}

impl History {
    async fn begin(release: Release, seed: u64) -> anyhow::Result<History> {
        let mut random = StdRng::seed_from_u64(seed);
        let kind = TargetKind::Etcd(release);
        let snapshot_count =
            format!("--snapshot-count={}", [5, 50, 10_000].choose(&mut random).expect("there are some"));
        let mut args = vec!["--strict-reconfig-check=false", &snapshot_count];
        // Delay backend commits, so that all changes since a member's start are only in its WAL.
        if random.random_bool(0.5) {
            args.extend(["--backend-batch-interval=1h", "--backend-batch-limit=1000000"]);
        }
        if release >= Release::V3_6_14 && random.random_bool(0.5) {
            args.push("--snapshot-catchup-entries=1");
        }
        let size = if random.random_bool(0.5) { 1 } else { 3 };
        let mut cluster = Cluster::start(&vec![kind; size], &args).await?;
        cluster.set_server_args(&["--hold-cluster-version"]);
        let mut sender = ActionSender::new(release);
        sender.set_members(cluster.running()).await?;
        sender.add_root().await?;
        let events = vec![format!("{size} members with {}", args.join(" "))];
        Ok(History { release, kind, cluster, sender, actions: ActionGenerator::new(seed), random, events })
    }

    async fn run(&mut self) -> anyhow::Result<()> {
        self.run_steps(STEPS[0]).await?;
        self.hand_over(TargetKind::Server).await?;
        self.run_steps(STEPS[1]).await?;
        self.hand_over(TargetKind::Etcd(self.release)).await?;
        self.send_requests().await;
        wait_for_equal_state(&mut self.sender).await.map(drop)
    }

    async fn run_steps(&mut self, steps: usize) -> anyhow::Result<()> {
        for _ in 0..steps {
            self.send_requests().await;
            wait_for_equal_state(&mut self.sender).await?;
            match self.random.random_range(0..9) {
                0 => self.kill_one().await?,
                1 | 2 => self.kill_isolated_leader().await?,
                3 | 4 => self.add_member().await?,
                5 => self.remove_member().await?,
                6 => self.defragment_offline().await?,
                7 => self.restore().await?,
                _ => {
                    self.events.push("all alarms are cleared".to_owned());
                    self.sender.disarm().await?;
                }
            }
            self.sender.set_members(self.cluster.running()).await?;
            wait_for_equal_state(&mut self.sender).await?;
        }
        Ok(())
    }

    async fn send_requests(&mut self) {
        // Requests are not sent to an old etcd while it skips permission checks, so clear the alarms that cause this.
        if self.sender.skips_permission_checks() && self.sender.disarm().await.is_ok() {
            self.events.push("all alarms are cleared".to_owned());
        }
        let sent = send_batch(&mut self.sender, &mut self.actions, &mut self.random, BATCH).await;
        self.events.extend(sent);
    }

    /// Returns the indexes of the running members.
    fn running_members(&self) -> Vec<usize> {
        (0..self.cluster.members.len()).filter(|member| self.cluster.members[*member].is_running()).collect()
    }

    fn random_member(&mut self) -> usize {
        *self.running_members().choose(&mut self.random).expect("a member runs")
    }

    /// Stops or kills all members, restarts them as `kind`, and checks that the data is unchanged.
    async fn hand_over(&mut self, kind: TargetKind) -> anyhow::Result<()> {
        let before = wait_for_equal_state(&mut self.sender).await?;
        let is_killed = self.random.random_bool(0.7);
        self.events.push(format!(
            "{kind} takes over from {} ({})",
            self.kind,
            if is_killed { "killed" } else { "stopped" }
        ));
        for member in self.running_members() {
            match is_killed {
                true => kill_or_stop(&mut self.cluster, member).await?,
                false => self.cluster.stop(member).await?,
            }
        }
        self.kind = kind;
        self.cluster.start_all_as(kind).await?;
        self.sender.set_members(self.cluster.running()).await?;
        self.check_unchanged(&before).await
    }

    async fn check_unchanged(&mut self, before: &MemberState) -> anyhow::Result<()> {
        let after = wait_for_equal_state(&mut self.sender).await?;
        let differences = before.differences(&after);
        ensure!(differences.is_empty(), "{} holds something else than before:\n{}", self.kind, differences.join("\n"));
        Ok(())
    }

    async fn kill_one(&mut self) -> anyhow::Result<()> {
        let member = self.random_member();
        self.events.push(format!("member {member} is killed and comes back"));
        kill_or_stop(&mut self.cluster, member).await?;
        self.cluster.restart_as(member, self.kind).await
    }

    /// Kills a leader with entries in its log that the others replace.
    async fn kill_isolated_leader(&mut self) -> anyhow::Result<()> {
        if self.running_members().len() < 3 || self.kind == TargetKind::Etcd(Release::V3_5) {
            return self.kill_one().await;
        }
        self.sender.disable_auth().await?;
        let leader = self.cluster.leader().await?;
        self.events.push(format!("leader {leader} is cut off and killed, and comes back later"));
        let followers: Vec<usize> = self.running_members().into_iter().filter(|member| *member != leader).collect();
        for follower in &followers {
            self.cluster.signal(*follower, Signal::STOP)?;
        }
        let node = &self.cluster.members[leader];
        let writes = (0..ISOLATED_WRITES).map(|n| async move {
            // The write times out, and may or may not be committed later.
            let _ = tokio::time::timeout(Duration::from_millis(300), node.put(&format!("isolated/{n}"), "x")).await;
        });
        join_all(writes).await;
        self.cluster.kill(leader);
        for follower in &followers {
            self.cluster.signal(*follower, Signal::CONT)?;
        }
        self.cluster.leader().await?;
        self.sender.set_members(self.cluster.running()).await?;
        self.send_requests().await;
        self.cluster.restart_as(leader, self.kind).await
    }

    /// Adds a learner, and makes it a voter.
    async fn add_member(&mut self) -> anyhow::Result<()> {
        if self.running_members().len() >= MEMBERS_MAX {
            return self.remove_member().await;
        }
        self.sender.disable_auth().await?;
        self.sender.remove_learner().await?;
        let by = self.random_member();
        let added = self.cluster.join(by, self.kind, true).await?;
        self.events.push(format!("member {added} joins as a learner"));
        // Send only key operations, because other actions could remove the learner.
        let actions = (0..BATCH).map(|_| self.actions.next()).filter(Action::is_key_operation).collect();
        self.events.extend(self.sender.send_concurrently(actions, &mut self.random).await);
        let id = self.cluster.members[added].id().await?;
        self.cluster.promote(by, id).await?;
        self.events.push(format!("member {added}, {id:x}, is promoted"));
        self.cluster.wait_until_serving().await
    }

    async fn remove_member(&mut self) -> anyhow::Result<()> {
        if self.running_members().len() < 2 {
            return self.kill_one().await;
        }
        self.sender.disable_auth().await?;
        let removed = self.random_member();
        let by = *self.running_members().iter().find(|member| **member != removed).expect("there are two");
        let id = self.cluster.members[removed].id().await?;
        self.events.push(format!("member {removed}, {id:x}, is removed"));
        self.cluster.remove_stopped(by, removed, id).await?;
        self.cluster.kill(removed);
        self.cluster.leader().await.map(drop)
    }

    async fn defragment_offline(&mut self) -> anyhow::Result<()> {
        let member = self.random_member();
        let release = self.release;
        let tools = [Tool::ours(&[]), Tool::etcd(&format!("{release}/etcdutl")), Tool::etcd("3.7/etcdutl")];
        let tools: Vec<Tool> = tools.into_iter().flatten().collect();
        let tool = tools.choose(&mut self.random).context("a tool is installed")?;
        self.events.push(format!("member {member} is defragmented while it is stopped, by {tool:?}"));
        self.cluster.stop(member).await?;
        let data = self.cluster.data_dir(member);
        tool.run(&["defrag", "--data-dir", data.to_str().context("the path is text")?])?;
        self.cluster.restart_as(member, self.kind).await
    }

    /// Restores all members from a snapshot, which makes them a new cluster.
    async fn restore(&mut self) -> anyhow::Result<()> {
        let before = wait_for_equal_state(&mut self.sender).await?;
        let release = self.release;
        let mut tools = vec![Tool::ours(&[]), Tool::etcd(&format!("{release}/etcdutl"))];
        tools.push(match release >= Release::V3_6_14 {
            true => Tool::etcd("3.7/etcdutl"),
            false => Tool::etcd(&format!("{release}/etcdctl")),
        });
        let tools: Vec<Tool> = tools.into_iter().flatten().collect();
        let tool = tools.choose(&mut self.random).context("a tool is installed")?;
        self.events.push(format!("all members are restored from a snapshot by {tool:?}"));
        let root = self.sender.root(0).await;
        let chunks = root.maintenance().snapshot(root.request(SnapshotRequest {})).await?.into_inner();
        let path = self.cluster.scratch().join("snapshot");
        grpc::save_snapshot(chunks, &path).await?;
        self.cluster.restore(&path, tool)?;
        self.cluster.start_all_as(self.kind).await?;
        self.sender.set_members(self.cluster.running()).await?;
        let restored = wait_for_equal_state(&mut self.sender).await?;
        self.check_unchanged(&before.with_members_of(restored)).await
    }
}
