//! Starts the raft thread from files.
//!
//! This takes two steps, because the log determines which db file is opened in between. [`OpenedLog::open`] reads the
//! log, or creates it. [`OpenedLog::start`] connects it with the state machine.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use forebay_proto::{
    etcdserverpb::Metadata,
    raftpb::{ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState, Snapshot, SnapshotMetadata},
    walpb,
};
use forebay_storage::{
    data_dir::LockedDataDir,
    snap::{self, MemberRecord, Membership, Snapshots, member_json},
    wal::{self, EntryDataLimit, RecoveredLog, Wal},
};
use prost::Message as _;

use crate::{clock::Clock, peer::id_text};

use super::{
    AppliedPosition, Leadership, RaftConfig, RaftError, RaftMetrics, RaftThread, StateMachine, Transport,
    backlog::Backlog,
    driver::{Driver, SnapshotWork},
    group_commit::GroupCommit,
    handle::{RaftHandle, SharedRaftState},
    log::Log,
    node::{Node, NodeConfig},
    reads::ReadIndexRounds,
    thread::spawn,
    transfers::SnapshotTransfers,
    translate::{conf_change_entry, conf_state_to_library, entry_to_library, hard_state_to_library},
    uncommitted::UncommittedProposals,
};

/// The initial state of a member that has no log.
#[derive(Debug, Clone)]
pub struct Bootstrap {
    pub member_id: u64,
    pub cluster_id: u64,
    /// All members of a new cluster, including this one. Empty if the member joins an existing cluster, whose leader
    /// sends the list.
    pub members: Vec<MemberRecord>,
}

/// The values on which a start depends, in addition to the files.
#[derive(Debug, Clone)]
pub(crate) struct StartContext {
    pub(crate) clock: Clock,
    /// Determines the random election timeouts.
    pub(crate) seed: u64,
    /// The time of the start. It is different at each start of a member.
    pub(crate) since_1970: Duration,
}

impl StartContext {
    fn real() -> Self {
        let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Self { clock: Clock::System, seed: rand::random(), since_1970 }
    }
}

/// A log that was read and can be continued.
#[derive(Debug)]
pub struct OpenedLog {
    config: RaftConfig,
    wal: Wal,
    recovered: RecoveredLog,
    snapshots: Snapshots,
    metadata: Metadata,
    shared: Arc<SharedRaftState>,
}

/// The entries of a log, and the snapshot before them, if there is one.
pub(crate) type WrittenLog<'a> = (Option<Snapshot>, &'a [Entry]);

impl OpenedLog {
    /// Reads the log in a directory. If there is none, creates it from `bootstrap`.
    ///
    /// A member that has a log ignores `bootstrap`, with one exception: if it crashed before its first entries were
    /// written, they are written now.
    pub fn open(
        config: RaftConfig,
        dir: &LockedDataDir,
        bootstrap: Option<&Bootstrap>,
        limit: Option<EntryDataLimit>,
    ) -> Result<Self, RaftError> {
        if !dir.has_log()? {
            let bootstrap = bootstrap.ok_or_else(|| RaftError::Invariant("a new log has a beginning".into()))?;
            let metadata = Metadata { node_id: Some(bootstrap.member_id), cluster_id: Some(bootstrap.cluster_id) };
            drop(Wal::create(dir, config.wal, metadata.encode_to_vec().into())?);
        }
        let (wal, mut recovered) = Wal::open(dir, config.wal, None, limit)?;
        let snapshots = Snapshots::open(dir)?;
        let snapshot = &mut recovered.snapshot;
        if snapshot.index() > 0 && snapshot.conf_state.is_none() {
            snapshot.conf_state = Some(configuration_in_file(&snapshots, snapshot)?);
        }
        let metadata = Metadata::decode(recovered.metadata.clone())
            .map_err(|error| RaftError::Invariant(format!("the metadata of the WAL parses: {error}")))?;
        if metadata.node_id() == 0 {
            return Err(RaftError::Invariant("the WAL names its member".into()));
        }
        let shared = Arc::new(SharedRaftState::new(metadata.node_id(), config.catchup_bytes_max));
        let mut opened = Self { config, wal, recovered, snapshots, metadata, shared };
        let (member_id, cluster_id) = (opened.member_id(), opened.cluster_id());
        let is_ours = |plan: &&Bootstrap| (plan.member_id, plan.cluster_id) == (member_id, cluster_id);
        if let Some(bootstrap) = bootstrap.filter(is_ours) {
            opened.bootstrap(bootstrap)?;
        }
        Ok(opened)
    }

    /// A handle of the thread that will be started. Requests sent before the start wait for it.
    pub fn handle(&self) -> RaftHandle {
        RaftHandle::new(self.shared.clone())
    }

    /// The ID of the member to which this log belongs.
    pub fn member_id(&self) -> u64 {
        self.metadata.node_id()
    }

    /// The ID of its cluster.
    pub fn cluster_id(&self) -> u64 {
        self.metadata.cluster_id()
    }

    /// The index of the snapshot at the start of the log. If the db file is older, replace it by `<index>.snap.db`
    /// before [`OpenedLog::start`].
    pub fn snapshot_index(&self) -> u64 {
        self.recovered.snapshot.index()
    }

    /// The entries of the log, and the snapshot before them. `None` if the file of that snapshot is missing. Entries
    /// may have lost their data to the [`EntryDataLimit`].
    pub(crate) fn entries(&self) -> Result<Option<WrittenLog<'_>>, RaftError> {
        let base = match self.snapshot_index() {
            0 => None,
            index => match self.snapshots.find(self.recovered.snapshot.term(), index)? {
                None => return Ok(None),
                base => base,
            },
        };
        Ok(Some((base, &self.recovered.entries)))
    }

    /// Returns true if a db file with these members belongs to another cluster: at its index, the log has none of them.
    ///
    /// It would not be enough to look for this member. While it joins, the db file does not list it yet.
    pub(crate) fn is_foreign_to(&self, index: u64, members: &[MemberRecord]) -> Result<bool, RaftError> {
        if members.is_empty() || members.iter().any(|member| member.id == self.member_id()) {
            return Ok(false);
        }
        let own = configuration(&AppliedPosition { index, conf_state: None }, &self.recovered)?;
        let own = [own.voters, own.learners].concat();
        Ok(!own.is_empty() && members.iter().all(|member| !own.contains(&member.id)))
    }

    /// Returns true if the log begins as a restore writes it, with a snapshot after one entry for each member, and has
    /// other members than a db file at this index.
    pub(crate) fn is_restored_for_others(&self, index: u64, members: &[MemberRecord]) -> bool {
        let conf_state = self.recovered.snapshot.conf_state.iter();
        let voters: BTreeSet<u64> = conf_state.flat_map(|conf_state| conf_state.voters.iter().copied()).collect();
        let is_restored = index > 0 && index == self.snapshot_index() && index == voters.len() as u64;
        is_restored && voters != members.iter().map(|member| member.id).collect()
    }

    /// Returns the number of members, if the log has only the entries that found a cluster.
    pub(crate) fn founders(&self) -> Option<usize> {
        let is_change = |entry: &Entry| entry.r#type() == EntryType::EntryConfChange;
        let entries = &self.recovered.entries;
        (self.snapshot_index() == 0 && entries.iter().all(is_change)).then_some(entries.len())
    }

    /// Returns true if the log has committed entries after this index.
    pub(crate) fn has_committed_after(&self, index: u64) -> bool {
        self.recovered.hard_state.commit() > index
    }

    /// Writes the first entries of a new cluster, one for each member. They are committed from the start, and the same
    /// on all members.
    fn bootstrap(&mut self, bootstrap: &Bootstrap) -> Result<(), RaftError> {
        let recovered = &self.recovered;
        let is_blank = recovered.snapshot.index() == 0
            && recovered.entries.is_empty()
            && recovered.hard_state == HardState::default();
        if !is_blank || bootstrap.members.is_empty() {
            return Ok(());
        }
        let entries = wal::first_entries(&bootstrap.members);
        let commit = entries.len() as u64;
        let hard_state = HardState { term: Some(1), vote: Some(0), commit: Some(commit) };
        self.wal.append(Some(&hard_state), &entries, !self.config.unsafe_no_fsync)?;
        self.recovered.entries = entries;
        self.recovered.hard_state = hard_state;
        Ok(())
    }

    /// Returns the conf state after the log's changes up to an index, including changes that were refused.
    pub(crate) fn conf_state_at(&self, index: u64) -> Result<ConfState, RaftError> {
        configuration(&AppliedPosition { index, conf_state: None }, &self.recovered)
    }

    /// Lengthens the interval between snapshots by the entries up to `applied`, so that these cause no snapshot.
    pub(crate) fn postpone_snapshot(&mut self, applied: u64) {
        let inherited = applied.saturating_sub(self.snapshot_index());
        self.config.snapshot_count = self.config.snapshot_count.saturating_add(inherited);
    }

    /// Continues a log that ends before the position of the db file. An etcd before 3.5.5 may apply an entry before it
    /// is in the log, and a log that was not synced may lose its end. Applied entries were committed, so the db file
    /// can be used like a snapshot from the leader.
    pub(crate) fn catch_up_with_db(
        &mut self,
        applied: &AppliedPosition,
        term: u64,
        members: &Membership,
    ) -> Result<(), RaftError> {
        let last = self.recovered.snapshot.index() + self.recovered.entries.len() as u64;
        if applied.index <= last {
            return Ok(());
        }
        tracing::warn!(
            log = last,
            db = applied.index,
            "the log ends before the db file, so its last entries were lost; the member continues from the db file. \
             In a cluster, `forebay utl heal --force` replaces a member that may have lost a vote"
        );
        self.begin_at_db(applied, term, members)
    }

    /// Saves a snapshot at the position of the db file, and lets the log begin there. No later entry may be committed.
    pub(crate) fn begin_at_db(
        &mut self,
        applied: &AppliedPosition,
        term: u64,
        members: &Membership,
    ) -> Result<(), RaftError> {
        let recovered = &mut self.recovered;
        let conf_state = applied.conf_state.clone().unwrap_or_else(|| members.conf_state());
        let conf_state = ConfState { auto_leave: Some(false), ..conf_state };
        let current_term = Some(term.max(recovered.hard_state.term()));
        // A higher term than the entry's own would win elections that the member must lose. etcd 3.4 stores none.
        let is_known = term >= recovered.entries.last().map_or(recovered.snapshot.term(), Entry::term).max(1);
        let (index, term) = (Some(applied.index), if is_known { Some(term) } else { current_term });
        // Write the file first. Older releases look for it as soon as the log has its record.
        self.snapshots.save(&Snapshot {
            data: Some(members.to_snapshot_data().into()),
            metadata: Some(SnapshotMetadata { conf_state: Some(conf_state.clone()), index, term }),
        })?;
        let snapshot = walpb::Snapshot { index, term, conf_state: Some(conf_state) };
        self.wal.save_snapshot(&snapshot)?;
        let vote = if current_term == recovered.hard_state.term { recovered.hard_state.vote } else { None };
        let hard_state = HardState { term: current_term, vote, commit: index };
        self.wal.append(Some(&hard_state), &[], true)?;
        (recovered.snapshot, recovered.hard_state) = (snapshot, hard_state);
        recovered.entries.clear();
        Ok(())
    }

    /// Turns the log into that of a cluster with this member alone. Entries that may have been acknowledged are
    /// committed, later ones are dropped, and all other members are removed. `applied`, `applied_term` and `stored` are
    /// the index, the term and the members of the db. `own` is used to add this member if it is no voter.
    pub fn force_new_cluster(
        &mut self,
        applied: u64,
        applied_term: u64,
        own: &MemberRecord,
        stored: &[MemberRecord],
    ) -> Result<(), RaftError> {
        let id = self.member_id();
        let known_commit = self.recovered.hard_state.commit().max(applied);
        // A backup of another cluster must not get the writes of this log.
        let commit = match self.is_foreign_to(applied, stored)? {
            true => known_commit,
            false => last_possibly_acknowledged(&self.recovered, known_commit, applied_term),
        };
        let recovered = &mut self.recovered;
        let dropped_entries = recovered.entries.iter().filter(|entry| entry.index() > commit).count();
        recovered.entries.retain(|entry| entry.index() <= commit);
        let conf_state = configuration(&AppliedPosition { index: commit, conf_state: None }, recovered)?;
        let change = |kind: ConfChangeType, node_id: u64, context: Option<String>| ConfChange {
            id: None,
            r#type: Some(kind as i32),
            node_id: Some(node_id),
            context: context.map(Bytes::from),
        };
        let others = conf_state.voters.iter().chain(&conf_state.learners).filter(|member| **member != id);
        tracing::warn!(
            removed_members = others.clone().map(|other| id_text(*other)).collect::<Vec<_>>().join(","),
            known_commit,
            kept_later_entries = commit - known_commit,
            dropped_entries,
            "--force-new-cluster makes this member the only one; take the flag away now, or the next start removes the \
             members that were added meanwhile"
        );
        let mut changes: Vec<_> =
            others.map(|other| change(ConfChangeType::ConfChangeRemoveNode, *other, None)).collect();
        if !conf_state.voters.contains(&id) {
            let mut own = MemberRecord { id, ..own.clone() };
            if stored
                .iter()
                .any(|other| other.id != id && other.peer_urls.iter().any(|url| own.peer_urls.contains(url)))
            {
                // The db knows this machine by another ID. So add it without URLs, remove that ID, then set the URLs.
                changes.push(change(ConfChangeType::ConfChangeUpdateNode, id, Some(member_json(&own))));
                own.peer_urls.clear();
            }
            let json = member_json(&own);
            let context = match conf_state.learners.contains(&id) {
                true => format!("{},\"isPromote\":true}}", json.trim_end_matches('}')),
                false => json,
            };
            // Add this member first, so that there is always a voter.
            changes.insert(0, change(ConfChangeType::ConfChangeAddNode, id, Some(context)));
        }
        let term = recovered.hard_state.term();
        let entries: Vec<Entry> = (commit + 1..)
            .zip(&changes)
            .map(|(index, change)| Entry { term: Some(term), index: Some(index), ..conf_change_entry(change) })
            .collect();
        let hard_state = HardState { commit: Some(commit + entries.len() as u64), ..recovered.hard_state };
        self.wal.append(Some(&hard_state), &entries, !self.config.unsafe_no_fsync)?;
        recovered.entries.extend(entries);
        recovered.hard_state = hard_state;
        Ok(())
    }

    /// Starts the raft thread. It applies the entries that the state machine does not have yet.
    pub fn start<S: StateMachine, T: Transport>(
        self,
        state_machine: S,
        transport: T,
        metrics: RaftMetrics,
    ) -> Result<RaftThread<S>, RaftError> {
        spawn(self.into_driver(state_machine, transport, metrics, StartContext::real())?)
    }

    /// Connects the log with the state machine and the transport.
    pub(crate) fn into_driver<S: StateMachine, T: Transport>(
        self,
        state_machine: S,
        transport: T,
        metrics: RaftMetrics,
        circumstances: StartContext,
    ) -> Result<Driver<S, T>, RaftError> {
        let StartContext { clock, seed, since_1970 } = circumstances;
        let applied = state_machine.applied();
        let id = self.member_id();
        let snapshot = &self.recovered.snapshot;
        let snapshot_index = snapshot.index();
        let last = snapshot_index + self.recovered.entries.len() as u64;
        // Entries that may have lost their data must never be applied or sent to a follower.
        let (stripped, whole) = self.recovered.split_stripped();
        let base = stripped.last().map_or((snapshot_index, snapshot.term()), |entry| (entry.index(), entry.term()));
        let (base_index, _) = base;
        if applied.index < base_index || last < applied.index {
            return Err(RaftError::Invariant(format!(
                "the db is at an index the WAL knows (db {}, WAL {base_index} to {last})",
                applied.index
            )));
        }
        let conf_state = configuration(&applied, &self.recovered)?;
        // Applied entries are committed, even if the log did not record this before a crash.
        let mut hard_state = hard_state_to_library(&self.recovered.hard_state);
        hard_state.commit = hard_state.commit.max(applied.index);
        let mut entries = Vec::with_capacity(whole.len());
        for entry in whole {
            let of_known_kind = entry_to_library(entry.clone());
            entries.push(of_known_kind.map_err(|unknown| RaftError::entry(entry, &unknown))?);
        }
        let conf_state = conf_state_to_library(&conf_state)
            .map_err(|unknown| RaftError::Invariant(format!("the configuration is not {unknown}")))?;
        let mut log = Log::new(base, entries, hard_state, conf_state);
        log.set_applied(applied.index);
        let node_config = NodeConfig {
            id,
            election_ticks: self.config.election_ticks,
            pre_vote: self.config.pre_vote,
            inflight_bytes_max: self.config.catchup_bytes_max,
            seed,
        };
        let node = Node::new(node_config, log, applied.index)?;
        // etcd's request timeout.
        let waits_max = Duration::from_secs(5) + 2 * self.config.tick * self.config.election_ticks as u32;
        Ok(Driver {
            next_tick: clock.now(),
            clock,
            config: self.config,
            node,
            wal: self.wal,
            snapshots: self.snapshots,
            state_machine,
            transport,
            metrics,
            shared: self.shared,
            reads: ReadIndexRounds::new(first_context(id, since_1970)),
            backlog: Backlog::new(waits_max),
            uncommitted: UncommittedProposals::default(),
            abandon_in: 0,
            applied_term: 0,
            group_commit: GroupCommit::default(),
            gathering: None,
            commit_unwritten: false,
            leadership: Leadership::default(),
            snapshot: SnapshotWork::None,
            snapshot_index,
            bytes_since_snapshot: 0,
            exit_at: None,
            applying_conf_change: None,
            lost_log_heartbeats: None,
            diverged_appends: None,
            transfers: SnapshotTransfers::default(),
            unsent_snapshots: Vec::new(),
            snapshots_done: Vec::new(),
        })
    }
}

/// Reads the configuration at a snapshot from the snapshot file. In a log of etcd 3.4, the record of the snapshot does
/// not have the configuration.
fn configuration_in_file(snapshots: &Snapshots, snapshot: &walpb::Snapshot) -> Result<ConfState, RaftError> {
    let (index, term) = (snapshot.index(), snapshot.term());
    let file = snapshots.find(term, index)?;
    let conf_state = file.and_then(|file| file.metadata?.conf_state).filter(|state| !state.voters.is_empty());
    conf_state.ok_or_else(|| {
        let name = snap::file_name(term, index);
        RaftError::Invariant(format!(
            "the log of an etcd 3.4 comes with the snapshot file {name}, which lists the voters"
        ))
    })
}

/// The index of the last write that may have been acknowledged. It can be above the known `commit` index, because a
/// member does not sync that, and a follower learns it later than the client. These entries end the search:
///
/// - A change of members. It may be what has cost the quorum.
/// - An entry of an earlier term than the snapshot or the db. It is left over from a deposed leader.
/// - An entry of a later term than the hard state. Its append was cut short, so this member has not confirmed it.
fn last_possibly_acknowledged(recovered: &RecoveredLog, commit: u64, applied_term: u64) -> u64 {
    let terms = applied_term.max(recovered.snapshot.term())..=recovered.hard_state.term();
    let later = recovered.entries.iter().skip_while(|entry| entry.index() <= commit);
    let writes = later.take_while(|entry| entry.r#type() == EntryType::EntryNormal && terms.contains(&entry.term()));
    writes.last().map_or(commit, Entry::index)
}

/// The configuration at the applied index. It comes from the db if that has it, otherwise from the log.
fn configuration(applied: &AppliedPosition, recovered: &RecoveredLog) -> Result<ConfState, RaftError> {
    if let Some(conf_state) = &applied.conf_state {
        return Ok(conf_state.clone());
    }
    let mut conf_state = recovered.snapshot.conf_state.clone().unwrap_or_default();
    let is_change = |entry: &&Entry| entry.r#type() == EntryType::EntryConfChange && entry.index() <= applied.index;
    for entry in recovered.entries.iter().filter(is_change) {
        let change = ConfChange::decode(entry.data.clone().unwrap_or_default())
            .map_err(|error| RaftError::Invariant(format!("the conf change at {} parses: {error}", entry.index())))?;
        let id = change.node_id();
        if change.r#type() != ConfChangeType::ConfChangeUpdateNode {
            conf_state.voters.retain(|voter| *voter != id);
            conf_state.learners.retain(|learner| *learner != id);
        }
        match change.r#type() {
            ConfChangeType::ConfChangeAddNode => conf_state.voters.push(id),
            ConfChangeType::ConfChangeAddLearnerNode => conf_state.learners.push(id),
            ConfChangeType::ConfChangeRemoveNode | ConfChangeType::ConfChangeUpdateNode => {}
        }
    }
    Ok(conf_state)
}

/// The first context for read rounds after a start. The leader distinguishes rounds of all members by this value. It
/// has 16 bits of the member ID, 40 bits of the start time, and 8 bits for a counter that may overflow into the time.
fn first_context(id: u64, since_1970: Duration) -> u64 {
    id << 48 | (since_1970.as_millis() as u64 & 0xff_ffff_ffff) << 8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_may_have_been_acknowledged_unless_their_term_or_a_change_of_members_rules_it_out() {
        let write = |index, term| Entry { term: Some(term), index: Some(index), ..Entry::default() };
        let change = Entry { term: Some(3), index: Some(11), ..conf_change_entry(&ConfChange::default()) };
        let last = |snapshot_term, applied_term, current_term| {
            let recovered = RecoveredLog {
                metadata: Bytes::new(),
                hard_state: HardState { term: Some(current_term), ..HardState::default() },
                snapshot: walpb::Snapshot { index: Some(7), term: Some(snapshot_term), conf_state: None },
                entries: vec![write(8, 2), write(9, 2), write(10, 3), change.clone(), write(12, 3)],
                stripped_to: 0,
                repair: None,
            };
            last_possibly_acknowledged(&recovered, 7, applied_term)
        };
        assert_eq!(last(2, 2, 3), 10, "up to the change of members");
        assert_eq!(last(1, 0, 9), 10, "after failed elections, with a db of etcd 3.4");
        assert_eq!(last(2, 2, 2), 9, "the term of the last append was not recorded");
        assert_eq!(last(3, 2, 3), 7, "a snapshot has replaced the log");
        assert_eq!(last(2, 3, 3), 7, "a db has replaced the log");
    }

    #[test]
    fn a_db_without_a_configuration_gets_it_from_the_log() {
        let change = |index, kind: ConfChangeType, id| {
            let change = ConfChange { r#type: Some(kind as i32), node_id: Some(id), ..ConfChange::default() };
            Entry { term: Some(1), index: Some(index), ..conf_change_entry(&change) }
        };
        let recovered = RecoveredLog {
            metadata: Bytes::new(),
            hard_state: HardState::default(),
            snapshot: Default::default(),
            entries: vec![
                change(1, ConfChangeType::ConfChangeAddNode, 1),
                change(2, ConfChangeType::ConfChangeAddLearnerNode, 2),
                change(3, ConfChangeType::ConfChangeUpdateNode, 1),
                change(4, ConfChangeType::ConfChangeAddNode, 2),
                change(5, ConfChangeType::ConfChangeRemoveNode, 1),
            ],
            stripped_to: 0,
            repair: None,
        };
        let at = |index| {
            let conf_state = configuration(&AppliedPosition { index, conf_state: None }, &recovered).unwrap();
            (conf_state.voters, conf_state.learners)
        };
        assert_eq!(at(0), (vec![], vec![]));
        assert_eq!(at(3), (vec![1], vec![2]));
        assert_eq!(at(4), (vec![1, 2], vec![]));
        assert_eq!(at(5), (vec![2], vec![]));
    }
}
