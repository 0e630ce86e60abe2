//! Reads the members of a cluster from its log, and repairs a db file that has others.
//!
//! Until 3.5, etcd stores its members twice: in the v2 store, which is saved in snapshot files, and in the db file.
//! etcd up to 3.5 reads the v2 store. Newer releases and Forebay read the db file, which may be wrong:
//!
//! | Error in the db file | Written by |
//! |---|---|
//! | a promoted learner is still a learner | etcd before 3.5.20 |
//! | a member has its former peer URLs, name or client URLs | etcd 3.5.1, which never updates a stored member |
//! | a learner that was moved is a voter | etcd 3.4.23; it and 3.5.1 have this error in the v2 store |
//! | it lists the members of the cluster of a backup | a restore by etcdctl 3.4, then an etcd before 3.5.26 |
//! | members have no client URLs | etcd 3.5.1, for members that existed before it joined |
//! | a member that `--force-new-cluster` removed does not count as removed | etcd 3.5.1 |
//! | there is no cluster version | `etcdctl backup --with-v3` |
//! | a member is removed by an entry after the file's index | etcd 3.4, which saves that index only with keys |
//!
//! Later patch releases of 3.5 repair promotions and restores. This module repairs all of them, when a member starts
//! with such a file and when it receives one from its leader.

use bytes::Bytes;
use forebay_proto::{
    etcdserverpb::InternalRaftRequest,
    membershippb::ClusterMemberAttrSetRequest,
    raftpb::{ConfChange, Entry, EntryType, Snapshot, SnapshotMetadata},
};
use forebay_storage::{
    schema,
    snap::{MemberRecord, Membership},
};
use prost::Message as _;

use super::change::{self, LearnerLimit};
use crate::{
    apply::read_entry,
    backend::{BackendOp, state::StoredState},
    peer::id_text,
    version,
};

/// Longer entries are not decoded, because a member's published attributes are never that long.
const ANNOUNCEMENT_BYTES_MAX: usize = 64 << 10;

/// Returns true if a start reads this entry although it is applied: here, or in the search for keys of the v2 API.
pub(crate) fn is_read_at_start(entry: &Entry) -> bool {
    entry.r#type() != EntryType::EntryNormal
        || read_entry(entry.data.clone().unwrap_or_default())
            .map_or(true, |request| request.cluster_member_attr_set.is_some() || request.cluster_version_set.is_some())
}

/// Returns the members after the entries up to `applied`. `base` is the snapshot with which the log begins, if there is
/// one. `stored` are the members in the db file.
pub(crate) fn members(
    base: Option<&Snapshot>,
    entries: &[Entry],
    applied: u64,
    stored: &Membership,
    max_learners: usize,
) -> Option<Membership> {
    let mut from_log = match base {
        Some(snapshot) => members_in_snapshot(snapshot)?,
        None => Membership::default(),
    };
    let added = stored.members.iter().map(|member| member.id).chain(stored.removed.iter().copied()).collect();
    let limit = LearnerLimit { max: max_learners, added };
    for entry in entries.iter().take_while(|entry| entry.index() <= applied) {
        let data = entry.data.clone().unwrap_or_default();
        match entry.r#type() {
            EntryType::EntryConfChange => {
                let change = ConfChange::decode(data).ok()?;
                // A change that was refused when it was first applied is refused here, too.
                if let Ok(change) = change::decide(&from_log, &change, &limit) {
                    change.apply(&mut from_log);
                }
            }
            EntryType::EntryNormal => announce(&mut from_log, data),
            EntryType::EntryConfChangeV2 => return None,
        }
    }
    // A log that has lost its end may lack the last moves, so the db file's names and URLs stay.
    let in_base = base.and_then(|base| base.metadata.as_ref()).map_or(0, SnapshotMetadata::index);
    if entries.last().map_or(in_base, Entry::index) < applied {
        for member in &mut from_log.members {
            let stored = stored.members.iter().find(|stored| stored.id == member.id && !stored.client_urls.is_empty());
            if let Some(stored) = stored {
                *member = MemberRecord { is_learner: member.is_learner, ..stored.clone() };
            }
        }
    }
    Some(from_log)
}

/// Returns the members that a snapshot lists, or `None` if it lists none.
pub(crate) fn members_in_snapshot(snapshot: &Snapshot) -> Option<Membership> {
    let mut membership = Membership::from_snapshot_data(snapshot.data.as_deref()?)?;
    // If etcd 3.4.23 or 3.5.1 moves a learner, it stores it as a voter. Only raft still knows that it has no vote.
    if let Some(conf_state) = snapshot.metadata.as_ref().and_then(|metadata| metadata.conf_state.as_ref()) {
        for member in &mut membership.members {
            member.is_learner |= conf_state.learners.contains(&member.id);
        }
    }
    Some(membership)
}

/// Takes over the cluster version, or the name and client URLs that a member has published.
fn announce(from_log: &mut Membership, data: Bytes) {
    if data.is_empty() || data.len() > ANNOUNCEMENT_BYTES_MAX {
        return;
    }
    let Ok(InternalRaftRequest { cluster_member_attr_set, cluster_version_set, .. }) = read_entry(data) else { return };
    if let Some(set) = cluster_version_set {
        from_log.cluster_version = Some(set.ver);
    }
    let Some(ClusterMemberAttrSetRequest { member_id, member_attributes }) = cluster_member_attr_set else { return };
    if let Some(member) = from_log.members.iter_mut().find(|member| member.id == member_id) {
        let attributes = member_attributes.unwrap_or_default();
        (member.name, member.client_urls) = (attributes.name, attributes.client_urls);
    }
}

/// Returns true if the applied entries, or the snapshot before them, have another cluster version than the db file.
pub(crate) fn has_other_version(base: Option<&Snapshot>, entries: &[Entry], state: &StoredState) -> bool {
    /// Longer entries set no version.
    const VERSION_BYTES_MAX: usize = 128;
    let in_base = base.and_then(|base| Membership::from_snapshot_data(base.data.as_deref()?)?.cluster_version);
    let applied = entries.iter().take_while(|entry| entry.index() <= state.applied.index);
    let short =
        applied.filter(|entry| entry.r#type() == EntryType::EntryNormal && entry.data().len() <= VERSION_BYTES_MAX);
    let in_entries = short.filter_map(|entry| Some(read_entry(entry.data.clone()?).ok()?.cluster_version_set?.ver));
    let current = state.membership.cluster_version.as_ref();
    in_base.into_iter().chain(in_entries).any(|earlier| Some(&earlier) != current && earlier != version::MIN_CLUSTER)
}

/// Returns true if the members in a db file may be wrong. Since 3.6, etcd itself reads them, so they are right.
pub(crate) fn may_have_stale_members(state: &StoredState) -> bool {
    state.is_before_3_6()
}

/// Changes the members of a db file to those in the log. Returns the changes to write to the file.
pub(crate) fn repair(state: &mut StoredState, from_log: &Membership) -> Vec<BackendOp> {
    let mut ops = Vec::new();
    state.membership.members.retain(|member| {
        let is_in_log = from_log.members.iter().any(|from_log| from_log.id == member.id);
        if !is_in_log {
            tracing::warn!(
                member = ?member,
                "the db file has a member that the log has not added up to the file's entry; it stays only if a later \
                 entry adds it"
            );
            ops.push(BackendOp::Delete { bucket: schema::MEMBERS, key: schema::member_key(member.id) });
        }
        is_in_log
    });
    // Otherwise the entry that removes such a member would be refused, and raft would wait for its vote for ever.
    for id in state.membership.removed.extract_if(.., |id| !from_log.removed.contains(id)) {
        ops.push(BackendOp::Delete { bucket: schema::MEMBERS_REMOVED, key: schema::member_key(id) });
    }
    // Otherwise such a member could come back as a leader, and replace the data by that of its old cluster.
    for &id in &from_log.removed {
        if !state.membership.removed.contains(&id) {
            tracing::warn!(member_id = id_text(id), "marked a member as removed in the db file, as the log does");
            state.membership.removed.push(id);
            ops.push(BackendOp::Put(schema::removed_member(id)));
        }
    }
    // Otherwise the cluster would count as new, and get a version that locks out its etcd.
    if let (None, Some(version)) = (&state.membership.cluster_version, &from_log.cluster_version) {
        tracing::info!(cluster_version = version, "the db file has no cluster version; took it from the log");
        state.membership.cluster_version = Some(version.clone());
        ops.push(BackendOp::Put(schema::cluster_version(version)));
    }
    for from_log in &from_log.members {
        let stored = state.membership.members.iter_mut().find(|member| member.id == from_log.id);
        let repaired = match &stored {
            Some(stored) => merged(stored, from_log),
            None => from_log.clone(),
        };
        if stored.as_deref() == Some(&repaired) {
            continue;
        }
        tracing::warn!(member = ?repaired, "repaired a member in the db file from the log");
        ops.push(BackendOp::Put(schema::member(&repaired)));
        match stored {
            Some(stored) => *stored = repaired,
            None => state.membership.members.push(repaired),
        }
    }
    if state.applied.index > 0 {
        state.applied.conf_state = Some(from_log.conf_state());
    }
    ops
}

/// Returns the member in the log. It keeps its stored name and client URLs if the log has none.
fn merged(stored: &MemberRecord, from_log: &MemberRecord) -> MemberRecord {
    let published = if from_log.client_urls.is_empty() { stored } else { from_log };
    MemberRecord { name: published.name.clone(), client_urls: published.client_urls.clone(), ..from_log.clone() }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use forebay_proto::{membershippb::ClusterVersionSetRequest, raftpb::ConfChangeType};

    use super::*;

    fn member(id: u64, is_learner: bool) -> MemberRecord {
        let (name, client_urls) = (format!("m{id}"), vec![format!("http://client:{id}")]);
        MemberRecord { id, name, client_urls, peer_urls: vec![format!("http://peer:{id}")], is_learner }
    }

    fn change(index: u64, kind: ConfChangeType, id: u64, context: &str) -> Entry {
        let context = context.replace("ID", &id.to_string());
        let change = ConfChange {
            id: Some(index),
            r#type: Some(kind as i32),
            node_id: Some(id),
            context: Some(context.into_bytes().into()),
        };
        Entry {
            r#type: Some(EntryType::EntryConfChange as i32),
            index: Some(index),
            term: Some(1),
            data: Some(change.encode_to_vec().into()),
        }
    }

    fn announced(index: u64, id: u64) -> Entry {
        let MemberRecord { name, client_urls, .. } = member(id, false);
        let attributes = forebay_proto::membershippb::Attributes { name, client_urls };
        let set = ClusterMemberAttrSetRequest { member_id: id, member_attributes: Some(attributes) };
        let request = InternalRaftRequest { cluster_member_attr_set: Some(set), ..Default::default() };
        let data = crate::apply::old_announcement(index, &request);
        Entry { r#type: Some(EntryType::EntryNormal as i32), index: Some(index), term: Some(1), data }
    }

    const LEARNER: &str = r#"{"id":ID,"peerURLs":["http://peer:ID"],"isLearner":true}"#;
    const PROMOTE: &str = r#"{"id":ID,"peerURLs":null,"isPromote":true}"#;

    #[test]
    fn voters_and_learners_are_read_from_the_log() {
        use ConfChangeType::{ConfChangeAddLearnerNode as AddLearner, ConfChangeAddNode as Add};
        let log = [
            change(4, AddLearner, 2, LEARNER),
            announced(5, 2),
            change(6, AddLearner, 3, LEARNER),
            change(7, Add, 2, PROMOTE),
        ];
        let metadata = SnapshotMetadata { index: Some(3), term: Some(1), conf_state: None };
        let first = Membership { members: vec![member(1, false)], ..Membership::default() };
        let base = Snapshot { data: Some(first.to_snapshot_data().into()), metadata: Some(metadata) };
        let from_log = |applied| members(Some(&base), &log, applied, &first, 1).unwrap().members;
        assert_eq!(from_log(3), [member(1, false)]);
        assert_eq!(from_log(5), [member(1, false), member(2, true)]);
        // The second learner exceeded the limit, so it was not added.
        assert_eq!(from_log(7), [member(1, false), member(2, false)]);
        let stored = Membership { members: vec![member(3, true)], ..Membership::default() };
        assert_eq!(members(Some(&base), &log, 7, &stored, 1).unwrap().members.len(), 3, "the limit was higher then");
        assert_eq!(
            members(Some(&Snapshot::default()), &log, 7, &first, 1),
            None,
            "an etcd of today leaves the data out"
        );
    }

    #[test]
    fn a_log_that_ends_before_the_db_file_does_not_undo_a_move() {
        let first = Membership { members: vec![member(1, false)], ..Membership::default() };
        let moved = Membership { members: vec![MemberRecord { id: 1, ..member(9, false) }], ..Membership::default() };
        let metadata = SnapshotMetadata { index: Some(3), ..Default::default() };
        let base = Snapshot { data: Some(first.to_snapshot_data().into()), metadata: Some(metadata) };
        assert_eq!(members(Some(&base), &[], 3, &moved, 1), Some(first));
        assert_eq!(members(Some(&base), &[], 4, &moved, 1), Some(moved));
    }

    #[test]
    fn a_learner_of_raft_is_a_learner_whatever_the_v2_store_says() {
        let with_learner =
            |is_learner| Membership { members: vec![member(1, false), member(2, is_learner)], ..Membership::default() };
        let metadata = SnapshotMetadata { conf_state: Some(with_learner(true).conf_state()), ..Default::default() };
        let snapshot = Snapshot { data: Some(with_learner(false).to_snapshot_data().into()), metadata: Some(metadata) };
        assert_eq!(members_in_snapshot(&snapshot), Some(with_learner(true)));
    }

    #[test]
    fn a_removal_that_the_db_file_has_too_early_is_applied_again() {
        let from_log =
            Membership { members: vec![member(1, false), member(2, false)], removed: vec![5], cluster_version: None };
        let mut state = StoredState::empty();
        state.membership = Membership { members: vec![member(1, false)], removed: vec![2, 5], cluster_version: None };
        repair(&mut state, &from_log);
        assert_eq!(state.membership, from_log);
        let removal = ConfChange::decode(change(9, ConfChangeType::ConfChangeRemoveNode, 2, "").data.unwrap()).unwrap();
        assert!(change::decide(&state.membership, &removal, &LearnerLimit::default()).is_ok());
    }

    #[test]
    fn a_removal_that_only_the_log_has_is_written_to_the_db_file() {
        let from_log = Membership { members: vec![member(1, false)], removed: vec![3, 2], cluster_version: None };
        let mut state = StoredState::empty();
        state.membership = Membership { removed: vec![3], ..from_log.clone() };
        assert_matches!(&repair(&mut state, &from_log)[..], [BackendOp::Put(put)] if *put == schema::removed_member(2));
        assert_eq!(state.membership, from_log);
    }

    #[test]
    fn a_db_file_without_a_cluster_version_gets_the_last_one_that_was_applied() {
        let log = [(1, "3.0.0"), (2, "3.4.0"), (3, "3.5.0")].map(|(index, version)| {
            let set = ClusterVersionSetRequest { ver: version.into() };
            let request = InternalRaftRequest { cluster_version_set: Some(set), ..Default::default() };
            Entry { data: crate::apply::old_announcement(index, &request), ..announced(index, 1) }
        });
        let from_log = |applied| members(None, &log, applied, &Membership::default(), 1).unwrap();
        let mut state = StoredState::empty();
        let repairs = repair(&mut state, &from_log(2));
        assert_matches!(&repairs[..], [BackendOp::Put(put)] if *put == schema::cluster_version("3.4.0"));
        assert!(repair(&mut state, &from_log(3)).is_empty(), "a stored version stays");
        assert_eq!(state.membership.cluster_version.as_deref(), Some("3.4.0"));
    }

    #[test]
    fn the_members_in_a_db_file_are_repaired_from_the_log() {
        let from_log = Membership { members: vec![member(1, false), member(2, false)], ..Membership::default() };
        let unnamed = MemberRecord { name: String::new(), client_urls: vec![], ..member(1, false) };
        let mut state = StoredState::empty();
        state.applied.index = 9;
        state.membership.members = vec![unnamed, member(2, true), member(7, false)];
        assert!(may_have_stale_members(&state));
        assert_eq!(repair(&mut state, &from_log).len(), 3);
        assert_eq!(state.membership.members, from_log.members);
        assert_eq!(state.applied.conf_state.as_ref().unwrap().voters, [1, 2]);
        assert!(repair(&mut state, &from_log).is_empty(), "once is enough");
        state.membership.members[0] = MemberRecord { id: 1, ..member(9, false) };
        assert_eq!(repair(&mut state, &from_log).len(), 1, "the member has moved");
        assert_eq!(state.membership.members, from_log.members);
        state.membership.cluster_version = Some("3.6.0".into());
        assert!(!may_have_stale_members(&state));
    }
}
