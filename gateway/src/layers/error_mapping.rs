//! Maps failed calls and upstream errors to the statuses that clients see. No other place decides this.
//!
//! etcd's own errors keep their code and text. There are a few exceptions, because of how etcd's clients react:
//!
//! - A mutation that ends in DEADLINE_EXCEEDED or CANCELLED becomes UNAVAILABLE `etcdserver: request timed out`. After
//!   either code, clientv3 sends the call again up to 100 times, even a Put. A Lock or Campaign keeps
//!   DEADLINE_EXCEEDED, which tells its client that somebody else is first. Sent again, it finds its own key.
//! - A watch or keep-alive stream that breaks, or ends in INTERNAL or CANCELLED, becomes UNAVAILABLE after a pause.
//!   After INTERNAL, clientv3 reopens the stream at once and without back-off. CANCELLED ends every watch of the
//!   stream.
//! - RESOURCE_EXHAUSTED on such a stream becomes UNAVAILABLE after a pause, because it ends every watch of the stream.
//!   If the client's own message was too large, the error is passed on: a resumed stream would only send the message
//!   again.
//! - UNKNOWN `etcdserver: too many requests` for a single call becomes RESOURCE_EXHAUSTED with the same text. etcd's
//!   error table has that code for this text, but etcd loses the code on the way. clientv3 looks at the text, while
//!   other clients and HTTP look at the code.
//! - UNAVAILABLE on a keep-alive stream stays the same but comes after a longer pause, because KeepAliveOnce reopens
//!   the stream at once and without back-off. It gives up after a text that it knows, so the texts for a lost
//!   connection and for a stop get a prefix.
//!
//! Only writes that were never handed to an endpoint get [`NEVER_SENT`], because clientv3 then sends them again.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{Body, BoxError, Response, grpc};
use forebay_proto::{
    Error, NEVER_SENT,
    methods::{Effect, Method},
};
use futures::FutureExt as _;
use http::HeaderMap;
use http_body::Frame;
use rand::RngExt as _;
use tokio::time::Sleep;
use tonic::{Code, Status};

use crate::{
    metrics::Metrics,
    request::call::{Call, CallFailure, Handler},
    response::{self, is_overload, is_oversized, status_text},
};

/// Pause before a client is told that its stream or call broke. It keeps the client from retrying in a tight loop.
const PAUSE: Duration = Duration::from_millis(100);
/// The same pause for keep-alive streams, whose clients have no back-off of their own. With jitter it stays below half
/// a second, because these clients must find another path before their leases expire.
const PAUSE_KEEP_ALIVE: Duration = Duration::from_millis(200);

/// The status that a client gets in place of a failure or an upstream error.
#[derive(Debug)]
struct SafeStatus {
    status: Status,
    /// Shortest pause before the client gets the status. Jitter adds up to half as much.
    pause: Duration,
    /// Label for metrics.
    reason: &'static str,
}

impl SafeStatus {
    fn now(status: impl Into<Status>, reason: &'static str) -> SafeStatus {
        SafeStatus { status: status.into(), pause: Duration::ZERO, reason }
    }

    fn later(method: &Method, status: impl Into<Status>, reason: &'static str) -> SafeStatus {
        let mut status = status.into();
        if !method.is_keep_alive() {
            return SafeStatus { status, pause: PAUSE, reason };
        }
        if [Error::TimeoutDueToConnectionLost, Error::Stopped].iter().any(|error| error.matches(&status)) {
            status = Status::unavailable(format!("forebay: {}", status.message()));
        }
        SafeStatus { status, pause: PAUSE_KEEP_ALIVE, reason }
    }

    /// Returns the pause with jitter, so that clients that broke together do not reconnect together.
    fn jittered(&self) -> Duration {
        self.pause.mul_f64(rand::rng().random_range(1.0..1.5))
    }
}

/// Maps a call without a response, or a response body that broke off, to a status for the client.
fn of_failure(method: &Method, failure: &CallFailure) -> SafeStatus {
    match (failure, method.effect) {
        (CallFailure::Refused(status), _) => SafeStatus::now(status.clone(), "refused"),
        (CallFailure::DeadlineExceeded, Effect::Mutation) if !method.rpc.waits_for_clients() => {
            SafeStatus::now(Error::Timeout, "deadline")
        }
        (CallFailure::DeadlineExceeded, _) => SafeStatus::now(Error::DeadlineExceeded, "deadline"),
        (CallFailure::Unreachable, Effect::Mutation) => SafeStatus::now(never_sent(), "unreachable"),
        // No pause here: the call has already waited while the gateway looked for an endpoint.
        (CallFailure::Unreachable, Effect::Read) => SafeStatus::now(Error::TimeoutDueToConnectionLost, "unreachable"),
        (CallFailure::Unreachable, Effect::Stream) => {
            SafeStatus::later(method, Error::TimeoutDueToConnectionLost, "unreachable")
        }
        // A write keeps etcd's text, by which its client knows that it may have been carried out.
        (CallFailure::Unread, Effect::Read | Effect::Stream) => {
            SafeStatus::later(method, Status::unavailable(failure.to_string()), "broken")
        }
        (CallFailure::Broken(_) | CallFailure::Unread, _) => {
            SafeStatus::later(method, Error::TimeoutDueToConnectionLost, "broken")
        }
        (CallFailure::Draining, Effect::Mutation) => SafeStatus::now(never_sent(), "draining"),
        (CallFailure::Draining | CallFailure::Stopped, _) => SafeStatus::later(method, Error::Stopped, "draining"),
    }
}

/// Translates an upstream status into the one the client should see; `None` passes it through.
fn of_status(method: &Method, headers: &HeaderMap) -> Option<SafeStatus> {
    let code = grpc::code(headers)?;
    if code == Code::Ok {
        return None;
    }
    match (method.effect, code) {
        (Effect::Mutation, Code::DeadlineExceeded) if method.rpc.waits_for_clients() => None,
        (Effect::Mutation, Code::DeadlineExceeded | Code::Cancelled) => {
            Some(SafeStatus::now(Error::Timeout, "deadline"))
        }
        (Effect::Read | Effect::Mutation, Code::Unknown) if is_overload(headers) => {
            Some(SafeStatus::now(Error::TooManyRequests, "overloaded"))
        }
        (Effect::Stream, Code::Internal | Code::Cancelled) => Some(unavailable(method, headers, "broken")),
        (Effect::Stream, Code::Unknown) if is_overload(headers) => Some(unavailable(method, headers, "overloaded")),
        (Effect::Stream, Code::ResourceExhausted) if !is_oversized(&response::status(headers)) => {
            Some(unavailable(method, headers, "overloaded"))
        }
        (Effect::Stream, Code::Unavailable) if method.is_keep_alive() => {
            Some(unavailable(method, headers, "unavailable"))
        }
        _ => None,
    }
}

fn never_sent() -> Status {
    Status::unavailable(NEVER_SENT)
}

/// Keeps the upstream's text, but uses UNAVAILABLE, after which clients resume the stream.
fn unavailable(method: &Method, headers: &HeaderMap, reason: &'static str) -> SafeStatus {
    SafeStatus::later(method, Status::unavailable(status_text(headers)), reason)
}

/// Replaces the status in trailers and keeps all other metadata.
fn overwrite(headers: &mut HeaderMap, status: &Status) {
    headers.remove(grpc::MESSAGE);
    headers.remove(grpc::DETAILS);
    for (name, value) in &grpc::trailers(status) {
        headers.insert(name, value.clone());
    }
}

/// Layer that gives every response a status that is safe for clients.
///
/// The layers below may fail with a [`CallFailure`]. The layers above see only responses.
#[derive(Debug)]
pub(crate) struct ErrorMappingLayer<S> {
    inner: S,
    metrics: Metrics,
}

impl<S> ErrorMappingLayer<S> {
    /// Maps the errors of `inner`.
    pub(crate) fn new(inner: S, metrics: Metrics) -> ErrorMappingLayer<S> {
        ErrorMappingLayer { inner, metrics }
    }

    async fn wait(&self, mapped: &SafeStatus) {
        self.metrics.remapped(mapped.reason);
        if !mapped.pause.is_zero() {
            tokio::time::sleep(mapped.jittered()).await;
        }
    }
}

impl<S: Handler> Handler for ErrorMappingLayer<S> {
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let method = call.method;
        let mut response = match self.inner.handle(call).await {
            Ok(response) => response,
            Err(failure) => {
                tracing::debug!(method = method.path, error = %failure, "call failed");
                let mapped = of_failure(method, &failure);
                self.wait(&mapped).boxed().await;
                return Ok(grpc::refuse(mapped.status).into());
            }
        };
        if response.body().whole().is_some_and(|(_, trailers)| of_status(method, trailers).is_none()) {
            return Ok(response);
        }
        if grpc::code(response.headers()).is_some() {
            // A trailers-only response: no body follows.
            if let Some(mapped) = of_status(method, response.headers()) {
                self.wait(&mapped).boxed().await;
                overwrite(response.headers_mut(), &mapped.status);
            }
            return Ok(response);
        }
        let metrics = self.metrics.clone();
        Ok(response.map(|inner| Body::new(MappedBody { method, metrics, state: MappedBodyState::Open(inner) })).into())
    }
}

/// Response body that always ends in trailers, even if the upstream's body breaks off.
struct MappedBody {
    method: &'static Method,
    metrics: Metrics,
    state: MappedBodyState,
}

enum MappedBodyState {
    Open(Body),
    /// The trailers are known and are sent after a pause.
    Pausing(Pin<Box<Sleep>>, HeaderMap),
    Ended,
}

impl MappedBody {
    fn end(&mut self, mapped: SafeStatus, mut trailers: HeaderMap) {
        self.metrics.remapped(mapped.reason);
        overwrite(&mut trailers, &mapped.status);
        // This drops the upstream's stream now, not after the pause.
        self.state = MappedBodyState::Pausing(Box::pin(tokio::time::sleep(mapped.jittered())), trailers);
    }
}

impl http_body::Body for MappedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        loop {
            match &mut self.state {
                MappedBodyState::Open(body) => {
                    let failure = match ready!(Pin::new(body).poll_frame(cx)) {
                        Some(Ok(frame)) => match frame.into_trailers() {
                            Err(data) => return Poll::Ready(Some(Ok(data))),
                            Ok(trailers) => {
                                if let Some(mapped) = of_status(self.method, &trailers) {
                                    self.end(mapped, trailers);
                                    continue;
                                }
                                self.state = MappedBodyState::Ended;
                                return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
                            }
                        },
                        Some(Err(error)) => CallFailure::from_body(error),
                        None => CallFailure::Broken("the upstream ended its response without a status".into()),
                    };
                    tracing::debug!(method = self.method.path, error = %failure, "response body failed");
                    let mapped = of_failure(self.method, &failure);
                    self.end(mapped, HeaderMap::new());
                }
                MappedBodyState::Pausing(sleep, trailers) => {
                    ready!(sleep.as_mut().poll(cx));
                    let trailers = std::mem::take(trailers);
                    self.state = MappedBodyState::Ended;
                    return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
                }
                MappedBodyState::Ended => return Poll::Ready(None),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.state, MappedBodyState::Ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forebay_proto::methods::{LEASE_KEEP_ALIVE, WATCH};

    fn headers(code: Code, text: &str) -> HeaderMap {
        grpc::trailers(&Status::new(code, text))
    }

    fn method(path: &str) -> &'static Method {
        Method::find(path)
    }

    const PUT: &str = "/etcdserverpb.KV/Put";
    const RANGE: &str = "/etcdserverpb.KV/Range";

    #[test]
    fn no_failure_of_a_mutation_ends_in_a_code_on_which_clients_send_it_again() {
        let failures = || {
            [
                CallFailure::Unreachable,
                CallFailure::Broken("reset".into()),
                CallFailure::Unread,
                CallFailure::DeadlineExceeded,
                CallFailure::Draining,
                CallFailure::Stopped,
            ]
        };
        for method in forebay_proto::methods::METHODS.iter().filter(|method| method.effect == Effect::Mutation) {
            let waits = ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"].contains(&method.path);
            for failure in failures() {
                let mapped = of_failure(method, &failure);
                let has_waited = waits && matches!(failure, CallFailure::DeadlineExceeded);
                let code = if has_waited { Code::DeadlineExceeded } else { Code::Unavailable };
                assert_eq!(mapped.status.code(), code, "{} {failure}", method.path);
                let resent = mapped.status.message() == "there is no connection available";
                let never_sent = matches!(failure, CallFailure::Unreachable | CallFailure::Draining);
                assert_eq!(resent, never_sent, "{} {failure}", method.path);
            }
            for code in [Code::DeadlineExceeded, Code::Cancelled] {
                let mapped = of_status(method, &headers(code, "whatever"));
                assert_eq!(mapped.is_none(), waits && code == Code::DeadlineExceeded, "{} {code}", method.path);
                assert!(mapped.is_none_or(
                    |mapped| Error::Timeout.matches(&mapped.status) && mapped.status.code() == Code::Unavailable
                ));
            }
        }
    }

    #[test]
    fn b44_etcds_own_errors_pass_untouched() {
        for error in Error::ALL {
            for path in [PUT, RANGE, WATCH] {
                let hurts = matches!(
                    (method(path).effect, error.code()),
                    (Effect::Mutation, Code::DeadlineExceeded | Code::Cancelled)
                        | (Effect::Stream, Code::Cancelled | Code::ResourceExhausted)
                );
                let mapped = of_status(method(path), &headers(error.code(), error.message()));
                assert_eq!(mapped.is_some(), hurts, "{path} {error}");
            }
        }
    }

    #[test]
    fn a_client_that_did_not_read_is_told_so() {
        let status = of_failure(method(RANGE), &CallFailure::Unread).status;
        assert_eq!(status.code(), Code::Unavailable);
        assert!(status.message().ends_with("the client did not read it"), "{status}");
    }

    #[test]
    fn a_stream_ends_so_that_clients_resume_it() {
        for path in [WATCH, LEASE_KEEP_ALIVE] {
            let pause = if path == WATCH { PAUSE } else { PAUSE_KEEP_ALIVE };
            for code in [Code::Internal, Code::Cancelled, Code::ResourceExhausted] {
                let mapped = of_status(method(path), &headers(code, "some text")).expect("a remedy");
                assert_eq!((mapped.status.code(), mapped.status.message()), (Code::Unavailable, "some text"));
                assert_eq!(mapped.pause, pause);
            }
            let mapped = of_failure(method(path), &CallFailure::Broken("reset".into()));
            assert_eq!((mapped.status.code(), mapped.pause), (Code::Unavailable, pause));
            assert!(mapped.jittered() >= pause && mapped.jittered() < pause.mul_f64(1.5));
        }
        let leaderless = headers(Code::Unavailable, Error::NoLeader.message());
        assert!(of_status(method(WATCH), &leaderless).is_none(), "the client asked to hear of a lost leader");
    }

    #[test]
    fn an_outage_ends_a_keep_alive_stream_with_a_text_after_which_keep_alive_once_tries_again() {
        let is_final = |mapped: SafeStatus| Error::ALL.iter().any(|error| error.matches(&mapped.status));
        let keep_alive = method(LEASE_KEEP_ALIVE);
        for failure in [CallFailure::Unreachable, CallFailure::Broken("reset".into()), CallFailure::Draining] {
            assert!(!is_final(of_failure(keep_alive, &failure)), "{failure}");
        }
        let ends = |error: Error| is_final(of_status(keep_alive, &headers(error.code(), error.message())).unwrap());
        assert_eq!(
            [Error::TimeoutDueToConnectionLost, Error::Stopped, Error::NoLeader].map(ends),
            [false, false, true]
        );
    }

    #[test]
    fn the_error_for_an_oversized_stream_message_passes_unchanged() {
        let oversized = headers(Code::ResourceExhausted, "grpc: received message larger than max (9 vs. 8)");
        assert!(of_status(method(WATCH), &oversized).is_none());
    }

    #[test]
    fn too_many_requests_gets_the_code_that_etcds_table_gives_it() {
        let sent = headers(Code::Unknown, "etcdserver: too many requests");
        for path in [PUT, RANGE] {
            let mapped = of_status(method(path), &sent).expect("a remedy");
            assert_eq!(mapped.status.code(), Code::ResourceExhausted);
            assert_eq!(mapped.status.message(), "etcdserver: too many requests");
        }
        assert_eq!(of_status(method(WATCH), &sent).expect("a remedy").status.code(), Code::Unavailable);
        assert!(of_status(method(PUT), &headers(Code::Unknown, "another")).is_none());
    }

    #[test]
    fn overwriting_keeps_other_metadata() {
        let mut trailers = headers(Code::Cancelled, "context canceled");
        trailers.insert("grpc-status-details-bin", "AAAA".parse().unwrap());
        trailers.insert("x-kept", "yes".parse().unwrap());
        overwrite(&mut trailers, &Error::Timeout.into());
        assert_eq!(trailers["grpc-status"], "14");
        assert_eq!(status_text(&trailers), "etcdserver: request timed out");
        assert_eq!(trailers["x-kept"], "yes");
        assert!(!trailers.contains_key("grpc-status-details-bin"));
    }
}
