//! The cluster's state for readers: members, version and alarms.
//!
//! Apply decides this state and publishes it. Requests read the last published state without waiting for apply.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use arc_swap::ArcSwap;
use forebay_proto::etcdserverpb::{self, AlarmMember, AlarmType};
use forebay_storage::snap::{MemberRecord, Membership};

use crate::{maintenance::alarms::Alarms, version::Version};

/// The state that apply published last.
#[derive(Clone, Debug, Default)]
pub struct ClusterState {
    /// In ascending order of their IDs.
    pub members: Vec<MemberRecord>,
    /// The IDs of removed members. They are never used again.
    pub removed: Vec<u64>,
    /// The cluster version as major, minor and a zero. `None` until the leader has decided it.
    pub version: Option<String>,
    /// The target version of a running downgrade.
    pub downgrade: Option<String>,
    /// All raised alarms.
    pub alarms: Vec<AlarmMember>,
}

/// The published state, shared between apply and requests.
#[derive(Debug, Default)]
pub struct ClusterView {
    cluster_state: ArcSwap<ClusterState>,
    /// True if the cluster version is lower than this member's. Requests that need nothing else read only this flag.
    is_older: AtomicBool,
}

impl ClusterView {
    /// The current state.
    pub fn current(&self) -> Arc<ClusterState> {
        self.cluster_state.load_full()
    }

    /// Returns true if the cluster version is lower than this member's.
    pub(crate) fn is_older(&self) -> bool {
        self.is_older.load(Ordering::Relaxed)
    }

    /// Returns true if the ID belongs to a removed member.
    pub(crate) fn is_removed(&self, id: u64) -> bool {
        self.cluster_state.load().removed.contains(&id)
    }

    /// Publishes a new state.
    pub(crate) fn publish(&self, membership: &Membership, downgrade: Option<&str>, alarms: &Alarms) {
        let mut members = membership.members.clone();
        members.sort_unstable_by_key(|member| member.id);
        let (removed, version) = (membership.removed.clone(), membership.cluster_version.clone());
        let parsed = version.as_deref().and_then(Version::parse);
        self.is_older.store(parsed.is_some_and(|version| version < Version::server().minor()), Ordering::Relaxed);
        let downgrade = downgrade.map(str::to_owned);
        self.cluster_state.store(Arc::new(ClusterState {
            members,
            removed,
            version,
            downgrade,
            alarms: alarms.list(AlarmType::None),
        }));
    }
}

/// Converts a member for the Cluster service.
pub(crate) fn to_wire(member: &MemberRecord) -> etcdserverpb::Member {
    etcdserverpb::Member {
        id: member.id,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: member.is_learner,
    }
}
