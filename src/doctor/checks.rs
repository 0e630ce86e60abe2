//! Judges the collected facts. This module does no I/O.

mod certificates;
mod clients;
mod members;
mod policies;
mod resources;
mod space;

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use self::{
    clients::{load, mirror, quotas},
    members::{elections, members, running, versions},
    policies::policy,
    resources::{backups, connections, data, data_dir, disk_and_network, latency, log, machine, memory},
    space::{disk_space, space},
};
use super::{
    facts::{Endpoint, Facts, Status},
    text::format_duration,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CheckStatus {
    /// The check was not requested, or its facts are missing.
    Skip,
    Pass,
    Warn,
    Fail,
}

impl CheckStatus {
    pub(super) fn word(self) -> &'static str {
        match self {
            CheckStatus::Skip => "SKIP",
            CheckStatus::Pass => "PASS",
            CheckStatus::Warn => "WARN",
            CheckStatus::Fail => "FAIL",
        }
    }

    pub(super) fn exit_status(self) -> u8 {
        match self {
            CheckStatus::Skip | CheckStatus::Pass => 0,
            CheckStatus::Warn => 1,
            CheckStatus::Fail => 2,
        }
    }
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) verdict: CheckStatus,
    pub(super) check: &'static str,
    pub(super) evidence: String,
    /// A shell command that shows details or solves the problem. Nothing has to be filled in.
    pub(super) next: Option<String>,
}

fn pass(check: &'static str, evidence: impl Into<String>) -> Finding {
    Finding { verdict: CheckStatus::Pass, check, evidence: evidence.into(), next: None }
}

fn skip(check: &'static str, evidence: impl Into<String>, next: impl Into<String>) -> Finding {
    Finding { verdict: CheckStatus::Skip, check, evidence: evidence.into(), next: Some(next.into()) }
}

fn warn(check: &'static str, evidence: impl Into<String>, next: impl Into<String>) -> Finding {
    Finding { verdict: CheckStatus::Warn, check, evidence: evidence.into(), next: Some(next.into()) }
}

fn fail(check: &'static str, evidence: impl Into<String>, next: impl Into<String>) -> Finding {
    Finding { verdict: CheckStatus::Fail, check, evidence: evidence.into(), next: Some(next.into()) }
}

/// A command that shows the last warnings and errors of members and gateways.
const RECENT_WARNINGS: &str =
    r#"journalctl -b -u etcd -u 'forebay-*' | grep -E '"level":"(warn|error|panic|fatal)"' | tail -n 50"#;

/// Runs all checks, in the order in which an operator debugs.
pub(super) fn examine(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !facts.endpoints.is_empty() {
        findings.push(running(facts));
        if facts.endpoints.iter().any(|endpoint| endpoint.silent.is_none()) {
            findings.extend(members(facts));
            findings.extend(mirror(facts));
        }
    }
    if let Some(found) = &facts.data_dir {
        findings.extend(data_dir(found));
    }
    findings.push(match &facts.log {
        Some(found) => log(found),
        None => skip("log", "no --log file was given", RECENT_WARNINGS),
    });
    let has_status = facts.endpoints.iter().any(|endpoint| endpoint.status.is_some());
    if has_status {
        findings.push(space(facts));
        findings.extend(disk_space(facts));
        findings.extend(memory(facts));
        findings.extend(latency(facts));
    }
    // A busy machine may be the reason why endpoints do not respond.
    findings.extend(facts.machine.map(machine));
    findings.extend(connections(facts));
    if has_status {
        findings.extend(disk_and_network(facts));
        findings.push(elections(facts));
        findings.push(data(facts));
        findings.push(load(facts));
        findings.push(versions(facts));
    }
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    findings.extend(certificates::expiry(facts, now.as_secs().cast_signed()));
    findings.push(backups(facts));
    findings.extend(policy(facts));
    findings.extend(quotas(facts));
    findings
}

/// Returns the endpoints as etcdctl's `--endpoints` takes them.
fn all(facts: &Facts) -> String {
    facts.endpoints.iter().map(|endpoint| endpoint.url.as_str()).collect::<Vec<_>>().join(",")
}

/// Returns a command of `forebay ctl` for all endpoints.
fn ctl(facts: &Facts, words: &str) -> String {
    facts.access.ctl(&all(facts), words)
}

/// Returns a command of `forebay ctl` for each voter that answers, because learners refuse maintenance. A gateway
/// stands in only if no voter answers.
fn ctl_at_voters(facts: &Facts, words: &str) -> String {
    let voters = statuses(facts).filter(|(endpoint, status)| !status.is_learner && endpoint.upstream().is_empty());
    let urls: Vec<&str> = voters.map(|(endpoint, _)| endpoint.url.as_str()).collect();
    if urls.is_empty() { ctl(facts, words) } else { facts.access.ctl(&urls.join(","), words) }
}

/// Skips a check for which no endpoint has the metrics. A gateway does not have those of the members behind it.
fn skip_without_metrics(facts: &Facts, check: &'static str, evidence: &str) -> Finding {
    let members = facts.endpoints.iter().flat_map(Endpoint::upstream).map(|(url, _)| url);
    // A Unix socket of the gateway may be on another machine.
    let members: BTreeSet<String> = members.filter(|url| url.starts_with("http")).collect();
    let next = match members.is_empty() {
        true => ctl(facts, "member list -w table"),
        false => facts.access.doctor(&members.into_iter().collect::<Vec<_>>().join(",")),
    };
    skip(check, evidence, next)
}

fn statuses(facts: &Facts) -> impl Iterator<Item = (&Endpoint, &Status)> {
    facts.endpoints.iter().filter_map(|endpoint| Some((endpoint, endpoint.status.as_ref()?)))
}

fn seconds(seconds: f64) -> String {
    Duration::try_from_secs_f64(seconds).map_or_else(|_| "more than the largest bucket".to_owned(), format_duration)
}

#[cfg(test)]
mod tests;
