//! Sends calls without decoding their responses. Decoding a list of 300,000 keys would take more time than the server
//! needs.
//!
//! The request frame also ends the request. So headers and message are sent with one system call, where a generated
//! client needs another frame for the end.

use bytes::{BufMut as _, Bytes, BytesMut};
use http::{Method, Version, header};
use http_body_util::{BodyExt as _, Full};
use prost::Message;
use tonic::{Code, Status, body::Body};
use tower::ServiceExt as _;

use crate::client::Connection;

pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
pub const PUT: &str = "/etcdserverpb.KV/Put";
pub const DELETE_RANGE: &str = "/etcdserverpb.KV/DeleteRange";
pub const TXN: &str = "/etcdserverpb.KV/Txn";

/// The length of gRPC's message prefix: a compression flag and the message length.
const PREFIX: usize = 5;

/// Sends a request and waits for the end of the response stream.
pub async fn call(connection: &Connection, path: &'static str, request: &impl Message) -> Result<(), Status> {
    let response = connection.clone().oneshot(http_request(path, request)).await;
    let (head, mut body) = response.map_err(|error| Status::from_error(Box::new(error)))?.into_parts();
    // If a call fails before its first message, the status is in the headers.
    let mut end = Status::from_header_map(&head.headers);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Status::from_error(Box::new(error)))?;
        if let Some(trailers) = frame.trailers_ref() {
            end = Status::from_header_map(trailers);
        }
    }
    match end {
        Some(status) if status.code() == Code::Ok => Ok(()),
        Some(status) => Err(status),
        None => Err(Status::unknown(format!("the answer ended without a status, as HTTP {}", head.status))),
    }
}

fn frame(request: &impl Message) -> Bytes {
    let length = request.encoded_len();
    let mut frame = BytesMut::with_capacity(PREFIX + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).expect("a request has less than 4 GiB"));
    request.encode(&mut frame).expect("there is room");
    frame.freeze()
}

/// Returns the HTTP request of a call with one message.
pub fn http_request(path: &'static str, message: &impl Message) -> http::Request<Body> {
    let request = http::Request::builder()
        .method(Method::POST)
        .version(Version::HTTP_2)
        .uri(path)
        .header(header::TE, "trailers")
        .header(header::CONTENT_TYPE, "application/grpc");
    request.body(Body::new(Full::new(frame(message)))).expect("these are a head")
}
