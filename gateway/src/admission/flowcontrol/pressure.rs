//! Refuses requests before they queue, when waiting would not help.
//! There are two reasons. If the upstream refuses many requests, the gateway refuses a part of them itself. If all
//! requests wait long for a seat, the gateway refuses those of the least important levels.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use forebay_policies::{
    LevelId, Work,
    adaptive::UpstreamOutcome,
    shed::{self, LoadShedder},
    throttle::{self, Throttle},
};
use parking_lot::Mutex;
use rand::Rng as _;

use crate::clock::now;

/// The mean wait for a seat above which requests are shed. Waiting longer does not help, and the queues drop requests
/// long before this.
const WAIT_MAX: Duration = Duration::from_millis(500);
const HOUR: u64 = 3600;
/// One of this many small requests is checked; the others skip the check.
const SAMPLED: u32 = 16;
/// 2^32 divided by the golden ratio.
const GOLDEN: u32 = 0x9e37_79b9;

pub(crate) struct Pressure {
    began: Instant,
    /// True if the last check found no reason to refuse any request.
    is_healthy: AtomicBool,
    state: Mutex<PressureState>,
}

struct PressureState {
    /// One throttle for reads and one for everything else. An etcd with too many proposals still serves reads.
    throttles: [Throttle; 2],
    shedder: LoadShedder,
}

impl Pressure {
    pub(crate) fn new() -> Pressure {
        let throttles = [(); 2].map(|()| Throttle::new(throttle::ThrottleConfig::default()));
        let state = PressureState { throttles, shedder: LoadShedder::new(WAIT_MAX) };
        Pressure { began: now(), is_healthy: AtomicBool::new(true), state: Mutex::new(state) }
    }

    /// Returns true if a small request that arrived at `arrived_at` may skip the check. While nothing is refused,
    /// checking one in [`SAMPLED`] requests is enough.
    pub(crate) fn may_skip_check(&self, arrived_at: Instant) -> bool {
        let nanos = arrived_at.saturating_duration_since(self.began).subsec_nanos();
        // Uses the highest bits of the product, because the clock may advance in coarse steps.
        self.is_healthy.load(Ordering::Relaxed) && nanos.wrapping_mul(GOLDEN).leading_zeros() < SAMPLED.ilog2()
    }

    /// Returns the reason to refuse a request of this level and flow, or `None` to let it continue.
    ///
    /// Levels that stand first in the policy are the most important. `skipped` is the number of requests that
    /// skipped the check since the last call.
    pub(crate) fn refusal_reason(
        &self,
        now: Instant,
        kind: Work,
        level: LevelId,
        flow: u64,
        skipped: u64,
    ) -> Option<&'static str> {
        let hour = now.saturating_duration_since(self.began).as_secs() / HOUR;
        let mut state = self.state.lock();
        if skipped > 0 {
            state.throttles[throttle_of(kind)].record(now, skipped, true);
            state.shedder.record(now, skipped, Duration::ZERO);
        }
        let is_admitted = state.shedder.admits(now, level.0, shed::cohort(flow, hour));
        let refused = state.throttles.each_mut().map(|throttle| throttle.refused_part(now));
        let is_healthy = refused.iter().all(|part| *part == 0.0) && !state.shedder.is_shedding();
        self.is_healthy.store(is_healthy, Ordering::Relaxed);
        if !is_admitted {
            return Some("shed");
        }
        let refused = refused[throttle_of(kind)];
        (refused > 0.0 && rand::rng().random::<f64>() < refused).then_some("upstream-overloaded")
    }

    /// Records how long a request waited for its seat.
    pub(crate) fn record_wait(&self, now: Instant, wait: Duration) {
        self.state.lock().shedder.record(now, 1, wait);
    }

    /// Records the outcome of a request that the upstream answered.
    pub(crate) fn record_outcome(&self, now: Instant, kind: Work, outcome: UpstreamOutcome) {
        self.state.lock().throttles[throttle_of(kind)].record(now, 1, outcome == UpstreamOutcome::Served);
    }
}

fn throttle_of(kind: Work) -> usize {
    usize::from(matches!(kind, Work::Write | Work::Control))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_overloaded_upstream_is_throttled() {
        let pressure = Pressure::new();
        let refused =
            |kind| (0..200).filter(|flow| pressure.refusal_reason(now(), kind, LevelId(0), *flow, 0).is_some()).count();
        for _ in 0..500 {
            pressure.record_outcome(now(), Work::Write, UpstreamOutcome::Served);
        }
        assert_eq!(refused(Work::Write), 0);
        for _ in 0..2_000 {
            pressure.record_outcome(now(), Work::Write, UpstreamOutcome::Overloaded);
        }
        assert!((100..200).contains(&refused(Work::Write)), "most, and never all: its recovery must be noticed");
        assert_eq!(refused(Work::Read), 0, "it still reads");
    }
}
