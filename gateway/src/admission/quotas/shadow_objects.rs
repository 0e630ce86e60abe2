//! Counts the writes that an object quota in Shadow mode would refuse.
//!
//! A write near the limit of a small budget is decided by an exact count. Counting a large budget for each write would
//! overload the upstream, so it is counted now and then, and the creates since then are added.

use std::{sync::Arc, time::Duration};

use forebay_edge::grpc;
use forebay_policies::quota::KubernetesWrite;
use tokio::{
    task::JoinHandle,
    time::{self, Instant},
};
use tonic::Code;

use super::{
    QuotaLayer,
    budget::{COUNT_AGE_MAX, CountedBudget, ObjectBudget},
    counting::{QuotaCaller, ReadFailure},
    guard::LATEST,
    object_quotas::BudgetDemand,
};
use crate::request::{admitted::AdmittedRequest, call::Handler};

/// A budget with more objects is large.
const SMALL_BUDGET_MAX: u64 = 5000;
/// How long a count is used for each object in it. Counting then takes a few percent of one of the upstream's cores.
const AGE_PER_OBJECT: Duration = Duration::from_micros(10);
/// How long the upstream may take to count.
const COUNT_MAX: Duration = Duration::from_secs(10);

impl<S: Handler> QuotaLayer<S> {
    /// Counts a write that the quota would refuse. If the upstream cannot count the objects, the write is not counted.
    pub(super) async fn count_shadowed(&self, upstream: &QuotaCaller<'_, S>, demand: &BudgetDemand<'_>) {
        let is_refused = match self.would_exceed(upstream, demand).await {
            Ok(exceeds) => exceeds,
            Err(ReadFailure::Status(status)) if grpc::code(&status) != Some(Code::PermissionDenied) => false,
            Err(ReadFailure::Call(_)) => false,
            // An enforced quota passes a denial on. A client without access to its own keys fails in any mode.
            Err(ReadFailure::Uncountable | ReadFailure::Status(_)) => {
                upstream.count_existing(&demand.keys, LATEST).await.is_ok()
            }
        };
        if is_refused {
            self.count_shadow(demand.quota);
        }
    }

    async fn would_exceed(
        &self,
        upstream: &QuotaCaller<'_, S>,
        demand: &BudgetDemand<'_>,
    ) -> Result<bool, ReadFailure> {
        let BudgetDemand { budget, keys, .. } = demand;
        match budget.known() {
            Some(..=SMALL_BUDGET_MAX) => drop(upstream.counted(budget).await?),
            Some(_) => drop(self.spawn_count(upstream, budget)),
            None => {
                // A token that makes etcd hang must not occupy the count that other writes need.
                upstream.count_existing(keys, LATEST).await?;
                if let Some(first_count) = self.spawn_count(upstream, budget) {
                    first_count.await.unwrap_or(Ok(()))?;
                }
            }
        }
        let Some(objects) = budget.known() else { return Ok(false) };
        if demand.is_far_from_limit(objects) || is_kubernetes_update(&upstream.admitted) {
            return Ok(false);
        }
        let (objects, existing) = if objects > SMALL_BUDGET_MAX {
            let existing = upstream.count_existing(keys, LATEST).await?.cast_unsigned();
            (budget.add_created((keys.len() as u64).saturating_sub(existing)), existing)
        } else {
            let found = upstream.read_states(&[(budget, keys)]).await?;
            let [CountedBudget { guarded_count, existing }] = found[..] else { return Ok(false) };
            (budget.count(guarded_count.objects), existing)
        };
        let created = (keys.len() as u64).saturating_sub(existing);
        Ok(created > 0 && objects + created > budget.limit)
    }

    /// Starts to count a budget, unless its count is recent or under way. A task does this, because the upstream goes
    /// on counting after a write has stopped waiting, and the next write would start another count.
    fn spawn_count(
        &self,
        upstream: &QuotaCaller<'_, S>,
        budget: &Arc<ObjectBudget>,
    ) -> Option<JoinHandle<Result<(), ReadFailure>>> {
        let counting = Arc::clone(&budget.shadow_count).try_lock_owned().ok()?;
        let objects = u32::try_from(budget.known().unwrap_or(0)).unwrap_or(u32::MAX);
        if budget.counted(COUNT_AGE_MAX.max(AGE_PER_OBJECT * objects)).is_some() {
            return None;
        }
        let (inner, admission, budget) = (Arc::clone(&self.inner), self.admission.clone(), Arc::clone(budget));
        let (headers, admitted, upstream) =
            (upstream.headers.clone(), Arc::clone(&upstream.admitted), self.upstream.clone());
        Some(tokio::spawn(async move {
            let (_counting, until) = (counting, Instant::now() + COUNT_MAX);
            let gateway_client = admission.0.gateway_client.get().map(|own| &**own);
            let caller = QuotaCaller {
                inner: &*inner,
                gateway_client,
                headers,
                extensions: http::Extensions::new(),
                admitted,
                deadline: Some(until),
                upstream: &upstream,
            };
            time::timeout_at(until, caller.counted(&budget)).await.map_or(Ok(()), |counted| counted.map(drop))
        }))
    }
}

/// Returns true for a txn that puts its key only if that exists.
fn is_kubernetes_update(admitted: &AdmittedRequest) -> bool {
    admitted.txn().is_some_and(|txn| matches!(KubernetesWrite::of(&txn), Some(KubernetesWrite::Update { .. })))
}
