//! Combines the permissions of a user's roles on a thread for blocking work, if they are many.
//!
//! After a change of a role, each of its users needs this, at 7 µs per permission. On the runtime's threads, a
//! thousand users would delay all other clients for seconds.

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::Auth;

/// Up to this number of permissions are combined by the thread that needs them.
const INLINE_PERMISSIONS_MAX: usize = 64;

/// The queue in which a user waits. Each combines for one user at a time.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CombineQueue {
    Calls,
    /// Leases would expire behind other calls.
    Renewals,
    /// All watch streams need a check after a change. Calls must not wait behind them.
    WatchStreams,
}

#[derive(Debug)]
pub(super) struct CombineQueues([Arc<Semaphore>; 3]);

impl Default for CombineQueues {
    fn default() -> CombineQueues {
        CombineQueues([(); 3].map(|()| Arc::new(Semaphore::new(1))))
    }
}

impl Auth {
    /// Combines a user's permissions before they are checked. Returns `None` if the check is quick anyway.
    ///
    /// The work is a task, because a response that is not polled must not hold the turn.
    pub(crate) fn combine_ahead(self: &Arc<Auth>, user: &str, queue: CombineQueue) -> Option<AbortOnDropHandle<()>> {
        if user.is_empty() || self.store.read().permissions_to_combine(user) <= INLINE_PERMISSIONS_MAX {
            return None;
        }
        let (auth, user, turns) = (self.clone(), user.to_owned(), self.combine_queues.0[queue as usize].clone());
        Some(AbortOnDropHandle::new(tokio::spawn(async move {
            let turn = turns.acquire_owned().await;
            let combine = move || {
                let _turn = turn;
                auth.store.read().granted(&user);
            };
            let _ = tokio::task::spawn_blocking(combine).await;
        })))
    }
}
