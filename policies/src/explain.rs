//! Explains how a policy would treat a request, and why.

use std::{fmt, time::Duration};

use bytes::Bytes;
use forebay_proto::KeyRange;

use crate::{
    Client, Cost, ExpectedObjects, Limits, Mode, Namespace, OnLimit, Policy, Quota, Request, RequestClass, RuleId,
    prefix, units::Rate,
};

/// The treatment of one request by a policy.
#[derive(Clone, Debug)]
pub struct Explanation<'p> {
    policy: &'p Policy,
    /// The client's name and its source.
    pub client: String,
    pub cost: Cost,
    pub class: RequestClass,
    /// Every rule that was compared, in order, with the first condition that did not hold; `None` if the rule matched.
    pub compared: Vec<(RuleId, Option<&'static str>)>,
    /// The reasons for a refusal that lie in the request itself, so that a retry cannot help.
    pub never: Vec<String>,
    /// The quotas that apply to the request, each with the prefix of its budget.
    pub quotas: Vec<(usize, Vec<u8>)>,
    /// The name of the namespace that the client is restricted to.
    pub namespace: Option<&'p str>,
    /// The request's first key.
    key: Vec<u8>,
    /// True if the request writes a key that looks like that of a lock. Only its lease could tell.
    may_be_lock: bool,
    basis: CostBasis,
}

/// The sizes on which a cost rests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CostBasis {
    /// The operator gave them, or the cost depends on none.
    Given,
    Measured,
    /// Only the number of objects is known.
    AssumedSize,
    /// The request writes, and its size of this many bytes is only assumed.
    AssumedRequest(u64),
    Unknown,
}

/// The mean size of objects if only their number is known.
const ASSUMED_OBJECT_BYTES: u64 = 1024;

/// The facts about the objects in a request's range.
#[derive(Clone, Copy, Debug, Default)]
pub struct KnownSizes {
    /// Their number and mean size, as far as the operator gave them.
    pub objects: Option<u64>,
    pub object_bytes: Option<u64>,
    /// The same from responses that a gateway has seen.
    pub measured: Option<ExpectedObjects>,
    /// True if the operator gave the size of the request itself.
    pub has_request_bytes: bool,
}

/// Returns keys as the gateway sees them: under the prefix of the client's namespace. Keys that have this prefix stay
/// as they are, because operators copy them from the gateway's reports.
pub fn in_namespace(policy: &Policy, client: &Client, keys: Vec<KeyRange>) -> Vec<KeyRange> {
    let Some(Namespace { prefix, .. }) = policy.namespace(client) else { return keys };
    let prefixed = |key: &[u8]| Bytes::from([prefix, key].concat());
    let confine = |range| match range {
        range if range.start().starts_with(prefix) => prefix::within(prefix, &range),
        KeyRange::Key(key) => KeyRange::Key(prefixed(&key)),
        KeyRange::Range(key, end) => KeyRange::Range(prefixed(&key), prefixed(&end)),
        KeyRange::From(key) => prefix::within(prefix, &KeyRange::From(prefixed(&key))),
    };
    keys.into_iter().map(confine).collect()
}

/// Does the same as [`explain`] for the predicted cost, and says which sizes were given, measured or only assumed.
pub fn explain_with_sizes<'p>(policy: &'p Policy, request: &Request<'_>, known: KnownSizes) -> Explanation<'p> {
    // A single key costs one object, however many are stored under its prefix.
    let is_single = !request.keys.is_empty() && request.has_only_single_keys();
    let known = if is_single { KnownSizes { objects: Some(request.keys.len() as u64), ..known } } else { known };
    let objects = known.objects.or(known.measured.map(|measured| measured.objects));
    let object_bytes = known.object_bytes.or(known.measured.map(|measured| measured.object_bytes));
    let expected = |objects| ExpectedObjects { objects, object_bytes: object_bytes.unwrap_or(ASSUMED_OBJECT_BYTES) };
    let cost = Cost::predict(request, objects.map(expected));
    let basis = match (objects, object_bytes) {
        _ if cost == Cost::predict(request, Some(expected(0))) => CostBasis::Given,
        (None, _) => CostBasis::Unknown,
        (_, None) => CostBasis::AssumedSize,
        used if used == (known.objects, known.object_bytes) => CostBasis::Given,
        _ => CostBasis::Measured,
    };
    let basis = match basis {
        CostBasis::Given if request.writes > 0 && !known.has_request_bytes => CostBasis::AssumedRequest(request.bytes),
        basis => basis,
    };
    let mut explanation = Explanation { basis, ..explain(policy, request, cost) };
    if basis == CostBasis::Unknown && request.limit == 0 {
        let assumed = format!("but the request has {}", cost.objects);
        for never in explanation.never.iter_mut().filter(|never| never.contains(".objects ")) {
            *never = never.replace(&assumed, "and the number in this range is unknown");
        }
    }
    explanation
}

/// Explains the treatment of a request. Nothing is charged.
pub fn explain<'p>(policy: &'p Policy, request: &Request<'_>, cost: Cost) -> Explanation<'p> {
    let class = policy.classify(request, &cost);
    let rules = policy.rules[..=class.rule.0].iter().enumerate();
    let compared = rules.map(|(at, rule)| (RuleId(at), rule.matches.unmet(request, &cost))).collect();
    let rule = policy.rule(class.rule);
    let mut never = Vec::new();
    for (scope, limits) in [("limits", &rule.limits), ("total", &rule.total)] {
        let pages = rule.on_limit == OnLimit::Paginate;
        never.extend(too_large(limits, request, &cost, pages).map(|text| format!("{scope}.{text}")));
    }
    let writes = request.writes > 0 || request.rpc == crate::Rpc::Put;
    let budgets = policy.quotas.iter().enumerate().filter(|_| writes);
    let quotas = budgets.filter_map(|(at, quota)| Some((at, quota.budget(request.key())?.to_vec()))).collect();
    never.extend(policy.quotas.iter().filter_map(|quota| too_large_for(quota, request)));
    let namespace = policy.namespace(request.client);
    let refusing = namespace.filter(|namespace| namespace.refuses(request.rpc));
    never.extend(refusing.map(|_| format!("clients with a namespace may not call {}", request.rpc.name())));
    Explanation {
        policy,
        client: request.client.name(&policy.identity).to_string(),
        cost,
        class,
        compared,
        never,
        quotas,
        key: request.key().to_vec(),
        may_be_lock: writes && ends_like_a_lock(request.key()),
        basis: CostBasis::Given,
        namespace: namespace.map(|namespace| namespace.name.as_str()),
    }
}

fn too_large(limits: &Limits, request: &Request<'_>, cost: &Cost, pages: bool) -> impl Iterator<Item = String> {
    let bounds = [
        ("requestBytes", limits.request_bytes.map(|bytes| bytes.0), request.bytes),
        ("ops", limits.ops.map(u64::from), u64::from(request.ops)),
        ("objects", limits.objects.filter(|_| request.rpc.lists() && !pages).map(|objects| objects.0), cost.objects),
    ];
    let exceeded = bounds.into_iter().filter_map(|(name, bound, actual)| Some((name, bound?, actual)));
    exceeded
        .filter(|(_, bound, actual)| actual > bound)
        .map(|(name, bound, actual)| format!("{name} is {bound}, but the request has {actual}"))
}

/// Returns true if a key ends with a slash and a number in hex that is as long as the lease IDs of members.
fn ends_like_a_lock(key: &[u8]) -> bool {
    key.rsplit(|byte| *byte == b'/')
        .next()
        .is_some_and(|id| id.len() < key.len() && (13..=16).contains(&id.len()) && id.iter().all(u8::is_ascii_hexdigit))
}

/// The most bytes of a put that are neither key nor value.
const PUT_OVERHEAD_MAX: u64 = 32;

/// Returns the reason if a quota does not let a put create its object.
fn too_large_for(quota: &Quota, request: &Request<'_>) -> Option<String> {
    let applies =
        request.rpc == crate::Rpc::Put && quota.mode == Mode::Enforce && request.key().starts_with(&quota.prefix);
    let bytes_max =
        quota.hard.object_bytes.filter(|max| applies && request.bytes.saturating_sub(PUT_OVERHEAD_MAX) > *max)?;
    Some(format!("quota {} allows new objects of {bytes_max} bytes, but the request has {}", quota.name, request.bytes))
}

impl Explanation<'_> {
    /// A short verdict, under the assumption that no other request has used the limits.
    pub fn verdict(&self) -> &'static str {
        let (rule, level) = (self.policy.rule(self.class.rule), self.policy.level(self.class.level));
        let may_wait = rule.on_limit != OnLimit::Reject && !(rule.limits.is_empty() && rule.total.is_empty());
        match (self.never.is_empty(), level.exempt) {
            (false, _) => "refused",
            (true, true) if may_wait => "passes, or waits at a limit",
            (true, true) => "passes, never waits",
            (true, false) => "passes, or waits in a queue",
        }
    }

    fn write_cost(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cost { objects, load, units, seats, .. } = self.cost;
        let basis = match self.basis {
            CostBasis::Given => String::new(),
            CostBasis::Measured => ", estimated from earlier responses".to_owned(),
            CostBasis::AssumedSize => format!(", if each object has {ASSUMED_OBJECT_BYTES} bytes"),
            CostBasis::AssumedRequest(bytes) => format!(", assuming that the request has {bytes} bytes"),
            CostBasis::Unknown => {
                return writeln!(
                    f,
                    "cost      unknown without the number of objects; a first list counts as a large one"
                );
            }
        };
        let units = format!("{}.{:03}", units / 1_000, units % 1_000);
        writeln!(f, "cost      {objects} objects, {load} bytes of load, {units} units, {seats} seats{basis}")
    }

    fn limits(&self, f: &mut fmt::Formatter<'_>, name: &str, limits: &Limits, of: &str) -> fmt::Result {
        if limits.is_empty() {
            return Ok(());
        }
        let rate = |rate: Option<Rate>, burst: Option<crate::units::Quantity>, per: u64, what: &str| {
            let rate = rate?;
            let burst = burst.map_or(rate.amount_per_second(), |burst| burst.0);
            if self.basis == CostBasis::Unknown && what == "load" {
                return Some(format!("{what} {rate}, burst {burst}"));
            }
            let alone = if per == 0 { Duration::ZERO } else { rate.time_for(per) };
            Some(format!("{what} {rate}, burst {burst} (one such request every {alone:?})"))
        };
        let concurrent = |bound: Option<u32>, what: &str| bound.map(|bound| format!("{bound} {what} at a time"));
        let parts = [
            rate(limits.requests, limits.burst, 1, "requests"),
            rate(limits.load, limits.load_burst, self.cost.load, "load"),
            concurrent(limits.concurrency, "requests"),
            concurrent(limits.watches, "watches"),
            concurrent(limits.streams, "streams"),
            limits.request_bytes.map(|bytes| format!("{bytes} per request")),
            limits.ops.map(|ops| format!("{ops} operations per txn")),
            limits.objects.map(|objects| format!("{objects} objects per range")),
            limits.txn_objects.map(|objects| format!("{objects} objects per txn")),
        ];
        let parts: Vec<String> = parts.into_iter().flatten().collect();
        writeln!(f, "{name:<10}{} for {of}", parts.join("; "))
    }
}

impl fmt::Display for Explanation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let policy = self.policy;
        let rule = policy.rule(self.class.rule);
        let level = policy.level(rule.level);
        writeln!(f, "verdict   {}", self.verdict())?;
        for never in &self.never {
            writeln!(f, "          {never}")?;
        }
        writeln!(f, "rule      {}", rule.name)?;
        let by: Vec<String> = rule.distinguish.iter().map(ToString::to_string).collect();
        let of = if by.is_empty() { "all requests together".to_owned() } else { format!("each {}", by.join(" × ")) };
        writeln!(f, "client    {}", self.client)?;
        self.limits(f, "limits", &rule.limits, &of)?;
        self.limits(f, "total", &rule.total, "all requests together")?;
        match level.exempt {
            true => writeln!(f, "level     {}: never waits", level.name)?,
            false => writeln!(
                f,
                "level     {}: {} of {} shares, waits up to {:?}",
                level.name,
                level.shares,
                policy.levels.iter().filter(|level| !level.exempt).map(|level| level.shares).sum::<u32>(),
                level.max_wait
            )?,
        }
        self.write_cost(f)?;
        if self.may_be_lock {
            writeln!(f, "note      if the key ends with the ID of its lease, it is a lock, and outside the rules")?;
        }
        for (quota, budget) in &self.quotas {
            let quota = &policy.quotas[*quota];
            let mode = if quota.mode == Mode::Shadow { " (counts only)" } else { "" };
            writeln!(f, "quota     {}{mode}: the budget of {}", quota.name, budget.escape_ascii())?;
            if let Some(bytes) = quota.hard.object_bytes {
                writeln!(f, "          no object may take more than {bytes} bytes")?;
            }
        }
        if let Some(namespace) = self.namespace {
            writeln!(f, "namespace {namespace}")?;
            if !self.key.is_empty() {
                writeln!(f, "          rules and quotas see the key {}", self.key.escape_ascii())?;
            }
        }
        if let Some(shadow) = self.class.shadow {
            writeln!(f, "shadow    {} would act instead if it were enforced", policy.rule(shadow).name)?;
        }
        writeln!(f, "why")?;
        for (id, unmet) in &self.compared {
            let rule = policy.rule(*id);
            match unmet {
                Some(unmet) => writeln!(f, "  {}: no, its {unmet} do not match", rule.name)?,
                None if rule.mode == Mode::Shadow => writeln!(f, "  {}: matches, but counts only", rule.name)?,
                None => writeln!(f, "  {}: matches", rule.name)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Rpc, file};

    #[test]
    fn an_explanation_has_rule_level_cost_and_reasons() {
        let policy = file::load(include_str!("../testdata/full.yaml")).expect("a valid file").policy;
        let client = Client { common_name: Some("kube-apiserver".into()), ..Client::default() };
        let keys = [prefix::range(b"/registry/jobs/")];
        let request = Request { keys: &keys, ..Request::new(&client, Rpc::Range) };
        let cost = Cost::predict(&request, Some(ExpectedObjects { objects: 320_186, object_bytes: 1_100 }));
        let text = explain(&policy, &request, cost).to_string();
        for line in [
            "verdict   passes, or waits in a queue",
            "rule      cronjob-lists",
            "client    CN=kube-apiserver",
            "total     requests 50/s, burst 50 (one such request every 20ms) for all requests together",
            "level     workload: 30 of 125 shares, waits up to 1s",
            "cost      320186 objects, 352204600 bytes of load, 5694.526 units, 10 seats",
            "  forebay-admin: no, its subjects do not match",
            "  leases: no, its keys do not match",
            "  cronjob-lists: matches",
        ] {
            assert!(text.lines().any(|found| found == line), "{line:?} is not in\n{text}");
        }
        assert!(text.contains("load 50MiB/s, burst 104857600 (one such request every 6.7"), "{text}");
    }

    #[test]
    fn a_key_that_may_be_a_lock_gets_a_note() {
        let (policy, client) = (Policy::builtin(), Client::default());
        for (key, is_noted) in [("/svc/694d5765fc71500b", true), ("/svc/1", false), ("694d5765fc71500b", false)] {
            let keys = [KeyRange::Key(key.into())];
            let request = Request { keys: &keys, writes: 1, ..Request::new(&client, Rpc::Put) };
            let text = explain(&policy, &request, Cost::predict(&request, None)).to_string();
            assert_eq!(text.contains("it is a lock"), is_noted, "{text}");
        }
    }

    #[test]
    fn keys_get_the_prefix_of_the_namespace_once() {
        let (policy, client) = (Policy::builtin().with_namespace("/a/"), Client::default());
        let key = |key: &'static str| KeyRange::Key(key.into());
        let given = vec![key("x"), key("/a/x"), prefix::range(b"x/"), prefix::range(b""), KeyRange::From("x".into())];
        assert_eq!(in_namespace(&Policy::builtin(), &client, given.clone()), given);
        let keys = in_namespace(&policy, &client, given);
        let rest = KeyRange::Range("/a/x".into(), "/a0".into());
        assert_eq!(in_namespace(&policy, &client, vec![KeyRange::From("/a/x".into())]), keys[4..]);
        assert_eq!(keys, [key("/a/x"), key("/a/x"), prefix::range(b"/a/x/"), prefix::range(b"/a/"), rest]);
        let request = Request { keys: &keys[..1], ..Request::new(&client, Rpc::Put) };
        let text = explain(&policy, &request, Cost::predict(&request, None)).to_string();
        assert!(text.contains("rules and quotas see the key /a/x\n"), "{text}");
    }

    #[test]
    fn a_refusal_by_a_quota_or_a_namespace_is_the_verdict() {
        let text = "apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec:\n  quotas:\n  \
                    - {name: hard, mode: Enforce, prefix: /a/, hard: {objectBytes: 1KiB}}\n  \
                    - {name: soft, prefix: /b/, hard: {objectBytes: 1KiB}}\n  \
                    namespaces: [{name: t, subjects: [CN=t], prefix: /t/}]";
        let policy = file::load(text).expect("a valid file").policy;
        let never = |name: &str, rpc, key: &'static str, bytes| {
            let (client, keys) =
                (Client { common_name: Some(name.into()), ..Client::default() }, [KeyRange::Key(key.into())]);
            let request = Request { keys: &keys, bytes, ..Request::new(&client, rpc) };
            explain(&policy, &request, Cost::predict(&request, None)).never.concat()
        };
        assert_eq!(
            never("u", Rpc::Put, "/a/k", 2000),
            "quota hard allows new objects of 1024 bytes, but the request has 2000"
        );
        assert_eq!(never("t", Rpc::Compact, "", 10), "clients with a namespace may not call Compact");
        assert_eq!(
            never("u", Rpc::Put, "/a/k", 1030)
                + &never("u", Rpc::Put, "/b/k", 2000)
                + &never("u", Rpc::Compact, "", 10),
            ""
        );
    }

    #[test]
    fn an_explanation_shows_permanent_refusals_and_shadow_rules() {
        let policy = file::load(include_str!("../testdata/full.yaml")).expect("a valid file").policy;
        let client = Client { common_name: Some("kube-apiserver".into()), ..Client::default() };
        let keys = [prefix::range(b"/registry/jobs/")];
        let request = Request { keys: &keys, ..Request::new(&client, Rpc::Range) };
        let cost = Cost::predict(&request, Some(ExpectedObjects { objects: 600_000, object_bytes: 1_100 }));
        assert_eq!(explain(&policy, &request, cost).verdict(), "passes, or waits in a queue", "in pages");
        let long = Request { bytes: 600 << 10, ..request };
        let explanation = explain(&policy, &long, cost);
        assert_eq!(explanation.verdict(), "refused");
        assert_eq!(explanation.never, ["limits.requestBytes is 524288, but the request has 614400"]);
        let keys = [forebay_proto::KeyRange::Key("/registry/health".into())];
        let health = Request { keys: &keys, ..Request::new(&client, Rpc::Range) };
        let cost = Cost::predict(&health, None);
        let text = explain(&policy, &health, cost).to_string();
        assert!(text.contains("shadow    health would act instead if it were enforced"), "{text}");
        assert!(text.contains("rule      default"), "{text}");
    }
}
