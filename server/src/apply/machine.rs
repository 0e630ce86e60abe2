//! The replicated state of a member, and how entries change it.

use std::{sync::Arc, time::Instant};

use forebay_keyspace::{Batch, Change, Keyspace, eval};
use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{alarm_request::AlarmAction, *},
    leasepb,
    membershippb::ClusterMemberAttrSetRequest,
    raftpb::ConfState,
};
use forebay_storage::{
    failpoint::{Point, reach},
    schema,
    snap::Membership,
};
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use tonic::Status;

use super::{ApplyResult, EntryPosition, OperationCounts, Outcome, auth};
use crate::{
    auth::{Auth, Caller},
    backend::{Backend, BackendOp, state::StoredState},
    lease::Lessor,
    maintenance::{
        alarms::{self, Alarms},
        compactor::Compactor,
    },
    membership::{change::MembershipChange, cluster::ClusterView, history},
    metrics::ApplyMetrics,
    quotas::Quotas,
    raft::BoxError,
    version::{self, Version},
};

/// The replicated state of a member, and handles that are shared with reads.
#[derive(Debug)]
pub struct ReplicatedState {
    keyspace: Arc<Mutex<Keyspace>>,
    /// It is never locked while keys are read or written. That can take seconds, and tasks that wait for the lock would
    /// block all other calls meanwhile.
    lessor: Arc<Mutex<Lessor>>,
    auth: Arc<Auth>,
    cluster: Arc<ClusterView>,
    compactor: Compactor,
    alarms: Alarms,
    membership: Membership,
    metrics: ApplyMetrics,
    quotas: Arc<Quotas>,
    /// The target version of the downgrade in progress, if there is one.
    downgrade: Option<String>,
    /// Changes for the db file that were not passed on yet.
    ops: Vec<BackendOp>,
    /// The index up to which others must not replay the log, or 0: the cluster was upgraded, downgraded or forced.
    pub(super) snapshot_needed_at: u64,
}

/// The initial state, as restored from the db file.
#[derive(Debug)]
pub struct RestoredState {
    /// The keyspace.
    pub keyspace: Arc<Mutex<Keyspace>>,
    /// The leases, with their keys attached.
    pub lessor: Arc<Mutex<Lessor>>,
    /// Users and roles.
    pub auth: Arc<Auth>,
    /// The raised alarms.
    pub alarms: Alarms,
    /// The membership.
    pub membership: Membership,
    /// The target version of the downgrade in progress, if there is one.
    pub downgrade: Option<String>,
    /// An index after a change of the cluster version, or a forced start, that no snapshot covers yet, or 0.
    pub snapshot_needed_at: u64,
}

impl ReplicatedState {
    /// Continues from a restored state.
    pub fn new(
        restored: RestoredState,
        cluster: Arc<ClusterView>,
        compactor: Compactor,
        metrics: ApplyMetrics,
        quotas: Arc<Quotas>,
    ) -> ReplicatedState {
        let RestoredState { keyspace, lessor, auth, alarms, membership, downgrade, snapshot_needed_at } = restored;
        let machine = ReplicatedState {
            keyspace,
            lessor,
            auth,
            cluster,
            compactor,
            alarms,
            membership,
            metrics,
            quotas,
            downgrade,
            ops: Vec::new(),
            snapshot_needed_at,
        };
        machine.publish_cluster_state();
        machine
    }

    /// Replaces the state by a snapshot from the leader. `snapshot_membership` is the membership in the snapshot's
    /// message. `replace` replaces the db file.
    pub fn restore(
        &mut self,
        mut state: StoredState,
        snapshot_membership: Option<&Membership>,
        replace: impl FnOnce() -> Result<(), Status>,
    ) -> Result<(), BoxError> {
        let snapshot_membership = snapshot_membership.filter(|_| history::may_have_stale_members(&state));
        let repairs = snapshot_membership.map_or_else(Vec::new, |members| history::repair(&mut state, members));
        // Keep the keyspace locked. Otherwise the compactor could remove versions of the old keyspace from the new
        // file.
        let mut keyspace = self.keyspace.lock();
        let (ours, theirs) = (keyspace.revision(), state.keyspace.revision());
        if theirs < ours {
            return Err(format!("the leader's snapshot is at revision {theirs}, but this member is at {ours}").into());
        }
        keyspace.hold_values();
        replace()?;
        keyspace.replace(state.keyspace);
        self.quotas.reload(&keyspace);
        drop(keyspace);
        *self.lessor.lock() = state.lessor;
        self.auth.restore(state.auth);
        (self.alarms, self.membership, self.downgrade) = (state.alarms, state.membership, state.downgrade);
        self.ops = repairs;
        if let Some(revision) = state.unfinished {
            drop(self.compactor.schedule(revision, None));
        }
        self.publish_cluster_state();
        Ok(())
    }

    /// Publishes the membership and the alarms to readers.
    fn publish_cluster_state(&self) {
        self.auth.follow_cluster(self.membership.cluster_version.as_deref());
        self.cluster.publish(&self.membership, self.downgrade.as_deref(), &self.alarms);
    }

    /// The current and the removed members.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Applies an accepted membership change.
    pub fn change_membership(&mut self, change: MembershipChange) {
        match &change {
            MembershipChange::Put(member) => self.ops.push(BackendOp::Put(schema::member(member))),
            MembershipChange::Remove(id) => {
                self.ops.push(BackendOp::Delete { bucket: schema::MEMBERS, key: schema::member_key(*id) });
                self.ops.push(BackendOp::Put(schema::removed_member(*id)));
            }
            MembershipChange::Nothing => {}
        }
        change.apply(&mut self.membership);
        self.publish_cluster_state();
    }

    /// Stores the configuration after a membership change.
    pub fn set_conf_state(&mut self, conf_state: &ConfState) {
        self.ops.push(BackendOp::Put(schema::conf_state(conf_state)));
    }

    /// Publishes the applied changes to readers and passes them to the backend; returns them. `index` and `term` are
    /// those of the last applied entry.
    pub fn publish(&mut self, backend: &Backend, index: u64, term: u64) -> Option<Arc<Batch>> {
        // Pass the changes on while the keyspace is locked. The compactor uses the same lock, so it cannot remove a
        // version from the file before the file has it.
        let mut keyspace = self.keyspace.lock();
        let batch = keyspace.publish();
        self.quotas.refresh(&keyspace);
        backend.add(batch.iter().cloned().map(BackendOp::Batch).chain(self.ops.drain(..)), index, term);
        // Hand the lock to a waiting compactor. Otherwise it may not get a turn while entries keep coming.
        MutexGuard::unlock_fair(keyspace);
        batch
    }

    /// Returns true while a compaction has versions left to remove.
    pub fn is_compacting(&self) -> bool {
        !self.compactor.backlog().is_empty()
    }

    /// Applies a request. Returns `None` if this version does not know its kind.
    ///
    /// Alarms are checked first, then permissions, then the request itself. This order is etcd's, and determines the
    /// error if there are several reasons to refuse.
    pub fn apply(
        &mut self,
        request: &InternalRaftRequest,
        EntryPosition { index, now }: EntryPosition,
    ) -> Option<ApplyResult> {
        let caller = &Caller::of_entry(request.header.as_ref());
        if let Err(error) = alarms::check(request, |alarm| self.alarms.any(alarm)) {
            return Some(Err(error));
        }
        Some(if let Some(put) = &request.put {
            self.authorize(caller, request).and_then(|()| self.put(put))
        } else if let Some(txn) = &request.txn {
            self.authorize(caller, request).and_then(|()| self.txn(txn))
        } else if let Some(delete) = &request.delete_range {
            self.authorize(caller, request).and_then(|()| self.delete_range(delete))
        } else if let Some(compaction) = &request.compaction {
            self.compact(compaction)
        } else if let Some(grant) = &request.lease_grant {
            self.grant(grant, now)
        } else if let Some(revoke) = &request.lease_revoke {
            self.authorize(caller, request).and_then(|()| self.revoke(revoke.id))
        } else if let Some(checkpoint) = &request.lease_checkpoint {
            self.checkpoint(checkpoint, now);
            Ok(Outcome::Done)
        } else if let Some(alarm) = &request.alarm {
            Ok(self.alarm(alarm))
        } else if let Some(set) = &request.cluster_member_attr_set {
            self.set_attributes(set);
            Ok(Outcome::Done)
        } else if let Some(set) = &request.cluster_version_set {
            self.set_cluster_version(&set.ver, index);
            Ok(Outcome::Done)
        } else if let Some(set) = &request.downgrade_info_set {
            let target = if set.enabled { &set.ver[..] } else { "" };
            self.ops.push(BackendOp::Put(schema::downgrade(target, set.enabled)));
            self.downgrade = set.enabled.then(|| set.ver.clone());
            self.publish_cluster_state();
            Ok(Outcome::Done)
        } else if changes_nothing(request) {
            Ok(Outcome::Done)
        } else {
            return auth::apply_request(&self.auth, caller, request, EntryPosition { index, now }, &mut self.ops);
        })
    }

    /// Checks the permissions of the entry's proposer, with the users and roles at this position of the log.
    fn authorize(&self, caller: &Caller, request: &InternalRaftRequest) -> Result<(), Error> {
        self.auth.authorize(caller, |rights| rights.request(request, &self.lessor))
    }

    /// Sets the cluster version. The version of the db file's schema follows it since 3.6; before that, the schema had
    /// no version.
    fn set_cluster_version(&mut self, version: &str, index: u64) {
        let before = self.membership.cluster_version.replace(version.to_owned());
        if before.is_some_and(|before| before != version && before != version::MIN_CLUSTER) {
            self.snapshot_needed_at = index;
        }
        self.publish_cluster_state();
        self.ops.push(BackendOp::Put(schema::cluster_version(version)));
        self.ops.push(BackendOp::storage_version(version::storage(version)));
    }

    /// Updates the leases and the usage of quotas after a write.
    fn observe(&self, changes: &[Change]) {
        Lessor::observe_all(&self.lessor, changes);
        self.quotas.observe(changes);
    }

    fn put(&mut self, request: &PutRequest) -> ApplyResult {
        let mut keyspace = self.keyspace.lock();
        let mut txn = keyspace.write();
        let result = eval::put(&mut txn, &|id| self.lessor.lock().exists(id), request)?;
        self.observe(txn.changes());
        OperationCounts::put(request).count(&self.metrics);
        Ok(Outcome::Put(result))
    }

    fn delete_range(&mut self, request: &DeleteRangeRequest) -> ApplyResult {
        let mut keyspace = self.keyspace.lock();
        let mut txn = keyspace.write();
        let result = eval::delete_range(&mut txn, request);
        self.observe(txn.changes());
        OperationCounts::deletion(request.prev_kv).count(&self.metrics);
        Ok(Outcome::DeleteRange(result))
    }

    fn txn(&mut self, request: &TxnRequest) -> ApplyResult {
        let mut keyspace = self.keyspace.lock();
        let mut txn = keyspace.write();
        let applied = eval::txn(&mut txn, &|id| self.lessor.lock().exists(id), request)?;
        self.observe(txn.changes());
        drop(txn);
        OperationCounts::txn(request, applied.without_ranges()).count(&self.metrics);
        Ok(Outcome::Txn(applied))
    }

    fn compact(&mut self, request: &CompactionRequest) -> ApplyResult {
        let hash = self.keyspace.lock().compact(request.revision)?;
        self.ops.push(BackendOp::Put(schema::scheduled_compaction(request.revision)));
        Ok(Outcome::Compact(self.compactor.schedule(request.revision, hash)))
    }

    fn grant(&mut self, request: &LeaseGrantRequest, now: Instant) -> ApplyResult {
        reach(Point::LeaseGrant);
        let granted = self.lessor.lock().grant(request.id, request.ttl, now)?;
        self.metrics.leases_granted.inc();
        self.metrics.lease_ttl.observe(granted.ttl as f64);
        let lease = leasepb::Lease { id: granted.id, ttl: granted.ttl, remaining_ttl: 0 };
        self.ops.push(BackendOp::Put(schema::lease(&lease)));
        Ok(Outcome::LeaseGrant(granted))
    }

    fn revoke(&mut self, id: i64) -> ApplyResult {
        reach(Point::LeaseRevoke);
        let keys = self.lessor.lock().revoke(id)?;
        reach(Point::LeaseRevoked);
        self.metrics.leases_revoked.inc();
        OperationCounts::revocation(keys.len()).count(&self.metrics);
        let mut keyspace = self.keyspace.lock();
        let mut txn = keyspace.write();
        for key in keys {
            txn.delete_range(&KeyRange::Key(key.into()));
        }
        self.quotas.observe(txn.changes());
        drop(txn);
        self.ops.push(BackendOp::Delete { bucket: schema::LEASE, key: schema::lease_key(id) });
        Ok(Outcome::LeaseRevoke(keyspace.revision()))
    }

    /// Applies checkpoints of leases.
    ///
    /// Remaining TTLs are not stored for older releases, which do not read them, and some of which fail on them. The
    /// removal of a checkpoint is always stored, because the file may have one from an earlier time.
    fn checkpoint(&mut self, request: &LeaseCheckpointRequest, now: Instant) {
        reach(Point::LeaseCheckpoint);
        let version = self.membership.cluster_version.as_deref().and_then(Version::parse);
        let is_read = version.is_some_and(|version| (version.major, version.minor) >= (3, 6));
        let mut lessor = self.lessor.lock();
        let persists = is_read || lessor.persists_checkpoints();
        let stored = request.checkpoints.iter().filter_map(|checkpoint| lessor.checkpoint(checkpoint, now));
        let written = stored.filter(|lease| persists || lease.remaining_ttl == 0);
        self.ops.extend(written.map(|lease| BackendOp::Put(schema::lease(&lease))));
    }

    fn alarm(&mut self, request: &AlarmRequest) -> Outcome {
        let member = AlarmMember { member_id: request.member_id, alarm: request.alarm };
        let changed = match request.action() {
            AlarmAction::Get => return Outcome::Alarm(self.alarms.list(request.alarm())),
            AlarmAction::Activate if request.alarm() == AlarmType::None => return Outcome::Alarm(Vec::new()),
            AlarmAction::Activate => {
                if self.alarms.raise(&member) {
                    self.ops.push(BackendOp::Put(schema::alarm(&member)));
                }
                true
            }
            AlarmAction::Deactivate => {
                let cleared = self.alarms.clear(&member);
                if cleared {
                    self.ops.push(BackendOp::Delete { bucket: schema::ALARM, key: member.encode_to_vec() });
                }
                cleared
            }
        };
        self.publish_cluster_state();
        Outcome::Alarm(changed.then_some(member).into_iter().collect())
    }

    fn set_attributes(&mut self, set: &ClusterMemberAttrSetRequest) {
        let attributes = set.member_attributes.clone().unwrap_or_default();
        let Some(member) = self.membership.members.iter_mut().find(|member| member.id == set.member_id) else {
            // The member was removed in the meantime.
            return;
        };
        member.name = attributes.name;
        member.client_urls = attributes.client_urls;
        self.ops.push(BackendOp::Put(schema::member(member)));
        self.publish_cluster_state();
    }
}

/// Returns true for requests that only read. They are in logs written by etcd.
fn changes_nothing(request: &InternalRaftRequest) -> bool {
    request.range.is_some() || request.downgrade_version_test.is_some()
}
