//! Known bugs of older etcd releases. If such an etcd receives an affected request, the members diverge, and the other
//! members cannot prevent it. `forebay_server::releases` warns about the same bugs.

use forebay_proto::{
    authpb::Permission,
    etcdserverpb::{AuthRoleRevokePermissionRequest, RequestOp, TxnRequest, request_op::Request},
};

use super::actions::Action;
use crate::{peers::Release, programs::Op};

/// The state of the cluster when a request is sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterCondition {
    /// Auth is on.
    pub auth: bool,
    /// An alarm is raised.
    pub alarm: bool,
    /// Alarms of two types were raised at once, and one of them still is.
    pub hidden_alarm: bool,
}

/// Returns the bug that the action would trigger in this release, if any. Such an action may only be sent to Forebay.
pub fn triggered_bug(release: Release, action: &Action, condition: ClusterCondition) -> Option<&'static str> {
    let is_first_of_series = release <= Release::V3_5;
    let txn = match action {
        Action::Keys(Op::Txn(txn)) => Some(txn),
        _ => None,
    };
    if release <= Release::V3_5_33 && condition.auth && condition.alarm {
        return Some("before 3.6, no rights are checked while an alarm is raised");
    }
    if release <= Release::V3_5_33 && condition.hidden_alarm && action.is_key_operation() {
        return Some("before 3.6, only the alarm that was raised last is in force, and none once any is cleared");
    }
    if release < Release::V3_7 && txn.is_some_and(|txn| ops(txn).any(|op| is_fallible_range(op, condition.auth))) {
        return Some("before 3.7, only the member that receives a txn checks its ranges");
    }
    if is_first_of_series && condition.auth && txn.is_some() {
        return Some("before 3.5.30, not every right of a txn is checked");
    }
    if is_first_of_series && condition.alarm && txn.is_some_and(|txn| ops(txn).any(is_txn)) {
        return Some("before 3.5.33, puts in a nested txn pass the NOSPACE alarm");
    }
    match action {
        Action::PermissionGrant(grant) if is_first_of_series && !grant.perm.as_ref().is_some_and(has_valid_range) => {
            Some("before 3.5.8, permissions may name no keys")
        }
        Action::LearnerUpdate(_) if is_first_of_series => Some("before 3.5.31, an update makes a learner a voter"),
        _ => None,
    }
}

/// Returns the revocation to send before a grant, if an etcd in the cluster sorts permissions differently. A grant
/// replaces an equal range only if that is the first permission with its key, so its result depends on the order.
pub fn revoke_before(action: &Action) -> Option<Action> {
    let Action::PermissionGrant(grant) = action else { return None };
    let Permission { key, range_end, .. } = grant.perm.clone()?;
    Some(Action::PermissionRevoke(AuthRoleRevokePermissionRequest { role: grant.name.clone(), key, range_end }))
}

fn ops(txn: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    txn.success.iter().chain(&txn.failure)
}

/// Returns true for a range that may fail.
fn is_fallible_range(op: &RequestOp, needs_rights: bool) -> bool {
    matches!(&op.request, Some(Request::RequestRange(range)) if needs_rights || range.revision != 0)
}

fn is_txn(op: &RequestOp) -> bool {
    matches!(op.request, Some(Request::RequestTxn(_)))
}

fn has_valid_range(Permission { key, range_end, .. }: &Permission) -> bool {
    !key.is_empty() && (range_end.is_empty() || &range_end[..] == b"\0" || key < range_end)
}
