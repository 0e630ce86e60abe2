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

    /// Returns whether every reachable member is known to check the permissions of a nested txn.
    pub(crate) fn checks_nested_txns(&self) -> bool {
        let Upstream::Remote(pool) = self else { return true };
        let statuses = pool.statuses();
        !statuses.is_empty() && statuses.iter().all(|status| checks_nested_txns(parse(&status.version)))
    }

    /// Returns whether every member supports RangeStream.
    pub(crate) fn can_stream_ranges(&self) -> bool {
        self.version().is_some_and(|version| version >= STREAMS_SINCE)
    }
}

/// Returns true for the releases that have the fixes for CVE-2026-33343 and CVE-2026-44283.
fn checks_nested_txns(version: (u32, u32, u32)) -> bool {
    matches!(version, (3, 4, 44..) | (3, 5, 30..) | (3, 6, 11..)) || version >= (3, 7, 0)
}

/// Reads the first three numbers of a version.
pub(crate) fn parse(text: &str) -> (u32, u32, u32) {
    let mut numbers = text.split(['.', '-']).map(|part| part.parse().unwrap_or(0));
    let mut next = || numbers.next().unwrap_or(0);
    (next(), next(), next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_minor_release_checks_nested_txns_from_a_patch_of_its_own() {
        for (before, fixed) in [("3.4.43", "3.4.44"), ("3.5.29", "3.5.30"), ("3.6.10", "3.6.11"), ("3.3.99", "3.7.0")] {
            assert_eq!([before, fixed].map(|text| checks_nested_txns(parse(text))), [false, true], "{fixed}");
        }
    }
}
