//! How long the check of a quota may delay a write.

use std::time::Duration;

use forebay_policies::Mode;
use tokio::time::Instant;

use crate::admission::wait_limit;

/// How long a quota in Shadow mode may delay a write to a near member.
const SHADOW_MAX: Duration = Duration::from_millis(100);
/// The most reads that a write usually waits for, one after the other.
const READS_IN_A_ROW: u32 = 3;

/// Returns the time by which a write must be decided. The reads at a distant member get their round trips on top of the
/// usual wait, as long as one round trip is left for the write.
pub(super) fn decision_deadline(mode: Mode, now: Instant, deadline: Option<Instant>, round_trip: Duration) -> Instant {
    let wait = wait_limit(now, deadline);
    let usual = now + if mode == Mode::Shadow { wait.min(SHADOW_MAX) } else { wait };
    let spare = deadline.map_or(Duration::MAX, |at| at.saturating_duration_since(usual).saturating_sub(round_trip));
    usual + spare.min(READS_IN_A_ROW * round_trip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_distant_member_gets_more_time_to_count() {
        let (now, ms) = (Instant::now(), Duration::from_millis);
        let time =
            |timeout, round_trip| decision_deadline(Mode::Enforce, now, Some(now + ms(timeout)), ms(round_trip)) - now;
        assert_eq!([time(1000, 0), time(1000, 150), time(400, 150), time(100, 150)], [250, 700, 250, 25].map(ms));
        let unlimited = |mode| decision_deadline(mode, now, None, ms(100)) - now;
        assert_eq!([Mode::Enforce, Mode::Shadow].map(unlimited), [2300, 400].map(ms));
    }
}
