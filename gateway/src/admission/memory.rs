//! Limits the memory that the gateway uses for requests and responses that it has received and not yet sent on.
//!
//! A request that finds no memory waits, and is then refused. So clients cannot make the process run out of memory.
//! Small messages are not counted. The limit of streams for each connection bounds their memory.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{Semaphore, TryAcquireError},
    time,
};

/// Messages up to this size are not counted.
pub(super) const SMALL: usize = 64 << 10;

/// The most of a response that the gateway holds while it passes: the receive window of the response's stream.
pub(super) const RESPONSE_WINDOW: usize = 1 << 20;

/// Memory is counted in units of this size, so that a semaphore can count any amount.
const UNIT: usize = 1 << 10;

/// The memory that is free, shared by all reservations.
#[derive(Clone, Debug)]
pub(crate) struct MemoryLimiter {
    left: Arc<Semaphore>,
    total: usize,
}

/// Reserved memory. Dropping it frees the memory.
#[derive(Debug)]
pub(crate) struct MemoryReservation {
    memory: MemoryLimiter,
    units: usize,
}

/// There was not enough memory in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutOfMemory;

impl MemoryLimiter {
    pub(crate) fn new(bytes: usize) -> MemoryLimiter {
        // With less memory than for a few of the largest messages, harmless requests would be refused.
        let total = bytes.max(16 << 20) / UNIT;
        MemoryLimiter { left: Arc::new(Semaphore::new(total)), total }
    }

    /// An empty reservation.
    pub(crate) fn empty_reservation(&self) -> MemoryReservation {
        MemoryReservation { memory: self.clone(), units: 0 }
    }

    /// The limit in bytes.
    pub(crate) fn total(&self) -> usize {
        self.total * UNIT
    }

    /// The reserved bytes.
    pub(crate) fn reserved_bytes(&self) -> usize {
        (self.total - self.left.available_permits().min(self.total)) * UNIT
    }
}

impl MemoryReservation {
    /// Reserves `bytes` more. If there is not enough memory, this waits for at most `wait_max`. Reservations are served
    /// in the order of their arrival.
    pub(crate) async fn grow(&mut self, bytes: usize, wait_max: Duration) -> Result<(), OutOfMemory> {
        // A reservation that exceeds the limit would wait for ever. It gets all the memory instead, once no other
        // reservation has any.
        let units = bytes.div_ceil(UNIT).min(self.memory.total.saturating_sub(self.units));
        let count = u32::try_from(units).map_err(|_| OutOfMemory)?;
        let permit = match self.memory.left.try_acquire_many(count) {
            Ok(permit) => permit,
            Err(TryAcquireError::Closed) => unreachable!("the semaphore is never closed"),
            Err(TryAcquireError::NoPermits) => {
                match time::timeout(wait_max, self.memory.left.acquire_many(count)).await {
                    Ok(permit) => permit.expect("the semaphore is never closed"),
                    Err(_elapsed) => return Err(OutOfMemory),
                }
            }
        };
        permit.forget();
        self.units += units;
        Ok(())
    }

    /// Returns the limit if it is too low for `bytes` more, even if all other reservations end.
    pub(crate) fn exceeded_limit(&self, bytes: usize) -> Option<usize> {
        (self.units + bytes.div_ceil(UNIT) > self.memory.total).then(|| self.memory.total())
    }

    /// The reserved bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.units * UNIT
    }

    /// Frees all but `bytes`.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        let kept = bytes.div_ceil(UNIT).min(self.units);
        self.memory.left.add_permits(self.units - kept);
        self.units = kept;
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const SOON: Duration = Duration::from_secs(2);

    #[tokio::test(start_paused = true)]
    async fn a_reservation_waits_for_memory_and_then_fails() {
        let memory = MemoryLimiter::new(20 * MIB);
        let mut first = memory.empty_reservation();
        first.grow(15 * MIB, SOON).await.unwrap();
        let mut second = memory.empty_reservation();
        assert_eq!(second.grow(6 * MIB, SOON).await, Err(OutOfMemory));
        let waiting = second.grow(6 * MIB, SOON);
        let giving = async {
            time::sleep(SOON / 2).await;
            first.shrink_to(14 * MIB);
        };
        assert_eq!(tokio::join!(waiting, giving).0, Ok(()));
        assert_eq!(memory.reserved_bytes(), 20 * MIB);
        drop((first, second));
        assert_eq!(memory.reserved_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_reservation_above_the_limit_gets_all_memory() {
        let memory = MemoryLimiter::new(16 * MIB);
        let mut all = memory.empty_reservation();
        all.grow(MIB, SOON).await.unwrap();
        all.grow(1 << 40, SOON).await.unwrap();
        assert_eq!(memory.reserved_bytes(), memory.total());
        drop(all);
        assert_eq!(memory.reserved_bytes(), 0);
    }
}
