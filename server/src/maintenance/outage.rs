//! Remembers when this member was last unable to serve. A gateway in the same process asks, to tell an outage from
//! overload.

use std::time::{Duration, Instant};

/// The shortest pause that counts as a halt. It is also at least one election timeout.
const HALT_MIN: Duration = Duration::from_secs(1);

/// The times of a member's last outages.
#[derive(Debug)]
pub(crate) struct Outages {
    halt_min: Duration,
    /// True for a new member until it has a leader. It has no clients yet that could miss one.
    is_new: bool,
    /// The term of the last known leader.
    term: Option<u64>,
    observed_at: Instant,
    leaderless_at: Option<Instant>,
    halted_at: Option<Instant>,
}

impl Outages {
    pub(crate) fn new(now: Instant, election_timeout: Duration, is_restart: bool) -> Outages {
        let halt_min = HALT_MIN.max(election_timeout);
        Outages { halt_min, is_new: !is_restart, term: None, observed_at: now, leaderless_at: None, halted_at: None }
    }

    /// Records the term of the current leader, if there is one, and the time since the raft thread's last step. Must be
    /// called at short intervals, because a gap means that the process was paused.
    pub(crate) fn observe(&mut self, now: Instant, term: Option<u64>, raft_pause: Duration) {
        if self.has_lost_leader(term) {
            self.leaderless_at = Some(now);
        }
        if !self.is_new && (raft_pause >= self.halt_min || self.has_gap(now)) {
            self.halted_at = Some(now);
        }
        self.is_new &= term.is_none();
        (self.term, self.observed_at) = (term, now);
    }

    /// Returns true if the member had no leader within this period. `term` is that of the current leader, because
    /// calls that waited for an election end before the next `observe`.
    pub(crate) fn was_leaderless_within(&self, now: Instant, term: Option<u64>, period: Duration) -> bool {
        self.has_lost_leader(term) || self.leaderless_at.is_some_and(|at| now <= at + period)
    }

    /// Returns true if the raft thread or the whole process stood still within this period.
    pub(crate) fn has_halted_within(&self, now: Instant, period: Duration) -> bool {
        // After a pause of the process, this may be called before `observe`.
        self.has_gap(now) || self.halted_at.is_some_and(|at| now <= at + period)
    }

    /// An election may begin and end between two observations, so a new term counts too.
    fn has_lost_leader(&self, term: Option<u64>) -> bool {
        !self.is_new && (term.is_none() || term != self.term)
    }

    fn has_gap(&self, now: Instant) -> bool {
        now >= self.observed_at + self.halt_min
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Lets seconds pass with a working raft thread. Returns if there was no leader or a halt in the last five.
    fn pass(outages: &mut Outages, seconds: u32, term: Option<u64>) -> (bool, bool) {
        for _ in 0..seconds * 10 {
            outages.observe(outages.observed_at + SECOND / 10, term, Duration::ZERO);
        }
        let now = outages.observed_at;
        (outages.was_leaderless_within(now, term, 5 * SECOND), outages.has_halted_within(now, 5 * SECOND))
    }

    #[test]
    fn only_the_first_election_of_a_new_member_is_no_outage() {
        let mut outages = Outages::new(Instant::now(), SECOND, false);
        assert_eq!(pass(&mut outages, 2, None), (false, false));
        assert_eq!(pass(&mut outages, 1, Some(2)), (false, false));
        assert_eq!(pass(&mut outages, 9, None), (true, false));
        assert_eq!(pass(&mut outages, 4, Some(3)), (true, false));
        assert_eq!(pass(&mut outages, 2, Some(3)), (false, false));
        assert_eq!(pass(&mut outages, 0, Some(4)), (true, false), "an election since the last observation");
        assert_eq!(pass(&mut outages, 1, Some(4)), (true, false), "an election between two observations");
        assert_eq!(pass(&mut Outages::new(Instant::now(), SECOND, true), 1, Some(2)), (true, false), "a restart");
    }

    #[test]
    fn a_pause_of_the_process_or_of_the_raft_thread_is_a_halt() {
        let mut outages = Outages::new(Instant::now(), SECOND, false);
        assert_eq!(pass(&mut outages, 1, Some(2)), (false, false));
        let resumed_at = outages.observed_at + 3 * SECOND;
        assert!(outages.has_halted_within(resumed_at, 5 * SECOND));
        outages.observe(resumed_at, Some(2), Duration::ZERO);
        assert_eq!(pass(&mut outages, 4, Some(2)), (false, true));
        assert_eq!(pass(&mut outages, 2, Some(2)), (false, false));
        outages.observe(outages.observed_at, Some(2), SECOND);
        assert_eq!(pass(&mut outages, 1, Some(2)), (false, true));
    }
}
