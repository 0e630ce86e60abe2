//! Sends one call on one connection, and classifies the error if that fails.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{Body, BoxError, Response, grpc};
use forebay_http2::{
    Error, IncomingBody, Reason,
    client::{self, UploadSender},
};
use forebay_proto::methods::{Effect, Method, Rpc, Scope, Shape};
use futures::{FutureExt as _, future::BoxFuture};
use http::{HeaderMap, header::TRAILER, request};
use http_body::Frame;
use tokio::time::{self, Instant};
use tonic::{Code, Status};

use super::{
    receive_window::ReceiveWindow, request_head::outbound, token_check, unread_responses::UnreadResponse,
    upload::Upload,
};
use crate::{
    metrics::EndpointMetrics,
    request::call::{CallFailure, OwnStream, WideWindow},
    response,
    upstream::{
        connections::connection::{Connection, StreamPermit},
        endpoint::Endpoint,
    },
};

/// Reason why a call got no response, or one that another member may improve on.
pub(crate) enum ExchangeError {
    /// The connection takes no new streams. The call was certainly not sent.
    Unsent,
    /// The upstream reported that it did not begin with the call.
    Refused,
    /// The member did not propose the write, because it has too much to apply. This is its response.
    Overloaded(Box<Response>),
    /// The member does not serve such calls, for example because it is a learner. This is its response.
    Unsupported(Box<Response>),
    /// The member refused the token of a lock's or an election's holder, and so did nothing. This is its response.
    UnknownToken(Box<Response>),
    /// The stream broke. The upstream may have carried out the call.
    Lost(BoxError),
    /// A load balancer has found no member for the call, or has lost it. The member may have carried out the call.
    BadGateway(Status),
    /// The call is over and is not sent again: the client's side ended it, or the response was another HTTP error.
    Ended(CallFailure),
}

impl ExchangeError {
    /// Returns the result of a call that is not sent again.
    pub(crate) fn without_retry(self) -> Result<Box<Response>, CallFailure> {
        match self {
            ExchangeError::Unsent | ExchangeError::Refused => Err(CallFailure::Unreachable),
            ExchangeError::Overloaded(refusal)
            | ExchangeError::Unsupported(refusal)
            | ExchangeError::UnknownToken(refusal) => Ok(refusal),
            ExchangeError::Lost(error) => Err(CallFailure::Broken(error)),
            ExchangeError::BadGateway(status) => Err(CallFailure::Refused(status)),
            ExchangeError::Ended(failure) => Err(failure),
        }
    }
}

/// Sends the request head, and as much of the upload as the upstream takes before its response begins. The response's
/// body sends the rest. A reserved stream is held until both are complete.
#[expect(clippy::result_large_err, reason = "the upload is given back for the next attempt")]
pub(crate) async fn exchange(
    connection: &Arc<Connection>,
    mut permit: Option<StreamPermit>,
    method: &Method,
    head: &request::Parts,
    deadline: Option<Instant>,
    mut upload: Upload,
) -> Result<Box<Response>, (ExchangeError, Upload)> {
    let token_index = connection.token_check.unconfirmed_index(method, head);
    if let Some(index) = token_index.filter(|index| connection.token_check.is_doubtful(*index))
        && token_check::is_from_before_restore(connection, method, index).await
    {
        return Ok(grpc::refuse(Status::from(forebay_proto::Error::InvalidAuthToken)).into());
    }
    let (began, extensions) = (Instant::now(), &head.extensions);
    if let Some(permit) = permit.as_mut().filter(|_| !method.is_open_ended()) {
        permit.mark_finite();
    }
    let head = outbound(head, &connection.endpoint.address, deadline);
    let metrics = &connection.endpoint.metrics;
    let (pieces, body) = match upload.take_whole() {
        Some(data) => (None, client::Upload::whole(data)),
        None => {
            let (pieces, body) = client::Upload::streaming();
            (Some(pieces), body)
        }
    };
    let own = head.extensions().get();
    let is_client_stream = own.is_none() && method.effect == Effect::Stream;
    let is_page = method.rpc.lists() && extensions.get::<WideWindow>().is_some();
    let mut move_signal = match is_page {
        // The gateway asks for the page of a list again. It may still end on a retired connection.
        true => Some(connection.endpoint.liveness.add_client_stream().boxed()),
        false => move_signal(connection, method, own),
    };
    connection.host.record_request();
    let mut response = match connection.sender.send(head.map(|()| body)) {
        Ok(response) => response,
        Err(error) => {
            tracing::debug!(endpoint = %connection.endpoint.address, %error, "the connection accepts no new streams");
            connection.retire();
            metrics.unsent.inc();
            return Err((ExchangeError::Unsent, upload));
        }
    };
    let mut pump = UploadPump { pieces };
    let mut hang_signal = token_index
        .filter(|_| !method.is_open_ended())
        .map(|index| token_check::hangs(connection, method, index).boxed());
    let mut abandonment = Abandonment { metrics: (!method.may_last()).then_some(metrics), began };
    let answered = poll_fn(|cx| {
        if let Poll::Ready(Err(failure)) = pump.poll(&mut upload, cx) {
            return Poll::Ready(Err(ExchangeError::Ended(failure)));
        }
        if has_to_move(&mut move_signal, cx) {
            return Poll::Ready(Err(ExchangeError::Lost(MOVED.into())));
        }
        let polled = Pin::new(&mut response).poll(cx).map_err(|error| classify(connection, method, error));
        if polled.is_pending() && hang_signal.as_mut().is_some_and(|hangs| hangs.poll_unpin(cx).is_ready()) {
            // The call was sent. After "invalid auth token", clients would repeat it even if it is a write.
            let timeout = CallFailure::Refused(forebay_proto::Error::Timeout.into());
            return Poll::Ready(Err(ExchangeError::Ended(timeout)));
        }
        polled
    })
    .await;
    abandonment.metrics = None;
    let response = match answered.and_then(reject_empty) {
        Ok(response) => response,
        Err(end) => {
            match end {
                ExchangeError::Refused => metrics.refused.inc(),
                ExchangeError::Lost(_) => metrics.broken.inc(),
                ExchangeError::Unsent => metrics.unsent.inc(),
                ExchangeError::Overloaded(_)
                | ExchangeError::Unsupported(_)
                | ExchangeError::UnknownToken(_)
                | ExchangeError::BadGateway(_)
                | ExchangeError::Ended(_) => {}
            }
            return Err((end, upload));
        }
    };
    metrics.answered.inc();
    connection.record_response();
    if !method.may_last() {
        metrics.seconds.observe(began.elapsed().as_secs_f64());
    }
    let (mut head, download) = response.into_parts();
    head.version = http::Version::default();
    let announces_trailers = head.headers.remove(TRAILER).is_some();
    // With TLS, etcd sends an error as a head and then trailers. They are joined, because the retries below and the
    // seats look for an error in the head.
    if head.status == http::StatusCode::OK {
        let lone_trailers = poll_fn(|cx| download.poll_lone_trailers(cx));
        let trailers = match method.shape {
            Shape::Unary if pump.pieces.is_none() => lone_trailers.await,
            // Other servers may send the head of a stream long before its first message.
            _ if announces_trailers => time::timeout(TRAILERS_WAIT_MAX, lone_trailers).boxed().await.ok().flatten(),
            _ => None,
        };
        if let Some(trailers) = trailers {
            head.headers.extend(trailers);
        }
    }
    let code = grpc::code(&head.headers);
    if let Some(refusal) = code.and_then(|code| classify_refusal(method.rpc, code, &head.headers)) {
        return Err((refusal(Response::from_parts(head, Body::empty()).into()), upload));
    }
    if code.is_none() && head.status != http::StatusCode::OK {
        return Err((classify_http(head.status), upload));
    }
    if let Some(index) = token_index.filter(|_| code.is_none()) {
        connection.token_check.succeeded(method.rpc, index);
    }
    upload.settle();
    if http_body::Body::is_end_stream(&download) {
        return Ok(Response::from_parts(head, Body::empty()).into());
    }
    // Most responses have arrived completely when they begin.
    let body = match download.into_short() {
        Ok((data, trailers)) => Body::with_trailers(data, trailers),
        Err(download) => {
            let endpoint = &connection.endpoint;
            let mut window = ReceiveWindow::new(endpoint.round_trip.get(), &endpoint.widened, is_client_stream);
            if let Some(by) = extensions.get().and_then(|WideWindow| window.open_wide()) {
                download.widen_window(by);
            }
            let response = endpoint.unread.add(method.rpc, extensions, download);
            let page_source = is_page.then(|| Arc::clone(endpoint));
            Body::new(UpstreamResponseBody {
                upload,
                pump,
                response,
                window,
                move_signal,
                page_source,
                _permit: permit,
            })
        }
    };
    Ok(Response::from_parts(head, body).into())
}

/// Counts a short call that is dropped before its response, for example at its deadline. Without that, a member that
/// hangs would look idle and fast.
struct Abandonment<'a> {
    /// `None` if the call is not counted this way.
    metrics: Option<&'a EndpointMetrics>,
    began: Instant,
}

impl Drop for Abandonment<'_> {
    fn drop(&mut self) {
        if let Some(metrics) = self.metrics {
            metrics.abandoned.inc();
            metrics.seconds.observe(self.began.elapsed().as_secs_f64());
        }
    }
}

/// How long the head of a stream is held back for trailers that etcd has sent right after it.
const TRAILERS_WAIT_MAX: Duration = Duration::from_millis(200);

/// Treats a response without any status as a broken stream. An etcd with TLS ends its calls that way when it stops, and
/// clients would not retry them.
fn reject_empty(response: http::Response<IncomingBody>) -> Result<http::Response<IncomingBody>, ExchangeError> {
    let is_empty = response.status() == http::StatusCode::OK && http_body::Body::is_end_stream(response.body());
    if is_empty && grpc::code(response.headers()).is_none() {
        return Err(ExchangeError::Lost("the upstream sent an empty response without a status".into()));
    }
    Ok(response)
}

/// Returns the error for a status if another member may do better.
fn classify_refusal(rpc: Rpc, code: Code, status: &HeaderMap) -> Option<fn(Box<Response>) -> ExchangeError> {
    match code {
        Code::Ok => None,
        Code::Unknown if rpc.is_one_proposal() && response::is_overload(status) => Some(ExchangeError::Overloaded),
        _ if response::is_unsupported_by_member(status) => Some(ExchangeError::Unsupported),
        _ if is_call_of_holder(rpc) && response::is_invalid_token(status) => Some(ExchangeError::UnknownToken),
        _ => None,
    }
}

/// Returns true for the calls of a client that holds a lock or leads an election.
///
/// It may have sent only keep-alives for a long time, so its simple token has expired at the members that did not get
/// them. Clients do not log in again for these calls.
fn is_call_of_holder(rpc: Rpc) -> bool {
    matches!(rpc, Rpc::Unlock | Rpc::Resign | Rpc::Proclaim)
}

/// Returns the future that resolves when a stream has to be opened elsewhere. The gateway's own streams move as soon as
/// that helps, because no client notices it.
fn move_signal(
    connection: &Arc<Connection>,
    method: &Method,
    own: Option<&OwnStream>,
) -> Option<BoxFuture<'static, ()>> {
    let is_observer = method.rpc == Rpc::Observe;
    if method.rpc.waits_for_clients() && !is_observer {
        // A lock or a campaign would lose its place in the queue.
        let connection = Arc::clone(connection);
        return Some(async move { connection.closing().await }.boxed());
    }
    let Some(OwnStream(scope)) = own else {
        return (method.effect == Effect::Stream || is_observer).then(|| {
            let (moved, connection) = (connection.endpoint.liveness.add_client_stream(), Arc::clone(connection));
            let either = async move {
                tokio::select! {
                    () = moved => {}
                    () = connection.client_streams_moved() => {}
                }
            };
            either.boxed()
        });
    };
    let (connection, is_cluster_scope) = (Arc::clone(connection), *scope == Scope::Cluster);
    let grace = if method.is_keep_alive() { RENEWAL_GRACE } else { Duration::ZERO };
    let moved = async move {
        tokio::select! {
            () = connection.retired().then(|()| time::sleep(grace)) => {}
            () = connection.endpoint.liveness.left(), if is_cluster_scope => {}
        }
    };
    Some(moved.boxed())
}

/// How long a stream of renewals stays on a retired connection, so that those under way get their responses. A load
/// balancer may retire each connection after a few calls.
const RENEWAL_GRACE: Duration = Duration::from_millis(250);

/// Error text of a stream that has to be opened again elsewhere.
const MOVED: &str = "the stream must move: its member is stopping, or another member is healthier";

/// Returns whether a stream has to be opened elsewhere.
fn has_to_move(move_signal: &mut Option<BoxFuture<'static, ()>>, cx: &mut Context<'_>) -> bool {
    move_signal.take_if(|move_signal| move_signal.poll_unpin(cx).is_ready()).is_some()
}

/// Finds out from an HTTP/2 error whether the call may be sent elsewhere.
fn classify(connection: &Connection, method: &Method, error: Error) -> ExchangeError {
    if connection.sender.is_closed() {
        connection.retire();
    }
    match error {
        Error::Unsent => ExchangeError::Unsent,
        Error::Refused => ExchangeError::Refused,
        // This code should mean that the call was not processed. But HAProxy also sends it if a member ends after it
        // has received the call.
        Error::Reset(Reason::REFUSED_STREAM) if method.is_repeatable() => ExchangeError::Refused,
        Error::Reset(_) | Error::Broken(_) => ExchangeError::Lost(error.into()),
    }
}

/// Classifies an HTTP error, and gives it the gRPC code that grpc-go uses. Such an error does not come from etcd, but
/// for example from a load balancer.
fn classify_http(http_status: http::StatusCode) -> ExchangeError {
    let code = forebay_proto::http_error::code(http_status.as_u16());
    let status = Status::new(code, format!("unexpected HTTP status code {http_status}"));
    // A 504 is not retried, because a member may still be working on the call.
    match http_status.as_u16() {
        502 | 503 => ExchangeError::BadGateway(status),
        _ => ExchangeError::Ended(CallFailure::Refused(status)),
    }
}

/// Sends an upload as fast as the stream's window allows.
struct UploadPump {
    /// `None` once everything was sent, or when the upstream wants no more.
    pieces: Option<UploadSender>,
}

impl UploadPump {
    /// Sends as much as the window allows. An error means that the client went away or sent something that is refused;
    /// then the stream is reset. Errors of the upstream appear in the response.
    fn poll(&mut self, upload: &mut Upload, cx: &mut Context<'_>) -> Poll<Result<(), CallFailure>> {
        while let Some(pieces) = &mut self.pieces {
            // Reads a piece only when there is room to send some of it.
            if !ready!(pieces.poll_wanted(cx)) {
                self.pieces = None;
                return Poll::Ready(Ok(()));
            }
            match ready!(upload.poll_piece(cx)) {
                Some(Ok(piece)) => pieces.put(piece, upload.is_ended()),
                Some(Err(failure)) => {
                    self.pieces = None;
                    return Poll::Ready(Err(failure));
                }
                None => pieces.put(Bytes::new(), true),
            }
            if upload.is_ended() {
                self.pieces = None;
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// The response's body, which also sends the rest of the upload. Dropping it resets the stream.
struct UpstreamResponseBody {
    upload: Upload,
    pump: UploadPump,
    response: Arc<UnreadResponse>,
    window: ReceiveWindow,
    /// Resolves when the stream has to be opened elsewhere.
    move_signal: Option<BoxFuture<'static, ()>>,
    /// The endpoint that sends a page of a list. Its data shows that it is alive, while on a slow link the response to
    /// a leader check may wait behind that data.
    page_source: Option<Arc<Endpoint>>,
    _permit: Option<StreamPermit>,
}

impl http_body::Body for UpstreamResponseBody {
    type Data = Bytes;
    type Error = CallFailure;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, CallFailure>>> {
        let this = &mut *self;
        if let Poll::Ready(Err(failure)) = this.pump.poll(&mut this.upload, cx) {
            return Poll::Ready(Some(Err(failure)));
        }
        if has_to_move(&mut this.move_signal, cx) {
            return Poll::Ready(Some(Err(CallFailure::Broken(MOVED.into()))));
        }
        let more = this.response.read_with(|stream| {
            let more = Pin::new(&mut *stream).poll_frame(cx);
            match &more {
                Poll::Ready(Some(Ok(frame))) => this.window.record_read(frame.data_ref().map_or(0, Bytes::len)),
                Poll::Pending if let Some(by) = this.window.record_wait() => stream.widen_window(by),
                _ => {}
            }
            more
        });
        let Some(more) = more else { return Poll::Ready(Some(Err(CallFailure::Unread))) };
        if let (Poll::Ready(Some(Ok(_))), Some(endpoint)) = (&more, &this.page_source) {
            endpoint.liveness.record_response();
        }
        more.map_err(|error| CallFailure::Broken(error.into()))
    }

    fn is_end_stream(&self) -> bool {
        self.response.is_over()
    }
}
