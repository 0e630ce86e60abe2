//! Decides from measurements when a member warns of its memory, and when it refuses new data.

use std::time::{Duration, Instant};

use super::{MemoryLimit, THROTTLE_PERCENT};

/// The parts of the limit that keys may take before the member warns, and before it refuses new data.
pub(super) const KEYS_HIGH_PERCENT: u64 = 55;
pub(super) const KEYS_FULL_PERCENT: u64 = 70;
/// Memory also counts as full if the process stays at this part of the limit, because watchers and connections take
/// memory too.
const FULL_PERCENT: u64 = 93;
/// A shorter shortage does not count, because an eviction may still end it.
const SHORTAGE_MAX: Duration = Duration::from_secs(10);

/// How much memory is left when all values that may be evicted are evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum MemoryPressure {
    /// Enough.
    Low = 0,
    /// Little: keys use most of the memory, or the process stays near its limit without its values.
    High = 1,
    /// None: new data is refused.
    Full = 2,
}

/// The memory of a member at one moment, in bytes.
pub(super) struct MemoryUsage {
    /// The whole process.
    pub(super) used: u64,
    /// Keys and leases.
    pub(super) keys: u64,
    /// The process without the values that an eviction can free.
    pub(super) unevictable: u64,
}

/// Remembers since when memory has been short.
#[derive(Default)]
pub(super) struct PressureTracker {
    nearly_full_since: Option<Instant>,
    throttled_since: Option<Instant>,
}

impl PressureTracker {
    /// Adds a measurement, and returns the pressure.
    pub(super) fn update(&mut self, limit: &MemoryLimit, usage: &MemoryUsage, now: Instant) -> MemoryPressure {
        let lasts = |since: &mut Option<Instant>, is_short: bool| {
            *since = is_short.then(|| since.unwrap_or(now));
            since.is_some_and(|since| now - since >= SHORTAGE_MAX)
        };
        let stays_full = lasts(&mut self.nearly_full_since, usage.used >= limit.part(FULL_PERCENT));
        // With a small limit or many watchers, the process is nearly full before keys take their part.
        let stays_throttled = lasts(&mut self.throttled_since, usage.unevictable >= limit.part(THROTTLE_PERCENT));
        if stays_full || usage.keys >= limit.part(KEYS_FULL_PERCENT) {
            MemoryPressure::Full
        } else if stays_throttled || usage.keys >= limit.part(KEYS_HIGH_PERCENT) {
            MemoryPressure::High
        } else {
            MemoryPressure::Low
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MemoryPressure::*, *};

    /// Returns the pressure after each measurement of used memory, keys and values, in percent. They are 5 s apart.
    fn pressures<const N: usize>(measurements: [(u64, u64, u64); N]) -> [MemoryPressure; N] {
        let (limit, mut tracker, mut now) = (MemoryLimit::new(Some(100)), PressureTracker::default(), Instant::now());
        measurements.map(|(used, keys, values)| {
            now += Duration::from_secs(5);
            tracker.update(&limit, &MemoryUsage { used, keys, unevictable: used - values }, now)
        })
    }

    #[test]
    fn keys_count_at_once() {
        assert_eq!(pressures([(80, 54, 0), (80, 55, 0), (80, 70, 0), (80, 54, 0)]), [Low, High, Full, Low]);
    }

    #[test]
    fn a_process_that_grows_for_other_reasons_warns_before_it_refuses() {
        let (throttled, full) = ((89, 30, 0), (94, 30, 0));
        assert_eq!(pressures([throttled, throttled, full, full, full]), [Low, Low, High, High, Full]);
    }

    #[test]
    fn values_and_short_peaks_cause_no_warning() {
        assert_eq!(pressures([(90, 30, 20); 4]), [Low; 4]);
        assert_eq!(pressures([(95, 30, 0), (95, 30, 0), (80, 30, 0), (95, 30, 0)]), [Low; 4]);
    }
}
