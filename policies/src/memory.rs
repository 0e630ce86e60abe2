//! Limits the bytes of requests and responses in flight, and so the memory of a gateway.
//!
//! A response reserves its predicted size. If the prediction was too low, the reservation is increased while the
//! response arrives. A part of the budget is reserved for requests that must never wait. Of responses that need a large
//! part of the budget, only one is allowed at a time for each prefix. Otherwise several could block each other halfway.

use std::collections::HashSet;

/// The budget for bytes in flight.
#[derive(Debug)]
pub struct Budget {
    total: u64,
    /// The part of the budget reserved for [`Urgency::Critical`].
    kept: u64,
    used: u64,
    /// The prefixes with a giant response in flight.
    giants: HashSet<u64>,
}

/// The importance of a request for memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    Ordinary,
    Critical,
}

/// Reserved memory. It must be returned by [`Budget::release`] exactly once.
#[derive(Debug)]
#[must_use = "a grant must be released, or its memory stays in use"]
pub struct Grant {
    bytes: u64,
    giant: Option<u64>,
    urgency: Urgency,
}

/// The reason why no memory is available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryDenied {
    /// The budget is used up. Try again when other requests have released memory.
    Full,
    /// Another giant response for the same prefix is in flight.
    GiantUnderWay,
}

/// A response is a giant if it needs at least this part of the budget (1/8).
const GIANT_PART: u64 = 8;
/// The part of the budget (1/5) that is reserved for critical requests.
const KEPT_PART: u64 = 5;

impl Budget {
    /// Creates an unused budget of `total` bytes.
    pub fn new(total: u64) -> Budget {
        Budget { total, kept: total / KEPT_PART, used: 0, giants: HashSet::new() }
    }

    /// Reserves memory for a request and its response. If more is requested than [`Budget::largest`], this maximum is
    /// granted, and the response is served in pieces of this size. `prefix` is a hash of the listed prefix.
    pub fn reserve(&mut self, bytes: u64, urgency: Urgency, prefix: u64) -> Result<Grant, MemoryDenied> {
        let available = self.available(urgency);
        let bytes = bytes.min(self.largest());
        let giant = (bytes >= self.total / GIANT_PART && urgency == Urgency::Ordinary).then_some(prefix);
        if giant.is_some_and(|prefix| self.giants.contains(&prefix)) {
            return Err(MemoryDenied::GiantUnderWay);
        }
        if bytes > available {
            return Err(MemoryDenied::Full);
        }
        self.giants.extend(giant);
        self.used += bytes;
        Ok(Grant { bytes, giant, urgency })
    }

    /// Increases a reservation when the response is larger than predicted. If this fails, the response must wait until
    /// its client has read what has already arrived.
    pub fn top_up(&mut self, grant: &mut Grant, bytes: u64) -> Result<(), MemoryDenied> {
        if bytes > self.available(grant.urgency) {
            return Err(MemoryDenied::Full);
        }
        self.used += bytes;
        grant.bytes += bytes;
        Ok(())
    }

    /// Returns a part of a reservation when the client has read it, while the response continues.
    pub fn shrink(&mut self, grant: &mut Grant, bytes: u64) {
        let bytes = bytes.min(grant.bytes);
        grant.bytes -= bytes;
        self.used -= bytes;
    }

    /// Returns the rest of a reservation at the end of the request.
    pub fn release(&mut self, grant: Grant) {
        self.used -= grant.bytes;
        if let Some(prefix) = grant.giant {
            self.giants.remove(&prefix);
        }
    }

    /// The bytes in use, and the size of the budget.
    pub fn used(&self) -> (u64, u64) {
        (self.used, self.total)
    }

    /// Maximum reservation of one request.
    pub fn largest(&self) -> u64 {
        (self.total - self.kept) / 2
    }

    fn available(&self, urgency: Urgency) -> u64 {
        let kept = if urgency == Urgency::Critical { 0 } else { self.kept };
        self.total.saturating_sub(self.used).saturating_sub(kept)
    }
}

impl Grant {
    /// The size of the reservation in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Urgency::{Critical, Ordinary};

    #[test]
    fn ordinary_requests_leave_a_fifth_to_critical_ones() {
        let mut budget = Budget::new(1_000);
        let grants: Vec<Grant> = (0..8).map(|_| budget.reserve(100, Ordinary, 0).expect("room")).collect();
        assert_eq!(budget.reserve(1, Ordinary, 0).expect_err("full"), MemoryDenied::Full);
        let critical = budget.reserve(200, Critical, 0).expect("kept for it");
        assert_eq!(budget.reserve(1, Critical, 0).expect_err("full"), MemoryDenied::Full);
        assert_eq!(budget.used(), (1_000, 1_000));
        grants.into_iter().chain([critical]).for_each(|grant| budget.release(grant));
        assert_eq!(budget.used(), (0, 1_000));
    }

    #[test]
    fn giants_of_one_prefix_come_one_at_a_time() {
        let mut budget = Budget::new(1_000);
        let first = budget.reserve(200, Ordinary, 7).expect("room");
        assert_eq!(budget.reserve(200, Ordinary, 7).expect_err("one at a time"), MemoryDenied::GiantUnderWay);
        let other = budget.reserve(200, Ordinary, 8).expect("another prefix");
        let small = budget.reserve(10, Ordinary, 7).expect("no giant");
        [first, other, small].into_iter().for_each(|grant| budget.release(grant));
        let again = budget.reserve(u64::MAX, Ordinary, 7).expect("cut to what one may have");
        assert_eq!(again.bytes(), budget.largest());
        budget.release(again);
    }

    #[test]
    fn an_answer_tops_up_and_gives_back_as_it_goes() {
        let mut budget = Budget::new(1_000);
        let mut grant = budget.reserve(100, Ordinary, 0).expect("room");
        budget.top_up(&mut grant, 700).expect("room");
        assert_eq!(budget.top_up(&mut grant, 1), Err(MemoryDenied::Full));
        budget.shrink(&mut grant, 500);
        assert_eq!((grant.bytes(), budget.used().0), (300, 300));
        budget.release(grant);
        assert_eq!(budget.used().0, 0);
    }
}
