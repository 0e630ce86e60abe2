//! Follows the snapshots that a leader sends.
//!
//! After a snapshot, a follower needs all entries that were written during its transfer. If the leader drops them, it
//! must send another snapshot, and under steady load that never ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// How long entries are kept after a snapshot has arrived, so that its receiver can fetch them. It may have to restart
/// first.
const KEEP_AFTER: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(super) struct SnapshotTransfers {
    sending_to: BTreeSet<u64>,
    /// The members for which entries are kept.
    receivers: BTreeMap<u64, Transfer>,
}

#[derive(Debug)]
struct Transfer {
    /// The index of its snapshot.
    index: u64,
    /// The commit index and the time when the snapshot arrived.
    arrived: Option<(u64, Instant)>,
}

impl SnapshotTransfers {
    pub(super) fn is_sending_to(&self, member: u64) -> bool {
        self.sending_to.contains(&member)
    }

    pub(super) fn begin(&mut self, member: u64, index: u64) {
        self.sending_to.insert(member);
        self.receivers.insert(member, Transfer { index, arrived: None });
    }

    pub(super) fn end(&mut self, member: u64, arrived: bool, commit: u64, now: Instant) {
        self.sending_to.remove(&member);
        match self.receivers.get_mut(&member).filter(|_| arrived) {
            Some(receiver) => receiver.arrived = Some((commit, now)),
            None => drop(self.receivers.remove(&member)),
        }
    }

    /// Returns true while a member may need more entries than a leader usually keeps.
    pub(super) fn need_entries(&self) -> bool {
        !self.receivers.is_empty()
    }

    /// Forgets the members that need no more entries, or for which it is too late, and returns the latter. `base` is
    /// the last entry that the log has lost. `matched` returns the last one that a member has, if this one leads.
    pub(super) fn update(&mut self, base: u64, matched: impl Fn(u64) -> Option<u64>, now: Instant) -> Vec<u64> {
        let mut overtaken = Vec::new();
        self.receivers.retain(|&member, receiver| {
            let Some(matched) = matched(member) else { return false };
            if matched.max(receiver.index) < base {
                overtaken.push(member);
                return false;
            }
            receiver.arrived.is_none_or(|(commit, at)| matched < commit && now - at < KEEP_AFTER)
        });
        overtaken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_kept_until_the_receiver_has_caught_up_or_has_had_its_time() {
        let (mut transfers, now) = (SnapshotTransfers::default(), Instant::now());
        for (later, matched) in [(Duration::ZERO, Some(90)), (Duration::ZERO, None), (KEEP_AFTER, Some(89))] {
            transfers.begin(8, 53);
            transfers.update(53, |_| Some(0), now + later);
            assert!(transfers.is_sending_to(8) && transfers.need_entries());
            transfers.end(8, true, 90, now);
            transfers.update(53, |_| Some(89), now);
            assert!(!transfers.is_sending_to(8) && transfers.need_entries());
            assert!(transfers.update(53, |_| matched, now + later).is_empty() && !transfers.need_entries());
        }
    }

    #[test]
    fn no_entries_are_kept_after_a_failure_or_when_the_first_one_is_lost() {
        let (mut transfers, now) = (SnapshotTransfers::default(), Instant::now());
        transfers.begin(8, 53);
        transfers.end(8, false, 90, now);
        assert!(!transfers.need_entries());
        transfers.begin(8, 53);
        assert_eq!(transfers.update(54, |_| Some(0), now), [8]);
        assert!(transfers.is_sending_to(8) && !transfers.need_entries());
    }
}
