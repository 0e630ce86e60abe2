//! The ports of a role. They are bound before any file is opened, so that a port in use is reported first. All of them
//! are closed together.

use std::{
    collections::HashSet,
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    os::unix::fs::FileTypeExt as _,
    path::Path,
    time::Duration,
};

use anyhow::Context as _;
use axum::{Router, middleware::from_fn_with_state, routing::any_service};
use forebay_edge::{
    Api, Request, Response, Service,
    grpc::inflated,
    http::HttpHandler,
    listener::{self, Drain, Listener, ListenerLimits, Port, is_grpc},
    tls::Acceptor,
};
use forebay_gateway::Admission;
use forebay_server::PeerPorts;
use futures::future::BoxFuture;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    net::{TcpListener, TcpSocket, UnixListener},
    task::JoinSet,
};
use tower_http::catch_panic::CatchPanicLayer;

use super::tls::PeerTls;
use crate::{
    console,
    doctor::live::LiveDoctor,
    flags::url::{Address, Url},
    openapi,
};

/// The length of the accept queue. It holds the clients that reconnect at the same moment after a restart.
const BACKLOG: u32 = 1024;

/// The services of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PortProtocols {
    /// gRPC and HTTP.
    Both,
    /// Only gRPC, because HTTP has its own ports.
    Grpc,
    /// Only HTTP.
    Http,
    /// Only metrics and health.
    Metrics,
}

/// Ports that are bound but not served yet.
pub(super) struct BoundPorts(Vec<BoundPort>);

struct BoundPort {
    listener: Listener,
    serves: PortProtocols,
    is_tls: bool,
}

impl BoundPorts {
    /// Binds all URLs. If `http` is not empty, the client ports serve only gRPC. With `shares_ports`, other processes
    /// with the same setting may bind the same ports.
    pub(super) async fn new(
        clients: &[Url],
        http: &[Url],
        metrics: &[Url],
        shares_ports: bool,
    ) -> anyhow::Result<BoundPorts> {
        let for_clients = if http.is_empty() { PortProtocols::Both } else { PortProtocols::Grpc };
        let all = (clients.iter().map(|url| (url, for_clients)))
            .chain(http.iter().map(|url| (url, PortProtocols::Http)))
            .chain(metrics.iter().map(|url| (url, PortProtocols::Metrics)));
        raise_open_files();
        let mut bound = Vec::new();
        let mut seen = HashSet::new();
        for (url, serves) in all {
            if seen.insert(url.as_str().to_owned()) {
                bound.push(BoundPort { listener: bind(url, shares_ports).await?, serves, is_tls: url.is_tls() });
            }
        }
        Ok(BoundPorts(bound))
    }
}

/// Raises the limit of open files to the allowed maximum. Every connection needs a file descriptor, and shells often
/// set the limit to a thousand.
fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::debug!(%error, "cannot raise the limit of open files");
    }
}

/// Binds the ports for other members. `shares_ports` is as for [`BoundPorts::new`].
pub(super) async fn peers(urls: &[Url], tls: PeerTls, shares_ports: bool) -> anyhow::Result<PeerPorts> {
    let mut ports = Vec::new();
    let mut seen = HashSet::new();
    for url in urls {
        if seen.insert(url.as_str().to_owned()) {
            let tls = tls.acceptor.clone().filter(|_| url.is_tls());
            ports.push(Port { listener: bind(url, shares_ports).await?, tls });
        }
    }
    Ok(PeerPorts { ports, connector: tls.connector })
}

/// Binds a port whose connections are forwarded.
pub(super) async fn bind_tcp(url: &Url) -> anyhow::Result<TcpListener> {
    raise_open_files();
    let (host, port) = (url.host().unwrap_or_default(), url.port().unwrap_or_default());
    listen(host, port, false).await.with_context(|| format!("cannot listen on {host}:{port}"))
}

async fn bind(url: &Url, shares_port: bool) -> anyhow::Result<Listener> {
    let (host, port) = match url.address() {
        Address::Tcp { host, port } => (host, port),
        Address::Unix(path) => {
            return listen_on_disk(path).map(Listener::Unix).with_context(|| format!("cannot listen on {url}"));
        }
    };
    match listen(host, *port, shares_port).await {
        Ok(listener) => Ok(listener.into()),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => anyhow::bail!(
            "port {port} of {url} is in use: another process listens there; stop it, or listen elsewhere with \
             --listen-client-urls and --advertise-client-urls, or --listen-peer-urls and \
             --initial-advertise-peer-urls"
        ),
        Err(error) => Err(error).with_context(|| format!("cannot listen on {url}")),
    }
}

/// Listens with SO_REUSEADDR, as every Go program does. Sets SO_REUSEPORT if the port is shared.
async fn listen(host: &str, port: u16, shares_port: bool) -> io::Result<TcpListener> {
    let listen = |address: SocketAddr| {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        socket.set_reuseaddr(true)?;
        if shares_port {
            socket.set_reuseport(true)?;
        }
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    let mut last = io::Error::new(io::ErrorKind::AddrNotAvailable, "the host has no address");
    for address in addresses(host, port).await? {
        match listen(address) {
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => last = error,
            result => return result,
        }
    }
    Err(last)
}

/// The addresses to listen on, in the order in which they are tried. As in Go, a name means its IPv4 address if it has
/// one.
async fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    Ok(match host {
        // All interfaces. IPv4 is tried second, because a machine may have no IPv6.
        "" => vec![(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()],
        // The default, which must also work in a container without /etc/hosts.
        "localhost" => vec![(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()],
        _ => {
            let mut found: Vec<_> = tokio::net::lookup_host((host, port)).await?.collect();
            found.sort_by_key(SocketAddr::is_ipv6);
            found
        }
    })
}

/// Listens on a Unix socket. Replaces a socket file whose process has ended. etcd replaces any socket file.
fn listen_on_disk(path: &Path) -> io::Result<UnixListener> {
    match UnixListener::bind(path) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            // Connecting to a file of another type is refused too, so the type is checked first.
            let is_socket = std::fs::symlink_metadata(path)?.file_type().is_socket();
            let refuses = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
            if !is_socket || !std::os::unix::net::UnixStream::connect(path).is_err_and(refuses) {
                return Err(error);
            }
            std::fs::remove_file(path)?;
            UnixListener::bind(path)
        }
        bound => bound,
    }
}

/// The handlers of all ports.
#[derive(Clone)]
pub(super) struct PortHandlers {
    pub(super) grpc: Api,
    /// The largest gRPC message in bytes.
    pub(super) max_message_bytes: usize,
    /// Handles all other requests, on client ports and metrics ports.
    pub(super) http: HttpHandler,
    /// Handles the admin requests of a gateway's operator.
    pub(super) admission: Option<Admission>,
    /// Judges the state of this process and its cluster.
    pub(super) doctor: LiveDoctor,
}

/// Ports that are being served.
pub(super) struct Ports {
    drain: Drain,
    serving: JoinSet<()>,
}

impl Ports {
    /// Serves every port, with `tls` where the URL asks for it. After a stop, open requests may take as long as
    /// `grace`.
    pub(super) fn serve(
        bound: BoundPorts,
        tls: Option<&Acceptor>,
        handlers: &PortHandlers,
        limits: &ListenerLimits,
        grace: Duration,
    ) -> Ports {
        let drain = Drain::default();
        let mut serving = JoinSet::new();
        for BoundPort { listener, serves, is_tls } in bound.0 {
            let tls = is_tls.then(|| tls.cloned().expect("invariant: a certificate was asked for every https URL"));
            let port = Port { listener, tls };
            let service = PortService { handlers: handlers.clone(), router: handlers.router(serves), serves };
            serving.spawn(listener::serve(port, service, limits.clone(), drain.clone(), grace));
        }
        Ports { drain, serving }
    }

    /// Accepts no new connections, waits for open requests, and closes the ports.
    pub(super) async fn close(mut self) {
        self.drain.start();
        while self.serving.join_next().await.is_some() {}
    }
}

impl PortHandlers {
    /// The router for everything on a port that is not gRPC.
    fn router(&self, serves: PortProtocols) -> Router {
        let of_etcd =
            if serves == PortProtocols::Metrics { &self.http.metrics_router } else { &self.http.client_router };
        let health = any_service(of_etcd.clone()).layer(from_fn_with_state(self.doctor.clone(), LiveDoctor::annotate));
        let of_operator = match &self.admission {
            Some(admission) => admission.operator_routes(self.doctor.route()),
            None => self.doctor.route(),
        };
        let routes = of_etcd.clone().route("/health", health.clone()).route("/readyz", health);
        // Without this layer, a panic would end all calls of the connection.
        routes.merge(of_operator).merge(console::routes()).merge(openapi::route()).layer(CatchPanicLayer::new())
    }
}

/// The service of one port. gRPC bypasses the router.
struct PortService {
    handlers: PortHandlers,
    router: Router,
    serves: PortProtocols,
}

impl Service for PortService {
    fn call(&self, request: Request) -> BoxFuture<'_, Response> {
        if self.serves == PortProtocols::Grpc || self.serves == PortProtocols::Both && is_grpc(&request) {
            return self.handlers.grpc.call(inflated(request, self.handlers.max_message_bytes));
        }
        Box::pin(forebay_edge::http::serve(&self.router, request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn localhost_is_127_0_0_1_and_a_port_in_use_there_is_an_error() {
        let first = listen("localhost", 0, false).await.unwrap();
        let address = first.local_addr().unwrap();
        assert_eq!(address.ip(), Ipv4Addr::LOCALHOST);
        assert_eq!(listen("localhost", address.port(), false).await.unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    async fn a_stale_unix_socket_is_replaced_and_a_live_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let living = listen_on_disk(&path).unwrap();
        assert_eq!(listen_on_disk(&path).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(living);
        listen_on_disk(&path).unwrap();
        // A file that is not a socket must never be removed.
        let file = dir.path().join("file");
        std::fs::write(&file, "theirs").unwrap();
        assert_eq!(listen_on_disk(&file).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        assert_eq!(std::fs::read(&file).unwrap(), b"theirs");
    }

    #[tokio::test]
    async fn a_port_is_shared_only_on_request() {
        let first = listen("127.0.0.1", 0, true).await.unwrap();
        let port = first.local_addr().unwrap().port();
        let second = listen("localhost", port, true).await.unwrap();
        assert_eq!(second.local_addr().unwrap().port(), port);
        assert_eq!(listen("127.0.0.1", port, false).await.unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
