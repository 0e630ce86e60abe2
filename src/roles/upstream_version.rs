//! Reads the version of a gateway's upstream from a member's `/version` page.
//!
//! With auth, etcd tells its version over gRPC only to a user, and a gateway may have none. Clients such as Patroni do
//! not start unless the gateway's own page has a version.

use std::{sync::Arc, time::Duration};

use forebay_edge::tls::ClientOptions;
use forebay_gateway::GatewayProbes;
use tokio::time::sleep;

use crate::doctor::identify;

const INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the version current while health checks do not get it. Never returns.
pub(super) async fn follow(probes: Arc<GatewayProbes>, tls: Option<ClientOptions>) {
    let tls = tls.map(|tls| ClientOptions { speaks: vec!["http/1.1"], ..tls });
    loop {
        let mut versions = Vec::new();
        for endpoint in probes.endpoints_without_version().await {
            versions.extend(identify::version(&endpoint.to_string(), tls.as_ref()).await);
        }
        probes.set_fallback_versions(versions);
        sleep(INTERVAL).await;
    }
}
