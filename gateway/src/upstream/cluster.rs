//! Detects endpoints that belong to another cluster.
//!
//! An endpoint of another cluster may get into the list by mistake. It answers like any other endpoint, so a client
//! would write to one cluster and read from the other. Therefore each probe reads the endpoint's cluster ID. The
//! gateway uses the cluster to which most endpoints belong, and ignores the others.
//!
//! The last ID of an endpoint still counts while the endpoint cannot be reached. So an outage does not give another
//! cluster the majority. If a cluster is restored with a new ID, the gateway follows as its members return.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// The cluster IDs that the endpoints have reported.
#[derive(Debug)]
pub(super) struct ClusterCheck {
    /// The ID of each endpoint, by index; 0 if it has not reported any.
    reported: Box<[AtomicU64]>,
    /// ID of the cluster that is used; 0 until an endpoint has reported an ID.
    ours: AtomicU64,
    /// Serializes decisions.
    deciding: Mutex<()>,
}

impl ClusterCheck {
    pub(super) fn new(endpoints: usize) -> ClusterCheck {
        let reported = (0..endpoints).map(|_| AtomicU64::new(0)).collect();
        ClusterCheck { reported, ours: AtomicU64::new(0), deciding: Mutex::new(()) }
    }

    /// Returns whether an endpoint is known to belong to another cluster.
    pub(super) fn is_foreign(&self, endpoint: usize) -> bool {
        let reported = self.reported[endpoint].load(Ordering::Relaxed);
        reported != 0 && reported != self.ours.load(Ordering::Relaxed)
    }

    /// Forgets the ID of a former endpoint when a new endpoint gets its index.
    pub(super) fn forget(&self, endpoint: usize) {
        self.reported[endpoint].store(0, Ordering::Relaxed);
    }

    /// Records the cluster ID that an endpoint has reported, and decides again which cluster is used.
    pub(super) fn record(&self, endpoint: usize, id: u64) {
        if id == 0 || self.reported[endpoint].load(Ordering::Relaxed) == id {
            return;
        }
        let _deciding = self.deciding.lock();
        self.reported[endpoint].store(id, Ordering::Relaxed);
        let reported: Vec<u64> = self.reported.iter().map(|reported| reported.load(Ordering::Relaxed)).collect();
        let before = self.ours.load(Ordering::Relaxed);
        let ours = decide(before, &reported);
        self.ours.store(ours, Ordering::Relaxed);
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

/// Returns the cluster to which most endpoints belong. In a tie, the present cluster is kept, or else the earliest in
/// the list is taken.
fn decide(present: u64, reported: &[u64]) -> u64 {
    // Endpoints that have not reported an ID do not count.
    let votes = |id: u64| reported.iter().filter(|reported| **reported != 0 && **reported == id).count();
    let mut best = present;
    for &id in reported.iter().filter(|id| **id != 0) {
        if votes(id) > votes(best) || votes(best) == 0 {
            best = id;
        }
    }
    best
}

/// Returns another cluster that has as many endpoints as ours. In that case, only the order of the responses has
/// decided between them.
fn tied_cluster(ours: u64, reported: &[u64]) -> Option<u64> {
    let votes = |id: u64| reported.iter().filter(|reported| **reported == id).count();
    reported.iter().copied().find(|id| *id != 0 && *id != ours && votes(*id) == votes(ours))
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn the_cluster_of_most_is_ours_and_a_tie_changes_nothing() {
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
