//! Refuses requests that the upstream would refuse because of overload. It is the client-side throttling of Google's
//! SRE book.
//!
//! While the upstream accepts all requests, all are sent. The more it refuses, the more are refused here, up to a
//! maximum. So some requests are always sent, and show when the upstream has recovered.

use std::time::{Duration, Instant};

/// The parameters of a [`Throttle`], as in Envoy's admission control.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ThrottleConfig {
    /// The time for which requests count.
    pub window: Duration,
    /// The fraction of requests that a healthy upstream accepts.
    pub threshold: f64,
    /// The maximum fraction of refused requests.
    pub refused_part_max: f64,
    /// Minimum number of requests in the window before any are refused.
    pub requests_min: u64,
}

impl Default for ThrottleConfig {
    fn default() -> ThrottleConfig {
        ThrottleConfig { window: Duration::from_secs(30), threshold: 0.95, refused_part_max: 0.8, requests_min: 50 }
    }
}

/// The recent requests to one upstream.
#[derive(Debug)]
pub struct Throttle {
    config: ThrottleConfig,
    /// The window in slots. The oldest slot is reused for the next period.
    slots: [ThrottleSlot; SLOTS],
    /// The index of the newest slot, and the time when it ends.
    newest: Option<(usize, Instant)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ThrottleSlot {
    requests: u64,
    accepted: u64,
}

const SLOTS: usize = 10;

impl Throttle {
    /// Creates a throttle without requests.
    pub fn new(config: ThrottleConfig) -> Throttle {
        Throttle { config, slots: [ThrottleSlot::default(); SLOTS], newest: None }
    }

    /// The fraction of requests that must be refused now. The caller selects them at random.
    pub fn refused_part(&mut self, now: Instant) -> f64 {
        let sums = self.sums(now);
        if sums.requests < self.config.requests_min {
            return 0.0;
        }
        let (requests, accepted) = (sums.requests as f64, sums.accepted as f64);
        let part = (requests - accepted / self.config.threshold) / (requests + 1.0);
        part.clamp(0.0, self.config.refused_part_max)
    }

    /// Records requests that were accepted, or refused because of overload. Responses with any other error count as
    /// accepted.
    pub fn record(&mut self, now: Instant, requests: u64, accepted: bool) {
        let slot = self.slot(now);
        slot.requests += requests;
        slot.accepted += if accepted { requests } else { 0 };
    }

    fn sums(&mut self, now: Instant) -> ThrottleSlot {
        self.slot(now);
        self.slots.iter().fold(ThrottleSlot::default(), |sum, slot| ThrottleSlot {
            requests: sum.requests + slot.requests,
            accepted: sum.accepted + slot.accepted,
        })
    }

    /// The slot for `now`. Slots that were skipped are cleared.
    fn slot(&mut self, now: Instant) -> &mut ThrottleSlot {
        let at = match self.newest {
            Some((at, end)) if now < end => at,
            newest => self.advance(now, newest),
        };
        &mut self.slots[at]
    }

    fn advance(&mut self, now: Instant, newest: Option<(usize, Instant)>) -> usize {
        let width = self.config.window / SLOTS as u32;
        let (mut at, mut end) = newest.unwrap_or((0, now + width));
        if now >= end + width * (SLOTS as u32 - 1) {
            (self.slots, end) = ([ThrottleSlot::default(); SLOTS], now + width);
        }
        while now >= end {
            (at, end) = ((at + 1) % SLOTS, end + width);
            self.slots[at] = ThrottleSlot::default();
        }
        self.newest = Some((at, end));
        at
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::testing::start;

    /// Sends 1,000 requests a second to an upstream that accepts `capacity` of them. Returns the number that was sent
    /// to it in the last second.
    fn offer(throttle: &mut Throttle, random: &mut StdRng, from: Instant, capacity: u32, seconds: u32) -> u32 {
        let mut sent = 0;
        for second in 0..seconds {
            sent = 0;
            for step in 0..1_000 {
                let now = from + Duration::from_secs(1) * second + Duration::from_millis(1) * step;
                if random.random::<f64>() >= throttle.refused_part(now) {
                    sent += 1;
                    throttle.record(now, 1, sent <= capacity);
                }
            }
        }
        sent
    }

    #[test]
    fn only_an_overloaded_upstream_is_throttled() {
        let (begin, mut random) = (start(), StdRng::seed_from_u64(7));
        let mut throttle = Throttle::new(ThrottleConfig::default());
        assert_eq!(offer(&mut throttle, &mut random, begin, 1_000, 40), 1_000);
        // At most 80 % are refused here.
        let sick = offer(&mut throttle, &mut random, begin + Duration::from_secs(40), 0, 60);
        assert!((150..=250).contains(&sick), "{sick}");
        let recovered = offer(&mut throttle, &mut random, begin + Duration::from_secs(100), 1_000, 60);
        assert!(recovered >= 990, "{recovered}");
    }
}
