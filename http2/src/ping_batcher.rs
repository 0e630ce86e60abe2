//! Makes the keepalive pings of many idle clients arrive together.
//!
//! Waking an idle thread for one ping costs several times as much as replying to it. A gRPC client sends its next ping
//! a fixed time after our reply. So while there are many pings, we reply on the ticks of a shared clock, and the
//! following pings arrive in batches. Only these replies wait, requests and responses never do.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The time between two batches. Clients wait much longer for a reply: 20 s by default in gRPC.
const TICK: Duration = Duration::from_millis(100);
/// A ping that arrives this soon after a tick is already part of a batch, and gets its reply at once.
const ON_TICK: Duration = Duration::from_millis(10);
/// Number of pings in a second from which they are batched. Fewer cost less than a hundredth of a core.
const MANY: u32 = 100;
const SECOND: Duration = Duration::from_secs(1);

/// Decides when keepalive pings get their replies. All connections of a port share one.
#[derive(Debug)]
pub struct PingBatcher {
    first_tick: Instant,
    rate: Mutex<PingRate>,
}

/// Counts pings by the second.
#[derive(Debug)]
struct PingRate {
    since: Instant,
    current: u32,
    previous: u32,
}

impl Default for PingBatcher {
    fn default() -> PingBatcher {
        let now = Instant::now();
        PingBatcher { first_tick: now, rate: Mutex::new(PingRate { since: now, current: 0, previous: 0 }) }
    }
}

impl PingBatcher {
    /// Counts a keepalive ping. Returns the time for its reply, or `None` if the reply is due at once.
    pub(crate) fn reply_time(&self, now: Instant) -> Option<Instant> {
        let is_many = self.rate.lock().count(now) >= MANY;
        let after_tick = Duration::from_nanos_u128((now - self.first_tick).as_nanos() % TICK.as_nanos());
        (is_many && after_tick >= ON_TICK).then(|| now + (TICK - after_tick))
    }
}

impl PingRate {
    /// Counts a ping. Returns the number of pings in this second or in the one before it, whichever is higher.
    fn count(&mut self, now: Instant) -> u32 {
        let elapsed = now - self.since;
        if elapsed >= SECOND {
            let previous = if elapsed < 2 * SECOND { self.current } else { 0 };
            *self = PingRate { since: now, current: 0, previous };
        }
        self.current += 1;
        self.current.max(self.previous)
    }
}
