//! Limits how many catch-ups receive past events from the upstream at the same time.
//!
//! A catch-up may need one event or the whole history. If thousands of them ran at once, they would fill the
//! connections that all other calls share, and keep the upstream's processors busy. So only a few receive at a time.
//!
//! A catch-up that turns out to be long gives its permit to one that has just begun, and continues among the long ones.
//! So a client that reconnects after a moment does not wait for clients that read everything.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use forebay_edge::listener::WaiterCount;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{self, Instant},
};

/// How many catch-ups may receive their first bytes at the same time.
const SHORT_MAX: usize = 4;
/// How many long catch-ups may receive at the same time.
const LONG_MAX: usize = 2;
/// How much a catch-up receives before it counts as long. If objects are small, a member sends this much at once.
const SHORT_BYTES: usize = 256 << 10;
/// How much a long catch-up receives before the next one gets the permit.
const LONG_BYTES: usize = 4 << 20;
/// While catch-ups wait, a returned permit stays unused for this many times as long as it was used. The upstream needs
/// the pause: for every watch that starts in the past, etcd reads all events since then, and blocks writers meanwhile.
const COOLDOWN_FACTOR: u32 = 7;
const COOLDOWN_MAX: Duration = Duration::from_secs(5);

/// Hands out the permits for the catch-ups of a gateway.
pub(crate) struct CatchUpLimiter {
    short: PermitPool,
    long: PermitPool,
}

struct PermitPool {
    free: Arc<Semaphore>,
    waiting: Arc<AtomicUsize>,
}

impl Default for CatchUpLimiter {
    fn default() -> CatchUpLimiter {
        let pool = |count| PermitPool { free: Arc::new(Semaphore::new(count)), waiting: Arc::default() };
        CatchUpLimiter { short: pool(SHORT_MAX), long: pool(LONG_MAX) }
    }
}

/// Permit to receive past events.
///
/// A catch-up must drop its permit when it stops receiving, because its client does not read or because nothing comes.
pub(crate) struct CatchUpPermit {
    /// `None` only while this value is dropped.
    permit: Option<OwnedSemaphorePermit>,
    waiting: Arc<AtomicUsize>,
    began: Instant,
    /// When the last message was received.
    received: Option<Instant>,
    /// How many bytes may still be received with this permit.
    bytes: usize,
}

impl CatchUpLimiter {
    /// Waits for a permit. `is_long` says whether the catch-up has already used up a short permit.
    pub(crate) async fn next(&self, is_long: bool) -> CatchUpPermit {
        let (pool, bytes) = if is_long { (&self.long, LONG_BYTES) } else { (&self.short, SHORT_BYTES) };
        let _waiting = WaiterCount::of(&pool.waiting);
        let permit = Arc::clone(&pool.free).acquire_owned().await.expect("the semaphore is never closed");
        pool.wrap_permit(permit, bytes)
    }

    /// Returns a permit to continue without a pause, if no long catch-up waits for one.
    pub(crate) fn try_acquire_long(&self) -> Option<CatchUpPermit> {
        // The semaphore gives returned permits to waiting catch-ups first.
        let permit = Arc::clone(&self.long.free).try_acquire_owned().ok()?;
        Some(self.long.wrap_permit(permit, LONG_BYTES))
    }
}

impl PermitPool {
    fn wrap_permit(&self, permit: OwnedSemaphorePermit, bytes: usize) -> CatchUpPermit {
        CatchUpPermit {
            permit: Some(permit),
            waiting: Arc::clone(&self.waiting),
            began: Instant::now(),
            received: None,
            bytes,
        }
    }
}

impl CatchUpPermit {
    /// Counts received bytes. Returns true if the permit is used up.
    pub(crate) fn is_spent_by(&mut self, bytes: usize) -> bool {
        self.received = Some(Instant::now());
        self.bytes = self.bytes.saturating_sub(bytes);
        self.bytes == 0
    }
}

impl Drop for CatchUpPermit {
    fn drop(&mut self) {
        let permit = self.permit.take();
        if self.waiting.load(Ordering::Relaxed) > 0
            && let Ok(runtime) = Handle::try_current()
        {
            // Only the time until the last message was work for the upstream. After that, the permit waited for the
            // client.
            let worked = self.received.unwrap_or_else(Instant::now) - self.began;
            let cooldown = (worked * COOLDOWN_FACTOR).min(COOLDOWN_MAX);
            runtime.spawn(async move {
                time::sleep(cooldown).await;
                drop(permit);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    /// Returns how long this many catch-ups of ten milliseconds take.
    async fn catch_ups(count: usize) -> Duration {
        let (catch_ups, began) = (CatchUpLimiter::default(), Instant::now());
        let each = (0..count).map(|_| async {
            let _turn = catch_ups.next(false).await;
            time::sleep(Duration::from_millis(10)).await;
        });
        join_all(each).await;
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_permit_cools_down_only_while_others_wait() {
        assert_eq!(catch_ups(SHORT_MAX).await, Duration::from_millis(10));
        // No catch-up waits for the end of the second group, so it has no pause.
        assert_eq!(catch_ups(2 * SHORT_MAX).await.as_millis(), u128::from(10 * (1 + COOLDOWN_FACTOR) + 10));
    }
}
