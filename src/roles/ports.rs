//! The ports of a role. They are bound before any file is opened, so that a port in use is reported first. All of them
//! are closed together.

use std::{collections::HashSet, time::Duration};

use axum::{Router, middleware::from_fn_with_state, routing::any_service};
use forebay_edge::{
    Api, Request, Response, Service,
    grpc::{call_with_go_framing, inflated},
    http::{HttpHandler, is_cross_origin, is_local},
    listener::{self, Drain, Listener, ListenerLimits, Port, is_grpc},
    tls::Acceptor,
};
use forebay_gateway::Admission;
use forebay_server::PeerPorts;
use futures::{FutureExt as _, future::BoxFuture};
use tokio::task::JoinSet;
use tower_http::catch_panic::CatchPanicLayer;

use super::{
    sockets::{bind, raise_open_files},
    tls::PeerTls,
};
use crate::{console, doctor::live::LiveDoctor, flags::url::Url, openapi, process_id};

const PEER_FLAGS: &str = "--listen-peer-urls and --initial-advertise-peer-urls";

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

impl PortProtocols {
    /// The flags that choose such a port.
    fn flags(self) -> &'static str {
        match self {
            Self::Both | Self::Grpc => "--listen-client-urls and --advertise-client-urls (grpc-proxy: --listen-addr)",
            Self::Http => "--listen-client-http-urls",
            Self::Metrics => "--listen-metrics-urls (grpc-proxy: --metrics-addr)",
        }
    }
}

/// Ports that are bound but not served yet.
pub(super) struct BoundPorts(Vec<BoundPort>);

struct BoundPort {
    listener: Listener,
    serves: PortProtocols,
    /// The URL with the address that was bound. For port 0, the system has chosen a port. A port that serves clients
    /// with and without TLS has two.
    urls: Vec<Url>,
}

impl BoundPorts {
    /// Binds all URLs. If `http` is not empty, client ports that it lacks serve only gRPC. With `shares_ports`, other
    /// processes with the same setting may bind the same ports.
    pub(super) async fn new(
        clients: &[Url],
        http: &[Url],
        metrics: &[Url],
        shares_ports: bool,
    ) -> anyhow::Result<BoundPorts> {
        let for_clients =
            |url| if http.is_empty() || http.contains(url) { PortProtocols::Both } else { PortProtocols::Grpc };
        let all = (clients.iter().map(|url| (url, for_clients(url))))
            .chain(http.iter().map(|url| (url, PortProtocols::Http)))
            .chain(metrics.iter().map(|url| (url, PortProtocols::Metrics)));
        raise_open_files();
        let mut bound = Vec::new();
        for (urls, serves) in by_address(in_binding_order(all)) {
            let listener = bind(urls[0], serves.flags(), shares_ports).await?;
            let as_bound = |url: &Url| match listener.tcp_address() {
                Some(address) => url.with_address(&address.ip().to_string(), address.port()),
                None => url.clone(),
            };
            let urls = urls.into_iter().map(as_bound).collect();
            bound.push(BoundPort { listener, serves, urls });
        }
        Ok(BoundPorts(bound))
    }
}

/// Returns each URL once. `0.0.0.0` comes last, because it takes the port of all IPv6 addresses if that is still free.
fn in_binding_order<'u, T>(urls: impl Iterator<Item = (&'u Url, T)>) -> Vec<(&'u Url, T)> {
    let mut seen = HashSet::new();
    let mut urls: Vec<_> = urls.filter(|(url, _)| seen.insert(url.as_str())).collect();
    urls.sort_by_key(|(url, _)| url.host() == Some("0.0.0.0"));
    urls
}

/// Groups URLs that differ only in their scheme. As in etcd, they share a port, so that clients can move to TLS one by
/// one.
fn by_address(urls: Vec<(&Url, PortProtocols)>) -> Vec<(Vec<&Url>, PortProtocols)> {
    let mut ports: Vec<(Vec<&Url>, PortProtocols)> = Vec::new();
    for (url, serves) in urls {
        let shares = |other: &Url| other.address() == url.address() && url.port() != Some(0);
        match ports.iter_mut().find(|(others, protocols)| *protocols == serves && shares(others[0])) {
            Some((others, _)) => others.push(url),
            None => ports.push((vec![url], serves)),
        }
    }
    ports
}

/// Binds the ports for other members. `shares_ports` is as for [`BoundPorts::new`].
pub(super) async fn peers(urls: &[Url], tls: PeerTls, shares_ports: bool) -> anyhow::Result<PeerPorts> {
    let mut ports = Vec::new();
    for (url, ()) in in_binding_order(urls.iter().map(|url| (url, ()))) {
        let tls = tls.acceptor.clone().filter(|_| url.is_tls());
        ports.push(Port::new(bind(url, PEER_FLAGS, shares_ports).await?, tls));
    }
    Ok(PeerPorts { ports, connector: tls.connector, ..PeerPorts::default() })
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
    /// The tasks of the client ports, until [`Ports::open_to_clients`] starts them.
    waiting: Vec<BoxFuture<'static, ()>>,
    /// The bound URLs of the ports that serve gRPC.
    pub(super) client_urls: Vec<Url>,
}

impl Ports {
    /// Serves the metrics ports, and prepares the others. Ports use `tls` where the URL asks for it. After a stop, open
    /// requests may take as long as `grace`.
    pub(super) fn serve(
        bound: BoundPorts,
        tls: Option<&Acceptor>,
        handlers: &PortHandlers,
        limits: &ListenerLimits,
        grace: Duration,
    ) -> Ports {
        let drain = Drain::default();
        let (mut serving, mut waiting, mut client_urls) = (JoinSet::new(), Vec::new(), Vec::new());
        for BoundPort { listener, serves, urls } in bound.0 {
            let has_tls = urls.iter().any(Url::is_tls);
            let tls = has_tls.then(|| tls.cloned().expect("invariant: a certificate was asked for every https URL"));
            let port = Port { listener, tls, is_tls_optional: has_tls && !urls.iter().all(Url::is_tls) };
            let service = PortService { handlers: handlers.clone(), router: handlers.router(serves), serves };
            let task = listener::serve(port, service, limits.clone(), drain.clone(), grace).boxed();
            match serves {
                PortProtocols::Metrics => drop(serving.spawn(task)),
                _ => waiting.push(task),
            }
            if matches!(serves, PortProtocols::Both | PortProtocols::Grpc) {
                client_urls.extend(urls);
            }
        }
        Ports { drain, serving, waiting, client_urls }
    }

    /// Serves the client ports too.
    pub(super) fn open_to_clients(&mut self) {
        for task in self.waiting.drain(..) {
            self.serving.spawn(task);
        }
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
            Some(admission) => admission.operator_routes(self.doctor.route(|_| true)),
            None => self.doctor.route(|request| is_local(request) && !is_cross_origin(request)),
        };
        let of_operator = of_operator.route_layer(process_id::layer());
        let metrics = any_service(of_etcd.clone()).layer(process_id::layer());
        let routes =
            of_etcd.clone().route("/health", health.clone()).route("/readyz", health).route("/metrics", metrics);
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
        match self.serves {
            PortProtocols::Grpc | PortProtocols::Both if is_grpc(&request) => {
                call_with_go_framing(&self.handlers.grpc, inflated(request, self.handlers.max_message_bytes))
            }
            PortProtocols::Grpc => Box::pin(std::future::ready(forebay_edge::http::only_grpc())),
            _ => Box::pin(forebay_edge::http::serve(&self.router, request)),
        }
    }
}
