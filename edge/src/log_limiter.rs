//! Limits log lines that a client or a lasting fault can cause at any rate.

use std::{
    num::NonZeroU32,
    sync::atomic::{AtomicU64, Ordering},
};

use governor::{
    Quota, RateLimiter,
    clock::{Clock, DefaultClock},
    middleware::NoOpMiddleware,
    state::{InMemoryState, NotKeyed},
};

/// The `tracing` target of warnings whose caller limits and counts them. The logger limits all other warnings.
pub const ALREADY_LIMITED: &str = "already_limited";

/// The rate limit for one kind of log line.
#[derive(Debug)]
pub struct LogLimiter<C: Clock = DefaultClock> {
    lines: RateLimiter<NotKeyed, InMemoryState, C, NoOpMiddleware<C::Instant>>,
    /// The number of lines that were left out since the last one.
    suppressed: AtomicU64,
}

impl LogLimiter {
    /// Creates a limiter that admits `burst` lines at once, and then `per_second` lines each second.
    pub fn new(per_second: NonZeroU32, burst: NonZeroU32) -> LogLimiter {
        LogLimiter::with_clock(Quota::per_second(per_second).allow_burst(burst), DefaultClock::default())
    }

    /// Creates a limiter that admits one line each minute.
    pub fn once_a_minute() -> LogLimiter {
        LogLimiter::with_clock(Quota::per_minute(NonZeroU32::MIN), DefaultClock::default())
    }
}

impl<C: Clock> LogLimiter<C> {
    fn with_clock(quota: Quota, clock: C) -> LogLimiter<C> {
        LogLimiter { lines: RateLimiter::direct_with_clock(quota, clock), suppressed: AtomicU64::new(0) }
    }

    /// Returns `None` if a line must be left out. Otherwise returns the number of lines that were left out before it.
    pub fn admit(&self) -> Option<u64> {
        if self.lines.check().is_err() {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(self.suppressed.swap(0, Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use governor::clock::FakeRelativeClock;

    use super::*;

    #[test]
    fn lines_beyond_the_limit_are_counted() {
        let clock = FakeRelativeClock::default();
        let limiter = LogLimiter::with_clock(Quota::per_second(NonZeroU32::new(10).unwrap()), clock.clone());
        let lines = (0..1_000).filter_map(|_| limiter.admit()).collect::<Vec<_>>();
        assert_eq!(lines, [0; 10]);
        clock.advance(Duration::from_secs(1));
        assert_eq!(limiter.admit(), Some(990));
    }
}
