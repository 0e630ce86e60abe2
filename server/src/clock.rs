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

/// Returns the result of `work`, and its CPU time. Use this for a duration that decides how long a later pause is. The
/// time on the clock includes stalls of the process, and the pause would repeat them.
pub(crate) fn with_cpu_time<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let began = now();
    (work(), now().saturating_sub(began))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn cpu_time_counts_work_and_leaves_out_a_stall() {
        let stall = Duration::from_millis(300);
        let (_, took) = with_cpu_time(|| (std::thread::sleep(stall), bcrypt::hash("secret", 4)));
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
