//! The layer that admits requests or refuses them.

use std::{
    mem,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{
    Body, Response,
    grpc::{PREFIX, framed},
    listener::RequestMemory,
};
use forebay_policies::{Charge, ChargeDecision, Client, Cost, Namespace, Request, Rpc};
use forebay_proto::{Error, methods::Shape};
use futures::FutureExt as _;
use tokio::time::{self, Instant};
use tonic::Status;

use super::{
    ActivePolicy, Admission, AdmissionState,
    charge::{may_wait_long, rate_wait_limit},
    identity::TokenId,
    memory,
    namespace::{ClientNamespace, confine},
    receive::{ReceiveError, receive},
    refusal::{Refusal, RefusalReport},
    settle::AdmittedCall,
    token_users::TokenUsers,
    watches,
};
use crate::{
    own_calls::{
        caller::{HAS_NAMESPACES, MIRROR},
        identity::CallerIdentity,
    },
    request::{
        admitted::{AdmittedRequest, WaitTimes, attributes},
        call::{Call, CallFailure, Handler},
        key_sort,
        summary::{RequestSummary, refuse_unreadable, scan},
    },
    upstream::Upstream,
};

/// Admits a request, passes it on, and settles its cost afterwards.
pub(crate) struct AdmitLayer<S> {
    inner: Arc<S>,
    admission: Admission,
    token_users: TokenUsers,
    /// The size of the largest message.
    message_bytes_max: usize,
}

/// The reasons why a call is not passed on.
enum AdmissionError {
    /// The gateway refused the call with this response.
    Refused(Box<Response>),
    Failed(CallFailure),
}

impl From<CallFailure> for AdmissionError {
    fn from(failure: CallFailure) -> AdmissionError {
        AdmissionError::Failed(failure)
    }
}

impl<S> AdmitLayer<S> {
    pub(crate) fn new(inner: S, admission: Admission, upstream: Upstream, message_bytes_max: usize) -> AdmitLayer<S> {
        let token_users = TokenUsers::new(upstream, admission.0.local_member.clone());
        AdmitLayer { inner: Arc::new(inner), admission, token_users, message_bytes_max }
    }
}

impl<S: Handler> Handler for AdmitLayer<S> {
    async fn handle(&self, mut call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let rpc = call.method.rpc;
        let mut admitted_call = match self.admit(&mut call).await {
            Ok(admitted_call) => admitted_call,
            Err(AdmissionError::Failed(failure)) => return Err(failure),
            Err(AdmissionError::Refused(response)) => return Ok(response),
        };
        if rpc == Rpc::Watch {
            let admitted_call = admitted_call.into_owned(&self.admission);
            let opening =
                watches::open_stream(&self.inner, &self.admission, self.message_bytes_max, call, admitted_call).boxed();
            return opening.await;
        }
        let response = self.inner.handle(call).boxed().await;
        let response = response.inspect_err(|failure| admitted_call.record_failure(failure))?;
        if rpc == Rpc::Authenticate {
            return admitted_call.settle_login_at_end(response, &self.admission).boxed().await;
        }
        Ok(admitted_call.settle_at_end(response, &self.admission))
    }
}

impl<S: Handler> AdmitLayer<S> {
    /// Reads the call, and waits until its rule admits it.
    async fn admit(&self, call: &mut Call) -> Result<AdmittedCall<&AdmissionState>, AdmissionError> {
        let shared = &self.admission.0;
        let short = (memory::SMALL - PREFIX).min(self.message_bytes_max);
        let (message, mut reserved) = match call.request.body().message(short) {
            _ if call.method.shape == Shape::Duplex => (None, None),
            Some(message) => (Some(message), None),
            None => match receive(call, &shared.memory, self.message_bytes_max).boxed().await {
                Ok(first_message) => first_message,
                Err(ReceiveError::Failed(failure)) => return Err(failure.into()),
                Err(ReceiveError::Refused(refusal)) => return Err(self.refuse_unread(call, &refusal)),
            },
        };
        let policy = shared.active_policy.load_full();
        if !policy.policy.namespaces.is_empty() && call.request.headers().contains_key(MIRROR) {
            return Err(CallFailure::Refused(Status::failed_precondition(HAS_NAMESPACES)).into());
        }
        let (mut client, token) =
            shared.identities.identify(&mut call.request, &policy.identity_rules, shared.admin_token.as_ref());
        let mut began = call.arrived_at;
        // Calls to which neither a namespace nor a rule of the file applies must not wait for their user.
        let needs_no_user = || Namespace::is_shared(call.method.rpc) && call.method.rpc.is_reserved();
        if let Some(token) = token.filter(|_| client.user.is_none() && !needs_no_user()) {
            self.find_user(call, &policy, &mut client, token).boxed().await?;
            began = Instant::now();
        }
        let received = message.as_ref().map_or(0, Bytes::len);
        let (admitted, namespace) = self.classify_call(call, message, policy, client, token)?;
        let summary_bytes = admitted.summary.as_ref().map_or(0, RequestSummary::memory_bytes);
        let added = summary_bytes + admitted.message.len().saturating_sub(received);
        if added > memory::SMALL {
            // The summary and the prefixes of a namespace are in memory by now, so the request cannot wait for room.
            let reserved = reserved.get_or_insert_with(|| shared.memory.empty_reservation());
            let refuse = |_| AdmissionError::Refused(shared.reporter.refuse(&admitted, &Refusal::no_memory(), began));
            reserved.grow(added, Duration::ZERO).boxed().await.map_err(refuse)?;
        }
        if let Some((address, user)) = admitted.login() {
            let refuse = |refusal| AdmissionError::Refused(shared.reporter.refuse(&admitted, &refusal, began));
            shared.logins.check(address, user, &admitted.message).map_err(refuse)?;
        }
        let AdmittedRequest { class, cost, policy: active_policy, .. } = &*admitted;
        let wait_max = super::wait_limit(began, call.deadline);
        let charge = match Charge::free(&active_policy.policy, class) {
            Some(free) => free,
            None => shared.charge(began, &admitted, call.deadline).boxed().await,
        };
        if let Some(refusal) = charge.shadow {
            shared.reporter.count_shadow(&active_policy.policy, refusal);
        }
        let (wait, receipt) = match charge.verdict {
            ChargeDecision::Pass(wait, receipt) => (wait, receipt),
            ChargeDecision::Refuse(refused) => {
                let refusal = Refusal::by_limit(&active_policy.policy, &refused, &admitted.request(), cost);
                let response = shared.reporter.refuse(&admitted, &refusal, began);
                if refused.retry_after.is_none() {
                    // The refusal is delayed. The more oversized data a client sends, the longer it waits.
                    let delay = shared.spend(&admitted).min(wait_max);
                    if !delay.is_zero() {
                        drop((mem::take(&mut call.request), admitted, reserved));
                        time::sleep(delay).boxed().await;
                    }
                }
                return Err(AdmissionError::Refused(response));
            }
        };
        let mut admitted_call = AdmittedCall::new(shared, Arc::clone(&admitted), began, receipt, reserved, namespace);
        if !wait.is_zero() {
            admitted.waits.rate(wait);
            shared.metrics.rate_wait.observe(wait.as_secs_f64());
            // Otherwise calls that give up would keep their places, until the line is too long for every client.
            admitted_call.returns_rate = true;
            if may_wait_long(&admitted) {
                shared.wait_long(&admitted, wait).boxed().await;
            } else {
                time::sleep(wait).boxed().await;
            }
            admitted_call.returns_rate = false;
        }
        // The permit comes after the wait, because other clients may have the same address.
        if let Some((address, user)) = admitted.login() {
            match shared.logins.acquire(address, user, &admitted.message).boxed().await {
                Ok(permit) => admitted_call.login_permit = Some(permit),
                Err(refusal) => {
                    admitted_call.withdraw();
                    return Err(AdmissionError::Refused(shared.reporter.refuse(&admitted, &refusal, began)));
                }
            }
        }
        active_policy.admit(class.rule);
        call.message = admitted.message.clone();
        call.admitted = Some(admitted);
        Ok(admitted_call)
    }

    /// Looks for the user of a token that was not issued through this gateway. Fails if the call needs one.
    async fn find_user(
        &self,
        call: &mut Call,
        policy: &ActivePolicy,
        client: &mut Client,
        token: TokenId,
    ) -> Result<(), CallFailure> {
        let identity = CallerIdentity::of(call.request.headers());
        let found = match self.admission.0.identities.is_outdated(token) {
            true => Ok(None),
            false => self.token_users.user(token, &identity, super::wait_limit(call.arrived_at, call.deadline)).await,
        };
        match found {
            Ok(Some(user)) => {
                self.admission.0.identities.remember(token, Arc::clone(client.user.insert(user.into())));
                Ok(())
            }
            _ if Namespace::is_shared(call.method.rpc) || !policy.policy.namespace_depends_on_user(client) => Ok(()),
            Err(status) => Err(CallFailure::Refused(status)),
            // The upstream may know the token, and would serve its user outside the namespace. After this error,
            // clients log in again.
            Ok(None) if call.method.rpc == Rpc::Watch => {
                call.request.extensions_mut().insert(watches::UnknownToken);
                Ok(())
            }
            Ok(None) => Err(CallFailure::Refused(Error::InvalidAuthToken.into())),
        }
    }

    /// Predicts the cost of the call and finds its rule. If the client is confined to a namespace, the request is
    /// rewritten for the upstream.
    fn classify_call(
        &self,
        call: &mut Call,
        mut message: Option<Bytes>,
        policy: Arc<ActivePolicy>,
        client: Client,
        token: Option<TokenId>,
    ) -> Result<(Arc<AdmittedRequest>, Option<ClientNamespace>), AdmissionError> {
        let shared = &self.admission.0;
        let rpc = call.method.rpc;
        let mut namespace = None;
        if let Some(Namespace { name, prefix, keys_only, .. }) = policy.policy.namespace(&client) {
            let memory = || RequestMemory::of(call.request.extensions());
            let namespace = namespace.insert(ClientNamespace::new(prefix, *keys_only, memory()));
            // The copy of the response without the prefix needs memory of its own.
            let refusing_reads = memory().refusing_reads();
            call.request.extensions_mut().insert(refusing_reads);
            message = match confine(namespace, rpc, message, &mut call.request, self.message_bytes_max) {
                Err(status) if Error::PermissionDenied.matches(&status) => {
                    return Err(self.refuse_unclassified(&client, &policy, rpc, &Refusal::by_namespace(name)));
                }
                confined => confined.map_err(CallFailure::from)?,
            };
        }
        let mut summary = message.as_ref().and_then(|message| scan(rpc, message));
        if summary.as_ref().is_some_and(RequestSummary::has_key_sort)
            && let Some(unsorted) = message.as_ref().and_then(|message| key_sort::remove(rpc, message))
        {
            *call.request.body_mut() = Body::full(framed(&unsorted));
            summary = scan(rpc, &unsorted);
            message = Some(unsorted);
        }
        match (&mut summary, &message) {
            (Some(summary), _) => shared.lock_leases.observe(&client, summary),
            (None, Some(message)) => refuse_unreadable(message).map_err(CallFailure::from)?,
            (None, None) => {}
        }
        let watchers = summary.as_ref().map_or(0, |summary| summary.watcher_count(&shared.watch_counts));
        let mut request = Request { watchers, ..attributes(&client, rpc, summary.as_ref()) };
        let scanned = summary.as_ref().map(|summary| shared.scanned_by_txn(&request, summary)).unwrap_or_default();
        request.scanned = scanned;
        let expected = rpc.answers_objects().then(|| shared.expected(&request, summary.as_ref())).flatten();
        let cost = Cost::predict(&request, expected);
        let class = policy.policy.classify(&request, &cost);
        let admitted = AdmittedRequest {
            client,
            token,
            rpc,
            wait_max: rate_wait_limit(call, summary.as_ref()),
            summary,
            message: message.unwrap_or_default(),
            watchers,
            scanned,
            class,
            waits: WaitTimes::default(),
            sent_at: OnceLock::new(),
            is_reversed_by_etcd: false.into(),
            expected,
            cost,
            policy,
        };
        Ok((Arc::new(admitted), namespace))
    }

    /// Refuses a request that could not be read for lack of memory.
    fn refuse_unread(&self, call: &mut Call, refusal: &Refusal) -> AdmissionError {
        let shared = &self.admission.0;
        let policy = shared.active_policy.load();
        let (client, _) =
            shared.identities.identify(&mut call.request, &policy.identity_rules, shared.admin_token.as_ref());
        self.refuse_unclassified(&client, &policy, call.method.rpc, refusal)
    }

    /// Refuses a request that has no rule yet, and reports that.
    fn refuse_unclassified(
        &self,
        client: &Client,
        policy: &ActivePolicy,
        rpc: Rpc,
        refusal: &Refusal,
    ) -> AdmissionError {
        let response = refusal.response();
        if let Some(report) = RefusalReport::from_headers(response.headers()) {
            self.admission.0.reporter.report_refusal(client.name(&policy.policy.identity), rpc, &[], &report);
        }
        AdmissionError::Refused(response)
    }
}
