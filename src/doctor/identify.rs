//! Finds out which program answers at an endpoint, for reports that name it.

use std::time::Duration;

use forebay_edge::tls::ClientOptions;
use serde_json::Value;

use super::{http_client::Target, live};

const TIMEOUT: Duration = Duration::from_secs(3);

/// The program at an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// `gateway`, `Forebay` or `etcd`.
    pub name: &'static str,
    /// The program with the version of etcd that it reports.
    pub version: String,
}

/// Asks an endpoint for its version. Returns `None` if it does not say.
pub async fn identify(endpoint: &str, tls: &ClientOptions) -> Option<Identity> {
    let target = Target::parse(endpoint, false, Some(tls), TIMEOUT).ok()?;
    let (_, page) = target.get("/version").await.ok()?;
    let version: Value = serde_json::from_str(&page).ok()?;
    let version = version["etcdserver"].as_str()?;
    let is_forebay = matches!(target.get(live::PATH).await, Ok((200, _)));
    let metrics = target.get("/metrics").await.map(|(_, page)| page).unwrap_or_default();
    let is_gateway = is_forebay && metrics.contains("forebay_gateway_upstream_connections{");
    Some(match (is_gateway, is_forebay) {
        (true, _) => Identity { name: "gateway", version: format!("Forebay's gateway in front of version {version}") },
        (_, true) => Identity { name: "Forebay", version: format!("Forebay, compatible with etcd {version}") },
        _ => Identity { name: "etcd", version: format!("etcd {version}") },
    })
}
