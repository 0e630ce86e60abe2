//! Makes members catch up, for calls whose results no revision protects.
//!
//! A client of one member sees its own changes. Through a gateway, its next call may reach a member that has not
//! applied them. `monotonic_reads` notices that for keys, but not for users, tokens, members, leases or a snapshot. A
//! linearizable read makes a member catch up. Each wait is bounded, so these calls also work without a quorum.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use futures::future::join_all;
use tokio::{
    sync::Mutex,
    time::{self, Instant},
};

use super::wait_deadline;
use crate::upstream::{
    EndpointRank,
    connections::connection::Connection,
    endpoint::Endpoint,
    health::{leader_check::leader_report, liveness::LeaderReport, stall_check},
    pool::{Pool, PoolState},
};

/// Lets the calls that wait for one member share its next read, so that a fleet's logins add little load.
#[derive(Default)]
pub(crate) struct SharedReads {
    begun: AtomicU64,
    /// The number of the last read that has ended in time. Locked while a read is under way.
    ended: Mutex<u64>,
}

impl PoolState {
    /// Lets a member catch up before it gets a call, if earlier calls may have gone to another member. Returns false if
    /// it may still lag.
    pub(super) async fn catch_up(&self, connection: &Arc<Connection>, deadline: Option<Instant>) -> bool {
        let endpoint = &connection.endpoint;
        let is_only_member = self.endpoints.load().len() == 1 && !endpoint.hidden_members.are_several();
        is_only_member
            || time::timeout_at(until(endpoint, deadline), stall_check::read_on(connection)).await == Ok(Some(true))
    }
}

impl Pool {
    /// Lets the members that take calls catch up. One that is late gets a stall check, so that later calls avoid it.
    pub(crate) async fn catch_up_all(&self, deadline: Option<Instant>) {
        let all = Arc::clone(&self.0.endpoints.load());
        let preferred = all.iter().filter(|endpoint| endpoint.present_rank() == EndpointRank::Good);
        let waits = preferred.map(async |endpoint| {
            if time::timeout_at(until(endpoint, deadline), shared_read(endpoint)).await != Ok(true) {
                stall_check::begin(endpoint, &all);
            }
        });
        join_all(waits).await;
    }
}

/// Waits for a read that begins after now. Returns false if it is late. A silent or leaderless member is not asked,
/// because calls avoid it from now on.
async fn shared_read(endpoint: &Arc<Endpoint>) -> bool {
    let reads = &endpoint.shared_reads;
    let begun_before = reads.begun.load(Ordering::SeqCst);
    if leader_report(endpoint).await != LeaderReport::HasLeader {
        return true;
    }
    let mut ended = reads.ended.lock().await;
    if *ended <= begun_before {
        let number = reads.begun.fetch_add(1, Ordering::SeqCst) + 1;
        if stall_check::read(endpoint).await.is_none() {
            return false;
        }
        *ended = number;
    }
    true
}

fn until(endpoint: &Endpoint, deadline: Option<Instant>) -> Instant {
    wait_deadline(Instant::now(), endpoint.round_trip.extend(stall_check::READ_MAX), deadline)
}
