//! Gauges of the busiest clients and prefixes, for the metrics page.
//!
//! Clients choose their names, so a label for each name would make the page grow without limit. A scrape shows the
//! heaviest clients and prefixes of the last window, the clients with the most refusals, all others together as
//! `(others)`, and the fullest quota budgets.

use std::{cmp::Reverse, collections::HashMap, sync::Arc};

use forebay_policies::{Mode, accounting::RequestSums};
use parking_lot::Mutex;
use prometheus::{
    GaugeVec, Opts, Registry,
    core::{Collector, Desc},
    proto::MetricFamily,
};

use crate::{
    admission::{Admission, AdmissionState, quotas::BudgetUsage},
    reporting::WINDOW,
};

/// Clients, and also prefixes, that get a label of their own.
const SHOWN: usize = 20;
/// Quota budgets that get a label of their own.
const BUDGETS_SHOWN: usize = 100;
/// Maximum length of a budget's prefix in a label. Clients choose it, and a key may have more than a megabyte.
const BUDGET_LABEL_BYTES_MAX: usize = 1024;
/// The label for all other clients or prefixes.
const OTHERS: &str = "(others)";

impl Admission {
    /// Adds these gauges to a metrics page.
    pub fn register(&self, registry: &Registry) -> prometheus::Result<()> {
        registry.register(Box::new(TopClientsCollector::new(Arc::clone(&self.0))?))
    }
}

struct TopClientsCollector {
    shared: Arc<AdmissionState>,
    client_load: GaugeVec,
    client_requests: GaugeVec,
    client_refused: GaugeVec,
    client_retry_after: GaugeVec,
    prefix_load: GaugeVec,
    prefix_objects: GaugeVec,
    quota_used: GaugeVec,
    quota_hard: GaugeVec,
    quota_enforced: GaugeVec,
    quota_bytes_uncounted: GaugeVec,
    /// Keeps one request for the page from emptying the gauges that another is reading.
    collecting: Mutex<()>,
}

impl TopClientsCollector {
    fn new(shared: Arc<AdmissionState>) -> prometheus::Result<TopClientsCollector> {
        let gauges = |name: &str, help: &str, labels: &[&str]| GaugeVec::new(Opts::new(name, help), labels);
        Ok(TopClientsCollector {
            shared,
            collecting: Mutex::new(()),
            client_load: gauges(
                "forebay_client_load_bytes_per_second",
                "Bytes of requests and responses of the busiest clients in the last ten seconds.",
                &["client"],
            )?,
            client_requests: gauges(
                "forebay_client_requests_per_second",
                "Requests of the busiest clients in the last ten seconds.",
                &["client"],
            )?,
            client_refused: gauges(
                "forebay_client_refused_per_second",
                "Refusals of the most refused clients in the last ten seconds, by rule or quota.",
                &["client", "rule"],
            )?,
            client_retry_after: gauges(
                "forebay_client_retry_after_seconds",
                "Retry time in the latest refusal of the most refused clients, by rule or quota.",
                &["client", "rule"],
            )?,
            prefix_load: gauges(
                "forebay_prefix_load_bytes_per_second",
                "Bytes of requests and responses for the busiest prefixes in the last ten seconds.",
                &["prefix"],
            )?,
            prefix_objects: gauges(
                "forebay_prefix_objects_per_second",
                "Objects read and written under the busiest prefixes in the last ten seconds.",
                &["prefix"],
            )?,
            quota_used: gauges(
                "forebay_quota_used",
                "Usage of the fullest quota budgets, as last counted, by resource.",
                &["quota", "prefix", "resource"],
            )?,
            quota_hard: gauges(
                "forebay_quota_hard",
                "Limits of the fullest quota budgets, by resource.",
                &["quota", "prefix", "resource"],
            )?,
            quota_enforced: gauges(
                "forebay_quota_enforced",
                "1 if the quota is enforced, 0 if it is in Shadow mode.",
                &["quota"],
            )?,
            quota_bytes_uncounted: gauges(
                "forebay_quota_bytes_uncounted",
                "1 if the quota's limits for bytes are not enforced, because its keys are not mirrored.",
                &["quota"],
            )?,
        })
    }

    fn gauges(&self) -> [&GaugeVec; 10] {
        [
            &self.client_load,
            &self.client_requests,
            &self.client_refused,
            &self.client_retry_after,
            &self.prefix_load,
            &self.prefix_objects,
            &self.quota_used,
            &self.quota_hard,
            &self.quota_enforced,
            &self.quota_bytes_uncounted,
        ]
    }

    fn refresh(&self) {
        let (mut clients, mut prefixes) = (HashMap::new(), HashMap::new());
        let mut other = RequestSums::default();
        {
            let accounting = self.shared.reporter.accounting.lock();
            for row in accounting.rows().iter().filter(|row| !row.last.is_empty()) {
                add(clients.entry(row.client.clone()).or_default(), row.last);
                add(prefixes.entry(row.prefix.clone()).or_default(), row.last);
            }
            add(&mut other, accounting.other().last);
        }
        let seconds = WINDOW.as_secs_f64();
        for (client, sums) in heaviest(clients, other, |name| name) {
            self.client_load.with_label_values(&[&client]).set(sums.bytes as f64 / seconds);
            self.client_requests.with_label_values(&[&client]).set(sums.requests as f64 / seconds);
        }
        for (prefix, sums) in heaviest(prefixes, other, |name: Vec<u8>| name.escape_ascii().to_string()) {
            self.prefix_load.with_label_values(&[&prefix]).set(sums.bytes as f64 / seconds);
            self.prefix_objects.with_label_values(&[&prefix]).set(sums.objects as f64 / seconds);
        }
        let refusals = self.shared.reporter.recent.lock().window_refusals();
        for pair in refusals {
            let labels = [pair.client.as_str(), pair.rule.as_str()];
            self.client_refused.with_label_values(&labels).set(pair.refused as f64 / seconds);
            if let Some(after) = pair.retry_after {
                self.client_retry_after.with_label_values(&labels).set(after.as_secs_f64());
            }
        }
        for (quota, leftover_key) in &self.shared.upstream_quotas.in_effect(&self.shared.active_policy.load().policy) {
            // Beside an etcd member, a leftover quota applies only under some leaders.
            let upstream = &self.shared.upstream_quotas;
            let may_lapse = upstream.is_declined() && upstream.is_leftover(&quota.name);
            let enforced = f64::from(quota.mode == Mode::Enforce && !may_lapse);
            self.quota_enforced.with_label_values(&[&*quota.name]).set(enforced);
            let is_own = leftover_key.is_none() && quota.mode == Mode::Enforce;
            let uncounted = f64::from(is_own && self.shared.are_bytes_uncounted(quota));
            self.quota_bytes_uncounted.with_label_values(&[&*quota.name]).add(uncounted);
        }
        let mut budgets: Vec<BudgetUsage> = self.shared.known_usage(&self.shared.active_policy.load().policy);
        budgets.sort_by_key(|budget| Reverse(budget.used.saturating_mul(1000) / budget.hard.max(1)));
        // The fullest budget comes last, so that it stands for all whose prefixes are equal once they are cut.
        for budget in budgets.iter().take(BUDGETS_SHOWN).rev() {
            let prefix = &budget.prefix[..budget.prefix.floor_char_boundary(BUDGET_LABEL_BYTES_MAX)];
            let labels = [&*budget.quota, prefix, budget.resource];
            self.quota_used.with_label_values(&labels).set(budget.used as f64);
            self.quota_hard.with_label_values(&labels).set(budget.hard as f64);
        }
    }
}

impl Collector for TopClientsCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.gauges().into_iter().flat_map(Collector::desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let _collecting = self.collecting.lock();
        self.gauges().into_iter().for_each(GaugeVec::reset);
        self.refresh();
        self.gauges().into_iter().flat_map(Collector::collect).collect()
    }
}

fn add(to: &mut RequestSums, sums: RequestSums) {
    to.requests += sums.requests;
    to.objects += sums.objects;
    to.bytes += sums.bytes;
}

/// The heaviest rows by bytes, with names that can be shown, and one row for all others.
fn heaviest<K>(
    rows: HashMap<K, RequestSums>,
    mut other: RequestSums,
    name: impl Fn(K) -> String,
) -> Vec<(String, RequestSums)> {
    let mut rows: Vec<(K, RequestSums)> = rows.into_iter().collect();
    rows.sort_unstable_by_key(|(_, sums)| Reverse((sums.bytes, sums.requests)));
    for (_, sums) in rows.drain(SHOWN.min(rows.len())..) {
        add(&mut other, sums);
    }
    let mut shown: Vec<(String, RequestSums)> = rows.into_iter().map(|(key, sums)| (name(key), sums)).collect();
    shown.push((OTHERS.to_owned(), other));
    shown
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use forebay_policies::{ClientName, Policy, Rpc};

    use super::*;
    use crate::{AdmissionConfig, Metrics};

    #[test]
    fn ten_thousand_clients_make_a_short_page_in_a_short_time() {
        let registry = Registry::new();
        let metrics = Metrics::new(&registry).expect("fresh names");
        let config = AdmissionConfig { policy: Policy::builtin(), ..AdmissionConfig::default() };
        let admission = Admission::new(config, metrics.admission.clone());
        admission.register(&registry).expect("fresh names");
        {
            let mut accounting = admission.0.reporter.accounting.lock();
            for client in 0..10_000u32 {
                let sums = RequestSums { requests: 1, objects: 1, bytes: u64::from(client), ..RequestSums::default() };
                let prefix = format!("/registry/pods/namespace-{client}/");
                accounting.record(ClientName::User(&client.to_string()), prefix.as_bytes(), Rpc::Put, sums, None);
            }
            accounting.rotate();
        }
        let scrape = |_| {
            let began = Instant::now();
            let page = forebay_edge::http::encode_metrics(&registry.gather());
            (began.elapsed(), page)
        };
        let (took, page) = (0..3).map(scrape).min().expect("the best of three");
        assert!(page.len() < 1 << 20, "{} bytes", page.len());
        assert!(took.as_millis() < 500, "{took:?} in a debug build on a busy machine");
        let samples = |name: &str| page.lines().filter(|line| line.starts_with(&format!("{name}{{"))).count();
        for name in ["forebay_client_load_bytes_per_second", "forebay_prefix_objects_per_second"] {
            assert_eq!(samples(name), SHOWN + 1, "{name}");
        }
        let sum: f64 = page
            .lines()
            .filter(|line| line.starts_with("forebay_client_requests_per_second{"))
            .map(|line| line.rsplit(' ').next().and_then(|value| value.parse::<f64>().ok()).expect("a number"))
            .sum();
        assert!((sum - 1000.0).abs() < 1e-6, "nobody is left out: {sum}");
        assert!(page.contains("{client=\"user=9999\"}"), "the heaviest is shown");
        assert_eq!(samples("forebay_client_refused_per_second"), 1, "the sum of the others always exists");
    }
}
