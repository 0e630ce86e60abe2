//! Background tasks of a running member. They shorten the wait before its first election, revoke expired leases, end
//! requests whose time is over, end streams that require a leader when there is none, and log slow watchers.

use std::time::{Duration, Instant};

use forebay_proto::etcdserverpb::{InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest};
use forebay_services::watch::SlowClientLog;
use futures::{StreamExt as _, future::OptionFuture};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tonic::Status;

use crate::{
    apply::Outcome,
    auth::Caller,
    lease::{CHECKPOINTS_PER_ENTRY, REVOKES_PER_ROUND},
    member::Member,
};

/// The interval for checking if leases have expired.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of revokes in progress at the same time.
const REVOKES_IN_FLIGHT: usize = 16;
/// The interval at which a starting member checks how many other members it reaches.
const REACHED_INTERVAL: Duration = Duration::from_millis(50);
/// The number of election timeouts without a leader after which streams that require one end. The number is etcd's. If
/// streams ended earlier, all clients would reconnect at once, which costs more than waiting for a slow election.
const LEADERLESS_MAX: u32 = 3;
/// The longest delay with which an expired timeout is noticed.
const TIMEOUT_INTERVAL: Duration = Duration::from_millis(100);

/// Shortens the wait before the first election of a member that joins a running cluster.
///
/// As soon as the member reaches two others, only two ticks and the random part of the election timeout are left. If it
/// cannot reach them for a while, the timeout is not shortened, because this member may be the one that is
/// disconnected.
pub(crate) async fn advance_first_election(member: Member) {
    let config = member.config();
    let reached = async {
        let mut looks = interval(REACHED_INTERVAL);
        while member.0.peers.active() < 2 {
            looks.tick().await;
        }
    };
    tokio::select! {
        reached = timeout(config.peer_read_timeout, reached) => {
            if reached.is_ok() && member.raft_status().leader == 0 {
                // This fails if the raft thread has ended, which is fine.
                let _ = member.0.raft.advance_ticks(config.election_ticks().saturating_sub(2));
            }
        }
        () = member.draining() => {}
    }
}

/// Logs the clients whose watchers stay behind.
pub(crate) async fn log_slow_clients(member: Member) {
    let mut log = SlowClientLog::default();
    while timeout(Duration::from_secs(1), member.draining()).await.is_err() {
        log.check(&member.watches().hub);
    }
}

/// Ends the streams that require a leader after a few election timeouts without one. The leader is checked as often as
/// in etcd.
pub(crate) async fn watch_leader(member: Member) {
    let election_timeout = member.config().election_timeout;
    let work = async {
        let mut leaderless = 0;
        loop {
            tokio::time::sleep(election_timeout).await;
            leaderless = if member.has_leader() { 0 } else { leaderless + 1 };
            if leaderless >= LEADERLESS_MAX {
                // Notify each time: a new stream may have started just before this member lost the leader.
                member.0.leader_lost.send_replace(());
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = member.draining() => {}
    }
}

/// On the leader, revokes leases when they expire. Ends when the member stops.
pub(crate) async fn expire_leases(member: Member) {
    let mut ticks = interval(EXPIRY_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let work = async {
        loop {
            ticks.tick().await;
            let (expired, checkpointed) = {
                let (mut lessor, now) = (member.lessor(), Instant::now());
                let (term, expired) = (lessor.primary_term(), lessor.expired(now, REVOKES_PER_ROUND));
                let due = lessor.checkpoints_due(now, CHECKPOINTS_PER_ENTRY);
                // Propose the checkpoints before the table is unlocked, so that no lease can be renewed before that.
                (expired, (!due.is_empty()).then(|| checkpoint(&member, term, due)))
            };
            if let Some(Err(status)) = OptionFuture::from(checkpointed).await {
                tracing::warn!(error = status.message(), "failed to checkpoint leases");
            }
            futures::stream::iter(expired).for_each_concurrent(REVOKES_IN_FLIGHT, |id| member.revoke_expired(id)).await;
        }
    };
    tokio::select! {
        () = work => {}
        () = member.draining() => {}
    }
}

/// Records the remaining TTL of leases in the log.
fn checkpoint(
    member: &Member,
    term: Option<u64>,
    checkpoints: Vec<LeaseCheckpoint>,
) -> impl Future<Output = Result<Outcome, Status>> {
    let request = LeaseCheckpointRequest { checkpoints };
    let request = InternalRaftRequest { lease_checkpoint: Some(request), ..Default::default() };
    member.propose_with_term(&Caller::nobody(), term, request, member.internal_deadline())
}

/// Ends requests that have waited too long, and removes expired tokens and cached permissions that do not fit. Runs
/// until the raft thread ends, because requests get responses until then.
pub(crate) async fn expire_waiters(member: Member) {
    let mut ticks = interval(TIMEOUT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let work = async {
        loop {
            ticks.tick().await;
            let now = Instant::now();
            member.0.waiters.expire(now);
            member.auth().tokens().expire(now);
            if let Some(bytes_max) = member.memory().cache_bytes_max() {
                member.auth().limit_cache(bytes_max);
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = member.0.raft.stopped() => {}
    }
}
