//! The raised alarms, and the members that raised them.

use std::collections::BTreeSet;

use forebay_proto::{
    Error,
    etcdserverpb::{AlarmMember, AlarmType, InternalRaftRequest},
};

use crate::apply::txn_cost;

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
}
