//! One HTTP/2 connection to an endpoint.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use forebay_http2::client::{self, ClientSettings, Sender};
use tokio::{sync::watch, time};

use super::{StreamKind, host::UpstreamHost};
use crate::upstream::{
    Io, OpenedStream,
    config::{KEEPALIVE_MIN, PoolConfig, STREAM_WINDOW},
    endpoint::Endpoint,
    forward::token_check::TokenCheck,
};

/// Receive window of the connection. It is as large as possible, so that streams of slow clients cannot use it up and
/// stop the others. Measuring the best size would take pings, and etcd closes connections that ping often.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// Maximum size of a response's header fields.
const HEADER_BYTES_MAX: u32 = 64 << 10;
/// Maximum number of reserved streams on one connection, even if the endpoint allows more. A connection is one task, so
/// more connections use more cores.
const RESERVED_MAX: usize = 1000;
/// How long a connection that must close waits for its finite calls. A member that stops waits seven seconds for them.
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(10);
/// The future that drives the connection's socket.
pub(crate) type ConnectionDriver = client::Connection<Box<dyn Io>>;

/// A connection that calls can be sent on.
pub(crate) struct Connection {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) host: Arc<UpstreamHost>,
    pub(crate) sender: Sender,
    pub(crate) token_check: TokenCheck,
    /// Number of calls that hold a [`StreamPermit`].
    reserved: AtomicUsize,
    /// The kind of the reserved streams. The first call sets it.
    stream_kind: OnceLock<StreamKind>,
    has_served: AtomicBool,
    retired: watch::Sender<bool>,
    must_move_client_streams: watch::Sender<bool>,
    must_close: watch::Sender<bool>,
    /// Each call that ends by itself, such as a snapshot, holds a receiver.
    finite_calls: watch::Sender<()>,
}

impl Connection {
    /// Starts HTTP/2 on an open byte stream.
    pub(crate) fn open(
        endpoint: Arc<Endpoint>,
        OpenedStream { io, peer, .. }: OpenedStream,
        config: &PoolConfig,
    ) -> (Arc<Connection>, ConnectionDriver) {
        let settings = ClientSettings {
            max_header_bytes: HEADER_BYTES_MAX,
            stream_window: STREAM_WINDOW,
            connection_window: CONNECTION_WINDOW,
            // Connections without streams are not pinged, because etcd treats such pings as an attack. There, probes
            // detect a broken connection, because a probe opens a stream.
            keepalive_interval: config.keepalive_interval.max(KEEPALIVE_MIN),
            keepalive_timeout: config.keepalive_timeout,
        };
        let (sender, driver) = client::connect(io, &settings);
        let connection = Connection {
            host: endpoint.hosts.at(peer),
            token_check: TokenCheck::new(Arc::clone(&endpoint.highest_token_index)),
            endpoint,
            sender,
            reserved: AtomicUsize::new(0),
            stream_kind: OnceLock::new(),
            has_served: AtomicBool::new(false),
            retired: watch::Sender::new(false),
            must_move_client_streams: watch::Sender::new(false),
            must_close: watch::Sender::new(false),
            finite_calls: watch::Sender::new(()),
        };
        (Arc::new(connection), driver)
    }

    /// Stops new calls on the connection. The endpoint replaces it, and its open streams continue.
    pub(crate) fn retire(&self) {
        // Close first. Otherwise the endpoint could publish the connection again after it was withdrawn.
        self.sender.close();
        self.endpoint.connections.remove(self);
        if !self.endpoint.is_connected() {
            self.endpoint.liveness.set_lost(true);
        }
        self.retired.send_replace(true);
    }

    /// Waits until the connection is retired.
    pub(crate) async fn retired(&self) {
        // Waiting cannot fail, because the sender lives in `self`.
        let _ = self.retired.subscribe().wait_for(|retired| *retired).await;
    }

    /// Ends the watch and keep-alive streams of clients, which then open them again.
    pub(crate) fn move_client_streams(&self) {
        self.must_move_client_streams.send_replace(true);
    }

    /// Waits until the streams of clients must move.
    pub(crate) async fn client_streams_moved(&self) {
        let _ = self.must_move_client_streams.subscribe().wait_for(|must_move| *must_move).await;
    }

    /// Closes a retired connection as soon as its finite calls have ended. They cannot continue at another member.
    pub(crate) fn close_after_finite_calls(&self) {
        self.must_close.send_replace(true);
    }

    /// Waits until the calls that have no end of their own must leave, because the connection is about to close.
    pub(crate) async fn closing(&self) {
        let _ = self.must_close.subscribe().wait_for(|must_close| *must_close).await;
    }

    /// Waits until the connection is to be closed, with all calls that are still open.
    pub(crate) async fn due_to_close(&self) {
        self.closing().await;
        self.move_client_streams();
        let _ = time::timeout(CLOSE_WAIT_MAX, self.finite_calls.closed()).await;
    }

    /// Records any response, also to a probe or a leader check.
    pub(crate) fn record_response(&self) {
        self.endpoint.liveness.record_response();
        self.host.record_response();
    }

    /// Records that a call was answered on the connection.
    pub(crate) fn served(&self) {
        // Written only once, because all calls share the flag.
        if !self.has_served.load(Ordering::Relaxed) {
            self.has_served.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn has_served(&self) -> bool {
        self.has_served.load(Ordering::Relaxed)
    }

    /// Returns whether no call has a stream reserved.
    pub(crate) fn is_idle(&self) -> bool {
        self.reserved.load(Ordering::Relaxed) == 0
    }

    /// Assigns a new connection to this kind of call. Returns false if the connection has the other kind.
    pub(super) fn claim(&self, kind: StreamKind) -> bool {
        *self.stream_kind.get_or_init(|| kind) == kind
    }

    /// Returns how many streams can be reserved.
    pub(crate) fn reserved_max(&self) -> usize {
        self.sender.streams_max().min(RESERVED_MAX)
    }
}

/// A stream of an additional connection, reserved for one call until that call has ended.
///
/// Some calls last for as long as their clients like. Without reserved streams, they would take every stream that the
/// endpoint allows, and short calls would wait behind them.
pub(crate) struct StreamPermit {
    connection: Arc<Connection>,
    finite_call: Option<watch::Receiver<()>>,
}

impl StreamPermit {
    /// Reserves a stream, if one is free.
    pub(crate) fn take(connection: &Arc<Connection>) -> Option<StreamPermit> {
        let max = connection.reserved_max();
        let one_more = |reserved: usize| (reserved < max).then_some(reserved + 1);
        connection.reserved.try_update(Ordering::AcqRel, Ordering::Relaxed, one_more).ok()?;
        Some(StreamPermit { connection: Arc::clone(connection), finite_call: None })
    }

    /// Records that the call ends by itself, so that the connection waits for it before it closes.
    pub(crate) fn mark_finite(&mut self) {
        self.finite_call = Some(self.connection.finite_calls.subscribe());
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let before = self.connection.reserved.fetch_sub(1, Ordering::AcqRel);
        if before >= self.connection.reserved_max() {
            self.connection.endpoint.changed();
        }
    }
}

/// The connection on which a call is sent.
pub(crate) struct ConnectionSlot {
    pub(crate) connection: Arc<Connection>,
    /// The call's reserved stream, if it has one. Hold this until the call has ended.
    pub(crate) permit: Option<StreamPermit>,
}
