//! Keeps clients from seeing an older state than before, in the responses that the upstream gives.
//!
//! Any member may answer a forwarded call. If that member lags, its response may be older than one that the client has
//! already seen. So this layer notes the revision of every response, and handles older ones:
//!
//! - Writes and linearizable reads: their responses cannot be older, unless the upstream was restored to an older
//!   state. Then everything known about the upstream is discarded.
//! - Serializable reads: the read is sent again as a linearizable one, and fails without a quorum. So is one for a
//!   revision that the member lacks. RangeStream sends its revision last, so it is sent as a linearizable read at once.
//! - Txns that only compare: etcd answers them locally. They are sent again with a range, which needs a quorum.
//! - Other unary calls that any member may answer: the header gets the highest known revision.
//! - Calls about one member: the header keeps that member's own revision.
//! - Renewals of leases: as those other unary calls.
//! - Observe: each message keeps its revision, because it has the leader at that revision.
//! - Watches that the mirror does not serve: see [`watch`].

pub(crate) mod rollback_detector;
mod watch;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_edge::{Body, Meter, Response, grpc};
use forebay_keyspace::eval;
use forebay_policies::Rpc;
use forebay_proto::{
    Error,
    etcdserverpb::{RangeRequest, RequestOp, ResponseHeader, TxnRequest, TxnResponse, request_op::Request},
    methods::{Method, Scope, Shape},
};
use futures::FutureExt as _;
use http::{HeaderMap, header::CONTENT_LENGTH, request::Parts};
use prost::Message as _;
use tokio::time::{self, Instant};

use self::rollback_detector::{Rollback, RollbackDetector, UpstreamPosition};
use crate::{
    request::{
        admitted::AdmittedRequest,
        call::{Call, CallFailure, Handler, SkippableLayer},
    },
    response::{
        self,
        header::{header, nested_header, raise_revision, read_header, with_revision},
        message_filter::{inspect_messages, replace_messages},
    },
};

/// How long a quorum may take to answer a serializable read, after a lagging member answered it with an old state.
/// The read also gets twice the time that it took there, because a large list takes seconds.
const QUORUM_MAX: Duration = Duration::from_secs(2);

/// Checks the revisions in the responses to forwarded calls.
pub(crate) struct MonotonicReadLayer<S> {
    inner: Arc<S>,
    tracker: RevisionTracker,
}

impl<S> MonotonicReadLayer<S> {
    pub(crate) fn new(inner: S, tracker: RevisionTracker) -> MonotonicReadLayer<S> {
        MonotonicReadLayer { inner: Arc::new(inner), tracker }
    }
}

impl<S: Handler> SkippableLayer for MonotonicReadLayer<S> {
    type Inner = S;

    fn inner(&self) -> &S {
        &self.inner
    }
}

impl<S: Handler> Handler for MonotonicReadLayer<S> {
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let MonotonicReadLayer { inner, tracker } = self;
        let before = tracker.rollback_detector.position();
        match ResponseRevision::to(&call) {
            ResponseRevision::Any => inner.handle(call).await,
            ResponseRevision::Watch => watch::forward(tracker, inner, call).boxed().await,
            ResponseRevision::Headers => Ok(tracker.raise_headers(*inner.handle(call).await?).into()),
            ResponseRevision::Present => {
                let response = inner.handle(call).await?;
                Ok(tracker.record_when_sent(response, before))
            }
            ResponseRevision::Header => {
                let (response_header, response) = read_header(inner.handle(call).await?).boxed().await?;
                match response_header {
                    Some(response_header) if is_older(&response_header, &before) => {
                        raise_revision(response, before.revision).boxed().await
                    }
                    response_header => {
                        response_header
                            .iter()
                            .for_each(|response_header| tracker.record_header(response_header, &before));
                        Ok(response)
                    }
                }
            }
            ResponseRevision::Local(linearizable_request) => {
                tracker.read(&**inner, call, linearizable_request, before).boxed().await
            }
            ResponseRevision::Compares(linearizable_request) => {
                let response = tracker.read(&**inner, call, linearizable_request, before).boxed().await?;
                without_operations(response).boxed().await
            }
            ResponseRevision::LocalStream(linearizable_request) => {
                let (head, _) = call.request.into_parts();
                let call = framed(call.method, call.deadline, call.admitted, head, &linearizable_request);
                Ok(tracker.record_stream(*inner.handle(call).await?, before).into())
            }
            ResponseRevision::Events => {
                let tracker = tracker.clone();
                let record = move |head: &Bytes| {
                    header(head).iter().for_each(|sent| tracker.record_member_header(sent, &before));
                };
                Ok(inspect_messages(*inner.handle(call).await?, record).into())
            }
            ResponseRevision::PresentStream => Ok(tracker.record_stream(*inner.handle(call).await?, before).into()),
        }
    }
}

/// Compares responses with the highest revision that clients have seen. Clones share their state.
#[derive(Clone)]
pub(crate) struct RevisionTracker {
    rollback_detector: Arc<RollbackDetector>,
    on_rollback: Arc<dyn Fn(Rollback) + Send + Sync>,
}

/// The kind of revision in a response's header.
enum ResponseRevision {
    /// The revision is current.
    Present,
    /// Like `Present`, but the revision comes at the end of a stream.
    PresentStream,
    /// The revision is that of a member that may lag. Contains the same request as a linearizable one.
    Local(Bytes),
    /// Like `Local`, for a txn that only compares. The linearizable request has a range whose result must be removed.
    Compares(Bytes),
    /// Like `Local`, but the revision comes at the end of a stream.
    LocalStream(Bytes),
    /// Like `Local`, but the rest of the response does not depend on the revision, so the header can be changed.
    Header,
    /// Like `Header`, for each message of a stream.
    Headers,
    /// Each message of a stream has the revision of its event.
    Events,
    /// The revisions of a watch stream.
    Watch,
    /// The revision is not checked.
    Any,
}

impl ResponseRevision {
    fn to(call: &Call) -> ResponseRevision {
        match (call.method.rpc, call.method.shape) {
            (rpc @ (Rpc::Range | Rpc::RangeStream), _) => match RangeRequest::decode(call.message.clone()) {
                Ok(range) if range.serializable => {
                    let linearizable_request = RangeRequest { serializable: false, ..range }.encode_to_vec().into();
                    if rpc == Rpc::Range {
                        ResponseRevision::Local(linearizable_request)
                    } else {
                        ResponseRevision::LocalStream(linearizable_request)
                    }
                }
                _ if rpc == Rpc::RangeStream => ResponseRevision::PresentStream,
                _ => ResponseRevision::Present,
            },
            (Rpc::Txn, _) if call.writes() => ResponseRevision::Present,
            (Rpc::Txn, _) => match TxnRequest::decode(call.message.clone()) {
                Ok(txn) if txn.success.is_empty() && txn.failure.is_empty() => ResponseRevision::to_compares(txn),
                Ok(txn) if eval::is_serializable(&txn) => {
                    ResponseRevision::Local(linearizable(txn).encode_to_vec().into())
                }
                _ => ResponseRevision::Present,
            },
            (Rpc::Put | Rpc::DeleteRange | Rpc::Compact, _) => ResponseRevision::Present,
            (Rpc::LeaseKeepAlive, _) => ResponseRevision::Headers,
            (Rpc::Observe, _) => ResponseRevision::Events,
            (Rpc::Watch, _) => ResponseRevision::Watch,
            (_, Shape::Unary) if call.method.scope == Scope::Cluster => ResponseRevision::Header,
            _ => ResponseRevision::Any,
        }
    }

    fn to_compares(txn: TxnRequest) -> ResponseRevision {
        let Some(compare) = txn.compare.first() else { return ResponseRevision::Header };
        // A client that may compare these keys may also count them.
        let (key, range_end) = (compare.key.clone(), compare.range_end.clone());
        let count = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
        let failure = vec![RequestOp { request: Some(Request::RequestRange(count)) }];
        ResponseRevision::Compares(TxnRequest { failure, ..txn }.encode_to_vec().into())
    }
}

/// Makes every range of a txn linearizable.
fn linearizable(mut txn: TxnRequest) -> TxnRequest {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        if let Some(Request::RequestRange(range)) = &mut op.request {
            range.serializable = false;
        }
    }
    txn
}

/// Removes the results of operations from the response to a txn.
async fn without_operations(response: Box<Response>) -> Result<Box<Response>, CallFailure> {
    if grpc::code(response.headers()).is_some() {
        return Ok(response);
    }
    let mut headers = response.headers().clone();
    headers.remove(CONTENT_LENGTH);
    let (message, trailers) = match response::unary(response).await? {
        Ok(answered) => answered,
        Err(status) => return Ok(grpc::refuse(response::status(&status)).into()),
    };
    let txn = TxnResponse::decode(message).map_err(|error| CallFailure::Broken(error.into()))?;
    let message = grpc::encode(&TxnResponse { responses: Vec::new(), ..txn });
    let mut response = Response::new(Body::with_trailers(message, trailers));
    *response.headers_mut() = headers;
    Ok(response.into())
}

impl RevisionTracker {
    /// Creates a tracker that shares the highest revision with a mirror. `on_rollback` must make the detector forget
    /// the upstream's position, now or later.
    pub(crate) fn new(
        rollback_detector: Arc<RollbackDetector>,
        on_rollback: impl Fn(Rollback) + Send + Sync + 'static,
    ) -> RevisionTracker {
        RevisionTracker { rollback_detector, on_rollback: Arc::new(on_rollback) }
    }

    /// Creates the tracker of a gateway without a mirror.
    pub(crate) fn without_mirror() -> RevisionTracker {
        let rollback_detector = Arc::<RollbackDetector>::default();
        RevisionTracker::new(Arc::clone(&rollback_detector), move |_| rollback_detector.forget())
    }

    /// Gives each message of a stream at least the highest known revision.
    pub(crate) fn raise_headers(&self, response: Response) -> Response {
        let (tracker, detector) = (self.clone(), Arc::clone(&self.rollback_detector));
        let opened = detector.position();
        let passes = move |head: &Bytes| {
            let Some(response_header) = header(head) else { return true };
            tracker.record_member_header(&response_header, &opened);
            !is_older(&response_header, &tracker.rollback_detector.position())
        };
        replace_messages(response, passes, move |old| with_revision(&old, detector.revision()).unwrap_or(old))
    }

    /// Notes the revision in the last message of a current RangeStream, before the client sees it.
    fn record_stream(&self, response: Response, before: UpstreamPosition) -> Response {
        let tracker = self.clone();
        inspect_messages(response, move |head| {
            nested_header(head).iter().for_each(|sent| tracker.record_header(sent, &before));
        })
    }

    /// Answers a serializable read. If the response is too old, asks a quorum.
    async fn read(
        &self,
        inner: &impl Handler,
        call: Box<Call>,
        linearizable_request: Bytes,
        before: UpstreamPosition,
    ) -> Result<Box<Response>, CallFailure> {
        let (head, body) = call.request.into_parts();
        let linearizable_request =
            framed(call.method, call.deadline, call.admitted.clone(), head.clone(), &linearizable_request);
        let (request, began) = (http::Request::from_parts(head, body), Instant::now());
        let (response_header, response) = read_header(inner.handle(Box::new(Call { request, ..*call })).await?).await?;
        match response_header {
            Some(response_header) if is_older(&response_header, &before) => {}
            // The client may have the revision from another member. An error has no header that would show the lag.
            None if Error::FutureRev.matches(&response::status(response.headers())) => {}
            response_header => {
                response_header.iter().for_each(|response_header| self.record_header(response_header, &before));
                return Ok(response);
            }
        }
        drop(response);
        let answered = time::timeout(QUORUM_MAX + 2 * began.elapsed(), inner.handle(linearizable_request)).await;
        let response = answered.map_err(|_| CallFailure::Refused(Error::Timeout.into()))??;
        Ok(self.record_when_sent(response, before))
    }

    /// Notes the revision of a current response before the client sees it.
    fn record_when_sent(&self, response: Box<Response>, before: UpstreamPosition) -> Box<Response> {
        if grpc::code(response.headers()).is_some() {
            return response;
        }
        let tracker = self.clone();
        response.map(|body| body.metered(HeaderRecorder { tracker, before, done: false })).into()
    }

    fn record_header(&self, response_header: &ResponseHeader, before: &UpstreamPosition) {
        if response_header.revision == 0 || response_header.cluster_id == 0 {
            return;
        }
        if let Err(rollback) = self.rollback_detector.check_quorum_header(response_header, before) {
            (self.on_rollback)(rollback);
        }
    }

    /// Notes the revision of a message on a stream that was opened at the position `opened`.
    fn record_member_header(&self, response_header: &ResponseHeader, opened: &UpstreamPosition) {
        // A stream of another cluster may be a remnant. Only a quorum read decides that the upstream was replaced.
        let _ = self.rollback_detector.check_member_header(response_header, opened);
    }
}

/// Returns whether a header has an older revision than `before`. Some headers have no revision.
fn is_older(response_header: &ResponseHeader, before: &UpstreamPosition) -> bool {
    response_header.revision > 0 && response_header.revision < before.revision
}

/// Creates a call with the head of another call and a new message.
fn framed(
    method: &'static Method,
    deadline: Option<Instant>,
    admitted: Option<Arc<AdmittedRequest>>,
    head: Parts,
    message: &[u8],
) -> Box<Call> {
    Call::new(method, deadline, admitted, http::Request::from_parts(head, Body::full(grpc::framed(message))))
}

/// Reads the header of a response before the client gets it.
struct HeaderRecorder {
    tracker: RevisionTracker,
    before: UpstreamPosition,
    done: bool,
}

impl Meter for HeaderRecorder {
    fn data(&mut self, data: &Bytes) {
        if !std::mem::replace(&mut self.done, true)
            && let Some(response_header) = header(data)
        {
            self.tracker.record_header(&response_header, &self.before);
        }
    }

    fn trailers(&mut self, _: &HeaderMap) {}
}
