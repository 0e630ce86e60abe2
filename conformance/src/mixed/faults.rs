//! Faults of older etcds that make members differ when a request is sent to such an etcd, whatever the others do.
//! `forebay_server::releases` warns of the same.

use forebay_proto::{
    authpb::Permission,
    etcdserverpb::{AuthRoleRevokePermissionRequest, RequestOp, TxnRequest, request_op::Request},
};

use super::actions::Action;
use crate::{peers::Release, programs::Op};

/// The state of the cluster that a request meets.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterCondition {
    /// Auth is on.
    pub auth: bool,
    /// An alarm is raised.
    pub alarm: bool,
    /// Alarms of two types were raised at once, and one of them still is.
    pub hidden_alarm: bool,
}

/// Why a request may go to ours alone.
pub fn reason(release: Release, action: &Action, at: ClusterCondition) -> Option<&'static str> {
    let is_first_of_series = release <= Release::V3_5;
    let txn = match action {
        Action::Keys(Op::Txn(txn)) => Some(txn),
        _ => None,
    };
    if release <= Release::V3_5_33 && at.auth && at.alarm {
        return Some("before 3.6, no rights are checked while an alarm is raised");
    }
    if release <= Release::V3_5_33 && at.hidden_alarm && is_of_alarms(action) {
        return Some("before 3.6, only the alarm that was raised last is in force, and none once any is cleared");
    }
    if release < Release::V3_7 && txn.is_some_and(|txn| ops(txn).any(|op| reads(op, at.auth))) {
        return Some("before 3.7, the member that is asked looks at ranges of a txn that the others drop");
    }
    if is_first_of_series && at.auth && txn.is_some() {
        return Some("before 3.5.30, not every right of a txn is checked");
    }
    if is_first_of_series && at.alarm && txn.is_some_and(|txn| ops(txn).any(is_txn)) {
        return Some("before 3.5.33, what a txn inside a txn puts needs no space");
    }
    match action {
        Action::PermissionGrant(grant) if is_first_of_series && !grant.perm.as_ref().is_some_and(names_keys) => {
            Some("before 3.5.8, permissions may name no keys")
        }
        Action::LearnerUpdate(_) if is_first_of_series => Some("before 3.5.31, an update makes a learner a voter"),
        _ => None,
    }
}

/// The revocation that makes a grant safe beside an etcd that orders permissions differently. A grant replaces an equal
/// range only if that is the first permission with its key, so otherwise the order would decide.
pub fn revoke_before(action: &Action) -> Option<Action> {
    let Action::PermissionGrant(grant) = action else { return None };
    let Permission { key, range_end, .. } = grant.perm.clone()?;
    Some(Action::PermissionRevoke(AuthRoleRevokePermissionRequest { role: grant.name.clone(), key, range_end }))
}

/// True for what an alarm may forbid.
fn is_of_alarms(action: &Action) -> bool {
    action.is_about_keys()
}

fn ops(txn: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    txn.success.iter().chain(&txn.failure)
}

/// True for a range that may fail.
fn reads(op: &RequestOp, needs_rights: bool) -> bool {
    matches!(&op.request, Some(Request::RequestRange(range)) if needs_rights || range.revision != 0)
}

fn is_txn(op: &RequestOp) -> bool {
    matches!(op.request, Some(Request::RequestTxn(_)))
}

fn names_keys(Permission { key, range_end, .. }: &Permission) -> bool {
    !key.is_empty() && (range_end.is_empty() || &range_end[..] == b"\0" || key < range_end)
}
