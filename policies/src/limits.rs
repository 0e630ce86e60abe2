//! Applies the limits of rules, to each flow and to each rule as a whole.
//!
//! A request is charged at all limits that apply to it, or at none. The charge is a prediction. [`Accounts::settle`]
//! corrects it and releases the concurrency.

use std::time::{Duration, Instant};

use foldhash::HashMap;

use crate::{
    Cost, Limits, OnLimit, Policy, Request, RequestClass, Rpc, Rule, RuleId, Scope, Work,
    bucket::{Bucket, DebtLimit, RateLimit},
    units::{Quantity, Rate},
};

/// The limit that refused a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Limit {
    Requests,
    Load,
    Concurrency,
    Watches,
    Streams,
    RequestBytes,
    Ops,
    Objects,
    TxnObjects,
}

impl Limit {
    pub const ALL: [Limit; 9] = [
        Limit::Requests,
        Limit::Load,
        Limit::Concurrency,
        Limit::Watches,
        Limit::Streams,
        Limit::RequestBytes,
        Limit::Ops,
        Limit::Objects,
        Limit::TxnObjects,
    ];

    /// The key in the policy file.
    pub fn name(self) -> &'static str {
        match self {
            Limit::Requests => "requests",
            Limit::Load => "load",
            Limit::Concurrency => "concurrency",
            Limit::Watches => "watches",
            Limit::Streams => "streams",
            Limit::RequestBytes => "requestBytes",
            Limit::Ops => "ops",
            Limit::Objects => "objects",
            Limit::TxnObjects => "txnObjects",
        }
    }
}

/// The reason why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitRefusal {
    pub rule: RuleId,
    pub limit: Limit,
    /// The time after which a retry may succeed; `None` if the request itself is too large.
    pub retry_after: Option<Duration>,
    /// True if the request should wait for another one to end, and then be charged again. That one takes the last of
    /// the concurrency, or was charged for the worst case.
    pub awaits_settlement: bool,
}

/// The result of charging a request.
#[derive(Debug)]
pub struct Charge {
    pub verdict: ChargeDecision,
    /// The refusal by a rule in Shadow mode, if it were enforced.
    pub shadow: Option<LimitRefusal>,
}

impl Charge {
    /// The result of [`Accounts::charge`] for all requests of a class whose rules have no limits. Returns `None` for
    /// other classes.
    pub fn free(policy: &Policy, class: &RequestClass) -> Option<Charge> {
        let rule = policy.rule(class.rule);
        let is_free = class.shadow.is_none() && rule.limits.is_empty() && rule.total.is_empty();
        let receipt = Receipt {
            accounts: [None; 2],
            shadow: [None; 2],
            load: 0,
            has_waited: false,
            is_worst_case: false,
            is_abandoned: false,
            occupies: None,
        };
        is_free.then_some(Charge { verdict: ChargeDecision::Pass(Duration::ZERO, receipt), shadow: None })
    }
}

/// The decision about a request.
#[derive(Debug)]
pub enum ChargeDecision {
    /// The request passes after this wait, which is usually zero.
    Pass(Duration, Receipt),
    Refuse(LimitRefusal),
}

/// The charge of a request. It must be returned by [`Accounts::settle`] exactly once, whatever happened to the request.
#[derive(Debug)]
#[must_use = "a receipt must be settled, or its limits stay in use"]
pub struct Receipt {
    accounts: ChargedAccounts,
    /// The accounts of the rule in Shadow mode.
    shadow: ChargedAccounts,
    load: u64,
    has_waited: bool,
    is_worst_case: bool,
    is_abandoned: bool,
    /// `None` once the slot is released.
    occupies: Option<Occupancy>,
}

/// The kind of slot that a request holds until it is settled.
#[derive(Clone, Copy, Debug)]
enum Occupancy {
    Running,
    /// A call that waits for a lock or an election. These are counted apart, or they would block the holder's calls.
    Waiting,
    Watch,
    Stream,
}

impl Receipt {
    /// Returns true if there is nothing to settle.
    pub fn is_free(&self) -> bool {
        [self.accounts, self.shadow] == [[None; 2]; 2]
    }

    /// Notes that the request got no complete response, so that its load is only an estimate.
    pub fn abandon(&mut self) {
        self.is_abandoned = true;
    }
}

/// The accounts at which a request was charged: that of its flow and that of its rule.
type ChargedAccounts = [Option<AccountKey>; 2];
/// [`Rule::key`] and a flow. Both stay the same when a policy is reloaded, so accounts and receipts remain valid.
type AccountKey = (u64, u64);

/// Maximum number of flows with their own account. Accounts of idle flows are dropped. If all are busy, further flows
/// share one account for each rule. So clients gain nothing by inventing names.
const FLOWS_MAX: usize = 100_000;
/// The flow number of a rule's total.
const TOTAL: u64 = 0;
/// The flow number of the account that flows without their own account share.
const SHARED: u64 = 1;

/// The retry delay if too many requests are running. The time at which one will end is unknown.
const RETRY_OCCUPIED: Duration = Duration::from_secs(1);

/// The weight of a request in the demand. A client that waits for a rate sends no more than the share allows, however
/// much it wants. So it counts twice, and a share that is too small doubles each round.
fn demand_weight(has_waited: bool) -> u64 {
    1 + u64::from(has_waited)
}

/// This gateway's part of a rule's rates in millionths, if several gateways share the limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share(pub u32);

impl Share {
    /// The full rates.
    pub const WHOLE: Share = Share(1_000_000);
}

/// The demand on a rule's rates, including refused requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct RateDemand {
    pub requests: u64,
    /// In bytes.
    pub load: u64,
}

/// All accounts that differ from a new one.
#[derive(Debug, Default)]
pub struct Accounts {
    accounts: HashMap<AccountKey, Account>,
    /// The shares by [`Rule::key`], for rules whose limits are divided among gateways.
    shares: HashMap<u64, Share>,
    /// The demand by [`Rule::key`] since the last [`Accounts::take_demand`].
    demand: HashMap<u64, RateDemand>,
    /// Number of charges until idle accounts are dropped.
    next_sweep: usize,
}

/// The use of a flow's limits.
#[derive(Debug)]
struct Account {
    requests: Bucket,
    load: Bucket,
    /// The number of unsettled requests, by [`Occupancy`].
    occupied: [u32; 4],
    /// The number of running requests that were charged for the worst case.
    worst_cases: u32,
}

/// A request to be charged.
struct ChargeRequest<'a> {
    now: Instant,
    request: &'a Request<'a>,
    cost: &'a Cost,
    occupies: Occupancy,
    wait_max: Duration,
    /// True if a range above the limit of objects is served in pages.
    pages: bool,
    /// This gateway's share of the rates.
    share: Share,
}

impl Accounts {
    /// Creates accounts without any charges.
    pub fn new() -> Accounts {
        Accounts::default()
    }

    /// Charges a request. If its rule lets requests wait, the request may wait up to `wait_max` for a rate.
    ///
    /// A watch stream is charged when it is opened, as a request without keys. Each watch is charged when it is
    /// created.
    pub fn charge(
        &mut self,
        now: Instant,
        policy: &Policy,
        class: &RequestClass,
        request: &Request<'_>,
        cost: &Cost,
        wait_max: Duration,
    ) -> Charge {
        // Sweep first, also for requests that are refused because there are no free accounts.
        self.sweep(now);
        let occupies = match request.rpc.work() {
            _ if request.creates_watch() => Occupancy::Watch,
            Work::Stream => Occupancy::Stream,
            _ if request.rpc.waits_for_clients() => Occupancy::Waiting,
            _ => Occupancy::Running,
        };
        let rule = policy.rule(class.rule);
        let demand = ChargeRequest { now, request, cost, occupies, wait_max, pages: false, share: Share::WHOLE };
        let flow = policy.flow(class.rule, request);
        let verdict = self.required_wait(&demand, class.rule, rule, flow);
        // A request that waits for a settlement is charged again, and counts then.
        if !verdict.is_err_and(|refusal| refusal.awaits_settlement) {
            let weight = demand_weight(verdict.is_ok_and(|wait| !wait.is_zero()));
            for rule in [class.rule].into_iter().chain(class.shadow) {
                self.record_demand(policy.rule(rule), weight, cost.load.saturating_mul(weight));
            }
        }
        let shadow = class.shadow.map(|rule| {
            let flow = policy.flow(rule, request);
            let verdict = match self.required_wait(&demand, rule, policy.rule(rule), flow) {
                // No rate refuses a watcher.
                Err(LimitRefusal { limit: Limit::Requests | Limit::Load, retry_after: Some(wait), .. })
                    if request.creates_watch() =>
                {
                    Ok(wait)
                }
                verdict => verdict,
            };
            (rule, flow, verdict)
        });
        let refused_by_shadow = shadow.as_ref().and_then(|(_, _, verdict)| verdict.as_ref().err().copied());
        if verdict.is_err() {
            self.update_limits(now, rule, flow);
        }
        if let Some((rule, flow, Err(_))) = shadow {
            self.update_limits(now, policy.rule(rule), flow);
        }
        let verdict = match verdict {
            Err(refusal) => ChargeDecision::Refuse(refusal),
            Ok(wait) => {
                let accounts = self.take(&demand, rule, flow, true);
                let shadow = match shadow {
                    // Watchers may wait for an hour. Here they do not, so their reservations would pile up as a debt.
                    Some((rule, flow, Ok(wait))) => {
                        self.take(&demand, policy.rule(rule), flow, wait.is_zero() || !request.creates_watch())
                    }
                    Some((rule, _, Err(LimitRefusal { retry_after: None, .. }))) => {
                        self.spend_at(now, policy, rule, request, request.bytes);
                        [None; 2]
                    }
                    // A request that the shadow rule would have refused is not charged at its accounts.
                    _ => [None; 2],
                };
                let Cost { load, is_worst_case, .. } = *cost;
                let (has_waited, occupies) = (!wait.is_zero(), Some(occupies));
                let receipt =
                    Receipt { accounts, shadow, load, has_waited, is_worst_case, is_abandoned: false, occupies };
                ChargeDecision::Pass(wait, receipt)
            }
        };
        Charge { verdict, shadow: refused_by_shadow }
    }

    /// Replaces the predicted load of a request by the actual one, and releases its concurrency. For a request that was
    /// never forwarded, `load` is 0.
    pub fn settle(&mut self, now: Instant, policy: &Policy, receipt: Receipt, load: u64) {
        for key in receipt.accounts.into_iter().chain(receipt.shadow).flatten() {
            let rule = policy.rules.iter().find(|rule| rule.key == key.0);
            let share = rule.map_or(Share::WHOLE, |rule| self.share(rule));
            // Load that was not predicted, such as that of a txn's reads, is demand too. A rule counts it once.
            if let Some(rule) = rule.filter(|rule| key.1 == TOTAL || rule.total.is_empty()) {
                let unpredicted = load.saturating_sub(receipt.load);
                self.record_demand(rule, 0, unpredicted.saturating_mul(demand_weight(receipt.has_waited)));
            }
            let Some(account) = self.accounts.get_mut(&key) else { continue };
            // If the rule no longer exists, its load needs no correction.
            if let Some(rule) = rule {
                let limits = if key.1 == TOTAL { &rule.total } else { &rule.limits };
                if let Some(rate_limit) = limits.load_limit(share) {
                    // The upstream may only have stalled. So a guess delays the next such request, and no small ones.
                    let load_max =
                        if receipt.is_worst_case && receipt.is_abandoned { rate_limit.burst / 2 } else { load };
                    // A long debt must not come from an estimate, or from a share that is small for a moment.
                    let is_exact = !receipt.is_abandoned && rule.scope == Scope::Gateway;
                    let debt = if is_exact { DebtLimit::Period } else { DebtLimit::Burst };
                    account.load.settle(now, rate_limit, receipt.load, load.min(load_max), debt);
                }
            }
            account.worst_cases = account.worst_cases.saturating_sub(receipt.is_worst_case.into());
            account.vacate(receipt.occupies);
        }
    }

    /// Releases the concurrency of a request before it is settled.
    pub fn release(&mut self, receipt: &mut Receipt) {
        let occupies = receipt.occupies.take();
        for key in receipt.accounts.into_iter().chain(receipt.shadow).flatten() {
            self.accounts.entry(key).and_modify(|account| account.vacate(occupies));
        }
    }

    /// Settles a request that was not served, and takes back its reservation of `requests`. Otherwise clients that try
    /// again would make their wait longer and longer.
    pub fn withdraw(&mut self, now: Instant, policy: &Policy, receipt: Receipt) {
        for key in receipt.accounts.into_iter().chain(receipt.shadow).flatten() {
            let Some(rule) = policy.rules.iter().find(|rule| rule.key == key.0) else { continue };
            let limits = if key.1 == TOTAL { &rule.total } else { &rule.limits };
            if let Some(rate_limit) = limits.requests_limit(self.share(rule))
                && let Some(account) = self.accounts.get_mut(&key)
            {
                account.requests.settle(now, rate_limit, 1, 0, DebtLimit::Burst);
            }
        }
        self.settle(now, policy, receipt, 0);
    }

    /// Charges load without a request to a flow, but not to the rule's total. Returns the time until the flow may have
    /// more load; `None` if its load is not limited.
    pub fn spend(
        &mut self,
        now: Instant,
        policy: &Policy,
        class: &RequestClass,
        request: &Request<'_>,
        load: u64,
    ) -> Option<Duration> {
        if let Some(shadow) = class.shadow {
            self.spend_at(now, policy, shadow, request, load);
        }
        self.spend_at(now, policy, class.rule, request, load)
    }

    fn spend_at(
        &mut self,
        now: Instant,
        policy: &Policy,
        rule: RuleId,
        request: &Request<'_>,
        load: u64,
    ) -> Option<Duration> {
        let (rule, flow) = (policy.rule(rule), policy.flow(rule, request));
        self.record_demand(rule, 0, load);
        let rate_limit = rule.limits.load_limit(self.share(rule))?;
        let key = (rule.key, self.account_of(rule, flow));
        let account = self.accounts.entry(key).or_insert_with(|| Account::new(now));
        account.load.settle(now, rate_limit, 0, load, DebtLimit::Burst);
        Some(account.load.wait(now, rate_limit, 1))
    }

    /// Records the demand under a rule whose limits are divided among gateways.
    fn record_demand(&mut self, rule: &Rule, requests: u64, load: u64) {
        if rule.scope == Scope::Cluster {
            let demand = self.demand.entry(rule.key).or_default();
            *demand = RateDemand { requests: demand.requests + requests, load: demand.load.saturating_add(load) };
        }
    }

    /// Sets this gateway's share of a rule's rates.
    pub fn set_share(&mut self, now: Instant, rule: &Rule, share: Share) {
        self.shares.insert(rule.key, share);
        // Flows are too many to visit, so they follow at their next request.
        self.update_limits(now, rule, SHARED);
    }

    /// The demand since the last call by [`Rule::key`], for rules whose limits are divided among gateways.
    pub fn take_demand(&mut self) -> HashMap<u64, RateDemand> {
        std::mem::take(&mut self.demand)
    }

    fn share(&self, rule: &Rule) -> Share {
        match rule.scope {
            Scope::Gateway => Share::WHOLE,
            Scope::Cluster => self.shares.get(&rule.key).copied().unwrap_or(Share::WHOLE),
        }
    }

    /// The time that the request has to wait, or the limit that refuses it.
    fn required_wait(
        &self,
        demand: &ChargeRequest<'_>,
        id: RuleId,
        rule: &Rule,
        flow: u64,
    ) -> Result<Duration, LimitRefusal> {
        let (pages, share) = (rule.on_limit == OnLimit::Paginate, self.share(rule));
        let demand = &ChargeRequest { pages, share, ..*demand };
        let may_wait = rule.on_limit != OnLimit::Reject;
        let refuse = |(limit, retry_after)| LimitRefusal {
            rule: id,
            limit,
            retry_after,
            awaits_settlement: may_wait && limit == Limit::Concurrency,
        };
        let wait_at = |limits, flow| {
            let account = self.accounts.get(&(rule.key, flow));
            let (wait, limit) = demand.required_wait(limits, account).map_err(refuse)?;
            Ok((wait, limit, limit == Limit::Load && account.is_some_and(|account| account.worst_cases > 0)))
        };
        let (wait, limit, may_shrink) =
            wait_at(&rule.limits, self.account_of(rule, flow))?.max(wait_at(&rule.total, TOTAL)?);
        match may_wait {
            true if may_shrink => Err(LimitRefusal { awaits_settlement: true, ..refuse((limit, Some(wait))) }),
            true if wait <= demand.wait_max => Ok(wait),
            false if wait.is_zero() => Ok(wait),
            _ => Err(refuse((limit, Some(wait)))),
        }
    }

    /// Charges the flow's account and the rule's total. Without `rates`, the request only occupies its slot.
    fn take(&mut self, demand: &ChargeRequest<'_>, rule: &Rule, flow: u64, rates: bool) -> ChargedAccounts {
        let own = (!rule.limits.is_empty()).then(|| (rule.key, self.account_of(rule, flow)));
        let total = (!rule.total.is_empty()).then_some((rule.key, TOTAL));
        let share = self.share(rule);
        for (key, limits) in [(own, &rule.limits), (total, &rule.total)] {
            let Some(key) = key else { continue };
            let account = self.accounts.entry(key).or_insert_with(|| Account::new(demand.now));
            if let Some(rate_limit) = limits.requests_limit(share).filter(|_| rates) {
                account.requests.take(demand.now, rate_limit, 1);
            }
            if let Some(rate_limit) = limits.load_limit(share).filter(|_| rates) {
                account.load.take(demand.now, rate_limit, demand.cost.load);
            }
            account.worst_cases += u32::from(demand.cost.is_worst_case);
            account.occupied[demand.occupies as usize] += 1;
        }
        [own, total]
    }

    /// Lets the buckets of a flow and of the rule's total fill at the current rates. A request that passes does this
    /// by itself. Without it, a refused client would wait out an old rate that has since been raised.
    fn update_limits(&mut self, now: Instant, rule: &Rule, flow: u64) {
        let share = self.share(rule);
        for (flow, limits) in [(self.account_of(rule, flow), &rule.limits), (TOTAL, &rule.total)] {
            let Some(Account { requests, load, .. }) = self.accounts.get_mut(&(rule.key, flow)) else { continue };
            for (bucket, limit) in [(requests, limits.requests_limit(share)), (load, limits.load_limit(share))] {
                if let Some(limit) = limit {
                    bucket.set_limit(now, limit);
                }
            }
        }
    }

    /// The flow number of the account for a flow.
    fn account_of(&self, rule: &Rule, flow: u64) -> u64 {
        let has_room = self.accounts.len() < FLOWS_MAX || self.accounts.contains_key(&(rule.key, flow));
        if has_room && flow > SHARED { flow } else { SHARED }
    }

    /// Drops idle accounts, because a new account would be equal. It runs once for as many charges as accounts
    /// were left the last time.
    fn sweep(&mut self, now: Instant) {
        if self.next_sweep == 0 {
            self.accounts.retain(|_, account| !account.is_idle(now));
            self.next_sweep = self.accounts.len().max(1024);
        }
        self.next_sweep -= 1;
    }
}

impl ChargeRequest<'_> {
    /// The longest wait for these limits, and the limit that causes it. The error is the limit that refuses the
    /// request.
    fn required_wait(
        &self,
        limits: &Limits,
        account: Option<&Account>,
    ) -> Result<(Duration, Limit), (Limit, Option<Duration>)> {
        let too_many = |bound: Option<u64>, actual: u64| bound.is_some_and(|bound| actual > bound);
        if too_many(limits.request_bytes.map(|bytes| bytes.0), self.request.bytes) {
            return Err((Limit::RequestBytes, None));
        }
        if too_many(limits.ops.map(u64::from), u64::from(self.request.ops)) {
            return Err((Limit::Ops, None));
        }
        if self.request.rpc.lists()
            && !self.pages
            && too_many(limits.objects.map(|objects| objects.0), self.cost.objects)
        {
            return Err((Limit::Objects, None));
        }
        if self.request.rpc == Rpc::Txn
            && too_many(limits.txn_objects.map(|objects| objects.0), self.request.scanned.objects)
        {
            return Err((Limit::TxnObjects, None));
        }
        let fresh;
        let account = match account {
            Some(account) => account,
            None => {
                fresh = Account::new(self.now);
                &fresh
            }
        };
        let (limit, bound) = match self.occupies {
            Occupancy::Running | Occupancy::Waiting => (Limit::Concurrency, limits.concurrency),
            Occupancy::Watch => (Limit::Watches, limits.watches),
            Occupancy::Stream => (Limit::Streams, limits.streams),
        };
        if bound.is_some_and(|bound| account.occupied[self.occupies as usize] >= bound) {
            return Err((limit, Some(RETRY_OCCUPIED)));
        }
        let wait = |bucket: &Bucket, rate_limit: Option<RateLimit>, cost| {
            rate_limit.map_or(Duration::ZERO, |rate_limit| bucket.wait(self.now, rate_limit, cost))
        };
        let requests = wait(&account.requests, limits.requests_limit(self.share), 1);
        let load = wait(&account.load, limits.load_limit(self.share), self.cost.load);
        Ok(if load > requests { (load, Limit::Load) } else { (requests, Limit::Requests) })
    }
}

impl Account {
    fn new(now: Instant) -> Account {
        Account { requests: Bucket::new(now), load: Bucket::new(now), occupied: [0; 4], worst_cases: 0 }
    }

    fn vacate(&mut self, slot: Option<Occupancy>) {
        if let Some(slot) = slot {
            self.occupied[slot as usize] = self.occupied[slot as usize].saturating_sub(1);
        }
    }

    fn is_idle(&self, now: Instant) -> bool {
        self.occupied == [0; 4] && self.requests.is_full(now) && self.load.is_full(now)
    }
}

impl Limits {
    fn requests_limit(&self, share: Share) -> Option<RateLimit> {
        rate_limit(self.requests, self.burst, share)
    }

    fn load_limit(&self, share: Share) -> Option<RateLimit> {
        rate_limit(self.load, self.load_burst, share)
    }
}

fn rate_limit(rate: Option<Rate>, burst: Option<Quantity>, Share(millionths): Share) -> Option<RateLimit> {
    let rate = rate?;
    let whole = burst.map_or(rate.amount_per_second(), |burst| burst.0);
    let burst = u64::try_from(u128::from(whole) * u128::from(millionths) / 1_000_000).unwrap_or(u64::MAX);
    Some(RateLimit { rate: rate.part(millionths), burst: burst.max(1), configured: (rate, whole) })
}

#[cfg(test)]
mod tests;
