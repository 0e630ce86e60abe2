//! Generates random client requests from a seed.

use std::fmt;

use bytes::Bytes;
use forebay_proto::{authpb::Permission, etcdserverpb::*};

use crate::programs::{Generator, Op};

/// The users other than root. Each user's password is its name.
const USERS: [&str; 2] = ["u1", "u2"];
const ROLES: [&str; 3] = ["r1", "r2", "r3"];

/// One change to the cluster. Most need a single request.
#[derive(Clone, Debug)]
pub enum Action {
    /// An operation on keys, leases or the history.
    Keys(Op),
    UserAdd(AuthUserAddRequest),
    UserDelete(AuthUserDeleteRequest),
    PasswordChange(AuthUserChangePasswordRequest),
    RoleAdd(AuthRoleAddRequest),
    RoleDelete(AuthRoleDeleteRequest),
    RoleGrant(AuthUserGrantRoleRequest),
    RoleRevoke(AuthUserRevokeRoleRequest),
    PermissionGrant(AuthRoleGrantPermissionRequest),
    PermissionRevoke(AuthRoleRevokePermissionRequest),
    AuthEnable,
    AuthDisable,
    /// Raises or clears an alarm.
    Alarm(AlarmRequest),
    /// Adds a learner that never starts.
    LearnerAdd(MemberAddRequest),
    /// Changes the learner's peer URLs.
    LearnerUpdate(Vec<String>),
    /// Removes the learner.
    LearnerRemove,
    /// Transfers leadership to the member with this index.
    MoveLeader(usize),
}

impl Action {
    /// Returns true for operations on keys, leases or the history. Only these are sent concurrently.
    pub fn is_key_operation(&self) -> bool {
        matches!(self, Action::Keys(_))
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Truncate long values, which do not help in a failure report.
        let text = format!("{self:?}");
        f.write_str(&text[..text.floor_char_boundary(text.len().min(1200))])
    }
}

/// Generates the actions of a seed.
#[derive(Debug)]
pub struct ActionGenerator {
    keys: Generator,
    /// Number of permission changes so far. It selects further keys, because the shape of etcd's interval tree matters
    /// only for roles with many permissions.
    permissions: u32,
}

impl ActionGenerator {
    pub fn new(seed: u64) -> ActionGenerator {
        ActionGenerator { keys: Generator::new(seed), permissions: 0 }
    }

    pub fn next(&mut self) -> Action {
        match self.keys.below(100) {
            0..70 => Action::Keys(self.op()),
            70..74 => self.user(),
            74..78 => self.role(),
            78..90 => self.permission(),
            90..92 => Action::AuthEnable,
            92 => Action::AuthDisable,
            93..95 => {
                // Clear alarms more often than raising them, because an active alarm blocks most requests.
                let is_raised = self.keys.percent(30);
                let is_corruption = self.keys.percent(if is_raised { 20 } else { 50 });
                let (action, alarm) = (2 - i32::from(is_raised), 1 + i32::from(is_corruption));
                Action::Alarm(AlarmRequest { action, member_id: 1, alarm })
            }
            95 => Action::LearnerAdd(MemberAddRequest { peer_ur_ls: self.urls(), is_learner: true }),
            96 => Action::LearnerUpdate(self.urls()),
            97 => Action::LearnerRemove,
            _ => Action::MoveLeader(self.keys.below(3) as usize),
        }
    }

    /// Returns an operation that may change keys, leases or the history.
    fn op(&mut self) -> Op {
        loop {
            match self.keys.op() {
                Op::Range(_) | Op::RangeStream(_) | Op::TimeToLive(_) | Op::Leases | Op::HashKv(_) => {}
                // Skip most compactions, so that enough history remains to compare.
                Op::Compact(_) if self.keys.percent(70) => {}
                op => return op,
            }
        }
    }

    fn one_of(&mut self, names: &[&str]) -> String {
        names[self.keys.below(names.len() as i64) as usize].to_owned()
    }

    /// Returns a peer URL with an unused port.
    fn urls(&mut self) -> Vec<String> {
        vec![format!("http://127.0.0.1:{}", 1 + self.keys.below(5))]
    }

    fn user(&mut self) -> Action {
        let name = self.one_of(&USERS);
        match self.keys.below(4) {
            0 => Action::UserDelete(AuthUserDeleteRequest { name }),
            1 => Action::PasswordChange(AuthUserChangePasswordRequest {
                password: name.clone(),
                name,
                ..Default::default()
            }),
            _ => Action::UserAdd(AuthUserAddRequest { password: name.clone(), name, ..Default::default() }),
        }
    }

    fn role(&mut self) -> Action {
        let (user, role) = (self.one_of(&USERS), self.one_of(&ROLES));
        match self.keys.below(10) {
            0 => Action::RoleDelete(AuthRoleDeleteRequest { role }),
            1 => Action::RoleRevoke(AuthUserRevokeRoleRequest { name: user, role }),
            2..5 => Action::RoleAdd(AuthRoleAddRequest { name: role }),
            _ => Action::RoleGrant(AuthUserGrantRoleRequest { user, role }),
        }
    }

    fn permission(&mut self) -> Action {
        let name = self.one_of(&ROLES);
        self.permissions += 1;
        let (mut key, mut range_end) = self.keys.key_and_end();
        // Use more keys than the generator has, so that roles get dozens of permissions.
        if self.keys.percent(50) {
            key = Bytes::from(format!("c/{}", self.permissions % 40));
            if self.keys.percent(70) {
                range_end = Bytes::new();
            }
        }
        match self.keys.percent(15) {
            true => Action::PermissionRevoke(AuthRoleRevokePermissionRequest { role: name, key, range_end }),
            false => {
                let perm = Permission { perm_type: self.keys.below(3) as i32, key, range_end };
                Action::PermissionGrant(AuthRoleGrantPermissionRequest { name, perm: Some(perm) })
            }
        }
    }
}
