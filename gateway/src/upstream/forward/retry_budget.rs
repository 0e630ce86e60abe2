//! Limits retries to a share of the calls, so that a failing upstream does not get twice the load.

use std::sync::atomic::{AtomicU32, Ordering};

/// Each call earns `EARNED` and each retry costs `COST`. So there is one retry for ten calls.
const EARNED: u32 = 1;
const COST: u32 = 10;
/// Maximum savings. A short outage of one endpoint may cost this many retries at once.
const SAVED_MAX: u32 = 100 * COST;
/// Savings of a new gateway, because its first calls must survive the loss of an endpoint as well.
const INITIAL: u32 = 10 * COST;

/// The retries that may still be made.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    saved: AtomicU32,
}

impl Default for RetryBudget {
    fn default() -> RetryBudget {
        RetryBudget { saved: AtomicU32::new(INITIAL) }
    }
}

impl RetryBudget {
    /// Records a call that may be retried.
    pub(crate) fn earn(&self) {
        // Concurrent calls may exceed the maximum a little, which does no harm.
        if self.saved.load(Ordering::Relaxed) < SAVED_MAX {
            self.saved.fetch_add(EARNED, Ordering::Relaxed);
        }
    }

    /// Returns whether the savings suffice for one retry.
    pub(crate) fn can_spend(&self) -> bool {
        self.saved.load(Ordering::Relaxed) >= COST
    }

    /// Pays for one retry. Returns false if the savings do not suffice.
    pub(crate) fn spend(&self) -> bool {
        let pay = |saved: u32| saved.checked_sub(COST);
        self.saved.try_update(Ordering::Relaxed, Ordering::Relaxed, pay).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_call_in_ten_may_be_retried() {
        let budget = RetryBudget::default();
        while budget.spend() {}
        let mut retries = 0;
        for _ in 0..1000 {
            budget.earn();
            retries += u32::from(budget.spend());
        }
        assert_eq!(retries, 100);
    }

    #[test]
    fn the_retry_budget_is_bounded() {
        let budget = RetryBudget::default();
        (0..100_000).for_each(|_| budget.earn());
        assert_eq!((0..1000).filter(|_| budget.spend()).count(), 100);
    }
}
