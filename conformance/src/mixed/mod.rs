//! Checks that the members stay consistent in a mixed cluster of Forebay and one etcd release.
//!
//! Requests are generated from a seed and sent to random members. After each batch, all members must have the same
//! keys, history, leases, alarms, users, roles, permissions and member list. A request that would trigger a known bug
//! of the release is sent to a Forebay member. [`etcd_bugs`] lists these bugs.

mod actions;
mod etcd_bugs;
pub mod history;
mod member_state;
mod sender;

use std::time::{Duration, Instant};

use anyhow::Context as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use self::{
    actions::{Action, ActionGenerator},
    member_state::MemberState,
    sender::ActionSender,
};
use crate::{
    cluster::{Cluster, LIMIT},
    peers::Release,
    target::TargetKind,
};

/// Number of actions between two comparisons.
const BATCH: usize = 60;
/// A member is killed and restarted after this many batches.
const KILL_EVERY: usize = 6;

/// Minimum number of batches in a run.
const BATCHES_MIN: usize = 3;

/// Tests a mixed cluster until `length` has passed, and for at least [`BATCHES_MIN`] batches.
pub async fn check(release: Release, seed: u64, length: Duration) -> anyhow::Result<()> {
    let mut random = StdRng::seed_from_u64(seed);
    let etcd = TargetKind::Etcd(release);
    // Either side may have the majority.
    let third = if random.random_bool(0.5) { TargetKind::Server } else { etcd };
    let args = ["--strict-reconfig-check=false"];
    let mut cluster = Cluster::start(&[TargetKind::Server, etcd, third], &args).await?;
    let mut sender = ActionSender::new(release);
    sender.set_members(cluster.running()).await?;
    sender.add_root().await?;
    let mut actions = ActionGenerator::new(seed);
    let (began, mut batch) = (Instant::now(), 0);
    while began.elapsed() < length || batch < BATCHES_MIN {
        let sent = send_batch(&mut sender, &mut actions, &mut random, BATCH).await;
        wait_for_equal_state(&mut sender).await.with_context(|| {
            format!("batch {batch} of seed {seed} beside etcd {release} ({sender}), after\n  {}", sent.join("\n  "))
        })?;
        batch += 1;
        if batch % KILL_EVERY == 0 {
            let member = random.random_range(0..3);
            let kind = cluster.members[member].kind;
            if kind == etcd {
                sender.prepare_restart().await?;
            }
            kill_or_stop(&mut cluster, member).await?;
            cluster.restart_as(member, kind).await?;
            sender.set_members(cluster.running()).await?;
            wait_for_equal_state(&mut sender)
                .await
                .with_context(|| format!("the restart of {kind} {member} before batch {batch} of seed {seed}"))?;
        }
    }
    Ok(())
}

/// Kills a member. etcd 3.5.1 is stopped instead, because before 3.5.3 a kill may make it lose or repeat entries.
async fn kill_or_stop(cluster: &mut Cluster, member: usize) -> anyhow::Result<()> {
    if cluster.members[member].kind == TargetKind::Etcd(Release::V3_5) {
        return cluster.stop(member).await;
    }
    cluster.kill(member);
    Ok(())
}

/// Sends a batch of actions, some of them concurrently. Returns a description of each.
async fn send_batch(
    sender: &mut ActionSender,
    actions: &mut ActionGenerator,
    random: &mut StdRng,
    length: usize,
) -> Vec<String> {
    let (mut sent, mut made) = (Vec::new(), 0);
    while made < length {
        let count = if random.random_bool(0.3) { 4 } else { 1 };
        made += count;
        let next: Vec<Action> = (0..count).map(|_| actions.next()).collect();
        // Changes of users, alarms or members are sent alone, so that their order is known.
        let (together, alone): (Vec<_>, Vec<_>) = next.into_iter().partition(Action::is_key_operation);
        sent.extend(sender.send_concurrently(together, random).await);
        for action in alone {
            if let Some(revoke) = etcd_bugs::revoke_before(&action).filter(|_| !sender.has_ordered_permissions()) {
                sent.extend(sender.send_concurrently(vec![revoke], random).await);
            }
            sent.extend(sender.send_concurrently(vec![action], random).await);
        }
    }
    sent
}

/// Waits until all members have the same state, and returns it.
async fn wait_for_equal_state(sender: &mut ActionSender) -> anyhow::Result<MemberState> {
    let began = Instant::now();
    loop {
        let mut states = Vec::new();
        for member in 0..sender.kinds().len() {
            let root = sender.root(member).await;
            states.push(MemberState::read(root, sender.has_ordered_permissions()).await);
        }
        let states = states.into_iter().collect::<anyhow::Result<Vec<_>>>();
        match states {
            Ok(mut states) if states.iter().all(|one| *one == states[0]) => return Ok(states.swap_remove(0)),
            // A member may still be catching up.
            _ if began.elapsed() < LIMIT / 3 => tokio::time::sleep(Duration::from_millis(50)).await,
            states => {
                let (states, kinds) = (states?, sender.kinds());
                let mut differences = String::new();
                for (other, kind) in states.iter().zip(&kinds).skip(1) {
                    for what in states[0].differences(other) {
                        differences += &format!("\n{} and {kind}: {what}", kinds[0]);
                    }
                }
                anyhow::bail!("members differ:{differences}");
            }
        }
    }
}
