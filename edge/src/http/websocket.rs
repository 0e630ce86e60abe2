//! The JSON API over a websocket. Each message from the client is a value of the request's body, and each line of the
//! response is a message to the client.
//!
//! Web pages can use streams this way. They cannot set header fields, so the token may also come as a subprotocol or a
//! cookie.

mod bounded_connection;

use std::{sync::Arc, time::Duration};

use ::http::{
    HeaderMap, HeaderName, HeaderValue, Method, StatusCode,
    header::{
        AUTHORIZATION, CONNECTION, COOKIE, HOST, ORIGIN, REFERER, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
        SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE, USER_AGENT,
    },
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{Bytes, BytesMut};
use forebay_proto::json::Route;
use futures::{Sink, SinkExt as _, Stream, StreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::{
    io::{self, AsyncRead, AsyncWrite, AsyncWriteExt as _},
    sync::mpsc,
    time,
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        self, Message, Utf8Bytes,
        error::CapacityError,
        handshake::derive_accept_key,
        protocol::{
            CloseFrame, Role, WebSocketConfig,
            frame::{
                self,
                coding::{CloseCode, Data, OpCode},
            },
        },
    },
};

use self::bounded_connection::{BoundedConnection, PartialMessageSize};
use super::{
    FORWARDED_FOR, HttpState,
    json_api::too_large,
    plain_response::{empty, plain_error},
};
use crate::{Body, BoxError, Request, Response, http1::Upgrade, listener::RequestMemory};

/// Header fields of the handshake that are copied to the call, besides metadata. Policies can name clients by their
/// agent, by metadata, and by the address that a proxy reports.
const FORWARDED: [HeaderName; 5] = [ORIGIN, REFERER, HOST, USER_AGENT, FORWARDED_FOR];

/// How many messages may wait for the call. While they wait, the socket is still read, so that a close is noticed.
const QUEUED_MAX: usize = 32;
/// A longer message waits until the queue is empty, which bounds the queue's memory.
const QUEUED_BYTES_MAX: usize = 1 << 10;
/// How long the call may leave a message unread before the next one is received.
const READ_AHEAD_DELAY: Duration = Duration::from_millis(100);

/// The size of an idle connection's buffers. Larger messages use more memory while they are handled.
const BUFFER_BYTES: usize = 4 << 10;
/// A longer message is sent in fragments, because the library's write buffer keeps the size of the longest frame.
const FRAME_BYTES_MAX: usize = 64 << 10;

/// How long a client may take to answer the Close frame. The socket may hold megabytes of the response before it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns true if a request asks for an upgrade to a websocket.
pub(super) fn is_upgrade(request: &Request) -> bool {
    has_token(request.headers(), &CONNECTION, "upgrade") && has_token(request.headers(), &UPGRADE, "websocket")
}

fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|part| part.trim().eq_ignore_ascii_case(token))
}

/// The response to a failed handshake.
pub(super) fn refusal(status: StatusCode) -> Response {
    let mut response = plain_error(status, status.canonical_reason().unwrap_or_default());
    response.headers_mut().insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
    response
}

/// Completes the handshake, and serves the websocket in its own task. The error is the status with which to refuse the
/// request.
pub(super) fn upgrade(shared: Arc<HttpState>, path: &str, request: &mut Request) -> Result<Response, StatusCode> {
    let headers = request.headers();
    if request.method() != Method::GET {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    let key = headers.get(SEC_WEBSOCKET_KEY).filter(|key| STANDARD.decode(key).is_ok_and(|key| key.len() == 16));
    let Some(key) = key.filter(|_| has_token(headers, &SEC_WEBSOCKET_VERSION, "13")) else {
        return Err(StatusCode::BAD_REQUEST);
    };
    // The listener does not count a websocket as one of its connections, so websockets have their own limit.
    let Ok(permit) = shared.websockets.clone().try_acquire_owned() else {
        return Err(StatusCode::SERVICE_UNAVAILABLE);
    };

    let mut response = empty(StatusCode::SWITCHING_PROTOCOLS);
    let accept = HeaderValue::try_from(derive_accept_key(key.as_bytes())).expect("base64 is printable");
    response.headers_mut().insert(SEC_WEBSOCKET_ACCEPT, accept);
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static("websocket"));
    let protocol = headers.get(SEC_WEBSOCKET_PROTOCOL).and_then(|protocol| protocol.to_str().ok());
    if protocol.is_some_and(|protocol| protocol.starts_with("Bearer")) {
        response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }

    let (values, body) = mpsc::channel(QUEUED_MAX);
    let call = call(request, body);
    let path = path.to_owned();
    let memory = RequestMemory::of(request.extensions());
    let upgrade = request.extensions_mut().remove::<Upgrade>();
    tokio::spawn(async move {
        let _permit = permit;
        let Some(upgrade) = upgrade else { return };
        let Some(connection) = upgrade.upgraded().await else { return };
        memory.release_connection();
        let partial = PartialMessageSize::default();
        let connection = BoundedConnection::new(connection, partial.clone(), memory.of_request());
        let config = WebSocketConfig::default()
            .read_buffer_size(BUFFER_BYTES)
            .write_buffer_size(BUFFER_BYTES)
            .max_message_size(Some(shared.json_bytes_max()))
            .max_frame_size(Some(shared.json_bytes_max()));
        let socket = WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await;
        let (mut sink, mut stream) = socket.split();
        let one_value = Route::find(&path).is_none_or(|route| !route.client_streaming());
        // When the client or the call ends, the other one ends too. Dropping the call releases everything that it
        // holds.
        let oversized = tokio::select! {
            oversized = receive(&mut stream, &partial, Some(values), one_value) => oversized,
            () = memory.aborted() => return,
            _ = answer(&shared, &path, call, &mut sink) => None,
        };
        if let Some(bytes) = oversized {
            let socket = sink.reunite(stream).expect("invariant: both halves are of one socket");
            let status = too_large(bytes as u64, shared.json_bytes_max());
            tokio::select! {
                _ = time::timeout(CLOSE_TIMEOUT, refuse_message(socket, status.message())) => return,
                () = memory.aborted() => return,
            }
        }
        let close = async {
            // This also answers the client's Close frame. Without the answer, a browser reports an abnormal closure.
            sink.close().await.ok()?;
            // A ping to a closed socket causes a reset, which discards the part of the response that is not sent yet.
            receive(&mut stream, &partial, None, true).await
        };
        tokio::select! {
            _ = time::timeout(CLOSE_TIMEOUT, close) => {}
            () = memory.aborted() => {}
        }
    });
    Ok(response)
}

/// Closes a websocket because of a message that is too large. The rest of it is read, because the client would
/// otherwise get a reset instead of the reason.
async fn refuse_message<S: AsyncRead + AsyncWrite + Unpin>(
    mut socket: WebSocketStream<BoundedConnection<S>>,
    reason: &str,
) -> Result<(), BoxError> {
    socket.close(Some(CloseFrame { code: CloseCode::Size, reason: reason.into() })).await?;
    let mut connection = socket.into_inner().into_inner();
    connection.shutdown().await?;
    io::copy(&mut connection, &mut io::sink()).await?;
    Ok(())
}

/// The request that the websocket carries.
fn call(handshake: &Request, body: mpsc::Receiver<Bytes>) -> Request {
    let frames = stream::unfold(body, |mut body| async move { body.recv().await.map(|value| (value, body)) });
    let mut call = Request::new(Body::new(StreamBody::new(frames.map(|value| Ok::<_, BoxError>(Frame::data(value))))));
    *call.method_mut() = Method::POST;
    *call.extensions_mut() = handshake.extensions().clone();
    for (name, value) in handshake.headers() {
        if FORWARDED.contains(name) || name.as_str().starts_with("grpc-metadata-") {
            call.headers_mut().append(name, value.clone());
        }
    }
    if let Some(token) = token(handshake.headers()) {
        call.headers_mut().insert(AUTHORIZATION, token);
    }
    call
}

/// The value for `Authorization`, from the cookie, the subprotocol or that field of the handshake.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let cookies = headers.get_all(COOKIE).iter().filter_map(|cookies| cookies.to_str().ok());
    let cookie = cookies.flat_map(|cookies| cookies.split(';')).find_map(|cookie| cookie.trim().strip_prefix("token="));
    let protocol = || headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?.split_once("Bearer,").map(|(_, token)| token);
    let Some(token) = cookie.or_else(protocol) else { return headers.get(AUTHORIZATION).cloned() };
    HeaderValue::try_from(format!("Bearer {}", token.trim_matches([' ', '"']))).ok()
}

/// Passes each message on as a value, until the client leaves. If the method takes one value, the body ends after the
/// first message, so that the call begins. Returns the size of a message that was too large.
async fn receive(
    mut stream: impl Stream<Item = Result<Message, tungstenite::Error>> + Unpin,
    partial: &PartialMessageSize,
    mut values: Option<mpsc::Sender<Bytes>>,
    one_value: bool,
) -> Option<usize> {
    loop {
        let message = match stream.next().await? {
            Ok(message) => message,
            Err(tungstenite::Error::Capacity(CapacityError::MessageTooLong { size, .. })) => return Some(size),
            Err(_) => return None,
        };
        let value = match message {
            Message::Text(text) => Bytes::from(text),
            Message::Binary(bytes) => bytes,
            Message::Close(_) => return None,
            Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => {
                partial.skip_control_frame(message.len());
                continue;
            }
        };
        if let Some(open) = &values {
            // A number has no end of its own, so white space must follow the value.
            let mut line = BytesMut::from(value);
            line.extend_from_slice(b"\n");
            let room = open.reserve_many(if line.len() > QUEUED_BYTES_MAX { QUEUED_MAX } else { 1 }).await;
            let sent = room.ok().and_then(|mut room| room.next()).map(|slot| slot.send(line.freeze()));
            // The call may still be sending its response after it has stopped reading values.
            if sent.is_none() || one_value {
                values = None;
            }
        }
        partial.clear();
        // A close ends the call, so it should not overtake the messages before it.
        if let Some(open) = &values {
            let _ = time::timeout(READ_AHEAD_DELAY, open.reserve_many(QUEUED_MAX)).await;
        }
    }
}

/// Makes the call, and sends each line of its response.
async fn answer(
    shared: &HttpState,
    path: &str,
    call: Request,
    sink: &mut (impl Sink<Message, Error = tungstenite::Error> + Unpin),
) -> Result<(), BoxError> {
    let memory = RequestMemory::of(call.extensions());
    let mut body = shared.json(path, call).await.into_body();
    // A body that fails has named the reason in its last line.
    while let Some(Ok(frame)) = body.frame().await {
        // No line spans two frames.
        let Ok(lines) = frame.into_data() else { continue };
        for line in lines.split(|byte| *byte == b'\n') {
            send(sink, lines.slice_ref(line), &memory).await?;
        }
    }
    Ok(())
}

/// Sends a line as a message, unless it is empty.
async fn send(
    sink: &mut (impl Sink<Message, Error = tungstenite::Error> + Unpin),
    line: Bytes,
    memory: &RequestMemory,
) -> Result<(), BoxError> {
    let mut rest = Bytes::from(Utf8Bytes::try_from(line)?);
    let mut kind = Data::Text;
    while !rest.is_empty() {
        let payload = rest.split_to(rest.len().min(FRAME_BYTES_MAX));
        memory.record_transfer(payload.len());
        sink.send(Message::Frame(frame::Frame::message(payload, OpCode::Data(kind), rest.is_empty()))).await?;
        kind = Data::Continue;
    }
    Ok(())
}
