//! Groups linearizable reads into rounds. One read index serves all reads of a round.
//!
//! A round serves only the reads that were waiting when it began. A later read may have to see a write that is newer
//! than the read index of the round, so it waits for the next round. The next round begins when the one before has
//! ended, or is slow.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use super::mailbox::ReadWaiter;

/// How long new reads wait for the last round to end. Without a limit, a read across regions would wait for two rounds.
const OVERLAP_AFTER: Duration = Duration::from_millis(50);
/// The time after which a round without a response is followed by a new one, because the request or the response may be
/// lost. The late round stays open, because a distant leader answers every round late.
const RETRY_AFTER: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct ReadIndexRounds {
    waiting: Vec<ReadWaiter>,
    /// Rounds without a read index, in order.
    open: VecDeque<Round>,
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
        Self { waiting: Vec::new(), open: VecDeque::new(), confirmed: VecDeque::new(), next_context: first_context }
    }

    /// Adds reads to the next round.
    pub(super) fn join(&mut self, waiters: impl Iterator<Item = ReadWaiter>) {
        self.waiting.extend(waiters);
    }

    /// The number of reads without a read index.
    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.open.iter().map(|round| round.waiters.len()).sum::<usize>()
    }

    /// Removes reads whose clients no longer wait.
    pub(super) fn remove_cancelled(&mut self) {
        self.waiting.retain(|waiter| !waiter.is_gone());
    }

    /// Returns true if reads are waiting and no round is in progress.
    pub(super) fn wants_round(&self) -> bool {
        self.open.is_empty() && !self.waiting.is_empty()
    }

    /// Returns when the next round may begin, if one is open.
    pub(super) fn next_round_at(&self) -> Option<Instant> {
        Some(self.open.back()?.began + if self.waiting.is_empty() { RETRY_AFTER } else { OVERLAP_AFTER })
    }

    /// Begins a round if any read has no read index, unless the last round is still in time. Returns the context for
    /// the request to raft.
    pub(super) fn begin(&mut self, now: Instant) -> Option<u64> {
        if self.next_round_at().is_some_and(|at| now < at) {
            return None;
        }
        self.remove_cancelled();
        // A round without reads of its own stays for the reads of earlier rounds.
        while self.open.pop_front_if(|round| round.waiters.iter().all(ReadWaiter::is_gone)).is_some() {}
        if self.waiting.is_empty() && self.open.is_empty() {
            return None;
        }
        let context = self.next_context;
        self.next_context += 1;
        self.open.push_back(Round { context, began: now, waiters: std::mem::take(&mut self.waiting) });
        Some(context)
    }

    /// Ends the open rounds, and moves their reads to the next one. Call this when no response can come any more.
    pub(super) fn abandon_rounds(&mut self) {
        self.waiting.extend(self.open.drain(..).flat_map(|round| round.waiters));
    }

    /// Records the read index for the round with this context. It also serves the reads of earlier rounds.
    pub(super) fn confirm(&mut self, context: u64, index: u64) {
        let Some(position) = self.open.iter().position(|round| round.context == context) else { return };
        self.confirmed.extend(self.open.drain(..=position).map(|round| (index, round.waiters)));
        // The retries of these rounds are not needed any more.
        while self.open.pop_front_if(|round| round.waiters.is_empty()).is_some() {}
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
        let began = start();
        assert_eq!(reads.begin(began), Some(10));
        let (late, mut late_answer) = read_waiter();
        reads.join([late].into_iter());
        assert_eq!(reads.begin(began), None, "the first round is not slow yet");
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
        reads.confirm(11, 8);
        reads.answer(7);
        assert!(answer.try_recv().is_err(), "not applied yet");
        reads.answer(9);
        assert_eq!(answer.try_recv(), Ok(9));
    }

    #[test]
    fn a_late_response_serves_the_reads_of_its_round_and_no_later_ones() {
        let mut reads = ReadIndexRounds::new(10);
        let ((early, mut early_answer), (late, mut late_answer)) = (read_waiter(), read_waiter());
        let began = start();
        for (waiter, after, context) in [(early, Duration::ZERO, 10), (late, RETRY_AFTER, 11)] {
            reads.join([waiter].into_iter());
            assert_eq!(reads.begin(began + after), Some(context));
        }
        reads.confirm(10, 3);
        reads.answer(9);
        assert_eq!(early_answer.try_recv(), Ok(9));
        assert!(late_answer.try_recv().is_err(), "the index may be older than this read");
        reads.abandon_rounds();
        reads.confirm(11, 4);
        reads.answer(9);
        assert!(late_answer.try_recv().is_err(), "the round was abandoned");
    }

    #[test]
    fn a_new_read_waits_neither_long_for_a_slow_round_nor_for_the_retry_of_an_answered_one() {
        let mut reads = ReadIndexRounds::new(10);
        let [(first, _first), (second, _second), (third, _third)] = [(); 3].map(|()| read_waiter());
        let began = start();
        reads.join([first].into_iter());
        assert_eq!(reads.begin(began), Some(10));
        reads.join([second].into_iter());
        assert_eq!(reads.next_round_at(), Some(began + OVERLAP_AFTER));
        assert_eq!(reads.begin(began + OVERLAP_AFTER), Some(11));
        let retried = began + OVERLAP_AFTER + RETRY_AFTER;
        assert_eq!((reads.next_round_at(), reads.begin(retried)), (Some(retried), Some(12)));
        reads.confirm(11, 5);
        reads.join([third].into_iter());
        assert_eq!(reads.begin(retried), Some(13));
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
