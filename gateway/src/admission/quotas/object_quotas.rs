//! Object quotas in front of an etcd.
//!
//! Far from its limit, a quota only needs a count of the objects now and then. Near the limit, each write that may
//! create an object is sent inside a txn with a guard ([`guard`]). A guard is a key of the gateway for one budget,
//! which every such txn compares and writes. The upstream puts these txns in order, and each one knows the exact count
//! before it. So writes through gateways meet the limit exactly. A crash leaves nothing to repair, because the count is
//! the number of keys.
//!
//! A budget is near its limit when less than half of the limit is free, or fewer than [`MARGIN`] objects. So a small
//! budget is always near. Far from the limit, the gateways cannot create enough objects to reach it while a count is
//! still used ([`COUNT_AGE_MAX`]). Writes that bypass the gateways are counted, but not limited.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_edge::{Body, Response, grpc};
use forebay_policies::{Mode, Quota, quota::Resource};
use forebay_proto::{
    Error, KeyRange,
    methods::{Method, RANGE},
};
use futures::FutureExt as _;
use http::HeaderMap;
use tokio::time::{self, Instant};
use tonic::Code;

use super::{
    QuotaLayer,
    budget::{CountedBudget, GuardState, ObjectBudget},
    guard, undecided,
};
use crate::{
    admission::{refusal::Refusal, wait_limit},
    request::{
        admitted::AdmittedRequest,
        call::{Call, CallFailure, Handler},
    },
    response,
};

/// How old a count may be if the budget is far from its limit.
const COUNT_AGE_MAX: Duration = Duration::from_millis(100);
/// Objects that all gateways together cannot create while a count is fresh and writes are under way.
const MARGIN: u64 = 5000;
/// How often a write is tried again because another gateway wrote the guard first. Each time, one of the gateways has
/// succeeded.
const ATTEMPTS: usize = 64;
/// How long a quota in Shadow mode may delay a write.
const SHADOW_MAX: Duration = Duration::from_millis(100);

/// The reasons why a quota could not be decided.
const COUNT_TIMED_OUT: &str = "the upstream did not count its objects in time";
const CONTENDED: &str = "timed out behind other writes near its limit";

/// The effect of a write on one budget.
pub(super) struct BudgetDemand<'a> {
    quota: &'a Quota,
    budget: Arc<ObjectBudget>,
    /// The keys that the write puts, each once.
    keys: Vec<&'a Bytes>,
}

impl BudgetDemand<'_> {
    /// Returns true if the write fits even if other clients write at the same time.
    fn is_far_from_limit(&self, objects: u64) -> bool {
        let limit = self.budget.limit;
        objects + self.keys.len() as u64 + MARGIN.max(limit / 2) <= limit
    }
}

impl<S: Handler> QuotaLayer<S> {
    /// The budgets that the write may use up. The error is the refusal of an object that is too large for a quota.
    pub(super) fn demands<'a>(&self, admitted: &'a AdmittedRequest) -> Result<Vec<BudgetDemand<'a>>, Refusal> {
        let mut demands: Vec<BudgetDemand<'a>> = Vec::new();
        let Some(summary) = &admitted.summary else { return Ok(demands) };
        for quota in &admitted.policy.policy.quotas {
            for put in &summary.puts {
                let KeyRange::Key(key) = &summary.keys[put.key] else { continue };
                if !key.starts_with(&quota.prefix) || self.admission.0.upstream_quotas.holds(quota) {
                    continue;
                }
                let bytes = (key.len() + put.value_bytes) as u64;
                if let Some(bytes_max) = quota.hard.object_bytes.filter(|bytes_max| bytes > *bytes_max) {
                    self.exceeded(quota, &quota.exceeded(Resource::ObjectBytes, &quota.prefix, 0, bytes_max, bytes))?;
                }
                let Some(limit) = quota.hard.objects else { continue };
                let budget = self.admission.0.budgets.of(quota, key, limit);
                match demands.iter_mut().find(|demand| Arc::ptr_eq(&demand.budget, &budget)) {
                    Some(demand) if demand.keys.contains(&key) => {}
                    Some(demand) => demand.keys.push(key),
                    None => demands.push(BudgetDemand { quota, budget, keys: vec![key] }),
                }
            }
        }
        Ok(demands)
    }

    /// Sends a write to the upstream if its budgets have room for it.
    pub(super) async fn send_within_budgets(
        &self,
        demands: &[BudgetDemand<'_>],
        admitted: &Arc<AdmittedRequest>,
        call: Box<Call>,
    ) -> Result<Box<Response>, CallFailure> {
        let upstream = QuotaReader {
            inner: &self.inner,
            headers: call.request.headers().clone(),
            admitted: Arc::clone(admitted),
            deadline: call.deadline,
        };
        let arrived_at = Instant::now();
        let until = arrived_at + wait_limit(arrived_at, call.deadline);
        let mut near = Vec::new();
        let mut pending = Vec::new();
        for demand in demands {
            if demand.quota.mode == Mode::Shadow {
                let _ =
                    time::timeout_at(until.min(arrived_at + SHADOW_MAX), self.count_shadowed(&upstream, demand)).await;
                continue;
            }
            let counted = match time::timeout_at(until, upstream.counted(&demand.budget)).await {
                Ok(counted) => counted?,
                Err(_elapsed) => return Ok(undecided(demand.quota, COUNT_TIMED_OUT).response()),
            };
            match counted {
                Ok(objects) if demand.is_far_from_limit(objects) => {
                    pending.push(demand.budget.add_pending(demand.keys.len()));
                }
                Ok(_) => near.push(demand),
                Err(status) => return Ok(uncounted(demand.quota, status)),
            }
        }
        if near.is_empty() {
            let response = self.inner.handle(call).boxed().await;
            drop(pending);
            return response;
        }
        // All writes lock budgets in the same order, so that two writes cannot wait for each other.
        near.sort_by_key(|demand| Arc::as_ptr(&demand.budget).addr());
        let mut guard_states = Vec::new();
        for demand in &near {
            match time::timeout_at(until, demand.budget.guard_state.lock()).await {
                Ok(guard_state) => guard_states.push(guard_state),
                Err(_elapsed) => return Ok(undecided(demand.quota, CONTENDED).response()),
            }
        }
        for _ in 0..ATTEMPTS {
            if !near
                .iter()
                .zip(&guard_states)
                .all(|(demand, guard_state)| guard_state.has_room(demand.keys.len(), demand.budget.limit))
            {
                let found = match time::timeout_at(until, upstream.read_states(&near)).await {
                    Ok(found) => found?,
                    Err(_elapsed) => return Ok(undecided(near[0].quota, COUNT_TIMED_OUT).response()),
                };
                let found = match found {
                    Ok(found) => found,
                    Err(status) => return Ok(uncounted(near[0].quota, status)),
                };
                let mut creates = false;
                for ((demand, guard_state), found) in near.iter().zip(&mut guard_states).zip(found) {
                    let created = demand.keys.len() as u64 - found.existing;
                    let (used, limit) = (found.guarded_count.objects, demand.budget.limit);
                    **guard_state = GuardState(Some(found.guarded_count));
                    demand.budget.count(used);
                    creates |= created > 0;
                    if created > 0 && used + created > limit {
                        let (quota, prefix) = (demand.quota, demand.budget.prefix());
                        let exceeded = quota.exceeded(Resource::Objects, prefix, used, limit, created);
                        if let Err(refusal) = self.exceeded(quota, &exceeded) {
                            return Ok(refusal.response());
                        }
                    }
                }
                if !creates {
                    // The write creates no object, so it needs no guard.
                    drop(guard_states);
                    return self.inner.handle(call).boxed().await;
                }
            }
            let guard_revisions: Vec<_> = (near.iter().zip(&guard_states))
                .map(|(demand, guard_state)| {
                    (&*demand.budget, guard_state.0.map_or(0, |guarded_count| guarded_count.mod_revision))
                })
                .collect();
            let guarded = guard::wrap(call.method, &admitted.message, &guard_revisions);
            let response = upstream.call(Method::find(guard::TXN), guarded).await?;
            let message = match response::unary_of_any_length(response).await? {
                Ok((message, _)) => message,
                Err(status) if is_too_large(&status) => {
                    // The txn may be too large only because of the guard. The write is sent without it, so another
                    // gateway's write may exceed the limit.
                    guard_states.iter_mut().for_each(|guard_state| **guard_state = GuardState(None));
                    return self.inner.handle(call).boxed().await;
                }
                Err(status) => return Ok(status_response(status)),
            };
            let answer = guard::unwrap(call.method, &message, near.len());
            match answer.ok_or_else(invalid_txn_response)? {
                guard::GuardedOutcome::Written(answer, revision) => {
                    for (demand, guard_state) in near.iter().zip(&mut guard_states) {
                        demand.budget.count(guard_state.written(revision, demand.keys.len()));
                    }
                    return Ok(grpc::reply(grpc::framed(&answer)).into());
                }
                guard::GuardedOutcome::Conflict(counts) => {
                    guard_states
                        .iter_mut()
                        .zip(counts)
                        .for_each(|(guard_state, guarded_count)| **guard_state = GuardState(Some(guarded_count)));
                }
            }
            if Instant::now() >= until {
                break;
            }
        }
        Ok(undecided(near[0].quota, CONTENDED).response())
    }

    /// Counts a write that a quota in Shadow mode would refuse. If the upstream cannot count the objects, the write is
    /// not counted.
    async fn count_shadowed(&self, upstream: &QuotaReader<'_, S>, demand: &BudgetDemand<'_>) {
        let Ok(Ok(objects)) = upstream.counted(&demand.budget).await else { return };
        if demand.is_far_from_limit(objects) {
            return;
        }
        let Ok(Ok(found)) = upstream.read_states(&[demand]).await else { return };
        let [CountedBudget { guarded_count, existing }] = found[..] else { return };
        let (created, limit) = (demand.keys.len() as u64 - existing, demand.budget.limit);
        demand.budget.count(guarded_count.objects);
        if created > 0 && guarded_count.objects + created > limit {
            self.count_shadow(demand.quota);
        }
    }
}

/// The response if the upstream returned a status instead of a count. A client with an invalid token gets that status,
/// so that it logs in again. If the upstream cannot count, the quota is undecided.
fn uncounted(quota: &Quota, status: HeaderMap) -> Box<Response> {
    match grpc::code(&status) {
        Some(Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted | Code::Cancelled) => {
            undecided(quota, COUNT_TIMED_OUT).response()
        }
        _ => status_response(status),
    }
}

fn invalid_txn_response() -> CallFailure {
    CallFailure::Broken("the upstream sent an invalid Txn response".into())
}

/// Returns true if the upstream refused a request for its size, before it read it.
fn is_too_large(status: &HeaderMap) -> bool {
    let text = response::status_text(status);
    [Error::RequestTooLarge, Error::TooManyOps].iter().any(|error| text == error.message())
}

fn status_response(status: HeaderMap) -> Box<Response> {
    let mut response = grpc::respond(Body::empty());
    response.headers_mut().extend(status);
    Box::new(response)
}

/// Reads counts from the upstream with the client's own credentials.
struct QuotaReader<'a, S> {
    inner: &'a S,
    headers: HeaderMap,
    admitted: Arc<AdmittedRequest>,
    deadline: Option<Instant>,
}

impl<S: Handler> QuotaReader<'_, S> {
    async fn call(&self, method: &'static Method, frame: Bytes) -> Result<Box<Response>, CallFailure> {
        let mut request = http::Request::new(Body::full(frame));
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = method.path.parse().expect("a method's path is a URI");
        *request.headers_mut() = self.headers.clone();
        let call = Call::new(method, self.deadline, Some(Arc::clone(&self.admitted)), request);
        self.inner.handle(call).boxed().await
    }

    /// The number of objects in a budget, from a fresh count. The error is the status that the upstream returned
    /// instead. The write cannot be allowed then.
    async fn counted(&self, budget: &ObjectBudget) -> Result<Result<u64, HeaderMap>, CallFailure> {
        if let Some(objects) = budget.counted(COUNT_AGE_MAX) {
            return Ok(Ok(objects));
        }
        let response = self.call(Method::find(RANGE), guard::count(budget)).await?;
        match response::unary(response).await? {
            Err(status) => Ok(Err(status)),
            Ok((message, _)) => {
                let counted = guard::counted(&message).map(|objects| budget.count(objects));
                counted.map(Ok).ok_or_else(|| CallFailure::Broken("the upstream sent an invalid Range response".into()))
            }
        }
    }

    /// Reads the counts, the guards, and which of the keys exist. If this needs more than one txn, a write in between
    /// changes the guard, so the guarded write fails and is tried again.
    async fn read_states(
        &self,
        demands: &[&BudgetDemand<'_>],
    ) -> Result<Result<Vec<CountedBudget>, HeaderMap>, CallFailure> {
        let budgets: Vec<_> = demands.iter().map(|demand| (&*demand.budget, &demand.keys[..])).collect();
        let mut ranges = Vec::new();
        for txn in guard::read_states(&budgets) {
            let response = self.call(Method::find(guard::TXN), txn).await?;
            match response::unary(response).await? {
                Ok((message, _)) => ranges.extend(guard::ranges(&message).ok_or_else(invalid_txn_response)?),
                Err(status) => return Ok(Err(status)),
            }
        }
        let keys: Vec<_> = demands.iter().map(|demand| demand.keys.len()).collect();
        Ok(Ok(guard::parse_states(ranges, &keys).ok_or_else(invalid_txn_response)?))
    }
}
