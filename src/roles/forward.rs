//! Forwards the bytes of connections to an etcd, as etcd's gateway does. It needs no certificate, because it does not
//! decrypt TLS.

mod endpoints;
mod relay;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use forebay_edge::{
    dial,
    dns::{self, Resolver, Srv},
    tls::{ClientOptions, Connector, ServerVerification},
};
use tokio::{
    net::{TcpListener, TcpStream},
    time,
};

use self::endpoints::{CONNECT_MAX, Endpoint, Endpoints, connect};
use super::{RoleExit, sockets};
use crate::{
    flags::forward::ForwardConfig,
    notify,
    signals::{self, ProcessKind},
};

/// The pause after a failed accept, for example without free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Forwards connections until a signal stops the process.
pub async fn forward(config: ForwardConfig) -> anyhow::Result<RoleExit> {
    let listener = sockets::bind_tcp(&config.listen).await?;
    let all = find_endpoints(&config).await?;
    let own = listener.local_addr()?;
    for Endpoint { address, .. } in &all {
        anyhow::ensure!(
            !leads_to(address, own).await,
            "the endpoint {address} is the gateway itself; listen on another port with --listen-addr"
        );
    }
    let addresses: Vec<&String> = all.iter().map(|endpoint| &endpoint.address).collect();
    tracing::warn!(
        "connections are forwarded unread, so no limits apply and clients that follow the member list bypass this \
         gateway; `grpc-proxy start` with --advertise-client-url keeps them"
    );
    tracing::info!(endpoints = ?addresses, "ready to proxy client requests");
    let endpoints = Arc::new(Endpoints::new(all));
    tokio::spawn(Arc::clone(&endpoints).keep_probing(config.retry_delay));
    tokio::spawn(accept(listener, endpoints));
    notify::ready("forwarding connections");
    notify::watch();
    let stop = signals::stop(ProcessKind::Role, None).await?;
    notify::stopping();
    Ok(RoleExit::Signalled(stop))
}

/// Returns true if an endpoint leads to the listener at `own`. One client would then use up all file descriptors.
async fn leads_to(endpoint: &str, own: SocketAddr) -> bool {
    let Some(host) = endpoint.strip_suffix(&format!(":{}", own.port())) else { return false };
    let found = time::timeout(CONNECT_MAX, dns::lookup(host.trim_matches(['[', ']']), own.port())).await;
    let is_own = |ip: IpAddr| ip == own.ip() || own.ip().is_unspecified() && (ip.is_loopback() || ip.is_unspecified());
    found.is_ok_and(|found| found.is_ok_and(|addresses| addresses.iter().any(|address| is_own(address.ip()))))
}

async fn accept(listener: TcpListener, endpoints: Arc<Endpoints>) {
    loop {
        match listener.accept().await {
            Ok((client, _)) => drop(tokio::spawn(serve(client, Arc::clone(&endpoints)))),
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve(client: TcpStream, endpoints: Arc<Endpoints>) {
    let Some(endpoint) = endpoints.connect().await else { return };
    dial::set_options(&client);
    if let Err(error) = relay::relay(client, endpoint).await {
        tracing::debug!(%error, "a forwarded connection failed");
    }
}

/// Returns the usable endpoints from DNS, or else the configured ones.
async fn find_endpoints(config: &ForwardConfig) -> anyhow::Result<Vec<Endpoint>> {
    let configured =
        config.endpoints.iter().map(|address| Endpoint { address: address.clone(), priority: 0, weight: 0 });
    let configured = configured.collect();
    let Some(discovery) = &config.discovery else { return Ok(configured) };
    let found = discovery.ranked_endpoints(&Resolver::system()).await?;
    // Without a CA, only the clients can verify the members.
    let connector = config.authorities.clone().map(|authorities| {
        Connector::new(ClientOptions {
            discovery_domain: Some(discovery.domain.clone()),
            ..ClientOptions::new(ServerVerification::Authorities(authorities), None, "h2")
        })
    });
    let connector = connector.filter(|_| !config.insecure_discovery).transpose()?;
    let mut usable = Vec::new();
    for (Srv { priority, weight, .. }, endpoint) in found {
        let (scheme, address) = endpoint.split_once("://").unwrap_or(("http", &endpoint));
        let verified = match &connector {
            _ if scheme == "http" && !config.insecure_discovery => {
                Err(io::Error::other("it has no TLS, which --insecure-discovery would allow"))
            }
            Some(connector) => verify_certificate(connector, address).await,
            None => Ok(()),
        };
        match verified {
            Ok(()) => usable.push(Endpoint { address: address.to_owned(), priority, weight }),
            Err(error) => tracing::warn!(endpoint, %error, "failed to validate a discovered endpoint"),
        }
    }
    let usable = if usable.is_empty() { configured } else { usable };
    anyhow::ensure!(!usable.is_empty(), "DNS has no usable endpoint under {}", discovery.domain);
    Ok(usable)
}

async fn verify_certificate(connector: &Connector, address: &str) -> io::Result<()> {
    let (stream, host) = (connect(address).await?, address.rsplit_once(':').map_or(address, |(host, _)| host));
    time::timeout(CONNECT_MAX, connector.connect(stream, host)).await?.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_endpoint_may_lead_to_the_gateway_under_another_name() {
        for (endpoint, own, is_own) in [
            ("localhost:5", "127.0.0.1:5", true),
            ("127.0.0.1:5", "[::]:5", true),
            ("[::1]:5", "[::]:5", true),
            ("127.0.0.1:15", "[::]:5", false),
            ("127.0.0.2:5", "127.0.0.1:5", false),
            ("192.0.2.1:5", "[::]:5", false),
        ] {
            assert_eq!(leads_to(endpoint, own.parse().unwrap()).await, is_own, "{endpoint} {own}");
        }
    }
}
