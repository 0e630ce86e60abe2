//! Clusters of our members and etcds of one release, under everything that a client may send, and whether all of them come
//! to the same.
//!
//! Requests are made from a seed and sent to any member. After each batch the members must hold the same keys and history,
//! leases, alarms, users, roles, permissions and members. Where a release is known to come to something else when a request
//! is sent to itself, that request goes to one of ours: [`faults`] has the list.

mod actions;
mod faults;
pub mod history;
mod member_state;
mod sender;

use std::time::{Duration, Instant};

use anyhow::Context as _;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use self::{
    actions::{Action, Actions},
    member_state::MemberState,
    sender::Senders,
};
use crate::{
    cluster::{Cluster, LIMIT},
    peers::Release,
    target::TargetKind,
};

/// Actions between two comparisons.
const BATCH: usize = 60;
/// Batches between two members that are killed and come back.
const KILL_EVERY: usize = 6;

/// Batches of the shortest run.
const BATCHES_MIN: usize = 3;

/// Has such a cluster work for so long, or for a few batches if that takes longer.
pub async fn check(release: Release, seed: u64, length: Duration) -> anyhow::Result<()> {
    let mut random = StdRng::seed_from_u64(seed);
    let etcd = TargetKind::Etcd(release);
    // Either side may have the majority.
    let third = if random.random_bool(0.5) { TargetKind::Server } else { etcd };
    let args = ["--strict-reconfig-check=false", "--bcrypt-cost=4"];
    let mut cluster = Cluster::start(&[TargetKind::Server, etcd, third], &args).await?;
    let mut senders = Senders::new(release);
    senders.follow(cluster.running()).await?;
    senders.add_root().await?;
    let mut actions = Actions::new(seed);
    let (began, mut batch) = (Instant::now(), 0);
    while began.elapsed() < length || batch < BATCHES_MIN {
        let sent = send(&mut senders, &mut actions, &mut random, BATCH).await;
        same(&mut senders).await.with_context(|| {
            format!("batch {batch} of seed {seed} beside etcd {release} ({senders}), after\n  {}", sent.join("\n  "))
        })?;
        batch += 1;
        if batch % KILL_EVERY == 0 {
            let member = random.random_range(0..3);
            let kind = cluster.members[member].kind;
            if kind == etcd {
                senders.prepare_restart().await?;
            }
            end(&mut cluster, member).await?;
            cluster.restart_as(member, kind).await?;
            senders.follow(cluster.running()).await?;
            same(&mut senders)
                .await
                .with_context(|| format!("the restart of {kind} {member} before batch {batch} of seed {seed}"))?;
        }
    }
    Ok(())
}

/// Kills a member. An etcd before 3.5.3 may lose or repeat entries by that, so it is stopped.
async fn end(cluster: &mut Cluster, member: usize) -> anyhow::Result<()> {
    if cluster.members[member].kind == TargetKind::Etcd(Release::V3_5) {
        return cluster.stop(member).await;
    }
    cluster.kill(member);
    Ok(())
}

/// Sends a batch; some of it together. Returns what was sent, and to whom.
async fn send(senders: &mut Senders, actions: &mut Actions, random: &mut StdRng, length: usize) -> Vec<String> {
    let (mut sent, mut made) = (Vec::new(), 0);
    while made < length {
        let count = if random.random_bool(0.3) { 4 } else { 1 };
        made += count;
        let next: Vec<Action> = (0..count).map(|_| actions.next()).collect();
        // Changes of users, alarms or members are sent alone, so that their order is known.
        let (together, alone): (Vec<_>, Vec<_>) = next.into_iter().partition(Action::is_about_keys);
        sent.extend(senders.send_together(together, random).await);
        for action in alone {
            if let Some(revoke) = faults::revoke_before(&action).filter(|_| !senders.has_ordered_permissions()) {
                sent.extend(senders.send_together(vec![revoke], random).await);
            }
            sent.extend(senders.send_together(vec![action], random).await);
        }
    }
    sent
}

/// Waits until all members hold the same, and returns it.
async fn same(senders: &mut Senders) -> anyhow::Result<MemberState> {
    let began = Instant::now();
    loop {
        let mut held = Vec::new();
        for member in 0..senders.kinds().len() {
            let root = senders.root(member).await;
            held.push(MemberState::by(root, senders.has_ordered_permissions()).await);
        }
        let held = held.into_iter().collect::<anyhow::Result<Vec<_>>>();
        match held {
            Ok(mut held) if held.iter().all(|one| *one == held[0]) => return Ok(held.swap_remove(0)),
            // One of them may be behind.
            _ if began.elapsed() < LIMIT / 3 => tokio::time::sleep(Duration::from_millis(50)).await,
            held => {
                let (held, kinds) = (held?, senders.kinds());
                let mut differences = String::new();
                for (other, kind) in held.iter().zip(&kinds).skip(1) {
                    for what in held[0].differences(other) {
                        differences += &format!("\n{} and {kind}: {what}", kinds[0]);
                    }
                }
                anyhow::bail!("members differ:{differences}");
            }
        }
    }
}
