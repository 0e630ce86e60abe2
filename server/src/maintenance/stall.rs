//! Notices that the raft thread is blocked, which nearly always means that it waits for a disk.
//!
//! The thread cannot report that itself, and latency metrics count only calls that have returned. Meanwhile the member
//! would seem healthy, and would name a leader that it no longer hears.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use tokio::time::sleep;

use crate::{member::Member, raft::RaftActivity};

/// How often the thread is looked at.
const INTERVAL: Duration = Duration::from_millis(100);
/// The shortest pause that counts as a stall. It is also at least two election timeouts.
const STALL_MIN: Duration = Duration::from_secs(2);
/// A member that waits for a defragmentation keeps its leader this long, so that clients do not give up their watches.
const DEFRAGMENT_WAIT_MAX: Duration = Duration::from_secs(30);
/// After this time, health checks that need raft fail.
const STALL_UNHEALTHY: Duration = Duration::from_secs(5);
/// While the thread is blocked, each lease keeps at least this time, so that its client can renew it afterwards.
const LEASE_GRACE: Duration = Duration::from_secs(1);
const LESSOR_WAIT_MAX: Duration = Duration::from_millis(5);
/// The text of the log line and of the failed health check.
pub(crate) const STALLED: &str = "this member is stalled, probably because of its disk";

/// The consequences of a stall for the rest of the member.
#[derive(Debug, Default)]
pub(crate) struct StallState {
    is_left_behind: AtomicBool,
    is_unhealthy: AtomicBool,
}

impl StallState {
    /// Returns true while the raft thread is stalled and a leader works on without it.
    pub(crate) fn is_left_behind(&self) -> bool {
        self.is_left_behind.load(Ordering::Relaxed)
    }

    /// Returns true while health checks that need raft must fail.
    pub(crate) fn is_unhealthy(&self) -> bool {
        self.is_unhealthy.load(Ordering::Relaxed)
    }
}

/// Measures stalls by counting its own intervals. So a pause of the whole process is no stall.
struct StallDetector {
    election_timeout: Duration,
    stall_min: Duration,
    last: RaftActivity,
    since_progress: Duration,
    since_heartbeat: Duration,
    /// The number of pauses so far. It wraps around.
    pauses: u8,
}

impl StallDetector {
    fn new(election_timeout: Duration, activity: RaftActivity) -> StallDetector {
        let stall_min = STALL_MIN.max(2 * election_timeout);
        StallDetector {
            election_timeout,
            stall_min,
            last: activity,
            since_progress: Duration::ZERO,
            since_heartbeat: stall_min,
            pauses: 0,
        }
    }

    /// Records the activity after one more interval.
    fn observe(&mut self, activity: RaftActivity) {
        let aged = |age: Duration, is_unchanged: bool| if is_unchanged { age + INTERVAL } else { Duration::ZERO };
        let was_paused = self.pause().is_some();
        self.since_progress = aged(self.since_progress, activity.steps == self.last.steps);
        self.since_heartbeat = aged(self.since_heartbeat, activity.heartbeats == self.last.heartbeats);
        self.last = activity;
        self.pauses = self.pauses.wrapping_add(u8::from(self.pause().is_some() && !was_paused));
    }

    /// The number of the current pause, once it has lasted for an election timeout.
    fn pause(&self) -> Option<u8> {
        (self.since_progress >= self.election_timeout).then_some(self.pauses)
    }

    fn stall(&self) -> Option<Duration> {
        Some(self.since_progress).filter(|pause| *pause >= self.stall_min)
    }

    /// Returns true if a leader works on without this member. If all disks stall, clients have nowhere better to go.
    fn is_left_behind(&self, is_defragmenting: bool) -> bool {
        let is_excused = is_defragmenting && self.since_progress < DEFRAGMENT_WAIT_MAX;
        self.stall().is_some() && !is_excused && self.since_heartbeat < self.stall_min / 2
    }
}

/// Keeps the member's metric and state of stalls current, records its outages, and keeps leases from expiring
/// during a stall. Ends when the member stops.
pub(crate) async fn watch_raft_thread(member: Member) {
    let work = async {
        member.0.raft.replayed().await;
        let mut detector = StallDetector::new(member.config().election_timeout, member.0.raft.activity());
        loop {
            sleep(INTERVAL).await;
            let before = detector.stall();
            detector.observe(member.0.raft.activity());
            // Renewals wait for the thread too. It may hold the lease table, and must not block this task.
            if let Some(pause) = detector.pause()
                && let Some(mut lessor) = member.0.lessor.try_lock_for(LESSOR_WAIT_MAX)
            {
                lessor.postpone_expiries(pause, Instant::now(), LEASE_GRACE);
            }
            let stalled_for = detector.stall().unwrap_or_default();
            member.0.stall.is_unhealthy.store(stalled_for >= STALL_UNHEALTHY, Ordering::Relaxed);
            member.metrics().stalled_seconds.set(stalled_for.as_secs().cast_signed());
            let is_defragmenting = member.metrics().backend.defragmenting.get() > 0;
            member.0.stall.is_left_behind.store(detector.is_left_behind(is_defragmenting), Ordering::Relaxed);
            member.0.outages.lock().observe(Instant::now(), member.term_of_leader(), detector.since_progress);
            match (before, detector.stall()) {
                (None, Some(pause)) => tracing::warn!(?pause, is_defragmenting, "{STALLED}"),
                (Some(pause), None) => tracing::info!(?pause, "this member works again"),
                _ => {}
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = member.draining() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets seconds pass in which the thread works or not, and heartbeats arrive or not.
    fn pass(detector: &mut StallDetector, seconds: u64, works: bool, has_heartbeats: bool) -> (Option<u64>, bool) {
        for _ in 0..seconds * 10 {
            let RaftActivity { steps, heartbeats } = detector.last;
            let (steps, heartbeats) = (steps + u64::from(works), heartbeats + u64::from(has_heartbeats));
            detector.observe(RaftActivity { steps, heartbeats });
        }
        (detector.stall().map(|stall| stall.as_secs()), detector.is_left_behind(false))
    }

    #[test]
    fn a_stalled_member_is_left_behind_only_while_a_leader_sends_heartbeats() {
        let mut detector = StallDetector::new(Duration::from_secs(1), RaftActivity { steps: 0, heartbeats: 0 });
        assert_eq!(pass(&mut detector, 9, true, true), (None, false));
        assert_eq!(pass(&mut detector, 1, false, false), (None, false));
        assert_eq!(pass(&mut detector, 2, false, false), (Some(3), false), "all members are stalled");
        assert_eq!(pass(&mut detector, 1, false, true), (Some(4), true));
        assert_eq!(pass(&mut detector, 1, true, true), (None, false));
    }

    #[test]
    fn a_defragmentation_excuses_a_stall_for_a_limited_time() {
        let mut detector = StallDetector::new(Duration::from_secs(1), RaftActivity { steps: 0, heartbeats: 0 });
        assert_eq!(pass(&mut detector, 29, false, true), (Some(29), true));
        assert!(!detector.is_left_behind(true));
        pass(&mut detector, 1, false, true);
        assert!(detector.is_left_behind(true));
    }

    #[test]
    fn a_long_election_timeout_allows_longer_pauses() {
        let mut detector = StallDetector::new(Duration::from_secs(5), RaftActivity { steps: 0, heartbeats: 0 });
        assert_eq!(pass(&mut detector, 9, false, true), (None, false));
        assert_eq!(pass(&mut detector, 1, false, true), (Some(10), true));
    }
}
