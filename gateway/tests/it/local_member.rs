//! A stand-in for the member of `up`.

use std::time::Duration;

use forebay_gateway::LocalMember;
use forebay_proto::KeyRange;
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A member in the gateway's process, whose outages a test sets.
#[derive(Debug, Default)]
pub(crate) struct MemberWithOutages {
    pub(crate) leaderless_at: Mutex<Option<Instant>>,
    pub(crate) halted_at: Mutex<Option<Instant>>,
}

impl LocalMember for MemberWithOutages {
    fn user_of_token(&self, _: &HeaderMap) -> Option<String> {
        None
    }

    fn count_keys(&self, _: &[KeyRange]) -> Option<u64> {
        None
    }

    fn was_leaderless_within(&self, period: Duration) -> bool {
        self.leaderless_at.lock().is_some_and(|at| at.elapsed() <= period)
    }

    fn has_halted_within(&self, period: Duration) -> bool {
        self.halted_at.lock().is_some_and(|at| at.elapsed() <= period)
    }
}
