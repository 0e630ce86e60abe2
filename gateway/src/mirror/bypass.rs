//! Forwards calls past the mirror, and keeps clients from seeing an older state than before.
//!
//! Any member may answer a forwarded call. If that member lags, its response may be older than one that the client has
//! already seen. So this layer notes the revision of every response, and handles older ones:
//!
//! - Writes and linearizable reads: their responses cannot be older, unless the upstream was restored to an older
//!   state. Then everything known about the upstream is discarded.
//! - Serializable reads: the read is sent again as a linearizable one, and fails without a quorum. RangeStream sends
//!   its revision last, so it is sent as a linearizable read at once.
//! - Other unary calls that any member may answer: the header gets the highest known revision.
//! - Calls about one member: the header keeps that member's own revision.
//! - Renewals of leases: as those other unary calls.
//! - Watches that the mirror does not serve: see [`watch`].

mod message_filter;
mod watch;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_edge::{
    Body, BoxError, Meter, Response,
    grpc::{self, PREFIX},
};
use forebay_keyspace::eval;
use forebay_policies::Rpc;
use forebay_proto::{
    Error,
    etcdserverpb::{RangeRequest, ResponseHeader, TxnRequest, request_op::Request},
    methods::{Method, Scope, Shape},
};
use futures::{FutureExt as _, stream};
use http::{HeaderMap, request::Parts};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost::Message as _;
use tokio::time::{self, Instant};

use self::message_filter::{MessageFilter, StreamPart};
use super::{
    mirror_view::MirrorView,
    rollback_detector::{Rollback, RollbackDetector, UpstreamPosition},
    state::MirrorState,
};
use crate::request::{
    admitted::AdmittedRequest,
    buffered_request::rejoin,
    call::{Call, CallFailure, Handler, SkippableLayer},
    response_reader::header,
};

/// How long a quorum may take to answer a serializable read, after a lagging member answered it with an old state.
const QUORUM_MAX: Duration = Duration::from_secs(2);

/// Upper bound for the length of a response header, including the bytes before it.
const HEADER_MAX: usize = 128;

/// Layer that forwards calls past the mirror, and checks the revisions of their responses.
pub(crate) struct BypassLayer<S> {
    inner: Arc<S>,
    bypass: MirrorBypass,
}

impl<S> BypassLayer<S> {
    pub(crate) fn new(inner: S, mirror: Option<&MirrorView>) -> BypassLayer<S> {
        let bypass = MirrorBypass::new(mirror.map(|MirrorView(state)| Arc::clone(state)));
        BypassLayer { inner: Arc::new(inner), bypass }
    }
}

impl<S: Handler> SkippableLayer for BypassLayer<S> {
    type Inner = S;

    fn inner(&self) -> &S {
        &self.inner
    }
}

impl<S: Handler> Handler for BypassLayer<S> {
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let BypassLayer { inner, bypass } = self;
        let before = bypass.rollback_detector.position();
        match ResponseRevision::to(&call) {
            ResponseRevision::Any => inner.handle(call).await,
            ResponseRevision::Watch => watch::forward(bypass, inner, call).boxed().await,
            ResponseRevision::Headers => Ok(bypass.raise_headers(*inner.handle(call).await?).into()),
            ResponseRevision::Present => {
                let response = inner.handle(call).await?;
                Ok(bypass.record_when_sent(response, before))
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
                            .for_each(|response_header| bypass.record_header(response_header, &before));
                        Ok(response)
                    }
                }
            }
            ResponseRevision::Local(linearizable_request) => {
                bypass.read(&**inner, call, linearizable_request, before).boxed().await
            }
            ResponseRevision::LocalStream(linearizable_request) => {
                let (head, _) = call.request.into_parts();
                inner.handle(framed(call.method, call.deadline, call.admitted, head, &linearizable_request)).await
            }
        }
    }
}

/// Compares responses with the highest revision that clients have seen. Clones share their state.
#[derive(Clone)]
pub(super) struct MirrorBypass {
    rollback_detector: Arc<RollbackDetector>,
    /// State of the mirror, if there is one.
    state: Option<Arc<MirrorState>>,
}

/// The kind of revision in a response's header.
enum ResponseRevision {
    /// The revision is current.
    Present,
    /// The revision is that of a member that may lag. Contains the same request as a linearizable one.
    Local(Bytes),
    /// Like `Local`, but the revision comes at the end of a stream.
    LocalStream(Bytes),
    /// Like `Local`, but the rest of the response does not depend on the revision, so the header can be changed.
    Header,
    /// Like `Header`, for each message of a stream.
    Headers,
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
                _ => ResponseRevision::Present,
            },
            (Rpc::Txn, _) if writes(call) => ResponseRevision::Present,
            (Rpc::Txn, _) => match TxnRequest::decode(call.message.clone()) {
                Ok(txn) if eval::is_serializable(&txn) => {
                    ResponseRevision::Local(linearizable(txn).encode_to_vec().into())
                }
                _ => ResponseRevision::Present,
            },
            (Rpc::Put | Rpc::DeleteRange | Rpc::Compact, _) => ResponseRevision::Present,
            (Rpc::LeaseKeepAlive, _) => ResponseRevision::Headers,
            (Rpc::Watch, _) => ResponseRevision::Watch,
            (_, Shape::Unary) if call.method.scope == Scope::Cluster => ResponseRevision::Header,
            _ => ResponseRevision::Any,
        }
    }
}

/// Returns whether a call is known to write. Most txns do.
fn writes(call: &Call) -> bool {
    let summary = call.admitted.as_ref().and_then(|admitted| admitted.summary.as_ref());
    summary.is_some_and(|summary| summary.writes_max() > 0)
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

impl MirrorBypass {
    /// With the state of a mirror, the highest revision is shared with that mirror.
    pub(super) fn new(state: Option<Arc<MirrorState>>) -> MirrorBypass {
        MirrorBypass {
            rollback_detector: state.as_ref().map_or_else(Arc::default, |state| Arc::clone(&state.rollback_detector)),
            state,
        }
    }

    /// Gives each message of a stream at least the highest known revision.
    pub(super) fn raise_headers(&self, response: Response) -> Response {
        if grpc::code(response.headers()).is_some() {
            return response;
        }
        let opened = self.rollback_detector.position();
        let next = move |(mut filter, bypass): (MessageFilter, MirrorBypass)| async move {
            let passes = |head: &Bytes| {
                let Some(response_header) = header(head) else { return true };
                bypass.record_member_header(&response_header, &opened);
                !is_older(&response_header, &bypass.rollback_detector.position())
            };
            let frame = filter.next(passes).await?.map(|part| match part {
                StreamPart::Passed(frame) => frame,
                StreamPart::Taken(old) => {
                    Frame::data(with_revision(&old, bypass.rollback_detector.revision()).unwrap_or(old))
                }
            });
            Ok::<_, BoxError>(frame.map(|frame| (frame, (filter, bypass))))
        };
        response
            .map(|body| Body::new(StreamBody::new(stream::try_unfold((MessageFilter::new(body), self.clone()), next))))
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
        let request = http::Request::from_parts(head, body);
        let (response_header, response) = read_header(inner.handle(Box::new(Call { request, ..*call })).await?).await?;
        match response_header {
            Some(response_header) if is_older(&response_header, &before) => {}
            response_header => {
                response_header.iter().for_each(|response_header| self.record_header(response_header, &before));
                return Ok(response);
            }
        }
        drop(response);
        let answered = time::timeout(QUORUM_MAX, inner.handle(linearizable_request)).await;
        let response = answered.map_err(|_| CallFailure::Refused(Error::Timeout.into()))??;
        Ok(self.record_when_sent(response, before))
    }

    /// Notes the revision of a current response before the client sees it.
    fn record_when_sent(&self, response: Box<Response>, before: UpstreamPosition) -> Box<Response> {
        if grpc::code(response.headers()).is_some() {
            return response;
        }
        let bypass = self.clone();
        response.map(|body| body.metered(HeaderRecorder { bypass, before, done: false })).into()
    }

    fn record_header(&self, response_header: &ResponseHeader, before: &UpstreamPosition) {
        if response_header.revision == 0 || response_header.cluster_id == 0 {
            return;
        }
        if let Err(rollback) = self.rollback_detector.check_quorum_header(response_header, before) {
            self.report_rollback(rollback);
        }
    }

    /// Notes the revision of a message on a stream that was opened at the position `opened`.
    fn record_member_header(&self, response_header: &ResponseHeader, opened: &UpstreamPosition) {
        // A stream of another cluster may be a remnant. Only a quorum read decides that the upstream was replaced.
        let _ = self.rollback_detector.check_member_header(response_header, opened);
    }

    fn report_rollback(&self, rollback: Rollback) {
        match &self.state {
            Some(state) => state.report_rollback(rollback),
            None => self.rollback_detector.forget(),
        }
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
    bypass: MirrorBypass,
    before: UpstreamPosition,
    done: bool,
}

impl Meter for HeaderRecorder {
    fn data(&mut self, data: &Bytes) {
        if !std::mem::replace(&mut self.done, true)
            && let Some(response_header) = header(data)
        {
            self.bypass.record_header(&response_header, &self.before);
        }
    }

    fn trailers(&mut self, _: &HeaderMap) {}
}

/// Waits for the header of a response. Returns the header, if there is one, and the unchanged response.
async fn read_header(response: Box<Response>) -> Result<(Option<ResponseHeader>, Box<Response>), CallFailure> {
    if let Some((data, _)) = response.body().whole() {
        return Ok((header(data), response));
    }
    if grpc::code(response.headers()).is_some() {
        return Ok((None, response));
    }
    let (head, mut body) = response.into_parts();
    let mut buffered = Bytes::new();
    loop {
        let response_header = header(&buffered);
        if response_header.is_some() || buffered.len() > HEADER_MAX {
            return Ok((response_header, Response::from_parts(head, rejoin(VecDeque::from([buffered]), body)).into()));
        }
        let Some(frame) = body.frame().await else {
            return Err(CallFailure::Broken("the upstream ended its response without a status".into()));
        };
        match frame.map_err(CallFailure::from_body)?.into_data() {
            Ok(data) if buffered.is_empty() => buffered = data,
            Ok(data) => buffered = [buffered, data].concat().into(),
            Err(frame) => {
                let trailers = frame.into_trailers().unwrap_or_default();
                return Ok((None, Response::from_parts(head, Body::with_trailers(buffered, trailers)).into()));
            }
        }
    }
}

/// Replaces the revision in the header of a response. The first frame must contain the whole header.
async fn raise_revision(response: Box<Response>, revision: i64) -> Result<Box<Response>, CallFailure> {
    let (head, mut body) = response.into_parts();
    let first = body.frame().await.and_then(Result::ok).and_then(|frame| frame.into_data().ok());
    let data =
        first.ok_or_else(|| CallFailure::Broken("the first frame of the upstream's response is missing".into()))?;
    let raised = with_revision(&data, revision).unwrap_or(data);
    Ok(Response::from_parts(head, rejoin(VecDeque::from([raised]), body)).into())
}

fn with_revision(data: &Bytes, revision: i64) -> Option<Bytes> {
    let response_header = header(data)?;
    let [flag, length @ ..] = *data.first_chunk::<PREFIX>()?;
    // Tag and length take one byte each, because the header is shorter than 128 bytes.
    let header_end = PREFIX + 2 + response_header.encoded_len();
    let raised = ResponseHeader { revision: revision.max(response_header.revision), ..response_header };
    let grown = raised.encoded_len() - response_header.encoded_len();
    let mut out = BytesMut::with_capacity(data.len() + grown);
    out.put_u8(flag);
    out.put_u32(u32::from_be_bytes(length) + u32::try_from(grown).ok()?);
    prost::encoding::message::encode(1, &raised, &mut out);
    out.put_slice(data.get(header_end..)?);
    Some(out.freeze())
}
