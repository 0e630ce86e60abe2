//! Proposals that another member has forwarded while no leader can take them.
//!
//! The raft library drops them during a transfer of leadership or an election, and their members would not notice.
//! Here they wait for the next leader. For raft, that is no different from a delay in the network.

use std::collections::VecDeque;

use raft::eraftpb::{Entry, Message};

/// Invariant: `waiting` is in the order of arrival, and `bytes` is the sum of its sizes.
#[derive(Debug)]
pub(super) struct DelayedProposals {
    /// Each message, with the tick at which it arrived.
    waiting: VecDeque<(usize, Message)>,
    bytes: usize,
    bytes_max: usize,
    ticks: usize,
    ticks_max: usize,
}

impl DelayedProposals {
    /// Creates a queue that is full at `bytes_max`, and in which a message waits at most `ticks_max`.
    pub(super) fn new(bytes_max: usize, ticks_max: usize) -> Self {
        Self { waiting: VecDeque::new(), bytes: 0, bytes_max, ticks: 0, ticks_max }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Adds a message. Returns false if the queue is full.
    pub(super) fn push(&mut self, message: Message) -> bool {
        let has_room = self.bytes < self.bytes_max;
        if has_room {
            self.bytes += size(&message);
            self.waiting.push_back((self.ticks, message));
        }
        has_room
    }

    pub(super) fn pop(&mut self) -> Option<Message> {
        let (_, message) = self.waiting.pop_front()?;
        self.bytes -= size(&message);
        Some(message)
    }

    /// Drops the messages that have waited too long, so that no write takes effect long after its client gave up.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        while self.waiting.front().is_some_and(|(arrived, _)| self.ticks - arrived >= self.ticks_max) {
            self.pop();
        }
    }
}

fn size(message: &Message) -> usize {
    size_of::<Message>() + message.entries.iter().map(|entry| size_of::<Entry>() + entry.data.len()).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proposal(from: u64) -> Message {
        let entry = Entry { data: vec![0; 10_000].into(), ..Entry::default() };
        Message { from, entries: vec![entry].into(), ..Message::default() }
    }

    #[test]
    fn the_queue_is_bounded_by_bytes_and_by_age() {
        let mut delayed = DelayedProposals::new(15_000, 2);
        assert!(delayed.push(proposal(1)));
        delayed.tick();
        assert_eq!([2, 3].map(|from| delayed.push(proposal(from))), [true, false]);
        delayed.tick();
        assert!(delayed.push(proposal(4)));
        assert_eq!([(); 3].map(|()| delayed.pop().map(|message| message.from)), [Some(2), Some(4), None]);
    }
}
