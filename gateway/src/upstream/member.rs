//! Single members of the upstream, for calls that each member has to get.

use std::sync::Arc;

use forebay_edge::{Api, Body, Request, Response, grpc};
use forebay_proto::{
    Error,
    methods::{HEALTH_CHECK, Method},
};
use http::{HeaderValue, header::CONTENT_TYPE};
use tonic::Code;

use super::{
    EndpointRank, Pool, Upstream,
    connection::{Connection, ConnectionSlot},
    endpoint::Endpoint,
    exchange::exchange,
    forward::outbound,
    liveness::{self, LeaderReport},
    upload::Upload,
};
use crate::request::{
    call::{Call, CallFailure, Handler},
    response_reader,
};

/// One member. Calls to it are never sent to another member.
pub(crate) struct UpstreamMember(MemberRoute);

enum MemberRoute {
    Remote(Arc<Endpoint>),
    Local(Api),
}

impl Upstream {
    /// Returns all members, reachable or not.
    pub(crate) fn members(&self) -> Vec<UpstreamMember> {
        match self {
            Upstream::Remote(Pool(pool)) => pool.endpoints.load().iter().cloned().map(UpstreamMember::at).collect(),
            Upstream::Local(api) => vec![UpstreamMember(MemberRoute::Local(api.clone()))],
        }
    }
}

impl UpstreamMember {
    pub(super) fn at(endpoint: Arc<Endpoint>) -> UpstreamMember {
        UpstreamMember(MemberRoute::Remote(endpoint))
    }

    /// Returns the member's report about its leader, which may be a moment old. The member has little time to answer.
    pub(crate) async fn leader_report(&self) -> LeaderReport {
        match &self.0 {
            MemberRoute::Remote(endpoint) => liveness::leader_report(endpoint).await,
            MemberRoute::Local(_) => self.check_leader().await,
        }
    }

    /// Asks the member whether it has a leader. The caller limits the time.
    pub(super) async fn check_leader(&self) -> LeaderReport {
        let Ok(response) = self.handle(leader_check()).await else { return LeaderReport::Unknown };
        let Ok(Err(trailers)) = response_reader::unary(response).await else { return LeaderReport::HasLeader };
        let status = response_reader::status(&trailers);
        match status.code() {
            _ if status.message() == Error::NoLeader.message() => LeaderReport::Leaderless,
            // This error says nothing about the leader.
            Code::Unavailable => LeaderReport::Unknown,
            // The member looks for its leader first, so any other error means that it has one.
            _ => LeaderReport::HasLeader,
        }
    }
}

impl Handler for UpstreamMember {
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let endpoint = match &self.0 {
            MemberRoute::Remote(endpoint) => endpoint,
            MemberRoute::Local(api) => return Ok(api.call(call.request).await.into()),
        };
        let is_long_running = call.method.may_last();
        let slot = if is_long_running { endpoint.reserve_stream(true).ok() } else { endpoint.pick_connection() };
        let is_used = endpoint.rank() < EndpointRank::Ourselves;
        send(slot.filter(|_| is_used).ok_or(CallFailure::Unreachable)?, *call).await
    }
}

/// Sends a call once, on this connection.
async fn send(ConnectionSlot { connection, permit }: ConnectionSlot, call: Call) -> Result<Box<Response>, CallFailure> {
    let (head, body) = call.request.into_parts();
    let upload = Upload::new(call.method, body, usize::MAX >> 1);
    let head = outbound(&head, &connection.endpoint.address, call.deadline);
    exchange(&connection, permit, call.method, head, upload).await.or_else(|(end, _)| end.without_retry())
}

/// Sends a leader check on this connection, and returns when it has a response or has failed.
pub(super) async fn wait_for_any_response(connection: &Arc<Connection>) {
    let _ = send(ConnectionSlot { connection: Arc::clone(connection), permit: None }, *leader_check()).await;
}

/// Creates the smallest call there is.
fn leader_check() -> Box<Call> {
    call_requiring_a_leader(HEALTH_CHECK, Body::full(grpc::encode(&())))
}

/// Creates a call of the gateway's own that a member refuses, or ends, while it has no leader.
pub(crate) fn call_requiring_a_leader(path: &'static str, body: Body) -> Box<Call> {
    let mut request: Request = http::Request::post(path).body(body).expect("a method's path is a URI");
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    request.headers_mut().insert(grpc::HAS_LEADER, HeaderValue::from_static("true"));
    Call::new(Method::find(path), None, None, request)
}
