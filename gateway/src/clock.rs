//! The gateway's time, and time limits that allow for pauses of the process.

use std::{pin::pin, time::Duration};

use tokio::time::{self, Instant, error::Elapsed};

/// A timer that fires this late shows that the process was paused.
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// How often a time limit begins again. Without a bound, a starved gateway would never notice a dead member.
const RESTARTS_MAX: usize = 3;

/// The current time for `forebay-policies`, which reads no clock itself. Tests can pause this clock.
pub(crate) fn now() -> std::time::Instant {
    Instant::now().into_std()
}

/// Like [`time::timeout`], for a time limit that judges the upstream. The limit begins again if it ran out while this
/// process was paused, because the response may be waiting in the socket.
///
/// CPU limits, swapping and the migration of a virtual machine cause such pauses.
pub(crate) async fn upstream_timeout<F: Future>(limit: Duration, future: F) -> Result<F::Output, Elapsed> {
    let (mut future, mut restarts) = (pin!(future), 0);
    loop {
        let deadline = Instant::now() + limit;
        match time::timeout_at(deadline, &mut future).await {
            Err(_) if restarts < RESTARTS_MAX && deadline.elapsed() >= PAUSE_MIN => restarts += 1,
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_limit_begins_again_after_a_few_pauses_of_the_process() {
        for (pauses, waited) in [(0, LIMIT), (1, LIMIT), (RESTARTS_MAX, LIMIT), (RESTARTS_MAX + 1, Duration::ZERO)] {
            let mut waiting = pin!(upstream_timeout(LIMIT, pending::<()>()));
            for _ in 0..pauses {
                assert!(futures::poll!(&mut waiting).is_pending());
                time::advance(2 * LIMIT).await;
            }
            let resumed = Instant::now();
            assert!(waiting.await.is_err());
            assert_eq!(resumed.elapsed(), waited, "after {pauses} pauses");
        }
    }
}
