//! Limits the bytes that a leader has sent to a follower without an acknowledgement, like `MaxInflightBytes` of etcd's
//! raft.
//!
//! The raft library counts only messages. Those for a slow follower wait in the queue of its stream, where they keep
//! their entries in memory after the log has dropped them. The limit is not exact: the appends of one step are all sent,
//! up to what the log holds, and counting begins anew when a follower is probed or gets a snapshot.

use std::collections::{BTreeMap, VecDeque};

use raft::{
    Progress, ProgressState, Raft, StateRole,
    eraftpb::{Message, MessageType},
};

use super::log::Log;

/// The number of unacknowledged messages to one follower, as in etcd.
pub(super) const INFLIGHT_MESSAGES_MAX: usize = 512;

/// The unacknowledged appends of each follower.
#[derive(Debug)]
pub(super) struct InflightBytes {
    bytes_max: usize,
    followers: BTreeMap<u64, InflightAppends>,
}

/// Invariant: the indexes of `appends` ascend, and `bytes` is the sum of their bytes.
#[derive(Debug, Default)]
struct InflightAppends {
    appends: VecDeque<SentAppend>,
    bytes: usize,
    /// Set while the library may send no appends to this follower.
    is_paused: bool,
}

#[derive(Debug)]
struct SentAppend {
    /// Index and term of the last entry.
    index: u64,
    term: u64,
    bytes: usize,
}

impl InflightBytes {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, followers: BTreeMap::new() }
    }

    /// Counts a message that is sent, if it is an append with entries.
    pub(super) fn record(&mut self, message: &Message) {
        let Some(last) = message.entries.last().filter(|_| message.msg_type == MessageType::MsgAppend) else { return };
        let follower = self.followers.entry(message.to).or_default();
        follower.forget_after(message.index);
        let bytes = message.entries.iter().map(|entry| entry.data.len()).sum();
        follower.bytes += bytes;
        follower.appends.push_back(SentAppend { index: last.index, term: last.term, bytes });
    }

    /// Pauses the followers that are at the limit, and resumes the others.
    pub(super) fn update(&mut self, raft: &mut Raft<Log>) {
        self.followers.retain(|&id, follower| {
            let Some(progress) = raft.prs().get(id) else { return false };
            let is_replicating = raft.state == StateRole::Leader && progress.state == ProgressState::Replicate;
            match is_replicating {
                true => follower.keep_unacknowledged(progress),
                false => follower.forget_after(0),
            }
            let is_full = follower.bytes >= self.bytes_max;
            if std::mem::replace(&mut follower.is_paused, is_full) != is_full {
                raft.adjust_max_inflight_msgs(id, if is_full { 0 } else { INFLIGHT_MESSAGES_MAX });
                if is_replicating && !is_full {
                    raft.send_append(id);
                }
            }
            true
        });
    }

    /// Sends an empty append to each paused follower. It acknowledges that, or rejects it if an earlier one was lost.
    /// Without this, a lost message would pause the follower for ever.
    pub(super) fn send_empty_appends(&mut self, raft: &mut Raft<Log>) {
        self.update(raft);
        for (&to, follower) in self.followers.iter().filter(|(_, follower)| follower.is_paused) {
            let Some(last) = follower.appends.back() else { continue };
            raft.msgs.push(Message {
                msg_type: MessageType::MsgAppend,
                to,
                from: raft.id,
                term: raft.term,
                index: last.index,
                log_term: last.term,
                commit: raft.raft_log.committed,
                ..Message::default()
            });
        }
    }
}

impl InflightAppends {
    fn keep_unacknowledged(&mut self, progress: &Progress) {
        while let Some(acknowledged) = self.appends.pop_front_if(|append| append.index <= progress.matched) {
            self.bytes -= acknowledged.bytes;
        }
        self.forget_after(progress.next_idx - 1);
    }

    /// Forgets the appends whose entries the library sends again.
    fn forget_after(&mut self, index: u64) {
        while let Some(repeated) = self.appends.pop_back_if(|append| append.index > index) {
            self.bytes -= repeated.bytes;
        }
    }
}
