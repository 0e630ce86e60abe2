//! Measures how many concurrent requests an upstream can serve, from their latencies. The algorithm is Netflix'
//! Gradient2.
//!
//! It compares a short mean of the latencies with a long one. While both are similar, the limit grows. If requests take
//! longer than before, they wait for each other inside the upstream. Then the limit falls until they no longer do.
//!
//! There are four changes to the original:
//!
//! - Requests are compared with others of about the same cost. So a change from gets to lists does not look like
//!   overload.
//! - If the long mean rises while the limit is used up, our own load may be the reason. Then the long mean rises ten
//!   times slower, so that a long overload does not become the normal state.
//! - The limit grows by a fraction of itself, so that it is restored soon after the upstream has recovered.
//! - If latencies stay high at the lowest limit, our load is not the reason: the leader may have moved to another site.
//!   They become the normal ones.

use std::time::{Duration, Instant};

/// The factor by which latencies may exceed the normal ones without counting as overload. With a value nearer to 1,
/// every variation would lower the limit.
const TOLERANCE: f64 = 1.05;
/// The fraction of the difference to a new limit that is applied at once.
const SMOOTHING: f64 = 0.2;
/// The time during which latencies are collected before they are evaluated.
const WINDOW: Duration = Duration::from_millis(100);
/// The number of windows that the long mean covers.
const LONG_WINDOWS: f64 = 600.0;

/// The parameters of an [`AdaptiveLimit`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GradientConfig {
    pub initial: u32,
    /// The lowest limit. If it is too low, an upstream that has become slower may never be fully used again.
    pub min: u32,
    /// The highest limit. If it is too high, a sudden overload is noticed late.
    pub max: u32,
}

impl Default for GradientConfig {
    fn default() -> GradientConfig {
        GradientConfig { initial: 40, min: 20, max: 1_000 }
    }
}

/// The result of a request at the upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpstreamOutcome {
    Served,
    /// The upstream reported overload, by "too many requests" or by its own timeout.
    Overloaded,
}

/// The concurrency limit of one upstream for one kind of request.
#[derive(Debug)]
pub struct AdaptiveLimit {
    gradient: GradientConfig,
    /// Invariant: between the gradient's `min` and `max`.
    limit: f64,
    /// Indexed by the binary logarithm of the cost.
    classes: [CostClass; COST_CLASSES],
    window: SampleWindow,
    /// The number of windows in a row in which the lowest limit was used up.
    windows_at_min: u32,
}

/// The latencies of requests with about the same cost.
#[derive(Clone, Copy, Debug, Default)]
struct CostClass {
    /// The long mean of the latencies in nanoseconds; 0 before the first window.
    long: f64,
    /// The number of samples in this window.
    samples: u32,
    nanos: f64,
}

/// Number of cost classes: from an eighth of a unit to tens of thousands.
const COST_CLASSES: usize = 20;

/// The measurements since the last evaluation.
#[derive(Debug, Default)]
struct SampleWindow {
    since: Option<Instant>,
    samples: u32,
    in_flight_max: u32,
    overloaded: bool,
}

/// Minimum number of latencies for an evaluation.
const SAMPLES_MIN: u32 = 10;

/// After this many windows at the lowest limit, the long mean follows the latencies quickly.
const WINDOWS_AT_MIN: u32 = 20;

impl AdaptiveLimit {
    /// Starts with the initial limit and without measurements.
    pub fn new(gradient: GradientConfig) -> AdaptiveLimit {
        AdaptiveLimit {
            gradient,
            limit: f64::from(gradient.initial),
            classes: Default::default(),
            window: SampleWindow::default(),
            windows_at_min: 0,
        }
    }

    /// The current limit.
    pub fn limit(&self) -> u32 {
        self.limit as u32
    }

    /// Records the end of a request, and returns the limit if it has changed. `duration` is the time since the request
    /// was forwarded, `units` are [`crate::Cost::units`], and `in_flight` is the number of concurrent requests. Do not
    /// record watches, leases and compactions, because their latency does not depend on load.
    pub fn record(
        &mut self,
        now: Instant,
        duration: Duration,
        units: u64,
        in_flight: u32,
        outcome: UpstreamOutcome,
    ) -> Option<u32> {
        let window = &mut self.window;
        let since = *window.since.get_or_insert(now);
        window.in_flight_max = window.in_flight_max.max(in_flight);
        match outcome {
            UpstreamOutcome::Served => {
                window.samples += 1;
                let class = (units / 64).checked_ilog2().unwrap_or(0) as usize;
                let class = &mut self.classes[class.min(COST_CLASSES - 1)];
                class.samples += 1;
                class.nanos += duration.as_nanos() as f64;
            }
            UpstreamOutcome::Overloaded => window.overloaded = true,
        }
        let ripe = window.samples >= SAMPLES_MIN || window.overloaded;
        if !ripe || now.saturating_duration_since(since) < WINDOW {
            return None;
        }
        let window = std::mem::take(&mut self.window);
        let before = self.limit();
        self.update(&window);
        (self.limit() != before).then(|| self.limit())
    }

    fn update(&mut self, window: &SampleWindow) {
        let GradientConfig { min, max, .. } = self.gradient;
        let bounded = |limit: f64| limit.clamp(f64::from(min), f64::from(max));
        if window.overloaded {
            self.limit = bounded(self.limit * 0.9);
            return;
        }
        let used_up = f64::from(window.in_flight_max) >= self.limit / 2.0;
        self.windows_at_min = if used_up && self.limit() == min { self.windows_at_min.saturating_add(1) } else { 0 };
        let rising_windows = match used_up {
            true if self.windows_at_min > WINDOWS_AT_MIN => 4.0,
            true => 10.0 * LONG_WINDOWS,
            false => LONG_WINDOWS,
        };
        // The mean ratio of current to normal latencies, each compared within its cost class.
        let (mut ratios, mut samples) = (0.0, 0.0);
        for class in self.classes.iter_mut().filter(|class| class.samples > 0) {
            let count = f64::from(class.samples);
            let short = (class.nanos / count).max(1.0);
            class.update(short, rising_windows);
            ratios += count * short / class.long;
            samples += count;
        }
        // If the limit was not reached, the latencies say nothing about it.
        if !used_up {
            return;
        }
        let gradient = (TOLERANCE * samples / ratios).clamp(0.5, 1.0);
        // Allow a few requests to wait inside the upstream. Otherwise the limit could never be found to be too low.
        // Allow fewer of them as latencies approach the tolerance, because the limit would otherwise settle beyond it.
        let left = ((TOLERANCE - ratios / samples) / (TOLERANCE - 1.0)).clamp(0.0, 1.0);
        let next = self.limit * gradient + (self.limit / 20.0 + 1.0) * left;
        self.limit = bounded(self.limit * (1.0 - SMOOTHING) + next * SMOOTHING);
    }
}

impl CostClass {
    /// Ends a window in which requests of this class took `short` on average. The long mean covers `rising_windows`
    /// if it rises, and [`LONG_WINDOWS`] if it falls.
    fn update(&mut self, short: f64, rising_windows: f64) {
        (self.samples, self.nanos) = (0, 0.0);
        if self.long == 0.0 {
            self.long = short;
        }
        self.long += (short - self.long) / if short > self.long { rising_windows } else { LONG_WINDOWS };
        if self.long / short > 2.0 {
            // The upstream was slow for a long time and is fast again. Adapt faster than the window would.
            self.long *= 0.9;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::start;

    /// Simulates an upstream that serves `capacity` concurrent requests in 10 ms each. More requests wait for each
    /// other inside it. The limit is always used up. Returns the limit after each second.
    fn run(limit: &mut AdaptiveLimit, from: Instant, capacity: f64, seconds: u32) -> Vec<u32> {
        run_at_distance(limit, from, capacity, seconds, Duration::ZERO)
    }

    /// Does the same, but each request also takes `round_trip`, whatever the load is.
    fn run_at_distance(
        limit: &mut AdaptiveLimit,
        from: Instant,
        capacity: f64,
        seconds: u32,
        round_trip: Duration,
    ) -> Vec<u32> {
        let mut now = from;
        let mut each_second = Vec::new();
        for second in 1..=seconds {
            while now < from + Duration::from_secs(1) * second {
                let in_flight = limit.limit();
                let duration = round_trip + Duration::from_secs_f64(0.010 * (f64::from(in_flight) / capacity).max(1.0));
                now += duration / in_flight;
                limit.record(now, duration, 125, in_flight, UpstreamOutcome::Served);
            }
            each_second.push(limit.limit());
        }
        each_second
    }

    #[test]
    fn the_limit_settles_a_little_above_the_upstreams_capacity() {
        for capacity in [40.0, 100.0, 300.0] {
            let mut limit = AdaptiveLimit::new(GradientConfig::default());
            let limits = run(&mut limit, start(), capacity, 60);
            let settled = f64::from(*limits.last().expect("a limit"));
            assert!(settled >= capacity && settled <= capacity * 1.5 + 20.0, "{capacity}: {limits:?}");
        }
    }

    #[test]
    fn a_long_overload_does_not_become_the_baseline() {
        let mut limit = AdaptiveLimit::new(GradientConfig::default());
        let first = run(&mut limit, start(), 100.0, 20);
        let later = run(&mut limit, start() + Duration::from_secs(60), 100.0, 120);
        let (first, later) = (*first.last().expect("one"), *later.last().expect("one"));
        assert!(later <= first + first / 4, "{first} after 20 s, {later} after 120 s more");
    }

    #[test]
    fn the_limit_falls_with_a_slow_upstream_and_rises_after_recovery() {
        let mut limit = AdaptiveLimit::new(GradientConfig::default());
        let begin = start();
        let good = *run(&mut limit, begin, 300.0, 60).last().expect("one");
        let bad = *run(&mut limit, begin + Duration::from_secs(100), 50.0, 10).last().expect("one");
        assert!(bad < good / 2, "{good} then {bad}");
        let again = *run(&mut limit, begin + Duration::from_secs(200), 300.0, 20).last().expect("one");
        assert!(again > good * 8 / 10, "{good} then {bad} then {again}");
    }

    #[test]
    fn the_limit_returns_if_the_upstream_is_slower_whatever_the_load_is() {
        let (begin, mut limit) = (start(), AdaptiveLimit::new(GradientConfig::default()));
        run(&mut limit, begin, 100.0, 20);
        let limits =
            run_at_distance(&mut limit, begin + Duration::from_secs(21), 100.0, 120, Duration::from_millis(30));
        assert!(limits[20..].iter().all(|limit| (70..=170).contains(limit)), "{limits:?}");
    }

    #[test]
    fn the_limit_of_an_upstream_that_is_overloaded_at_the_lowest_one_stays_low() {
        let (begin, mut limit) = (start(), AdaptiveLimit::new(GradientConfig::default()));
        run(&mut limit, begin, 100.0, 20);
        let limits = run(&mut limit, begin + Duration::from_secs(21), 5.0, 120);
        assert!(limits[10..].iter().all(|limit| *limit < 30), "{limits:?}");
    }

    #[test]
    fn a_limit_that_is_not_used_does_not_grow() {
        let (begin, mut limit) = (start(), AdaptiveLimit::new(GradientConfig::default()));
        for step in 0..10_000u32 {
            limit.record(
                begin + Duration::from_millis(1) * step,
                Duration::from_millis(10),
                125,
                5,
                UpstreamOutcome::Served,
            );
        }
        assert_eq!(limit.limit(), GradientConfig::default().initial);
    }

    #[test]
    fn an_overload_error_lowers_the_limit_at_once() {
        let (begin, mut limit) =
            (start(), AdaptiveLimit::new(GradientConfig { initial: 100, ..GradientConfig::default() }));
        limit.record(begin, Duration::from_millis(1), 125, 100, UpstreamOutcome::Overloaded);
        let changed = limit.record(
            begin + Duration::from_millis(100),
            Duration::from_millis(1),
            125,
            100,
            UpstreamOutcome::Served,
        );
        assert_eq!(changed, Some(90));
    }

    #[test]
    fn lists_after_gets_are_not_taken_for_overload() {
        let (begin, mut limit) =
            (start(), AdaptiveLimit::new(GradientConfig { initial: 100, ..GradientConfig::default() }));
        let mut now = begin;
        for (millis, units) in [(2u64, 125u64), (300, 9_125)] {
            for _ in 0..20_000 {
                now += Duration::from_micros(100);
                limit.record(now, Duration::from_millis(millis), units, 80, UpstreamOutcome::Served);
            }
        }
        assert!(limit.limit() >= 100, "{}", limit.limit());
    }
}
