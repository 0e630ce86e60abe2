//! Object quotas in front of an etcd.
//!
//! Far from its limit, a quota only needs a count of the objects now and then. Near the limit, each write that may
//! create an object is sent inside a txn with a guard ([`super::guard`]). A guard is a key of the gateway for one
//! budget, which every such txn compares and writes. The upstream puts these txns in order, and each one succeeds only
//! if those before it have left room. So guarded writes meet the limit exactly. A crash leaves nothing to repair,
//! because the count is the number of keys. A write that cannot create an object needs no guard.
//!
//! A budget is near its limit when less than a tenth of the limit is free, or fewer than [`MARGIN`] objects. So a small
//! budget is always near. Far from the limit, each gateway uses only a part of the room between two counts, so
//! [`GATEWAYS_MAX`] of them cannot exceed it together, unless their writes are delayed until others have used up the
//! margin. Writes that bypass the gateways are counted, but not limited.

use std::sync::Arc;

use bytes::Bytes;
use forebay_edge::Response;
use forebay_policies::{Mode, Quota, quota::KubernetesWrite};
use futures::FutureExt as _;
use tokio::time::{self, Instant};

use super::{
    QuotaLayer,
    budget::{GATEWAYS_MAX, ObjectBudget},
    counting::{EarlyAnswer, QuotaCaller, in_time},
    deadline::decision_deadline,
    guard::LATEST,
    guarded_writes::send_as_update,
};
use crate::request::{
    admitted::AdmittedRequest,
    call::{Call, Handler},
};

/// The room that is left to writes with a guard.
const MARGIN: u64 = 5000;

/// The effect of a write on one budget.
pub(super) struct BudgetDemand<'a> {
    pub(super) quota: &'a Quota,
    pub(super) budget: Arc<ObjectBudget>,
    /// The keys that the write puts, each once.
    pub(super) keys: Vec<&'a Bytes>,
}

impl BudgetDemand<'_> {
    /// Returns true if the write fits even if other clients write at the same time.
    pub(super) fn is_far_from_limit(&self, objects: u64) -> bool {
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
            // A put with `ignore_value` fails unless its key exists.
            for (key, _) in summary.puts_by_key().filter(|(_, put)| !put.keeps_value) {
                // A gateway that may no longer ask the cluster may not read the guards either.
                if !key.starts_with(&quota.prefix) || self.admission.0.upstream_quotas.held_last(quota) {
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
        let (now, round_trip) = (Instant::now(), self.upstream.round_trip());
        let until = decision_deadline(Mode::Enforce, now, call.deadline, round_trip);
        let (mut near, mut pending) = (Vec::new(), Vec::new());
        for demand in demands {
            if demand.quota.mode == Mode::Shadow {
                let until = decision_deadline(Mode::Shadow, now, call.deadline, round_trip);
                let _ = time::timeout_at(until, self.count_shadowed(upstream, demand)).await;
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
            && near.iter().any(|demand| demand.budget.has_guarded_writes())
            && in_time(near[0].quota, until, upstream.count_existing(&keys, LATEST)).await? == keys.len() as i64
            && let Some(response) = send_as_update(upstream, call.method, &keys).await?
        {
            return Ok(response);
        }
        self.send_with_guards(near, upstream, call, until).await
    }
}
