//! Limits the response data that waits for its client without a memory permit: short messages, and the data that a
//! gateway forwards. Such data cannot be reserved before it exists, so it is counted afterwards.
//!
//! The limits apply only to connections that have a large backlog of their own.
//!
//! | The backlog of the listener is above | Effect |
//! |---|---|
//! | half of its budget | new requests wait until their client has read more; slow connections are closed |
//! | its budget | reads are refused instead of answered |

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use tokio::sync::Semaphore;

use super::{CALL_BYTES, MemoryExhausted, READ_WAIT_MAX, RequestMemory, budget::UNIT, progress::TransferProgress};
use crate::listener::limits::ListenerLimits;

/// A connection reports its backlog in steps of this size, so that most responses touch no shared counter.
const STEP: usize = 64 << 10;
/// A backlog above this size is large.
const LARGE: usize = 256 << 10;
/// The pause between two checks of a request that waits.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The backlog of all connections of a listener.
pub(crate) struct ListenerBacklog {
    bytes: AtomicUsize,
    bytes_max: usize,
    /// The memory, in units, that requests may take while they wait.
    waiting_room: Semaphore,
}

impl ListenerBacklog {
    pub(crate) fn new(limits: &ListenerLimits) -> ListenerBacklog {
        let bytes_max = limits.max_answer_bytes;
        let waiting_room = Semaphore::new((bytes_max / UNIT / 4).min(Semaphore::MAX_PERMITS));
        ListenerBacklog { bytes: AtomicUsize::new(0), bytes_max, waiting_room }
    }

    pub(crate) fn is_half_full(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.bytes_max / 2
    }

    fn is_full(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.bytes_max
    }
}

/// The backlog of one connection.
#[derive(Default)]
pub(crate) struct ConnectionBacklog {
    bytes: AtomicUsize,
    progress: TransferProgress,
}

impl ConnectionBacklog {
    fn is_large(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > LARGE
    }

    /// Replaces `old` bytes of the backlog with `new` ones.
    fn replace(&self, old: usize, new: usize, listener: &ListenerBacklog) {
        let before = self.bytes.fetch_add(new.wrapping_sub(old), Ordering::Relaxed);
        let (before, after) = (before / STEP * STEP, (before - old + new) / STEP * STEP);
        if before != after {
            listener.bytes.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Returns true if the client is too slow for its backlog. Call this often, because it also takes the samples.
    pub(crate) fn is_slow(&self, now_ms: u64, stall_timeout: Duration) -> bool {
        let bytes = self.bytes.load(Ordering::Relaxed);
        if bytes < STEP {
            self.progress.restart();
            return false;
        }
        self.progress.is_slow(now_ms, bytes, stall_timeout)
    }
}

/// The part of the backlog that belongs to one response. Dropping it removes that part.
pub(crate) struct ResponseBacklog {
    pub(crate) memory: RequestMemory,
    bytes: usize,
}

impl ResponseBacklog {
    pub(crate) fn new(memory: RequestMemory, unsent: usize) -> ResponseBacklog {
        let mut backlog = ResponseBacklog { memory, bytes: 0 };
        backlog.set(unsent);
        backlog
    }

    /// Sets the number of bytes that were made and not sent. Less than a unit is part of the stream's own overhead.
    pub(crate) fn set(&mut self, unsent: usize) {
        let Some(exchange) = &self.memory.exchange else { return };
        let bytes = if unsent < UNIT || exchange.is_counted() { 0 } else { unsent };
        if bytes != self.bytes {
            let (own, listener) = exchange.connection.backlogs();
            own.replace(self.bytes, bytes, listener);
            own.progress.transferred_bytes.fetch_add(self.bytes.saturating_sub(bytes) as u64, Ordering::Relaxed);
            self.bytes = bytes;
        }
    }
}

impl Drop for ResponseBacklog {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl RequestMemory {
    /// Keeps the response out of the backlog, because the caller has reserved its memory elsewhere.
    pub fn mark_as_counted(&self) {
        self.exchange.iter().for_each(|exchange| exchange.is_counted_elsewhere.store(true, Ordering::Relaxed));
    }

    fn backlog_is(&self, test: fn(&ListenerBacklog) -> bool) -> bool {
        let backlogs = self.exchange.as_ref().map(|exchange| exchange.connection.backlogs());
        backlogs.is_some_and(|(own, listener)| own.is_large() && test(listener))
    }

    /// Returns true if a new request must wait for the client to read earlier responses.
    pub(crate) fn is_backlog_high(&self) -> bool {
        self.backlog_is(ListenerBacklog::is_half_full)
    }

    /// Returns true if the connection may get no more responses that can be refused.
    pub fn is_backlog_full(&self) -> bool {
        self.backlog_is(ListenerBacklog::is_full)
    }

    /// Waits some seconds for the backlog to fall. The request keeps `kept_bytes` meanwhile, and is refused at once if
    /// those that wait already keep too much.
    pub(crate) async fn wait_for_backlog(&self, kept_bytes: usize) -> Result<(), MemoryExhausted> {
        let Some(exchange) = &self.exchange else { return Ok(()) };
        let units = u32::try_from((CALL_BYTES + kept_bytes).div_ceil(UNIT)).map_err(|_| MemoryExhausted)?;
        let _room =
            exchange.connection.backlogs().1.waiting_room.try_acquire_many(units).map_err(|_| MemoryExhausted)?;
        let fallen = async {
            while self.is_backlog_high() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(READ_WAIT_MAX, fallen).await.map_err(|_| MemoryExhausted)
    }
}
