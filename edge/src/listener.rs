//! Accepts connections on a port, with or without TLS, and serves HTTP/1.1 and HTTP/2 on them.
//!
//! The requests go to the [`Service`] that the caller passes in.

mod connection_limiter;
mod host;
mod limits;
mod memory;
mod ping_batcher;
mod protocol_detection;
mod request;

use std::{
    fmt::Display,
    future::Future,
    io,
    net::{Ipv4Addr, SocketAddr},
    num::NonZeroU32,
    pin::{Pin, pin},
    sync::{Arc, LazyLock},
    time::Duration,
};

use bytes::Bytes;
use forebay_http2::server::{Connection, ServerSettings};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, UnixListener, UnixStream},
    sync::{Notify, watch},
    task::JoinSet,
    time::{Instant, MissedTickBehavior},
};
use tokio_rustls::server::TlsStream;

use self::{
    connection_limiter::{ConnectionLimiter, ConnectionPermit},
    ping_batcher::{BatchedSocket, PingBatcher, SLOT},
    protocol_detection::{DetectedProtocol, detect_protocol},
    request::{ConnectionContext, content_type_is_grpc},
};
pub(crate) use self::{
    host::without_default_port,
    memory::{RequestBuffer, with_guard},
};
pub use self::{
    limits::ListenerLimits,
    memory::{MemoryExhausted, MemoryPermit, RequestMemory, ResponseInProgress, SHORT, WaiterCount},
    request::{Peer, is_grpc},
};
use crate::{
    Api, Service, http1,
    rewind::Rewind,
    tls::{Acceptor, TlsPeer},
};

/// Limits the warnings about new connections that fail their TLS handshake. Any client can cause them.
static REJECTION_LINES: LazyLock<DefaultDirectRateLimiter> =
    LazyLock::new(|| RateLimiter::direct(Quota::per_minute(const { NonZeroU32::new(60).unwrap() })));

/// A port to serve.
pub struct Port {
    /// The bound socket.
    pub listener: Listener,
    /// Accepts TLS connections. Without it, the port does not use TLS.
    pub tls: Option<Acceptor>,
}

impl From<TcpListener> for Port {
    fn from(listener: TcpListener) -> Port {
        Port { listener: listener.into(), tls: None }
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

impl Listener {
    async fn accept(&self, ping_batcher: &Arc<PingBatcher>) -> io::Result<(Stream, SocketAddr)> {
        match self {
            Listener::Tcp(listener) => {
                let (stream, address) = listener.accept().await?;
                let _ = stream.set_nodelay(true);
                Ok((Stream::Left(ping_batcher.add(stream)), address))
            }
            Listener::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                Ok((Stream::Right(stream), SocketAddr::from((Ipv4Addr::LOCALHOST, 0))))
            }
        }
    }
}

type Stream = tokio_util::either::Either<BatchedSocket, UnixStream>;

/// The receive window of a stream. The largest request of the default size fits without a round trip.
const STREAM_WINDOW: u32 = 2 << 20;
/// The receive window of a connection, which all its streams share.
const CONNECTION_WINDOW: u32 = 4 << 20;
/// The time between two searches for connections that keep memory which others need.
const SLOW_CLIENT_SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before the next attempt to accept a connection when there is no room.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Bytes that are read from a client that does not use TLS on a TLS port.
const PLAIN_READ: u64 = 64 << 10;
/// How long a connection may take to close after it was asked to.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Tells the connections of a listener to accept no new requests, finish the open ones, and close.
#[derive(Clone, Debug)]
pub struct Drain(watch::Sender<bool>);

impl Default for Drain {
    fn default() -> Drain {
        Drain(watch::Sender::new(false))
    }
}

impl Drain {
    /// Asks every connection to finish its requests and close.
    pub fn start(&self) {
        self.0.send_replace(true);
    }

    /// Returns true if [`Drain::start`] was called.
    pub fn has_started(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until [`Drain::start`] is called.
    pub async fn started(&self) {
        let mut receiver = self.0.subscribe();
        let _ = receiver.wait_for(|started| *started).await;
    }
}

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
    let Port { listener, tls } = port;
    let server =
        ListenerContext { service, http2: http2_settings(&limits), header_timeout: limits.header_timeout, tls, drain };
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
                limiter.budget.close_slow_connections();
                continue;
            }
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
            accepted = accept(&listener, &limiter, &ping_batcher) => accepted,
        };
        match accepted {
            Ok((stream, address)) => {
                if let Some(permit) = limiter.take(address.ip()) {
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
    let _ = tokio::time::timeout(grace, async { while connections.join_next().await.is_some() {} }).await;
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

fn http2_settings(limits: &ListenerLimits) -> ServerSettings {
    ServerSettings {
        max_concurrent_streams: limits.max_concurrent_streams,
        max_header_bytes: limits.max_header_bytes,
        stream_window: STREAM_WINDOW,
        connection_window: CONNECTION_WINDOW,
        keepalive_interval: limits.keepalive_interval,
        keepalive_timeout: limits.keepalive_timeout,
        // A ping that has waited for its batch seems that much closer to the next one.
        ping_interval_min: limits.keepalive_min_time.saturating_sub(SLOT),
        // gRPC requests may break rules of RFC 9113 that no call depends on. etcd accepts them too, because its gRPC
        // library reads only what a call needs.
        may_be_irregular: content_type_is_grpc,
    }
}

/// The state that all connections of a listener share.
struct ListenerContext {
    service: Api,
    http2: ServerSettings,
    /// How long a client may take for the TLS handshake and to show its HTTP version, and for the head of an HTTP/1.1
    /// request.
    header_timeout: Duration,
    tls: Option<Acceptor>,
    drain: Drain,
}

impl ListenerContext {
    async fn serve_connection(self: Arc<Self>, stream: Stream, address: SocketAddr, permit: ConnectionPermit) {
        // Without TLS, a client that sends nothing is idle and has no deadline. A TLS handshake has one, because it
        // costs work.
        let Some(tls) = &self.tls else { return self.serve_http(stream, None, address, None, permit).await };
        let deadline = Instant::now() + self.header_timeout;
        let handshake = tokio::select! {
            handshake = tokio::time::timeout_at(deadline, accept_tls(tls, stream, address)) => handshake,
            _ = permit.close_requested() => return,
            _ = self.drain.started() => return,
        };
        match handshake {
            Ok(Ok((stream, tls))) => self.serve_http(stream, Some(deadline), address, Some(tls), permit).await,
            // Health checks of load balancers connect and close without a byte.
            Ok(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof && REJECTION_LINES.check().is_ok() => {
                tracing::warn!(%error, peer = %address, "rejected connection");
            }
            Ok(Err(error)) => tracing::debug!(%error, peer = %address, "rejected connection"),
            Err(_) => tracing::debug!(peer = %address, "the TLS handshake timed out"),
        }
    }

    async fn serve_http<T>(
        &self,
        stream: T,
        deadline: Option<Instant>,
        address: SocketAddr,
        tls: Option<TlsPeer>,
        permit: ConnectionPermit,
    ) where
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let detected = tokio::select! {
            detected = detect_protocol(stream, deadline, self.header_timeout) => detected,
            _ = permit.close_requested() => return,
            _ = self.drain.started() => return,
        };
        permit.begin();
        let ListenerContext { service, http2, header_timeout, drain, .. } = self;
        let client = &ConnectionContext { service, address, tls, permit: permit.clone() };
        let ended = match detected {
            Ok(DetectedProtocol::Http1(stream, ahead)) => {
                let closing = Notify::new();
                let serving =
                    http1::serve(stream, &ahead, *header_timeout, &closing, |request| client.respond(request));
                serve_until_closed(serving, |_| closing.notify_one(), drain, &permit, address).await
            }
            Ok(DetectedProtocol::Http2(stream, ahead)) => {
                let serving = Connection::new(stream, &ahead, http2, |request| client.respond(request));
                serve_until_closed(serving, |serving| serving.get_mut().graceful_shutdown(), drain, &permit, address)
                    .await
            }
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = ended {
            tracing::debug!(error, peer = %address, "connection ended");
        }
    }
}

/// Performs the TLS handshake. A client that does not use TLS gets a response that says what to do.
async fn accept_tls(
    tls: &Acceptor,
    mut stream: Stream,
    address: SocketAddr,
) -> io::Result<(TlsStream<Rewind<Stream>>, TlsPeer)> {
    const PLAIN: &[u8] = b"HTTP/1.0 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
        Client sent an HTTP request to an HTTPS server. Use https://.\n";
    let mut ahead = [0; 1];
    stream.read_exact(&mut ahead).await?;
    if ahead[0].is_ascii_alphabetic() {
        stream.write_all(PLAIN).await?;
        stream.shutdown().await?;
        // If the server closed the connection with unread data, the client's system would drop the response.
        let _ = tokio::io::copy(&mut stream.take(PLAIN_READ), &mut tokio::io::sink()).await;
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "plain HTTP request on a TLS port; its client should use https://",
        ));
    }
    tls.accept(Rewind { ahead: Bytes::copy_from_slice(&ahead), stream }, address).await
}

/// Serves a connection until it ends or must be closed.
async fn serve_until_closed<C, E>(
    serving: C,
    shut_down: impl Fn(Pin<&mut C>),
    drain: &Drain,
    permit: &ConnectionPermit,
    address: SocketAddr,
) -> Result<(), String>
where
    C: Future<Output = Result<(), E>>,
    E: Display,
{
    let mut serving = pin!(serving);
    let ended = tokio::select! {
        biased;
        reason = poll_when_woken(CloseReason::wait(drain, permit)) => match reason {
            CloseReason::Drain => {
                shut_down(serving.as_mut());
                serving.await
            }
            CloseReason::Stalled => {
                tracing::warn!(peer = %address, "closed a stalled connection because other requests need its memory");
                return Ok(());
            }
            CloseReason::Requested => {
                shut_down(serving.as_mut());
                tokio::time::timeout(CLOSE_TIMEOUT, serving).await.unwrap_or(Ok(()))
            }
        },
        ended = serving.as_mut() => ended,
    };
    ended.map_err(|error| error.to_string())
}

/// The reason why the server closes a connection.
enum CloseReason {
    Drain,
    Stalled,
    Requested,
}

impl CloseReason {
    async fn wait(drain: &Drain, permit: &ConnectionPermit) -> CloseReason {
        tokio::select! {
            () = drain.started() => CloseReason::Drain,
            () = permit.aborted() => CloseReason::Stalled,
            () = permit.close_requested() => CloseReason::Requested,
        }
    }
}

/// Polls a future only when it was woken itself, not whenever its task is. This saves the locks that it takes.
async fn poll_when_woken<F: Future>(future: F) -> F::Output {
    FuturesUnordered::from_iter([future]).select_next_some().await
}

fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}
