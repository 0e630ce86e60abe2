//! Tells an outage of the upstream from overload.
//!
//! During an outage, calls keep their seats and their share of a quota while they wait for a member or a leader. Right
//! after it, all clients retry and log in at once. A call that the gateway cannot serve then fails as unreachable,
//! because clients retry that.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{self, Instant};

use super::{Admission, local_member::LocalMember, wait_limit};
use crate::{request::call::CallFailure, upstream::Upstream};

/// How long after an outage a refusal is attributed to it.
const RECOVERY: Duration = Duration::from_secs(15);
/// The latency from which a remote upstream's response may have waited for the end of an outage.
const OUTAGE_MIN: Duration = Duration::from_millis(250);
/// How long members may still send writes to a leader that is gone.
const ELECTION_TIME: Duration = Duration::from_secs(2);
/// The pause before a call fails because of an outage, so that its client does not use up its retries.
const PAUSE: Duration = Duration::from_millis(500);

/// The source that knows of the upstream's outages.
pub(super) enum OutageDetector {
    Local(Arc<dyn LocalMember>),
    Remote(Upstream),
}

impl OutageDetector {
    pub(super) fn new(admission: &Admission, upstream: Upstream) -> OutageDetector {
        admission.0.local_member.clone().map_or(OutageDetector::Remote(upstream), OutageDetector::Local)
    }

    /// Returns true if the upstream has an outage, or recovers from one.
    pub(super) fn has_outage(&self) -> bool {
        match self {
            Self::Local(member) => member.was_leaderless_within(RECOVERY) || member.has_halted_within(RECOVERY),
            Self::Remote(upstream) => upstream.was_disrupted_within(RECOVERY),
        }
    }

    /// Returns true if a response that took this long may have waited for a lost member or its successor. Such a wait
    /// says nothing about load. A stall does not count, because load may be its cause.
    pub(super) fn explains(&self, latency: Duration) -> bool {
        match self {
            Self::Local(member) => member.was_leaderless_within(latency),
            Self::Remote(upstream) => latency >= OUTAGE_MIN && upstream.has_lost_member_within(latency + ELECTION_TIME),
        }
    }
}

/// Remembers when a remote cluster completed no write. That is no outage, because a client's load may be the cause. So
/// refusals still count, but their clients may retry.
#[derive(Default)]
pub(super) struct WriteStallDetector(Mutex<Option<Instant>>);

impl WriteStallDetector {
    /// Returns true if writes are stalled, or were so at a recent call.
    pub(super) fn check(&self, upstream: &Upstream) -> bool {
        let mut stalled_at = self.0.lock();
        *stalled_at = upstream.are_writes_stalled().then(Instant::now).or(*stalled_at);
        stalled_at.is_some_and(|stalled_at| stalled_at.elapsed() <= RECOVERY)
    }
}

/// Returns, after a pause, the failure of a call that was not sent because of an outage.
pub(super) async fn failure(deadline: Option<Instant>) -> CallFailure {
    time::sleep(PAUSE.min(wait_limit(Instant::now(), deadline))).await;
    CallFailure::Unreachable
}
