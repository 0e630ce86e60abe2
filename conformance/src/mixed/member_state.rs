//! The data that a member reports about itself.

use std::{collections::BTreeMap, fmt::Debug};

use bytes::Bytes;
use forebay_proto::{authpb::Permission, etcdserverpb::*};

use super::sender::Caller;

/// A lease: id, granted TTL, and keys.
type Lease = (i64, i64, Vec<Bytes>);

/// Everything that all members must agree on.
#[derive(Clone, Debug, PartialEq)]
pub struct MemberState {
    revision: i64,
    /// The hash of the whole history and the compact revision; `None` if hashes cannot be compared.
    history: Option<(u32, i64)>,
    members: Vec<Member>,
    alarms: Vec<(u64, i32)>,
    leases: Vec<Lease>,
    users: BTreeMap<String, Vec<String>>,
    roles: BTreeMap<String, Vec<Permission>>,
}

impl MemberState {
    /// Reads the state of a member as root.
    ///
    /// Before etcd 3.5.9, the order of permissions with the same key depends on the Go version of the build. So the
    /// order is compared only if `is_ordered` is true.
    pub async fn read(root: Caller, is_ordered: bool) -> anyhow::Result<MemberState> {
        let mut maintenance = root.maintenance();
        let range = |revision| RangeRequest { key: "\0".into(), revision, serializable: true, ..Default::default() };
        let now = root.kv().range(root.request(range(0))).await?.into_inner();
        let revision = now.header.unwrap_or_default().revision;
        // After a compaction at the last revision, members that ran it remember a hash. Others hash the remaining keys.
        let is_whole = revision == 1 || root.kv().range(root.request(range(revision - 1))).await.is_ok();
        // Without any key, old etcds also hash the tombstones that newer ones keep at the compacted revision.
        let all = RangeRequest { range_end: "\0".into(), count_only: true, ..range(0) };
        let has_keys = root.kv().range(root.request(all)).await?.into_inner().count > 0;
        let is_comparable = has_keys || root.kv().range(root.request(range(1))).await.is_ok();
        let history = match is_whole && is_comparable {
            true => {
                let hashed = maintenance.hash_kv(root.request(HashKvRequest { revision })).await?.into_inner();
                Some((hashed.hash, hashed.compact_revision))
            }
            false => None,
        };
        let list = MemberListRequest { linearizable: false };
        let mut members = root.cluster().member_list(root.request(list)).await?.into_inner().members;
        members.sort_by_key(|member| member.id);
        let alarms = maintenance.alarm(root.request(AlarmRequest::default())).await?.into_inner().alarms;
        let mut alarms: Vec<_> = alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect();
        alarms.sort_unstable();
        let mut leases = Vec::new();
        for lease in root.leases().lease_leases(root.request(LeaseLeasesRequest {})).await?.into_inner().leases {
            let request = root.request(LeaseTimeToLiveRequest { id: lease.id, keys: true });
            let mut lease = root.leases().lease_time_to_live(request).await?.into_inner();
            lease.keys.sort_unstable();
            leases.push((lease.id, lease.granted_ttl, lease.keys));
        }
        leases.sort_unstable();
        let mut auth = root.auth();
        let (mut users, mut roles) = (BTreeMap::new(), BTreeMap::new());
        for name in auth.user_list(root.request(AuthUserListRequest {})).await?.into_inner().users {
            let user = auth.user_get(root.request(AuthUserGetRequest { name: name.clone() })).await?.into_inner();
            users.insert(name, user.roles);
        }
        for role in auth.role_list(root.request(AuthRoleListRequest {})).await?.into_inner().roles {
            // Releases show role root in different ways.
            if role != "root" {
                let get = AuthRoleGetRequest { role: role.clone() };
                let mut permissions = auth.role_get(root.request(get)).await?.into_inner().perm;
                if !is_ordered {
                    permissions.sort_by(|a, b| (&a.key, &a.range_end).cmp(&(&b.key, &b.range_end)));
                }
                roles.insert(role, permissions);
            }
        }
        Ok(MemberState { revision, history, members, alarms, leases, users, roles })
    }

    /// Replaces the member list with that of `other`.
    pub fn with_members_of(self, other: MemberState) -> MemberState {
        MemberState { members: other.members, ..self }
    }

    /// Describes each field that differs from `other`.
    pub fn differences(&self, other: &MemberState) -> Vec<String> {
        fn difference<T: PartialEq + Debug>(what: &str, one: &T, other: &T) -> Option<String> {
            (one != other).then(|| format!("{what}: {one:?} and {other:?}"))
        }
        let fields = [
            difference("revision", &self.revision, &other.revision),
            difference("history", &self.history, &other.history),
            difference("members", &self.members, &other.members),
            difference("alarms", &self.alarms, &other.alarms),
            difference("leases", &self.leases, &other.leases),
            difference("users", &self.users, &other.users),
            difference("roles", &self.roles, &other.roles),
        ];
        fields.into_iter().flatten().collect()
    }
}
