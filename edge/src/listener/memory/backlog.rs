//! Limits the response data that waits for its client without a memory permit: short messages, and the data that a
//! gateway forwards. Such data cannot be reserved before it exists, so it is counted afterwards.
//!
//! | Backlog of the listener | of a connection | Calls of that connection are refused |
//! |---|---|---|
//! | above its budget | above 1 MiB | while its client reads nothing |
//! | above four times its budget | above 256 KiB | always |
//!
//! So a client that reads may make a large burst of calls. In both cases, a connection that stays slow is closed.

use std::{
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

use super::{RequestMemory, budget::UNIT, progress::TransferProgress};

/// A connection reports its backlog in steps of this size, so that most responses touch no shared counter.
const STEP: usize = 64 << 10;
/// The sizes in the table above.
const HIGH_BYTES: usize = 1 << 20;
const FULL_BYTES: usize = 256 << 10;
const FULL_FACTOR: usize = 4;

/// The backlog of all connections of a listener.
pub(crate) struct ListenerBacklog {
    bytes: AtomicUsize,
    budget: usize,
}

impl ListenerBacklog {
    pub(crate) fn new(budget: usize) -> ListenerBacklog {
        ListenerBacklog { bytes: AtomicUsize::new(0), budget }
    }
}

/// The backlog of one connection.
#[derive(Default)]
pub(crate) struct ConnectionBacklog {
    bytes: AtomicUsize,
    /// The progress of all responses of the connection.
    progress: TransferProgress,
    /// The bytes that were sent until each of the last two scans, the older one first.
    sent_at_scans: [AtomicU64; 2],
}

impl ConnectionBacklog {
    fn is_high(&self, listener: &ListenerBacklog) -> bool {
        self.bytes.load(Ordering::Relaxed) > HIGH_BYTES && listener.bytes.load(Ordering::Relaxed) > listener.budget
    }

    fn is_full(&self, listener: &ListenerBacklog) -> bool {
        self.bytes.load(Ordering::Relaxed) > FULL_BYTES
            && listener.bytes.load(Ordering::Relaxed) / FULL_FACTOR > listener.budget
    }

    /// Returns true if nothing was sent since the scan before the last one.
    fn is_stalled(&self) -> bool {
        self.progress.transferred_bytes.load(Ordering::Relaxed) == self.sent_at_scans[0].load(Ordering::Relaxed)
    }

    /// Replaces `old` bytes of the backlog with `new` ones.
    fn replace(&self, old: usize, new: usize, listener: &ListenerBacklog) {
        let before = self.bytes.fetch_add(new.wrapping_sub(old), Ordering::Relaxed);
        let (before, after) = (before / STEP * STEP, (before - old + new) / STEP * STEP);
        if before != after {
            listener.bytes.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Samples the progress. Returns true if the backlog was too large, and the client too slow, for the whole timeout.
    pub(crate) fn scan(&self, listener: &ListenerBacklog, now_ms: u64, stall_timeout: Duration) -> bool {
        let ([older, newer], sent) = (&self.sent_at_scans, self.progress.transferred_bytes.load(Ordering::Relaxed));
        older.store(newer.swap(sent, Ordering::Relaxed), Ordering::Relaxed);
        if !self.is_high(listener) && !self.is_full(listener) {
            self.progress.restart();
            return false;
        }
        self.progress.is_slow(now_ms, self.bytes.load(Ordering::Relaxed), stall_timeout)
    }
}

/// The part of the backlog that belongs to one response. Dropping it removes that part.
pub(crate) struct ResponseBacklog {
    memory: RequestMemory,
    bytes: usize,
    /// The length of the piece that the connection is sending.
    piece_len: usize,
}

impl ResponseBacklog {
    /// `unsent` is the length of the data that is ready.
    pub(crate) fn new(memory: RequestMemory, unsent: usize) -> ResponseBacklog {
        let mut backlog = ResponseBacklog { memory, bytes: 0, piece_len: 0 };
        backlog.set(unsent);
        backlog
    }

    /// Records that the connection has taken a piece of `len` bytes. They are the first of `unsent` bytes.
    pub(crate) fn begin_piece(&mut self, len: usize, unsent: usize) {
        self.memory.record_transfer(len);
        self.piece_len = len;
        self.set(unsent);
    }

    /// Records that the connection has sent its piece, if it had one.
    pub(crate) fn end_piece(&mut self) {
        let len = std::mem::take(&mut self.piece_len);
        if let Some(exchange) = self.memory.exchange.as_ref().filter(|_| len > 0) {
            exchange.connection.backlogs().0.progress.transferred_bytes.fetch_add(len as u64, Ordering::Relaxed);
            self.set(0);
        }
    }

    /// Less than a unit is not counted, because it is part of a stream's usual overhead.
    fn set(&mut self, unsent: usize) {
        let Some(exchange) = &self.memory.exchange else { return };
        let bytes = if unsent < UNIT || exchange.is_counted() { 0 } else { unsent };
        if bytes != self.bytes {
            let (own, listener) = exchange.connection.backlogs();
            own.replace(std::mem::replace(&mut self.bytes, bytes), bytes, listener);
        }
    }
}

impl Drop for ResponseBacklog {
    fn drop(&mut self) {
        // The connection does not ask for more after the last piece of a body without trailers.
        self.end_piece();
        self.set(0);
    }
}

impl RequestMemory {
    /// Keeps the response out of the backlog, because the caller has reserved its memory elsewhere.
    pub fn mark_as_counted(&self) {
        self.exchange.iter().for_each(|exchange| exchange.is_counted_elsewhere.store(true, Ordering::Relaxed));
    }

    /// Returns true if calls of this connection must be refused, as far as they have changed nothing.
    pub fn exceeds_backlog(&self) -> bool {
        let backlogs = self.exchange.as_ref().map(|exchange| exchange.connection.backlogs());
        backlogs.is_some_and(|(own, listener)| own.is_full(listener) || own.is_high(listener) && own.is_stalled())
    }

    /// Closes the connection if its client has not read any response since the scan before the last one.
    pub fn abort_if_stalled(&self) {
        if let Some(exchange) = self.exchange.as_ref().filter(|exchange| exchange.connection.backlogs().0.is_stalled())
        {
            exchange.connection.abort();
        }
    }
}
