//! Charges a request to the limits of its rule.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::Arc,
    time::Duration,
};

use forebay_policies::{
    Charge, ChargeDecision, Cost, Limit, LimitRefusal, OnLimit, Policy, Request, Rpc, Rule,
    failed_logins::WAITING_BYTES_MAX,
};
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{self, Instant},
};

use super::{AdmissionState, WAIT_MAX, list_wait_limit, wait_limit};
use crate::{
    clock::now,
    request::{admitted::AdmittedRequest, call::Call, summary::RequestSummary},
};

/// Requests of one kind that may wait at once. The end of a request wakes all that wait for one, so their number must
/// be small.
const WAITERS_MAX: usize = 1_000;
/// Above [`WAITERS_MAX`], a flow may still have this many waiters, so that one client cannot keep all others out.
const FLOW_WAITERS_MIN: usize = 32;
/// The limit of waiters, including those that [`FLOW_WAITERS_MIN`] allows.
const ALL_WAITERS_MAX: usize = 2_000;
/// The pause between two attempts of a page that waits for other requests. An attempt may end at once.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(100);
/// How long a login may wait for its rate, and a request that waits for a lock or releases it. At the default rates,
/// [`LONG_WAITERS_MAX`] of a client wait then.
const LOGIN_WAIT_MAX: Duration = Duration::from_secs(500);
const LOCK_WAIT_MAX: Duration = Duration::from_secs(10);
const LONG_WAITERS_MAX: u64 = 10_000;
/// How often a request that waits long for a rate looks for a new policy.
const POLICY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl AdmissionState {
    /// Charges a request. If the end of another request may make room for it, this waits for that end.
    ///
    /// A later page of a list gets more than one attempt, because after a refusal its client would begin the list
    /// again, and never get further. Each attempt joins the end of the line, so that others keep their chance.
    pub(super) async fn charge(&self, began: Instant, admitted: &AdmittedRequest, deadline: Option<Instant>) -> Charge {
        let wait_max = if may_wait_long(admitted) { long_wait_at_rate(admitted) } else { wait_limit(began, deadline) };
        let mut charge = self.try_charge(began, admitted, wait_max, &self.settlement_waiters.limit).await;
        if !is_later_page(admitted) {
            return charge;
        }
        let (policy, until) = (&admitted.policy.policy, began + list_wait_limit(began, deadline));
        while let ChargeDecision::Refuse(refusal) = charge.verdict
            && let Some(pause) = pause_after(policy, &refusal).filter(|pause| Instant::now() + *pause < until)
            && let Some(waiter) = self.waiting_pages.try_join(policy.flow(admitted.class.rule, &admitted.request()))
        {
            let has_same_rates =
                || self.has_rates_of(policy.rule(admitted.class.rule), &admitted.request(), &admitted.cost);
            let paused_at = Instant::now();
            // Under old limits, the page might never pass.
            let is_active = Arc::ptr_eq(&admitted.policy, &self.active_policy.load());
            let has_waited = is_active && sleep_while(pause, has_same_rates).boxed().await;
            admitted.waits.rate(paused_at.elapsed());
            if !has_waited {
                return self.pass_under_active_policy(admitted, wait_max).unwrap_or(charge);
            }
            drop(waiter);
            charge = self.try_charge(Instant::now(), admitted, wait_max, &self.waiting_pages).await;
        }
        charge
    }

    async fn try_charge(
        &self,
        began: Instant,
        admitted: &AdmittedRequest,
        wait_max: Duration,
        waiters: &WaiterLimit,
    ) -> Charge {
        let mut now = began;
        let AdmittedRequest { class, cost, .. } = admitted;
        let (policy, request) = (&admitted.policy.policy, admitted.request());
        let until = now + wait_max.min(policy.level(class.level).max_wait);
        loop {
            let ended = self.settlement_waiters.ended.notified();
            let wait_max = wait_max.saturating_sub(now - began);
            let charge = self.accounts.lock().charge(now.into_std(), policy, class, &request, cost, wait_max);
            match charge.verdict {
                ChargeDecision::Refuse(refusal) if refusal.awaits_settlement && now < until => {
                    let Some(_waiter) = waiters.try_join(policy.flow(class.rule, &request)) else { return charge };
                    // Load comes back by itself, too.
                    let refilled = refusal.retry_after.filter(|_| refusal.limit == Limit::Load);
                    let _ =
                        time::timeout_at(refilled.map_or(until, |after| until.min(now + after)), ended).boxed().await;
                    now = Instant::now();
                }
                _ => {
                    admitted.waits.rate(now - began);
                    return charge;
                }
            }
        }
    }

    /// Charges a request that was classified under an older policy. Returns `None` if the active one refuses it.
    fn pass_under_active_policy(&self, admitted: &AdmittedRequest, wait_max: Duration) -> Option<Charge> {
        let (policy, request) = (&self.active_policy.load().policy, admitted.request());
        let class = policy.classify(&request, &admitted.cost);
        let verdict = self.accounts.lock().charge(now(), policy, &class, &request, &admitted.cost, wait_max).verdict;
        // The caller would look for a refusal's rule in the older policy.
        matches!(verdict, ChargeDecision::Pass(..)).then_some(Charge { verdict, shadow: None })
    }

    /// Returns true if the active policy gives a request the same rule and rates.
    pub(super) fn has_rates_of(&self, rule: &Rule, request: &Request<'_>, cost: &Cost) -> bool {
        let active = &self.active_policy.load().policy;
        active.rule(active.classify(request, cost).rule).has_rates_of(rule)
    }

    /// Waits for a built-in rate. If a new policy raises that rate, the rest of the wait shrinks by the same factor.
    pub(super) async fn wait_long(&self, admitted: &AdmittedRequest, mut wait: Duration) {
        let interval_of = |policy: &Policy| {
            let rule = policy.rule(policy.classify(&admitted.request(), &admitted.cost).rule);
            rule.limits.requests.map_or(Duration::ZERO, |rate| rate.time_for(1))
        };
        let active_interval = || interval_of(&self.active_policy.load().policy);
        let mut interval = interval_of(&admitted.policy.policy);
        loop {
            let until = Instant::now() + wait;
            if sleep_while(wait, || active_interval() >= interval).await {
                return;
            }
            let shorter = active_interval().min(interval);
            let left = until - Instant::now();
            wait = left.mul_f64(shorter.div_duration_f64(interval));
            admitted.waits.shorten_rate(left.saturating_sub(wait));
            interval = shorter;
        }
    }

    /// Charges a refused request for its size. Returns how long the refusal must be delayed.
    pub(super) fn spend(&self, admitted: &AdmittedRequest) -> Duration {
        let (policy, request) = (&admitted.policy.policy, admitted.request());
        self.accounts.lock().spend(now(), policy, &admitted.class, &request, request.bytes).unwrap_or_default()
    }
}

/// Waits for a rate. Returns false as soon as it no longer `applies`.
pub(super) async fn sleep_while(wait: Duration, applies: impl Fn() -> bool) -> bool {
    let until = Instant::now() + wait;
    while Instant::now() + POLICY_CHECK_INTERVAL < until {
        time::sleep(POLICY_CHECK_INTERVAL).await;
        if !applies() {
            return false;
        }
    }
    time::sleep_until(until).await;
    true
}

/// Returns how long a call may wait for a rate. A long wait takes half of its time at most, because in an overload
/// every call would otherwise get its turn too late.
pub(super) fn rate_wait_limit(call: &Call, summary: Option<&RequestSummary>) -> Duration {
    let Some(limit) = long_wait_limit(call.method.rpc, summary) else {
        return wait_limit(call.arrived_at, call.deadline);
    };
    call.deadline.map_or(limit, |deadline| limit.min(deadline.saturating_duration_since(call.arrived_at) / 2))
}

pub(super) fn may_wait_long(admitted: &AdmittedRequest) -> bool {
    long_wait_limit(admitted.rpc, admitted.summary.as_ref()).is_some()
}

/// Returns how long a request may wait for a built-in rate, if its client would not recover from a refusal. Requests
/// that take locks wait less, so they leave room for those that release them.
fn long_wait_limit(rpc: Rpc, summary: Option<&RequestSummary>) -> Option<Duration> {
    let summary = summary.filter(|summary| summary.bytes <= WAITING_BYTES_MAX)?;
    match rpc {
        Rpc::Authenticate => Some(LOGIN_WAIT_MAX),
        _ => (summary.follows_lock && summary.elects()).then_some(LOCK_WAIT_MAX),
    }
}

/// Shortens a long wait if the policy has raised the rate, because each waiter needs memory. It stays longer than the
/// wait of requests that take locks.
fn long_wait_at_rate(admitted: &AdmittedRequest) -> Duration {
    let rate = admitted.policy.policy.rule(admitted.class.rule).limits.requests;
    let limit = rate.map_or(Duration::MAX, |rate| rate.time_for(LONG_WAITERS_MAX).max(2 * WAIT_MAX));
    admitted.wait_max.min(limit)
}

/// Returns true for a range with a limit and a revision, as clients send for each page after the first.
fn is_later_page(admitted: &AdmittedRequest) -> bool {
    admitted.range().is_some_and(|range| range.plain && range.limit > 0 && range.revision > 0)
}

/// Returns the pause before the next attempt of a later page, or `None` if the refusal is final.
fn pause_after(policy: &Policy, refusal: &LimitRefusal) -> Option<Duration> {
    match refusal.limit {
        _ if policy.rule(refusal.rule).on_limit == OnLimit::Reject => None,
        _ if refusal.awaits_settlement => Some(ATTEMPT_PAUSE),
        Limit::Load | Limit::Requests => refusal.retry_after,
        _ => None,
    }
}

/// The requests that wait for other requests to be settled.
#[derive(Default)]
pub(super) struct SettlementWaiters {
    ended: Notify,
    limit: WaiterLimit,
}

impl SettlementWaiters {
    /// Wakes all waiters. Call this when a request ends that counted towards a limit.
    pub(super) fn wake(&self) {
        self.ended.notify_waiters();
    }
}

/// Limits the number of waiting requests of one kind.
#[derive(Default)]
pub(super) struct WaiterLimit {
    counts: Mutex<WaiterCounts>,
}

#[derive(Default)]
struct WaiterCounts {
    total: usize,
    by_flow: HashMap<u64, usize>,
}

impl WaiterLimit {
    fn try_join(&self, flow: u64) -> Option<CountedWaiter<'_>> {
        let mut counts = self.counts.lock();
        let is_light = counts.by_flow.get(&flow).is_none_or(|count| *count < FLOW_WAITERS_MIN);
        if counts.total >= if is_light { ALL_WAITERS_MAX } else { WAITERS_MAX } {
            return None;
        }
        counts.total += 1;
        *counts.by_flow.entry(flow).or_default() += 1;
        Some(CountedWaiter { counts: &self.counts, flow })
    }
}

/// Counts a waiting request until it is dropped.
struct CountedWaiter<'a> {
    counts: &'a Mutex<WaiterCounts>,
    flow: u64,
}

impl Drop for CountedWaiter<'_> {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        counts.total -= 1;
        if let Entry::Occupied(mut count) = counts.by_flow.entry(self.flow) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}
