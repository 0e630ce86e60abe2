//! Groups linearizable reads into rounds. One read index serves all reads of a round.
//!
//! A round serves only the reads that were waiting when it began. A later read may have to see a write that is newer
//! than the read index of the round, so it waits for the next round. Only one round is in progress at a time.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use super::mailbox::ReadWaiter;

/// The time after which a round without a response is replaced by a new one. The request or the response may be lost,
/// and a new round gets a new read index.
const RETRY_AFTER: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct ReadIndexRounds {
    waiting: Vec<ReadWaiter>,
    round: Option<Round>,
    /// Rounds that have their read index, in order. They wait until that index is applied.
    confirmed: VecDeque<(u64, Vec<ReadWaiter>)>,
    /// The context of the next round. No other member uses the same contexts, and neither did this member before its
    /// last restart.
    next_context: u64,
}

#[derive(Debug)]
struct Round {
    context: u64,
    began: Instant,
    waiters: Vec<ReadWaiter>,
}

impl ReadIndexRounds {
    pub(super) fn new(first_context: u64) -> Self {
        Self { waiting: Vec::new(), round: None, confirmed: VecDeque::new(), next_context: first_context }
    }

    /// Adds reads to the next round.
    pub(super) fn join(&mut self, waiters: impl Iterator<Item = ReadWaiter>) {
        self.waiting.extend(waiters);
    }

    /// The number of reads without a read index.
    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.round.as_ref().map_or(0, |round| round.waiters.len())
    }

    /// Removes reads whose clients no longer wait.
    pub(super) fn remove_cancelled(&mut self) {
        self.waiting.retain(|waiter| !waiter.is_gone());
    }

    /// Returns true if reads are waiting and no round is in progress.
    pub(super) fn wants_round(&self) -> bool {
        self.round.is_none() && !self.waiting.is_empty()
    }

    /// Begins a round if reads are waiting and no other round is in progress. Returns the context for the request to
    /// raft.
    pub(super) fn begin(&mut self, now: Instant) -> Option<u64> {
        if self.round.as_ref().is_some_and(|round| now >= round.began + RETRY_AFTER) {
            self.abandon_round();
        }
        if self.round.is_some() || self.waiting.is_empty() {
            return None;
        }
        self.remove_cancelled();
        if self.waiting.is_empty() {
            return None;
        }
        let context = self.next_context;
        self.next_context += 1;
        self.round = Some(Round { context, began: now, waiters: std::mem::take(&mut self.waiting) });
        Some(context)
    }

    /// Ends the current round, and moves its reads to the next one. Call this when the response can no longer come.
    pub(super) fn abandon_round(&mut self) {
        if let Some(round) = self.round.take() {
            self.waiting.extend(round.waiters);
        }
    }

    /// Records the read index for the round with this context. Responses for earlier rounds are ignored.
    pub(super) fn confirm(&mut self, context: u64, index: u64) {
        if let Some(round) = self.round.take_if(|round| round.context == context) {
            self.confirmed.push_back((index, round.waiters));
        }
    }

    /// Releases the reads whose index is applied.
    pub(super) fn answer(&mut self, applied: u64) {
        while let Some((_, waiters)) = self.confirmed.pop_front_if(|(index, _)| *index <= applied) {
            for waiter in waiters {
                waiter.answer(applied);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::mailbox::tests::read_waiter;

    fn start() -> Instant {
        Instant::now()
    }

    #[test]
    fn a_round_answers_only_reads_that_were_waiting_when_it_began() {
        let mut reads = ReadIndexRounds::new(10);
        let (early, mut early_answer) = read_waiter();
        reads.join([early].into_iter());
        assert_eq!(reads.begin(start()), Some(10));
        let (late, mut late_answer) = read_waiter();
        reads.join([late].into_iter());
        assert_eq!(reads.begin(start()), None, "one round at a time");
        reads.confirm(10, 5);
        reads.answer(4);
        assert!(early_answer.try_recv().is_err(), "not applied yet");
        reads.answer(6);
        assert_eq!(early_answer.try_recv(), Ok(6));
        assert!(late_answer.try_recv().is_err());
        assert_eq!(reads.begin(start()), Some(11));
        reads.confirm(11, 6);
        reads.answer(6);
        assert_eq!(late_answer.try_recv(), Ok(6));
    }

    #[test]
    fn a_lost_round_is_retried_with_a_new_index() {
        let mut reads = ReadIndexRounds::new(10);
        let (waiter, mut answer) = read_waiter();
        reads.join([waiter].into_iter());
        let began = start();
        assert_eq!(reads.begin(began), Some(10));
        assert_eq!(reads.begin(began + RETRY_AFTER / 2), None);
        assert_eq!(reads.begin(began + RETRY_AFTER), Some(11));
        reads.confirm(10, 3);
        reads.answer(9);
        assert!(answer.try_recv().is_err(), "the answer to the first question is stale");
        reads.confirm(11, 8);
        reads.answer(9);
        assert_eq!(answer.try_recv(), Ok(9));
    }

    #[test]
    fn cancelled_reads_start_no_round() {
        let mut reads = ReadIndexRounds::new(10);
        let (waiter, answer) = read_waiter();
        reads.join([waiter].into_iter());
        drop(answer);
        assert_eq!(reads.begin(start()), None);
    }
}
