//! Checks flow rules, for example rules that can never match, and limits that let no request pass.

use forebay_proto::{methods::Work, suggest};

use super::{CheckPosition, Findings, name, overlap::Coverage, prefixes::warn_about_notation, subjects, unique};
use crate::{
    Limits, Match, Rpc, Scope,
    file::{
        Mode, OnLimit, RuleSpec, Spec,
        document::{CATCH_ALL, EXEMPT},
    },
    units::Rate,
};

pub(super) fn check(spec: &Spec, position: &CheckPosition, findings: &mut Findings) {
    let rules = &spec.flow_rules;
    unique(rules.iter().map(|rule| rule.name.as_str()), position, findings);
    let coverages: Vec<Coverage> = rules.iter().map(|rule| Coverage::of(&rule.matches)).collect();
    for (at, rule) in rules.iter().enumerate() {
        let position = position.index(at);
        name(&rule.name, &position, findings);
        level(spec, rule, &position, findings);
        matches(&rule.matches, &position.key("match"), findings);
        subjects::check(spec, &rule.matches.subjects, &position.key("match").key("subjects"), findings);
        for (key, given) in [("limits", &rule.limits), ("total", &rule.total)] {
            if let Some(given) = given {
                limits(given, &position.key(key), findings);
                without_effect(given, &rule.matches, &position.key(key), findings);
            }
        }
        if let (Some(own), Some(total)) = (&rule.limits, &rule.total) {
            below(own, total, &position.key("limits"), findings);
        }
        let has_rate = [&rule.limits, &rule.total].into_iter().flatten().any(|set| set.requests.or(set.load).is_some());
        if rule.scope == Scope::Cluster && !has_rate {
            findings.warn(&position.key("scope"), "Cluster has no effect: gateways divide only requests and load");
        }
        let limits_something = [&rule.limits, &rule.total].into_iter().flatten().any(|limits| !limits.is_empty());
        if limits_something && !rule.matches.keys.is_empty() && rule.matches.touching.is_empty() {
            findings
                .warn(&position.key("match").key("keys"), "a request for a wider range of keys evades these limits")
                .hint("write `touching` in place of `keys`: it also matches requests that reach beyond the prefix");
        }
        if !limits_something && rule.priority_level == EXEMPT && rule.matches.subjects.is_empty() {
            findings
                .warn(
                    &position.key("priorityLevel"),
                    "any client can send these requests without waiting or limit, and starve all others",
                )
                .hint("name the clients in match.subjects, or limit the requests");
        }
        let bounds_objects = |limits: &Option<Limits>| limits.as_ref().is_some_and(|limits| limits.objects.is_some());
        if rule.on_limit == OnLimit::Paginate && !bounds_objects(&rule.limits) && !bounds_objects(&rule.total) {
            findings.warn(&position.key("onLimit"), "Paginate has no effect: the rule has no objects limit");
        }
        if !(1..=10_000).contains(&rule.matching_precedence) {
            findings.error(&position.key("matchingPrecedence"), "matchingPrecedence must be from 1 to 10000");
        }
        if let Some(duplicate) = rules[..at].iter().find(|other| other.matching_precedence == rule.matching_precedence)
        {
            findings.error(
                &position.key("matchingPrecedence"),
                format!("rule {:?} has the same matchingPrecedence, so their order is undefined", duplicate.name),
            );
        }
        // A rule in Shadow mode does not end the search, so it can hide only other rules in Shadow mode.
        let mut hidden_by = rules.iter().zip(&coverages).filter(|(earlier, _)| {
            earlier.matching_precedence < rule.matching_precedence
                && (earlier.mode == Some(Mode::Enforce) || rule.mode == Some(Mode::Shadow))
        });
        if let Some((earlier, _)) = hidden_by.find(|(_, coverage)| coverage.covers(&coverages[at])) {
            findings
                .warn(
                    &position,
                    format!("never reached: rule {:?} comes first and matches all of its requests", earlier.name),
                )
                .hint("give it a lower matchingPrecedence");
        }
    }
}

fn level(spec: &Spec, rule: &RuleSpec, position: &CheckPosition, findings: &mut Findings) {
    let names = || spec.priority_levels.iter().map(|level| level.name.as_str()).chain([EXEMPT, CATCH_ALL]);
    let wanted = rule.priority_level.as_str();
    if names().any(|name| name == wanted) {
        return;
    }
    let hint = match suggest::nearest(wanted, names()) {
        Some(near) => format!("did you mean {near}?"),
        None => format!("valid levels: {}", names().collect::<Vec<_>>().join(", ")),
    };
    findings.error(&position.key("priorityLevel"), format!("unknown priority level {wanted:?}")).hint(hint);
}

fn matches(matches: &Match, position: &CheckPosition, findings: &mut Findings) {
    let reserved = |at: &usize| matches.rpcs[*at].is_reserved();
    let found: Vec<usize> = (0..matches.rpcs.len()).filter(reserved).collect();
    for at in &found {
        let text = format!("{} is handled by a built-in rule and never reaches this rule", matches.rpcs[*at]);
        let position = position.key("rpcs").index(*at);
        if found.len() == matches.rpcs.len() {
            findings.error(&position, format!("{text}, so the rule matches nothing"));
        } else {
            findings.warn(&position, text);
        }
    }
    if matches.min_objects.is_some_and(|least| least.0 > 0)
        && !matches.rpcs.is_empty()
        && !matches.rpcs.iter().any(|rpc| rpc.answers_objects())
    {
        findings.error(
            &position.key("minObjects"),
            "none of the rule's methods returns objects, so the rule matches nothing",
        );
    }
    for (key, prefixes) in [("keys", &matches.keys), ("touching", &matches.touching)] {
        for (at, prefix) in prefixes.iter().enumerate() {
            let position = position.key(key).index(at);
            if prefix.is_empty() {
                findings.warn(&position, "an empty prefix matches every key");
            }
            warn_about_notation(prefix, &position, findings);
        }
        if !prefixes.is_empty() && !matches.rpcs.is_empty() && !matches.rpcs.iter().any(|rpc| rpc.names_keys()) {
            findings.error(&position.key(key), "none of the rule's methods has keys, so the rule matches nothing");
        }
    }
    if !matches.keys.is_empty() && !matches.touching.is_empty() {
        let apart =
            |key: &String| !matches.touching.iter().any(|other| key.starts_with(other) || other.starts_with(key));
        if matches.keys.iter().all(apart) {
            findings.error(&position.key("touching"), "keys and touching do not overlap, so the rule matches nothing");
        }
    }
}

fn limits(limits: &Limits, position: &CheckPosition, findings: &mut Findings) {
    if limits.is_empty() {
        findings.warn(position, "no limit is set");
    }
    let zero = [
        ("concurrency", limits.concurrency == Some(0)),
        ("watches", limits.watches == Some(0)),
        ("streams", limits.streams == Some(0)),
        ("ops", limits.ops == Some(0)),
        ("burst", limits.burst.is_some_and(|burst| burst.0 == 0)),
        ("loadBurst", limits.load_burst.is_some_and(|burst| burst.0 == 0)),
        ("requestBytes", limits.request_bytes.is_some_and(|bytes| bytes.0 == 0)),
    ];
    for (key, _) in zero.iter().filter(|(_, zero)| *zero) {
        findings.error(&position.key(key), format!("{key} of 0 would block every request that the rule matches"));
    }
    for (burst, set, rate, rated) in [
        ("burst", limits.burst.is_some(), "requests", limits.requests.is_some()),
        ("loadBurst", limits.load_burst.is_some(), "load", limits.load.is_some()),
    ] {
        if set && !rated {
            findings.error(&position.key(burst), format!("{burst} needs a rate, but {rate} is not set"));
        }
    }
}

/// Warns about limits in a rule that does not match the requests which they are meant for.
fn without_effect(limits: &Limits, matches: &Match, position: &CheckPosition, findings: &mut Findings) {
    let excludes = |wanted: fn(&Rpc) -> bool| !matches.rpcs.is_empty() && !matches.rpcs.iter().any(wanted);
    if limits.watches.is_some() && excludes(|rpc| *rpc == Rpc::Watch) {
        findings.warn(&position.key("watches"), "this limit has no effect: the rule does not match Watch");
    }
    if limits.txn_objects.is_some() && excludes(|rpc| *rpc == Rpc::Txn) {
        findings.warn(&position.key("txnObjects"), "this limit has no effect: the rule does not match Txn");
    }
    if limits.objects.is_some() && excludes(|rpc| rpc.lists()) {
        findings
            .warn(&position.key("objects"), "this limit has no effect: the rule matches neither Range nor RangeStream");
    }
    if limits.concurrency.is_some() && excludes(|rpc| rpc.work() != Work::Stream) {
        findings
            .warn(&position.key("concurrency"), "this limit has no effect: all of the rule's methods open streams")
            .hint("use `streams` or `watches`");
    }
    for rpc in matches.rpcs.iter().filter(|rpc| matches!(rpc, Rpc::Unlock | Rpc::Resign)) {
        findings.warn(position, format!("these limits do not apply to {rpc}, because other clients wait for it"));
    }
    let has_keys = !(matches.keys.is_empty() && matches.touching.is_empty());
    if limits.load.is_some() && has_keys && matches.rpcs == [Rpc::Watch] {
        findings
            .warn(&position.key("load"), "this limit does not cover the history that watches read")
            .hint("that counts under the rule of their stream, so limit it in a rule without keys");
    }
    if limits.objects.is_some() && matches.rpcs.contains(&Rpc::Range) && excludes(|rpc| *rpc == Rpc::RangeStream) {
        findings
            .warn(&position.key("objects"), "a client of etcd 3.7 evades this limit with RangeStream")
            .hint("add RangeStream to match.rpcs");
    }
    if limits.streams.is_some() && excludes(|rpc| rpc.work() == Work::Stream) {
        findings.warn(&position.key("streams"), "this limit has no effect: none of the rule's methods opens a stream");
    } else if limits.streams.is_some() && has_keys {
        findings
            .warn(&position.key("streams"), "this limit has no effect: a stream has no keys when it is opened")
            .hint("use `watches`, or limit streams in a rule without keys");
    }
}

/// Warns about limits of one flow that are higher than those of all flows together.
fn below(own: &Limits, total: &Limits, position: &CheckPosition, findings: &mut Findings) {
    let wider = |own: Option<u64>, total: Option<u64>| own.zip(total).is_some_and(|(own, total)| own > total);
    let rate = |rate: Option<Rate>| rate.map(Rate::amount_per_hour);
    let pairs = [
        ("requests", rate(own.requests), rate(total.requests)),
        ("load", rate(own.load), rate(total.load)),
        ("concurrency", own.concurrency.map(u64::from), total.concurrency.map(u64::from)),
        ("watches", own.watches.map(u64::from), total.watches.map(u64::from)),
        ("streams", own.streams.map(u64::from), total.streams.map(u64::from)),
    ];
    for (key, own, total) in pairs {
        if wider(own, total) {
            findings.warn(
                &position.key(key),
                format!("this limit is never reached: total.{key}, for all flows together, is lower"),
            );
        }
    }
}
