//! The interface to a member in the same process, which admission uses without a call.

use std::{fmt::Debug, time::Duration};

use forebay_proto::KeyRange;
use http::HeaderMap;

/// A member in the gateway's process.
pub trait LocalMember: Debug + Send + Sync {
    /// Returns the user of the token in this metadata, if the member knows the token by now.
    fn user_of_token(&self, metadata: &HeaderMap) -> Option<String>;

    /// Counts the keys in these ranges. Returns `None` while auth is enabled, because a refusal would tell a client how
    /// many keys there are in a range that it may not read.
    fn count_keys(&self, ranges: &[KeyRange]) -> Option<u64>;

    /// Returns true if the member had no leader within this period.
    fn was_leaderless_within(&self, period: Duration) -> bool;

    /// Returns true if the member stood still within this period, as on a stalled disk or a paused machine.
    fn has_halted_within(&self, period: Duration) -> bool;
}
