//! Sums up what another policy would have done, next to what the active policy did.

use std::{
    cmp::{Ordering, Reverse},
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{PredictedRefusal, PredictedTreatment, notes::notes};
use crate::{
    Limit, Mode, Namespace, Policy, Recording, Rpc, Rule, RuleId, prefix,
    recording::{RecordedOutcome, RecordedRequest},
};

/// Rows of each list. The others are left out, and a note says how many.
const ROWS_MAX: usize = 1_000;
/// Rows for the refusals of one client by one rule or quota, for one reason. The methods and prefixes with fewer
/// refusals are summed in one more row.
const PREFIX_ROWS_MAX: usize = 10;
/// The prefix of that row.
const OTHERS: &str = "(others)";
/// The number of slashes in the prefixes of the rows.
const PREFIX_DEPTH: u8 = 4;
/// The reason of refusals by quotas.
const QUOTA: &str = "quota";

/// The effect of a policy on the requests of a recording. This is the answer of the operator's API, so names of fields
/// do not change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PolicyComparison {
    /// The name of the new policy.
    pub name: String,
    /// The time that the recording covers.
    pub window_seconds: f64,
    /// The time at which the recording begins, since the Unix epoch.
    pub from_micros: u64,
    pub requests: u64,
    /// Requests of this time that were not recorded.
    pub left_out: u64,
    /// Requests that the active policy refused, without refusals whose reasons are never predicted.
    pub refused_now: u64,
    /// Requests that the new policy would have refused.
    pub refused_then: u64,
    /// More requests that it would have refused if its rules and quotas in Shadow mode were enforced.
    pub shadow_refused_then: u64,
    /// The refusals by client, method, prefix and reason, most first.
    pub refusals: Vec<RefusalComparison>,
    /// The traffic that another rule would handle, or that is refused by one of the policies.
    pub changes: Vec<TrafficComparison>,
    /// The clients that would see other keys. Only a gateway knows them, because that takes the active policy.
    pub namespace_changes: Vec<NamespaceChange>,
    /// Parts of the policy that were not predicted.
    pub notes: Vec<String>,
}

/// A client whose namespace has another prefix under the new policy. Without a namespace, the prefix is empty.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NamespaceChange {
    pub client: String,
    pub prefix_now: String,
    pub prefix_then: String,
}

/// The refusals of one client, method and prefix by one rule or quota, for one reason.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RefusalComparison {
    pub client: String,
    /// The rule or quota.
    pub by: String,
    pub reason: String,
    /// In Shadow mode, the new policy only counts these refusals.
    pub mode: Mode,
    /// All recorded requests of the client.
    pub requests: u64,
    pub refused_now: u64,
    pub refused_then: u64,
    /// The time of the first refusal, since the Unix epoch.
    pub first_micros: u64,
    pub last_micros: u64,
    /// The method; empty in the row with the prefix `(others)`, which sums the rarest methods and prefixes.
    pub rpc: String,
    pub prefix: String,
}

/// The requests of one client, prefix and method that have the same rule now, and the same one then.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TrafficComparison {
    pub client: String,
    pub prefix: String,
    pub rpc: String,
    pub requests_per_second: f64,
    pub load_bytes_per_second: f64,
    pub rule_now: String,
    pub rule_then: String,
    pub level_then: String,
    /// The limit or quota that refuses most of these requests.
    pub exceeds: Option<String>,
    pub mode: Mode,
    #[serde(default)]
    pub refused_now: u64,
    #[serde(default)]
    pub refused_then: u64,
}

/// A client, a rule or quota, a reason, and the mode of the rule.
type RefusalKey<'a> = (usize, &'a str, &'a str, bool);

/// The refusals under one [`RefusalKey`], by method and prefix.
type RefusalsByPrefix<'a> = HashMap<(Rpc, &'a [u8]), RefusalSums<'a>>;

/// The refusals of a row. The requests are those that the new policy refuses, or if there are none, those that the
/// active policy refused.
struct RefusalSums<'a> {
    now: u64,
    then: u64,
    first: &'a RecordedRequest,
    last: &'a RecordedRequest,
}

impl<'a> RefusalSums<'a> {
    fn new(request: &'a RecordedRequest) -> RefusalSums<'a> {
        RefusalSums { now: 0, then: 0, first: request, last: request }
    }

    fn add(&mut self, request: &'a RecordedRequest, is_now: bool) {
        if is_now {
            self.now += 1;
            if self.then > 0 {
                return;
            }
        } else {
            if self.then == 0 {
                self.first = request;
            }
            self.then += 1;
        }
        self.last = request;
    }
}

/// A client, a prefix, a method, the name of the present rule, and the rule of the new policy.
type TrafficKey<'a> = (usize, &'a [u8], Rpc, &'a str, RuleId);

struct TrafficSums {
    requests: u64,
    load: u64,
    refused_now: u64,
    refused_then: u64,
    treatment: PredictedTreatment,
}

impl PolicyComparison {
    /// Compares the recorded decisions with those that [`replay`](super::replay()) predicts for `policy`.
    pub fn new(recording: &Recording, policy: &Policy, treatments: &[PredictedTreatment]) -> PolicyComparison {
        let mut comparison = PolicyComparison {
            name: policy.name.clone(),
            window_seconds: recording.duration.as_secs_f64(),
            from_micros: micros(recording.began),
            requests: recording.requests.len() as u64,
            left_out: recording.left_out,
            notes: notes(recording, policy),
            ..PolicyComparison::default()
        };
        let clients = RecordedClients::new(recording, policy);
        let mut refusals: HashMap<RefusalKey<'_>, RefusalsByPrefix<'_>> = HashMap::new();
        let mut traffic: HashMap<TrafficKey<'_>, TrafficSums> = HashMap::new();
        let mut unpredictable: BTreeMap<&str, u64> = BTreeMap::new();
        for (request, treatment) in recording.requests.iter().zip(treatments) {
            let client = clients.of[request.shape as usize];
            let shape = recording.shape(request);
            let folder = prefix::reported(&shape.keys, PREFIX_DEPTH);
            let mut refused = |by, reason, is_shadow, is_now| {
                let sums = refusals.entry((client, by, reason, is_shadow)).or_default().entry((shape.rpc, folder));
                sums.or_insert_with(|| RefusalSums::new(request)).add(request, is_now);
            };
            let name = |name: u32| &*recording.names[name as usize];
            let was_refused = match request.outcome {
                RecordedOutcome::Refused { by, reason } if is_predictable(name(reason)) => {
                    refused(name(by), name(reason), false, true);
                    true
                }
                RecordedOutcome::Refused { reason, .. } => {
                    *unpredictable.entry(name(reason)).or_default() += 1;
                    false
                }
                RecordedOutcome::Unserved | RecordedOutcome::Answered { .. } => false,
            };
            if let Some(refusal) = treatment.refusal {
                refused(refusal.by(policy), refusal.reason(), false, false);
            }
            if let Some(refusal) = treatment.shadow {
                refused(refusal.by(policy), refusal.reason(), true, false);
            }
            comparison.refused_now += u64::from(was_refused);
            comparison.refused_then += u64::from(treatment.refusal.is_some());
            let is_only_shadow = treatment.refusal.is_none() && treatment.shadow.is_some();
            comparison.shadow_refused_then += u64::from(is_only_shadow);
            let sums =
                traffic.entry((client, folder, shape.rpc, name(request.rule), treatment.rule)).or_insert(TrafficSums {
                    requests: 0,
                    load: 0,
                    refused_now: 0,
                    refused_then: 0,
                    treatment: *treatment,
                });
            sums.requests += 1;
            sums.load += request.bytes;
            if let RecordedOutcome::Answered { actual, .. } = request.outcome {
                sums.load += actual.bytes;
            }
            sums.refused_now += u64::from(was_refused);
            sums.refused_then += u64::from(treatment.refusal.is_some());
            if sums.treatment.refusal.is_none() && (treatment.refusal.is_some() || sums.treatment.shadow.is_none()) {
                sums.treatment = *treatment;
            }
        }
        comparison.notes.extend(unpredictable.into_iter().map(|(reason, refused)| {
            format!("refusals for the reason {reason} are not predicted, and not counted as refused now: {refused}")
        }));
        comparison.add_refusals(recording, &clients, refusals);
        comparison.add_traffic(policy, &clients, traffic);
        comparison
    }

    /// Adds the recorded clients to which `policy` gives other keys than `active` does.
    pub fn add_namespace_changes(&mut self, recording: &Recording, active: &Policy, policy: &Policy) {
        let about_keys = recording.shapes.iter().filter(|shape| !Namespace::is_shared(shape.rpc));
        let clients: HashSet<_> = about_keys.map(|shape| &shape.client).collect();
        let changes = clients.into_iter().filter_map(|client| {
            let [prefix_now, prefix_then] = [active, policy].map(|policy| {
                policy
                    .namespace(client)
                    .map(|namespace| namespace.prefix.escape_ascii().to_string())
                    .unwrap_or_default()
            });
            let client = client.name(&policy.identity).to_string();
            (prefix_now != prefix_then).then_some(NamespaceChange { client, prefix_now, prefix_then })
        });
        self.namespace_changes = changes.collect::<BTreeSet<_>>().into_iter().collect();
        if let Some(more) = cut(&mut self.namespace_changes, |row| &row.client) {
            self.notes.push(format!("{more} more clients with another namespace are left out"));
        }
    }

    fn add_refusals(
        &mut self,
        recording: &Recording,
        clients: &RecordedClients,
        refusals: HashMap<RefusalKey<'_>, RefusalsByPrefix<'_>>,
    ) {
        let at = |request: &RecordedRequest| micros(recording.began + request.at);
        for ((client, by, reason, is_shadow), by_prefix) in refusals {
            let rows = by_prefix.into_iter().map(|((rpc, prefix), sums)| RefusalComparison {
                client: clients.names[client].clone(),
                by: by.to_owned(),
                reason: reason.to_owned(),
                mode: if is_shadow { Mode::Shadow } else { Mode::Enforce },
                requests: clients.requests[client],
                refused_now: sums.now,
                refused_then: sums.then,
                first_micros: at(sums.first),
                last_micros: at(sums.last),
                rpc: rpc.name().to_owned(),
                prefix: prefix.escape_ascii().to_string(),
            });
            let mut rows: Vec<RefusalComparison> = rows.collect();
            rows.sort_by(RefusalComparison::order);
            let others = rows.drain(PREFIX_ROWS_MAX.min(rows.len())..).reduce(RefusalComparison::sum);
            self.refusals.extend(rows.into_iter().chain(others));
        }
        self.refusals.sort_by(RefusalComparison::order);
        if let Some(more) = cut(&mut self.refusals, |row| &row.client) {
            self.notes.push(format!("{more} more rows of refusals are left out"));
        }
    }

    fn add_traffic(
        &mut self,
        policy: &Policy,
        clients: &RecordedClients,
        traffic: HashMap<TrafficKey<'_>, TrafficSums>,
    ) {
        let seconds = self.window_seconds.max(0.001);
        for ((client, prefix, rpc, rule_now, rule), sums) in traffic {
            let rule = policy.rule(rule);
            let refusal = sums.treatment.refusal.or(sums.treatment.shadow);
            if refusal.is_none() && sums.refused_now == 0 && rule_now == rule.name {
                continue;
            }
            let is_shadow = sums.treatment.refusal.is_none() && refusal.is_some();
            self.changes.push(TrafficComparison {
                client: clients.names[client].clone(),
                prefix: prefix.escape_ascii().to_string(),
                rpc: rpc.name().to_owned(),
                requests_per_second: sums.requests as f64 / seconds,
                load_bytes_per_second: sums.load as f64 / seconds,
                rule_now: rule_now.to_owned(),
                rule_then: rule.name.clone(),
                level_then: policy.level(rule.level).name.clone(),
                exceeds: refusal.map(|refusal| refusal.exceeds(policy)),
                mode: if is_shadow { Mode::Shadow } else { Mode::Enforce },
                refused_now: sums.refused_now,
                refused_then: sums.refused_then,
            });
        }
        self.changes.sort_by(|a, b| {
            let [a, b] = [a, b].map(|row| {
                (Reverse(row.refused_then), &row.client, &row.prefix, &row.rpc, &row.rule_now, &row.rule_then)
            });
            a.cmp(&b)
        });
        if let Some(more) = cut(&mut self.changes, |row| &row.client) {
            self.notes.push(format!("{more} more rows of changes are left out"));
        }
    }
}

impl RefusalComparison {
    /// Orders enforced refusals first, and then by their number.
    fn order(&self, other: &RefusalComparison) -> Ordering {
        let [a, b] = [self, other].map(|row| {
            let most_first = Reverse(row.refused_then.max(row.refused_now));
            (row.mode == Mode::Shadow, most_first, &row.client, &row.by, &row.reason, &row.prefix, &row.rpc)
        });
        a.cmp(&b)
    }

    /// Sums two rows that differ in method or prefix.
    fn sum(self, other: RefusalComparison) -> RefusalComparison {
        RefusalComparison {
            refused_now: self.refused_now + other.refused_now,
            refused_then: self.refused_then + other.refused_then,
            first_micros: self.first_micros.min(other.first_micros),
            last_micros: self.last_micros.max(other.last_micros),
            rpc: String::new(),
            prefix: OTHERS.to_owned(),
            ..self
        }
    }
}

/// Returns true if a replay can predict refusals for this reason. Other refusals depend on the upstream, on the
/// gateway's memory, or on wrong passwords.
pub(super) fn is_predictable(reason: &str) -> bool {
    reason == QUOTA || Limit::ALL.iter().any(|limit| limit.name() == reason)
}

/// Cuts a list that is too long. The first row of each client stays before any other row, so that a client with many
/// rows does not hide the others. Returns the number of rows that were removed.
fn cut<T>(rows: &mut Vec<T>, client: fn(&T) -> &String) -> Option<usize> {
    let more = rows.len().checked_sub(ROWS_MAX).filter(|more| *more > 0)?;
    let mut clients = HashSet::new();
    let (first, later): (Vec<usize>, Vec<usize>) = (0..rows.len()).partition(|at| clients.insert(client(&rows[*at])));
    let kept: HashSet<usize> = first.into_iter().chain(later).take(ROWS_MAX).collect();
    *rows = rows.drain(..).enumerate().filter_map(|(at, row)| kept.contains(&at).then_some(row)).collect();
    Some(more)
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// The clients of a recording, by the names that the new policy gives them.
struct RecordedClients {
    names: Vec<String>,
    requests: Vec<u64>,
    /// The client of each shape.
    of: Vec<usize>,
}

impl RecordedClients {
    fn new(recording: &Recording, policy: &Policy) -> RecordedClients {
        let mut indices: HashMap<String, usize> = HashMap::new();
        let of = recording.shapes.iter().map(|shape| {
            let next = indices.len();
            *indices.entry(shape.client.name(&policy.identity).to_string()).or_insert(next)
        });
        let of: Vec<usize> = of.collect();
        let mut names = vec![String::new(); indices.len()];
        indices.into_iter().for_each(|(name, place)| names[place] = name);
        let mut requests = vec![0; names.len()];
        recording.requests.iter().for_each(|request| requests[of[request.shape as usize]] += 1);
        RecordedClients { names, requests, of }
    }
}

impl PredictedRefusal {
    /// The name of the rule or quota.
    pub fn by(self, policy: &Policy) -> &str {
        match self {
            PredictedRefusal::Rule { rule, .. } => &policy.rule(rule).name,
            PredictedRefusal::Quota { quota, .. } => &policy.quotas[quota].name,
        }
    }

    /// The reason in one word, as in metrics and in the trailers of a refusal.
    pub fn reason(self) -> &'static str {
        match self {
            PredictedRefusal::Rule { limit, .. } => limit.name(),
            PredictedRefusal::Quota { .. } => QUOTA,
        }
    }

    /// The limit with its value.
    fn exceeds(self, policy: &Policy) -> String {
        match self {
            PredictedRefusal::Rule { rule, limit } => limit_with_value(policy, rule, limit),
            PredictedRefusal::Quota { quota, resource } => {
                format!("quota {} {}", policy.quotas[quota].name, resource.name())
            }
        }
    }
}

fn limit_with_value(policy: &Policy, rule: RuleId, limit: Limit) -> String {
    let Rule { limits, total, .. } = policy.rule(rule);
    let rates = match limit {
        Limit::Requests => (limits.requests, total.requests),
        Limit::Load => (limits.load, total.load),
        _ => (None, None),
    };
    match rates {
        (Some(each), Some(total)) => format!("{} {each}, or {total} in total", limit.name()),
        (Some(rate), None) | (None, Some(rate)) => format!("{} {rate}", limit.name()),
        (None, None) => limit.name().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_with_many_rows_does_not_hide_another() {
        let rows_of = |client: &str, count| vec![client.to_owned(); count];
        let mut rows = [rows_of("apps", 1_500), rows_of("payments", 2)].concat();
        assert_eq!(cut(&mut rows, |row| row), Some(502));
        assert_eq!(rows, [rows_of("apps", 999), rows_of("payments", 1)].concat());
        assert_eq!(cut(&mut rows, |row| row), None);
    }
}
