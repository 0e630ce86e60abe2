//! Limits the concurrent requests to other members.
//!
//! Each request needs a connection of its own, and clients decide how many a follower forwards to the leader. Without a
//! limit, they could use up the file descriptors, and the member would end when it cannot create its next file.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use forebay_edge::listener::ListenerLimits;
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The lowest limit. Proposals, renewals and reads of a TTL together fit into the descriptors that ports leave free.
const REQUESTS_MIN: usize = 32;
/// The highest limit. Several followers together stay below the limit of the leader's peer port.
const REQUESTS_MAX: usize = 2048;

/// A limit for each target, which is a peer URL with a path. So a leader that hangs does not delay requests to its
/// successor, and proposals do not delay lease renewals. Clones share it.
#[derive(Clone, Default)]
pub(super) struct RequestLimiter(Arc<Mutex<HashMap<String, Weak<Semaphore>>>>);

impl RequestLimiter {
    /// Waits until another request may be sent to a target.
    pub(super) async fn acquire(&self, target: String) -> OwnedSemaphorePermit {
        self.semaphore(target).acquire_owned().await.expect("invariant: the semaphore is never closed")
    }

    fn semaphore(&self, target: String) -> Arc<Semaphore> {
        let mut targets = self.0.lock();
        targets.get(&target).and_then(Weak::upgrade).unwrap_or_else(|| {
            let semaphore = Arc::new(Semaphore::new(limit(getrlimit(Resource::Nofile).current)));
            targets.retain(|_, semaphore| semaphore.strong_count() > 0);
            targets.insert(target, Arc::downgrade(&semaphore));
            semaphore
        })
    }
}

/// Returns the limit for one target: an eighth of the open files that clients cannot take. `None` means any number.
fn limit(open_files: Option<u64>) -> usize {
    let open_files = open_files.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX);
    (open_files.saturating_sub(ListenerLimits::default().max_connections) / 8).clamp(REQUESTS_MIN, REQUESTS_MAX)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn the_limit_grows_with_the_open_files_beyond_those_of_clients() {
        assert_eq!([Some(1024), Some(10_000), Some(18_000), Some(65_536), None].map(limit), [32, 32, 1000, 2048, 2048]);
    }

    #[test]
    fn a_full_target_delays_only_its_own_requests() {
        let limiter = RequestLimiter::default();
        let try_acquire = |target: &str| tokio::task::unconstrained(limiter.acquire(target.to_owned())).now_or_never();
        let mut permits: Vec<_> = (0..=REQUESTS_MAX).map_while(|_| try_acquire("a")).collect();
        assert_eq!(permits.len(), limit(getrlimit(Resource::Nofile).current));
        assert!(try_acquire("b").is_some());
        permits.pop();
        assert!(try_acquire("a").is_some());
    }
}
