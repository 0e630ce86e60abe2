//! Admits watchers one by one. Other messages of a Watch stream pass unchanged.
//!
//! A create request that is over its rate waits in its stream. This is enough back-pressure for clientv3, which sends
//! one create request at a time. If a client sends several, each waits until the previous one has a response. A request
//! over a hard limit gets the response that etcd gives when it refuses a watcher. Neither case ends the stream, because
//! that would end all its other watchers. A create request holds a seat until it has a response, for half a second at
//! most. Later events are never delayed.

use std::{
    collections::HashMap,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{
    Body, BoxError, Request as HttpRequest, Response,
    grpc::{self, Messages},
};
use forebay_policies::{
    ActualCost, ChargeDecision, Client, Cost, Limit, Receipt, RejectReason, Request, Rpc, SeatRequest,
};
use forebay_proto::{Error, KeyRange, etcdserverpb::WatchRequest};
use forebay_services::watch::HistoryLimiter;
use futures::{FutureExt as _, future::BoxFuture, stream, task::AtomicWaker};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time,
};
use tonic::Code;

use super::{
    Admission, flowcontrol::seats::Seats, namespace::rewrite_response_body, refusal::RefusalReport,
    settle::AdmittedCall,
};
use crate::{
    clock::now,
    reporting::traffic_recorder::{StreamId, TrafficEntry, TrafficOutcome},
    request::{
        admitted::AdmittedRequest,
        call::{Call, CallFailure, Handler},
        summary::{WatchRequestSummary, refuse_unreadable, scan_watch},
    },
    response::watch_scanner::{self, ScannedMessage, WatchResponseScanner},
};

/// How long a create request may wait for its rate. The client waits too, or goes away.
const RATE_WAIT_MAX: Duration = Duration::from_secs(3600);
/// How often a watcher that waits for a rate looks for a new policy.
const POLICY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a refusal by the seat queues, before the create request tries again.
const SEAT_RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A younger stream waits for room instead of refusing a watcher. If the client has reconnected, its old stream ends
/// meanwhile. And clients that open a new stream after each refusal cannot do so in a tight loop.
const REFUSAL_AGE_MIN: Duration = Duration::from_secs(1);

/// How long a create request holds its seat at most. The gateway sees the response only when the client reads it, but
/// the upstream has sent it long before that.
const SEAT_HOLD_MAX: Duration = Duration::from_millis(500);

/// Marks a stream whose namespace cannot be told from its token. Like etcd, the gateway refuses the watchers of an
/// invalid token and not the stream, because only then do all clients log in again.
#[derive(Clone, Copy)]
pub(super) struct UnknownToken;

/// Passes an admitted Watch stream on to `inner`.
pub(super) async fn open_stream(
    inner: &Arc<impl Handler>,
    admission: &Admission,
    message_bytes_max: usize,
    mut call: Box<Call>,
    mut admitted_call: Box<AdmittedCall>,
) -> Result<Box<Response>, CallFailure> {
    let has_unknown_token = call.request.extensions().get::<UnknownToken>().is_some();
    let session = WatchSession::new(admission.clone(), admitted_call.request().client.clone(), has_unknown_token);
    call.request = session.requests(mem::take(&mut call.request), message_bytes_max);
    call.request.extensions_mut().insert(history_limiter(admission, admitted_call.request()));
    let inner = Arc::clone(inner);
    let mut opening = match has_unknown_token {
        true => discard(mem::take(&mut call.request)).boxed(),
        false => async move { inner.handle(call).await }.boxed(),
    };
    tokio::select! {
        response = &mut opening => {
            let response = response.inspect_err(|failure| admitted_call.record_failure(failure))?;
            if let Some(code) = grpc::code(response.headers()) {
                admitted_call.failed(&response, code);
                return Ok(response);
            }
            session.began();
            let namespace = admitted_call.take_namespace();
            let open = |body| {
                let body = session.responses(UpstreamResponses::Open(body), admitted_call);
                rewrite_response_body(namespace, Rpc::Watch, body)
            };
            Ok(response.map(open).into())
        }
        // etcd sends the head of its response together with the first response to a create request. If the gateway
        // refuses that request, it must also send the head.
        () = session.refused() => {
            let namespace = admitted_call.take_namespace();
            let body = session.responses(UpstreamResponses::Opening(opening), admitted_call);
            Ok(grpc::respond(rewrite_response_body(namespace, Rpc::Watch, body)).into())
        }
    }
}

/// Takes the upstream's place for a stream that must not reach it. Reads the requests, and never responds.
async fn discard(request: HttpRequest) -> Result<Box<Response>, CallFailure> {
    let mut body = request.into_body();
    while body.frame().await.transpose().map_err(CallFailure::from_body)?.is_some() {}
    std::future::pending().await
}

/// The limiter that charges the client for the history that its watches read.
fn history_limiter(admission: &Admission, admitted: &Arc<AdmittedRequest>) -> HistoryLimiter {
    let (shared, admitted) = (Arc::clone(&admission.0), Arc::clone(admitted));
    HistoryLimiter(Arc::new(move |bytes| {
        let load = bytes as u64;
        shared.metrics.load.inc_by(load);
        // A stream can outlive a policy, so the active one is used.
        let policy = &shared.active_policy.load().policy;
        let request = Request::new(&admitted.client, admitted.rpc);
        let class = policy.classify(&request, &admitted.cost);
        shared.accounts.lock().spend(now(), policy, &class, &request, load)
    }))
}

/// Waits for a rate. Returns false as soon as it no longer `applies`.
async fn sleep_while(wait: Duration, applies: impl Fn() -> bool) -> bool {
    let until = time::Instant::now() + wait;
    while time::Instant::now() + POLICY_CHECK_INTERVAL < until {
        time::sleep(POLICY_CHECK_INTERVAL).await;
        if !applies() {
            return false;
        }
    }
    time::sleep_until(until).await;
    true
}

/// Waits for a seat. The seat is held until the returned sender is dropped, for [`SEAT_HOLD_MAX`] at most.
///
/// This runs in its own task, because the stream's task stops while the client does not read.
async fn take_seat(seats: Arc<Seats>, entry: SeatRequest) -> Result<(Duration, oneshot::Sender<()>), RejectReason> {
    let (answered, mut is_answered) = oneshot::channel();
    let (outcome_sender, outcome_receiver) = oneshot::channel();
    tokio::spawn(async move {
        let taken = tokio::select! {
            taken = seats.take(now(), entry) => taken,
            // The client has gone away.
            _ = &mut is_answered => return,
        };
        let (outcome, _seat) = match taken {
            Ok(seat) => (Ok(seat.waited), seat),
            Err(rejected) => {
                let _ = outcome_sender.send(Err(rejected));
                return;
            }
        };
        if outcome_sender.send(outcome).is_ok() {
            let _ = time::timeout(SEAT_HOLD_MAX, is_answered).await;
        }
    });
    let waited = outcome_receiver.await.unwrap_or(Err(RejectReason::TimedOut))?;
    Ok((waited, answered))
}

/// The Watch stream of one client.
struct WatchSession {
    admission: Admission,
    client: Client,
    has_unknown_token: bool,
    opened_at: time::Instant,
    state: Mutex<SessionState>,
    /// The task that reads the responses. It is woken when the gateway has a response of its own.
    reader: AtomicWaker,
    /// Notified when a create request was refused.
    refused: Notify,
    /// Notified when a create request got its response.
    answered: Notify,
}

#[derive(Default)]
struct SessionState {
    /// The create request that has no response yet.
    create: Option<CreateOutcome>,
    /// Dropping the sender releases the seat of that request.
    seat: Option<oneshot::Sender<()>>,
    /// The open watchers, by ID.
    open: HashMap<i64, Box<OpenWatch>>,
    /// The header of the upstream's last response to a create request.
    header: Bytes,
}

enum CreateOutcome {
    /// The upstream responds to it.
    Forwarded(Box<OpenWatch>),
    /// The gateway responds to it, with this reason.
    Refused(String),
}

/// A watcher that counts as open until this is dropped.
struct OpenWatch {
    admission: Admission,
    keys: KeyRange,
    receipt: Option<Receipt>,
    waits_for_rate: bool,
    recorded: StreamId,
}

impl OpenWatch {
    fn new(admission: Admission, keys: KeyRange, receipt: Receipt, recorded: StreamId) -> OpenWatch {
        admission.0.watch_counts.lock().open(&keys);
        OpenWatch { admission, keys, receipt: Some(receipt), waits_for_rate: false, recorded }
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        if let Some(receipt) = self.receipt.take() {
            let (policy, mut accounts) =
                (&self.admission.0.active_policy.load().policy, self.admission.0.accounts.lock());
            match self.waits_for_rate {
                true => accounts.withdraw(now(), policy, receipt),
                false => accounts.settle(now(), policy, receipt, 0),
            }
        }
        self.admission.0.watch_counts.lock().close(&self.keys);
        self.admission.0.reporter.recorder.close(self.recorded, now(), ActualCost::default());
    }
}

impl WatchSession {
    fn new(admission: Admission, client: Client, has_unknown_token: bool) -> Arc<WatchSession> {
        Arc::new(WatchSession {
            admission,
            client,
            has_unknown_token,
            opened_at: time::Instant::now(),
            state: Mutex::default(),
            reader: AtomicWaker::new(),
            refused: Notify::new(),
            answered: Notify::new(),
        })
    }

    /// The requests of the stream, each passed on when it is admitted.
    fn requests(self: &Arc<WatchSession>, request: HttpRequest, message_bytes_max: usize) -> HttpRequest {
        let (head, body) = request.into_parts();
        let messages = Messages::<WatchRequest>::new(&head.headers, body, message_bytes_max);
        let session = Arc::clone(self);
        let frames = stream::try_unfold((session, messages), |(session, mut messages)| async move {
            // Readers of a request body pass an error on to the client only if it is a `Status`.
            let frame = session.next_request(&mut messages).await.map_err(|failure| match failure {
                CallFailure::Refused(status) => BoxError::from(status),
                failure => failure.into(),
            })?;
            Ok::<_, BoxError>(frame.map(|frame| (Frame::data(frame), (session, messages))))
        });
        HttpRequest::from_parts(head, Body::new(StreamBody::new(frames)))
    }

    async fn next_request(&self, messages: &mut Messages<WatchRequest>) -> Result<Option<Bytes>, CallFailure> {
        loop {
            let next = messages.next_bytes().await.map_err(|status| match status.code() {
                Code::Cancelled => CallFailure::Broken("the client disconnected".into()),
                _ => CallFailure::Refused(status),
            })?;
            let Some(message) = next else { return Ok(None) };
            let summary = scan_watch(&message);
            if summary.is_none() {
                refuse_unreadable(&message)?;
            }
            if let Some(WatchRequestSummary::Create { keys, .. }) = summary {
                while self.state.lock().create.is_some() {
                    self.answered.notified().await;
                }
                let create = self.admit(keys, message.len()).await;
                let is_refused = matches!(create, CreateOutcome::Refused(_));
                self.state.lock().create = Some(create);
                if is_refused {
                    self.refused.notify_one();
                    self.reader.wake();
                    continue;
                }
            }
            return Ok(Some(grpc::framed(&message)));
        }
    }

    /// Waits until a create request is admitted or refused for good.
    async fn admit(&self, keys: KeyRange, bytes: usize) -> CreateOutcome {
        if self.has_unknown_token {
            return CreateOutcome::Refused(watch_scanner::cancel_reason(&Error::InvalidAuthToken.into()));
        }
        let shared = &self.admission.0;
        let began = now();
        loop {
            let policy = shared.active_policy.load_full();
            let request = Request {
                keys: std::slice::from_ref(&keys),
                bytes: bytes as u64,
                ..Request::new(&self.client, Rpc::Watch)
            };
            let cost = Cost::predict(&request, None);
            let class = policy.policy.classify(&request, &cost);
            let charge = shared.accounts.lock().charge(now(), &policy.policy, &class, &request, &cost, RATE_WAIT_MAX);
            if let Some(refusal) = charge.shadow {
                shared.reporter.count_shadow(&policy.policy, refusal);
            }
            let rule = policy.policy.rule(class.rule).name.clone();
            let entry = TrafficEntry {
                request: &request,
                puts: &[],
                reveals_sizes: false,
                rule: &rule,
                wait_max: RATE_WAIT_MAX,
            };
            let has_same_rates = || {
                let active = &shared.active_policy.load().policy;
                active.rule(active.classify(&request, &cost).rule).has_rates_of(policy.policy.rule(class.rule))
            };
            let (wait, receipt) = match charge.verdict {
                ChargeDecision::Pass(wait, receipt) => (wait, receipt),
                ChargeDecision::Refuse(refusal) => match (refusal.limit, refusal.retry_after) {
                    (Limit::Requests | Limit::Load, Some(after)) => {
                        sleep_while(after, has_same_rates).await;
                        continue;
                    }
                    _ if self.opened_at.elapsed() < REFUSAL_AGE_MIN => {
                        time::sleep_until(self.opened_at + REFUSAL_AGE_MIN).await;
                        continue;
                    }
                    _ => {
                        let text = Error::TooManyRequests.message().into();
                        let reason = refusal.limit.name().into();
                        let report = RefusalReport { rule: rule.as_str().into(), reason, retry_after: None, text };
                        let outcome = TrafficOutcome::Refused { by: &report.rule, reason: &report.reason };
                        shared.reporter.recorder.add(&entry, began, Duration::ZERO, outcome);
                        shared.reporter.report_refused_watcher(&policy.policy, &request, &report);
                        return CreateOutcome::Refused(Error::TooManyRequests.message().to_owned());
                    }
                },
            };
            let recorded = shared.reporter.recorder.open(&entry, began);
            let mut open = OpenWatch::new(self.admission.clone(), keys.clone(), receipt, recorded);
            // The client may leave meanwhile. Dropping `open` then frees its place among the watches, and its turn.
            if !wait.is_zero() {
                shared.metrics.rate_wait.observe(wait.as_secs_f64());
                open.waits_for_rate = true;
                if !sleep_while(wait, has_same_rates).await {
                    continue;
                }
                open.waits_for_rate = false;
            }
            let flow = policy.policy.flow(class.rule, &request);
            let entry = SeatRequest { level: class.level, flow, seats: 1, bytes: 0, wait_max: super::WAIT_MAX };
            match take_seat(Arc::clone(&policy.reads), entry).await {
                Ok((waited, answered)) => {
                    policy.admit(class.rule);
                    shared.metrics.waited_for_seat(waited);
                    self.state.lock().seat = Some(answered);
                    return CreateOutcome::Forwarded(Box::new(open));
                }
                Err(_) => time::sleep(SEAT_RETRY_PAUSE).await,
            }
        }
    }

    /// Waits until a create request is refused.
    async fn refused(&self) {
        self.refused.notified().await;
    }

    /// Passes the upstream's responses on, and inserts those of the gateway.
    fn responses(self: &Arc<WatchSession>, upstream: UpstreamResponses, admitted_call: Box<AdmittedCall>) -> Body {
        let session = Arc::clone(self);
        let (scanner, piece) = (WatchResponseScanner::default(), Bytes::new());
        Body::new(WatchResponseBody { session, upstream, scanner, piece, fragmented: false, admitted_call })
    }

    /// Releases the seat when the upstream has begun to respond. etcd begins with the response to the first create
    /// request. The client may read it much later.
    fn began(&self) {
        self.state.lock().seat = None;
    }

    /// Returns true if the gateway must respond to the current create request.
    fn has_own_response(&self) -> bool {
        matches!(self.state.lock().create, Some(CreateOutcome::Refused(_)))
    }

    /// Takes the gateway's own response, if there is one to send.
    fn take_own_response(&self) -> Option<Bytes> {
        let mut state = self.state.lock();
        let refused = state.create.take_if(|create| matches!(create, CreateOutcome::Refused(_)));
        let Some(CreateOutcome::Refused(reason)) = refused else { return None };
        self.answered.notify_one();
        Some(watch_scanner::refused(&state.header, reason))
    }

    /// Records a response of the upstream.
    fn on_upstream_message(&self, message: ScannedMessage) {
        if !message.created && !message.canceled {
            return;
        }
        let mut state = self.state.lock();
        if message.created {
            if let Some(CreateOutcome::Forwarded(open)) = state.create.take()
                && !message.canceled
            {
                state.open.insert(message.watch_id, open);
            }
            state.seat = None;
            state.header = message.header;
            self.answered.notify_one();
        } else {
            state.open.remove(&message.watch_id);
        }
    }
}

/// The source of the upstream's responses.
enum UpstreamResponses {
    /// The upstream has not responded yet, but the gateway had to send a response of its own.
    Opening(BoxFuture<'static, Result<Box<Response>, CallFailure>>),
    Open(Body),
    Ended,
}

struct WatchResponseBody {
    session: Arc<WatchSession>,
    upstream: UpstreamResponses,
    scanner: WatchResponseScanner,
    /// Data that was received and not passed on yet.
    piece: Bytes,
    /// True if the next message continues the same revision.
    fragmented: bool,
    admitted_call: Box<AdmittedCall>,
}

impl WatchResponseBody {
    /// Waits for the next frame of the upstream's response.
    fn poll_upstream(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        loop {
            match &mut self.upstream {
                UpstreamResponses::Opening(opening) => match ready!(opening.as_mut().poll(cx)) {
                    Ok(response) => {
                        let (head, body) = response.into_parts();
                        self.upstream = UpstreamResponses::Open(body);
                        if grpc::code(&head.headers).is_some() {
                            self.upstream = UpstreamResponses::Ended;
                            return Poll::Ready(Some(Ok(Frame::trailers(head.headers))));
                        }
                    }
                    Err(failure) => {
                        self.upstream = UpstreamResponses::Ended;
                        return Poll::Ready(Some(Err(failure.into())));
                    }
                },
                UpstreamResponses::Open(body) => return http_body::Body::poll_frame(Pin::new(body), cx),
                UpstreamResponses::Ended => return Poll::Ready(None),
            }
        }
    }

    /// Takes the data that must be passed on before the gateway's own response.
    fn take(&mut self) -> Bytes {
        let mut taken = 0;
        while taken < self.piece.len() {
            let (read, message) = self.scanner.read(&self.piece[taken..]);
            taken += read;
            if let Some(message) = message {
                self.fragmented = message.fragment;
                self.session.on_upstream_message(message);
                if !self.fragmented && self.session.has_own_response() {
                    break;
                }
            }
        }
        self.piece.split_to(taken)
    }
}

impl http_body::Body for WatchResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        this.session.reader.register(cx.waker());
        if this.scanner.is_at_message_boundary()
            && !this.fragmented
            && let Some(answer) = this.session.take_own_response()
        {
            return Poll::Ready(Some(Ok(Frame::data(answer))));
        }
        if this.piece.is_empty() {
            match ready!(this.poll_upstream(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => this.piece = data,
                    Err(frame) => {
                        if let Some(trailers) = frame.trailers_ref() {
                            this.admitted_call.trailers(trailers);
                        }
                        return Poll::Ready(Some(Ok(frame)));
                    }
                },
                other => return Poll::Ready(other),
            }
        }
        let data = this.take();
        this.admitted_call.count_data(&data);
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(&self.upstream, UpstreamResponses::Ended)
    }
}

#[cfg(test)]
mod tests {
    use forebay_policies::{LevelId, Policy, adaptive::GradientConfig};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_create_holds_its_seat_until_its_response_or_a_timeout() {
        let seats = Seats::new(&Policy::builtin().levels, GradientConfig::default());
        let entry = SeatRequest { level: LevelId(1), flow: 1, seats: 1, bytes: 0, wait_max: RATE_WAIT_MAX };
        let take = || take_seat(Arc::clone(&seats), entry);
        let ((_, first), (_, _second)) = (take().await.unwrap(), take().await.unwrap());
        let taken_after = async |time| {
            time::sleep(time).await;
            seats.seats().1
        };
        assert_eq!(taken_after(SEAT_HOLD_MAX / 4).await, 2);
        drop(first);
        assert_eq!(taken_after(SEAT_HOLD_MAX / 4).await, 1);
        assert_eq!(taken_after(SEAT_HOLD_MAX).await, 0);
    }
}
