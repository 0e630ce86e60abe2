//! Consensus: one thread orders all proposals in a log, which every member applies in the same order.
//!
//! ```text
//!             proposals, reads, messages from peers
//!                        │ mailbox
//!   RaftHandle ──────────▼────────────────────────────────────┐
//!              driver: take the whole mailbox → node: step    │
//!                      persist (one WAL append, one fsync)    │
//!                      send messages → Transport              │
//!                      apply committed entries → StateMachine │
//!                      respond to reads                       │
//!              └──────────────────────────────────────────────┘
//! ```
//!
//! - [`node`] wraps the raft library in a state machine without threads, clocks or files. Its outputs are values.
//!   [`delayed_proposals`] holds the writes of other members while leadership changes.
//! - [`log`] keeps the latest part of the log in memory, where the library reads it.
//! - [`translate`] converts between the library's messages and etcd's. Only this module knows both.
//! - [`driver`] executes the outputs of the node in order, on one thread. [`backlog`] and [`reads`] hold requests that
//!   must wait. Other threads use [`handle`] to fill the [`mailbox`]. [`snapshots`] makes and installs snapshots,
//!   and [`transfers`] follows those that are sent.
//! - [`start`] opens or creates the files, and connects the node with the state machine. [`thread`] runs it.
//!
//! **Invariants.** No message is sent before the data that it confirms is synced. A leader's new entries may be sent
//! earlier, because they confirm nothing. No entry is applied before it is committed, and synced on this member. After
//! a failed write, or if the log contradicts itself, the thread ends with an error that names the invariant: a stopped
//! member is better than a wrong one.

mod backlog;
mod delayed_proposals;
mod driver;
mod group_commit;
mod handle;
mod inflight_bytes;
mod log;
mod logger;
mod mailbox;
mod metrics;
mod node;
mod reads;
mod snapshots;
mod start;
#[cfg(test)]
mod tests;
mod thread;
mod transfers;
mod translate;
mod uncommitted;

use std::{io, time::Duration};

use forebay_proto::raftpb::{ConfChange, ConfState, Entry, EntryType, Message, Snapshot};
use forebay_storage::{
    snap::{Membership, SnapError},
    wal::WalError,
};

#[cfg(test)]
pub(crate) use self::{driver::Driver, start::StartContext};
pub(crate) use self::{handle::RaftActivity, thread::panic_text};
pub use self::{
    handle::{RaftHandle, RaftStatus, Role},
    mailbox::{Progress, Proposal, QueueError, SnapshotOutcome},
    metrics::RaftMetrics,
    start::{Bootstrap, OpenedLog},
    thread::RaftThread,
};

/// Any error. Only its text is used.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The configuration of raft. Durations and counts have etcd's names and defaults.
#[derive(Debug, Clone)]
pub struct RaftConfig {
    /// `--heartbeat-interval`. With a short interval, followers notice a lost leader sooner. With a long one, there are
    /// fewer messages.
    pub tick: Duration,
    /// `--election-timeout` in ticks. With few ticks, the cluster is without a leader for a shorter time. With many, a
    /// slow disk or network does not replace a working leader.
    pub election_ticks: usize,
    /// `--pre-vote`: a member asks for votes before it disturbs the cluster with a new term.
    pub pre_vote: bool,
    /// `--snapshot-count`: the number of entries between two snapshots. With many, there is less work, but replay after
    /// a crash takes longer.
    pub snapshot_count: u64,
    /// `--snapshot-catchup-entries`: the number of entries kept in memory behind a snapshot. A follower that lags less
    /// does not need the whole db.
    pub snapshot_catchup_entries: u64,
    /// The memory limit for these entries. It also applies to those since the last snapshot, to those in messages that
    /// wait for the raft thread or for a leader, to those that a follower has not acknowledged, and to a leader's own
    /// proposals that are not committed.
    pub catchup_bytes_max: usize,
    /// The memory limit for kept entries while a follower receives a snapshot and the entries after it.
    pub transfer_bytes_max: usize,
    /// See [`crate::AllocatorControl::follow_release`].
    pub follow_release: fn() -> bool,
    /// `--max-snapshots`: the number of `.snap` files to keep; 0 keeps all.
    pub snapshots_max: usize,
    /// `--max-wals`, and the size of a segment.
    pub wal: forebay_storage::wal::Options,
    /// Skips fsync. A power cut loses acknowledged writes, so this is for tests only.
    pub unsafe_no_fsync: bool,
}

/// The state machine that applies the log. The raft thread makes all calls, in log order.
pub trait StateMachine: Send + 'static {
    /// The position of the opened db in the log. Called once, before anything is applied.
    fn applied(&self) -> AppliedPosition;

    /// Applies committed normal entries, in order and completely. An entry without data is the first of a leader's
    /// term: skip it, but count its index.
    ///
    /// Before this function returns, readers must see the changes, and the clients waiting for these entries must have
    /// their outcomes. Raft confirms a read index only after all entries up to it were applied here.
    fn apply(&mut self, entries: &[Entry]) -> Result<(), BoxError>;

    /// Describes the entry at which [`StateMachine::apply`] panicked: its index, its term and its kind.
    fn applying(&self) -> Option<String> {
        None
    }

    /// Returns true if a committed membership change is valid. All members must decide this in the same way, so it may
    /// depend only on applied entries.
    fn accepts(&self, change: &ConfChange) -> bool;

    /// Applies an accepted membership change, or reports the refusal of another one to its proposer. `conf_state` is
    /// the configuration afterwards. Store it together with the entry's index.
    fn apply_conf_change(
        &mut self,
        entry: &Entry,
        change: &ConfChange,
        accepted: bool,
        conf_state: &ConfState,
    ) -> Result<(), BoxError>;

    /// Reports that a proposal will not get into the log through this member.
    fn dropped(&mut self, proposal: u64, reason: DropReason);

    /// Reports that proposals were given to the leader of `term`. They can still get lost without notice.
    fn proposed(&mut self, _proposals: impl Iterator<Item = u64>, _term: u64) {}

    /// Reports that proposals from before `term` are probably lost, unless they are applied. That is not certain: a
    /// former leader passes on what it gets late.
    fn abandon_before(&mut self, _term: u64) {}

    /// Reports a new leader or a new term, as far as this member knows.
    fn leader_changed(&mut self, leadership: Leadership);

    /// Starts to write everything applied so far to the db file. Must not wait for the result.
    fn flush(&mut self);

    /// The index up to which the db file has all changes, even after a crash.
    fn durable_index(&self) -> u64;

    /// An applied index that a snapshot must cover soon, and at the latest when the thread stops.
    fn snapshot_needed_at(&self) -> u64 {
        0
    }

    /// The current membership. It is written to the snapshot file, where older members read it.
    fn membership(&self) -> Membership;

    /// The db with exactly the entries applied so far. Later changes must not affect it. It is streamed to a follower
    /// that lags too far behind. This must not wait for the disk.
    fn snapshot(&mut self) -> PendingSnapshotData;

    /// Returns false if there is no memory to keep more entries than usual.
    fn has_spare_memory(&self) -> bool {
        true
    }

    /// Returns true if even the entries that are usually kept take memory that reads need.
    fn is_out_of_memory(&self) -> bool {
        false
    }

    /// Returns true if so little disk space is left that the log should keep only the files that it needs.
    fn is_disk_low(&self) -> bool {
        false
    }

    /// Returns true if the received snapshot cannot be loaded beside the current data, so that only a new process can
    /// install it.
    fn needs_restart_to_restore(&self) -> bool {
        false
    }

    /// Replaces all data by the snapshot received from the leader. Its db file is beside ours and has the name
    /// `<index>.snap.db`.
    fn restore(&mut self, snapshot: &Snapshot) -> Result<(), BoxError>;
}

/// The position of a db file in the log.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AppliedPosition {
    /// `consistent_index`: entries up to this one are not applied again.
    pub index: u64,
    /// `confState` at that index. `None` in files of etcd 3.4, which do not store it; then it is computed from the log.
    pub conf_state: Option<ConfState>,
}

/// Receives a db when its file is written. If the file cannot be written, nothing arrives and the member stops.
pub type PendingSnapshotData = std::sync::mpsc::Receiver<Box<dyn SnapshotData>>;

/// The content of a db file that is sent to a follower.
pub trait SnapshotData: io::Read + Send {
    /// The total number of bytes.
    fn len(&self) -> u64;
    /// Returns true if there are no bytes.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Sends messages to other members. It must not wait: messages that cannot be queued are dropped, and reported by
/// [`RaftHandle::unreachable`] or [`RaftHandle::snapshot_sent`].
pub trait Transport: Send + 'static {
    /// Sends each message to the member in its `to` field.
    fn send(&mut self, messages: Vec<Message>);

    /// The size of the proposals that wait for the connection to a member.
    fn unsent_proposal_bytes(&self, _to: u64) -> usize {
        0
    }

    /// Sends a MsgSnap message and its db.
    fn send_snapshot(&mut self, message: Message, db: Box<dyn SnapshotData>);

    /// Reports that the membership may have changed.
    fn set_members(&mut self, membership: &Membership);
}

/// The current leader and term, as far as this member knows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    /// The leader's ID, or 0 if there is none.
    pub leader: u64,
    /// Set if this member leads, and has applied all entries of earlier terms. Only then does it know the effects of
    /// these entries, and may decide on its own.
    pub is_settled: bool,
}

/// The reason why a proposal will not get into the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DropReason {
    /// The leader is transferring its leadership, or is no longer a member.
    #[error("raft proposal dropped")]
    Refused,
    /// There was no leader that could take it, for as long as a request may wait.
    #[error("etcdserver: request timed out")]
    TimedOut,
    /// The member is stopping.
    #[error("etcdserver: server stopped")]
    Stopped,
}

/// The reason why the raft thread ended, or did not start.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The log cannot be read or written.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// A snapshot file cannot be read or written.
    #[error(transparent)]
    Snap(#[from] SnapError),
    /// A log entry cannot be applied.
    #[error("{0}")]
    Entry(String),
    /// The opened files do not belong together, or the library broke an invariant.
    #[error("raft: broken invariant: {0}")]
    Invariant(String),
    /// The state machine cannot continue.
    #[error("apply: {0}")]
    Apply(BoxError),
    /// The library does not accept the state in the files.
    #[error("raft: {0}")]
    Library(String),
    /// The leader insists on entries that this member had acknowledged and no longer has.
    #[error("the log has lost entries that this member had acknowledged; {}", RaftError::HEAL_ADVICE)]
    LostLog,
    /// The leader insists on other entries than those that this member has committed.
    #[error(
        "the leader has another history than this member, so some members were wiped or restored without the others. \
         This member may have writes that the cluster lacks, so keep a copy of its data directory; {}",
        RaftError::HEAL_ADVICE
    )]
    Diverged,
    /// See [`StateMachine::needs_restart_to_restore`].
    #[error("the leader's snapshot is saved, but its keys do not fit into memory beside the old ones")]
    RestartToRestore,
    /// This member was removed from the cluster.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// The thread panicked, with this message.
    #[error("raft: the thread panicked: {0}")]
    Panicked(String),
}

impl RaftError {
    /// The advice for a member whose files were wiped or put back.
    pub(crate) const HEAL_ADVICE: &str =
        "stop it, and replace it: forebay utl heal --force --data-dir DIR --endpoints HOST:PORT of another member";

    /// The error for an entry that cannot be applied. It names the entry's position in the log.
    pub(crate) fn entry(entry: &Entry, why: &dyn std::fmt::Display) -> Self {
        let kind = entry.r#type.unwrap_or_default();
        let kind = EntryType::try_from(kind).map_or_else(|_| kind.to_string(), |kind| kind.as_str_name().to_owned());
        Self::Entry(format!("entry {} of term {}, {kind}, cannot be applied: {why}", entry.index(), entry.term()))
    }
}
