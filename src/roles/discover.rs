//! Runs discovery before a role starts: for a new member's cluster, or for a gateway's endpoints.

use anyhow::ensure;
use forebay_edge::dns::Resolver;
use forebay_server::{Config, InitialState};

use crate::flags::{
    gateway::GatewayConfig,
    server_config::{self, ServerConfig},
    url::named_urls,
};

/// Fills in the initial cluster of `member`, if discovery is configured. A member with a WAL already knows its cluster.
pub(super) async fn cluster(config: &ServerConfig, member: &mut Config) -> anyhow::Result<()> {
    if member.has_wal() {
        return Ok(());
    }
    ensure!(
        !config.has_v2_discovery,
        "--discovery names a discovery service of the v2 API, which is not supported: list the members of the new \
         cluster in --initial-cluster, or use --discovery-srv or --discovery-endpoints"
    );
    if let Some(service) = &config.discovery_service {
        ensure!(
            member.initial_state == InitialState::New,
            "a discovery service only starts new clusters: to join one, replace --discovery-endpoints and \
             --discovery-token by the --initial-cluster that `forebay ctl member add` prints"
        );
        member.initial_cluster = service.join(&member.name, &member.advertise_peer_urls).await?;
        tracing::info!(cluster = as_flag(&member.initial_cluster), "discovery joined cluster successfully");
    } else if let Some(discovery) = &config.discovery {
        let found = discovery.cluster(&Resolver::system(), &member.name, &config.initial_advertise_peer_urls).await?;
        (member.initial_cluster, member.is_listed_by_dns) = (server_config::initial_cluster(found), true);
        let cluster = as_flag(&member.initial_cluster);
        tracing::info!(cluster, domain = discovery.domain, "found the cluster by DNS");
    }
    Ok(())
}

/// Returns members in the syntax of `--initial-cluster`.
fn as_flag(members: &[(String, Vec<String>)]) -> String {
    members.iter().map(|(name, urls)| named_urls(name, urls)).collect::<Vec<_>>().join(",")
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
    ensure!(!found.is_empty(), "DNS has no usable endpoint under {}", discovery.domain);
    tracing::info!(endpoints = found.join(","), domain = discovery.domain, "found the endpoints by DNS");
    let tls = &mut config.tls.upstream;
    if tls.server_name.is_none() {
        tls.discovery_domain = Some(discovery.domain.clone());
    }
    config.endpoints = found;
    Ok(config)
}
