//! Finds out which program answers at an endpoint, for reports that name it.

use std::time::Duration;

use forebay_edge::tls::ClientOptions;
use serde_json::Value;

use super::{live, target::Target};

const TIMEOUT: Duration = Duration::from_secs(3);

/// The program at an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// `gateway`, `Forebay` or `etcd`.
    pub name: &'static str,
    /// The program with the version of etcd that it reports.
    pub version: String,
}

/// Returns the release of etcd that an endpoint reports.
pub async fn version(endpoint: String, tls: Option<ClientOptions>) -> Option<String> {
    version_of(&Target::parse(&endpoint, false, tls.as_ref(), TIMEOUT).ok()?).await
}

async fn version_of(target: &Target) -> Option<String> {
    let (_, page) = target.get("/version").await.ok()?;
    Some(serde_json::from_str::<Value>(&page).ok()?["etcdserver"].as_str()?.to_owned())
}

/// Asks an endpoint for its program and version. Returns `None` if it does not say.
pub async fn identify(endpoint: &str, tls: &ClientOptions) -> Option<Identity> {
    let target = Target::parse(endpoint, false, Some(tls), TIMEOUT).ok()?;
    let version = version_of(&target).await?;
    let is_forebay = matches!(target.get(live::PATH).await, Ok((200, _)));
    let metrics = target.get("/metrics").await.map(|(_, page)| page).unwrap_or_default();
    let is_gateway = is_forebay && metrics.contains("forebay_gateway_upstream_connections{");
    Some(match (is_gateway, is_forebay) {
        (true, _) => Identity { name: "gateway", version: format!("Forebay's gateway in front of version {version}") },
        (_, true) => Identity { name: "Forebay", version: format!("Forebay, compatible with etcd {version}") },
        _ => Identity { name: "etcd", version: format!("etcd {version}") },
    })
}
