//! Detects an upstream that was restored to an older state, or replaced by another cluster.
//!
//! The response to a quorum read describes the present. Its cluster ID must be the known one, and its revision must not
//! be below one that was known when the read began. Otherwise, the upstream was restored from a snapshot or is another
//! cluster, and everything that was learnt from it is invalid.
//!
//! A lower term is no rollback. An isolated member may have reported a term in which there never was a leader.

use std::time::Duration;

use forebay_keyspace::watch::HeaderBase;
use forebay_proto::etcdserverpb::ResponseHeader;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long after a rollback clients may still return with a lost revision. gRPC waits two minutes at most between two
/// attempts to connect.
const RETURN_MAX: Duration = Duration::from_secs(300);

/// How a response contradicts earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rollback {
    /// Another cluster answers.
    #[error("another cluster answers at the upstream's address")]
    Cluster,
    /// The revision of a quorum read is below one that was known before the read began.
    #[error("the upstream's revision went backwards")]
    Revision,
}

/// Tracks the cluster and its highest revision, and checks every response against them.
#[derive(Debug, Default)]
pub(crate) struct RollbackDetector {
    position: Mutex<UpstreamPosition>,
    /// The highest revision that was known before a rollback, and the time of the last rollback.
    lost: Mutex<Option<(i64, Instant)>>,
}

/// The cluster, the first member seen, and the highest term and revision seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct UpstreamPosition {
    pub(crate) cluster_id: u64,
    pub(crate) member_id: u64,
    pub(crate) term: u64,
    pub(crate) revision: i64,
    /// Incremented by [`RollbackDetector::forget`].
    epoch: u64,
}

impl RollbackDetector {
    /// Returns the highest known revision of the upstream. No client has seen a later one, and no new response may be
    /// older.
    pub(crate) fn revision(&self) -> i64 {
        self.position().revision
    }

    /// Returns the current position. Take it before a quorum read begins, and pass it to
    /// [`RollbackDetector::check_quorum_header`] with the response.
    pub(crate) fn position(&self) -> UpstreamPosition {
        *self.position.lock()
    }

    /// Checks the header of the response to a quorum read. `before` is the position before the read began.
    pub(crate) fn check_quorum_header(
        &self,
        header: &ResponseHeader,
        before: &UpstreamPosition,
    ) -> Result<(), Rollback> {
        if self.position().epoch != before.epoch {
            // The old position is invalid by now, so nothing can be concluded. The caller finds out that the mirror is
            // gone.
            return Ok(());
        }
        if before.cluster_id != 0 && header.cluster_id != before.cluster_id {
            return Err(Rollback::Cluster);
        }
        if header.revision < before.revision {
            return Err(Rollback::Revision);
        }
        self.note(header);
        Ok(())
    }

    /// Takes over a lower term from a linearizable read. A restore begins the terms anew, also if it bumps the
    /// revision. With the old term in the mirror's responses, Patroni would refuse those of the upstream as stale.
    pub(crate) fn correct_term(&self, header: &ResponseHeader, before: &UpstreamPosition) {
        if (1..before.term).contains(&header.raft_term) {
            let mut position = self.position.lock();
            if (position.epoch, position.term) == (before.epoch, before.term) {
                position.term = header.raft_term;
            }
        }
    }

    /// Checks the header of any other response. It may come from a member that lags.
    pub(crate) fn check_member_header(
        &self,
        header: &ResponseHeader,
        before: &UpstreamPosition,
    ) -> Result<(), Rollback> {
        let position = self.position();
        if position.epoch != before.epoch {
            return Ok(());
        }
        if position.cluster_id != 0 && header.cluster_id != position.cluster_id {
            return Err(Rollback::Cluster);
        }
        self.note(header);
        Ok(())
    }

    /// Notes a revision of the upstream's watch. Call this before clients can see the revision.
    pub(crate) fn watched(&self, revision: i64) {
        let mut position = self.position.lock();
        position.revision = position.revision.max(revision);
    }

    fn note(&self, header: &ResponseHeader) {
        let mut position = self.position.lock();
        if position.cluster_id == 0 {
            (position.cluster_id, position.member_id) = (header.cluster_id, header.member_id);
        }
        position.term = position.term.max(header.raft_term);
        position.revision = position.revision.max(header.revision);
    }

    /// Forgets everything that was learnt from the upstream.
    pub(crate) fn forget(&self) {
        let mut position = self.position.lock();
        self.record_lost(position.revision);
        *position = UpstreamPosition { epoch: position.epoch + 1, ..UpstreamPosition::default() };
    }

    /// Notes a revision that clients may have seen, and that the upstream may no longer have.
    pub(crate) fn record_lost(&self, revision: i64) {
        let highest = revision.max(self.lost_revision());
        *self.lost.lock() = Some((highest, Instant::now()));
    }

    /// Returns true if the upstream had this revision before a recent rollback, and has not reached it again.
    pub(crate) fn is_lost(&self, revision: i64) -> bool {
        revision > self.revision() && revision <= self.lost_revision()
    }

    fn lost_revision(&self) -> i64 {
        self.lost.lock().filter(|(_, at)| at.elapsed() < RETURN_MAX).map_or(0, |(revision, _)| revision)
    }

    /// Returns the header fields for responses from the mirror. They name the member that was seen first, so that
    /// clients always see the same one, and the highest term that no quorum has corrected.
    pub(crate) fn header(&self) -> HeaderBase {
        let UpstreamPosition { cluster_id, member_id, term, .. } = self.position();
        HeaderBase { cluster_id, member_id, raft_term: term }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(cluster_id: u64, revision: i64, raft_term: u64) -> ResponseHeader {
        ResponseHeader { cluster_id, member_id: 1, revision, raft_term }
    }

    #[test]
    fn b40_a_quorum_read_below_a_known_revision_is_a_rollback() {
        let rollback_detector = RollbackDetector::default();
        let nothing = rollback_detector.position();
        assert_eq!(rollback_detector.check_quorum_header(&header(7, 10, 3), &nothing), Ok(()));
        let before = rollback_detector.position();
        assert_eq!(rollback_detector.check_quorum_header(&header(7, 9, 3), &before), Err(Rollback::Revision));
        assert_eq!(rollback_detector.check_quorum_header(&header(8, 11, 3), &before), Err(Rollback::Cluster));
        assert_eq!(rollback_detector.check_quorum_header(&header(7, 10, 3), &before), Ok(()));
    }

    #[test]
    fn b40_a_quorum_read_below_a_watched_revision_is_a_rollback() {
        let rollback_detector = RollbackDetector::default();
        rollback_detector.check_quorum_header(&header(7, 10, 3), &rollback_detector.position()).unwrap();
        let before = rollback_detector.position();
        rollback_detector.watched(15);
        assert_eq!(
            rollback_detector.check_quorum_header(&header(7, 12, 3), &before),
            Ok(()),
            "it may have been decided before the event"
        );
        assert_eq!(
            rollback_detector.check_quorum_header(&header(7, 12, 3), &rollback_detector.position()),
            Err(Rollback::Revision)
        );
    }

    #[test]
    fn an_overtaken_response_is_no_rollback() {
        let rollback_detector = RollbackDetector::default();
        rollback_detector.check_quorum_header(&header(7, 10, 3), &rollback_detector.position()).unwrap();
        let before = rollback_detector.position();
        rollback_detector.check_quorum_header(&header(7, 12, 4), &before).unwrap();
        assert_eq!(
            rollback_detector.check_quorum_header(&header(7, 11, 3), &before),
            Ok(()),
            "it began when 10 was known"
        );
        assert_eq!(rollback_detector.position().revision, 12);
    }

    #[test]
    fn a_response_from_before_a_reset_is_ignored() {
        let rollback_detector = RollbackDetector::default();
        rollback_detector.check_quorum_header(&header(7, 10, 3), &rollback_detector.position()).unwrap();
        let before = rollback_detector.position();
        rollback_detector.forget();
        assert_eq!(rollback_detector.check_quorum_header(&header(8, 1, 3), &before), Ok(()));
        assert_eq!(rollback_detector.check_member_header(&header(7, 10, 3), &before), Ok(()));
        assert_eq!(rollback_detector.position().revision, 0, "and it is not noted");
    }

    #[test]
    fn b39_a_lagging_member_is_no_rollback() {
        let rollback_detector = RollbackDetector::default();
        rollback_detector.check_quorum_header(&header(7, 10, 3), &rollback_detector.position()).unwrap();
        assert_eq!(rollback_detector.check_member_header(&header(7, 4, 2), &rollback_detector.position()), Ok(()));
        assert_eq!(
            rollback_detector.check_member_header(&header(8, 40, 2), &rollback_detector.position()),
            Err(Rollback::Cluster)
        );
        assert_eq!((rollback_detector.position().revision, rollback_detector.header().raft_term), (10, 3));
    }

    #[test]
    fn b03_the_member_id_is_stable_and_the_term_never_decreases() {
        let rollback_detector = RollbackDetector::default();
        for (member_id, raft_term) in [(1, 4), (2, 3)] {
            let header = ResponseHeader { cluster_id: 7, member_id, revision: 5, raft_term };
            rollback_detector.check_member_header(&header, &rollback_detector.position()).unwrap();
        }
        assert_eq!(rollback_detector.header(), HeaderBase { cluster_id: 7, member_id: 1, raft_term: 4 });
    }
}
