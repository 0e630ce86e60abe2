//! gRPC framing: a prefix of five bytes before each message, and a status after the last one.
//!
//! tonic's codecs would encode each response into another buffer. Our responses are already encoded (see `keyspace`),
//! so they are only framed here. Limits and error texts are those of grpc-go, because etcd's clients know them.

mod delayed_head;
mod go_framing;
mod inflate;
mod messages;
#[cfg(test)]
mod tests;

use std::{
    sync::LazyLock,
    time::{Duration, Instant},
};

use base64::Engine as _;
use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;
use tonic::{Code, Status};

pub use self::{
    go_framing::call_with_go_framing,
    inflate::inflated,
    messages::{MessageScanner, Messages, ResponseMessages},
};
use crate::{Body, Request, Response};

/// The trailer with the code of a status.
pub const STATUS: HeaderName = HeaderName::from_static("grpc-status");
/// The trailer with the text of a status.
pub const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
/// The trailer with the details of a status.
pub const DETAILS: HeaderName = HeaderName::from_static("grpc-status-details-bin");
/// The header with the time that the caller waits.
pub const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// The header with the compression of the messages.
pub const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// etcd's metadata key for the release of the client library.
pub const CLIENT_API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
/// etcd's metadata key that lets a call fail if the member has no leader.
pub const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// The length of the prefix of a message: a compression flag, and the length of the message in big-endian order.
pub const PREFIX: usize = 5;

/// A buffer for a message of `len` bytes, with the prefix already written.
pub fn frame(len: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(PREFIX + len);
    out.put_slice(&prefix(len));
    out
}

/// The prefix of a message of `len` bytes.
pub fn prefix(len: usize) -> [u8; PREFIX] {
    let [a, b, c, d] = u32::try_from(len).expect("gRPC messages are below 4 GiB").to_be_bytes();
    [0, a, b, c, d]
}

/// An encoded message with its prefix.
pub fn framed(message: &[u8]) -> Bytes {
    let mut out = frame(message.len());
    out.put_slice(message);
    out.freeze()
}

/// Encodes a message with its prefix.
pub fn encode(message: &impl Message) -> Bytes {
    let mut out = frame(message.encoded_len());
    message.encode(&mut out).expect("the buffer has the encoded length");
    out.freeze()
}

/// The trailers of most responses. Copying them is faster than building them, which hashes the name.
pub(crate) static OK: LazyLock<HeaderMap> = LazyLock::new(|| trailers(&Status::ok("")));

/// A response with these frames and the status OK.
pub fn reply(frames: Bytes) -> Response {
    respond(Body::ok(frames))
}

/// A response with one message and the status OK.
pub fn reply_message(message: &impl Message) -> Response {
    reply(encode(message))
}

/// A response whose body has its own trailers.
pub fn respond(body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// A response that is only a status.
pub fn refuse(status: Status) -> Response {
    let mut response = respond(Body::empty());
    response.headers_mut().extend(trailers(&status));
    response
}

/// The trailers for a status.
pub fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    trailers.insert(STATUS, HeaderValue::from(status.code() as i32));
    if !status.message().is_empty() {
        trailers.insert(MESSAGE, percent_encoded(status.message()));
    }
    if !status.details().is_empty() {
        let details = base64::engine::general_purpose::STANDARD_NO_PAD.encode(status.details());
        let details = HeaderValue::try_from(details).expect("base64 is ASCII");
        trailers.insert(DETAILS, details);
    }
    trailers
}

/// Encodes a status text for a header field: all bytes except printable ASCII, and `%`, are percent-encoded.
fn percent_encoded(message: &str) -> HeaderValue {
    const ENCODED: &AsciiSet = &CONTROLS.add(b'%');
    let encoded = utf8_percent_encode(message, ENCODED).to_string();
    HeaderValue::try_from(encoded).expect("printable ASCII is a header value")
}

/// The error for an unknown method, with grpc-go's text.
pub fn unknown_method(path: &str) -> Status {
    match path.strip_prefix('/').and_then(|path| path.rsplit_once('/')) {
        None => Status::unimplemented(format!("malformed method name: {path:?}")),
        Some((service, method)) if KNOWN_SERVICES.contains(&service) => {
            Status::unimplemented(format!("unknown method {method} for service {service}"))
        }
        Some((service, _)) => Status::unimplemented(format!("unknown service {service}")),
    }
}

/// Services that are known. For these, the error names the method as unknown.
const KNOWN_SERVICES: [&str; 9] = [
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Auth",
    "v3lockpb.Lock",
    "v3electionpb.Election",
    "grpc.health.v1.Health",
];

/// The first value of a header field. Calls have few fields, so comparing the names is faster than hashing one.
pub fn field<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Option<&'h HeaderValue> {
    const FEW: usize = 16;
    match headers.len() <= FEW {
        true => headers.iter().find_map(|(known, value)| (known == name).then_some(value)),
        false => headers.get(name),
    }
}

/// Returns true if the call must fail when the member that serves it has no leader. The client requests this in etcd's
/// metadata.
pub fn requires_leader(headers: &HeaderMap) -> bool {
    field(headers, &HAS_LEADER).is_some_and(|value| value == "true")
}

/// The code in trailers or in a trailers-only response; `None` for the head of an ordinary response.
pub fn code(headers: &HeaderMap) -> Option<Code> {
    if std::ptr::eq(headers, &raw const *OK) {
        return Some(Code::Ok);
    }
    field(headers, &STATUS).map(|value| Code::from_bytes(value.as_bytes()))
}

/// The time at which the caller stops waiting, from `grpc-timeout`; `None` if there is no timeout.
///
/// A malformed timeout gives the same error as in grpc-go. One that is used up is an error too.
pub fn deadline(headers: &HeaderMap, now: Instant) -> Result<Option<Instant>, Status> {
    let Some(value) = field(headers, &TIMEOUT) else { return Ok(None) };
    let text = value.to_str().unwrap_or_default();
    let timeout = parse_timeout(text).ok_or_else(|| {
        Status::internal(format!("malformed grpc-timeout: transport: timeout unit is not recognized: {text:?}"))
    })?;
    check_timeout(timeout)?;
    Ok(now.checked_add(timeout))
}

/// Fails if the caller no longer waits, so that its call does not begin and change data. A timer would notice that only
/// after a millisecond.
pub(crate) fn check_timeout(timeout: Duration) -> Result<(), Status> {
    if timeout < Duration::from_micros(1) { Err(deadline_exceeded()) } else { Ok(()) }
}

/// The error of a call that has reached its caller's deadline.
pub fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let amount: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(amount * 3600),
        "M" => Duration::from_secs(amount * 60),
        "S" => Duration::from_secs(amount),
        "m" => Duration::from_millis(amount),
        "u" => Duration::from_micros(amount),
        "n" => Duration::from_nanos(amount),
        _ => return None,
    })
}

/// Reads the message of a unary call.
///
/// `max` is the largest size in bytes. It is compared with the prefix before the message is buffered.
pub async fn unary<M: Message + Default>(request: Request, max: usize) -> Result<(http::request::Parts, M), Status> {
    let (parts, bytes) = unary_bytes(request, max).await?;
    Ok((parts, M::decode(bytes).map_err(malformed)?))
}

/// Like [`unary`], without decoding the message.
pub async fn unary_bytes(request: Request, max: usize) -> Result<(http::request::Parts, Bytes), Status> {
    let (parts, body) = request.into_parts();
    if let Some(message) = body.message(max) {
        return Ok((parts, message));
    }
    let mut messages = Messages::<()>::new(&parts.headers, body, max);
    match messages.next_bytes().await? {
        Some(bytes) => Ok((parts, bytes)),
        None => Err(Status::internal("EOF")),
    }
}

/// The error for a message that cannot be decoded.
pub fn malformed(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("grpc: error unmarshalling request: {error}"))
}
