//! Detects endpoints that belong to another cluster.
//!
//! An endpoint of another cluster may get into the list by mistake. It answers like any other endpoint, so a client
//! would write to one cluster and read from the other. Therefore each probe reads the endpoint's cluster ID. The
//! gateway uses the cluster to which most endpoints belong, and ignores the others.
//!
//! The last ID of an endpoint still counts while the endpoint cannot be reached. So an outage does not give another
//! cluster the majority. If a cluster is restored with a new ID, the gateway follows as its members return.
//!
//! An endpoint from the member list votes only after it has been in the cluster that is used. A member may advertise an
//! address, such as localhost, at which this gateway finds another cluster.
//!
//! At the start, the first endpoint that answers waits a moment for the others. Otherwise the fastest cluster would get
//! the first writes, and would win a tie.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{self, Instant},
};

/// Maximum time that the first endpoint that answers waits for the others.
const START_WAIT_MAX: Duration = Duration::from_millis(300);

/// An endpoint's right to vote for a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Voting,
    /// It comes from the member list, and has not yet been in the cluster that is used.
    Candidate,
    /// It has left the list, but may still be probed.
    Retired,
}

/// The cluster IDs that the endpoints have reported.
#[derive(Debug)]
pub(crate) struct ClusterCheck {
    /// The ID of each endpoint, by index; 0 if it has not reported any.
    reported: Box<[AtomicU64]>,
    /// ID of the cluster that is used; 0 until an endpoint has reported an ID.
    ours: AtomicU64,
    /// The standing of each endpoint, by index. The lock also serializes decisions.
    standings: Mutex<Vec<Standing>>,
    /// Number of endpoints that the gateway was started with.
    configured: usize,
    /// Set when so many endpoints have answered that the others cannot change the first decision.
    has_enough_reports: watch::Sender<bool>,
    /// When the wait for those endpoints ends. Set by the first report.
    start_deadline: OnceLock<Instant>,
}

impl ClusterCheck {
    /// Creates the check for a pool that starts with `configured` endpoints and may grow to `capacity`.
    pub(crate) fn new(configured: usize, capacity: usize) -> ClusterCheck {
        ClusterCheck {
            reported: (0..capacity).map(|_| AtomicU64::new(0)).collect(),
            ours: AtomicU64::new(0),
            standings: Mutex::new(vec![Standing::Voting; capacity]),
            configured,
            has_enough_reports: watch::Sender::new(false),
            start_deadline: OnceLock::new(),
        }
    }

    /// Waits for the first decision between clusters. Returns at once if no endpoint has reported an ID.
    pub(crate) async fn first_decision(&self) {
        if let Some(&deadline) = self.start_deadline.get() {
            let _ = time::timeout_at(deadline, self.has_enough_reports.subscribe().wait_for(|enough| *enough)).await;
        }
    }

    /// Returns whether an endpoint is known to belong to another cluster.
    pub(crate) fn is_foreign(&self, endpoint: usize) -> bool {
        let (reported, ours) = (self.reported[endpoint].load(Ordering::Relaxed), self.ours.load(Ordering::Relaxed));
        // The first ID is stored a moment before the first decision.
        reported != 0 && ours != 0 && reported != ours
    }

    /// Takes the vote from an endpoint that has left the list.
    pub(crate) fn retire(&self, endpoint: usize) {
        let mut standings = self.standings.lock();
        standings[endpoint] = Standing::Retired;
        self.reported[endpoint].store(0, Ordering::Relaxed);
    }

    /// Records a new endpoint. A former one may have had its index.
    pub(crate) fn admit(&self, endpoint: usize, standing: Standing) {
        self.standings.lock()[endpoint] = standing;
    }

    /// Records the cluster ID that an endpoint has reported, and decides again which cluster is used.
    pub(crate) fn record(&self, endpoint: usize, id: u64) {
        if id == 0 || self.reported[endpoint].load(Ordering::Relaxed) == id {
            return;
        }
        let mut standings = self.standings.lock();
        if standings[endpoint] == Standing::Retired {
            return;
        }
        self.reported[endpoint].store(id, Ordering::Relaxed);
        let present = self.ours.load(Ordering::Relaxed);
        let vote = |(reported, standing): (&AtomicU64, &mut Standing)| {
            let id = reported.load(Ordering::Relaxed);
            if *standing == Standing::Candidate && id != 0 && [0, id].contains(&present) {
                *standing = Standing::Voting;
            }
            if *standing == Standing::Voting { id } else { 0 }
        };
        let reported: Vec<u64> = self.reported.iter().zip(standings.iter_mut()).map(vote).collect();
        let deadline = *self.start_deadline.get_or_init(|| Instant::now() + START_WAIT_MAX);
        let is_in_use = *self.has_enough_reports.borrow() || Instant::now() >= deadline;
        let before = if is_in_use { present } else { 0 };
        let ours = decide(before, &reported);
        self.ours.store(ours, Ordering::Relaxed);
        let answered = reported.iter().filter(|id| **id != 0).count();
        if answered >= self.configured || 2 * votes(ours, &reported) > self.configured {
            self.has_enough_reports.send_replace(true);
        }
        if before != 0 && before != ours {
            tracing::warn!(
                before = format_args!("{before:x}"),
                now = format_args!("{ours:x}"),
                "most endpoints now belong to a different cluster; switching to that cluster"
            );
        }
        if let Some(other) = tied_cluster(ours, &reported) {
            tracing::error!(
                used = format_args!("{ours:x}"),
                unused = format_args!("{other:x}"),
                "the endpoints are split evenly between two clusters; correct --endpoints"
            );
        }
    }
}

/// Returns how many endpoints belong to a cluster. Endpoints that have not reported an ID do not count.
fn votes(id: u64, reported: &[u64]) -> usize {
    reported.iter().filter(|reported| **reported != 0 && **reported == id).count()
}

/// Returns the cluster to which most endpoints belong. In a tie, the present cluster is kept, or else the earliest in
/// the list is taken.
fn decide(present: u64, reported: &[u64]) -> u64 {
    reported.iter().fold(present, |best, &id| if votes(id, reported) > votes(best, reported) { id } else { best })
}

/// Returns another cluster that has as many endpoints as ours.
fn tied_cluster(ours: u64, reported: &[u64]) -> Option<u64> {
    reported.iter().copied().find(|id| *id != 0 && *id != ours && votes(*id, reported) == votes(ours, reported))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_order_of_the_first_answers_does_not_decide() {
        let check = ClusterCheck::new(2, 4);
        check.record(1, 6);
        let began = Instant::now();
        tokio::join!(check.first_decision(), async {
            time::sleep(START_WAIT_MAX / 2).await;
            check.record(0, 5);
        });
        assert_eq!((began.elapsed(), check.is_foreign(0), check.is_foreign(1)), (START_WAIT_MAX / 2, false, true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_majority_does_not_wait_and_a_late_endpoint_wins_no_tie() {
        let (of_three, of_two, began) = (ClusterCheck::new(3, 4), ClusterCheck::new(2, 4), Instant::now());
        (1..3).for_each(|endpoint| of_three.record(endpoint, 6));
        of_three.first_decision().await;
        assert_eq!(began.elapsed(), Duration::ZERO);

        of_two.record(1, 6);
        of_two.first_decision().await;
        of_two.record(0, 5);
        assert_eq!((began.elapsed(), of_two.is_foreign(0), of_two.is_foreign(1)), (START_WAIT_MAX, true, false));
    }

    #[tokio::test(start_paused = true)]
    async fn endpoints_from_the_member_list_vote_only_after_they_were_in_the_cluster() {
        let check = ClusterCheck::new(1, 3);
        check.record(0, 5);
        (1..3).for_each(|endpoint| check.admit(endpoint, Standing::Candidate));
        let foreign_after = |id| {
            (1..3).for_each(|endpoint| check.record(endpoint, id));
            [0, 1, 2].map(|endpoint| check.is_foreign(endpoint))
        };
        assert_eq!(foreign_after(6), [false, true, true]);
        assert_eq!(foreign_after(5), [false; 3]);
        assert_eq!(foreign_after(7), [true, false, false], "the cluster was restored");
    }

    #[test]
    fn two_clusters_with_equally_many_endpoints_are_both_named() {
        for (ours, reported, other) in [
            (5, [5, 0, 0], None),
            (5, [5, 5, 6], None),
            (5, [5, 6, 0], Some(6)),
            (6, [0, 5, 6], Some(5)),
            (7, [5, 7, 6], Some(5)),
        ] {
            assert_eq!(tied_cluster(ours, &reported), other, "{reported:?} while it is {ours}");
        }
    }

    #[test]
    fn the_majority_cluster_is_used_and_a_tie_changes_nothing() {
        for (present, reported, ours) in [
            (0, [0, 0, 0], 0),
            (0, [0, 5, 0], 5),
            (5, [0, 5, 6], 5),
            (6, [5, 0, 6], 6),
            (6, [5, 5, 6], 5),
            (5, [5, 5, 6], 5),
            (5, [6, 6, 6], 6),
            (5, [7, 6, 0], 7),
        ] {
            assert_eq!(decide(present, &reported), ours, "{reported:?} while it is {present}");
        }
    }
}
