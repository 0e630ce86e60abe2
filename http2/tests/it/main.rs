//! Our client and our server together, and each with the h2 library.

mod bodies;
mod connections;
mod frames;

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use forebay_http2::{
    Error, IncomingBody, PREFACE, Reason,
    client::{self, Sender, Upload},
    server,
};
use futures::FutureExt as _;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::{Body, Frame};
use http_body_util::BodyExt as _;
use rand::{Rng as _, RngExt as _};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf, duplex},
    sync::{Notify, Semaphore},
    task::JoinSet,
};

/// An empty SETTINGS frame.
const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";

fn server_settings() -> server::ServerSettings {
    server::ServerSettings {
        max_concurrent_streams: 100,
        max_header_bytes: 16 << 10,
        stream_window: 70_000,
        connection_window: 200_000,
        keepalive_interval: Duration::from_secs(100),
        keepalive_timeout: Duration::from_secs(10),
        ping_interval_min: Duration::ZERO,
        may_be_irregular: |_| false,
    }
}

fn client_settings() -> client::ClientSettings {
    client::ClientSettings {
        max_header_bytes: 16 << 10,
        stream_window: 80_000,
        connection_window: 300_000,
        keepalive_interval: Duration::from_secs(100),
        keepalive_timeout: Duration::from_secs(10),
    }
}

/// Echoes a body piece by piece, then sends its length.
struct Echo(IncomingBody, u64);

impl Body for Echo {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let frame = std::task::ready!(Pin::new(&mut self.0).poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            self.1 += frame.data_ref().map_or(0, |data| data.len() as u64);
            return Poll::Ready(Some(frame.data_ref().cloned().map(Frame::data).ok_or(Error::Unsent)));
        }
        if frame.is_some() || self.1 == u64::MAX {
            return Poll::Ready(frame);
        }
        let trailers = HeaderMap::from_iter([("x-len".parse().unwrap(), HeaderValue::from(self.1))]);
        self.1 = u64::MAX;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}

async fn echo(request: Request<IncomingBody>) -> Response<Echo> {
    if request.uri().path() == "/later" {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(request.uri().path() != "/panic", "as it was asked to");
    let (head, body) = request.into_parts();
    let mut response = Response::new(Echo(body, 0));
    response
        .headers_mut()
        .extend(head.headers.into_iter().filter(|(name, _)| name.as_ref().unwrap().as_str() == "x-echo"));
    response
}

/// Starts a server, and returns the client's end of the connection.
fn serve(settings: server::ServerSettings) -> DuplexStream {
    let (client, mut stream) = duplex(1 << 16);
    tokio::spawn(async move {
        let mut preface = [0; PREFACE.len()];
        stream.read_exact(&mut preface).await.unwrap();
        assert_eq!(preface, PREFACE);
        let _ = server::Connection::new(stream, &[], &settings, echo).await;
    });
    client
}

fn connect(stream: DuplexStream) -> Sender {
    connect_with(client_settings(), stream)
}

fn connect_with(settings: client::ClientSettings, stream: DuplexStream) -> Sender {
    let (sender, connection) = client::connect(stream, &settings);
    tokio::spawn(connection);
    sender
}

fn some_bytes() -> Bytes {
    let most = [0, 10, 10, 1000, 20_000, 500_000][rand::random_range(0..6)];
    let mut bytes = vec![0; rand::rng().random_range(0..=most)];
    rand::rng().fill_bytes(&mut bytes);
    bytes.into()
}

fn request(path: &str) -> http::request::Builder {
    Request::post(format!("http://peer{path}")).header("x-echo", "y".repeat(rand::random_range(0..200)))
}

/// Sends a body in pieces, or whole.
fn upload(data: Bytes) -> Upload {
    if rand::random() {
        return Upload::whole(data);
    }
    let (mut pieces, upload) = Upload::streaming();
    tokio::spawn(async move {
        let mut rest = data;
        while poll_fn(|cx| pieces.poll_wanted(cx)).await {
            let piece = rest.split_to(rand::random_range(0..=rest.len().min(30_000)));
            let is_last = rest.is_empty();
            pieces.put(piece, is_last);
            if is_last {
                return;
            }
        }
    });
    upload
}

async fn is_echoed(sender: Sender) {
    let data = some_bytes();
    let path = ["/", "/later"][rand::random_range(0..2)];
    let request = request(path).body(upload(data.clone())).unwrap();
    let said = request.headers()["x-echo"].clone();
    let response = sender.send(request).unwrap().await.unwrap();
    assert_eq!(response.headers()["x-echo"], said);
    let whole = response.into_body().collect().await.unwrap();
    assert_eq!(whole.trailers().unwrap()["x-len"], data.len().to_string());
    assert!(whole.to_bytes() == data);
}
