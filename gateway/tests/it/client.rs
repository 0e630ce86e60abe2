//! A gRPC client that calls an [`Api`] in this process and returns everything that it received.

use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use forebay_edge::{Api, Body, BoxError, Request, Response, grpc};
use forebay_proto::methods::WATCH;
use http::HeaderMap;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
pub(crate) const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";

/// A complete response.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct CallResult {
    pub(crate) headers: HeaderMap,
    pub(crate) messages: Vec<Bytes>,
    pub(crate) trailers: HeaderMap,
}

impl CallResult {
    /// Returns code and text, from the trailers or the headers.
    pub(crate) fn status(&self) -> (i32, String) {
        let headers = if self.trailers.contains_key("grpc-status") { &self.trailers } else { &self.headers };
        let code = headers.get("grpc-status").expect("an answer has a status").to_str().unwrap().parse().unwrap();
        let status = tonic::Status::from_header_map(headers).expect("a status");
        (code, status.message().to_owned())
    }
}

/// Creates a request with one framed message.
pub(crate) fn request(path: &str, message: impl Into<Bytes>) -> Request {
    with_body(path, Body::full(grpc::framed(&message.into())))
}

/// Creates a request with any body.
pub(crate) fn with_body(path: &str, body: Body) -> Request {
    http::Request::post(path)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("user-agent", "grpc-go/1.79.3")
        .body(body)
        .unwrap()
}

/// Adds a `grpc-timeout`.
pub(crate) fn within(mut request: Request, timeout: Duration) -> Request {
    let value = format!("{}u", timeout.as_micros()).parse().unwrap();
    request.headers_mut().insert("grpc-timeout", value);
    request
}

/// Sends a request and collects the complete response.
pub(crate) async fn call(api: &Api, request: Request) -> CallResult {
    collect(api.call(request).await).await
}

/// Opens a stream that the member echoes, and waits for the first echo.
pub(crate) async fn echoed_watch(api: &Api) -> (Writer, Reader) {
    let (writer, body) = Writer::new();
    writer.send("w").await;
    let mut watch = Reader::new(api.call(with_body(WATCH, body)).await.into_body());
    assert_eq!(watch.next().await.unwrap(), "w");
    (writer, watch)
}

/// Collects a complete response.
pub(crate) async fn collect(response: Response) -> CallResult {
    let (head, body) = response.into_parts();
    let mut answer = CallResult { headers: head.headers, ..CallResult::default() };
    let mut reader = Reader::new(body);
    while let Some(message) = reader.next().await {
        answer.messages.push(message);
    }
    answer.trailers = reader.trailers.unwrap_or_default();
    answer
}

/// Reads a response body message by message.
pub(crate) struct Reader {
    body: Body,
    buffer: BytesMut,
    pub(crate) trailers: Option<HeaderMap>,
}

impl Reader {
    pub(crate) fn new(body: Body) -> Reader {
        Reader { body, buffer: BytesMut::new(), trailers: None }
    }

    /// Returns the next message; `None` at the end.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        loop {
            if self.buffer.len() >= grpc::PREFIX {
                let len = u32::from_be_bytes(self.buffer[1..5].try_into().unwrap()) as usize;
                if self.buffer.len() >= grpc::PREFIX + len {
                    self.buffer.advance(grpc::PREFIX);
                    return Some(self.buffer.split_to(len).freeze());
                }
            }
            let frame = self.body.frame().await?.expect("the gateway's bodies end in trailers");
            match frame.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(frame) => self.trailers = frame.into_trailers().ok(),
            }
        }
    }

    /// Returns code and text. The body must have ended.
    pub(crate) fn status(&self) -> (i32, String) {
        CallResult { trailers: self.trailers.clone().expect("the body has ended"), ..CallResult::default() }.status()
    }
}

/// The client's side of a request stream. Dropping it half-closes the stream.
pub(crate) struct Writer(mpsc::Sender<Result<Frame<Bytes>, BoxError>>);

impl Writer {
    pub(crate) fn new() -> (Writer, Body) {
        let (sender, receiver) = mpsc::channel(16);
        (Writer(sender), Body::new(StreamBody::new(ReceiverStream::new(receiver))))
    }

    pub(crate) async fn send(&self, message: impl Into<Bytes>) {
        self.0.send(Ok(Frame::data(grpc::framed(&message.into())))).await.expect("the gateway reads");
    }

    /// Resets the stream.
    pub(crate) async fn reset(self) {
        self.0.send(Err("reset by the client".into())).await.expect("the gateway reads");
    }

    /// Waits until the gateway stops reading.
    pub(crate) async fn closed(&self) {
        self.0.closed().await;
    }
}

/// Makes a call that must succeed, and returns its response.
pub(crate) async fn succeed(api: &Api, method: &str, message: impl prost::Message) -> Bytes {
    let mut response = call(api, request(&format!("/etcdserverpb.{method}"), message.encode_to_vec())).await;
    assert_eq!(response.status(), (0, String::new()), "{method}");
    response.messages.remove(0)
}
