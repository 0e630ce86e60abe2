//! The usage of quotas, under the names that a gateway uses, so that the same alerts and dashboards apply.

use parking_lot::Mutex;
use prometheus::{
    GaugeVec, Opts, Registry,
    core::{Collector, Desc},
    proto::MetricFamily,
};

use crate::member::Member;

/// The number of budgets on the page. Clients choose their prefixes, so there may be very many.
const BUDGETS_SHOWN: usize = 100;

impl Member {
    /// Adds the usage of the fullest quota budgets to a metrics page. The labels name prefixes.
    pub fn register_quota_metrics(&self, registry: &Registry) -> prometheus::Result<()> {
        let gauges = |name: &str, help: &str| GaugeVec::new(Opts::new(name, help), &["quota", "prefix", "resource"]);
        registry.register(Box::new(QuotaCollector {
            member: self.clone(),
            used: gauges("forebay_quota_used", "Usage of the fullest quota budgets, by resource.")?,
            hard: gauges("forebay_quota_hard", "Limits of the fullest quota budgets, by resource.")?,
            collecting: Mutex::new(()),
        }))
    }
}

struct QuotaCollector {
    member: Member,
    used: GaugeVec,
    hard: GaugeVec,
    /// Keeps one request for the page from emptying the gauges that another is reading.
    collecting: Mutex<()>,
}

impl Collector for QuotaCollector {
    fn desc(&self) -> Vec<&Desc> {
        [self.used.desc(), self.hard.desc()].concat()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let _collecting = self.collecting.lock();
        self.used.reset();
        self.hard.reset();
        let budgets = self.member.0.quotas.fullest(BUDGETS_SHOWN, |quota, prefix, usage| {
            (quota.name.clone(), prefix.escape_ascii().to_string(), quota.bounds(usage).collect::<Vec<_>>())
        });
        for (quota, prefix, resources) in budgets {
            for (resource, used, hard) in resources {
                let labels = [quota.as_str(), prefix.as_str(), resource.name()];
                let (shown_used, shown_hard) =
                    (self.used.with_label_values(&labels), self.hard.with_label_values(&labels));
                // Two policies may have quotas of one name. The fuller budget stands for both.
                if used as f64 * shown_hard.get() >= shown_used.get() * hard as f64 {
                    shown_used.set(used as f64);
                    shown_hard.set(hard as f64);
                }
            }
        }
        [self.used.collect(), self.hard.collect()].concat()
    }
}
