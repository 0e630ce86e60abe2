//! Predicts a client's next keepalive ping from the times and lengths of its traffic. It does no I/O.
//!
//! A keepalive ping is a short read after a silence, followed by a write of the same length. The next one is expected
//! after the same silence.

use std::time::Duration;

use tokio::time::Instant;

/// The length of a slot, and so the longest wait of a ping. gRPC clients wait 20 s for the reply by default.
pub(crate) const SLOT: Duration = Duration::from_millis(100);
/// A ping that arrives this early in a slot finds the process awake, because it reads the pings of the slot before.
/// Most clients count their interval from our reply, so after one batch their pings keep arriving there.
const SLOT_START: Duration = Duration::from_millis(5);
/// The shortest silence before a keepalive ping. Pings within traffic measure the round trip, and must not wait.
pub(super) const SILENCE_MIN: Duration = Duration::from_secs(1);
/// The longest ping: a frame of 17 bytes in a record of TLS 1.2.
const PING_BYTES_MAX: usize = 46;

/// The number of a slot.
pub(super) type Slot = u64;

/// Converts between times and slots.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotClock(Instant);

impl SlotClock {
    pub(super) fn new(start: Instant) -> SlotClock {
        SlotClock(start)
    }

    pub(super) fn slot_at(self, time: Instant) -> Slot {
        ((time - self.0).as_millis() / SLOT.as_millis()) as Slot
    }

    pub(super) fn start_of(self, slot: Slot) -> Instant {
        self.0 + Duration::from_millis(slot * SLOT.as_millis() as u64)
    }
}

/// A ping that should wait for the end of its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ExpectedPing {
    pub(super) slot: Slot,
    /// Its number of bytes on the socket.
    pub(super) len: usize,
}

#[derive(Clone, Copy, Debug)]
enum ForecastState {
    Unknown,
    /// The last read looks like a ping. If its reply confirms that, this is the next one.
    Unconfirmed(ExpectedPing),
    Expecting(ExpectedPing),
    /// The expected ping waits in the socket.
    Arrived(ExpectedPing),
}

/// Predicts the next ping on one socket.
#[derive(Debug)]
pub(super) struct PingForecast {
    clock: SlotClock,
    last_traffic: Instant,
    /// Number of slots from one ping to the next.
    interval: u64,
    state: ForecastState,
}

impl PingForecast {
    pub(super) fn new(clock: SlotClock, now: Instant) -> PingForecast {
        PingForecast { clock, last_traffic: now, interval: 0, state: ForecastState::Unknown }
    }

    pub(super) fn expected(&self) -> Option<ExpectedPing> {
        if let ForecastState::Expecting(ping) = self.state { Some(ping) } else { None }
    }

    /// Records that input waits at the end of the expected slot.
    pub(super) fn arrived_as_expected(&mut self) {
        self.state = self.expected().map_or(ForecastState::Unknown, ForecastState::Arrived);
    }

    pub(super) fn read(&mut self, len: usize, now: Instant) {
        let silence = now - std::mem::replace(&mut self.last_traffic, now);
        let slot = match self.state {
            _ if len > PING_BYTES_MAX || silence < SILENCE_MIN => None,
            // The ping has waited, so its time says nothing about the interval.
            ForecastState::Arrived(ping) => Some(ping.slot),
            _ => {
                let (interval, slot) = (silence.div_duration_f64(SLOT).round() as u64, self.clock.slot_at(now));
                // The silence is up to one slot shorter than the interval if the last ping has waited.
                if interval + 1 != self.interval {
                    self.interval = interval;
                }
                (now - self.clock.start_of(slot) >= SLOT_START).then_some(slot)
            }
        };
        let next = slot.map(|slot| ExpectedPing { slot: slot + self.interval, len });
        self.state = next.map_or(ForecastState::Unknown, ForecastState::Unconfirmed);
    }

    /// Returns the next ping if this write is the reply to one.
    pub(super) fn wrote(&mut self, len: usize, now: Instant) -> Option<ExpectedPing> {
        self.last_traffic = now;
        self.state = match self.state {
            ForecastState::Unconfirmed(ping) if ping.len == len => ForecastState::Expecting(ping),
            _ => ForecastState::Unknown,
        };
        self.expected()
    }
}
