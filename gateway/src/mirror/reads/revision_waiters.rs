//! Lets tasks wait for a revision. Each task is woken once, when the mirror has reached its revision.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    sync::atomic::{AtomicI64, Ordering},
};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The revision that readers can see, and the tasks that wait for later ones.
#[derive(Debug, Default)]
pub(crate) struct RevisionWaiters {
    revision: AtomicI64,
    waiting: Mutex<BinaryHeap<Reverse<RevisionWaiter>>>,
}

/// A waiting task. Waiters are ordered only by revision.
#[derive(Debug)]
struct RevisionWaiter {
    revision: i64,
    wake: oneshot::Sender<()>,
}

impl RevisionWaiters {
    /// Returns the revision that readers can see.
    pub(crate) fn revision(&self) -> i64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Call this when readers can see `revision`. It wakes the tasks that waited for it.
    pub(crate) fn advance(&self, revision: i64) {
        let mut waiting = self.waiting.lock();
        self.revision.fetch_max(revision, Ordering::AcqRel);
        while waiting.peek().is_some_and(|Reverse(first)| first.revision <= revision) {
            if let Some(Reverse(due)) = waiting.pop() {
                // This fails if the task is gone, which is fine.
                let _ = due.wake.send(());
            }
        }
    }

    /// Waits until readers can see `revision`. There is no time limit: the caller must set one.
    pub(crate) async fn wait(&self, revision: i64) {
        if self.revision() >= revision {
            return;
        }
        let woken = {
            let mut waiting = self.waiting.lock();
            // Check again under the lock that `advance` takes, so that no wake-up is missed.
            if self.revision() >= revision {
                return;
            }
            let (wake, woken) = oneshot::channel();
            waiting.push(Reverse(RevisionWaiter { revision, wake }));
            woken
        };
        // The sender is dropped only after it was used, or together with `self`.
        let _ = woken.await;
    }
}

impl PartialEq for RevisionWaiter {
    fn eq(&self, other: &RevisionWaiter) -> bool {
        self.revision == other.revision
    }
}

impl Eq for RevisionWaiter {}

impl PartialOrd for RevisionWaiter {
    fn partial_cmp(&self, other: &RevisionWaiter) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for RevisionWaiter {
    fn cmp(&self, other: &RevisionWaiter) -> std::cmp::Ordering {
        self.revision.cmp(&other.revision)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn a_waiter_is_woken_at_its_revision_and_not_before() {
        let reached = RevisionWaiters::default();
        reached.advance(5);
        assert!(poll!(pin!(reached.wait(5))).is_ready());
        let (mut six, mut eight) = (pin!(reached.wait(6)), pin!(reached.wait(8)));
        assert!(poll!(&mut six).is_pending() && poll!(&mut eight).is_pending());
        reached.advance(7);
        assert!(poll!(&mut six).is_ready() && poll!(&mut eight).is_pending());
        reached.advance(6);
        assert_eq!(reached.revision(), 7, "what is reached stays reached");
        reached.advance(9);
        assert!(poll!(&mut eight).is_ready());
    }
}
