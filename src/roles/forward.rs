//! Forwards the bytes of connections to an etcd, as etcd's gateway does. It needs no certificate, because it does not
//! decrypt TLS.

use std::{
    io,
    sync::Arc,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use forebay_edge::{
    dial,
    tls::{ClientOptions, Connector, Protocol, ServerVerification},
};
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, TcpStream, lookup_host},
    time::{self, Instant},
};

use super::{RoleExit, sockets};
use crate::{discovery::dns::Resolver, flags::forward::ForwardConfig, notify, signals};

/// The timeout for connecting to an endpoint.
const CONNECT_MAX: Duration = Duration::from_secs(5);
/// The pause after a failed accept, for example without free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The endpoints. Connections are distributed over them in turns.
struct Endpoints {
    all: Vec<Endpoint>,
    next: AtomicUsize,
    retry_delay: Duration,
}

struct Endpoint {
    address: String,
    /// Set after a failure: until this time, the endpoint is used only if no other one can be reached.
    inactive_until: Mutex<Option<Instant>>,
}

/// Forwards connections until a signal stops the process.
pub async fn forward(config: ForwardConfig) -> anyhow::Result<RoleExit> {
    let listener = sockets::bind_tcp(&config.listen).await?;
    let addresses = endpoints(&config).await?;
    tracing::warn!(
        "connections are forwarded unread, so no limits apply and clients that follow the member list bypass this \
         gateway; `grpc-proxy start` with --advertise-client-url keeps them"
    );
    tracing::info!(endpoints = ?addresses, "ready to proxy client requests");
    let all = addresses.into_iter().map(|address| Endpoint { address, inactive_until: Mutex::new(None) }).collect();
    let endpoints = Arc::new(Endpoints { all, next: AtomicUsize::new(0), retry_delay: config.retry_delay });
    tokio::spawn(accept(listener, endpoints));
    notify::ready("forwarding connections");
    notify::watch();
    let stop = signals::stop(None).await?;
    notify::stopping();
    Ok(RoleExit::Signalled(stop))
}

async fn accept(listener: TcpListener, endpoints: Arc<Endpoints>) {
    loop {
        match listener.accept().await {
            Ok((client, _)) => drop(tokio::spawn(Arc::clone(&endpoints).serve(client))),
            Err(error) => {
                tracing::debug!(%error, "failed to accept a connection");
                time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

impl Endpoints {
    async fn serve(self: Arc<Self>, mut client: TcpStream) {
        let Some(mut endpoint) = self.connect().await else { return };
        let _ = client.set_nodelay(true);
        if let Err(error) = tokio::io::copy_bidirectional(&mut client, &mut endpoint).await {
            tracing::debug!(%error, "a forwarded connection failed");
        }
    }

    /// Connects to the next reachable endpoint. Endpoints that failed recently are tried last.
    async fn connect(&self) -> Option<TcpStream> {
        let start = self.next.fetch_add(1, Ordering::Relaxed);
        let candidates = (0..self.all.len()).map(|offset| &self.all[(start + offset) % self.all.len()]);
        let now = Instant::now();
        let (inactive, active): (Vec<&Endpoint>, Vec<&Endpoint>) =
            candidates.partition(|endpoint| endpoint.inactive_until.lock().is_some_and(|until| now < until));
        for endpoint in active.into_iter().chain(inactive) {
            match connect(&endpoint.address).await {
                Ok(stream) => {
                    if endpoint.inactive_until.lock().take().is_some() {
                        tracing::info!(address = endpoint.address, "activated");
                    }
                    return Some(stream);
                }
                Err(error) => {
                    let rested = endpoint.inactive_until.lock().replace(Instant::now() + self.retry_delay);
                    if rested.is_none() {
                        tracing::warn!(address = endpoint.address, interval = ?self.retry_delay, %error, "deactivated endpoint");
                    }
                }
            }
        }
        None
    }
}

/// Connects to `host:port`. The lookup has the system's time limits, which allow for a name server that is down.
async fn connect(address: &str) -> io::Result<TcpStream> {
    let found: Vec<_> = lookup_host(address).await?.collect();
    Ok(time::timeout(CONNECT_MAX, dial::connect(&found, None)).await??.0)
}

/// Returns the configured endpoints, or those from DNS that have a valid certificate for the domain.
async fn endpoints(config: &ForwardConfig) -> anyhow::Result<Vec<String>> {
    let Some(discovery) = &config.discovery else { return Ok(config.endpoints.clone()) };
    let found = discovery.endpoints(&Resolver::system()).await?;
    let verify = config.authorities.clone().map_or(ServerVerification::System, ServerVerification::Authorities);
    let server_name = Some(discovery.domain.clone());
    let options =
        ClientOptions { verify, identity: None, server_name, protocol: Protocol::default(), speaks: vec!["h2"] };
    let connector = if config.insecure_discovery { None } else { Some(Connector::new(options)?) };
    let mut usable = Vec::new();
    for endpoint in found {
        let (scheme, address) = endpoint.split_once("://").unwrap_or(("http", &endpoint));
        let verified = match &connector {
            None => Ok(()),
            Some(_) if scheme == "http" => {
                Err(io::Error::other("it has no TLS, which --insecure-discovery would allow"))
            }
            Some(connector) => verify_certificate(connector, address).await,
        };
        match verified {
            Ok(()) => usable.push(address.to_owned()),
            Err(error) => tracing::warn!(endpoint, %error, "failed to validate a discovered endpoint"),
        }
    }
    anyhow::ensure!(!usable.is_empty(), "DNS has no usable endpoint under {}", discovery.domain);
    Ok(usable)
}

async fn verify_certificate(connector: &Connector, address: &str) -> io::Result<()> {
    let stream = connect(address).await?;
    time::timeout(CONNECT_MAX, connector.connect(stream, address)).await?.map(drop)
}
