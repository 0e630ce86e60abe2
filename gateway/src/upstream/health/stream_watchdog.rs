//! Ends the streams of clients at a member that will not answer, long before a probe or a keepalive ping would.
//!
//! The gateway answers the pings of its clients itself, so a client cannot notice that the member behind its stream is
//! gone. The pages of lists count as such streams too. The watchdog asks a member only while it has any.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep};

use super::{
    EndpointRank,
    leader_check::{leader_report, report_for_choice},
    liveness::LeaderReport,
};
use crate::upstream::{config::UNUSABLE_MAX, endpoint::Endpoint};

/// How often a member is checked while it has streams of clients.
pub(crate) const STREAM_INTERVAL: Duration = Duration::from_millis(500);

/// Ends the clients' watch and keep-alive streams at an unusable member, if another member can serve them. The clients
/// open them again. This never returns.
pub(crate) async fn move_client_streams(endpoint: &Arc<Endpoint>, all: &ArcSwap<Vec<Arc<Endpoint>>>) {
    let mut impaired_since = None;
    loop {
        sleep(STREAM_INTERVAL).await;
        if !endpoint.liveness.has_client_streams() || all.load().len() == 1 {
            impaired_since = None;
            continue;
        }
        // The state is read instead of the report, because it also has the answers that came late.
        leader_report(endpoint).await;
        impaired_since = endpoint.liveness.is_impaired().then(|| impaired_since.unwrap_or_else(Instant::now));
        let unusable_for = impaired_since.map_or_else(|| endpoint.liveness.silent_for(), |since| since.elapsed());
        let is_unusable = unusable_for >= UNUSABLE_MAX || endpoint.rank() == EndpointRank::Foreign;
        if is_unusable && other_has_leader(endpoint, &all.load_full()).await {
            tracing::warn!(endpoint = %endpoint.address, "moving the streams of clients away from an unusable endpoint");
            endpoint.liveness.move_client_streams();
            impaired_since = None;
        }
    }
}

/// Returns whether another member could serve the streams. The rank rules out learners, which refuse them.
async fn other_has_leader(endpoint: &Endpoint, all: &[Arc<Endpoint>]) -> bool {
    let others = all.iter().filter(|other| other.index != endpoint.index && other.rank() <= EndpointRank::Leaderless);
    let reports: FuturesUnordered<_> = others.map(report_for_choice).collect();
    reports.any(async |report| report == LeaderReport::HasLeader).await
}
