//! Enforces quotas in front of any etcd: [`object_quotas`], [`object_sizes`] and [`byte_quotas`].
//!
//! Deletes, lease revokes and updates do not count, so they also pass when a quota is used up.
//!
//! Finding out the count may take a part of a write's time. If that is not enough, the write is refused before it is
//! sent, with the quota's name and the reason. A quota in Shadow mode only counts. It neither refuses a write nor adds
//! a guard.

mod budget;
mod byte_counts;
mod byte_quotas;
mod counting;
mod deadline;
mod guard;
mod guard_value;
mod guarded_response;
mod guarded_writes;
mod object_quotas;
mod object_sizes;
mod shadow_objects;
mod stored_objects;
mod superseded;
pub(crate) mod upstream_quotas;
mod usage;

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use forebay_edge::{Response, log_limiter::LogLimiter};
use forebay_policies::{Mode, Quota, quota::QuotaExceeded};
use futures::FutureExt as _;
use tokio::task::JoinSet;

use self::counting::QuotaCaller;
pub(crate) use self::{budget::BudgetUsage, stored_objects::StoredObject};
pub(super) use self::{budget::ObjectBudgets, byte_counts::ByteCounts};
use super::{
    Admission,
    outage::{self, OutageDetector},
    refusal::{Refusal, RefusalKind, RefusalReport},
};
use crate::{
    mirror::MirrorView,
    request::{
        admitted::AdmittedRequest,
        call::{Call, CallFailure, Handler, SkippableLayer},
    },
    upstream::Upstream,
};

/// The reason in the refusal of a write that there was no time to decide about.
const UNDECIDED: &str = "quota-busy";
/// Limits warnings about quotas that the gateway cannot count.
static WARNINGS: LazyLock<LogLimiter> = LazyLock::new(LogLimiter::once_a_minute);

/// Enforces the quotas of the active policy.
pub(crate) struct QuotaLayer<S> {
    inner: Arc<S>,
    admission: Admission,
    mirror_view: Option<MirrorView>,
    upstream: Upstream,
    outages: OutageDetector,
    /// Tasks that end with the layer.
    _tasks: JoinSet<()>,
}

impl<S> QuotaLayer<S> {
    /// Creates the layer. It must be called in a tokio runtime.
    pub(crate) fn new(
        inner: S,
        admission: Admission,
        upstream: Upstream,
        mirror_view: Option<MirrorView>,
    ) -> QuotaLayer<S> {
        let mut _tasks = JoinSet::new();
        if let Some(mirror_view) = mirror_view.clone() {
            admission.0.byte_counts.watch(mirror_view);
        }
        _tasks.spawn(admission.clone().keep_counting());
        let outages = OutageDetector::new(&admission, upstream.clone());
        QuotaLayer { inner: Arc::new(inner), admission, mirror_view, upstream, outages, _tasks }
    }

    fn caller(&self, admitted: &Arc<AdmittedRequest>, call: &Call) -> QuotaCaller<'_, S> {
        QuotaCaller {
            inner: &self.inner,
            gateway_client: self.admission.0.gateway_client.get().map(|own| &**own),
            headers: call.request.headers().clone(),
            extensions: call.request.extensions().clone(),
            admitted: Arc::clone(admitted),
            deadline: call.deadline,
            upstream: &self.upstream,
        }
    }

    /// Handles a write that exceeds a quota. Returns the refusal, or counts the write if the quota is in Shadow mode.
    fn exceeded(&self, quota: &Quota, exceeded: &QuotaExceeded) -> Result<(), Refusal> {
        if quota.mode == Mode::Shadow {
            self.count_shadow(quota);
            return Ok(());
        }
        Err(Refusal {
            rule: quota.name.as_str().into(),
            reason: "quota",
            kind: RefusalKind::Quota(exceeded.to_string()),
        })
    }

    /// Counts a write that a quota in Shadow mode would have refused.
    fn count_shadow(&self, quota: &Quota) {
        self.admission.0.metrics.shadow_refused.with_label_values(&[&quota.name, "quota"]).inc();
    }
}

impl<S: Handler> SkippableLayer for QuotaLayer<S> {
    type Inner = S;

    fn inner(&self) -> &S {
        &self.inner
    }
}

impl<S: Handler> Handler for QuotaLayer<S> {
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let deadline = call.deadline;
        let response = self.send_within_quotas(call).await?;
        let is_undecided =
            RefusalReport::from_headers(response.headers()).is_some_and(|report| *report.reason == *UNDECIDED);
        if is_undecided && self.outages.has_outage() {
            return Err(outage::failure(deadline).boxed().await);
        }
        Ok(response)
    }
}

impl<S: Handler> QuotaLayer<S> {
    /// Forwards a write if its quotas allow it.
    async fn send_within_quotas(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let Some(admitted) = call.admitted.clone() else { return self.inner.handle(call).await };
        let (oversized, demands) = (self.oversized_puts(&admitted), self.demands(&admitted));
        if !oversized.is_empty()
            && let Err(answer) = self.refuse_growth(oversized, &self.caller(&admitted, &call)).boxed().await
        {
            return answer;
        }
        let pending_write = match self.reserve_bytes(&admitted, call.request.headers(), call.deadline).boxed().await {
            Ok(pending_write) => pending_write,
            Err(refusal) if matches!(refusal.kind, RefusalKind::Quota(_)) => {
                return self.caller(&admitted, &call).refuse_if_readable(refusal).boxed().await;
            }
            Err(refusal) => return Ok(refusal.response()),
        };
        let answer = match demands.is_empty() {
            true => self.inner.handle(call).await,
            false => {
                let upstream = self.caller(&admitted, &call);
                self.send_within_budgets(&demands, &upstream, call).boxed().await.or_else(|answer| answer)
            }
        };
        match pending_write {
            Some(pending_write) => pending_write.answered(answer),
            None => answer,
        }
    }
}

/// The refusal of a write that there was no time to decide about.
fn undecided(quota: &Quota, why: &str) -> Refusal {
    let text = format!("forebay: quota {} could not be decided: {why}; try again", quota.name);
    let kind = RefusalKind::Undecided { text, after: Duration::from_millis(500) };
    Refusal { rule: quota.name.as_str().into(), reason: UNDECIDED, kind }
}
