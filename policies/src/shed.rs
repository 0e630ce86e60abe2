//! Selects the requests to refuse first when the overload lasts. The algorithm is WeChat's DAGOR.
//!
//! Every request has a rank: its class, then the cohort of its flow within the class. The shedder admits all ranks up
//! to a cursor. While requests wait too long in the queues, the cursor is lowered to admit 5 % fewer requests.
//! Otherwise it is raised to admit 1 % more. Only whole cohorts are refused, so all requests of a client succeed or
//! fail together. The order of the cohorts changes every hour.

use std::time::{Duration, Instant};

use crate::classify::GOLDEN;

/// Number of classes. Class 0 is refused last.
pub const CLASSES: usize = 16;
/// Number of cohorts in each class.
pub const COHORTS: usize = 128;

/// A round ends after this time, or after this number of requests.
const ROUND: Duration = Duration::from_secs(1);
const ROUND_REQUESTS: u64 = 2_000;

/// Admits as many requests as the upstream can serve, the most important first.
#[derive(Debug)]
pub struct LoadShedder {
    /// A mean wait above this means overload.
    wait_max: Duration,
    /// Ranks up to this one are admitted.
    cursor: usize,
    /// Number of requests in this round by rank, including refused ones.
    arrived: Vec<u64>,
    round: ShedRound,
}

#[derive(Debug, Default)]
struct ShedRound {
    /// The end of the round, set by its first request.
    end: Option<Instant>,
    arrived: u64,
    admitted: u64,
    waited: u64,
    wait_nanos: u128,
}

/// The cohort of a flow in this hour. Hours may be counted from any start.
pub fn cohort(flow: u64, hour: u64) -> usize {
    // A flow is already a hash.
    let mixed = (flow ^ hour.wrapping_mul(GOLDEN)).wrapping_mul(GOLDEN);
    (mixed >> (u64::BITS - COHORTS.ilog2())) as usize
}

impl LoadShedder {
    /// Creates a shedder that admits all requests. A mean wait above `wait_max` means overload. DAGOR uses 20 ms. With
    /// a low value, clients that wait for each response before the next request are refused, although a little patience
    /// would be enough.
    pub fn new(wait_max: Duration) -> LoadShedder {
        let arrived = vec![0; CLASSES * COHORTS];
        LoadShedder { wait_max, cursor: CLASSES * COHORTS - 1, arrived, round: ShedRound::default() }
    }

    /// Returns true if a request of this class and [`cohort`] is admitted. Class 0 is the most important.
    pub fn admits(&mut self, now: Instant, class: usize, cohort: usize) -> bool {
        let rank = class.min(CLASSES - 1) * COHORTS + cohort.min(COHORTS - 1);
        self.arrived[rank] += 1;
        self.round.arrived += 1;
        let admitted = rank <= self.cursor;
        self.round.admitted += u64::from(admitted);
        self.end_round_if_due(now);
        admitted
    }

    /// Records that this number of admitted requests have each waited this long for their seats.
    pub fn record(&mut self, now: Instant, requests: u64, wait: Duration) {
        self.round.waited += requests;
        self.round.wait_nanos += wait.as_nanos() * u128::from(requests);
        self.end_round_if_due(now);
    }

    /// Returns true if some requests are refused.
    pub fn is_shedding(&self) -> bool {
        self.cursor < CLASSES * COHORTS - 1
    }

    fn end_round_if_due(&mut self, now: Instant) {
        if now < *self.round.end.get_or_insert_with(|| now + ROUND) && self.round.arrived < ROUND_REQUESTS {
            return;
        }
        let round = std::mem::take(&mut self.round);
        let overloaded = round.waited > 0 && round.wait_nanos / u128::from(round.waited) > self.wait_max.as_nanos();
        // Admit 5 % fewer requests than in this round, or 1 % more.
        if overloaded {
            let due = round.admitted * 95 / 100;
            let mut admitted = round.admitted;
            while admitted > due && self.cursor >= COHORTS {
                admitted -= self.arrived[self.cursor];
                self.cursor -= 1;
            }
        } else {
            let due = round.admitted + (round.arrived / 100).max(1);
            let mut admitted = round.admitted;
            while admitted < due && self.is_shedding() {
                self.cursor += 1;
                admitted += self.arrived[self.cursor];
            }
        }
        self.arrived.fill(0);
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::testing::start;

    /// Sends 1,000 requests a second to an upstream that serves `capacity` of them and lets the others wait. A tenth
    /// has class 0, the others have class 2. Returns the numbers that were admitted of each in the last second.
    fn offer(shedder: &mut LoadShedder, from: Instant, capacity: f64, seconds: u32) -> (u32, u32) {
        let mut random = StdRng::seed_from_u64(11);
        let (mut backlog, mut important, mut others) = (0.0f64, 0, 0);
        for step in 0..seconds * 1_000 {
            if step % 1_000 == 0 {
                (important, others) = (0, 0);
            }
            let now = from + Duration::from_millis(1) * step;
            backlog = (backlog - capacity / 1_000.0).max(0.0);
            let class = if random.random_range(0..10) == 0 { 0 } else { 2 };
            if shedder.admits(now, class, random.random_range(0..COHORTS)) {
                *(if class == 0 { &mut important } else { &mut others }) += 1;
                shedder.record(now, 1, Duration::from_secs_f64(backlog / capacity));
                // The queues are limited to this length.
                backlog = (backlog + 1.0).min(200.0);
            }
        }
        (important, others)
    }

    #[test]
    fn less_important_classes_are_shed_first_and_recover() {
        let (begin, mut shedder) = (start(), LoadShedder::new(Duration::from_millis(20)));
        let (important, others) = offer(&mut shedder, begin, 500.0, 60);
        assert!(important >= 80, "{important} of about 100 of the important");
        assert!((300..=500).contains(&others), "{others} of about 900");
        offer(&mut shedder, begin + Duration::from_secs(60), 2_000.0, 120);
        assert!(!shedder.is_shedding());
    }

    #[test]
    fn the_most_important_class_is_never_refused() {
        let (begin, mut shedder) = (start(), LoadShedder::new(Duration::from_millis(20)));
        offer(&mut shedder, begin, 10.0, 60);
        assert!((0..COHORTS).all(|cohort| shedder.admits(begin + Duration::from_secs(60), 0, cohort)));
    }

    #[test]
    fn the_order_of_cohorts_changes_every_hour() {
        let cohorts: Vec<usize> = (0..24).map(|hour| cohort(42, hour)).collect();
        assert!(cohorts.iter().any(|cohort| *cohort != cohorts[0]));
        assert!(cohorts.iter().all(|cohort| *cohort < COHORTS));
    }
}
