//! Asks for a member's status as the gateway's own user. While auth is enabled, etcd refuses the status to health
//! checks without a user.

use std::time::Duration;

use forebay_proto::{etcdserverpb::StatusRequest, methods::STATUS};
use tokio::time;
use tonic::Code;

use super::gateway_client::GatewayClient;
use crate::upstream::Upstream;

/// How often the gateway asks for a member's status as its own user. This is also the time limit for such a call.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the status of a remote upstream current whenever its probes get none.
pub(crate) async fn run(upstream: &Upstream, gateway_client: &GatewayClient) {
    let Upstream::Remote(pool) = upstream else { return };
    pool.ready().await;
    loop {
        if pool.probed_statuses().is_empty() {
            match gateway_client.unary(STATUS, &StatusRequest {}, STATUS_INTERVAL).await {
                // Another member may respond next time.
                Err(status) if status.code() == Code::Unavailable => {}
                answer => pool.set_fallback_status(answer),
            }
        }
        time::sleep(STATUS_INTERVAL).await;
    }
}
