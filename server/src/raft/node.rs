//! One member's raft as a state machine without side effects: messages and ticks go in, values come out.
//!
//! The caller's loop is
//!
//! ```text
//! inputs…  →  ready()  →  send, persist  →  persisted(ready)  →  send, apply  →  applied()  →  ready() again
//! ```
//!
//! until `ready` returns `None`. This code reads no clock (a tick is an input) and no file, and all randomness comes
//! from a seed, so a test can run a whole cluster. Messages from other members are checked before the raft library gets
//! them. The library trusts them, and panics on messages that a member with the same library would never send.

use bytes::Bytes;
use forebay_proto::raftpb;
use raft::{
    Config, ProgressState, RawNode, SnapshotStatus, StateRole,
    eraftpb::{Entry, Message, MessageType},
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use super::{
    Progress, RaftError,
    delayed_proposals::DelayedProposals,
    inflight_bytes::{INFLIGHT_MESSAGES_MAX, InflightBytes},
    log::Log,
    logger::logger,
    translate::{
        self, conf_change_to_library, entry_from_library, entry_to_library, hard_state_from_library,
        message_from_library, message_to_library, snapshot_from_library,
    },
};

/// The identity and raft timing of one member.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeConfig {
    pub(super) id: u64,
    pub(super) election_ticks: usize,
    pub(super) pre_vote: bool,
    /// See [`InflightBytes`] and [`DelayedProposals`].
    pub(super) inflight_bytes_max: usize,
    /// Determines the random election timeouts. Each member needs a different seed.
    pub(super) seed: u64,
}

/// The work to do before the next call to the node.
#[derive(Debug)]
pub(super) struct Ready {
    /// Messages to send at once, before anything is persisted. Only a leader has them: it does not count its own copy
    /// of an entry before that copy is persisted.
    pub(super) send: Vec<raftpb::Message>,
    /// A snapshot that replaces the log and the state machine. Persist it before the rest.
    pub(super) snapshot: Option<raftpb::Snapshot>,
    pub(super) hard_state: Option<raftpb::HardState>,
    pub(super) entries: Vec<raftpb::Entry>,
    /// If set, the hard state and the entries must be synced, not only written, before [`Node::persisted`] is called.
    pub(super) sync: bool,
    inner: raft::Ready,
}

/// The work that is allowed once a [`Ready`] is persisted.
#[derive(Debug, Default, PartialEq)]
pub(super) struct AfterPersist {
    pub(super) send: Vec<raftpb::Message>,
    /// Committed entries to apply in order. Call [`Node::applied`] afterwards.
    pub(super) apply: Vec<raftpb::Entry>,
    /// The commit index, if it changed. Write it with the next append; it needs no sync of its own.
    pub(super) commit: Option<u64>,
    /// Confirmed reads: the context of each request, and the index that must be applied before the response.
    pub(super) reads: Vec<(u64, u64)>,
}

/// The reason why an input was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum StepError {
    /// There is no leader, or the leader accepts no proposals at the moment.
    #[error("proposal dropped")]
    ProposalDropped,
    /// No correct member sends this message, or its sender is not a member.
    #[error("message rejected: {0}")]
    Message(String),
    /// A heartbeat shows that this member has lost entries that it had acknowledged.
    #[error("the leader's commit index is beyond the end of this log, so this member has lost entries")]
    LostLog,
    /// The leader has another entry at an index that is committed here.
    #[error("the leader's log contradicts a committed entry")]
    Diverged,
}

pub(super) struct Node {
    raw: RawNode<Log>,
    rng: SmallRng,
    /// Term, role and leader for which the election timeout was drawn. When one of them changes, the library draws a
    /// new timeout.
    drawn_for: (u64, StateRole, u64),
    timeout: usize,
    election_ticks: usize,
    /// The number of reads that other members have requested from this one as their leader.
    forwarded_reads: u64,
    /// Those of them that came before this leader had committed an entry. The library would drop them.
    early_reads: Vec<Message>,
    delayed: DelayedProposals,
    inflight: InflightBytes,
}

/// The most reads that wait for a new leader's first commit. Their members ask again for those that are dropped.
const EARLY_READS_MAX: usize = 1024;

impl Node {
    /// Creates a node that continues `log`. Entries up to `applied` are not returned again.
    pub(super) fn new(config: NodeConfig, log: Log, applied: u64) -> Result<Self, RaftError> {
        /// The size of one message, as in etcd.
        const MESSAGE_BYTES_MAX: u64 = 1 << 20;
        /// Limits the work of applying entries before the driver reads its mailbox again.
        const APPLY_BYTES_MAX: u64 = 16 << 20;
        let library = Config {
            id: config.id,
            election_tick: config.election_ticks,
            heartbeat_tick: 1,
            applied,
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_inflight_msgs: INFLIGHT_MESSAGES_MAX,
            max_committed_size_per_ready: APPLY_BYTES_MAX,
            check_quorum: true,
            pre_vote: config.pre_vote,
            ..Config::default()
        };
        let raw = RawNode::new(&library, log, &logger()).map_err(|error| RaftError::Library(error.to_string()))?;
        let mut node = Self {
            drawn_for: (u64::MAX, StateRole::Follower, 0),
            raw,
            rng: SmallRng::seed_from_u64(config.seed),
            timeout: 0,
            election_ticks: config.election_ticks,
            forwarded_reads: 0,
            early_reads: Vec::new(),
            // One election timeout is for the transfer, and one for the election.
            delayed: DelayedProposals::new(config.inflight_bytes_max, 2 * config.election_ticks),
            inflight: InflightBytes::new(config.inflight_bytes_max),
        };
        node.redraw_timeout();
        Ok(node)
    }

    /// Advances time by one heartbeat interval.
    pub(super) fn tick(&mut self) {
        self.raw.tick();
        self.delayed.tick();
        self.inflight.send_empty_appends(&mut self.raw.raft);
        self.redraw_timeout();
    }

    /// Starts an election now. Does nothing on the leader, or while a committed membership change is not applied.
    pub(super) fn campaign(&mut self) {
        // The only possible error is a dropped proposal, and this is not a proposal.
        let _ = self.raw.campaign();
        self.redraw_timeout();
    }

    /// Appends all proposals of `batch` to the log, in order. A follower passes them on to the leader.
    pub(super) fn propose(&mut self, batch: impl IntoIterator<Item = Bytes>) -> Result<(), StepError> {
        let entries = batch.into_iter().map(|data| Entry { data, ..Entry::default() });
        self.propose_entries(entries.collect())
    }

    /// Proposes a membership change. If an earlier one is not applied yet, the leader replaces this one by an empty
    /// entry.
    pub(super) fn propose_conf_change(&mut self, change: &raftpb::ConfChange) -> Result<(), StepError> {
        let entry = entry_to_library(translate::conf_change_entry(change))
            .map_err(|unknown| StepError::Message(unknown.to_string()))?;
        self.propose_entries(vec![entry])
    }

    fn propose_entries(&mut self, entries: Vec<Entry>) -> Result<(), StepError> {
        if entries.is_empty() {
            return Ok(());
        }
        let mut message = Message { from: self.raw.raft.id, ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        message.set_entries(entries.into());
        self.raw.step(message).map_err(|_| StepError::ProposalDropped)
    }

    /// Requests an index at which a read is linearizable. The index is returned in [`AfterPersist::reads`] with the
    /// same context. The response may get lost; then ask again with a new context.
    pub(super) fn read_index(&mut self, context: u64) {
        self.raw.read_index(context.to_be_bytes().to_vec());
    }

    /// Asks the leader, which may be this member, to transfer leadership to `to`.
    pub(super) fn transfer_leader(&mut self, to: u64) {
        self.raw.transfer_leader(to);
        self.redraw_timeout();
    }

    /// Reports that messages to a member are lost.
    pub(super) fn unreachable(&mut self, id: u64) {
        self.raw.report_unreachable(id);
    }

    /// Reports that the process of a member has ended.
    ///
    /// If that member was the leader, this member does not wait for the rest of the election timeout, except for its
    /// random part, so that not all members stand for election at once. If the leader is running after all, its next
    /// heartbeat resets the timeout. A pre-vote in the meantime fails, because the leader still reaches the other
    /// members. Without pre-vote, this function does nothing.
    pub(super) fn gone(&mut self, id: u64) {
        let raft = &mut self.raw.raft;
        if raft.pre_vote && raft.state == StateRole::Follower && raft.leader_id == id {
            raft.election_elapsed = raft.election_elapsed.max(self.election_ticks);
        }
    }

    /// Reports if the snapshot to a member arrived.
    pub(super) fn snapshot_sent(&mut self, to: u64, arrived: bool) {
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(to, status);
    }

    /// Processes a message from another member.
    pub(super) fn step(&mut self, message: raftpb::Message) -> Result<(), StepError> {
        let mut message = message_to_library(message).map_err(|unknown| StepError::Message(unknown.to_string()))?;
        self.vet(&message).map_err(StepError::Message)?;
        let raft = &self.raw.raft;
        if message.msg_type == MessageType::MsgHeartbeat
            && message.term >= raft.term
            && message.commit > raft.raft_log.last_index()
        {
            return Err(StepError::LostLog);
        }
        if message.msg_type == MessageType::MsgAppend && message.term >= raft.term && self.contradicts(&message) {
            return Err(StepError::Diverged);
        }
        if message.msg_type == MessageType::MsgReadIndex && raft.state == StateRole::Leader && message.from != raft.id {
            // Heartbeats carry a read's context, and older etcd releases repeat theirs. The late response to an earlier
            // heartbeat would then confirm the repetition and all reads before it. `outgoing` removes this suffix.
            self.forwarded_reads += 1;
            let context = &mut message.entries[0].data;
            *context = [&context[..], &self.forwarded_reads.to_be_bytes()].concat().into();
            if !self.is_settled_leader() && self.early_reads.len() < EARLY_READS_MAX {
                self.early_reads.push(message);
                return Ok(());
            }
        }
        let is_proposal = message.msg_type == MessageType::MsgPropose;
        if is_proposal && (!self.takes_proposals() || !self.delayed.is_empty()) {
            return self.delayed.push(message).ok_or(StepError::ProposalDropped);
        }
        let result = self.raw.step(message);
        self.redraw_timeout();
        result.map_err(
            |error| {
                if is_proposal { StepError::ProposalDropped } else { StepError::Message(error.to_string()) }
            },
        )
    }

    /// Returns true if an append names another term for an entry that is committed here. The library does not check
    /// that, and would acknowledge the leader's entries up to its own commit index.
    fn contradicts(&self, append: &Message) -> bool {
        let log = &self.raw.raft.raft_log;
        let previous = [(append.index, append.log_term)].into_iter();
        let named = previous.chain(append.entries.iter().map(|entry| (entry.index, entry.term)));
        // The term before the first entry may be a guess, because the db files of etcd 3.4 do not have it.
        let differs = |(index, term)| index >= log.first_index() && log.term(index).is_ok_and(|own| own != term);
        named.take_while(|(index, _)| *index <= log.committed).any(differs)
    }

    /// Checks that a correct member could have sent this message. Each check prevents a panic in the library or, worse,
    /// a wrong state.
    fn vet(&self, message: &Message) -> Result<(), String> {
        use MessageType::*;
        /// The limit for terms and indexes. It leaves room for all later increments.
        const COUNTER_MAX: u64 = 1 << 62;
        let raft = &self.raw.raft;
        let (kind, last) = (message.msg_type, raft.raft_log.last_index());
        let require = |holds: bool, what: &str| if holds { Ok(()) } else { Err(format!("{kind:?}: {what}")) };
        // Proposals and read requests that are passed on to a leader keep their first sender, which may be the new
        // leader itself. In a transfer request, the sender field names the next leader.
        let is_passed_on = matches!(kind, MsgPropose | MsgReadIndex | MsgTransferLeader);
        let names_other = message.from != raft.id || is_passed_on;
        require(message.from != 0 && names_other, "the sender is not another member")?;
        let is_local = matches!(kind, MsgHup | MsgBeat | MsgUnreachable | MsgSnapStatus | MsgCheckQuorum);
        require(!is_local, "the message type is local only")?;
        let may_lack_term = matches!(kind, MsgPropose | MsgReadIndex);
        require(may_lack_term == (message.term == 0), "the term is invalid")?;
        let largest = message.term.max(message.index).max(message.log_term).max(message.reject_hint);
        require(largest <= COUNTER_MAX, "a term or index is impossibly large")?;
        let is_stale = message.term < raft.term;
        match kind {
            MsgPropose => require(!message.entries.is_empty(), "no entries"),
            MsgReadIndex | MsgReadIndexResp => require(message.entries.len() == 1, "expected exactly one read context"),
            // A follower would pass the request on, and the library refuses to forward a message twice.
            MsgTransferLeader => require(raft.state == StateRole::Leader, "this member is not the leader"),
            MsgAppend => {
                require((message.log_term == 0) == (message.index == 0), "the previous entry is invalid")?;
                let follows = message.entries.iter().zip(1..).all(|(entry, n)| entry.index == message.index + n);
                require(follows, "the entries have a gap")?;
                let terms_fit = message.entries.iter().all(|e| message.log_term <= e.term && e.term <= message.term);
                require(terms_fit, "the entries have invalid terms")
            }
            MsgAppendResponse => {
                // A leader that has removed itself keeps running for a while, but the library panics if it has no
                // progress for itself.
                let is_member = raft.state != StateRole::Leader || raft.prs().get(raft.id).is_some();
                require(is_member, "the sender was removed and is not the leader")?;
                // Other members ignore these responses, and so does a leader if they are of an earlier term. Their
                // index may then be beyond this log.
                let counts = !is_stale && !message.reject && raft.state == StateRole::Leader;
                require(!counts || message.index <= last, "the index is beyond the end of this log")
            }
            MsgSnapshot => {
                let metadata = message.get_snapshot().get_metadata();
                let term_fits = 0 < metadata.term && metadata.term <= message.term;
                require(
                    0 < metadata.index && metadata.index <= COUNTER_MAX && term_fits,
                    "the snapshot metadata is invalid",
                )?;
                let conf_state = metadata.get_conf_state();
                let mut ids: Vec<_> = conf_state.voters.iter().chain(&conf_state.learners).collect();
                ids.sort_unstable();
                let distinct = ids.windows(2).all(|pair| pair[0] != pair[1]) && ids.first() != Some(&&0);
                require(!conf_state.voters.is_empty() && distinct, "the conf state is invalid")
            }
            _ => Ok(()),
        }
    }

    /// Returns the work to do now, if there is any.
    pub(super) fn ready(&mut self) -> Option<Ready> {
        if self.role() != StateRole::Leader {
            self.early_reads.clear();
        } else if !self.early_reads.is_empty() && self.is_settled_leader() {
            // A leader accepts every read.
            self.early_reads.drain(..).for_each(|read| drop(self.raw.step(read)));
        }
        while self.takes_proposals()
            && let Some(proposal) = self.delayed.pop()
        {
            // A proposal that is dropped now times out on its member.
            let _ = self.raw.step(proposal);
        }
        self.inflight.update(&mut self.raw.raft);
        if !self.raw.has_ready() {
            return None;
        }
        let mut inner = self.raw.ready();
        Some(Ready {
            send: self.outgoing(inner.take_messages()),
            snapshot: (!inner.snapshot().is_empty()).then(|| snapshot_from_library(inner.snapshot())),
            hard_state: inner.hs().map(hard_state_from_library),
            entries: inner.entries().iter().map(entry_from_library).collect(),
            sync: inner.must_sync(),
            inner,
        })
    }

    /// Converts and counts the library's messages, and shortens appends that probe a follower's log.
    ///
    /// The library repeats such an append after each heartbeat until it is answered, which would fill a slow link with
    /// copies. One entry has to stay, because the probing ends only when the follower acknowledges something new.
    fn outgoing(&mut self, mut messages: Vec<Message>) -> Vec<raftpb::Message> {
        // A follower that has lost the end of its log needs more than one entry to acknowledge something new.
        let is_probe = |message: &Message| {
            let progress = self.raw.raft.prs().get(message.to);
            progress.is_some_and(|progress| progress.state == ProgressState::Probe && message.index >= progress.matched)
        };
        for message in &mut messages {
            if message.get_msg_type() == MessageType::MsgAppend && message.entries.len() > 1 && is_probe(message) {
                message.entries.truncate(1);
            }
            if message.get_msg_type() == MessageType::MsgReadIndexResp {
                let context = &mut message.entries[0].data;
                context.truncate(context.len() - size_of_val(&self.forwarded_reads));
            }
            self.inflight.record(message);
        }
        messages.iter().map(message_from_library).collect()
    }

    /// Reports that everything in `ready` is persisted, and that its messages are sent.
    pub(super) fn persisted(&mut self, mut ready: Ready) -> AfterPersist {
        let log = self.raw.mut_store();
        let restored = ready.inner.snapshot().get_metadata().index;
        if restored > 0 {
            log.restore(ready.inner.snapshot());
        }
        log.append(ready.inner.take_entries());
        let mut send = ready.inner.take_persisted_messages();
        let mut apply = ready.inner.take_committed_entries();
        let reads = ready.inner.take_read_states();
        let mut light = self.raw.advance_append(ready.inner);
        send.extend(light.take_messages());
        apply.extend(light.take_committed_entries());
        if restored > 0 {
            // A snapshot is applied as a whole. Without this call, the library would look for its entries in the log.
            self.raw.advance_apply_to(restored);
        }
        let context = |bytes: Vec<u8>| bytes.try_into().ok().map(u64::from_be_bytes);
        AfterPersist {
            send: self.outgoing(send),
            apply: apply.iter().map(entry_from_library).collect(),
            commit: light.commit_index(),
            reads: reads.into_iter().filter_map(|read| Some((context(read.request_ctx)?, read.index))).collect(),
        }
    }

    /// Applies an accepted membership change; returns the new configuration.
    ///
    /// Do not call this for a change that was not accepted, nor for `UpdateNode`, which does not change the
    /// configuration.
    pub(super) fn apply_conf_change(&mut self, change: &raftpb::ConfChange) -> Result<raftpb::ConfState, RaftError> {
        let change = conf_change_to_library(change)
            .ok_or_else(|| RaftError::Invariant(format!("a committed conf change is of a known type: {change:?}")))?;
        let conf_state = self
            .raw
            .apply_conf_change(&change)
            .map_err(|error| RaftError::Invariant(format!("an accepted conf change can be applied: {error}")))?;
        self.raw.mut_store().set_conf_state(conf_state);
        Ok(self.conf_state())
    }

    /// Reports that everything up to `index` is applied.
    pub(super) fn applied(&mut self, index: u64) {
        self.raw.mut_store().set_applied(index);
        self.raw.advance_apply_to(index);
    }

    /// Removes applied entries beyond these limits. A follower that still needs them gets a snapshot.
    pub(super) fn compact(&mut self, entries_max: u64, bytes_max: usize) {
        self.raw.mut_store().compact(entries_max, bytes_max);
    }

    /// See [`Log::compact_first_entry`].
    pub(super) fn compact_first_entry(&mut self) {
        self.raw.mut_store().compact_first_entry();
    }

    pub(super) fn conf_state(&self) -> raftpb::ConfState {
        translate::conf_state_from_library(self.raw.store().conf_state())
    }

    /// Index and term of the last applied entry.
    pub(super) fn applied_mark(&self) -> (u64, u64) {
        self.raw.store().applied()
    }

    /// The last index at which each member's log matches this one. Only the leader knows it.
    pub(super) fn progress(&self) -> Option<Progress> {
        let leads = self.role() == StateRole::Leader;
        leads.then(|| self.raw.raft.prs().iter().map(|(id, progress)| (*id, progress.matched)).collect())
    }

    /// The same for one member.
    pub(super) fn matched(&self, member: u64) -> Option<u64> {
        let progress = self.raw.raft.prs().get(member).filter(|_| self.role() == StateRole::Leader);
        progress.map(|progress| progress.matched)
    }

    /// The index of the last entry that was removed from the log.
    pub(super) fn base_index(&self) -> u64 {
        self.raw.raft.raft_log.first_index() - 1
    }

    pub(super) fn id(&self) -> u64 {
        self.raw.raft.id
    }

    pub(super) fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// The leader's ID, or 0 if there is none.
    pub(super) fn leader(&self) -> u64 {
        self.raw.raft.leader_id
    }

    /// Returns false while no leader is known, or while this member transfers its leadership.
    pub(super) fn takes_proposals(&self) -> bool {
        self.leader() != 0 && self.raw.raft.lead_transferee.is_none()
    }

    pub(super) fn role(&self) -> StateRole {
        self.raw.raft.state
    }

    pub(super) fn is_learner(&self) -> bool {
        self.raw.raft.prs().conf().learners().contains(&self.raw.raft.id)
    }

    pub(super) fn commit(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    pub(super) fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    pub(super) fn hard_state(&self) -> raftpb::HardState {
        hard_state_from_library(&self.raw.raft.hard_state())
    }

    /// Returns true if this member is the only voter.
    pub(super) fn is_only_voter(&self) -> bool {
        let voters = &self.raw.store().conf_state().voters;
        voters.len() == 1 && voters[0] == self.raw.raft.id
    }

    /// Returns true if this member leads and has committed an entry of its own term. Only then may a leader respond to
    /// reads.
    pub(super) fn is_settled_leader(&self) -> bool {
        self.role() == StateRole::Leader && self.raw.raft.commit_to_current_term()
    }

    /// Replaces the random election timeout of the library by one from our seed.
    fn redraw_timeout(&mut self) {
        let raft = &self.raw.raft;
        let drawn_for = (raft.term, raft.state, raft.leader_id);
        if self.drawn_for != drawn_for {
            self.drawn_for = drawn_for;
            self.timeout = self.rng.random_range(self.election_ticks..2 * self.election_ticks);
        }
        if self.raw.raft.randomized_election_timeout() != self.timeout {
            self.raw.raft.set_randomized_election_timeout(self.timeout);
        }
    }
}
