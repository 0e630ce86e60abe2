//! Finds out whether an endpoint leads to several members, as a load balancer does.
//!
//! One bad member then says little about the endpoint, and the same call may succeed if it is sent again.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a member's confirmation of its leader speaks for the whole endpoint.
const ANY_LEADER_VALID_FOR: Duration = Duration::from_secs(4);

/// The members behind one endpoint, as probes and leader checks have shown them.
#[derive(Debug, Default)]
pub(crate) struct HiddenMembers {
    /// The member that answered the last probe; 0 at first.
    last_member_id: AtomicU64,
    are_several: AtomicBool,
    leader_confirmed_at: Mutex<Option<Instant>>,
}

impl HiddenMembers {
    /// Records the member that has answered a probe; 0 if it is unknown.
    pub(crate) fn record_member(&self, id: u64) {
        if id != 0 && ![0, id].contains(&self.last_member_id.swap(id, Ordering::Relaxed)) {
            self.are_several.store(true, Ordering::Relaxed);
        }
    }

    /// Forgets all members. Call this if no connection is left, because the member may have been replaced.
    pub(crate) fn forget(&self) {
        self.last_member_id.store(0, Ordering::Relaxed);
        self.are_several.store(false, Ordering::Relaxed);
        *self.leader_confirmed_at.lock() = None;
    }

    /// The member that has answered last, also while the endpoint is down; 0 if none has.
    pub(crate) fn last_member_id(&self) -> u64 {
        self.last_member_id.load(Ordering::Relaxed)
    }

    pub(crate) fn are_several(&self) -> bool {
        self.are_several.load(Ordering::Relaxed)
    }

    /// Records that one of several members has a leader.
    pub(crate) fn record_leader(&self) {
        *self.leader_confirmed_at.lock() = Some(Instant::now());
    }

    /// Returns true if one of several members has just had a leader.
    pub(crate) fn any_has_leader(&self) -> bool {
        self.leader_confirmed_at.lock().is_some_and(|at| at.elapsed() < ANY_LEADER_VALID_FOR)
    }
}
