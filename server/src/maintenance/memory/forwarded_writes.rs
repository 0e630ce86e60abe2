//! Protects the leader's memory from the writes that its followers forward.
//!
//! A follower keeps nothing of a write that it has forwarded. So its own memory limit does not stop a burst, which
//! then waits in the leader's log until a quorum has it.

use std::time::{Duration, Instant};

use forebay_edge::listener::SHORT;
use forebay_proto::Error;

use super::{MemoryLimit, take_turn};

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

impl MemoryLimit {
    /// Fails if there is no memory for a forwarded write of this size. Short ones always pass, because deletes and
    /// compactions are among them.
    pub(crate) fn check_forwarded(&self, bytes: usize) -> Result<(), Error> {
        if bytes <= SHORT || !self.is_exhausted() {
            return Ok(());
        }
        if take_turn(&mut self.forwarded_warned_at.lock(), Instant::now(), WARNING_INTERVAL) {
            tracing::warn!(
                limit = self.limit,
                "dropped a large write from another member, because this leader's memory is full; send fewer such \
                 writes at once, or raise --memory-limit"
            );
        }
        Err(Error::TooManyRequests)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;

    #[test]
    fn only_long_writes_are_dropped_and_only_while_memory_is_exhausted() {
        let limit = MemoryLimit::new(Some(100));
        let passes = |used, bytes| {
            limit.used.store(used, Ordering::Relaxed);
            limit.check_forwarded(bytes).is_ok()
        };
        assert_eq!([passes(95, SHORT + 1), passes(96, SHORT + 1), passes(200, SHORT)], [true, false, true]);
    }
}
