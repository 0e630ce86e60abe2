//! Sends a call to one particular endpoint, without a retry.

use forebay_edge::{Body, Request, Response, grpc};
use forebay_proto::methods::Method;
use http::{HeaderValue, header::CONTENT_TYPE};

use super::{
    EndpointRank, connection::ConnectionSlot, endpoint::Endpoint, exchange::exchange, request_head::outbound,
    upload::Upload,
};
use crate::request::call::{Call, CallFailure};

/// Sends a call once, on one of this endpoint's connections.
pub(super) async fn send_to(endpoint: &Endpoint, call: Call) -> Result<Box<Response>, CallFailure> {
    let slot = if call.method.may_last() { endpoint.reserve_stream(true).ok() } else { endpoint.pick_connection() };
    let is_used = endpoint.rank() < EndpointRank::Ourselves;
    send(slot.filter(|_| is_used).ok_or(CallFailure::Unreachable)?, call).await
}

/// Sends a call once, on this connection.
pub(super) async fn send(
    ConnectionSlot { connection, permit }: ConnectionSlot,
    call: Call,
) -> Result<Box<Response>, CallFailure> {
    let (head, body) = call.request.into_parts();
    let upload = Upload::new(call.method, body, usize::MAX >> 1);
    let head = outbound(&head, &connection.endpoint.address, call.deadline);
    exchange(&connection, permit, call.method, head, upload).await.or_else(|(end, _)| end.without_retry())
}

/// Creates a call of the gateway's own that a member refuses, or ends, while it has no leader.
pub(crate) fn call_requiring_a_leader(path: &'static str, body: Body) -> Box<Call> {
    let mut request: Request = http::Request::post(path).body(body).expect("a method's path is a URI");
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    request.headers_mut().insert(grpc::HAS_LEADER, HeaderValue::from_static("true"));
    Call::new(Method::find(path), None, None, request)
}
