//! Finds an additional connection that is silent while others to the same endpoint work.
//!
//! Behind a TCP load balancer, the connections of one endpoint lead to different members. One connection carries the
//! lease renewals of all clients, and a keepalive ping would find its frozen member only after the leases have expired.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};

use super::connection::Connection;
use crate::upstream::health::{
    leader_check::wait_for_any_response, liveness::SILENCE_MAX, stream_watchdog::STREAM_INTERVAL,
};

/// The number of checks that must stay unanswered. An HTTP/2 load balancer may send some of them to a frozen member,
/// although the connection works.
const CHECKS: usize = 4;
/// How long the open calls of a frozen connection get after it was retired, because its member may merely have paused.
const OPEN_CALLS_GRACE: Duration = Duration::from_secs(1);

/// Retires the connection if it freezes, and returns if it then stays silent.
pub(super) async fn wait_until_frozen(connection: &Arc<Connection>) {
    let sender = &connection.sender;
    loop {
        let reads = sender.reads();
        let is_silent = || sender.reads() == reads;
        sleep(STREAM_INTERVAL).await;
        if connection.is_idle() || !can_be_checked(connection) {
            continue;
        }
        let mut checks = Vec::new();
        while is_silent() && checks.len() < CHECKS {
            checks.push(Box::pin(wait_for_any_response(connection)));
            give_time(connection, checks.last_mut().expect("a check was just added")).await;
        }
        if is_silent() && other_connection_answers(connection).await && is_silent() {
            tracing::warn!(endpoint = %connection.endpoint.address, "replacing a connection that does not answer");
            connection.retire();
            sleep(OPEN_CALLS_GRACE).await;
            if is_silent() {
                return;
            }
        }
    }
}

fn can_be_checked(connection: &Connection) -> bool {
    !connection.sender.is_full() && !connection.sender.is_closed()
}

/// Returns false if the whole endpoint is silent, because a new connection would not help then.
async fn other_connection_answers(connection: &Connection) -> bool {
    let regular = connection.endpoint.connections.regular();
    let reads = || regular.iter().map(|other| other.sender.reads()).collect::<Vec<_>>();
    let before = reads();
    give_time(connection, join_all(regular.iter().filter(|other| can_be_checked(other)).map(wait_for_any_response)))
        .await;
    reads() != before
}

/// Runs checks for as long as a working member may take to answer. It waits that long even if they end, because a
/// member that resumes does not answer on all connections at the same moment.
async fn give_time(connection: &Connection, checks: impl Future) {
    let until = Instant::now() + connection.endpoint.round_trip.extend(SILENCE_MAX);
    let _ = tokio::time::timeout_at(until, checks).await;
    sleep_until(until).await;
}
