//! Connections to the server under test.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use forebay_proto::etcdserverpb::{StatusRequest, maintenance_client::MaintenanceClient};
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, RootCertStore,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, ServerName, pem::PemObject as _},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpSocket, TcpStream},
};
use tokio_rustls::TlsConnector;
use tonic::{
    service::interceptor::InterceptedService,
    transport::{Channel, Endpoint, Uri},
};

use crate::login::{Login, Token};

/// The largest accepted response in bytes. Like etcd's client, this is practically no limit.
pub const MAX_ANSWER: usize = i32::MAX as usize;

/// See [`Target::while_responsive`].
const RESPONSIVENESS_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A connection that reconnects after an error. Clones share it.
pub type Connection = InterceptedService<Channel, Token>;

/// A function that begins TLS on a connection to a host. The caller chooses the certificates.
pub type Tls = Arc<dyn Fn(TcpStream, String) -> BoxFuture<'static, io::Result<Stream>> + Send + Sync>;

/// The servers under test. Connections are distributed over the endpoints.
#[derive(Clone)]
pub struct Target {
    /// Each as `host:port` or URL.
    pub endpoints: Vec<String>,
    /// TLS for endpoints with the scheme `https`.
    pub tls: Option<Tls>,
    /// The user, if the server uses auth.
    pub user: Option<Arc<Login>>,
    /// The timeout for opening a connection.
    pub dial_timeout: Duration,
    /// The source address of connections. A server treats each address as another client.
    pub source: Option<Ipv4Addr>,
}

impl Target {
    /// Returns a target on this machine without TLS.
    pub fn at(address: SocketAddr) -> Target {
        let (endpoints, dial_timeout) = (vec![address.to_string()], Duration::from_secs(5));
        Target { endpoints, tls: None, user: None, dial_timeout, source: None }
    }

    /// Returns the endpoints as one text.
    pub fn name(&self) -> String {
        self.endpoints.join(",")
    }

    /// Opens one connection.
    pub async fn connect_one(&self) -> anyhow::Result<Connection> {
        Ok(self.connect(1).await?.remove(0))
    }

    /// Opens `count` separate connections.
    pub async fn connect(&self, count: usize) -> anyhow::Result<Vec<Connection>> {
        let mut connections = Vec::with_capacity(count);
        for number in 0..count.max(1) {
            let endpoint = &self.endpoints[number % self.endpoints.len()];
            let opened = self.open(endpoint).await.with_context(|| format!("cannot connect to {endpoint}"))?;
            if let Some(user) = self.user.as_ref().filter(|_| number == 0) {
                user.log_in(opened.clone()).await?;
            }
            connections.push(InterceptedService::new(opened, Token(self.user.clone())));
        }
        Ok(connections)
    }

    /// Returns the number of logins so far.
    pub(crate) fn logins(&self) -> u64 {
        self.user.as_ref().map_or(0, |user| user.logins())
    }

    /// Replaces the token of all connections, after that of login number `refused` was refused. Returns true if there
    /// is a newer one.
    pub(crate) async fn log_in_again(&self, refused: u64) -> bool {
        let Some(user) = &self.user else { return false };
        let _renewing = user.renewing.lock().await;
        for endpoint in &self.endpoints {
            if user.logins() == refused
                && let Ok(opened) = self.open(endpoint).await
            {
                // The caller reports its own error.
                let _ = user.log_in(opened).await;
            }
        }
        user.logins() > refused
    }

    /// Waits until the first endpoint listens, for at most the dial timeout. It may have been started a moment ago.
    pub async fn wait_until_listening(&self) {
        let listening = async {
            while self.dial().await.is_err() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let _ = tokio::time::timeout(self.dial_timeout, listening).await;
    }

    /// Runs `work`. Fails if meanwhile an endpoint leaves a small request unanswered for `limit`.
    pub(crate) async fn while_responsive<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let watchdog = async {
            for endpoint in self.endpoints.iter().cycle() {
                tokio::time::sleep(RESPONSIVENESS_CHECK_INTERVAL).await;
                if tokio::time::timeout(limit, self.wait_for_reaction(endpoint)).await.is_err() {
                    bail!("{endpoint} has not responded for {limit:?}");
                }
            }
            bail!("a target has an endpoint")
        };
        tokio::select! {
            result = work => result,
            result = watchdog => result,
        }
    }

    /// Waits until an endpoint responds to a small request, or refuses it or its connection.
    async fn wait_for_reaction(&self, endpoint: &str) {
        loop {
            let began = Instant::now();
            match self.open(endpoint).await {
                Ok(channel) => return drop(MaintenanceClient::new(channel).status(StatusRequest {}).await),
                Err(_) if began.elapsed() < self.dial_timeout => return,
                Err(_) => {}
            }
        }
    }

    /// Opens a TCP connection without sending anything.
    pub async fn dial(&self) -> anyhow::Result<TcpStream> {
        let (_, address) = parse_endpoint(self.endpoints.first().context("a target has an endpoint")?)?;
        Ok(dial(address, self.source).await?)
    }

    /// Opens a connection, with TLS if the endpoint uses it.
    pub async fn dial_ready(&self) -> anyhow::Result<Stream> {
        let (url, address) = parse_endpoint(self.endpoints.first().context("a target has an endpoint")?)?;
        Ok(begin(address, self.source, self.tls_of(&url)?).await?)
    }

    /// Returns the TLS function for a URL, or `None` if the URL does not use TLS.
    fn tls_of(&self, url: &Uri) -> anyhow::Result<Option<Tls>> {
        match (url.scheme_str(), &self.tls) {
            (Some("https"), None) => bail!("no certificate is trusted"),
            (Some("https"), tls) => Ok(tls.clone()),
            _ => Ok(None),
        }
    }

    async fn open(&self, endpoint: &str) -> anyhow::Result<Channel> {
        let (url, address) = parse_endpoint(endpoint)?;
        let authority = url.authority().context("an address has a host and a port")?;
        let tls = self.tls_of(&url)?;
        // The scheme is always http, because the connector below adds TLS.
        let endpoint = Endpoint::from_shared(format!("http://{authority}"))?
            .user_agent("forebay-bench")?
            .connect_timeout(self.dial_timeout)
            .initial_stream_window_size(1 << 20)
            .initial_connection_window_size(8 << 20);
        let source = self.source;
        let connector = tower::service_fn(move |_: Uri| {
            let (address, tls) = (address.clone(), tls.clone());
            async move { begin(address, source, tls).await.map(TokioIo::new) }
        });
        Ok(endpoint.connect_with_connector(connector).await?)
    }
}

/// Splits an endpoint into its URL, and its host and port.
fn parse_endpoint(endpoint: &str) -> anyhow::Result<(Uri, (String, u16))> {
    let url = if endpoint.contains("://") { endpoint.to_owned() } else { format!("http://{endpoint}") };
    ensure!(!url.starts_with("unix"), "Unix sockets are not supported; give HOST:PORT");
    let url: Uri = url.parse().context("this is no address")?;
    let authority = url.authority().context("an address has a host and a port")?;
    let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
    let port = authority.port_u16().unwrap_or(2379);
    Ok((url, (host, port)))
}

/// Opens a TCP connection. `source` is used only if the host is this machine.
async fn dial((host, port): (String, u16), source: Option<Ipv4Addr>) -> io::Result<TcpStream> {
    #[expect(clippy::disallowed_methods, reason = "this crate shares no code with the servers that it measures")]
    let found: Vec<SocketAddr> = tokio::net::lookup_host((host, port)).await?.collect();
    let here = found.iter().find(|found| found.is_ipv4() && found.ip().is_loopback());
    let stream = match (source, here) {
        (Some(source), Some(&address)) => {
            let socket = TcpSocket::new_v4()?;
            socket.bind(SocketAddr::from((source, 0)))?;
            socket.connect(address).await?
        }
        _ => TcpStream::connect(&found[..]).await?,
    };
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Opens a TCP connection, and begins TLS if `tls` is given.
async fn begin(address: (String, u16), source: Option<Ipv4Addr>, tls: Option<Tls>) -> io::Result<Stream> {
    let host = address.0.clone();
    let stream = dial(address, source).await?;
    match tls {
        None => Ok(Box::new(stream)),
        Some(tls) => tls(stream, host).await,
    }
}

/// A connection with or without TLS.
pub type Stream = Box<dyn Duplex>;

/// Anything that can be read and written like a socket.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

/// Trusts the certificate in a file. Waits for the file, because a server may accept connections before it has written
/// its self-signed certificate.
pub async fn trusting(path: &Path) -> anyhow::Result<Tls> {
    let mut found = CertificateDer::from_pem_file(path);
    for _ in 0..100 {
        if found.is_ok() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
        found = CertificateDer::from_pem_file(path);
    }
    let mut roots = RootCertStore::empty();
    roots.add(found.with_context(|| format!("no certificate in {}", path.display()))?)?;
    let mut config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = TlsConnector::from(Arc::new(config));
    Ok(Arc::new(move |stream, host| {
        let connector = connector.clone();
        Box::pin(async move {
            let name =
                ServerName::try_from(host).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
            Ok(Box::new(connector.connect(name, stream).await?) as Stream)
        })
    }))
}
