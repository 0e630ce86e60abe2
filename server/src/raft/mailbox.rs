//! The queue of requests for the raft thread, and the types of these requests. [`super::handle`] enforces its limits.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    thread::Thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_proto::raftpb::{ConfChange, Message};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A request to append to the log.
#[derive(Debug, Clone)]
pub struct Proposal {
    /// The ID in the request's header. [`super::StateMachine::dropped`] gets it if the proposal is dropped.
    pub id: u64,
    /// The encoded `InternalRaftRequest`.
    pub data: Bytes,
    /// If set, the proposal may only be appended in this term, while this member leads. `None` allows any term and
    /// leader.
    pub term: Option<u64>,
}

/// The outcome of a snapshot from the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotOutcome {
    /// It was installed or ignored.
    Processed,
    /// The next start installs it, and needs its file.
    AwaitsRestart,
}

/// The reason why a request was not queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum QueueError {
    /// Applying lags too far behind, or the queue is full.
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    /// The raft thread has ended.
    #[error("etcdserver: server stopped")]
    Stopped,
}

/// The ID of each member, with the last index at which its log matches the leader's.
pub type Progress = Vec<(u64, u64)>;

/// All requests since the thread last emptied its mailbox.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    pub(super) controls: Vec<Control>,
    pub(super) messages: Vec<Message>,
    pub(super) message_bytes: usize,
    pub(super) proposals: Vec<Proposal>,
    pub(super) proposal_bytes: usize,
    pub(super) reads: Vec<ReadWaiter>,
}

impl Inbox {
    pub(super) fn is_empty(&self) -> bool {
        self.controls.is_empty() && self.messages.is_empty() && self.proposals.is_empty() && self.reads.is_empty()
    }

    /// The number of proposals. Returns the maximum if there are other requests, because these always end the wait.
    fn gathered(&self) -> usize {
        let others = !(self.controls.is_empty() && self.messages.is_empty() && self.reads.is_empty());
        if others { usize::MAX } else { self.proposals.len() }
    }

    /// Removes all requests, but keeps the allocated memory.
    pub(super) fn clear(&mut self) {
        self.controls.clear();
        self.messages.clear();
        self.proposals.clear();
        self.reads.clear();
        (self.message_bytes, self.proposal_bytes) = (0, 0);
    }
}

#[derive(Debug)]
pub(super) enum Control {
    ConfChange(ConfChange),
    TransferLeader(u64),
    Campaign,
    AdvanceTicks(usize),
    Unreachable(u64),
    Gone(u64),
    SnapshotSent { to: u64, arrived: bool },
    Snapshot { message: Box<Message>, done: oneshot::Sender<SnapshotOutcome> },
    Progress(oneshot::Sender<Option<Progress>>),
    Removed,
    Stop,
}

/// A read that waits for a read index.
#[derive(Debug)]
pub(super) struct ReadWaiter {
    pub(super) reply: oneshot::Sender<u64>,
}

impl ReadWaiter {
    pub(super) fn answer(self, index: u64) {
        // This fails if the client has stopped waiting, which is fine.
        let _ = self.reply.send(index);
    }

    pub(super) fn is_gone(&self) -> bool {
        self.reply.is_closed()
    }
}

/// A queue with many writers and one reader, which takes all requests at once.
///
/// A writer wakes the reader only if it sleeps. The reader sets `wake_threshold` under the lock before it sleeps. The
/// first writer that resets `wake_threshold` wakes the reader.
#[derive(Debug, Default)]
pub(super) struct Mailbox {
    state: Mutex<MailboxState>,
    /// The number of proposals for which the reader sleeps; 0 if it is awake.
    wake_threshold: AtomicUsize,
    reader: OnceLock<Thread>,
}

#[derive(Debug, Default)]
struct MailboxState {
    inbox: Inbox,
    closed: bool,
}

impl Mailbox {
    pub(super) fn push<T>(&self, put: impl FnOnce(&mut Inbox) -> Result<T, QueueError>) -> Result<T, QueueError> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(QueueError::Stopped);
        }
        let result = put(&mut state.inbox);
        let gathered = state.inbox.gathered();
        drop(state);
        let wake_threshold = self.wake_threshold.load(Ordering::Acquire);
        if (1..=gathered).contains(&wake_threshold)
            && self.wake_threshold.swap(0, Ordering::AcqRel) != 0
            && let Some(reader) = self.reader.get()
        {
            reader.unpark();
        }
        result
    }

    /// Sets the reading thread. Before this call, writers wake no thread.
    pub(super) fn set_reader(&self, reader: Thread) {
        // A mailbox has only one reader, so this is never called twice.
        let _ = self.reader.set(reader);
    }

    /// Takes all requests, and leaves an empty inbox. If `until` is set, first waits for requests until that time.
    ///
    /// Proposals alone do not end the wait before there are at least `enough` of them.
    pub(super) fn take(&self, empty: &mut Inbox, until: Option<Instant>, enough: usize) {
        debug_assert!(empty.is_empty());
        loop {
            let mut state = self.state.lock();
            let left = until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()));
            if state.inbox.gathered() >= enough || left.is_zero() {
                std::mem::swap(&mut state.inbox, empty);
                return;
            }
            self.wake_threshold.store(enough, Ordering::Release);
            drop(state);
            std::thread::park_timeout(left);
            self.wake_threshold.store(0, Ordering::Release);
        }
    }

    /// Closes the mailbox; returns the remaining requests.
    pub(super) fn close(&self) -> Inbox {
        let mut state = self.state.lock();
        state.closed = true;
        std::mem::take(&mut state.inbox)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A waiting read, and the receiver of its result.
    pub(in crate::raft) fn read_waiter() -> (ReadWaiter, oneshot::Receiver<u64>) {
        let (reply, receiver) = oneshot::channel();
        (ReadWaiter { reply }, receiver)
    }

    impl Mailbox {
        pub(in crate::raft) fn waiting_proposals(&self) -> usize {
            self.state.lock().inbox.proposals.len()
        }
    }
}
