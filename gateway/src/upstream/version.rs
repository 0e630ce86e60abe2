//! The release of the upstream, which decides what the gateway may ask of it.

use std::sync::atomic::Ordering;

use super::Upstream;

/// The first etcd release with RangeStream.
const STREAMS_SINCE: (u32, u32, u32) = (3, 7, 0);
/// The first etcd release that returns no leases for `keys_only`.
const KEYS_WITHOUT_LEASES_SINCE: (u32, u32, u32) = (3, 7, 0);
/// The version that is assumed for a member that tells its status only to root. Older releases tell it to everyone.
const RESTRICTED_STATUS_SINCE: (u32, u32, u32) = (3, 5, 16);

impl Upstream {
    /// Returns the lowest version of the reachable members, as `(major, minor, patch)`.
    pub(crate) fn version(&self) -> Option<(u32, u32, u32)> {
        let pool = match self {
            Upstream::Remote(pool) => pool,
            // The member in this process is part of this build.
            Upstream::Local(_) => return Some((3, 7, 0)),
        };
        let lowest = pool.statuses().iter().map(|status| parse(&status.version)).min();
        lowest.or_else(|| pool.0.is_status_restricted.load(Ordering::Relaxed).then_some(RESTRICTED_STATUS_SINCE))
    }

    /// Returns whether a range with `keys_only` has the leases of its keys.
    pub(crate) fn lists_keys_with_leases(&self) -> bool {
        self.version().is_some_and(|version| version < KEYS_WITHOUT_LEASES_SINCE)
    }

    /// Returns whether the upstream is known to check the same permissions for a request inside a txn as for that
    /// request alone. Older releases do not (CVE-2026-33343 and CVE-2026-44283).
    pub(crate) fn checks_nested_permissions(&self) -> bool {
        matches!(self.version(), Some((3, 4, 44..) | (3, 5, 30..) | (3, 6, 11..) | (3, 7.., _) | (4.., ..)))
    }

    /// Returns whether every member supports RangeStream.
    pub(crate) fn can_stream_ranges(&self) -> bool {
        self.version().is_some_and(|version| version >= STREAMS_SINCE)
    }
}

/// Reads the first three numbers of a version.
pub(crate) fn parse(text: &str) -> (u32, u32, u32) {
    let mut numbers = text.split(['.', '-']).map(|part| part.parse().unwrap_or(0));
    let mut next = || numbers.next().unwrap_or(0);
    (next(), next(), next())
}
