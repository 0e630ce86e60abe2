//! Measures the memory of the process, and holds long messages back while it is near its limit.
//!
//! The budget of a listener counts only the bytes of messages. The process needs more for them, because the allocator
//! keeps freed pages for each thread that has loaded values. So only a measurement shows if there is room.

use std::{fs, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// After one measurement, messages of up to a hundredth of the memory limit may pass without another one.
const MEASUREMENTS_PER_LIMIT: u64 = 100;
/// The pause between two measurements while there is no room.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After this time, messages pass although there is no room. So streams continue slowly if memory never becomes free.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The most bytes of program code that count as used memory. A debug build has more code, but the system can reclaim
/// those pages.
const CODE_BYTES_MAX: u64 = 24 << 20;

/// The resident memory of this process, in bytes.
pub fn resident() -> Option<u64> {
    let statm = fs::read_to_string("/proc/self/statm").ok()?;
    let mut pages = statm.split(' ').skip(1).map(|pages| pages.parse::<u64>().ok());
    let (resident, shared) = (pages.next()??, pages.next()??);
    let page = rustix::param::page_size() as u64;
    Some(resident.saturating_sub(shared) * page + CODE_BYTES_MAX.min(shared * page))
}

/// Makes long messages wait while the process has more memory than it should.
///
/// There is no queue. A connection whose client does not read stops polling its responses, and would block a queue.
pub(crate) struct ResidentGate {
    limit: u64,
    measure: fn() -> Option<u64>,
    credit: Mutex<ByteAllowance>,
}

/// The bytes that may pass without another measurement.
struct ByteAllowance {
    bytes: u64,
    granted_at: Instant,
    /// The earliest time for the next measurement.
    measure_at: Instant,
}

impl ResidentGate {
    /// `measure` returns the resident memory.
    pub(crate) fn new(limit: u64, measure: fn() -> Option<u64>) -> ResidentGate {
        let now = Instant::now();
        ResidentGate {
            limit,
            measure,
            credit: Mutex::new(ByteAllowance { bytes: 0, granted_at: now, measure_at: now }),
        }
    }

    /// Waits until a message of this size may be written.
    pub(crate) async fn pass(&self, bytes: u64) {
        while !self.try_pass(bytes) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn try_pass(&self, bytes: u64) -> bool {
        let mut credit = self.credit.lock();
        if credit.bytes == 0 {
            let now = Instant::now();
            if now < credit.measure_at {
                return false;
            }
            if now < credit.granted_at + WAIT_MAX && (self.measure)().is_some_and(|resident| resident > self.limit) {
                credit.measure_at = now + POLL_INTERVAL;
                return false;
            }
            (credit.bytes, credit.granted_at) = (self.limit / MEASUREMENTS_PER_LIMIT, now);
        }
        credit.bytes = credit.bytes.saturating_sub(bytes);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures::{future::join_all, poll};

    use super::*;

    static RESIDENT: AtomicU64 = AtomicU64::new(0);

    #[tokio::test(start_paused = true)]
    async fn messages_pass_slowly_while_the_process_is_over_its_limit() {
        let gate = ResidentGate::new(10_000, || Some(RESIDENT.load(Ordering::Relaxed)));
        let time_of_four = async |bytes| {
            let began = Instant::now();
            join_all((0..4).map(|_| gate.pass(bytes))).await;
            began.elapsed()
        };
        assert_eq!(time_of_four(500).await, Duration::ZERO);
        RESIDENT.store(10_001, Ordering::Relaxed);
        let mut never_polled_again = Box::pin(gate.pass(1));
        assert!(poll!(&mut never_polled_again).is_pending());
        assert_eq!(time_of_four(50).await, 2 * WAIT_MAX, "two messages at a time");
        RESIDENT.store(9_000, Ordering::Relaxed);
        assert_eq!(time_of_four(500).await, Duration::ZERO);
    }
}
