//! Executes the outputs of the raft node, on one thread.
//!
//! Each turn of the loop takes all requests from the mailbox and steps the node with them. All proposals form one
//! batch. The result is persisted with one append and one sync, committed entries are applied, and responses are sent.
//! Meanwhile the next batch gathers, so batches are larger on a slower disk.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use forebay_proto::raftpb::{ConfChange, ConfChangeType, Entry, EntryType, HardState, Message, MessageType, Snapshot};
use forebay_storage::{
    disk::BackgroundWork,
    failpoint::{Point, reach},
    snap::{SnapError, Snapshots},
    wal::{Wal, WriteStats},
};
use prost::Message as _;
use raft::StateRole;
use tokio::sync::oneshot;

use super::{
    DropReason, Leadership, PendingSnapshotData, RaftConfig, RaftError, RaftMetrics, StateMachine, Transport,
    backlog::Backlog,
    group_commit::GroupCommit,
    handle::{Role, SharedRaftState},
    mailbox::{Control, Inbox, SnapshotOutcome},
    node::{Node, Ready, StepError},
    reads::ReadIndexRounds,
    snapshots::SNAPSHOT_POLL,
    transfers::SnapshotTransfers,
    uncommitted::UncommittedProposals,
};
use crate::clock::Clock;

/// A follower forwards no more proposals while this many bytes of them wait for the connection to its leader. Its
/// heartbeat responses and reads wait behind them.
const UNSENT_PROPOSAL_BYTES_MAX: usize = 1 << 20;

/// The state of the raft thread.
///
/// The caller decides when it takes a turn, and it reads only its own clock. So a simulation can run many of them in
/// one thread.
pub(crate) struct Driver<S, T> {
    pub(super) config: RaftConfig,
    pub(super) clock: Clock,
    pub(super) next_tick: Instant,
    pub(super) node: Node,
    pub(super) wal: Wal,
    pub(super) snapshots: Snapshots,
    pub(super) state_machine: S,
    pub(super) transport: T,
    pub(super) metrics: RaftMetrics,
    pub(super) shared: Arc<SharedRaftState>,
    pub(super) reads: ReadIndexRounds,
    pub(super) backlog: Backlog,
    pub(super) uncommitted: UncommittedProposals,
    /// The number of ticks until the proposals from before the term of the last applied entry are abandoned.
    pub(super) abandon_in: usize,
    /// The term for which `abandon_in` counts.
    pub(super) applied_term: u64,
    pub(super) group_commit: GroupCommit,
    /// While a batch is delayed: the number of proposals to wait for, and the time when the wait ends.
    pub(super) gathering: Option<(usize, Instant)>,
    /// Set if the commit index has changed since the hard state was last written.
    pub(super) commit_unwritten: bool,
    pub(super) leadership: Leadership,
    pub(super) snapshot: SnapshotWork,
    /// The index of the last snapshot that was made or received.
    pub(super) snapshot_index: u64,
    /// The size of the entries that were applied since then.
    pub(super) bytes_since_snapshot: usize,
    /// The time at which this member ends after its removal. A leader waits before it ends, so that the other members
    /// learn that its removal is committed. Otherwise they would have to elect a new leader first.
    pub(super) exit_at: Option<Instant>,
    /// Index and term of the membership change that is being applied.
    pub(super) applying_conf_change: Option<(u64, u64)>,
    /// The times of the first and the last heartbeat in a row that showed that this member has lost a part of its log.
    pub(super) lost_log_heartbeats: Option<(Instant, Instant)>,
    /// The same for appends that contradicted a committed entry.
    pub(super) diverged_appends: Option<(Instant, Instant)>,
    pub(super) transfers: SnapshotTransfers,
    /// Snapshots for followers that wait for their db.
    pub(super) unsent_snapshots: Vec<(Message, PendingSnapshotData)>,
    /// Notified when raft has processed the received snapshots.
    pub(super) snapshots_done: Vec<oneshot::Sender<SnapshotOutcome>>,
}

/// The progress of making a snapshot. The thread waits for no step.
pub(super) enum SnapshotWork {
    None,
    /// Waits until the db file has everything up to the snapshot's index.
    Flushing(Snapshot),
    /// Waits until the snapshot file is written.
    Saving {
        snapshot: Snapshot,
        file: BackgroundWork<Result<Duration, SnapError>>,
    },
    /// Waits until the next attempt, because the disk had no room for the file.
    Postponed {
        snapshot: Snapshot,
        until: Instant,
    },
}

impl<S: StateMachine, T: Transport> Driver<S, T> {
    pub(super) fn run(&mut self) -> Result<(), RaftError> {
        self.begin()?;
        let mut inbox = Inbox::default();
        loop {
            let sleep_until = self.prepare_to_sleep()?;
            if (self.config.follow_release)() {
                self.wal.free_buffer();
            }
            let missing = self.gathering.map_or(1, |(missing, _)| missing);
            self.shared.mailbox.take(&mut inbox, sleep_until, missing);
            if !self.run_once(&mut inbox)? {
                return self.finish_snapshot();
            }
        }
    }

    /// Applies the entries that are known to be committed. Call this once, before any other function.
    pub(crate) fn begin(&mut self) -> Result<(), RaftError> {
        reach(Point::RaftStart);
        self.process_ready()?;
        if self.node.is_only_voter() {
            // This member alone is a quorum, so it need not wait for an election timeout.
            self.node.campaign();
            self.process_ready()?;
        }
        self.shared.replayed.send_replace(true);
        self.next_tick = self.clock.now() + self.config.tick;
        Ok(())
    }

    /// Returns the time until which the thread may sleep if there are no new requests, or `None` if there is work now.
    pub(crate) fn prepare_to_sleep(&mut self) -> Result<Option<Instant>, RaftError> {
        let busy = (self.gathering.is_none() && !self.backlog.is_empty() && self.can_propose())
            || (self.reads.wants_round() && self.can_start_read_round());
        if busy {
            return Ok(None);
        }
        if let Some((_, until)) = self.gathering {
            return Ok(Some(until.min(self.next_tick)));
        }
        self.write_commit()?;
        let next_round_at = self.reads.next_round_at().filter(|_| self.can_start_read_round());
        let is_saving = matches!(self.snapshot, SnapshotWork::Saving { .. });
        let poll_at = is_saving.then(|| self.clock.now() + SNAPSHOT_POLL);
        Ok(Some([next_round_at, poll_at].into_iter().flatten().fold(self.next_tick, Instant::min)))
    }

    /// Takes a turn with the current content of the mailbox.
    #[cfg(test)]
    pub(crate) fn run_once_now(&mut self) -> Result<bool, RaftError> {
        let mut inbox = Inbox::default();
        self.shared.mailbox.take(&mut inbox, None, 1);
        self.run_once(&mut inbox)
    }

    /// Processes the requests in `inbox`, and advances time. Returns false if the thread must end.
    pub(super) fn run_once(&mut self, inbox: &mut Inbox) -> Result<bool, RaftError> {
        reach(Point::RaftTurn);
        self.shared.steps.fetch_add(1, Ordering::Relaxed);
        let now = self.clock.now();
        if now >= self.next_tick {
            let is_late = now - self.next_tick >= self.config.tick;
            if is_late && self.node.role() == StateRole::Leader && !self.node.is_only_voter() {
                self.metrics.late_heartbeats.inc();
            }
            self.node.tick();
            self.drop_expired(now);
            self.abandon_lost_proposals();
            if self.transfers.need_entries() || self.state_machine.is_out_of_memory() {
                self.compact_log();
            }
            if self.state_machine.is_disk_low() {
                self.wal.purge();
            }
            // One tick is enough after a pause, because the waiting messages show what happened in the meantime.
            self.next_tick = (self.next_tick + self.config.tick).max(now);
        }
        let keep_running = self.process_inbox(inbox, now);
        let is_leader = self.node.role() == StateRole::Leader;
        self.gathering = is_leader.then(|| self.group_commit.commit_delay(self.backlog.len(), now)).flatten();
        if self.gathering.is_none() {
            let batch = self.step_backlog();
            self.group_commit.record_batch(batch);
        }
        if let Some(context) = self.can_start_read_round().then(|| self.reads.begin(now)).flatten() {
            self.node.read_index(context);
        }
        self.process_ready()?;
        self.report_snapshots(SnapshotOutcome::Processed);
        self.snapshot_step()?;
        self.send_ready_snapshots();
        if !keep_running {
            self.write_commit()?;
        }
        Ok(keep_running)
    }

    /// Steps the node with all requests except proposals, which are added to the backlog. Returns false if the thread
    /// must end.
    fn process_inbox(&mut self, inbox: &mut Inbox, now: Instant) -> bool {
        let mut keep_running = true;
        for control in inbox.controls.drain(..) {
            match control {
                Control::ConfChange(change) => {
                    if self.node.propose_conf_change(&change).is_err() {
                        self.state_machine.dropped(change.id(), DropReason::Refused);
                    }
                }
                Control::TransferLeader(to) => self.node.transfer_leader(to),
                Control::Campaign => self.node.campaign(),
                Control::AdvanceTicks(ticks) => (0..ticks).for_each(|_| self.node.tick()),
                Control::Unreachable(id) => self.node.unreachable(id),
                Control::Gone(id) => self.node.gone(id),
                Control::SnapshotSent { to, arrived } => {
                    self.transfers.end(to, arrived, self.node.commit(), now);
                    self.node.snapshot_sent(to, arrived);
                }
                Control::Snapshot { message, done } => {
                    self.step_message(*message);
                    self.snapshots_done.push(done);
                }
                Control::Progress(reply) => {
                    // This fails if the caller has stopped waiting, which is fine.
                    let _ = reply.send(self.node.progress());
                }
                Control::Removed => self.exit_at = Some(now),
                Control::Stop => keep_running = false,
            }
        }
        for message in inbox.messages.drain(..) {
            self.step_message(message);
        }
        self.backlog.add(inbox.proposals.drain(..), now);
        self.reads.join(inbox.reads.drain(..));
        inbox.clear();
        keep_running
    }

    fn step_message(&mut self, message: Message) {
        let kind = message.r#type();
        let stepped = self.node.step(message);
        let record = |series: &mut Option<(Instant, Instant)>, error| {
            *series = (stepped == Err(error)).then(|| {
                let now = self.clock.now();
                (series.map_or(now, |(first, _)| first), now)
            });
        };
        match kind {
            MessageType::MsgHeartbeat => record(&mut self.lost_log_heartbeats, StepError::LostLog),
            MessageType::MsgApp => record(&mut self.diverged_appends, StepError::Diverged),
            _ => {}
        }
        match stepped {
            // A dropped proposal needs no action here. It times out on the member that forwarded it.
            Ok(()) | Err(StepError::ProposalDropped) => {}
            Err(rejected) => {
                self.metrics.messages_rejected.inc();
                tracing::debug!(%rejected, "ignored a message from a peer");
            }
        }
    }

    /// Proposes the next batch of the backlog. Returns the number of its proposals.
    fn step_backlog(&mut self) -> usize {
        let leader_term = (self.node.role() == StateRole::Leader).then(|| self.node.term());
        for id in self.backlog.take_outdated(leader_term) {
            self.state_machine.dropped(id, DropReason::Refused);
        }
        let len = if !self.backlog.is_empty() && self.can_propose() { self.backlog.batch_len() } else { 0 };
        if len > 0 {
            let mut bytes = 0;
            let refused = self.node.propose(self.backlog.data(len).inspect(|data| bytes += data.len())).is_err();
            if leader_term.is_some() && !refused {
                self.uncommitted.record(self.node.last_index(), bytes);
            }
            let ids = self.backlog.take(len);
            match refused {
                true => ids.for_each(|id| self.state_machine.dropped(id, DropReason::Refused)),
                false => self.state_machine.proposed(ids, self.node.term()),
            }
        }
        self.shared.backlog_size.update(&self.backlog, &self.reads);
        len
    }

    /// Returns false while proposals must stay in the backlog. When earlier ones make progress, the messages about them
    /// wake this thread.
    fn can_propose(&mut self) -> bool {
        match self.node.leader() {
            _ if !self.node.takes_proposals() => false,
            leader if leader == self.node.id() => {
                self.uncommitted.update(self.node.term(), self.node.commit()) < self.config.catchup_bytes_max
            }
            leader => self.transport.unsent_proposal_bytes(leader) < UNSENT_PROPOSAL_BYTES_MAX,
        }
    }

    /// Drops requests that have waited too long.
    fn drop_expired(&mut self, now: Instant) {
        self.reads.remove_cancelled();
        for id in self.backlog.take(self.backlog.overdue(now)).collect::<Vec<_>>() {
            self.state_machine.dropped(id, DropReason::TimedOut);
        }
    }

    /// Ends the wait for proposals that were lost with a leader. Call this once per tick.
    ///
    /// All that the former leader has committed comes before the first entry of a later term. What it passes on to its
    /// successor gets one more election timeout.
    fn abandon_lost_proposals(&mut self) {
        let (_, term) = self.node.applied_mark();
        if std::mem::replace(&mut self.applied_term, term) != term {
            self.abandon_in = self.config.election_ticks;
        } else if self.abandon_in > 0 {
            self.abandon_in -= 1;
            if self.abandon_in == 0 {
                self.state_machine.abandon_before(term);
            }
        }
    }

    /// Returns true if the leader can respond to reads. A leader cannot before it has committed an entry of its own
    /// term.
    fn can_start_read_round(&self) -> bool {
        if self.node.role() == StateRole::Leader { self.node.is_settled_leader() } else { self.node.leader() != 0 }
    }

    /// Processes all outputs of the node.
    fn process_ready(&mut self) -> Result<(), RaftError> {
        while let Some(ready) = self.node.ready() {
            self.handle_ready(ready)?;
            self.shared.steps.fetch_add(1, Ordering::Relaxed);
        }
        if self.exit_at.is_some_and(|at| at <= self.clock.now()) {
            return Err(RaftError::Removed);
        }
        let is_lasting = |(first, last)| last - first > 5 * self.config.tick * self.config.election_ticks as u32;
        // Some leaders send the lost entries again after a write. Others never do, and repeat one message for ever.
        if self.lost_log_heartbeats.is_some_and(is_lasting) {
            return Err(RaftError::LostLog);
        }
        if self.diverged_appends.is_some_and(is_lasting) {
            return Err(RaftError::Diverged);
        }
        Ok(())
    }

    fn handle_ready(&mut self, mut ready: Ready) -> Result<(), RaftError> {
        self.observe_leadership();
        reach(Point::RaftSendFirst);
        self.send(std::mem::take(&mut ready.send));
        reach(Point::RaftPersist);
        self.persist(&ready)?;
        reach(Point::RaftPersisted);
        let snapshot = ready.snapshot.take();
        let persisted = self.node.persisted(ready);
        self.commit_unwritten |= persisted.commit.is_some();
        if let Some(snapshot) = snapshot {
            if self.state_machine.needs_restart_to_restore() {
                return Err(self.confirm_snapshot_and_end(persisted.send));
            }
            self.restore(&snapshot)?;
        }
        self.shared.commit.store(self.node.commit(), Ordering::Release);
        self.metrics.proposals_committed.set(self.node.commit() as i64);
        reach(Point::RaftSendLast);
        self.send(persisted.send);
        reach(Point::RaftSent);
        for (context, index) in persisted.reads {
            self.reads.confirm(context, index);
        }
        self.apply(persisted.apply)?;
        self.observe_leadership();
        self.reads.answer(self.node.applied_mark().0);
        self.publish();
        Ok(())
    }

    fn persist(&mut self, ready: &Ready) -> Result<(), RaftError> {
        if let Some(snapshot) = &ready.snapshot {
            self.persist_snapshot(snapshot)?;
        }
        let sync = ready.sync && !self.config.unsafe_no_fsync;
        if !ready.sync && ready.entries.is_empty() {
            self.commit_unwritten |= ready.hard_state.is_some();
            return Ok(());
        }
        let hard_state = ready.hard_state.or_else(|| self.commit_unwritten.then(|| self.node.hard_state()));
        self.append(hard_state, &ready.entries, sync)
    }

    /// Writes the commit index if no append has included it, at a time when there is nothing else to do. This needs no
    /// sync: if it is lost, a restarted member learns the commit index from the leader.
    pub(super) fn write_commit(&mut self) -> Result<(), RaftError> {
        if self.commit_unwritten {
            reach(Point::RaftRest);
            self.append(Some(self.node.hard_state()), &[], false)?;
        }
        Ok(())
    }

    fn append(&mut self, hard_state: Option<HardState>, entries: &[Entry], sync: bool) -> Result<(), RaftError> {
        let written = self.wal.append(hard_state.as_ref(), entries, sync)?;
        self.commit_unwritten &= hard_state.is_none();
        self.observe_write(written);
        Ok(())
    }

    fn send(&mut self, messages: Vec<Message>) {
        if messages.is_empty() {
            return;
        }
        let (snapshots, rest): (Vec<_>, Vec<_>) =
            messages.into_iter().partition(|message| message.r#type() == MessageType::MsgSnap);
        self.transport.send(rest);
        snapshots.into_iter().for_each(|message| self.begin_snapshot_transfer(message));
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<(), RaftError> {
        self.bytes_since_snapshot += entries.iter().map(|entry| entry.data().len()).sum::<usize>();
        let is_conf_change = |entry: &Entry| entry.r#type == Some(EntryType::EntryConfChange as i32);
        for run in entries.chunk_by(|a, b| !is_conf_change(a) && !is_conf_change(b)) {
            let (first, last) = (&run[0], &run[run.len() - 1]);
            reach(Point::RaftApply);
            match first.r#type() {
                EntryType::EntryConfChange => self.apply_conf_change(first)?,
                EntryType::EntryNormal => self.state_machine.apply(run).map_err(RaftError::Apply)?,
                EntryType::EntryConfChangeV2 => {
                    return Err(RaftError::entry(first, &"joint configuration changes are not supported"));
                }
            }
            self.node.applied(last.index());
            reach(Point::RaftApplied);
            self.shared.applied.store(last.index(), Ordering::Release);
            self.reads.answer(last.index());
        }
        self.compact_log();
        Ok(())
    }

    fn apply_conf_change(&mut self, entry: &Entry) -> Result<(), RaftError> {
        self.applying_conf_change = Some((entry.index(), entry.term()));
        let data = entry.data.clone().unwrap_or_default();
        let change = ConfChange::decode(data).map_err(|error| RaftError::entry(entry, &error))?;
        // After any membership change, this member may no longer be the only voter, and must not confirm reads alone.
        self.shared.sole_read_index.store(0, Ordering::Release);
        reach(Point::RaftConfChange);
        let accepted = self.state_machine.accepts(&change);
        if accepted && change.r#type() != ConfChangeType::ConfChangeUpdateNode {
            self.node.apply_conf_change(&change)?;
        }
        reach(Point::RaftConfChanged);
        let conf_state = self.node.conf_state();
        self.state_machine.apply_conf_change(entry, &change, accepted, &conf_state).map_err(RaftError::Apply)?;
        self.transport.set_members(&self.state_machine.membership());
        let removes_self =
            change.r#type() == ConfChangeType::ConfChangeRemoveNode && change.node_id() == self.node.id();
        if accepted && removes_self {
            self.exit_at = Some(self.clock.now() + self.config.tick * self.config.election_ticks as u32);
        }
        self.applying_conf_change = None;
        Ok(())
    }

    /// Reports a new leader or term to the state machine and to other threads.
    fn observe_leadership(&mut self) {
        let (term, leader) = (self.node.term(), self.node.leader());
        let leads = self.node.role() == StateRole::Leader;
        let now = Leadership { term, leader, is_settled: leads && self.node.applied_mark().1 == term };
        let before = std::mem::replace(&mut self.leadership, now);
        if now == before {
            return;
        }
        if (now.term, now.leader) != (before.term, before.leader) {
            // The open rounds were lost with the old leader or term.
            self.reads.abandon_rounds();
        }
        if now.leader == 0 && before.leader != 0 {
            // These are etcd's words, which the doctor and rules for logs look for.
            tracing::info!("lost leader {:x} at term {term}", before.leader);
        }
        if now.leader != 0 && now.leader != before.leader {
            self.metrics.leader_changes_seen.inc();
        }
        if !leads {
            self.shared.sole_read_index.store(0, Ordering::Release);
        }
        self.state_machine.leader_changed(now);
        self.publish();
    }

    fn publish(&self) {
        let (node, shared) = (&self.node, &*self.shared);
        let role = match node.role() {
            StateRole::Leader => Role::Leader,
            StateRole::Candidate => Role::Candidate,
            StateRole::PreCandidate => Role::PreCandidate,
            StateRole::Follower if node.is_learner() => Role::Learner,
            StateRole::Follower => Role::Follower,
        };
        let (applied, _) = node.applied_mark();
        shared.term.store(node.term(), Ordering::Release);
        shared.leader.store(node.leader(), Ordering::Release);
        shared.role.store(role as u8, Ordering::Release);
        shared.commit.store(node.commit(), Ordering::Release);
        shared.applied.store(applied, Ordering::Release);
        // All acknowledged writes are applied, because this thread applies an entry before the client gets its
        // response.
        let is_sole = node.is_only_voter() && node.is_settled_leader();
        shared.sole_read_index.store(if is_sole { applied } else { 0 }, Ordering::Release);
        self.metrics.proposals_applied.set(applied as i64);
        self.metrics.is_learner.set(i64::from(node.is_learner()));
    }

    pub(super) fn observe_write(&self, written: WriteStats) {
        self.metrics.wal_write_seconds.observe(written.write.as_secs_f64());
        self.metrics.wal_write_bytes.add(written.bytes as f64);
        if let Some(sync) = written.sync {
            self.metrics.wal_fsync_seconds.observe(sync.as_secs_f64());
        }
    }

    /// Drops everything that is still waiting when the thread ends. Reads notice that their channel is closed.
    pub(super) fn drop_all(&mut self, inbox: Inbox) {
        let changes = inbox.controls.into_iter().filter_map(|control| match control {
            Control::ConfChange(change) => Some(change.id()),
            _ => None,
        });
        let late = inbox.proposals.into_iter().map(|proposal| proposal.id);
        let ids: Vec<_> = self.backlog.take(self.backlog.len()).chain(late).chain(changes).collect();
        for id in ids {
            self.state_machine.dropped(id, DropReason::Stopped);
        }
    }
}
