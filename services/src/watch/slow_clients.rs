//! Logs the clients whose watchers stay behind. The system's socket tables do not show them, because HTTP/2 flow
//! control stops the sender before a socket fills.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use forebay_keyspace::watch::Hub;
use tokio::time::Instant;

/// The time between two checks.
const INTERVAL: Duration = Duration::from_secs(60);
/// The most addresses in one log line.
const LOGGED_MAX: usize = 10;

/// The clients that were slow at the last check.
#[derive(Debug, Default)]
pub struct SlowClientLog {
    checked_at: Option<Instant>,
    slow: BTreeSet<SocketAddr>,
}

impl SlowClientLog {
    /// Logs the clients that are slow now and were so a minute ago. It may be called at any rate.
    pub fn check(&mut self, hub: &Hub) {
        let slow = self.still_slow(|| hub.slow_clients());
        if !slow.is_empty() {
            let peers: Vec<String> = slow.iter().take(LOGGED_MAX).map(SocketAddr::to_string).collect();
            tracing::warn!(clients = slow.len(), peers = peers.join(","), "watchers stay behind their events");
        }
    }

    fn still_slow(&mut self, slow_now: impl FnOnce() -> BTreeSet<SocketAddr>) -> Vec<SocketAddr> {
        if self.checked_at.is_some_and(|at| at.elapsed() < INTERVAL) {
            return Vec::new();
        }
        self.checked_at = Some(Instant::now());
        let before = std::mem::replace(&mut self.slow, slow_now());
        before.intersection(&self.slow).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_is_slow_at_two_checks_is_logged_once_a_minute() {
        let [stuck, catching_up, new] = [1, 2, 3].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        let mut log = SlowClientLog::default();
        assert_eq!(log.still_slow(|| [stuck, catching_up].into()), []);
        tokio::time::advance(INTERVAL).await;
        assert_eq!(log.still_slow(|| [stuck, new].into()), [stuck]);
        assert_eq!(log.still_slow(|| [stuck, new].into()), []);
    }
}
