//! Lines up the reads that wait for memory.
//!
//! Only the first read of a line waits in the budget. So a flood of lists hardly delays watch events, the responses to
//! writes, or reads of another size.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use tokio::sync::Mutex;

/// The waiting reads of about one size.
#[derive(Default)]
pub(super) struct ReadLine {
    first: Mutex<()>,
    /// The number of reads that have got their memory.
    served: AtomicUsize,
}

impl ReadLine {
    /// Runs the reservation of a read when those before it are done.
    pub(super) async fn in_turn<T>(&self, reservation: impl Future<Output = T>) -> T {
        let _first = self.first.lock().await;
        let reserved = reservation.await;
        self.served.fetch_add(1, Ordering::Relaxed);
        reserved
    }

    /// Waits until the line has not moved for this long.
    pub(super) async fn stalled(&self, limit: Duration) {
        loop {
            let before = self.served.load(Ordering::Relaxed);
            tokio::time::sleep(limit).await;
            if self.served.load(Ordering::Relaxed) == before {
                return;
            }
        }
    }
}
