//! Waits for the members to agree: on a leader, on a write, or on all their data.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use tonic::Code;

use super::{Cluster, LIMIT};

impl Cluster {
    /// Polls `until` until it returns true, and retries after errors. `what` describes the condition in the timeout
    /// error.
    pub async fn wait(&self, what: &str, until: impl AsyncFn(&Cluster) -> anyhow::Result<bool>) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let last = until(self).await;
            if matches!(last, Ok(true)) {
                return Ok(());
            }
            if began.elapsed() > LIMIT {
                let logs = self.members.iter().map(|node| format!("{} ({}):\n{}", node.name, node.kind, node.log()));
                bail!("waited too long for {what}: {last:?}\n{}", logs.collect::<Vec<_>>().join("\n"));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until all running members report the same leader, and returns its index.
    pub async fn leader(&self) -> anyhow::Result<usize> {
        let found = std::cell::Cell::new(None);
        self.wait("one leader", async |cluster| {
            let mut leaders = Vec::new();
            for node in cluster.running() {
                leaders.push(node.status().await?.leader);
            }
            for (index, node) in cluster.members.iter().enumerate().filter(|(_, node)| node.is_running()) {
                if leaders.iter().all(|leader| *leader == leaders[0]) && node.id().await? == leaders[0] {
                    found.set(Some(index));
                }
            }
            Ok(found.get().is_some())
        })
        .await?;
        found.get().context("a leader was found")
    }

    /// Transfers leadership to a member.
    pub async fn move_leader(&self, to: usize) -> anyhow::Result<()> {
        let target_id = self.members[to].id().await?;
        for _ in 0..5 {
            let leader = self.leader().await?;
            if leader == to {
                return Ok(());
            }
            // This fails if the leader has changed meanwhile, or if the transfer times out.
            let _ = self.members[leader].hand_over(target_id).await;
        }
        bail!("the leader does not move")
    }

    /// Puts a key through a member, and retries while the member is unavailable.
    pub async fn put(&self, by: usize, key: &str, value: &str) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            match self.members[by].put(key, value).await {
                Err(status) if status.code() == Code::Unavailable && began.elapsed() < LIMIT => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                answer => return Ok(answer.map(drop)?),
            }
        }
    }

    /// Waits until all running members are at one revision, and checks that their hashes match. Returns the revision.
    pub async fn agree(&self) -> anyhow::Result<i64> {
        let revision = std::cell::Cell::new(0);
        self.wait("all members to be at one revision", async |cluster| {
            let mut revisions = Vec::new();
            for node in cluster.running() {
                revisions.push(node.get("\0", true).await?.header.unwrap_or_default().revision);
            }
            revision.set(revisions[0]);
            Ok(revisions.iter().all(|revision| *revision == revisions[0]))
        })
        .await?;
        let mut hashes = Vec::new();
        for node in self.running() {
            hashes.push((&node.name, node.kind, node.hash_kv(revision.get()).await?.hash));
        }
        ensure!(hashes.iter().all(|(_, _, hash)| *hash == hashes[0].2), "the members differ: {hashes:?}");
        Ok(revision.get())
    }
}
