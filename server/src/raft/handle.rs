//! The interface between the raft thread and all other threads. Sending a request to the mailbox needs no system call
//! while the raft thread is busy. Reading the status never needs one.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering},
    },
};

use forebay_proto::raftpb::{ConfChange, Message, MessageType};
use tokio::sync::{Notify, futures::Notified, oneshot, watch};

use super::{
    backlog::Backlog,
    mailbox::{Control, Mailbox, Progress, Proposal, QueueError, ReadWaiter, SnapshotOutcome},
    reads::ReadIndexRounds,
};

/// The maximum number of committed entries that are not applied. Above it, proposals are refused. The number is etcd's.
pub(super) const APPLY_GAP_MAX: u64 = 5000;
/// The same limit for priority proposals. This number is etcd's too.
const APPLY_GAP_MAX_PRIORITY: u64 = 10_000;
/// The maximum number of proposals waiting for the thread. It limits memory; usually [`APPLY_GAP_MAX`] is reached
/// first.
const PROPOSALS_WAITING_MAX: usize = 100_000;
/// The maximum total size of proposals waiting for the thread.
const PROPOSAL_BYTES_WAITING_MAX: usize = 256 << 20;
/// The maximum number of reads waiting for a read index.
const READS_WAITING_MAX: usize = 100_000;
/// The maximum number of peer messages waiting for the thread. More are dropped, and raft sends them again.
const MESSAGES_WAITING_MAX: usize = 4096;

/// The role of a member in its current term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Role {
    Follower,
    Candidate,
    Leader,
    PreCandidate,
    Learner,
}

/// The raft state after the last step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftStatus {
    pub id: u64,
    pub term: u64,
    /// The leader's ID, or 0 if there is none.
    pub leader: u64,
    pub role: Role,
    pub commit: u64,
    pub applied: u64,
}

/// Counters that show whether the raft thread works, and whether a leader does.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RaftActivity {
    /// The steps of the raft thread. It takes at least one for each tick.
    pub(crate) steps: u64,
    /// The heartbeats that have arrived from a leader, whether the thread has seen them or not.
    pub(crate) heartbeats: u64,
}

/// A handle for sending requests to the raft thread. Clones are cheap and refer to the same thread.
#[derive(Debug, Clone)]
pub struct RaftHandle {
    shared: Arc<SharedRaftState>,
}

impl RaftHandle {
    pub(super) fn new(shared: Arc<SharedRaftState>) -> Self {
        Self { shared }
    }

    /// Queues a proposal. Proposals are appended in the order of the calls. The state machine learns later if the
    /// proposal was applied or dropped. Without a leader, the proposal waits.
    pub fn propose(&self, proposal: Proposal) -> Result<(), QueueError> {
        self.propose_within(proposal, APPLY_GAP_MAX)
    }

    /// Queues a priority proposal. It is still accepted when applying lags so far behind that [`RaftHandle::propose`]
    /// refuses.
    pub fn propose_priority(&self, proposal: Proposal) -> Result<(), QueueError> {
        self.propose_within(proposal, APPLY_GAP_MAX_PRIORITY)
    }

    fn propose_within(&self, proposal: Proposal, gap_max: u64) -> Result<(), QueueError> {
        let shared = &*self.shared;
        // Both values may change meanwhile. The limit need not be exact.
        let gap = shared.commit.load(Ordering::Relaxed).saturating_sub(shared.applied.load(Ordering::Relaxed));
        if gap > gap_max {
            return Err(QueueError::TooManyRequests);
        }
        shared.mailbox.push(|inbox| {
            let count = inbox.proposals.len() + shared.backlog_size.proposals.load(Ordering::Relaxed);
            let bytes = inbox.proposal_bytes + shared.backlog_size.proposal_bytes.load(Ordering::Relaxed);
            if count >= PROPOSALS_WAITING_MAX || bytes + proposal.data.len() > PROPOSAL_BYTES_WAITING_MAX {
                return Err(QueueError::TooManyRequests);
            }
            inbox.proposal_bytes += proposal.data.len();
            inbox.proposals.push(proposal);
            Ok(())
        })
    }

    /// Queues a membership change. `change.id` identifies it when it is applied or dropped.
    pub fn propose_conf_change(&self, change: ConfChange) -> Result<(), QueueError> {
        self.control(Control::ConfChange(change))
    }

    /// Resolves when this member has applied everything that was acknowledged anywhere in the cluster before this call.
    /// Returns the applied index. Calls that wait when a round begins share it; later calls wait for the next round.
    ///
    /// Without a quorum this resolves late or never, so use a timeout. Dropping the future cancels the request.
    pub fn read_index(&self) -> impl Future<Output = Result<u64, QueueError>> + Send + use<> {
        // The only voter is a quorum by itself. Its applied entries are all that was acknowledged.
        let at_once = match self.shared.sole_read_index.load(Ordering::Acquire) {
            0 => None,
            index => Some(Ok(index)),
        };
        let waiting = at_once.is_none().then(|| {
            let (reply, receiver) = oneshot::channel();
            self.shared.mailbox.push(|inbox| {
                if inbox.reads.len() + self.shared.backlog_size.reads.load(Ordering::Relaxed) >= READS_WAITING_MAX {
                    return Err(QueueError::TooManyRequests);
                }
                inbox.reads.push(ReadWaiter { reply });
                Ok(receiver)
            })
        });
        async move {
            match (at_once, waiting) {
                (Some(answer), _) => answer,
                (None, Some(Ok(receiver))) => receiver.await.map_err(|_| QueueError::Stopped),
                (None, Some(Err(refused))) => Err(refused),
                (None, None) => unreachable!("a read is answered at once or waits"),
            }
        }
    }

    /// Queues a message from another member. Returns false if the queue is full and the message was dropped.
    pub fn step(&self, message: Message) -> bool {
        if message.r#type() == MessageType::MsgHeartbeat {
            self.shared.heartbeats.fetch_add(1, Ordering::Relaxed);
        }
        let bytes = message.entries.iter().map(|entry| entry.data().len() + 64).sum::<usize>();
        let pushed = self.shared.mailbox.push(|inbox| {
            let is_too_much = bytes > 0 && inbox.message_bytes >= self.shared.message_bytes_max;
            if inbox.messages.len() >= MESSAGES_WAITING_MAX || is_too_much {
                return Err(QueueError::TooManyRequests);
            }
            inbox.message_bytes += bytes;
            inbox.messages.push(message);
            Ok(())
        });
        pushed.is_ok()
    }

    /// Queues a snapshot from the leader whose db is ready to be installed. Resolves when raft is done with it.
    pub fn step_snapshot(&self, message: Message) -> Result<oneshot::Receiver<SnapshotOutcome>, QueueError> {
        let (done, receiver) = oneshot::channel();
        self.control(Control::Snapshot { message: Box::new(message), done })?;
        Ok(receiver)
    }

    /// The last index at which each member's log matches this one. Resolves to `None` if this member does not lead.
    pub fn progress(&self) -> Result<oneshot::Receiver<Option<Progress>>, QueueError> {
        let (reply, receiver) = oneshot::channel();
        self.control(Control::Progress(reply))?;
        Ok(receiver)
    }

    /// Reports that this member was removed from the cluster, as another member said. The thread then ends.
    pub fn removed(&self) {
        let _ = self.control(Control::Removed);
    }

    /// Starts an election now.
    pub fn campaign(&self) -> Result<(), QueueError> {
        self.control(Control::Campaign)
    }

    /// Advances the election timeout by this number of ticks.
    pub(crate) fn advance_ticks(&self, ticks: usize) -> Result<(), QueueError> {
        self.control(Control::AdvanceTicks(ticks))
    }

    /// Asks the leader to transfer leadership to another voter. [`RaftHandle::status`] shows the result.
    pub fn transfer_leader(&self, to: u64) -> Result<(), QueueError> {
        self.control(Control::TransferLeader(to))
    }

    /// Reports that messages to a member are lost.
    pub fn unreachable(&self, id: u64) {
        // This fails if the thread has ended, which is fine.
        let _ = self.control(Control::Unreachable(id));
    }

    /// Reports that the process of a member has ended.
    pub fn gone(&self, id: u64) {
        // This fails if the thread has ended, which is fine.
        let _ = self.control(Control::Gone(id));
    }

    /// Reports if a snapshot arrived. Until then, raft sends nothing else to that member.
    pub fn snapshot_sent(&self, to: u64, arrived: bool) {
        let _ = self.control(Control::SnapshotSent { to, arrived });
    }

    /// Ends the raft thread after its current turn.
    pub fn stop(&self) {
        let _ = self.control(Control::Stop);
    }

    /// Returns the raft state after the last step. This never waits. Some fields may already be of the next step.
    pub fn status(&self) -> RaftStatus {
        let shared = &*self.shared;
        RaftStatus {
            id: shared.id,
            term: shared.term.load(Ordering::Acquire),
            leader: shared.leader.load(Ordering::Acquire),
            role: match shared.role.load(Ordering::Acquire) {
                role if role == Role::Leader as u8 => Role::Leader,
                role if role == Role::Candidate as u8 => Role::Candidate,
                role if role == Role::PreCandidate as u8 => Role::PreCandidate,
                role if role == Role::Learner as u8 => Role::Learner,
                _ => Role::Follower,
            },
            commit: shared.commit.load(Ordering::Acquire),
            applied: shared.applied.load(Ordering::Acquire),
        }
    }

    pub(crate) fn activity(&self) -> RaftActivity {
        let SharedRaftState { steps, heartbeats, .. } = &*self.shared;
        RaftActivity { steps: steps.load(Ordering::Relaxed), heartbeats: heartbeats.load(Ordering::Relaxed) }
    }

    /// Resolves when this member has applied everything that it knows to be committed before its start, or when the
    /// thread has ended. During this replay, applying lags far behind, so proposals may be refused.
    pub fn replayed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut replayed = self.shared.replayed.subscribe();
        async move {
            let _ = replayed.wait_for(|replayed| *replayed).await;
        }
    }

    /// Resolves when this member has installed a snapshot of the leader after this call. Proposals that the snapshot
    /// covers get no outcome.
    pub(crate) fn next_restore(&self) -> Notified<'_> {
        self.shared.restored.notified()
    }

    /// Resolves when the raft thread has ended, for any reason.
    pub fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut stopped = self.shared.stopped.subscribe();
        async move {
            // The sender lives as long as this handle. An error would also mean that the thread has ended.
            let _ = stopped.wait_for(|stopped| *stopped).await;
        }
    }

    fn control(&self, control: Control) -> Result<(), QueueError> {
        self.shared.mailbox.push(|inbox| {
            inbox.controls.push(control);
            Ok(())
        })
    }
}

/// The state that the raft thread shares with all other threads.
#[derive(Debug)]
pub(super) struct SharedRaftState {
    pub(super) id: u64,
    /// While the entries in waiting messages have this size, further messages with entries are dropped.
    message_bytes_max: usize,
    pub(super) term: AtomicU64,
    pub(super) leader: AtomicU64,
    pub(super) role: AtomicU8,
    pub(super) commit: AtomicU64,
    pub(super) applied: AtomicU64,
    /// The applied index while this member is the only voter and a settled leader, otherwise 0.
    ///
    /// It is set to 0 before another voter can take part in anything, because membership changes take effect on this
    /// thread.
    pub(super) sole_read_index: AtomicU64,
    /// See [`RaftActivity`].
    pub(super) steps: AtomicU64,
    heartbeats: AtomicU64,
    pub(super) backlog_size: BacklogSize,
    /// Set to true when the entries from before the start are applied, or when the thread ends.
    pub(super) replayed: watch::Sender<bool>,
    /// Notified after each snapshot of the leader that is installed.
    pub(super) restored: Notify,
    /// Set to true when the thread ends.
    pub(super) stopped: watch::Sender<bool>,
    pub(super) mailbox: Mailbox,
}

impl SharedRaftState {
    pub(super) fn new(id: u64, message_bytes_max: usize) -> Self {
        Self {
            id,
            message_bytes_max,
            term: AtomicU64::default(),
            leader: AtomicU64::default(),
            role: AtomicU8::new(Role::Follower as u8),
            commit: AtomicU64::default(),
            applied: AtomicU64::default(),
            sole_read_index: AtomicU64::default(),
            steps: AtomicU64::default(),
            heartbeats: AtomicU64::default(),
            backlog_size: BacklogSize::default(),
            replayed: watch::Sender::default(),
            restored: Notify::new(),
            stopped: watch::Sender::default(),
            mailbox: Mailbox::default(),
        }
    }
}

/// The number and size of requests that the thread has taken from the mailbox but not processed, mostly because there
/// is no leader. They count towards the limits.
#[derive(Debug, Default)]
pub(super) struct BacklogSize {
    proposals: AtomicUsize,
    proposal_bytes: AtomicUsize,
    reads: AtomicUsize,
}

impl BacklogSize {
    pub(super) fn update(&self, backlog: &Backlog, reads: &ReadIndexRounds) {
        self.proposals.store(backlog.len(), Ordering::Relaxed);
        self.proposal_bytes.store(backlog.bytes(), Ordering::Relaxed);
        self.reads.store(reads.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::raft::mailbox::Inbox;

    fn proposal(id: u64, bytes: usize) -> Proposal {
        Proposal { id, data: vec![0; bytes].into(), term: None }
    }

    #[test]
    fn messages_are_dropped_while_too_many_bytes_wait() {
        let handle = RaftHandle::new(Arc::new(SharedRaftState::new(1, 1000)));
        let entry = forebay_proto::raftpb::Entry { data: Some(vec![0; 2000].into()), ..Default::default() };
        let large = Message { entries: vec![entry], ..Default::default() };
        assert!(handle.step(large.clone()), "one message may be larger than the limit");
        assert!(!handle.step(large.clone()));
        assert!(handle.step(Message::default()), "heartbeats and votes have no entries");
        taken(&handle);
        assert!(handle.step(large));
    }

    fn taken(handle: &RaftHandle) -> Inbox {
        let mut inbox = Inbox::default();
        handle.shared.mailbox.take(&mut inbox, None, 1);
        inbox
    }

    #[test]
    fn everything_that_waits_is_taken_at_once_and_in_order() {
        let handle = RaftHandle::new(Arc::new(SharedRaftState::new(1, usize::MAX)));
        for id in 0..10 {
            handle.propose(proposal(id, 1)).unwrap();
        }
        handle.campaign().unwrap();
        let inbox = taken(&handle);
        assert_eq!(inbox.proposals.iter().map(|proposal| proposal.id).collect::<Vec<_>>(), (0..10).collect::<Vec<_>>());
        assert_eq!(inbox.controls.len(), 1);
        assert!(taken(&handle).is_empty());
    }

    #[test]
    fn a_sleeping_reader_is_woken() {
        let shared = Arc::new(SharedRaftState::new(1, usize::MAX));
        let handle = RaftHandle::new(shared.clone());
        let reader = std::thread::spawn(move || {
            shared.mailbox.set_reader(std::thread::current());
            let mut inbox = Inbox::default();
            let start = Instant::now();
            shared.mailbox.take(&mut inbox, Some(start + Duration::from_secs(20)), 1);
            (inbox.proposals.len(), start.elapsed())
        });
        handle.propose(proposal(1, 1)).unwrap();
        let (taken, waited) = reader.join().unwrap();
        assert_eq!(taken, 1);
        assert!(waited < Duration::from_secs(10));
    }

    #[test]
    fn a_delayed_batch_waits_for_enough_proposals_or_another_request() {
        let shared = Arc::new(SharedRaftState::new(1, usize::MAX));
        let handle = RaftHandle::new(shared.clone());
        let reader = std::thread::spawn(move || {
            shared.mailbox.set_reader(std::thread::current());
            let mut taken = Vec::new();
            for _ in 0..3 {
                let mut inbox = Inbox::default();
                shared.mailbox.take(&mut inbox, Some(Instant::now() + Duration::from_secs(20)), 3);
                taken.push((inbox.proposals.len(), inbox.controls.len()));
            }
            let mut inbox = Inbox::default();
            shared.mailbox.take(&mut inbox, Some(Instant::now() + Duration::from_millis(1)), 3);
            taken.push((inbox.proposals.len(), inbox.controls.len()));
            taken
        });
        let taken_by_then = |proposals: usize| {
            let shared = &handle.shared;
            while shared.mailbox.waiting_proposals() != proposals {
                std::thread::yield_now();
            }
        };
        for id in 0..6 {
            handle.propose(proposal(id, 1)).unwrap();
            if id == 2 {
                taken_by_then(0);
            }
        }
        taken_by_then(0);
        handle.propose(proposal(6, 1)).unwrap();
        handle.campaign().unwrap();
        let taken = reader.join().unwrap();
        assert_eq!(taken, [(3, 0), (3, 0), (1, 1), (0, 0)]);
    }

    #[test]
    fn queues_are_bounded() {
        let shared = Arc::new(SharedRaftState::new(1, usize::MAX));
        let handle = RaftHandle::new(shared.clone());
        for _ in 0..256 {
            handle.propose(proposal(1, 1 << 20)).unwrap();
        }
        assert_eq!(handle.propose(proposal(1, 1)), Err(QueueError::TooManyRequests));
        // Proposals that the thread holds back count towards the limit too.
        let mut backlog = Backlog::new(Duration::from_secs(7));
        backlog.add(taken(&handle).proposals.into_iter(), Instant::now());
        shared.backlog_size.update(&backlog, &ReadIndexRounds::new(0));
        assert_eq!(handle.propose(proposal(1, 1)), Err(QueueError::TooManyRequests));
        assert_eq!(backlog.take(1).count(), 1);
        shared.backlog_size.update(&backlog, &ReadIndexRounds::new(0));
        handle.propose(proposal(1, 1)).unwrap();
        for _ in 0..MESSAGES_WAITING_MAX {
            assert!(handle.step(Message::default()));
        }
        assert!(!handle.step(Message::default()));
    }

    #[test]
    fn proposals_are_refused_while_applying_lags() {
        let shared = Arc::new(SharedRaftState::new(1, usize::MAX));
        let handle = RaftHandle::new(shared.clone());
        shared.commit.store(5001, Ordering::Relaxed);
        assert_eq!(handle.propose(proposal(1, 1)), Err(QueueError::TooManyRequests));
        assert_eq!(handle.propose_priority(proposal(1, 1)), Ok(()));
        shared.commit.store(10_001, Ordering::Relaxed);
        assert_eq!(handle.propose_priority(proposal(1, 1)), Err(QueueError::TooManyRequests));
        shared.commit.store(5001, Ordering::Relaxed);
        shared.applied.store(1, Ordering::Relaxed);
        assert_eq!(handle.propose(proposal(1, 1)), Ok(()));
    }

    #[tokio::test]
    async fn a_closed_mailbox_refuses_requests_and_fails_waiting_reads() {
        let shared = Arc::new(SharedRaftState::new(1, usize::MAX));
        let handle = RaftHandle::new(shared.clone());
        let waiting = handle.read_index();
        drop(shared.mailbox.close());
        assert_eq!(waiting.await, Err(QueueError::Stopped));
        assert_eq!(handle.propose(proposal(1, 1)), Err(QueueError::Stopped));
    }
}
