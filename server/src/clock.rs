//! The source of time for a member.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// A monotonic clock. Clones share the same clock.
#[derive(Clone, Debug, Default)]
pub enum Clock {
    /// The clock of the operating system.
    #[default]
    System,
    /// A clock that a simulation moves.
    #[cfg(test)]
    Simulated(std::sync::Arc<parking_lot::Mutex<Instant>>),
}

impl Clock {
    /// Returns the current time, which never goes back.
    pub fn now(&self) -> Instant {
        match self {
            Clock::System => Instant::now(),
            #[cfg(test)]
            Clock::Simulated(now) => *now.lock(),
        }
    }
}

/// Work that takes longer than this many times its CPU time was stalled, and has not only shared a core.
const SLOWDOWN_MAX: u32 = 8;

/// Returns the result of CPU-bound `work`, and its duration without stalls of the process. Use this for a duration that
/// decides how long a later pause is, because that pause would repeat a stall.
pub(crate) fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let (began, cpu_time_before) = (Instant::now(), cpu_time());
    (work(), began.elapsed().min(cpu_time().saturating_sub(cpu_time_before) * SLOWDOWN_MAX))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn a_duration_counts_work_and_leaves_out_a_stall() {
        let stall = Duration::from_secs(1);
        let (_, took) = timed(|| (std::thread::sleep(stall), bcrypt::hash("secret", 4)));
        assert!((Duration::from_micros(100)..stall).contains(&took), "{took:?}");
    }

    #[test]
    fn a_simulated_clock_shows_the_time_that_was_set() {
        let start = Instant::now();
        let hand = Arc::new(Mutex::new(start));
        let clock = Clock::Simulated(hand.clone());
        assert_eq!(clock.now(), start);
        *hand.lock() += Duration::from_secs(3600);
        assert_eq!(clock.now() - start, Duration::from_secs(3600));
    }
}
