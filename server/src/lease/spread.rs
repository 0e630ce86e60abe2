//! Spreads the expiry of leases after a change of leaders. Otherwise many leases could expire at once, and each revoke
//! costs a log entry.

use std::time::Duration;

/// The number of revokes that a leader carries out in a second.
const REVOKES_PER_SECOND: usize = 1000;
/// The number of leases that may expire in a second. Lower than [`REVOKES_PER_SECOND`], so that other leases that
/// expire meanwhile are not late.
const ENDS_PER_SECOND: usize = REVOKES_PER_SECOND * 3 / 4;

/// Returns the delay for each lease. `ends` are the remaining times of the leases, ascending. The rule is etcd's.
pub(super) fn delays(ends: impl ExactSizeIterator<Item = Duration>) -> Vec<Duration> {
    if ends.len() < REVOKES_PER_SECOND {
        return vec![Duration::ZERO; ends.len()];
    }
    let (mut base, mut next, mut count) = (Duration::ZERO, None, 0);
    let delay = |left: Duration| {
        if next.is_none_or(|next| left > next) {
            (base, next, count) = (left, Some(left + Duration::from_secs(1)), 1);
            return Duration::ZERO;
        }
        count += 1;
        if count <= ENDS_PER_SECOND {
            return Duration::ZERO;
        }
        // A lease that ends later in this second needs that much less delay.
        let late = Duration::from_secs(1).mul_f64(count as f64 / ENDS_PER_SECOND as f64);
        let delay = late.saturating_sub(left - base);
        next = Some(base + delay);
        delay
    };
    ends.map(delay).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_leases_are_not_delayed() {
        assert!(delays(vec![Duration::from_secs(10); 999].into_iter()).iter().all(Duration::is_zero));
    }

    #[test]
    fn expiries_per_second_stay_within_the_revoke_rate() {
        let ends: Vec<_> = (0..10_000).map(|n| Duration::from_secs(10 + n / 5000)).collect();
        let mut by_second = [0; 60];
        for (end, delay) in ends.iter().zip(delays(ends.iter().copied())) {
            by_second[(*end + delay).as_secs() as usize] += 1;
        }
        assert!(by_second.iter().all(|count| *count <= 2 * REVOKES_PER_SECOND), "{by_second:?}");
    }
}
