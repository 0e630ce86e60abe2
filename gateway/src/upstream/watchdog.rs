//! Ends waits for a member that will not answer, long before a probe or a keepalive ping would.
//!
//! The gateway answers the pings of its clients itself, so a client cannot notice that the member behind its stream is
//! gone. The watchdog asks a member only while it has such streams, or has answered nothing since a call was sent.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep};

use super::{
    Connector,
    config::UNUSABLE_MAX,
    endpoint::{Endpoint, EndpointRank},
    liveness::{LeaderReport, leader_report},
};

/// How often a member is checked while a call waits for its response.
const CALL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a call may take without a check. The check needs a stream of its own, and so perhaps another connection.
const USUAL_LATENCY_MAX: Duration = Duration::from_millis(50);
/// How often a member is checked while it has streams of clients.
const STREAM_INTERVAL: Duration = Duration::from_millis(500);

/// Checks one endpoint among `all`, and never returns.
pub(super) async fn guard(endpoint: &Arc<Endpoint>, all: &ArcSwap<Vec<Arc<Endpoint>>>, connector: &dyn Connector) {
    // Two loops, because the lookup of a name may take long.
    tokio::join!(follow_address(endpoint, connector), move_client_streams(endpoint, all));
}

/// Looks up the name of a silent member again. If a pod is replaced, nothing answers at its old address, not even with
/// a reset.
async fn follow_address(endpoint: &Arc<Endpoint>, connector: &dyn Connector) {
    loop {
        sleep(CALL_INTERVAL).await;
        if is_overdue(endpoint).await {
            leader_report(endpoint).await;
        }
        if endpoint.liveness.is_silent() && endpoint.is_connected() {
            // The keeper reports a name that cannot be resolved.
            let _ = endpoint.resolve(connector).await;
        }
    }
}

async fn is_overdue(endpoint: &Endpoint) -> bool {
    if endpoint.liveness.is_awaited() {
        sleep(USUAL_LATENCY_MAX).await;
    }
    endpoint.liveness.is_awaited()
}

/// Ends the clients' watch and keep-alive streams at an unusable member, if another member can serve them. The clients
/// open them again.
async fn move_client_streams(endpoint: &Arc<Endpoint>, all: &ArcSwap<Vec<Arc<Endpoint>>>) {
    let mut leaderless_since = None;
    loop {
        sleep(STREAM_INTERVAL).await;
        if !endpoint.liveness.has_client_streams() || all.load().len() == 1 {
            leaderless_since = None;
            continue;
        }
        // The state is read instead of the report, because it also has the answers that came late.
        leader_report(endpoint).await;
        leaderless_since = endpoint.liveness.is_leaderless().then(|| leaderless_since.unwrap_or_else(Instant::now));
        let unusable_for = leaderless_since.map_or_else(|| endpoint.liveness.silent_for(), |since| since.elapsed());
        if unusable_for >= UNUSABLE_MAX && other_has_leader(endpoint, &all.load_full()).await {
            tracing::warn!(endpoint = %endpoint.address, "moving the streams of clients away from an unusable endpoint");
            endpoint.liveness.move_client_streams();
            leaderless_since = None;
        }
    }
}

/// Returns whether another member could serve the streams. The rank rules out learners, which refuse them.
async fn other_has_leader(endpoint: &Endpoint, all: &[Arc<Endpoint>]) -> bool {
    let others = all.iter().filter(|other| other.index != endpoint.index && other.rank() <= EndpointRank::Leaderless);
    let reports: FuturesUnordered<_> = others.map(leader_report).collect();
    reports.any(async |report| report == LeaderReport::HasLeader).await
}
