//! The raised alarms, and the requests that they forbid.
//!
//! NOSPACE is about requests that have a cost: an estimate of the bytes that they add to the db file. The formulas are
//! etcd's.

use std::collections::BTreeSet;

use forebay_proto::{
    Error,
    etcdserverpb::{
        AlarmMember, AlarmType, InternalRaftRequest, PutRequest, RequestOp, TxnRequest, request_op::Request,
    },
};

/// The cost of a new version, in addition to its key and value.
const VERSION_OVERHEAD: u64 = 256;

/// The cost of a lease.
pub const LEASE_COST: u64 = 64;

/// The raised alarms of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alarms {
    raised: BTreeSet<(i32, u64)>,
}

impl Alarms {
    /// Raises an alarm. Returns false if it is already raised, or of type NONE.
    pub fn raise(&mut self, alarm: &AlarmMember) -> bool {
        alarm.alarm != AlarmType::None as i32 && self.raised.insert((alarm.alarm, alarm.member_id))
    }

    /// Clears an alarm. Returns false if it was not raised.
    pub fn clear(&mut self, alarm: &AlarmMember) -> bool {
        self.raised.remove(&(alarm.alarm, alarm.member_id))
    }

    /// The raised alarms of one type. NONE stands for all types.
    pub fn list(&self, kind: AlarmType) -> Vec<AlarmMember> {
        let wanted = |alarm: &i32| kind == AlarmType::None || *alarm == kind as i32;
        self.raised
            .iter()
            .filter(|(alarm, _)| wanted(alarm))
            .map(|(alarm, member_id)| AlarmMember { member_id: *member_id, alarm: *alarm })
            .collect()
    }

    /// Returns true if any member has raised an alarm of this type.
    pub fn any(&self, kind: AlarmType) -> bool {
        self.raised.iter().any(|(alarm, _)| *alarm == kind as i32)
    }
}

/// Fails if a raised alarm forbids the request.
pub fn check(request: &InternalRaftRequest, is_alarm_raised: impl Fn(AlarmType) -> bool) -> Result<(), Error> {
    let InternalRaftRequest { put, txn, delete_range, compaction, lease_grant, lease_revoke, .. } = request;
    let may_grow = put.is_some() || txn.is_some() || lease_grant.is_some();
    let is_checked = may_grow || delete_range.is_some() || compaction.is_some() || lease_revoke.is_some();
    if is_checked && is_alarm_raised(AlarmType::Corrupt) {
        return Err(Error::Corrupt);
    }
    // The cost of a txn is needed only while the alarm is raised.
    if may_grow && is_alarm_raised(AlarmType::Nospace) && txn.as_ref().is_none_or(|txn| txn_cost(txn) > 0) {
        return Err(Error::NoSpace);
    }
    Ok(())
}

/// The cost of a put.
pub fn put_cost(request: &PutRequest) -> u64 {
    VERSION_OVERHEAD + request.key.len() as u64 + request.value.len() as u64
}

/// The cost of a transaction: that of its more expensive branch, including nested transactions. 0 means that both
/// branches only read and delete.
pub fn txn_cost(request: &TxnRequest) -> u64 {
    let branch = |ops: &[RequestOp]| ops.iter().map(operation_cost).sum::<u64>();
    branch(&request.success).max(branch(&request.failure))
}

fn operation_cost(op: &RequestOp) -> u64 {
    match &op.request {
        Some(Request::RequestPut(request)) => put_cost(request),
        Some(Request::RequestTxn(request)) => txn_cost(request),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alarm_is_a_member_and_a_type() {
        let alarm = |member_id, kind: AlarmType| AlarmMember { member_id, alarm: kind as i32 };
        let mut alarms = Alarms::default();
        assert!(alarms.raise(&alarm(1, AlarmType::Nospace)));
        assert!(!alarms.raise(&alarm(1, AlarmType::Nospace)));
        assert!(!alarms.raise(&alarm(1, AlarmType::None)));
        assert!(alarms.raise(&alarm(2, AlarmType::Corrupt)));
        assert_eq!(alarms.list(AlarmType::None).len(), 2);
        assert_eq!(alarms.list(AlarmType::Corrupt), [alarm(2, AlarmType::Corrupt)]);
        assert!(!alarms.clear(&alarm(2, AlarmType::Nospace)));
        assert!(alarms.clear(&alarm(1, AlarmType::Nospace)));
        assert!(!alarms.any(AlarmType::Nospace) && alarms.any(AlarmType::Corrupt));
    }

    #[test]
    fn a_txn_costs_as_much_as_its_more_expensive_branch_at_every_depth() {
        let put = |value: usize| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: "k".into(),
                value: vec![0; value].into(),
                ..Default::default()
            })),
        };
        let inner = TxnRequest { success: vec![put(10)], failure: vec![put(20), put(30)], ..Default::default() };
        let nested = RequestOp { request: Some(Request::RequestTxn(inner)) };
        let outer = TxnRequest { success: vec![nested], failure: vec![put(100)], ..Default::default() };
        assert_eq!(txn_cost(&outer), 2 * 257 + 50);
        assert_eq!(txn_cost(&TxnRequest::default()), 0);
    }
}
