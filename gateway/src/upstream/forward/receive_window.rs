//! Widens the receive window of a stream. A member sends one window for each round trip, so a small one makes long
//! responses of distant members slow.

use std::time::Duration;

use crate::upstream::config::STREAM_WINDOW;

/// The speed that a window should allow.
const BYTES_PER_SECOND: f64 = 100e6;
const WINDOW_MAX: usize = 8 << 20;

/// The window of one stream. It doubles each time that its reader has kept up with a whole window, so a slow client
/// does not make the gateway hold more.
pub(super) struct ReceiveWindow {
    size: usize,
    size_max: usize,
    /// Bytes that were read since the size last changed.
    read: usize,
}

impl ReceiveWindow {
    pub(super) fn new(round_trip: Duration) -> ReceiveWindow {
        let size = STREAM_WINDOW as usize;
        let size_max = ((round_trip.as_secs_f64() * BYTES_PER_SECOND) as usize).clamp(size, WINDOW_MAX);
        ReceiveWindow { size, size_max, read: 0 }
    }

    pub(super) fn record_read(&mut self, bytes: usize) {
        self.read = self.read.saturating_add(bytes);
    }

    /// Records that the reader waits for the member. Returns by how much the window must grow.
    pub(super) fn record_wait(&mut self) -> Option<usize> {
        let by = self.size.min(self.size_max - self.size);
        (by > 0 && self.read >= self.size).then(|| {
            (self.size, self.read) = (self.size + by, 0);
            by
        })
    }
}
