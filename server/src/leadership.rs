//! Transfers leadership to another member, so that clients need not wait for an election.
//!
//! Writes wait during a transfer, and raft gives one up only after an election timeout. So a leader avoids a successor
//! that does not keep up.

use std::{
    cmp::Reverse,
    time::{Duration, Instant},
};

use forebay_proto::Error;
use tokio::time::{sleep, sleep_until, timeout};
use tonic::Status;

use crate::member::{Member, queue_error_status};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Member {
    /// Transfers leadership once the member `to` has caught up. Resolves when that member leads, or at `until`.
    pub(crate) async fn move_leader(&self, to: u64, until: Option<Instant>) -> Result<(), Status> {
        let moved = async {
            let last_index = self.matched(self.id()).await;
            while self.matched(to).await.is_some_and(|matched| Some(matched) < last_index) {
                sleep(POLL_INTERVAL).await;
            }
            // The next leader would hold up its writes for a member that may never have caught up.
            if ![self.id(), to].contains(&self.raft_status().leader) {
                return Err(Error::NotLeader.into());
            }
            self.0.raft.transfer_leader(to).map_err(queue_error_status)?;
            poll_until(|| self.raft_status().leader == to).await;
            Ok(())
        };
        let passed = async {
            match until {
                Some(until) => sleep_until(until.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            moved = moved => moved,
            () = passed => Err(Status::unknown("etcdserver: request timed out, leader transfer took too long")),
            () = self.0.raft.stopped() => Err(Error::Stopped.into()),
        }
    }

    /// Transfers leadership away from a member that is about to go, if it leads. Gives up after `time_limit`, and
    /// after two election timeouts at the latest.
    ///
    /// Only a leader knows the progress of the others, so a follower names itself as the successor.
    pub(crate) async fn replace_leader(&self, leader: u64, time_limit: Duration) {
        let leads = || self.raft_status().leader == leader;
        if !leads() {
            return;
        }
        let election_timeout = self.config().election_timeout;
        let time_limit = time_limit.min(2 * election_timeout);
        let replaced = async {
            let successors = if leader == self.id() { self.successors().await } else { vec![self.id()] };
            if successors.is_empty() {
                return;
            }
            let wait_max = (time_limit / successors.len() as u32).min(election_timeout / 2);
            for next in successors {
                if leads() && self.0.raft.transfer_leader(next).is_ok() {
                    // The successor may be paused, or may stop at the same time.
                    let is_gone = || next != self.id() && self.0.peers.active_since(next).is_none();
                    let _ = timeout(wait_max, poll_until(|| !leads() || is_gone())).await;
                }
            }
            poll_until(|| self.knows_successor_of(leader)).await;
        };
        tokio::select! {
            () = replaced => {}
            () = sleep(time_limit) => {
                tracing::warn!("leadership transfer failed");
                // A transfer to the leader itself ends the pending one, during which raft refuses changes of members.
                if leads() && leader == self.id() {
                    let _ = self.0.raft.transfer_leader(leader);
                }
            }
            () = self.0.raft.stopped() => {}
        }
    }

    /// Returns true if this member knows a leader other than `leader`.
    pub(crate) fn knows_successor_of(&self, leader: u64) -> bool {
        ![0, leader].contains(&self.raft_status().leader)
    }

    /// The other voters that are connected, ordered by the length of their log and then by the age of the connection.
    async fn successors(&self) -> Vec<u64> {
        let progress = self.progress().await.ok().flatten().unwrap_or_default();
        let cluster_state = self.0.cluster.current();
        let is_voter = |id| cluster_state.members.iter().any(|member| member.id == id && !member.is_learner);
        let others = progress.into_iter().filter(|&(id, _)| id != self.id() && is_voter(id));
        let mut ranked: Vec<_> =
            others.filter_map(|(id, matched)| Some((Reverse(matched), self.0.peers.active_since(id)?, id))).collect();
        ranked.sort_unstable();
        ranked.into_iter().map(|(.., id)| id).collect()
    }

    /// The last index at which a member's log matches this one, if this member leads.
    async fn matched(&self, id: u64) -> Option<u64> {
        let progress = self.progress().await.ok()??;
        progress.into_iter().find(|(member, _)| *member == id).map(|(_, matched)| matched)
    }
}

async fn poll_until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(POLL_INTERVAL).await;
    }
}
