//! Accepts connections on a port, with or without TLS, and serves HTTP/1.1 and HTTP/2 on them.
//!
//! The requests go to the [`Service`] that the caller passes in.

mod connection;
mod connection_limiter;
mod drain;
mod host;
mod limit_alarm;
mod limits;
mod memory;
mod metrics;
mod ping_batcher;
mod protocol_detection;
mod request;
pub(crate) mod upload_turns;

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    os::fd::AsRawFd as _,
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture};
use rustix::{
    io::fcntl_dupfd_cloexec,
    process::{Resource, getrlimit},
};
use tokio::{
    net::{TcpListener, UnixListener},
    task::JoinSet,
    time::MissedTickBehavior,
};

use self::{
    connection::{ListenerContext, Stream, http2_settings},
    connection_limiter::ConnectionLimiter,
    ping_batcher::PingBatcher,
};
pub use self::{
    drain::Drain,
    limits::ListenerLimits,
    memory::{MemoryExhausted, MemoryPermit, RequestMemory, ResponseInProgress, SHORT, with_guard},
    metrics::PortMetrics,
    request::{Peer, is_grpc},
};
pub(crate) use self::{host::without_default_port, memory::RequestBuffer};
use crate::{Api, Service, tls::Acceptor};

/// A port to serve.
pub struct Port {
    /// The bound socket.
    pub listener: Listener,
    /// Accepts TLS connections. Without it, the port does not use TLS.
    pub tls: Option<Acceptor>,
    /// True if a port with TLS also serves clients without it.
    pub is_tls_optional: bool,
}

impl Port {
    /// Creates a port whose clients must use TLS if there is an acceptor.
    pub fn new(listener: impl Into<Listener>, tls: Option<Acceptor>) -> Port {
        Port { listener: listener.into(), tls, is_tls_optional: false }
    }
}

impl From<TcpListener> for Port {
    fn from(listener: TcpListener) -> Port {
        Port::new(listener, None)
    }
}

/// A bound socket.
pub enum Listener {
    /// A network address.
    Tcp(TcpListener),
    /// A Unix socket. Every process that may open its file can connect, and counts as a client on this machine.
    Unix(UnixListener),
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Listener {
        Listener::Tcp(listener)
    }
}

/// Removes the file of a Unix socket, as etcd does. Scripts take the file as a sign that the server runs.
impl Drop for Listener {
    fn drop(&mut self) {
        if let Listener::Unix(listener) = self
            && let Ok(address) = listener.local_addr()
            && let Some(path) = address.as_pathname()
        {
            let _ = std::fs::remove_file(path);
        }
    }
}

impl Listener {
    /// Returns the bound address of a TCP socket.
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        match self {
            Listener::Tcp(listener) => listener.local_addr().ok(),
            Listener::Unix(_) => None,
        }
    }

    /// Closes every connection at once, until the future is dropped. A bound socket that is not served yet would make
    /// its clients wait for their timeouts.
    pub async fn close_connections(&self) {
        loop {
            let closed = match self {
                Listener::Tcp(listener) => listener.accept().await.map(drop),
                Listener::Unix(listener) => listener.accept().await.map(drop),
            };
            if closed.is_err() {
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }

    async fn accept(&self, ping_batcher: &Arc<PingBatcher>) -> io::Result<(Stream, SocketAddr)> {
        match self {
            Listener::Tcp(listener) => {
                let (stream, address) = listener.accept().await?;
                crate::dial::set_options(&stream);
                // On a port for both families, an IPv4 client appears with an IPv6 address.
                let address = SocketAddr::new(address.ip().to_canonical(), address.port());
                Ok((Stream::Left(ping_batcher.add(stream)), address))
            }
            Listener::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                Ok((Stream::Right(stream), SocketAddr::from((Ipv4Addr::LOCALHOST, 0))))
            }
        }
    }
}

/// The time between two searches for connections that keep memory which others need.
const SLOW_CLIENT_SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before the next attempt to accept a connection when there is no room.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The file descriptors that connections leave for a member's log, snapshots and peers, as in etcd.
const DESCRIPTORS_RESERVED: u64 = 150;
/// The connections of a port that may use that reserve, so that clients of another port lock out no peer or probe.
const CONNECTIONS_ALWAYS_ALLOWED: usize = 24;

/// Serves connections until `drain` starts. Then open requests may finish within `grace`.
pub fn serve(
    port: impl Into<Port>,
    service: impl Service,
    limits: ListenerLimits,
    drain: Drain,
    grace: Duration,
) -> BoxFuture<'static, ()> {
    // Without type parameters and in a box, the protocols are compiled once, in this crate.
    fn boxed(
        port: Port,
        service: Api,
        limits: ListenerLimits,
        drain: Drain,
        grace: Duration,
    ) -> BoxFuture<'static, ()> {
        Box::pin(accept_connections(port, service, limits, drain, grace))
    }
    boxed(port.into(), Api::new(service), limits, drain, grace)
}

async fn accept_connections(port: Port, service: Api, limits: ListenerLimits, drain: Drain, grace: Duration) {
    let Port { listener, tls, is_tls_optional } = port;
    let server = ListenerContext {
        service,
        http2: http2_settings(&limits),
        header_timeout: limits.header_timeout,
        tls,
        is_tls_optional,
        drain,
        metrics: limits.metrics.clone(),
    };
    let server = Arc::new(server);
    let limiter = ConnectionLimiter::new(limits);
    let ping_batcher = PingBatcher::new();
    // The set ends the task when the last connection has closed.
    let mut batching = JoinSet::new();
    batching.spawn(Arc::clone(&ping_batcher).run());
    let mut connections = JoinSet::new();
    let drained = server.drain.clone();
    let drained = drained.started().shared();
    let mut slow_client_scan = tokio::time::interval(SLOW_CLIENT_SCAN_INTERVAL);
    slow_client_scan.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let accepted = tokio::select! {
            _ = drained.clone() => break,
            _ = slow_client_scan.tick() => {
                limiter.close_slow_connections();
                limiter.alarm.lock().expire();
                continue;
            }
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
            accepted = accept(&listener, &limiter, &ping_batcher) => accepted,
        };
        match accepted {
            Ok((stream, address)) => {
                let free =
                    if limiter.open_connections() < CONNECTIONS_ALWAYS_ALLOWED { u64::MAX } else { free_descriptors() };
                // In the reserve, a new connection only replaces another one, which may take a moment to close.
                let has_descriptor =
                    free > DESCRIPTORS_RESERVED || (limiter.make_room() && free > DESCRIPTORS_RESERVED / 2);
                if has_descriptor && let Some(permit) = limiter.take(address.ip()) {
                    connections.spawn(Arc::clone(&server).serve_connection(stream, address, permit));
                }
            }
            Err(error) => {
                tracing::debug!(%error, "failed to accept a connection");
                // A connection that failed in the backlog needs no action. The other errors mean that the process has
                // no file descriptors left, so another connection must close first.
                if !is_connection_error(&error) {
                    limiter.make_room();
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
    drop(listener);
    let closed = async {
        while connections.join_next().await.is_some() {}
        // Websockets run in tasks of their own.
        while limiter.released_connections() > 0 {
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    };
    let _ = tokio::time::timeout(grace, closed).await;
    connections.shutdown().await;
}

/// Accepts a connection as soon as there is room for it.
async fn accept(
    listener: &Listener,
    limiter: &ConnectionLimiter,
    ping_batcher: &Arc<PingBatcher>,
) -> io::Result<(Stream, SocketAddr)> {
    while !limiter.has_room() {
        // Each attempt visits all connections. The caller begins a new one as soon as a connection ends.
        tokio::time::sleep(ACCEPT_PAUSE * (1 + limiter.capacity() / 1000) as u32).await;
    }
    listener.accept(ping_batcher).await
}

/// Returns how many file descriptors the process has left, at most.
fn free_descriptors() -> u64 {
    let Some(limit) = getrlimit(Resource::Nofile).current else { return u64::MAX };
    // A new descriptor gets the lowest free number, so all below it are in use.
    let lowest_free = fcntl_dupfd_cloexec(io::stderr(), 0).map(|probe| probe.as_raw_fd().unsigned_abs());
    lowest_free.map_or(0, |used| limit.saturating_sub(used.into()))
}

fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}
