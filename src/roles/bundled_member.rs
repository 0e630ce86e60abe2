//! The member of `up`, as the gateway in the same process sees it.

use std::{fmt, time::Duration};

use forebay_gateway::LocalMember;
use forebay_proto::KeyRange;
use forebay_server::Member;
use http::HeaderMap;

pub(super) struct BundledMember(pub(super) Member);

impl LocalMember for BundledMember {
    fn user_of_token(&self, metadata: &HeaderMap) -> Option<String> {
        self.0.user_of_token(metadata)
    }

    fn count_keys(&self, ranges: &[KeyRange]) -> Option<u64> {
        self.0.count_public_keys(ranges)
    }

    fn was_leaderless_within(&self, period: Duration) -> bool {
        self.0.was_leaderless_within(period)
    }

    fn has_halted_within(&self, period: Duration) -> bool {
        self.0.has_halted_within(period)
    }
}

impl fmt::Debug for BundledMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BundledMember")
    }
}
