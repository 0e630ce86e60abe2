//! Moves calls, and the leadership, away from a member before it is removed.
//!
//! A removed member stops at once, and cannot report the result of the writes that it has proposed. If it was the
//! leader, the other members also lose the writes that they pass to it until they have elected another one.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use forebay_edge::{Body, grpc};
use forebay_proto::{
    etcdserverpb::{MemberRemoveRequest, MoveLeaderRequest, MoveLeaderResponse, StatusRequest, StatusResponse},
    methods::STATUS,
};
use futures::future::join_all;
use prost::Message;
use tokio::{
    sync::RwLock,
    time::{sleep, timeout},
};

use crate::{
    own_calls::identity::CallerIdentity,
    request::call::Handler as _,
    response,
    upstream::{UpstreamMember, call_requiring_a_leader, endpoint::Endpoint, pool::PoolState},
};

const MOVE_LEADER: &str = "/etcdserverpb.Maintenance/MoveLeader";

/// How long the member is avoided. By then it has stopped, or the removal was refused.
const AVOIDED_FOR: Duration = Duration::from_secs(15);
/// The time in which members can finish the calls that they already have.
const DRAIN_TIME: Duration = Duration::from_millis(500);
/// The time in which all members learn of a new leader.
const SETTLE_TIME: Duration = Duration::from_millis(100);
/// Time limit for each call that prepares a removal. If one fails, the removal still takes place.
const CALL_MAX: Duration = Duration::from_secs(1);

/// Holds calls back while the leadership moves, because raft drops the writes of that moment.
#[derive(Debug, Default)]
pub(crate) struct LeaderTransfer {
    /// Spares all other calls the lock.
    may_be_running: AtomicBool,
    running: RwLock<()>,
}

impl LeaderTransfer {
    pub(crate) fn may_be_running(&self) -> bool {
        self.may_be_running.load(Ordering::Relaxed)
    }

    pub(crate) async fn finished(&self) {
        drop(self.running.read().await);
    }

    async fn run(&self, leader: &Arc<Endpoint>, target_id: u64, caller: &CallerIdentity) {
        let _running = self.running.write().await;
        self.may_be_running.store(true, Ordering::Relaxed);
        sleep(DRAIN_TIME).await;
        let has_moved = move_leader(leader, target_id, caller).await;
        let to = format!("{target_id:x}");
        tracing::info!(to, has_moved, "asked the leader to hand over before it is removed");
        sleep(SETTLE_TIME).await;
        self.may_be_running.store(false, Ordering::Relaxed);
    }
}

impl PoolState {
    /// Prepares a `MemberRemove`. Members are asked in the caller's name, so this works with auth enabled.
    pub(crate) async fn prepare_removal(&self, message: &[u8], caller: &CallerIdentity) {
        let Ok(MemberRemoveRequest { id }) = MemberRemoveRequest::decode(message) else { return };
        self.find_another_member(id).await;
        let endpoints = self.endpoints.load().to_vec();
        let statuses = endpoints.iter().map(|endpoint| async move {
            let status: StatusResponse = ask(endpoint, STATUS, &StatusRequest {}, caller).await?;
            Some((endpoint, status.header.as_ref()?.member_id, status))
        });
        let members = join_all(statuses).await.into_iter().flatten();
        let (leaving, staying): (Vec<_>, Vec<_>) = members.partition(|(_, member_id, _)| *member_id == id);
        let voters = staying.iter().filter(|(.., status)| !status.is_learner);
        let successor = voters.max_by_key(|(.., status)| status.raft_index);
        if !leaving.is_empty() && leaving.len() == endpoints.len() {
            tracing::warn!(
                member = format!("{id:x}"),
                "a client asks to remove the only member that this gateway knows; afterwards, restart the gateway \
                 with the other members in --endpoints"
            );
        }
        let (Some((endpoint, _, status)), Some(&(_, successor_id, _))) = (leaving.first(), successor) else { return };
        leaving.iter().for_each(|(endpoint, ..)| endpoint.liveness.avoid(AVOIDED_FOR));
        // A move to the leader itself changes nothing. It shows that the caller is permitted to hold up other calls.
        if status.leader == id && move_leader(endpoint, id, caller).await {
            self.leader_transfer.run(endpoint, successor_id, caller).await;
        } else {
            sleep(DRAIN_TIME).await;
        }
    }

    /// Follows the member list at once if only the leaving member is known. Afterwards, nobody could be asked for it.
    async fn find_another_member(&self, leaving_id: u64) {
        let is_another = |endpoint: &Arc<Endpoint>| endpoint.is_good() && endpoint.member_id() != Some(leaving_id);
        let knows_another = |(): &()| self.endpoints.load().iter().any(is_another);
        if !knows_another(&()) && self.sync_requests.send(()).is_ok() {
            let _ = timeout(CALL_MAX, self.changed.subscribe().wait_for(knows_another)).await;
        }
    }
}

async fn move_leader(leader: &Arc<Endpoint>, target_id: u64, caller: &CallerIdentity) -> bool {
    ask::<MoveLeaderResponse>(leader, MOVE_LEADER, &MoveLeaderRequest { target_id }, caller).await.is_some()
}

/// Sends a call to one member. Returns `None` if it fails.
async fn ask<M: Message + Default>(
    endpoint: &Arc<Endpoint>,
    path: &'static str,
    message: &impl Message,
    caller: &CallerIdentity,
) -> Option<M> {
    let mut call = call_requiring_a_leader(path, Body::full(grpc::encode(message)));
    caller.sign(call.request.headers_mut());
    let member = UpstreamMember::at(Arc::clone(endpoint));
    let response = async { response::unary(member.handle(call).await.ok()?).await.ok()?.ok() };
    M::decode(timeout(CALL_MAX, response).await.ok()??.0).ok()
}
