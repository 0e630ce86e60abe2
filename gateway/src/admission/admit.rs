//! The layer that admits requests or refuses them.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{Response, grpc::PREFIX, listener};
use forebay_policies::{Charge, ChargeDecision, Cost, Limit, OnLimit, Policy, Request, Rpc};
use forebay_proto::{Error, methods::Shape};
use futures::FutureExt as _;
use tokio::time::{self, Instant};

use super::{
    Admission, AdmissionState,
    flowcontrol::seats::now,
    memory::{self, MemoryLimiter, MemoryReservation, OutOfMemory},
    namespace::{ClientNamespace, confine},
    refusal::{Refusal, RefusalKind, RefusalReport},
    settle::AdmittedCall,
    watches,
};
use crate::request::{
    admitted::{AdmittedRequest, WaitTimes, attributes},
    buffered_request::{self, BufferedRequest},
    call::{Call, CallFailure, Handler},
    summary::scan,
};

/// Admits a request, passes it on, and settles its cost afterwards.
pub(crate) struct AdmitLayer<S> {
    inner: Arc<S>,
    admission: Admission,
    /// The size of the largest message.
    message_bytes_max: usize,
}

/// The reasons why a call is not passed on.
pub(super) enum AdmissionError {
    /// Refused before the request was read.
    Refused(Refusal),
    Answered(Box<Response>),
    Failed(CallFailure),
}

impl From<CallFailure> for AdmissionError {
    fn from(failure: CallFailure) -> AdmissionError {
        AdmissionError::Failed(failure)
    }
}

impl From<Refusal> for AdmissionError {
    fn from(refusal: Refusal) -> AdmissionError {
        AdmissionError::Refused(refusal)
    }
}

impl<S> AdmitLayer<S> {
    pub(crate) fn new(inner: S, admission: Admission, message_bytes_max: usize) -> AdmitLayer<S> {
        AdmitLayer { inner: Arc::new(inner), admission, message_bytes_max }
    }
}

impl<S: Handler> Handler for AdmitLayer<S> {
    async fn handle(&self, mut call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let rpc = call.method.rpc;
        let admitted_call = match self.admit(&mut call).await {
            Ok(admitted_call) => admitted_call,
            Err(AdmissionError::Failed(failure)) => return Err(failure),
            Err(AdmissionError::Answered(response)) => return Ok(response),
            Err(AdmissionError::Refused(refusal)) => return Ok(self.refuse_unread(&mut call, &refusal)),
        };
        if rpc == Rpc::Watch {
            let admitted_call = admitted_call.into_owned(&self.admission);
            let opening =
                watches::open_stream(&self.inner, &self.admission, self.message_bytes_max, call, admitted_call).boxed();
            return opening.await;
        }
        let response = self.inner.handle(call).boxed().await?;
        if rpc == Rpc::Authenticate {
            return admitted_call.settle_login_at_end(response, &self.admission).boxed().await;
        }
        Ok(admitted_call.settle_at_end(response, &self.admission))
    }
}

/// The first message of a call, and its memory if it is long.
type FirstMessage = (Option<Bytes>, Option<MemoryReservation>);

impl<S> AdmitLayer<S> {
    /// Reads the call, and waits until its rule admits it.
    async fn admit(&self, call: &mut Call) -> Result<AdmittedCall<&AdmissionState>, AdmissionError> {
        let shared = &self.admission.0;
        let short = (memory::SMALL - PREFIX).min(self.message_bytes_max);
        let (message, reserved) = match call.request.body().message(short) {
            _ if call.method.shape == Shape::Duplex => (None, None),
            Some(message) => (Some(message), None),
            None => receive(call, &shared.memory, self.message_bytes_max).boxed().await?,
        };
        let (admitted, namespace) = self.classify_call(call, message)?;
        let mut began = call.arrived_at;
        let login_permit = match admitted.login() {
            Some((address, user)) => {
                let login_permit = shared.acquire_login_permit(address, user).boxed().await;
                let login_permit = login_permit
                    .map_err(|refusal| AdmissionError::Answered(shared.refuse(&admitted, &refusal, began)))?;
                began = Instant::now();
                Some(login_permit)
            }
            None => None,
        };
        let AdmittedRequest { class, cost, policy: active_policy, .. } = &*admitted;
        let wait_max = super::wait_limit(began, call.deadline);
        let charge = match Charge::free(&active_policy.policy, class) {
            Some(free) => free,
            None => shared.charge(began, &admitted, wait_max).boxed().await,
        };
        if let Some(refusal) = charge.shadow {
            shared.count_shadow(&active_policy.policy, refusal);
        }
        let (wait, receipt) = match charge.verdict {
            ChargeDecision::Pass(wait, receipt) => (wait, receipt),
            ChargeDecision::Refuse(refused) => {
                let refusal = self.refusal(&active_policy.policy, &refused, cost);
                let response = shared.refuse(&admitted, &refusal, began);
                if refused.retry_after.is_none() {
                    // The refusal is delayed. The more oversized data a client sends, the longer it waits.
                    let delay = shared.spend(&admitted).min(wait_max);
                    if !delay.is_zero() {
                        drop((mem::take(&mut call.request), admitted, reserved));
                        time::sleep(delay).boxed().await;
                    }
                }
                return Err(AdmissionError::Answered(response));
            }
        };
        let admitted_call =
            AdmittedCall::new(shared, Arc::clone(&admitted), began, receipt, (reserved, login_permit), namespace);
        if !wait.is_zero() {
            admitted.waits.rate(wait);
            shared.metrics.rate_wait.observe(wait.as_secs_f64());
            time::sleep(wait).boxed().await;
        }
        active_policy.admit(class.rule);
        call.message = admitted.message.clone();
        call.admitted = Some(admitted);
        Ok(admitted_call)
    }

    /// Finds the client of the call and predicts the cost. If the client is confined to a namespace, the request is
    /// rewritten for the upstream.
    fn classify_call(
        &self,
        call: &mut Call,
        mut message: Option<Bytes>,
    ) -> Result<(Arc<AdmittedRequest>, Option<ClientNamespace>), CallFailure> {
        let shared = &self.admission.0;
        let policy = shared.active_policy.load_full();
        let (client, token) =
            shared.identities.identify(&mut call.request, &policy.identity_rules, shared.admin_token.as_ref());
        let rpc = call.method.rpc;
        let namespace = policy
            .policy
            .namespace(&client)
            .map(|namespace| ClientNamespace::new(&namespace.prefix, namespace.keys_only));
        if let Some(namespace) = &namespace {
            let body = mem::take(call.request.body_mut());
            (message, *call.request.body_mut()) = confine(namespace, rpc, call.method.shape, message, body)?;
        }
        let summary = message.as_ref().and_then(|message| scan(rpc, message));
        let watchers = summary.as_ref().map_or(0, |summary| summary.watcher_count(&shared.watch_counts));
        let request = Request { watchers, ..attributes(&client, rpc, summary.as_ref()) };
        let expected = rpc.answers_objects().then(|| shared.sizes.lock().expected(&request)).flatten();
        let cost = Cost::predict(&request, expected);
        let class = policy.policy.classify(&request, &cost);
        let admitted = AdmittedRequest {
            client,
            token,
            rpc,
            summary,
            message: message.unwrap_or_default(),
            watchers,
            class,
            waits: WaitTimes::default(),
            wait_max: super::wait_limit(call.arrived_at, call.deadline),
            expected,
            cost,
            policy,
        };
        Ok((Arc::new(admitted), namespace))
    }

    /// The response to a request that could not be read for lack of memory.
    fn refuse_unread(&self, call: &mut Call, refusal: &Refusal) -> Box<Response> {
        let shared = &self.admission.0;
        let policy = shared.active_policy.load();
        let (client, _) =
            shared.identities.identify(&mut call.request, &policy.identity_rules, shared.admin_token.as_ref());
        let response = refusal.response();
        if let Some(report) = RefusalReport::from_headers(response.headers()) {
            shared.report_refusal(client.name(&policy.policy.identity), call.method.rpc, &[], &report);
        }
        response
    }

    /// Translates the refusal of a limit to a response for the client.
    fn refusal(&self, policy: &Policy, refused: &forebay_policies::LimitRefusal, cost: &Cost) -> Refusal {
        let rule = policy.rule(refused.rule);
        let kind = match (refused.limit, refused.retry_after) {
            (Limit::RequestBytes, _) => RefusalKind::Invalid(Error::RequestTooLarge),
            (Limit::Ops, _) => RefusalKind::Invalid(Error::TooManyOps),
            (Limit::Objects, _) => {
                let objects_max = rule.limits.objects.or(rule.total.objects).map_or(0, |objects_max| objects_max.0);
                RefusalKind::TooLarge(format!(
                    "forebay: rule {}: the range may return {} objects, but only {objects_max} are allowed; \
                     read it with a limit",
                    rule.name, cost.objects
                ))
            }
            (_, after) => RefusalKind::RetryAfter(after.unwrap_or(Duration::from_secs(1))),
        };
        Refusal { rule: rule.name.as_str().into(), reason: refused.limit.name(), kind }
    }
}

impl AdmissionState {
    /// Charges a request.
    ///
    /// If only the number of concurrent requests is over a limit, and the rule lets requests wait, this waits for
    /// another request to end.
    async fn charge(&self, began: Instant, admitted: &AdmittedRequest, wait_max: Duration) -> Charge {
        let mut now = began;
        let AdmittedRequest { class, cost, .. } = admitted;
        let (policy, request) = (&admitted.policy.policy, admitted.request());
        let rule = policy.rule(class.rule);
        let until = now + wait_max.min(policy.level(class.level).max_wait);
        loop {
            let ended = self.ended.notified();
            let charge = self.accounts.lock().charge(now.into_std(), policy, class, &request, cost, wait_max);
            match charge.verdict {
                ChargeDecision::Refuse(refusal)
                    if refusal.limit == Limit::Concurrency && rule.on_limit != OnLimit::Reject =>
                {
                    let Some(_waiter) = ConcurrencyWaiter::try_new(&self.queued) else { return charge };
                    if time::timeout_at(until, ended).boxed().await.is_err() {
                        return charge;
                    }
                    now = Instant::now();
                }
                _ => {
                    admitted.waits.rate(now - began);
                    return charge;
                }
            }
        }
    }

    /// Charges a refused request for its size. Returns how long the refusal must be delayed.
    fn spend(&self, admitted: &AdmittedRequest) -> Duration {
        let (policy, rule, request) = (&admitted.policy.policy, admitted.class.rule, admitted.request());
        let flow = policy.flow(rule, &request);
        self.accounts.lock().spend(now(), policy, rule, flow, request.bytes).unwrap_or_default()
    }
}

/// Requests that may wait at once for other requests of their rule to end. Every end wakes all of them, so their number
/// must be small.
const QUEUED_MAX: u64 = 1_000;

/// Counts a waiting request until it is dropped.
struct ConcurrencyWaiter<'a>(&'a AtomicU64);

impl ConcurrencyWaiter<'_> {
    fn try_new(queued: &AtomicU64) -> Option<ConcurrencyWaiter<'_>> {
        let waiter = ConcurrencyWaiter(queued);
        (queued.fetch_add(1, Ordering::Relaxed) < QUEUED_MAX).then_some(waiter)
    }
}

impl Drop for ConcurrencyWaiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Waits for a message that has not arrived completely, or is long. Until the gateway has memory for it, the message
/// counts towards the listener's memory. The listener closes the connections of clients that stall.
async fn receive(
    call: &mut Call,
    memory: &MemoryLimiter,
    message_bytes_max: usize,
) -> Result<FirstMessage, AdmissionError> {
    let listener_memory = listener::RequestMemory::of(call.request.extensions()).of_request();
    let (mut bytes, mut listener_permit) = (0, listener::MemoryPermit::default());
    let reserve = |whole| {
        bytes = whole;
        if bytes > memory::SMALL {
            listener_permit =
                listener_memory.try_hold(bytes).map_err(|_| AdmissionError::from(Refusal::no_memory()))?;
        }
        Ok::<(), AdmissionError>(())
    };
    let read_to_end = call.method.shape == Shape::Responses;
    let body = mem::take(call.request.body_mut());
    let BufferedRequest { message, body } =
        buffered_request::read(body, message_bytes_max, read_to_end, reserve).await?;
    *call.request.body_mut() = body;
    let mut reserved = None;
    if bytes > memory::SMALL {
        let wait_max = super::wait_limit(Instant::now(), call.deadline);
        let grown = reserved.insert(memory.empty_reservation()).grow(bytes, wait_max).await;
        grown.map_err(|OutOfMemory| AdmissionError::from(Refusal::no_memory()))?;
    }
    drop(listener_permit);
    call.arrived_at = Instant::now();
    Ok((message, reserved))
}
