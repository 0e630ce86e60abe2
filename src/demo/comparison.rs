//! Compares the two halves of the demo.

use std::{fmt, time::Duration};

use serde_json::{Value, json};

use crate::observe::bytes;

/// The results of one half.
#[derive(Clone, Debug, Default)]
pub(super) struct PhaseResult {
    pub(super) writes: usize,
    pub(super) failed: usize,
    pub(super) lease_kept: bool,
    /// The latencies of all writes, including failed ones; sorted.
    pub(super) latencies: Vec<Duration>,
    pub(super) lists_answered: usize,
    pub(super) lists_refused: usize,
    pub(super) seconds: f64,
    pub(super) memory_peak: u64,
}

impl PhaseResult {
    fn quantile(&self, share: f64) -> Duration {
        let at = (self.latencies.len() as f64 * share).ceil() as usize;
        self.latencies
            .get(at.saturating_sub(1).min(self.latencies.len().saturating_sub(1)))
            .copied()
            .unwrap_or_default()
    }

    fn json(&self) -> Value {
        let milliseconds = |share| self.quantile(share).as_secs_f64() * 1e3;
        json!({
            "writes": self.writes,
            "failedWrites": self.failed,
            "leaseKept": self.lease_kept,
            "writeP50Ms": milliseconds(0.5),
            "writeP99Ms": milliseconds(0.99),
            "writeMaxMs": milliseconds(1.0),
            "listsAnswered": self.lists_answered,
            "listsRefused": self.lists_refused,
            "seconds": self.seconds,
            "memoryPeakBytes": self.memory_peak,
        })
    }
}

pub(super) struct Comparison {
    /// Clients connected to a member directly.
    pub(super) bare: PhaseResult,
    /// Clients connected through a gateway with a policy.
    pub(super) guarded: PhaseResult,
}

impl Comparison {
    pub(super) fn json(&self) -> Value {
        json!({"bare": self.bare.json(), "guarded": self.guarded.json(), "verdict": self.sentence()})
    }

    /// Returns how many times lower the latency is at this quantile.
    fn gain(&self, share: f64) -> f64 {
        let took = |outcome: &PhaseResult| outcome.quantile(share).as_secs_f64();
        took(&self.bare) / took(&self.guarded).max(1e-6)
    }

    fn sentence(&self) -> String {
        match (self.gain(0.99), self.gain(0.5)) {
            (gain, _) if gain >= 1.5 => {
                format!("with the policy, the p99 latency of the API server's writes was {gain:.1} times lower")
            }
            (rarest, gain) if rarest > 0.8 && gain >= 1.5 => {
                format!("with the policy, the median latency of the API server's writes was {gain:.1} times lower")
            }
            (gain, _) if gain > 0.8 => {
                "the storm was too small to slow this machine down; try --objects or --listers".to_owned()
            }
            _ => "this machine is too small or too busy for the storm, the cluster and the gateway together".to_owned(),
        }
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (bare, guarded) = (&self.bare, &self.guarded);
        let milliseconds = |duration: Duration| format!("{:.1} ms", duration.as_secs_f64() * 1e3);
        let rate = |count: usize, outcome: &PhaseResult| format!("{:.1}/s", count as f64 / outcome.seconds.max(0.001));
        let kept = |outcome: &PhaseResult| if outcome.lease_kept { "kept" } else { "LOST" }.to_owned();
        writeln!(f, "\n{:<34}{:>16}{:>16}", "", "at a member", "with a policy")?;
        let rows = [
            ("API server: writes", rate(bare.writes, bare), rate(guarded.writes, guarded)),
            ("  that failed", bare.failed.to_string(), guarded.failed.to_string()),
            ("  half of them within", milliseconds(bare.quantile(0.5)), milliseconds(guarded.quantile(0.5))),
            ("  99 % of them within", milliseconds(bare.quantile(0.99)), milliseconds(guarded.quantile(0.99))),
            ("  slowest", milliseconds(bare.quantile(1.0)), milliseconds(guarded.quantile(1.0))),
            ("  its lease", kept(bare), kept(guarded)),
            ("Storm: lists answered", rate(bare.lists_answered, bare), rate(guarded.lists_answered, guarded)),
            ("  refused, after a wait", bare.lists_refused.to_string(), guarded.lists_refused.to_string()),
            ("Peak memory, all processes", bytes(bare.memory_peak as f64), bytes(guarded.memory_peak as f64)),
        ];
        for (name, bare, guarded) in rows {
            writeln!(f, "{name:<34}{bare:>16}{guarded:>16}")?;
        }
        writeln!(f, "\n{}", self.sentence())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(milliseconds: u64) -> PhaseResult {
        let latencies = (1..=100).map(|share| Duration::from_millis(milliseconds * share / 100)).collect();
        PhaseResult { writes: 100, latencies, seconds: 2.0, lease_kept: true, ..PhaseResult::default() }
    }

    #[test]
    fn the_table_shows_both_phases_and_the_summary_compares_them() {
        let verdict = Comparison { bare: outcome(1000), guarded: outcome(10) };
        let page = verdict.to_string();
        let words = page.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(words.contains("99 % of them within 990.0 ms 9.0 ms"), "{page}");
        assert!(page.contains("110.0 times lower"), "{page}");
        assert_eq!(verdict.json()["guarded"]["writeP99Ms"], 9.0);
        let calm = Comparison { bare: outcome(10), guarded: outcome(10) };
        assert!(calm.sentence().contains("too small to slow this machine down"));
        // The slowest writes are as slow as before, but most writes are faster.
        let mut mostly = outcome(1000);
        mostly.latencies = [vec![Duration::from_millis(50); 90], vec![Duration::from_secs(1); 10]].concat();
        let mostly = Comparison { bare: outcome(1000), guarded: mostly };
        assert!(mostly.sentence().contains("median latency of the API server's writes was 10.0 times"), "{mostly}");
        let busy = Comparison { bare: outcome(10), guarded: outcome(100) };
        assert!(busy.sentence().contains("too busy"));
        assert_eq!(PhaseResult::default().quantile(0.99), Duration::ZERO);
    }
}
