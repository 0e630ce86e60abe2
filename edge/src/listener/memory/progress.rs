//! Decides whether a client is too slow for the memory that it holds.

use std::{
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

use parking_lot::Mutex;

/// A client must be fast enough to finish within this many times the stall timeout: five minutes for a timeout of
/// ten seconds. A client that reads 128 MiB needs 450 KB/s.
const TRANSFER_TIMEOUT_FACTOR: u64 = 30;
/// The most time between two checks that counts against a client. A longer gap means that this process was paused.
const GAP_MAX_MS: u64 = 2_000;

/// The progress of one request and its response.
#[derive(Default)]
pub(super) struct TransferProgress {
    /// Bytes that the client has read or sent.
    pub(super) transferred_bytes: AtomicU64,
    /// Two earlier samples of the progress, the older one first. They are at least the stall timeout apart.
    samples: Mutex<Option<[ProgressSample; 2]>>,
    /// The time of the last check.
    checked_at_ms: AtomicU64,
    /// The number of responses that are being made. While there is one, the client is not responsible for the delay.
    pub(super) responses_in_progress: AtomicUsize,
}

/// The progress at one time.
#[derive(Clone, Copy)]
struct ProgressSample {
    at_ms: u64,
    transferred_bytes: u64,
    reserved_bytes: usize,
}

impl TransferProgress {
    /// Discards the samples, so that the client has the whole stall timeout again.
    pub(super) fn restart(&self) {
        *self.samples.lock() = None;
    }

    /// Returns true if the client is too slow for the memory that it holds. Call this often, because it also takes the
    /// samples.
    pub(super) fn is_slow(&self, now_ms: u64, reserved_bytes: usize, stall_timeout: Duration) -> bool {
        let now = ProgressSample {
            at_ms: now_ms,
            transferred_bytes: self.transferred_bytes.load(Ordering::Relaxed),
            reserved_bytes,
        };
        let mut samples = self.samples.lock();
        if self.responses_in_progress.load(Ordering::Relaxed) > 0 {
            *samples = None;
            return false;
        }
        let stall_timeout_ms = u64::try_from(stall_timeout.as_millis()).unwrap_or(u64::MAX);
        let paused_ms = now_ms.saturating_sub(self.checked_at_ms.swap(now_ms, Ordering::Relaxed) + GAP_MAX_MS);
        samples.iter_mut().flatten().for_each(|sample| sample.at_ms += paused_ms);
        let [older, newer] = samples.get_or_insert([now; 2]);
        if now.at_ms - newer.at_ms >= stall_timeout_ms {
            (*older, *newer) = (*newer, now);
        }
        let took_ms = now.at_ms - older.at_ms;
        // Only memory that was held during the whole time counts.
        let bytes = now.reserved_bytes.min(older.reserved_bytes) as u64;
        let due = bytes.saturating_mul(took_ms) / stall_timeout_ms.saturating_mul(TRANSFER_TIMEOUT_FACTOR).max(1);
        took_ms >= stall_timeout_ms && now.transferred_bytes - older.transferred_bytes < due.max(1)
    }
}
