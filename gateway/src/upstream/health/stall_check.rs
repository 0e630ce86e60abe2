//! Detects a member that answers probes but whose log does not advance, as when its disk is stalled.
//!
//! If a member is late with its writes or with a small read, it is asked for a linearizable read. While it does not
//! answer that in time and another member does, it counts as having no leader. So calls and streams go to the others.

use std::{sync::Arc, time::Duration};

use forebay_edge::{Body, grpc};
use forebay_proto::{etcdserverpb::RangeRequest, methods::RANGE};
use futures::{StreamExt as _, stream::FuturesUnordered};

use super::{EndpointRank, liveness::LeaderReport, write_silence::WRITE_SILENCE_MAX};
use crate::{
    clock::upstream_timeout,
    own_calls::identity::denial,
    response,
    upstream::{
        connections::connection::{Connection, ConnectionSlot},
        endpoint::Endpoint,
        forward::direct_call::{call_requiring_a_leader, send},
    },
};

/// How long a near member may take for the read.
pub(crate) const READ_MAX: Duration = Duration::from_secs(1);

/// Records that a write is sent to a member. Returns true if earlier ones are overdue.
pub(crate) fn record_write(endpoint: &Endpoint) -> bool {
    endpoint.liveness.write_silence.record_write() > endpoint.round_trip.extend(WRITE_SILENCE_MAX)
}

/// Checks a member in the background until it works again, unless that is under way.
pub(crate) fn begin(endpoint: &Arc<Endpoint>, all: &Arc<Vec<Arc<Endpoint>>>) {
    if all.len() == 1 || !endpoint.liveness.begin_stall_check() {
        return;
    }
    let (endpoint, all) = (Arc::clone(endpoint), Arc::clone(all));
    tokio::spawn(async move {
        while read(&endpoint).await.is_none() && other_reads(&endpoint, &all).await {
            if endpoint.liveness.record_stall() {
                tracing::warn!(endpoint = %endpoint.address, "the endpoint is stalled; using the others");
            }
            endpoint.liveness.leave_for(LeaderReport::HasLeader);
        }
        endpoint.liveness.end_stall_check();
    });
}

/// Returns true if another member answers the read. If all are slow, there is nowhere better to go.
async fn other_reads(endpoint: &Endpoint, all: &[Arc<Endpoint>]) -> bool {
    let others = all.iter().filter(|other| other.index != endpoint.index && other.rank() == EndpointRank::Good);
    let results: FuturesUnordered<_> = others.map(read).collect();
    results.any(async |has_read| has_read == Some(true)).await
}

/// Like [`read_on`], on any connection of the endpoint.
pub(crate) async fn read(endpoint: &Arc<Endpoint>) -> Option<bool> {
    match endpoint.connections.pick().filter(|_| endpoint.rank() < EndpointRank::Ourselves) {
        Some(slot) => read_on(&slot.connection).await,
        None => Some(false),
    }
}

/// Sends a linearizable read. Returns whether the member got as far as reading, or `None` if there is no result in
/// time. The read needs no user, because etcd checks that only after the wait.
///
/// Behind a load balancer, the result holds only for this connection.
pub(crate) async fn read_on(connection: &Arc<Connection>) -> Option<bool> {
    let range = RangeRequest { key: "\0".into(), keys_only: true, ..Default::default() };
    let call = call_requiring_a_leader(RANGE, Body::full(grpc::encode(&range)));
    let slot = ConnectionSlot { connection: Arc::clone(connection), permit: None };
    let has_read = async {
        let answered = response::unary(send(slot, *call).await.ok()?).await.ok()?;
        Some(answered.err().is_none_or(|trailers| denial(response::status(&trailers).message()).is_some()))
    };
    upstream_timeout(connection.endpoint.round_trip.extend(READ_MAX), has_read)
        .await
        .ok()
        .map(Option::unwrap_or_default)
}
