//! Sends a call to one particular endpoint, without a retry.

use std::time::Duration;

use forebay_edge::{Body, Request, Response, grpc};
use forebay_proto::methods::Method;
use http::{HeaderValue, header::CONTENT_TYPE};

use super::{exchange::exchange, upload::Upload};
use crate::{
    request::call::{Call, CallFailure},
    upstream::{
        EndpointRank,
        connections::{StreamKind, connection::ConnectionSlot},
        endpoint::Endpoint,
    },
};

/// Sends a call once, on one of this endpoint's connections.
pub(crate) async fn send_to(endpoint: &Endpoint, call: Call) -> Result<Box<Response>, CallFailure> {
    let slot = if call.method.may_last() {
        endpoint.connections.reserve_stream(StreamKind::KeepAlive, Duration::MAX).ok()
    } else {
        endpoint.connections.pick()
    };
    let is_used = endpoint.rank() < EndpointRank::Ourselves;
    send(slot.filter(|_| is_used).ok_or(CallFailure::Unreachable)?, call).await
}

/// Sends a call once, on this connection.
pub(crate) async fn send(
    ConnectionSlot { connection, permit }: ConnectionSlot,
    call: Call,
) -> Result<Box<Response>, CallFailure> {
    let (head, body) = call.request.into_parts();
    let upload = Upload::new(call.method, body, usize::MAX >> 1);
    exchange(&connection, permit, call.method, &head, call.deadline, upload)
        .await
        .or_else(|(end, _)| end.without_retry())
}

/// Creates a call of the gateway's own.
pub(crate) fn own_call(path: &'static str, body: Body) -> Box<Call> {
    let mut request: Request = http::Request::post(path).body(body).expect("a method's path is a URI");
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    Call::new(Method::find(path), None, None, request)
}

/// Creates a call of the gateway's own that a member refuses, or ends, while it has no leader.
pub(crate) fn call_requiring_a_leader(path: &'static str, body: Body) -> Box<Call> {
    let mut call = own_call(path, body);
    call.request.headers_mut().insert(grpc::HAS_LEADER, HeaderValue::from_static("true"));
    call
}
