//! Limits how many catch-ups receive past events from the upstream at the same time.
//!
//! A catch-up may need one event or the whole history. If thousands of them ran at once, they would fill the
//! connections that all other calls share, and keep the upstream's processors busy. So only a few receive at a time.
//!
//! A catch-up that turns out to be long gives its permit to one that has just begun, and continues among the long ones.
//! So a client that reconnects after a moment does not wait for clients that read everything.
//!
//! Watchers of quiet keys receive almost nothing, and etcd reads its history once for all that begin together. So they
//! take their turn as a group. Groups grow while they receive little, and shrink as soon as one receives much.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::{self, Instant},
};

/// How many groups of catch-ups may receive their first bytes at the same time.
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
/// The most catch-ups that share a turn, and the factor by which their number may grow from one turn to the next.
const GROUP_MAX: usize = 128;
const GROUP_GROWTH: usize = 8;

/// Hands out the permits for the catch-ups of a gateway.
pub(crate) struct CatchUpLimiter {
    short: Arc<TurnPool>,
    long: Arc<TurnPool>,
}

struct TurnPool {
    free: Arc<Semaphore>,
    /// How much each catch-up may receive in its turn. A group aims at the same amount.
    bytes: usize,
    group_max: usize,
    /// How many catch-ups the next turn takes.
    group: AtomicUsize,
    /// The catch-ups that wait, by the order of their arrival.
    waiting: Mutex<BTreeMap<u64, oneshot::Sender<Arc<Turn>>>>,
    arrivals: AtomicU64,
}

/// The time in which a group of catch-ups receives. It ends when the last one drops its permit.
struct Turn {
    pool: Arc<TurnPool>,
    /// `None` only while this value is dropped.
    permit: Option<OwnedSemaphorePermit>,
    began: Instant,
    usage: Mutex<TurnUsage>,
}

#[derive(Default)]
struct TurnUsage {
    catch_ups: usize,
    bytes: usize,
    /// When the last message was received.
    received: Option<Instant>,
    /// The part of the turn that was spent in the network.
    network_time: Duration,
}

/// Permit to receive past events.
///
/// A catch-up must drop its permit when it stops receiving, because its client does not read or because nothing comes.
pub(crate) struct CatchUpPermit {
    turn: Arc<Turn>,
    /// How many bytes may still be received with this permit.
    bytes: usize,
}

/// Removes a catch-up from the waiting ones when it is dropped.
struct QueuedCatchUp<'a>(&'a TurnPool, u64);

impl Default for CatchUpLimiter {
    fn default() -> CatchUpLimiter {
        let pool = |turns, bytes, group_max| {
            let (free, group) = (Arc::new(Semaphore::new(turns)), AtomicUsize::new(1));
            Arc::new(TurnPool { free, bytes, group_max, group, waiting: Mutex::default(), arrivals: AtomicU64::new(0) })
        };
        CatchUpLimiter { short: pool(SHORT_MAX, SHORT_BYTES, GROUP_MAX), long: pool(LONG_MAX, LONG_BYTES, 1) }
    }
}

impl CatchUpLimiter {
    /// Waits for a permit. `is_long` says whether the catch-up has already used up a short permit.
    pub(crate) async fn next(&self, is_long: bool) -> CatchUpPermit {
        let pool = if is_long { &self.long } else { &self.short };
        let (invitation, invited) = oneshot::channel();
        let queued = QueuedCatchUp(pool, pool.arrivals.fetch_add(1, Ordering::Relaxed));
        pool.waiting.lock().insert(queued.1, invitation);
        let permit = tokio::select! {
            biased;
            Ok(turn) = invited => return CatchUpPermit::of(turn),
            permit = Arc::clone(&pool.free).acquire_owned() => permit.expect("the semaphore is never closed"),
        };
        drop(queued);
        let turn = Turn::begin(pool, permit);
        for _ in 1..pool.group.load(Ordering::Relaxed) {
            let Some((_, invitation)) = pool.waiting.lock().pop_first() else { break };
            // This fails if that catch-up has just ended, which is fine.
            let _ = invitation.send(Arc::clone(&turn));
        }
        CatchUpPermit::of(turn)
    }

    /// Returns a permit to continue without a pause, if no long catch-up waits for one.
    pub(crate) fn try_acquire_long(&self) -> Option<CatchUpPermit> {
        // The semaphore gives returned permits to waiting catch-ups first.
        let permit = Arc::clone(&self.long.free).try_acquire_owned().ok()?;
        Some(CatchUpPermit::of(Turn::begin(&self.long, permit)))
    }
}

impl Drop for QueuedCatchUp<'_> {
    fn drop(&mut self) {
        self.0.waiting.lock().remove(&self.1);
    }
}

impl CatchUpPermit {
    fn of(turn: Arc<Turn>) -> CatchUpPermit {
        turn.usage.lock().catch_ups += 1;
        CatchUpPermit { bytes: turn.pool.bytes, turn }
    }

    /// Records how long the turn waits for the network. That is no work for the upstream, so it needs no cooldown.
    pub(crate) fn record_network_time(&self, time: Duration) {
        self.turn.usage.lock().network_time = time;
    }

    /// Counts received bytes. Returns true if the permit is used up.
    pub(crate) fn is_spent_by(&mut self, bytes: usize) -> bool {
        let mut usage = self.turn.usage.lock();
        (usage.received, usage.bytes) = (Some(Instant::now()), usage.bytes + bytes);
        self.bytes = self.bytes.saturating_sub(bytes);
        self.bytes == 0
    }

    /// Returns the permit of a catch-up that cannot take what the upstream sends. It counts as used up.
    pub(crate) fn abandon(self) {
        self.turn.usage.lock().bytes += self.bytes;
    }
}

impl Turn {
    fn begin(pool: &Arc<TurnPool>, permit: OwnedSemaphorePermit) -> Arc<Turn> {
        Arc::new(Turn { pool: Arc::clone(pool), permit: Some(permit), began: Instant::now(), usage: Mutex::default() })
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let (permit, pool, usage) = (self.permit.take(), &self.pool, self.usage.get_mut());
        let fitting = usage.catch_ups * pool.bytes / usage.bytes.max(1);
        pool.group.store(fitting.min(usage.catch_ups * GROUP_GROWTH).clamp(1, pool.group_max), Ordering::Relaxed);
        // A group pauses even if nobody waits. Otherwise a flood of catch-ups would keep the upstream reading.
        if (usage.catch_ups > 1 || !pool.waiting.lock().is_empty())
            && let Ok(runtime) = Handle::try_current()
        {
            // Only the time until the last message was work for the upstream. After that, the turn waited for clients.
            let worked = usage.received.unwrap_or_else(Instant::now) - self.began;
            let cooldown = (worked.saturating_sub(usage.network_time) * COOLDOWN_FACTOR).min(COOLDOWN_MAX);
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

    /// Returns how long this many catch-ups of ten milliseconds take, if each receives this much.
    async fn catch_ups(count: usize, bytes: usize) -> Duration {
        let (catch_ups, began) = (CatchUpLimiter::default(), Instant::now());
        let each = (0..count).map(|_| async {
            let mut permit = catch_ups.next(false).await;
            time::sleep(Duration::from_millis(10)).await;
            permit.is_spent_by(bytes);
        });
        join_all(each).await;
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_permit_cools_down_only_while_others_wait() {
        assert_eq!(catch_ups(SHORT_MAX, SHORT_BYTES).await, Duration::from_millis(10));
        // No catch-up waits for the end of the second group, so it has no pause.
        assert_eq!(
            catch_ups(2 * SHORT_MAX, SHORT_BYTES).await.as_millis(),
            u128::from(10 * (1 + COOLDOWN_FACTOR) + 10)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_round_trip_needs_no_cooldown() {
        let (catch_ups, began) = (CatchUpLimiter::default(), Instant::now());
        let each = (0..2 * SHORT_MAX).map(|_| async {
            let mut permit = catch_ups.next(false).await;
            permit.record_network_time(Duration::from_millis(150));
            time::sleep(Duration::from_millis(160)).await;
            permit.is_spent_by(SHORT_BYTES);
        });
        join_all(each).await;
        assert_eq!(began.elapsed().as_millis(), u128::from(160 + 10 * COOLDOWN_FACTOR + 160));
    }

    #[tokio::test(start_paused = true)]
    async fn only_catch_ups_that_receive_little_share_their_turns() {
        let turns =
            async |bytes| catch_ups(1_000, bytes).await.as_millis().div_ceil(u128::from(10 * (1 + COOLDOWN_FACTOR)));
        assert_eq!(turns(100).await, 5, "groups of 1, 8, 64 and twice 128");
        assert_eq!(turns(SHORT_BYTES / 10).await, 27, "groups of 1, 8, and then 10");
        assert_eq!(turns(SHORT_BYTES).await, 250);
    }
}
