//! Protects the leader's memory from the writes that its followers forward.
//!
//! A follower keeps nothing of a write that it has forwarded. So its own memory limit does not stop a burst, which
//! then waits in the leader's log until a quorum has it. Some writes always pass, because the leader's memory may be
//! full for another reason, and that must not stop the clients of all members.

use std::time::{Duration, Instant};

use forebay_proto::Error;

use super::{MemoryLimit, take_turn};

/// Writes up to this size are never dropped. Usual deletes, compactions and changes of members are among them.
const SHORT_BYTES_MAX: usize = 1 << 10;
/// While memory is exhausted, longer writes may take this part of the limit in each interval.
const ALLOWED_PERCENT: u64 = 1;
const ALLOWANCE_INTERVAL: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The bytes that may still pass while memory is exhausted.
#[derive(Debug, Default)]
pub(super) struct ForwardedAllowance {
    bytes: u64,
    granted_at: Option<Instant>,
    warned_at: Option<Instant>,
}

impl MemoryLimit {
    /// Fails if there is no memory for a forwarded write of this size.
    pub(crate) fn check_forwarded_write(&self, bytes: usize, now: Instant) -> Result<(), Error> {
        if bytes <= SHORT_BYTES_MAX || !self.is_exhausted() {
            return Ok(());
        }
        let mut allowance = self.forwarded_allowance.lock();
        if take_turn(&mut allowance.granted_at, now, ALLOWANCE_INTERVAL) {
            allowance.bytes = self.part(ALLOWED_PERCENT);
        }
        if allowance.bytes > 0 {
            allowance.bytes = allowance.bytes.saturating_sub(bytes as u64);
            return Ok(());
        }
        if take_turn(&mut allowance.warned_at, now, WARNING_INTERVAL) {
            tracing::warn!(
                limit = self.limit,
                "dropped a write that another member has forwarded, because this member's memory is full; send fewer \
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
    fn long_writes_are_rationed_while_memory_is_exhausted() {
        let (limit, start) = (MemoryLimit::new(Some(1_000_000)), Instant::now());
        let passing_of_100 = |used_percent: u64, bytes, millis| {
            limit.used.store(used_percent * 10_000, Ordering::Relaxed);
            let now = start + Duration::from_millis(millis);
            (0..100).filter(|_| limit.check_forwarded_write(bytes, now).is_ok()).count()
        };
        assert_eq!(passing_of_100(95, 2000, 0), 100);
        assert_eq!([0, 999, 1000].map(|millis| passing_of_100(96, 2000, millis)), [5, 0, 5]);
        assert_eq!(passing_of_100(96, SHORT_BYTES_MAX, 1000), 100);
        assert_eq!(passing_of_100(96, 50_000, 2000), 1, "a write may be larger than the allowance");
    }
}
