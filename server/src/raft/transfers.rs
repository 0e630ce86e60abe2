//! Follows the snapshots that a leader sends.
//!
//! After a snapshot, a follower needs all entries that were written during its transfer. If the leader drops them, it
//! must send another snapshot, and under steady load that never ends.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// How long entries are kept after a snapshot has arrived, so that its receiver can fetch them. It may have to restart
/// first.
const KEEP_AFTER: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(super) struct SnapshotTransfers {
    /// The index of the snapshot that is being sent, by member.
    sending: BTreeMap<u64, u64>,
    /// The members that have received one, each with the commit index and the time of the arrival.
    arrived: BTreeMap<u64, (u64, Instant)>,
}

impl SnapshotTransfers {
    pub(super) fn is_sending_to(&self, member: u64) -> bool {
        self.sending.contains_key(&member)
    }

    pub(super) fn begin(&mut self, member: u64, index: u64) {
        self.sending.insert(member, index);
    }

    /// Ends a transfer. Returns the index of the snapshot if it has arrived.
    pub(super) fn end(&mut self, member: u64, arrived: bool, commit: u64, now: Instant) -> Option<u64> {
        let index = self.sending.remove(&member).filter(|_| arrived)?;
        self.arrived.insert(member, (commit, now));
        Some(index)
    }

    /// Returns true while a member may need more entries than a leader usually keeps. `matched` returns the last
    /// entry that a member has, if this one leads.
    pub(super) fn need_entries(&mut self, now: impl Fn() -> Instant, matched: impl Fn(u64) -> Option<u64>) -> bool {
        self.arrived.retain(|member, (commit, at)| {
            now() - *at < KEEP_AFTER && matched(*member).is_some_and(|matched| matched < *commit)
        });
        !self.sending.is_empty() || !self.arrived.is_empty()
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
            assert!(transfers.is_sending_to(8) && transfers.need_entries(|| now + later, |_| matched));
            assert_eq!(transfers.end(8, true, 90, now), Some(53));
            assert!(transfers.need_entries(|| now, |_| Some(89)));
            assert!(!transfers.need_entries(|| now + later, |_| matched));
        }
        transfers.begin(8, 53);
        assert_eq!(transfers.end(8, false, 90, now), None);
        assert!(!transfers.need_entries(|| now, |_| Some(0)));
    }
}
