//! Measures how long writes have waited without a response to any of them.

use std::{
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

use forebay_keyspace::eval;
use forebay_proto::{decode_txn, methods::Rpc};
use tokio::time::Instant;

use crate::request::call::Call;

/// How long a near member may leave all its writes unanswered.
pub(crate) const WRITE_SILENCE_MAX: Duration = Duration::from_millis(500);

/// Returns true if the call counts as a write. A serializable txn does not, because a stalled member answers it.
pub(crate) fn waits_for_log(call: &Call) -> bool {
    match call.method.rpc {
        Rpc::Txn => call.writes() || !decode_txn(call.message.clone()).is_ok_and(|txn| eval::is_serializable(&txn)),
        rpc => rpc.is_one_proposal(),
    }
}

/// The silence of one member, or of a whole cluster.
#[derive(Debug)]
pub(crate) struct WriteSilence {
    created_at: Instant,
    /// Time of the first write that was sent after the last response, by `now_ms`; 0 if there is none.
    since_ms: AtomicU64,
    pending: AtomicUsize,
}

/// A write that waits for its response. The silence ends when the last one is dropped.
pub(crate) struct PendingWrite<'s>(&'s WriteSilence);

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        if self.0.pending.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.0.end();
        }
    }
}

impl Default for WriteSilence {
    fn default() -> WriteSilence {
        WriteSilence { created_at: Instant::now(), since_ms: AtomicU64::new(0), pending: AtomicUsize::new(0) }
    }
}

impl WriteSilence {
    /// Records that a write is sent, which counts only while its client waits.
    pub(crate) fn begin_write(&self) -> PendingWrite<'_> {
        self.pending.fetch_add(1, Ordering::Relaxed);
        self.record_write();
        PendingWrite(self)
    }

    /// Records that a write is sent, which counts even after its client has gone. Returns how long earlier ones have
    /// waited.
    pub(crate) fn record_write(&self) -> Duration {
        let now = self.now_ms();
        let earlier = self.since_ms.compare_exchange(0, now, Ordering::Relaxed, Ordering::Relaxed);
        Duration::from_millis(earlier.err().map_or(0, |since| now.saturating_sub(since)))
    }

    pub(crate) fn end(&self) {
        self.since_ms.store(0, Ordering::Relaxed);
    }

    /// Returns zero if no write waits.
    pub(crate) fn elapsed(&self) -> Duration {
        match self.since_ms.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since => Duration::from_millis(self.now_ms().saturating_sub(since)),
        }
    }

    fn now_ms(&self) -> u64 {
        self.created_at.elapsed().as_millis() as u64 + 1
    }
}
