//! Runs DNS discovery before a role starts: for a new member's cluster, or for a gateway's endpoints.

use forebay_edge::dns::Resolver;

use crate::flags::{gateway::GatewayConfig, server_config::ServerConfig, url::Url};

/// Returns the members that DNS lists, if discovery is configured. A member with a WAL already knows its cluster.
pub(super) async fn cluster(config: &ServerConfig) -> anyhow::Result<Option<Vec<(String, Vec<Url>)>>> {
    if config.member.has_wal() {
        return Ok(None);
    }
    if let Some(flag) = config.discovery_service {
        anyhow::bail!(
            "--{flag} names a discovery service, which is not built in: list the members of the new cluster in \
             --initial-cluster, or use DNS with --discovery-srv"
        );
    }
    let Some(discovery) = &config.discovery else { return Ok(None) };
    let own = &config.initial_advertise_peer_urls;
    let members = discovery.cluster(&Resolver::system(), &config.member.name, own).await?;
    let shown: Vec<String> =
        members.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}"))).collect();
    tracing::info!(cluster = shown.join(","), domain = discovery.domain, "found the cluster by DNS");
    Ok(Some(members))
}

/// Runs DNS discovery for the gateway's endpoints, if it is configured.
pub(super) async fn endpoints(mut config: GatewayConfig) -> anyhow::Result<GatewayConfig> {
    let Some(discovery) = &config.discovery else { return Ok(config) };
    let mut found = discovery.endpoints(&Resolver::system()).await?;
    if !config.insecure_discovery {
        // An attacker who can forge DNS responses could name any host. Without TLS, nothing would reveal the wrong
        // host.
        let (verified, rest): (Vec<String>, Vec<String>) =
            found.into_iter().partition(|endpoint| endpoint.starts_with("https:"));
        for endpoint in rest {
            tracing::warn!(endpoint, "skipped an endpoint without TLS; --insecure-discovery would accept it");
        }
        found = verified;
    }
    if found.is_empty() && !config.endpoints.is_empty() {
        tracing::warn!(domain = discovery.domain, "DNS has no usable endpoint; using --endpoints");
        return Ok(config);
    }
    anyhow::ensure!(!found.is_empty(), "DNS has no usable endpoint under {}", discovery.domain);
    tracing::info!(endpoints = found.join(","), domain = discovery.domain, "found the endpoints by DNS");
    let tls = &mut config.tls.upstream;
    if tls.server_name.is_none() {
        tls.discovery_domain = Some(discovery.domain.clone());
    }
    config.endpoints = found;
    Ok(config)
}
