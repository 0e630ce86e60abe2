//! Serves one accepted connection: the TLS handshake, then HTTP/1.1 or HTTP/2 until the connection closes.

use std::{
    fmt::Display,
    future::Future,
    io,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use bytes::BytesMut;
use forebay_http2::{
    ClientFault,
    server::{Connection, ServerSettings},
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::UnixStream,
    sync::Notify,
    time::Instant,
};
use tokio_rustls::server::TlsStream;

use super::{
    connection_limiter::ConnectionPermit,
    drain::Drain,
    limits::ListenerLimits,
    metrics::PortMetrics,
    ping_batcher::{BatchedSocket, SLOT},
    protocol_detection::{DetectedProtocol, PROXY_PROTOCOL, detect_protocol, is_proxy_protocol},
    request::{ConnectionContext, content_type_is_grpc},
    upload_turns::{CONNECTION_WINDOW, NARROW_WINDOW},
};
use crate::{
    Api, http1,
    rewind::Rewind,
    tls::{Acceptor, TlsPeer},
};

pub(super) type Stream = tokio_util::either::Either<BatchedSocket, UnixStream>;

/// The first byte that a client with TLS sends.
const TLS_HANDSHAKE: u8 = 0x16;
/// Bytes that are read from a client that does not use TLS on a TLS port.
const PLAIN_READ: u64 = 64 << 10;
/// How long a connection may take to close after it was asked to.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that all connections of a listener share.
pub(super) struct ListenerContext {
    pub(super) service: Api,
    pub(super) http2: ServerSettings,
    /// How long a client may take for the TLS handshake and to show its HTTP version, and for the head of an HTTP/1.1
    /// request.
    pub(super) header_timeout: Duration,
    pub(super) tls: Option<Acceptor>,
    pub(super) is_tls_optional: bool,
    pub(super) drain: Drain,
    pub(super) metrics: PortMetrics,
}

impl ListenerContext {
    pub(super) async fn serve_connection(
        self: Arc<Self>,
        mut stream: Stream,
        address: SocketAddr,
        permit: ConnectionPermit,
    ) {
        let mut ahead = BytesMut::new();
        if self.is_tls_optional {
            tokio::select! {
                _ = stream.read_buf(&mut ahead) => {}
                _ = permit.close_requested() => return,
                _ = self.drain.started() => return,
            }
        }
        let tls = self.tls.as_ref().filter(|_| !self.is_tls_optional || ahead.first() == Some(&TLS_HANDSHAKE));
        // Without TLS, a client that sends nothing is idle and has no deadline. A TLS handshake has one, because it
        // costs work.
        let Some(tls) = tls else { return self.serve_http(stream, ahead, None, address, None, permit).await };
        let deadline = Instant::now() + self.header_timeout;
        let handshake = tokio::select! {
            handshake = tokio::time::timeout_at(deadline, accept_tls(tls, stream, ahead, address)) => handshake,
            _ = permit.close_requested() => return,
            _ = self.drain.started() => return,
        };
        match handshake {
            Ok(Ok((stream, tls))) => {
                self.metrics.handshakes_completed.inc();
                self.serve_http(stream, BytesMut::new(), Some(deadline), address, Some(tls), permit).await;
            }
            // Health checks of load balancers connect and close without a byte.
            Ok(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof => {
                // A reset does not count, because some health checks end with one.
                if error.raw_os_error().is_none() {
                    self.metrics.handshakes_refused.inc();
                }
                log_rejection(&error, address);
            }
            Ok(Err(error)) => tracing::debug!(%error, peer = %address, "rejected connection"),
            Err(_) => tracing::debug!(peer = %address, "the TLS handshake timed out"),
        }
    }

    async fn serve_http<T>(
        &self,
        stream: T,
        ahead: BytesMut,
        deadline: Option<Instant>,
        address: SocketAddr,
        tls: Option<TlsPeer>,
        permit: ConnectionPermit,
    ) where
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let detected = tokio::select! {
            detected = detect_protocol(stream, ahead, deadline, self.header_timeout) => detected,
            _ = permit.close_requested() => return,
            _ = self.drain.started() => return,
        };
        permit.begin();
        let ListenerContext { service, http2, header_timeout, drain, .. } = self;
        let client = &ConnectionContext { service, address, tls, permit: permit.clone(), turns: Arc::default() };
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
            Ok(DetectedProtocol::Proxy) => return log_rejection(&PROXY_PROTOCOL, address),
            Err(error) => Err(error),
        };
        let Err(error) = ended else { return };
        // Such as `too_many_pings`. The client only reconnects, so nobody else would tell the operator.
        if error.get_ref().is_some_and(|cause| cause.is::<ClientFault>()) {
            tracing::warn!(%error, peer = %address, "closed a connection whose client broke a rule of HTTP/2");
        } else {
            tracing::debug!(%error, peer = %address, "connection ended");
        }
    }
}

fn log_rejection(error: &dyn Display, peer: SocketAddr) {
    tracing::warn!(%error, %peer, "rejected connection");
}

/// Performs the TLS handshake, of which `ahead` was already read. A client that does not use TLS gets a response that
/// says what to do.
async fn accept_tls(
    tls: &Acceptor,
    mut stream: Stream,
    mut ahead: BytesMut,
    address: SocketAddr,
) -> io::Result<(TlsStream<Rewind<Stream>>, TlsPeer)> {
    const PLAIN: &[u8] = b"HTTP/1.0 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
        Client sent an HTTP request to an HTTPS server. Use https://.\n";
    if ahead.is_empty() {
        stream.read_buf(&mut ahead).await?;
    }
    if is_proxy_protocol(&ahead) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, PROXY_PROTOCOL));
    }
    if ahead.first().ok_or(io::ErrorKind::UnexpectedEof)?.is_ascii_alphabetic() {
        stream.write_all(PLAIN).await?;
        stream.shutdown().await?;
        // If the server closed the connection with unread data, the client's system would drop the response.
        let _ = tokio::io::copy(&mut stream.take(PLAIN_READ), &mut tokio::io::sink()).await;
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "plain HTTP request on a TLS port; its client should use https://",
        ));
    }
    tls.accept(Rewind { ahead: ahead.freeze(), stream }, address).await
}

/// Serves a connection until it ends or must be closed.
async fn serve_until_closed<C: Future<Output = io::Result<()>>>(
    serving: C,
    shut_down: impl Fn(Pin<&mut C>),
    drain: &Drain,
    permit: &ConnectionPermit,
    address: SocketAddr,
) -> io::Result<()> {
    let mut serving = pin!(serving);
    tokio::select! {
        biased;
        reason = poll_when_woken(CloseReason::wait(drain, permit)) => match reason {
            CloseReason::Drain => {
                shut_down(serving.as_mut());
                serving.await
            }
            CloseReason::Stalled => {
                tracing::warn!(peer = %address, "closed a stalled connection because other requests need its memory");
                Ok(())
            }
            CloseReason::Requested => {
                shut_down(serving.as_mut());
                tokio::time::timeout(CLOSE_TIMEOUT, serving).await.unwrap_or(Ok(()))
            }
        },
        ended = serving.as_mut() => ended,
    }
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

pub(super) fn http2_settings(limits: &ListenerLimits) -> ServerSettings {
    ServerSettings {
        max_concurrent_streams: limits.max_concurrent_streams,
        max_header_bytes: limits.max_header_bytes,
        stream_window: NARROW_WINDOW,
        connection_window: CONNECTION_WINDOW,
        keepalive_interval: limits.keepalive_interval,
        keepalive_timeout: limits.keepalive_timeout,
        // A ping may wait up to one slot for its batch, so the next ping seems to come that much earlier.
        ping_interval_min: limits.keepalive_min_time.saturating_sub(SLOT),
        // gRPC requests may break rules of RFC 9113 that no call depends on. etcd accepts them too, because its gRPC
        // library reads only what a call needs.
        may_be_irregular: content_type_is_grpc,
    }
}
