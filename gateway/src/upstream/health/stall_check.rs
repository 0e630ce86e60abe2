//! Detects a member that answers probes but completes no write, as it does while its disk is stalled.
//!
//! If a member's writes stay unanswered, it is asked for a linearizable read, which needs its log to advance too. Other
//! members are preferred until it answers that in time.

use std::{sync::Arc, time::Duration};

use forebay_edge::{Body, grpc};
use forebay_proto::{etcdserverpb::RangeRequest, methods::RANGE};
use tokio::time;

use super::EndpointRank;
use crate::upstream::{
    endpoint::Endpoint,
    forward::direct_call::{call_requiring_a_leader, send_to},
    pool::Pool,
};

/// How long a near member may leave all its writes unanswered before it is checked.
const WRITE_SILENCE_MAX: Duration = Duration::from_millis(500);
/// How long a near member may take for the read.
const READ_MAX: Duration = Duration::from_secs(1);

/// Records that a write is sent to a member, and checks the member if earlier ones are overdue.
pub(crate) fn record_write(pool: &Pool, endpoint: &Arc<Endpoint>) {
    if endpoint.liveness.record_write() > endpoint.round_trip.extend(WRITE_SILENCE_MAX)
        && pool.0.endpoints.load().len() > 1
        && endpoint.liveness.begin_stall_check()
    {
        let (pool, endpoint) = (Arc::downgrade(&pool.0), Arc::clone(endpoint));
        tokio::spawn(async move {
            let read_max = endpoint.round_trip.extend(READ_MAX);
            let mut is_avoided = false;
            while !answers_read(&endpoint, read_max).await
                && let Some(pool) = pool.upgrade()
            {
                // Only one member is avoided. If all are slow, the last one would otherwise get every call.
                let is_usable = |other: &Arc<Endpoint>| other.present_rank() == other.rank();
                if !pool.endpoints.load().iter().all(|other| other.index == endpoint.index || is_usable(other)) {
                    break;
                }
                if !std::mem::replace(&mut is_avoided, true) && endpoint.present_rank() == EndpointRank::Good {
                    tracing::warn!(endpoint = %endpoint.address, "the endpoint completes no writes; preferring others");
                }
                endpoint.liveness.avoid(read_max + WRITE_SILENCE_MAX);
            }
            endpoint.liveness.end_stall_check();
        });
    }
}

/// Returns false if a linearizable read has no result in time. A refusal is a result: etcd checks the user afterwards.
async fn answers_read(endpoint: &Arc<Endpoint>, limit: Duration) -> bool {
    let read = RangeRequest { key: "\0".into(), keys_only: true, ..Default::default() };
    let call = call_requiring_a_leader(RANGE, Body::full(grpc::encode(&read)));
    time::timeout(limit, send_to(endpoint, *call)).await.is_ok()
}
