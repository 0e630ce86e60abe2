//! Checks of gateways and their clients: mirrors, load and quotas.

use std::collections::{BTreeMap, BTreeSet};

use super::{CheckStatus, Finding, all, fail, pass, seconds, skip, warn};
use crate::{
    doctor::{
        command::shell,
        facts::{Endpoint, Facts},
        metrics_page::Labels,
    },
    observe::bytes,
};

/// Seconds that a mirror may be behind before it is reported.
const LAG_SECONDS_MAX: f64 = 5.0;

/// Checks the mirrors of gateways.
pub(super) fn mirror(facts: &Facts) -> Option<Finding> {
    let mirrors = facts.endpoints.iter().filter_map(|endpoint| {
        let page = endpoint.page.as_ref()?;
        let is_serving = page.sum("forebay_mirror_serving")? > 0.0;
        // With --mirror=off, and with a member in the same process, there is no mirror, and no request is counted.
        let is_on = is_serving || page.sum("forebay_mirror_requests_total").unwrap_or(0.0) > 0.0;
        let lag = if is_serving { page.sum("forebay_mirror_lag_seconds").unwrap_or(0.0) } else { f64::INFINITY };
        is_on.then_some((endpoint, page, lag))
    });
    let (endpoint, page, lag) = mirrors.max_by(|a, b| a.2.total_cmp(&b.2))?;
    let (url, upstream) = (&endpoint.url, endpoint.upstream());
    let was_rebuilt_for = |reason: &str| {
        let mut rebuilds = page.samples("forebay_mirror_rebuilds_total");
        rebuilds.any(|(labels, count)| labels.get("reason") == reason && count > 0.0)
    };
    let evidence = match lag {
        f64::INFINITY if was_rebuilt_for("file") && page.sum("forebay_mirror_file_bytes") == Some(0.0) => {
            format!("{url} has no mirror now. Its file has failed before, so also check the disk of its --data-dir")
        }
        f64::INFINITY if was_rebuilt_for("too_large") => format!(
            "{url} has no mirror now. The keys have not fit before: raise --mirror-max-bytes, or add --data-dir or \
             --mirror-prefix"
        ),
        f64::INFINITY if was_rebuilt_for("unauthorised") => {
            format!("{url} has no mirror now. It was denied access before, so also check its --upstream-user")
        }
        f64::INFINITY => format!("{url} has no mirror now: the members answer every read"),
        lag if lag > LAG_SECONDS_MAX => {
            let revisions = page.sum("forebay_mirror_lag_revisions").unwrap_or(0.0);
            format!("{url} has been behind for {}, by {revisions:.0} revisions: reads wait", seconds(lag))
        }
        _ if upstream.iter().map(|(_, is_connected)| *is_connected).max() == Some(false) => {
            format!("{url} reaches no member, so its mirror may be behind")
        }
        _ => return Some(pass("mirror", format!("{url} is up to date"))),
    };
    Some(warn("mirror", evidence, facts.access.metrics(url, "^forebay_mirror_(serving|lag|rebuilds|reconnects)")))
}

/// The share of a quota from which on it is reported, in percent.
const QUOTA_WARN_PERCENT: f64 = 80.0;

/// Checks the quotas of policies.
pub(super) fn quotas(facts: &Facts) -> Vec<Finding> {
    let mut findings: Vec<Finding> = uncounted_quota(facts).into_iter().chain(uncountable_quota(facts)).collect();
    match fullest_quota(facts) {
        Some(full) if full.verdict == CheckStatus::Fail => findings.insert(0, full),
        Some(fullest) if fullest.verdict == CheckStatus::Warn || findings.is_empty() => findings.push(fullest),
        _ => {}
    }
    findings
}

/// Returns true for `forebay server`, which has no operator API.
pub(super) fn is_member_alone(endpoint: &Endpoint) -> bool {
    endpoint.is_forebay_member() && !endpoint.has_metric("forebay_admission_seats")
}

fn uncounted_quota(facts: &Facts) -> Option<Finding> {
    facts.endpoints.iter().find_map(|endpoint| {
        let (labels, _) = endpoint.page.as_ref()?.samples("forebay_quota_bytes_uncounted").find(|(_, is)| *is > 0.0)?;
        let (url, quota) = (&endpoint.url, labels.get("quota"));
        let evidence = format!("a byte quota is not enforced: {url} does not mirror the keys of {quota}");
        Some(warn("quotas", evidence, facts.access.metrics(url, "^forebay_mirror_(enabled|serving|rebuilds)")))
    })
}

fn uncountable_quota(facts: &Facts) -> Option<Finding> {
    facts.endpoints.iter().find_map(|endpoint| {
        let refusals = endpoint.page.as_ref()?.samples("forebay_admission_refused_total");
        let refusals = refusals.filter(|(labels, _)| labels.get("reason") == "quota-uncountable");
        let (url, count) = (&endpoint.url, refusals.map(|(_, count)| count).sum::<f64>());
        let evidence = format!(
            "since its start, {url} has refused {count:.0} writes because it could not count an object quota; the \
             client or --upstream-user must be able to read the quota's prefix and forebay/quota/"
        );
        (count > 0.0).then(|| warn("quotas", evidence, facts.access.metrics(url, "quota-uncountable")))
    })
}

/// The usage of a quota's budget at one endpoint. One that refuses data is greater than all others.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
struct BudgetUsage {
    refuses_data: bool,
    percent: f64,
}

fn fullest_quota(facts: &Facts) -> Option<Finding> {
    // Several endpoints may report the same budget. The highest usage counts.
    let mut used: BTreeMap<[String; 3], (BudgetUsage, &Endpoint, String)> = BTreeMap::new();
    let is_leader = |endpoint: &Endpoint| endpoint.page.as_ref()?.sum("etcd_server_is_leader").filter(|is| *is > 0.0);
    let is_led_by_etcd = facts.endpoints.iter().any(|it| is_leader(it).is_some() && !it.is_forebay_member());
    // Members enforce quotas only under a leader of ours.
    for endpoint in facts.endpoints.iter().filter(|endpoint| !(is_led_by_etcd && is_member_alone(endpoint))) {
        let Some(page) = &endpoint.page else { continue };
        let name = |labels: Labels<'_>| ["quota", "prefix", "resource"].map(|label| labels.get(label));
        let amounts: BTreeMap<_, f64> =
            page.samples("forebay_quota_used").map(|(labels, used)| (name(labels), used)).collect();
        let shadow = page.samples("forebay_quota_enforced").filter(|(_, enforced)| *enforced == 0.0);
        let shadow: BTreeSet<String> = shadow.map(|(labels, _)| labels.get("quota")).collect();
        // A gateway of release 0.1.0 does not show which quotas are in Shadow mode.
        let knows_modes = is_member_alone(endpoint) || page.sum("forebay_quota_enforced").is_some();
        for (labels, hard) in page.samples("forebay_quota_hard") {
            let budget = name(labels);
            let amount = amounts.get(&budget).copied().unwrap_or(0.0);
            let [quota, prefix, resource] = &budget;
            if !shadow.contains(quota) {
                let evidence = format!("{quota} at {prefix} uses {amount:.0} of {hard:.0} {resource}");
                let percent = amount / hard.max(1.0) * 100.0;
                let usage = BudgetUsage { refuses_data: knows_modes && percent >= 100.0, percent };
                if used.get(&budget).is_none_or(|(most, ..)| usage > *most) {
                    used.insert(budget, (usage, endpoint, evidence));
                }
            }
        }
    }
    let total = used.len();
    let full = used.values().filter(|(usage, ..)| usage.refuses_data).count();
    let (usage, endpoint, evidence) = used.into_values().reduce(|a, b| if a.0 > b.0 { a } else { b })?;
    let next = match is_member_alone(endpoint) {
        true => facts.access.metrics(&endpoint.url, "^forebay_quota_"),
        false => facts.access.observe("quota", "quota", &endpoint.url),
    };
    Some(match usage.percent {
        100.0.. if full == 0 => warn("quotas", format!("refuses new data unless in Shadow mode: {evidence}"), next),
        100.0.. => fail("quotas", format!("{full} of {total} quotas are full and refuse new data: {evidence}"), next),
        QUOTA_WARN_PERCENT.. => warn("quotas", format!("nearly full: {evidence}"), next),
        _ => pass("quotas", format!("the fullest quota has room: {evidence}")),
    })
}

/// Returns the command for querying a gateway that requires an admin token, or another one than was given.
pub(super) fn as_operator(facts: &Facts) -> Option<String> {
    let endpoint = facts.endpoints.iter().find(|endpoint| endpoint.is_withheld)?;
    let token = r#"FOREBAY_ADMIN_TOKEN="$(printf 'admin token: ' >&2; read -r token; echo "$token")""#;
    Some(format!("{token} {}", facts.access.doctor(&endpoint.url)))
}

/// Checks the load of clients: requests × objects × size. Reports the first gateway with the worst result.
pub(super) fn load(facts: &Facts) -> Finding {
    let findings = facts.endpoints.iter().filter_map(|endpoint| Some(load_at(facts, endpoint, endpoint.top.as_ref()?)));
    findings.rev().max_by_key(|finding| finding.verdict).unwrap_or_else(|| {
        if let Some(next) = as_operator(facts) {
            return skip("load", "the gateway shows its clients' load only to the operator", next);
        }
        let next = facts.access.gateway(&all(facts));
        skip("load", "members do not report load by client; a local gateway does", next)
    })
}

fn load_at(facts: &Facts, endpoint: &Endpoint, top: &serde_json::Value) -> Finding {
    let rows = top["rows"].as_array().map_or(&[][..], Vec::as_slice);
    let number = |row: &serde_json::Value, key: &str| row[key].as_f64().unwrap_or(0.0);
    // A client has a row for each prefix and method.
    let of_client = |row: &serde_json::Value, key: &str| -> f64 {
        rows.iter().filter(|other| other["client"] == row["client"]).map(|other| number(other, key)).sum()
    };
    let weighed = rows.iter().map(|row| (of_client(row, "loadBytesPerSecond"), number(row, "loadBytesPerSecond"), row));
    let heaviest = weighed.max_by(|a, b| a.0.total_cmp(&b.0).then(a.1.total_cmp(&b.1)));
    let (refused, all) = (top["all"]["refused"].as_u64().unwrap_or(0), top["all"]["requests"].as_u64().unwrap_or(0));
    let Some((load, load_of_row, row)) = heaviest else { return pass("load", "no requests in the last seconds") };
    let text = |key: &str| row[key].as_str().unwrap_or_default();
    let more = if load > load_of_row { " and more" } else { "" };
    let share = of_client(row, "bytes") / number(&top["all"], "bytes").max(1.0) * 100.0;
    let evidence = format!(
        "the heaviest client is {} with {}{}{more}: {}/s, {share:.0} % of all load; {refused} of {all} requests \
         refused",
        text("client"),
        text("rpc"),
        if text("prefix").is_empty() { String::new() } else { format!(" of {}", text("prefix")) },
        bytes(load),
    );
    if refused * 20 > all {
        return warn("load", evidence, facts.access.observe("top --once", "top", &endpoint.url));
    }
    if load > 50e6 && share > 50.0 {
        let tap = format!("tap --client {}", shell(text("client")));
        return warn("load", evidence, facts.access.observe(&tap, "top", &endpoint.url));
    }
    pass("load", evidence)
}
