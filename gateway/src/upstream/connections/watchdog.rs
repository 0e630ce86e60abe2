//! Replaces a connection that is of no use while others to the same endpoint work.
//!
//! Behind a TCP load balancer, each connection leads to a member of its own, which may be frozen or cut off from its
//! peers. One connection carries the watches and lease renewals of all clients. A keepalive ping would find a frozen
//! member only after the leases have expired, and a member that is cut off never.

use std::{future::pending, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::sleep;

use super::connection::Connection;
use crate::upstream::{
    endpoint::Endpoint,
    health::{
        leader_check::connection_report,
        liveness::{LeaderReport, SILENCE_MAX},
        stream_watchdog::STREAM_INTERVAL,
    },
};

/// How long a connection may take to reply before it counts as frozen.
const REPLY_MAX: Duration = Duration::from_millis(800);
/// How often the other connections are then asked. This leaves time for a second new connection, if the first one leads
/// to the frozen member too.
const REPLY_ROUNDS: usize = 4;
/// How long the streams of clients stay on a frozen connection after it was retired, because its member may merely have
/// paused.
const CLIENT_STREAMS_GRACE: Duration = Duration::from_secs(1);
/// How often each connection is asked for its leader, if the endpoint leads to several members.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The number of checks in a row that must find no leader. An HTTP/2 load balancer sends only some to a bad member.
const LEADERLESS_CHECKS: usize = 7;
/// The number of connections that are asked for comparison. Without a quorum, each connection asks again and again.
const COMPARED_MAX: usize = 4;

/// Retires the connection if it becomes useless, and moves its watches and keep-alives. Other open calls stay, because
/// a client that waits for a lock would lose its place. This never returns.
pub(super) async fn watch_over(connection: &Arc<Connection>) {
    tokio::select! {
        () = retire_if_frozen(connection) => {}
        () = wait_until_leaderless(connection) => {
            tracing::warn!(endpoint = %connection.endpoint.address, "replacing a connection to a member without a leader");
            connection.retire();
        }
    }
    connection.move_client_streams();
    pending::<()>().await;
}

/// Returns if the connection stays silent after it was retired.
async fn retire_if_frozen(connection: &Connection) {
    let (sender, endpoint) = (&connection.sender, &connection.endpoint);
    loop {
        let reads = sender.reads();
        let is_silent = || sender.reads() == reads;
        sleep(STREAM_INTERVAL).await;
        // Probes are enough for the regular connections to a single member that answers.
        let is_in_doubt =
            endpoint.hidden_members.are_several() || endpoint.liveness.is_silent() || sender.awaits_reply();
        let is_watched = !connection.is_idle() || (is_in_doubt && !sender.is_closed());
        if !is_watched || !is_silent() {
            continue;
        }
        sender.request_reply();
        sleep(endpoint.round_trip.extend(SILENCE_MAX)).await;
        if is_silent() {
            sleep(REPLY_MAX - SILENCE_MAX).await;
        }
        if is_silent() && endpoint_replies(endpoint).await && is_silent() {
            tracing::warn!(endpoint = %endpoint.address, "replacing a connection that does not answer");
            connection.retire();
            sleep(CLIENT_STREAMS_GRACE).await;
            if is_silent() {
                return;
            }
        }
    }
}

/// Returns false if the whole endpoint is silent, because replacing a connection would not help then.
async fn endpoint_replies(endpoint: &Endpoint) -> bool {
    for round in 0..REPLY_ROUNDS {
        if round > 0 {
            // All connections may lead to one frozen member, or a firewall may have forgotten them.
            endpoint.connections.request_additional();
        }
        if any_connection_replies(endpoint).await {
            return true;
        }
    }
    false
}

/// Returns true if a connection replies, or a new one gets ready. It always takes the full time, because a member that
/// resumes does not reply on all connections at the same moment.
async fn any_connection_replies(endpoint: &Endpoint) -> bool {
    let asked = endpoint.connections.all();
    let reads = || asked.iter().map(|any| any.sender.reads()).collect::<Vec<_>>();
    let before = reads();
    asked.iter().for_each(|any| any.sender.request_reply());
    sleep(endpoint.round_trip.extend(SILENCE_MAX)).await;
    let is_new = |any: &Arc<Connection>| !asked.iter().any(|known| Arc::ptr_eq(known, any));
    reads() != before || endpoint.connections.all().iter().any(is_new)
}

/// Waits until the connection's member has no leader, while that of another connection has one.
async fn wait_until_leaderless(connection: &Arc<Connection>) {
    // A new connection has few streams to lose, so one check is enough.
    let mut checks = 1;
    loop {
        if connection.endpoint.hidden_members.are_several() && stays_leaderless(connection, checks).await {
            let others = connection.endpoint.connections.all();
            let reports = join_all(others.iter().take(COMPARED_MAX).map(connection_report)).await;
            if reports.contains(&LeaderReport::HasLeader) && stays_leaderless(connection, 1).await {
                return;
            }
        }
        checks = LEADERLESS_CHECKS;
        sleep(LEADER_CHECK_INTERVAL).await;
    }
}

async fn stays_leaderless(connection: &Arc<Connection>, checks: usize) -> bool {
    for check in 0..checks {
        if check > 0 {
            sleep(SILENCE_MAX).await;
        }
        if connection_report(connection).await != LeaderReport::Leaderless {
            return false;
        }
    }
    true
}
