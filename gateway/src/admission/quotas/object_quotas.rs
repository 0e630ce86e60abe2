//! Object quotas in front of an etcd.
//!
//! Far from its limit, a quota only needs a count of the objects now and then. Near the limit, each write that may
//! create an object is sent inside a txn with a guard ([`guard`]). A guard is a key of the gateway for one budget,
//! which every such txn compares and writes. The upstream puts these txns in order, and each one knows the exact count
//! before it. So writes through gateways meet the limit exactly. A crash leaves nothing to repair, because the count is
//! the number of keys. A write that cannot create an object needs no guard.
//!
//! A budget is near its limit when less than a tenth of the limit is free, or fewer than [`MARGIN`] objects. So a small
//! budget is always near. Far from the limit, each gateway uses only a part of the room between two counts, so
//! [`GATEWAYS_MAX`] of them cannot exceed it together. Writes that bypass the gateways are counted, but not limited.

use std::sync::Arc;

use bytes::Bytes;
use forebay_edge::{Response, grpc};
use forebay_policies::{
    Mode, Quota,
    quota::{KubernetesWrite, Resource},
};
use forebay_proto::{Error, KeyRange, methods::Method};
use futures::FutureExt as _;
use http::HeaderMap;
use tokio::{
    sync::MutexGuard,
    time::{self, Instant},
};

use super::{
    QuotaLayer, SHADOW_MAX,
    budget::{CountedBudget, GuardState, ObjectBudget},
    counting::{EarlyAnswer, QuotaCaller, in_time, invalid_response, status_response},
    guard, undecided,
};
use crate::{
    admission::wait_limit,
    request::{
        admitted::AdmittedRequest,
        call::{Call, CallFailure, Handler},
    },
    response,
};

/// The room that is left to writes with a guard.
const MARGIN: u64 = 5000;
/// The number of gateways that may send writes without a guard to one budget at the same time.
const GATEWAYS_MAX: u64 = 8;
/// How often a write is tried again because another gateway wrote the guard first. Each time, one of the gateways has
/// succeeded.
const ATTEMPTS: usize = 64;

/// The reason why a quota could not be decided.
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
        let (limit, keys) = (self.budget.limit, self.keys.len() as u64);
        let by_all_gateways = GATEWAYS_MAX * (self.budget.uncounted() + keys);
        objects + (keys + MARGIN.max(limit / 10)).max(by_all_gateways) <= limit
    }
}

impl<S: Handler> QuotaLayer<S> {
    /// The budgets that the write may use up.
    pub(super) fn demands<'a>(&self, admitted: &'a AdmittedRequest) -> Vec<BudgetDemand<'a>> {
        let mut demands: Vec<BudgetDemand<'a>> = Vec::new();
        let Some(summary) = &admitted.summary else { return demands };
        for quota in &admitted.policy.policy.quotas {
            for put in &summary.puts {
                let KeyRange::Key(key) = &summary.keys[put.key] else { continue };
                if !key.starts_with(&quota.prefix) || self.admission.0.upstream_quotas.holds(quota) {
                    continue;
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
        demands
    }

    /// Sends a write to the upstream if its budgets have room for it.
    pub(super) async fn send_within_budgets(
        &self,
        demands: &[BudgetDemand<'_>],
        upstream: &QuotaCaller<'_, S>,
        call: Box<Call>,
    ) -> Result<Box<Response>, EarlyAnswer> {
        let arrived_at = Instant::now();
        let until = arrived_at + wait_limit(arrived_at, call.deadline);
        let (mut near, mut pending) = (Vec::new(), Vec::new());
        for demand in demands {
            if demand.quota.mode == Mode::Shadow {
                let _ =
                    time::timeout_at(until.min(arrived_at + SHADOW_MAX), self.count_shadowed(upstream, demand)).await;
            } else if demand.is_far_from_limit(in_time(demand.quota, until, upstream.counted(&demand.budget)).await?) {
                pending.push(demand.budget.add_pending(demand.keys.len()));
            } else {
                near.push(demand);
            }
        }
        let txn = if near.is_empty() { None } else { upstream.admitted.txn() };
        let kubernetes_write = txn.as_ref().and_then(KubernetesWrite::of);
        if near.is_empty() || matches!(kubernetes_write, Some(KubernetesWrite::Update { .. })) {
            return self.inner.handle(call).boxed().await.map_err(Err);
        }
        // An update need not wait behind other writes. The read keeps creates that will be refused out of etcd's log.
        let keys: Vec<&Bytes> = near.iter().flat_map(|demand| demand.keys.iter().copied()).collect();
        if kubernetes_write.is_none()
            && near.iter().any(|demand| demand.budget.guard_state.try_lock().is_err())
            && in_time(near[0].quota, until, upstream.count_existing(&keys)).await? == keys.len() as i64
            && let Some(response) = send_as_update(upstream, call.method, &keys).await.map_err(Err)?
        {
            return Ok(response);
        }
        self.send_with_guards(near, upstream, call, until).await
    }

    /// Sends a write that may create objects in budgets that are near their limits.
    async fn send_with_guards(
        &self,
        mut near: Vec<&BudgetDemand<'_>>,
        upstream: &QuotaCaller<'_, S>,
        call: Box<Call>,
        until: Instant,
    ) -> Result<Box<Response>, EarlyAnswer> {
        // All writes lock budgets in the same order, so that two writes cannot wait for each other.
        near.sort_by_key(|demand| Arc::as_ptr(&demand.budget).addr());
        let mut locked = Vec::new();
        for demand in near {
            let guard_state = time::timeout_at(until, demand.budget.guard_state.lock()).await;
            locked.push((demand, guard_state.map_err(|_| Ok(undecided(demand.quota, CONTENDED).response()))?));
        }
        for _ in 0..ATTEMPTS {
            let has_room = locked.iter().all(|(demand, state)| state.has_room(demand.keys.len(), demand.budget.limit));
            // A write whose keys exist is guarded too, because they may be deleted before it arrives.
            let created = match has_room {
                true => locked.iter().map(|(demand, _)| demand.keys.len() as u64).collect(),
                false => self.recount(&mut locked, upstream, until).await?,
            };
            let guards: Vec<_> = locked.iter().map(|(demand, state)| (&*demand.budget, state.mod_revision())).collect();
            let guarded = guard::wrap(call.method, &upstream.admitted.message, &guards);
            let response = upstream.call(guard::TXN, guarded).await.map_err(Err)?;
            let message = match response::unary_of_any_length(response).await.map_err(Err)? {
                Ok((message, _)) => message,
                Err(status) if may_be_due_to_the_guard(&status) => {
                    // The write is sent without the guard, so another gateway's write may exceed the limit.
                    locked.iter_mut().for_each(|(_, state)| **state = GuardState::default());
                    return self.inner.handle(call).boxed().await.map_err(Err);
                }
                Err(status) => return Ok(status_response(status)),
            };
            match guard::unwrap(call.method, &message, locked.len()).ok_or_else(|| Err(invalid_response()))? {
                guard::GuardedOutcome::Written(answer, revision) => {
                    for ((demand, state), created) in locked.iter_mut().zip(created) {
                        demand.budget.count(state.written(revision, created));
                    }
                    return Ok(grpc::reply(grpc::framed(&answer)).into());
                }
                guard::GuardedOutcome::Conflict(counts) => {
                    locked.iter_mut().zip(counts).for_each(|((_, state), count)| **state = GuardState::counted(count));
                }
            }
            if Instant::now() >= until {
                break;
            }
        }
        Ok(undecided(locked[0].0.quota, CONTENDED).response())
    }

    /// Reads the state of each budget, and refuses a write that does not fit. Returns the new objects in each.
    async fn recount(
        &self,
        locked: &mut [(&BudgetDemand<'_>, MutexGuard<'_, GuardState>)],
        upstream: &QuotaCaller<'_, S>,
        until: Instant,
    ) -> Result<Vec<u64>, EarlyAnswer> {
        let budgets: Vec<_> = locked.iter().map(|(demand, _)| (&*demand.budget, &demand.keys[..])).collect();
        let found = in_time(locked[0].0.quota, until, upstream.read_states(&budgets)).await?;
        let mut all_created = Vec::new();
        for ((demand, state), CountedBudget { guarded_count, existing }) in locked.iter_mut().zip(found) {
            let (used, limit, created) =
                (guarded_count.objects, demand.budget.limit, demand.keys.len() as u64 - existing);
            **state = GuardState::counted(guarded_count);
            demand.budget.count(used);
            all_created.push(created);
            if created > 0 && used + created > limit {
                let exceeded = demand.quota.exceeded(Resource::Objects, demand.budget.prefix(), used, limit, created);
                self.exceeded(demand.quota, &exceeded).map_err(|refusal| Ok(refusal.response()))?;
            }
        }
        Ok(all_created)
    }

    /// Counts a write that a quota in Shadow mode would refuse. If the upstream cannot count the objects, the write is
    /// not counted.
    async fn count_shadowed(&self, upstream: &QuotaCaller<'_, S>, demand: &BudgetDemand<'_>) {
        let Ok(objects) = upstream.counted(&demand.budget).await else { return };
        if demand.is_far_from_limit(objects) || is_kubernetes_update(&upstream.admitted) {
            return;
        }
        let Ok(found) = upstream.read_states(&[(&demand.budget, &demand.keys)]).await else { return };
        let [CountedBudget { guarded_count, existing }] = found[..] else { return };
        let (created, limit) = (demand.keys.len() as u64 - existing, demand.budget.limit);
        demand.budget.count(guarded_count.objects);
        if created > 0 && guarded_count.objects + created > limit {
            self.count_shadow(demand.quota);
        }
    }
}

/// Sends a write on the condition that its keys exist. Returns `None` if nothing was written for that reason, or
/// because of the txn around it.
async fn send_as_update(
    upstream: &QuotaCaller<'_, impl Handler>,
    method: &Method,
    keys: &[&Bytes],
) -> Result<Option<Box<Response>>, CallFailure> {
    let response = upstream.call(guard::TXN, guard::wrap_update(method, &upstream.admitted.message, keys)).await?;
    match response::unary_of_any_length(response).await? {
        Ok((message, _)) => match guard::unwrap(method, &message, 0).ok_or_else(invalid_response)? {
            guard::GuardedOutcome::Written(answer, _) => Ok(Some(grpc::reply(grpc::framed(&answer)).into())),
            guard::GuardedOutcome::Conflict(_) => Ok(None),
        },
        Err(status) if may_be_due_to_the_guard(&status) => Ok(None),
        Err(status) => Ok(Some(status_response(status))),
    }
}

/// Returns true for a txn that puts its key only if that exists.
fn is_kubernetes_update(admitted: &AdmittedRequest) -> bool {
    admitted.txn().is_some_and(|txn| matches!(KubernetesWrite::of(&txn), Some(KubernetesWrite::Update { .. })))
}

/// Returns true if the upstream refused a guarded write before it did anything, and may accept the write alone. The
/// guard makes it larger, may lie in a range that it deletes, and needs permissions of its own.
fn may_be_due_to_the_guard(status: &HeaderMap) -> bool {
    let text = response::status_text(status);
    let errors = [Error::RequestTooLarge, Error::TooManyOps, Error::DuplicateKey, Error::PermissionDenied];
    errors.iter().any(|error| text == error.message())
}
