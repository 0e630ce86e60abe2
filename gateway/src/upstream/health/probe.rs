//! Checks the health of an endpoint.
//!
//! `grpc.health.v1.Health/Check` tells whether the member serves. `Maintenance/Status` tells whether it knows a leader
//! and whether it is a learner, and names its cluster. Both are cheap in every release from 3.4 on.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_edge::{Body, Response, grpc};
use forebay_proto::{
    Error,
    etcdserverpb::{
        RangeRequest, RangeResponse, ResponseHeader, StatusRequest, StatusResponse, WatchCreateRequest, WatchRequest,
        WatchResponse, watch_request::RequestUnion,
    },
    health::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus},
    methods::{HEALTH_CHECK, RANGE, STATUS, WATCH},
};
use futures::{FutureExt as _, TryFutureExt as _};
use prost::Message;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{EndpointHealth, EndpointRank};
use crate::{
    clock::upstream_timeout,
    gateway_id::{LOOP, VIA},
    own_calls::identity::needs_user,
    request::call::Call,
    response::{self, ResponsePart, ResponseReader},
    upstream::{
        connections::connection::Connection,
        forward::{
            BAD_GATEWAYS_MAX,
            direct_call::{call_requiring_a_leader, own_call},
            exchange::{ExchangeError, exchange},
            upload::Upload,
        },
    },
};

/// Time limit for the read that finds out whether a member has a leader.
const READ_MAX: Duration = Duration::from_secs(1);

/// Returns the health that the endpoint reports, or [`EndpointRank::Doubtful`] if it reports none. The caller limits
/// the time.
pub(crate) async fn probe(connection: &Arc<Connection>, via: &http::HeaderValue) -> EndpointHealth {
    let check = async {
        let began = Instant::now();
        let checked =
            call_unary::<HealthCheckResponse>(connection, HEALTH_CHECK, &HealthCheckRequest::default(), via).await;
        if !checked.as_ref().is_err_and(|status| status.code() == Code::Unavailable) {
            connection.endpoint.round_trip.record(began.elapsed());
        }
        match checked {
            Ok(response) if response.status() != ServingStatus::Serving => {
                Err(EndpointHealth { is_not_serving: true, ..EndpointHealth::of(EndpointRank::Doubtful) })
            }
            Err(status) if is_loop(&status) => Err(EndpointHealth::of(EndpointRank::Ourselves)),
            Err(status) if status.code() == Code::Unavailable => Err(EndpointHealth::failed(&status)),
            // Not every etcd-compatible server has the service.
            Ok(_) | Err(_) => Ok(()),
        }
    };
    // Calls are sent together, because a distant member would not answer one after the other in time. But etcd returns
    // no status while it defragments, so a failed check ends both, and the next probes begin with the check alone.
    let status = call_unary::<StatusResponse>(connection, STATUS, &StatusRequest {}, via).map(Ok);
    let probed = match connection.endpoint.health().is_not_serving {
        true => check.and_then(|()| status).await,
        false => tokio::try_join!(check, status).map(|((), status)| status),
    };
    let status = match probed {
        Ok(status) => status,
        Err(health) => return health,
    };
    match status {
        Ok(status) => {
            let health = match (status.is_learner, status.leader) {
                (true, _) => EndpointHealth::of_learner(),
                (false, 0) => EndpointHealth::of(EndpointRank::Leaderless),
                (false, _) => EndpointHealth::of(EndpointRank::Good),
            };
            let ResponseHeader { cluster_id, member_id, .. } = status.header.unwrap_or_default();
            EndpointHealth { status: Some(Arc::new(status)), cluster_id, member_id, ..health }
        }
        Err(status) if is_loop(&status) => EndpointHealth::of(EndpointRank::Ourselves),
        Err(status) if status.code() == Code::Unavailable => EndpointHealth::failed(&status),
        // With auth enabled, a member returns its status only to authenticated users, or only to root.
        Err(status) if needs_user(&status) => {
            let (header, health) = tokio::join!(header_by_refusal(connection, via), health_by_refusal(connection, via));
            let ResponseHeader { cluster_id, member_id, .. } = header.unwrap_or_default();
            EndpointHealth { cluster_id, member_id, ..health }
        }
        // The member responds. Its refusal to return a status is no reason to avoid it.
        Err(_) => EndpointHealth::of(EndpointRank::Good),
    }
}

/// Finds the health of a member by a read without a user. Before the member checks the user, it reports that it has no
/// leader or is a learner.
async fn health_by_refusal(connection: &Arc<Connection>, via: &http::HeaderValue) -> EndpointHealth {
    let read = RangeRequest { key: "\0".into(), limit: 1, keys_only: true, ..Default::default() };
    let read_max = connection.endpoint.round_trip.extend(READ_MAX);
    let Ok(answered) = upstream_timeout(read_max, call_unary::<RangeResponse>(connection, RANGE, &read, via)).await
    else {
        return EndpointHealth::of(EndpointRank::Leaderless);
    };
    let refused = answered.err();
    let is_error = |error: Error| refused.as_ref().is_some_and(|status| error.matches(status));
    if is_error(Error::NoLeader) {
        EndpointHealth::of(EndpointRank::Leaderless)
    } else if is_error(Error::NotSupportedForLearner) {
        EndpointHealth::of_learner()
    } else {
        EndpointHealth::of(EndpointRank::Good)
    }
}

/// Finds the IDs of a member and its cluster by a watch without a user. Its refusal is the only one that has a response
/// header.
async fn header_by_refusal(connection: &Arc<Connection>, via: &http::HeaderValue) -> Option<ResponseHeader> {
    let create = WatchCreateRequest { key: "\0".into(), ..Default::default() };
    let watch = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut responses = ResponseReader::new(*call(connection, WATCH, &watch, via).await.ok()?);
    let ResponsePart::Message(refusal) = responses.next().await.ok()? else { return None };
    decode::<WatchResponse>(refusal).ok()?.header
}

fn is_loop(status: &Status) -> bool {
    status.message() == LOOP
}

async fn call(
    connection: &Arc<Connection>,
    path: &'static str,
    message: &impl Message,
    via: &http::HeaderValue,
) -> Result<Box<Response>, Status> {
    let new_call = if path == RANGE { call_requiring_a_leader } else { own_call };
    let Call { method, mut request, .. } = *new_call(path, Body::empty());
    request.headers_mut().insert(VIA, via.clone());
    let (head, mut attempts) = (request.into_parts().0, 1);
    let response = loop {
        let upload = Upload::new(method, Body::full(grpc::encode(message)), usize::MAX >> 1);
        match exchange(connection, None, method, &head, None, upload).await {
            Err((ExchangeError::BadGateway(_), _)) if attempts < BAD_GATEWAYS_MAX => attempts += 1,
            response => break response,
        }
    };
    response.or_else(|(end, _)| end.without_retry()).map_err(|failure| Status::unavailable(failure.to_string()))
}

async fn call_unary<M: Message + Default>(
    connection: &Arc<Connection>,
    path: &'static str,
    message: &impl Message,
    via: &http::HeaderValue,
) -> Result<M, Status> {
    let response = call(connection, path, message, via).await?;
    let answered = response::unary(response).await.map_err(|failure| Status::unavailable(failure.to_string()))?;
    match answered {
        Ok((message, _)) => decode(message),
        Err(trailers) => Err(response::status(&trailers)),
    }
}

fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::internal(error.to_string()))
}
