//! Charges a request to the limits of its rule.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use forebay_policies::{Charge, ChargeDecision, Limit, OnLimit};
use futures::FutureExt as _;
use tokio::{
    sync::Notify,
    time::{self, Instant},
};

use super::AdmissionState;
use crate::{clock::now, request::admitted::AdmittedRequest};

/// Requests that may wait at once for other requests of their rule to end. Every end wakes all of them, so their number
/// must be small.
const WAITERS_MAX: u64 = 1_000;

impl AdmissionState {
    /// Charges a request.
    ///
    /// If only the number of concurrent requests is over a limit, and the rule lets requests wait, this waits for
    /// another request to end.
    pub(super) async fn charge(&self, began: Instant, admitted: &AdmittedRequest, wait_max: Duration) -> Charge {
        let mut now = began;
        let AdmittedRequest { class, cost, .. } = admitted;
        let (policy, request) = (&admitted.policy.policy, admitted.request());
        let rule = policy.rule(class.rule);
        let until = now + wait_max.min(policy.level(class.level).max_wait);
        loop {
            let ended = self.concurrency_waiters.ended.notified();
            let charge = self.accounts.lock().charge(now.into_std(), policy, class, &request, cost, wait_max);
            match charge.verdict {
                ChargeDecision::Refuse(refusal)
                    if refusal.limit == Limit::Concurrency && rule.on_limit != OnLimit::Reject =>
                {
                    let Some(_waiter) = self.concurrency_waiters.try_join() else { return charge };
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
    pub(super) fn spend(&self, admitted: &AdmittedRequest) -> Duration {
        let (policy, rule, request) = (&admitted.policy.policy, admitted.class.rule, admitted.request());
        let flow = policy.flow(rule, &request);
        self.accounts.lock().spend(now(), policy, rule, flow, request.bytes).unwrap_or_default()
    }
}

/// The requests that wait because their rule's limit of concurrent requests is reached.
#[derive(Default)]
pub(super) struct ConcurrencyWaiters {
    ended: Notify,
    count: AtomicU64,
}

impl ConcurrencyWaiters {
    /// Wakes all waiters. Call this when a request ends that counted towards a limit.
    pub(super) fn wake(&self) {
        self.ended.notify_waiters();
    }

    fn try_join(&self) -> Option<ConcurrencyWaiter<'_>> {
        let waiter = ConcurrencyWaiter(&self.count);
        (self.count.fetch_add(1, Ordering::Relaxed) < WAITERS_MAX).then_some(waiter)
    }
}

/// Counts a waiting request until it is dropped.
struct ConcurrencyWaiter<'a>(&'a AtomicU64);

impl Drop for ConcurrencyWaiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
