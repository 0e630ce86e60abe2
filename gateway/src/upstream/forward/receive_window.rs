//! Widens the receive window of a stream. A member sends one window for each round trip, so a small one makes long
//! responses of distant members slow.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use crate::upstream::config::STREAM_WINDOW;

/// The speed that a window should allow.
const BYTES_PER_SECOND: f64 = 100e6;
const WINDOW_MAX: usize = 8 << 20;
/// The window that a page of a list, or a turn of a long catch-up, needs at most.
const WIDE_WINDOW: usize = 4 << 20;
/// The most that the windows at one endpoint may grow together. A window cannot shrink, and a client may become slow.
const WIDENED_MAX: usize = 32 << 20;

/// The bytes by which the windows of all open streams at an endpoint have grown.
#[derive(Clone, Default)]
pub(crate) struct WidenedWindows(Arc<AtomicUsize>);

/// The window of one stream. It doubles each time that its reader has kept up with a whole window.
pub(super) struct ReceiveWindow {
    size: usize,
    size_max: usize,
    /// Bytes that were read since the size last changed.
    read: usize,
    widened: WidenedWindows,
    widened_max: usize,
}

impl ReceiveWindow {
    /// Streams of clients may stay open for ever, so they get only half of the room.
    pub(super) fn new(round_trip: Duration, widened: &WidenedWindows, is_client_stream: bool) -> ReceiveWindow {
        let size = STREAM_WINDOW as usize;
        let size_max = ((round_trip.as_secs_f64() * BYTES_PER_SECOND) as usize).clamp(size, WINDOW_MAX);
        let widened_max = if is_client_stream { WIDENED_MAX / 2 } else { WIDENED_MAX };
        ReceiveWindow { size, size_max, read: 0, widened: widened.clone(), widened_max }
    }

    pub(super) fn record_read(&mut self, bytes: usize) {
        self.read = self.read.saturating_add(bytes);
    }

    /// Records that the reader waits for the member. Returns by how much the window must grow.
    pub(super) fn record_wait(&mut self) -> Option<usize> {
        if self.read >= self.size { self.grow_to(2 * self.size) } else { None }
    }

    /// Grows in one step, because each doubling would take a round trip. Returns by how much the window must grow.
    pub(super) fn open_wide(&mut self) -> Option<usize> {
        self.grow_to(WIDE_WINDOW)
    }

    fn grow_to(&mut self, size: usize) -> Option<usize> {
        let by = size.min(self.size_max).checked_sub(self.size).filter(|by| *by > 0)?;
        let add = |widened: usize| Some(widened + by).filter(|widened| *widened <= self.widened_max);
        self.widened.0.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        (self.size, self.read) = (self.size + by, 0);
        Some(by)
    }
}

impl Drop for ReceiveWindow {
    fn drop(&mut self) {
        self.widened.0.fetch_sub(self.size - STREAM_WINDOW as usize, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads as fast as the member sends, until the window stops growing.
    fn grown(round_trip_ms: u64, widened: &WidenedWindows, is_client_stream: bool) -> ReceiveWindow {
        let mut window = ReceiveWindow::new(Duration::from_millis(round_trip_ms), widened, is_client_stream);
        assert_eq!(window.record_wait(), None, "nothing was read yet");
        window.record_read(window.size);
        while window.record_wait().is_some() {
            window.record_read(window.size);
        }
        window
    }

    #[test]
    fn windows_grow_with_the_distance_and_share_their_room() {
        let widened = WidenedWindows::default();
        assert_eq!([1, 20].map(|ms| grown(ms, &widened, false).size), [STREAM_WINDOW as usize, 2_000_000]);
        let watches: Vec<_> = (0..20).map(|_| grown(300, &widened, true)).collect();
        let lists: Vec<_> = (0..20).map(|_| grown(300, &widened, false)).collect();
        assert_eq!((watches[0].size, lists[0].size), (WINDOW_MAX, WINDOW_MAX));
        let growth: usize = watches.iter().chain(&lists).map(|window| window.size - STREAM_WINDOW as usize).sum();
        assert!(growth <= WIDENED_MAX, "{growth}");
        drop((watches, lists));
        assert_eq!(widened.0.load(Ordering::Relaxed), 0);
    }
}
