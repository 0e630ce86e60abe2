//! Records which members are of no use although their connections are open.
//!
//! The member's process may be stopped, the network path to it may be cut, or it may have lost contact with the other
//! members. HTTP/2 pings detect the first two only after many seconds, because etcd treats frequent pings as an attack.
//! Probes are far apart as well.
//! So the gateway keeps a state for each member, which responses and `leader_check` bring up to date.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use tokio::{sync::watch, time::Instant};

use super::{EndpointHealth, EndpointRank, write_silence::WriteSilence};

/// How long a member's confirmation that it has a leader stays valid.
pub(crate) const LEADER_VALID_FOR: Duration = Duration::from_millis(100);
/// How long a near member may take to answer a leader check, the smallest call there is.
pub(crate) const SILENCE_MAX: Duration = Duration::from_millis(200);

/// A member's report about its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeaderReport {
    /// The member does not answer, or does not report it.
    Unknown,
    /// The member has no leader.
    Leaderless,
    /// The member has a leader.
    HasLeader,
}

/// State of a member, kept up to date between its probes.
#[derive(Debug)]
pub(crate) struct MemberLiveness {
    began: Instant,
    /// Time of the last response to any call, in milliseconds since `began`; 0 if there was none.
    last_response_ms: AtomicU64,
    /// Time of the last report that the member has a leader, in the same form.
    leader_confirmed_ms: AtomicU64,
    /// The time until which other members are preferred, in the same form.
    avoided_until_ms: AtomicU64,
    /// Time at which the member had left a leader check unanswered for too long, in the same form. Any response resets
    /// it to 0.
    silent_since_ms: AtomicU64,
    /// Time at which the member last lost or regained its connections, in the same form.
    lost_ms: AtomicU64,
    /// Time at which the member last stalled or reported the loss of its leader, in the same form.
    halted_ms: AtomicU64,
    /// Set while a stall check is under way.
    is_checking_stall: AtomicBool,
    /// Set once that check has found a stall. The member then counts as having no leader, whatever it reports.
    is_stalled: AtomicBool,
    /// Set from the loss of the member's last connection until it has a new one.
    is_lost: AtomicBool,
    /// Set if the member last reported that it has no leader.
    is_leaderless: AtomicBool,
    /// Set if the member last reported NOT_SERVING, as etcd can during a defragmentation, or refused a leader check as
    /// a learner.
    is_not_serving: AtomicBool,
    /// Set while a leader check is under way.
    is_checking: AtomicBool,
    pub(crate) write_silence: WriteSilence,
    answered: watch::Sender<LeaderReport>,
    /// Notified when another member is more useful.
    left: watch::Sender<()>,
    /// Notified when the streams of clients must move. Each of these streams has a receiver.
    client_streams: watch::Sender<()>,
}

impl Default for MemberLiveness {
    fn default() -> MemberLiveness {
        MemberLiveness {
            began: Instant::now(),
            last_response_ms: AtomicU64::new(0),
            leader_confirmed_ms: AtomicU64::new(0),
            avoided_until_ms: AtomicU64::new(0),
            silent_since_ms: AtomicU64::new(0),
            lost_ms: AtomicU64::new(0),
            halted_ms: AtomicU64::new(0),
            is_checking_stall: AtomicBool::new(false),
            is_stalled: AtomicBool::new(false),
            is_lost: AtomicBool::new(false),
            is_leaderless: AtomicBool::new(false),
            is_not_serving: AtomicBool::new(false),
            is_checking: AtomicBool::new(false),
            write_silence: WriteSilence::default(),
            answered: watch::Sender::new(LeaderReport::Unknown),
            left: watch::Sender::new(()),
            client_streams: watch::Sender::new(()),
        }
    }
}

impl MemberLiveness {
    /// Records that the member has answered any call.
    pub(crate) fn record_response(&self) {
        self.note(&self.last_response_ms);
        if self.is_silent() {
            self.silent_since_ms.store(0, Ordering::Relaxed);
        }
    }

    /// Returns the time since the member last answered a call.
    pub(crate) fn since_response(&self) -> Duration {
        Duration::from_millis(self.now_ms().saturating_sub(self.last_response_ms.load(Ordering::Relaxed)))
    }

    /// Records the start of a stall check. Returns false if one is already under way.
    pub(crate) fn begin_stall_check(&self) -> bool {
        !self.is_checking_stall.swap(true, Ordering::Relaxed)
    }

    /// Records that the member is stalled. Returns false if that was known.
    pub(crate) fn record_stall(&self) -> bool {
        self.leader_confirmed_ms.store(0, Ordering::Relaxed);
        self.halt(&self.is_stalled)
    }

    pub(crate) fn end_stall_check(&self) {
        self.is_stalled.store(false, Ordering::Relaxed);
        // The writes may be unanswered only because their clients have gone.
        self.write_silence.end();
        self.is_checking_stall.store(false, Ordering::Relaxed);
    }

    /// Records that the member has lost its last connection, or has one again.
    pub(crate) fn set_lost(&self, is_lost: bool) {
        if self.is_lost.swap(is_lost, Ordering::Relaxed) != is_lost {
            self.note(&self.lost_ms);
        }
    }

    /// Sets `is_stalled` or `is_leaderless`. Returns false if it was set before.
    fn halt(&self, flag: &AtomicBool) -> bool {
        let is_new = !flag.swap(true, Ordering::Relaxed);
        if is_new {
            self.note(&self.halted_ms);
        }
        is_new
    }

    /// Returns true if the member has lost or regained its connections within this time.
    pub(crate) fn was_lost_within(&self, period: Duration) -> bool {
        self.is_within(&self.lost_ms, period)
    }

    /// Returns true if the member has stalled or lost its leader within this time.
    pub(crate) fn has_halted_within(&self, period: Duration) -> bool {
        self.is_within(&self.halted_ms, period)
    }

    /// Records the result of a probe.
    pub(crate) fn probed(&self, health: &EndpointHealth) {
        self.is_leaderless.store(health.rank == EndpointRank::Leaderless, Ordering::Relaxed);
        self.set_not_serving(health.is_not_serving);
    }

    /// Returns whether the member leaves a leader check unanswered that a working member would have answered.
    pub(crate) fn is_silent(&self) -> bool {
        self.silent_since_ms.load(Ordering::Relaxed) > 0
    }

    /// Returns how long the member has been silent; zero if it is not.
    pub(crate) fn silent_for(&self) -> Duration {
        match self.silent_since_ms.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since => SILENCE_MAX + Duration::from_millis(self.now_ms().saturating_sub(since)),
        }
    }

    /// Returns whether the member last reported that it has no leader, or is stalled.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.is_leaderless.load(Ordering::Relaxed) || self.is_stalled.load(Ordering::Relaxed)
    }

    pub(crate) fn is_not_serving(&self) -> bool {
        self.is_not_serving.load(Ordering::Relaxed)
    }

    pub(crate) fn set_not_serving(&self, is_not_serving: bool) {
        self.is_not_serving.store(is_not_serving, Ordering::Relaxed);
    }

    /// Returns whether the member answers, but another one that has a leader is more useful.
    pub(crate) fn is_impaired(&self) -> bool {
        self.is_leaderless() || self.is_not_serving()
    }

    /// Makes calls prefer other members for this time.
    pub(crate) fn avoid(&self, duration: Duration) {
        self.avoided_until_ms.fetch_max(self.now_ms() + duration.as_millis() as u64, Ordering::Relaxed);
    }

    /// Returns the rank from the last probe, or a worse one if the member is silent, avoided or impaired now.
    pub(crate) fn rank(&self, probed: EndpointRank) -> EndpointRank {
        let avoided_until_ms = self.avoided_until_ms.load(Ordering::Relaxed);
        if self.is_silent() || (avoided_until_ms > 0 && self.now_ms() < avoided_until_ms) {
            probed.max(EndpointRank::Doubtful)
        } else if self.is_impaired() {
            probed.max(EndpointRank::Leaderless)
        } else {
            probed
        }
    }

    /// Waits until another member is more useful. Streams that any member can serve should then move there.
    pub(crate) async fn left(&self) {
        // The sender lives in `self`, so waiting cannot fail.
        let _ = self.left.subscribe().changed().await;
    }

    /// Registers the stream of a client. The future resolves when the stream must move to another member.
    pub(crate) fn add_client_stream(&self) -> impl Future<Output = ()> + use<> {
        let mut moved = self.client_streams.subscribe();
        async move { _ = moved.changed().await }
    }

    pub(crate) fn has_client_streams(&self) -> bool {
        self.client_streams.receiver_count() > 0
    }

    pub(crate) fn move_client_streams(&self) {
        self.client_streams.send_replace(());
    }

    /// Notifies `left` if another member, which gave the report `other`, is more useful than this one.
    pub(crate) fn leave_for(&self, other: LeaderReport) {
        if self.is_silent() || (other == LeaderReport::HasLeader && self.is_impaired()) {
            self.left.send_replace(());
        }
    }

    /// Returns the milliseconds since `began`, plus 1 because 0 stands for "never".
    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64 + 1
    }

    fn note(&self, moment: &AtomicU64) {
        moment.store(self.now_ms(), Ordering::Relaxed);
    }

    fn is_within(&self, moment: &AtomicU64, period: Duration) -> bool {
        let moment = moment.load(Ordering::Relaxed);
        moment > 0 && self.now_ms() <= moment + period.as_millis() as u64
    }

    /// Returns whether the member has confirmed its leader within `LEADER_VALID_FOR`.
    pub(crate) fn has_recent_leader(&self) -> bool {
        !self.is_silent() && self.is_within(&self.leader_confirmed_ms, LEADER_VALID_FOR)
    }

    /// Returns a receiver for the reports of leader checks that end from now on.
    pub(crate) fn reports(&self) -> watch::Receiver<LeaderReport> {
        self.answered.subscribe()
    }

    pub(crate) fn is_checking(&self) -> bool {
        self.is_checking.load(Ordering::Relaxed)
    }

    /// Records the start of a leader check. Returns false if one is already under way.
    pub(crate) fn begin_check(&self) -> bool {
        !self.is_checking.swap(true, Ordering::Relaxed)
    }

    /// Records the end of a leader check, and sends its report to those who wait for it.
    pub(crate) fn end_check(&self, report: LeaderReport) {
        match report {
            LeaderReport::Unknown => {}
            LeaderReport::Leaderless => _ = self.halt(&self.is_leaderless),
            LeaderReport::HasLeader => self.is_leaderless.store(false, Ordering::Relaxed),
        }
        let report = if self.is_leaderless() { report.min(LeaderReport::Leaderless) } else { report };
        if report == LeaderReport::HasLeader {
            self.note(&self.leader_confirmed_ms);
        }
        self.is_checking.store(false, Ordering::Relaxed);
        self.answered.send_replace(report);
    }

    /// Records that a leader check has had no response for `SILENCE_MAX`. Returns the report that stands in for it.
    pub(crate) fn record_late_check(&self) -> LeaderReport {
        if self.is_within(&self.last_response_ms, LEADER_VALID_FOR) {
            // The member has just answered another call, so it is only busy, and its last report holds.
            return if self.is_leaderless() { LeaderReport::Leaderless } else { LeaderReport::HasLeader };
        }
        self.note(&self.silent_since_ms);
        LeaderReport::Unknown
    }
}
