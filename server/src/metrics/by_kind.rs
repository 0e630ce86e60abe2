//! Histograms by kind of request and by success. Observing a value needs no lookup of labels.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use forebay_proto::etcdserverpb::InternalRaftRequest;
use prometheus::{Histogram, HistogramOpts, HistogramVec, Registry};

/// The kinds of requests in etcd's metrics and logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Range,
    ReadonlyTxn,
    Put,
    DeleteRange,
    Txn,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
    LeaseCheckpoint,
    Alarm,
    ClusterVersionSet,
    ClusterMemberAttrSet,
    DowngradeInfoSet,
    Authenticate,
    AuthEnable,
    AuthDisable,
    AuthStatus,
    AuthUserAdd,
    AuthUserDelete,
    AuthUserChangePassword,
    AuthUserGrantRole,
    AuthUserGet,
    AuthUserRevokeRole,
    AuthUserList,
    AuthRoleAdd,
    AuthRoleGrantPermission,
    AuthRoleGet,
    AuthRoleRevokePermission,
    AuthRoleDelete,
    AuthRoleList,
    Unknown,
}

const NAMES: [&str; 31] = [
    "Range",
    "ReadonlyTxn",
    "Put",
    "DeleteRange",
    "Txn",
    "Compaction",
    "LeaseGrant",
    "LeaseRevoke",
    "LeaseCheckpoint",
    "Alarm",
    "ClusterVersionSet",
    "ClusterMemberAttrSet",
    "DowngradeInfoSet",
    "Authenticate",
    "AuthEnable",
    "AuthDisable",
    "AuthStatus",
    "AuthUserAdd",
    "AuthUserDelete",
    "AuthUserChangePassword",
    "AuthUserGrantRole",
    "AuthUserGet",
    "AuthUserRevokeRole",
    "AuthUserList",
    "AuthRoleAdd",
    "AuthRoleGrantPermission",
    "AuthRoleGet",
    "AuthRoleRevokePermission",
    "AuthRoleDelete",
    "AuthRoleList",
    "unknown",
];

impl RequestKind {
    /// The kind for counting applied requests. etcd counts `AuthStatus` as unknown there, and so does this.
    pub(crate) fn applied(request: &InternalRaftRequest) -> RequestKind {
        match RequestKind::of(request) {
            RequestKind::AuthStatus => RequestKind::Unknown,
            kind => kind,
        }
    }

    /// The name in etcd's metrics and logs.
    pub(crate) fn name(self) -> &'static str {
        NAMES[self as usize]
    }

    pub(crate) fn of(request: &InternalRaftRequest) -> RequestKind {
        match request {
            InternalRaftRequest { put: Some(_), .. } => RequestKind::Put,
            InternalRaftRequest { txn: Some(_), .. } => RequestKind::Txn,
            InternalRaftRequest { delete_range: Some(_), .. } => RequestKind::DeleteRange,
            InternalRaftRequest { compaction: Some(_), .. } => RequestKind::Compaction,
            InternalRaftRequest { lease_grant: Some(_), .. } => RequestKind::LeaseGrant,
            InternalRaftRequest { lease_revoke: Some(_), .. } => RequestKind::LeaseRevoke,
            InternalRaftRequest { lease_checkpoint: Some(_), .. } => RequestKind::LeaseCheckpoint,
            InternalRaftRequest { alarm: Some(_), .. } => RequestKind::Alarm,
            InternalRaftRequest { range: Some(_), .. } => RequestKind::Range,
            InternalRaftRequest { cluster_version_set: Some(_), .. } => RequestKind::ClusterVersionSet,
            InternalRaftRequest { cluster_member_attr_set: Some(_), .. } => RequestKind::ClusterMemberAttrSet,
            InternalRaftRequest { downgrade_info_set: Some(_), .. } => RequestKind::DowngradeInfoSet,
            InternalRaftRequest { authenticate: Some(_), .. } => RequestKind::Authenticate,
            InternalRaftRequest { auth_enable: Some(_), .. } => RequestKind::AuthEnable,
            InternalRaftRequest { auth_disable: Some(_), .. } => RequestKind::AuthDisable,
            InternalRaftRequest { auth_status: Some(_), .. } => RequestKind::AuthStatus,
            InternalRaftRequest { auth_user_add: Some(_), .. } => RequestKind::AuthUserAdd,
            InternalRaftRequest { auth_user_delete: Some(_), .. } => RequestKind::AuthUserDelete,
            InternalRaftRequest { auth_user_change_password: Some(_), .. } => RequestKind::AuthUserChangePassword,
            InternalRaftRequest { auth_user_grant_role: Some(_), .. } => RequestKind::AuthUserGrantRole,
            InternalRaftRequest { auth_user_get: Some(_), .. } => RequestKind::AuthUserGet,
            InternalRaftRequest { auth_user_revoke_role: Some(_), .. } => RequestKind::AuthUserRevokeRole,
            InternalRaftRequest { auth_user_list: Some(_), .. } => RequestKind::AuthUserList,
            InternalRaftRequest { auth_role_add: Some(_), .. } => RequestKind::AuthRoleAdd,
            InternalRaftRequest { auth_role_grant_permission: Some(_), .. } => RequestKind::AuthRoleGrantPermission,
            InternalRaftRequest { auth_role_get: Some(_), .. } => RequestKind::AuthRoleGet,
            InternalRaftRequest { auth_role_revoke_permission: Some(_), .. } => RequestKind::AuthRoleRevokePermission,
            InternalRaftRequest { auth_role_delete: Some(_), .. } => RequestKind::AuthRoleDelete,
            InternalRaftRequest { auth_role_list: Some(_), .. } => RequestKind::AuthRoleList,
            _ => RequestKind::Unknown,
        }
    }
}

/// A histogram for each kind and outcome. A histogram appears on the metrics page with its first value.
#[derive(Clone, Debug)]
pub(crate) struct HistogramsByKind(Arc<LazyHistograms>);

#[derive(Debug)]
struct LazyHistograms {
    vec: HistogramVec,
    cells: [[OnceLock<Histogram>; 2]; NAMES.len()],
}

impl HistogramsByKind {
    pub(super) fn register(
        registry: &Registry,
        options: HistogramOpts,
        label: &str,
    ) -> prometheus::Result<HistogramsByKind> {
        let vec = HistogramVec::new(options, &[label, "success"])?;
        registry.register(Box::new(vec.clone()))?;
        Ok(HistogramsByKind(Arc::new(LazyHistograms { vec, cells: Default::default() })))
    }

    pub(crate) fn observe(&self, kind: RequestKind, success: bool, took: Duration) {
        let LazyHistograms { vec, cells } = &*self.0;
        let made = || vec.with_label_values(&[kind.name(), outcome(success)]);
        cells[kind as usize][usize::from(success)].get_or_init(made).observe(took.as_secs_f64());
    }

    /// Starts to measure a request.
    pub(crate) fn start_timer(&self, kind: RequestKind) -> RequestTimer<'_> {
        RequestTimer { histograms: self, kind, start: Instant::now(), succeeded: false }
    }
}

/// Records the duration of a request when it is dropped, so that a request whose client gives up counts as failed.
pub(crate) struct RequestTimer<'h> {
    histograms: &'h HistogramsByKind,
    kind: RequestKind,
    start: Instant,
    succeeded: bool,
}

impl RequestTimer<'_> {
    /// Records the outcome, and returns how long the request took.
    pub(crate) fn end(mut self, succeeded: bool) -> Duration {
        self.succeeded = succeeded;
        self.start.elapsed()
    }
}

impl Drop for RequestTimer<'_> {
    fn drop(&mut self) {
        self.histograms.observe(self.kind, self.succeeded, self.start.elapsed());
    }
}

/// A histogram for each outcome.
#[derive(Clone, Debug)]
pub(crate) struct HistogramsByOutcome(Arc<(HistogramVec, [OnceLock<Histogram>; 2])>);

impl HistogramsByOutcome {
    pub(super) fn register(registry: &Registry, options: HistogramOpts) -> prometheus::Result<HistogramsByOutcome> {
        let vec = HistogramVec::new(options, &["success"])?;
        registry.register(Box::new(vec.clone()))?;
        Ok(HistogramsByOutcome(Arc::new((vec, Default::default()))))
    }

    pub(crate) fn observe(&self, success: bool, took: Duration) {
        let (vec, cells) = &*self.0;
        let made = || vec.with_label_values(&[outcome(success)]);
        cells[usize::from(success)].get_or_init(made).observe(took.as_secs_f64());
    }
}

fn outcome(success: bool) -> &'static str {
    if success { "true" } else { "false" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_its_name_and_appears_with_its_first_value() {
        assert_eq!(NAMES[RequestKind::Unknown as usize], "unknown");
        let registry = Registry::new();
        let seconds =
            HistogramsByKind::register(&registry, HistogramOpts::new("seconds", "For nobody."), "type").unwrap();
        assert!(registry.gather().is_empty());
        seconds.observe(RequestKind::LeaseRevoke, false, Duration::from_millis(1));
        let families = registry.gather();
        let labels: Vec<_> = families[0].get_metric()[0].get_label().iter().map(|label| label.value()).collect();
        assert_eq!(labels, ["false", "LeaseRevoke"]);
    }

    #[test]
    fn a_request_that_is_given_up_counts_as_failed() {
        let options = HistogramOpts::new("seconds", "For nobody.");
        let seconds = HistogramsByKind::register(&Registry::new(), options, "type").unwrap();
        let count = |success| seconds.0.vec.with_label_values(&["Put", success]).get_sample_count();
        drop(seconds.start_timer(RequestKind::Put));
        assert_eq!((count("true"), count("false")), (0, 1));
        seconds.start_timer(RequestKind::Put).end(true);
        assert_eq!((count("true"), count("false")), (1, 1));
    }
}
