//! The metrics of admission. Label values are names from the policy file, gRPC methods and a few fixed words.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use forebay_policies::Policy;
use prometheus::{
    Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, core::Collector as _,
    proto::MetricFamily,
};

use super::refusal::Refusal;

/// The handles of all metrics. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct AdmissionMetrics {
    pub(crate) refused: IntCounterVec,
    pub(crate) shadow_refused: IntCounterVec,
    pub(crate) admitted: IntCounterVec,
    pub(crate) rate_wait: Histogram,
    pub(crate) queue_wait: Histogram,
    pub(crate) load: IntCounter,
    pub(crate) joined_lists: IntCounter,
    pub(crate) memory_held: IntGauge,
    pub(crate) memory_limit: IntGauge,
    pub(crate) seats: IntGaugeVec,
    pub(crate) recorded_seconds: IntGauge,
    pub(crate) policy_reloads: IntCounterVec,
    pub(crate) policy_is_current: IntGauge,
    policy_info: IntGaugeVec,
    pub(crate) rates_unshared: IntGauge,
}

impl AdmissionMetrics {
    /// Creates the metrics and registers them.
    pub(crate) fn new(registry: &Registry) -> prometheus::Result<AdmissionMetrics> {
        let waits = || vec![0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0];
        let metrics = AdmissionMetrics {
            refused: IntCounterVec::new(
                Opts::new("forebay_admission_refused_total", "Requests that were refused, by rule and reason."),
                &["rule", "reason"],
            )?,
            shadow_refused: IntCounterVec::new(
                Opts::new(
                    "forebay_admission_shadow_refused_total",
                    "Requests that a rule in Shadow mode would have refused, by rule and limit.",
                ),
                &["rule", "reason"],
            )?,
            admitted: IntCounterVec::new(
                Opts::new("forebay_admission_admitted_total", "Requests that were admitted, by rule."),
                &["rule"],
            )?,
            rate_wait: Histogram::with_opts(
                HistogramOpts::new(
                    "forebay_admission_rate_wait_seconds",
                    "How long requests waited for a rate limit; those that did not wait are left out.",
                )
                .buckets(waits()),
            )?,
            queue_wait: Histogram::with_opts(
                HistogramOpts::new(
                    "forebay_admission_queue_wait_seconds",
                    "How long requests waited for a seat; those that did not wait are left out.",
                )
                .buckets(waits()),
            )?,
            load: IntCounter::new(
                "forebay_admission_load_bytes_total",
                "Load of admitted requests, in bytes of requests and responses.",
            )?,
            joined_lists: IntCounter::new(
                "forebay_admission_joined_lists_total",
                "Lists that shared the response of an identical list.",
            )?,
            memory_held: IntGauge::new(
                "forebay_admission_memory_held_bytes",
                "Memory reserved for requests and responses, in bytes.",
            )?,
            memory_limit: IntGauge::new(
                "forebay_admission_memory_limit_bytes",
                "Memory limit for requests and responses, in bytes.",
            )?,
            seats: IntGaugeVec::new(
                Opts::new("forebay_admission_seats", "Seats of the upstream, by kind of work and state."),
                &["kind", "state"],
            )?,
            recorded_seconds: IntGauge::new(
                "forebay_admission_recorded_seconds",
                "Seconds of recent traffic that are recorded for `forebay policy try`.",
            )?,
            policy_reloads: IntCounterVec::new(
                Opts::new("forebay_admission_policy_reloads_total", "Changes of the policy file, by outcome."),
                &["outcome"],
            )?,
            policy_is_current: IntGauge::new(
                "forebay_admission_policy_is_current",
                "1 if the active policy matches the policy file, 0 if the file cannot be used.",
            )?,
            policy_info: IntGaugeVec::new(
                Opts::new(
                    "forebay_admission_policy_info",
                    "The name of the active policy, the digest of its file, and the prefix of --namespace.",
                ),
                &["name", "digest", "prefix"],
            )?,
            rates_unshared: IntGauge::new(
                "forebay_admission_rates_unshared",
                "1 if the upstream refuses the writes by which gateways divide the rates of `scope: Cluster`.",
            )?,
        };
        registry.register(Box::new(metrics.refused.clone()))?;
        registry.register(Box::new(metrics.shadow_refused.clone()))?;
        registry.register(Box::new(metrics.admitted.clone()))?;
        registry.register(Box::new(metrics.rate_wait.clone()))?;
        registry.register(Box::new(metrics.queue_wait.clone()))?;
        registry.register(Box::new(metrics.load.clone()))?;
        registry.register(Box::new(metrics.joined_lists.clone()))?;
        registry.register(Box::new(metrics.memory_held.clone()))?;
        registry.register(Box::new(metrics.memory_limit.clone()))?;
        registry.register(Box::new(metrics.seats.clone()))?;
        registry.register(Box::new(metrics.recorded_seconds.clone()))?;
        registry.register(Box::new(metrics.policy_reloads.clone()))?;
        registry.register(Box::new(metrics.policy_is_current.clone()))?;
        registry.register(Box::new(metrics.policy_info.clone()))?;
        registry.register(Box::new(metrics.rates_unshared.clone()))?;
        for outcome in ["loaded", "refused"] {
            metrics.policy_reloads.with_label_values(&[outcome]);
        }
        // An alert needs this series before the first refusal.
        let Refusal { rule, reason, .. } = Refusal::no_memory();
        metrics.refused.with_label_values(&[&*rule, reason]);
        metrics.policy_is_current.set(1);
        Ok(metrics)
    }

    /// Shows which policy is active.
    pub(super) fn show_policy(&self, policy: &Policy) {
        let prefix = policy.prefix_of_flag().unwrap_or_default().escape_ascii().to_string();
        self.policy_info.reset();
        self.policy_info.with_label_values(&[&policy.name, &policy.digest, &prefix]).set(1);
    }

    /// The number of requests that a rule has refused.
    pub(crate) fn refused_by(&self, rule: &str) -> u64 {
        sum_of(&self.refused, rule)
    }

    /// The number of requests that a rule in Shadow mode would have refused.
    pub(crate) fn shadow_refused_by(&self, rule: &str) -> u64 {
        sum_of(&self.shadow_refused, rule)
    }

    /// The number of writes that a quota in Shadow mode would have refused.
    pub(crate) fn shadow_refused_by_quota(&self, quota: &str) -> u64 {
        self.shadow_refused.with_label_values(&[quota, "quota"]).get()
    }

    /// Removes the series of the rules and quotas that only the previous policy has. Generated names would pile up.
    pub(super) fn remove_series(&self, previous: &Policy, next: &Policy) {
        fn names(policy: &Policy) -> HashSet<&str> {
            policy.rules.iter().map(|rule| &*rule.name).chain(policy.quotas.iter().map(|quota| &*quota.name)).collect()
        }
        let gone = &names(previous) - &names(next);
        for counters in [&self.admitted, &self.refused, &self.shadow_refused] {
            for series in counters.collect().iter().flat_map(|family| family.get_metric()) {
                let labels: HashMap<_, _> = series.get_label().iter().map(|pair| (pair.name(), pair.value())).collect();
                if gone.contains(labels["rule"]) {
                    let _ = counters.remove(&labels);
                }
            }
        }
    }

    /// Sets the gauges of the seats for one kind of request.
    pub(crate) fn set_seats(&self, kind: &'static str, (limit, taken): (u32, u32)) {
        self.seats.with_label_values(&[kind, "limit"]).set(limit.into());
        self.seats.with_label_values(&[kind, "taken"]).set(taken.into());
    }

    pub(crate) fn waited_for_seat(&self, waited: Duration) {
        if !waited.is_zero() {
            self.queue_wait.observe(waited.as_secs_f64());
        }
    }
}

/// The sum of a rule's counters over all reasons.
fn sum_of(counters: &IntCounterVec, rule: &str) -> u64 {
    let families = counters.collect();
    let metrics = families.iter().flat_map(MetricFamily::get_metric);
    let own =
        metrics.filter(|metric| metric.get_label().iter().any(|label| label.name() == "rule" && label.value() == rule));
    own.map(|metric| metric.get_counter().get_value() as u64).sum()
}
