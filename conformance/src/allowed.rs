//! Lists the expected differences, with the reason for each.

use crate::{diff::Difference, peers::Release, target::TargetKind};

/// One expected difference.
#[derive(Clone, Copy, Debug)]
pub struct ExpectedDifference {
    /// The targets where it is expected.
    pub on: TargetSet,
    /// The name of the case. A `*` matches any text.
    pub case: &'static str,
    /// The path of the difference, beginning with the number of the step. A `*` matches any text.
    pub path: &'static str,
    /// The reason.
    pub reason: &'static str,
}

/// A set of targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetSet {
    /// etcd up to this release, directly or behind a gateway.
    EtcdUpTo(Release),
    /// The gateway, with any upstream.
    Gateway,
    /// The bundled server, directly or behind a gateway.
    Server,
}

impl TargetSet {
    fn contains(self, kind: TargetKind) -> bool {
        match self {
            TargetSet::EtcdUpTo(limit) => kind.release().is_some_and(|release| release <= limit),
            TargetSet::Gateway => kind.is_gateway(),
            TargetSet::Server => matches!(kind, TargetKind::Server | TargetKind::GatewayOverServer),
        }
    }
}

impl ExpectedDifference {
    fn covers(&self, kind: TargetKind, case: &str, path: &str) -> bool {
        self.on.contains(kind) && matches(self.case, case) && matches(self.path, path)
    }
}

/// Returns the entry that allows a difference, if there is one.
pub fn reason(kind: TargetKind, case: &str, difference: &Difference) -> Option<&'static ExpectedDifference> {
    ALLOWED.iter().find(|allowed| allowed.covers(kind, case, &difference.path))
}

/// Returns true if the text matches the pattern. A `*` in the pattern matches any text.
pub(crate) fn matches(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        None => pattern == text,
        Some((start, rest)) => text.strip_prefix(start).is_some_and(|text| {
            rest.is_empty() || (0..=text.len()).any(|at| text.get(at..).is_some_and(|text| matches(rest, text)))
        }),
    }
}

/// All expected differences.
pub const ALLOWED: &[ExpectedDifference] = &[
    up_to_3_5("range_stream::*", "*", "RangeStream is new in 3.7"),
    up_to_3_5("auth::range_stream_permissions", "*", "RangeStream is new in 3.7"),
    up_to_3_5(
        "*::unknown_sort_numbers",
        "*",
        "before 3.6 sort numbers are not checked, and an unknown target ends the process",
    ),
    up_to_3_5("*", "*.hash_revision", "the field is new in 3.6"),
    up_to_3_5("*", "*.dbSizeQuota", "the field is new in 3.6"),
    up_to_3_5("*", "*.downgradeInfo", "the field is new in 3.6"),
    up_to_3_5("*", "*.storageVersion", "the field is new in 3.6"),
    up_to_3_5("maintenance::snapshot", "*.versions*", "the field is new in 3.6"),
    up_to_3_5("range::keys_only", "*.lease", "before 3.7 keys_only reads the records and so knows their leases"),
    up_to_3_5(
        "compact::*",
        "*",
        "before 3.6 HashKV refuses the compacted revision and reports another one as compacted",
    ),
    up_to_3_5("maintenance::hash_kv", "*", "before 3.6 HashKV refuses the compacted revision"),
    up_to_3_5("maintenance::nospace_alarm", "*", "before 3.7.1 puts in a nested txn pass the NOSPACE alarm"),
    up_to_3_5("maintenance::corrupt_alarm", "*", "before 3.6 a NOSPACE alarm hides a CORRUPT one"),
    up_to_3_5("maintenance::downgrade*", "*", "valid targets depend on the release, and 3.4 has no downgrade"),
    up_to_3_5("limits::tokens_without_auth", "*", "before 3.6 a bad token is refused while auth is off"),
    up_to_3_5("limits::client_versions", "*", "before 3.6 a version that is not UTF-8 ends the process"),
    up_to_3_5("auth::*", "*", "these releases lack later fixes of permission checks and their error texts"),
    up_to_3_5("rights::*", "*", "these releases lack later fixes of permission checks and their error texts"),
    up_to_3_5("maintenance::quota", "*", "before 3.6 a NOSPACE alarm refuses txns that only read"),
    up_to_3_5(
        "watch_create::*",
        "*watches*",
        "these releases take negative revisions and promise progress that is not there",
    ),
    up_to_3_5("watch_create::start_compacted", "*", "these releases promise progress before a watch has caught up"),
    up_to_3_5("watch_events::catch_up", "*", "these releases promise progress before a watch has caught up"),
    up_to_3_5("watch_events::filters_on_catch_up", "*", "these releases promise progress before a watch has caught up"),
    up_to_3_5(
        "watch_events::progress_*",
        "*",
        "these releases answer progress requests of empty and of waiting streams",
    ),
    up_to_3_4("*", "*.alarms*", "3.4 raises the alarm NONE"),
    up_to_3_4("maintenance::*", "*.header", "in 3.4 Alarm answers without a header"),
    up_to_3_4("header::of_cluster_and_maintenance", "*", "3.4 has no AuthStatus, and Alarm answers without a header"),
    up_to_3_4("concurrency::lock_queue", "9.*", "3.4 gives a lock to a waiting client whose lease is gone"),
    ExpectedDifference {
        on: TargetSet::Gateway,
        case: "limits::deadlines",
        path: "3.*",
        reason: "clients retry a mutation that exceeds its deadline, so the gateway returns UNAVAILABLE",
    },
    up_to_3_5("cluster::*", "*", "these releases can lose a membership change that follows another at once"),
    on_server("limits::unknown_methods", "4.error.*", "server reflection is served, which etcd does not"),
    on_server("cluster::member_update", "0.*", "etcd accepts a member without URLs, which crashes other members"),
    on_server("cluster::member_update", "1.*", "etcd accepts invalid URLs, which crash other members"),
];

/// Allows a difference where the bundled server does more than etcd.
const fn on_server(case: &'static str, path: &'static str, reason: &'static str) -> ExpectedDifference {
    ExpectedDifference { on: TargetSet::Server, case, path, reason }
}

/// Allows a difference of etcd 3.4.23.
const fn up_to_3_4(case: &'static str, path: &'static str, reason: &'static str) -> ExpectedDifference {
    ExpectedDifference { on: TargetSet::EtcdUpTo(Release::V3_4), case, path, reason }
}

/// Allows a difference of etcd 3.5.1 and 3.4.23.
const fn up_to_3_5(case: &'static str, path: &'static str, reason: &'static str) -> ExpectedDifference {
    ExpectedDifference { on: TargetSet::EtcdUpTo(Release::V3_5), case, path, reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_matches_any_text() {
        assert!(matches("steps.*.lease", "steps.3.kvs.0.lease") && !matches("a*a", "a"));
        assert!(matches("*b*", "abc") && !matches("*b*d", "abc"));
        assert!(matches("*", "") && !matches("exact", "exactly"));
    }

    #[test]
    fn the_server_is_not_in_the_sets_of_etcd_or_the_gateway() {
        assert!(
            !TargetSet::EtcdUpTo(Release::V3_7).contains(TargetKind::Server)
                && !TargetSet::Gateway.contains(TargetKind::Server)
        );
    }
}
