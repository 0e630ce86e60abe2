//! The policy in force, with the seats that its priority levels share.

use std::sync::Arc;

use forebay_policies::{Policy, RuleId, adaptive::GradientConfig};
use prometheus::IntCounter;
use rand::RngExt as _;

use super::{flowcontrol::seats::Seats, identity::IdentityRules, metrics::AdmissionMetrics};

/// Seats of the upstream before anything was measured. The upstream commits writes that arrive together as one batch,
/// so additional writes cost it little.
const READS: u32 = 200;
const WRITES: u32 = 500;
/// Seats for long writes, which take them in addition to normal seats. Together they allow about one MiB under way: the
/// upstream writes and syncs a long write as a whole, and every write behind it waits. Distant members get more.
pub(crate) const LONG_WRITES: u32 = 10;
/// Seats for long scans, which take them in addition to normal seats. Together they allow about 64 MiB under way: etcd
/// holds all objects of a scan in memory, several times.
pub(crate) const LONG_SCANS: u32 = 16;

/// A policy and the state that belongs to it. A request that was admitted under a policy also ends under it.
pub(crate) struct ActivePolicy {
    pub(crate) policy: Policy,
    pub(crate) identity_rules: IdentityRules,
    pub(crate) reads: Arc<Seats>,
    pub(crate) writes: Arc<Seats>,
    pub(crate) long_writes: Arc<Seats>,
    pub(crate) long_scans: Arc<Seats>,
    /// Requests admitted by each rule. A rule of the same name in the next policy continues the count.
    admitted: Vec<IntCounter>,
}

impl ActivePolicy {
    pub(crate) fn new(mut policy: Policy, metrics: &AdmissionMetrics, previous: Option<&ActivePolicy>) -> ActivePolicy {
        // The seed decides the flows. With a new one, each client would get a new account.
        policy.seed = previous.map_or_else(|| rand::rng().random(), |previous| previous.policy.seed);
        metrics.show_policy(&policy);
        let identity_rules = IdentityRules::new(&policy);
        let levels = policy.effective_levels();
        let seats = |initial| Seats::new(&levels, GradientConfig { initial, ..GradientConfig::default() });
        let admitted = policy.rules.iter().map(|rule| metrics.admitted.with_label_values(&[&rule.name])).collect();
        // Measured limits describe the upstream, not the policy, so the new policy starts with them.
        let reads = seats(previous.map_or(READS, |previous| previous.reads.seats().0));
        let writes = seats(previous.map_or(WRITES, |previous| previous.writes.seats().0));
        // These seats are so few that a queue is no sign of overload, unless the policy says so.
        let mut in_order = levels.clone();
        in_order
            .iter_mut()
            .filter(|level| level.codel.needs_growth)
            .for_each(|level| level.codel.target = level.max_wait);
        let [long_writes, long_scans] = [LONG_WRITES, LONG_SCANS]
            .map(|seats| Seats::new(&in_order, GradientConfig { initial: seats, min: seats, max: seats }));
        ActivePolicy { reads, writes, long_writes, long_scans, admitted, identity_rules, policy }
    }

    /// Counts a request that the rule admitted.
    pub(crate) fn admit(&self, rule: RuleId) {
        self.admitted[rule.0].inc();
    }

    /// The number of requests that the rule has admitted.
    pub(crate) fn admitted(&self, rule: RuleId) -> u64 {
        self.admitted[rule.0].get()
    }
}
