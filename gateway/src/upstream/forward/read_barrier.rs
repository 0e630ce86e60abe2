//! Makes members catch up around calls whose results no revision protects.
//!
//! A client of one member sees its own changes. Through a gateway, its next call may reach a member that has not applied
//! them. `monotonic_reads` notices that for keys, but not for users, tokens, members, leases or a snapshot. A
//! linearizable read makes a member catch up. Each wait is bounded, so these calls also work without a quorum.

use std::sync::Arc;

use forebay_proto::methods::{Effect, Method, RequiredRights, Rpc};
use futures::future::join_all;
use tokio::time::{self, Instant};

use super::wait_deadline;
use crate::upstream::{
    EndpointRank,
    connections::connection::Connection,
    endpoint::Endpoint,
    health::{leader_check::leader_report, liveness::LeaderReport, stall_check},
    pool::PoolState,
};

/// Returns true if the call returns whatever its member has applied.
pub(super) fn reads_local_state(rpc: Rpc) -> bool {
    matches!(rpc, Rpc::LeaseLeases | Rpc::Snapshot | Rpc::Hash | Rpc::HashKV)
}

/// Returns true if members decide later calls by what this one changes, without asking the leader.
pub(super) fn changes_local_state(method: &Method) -> bool {
    let changes_members =
        matches!(method.rpc, Rpc::MemberAdd | Rpc::MemberRemove | Rpc::MemberUpdate | Rpc::MemberPromote);
    let changes_auth = method.effect == Effect::Mutation && method.rights == RequiredRights::Apply;
    changes_members || changes_auth || matches!(method.rpc, Rpc::Authenticate | Rpc::Compact)
}

impl PoolState {
    /// Lets a member catch up before it gets a call, if earlier calls may have gone to another member.
    pub(super) async fn catch_up(&self, connection: &Arc<Connection>, deadline: Option<Instant>) {
        let endpoint = &connection.endpoint;
        if self.endpoints.load().len() > 1 || endpoint.hidden_members.are_several() {
            let _ = time::timeout_at(until(endpoint, deadline), stall_check::read_on(connection)).await;
        }
    }

    /// Lets the members that take calls catch up with the one that has answered. One that does not gets a stall check,
    /// so that later calls avoid it.
    pub(super) async fn catch_up_others(&self, answered: &Endpoint, deadline: Option<Instant>) {
        let all = Arc::clone(&self.endpoints.load());
        let others = all.iter().filter(|other| other.index != answered.index);
        let catch_up = async |other: &Arc<Endpoint>| {
            let is_late = async {
                leader_report(other).await == LeaderReport::HasLeader && stall_check::read(other).await.is_none()
            };
            if time::timeout_at(until(other, deadline), is_late).await.unwrap_or(true) {
                stall_check::begin(other, &all);
            }
        };
        join_all(others.filter(|other| other.present_rank() == EndpointRank::Good).map(catch_up)).await;
    }
}

fn until(endpoint: &Endpoint, deadline: Option<Instant>) -> Instant {
    wait_deadline(Instant::now(), endpoint.round_trip.extend(stall_check::READ_MAX), deadline)
}
