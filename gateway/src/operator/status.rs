//! The current load, policy and quotas, in the JSON of the operator's API.

use std::time::Duration;

use forebay_policies::{LevelId, Mode, RuleId};
use serde_json::{Value, json};

use crate::{
    admission::{AdmissionState, quotas::BudgetUsage},
    clock::now,
    reporting::WINDOW,
};

impl AdmissionState {
    /// The load by client, prefix and method in the last complete window.
    pub(super) fn top(&self) -> Value {
        let seconds = WINDOW.as_secs_f64();
        let millis = |after: Option<Duration>| after.map(|after| after.as_millis() as u64);
        let refusals = self.reporter.recent.lock().window_refusals();
        let refusals = refusals.iter().filter(|pair| pair.refused > 0).map(|pair| {
            json!({
                "client": pair.client,
                "rule": pair.rule,
                "refused": pair.refused,
                "retryAfterMillis": millis(pair.retry_after),
            })
        });
        let accounting = self.reporter.accounting.lock();
        let sums = |sums: forebay_policies::accounting::RequestSums| {
            json!({
                "requests": sums.requests,
                "objects": sums.objects,
                "bytes": sums.bytes,
                "queued": sums.queued,
                "refused": sums.refused,
                "requestsPerSecond": sums.requests as f64 / seconds,
                "loadBytesPerSecond": sums.bytes as f64 / seconds,
            })
        };
        let rows = accounting.rows().iter().filter(|row| !row.last.is_empty()).map(|row| {
            let micros = |share| row.latency.quantile(share).map(|latency| latency.as_micros() as u64);
            let mut shown = sums(row.last);
            shown["client"] = row.client.as_str().into();
            shown["prefix"] = row.prefix.escape_ascii().to_string().into();
            shown["rpc"] = row.rpc.name().into();
            shown["p50Micros"] = micros(0.5).into();
            shown["p99Micros"] = micros(0.99).into();
            shown["latencyBuckets"] = json!(row.latency);
            let refusal = row.refusal.as_deref().filter(|_| row.last.refused > 0);
            shown["refusedBy"] = refusal.map(|refusal| refusal.by.as_str()).into();
            shown["retryAfterMillis"] = millis(refusal.and_then(|refusal| refusal.retry_after)).into();
            shown
        });
        let rows: Vec<Value> = rows.collect();
        let active_policy = self.active_policy.load();
        let seats = |(limit, taken): (u32, u32)| json!({"limit": limit, "taken": taken});
        json!({
            "windowSeconds": seconds,
            "rows": rows,
            "refusals": refusals.collect::<Vec<_>>(),
            "other": sums(accounting.other().last),
            "all": sums(accounting.all().last),
            "total": sums(accounting.all().total),
            "seats": {"read": seats(active_policy.reads.seats()), "write": seats(active_policy.writes.seats())},
            "memory": {"held": self.memory.reserved_bytes(), "limit": self.memory.total()},
        })
    }

    /// The active policy, with the counters of its rules and levels.
    pub(super) fn policy_status(&self) -> Value {
        let active_policy = self.active_policy.load();
        let policy = &active_policy.policy;
        let rules = policy.rules.iter().enumerate().map(|(at, rule)| {
            json!({
                "name": rule.name,
                "mode": mode(rule.mode),
                "builtIn": rule.is_ours(),
                "level": policy.level(rule.level).name,
                "admitted": active_policy.admitted(RuleId(at)),
                "refused": self.metrics.refused_by(&rule.name),
                "shadowRefused": self.metrics.shadow_refused_by(&rule.name),
            })
        });
        let rules: Vec<Value> = rules.collect();
        let levels = policy.levels.iter().enumerate().map(|(at, level)| {
            let (reads, writes) =
                (active_policy.reads.occupancy(LevelId(at)), active_policy.writes.occupancy(LevelId(at)));
            json!({
                "name": level.name,
                "exempt": level.exempt,
                "seats": reads.seats + writes.seats,
                "nominalSeats": reads.nominal + writes.nominal,
                "waiting": reads.waiting + writes.waiting,
                "overloadedQueues": reads.overloaded + writes.overloaded,
            })
        });
        let levels: Vec<Value> = levels.collect();
        json!({
            "name": policy.name,
            "digest": policy.digest,
            "current": self.metrics.policy_is_current.get() == 1,
            "recordedSeconds": self.reporter.recorder.covered(now()).as_secs_f64(),
            "rules": rules,
            "levels": levels,
        })
    }

    pub(super) fn quota_status(&self, usage: Vec<BudgetUsage>, count_error: Option<&str>) -> Value {
        let active_policy = self.active_policy.load();
        let in_effect = self.upstream_quotas.in_effect(&active_policy.policy);
        let quotas = in_effect.iter().map(|(quota, leftover_key)| {
            let is_shadow = quota.mode == Mode::Shadow;
            json!({
                "quota": quota.name,
                "prefix": quota.prefix.escape_ascii().to_string(),
                "mode": mode(quota.mode),
                "warnAtPercent": quota.warn_at.0,
                "hardObjects": quota.hard.objects,
                "hardObjectBytes": quota.hard.object_bytes,
                "shadowRefused": is_shadow.then(|| self.metrics.shadow_refused_by_quota(&quota.name)),
                "bytesUncounted": leftover_key.is_none() && self.are_bytes_uncounted(quota),
                "leftoverKey": leftover_key,
            })
        });
        let quotas: Vec<Value> = quotas.collect();
        let budgets = usage.into_iter().map(|BudgetUsage { quota, prefix, resource, used, hard }| {
            json!({"quota": &*quota, "prefix": prefix, "resource": resource, "used": used, "hard": hard})
        });
        let budgets: Vec<Value> = budgets.collect();
        let storing_denied = self.upstream_quotas.is_denied();
        json!({"quotas": quotas, "budgets": budgets, "storingDenied": storing_denied, "countError": count_error})
    }
}

pub(super) fn mode(mode: Mode) -> &'static str {
    match mode {
        Mode::Enforce => "Enforce",
        Mode::Shadow => "Shadow",
    }
}

#[cfg(test)]
mod tests {
    use forebay_policies::{ClientName, Rpc, accounting::RequestSums};
    use prometheus::Registry;

    use super::*;
    use crate::{AdmissionConfig, Metrics, admission::Admission};

    #[test]
    fn a_row_of_top_names_the_rule_that_refused_it_and_the_retry_time() {
        let metrics = Metrics::new(&Registry::new()).expect("fresh names");
        let admission = Admission::new(AdmissionConfig::default(), metrics.admission.clone());
        {
            let (mut accounting, client) = (admission.0.reporter.accounting.lock(), ClientName::User("a"));
            accounting.record(
                client,
                b"/a/",
                Rpc::Range,
                RequestSums { requests: 1, refused: 1, ..RequestSums::default() },
                None,
            );
            accounting.record(client, b"/a/", Rpc::Put, RequestSums { requests: 1, ..RequestSums::default() }, None);
            accounting.record_refusal(client, b"/a/", Rpc::Range, "lists", Some(Duration::from_millis(250)));
            accounting.rotate();
        }
        let top = admission.0.top();
        let cause = |at: usize| json!([top["rows"][at]["refusedBy"], top["rows"][at]["retryAfterMillis"]]);
        assert_eq!([cause(0), cause(1)], [json!(["lists", 250]), json!([null, null])]);
    }
}
