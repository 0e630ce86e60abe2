//! The JSON API: turns an HTTP request into a gRPC call, and the response messages into JSON.

use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use ::http::{HeaderMap, HeaderName, HeaderValue, Method, Version, header};
use bytes::Bytes;
use forebay_proto::{
    json::{Position, Route, Values},
    methods::Rpc,
};
use futures::{StreamExt as _, TryStreamExt as _};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt as _, StreamBody};
use tokio::time::{Instant, Sleep};
use tonic::{Code, Status};

use super::{
    HttpState, JsonDialect,
    counted_messages::{CountedMessages, json_len},
    metadata::Metadata,
    plain_response::with_type,
};
use crate::{
    Body, BoxError, Request, Response, blocking,
    grpc::{self, PREFIX, ResponseMessages},
    listener::{MemoryPermit, RequestBuffer, RequestMemory, SHORT, with_guard},
    tls::{JsonTlsPeer, TlsPeer},
};

/// Bytes of JSON that are buffered for each byte of the largest message. Base64 makes four bytes of three; escapes and
/// field names need the rest.
const JSON_PER_MESSAGE: usize = 4;

/// Returns true if a form asks to be treated as another method than `POST`. The API has no such methods.
fn is_overridden(headers: &HeaderMap) -> bool {
    let is_form = headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind == "application/x-www-form-urlencoded");
    let method = headers.get("x-http-method-override").map(HeaderValue::as_bytes).unwrap_or_default();
    is_form && !method.is_empty() && !method.eq_ignore_ascii_case(b"POST")
}

/// Returns true for clients that recognize errors only in the format of etcd 3.5. Patroni 3 would otherwise not log in
/// again, and lose its leader key. Its later releases read both formats.
fn needs_legacy_errors(headers: &HeaderMap) -> bool {
    let is_sent = |name: &str, agent: &[u8]| headers.get(name).is_some_and(|value| value.as_bytes().starts_with(agent));
    // etcd3-py misspells the name of the field.
    is_sent("user-agent", b"Patroni/") || is_sent("user_agent", b"etcd3-py/")
}

impl HttpState {
    /// The size of the longest JSON value that is buffered.
    pub(super) fn json_bytes_max(&self) -> usize {
        self.options.max_message_bytes.saturating_mul(JSON_PER_MESSAGE)
    }

    /// Handles a request under `/v3/`.
    pub(super) async fn json(&self, path: &str, request: Request) -> Response {
        let is_old_client = needs_legacy_errors(request.headers());
        let dialect = || if is_old_client { JsonDialect::Legacy } else { self.probes.json_dialect() };
        let error = |status: &Status| dialect().unary_error(status);
        match Route::find(path) {
            None => error(&Status::not_found("Not Found")),
            Some(_) if request.method() != Method::POST || is_overridden(request.headers()) => {
                error(&Status::unimplemented("Method Not Allowed"))
            }
            Some(route) if route.server_streaming() => match self.stream(route, request, dialect()).await {
                Ok(response) => response,
                Err(status) => error(&status),
            },
            Some(route) => {
                let takes_trailers = takes_trailers(&request);
                let (response, end) = match self.unary(route, request).await {
                    Ok(answered) => answered,
                    Err(status) => (error(&status), status),
                };
                if takes_trailers { with_trailers(response, &end) } else { response }
            }
        }
    }

    /// Makes a unary call. Returns the response, and the status that ended the call.
    async fn unary(&self, route: &'static Route, request: Request) -> Result<(Response, Status), Status> {
        let Metadata { headers, timeout } = Metadata::of(&request)?;
        let memory = RequestMemory::of(request.extensions()).for_json().collecting();
        let answer = async {
            let mut request = self.one_message(route, headers, request).await?;
            request.extensions_mut().insert(memory.clone());
            let _in_progress = memory.begin_response();
            let (headers, mut replies) = ResponseMessages::new(self.api.call(request).await);
            let len = replies.next_len().await;
            let mut permit = memory.kept();
            if !permit.is_counted() {
                // No memory was reserved while the response was made, because another process made it. So it is
                // reserved here.
                memory.hold(len).await;
                permit = memory.kept();
            }
            let message = replies.next().await.map_err(|status| match status.code() {
                Code::Ok => Status::internal("the method ended without a response"),
                _ => status,
            })?;
            match replies.next().await {
                Err(status) if status.code() == Code::Ok => Ok((headers, message, status, permit)),
                Err(status) => Err(status),
                Ok(_) => Err(Status::internal("the unary method sent more than one response")),
            }
        };
        let (headers, message, end, permit) = within(timeout, answer).await?;
        let mut json = Vec::with_capacity(json_len(message.len()));
        write_json(route, &message, &mut json)?;
        let mut response = with_type(::http::StatusCode::OK, "application/json", json).map(|body| body.holding(permit));
        forward_headers(&headers, response.headers_mut());
        Ok((response, end))
    }

    /// Makes a streaming call. The HTTP status depends on the first message, so the response's head waits for that
    /// message.
    async fn stream(&self, route: &'static Route, request: Request, dialect: JsonDialect) -> Result<Response, Status> {
        let Metadata { headers, timeout } = Metadata::of(&request)?;
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        let memory = RequestMemory::of(request.extensions()).for_json();
        let first = within(timeout, async {
            let mut request = if route.client_streaming() {
                self.message_stream(route, headers, request).await?
            } else {
                self.one_message(route, headers, request).await?
            };
            request.extensions_mut().insert(memory.clone());
            let (headers, replies) = ResponseMessages::new(self.api.call(request).await);
            let mut replies = CountedMessages::new(replies, &memory);
            let first = poll_fn(|cx| replies.poll_next(cx)).await;
            Ok((headers, replies, first))
        });
        let (headers, replies, first) = match first.await {
            // The deadline passed after the call had begun, so the error has the form of a stream.
            Err(status) if status.code() == Code::DeadlineExceeded && timeout != Some(Duration::ZERO) => {
                return Ok(dialect.stream_error(&status));
            }
            first => first?,
        };
        let mut response = match first {
            Err(status) if status.code() == Code::Ok => return Ok(Response::new(Body::empty())),
            Err(status) => return Ok(dialect.stream_error(&status)),
            Ok(message) => {
                let deadline = deadline.map(|deadline| Box::pin(tokio::time::sleep_until(deadline)));
                let (replies, first) = (Some(replies), Some(message));
                with_lines(JsonLinesBody { route, dialect, replies, deadline, first, abort: None })
            }
        };
        forward_headers(&headers, response.headers_mut());
        Ok(response)
    }

    /// Builds a call with the single message in the body. An empty body gives an empty message.
    async fn one_message(&self, route: &Route, headers: HeaderMap, request: Request) -> Result<Request, Status> {
        let bytes_max = self.json_bytes_max();
        let (parts, mut body) = request.into_parts();
        let announced = body.size_hint().lower();
        let mut values = Values::default();
        let mut value = None;
        let mut received = 0_usize;
        let mut collected = RequestBuffer::new(RequestMemory::of(&parts.extensions));
        let too_large = |bytes| too_large(bytes, bytes_max);
        if announced > bytes_max as u64 {
            return Err(too_large(announced));
        }
        // The rest of the body after the first value is read and ignored, as in etcd.
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Status::invalid_argument(error.to_string()))?;
            let Ok(data) = frame.into_data() else { continue };
            received += data.len();
            if received > bytes_max {
                return Err(too_large(received as u64));
            }
            collected.set(received)?;
            if value.is_none() {
                values.push(&data);
                value = values.take_next().map_err(|error| unreadable(&values, &error))?;
            }
        }
        if value.is_none() {
            value = values.finish().map_err(|error| unreadable(&values, &error))?;
        }
        let frame = framed(|out| value.map_or(Ok(()), |value| route.request(&value, out))).map_err(invalid)?;
        Ok(call(route, headers, parts.extensions, Body::full(frame)))
    }

    /// Builds a call with one message for each value in the body, sent as the values arrive. The call begins with the
    /// first value.
    async fn message_stream(
        &self,
        route: &'static Route,
        headers: HeaderMap,
        request: Request,
    ) -> Result<Request, Status> {
        let (parts, body) = request.into_parts();
        let mut messages = JsonRequestBody {
            route,
            body: Some(body),
            values: Values::default(),
            first: None,
            has_begun: false,
            collected: RequestBuffer::new(RequestMemory::of(&parts.extensions)),
            bytes_max: self.json_bytes_max(),
        };
        messages.first = messages.frame().await.transpose().map_err(|error| {
            let refused = error.downcast::<Status>().map(|status| *status);
            refused.unwrap_or_else(|error| Status::invalid_argument(error.to_string()))
        })?;
        Ok(call(route, headers, parts.extensions, Body::new(messages)))
    }
}

/// The error for a JSON value that exceeds the buffer limit.
pub(super) fn too_large(bytes: u64, bytes_max: usize) -> Status {
    let max = bytes_max / JSON_PER_MESSAGE;
    Status::resource_exhausted(format!("grpc: received message larger than max ({bytes} vs. {max})"))
}

/// The error for a JSON value that does not fit the method.
fn invalid(error: forebay_proto::json::Error) -> Status {
    Status::invalid_argument(error.to_string())
}

/// The error for invalid JSON, in etcd's words and with the position.
fn unreadable(values: &Values, error: &forebay_proto::json::Error) -> Status {
    let Position { line, column } = values.position();
    Status::invalid_argument(format!("invalid JSON at line {line}, column {column}: {error}"))
}

/// Builds a gRPC call. It keeps what the listener knows about the connection. The client certificate gets another type,
/// because a JSON request is authenticated by a token or not at all.
fn call(route: &Route, headers: HeaderMap, mut extensions: ::http::Extensions, body: Body) -> Request {
    if let Some(tls) = extensions.remove::<TlsPeer>() {
        extensions.insert(JsonTlsPeer(tls));
    }
    let mut request = Request::new(body);
    *request.method_mut() = Method::POST;
    *request.uri_mut() = route.grpc_path.parse().expect("the route table has valid paths");
    *request.version_mut() = Version::HTTP_2;
    *request.headers_mut() = headers;
    *request.extensions_mut() = extensions;
    request
}

/// A message with its length prefix. `encode` appends the message.
fn framed<E>(encode: impl FnOnce(&mut Vec<u8>) -> Result<(), E>) -> Result<Bytes, E> {
    let mut frame = vec![0; PREFIX];
    encode(&mut frame)?;
    let len = u32::try_from(frame.len() - PREFIX).expect("JSON bodies are bounded far below 4 GiB");
    frame[1..PREFIX].copy_from_slice(&len.to_be_bytes());
    Ok(frame.into())
}

/// Ends a call at its caller's timeout.
async fn within<T>(timeout: Option<Duration>, answer: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let Some(timeout) = timeout else { return answer.await };
    grpc::check_timeout(timeout)?;
    tokio::time::timeout(timeout, answer).await.unwrap_or_else(|_| Err(grpc::deadline_exceeded()))
}

/// Adds response metadata to the HTTP header fields, with a prefix.
fn forward_headers(from: &HeaderMap, to: &mut HeaderMap) {
    for (name, value) in from {
        let is_ours = name.as_str().starts_with("grpc-") || [header::DATE, header::CONTENT_LENGTH].contains(name);
        if !is_ours && let Ok(prefixed) = HeaderName::try_from(format!("grpc-metadata-{name}")) {
            to.append(prefixed, value.clone());
        }
    }
}

/// Returns true if the client accepts trailers.
fn takes_trailers(request: &Request) -> bool {
    let te = request.headers().get(header::TE).map(HeaderValue::as_bytes).unwrap_or_default();
    te.to_ascii_lowercase().windows(8).any(|word| word == b"trailers")
}

/// Adds the metadata at the end of the call to the HTTP trailers.
fn with_trailers(mut response: Response, end: &Status) -> Response {
    let mut trailers = HeaderMap::new();
    for (name, value) in end.metadata().as_ref() {
        if ![header::DATE, header::CONTENT_LENGTH].contains(name)
            && let Ok(prefixed) = HeaderName::try_from(format!("grpc-trailer-{name}"))
        {
            response.headers_mut().append(header::TRAILER, HeaderValue::from(prefixed.clone()));
            trailers.append(prefixed, value.clone());
        }
    }
    if trailers.is_empty() {
        return response;
    }
    // The body becomes a stream, because in HTTP/1.1 a body of known length cannot have trailers.
    response.map(|body| {
        let frames = body.into_data_stream().map_ok(Frame::data);
        Body::new(StreamBody::new(frames.chain(futures::stream::once(async { Ok(Frame::trailers(trailers)) }))))
    })
}

fn with_lines(lines: JsonLinesBody) -> Response {
    let mut response = Response::new(Body::new(lines));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// The messages of a client stream.
///
/// A value that does not fit the method is an error if it is the first one. A later one ends the stream, as if the
/// client had ended it. The responses to earlier messages are still sent, as in etcd.
struct JsonRequestBody {
    route: &'static Route,
    /// `None` after the body has ended.
    body: Option<Body>,
    values: Values,
    /// The first message, which was read before the call began.
    first: Option<Frame<Bytes>>,
    /// True after the first message.
    has_begun: bool,
    collected: RequestBuffer,
    bytes_max: usize,
}

impl JsonRequestBody {
    /// The next message, if the buffer holds a complete one. The error means that the buffer cannot become a message.
    fn take_message(&mut self, at_end: bool) -> Result<Option<Bytes>, Status> {
        let value = if at_end { self.values.finish() } else { self.values.take_next() };
        let value = value.map_err(|error| unreadable(&self.values, &error))?;
        if value.is_none() && self.values.buffered() > self.bytes_max {
            return Err(too_large(self.values.buffered() as u64, self.bytes_max));
        }
        value.map(|value| framed(|out| self.route.request(&value, out)).map_err(invalid)).transpose()
    }
}

impl http_body::Body for JsonRequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(first)));
        }
        loop {
            let at_end = self.body.is_none();
            match self.take_message(at_end) {
                Ok(Some(message)) => {
                    self.has_begun = true;
                    let buffered = self.values.buffered();
                    // This cannot fail, because the buffer has shrunk.
                    let _ = self.collected.set(buffered);
                    return Poll::Ready(Some(Ok(Frame::data(message))));
                }
                Ok(None) => {}
                Err(refusal) if !self.has_begun => return Poll::Ready(Some(Err(refusal.into()))),
                Err(refusal) => {
                    tracing::debug!(reason = refusal.message(), "ending a client stream after an invalid message");
                    break;
                }
            }
            let Some(body) = &mut self.body else { break };
            match ready!(Pin::new(body).poll_frame(cx)) {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.values.push(&data);
                        let buffered = self.values.buffered();
                        if let Err(full) = self.collected.set(buffered) {
                            return Poll::Ready(Some(Err(Status::from(full).into())));
                        }
                    }
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => self.body = None,
            }
        }
        self.body = None;
        self.values = Values::default();
        Poll::Ready(None)
    }
}

/// A response stream as lines of JSON. Lines that are ready together are sent together, but a line never waits for the
/// next message.
struct JsonLinesBody {
    route: &'static Route,
    dialect: JsonDialect,
    /// `None` after the stream has ended.
    replies: Option<CountedMessages>,
    deadline: Option<Pin<Box<Sleep>>>,
    /// The message of the first line, which was read to choose the response's status.
    first: Option<(Bytes, MemoryPermit)>,
    /// The error that ended a snapshot. After its line, the response is aborted, so that a tool such as curl does not
    /// take a part of a backup for the whole.
    abort: Option<Status>,
}

impl JsonLinesBody {
    /// Returns the line of a message. Without a permit, one that is attached to the message covers the line.
    fn line(&self, (message, permit): (Bytes, MemoryPermit)) -> Result<Bytes, Status> {
        let mut line = Vec::with_capacity(json_len(message.len()));
        line.extend_from_slice(b"{\"result\":");
        write_json(self.route, &message, &mut line)?;
        line.extend_from_slice(b"}\n");
        Ok(match line.len() {
            _ if permit.is_counted() => permit.with(line.into_boxed_slice().into()),
            ..=SHORT => line.into(),
            _ => with_guard(line, message),
        })
    }
}

/// Appends the JSON of a response message.
fn write_json(route: &Route, message: &[u8], json: &mut Vec<u8>) -> Result<(), Status> {
    blocking::convert(message.len(), || route.response(message, json))
        .map_err(|error| Status::internal(error.to_string()))
}

impl http_body::Body for JsonLinesBody {
    type Data = Bytes;
    type Error = BoxError;

    /// Returns one line at a time. Clients such as etcd3gw take each chunk of HTTP/1.1 for one message.
    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        let Some(replies) = &mut this.replies else {
            return Poll::Ready(this.abort.take().map(|status| Err(status.into())));
        };
        let message = match this.first.take() {
            Some(first) => Ok(first),
            None if this.deadline.as_mut().is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready()) => {
                Err(grpc::deadline_exceeded())
            }
            None => ready!(replies.poll_next(cx)),
        };
        let line = match message.and_then(|message| this.line(message)) {
            Ok(line) => line,
            Err(status) => {
                this.replies = None;
                if status.code() == Code::Ok {
                    return Poll::Ready(None);
                }
                let line = this.dialect.error_line(&status).into();
                this.abort = (this.route.grpc_path == Rpc::Snapshot.path()).then_some(status);
                line
            }
        };
        Poll::Ready(Some(Ok(Frame::data(line))))
    }
}
