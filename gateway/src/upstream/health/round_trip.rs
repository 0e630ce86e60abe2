//! Estimates how far away a member is, so that time limits which suit a data centre also work across continents.

use std::{
    sync::atomic::{AtomicU32, AtomicUsize, Ordering},
    time::Duration,
};

/// The shortest of this many measurements counts. A member that has paused answers up to three calls late at once.
const SAMPLES: usize = 4;

/// The time that a member needs to answer the smallest call.
#[derive(Debug)]
pub(crate) struct RoundTrip {
    /// The last measurements in microseconds; `u32::MAX` where there is none yet.
    samples: [AtomicU32; SAMPLES],
    next: AtomicUsize,
}

impl Default for RoundTrip {
    fn default() -> RoundTrip {
        RoundTrip { samples: [const { AtomicU32::new(u32::MAX) }; SAMPLES], next: AtomicUsize::new(0) }
    }
}

impl RoundTrip {
    pub(crate) fn record(&self, sample: Duration) {
        let slot = self.next.fetch_add(1, Ordering::Relaxed) % SAMPLES;
        self.samples[slot].store(u32::try_from(sample.as_micros()).unwrap_or(u32::MAX), Ordering::Relaxed);
    }

    /// Returns the estimate; zero before the first measurement.
    pub(crate) fn get(&self) -> Duration {
        let shortest = self.samples.iter().map(|sample| sample.load(Ordering::Relaxed)).min();
        Duration::from_micros(shortest.filter(|micros| *micros < u32::MAX).unwrap_or(0).into())
    }

    /// Returns a time limit for this member, from the limit for one that is near.
    pub(crate) fn extend(&self, limit: Duration) -> Duration {
        limit + 2 * self.get()
    }
}
