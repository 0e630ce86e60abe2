//! Adds, promotes and removes members.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forebay_proto::{
    Error,
    etcdserverpb::{MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest},
};
use tonic::Status;

use super::{Cluster, LIMIT};
use crate::target::TargetKind;

impl Cluster {
    /// Adds a member through member `by`, starts it, and waits until it serves. Returns its index.
    pub async fn join(&mut self, by: usize, kind: TargetKind, is_learner: bool) -> anyhow::Result<usize> {
        let mut node = self.new_member(kind)?;
        let add = MemberAddRequest { peer_ur_ls: vec![format!("http://{}", node.advertised_peer())], is_learner };
        // A cluster refuses the change until all members have been connected for five seconds.
        let began = Instant::now();
        let try_add = async || tokio::time::timeout(LIMIT, self.members[by].cluster().member_add(add.clone())).await;
        while let Err(status) = try_add().await.context("the member does not answer MemberAdd")? {
            ensure!(began.elapsed() < LIMIT, "no member can be added: {status}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        // A new etcd takes the member list from any member, and ends if it is not in it.
        let added_at = self.members[by].status().await?.raft_index;
        for member in self.running() {
            let has_applied = async |_: &Cluster| Ok(member.status().await?.raft_applied_index >= added_at);
            self.wait("all members to know the new one", has_applied).await?;
        }
        node.is_joining = true;
        self.members.push(node);
        let member = self.members.len() - 1;
        let initial = self.initial_cluster();
        self.members[member].initial_cluster = initial;
        self.spawn(member)?;
        if is_learner {
            // A learner does not answer health checks, but it answers Status.
            self.wait("the learner to answer", async |cluster| Ok(cluster.members[member].status().await?.is_learner))
                .await?;
        } else {
            self.wait_until_serving().await?;
        }
        Ok(member)
    }

    /// Makes a learner a voter once it is ready.
    pub async fn promote(&self, by: usize, id: u64) -> anyhow::Result<()> {
        let began = Instant::now();
        let members = loop {
            match self.members[by].cluster().member_promote(MemberPromoteRequest { id }).await {
                Ok(response) => break response.into_inner().members,
                Err(status) => ensure!(began.elapsed() < LIMIT, "the learner is not promoted: {status}"),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        };
        ensure!(members.iter().any(|member| member.id == id && !member.is_learner), "no voter {id:x} in {members:?}");
        Ok(())
    }

    /// Removes a member through member `by`. The indexes of members do not change.
    pub async fn remove(&self, by: usize, id: u64) -> Result<(), Status> {
        let mut members = self.members[by].cluster();
        retry_while_unhealthy(async || members.member_remove(MemberRemoveRequest { id }).await).await.map(drop)
    }

    /// Removes a stopped member through member `by`, and marks it as removed.
    pub async fn remove_stopped(&mut self, by: usize, member: usize, id: u64) -> anyhow::Result<()> {
        self.remove(by, id).await?;
        self.mark_removed(member);
        Ok(())
    }

    /// Leaves a removed member out of the `--initial-cluster` of later members.
    pub fn mark_removed(&mut self, member: usize) {
        self.members[member].is_removed = true;
    }
}

/// Retries a membership change while it fails with "unhealthy cluster". A cluster returns this error until its members
/// have been connected for five seconds, and until it has noticed that a member has stopped.
pub(crate) async fn retry_while_unhealthy<T>(mut change: impl AsyncFnMut() -> Result<T, Status>) -> Result<T, Status> {
    let began = Instant::now();
    loop {
        match change().await {
            Err(status) if status.message() == Error::Unhealthy.message() && began.elapsed() < LIMIT => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            result => return result,
        }
    }
}
