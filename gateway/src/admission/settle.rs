//! Ends a call: settles its real cost, and releases everything that it held.

use std::{
    mem,
    ops::Deref,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{Body, BoxError, Response, grpc};
use forebay_policies::{ActualCost, Cost, Receipt, Request, Rpc, ScannedObjects, Work};
use forebay_proto::Error;
use forebay_services::unread::on_unread;
use http::HeaderMap;
use http_body::{Frame, SizeHint};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};
use tonic::Code;

use super::{
    Admission, AdmissionState,
    identity::TokenRefusal,
    memory::MemoryReservation,
    namespace::{ClientNamespace, rewrite_response_body},
    refusal::{RefusalReport, name_quota_of_member},
};
use crate::{
    clock::now,
    own_calls::identity::is_outdated_jwt,
    reporting::{CallEnd, OpenStream},
    request::{admitted::AdmittedRequest, call::CallFailure},
    response::{
        counter::{self, ResponseCounter, ResponseCounts},
        status,
    },
    upstream::SNAPSHOT_TIMEOUT,
};

/// The assumed speed at which the upstream reads: 500 MB/s.
const UPSTREAM_BYTES_PER_MICROSECOND: u64 = 500;
/// How long a response that its client does not read counts towards `concurrency`. A frozen client would otherwise
/// keep the other clients of its flow out until its connection ends, which can take hours.
const UNREAD_SLOT_MAX: Duration = Duration::from_secs(10);

/// An admitted call and the permits that it holds. Dropping it settles the call, whatever its outcome.
///
/// Most calls are settled before they leave the stack, so they borrow the shared state. For the others, see
/// [`AdmittedCall::into_owned`].
pub(super) struct AdmittedCall<S: Deref<Target = AdmissionState> = Arc<AdmissionState>> {
    shared: S,
    admitted: Arc<AdmittedRequest>,
    receipt: Option<Receipt>,
    /// True while the call would get its part of the rate back if it ended.
    pub(super) returns_rate: bool,
    _memory: Option<MemoryReservation>,
    pub(super) login_permit: Option<OwnedSemaphorePermit>,
    /// The namespace of a client that is confined to one.
    namespace: Option<ClientNamespace>,
    began: Instant,
    /// The record of a stream that is open.
    stream: Option<OpenStream>,
    counter: ResponseCounter,
    /// True if the call was forwarded to the upstream.
    forwarded: bool,
    /// True if the call failed for lack of a member or a leader. Clients retry that at once, so it costs them no rate.
    is_unserved: bool,
    /// True if the upstream's stream broke.
    is_broken: bool,
    /// The refusal, if a lower layer of the gateway refused the call.
    report: Option<RefusalReport>,
    /// The status of the call. It is `Cancelled` until there is a status, because the client may go away before that.
    code: Code,
}

impl<'s> AdmittedCall<&'s AdmissionState> {
    pub(super) fn new(
        shared: &'s AdmissionState,
        admitted: Arc<AdmittedRequest>,
        began: Instant,
        receipt: Receipt,
        memory: Option<MemoryReservation>,
        namespace: Option<ClientNamespace>,
    ) -> AdmittedCall<&'s AdmissionState> {
        let fields = match admitted.rpc {
            Rpc::Range => counter::RANGE,
            Rpc::RangeStream => counter::RANGE_STREAM,
            Rpc::DeleteRange => counter::DELETE_RANGE,
            Rpc::Watch => counter::WATCH,
            _ => counter::NOTHING,
        };
        let counter = ResponseCounter::new(fields);
        let receipt = Some(receipt);
        let stream =
            (admitted.rpc.work() == Work::Stream).then(|| shared.reporter.report_open_stream(&admitted, began));
        AdmittedCall {
            shared,
            admitted,
            receipt,
            returns_rate: false,
            _memory: memory,
            login_permit: None,
            namespace,
            began,
            stream,
            counter,
            forwarded: false,
            is_unserved: false,
            is_broken: false,
            report: None,
            code: Code::Cancelled,
        }
    }

    /// Undoes the charge of a call that is refused after all. The caller reports the refusal.
    pub(super) fn withdraw(mut self) {
        if let Some(receipt) = self.receipt.take() {
            self.shared.accounts.lock().withdraw(now(), &self.shared.active_policy.load().policy, receipt);
        }
    }

    /// Converts the call to one that can outlive the stack, for a response that is still being sent.
    pub(super) fn into_owned(mut self, admission: &Admission) -> Box<AdmittedCall> {
        Box::new(AdmittedCall {
            shared: Arc::clone(&admission.0),
            admitted: Arc::clone(&self.admitted),
            // Dropping an `AdmittedCall` without a receipt settles nothing.
            receipt: self.receipt.take(),
            returns_rate: self.returns_rate,
            _memory: self._memory.take(),
            login_permit: self.login_permit.take(),
            namespace: self.namespace.take(),
            began: self.began,
            stream: self.stream.take(),
            counter: mem::replace(&mut self.counter, ResponseCounter::new(counter::NOTHING)),
            forwarded: self.forwarded,
            is_unserved: self.is_unserved,
            is_broken: self.is_broken,
            report: self.report.take(),
            code: self.code,
        })
    }

    /// Passes the response on, and settles the call at its end.
    pub(super) fn settle_at_end(mut self, mut response: Box<Response>, admission: &Admission) -> Box<Response> {
        self.record_responder(&response);
        // A write that a member refuses has still caused its load.
        if self.forwarded && matches!(self.admitted.rpc, Rpc::Put | Rpc::Txn) {
            self.report = name_quota_of_member(response.headers_mut());
        }
        self.pass(response, admission)
    }

    /// Like [`AdmittedCall::settle_at_end`], for the response to a login.
    pub(super) async fn settle_login_at_end(
        mut self,
        response: Box<Response>,
        admission: &Admission,
    ) -> Result<Box<Response>, CallFailure> {
        self.record_responder(&response);
        let response = self.shared.record_login(&self.admitted, response).await?;
        Ok(self.pass(response, admission))
    }

    fn pass(mut self, response: Box<Response>, admission: &Admission) -> Box<Response> {
        if let (None, Some((data, trailers))) = (&self.namespace, response.body().whole()) {
            self.count_data(data);
            self.trailers(trailers);
            return response;
        }
        if let Some(code) = grpc::code(response.headers()) {
            self.is_unserved = code == Code::Unavailable && Error::NoLeader.matches(&status(response.headers()));
            self.record_status(code, response.headers());
            return response;
        }
        let (rpc, namespace) = (self.admitted.rpc, self.namespace.take());
        let AdmittedRequest { policy, class, .. } = &*self.admitted;
        let mut rules = class.shadow.into_iter().chain([class.rule]).map(|rule| policy.policy.rule(rule));
        let has_slot = rpc.work() != Work::Stream
            && rules.any(|rule| rule.limits.concurrency.or(rule.total.concurrency).is_some());
        let unread_max = if rpc == Rpc::Snapshot { SNAPSHOT_TIMEOUT } else { UNREAD_SLOT_MAX };
        let admitted_call = Some(self.into_owned(admission));
        let settling = |inner| match (SettlingBody { inner, admitted_call }, has_slot) {
            (body, true) => on_unread(body, unread_max, SettlingBody::release_slot),
            (body, false) => Body::new(body),
        };
        response.map(|inner| rewrite_response_body(namespace, rpc, settling(inner))).into()
    }
}

impl AdmittedCall {
    /// Takes the namespace that confines the client.
    pub(super) fn take_namespace(&mut self) -> Option<ClientNamespace> {
        self.namespace.take()
    }

    /// The request of the call.
    pub(super) fn request(&self) -> &Arc<AdmittedRequest> {
        &self.admitted
    }
}

impl<S: Deref<Target = AdmissionState>> AdmittedCall<S> {
    /// Records if the upstream or the gateway responded.
    fn record_responder(&mut self, response: &Response) {
        self.report = RefusalReport::from_headers(response.headers());
        self.forwarded = self.report.is_none();
    }

    /// Records a response that is only a status.
    pub(super) fn failed(&mut self, response: &Response, code: Code) {
        self.report = RefusalReport::from_headers(response.headers());
        self.record_status(code, response.headers());
    }

    /// Records a call without a response.
    pub(super) fn record_failure(&mut self, failure: &CallFailure) {
        match failure {
            CallFailure::Unreachable => (self.code, self.is_unserved) = (Code::Unavailable, true),
            CallFailure::DeadlineExceeded => self.code = Code::DeadlineExceeded,
            CallFailure::Refused(status) => {
                self.code = status.code();
                self.is_unserved = Error::NoLeader.matches(status);
                self.report = RefusalReport::of_oversized_request(status);
            }
            CallFailure::Broken(_) | CallFailure::Unread => (self.code, self.is_broken) = (Code::Unavailable, true),
            CallFailure::Draining | CallFailure::Stopped => {}
        }
    }

    /// Records the error with which the body of the response has ended.
    pub(super) fn record_body_error(&mut self, error: &BoxError) {
        if let Some(failure) = error.downcast_ref() {
            self.record_failure(failure);
            // A response that has begun has caused load.
            self.is_unserved = false;
        }
    }

    /// Records the status of the response. `fields` has its text.
    fn record_status(&mut self, code: Code, fields: &HeaderMap) {
        self.code = code;
        if matches!(code, Code::InvalidArgument | Code::ResourceExhausted) && self.report.is_none() {
            self.report = RefusalReport::of_oversized_request(&status(fields));
        }
        // Some other methods succeed with any token.
        let checks_token = matches!(self.admitted.rpc, Rpc::Range | Rpc::Put | Rpc::DeleteRange | Rpc::Txn);
        let Some(token) = self.admitted.token else { return };
        let refusal = match code {
            Code::Ok if checks_token => return self.shared.identities.accepted(token),
            Code::Unauthenticated => TokenRefusal::Invalid,
            Code::InvalidArgument | Code::Unknown if is_outdated_jwt(&status(fields)) => TokenRefusal::Outdated,
            _ => return,
        };
        // The token may be revoked, and must not starve the other clients of its user.
        self.returns_rate |= checks_token && self.admitted.client.user.is_some();
        self.shared.identities.refused(token, refusal, now());
    }

    /// Estimates what the upstream has read for the call. `count` is the count in the response to a range.
    fn scanned(&self, actual: ActualCost, count: Option<u64>) -> ScannedObjects {
        // With other codes, the upstream has refused the request before it read anything.
        let may_have_run = [Code::Ok, Code::Cancelled, Code::DeadlineExceeded, Code::Unavailable].contains(&self.code);
        let mut scanned = if may_have_run { self.admitted.scanned } else { ScannedObjects::default() };
        if let Some(count) = count.filter(|_| self.admitted.is_scanned_range()) {
            scanned.add_range(count, self.shared.sizes.lock().expected(&self.admitted.request()), actual);
        }
        scanned
    }

    /// Estimates the load of a call that was given up while the upstream worked on it. Otherwise, a client whose lists
    /// always time out would never be charged. Broken streams count too, because etcd 3.7 breaks them at the deadline.
    fn abandoned_load(&self, now: std::time::Instant) -> Option<u64> {
        let is_abandoned = self.is_broken || matches!(self.code, Code::Cancelled | Code::DeadlineExceeded);
        let sent_at = *self.admitted.sent_at.get().filter(|_| is_abandoned)?;
        let micros = u64::try_from(now.saturating_duration_since(sent_at).as_micros()).unwrap_or(u64::MAX);
        let predicted = self.admitted.cost.load.max(self.shared.scanned_bytes(&self.admitted));
        Some(predicted.min(micros.saturating_mul(UPSTREAM_BYTES_PER_MICROSECOND)))
    }

    /// Counts a piece of the response.
    pub(super) fn count_data(&mut self, data: &[u8]) {
        self.counter.read(data);
        if let Some(stream) = &mut self.stream {
            let ResponseCounts { objects, bytes, .. } = self.counter.counted();
            self.shared.reporter.report_stream_data(&self.admitted, stream, ActualCost { objects, bytes });
        }
    }

    /// Reads the status from the trailers of the response.
    pub(super) fn trailers(&mut self, trailers: &HeaderMap) {
        self.record_status(grpc::code(trailers).unwrap_or(Code::Unknown), trailers);
    }
}

impl<S: Deref<Target = AdmissionState>> Drop for AdmittedCall<S> {
    fn drop(&mut self) {
        let Some(mut receipt) = self.receipt.take() else { return };
        let shared = &*self.shared;
        let admitted = &self.admitted;
        let counted = self.counter.counted();
        let actual = ActualCost { objects: counted.objects, bytes: counted.bytes };
        let request = Request { scanned: self.scanned(actual, counted.total), ..admitted.request() };
        let now = now();
        let mut load = if self.forwarded && !self.is_unserved { Cost::settle(&request, actual).load } else { 0 };
        if let Some(estimate) = self.abandoned_load(now).filter(|estimate| *estimate > load) {
            load = estimate;
            receipt.abandon();
        }
        if !receipt.is_free() {
            // The account has the rates of the active policy, which may be newer than the call.
            let policy = &shared.active_policy.load().policy;
            match self.is_unserved || self.returns_rate {
                true => shared.accounts.lock().withdraw(now, policy, receipt),
                false => shared.accounts.lock().settle(now, policy, receipt, load),
            }
            shared.settlement_waiters.wake();
        }
        shared.metrics.load.inc_by(load);
        let end = CallEnd {
            began: self.began.into_std(),
            ended: now,
            code: self.code,
            is_unserved: self.is_unserved,
            actual,
            count: counted.total,
            refusal: self.report.as_ref(),
            stream: self.stream,
        };
        shared.reporter.report_call(admitted, &request, end);
        if let Some(summary) = admitted.summary.as_ref().filter(|_| request.elects && self.code == Code::Ok) {
            shared.lock_leases.accepted(&admitted.client, summary);
        }
        if self.code == Code::Ok
            && admitted.reveals_sizes()
            && !(request.has_only_single_keys()
                && admitted.expected.is_some_and(|expected| expected.is_met(actual, counted.total)))
        {
            shared.sizes.lock().learn(&request, actual, counted.total);
        } else if self.code == Code::Ok && admitted.is_scanned_range() {
            shared.sizes.lock().learn_from_scan(&request, actual, counted.total);
        }
    }
}

/// A response body that settles its call at the end.
struct SettlingBody {
    inner: Body,
    /// Dropped with the trailers, because the body itself may be kept for much longer.
    admitted_call: Option<Box<AdmittedCall>>,
}

impl SettlingBody {
    fn release_slot(&mut self) {
        if let Some(AdmittedCall { shared, receipt: Some(receipt), .. }) = self.admitted_call.as_deref_mut() {
            shared.accounts.lock().release(receipt);
            shared.settlement_waiters.wake();
        }
    }
}

impl http_body::Body for SettlingBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = std::task::ready!(Pin::new(&mut self.inner).poll_frame(cx));
        match (&frame, &mut self.admitted_call) {
            (Some(Ok(frame)), Some(admitted_call)) => {
                if let Some(data) = frame.data_ref() {
                    admitted_call.count_data(data);
                } else if let Some(trailers) = frame.trailers_ref() {
                    admitted_call.trailers(trailers);
                    self.admitted_call = None;
                }
            }
            (Some(Err(error)), Some(admitted_call)) => admitted_call.record_body_error(error),
            _ => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
