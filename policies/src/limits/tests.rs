use std::assert_matches;

use bytes::Bytes;
use forebay_proto::KeyRange;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;
use crate::{Client, Rpc, file, testing::start};

impl Accounts {
    /// The requests and the load that a flow may still take at once; `None` for a measure without a limit.
    fn left(&self, now: Instant, policy: &Policy, rule: RuleId, flow: u64) -> (Option<i64>, Option<i64>) {
        let rule = policy.rule(rule);
        let (limits, share) = (&rule.limits, self.share(rule));
        let account = self.accounts.get(&(rule.key, self.account_of(rule, flow)));
        let level = |rate_limit: Option<RateLimit>, bucket: fn(&Account) -> &Bucket| {
            let fresh = Bucket::new(now);
            rate_limit.map(|rate_limit| account.map_or(&fresh, bucket).level(now, rate_limit))
        };
        (
            level(limits.requests_limit(share), |account| &account.requests),
            level(limits.load_limit(share), |account| &account.load),
        )
    }
}

/// A policy with one rule for all requests, with these limits.
fn policy(rule: &str) -> Policy {
    let text = format!(
        "apiVersion: forebay.dev/v1alpha1\nkind: TrafficPolicy\nspec:\n  identity: [authUser]\n  flowRules:\n    - \
         {{name: all, matchingPrecedence: 1, mode: Enforce, match: {{}}, priorityLevel: catch-all, {rule}}}\n"
    );
    file::load(&text).unwrap_or_else(|problems| panic!("{rule}: {problems:?}")).policy
}

fn user(name: &str) -> Client {
    Client::default().with(&format!("user={name}")).expect("an attribute")
}

fn key(key: &str) -> [KeyRange; 1] {
    [KeyRange::Key(Bytes::copy_from_slice(key.as_bytes()))]
}

/// Charges requests. Their load is one byte by default.
struct Limiter {
    policy: Policy,
    accounts: Accounts,
}

impl Limiter {
    fn new(rule: &str) -> Limiter {
        Limiter { policy: policy(rule), accounts: Accounts::new() }
    }

    fn shadowed(rule: &str) -> Limiter {
        Limiter { policy: policy(rule).shadowed(), accounts: Accounts::new() }
    }

    fn ask(&mut self, now: Instant, request: &Request<'_>, load: u64, wait_max: Duration) -> Charge {
        let cost = Cost { objects: 1, load, units: 125, seats: 1, is_worst_case: false };
        let class = self.policy.classify(request, &cost);
        self.accounts.charge(now, &self.policy, &class, request, &cost, wait_max)
    }

    /// The wait before a client's get passes, or its refusal.
    fn get(&mut self, now: Instant, client: &str, wait_max: Duration) -> Result<Duration, LimitRefusal> {
        let (client, keys) = (user(client), key("/a/b"));
        match self.ask(now, &Request { keys: &keys, ..Request::new(&client, Rpc::Range) }, 1, wait_max).verdict {
            ChargeDecision::Pass(wait, receipt) => {
                self.accounts.settle(now, &self.policy, receipt, 1);
                Ok(wait)
            }
            ChargeDecision::Refuse(refusal) => Err(refusal),
        }
    }
}

const PATIENT: Duration = Duration::from_secs(2);

#[test]
fn after_a_refusal_the_bucket_fills_at_a_raised_rate() {
    for kind in ["limits", "total"] {
        let (start, mut limiter) = (start(), Limiter::new(&format!("onLimit: Reject, {kind}: {{requests: 1/h}}")));
        assert!(limiter.get(start, "a", PATIENT).is_ok());
        limiter.policy = policy(&format!("onLimit: Reject, {kind}: {{requests: 1/s}}"));
        let retry_after = limiter.get(start, "a", PATIENT).expect_err("the bucket is empty").retry_after;
        assert_eq!(retry_after, Some(Duration::from_secs(1)));
        assert!(limiter.get(start + Duration::from_secs(1), "a", PATIENT).is_ok(), "{kind}");
    }
}

#[test]
fn load_for_an_hour_holds_for_requests_above_the_burst() {
    let (start, mut limiter) = (start(), Limiter::new("onLimit: Reject, limits: {load: 60M/h}"));
    let (client, keys) = (user("a"), key("/a/b"));
    let request = Request { keys: &keys, ..Request::new(&client, Rpc::Range) };
    let mut passed = 0;
    for now in (0..3600).map(|second| start + Duration::from_secs(second)) {
        if let ChargeDecision::Pass(_, receipt) = limiter.ask(now, &request, 5_000_000, PATIENT).verdict {
            limiter.accounts.settle(now, &limiter.policy, receipt, 5_000_000);
            passed += 1;
        }
    }
    assert_eq!(passed, 12);

    let later = start + Duration::from_secs(7200);
    let ChargeDecision::Pass(_, mut receipt) = limiter.ask(later, &request, 5_000_000, PATIENT).verdict else {
        panic!("the bucket is full")
    };
    receipt.abandon();
    limiter.accounts.settle(later, &limiter.policy, receipt, 5_000_000);
    assert!(limiter.get(later + Duration::from_secs(2), "a", PATIENT).is_ok(), "an estimate blocks only briefly");
}

#[test]
fn a_request_at_a_small_share_does_not_block_when_the_share_grows() {
    let (start, mut limiter) = (start(), Limiter::new("onLimit: Reject, scope: Cluster, total: {requests: 12/m}"));
    let rule = limiter.policy.rules.iter().find(|rule| rule.name == "all").expect("it is there").clone();
    limiter.accounts.set_share(start, &rule, Share(50_000));
    assert!(limiter.get(start, "a", PATIENT).is_ok());
    let retry_seconds = |limiter: &mut Limiter, share| {
        limiter.accounts.set_share(start, &rule, Share(share));
        limiter.get(start, "a", PATIENT).expect_err("it is empty").retry_after.map(|after| after.as_secs_f64().round())
    };
    let seconds = [1_000_000, 50_000, 500_000].map(|share| retry_seconds(&mut limiter, share));
    assert_eq!(seconds, [5.0, 100.0, 10.0].map(Some));
    limiter.accounts.set_share(start, &rule, Share(50_000));
    assert!(limiter.get(start + Duration::from_secs(60), "a", PATIENT).is_err(), "it fills slowly again at once");
}

/// One client with a hundred connections, or many clients: neither can exceed a rule of 200/s.
#[test]
fn a_rate_of_200_a_second_is_kept_within_two_percent() {
    for clients in [1, 50] {
        let mut random = StdRng::seed_from_u64(clients);
        let (begin, mut limiter) = (start(), Limiter::new("total: {requests: 200/s, burst: 1}, onLimit: Reject"));
        let mut passed = 0;
        for step in 0..60_000u64 {
            let now = begin + Duration::from_micros(step * 500);
            let client = format!("c{}", random.random_range(0..clients));
            passed += u64::from(limiter.get(now, &client, PATIENT).is_ok());
        }
        assert!((5_880..=6_120).contains(&passed), "{passed} in 30 s, {clients} clients");
    }
}

#[test]
fn requests_wait_for_the_rate_unless_the_wait_is_too_long() {
    let (now, mut limiter) = (start(), Limiter::new("limits: {requests: 10/s, burst: 1}"));
    let waits: Vec<_> = (0..22).map(|_| limiter.get(now, "a", PATIENT).map_err(|refusal| refusal.limit)).collect();
    for (nth, wait) in waits[..21].iter().enumerate() {
        assert_eq!(*wait, Ok(Duration::from_millis(100 * nth as u64)));
    }
    assert_eq!(waits[21], Err(Limit::Requests));
    assert_eq!(limiter.get(now, "b", PATIENT), Ok(Duration::ZERO), "another flow");
    let refusal = limiter.get(now, "a", PATIENT).expect_err("refused");
    assert_eq!(refusal.retry_after, Some(Duration::from_millis(2_100)));
}

#[test]
fn a_rule_without_limits_needs_no_account() {
    for (rule, is_free) in
        [("onLimit: Reject", true), ("limits: {concurrency: 9}", false), ("total: {load: 1M/s}", false)]
    {
        let (mut limiter, client) = (Limiter::new(rule), user("a"));
        let request = Request::new(&client, Rpc::Range);
        let class = limiter
            .policy
            .classify(&request, &Cost { objects: 1, load: 1, units: 125, seats: 1, is_worst_case: false });
        assert_eq!(Charge::free(&limiter.policy, &class).is_some(), is_free, "{rule}");
        let ChargeDecision::Pass(Duration::ZERO, receipt) = limiter.ask(start(), &request, 1, PATIENT).verdict else {
            panic!("{rule}: refused");
        };
        assert_eq!(receipt.is_free(), is_free, "{rule}");
        limiter.accounts.settle(start(), &limiter.policy, receipt, 1);
    }
}

#[test]
fn settling_charges_the_actual_load() {
    let (now, mut limiter) =
        (start(), Limiter::new("limits: {load: 1MB/s, loadBurst: 1M}, onLimit: Reject".replace("MB", "M").as_str()));
    let (client, keys) = (user("a"), key("/a/b"));
    let request = Request { keys: &keys, ..Request::new(&client, Rpc::Range) };
    let ChargeDecision::Pass(_, receipt) = limiter.ask(now, &request, 900_000, PATIENT).verdict else {
        panic!("refused")
    };
    assert_matches!(limiter.ask(now, &request, 200_000, PATIENT).verdict, ChargeDecision::Refuse(_));
    limiter.accounts.settle(now, &limiter.policy, receipt, 100_000);
    let ChargeDecision::Pass(_, receipt) = limiter.ask(now, &request, 200_000, PATIENT).verdict else {
        panic!("refused")
    };
    limiter.accounts.settle(now, &limiter.policy, receipt, u64::MAX);
    let class = limiter.policy.classify(&request, &Cost::default());
    let flow = limiter.policy.flow(class.rule, &request);
    assert_eq!(limiter.accounts.left(now, &limiter.policy, class.rule, flow), (None, Some(-1_000_000)));
}

#[test]
fn concurrency_is_held_until_the_receipt_is_settled() {
    let (now, mut limiter) = (start(), Limiter::new("limits: {concurrency: 2, watches: 1, streams: 1}"));
    let (client, keys) = (user("a"), key("/a/b"));
    let get = Request { keys: &keys, ..Request::new(&client, Rpc::Range) };
    let watch = Request { keys: &keys, ..Request::new(&client, Rpc::Watch) };
    let stream = Request::new(&client, Rpc::Watch);
    let mut pass = |request: &Request<'_>| match limiter.ask(now, request, 1, PATIENT).verdict {
        ChargeDecision::Pass(_, receipt) => Ok(receipt),
        ChargeDecision::Refuse(refusal) => Err(refusal.limit),
    };
    let held = [pass(&get), pass(&get), pass(&watch), pass(&stream)];
    assert_eq!(pass(&get).map(drop), Err(Limit::Concurrency));
    assert_eq!(pass(&watch).map(drop), Err(Limit::Watches));
    assert_eq!(pass(&stream).map(drop), Err(Limit::Streams));
    for receipt in held {
        limiter.accounts.settle(now, &limiter.policy, receipt.expect("passed"), 1);
    }
    assert_matches!(limiter.ask(now, &watch, 1, PATIENT).verdict, ChargeDecision::Pass(..));
}

#[test]
fn calls_that_wait_for_a_lock_do_not_block_its_holder() {
    let (now, mut limiter, client) = (start(), Limiter::new("limits: {concurrency: 1}"), user("a"));
    let passes = [Rpc::Lock, Rpc::Campaign, Rpc::Put, Rpc::Put].map(|rpc| {
        matches!(limiter.ask(now, &Request::new(&client, rpc), 1, PATIENT).verdict, ChargeDecision::Pass(..))
    });
    assert_eq!(passes, [true, false, true, false]);
}

#[test]
fn a_gateway_whose_clients_wait_asks_for_more_than_its_share() {
    let (mut now, mut limiter) = (start(), Limiter::new("scope: Cluster, total: {requests: 100/s}"));
    let rule = limiter.policy.rules.iter().find(|rule| rule.name == "all").expect("it is there");
    let key = rule.key;
    limiter.accounts.set_share(now, rule, Share(50_000));
    let end = now + Duration::from_secs(30);
    while now < end {
        now += limiter.get(now, "a", PATIENT).expect("it waits");
    }
    let demand = limiter.accounts.take_demand()[&key].requests;
    assert!((300..320).contains(&demand), "{demand} for a share of 150");
}

#[test]
fn load_that_is_known_only_afterwards_counts_once_as_demand() {
    for limits in ["total: {load: 1k/s}", "limits: {load: 1k/s}", "limits: {load: 1k/s}, total: {load: 9k/s}"] {
        let (now, mut limiter, client) = (start(), Limiter::new(&format!("scope: Cluster, {limits}")), user("a"));
        let mut demand_of_txn = || {
            let charge = limiter.ask(now, &Request::new(&client, Rpc::Txn), 10, PATIENT);
            let ChargeDecision::Pass(_, receipt) = charge.verdict else { panic!("{charge:?}") };
            limiter.accounts.settle(now, &limiter.policy, receipt, 1_500);
            limiter.accounts.take_demand().values().map(|demand| demand.load).sum::<u64>()
        };
        assert_eq!([demand_of_txn(), demand_of_txn()], [1_500, 3_000], "{limits}: the second one waits");
    }
}

#[test]
fn oversized_requests_are_refused_permanently_and_lists_may_be_paged() {
    let limits = "limits: {requestBytes: 100, ops: 3, objects: 10}";
    let (now, client, keys) = (start(), user("a"), key("/a/b"));
    let list = Request { keys: &keys, ..Request::new(&client, Rpc::Range) };
    let cost = Cost { objects: 11, ..Cost::default() };
    for (rule, request, limit) in [
        (limits, Request { bytes: 101, ..list.clone() }, Some(Limit::RequestBytes)),
        (limits, Request { ops: 4, rpc: Rpc::Txn, ..list.clone() }, Some(Limit::Ops)),
        (limits, list.clone(), Some(Limit::Objects)),
        (&format!("{limits}, onLimit: Paginate"), list.clone(), None),
        (limits, Request { rpc: Rpc::Txn, ..list.clone() }, None),
    ] {
        let policy = policy(rule);
        let class = policy.classify(&request, &cost);
        let refused = match Accounts::new().charge(now, &policy, &class, &request, &cost, PATIENT).verdict {
            ChargeDecision::Refuse(refusal) => Some((refusal.limit, refusal.retry_after)),
            ChargeDecision::Pass(..) => None,
        };
        assert_eq!(refused, limit.map(|limit| (limit, None)), "{rule}");
    }
}

#[test]
fn a_refused_request_is_charged_nowhere() {
    let (now, mut limiter) = (
        start(),
        Limiter::new("limits: {requests: 10/s, burst: 5}, total: {requests: 10/s, burst: 1}, onLimit: Reject"),
    );
    assert!(limiter.get(now, "a", PATIENT).is_ok());
    for _ in 0..100 {
        assert!(limiter.get(now, "b", PATIENT).is_err(), "the total is used up");
    }
    assert!(limiter.get(now + Duration::from_millis(100), "b", PATIENT).is_ok(), "b has lost nothing");
}

#[test]
fn a_rule_in_shadow_mode_says_what_it_would_do_and_does_nothing() {
    let (now, mut limiter) = (start(), Limiter::shadowed("limits: {requests: 1/s}, onLimit: Reject"));
    let client = user("a");
    let request = Request::new(&client, Rpc::Range);
    let shadows: Vec<bool> = (0..3)
        .map(|_| {
            let charge = limiter.ask(now, &request, 1, PATIENT);
            assert_matches!(charge.verdict, ChargeDecision::Pass(Duration::ZERO, _));
            charge.shadow.is_some()
        })
        .collect();
    assert_eq!(shadows, [false, true, true]);
}

#[test]
fn watchers_in_shadow_mode_count_only_for_watches_and_leave_no_debt() {
    for on_limit in ["Queue", "Reject"] {
        let rule = format!("limits: {{requests: 10/s, watches: 500}}, onLimit: {on_limit}");
        let (now, mut limiter) = (start(), Limiter::shadowed(&rule));
        let (client, keys) = (user("a"), key("/a/b"));
        let watch = Request { keys: &keys, ..Request::new(&client, Rpc::Watch) };
        let hour = Duration::from_secs(3600);
        let refused: Vec<Limit> =
            (0..600).filter_map(|_| Some(limiter.ask(now, &watch, 1, hour).shadow?.limit)).collect();
        assert_eq!(refused, [Limit::Watches; 100]);
        limiter.policy = policy(&rule);
        assert_eq!(limiter.get(now + Duration::from_millis(100), "a", PATIENT), Ok(Duration::ZERO));
    }
}

#[test]
fn a_rule_in_shadow_mode_is_charged_for_history_and_oversized_requests() {
    let (now, client) = (start(), user("a"));
    let small = Request::new(&client, Rpc::Put);
    for is_history in [true, false] {
        let mut limiter = Limiter::shadowed("limits: {load: 1M/s, requestBytes: 1k}, onLimit: Reject");
        if is_history {
            let class = limiter.policy.classify(&small, &Cost::predict(&small, None));
            assert_eq!(limiter.accounts.spend(now, &limiter.policy, &class, &small, 1 << 20), None);
        } else {
            limiter.ask(now, &Request { bytes: 1 << 20, ..small }, 1, PATIENT);
        }
        assert_eq!(limiter.ask(now, &small, 1, PATIENT).shadow.map(|refusal| refusal.limit), Some(Limit::Load));
    }
}

#[test]
fn a_reload_keeps_debts_and_open_watches() {
    let (now, mut limiter) = (start(), Limiter::new("limits: {requests: 1/m, watches: 1}, onLimit: Reject"));
    let (client, keys) = (user("a"), key("/a/b"));
    let watch = Request { keys: &keys, ..Request::new(&client, Rpc::Watch) };
    let ChargeDecision::Pass(_, receipt) = limiter.ask(now, &watch, 1, PATIENT).verdict else { panic!("refused") };
    limiter.policy = policy("limits: {requests: 2/m, watches: 1}, onLimit: Reject");
    assert!(limiter.get(now, "a", PATIENT).is_err());
    let later = now + Duration::from_secs(60);
    assert_matches!(
        limiter.ask(later, &watch, 1, PATIENT).verdict,
        ChargeDecision::Refuse(_),
        "the watch is still open"
    );
    limiter.accounts.settle(later, &limiter.policy, receipt, 1);
    assert_matches!(limiter.ask(later, &watch, 1, PATIENT).verdict, ChargeDecision::Pass(..));
}

#[test]
fn made_up_names_share_an_account_when_there_are_too_many() {
    let (now, mut limiter) = (start(), Limiter::new("limits: {requests: 1/h}, onLimit: Reject"));
    let mut passed = 0;
    for name in 0..FLOWS_MAX + 1_000 {
        passed += usize::from(limiter.get(now, &format!("n{name}"), PATIENT).is_ok());
    }
    assert!(passed <= FLOWS_MAX + 1, "{passed}");
    assert!(limiter.accounts.accounts.len() <= FLOWS_MAX + 1);
    let later = now + Duration::from_secs(3_600);
    assert!(limiter.get(later, "n0", PATIENT).is_ok());
    for name in 0..FLOWS_MAX + 2_000 {
        let _ = limiter.get(later, &format!("m{}", name % 3_000), PATIENT);
    }
    assert!(limiter.accounts.accounts.len() < 10_000, "who is idle makes room: {}", limiter.accounts.accounts.len());
}

#[test]
fn the_accounts_of_clients_that_come_only_once_are_dropped() {
    let (began, mut limiter) = (start(), Limiter::new("limits: {requests: 1/s}, onLimit: Reject"));
    for millis in 0..10_000 {
        assert!(limiter.get(began + Duration::from_millis(millis), &format!("n{millis}"), PATIENT).is_ok());
    }
    assert!(limiter.accounts.accounts.len() < 2_100, "{}", limiter.accounts.accounts.len());
}

#[test]
fn a_rule_of_the_cluster_is_held_to_this_gateways_share() {
    let text = "apiVersion: forebay.dev/v1alpha1\nkind: TrafficPolicy\nspec:\n  flowRules:\n    \
                - {name: r, matchingPrecedence: 1, mode: Enforce, match: {}, priorityLevel: catch-all, scope: Cluster, \
                onLimit: Reject, limits: {requests: 100/s, burst: 100}}\n";
    let policy = crate::file::load(text).expect("a policy").policy;
    let (now, mut accounts) = (start(), Accounts::new());
    let rule = policy.rules.iter().find(|rule| rule.name == "r").expect("it is there");
    accounts.set_share(now, rule, Share(250_000));
    let client = crate::Client::default();
    let mut passes = |now| {
        let request = Request::new(&client, Rpc::Put);
        let cost = Cost::predict(&request, None);
        let class = policy.classify(&request, &cost);
        let charge = accounts.charge(now, &policy, &class, &request, &cost, Duration::ZERO);
        matches!(charge.verdict, ChargeDecision::Pass(..))
    };
    assert_eq!((0..100).filter(|_| passes(now)).count(), 25, "a quarter of the burst");
    let second: usize = (1..=1_000).filter(|milli| passes(now + Duration::from_millis(*milli))).count();
    assert_eq!(second, 25, "and of the rate");
    assert_eq!(accounts.take_demand()[&rule.key].requests, 1_100, "refused or not");

    let policy = crate::file::load(&text.replace("Enforce", "Shadow")).expect("a policy").policy;
    let request = Request::new(&client, Rpc::Put);
    let cost = Cost::predict(&request, None);
    accounts.charge(now, &policy, &policy.classify(&request, &cost), &request, &cost, Duration::ZERO);
    assert_eq!(accounts.take_demand()[&rule.key].requests, 1, "a Shadow rule needs the same share");
}

#[test]
fn load_without_a_request_is_charged_and_delays_the_flow() {
    let (now, mut limiter) = (start(), Limiter::new("limits: {load: 100/s, loadBurst: 200}"));
    let client = user("a");
    let request = Request::new(&client, Rpc::Watch);
    let class = limiter.policy.classify(&request, &Cost::default());
    let mut spend =
        |now, load| limiter.accounts.spend(now, &limiter.policy, &class, &request, load).unwrap().as_millis();
    assert_eq!((spend(now, 0), spend(now, 150)), (0, 0));
    assert_eq!(spend(now, 150), 1010, "until there is one again");
    assert_eq!(spend(now + Duration::from_secs(2), 0), 0);
    assert_eq!(limiter.get(now, "b", Duration::ZERO), Ok(Duration::ZERO), "others have their own");
    let mut limiter = Limiter::new("limits: {requests: 1/s}");
    assert_eq!(limiter.accounts.spend(now, &limiter.policy, &class, &request, u64::MAX), None);
}
