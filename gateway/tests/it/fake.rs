//! An upstream that a test controls. It uses in-memory connections, so that the clock can be paused.

use std::{
    collections::VecDeque,
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_edge::grpc;
use forebay_gateway::{
    Config, Gateway,
    upstream::{Address, Connector, OpenedStream, Pool},
};
use forebay_proto::{
    Error,
    etcdserverpb::{StatusResponse, WatchResponse},
};
use futures::future::BoxFuture;
use h2::{Reason, RecvStream, server::SendResponse};
use parking_lot::Mutex;
use prometheus::Registry;
use prost::Message as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    sync::{mpsc, watch},
    time,
};

use crate::gateways::remote_gateway;

/// Maximum number of open streams on a connection, unless a test sets another.
pub(crate) const STREAMS_MAX: u32 = 100;

/// How the upstream handles one call.
#[derive(Clone, Debug)]
pub(crate) enum FakeAction {
    /// Answers with one message and OK.
    Answer(&'static str),
    /// Does the same after a delay.
    Slow(Duration, &'static str),
    /// Answers with a status in a trailers-only response.
    Status(i32, &'static str),
    /// Sends the head, and a moment later only a status, as etcd does with TLS.
    StatusAfterHead(i32, &'static str),
    /// Answers with one message, then a status in trailers.
    Trailers(&'static str, i32, &'static str),
    /// Resets the stream before the response head.
    Reset(Reason),
    /// Sends the head and one message, then resets the stream.
    ResetAfter(&'static str, Reason),
    /// Resets the stream after a delay, as etcd 3.7 does at a deadline. With `true`, it first sends the head.
    Expire(Duration, bool),
    /// Never answers.
    Stall,
    /// Sends the head, then nothing.
    StallAfterHead,
    /// Sends the head and this many empty messages, half a second apart, then nothing.
    StallAfter(usize),
    /// Ends the response without trailers.
    NoTrailers(&'static str),
    /// Answers with an HTTP status and without gRPC fields.
    Http(u16),
    /// Drops the connection.
    Drop,
    /// Sends every message back until the client half-closes.
    Echo,
    /// Echoes this many messages, then drops the connection.
    EchoThenDrop(usize),
    /// Echoes this many messages, then ends with a status.
    EchoThen(usize, i32, &'static str),
}

/// A call as the upstream received it.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedCall {
    pub(crate) path: String,
    pub(crate) headers: http::HeaderMap,
    pub(crate) authority: String,
    /// The first message with its prefix, if the call's body was read.
    pub(crate) body: Bytes,
}

/// One fake member.
#[derive(Clone)]
pub(crate) struct FakeMember(Arc<Inner>);

struct Inner {
    up: AtomicBool,
    /// Set while the member accepts connections and never responds.
    mute: AtomicBool,
    /// Set while the member accepts connections and closes them at once.
    shut: AtomicBool,
    /// Maximum number of open streams on each connection.
    streams_max: AtomicU32,
    /// Changed to stop all responses on open connections, pings included. The value is the number of the oldest one.
    frozen: watch::Sender<usize>,
    /// How long the member takes to answer a leader check.
    check_delay: Mutex<Duration>,
    /// Set while the member answers no request for its status.
    is_status_stalled: AtomicBool,
    /// Set while the member answers health checks with NOT_SERVING.
    is_not_serving: AtomicBool,
    /// The number of health checks that get a load balancer's 502 from now on.
    lost_checks: AtomicUsize,
    acts: Mutex<VecDeque<FakeAction>>,
    seen: Mutex<Vec<ReceivedCall>>,
    status: Mutex<StatusResponse>,
    /// The refusal of probes, if the member returns its status only to authenticated users.
    auth_refusal: Mutex<Option<Error>>,
    /// Changed to drop all connections.
    cut: watch::Sender<()>,
    connections: AtomicUsize,
    /// Shared by the connections that are open.
    open: Arc<()>,
    /// One item for each stream that the gateway reset.
    resets: (mpsc::UnboundedSender<Reason>, tokio::sync::Mutex<mpsc::UnboundedReceiver<Reason>>),
}

impl FakeMember {
    pub(crate) fn new(id: u64) -> FakeMember {
        let (sender, receiver) = mpsc::unbounded_channel();
        let status = StatusResponse { leader: id, version: "3.7.1".into(), ..StatusResponse::default() };
        FakeMember(Arc::new(Inner {
            up: AtomicBool::new(true),
            mute: AtomicBool::new(false),
            shut: AtomicBool::new(false),
            streams_max: AtomicU32::new(STREAMS_MAX),
            frozen: watch::Sender::new(0),
            check_delay: Mutex::default(),
            is_status_stalled: AtomicBool::new(false),
            is_not_serving: AtomicBool::new(false),
            lost_checks: AtomicUsize::new(0),
            acts: Mutex::default(),
            seen: Mutex::default(),
            status: Mutex::new(status),
            auth_refusal: Mutex::default(),
            cut: watch::Sender::new(()),
            connections: AtomicUsize::new(0),
            open: Arc::default(),
            resets: (sender, tokio::sync::Mutex::new(receiver)),
        }))
    }

    /// Queues an act for the next call that has none yet. Calls without an act are answered with "ok".
    pub(crate) fn then(&self, act: FakeAction) -> &FakeMember {
        self.0.acts.lock().push_back(act);
        self
    }

    /// Removes all queued acts.
    pub(crate) fn forget(&self) {
        self.0.acts.lock().clear();
    }

    /// If `up` is false, drops all connections and refuses new ones; otherwise accepts connections again.
    pub(crate) fn set_up(&self, up: bool) {
        self.0.up.store(up, Ordering::SeqCst);
        if !up {
            self.0.cut.send_replace(());
        }
    }

    pub(crate) fn set_mute(&self, mute: bool) {
        self.0.mute.store(mute, Ordering::SeqCst);
    }

    /// If `shut` is true, closes each new connection as soon as it is accepted; otherwise serves new connections again.
    pub(crate) fn set_shut(&self, shut: bool) {
        self.0.shut.store(shut, Ordering::SeqCst);
    }

    /// Sets the maximum number of open streams on new connections.
    pub(crate) fn set_streams_max(&self, streams: u32) {
        self.0.streams_max.store(streams, Ordering::SeqCst);
    }

    /// Stops all responses, also on new connections, like a stopped process.
    pub(crate) fn freeze(&self) {
        self.0.mute.store(true, Ordering::SeqCst);
        self.freeze_open_connections();
    }

    /// Stops all responses on the connections that are open now, as if a firewall had forgotten them.
    pub(crate) fn freeze_open_connections(&self) {
        self.0.frozen.send_replace(0);
    }

    /// Stops all responses on the newest connection, as if a load balancer had sent only that one to a frozen member.
    pub(crate) fn freeze_newest_connection(&self) {
        self.0.frozen.send_replace(self.connections() - 1);
    }

    pub(crate) fn set_check_delay(&self, delay: Duration) {
        *self.0.check_delay.lock() = delay;
    }

    pub(crate) fn set_status_stalled(&self, is_stalled: bool) {
        self.0.is_status_stalled.store(is_stalled, Ordering::SeqCst);
    }

    /// With `false`, the member behaves like an etcd that defragments with `StopGRPCServiceOnDefrag`.
    pub(crate) fn set_serving(&self, serves: bool) {
        self.set_status_stalled(!serves);
        self.0.is_not_serving.store(!serves, Ordering::SeqCst);
    }

    pub(crate) fn lose_checks(&self, count: usize) {
        self.0.lost_checks.store(count, Ordering::SeqCst);
    }

    pub(crate) fn set_status(&self, change: impl FnOnce(&mut StatusResponse)) {
        change(&mut self.0.status.lock());
    }

    pub(crate) fn enable_auth(&self) {
        self.refuse_probes_with(Error::UserEmpty);
    }

    pub(crate) fn refuse_probes_with(&self, refusal: Error) {
        *self.0.auth_refusal.lock() = Some(refusal);
    }

    /// Returns all calls so far, without probes.
    pub(crate) fn received(&self) -> Vec<ReceivedCall> {
        self.0.seen.lock().clone()
    }

    /// Returns the number of connections that were opened so far.
    pub(crate) fn connections(&self) -> usize {
        self.0.connections.load(Ordering::SeqCst)
    }

    /// Waits until the gateway resets a stream.
    pub(crate) async fn next_reset(&self) -> Reason {
        self.0.resets.1.lock().await.recv().await.expect("the sender lives here")
    }

    /// Returns the number of connections that are open now.
    pub(crate) fn open_connections(&self) -> usize {
        Arc::strong_count(&self.0.open) - 1
    }

    /// Opens a connection.
    pub(crate) fn accept(&self) -> io::Result<DuplexStream> {
        if !self.0.up.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let number = self.0.connections.fetch_add(1, Ordering::SeqCst);
        let (near, far) = tokio::io::duplex(1 << 20);
        let fake = self.clone();
        let mut cut = self.0.cut.subscribe();
        let open = Arc::clone(&self.0.open);
        tokio::spawn(async move {
            let _open = open;
            tokio::select! {
                () = fake.serve(far, number) => {}
                _ = cut.changed() => {}
            }
        });
        Ok(near)
    }

    async fn serve(&self, io: DuplexStream, number: usize) {
        if self.0.shut.load(Ordering::SeqCst) {
            return;
        }
        if self.0.mute.load(Ordering::SeqCst) {
            let _io = io;
            return std::future::pending().await;
        }
        let streams_max = self.0.streams_max.load(Ordering::SeqCst);
        let handshake = h2::server::Builder::new().max_concurrent_streams(streams_max).handshake(io);
        let Ok(mut connection) = handshake.await else { return };
        let drop_connection = Arc::new(tokio::sync::Notify::new());
        let mut frozen = self.0.frozen.subscribe();
        loop {
            tokio::select! {
                _ = frozen.changed() => if number >= *frozen.borrow() {
                    return std::future::pending().await;
                },
                () = drop_connection.notified() => return,
                accepted = connection.accept() => {
                    let Some(Ok((request, respond))) = accepted else { return };
                    let fake = self.clone();
                    let drop_connection = Arc::clone(&drop_connection);
                    tokio::spawn(async move {
                        if fake.answer(request, respond).await.is_none() {
                            drop_connection.notify_one();
                        }
                    });
                }
            }
        }
    }

    /// Handles one call. Returns `None` if the connection has to be dropped.
    async fn answer(&self, request: http::Request<RecvStream>, mut respond: SendResponse<Bytes>) -> Option<()> {
        let path = request.uri().path().to_owned();
        if path == "/grpc.health.v1.Health/Check" {
            if self.0.lost_checks.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok() {
                respond.send_response(head_of(502), true).unwrap();
                return Some(());
            }
            let delay = *self.0.check_delay.lock();
            if !delay.is_zero() {
                time::sleep(delay).await;
            }
            if self.0.status.lock().is_learner {
                let refusal = Error::NotSupportedForLearner;
                reply(&mut respond, None, refusal.code() as i32, refusal.message());
                return Some(());
            }
            match self.0.status.lock().leader == 0 && request.headers().contains_key("hasleader") {
                true => reply(&mut respond, None, Error::NoLeader.code() as i32, Error::NoLeader.message()),
                false if self.0.is_not_serving.load(Ordering::SeqCst) => {
                    reply(&mut respond, Some(Bytes::from_static(b"\x08\x02")), 0, "");
                }
                false => reply(&mut respond, Some(Bytes::from_static(b"\x08\x01")), 0, ""),
            }
            return Some(());
        }
        let probing = request.headers().get("user-agent").is_none();
        let auth_refusal = *self.0.auth_refusal.lock();
        let has_auth = auth_refusal.is_some();
        if probing && has_auth && path == "/etcdserverpb.Watch/Watch" {
            let header = self.0.status.lock().header;
            let refusal = WatchResponse { header, watch_id: -1, created: true, canceled: true, ..Default::default() };
            reply(&mut respond, Some(refusal.encode_to_vec().into()), 0, "");
            return Some(());
        }
        let is_read = path == "/etcdserverpb.KV/Range" && has_auth;
        if probing && (is_read || path == "/etcdserverpb.Maintenance/Status") {
            if self.0.is_status_stalled.load(Ordering::SeqCst) {
                let _ = std::future::poll_fn(|cx| respond.poll_reset(cx)).await;
                return Some(());
            }
            let status = self.0.status.lock().clone();
            let refused = if is_read && status.is_learner {
                Some(Error::NotSupportedForLearner)
            } else if is_read && status.leader == 0 {
                Some(Error::NoLeader)
            } else {
                auth_refusal
            };
            match refused {
                None => reply(&mut respond, Some(status.encode_to_vec().into()), 0, ""),
                Some(error) => reply(&mut respond, None, error.code() as i32, error.message()),
            }
            return Some(());
        }
        let act = self.0.acts.lock().pop_front().unwrap_or(FakeAction::Answer("ok"));
        let (head, mut body) = request.into_parts();
        let mut seen = ReceivedCall {
            path,
            headers: head.headers,
            authority: head.uri.authority().map(ToString::to_string).unwrap_or_default(),
            body: Bytes::new(),
        };
        if !matches!(act, FakeAction::Echo | FakeAction::EchoThenDrop(_) | FakeAction::EchoThen(..)) {
            seen.body = body.data().await.and_then(Result::ok).unwrap_or_default();
        }
        self.0.seen.lock().push(seen);
        match act {
            FakeAction::Answer(message) => reply(&mut respond, Some(message.into()), 0, ""),
            FakeAction::Slow(pause, message) => {
                // The rest of a long request must not keep the connection's window closed.
                drop(body);
                time::sleep(pause).await;
                reply(&mut respond, Some(message.into()), 0, "");
            }
            FakeAction::Status(code, text) => reply(&mut respond, None, code, text),
            FakeAction::StatusAfterHead(code, text) => {
                let mut head = head_of(200);
                head.headers_mut().insert("trailer", "Grpc-Status".parse().unwrap());
                let mut stream = respond.send_response(head, false).unwrap();
                time::sleep(Duration::from_millis(1)).await;
                let _ = stream.send_trailers(grpc_status(code, text));
            }
            FakeAction::Trailers(message, code, text) => reply(&mut respond, Some(message.into()), code, text),
            FakeAction::Reset(reason) => respond.send_reset(reason),
            FakeAction::ResetAfter(message, reason) => {
                let mut stream = respond.send_response(head_of(200), false).unwrap();
                stream.send_data(grpc::framed(&Bytes::from(message)), false).unwrap();
                time::sleep(Duration::from_millis(1)).await;
                stream.send_reset(reason);
            }
            FakeAction::Expire(pause, has_head) => {
                let _stream = has_head.then(|| respond.send_response(head_of(200), false).unwrap());
                time::sleep(pause).await;
                respond.send_reset(Reason::CANCEL);
            }
            FakeAction::Stall => self.until_reset(|cx| respond.poll_reset(cx)).await,
            FakeAction::StallAfterHead | FakeAction::StallAfter(_) => {
                let mut stream = respond.send_response(head_of(200), false).unwrap();
                for _ in 0..if let FakeAction::StallAfter(messages) = act { messages } else { 0 } {
                    let _ = stream.send_data(grpc::framed(&[]), false);
                    time::sleep(Duration::from_millis(500)).await;
                }
                self.until_reset(|cx| stream.poll_reset(cx)).await;
            }
            FakeAction::NoTrailers(message) => {
                let mut stream = respond.send_response(head_of(200), false).unwrap();
                stream.send_data(grpc::framed(&Bytes::from(message)), true).unwrap();
            }
            FakeAction::Http(status) => {
                respond.send_response(http::Response::builder().status(status).body(()).unwrap(), true).unwrap();
            }
            FakeAction::Drop => return None,
            FakeAction::Echo => return self.echo(&mut respond, &mut body, usize::MAX, None).await,
            FakeAction::EchoThenDrop(count) => return self.echo(&mut respond, &mut body, count, None).await,
            FakeAction::EchoThen(count, code, text) => {
                return self.echo(&mut respond, &mut body, count, Some((code, text))).await;
            }
        }
        Some(())
    }

    async fn until_reset(
        &self,
        mut poll: impl FnMut(&mut std::task::Context<'_>) -> std::task::Poll<Result<Reason, h2::Error>>,
    ) {
        if let Ok(reason) = std::future::poll_fn(|cx| poll(cx)).await {
            let _ = self.0.resets.0.send(reason);
        }
    }

    async fn echo(
        &self,
        respond: &mut SendResponse<Bytes>,
        body: &mut RecvStream,
        count: usize,
        end: Option<(i32, &'static str)>,
    ) -> Option<()> {
        let mut stream = respond.send_response(head_of(200), false).unwrap();
        let mut buffer = BytesMut::new();
        let mut echoed = 0;
        while echoed < count {
            match body.data().await {
                Some(Ok(data)) => {
                    body.flow_control().release_capacity(data.len()).unwrap();
                    buffer.extend_from_slice(&data);
                }
                Some(Err(error)) => {
                    let _ = self.0.resets.0.send(error.reason().unwrap_or(Reason::INTERNAL_ERROR));
                    return Some(());
                }
                None => {
                    let _ = stream.send_trailers(grpc_status(0, ""));
                    return Some(());
                }
            }
            while buffer.len() >= 5 {
                let len = 5 + u32::from_be_bytes(buffer[1..5].try_into().unwrap()) as usize;
                if buffer.len() < len || echoed == count {
                    break;
                }
                let _ = stream.send_data(buffer.split_to(len).freeze(), false);
                echoed += 1;
            }
        }
        // Wait until the gateway has received all messages, before the stream ends.
        time::sleep(Duration::from_millis(1)).await;
        let (code, text) = end?;
        let _ = stream.send_trailers(grpc_status(code, text));
        Some(())
    }
}

fn head_of(status: u16) -> http::Response<()> {
    http::Response::builder().status(status).header("content-type", "application/grpc").body(()).unwrap()
}

fn grpc_status(code: i32, text: &str) -> http::HeaderMap {
    let mut trailers = http::HeaderMap::new();
    trailers.insert("grpc-status", code.into());
    trailers.insert("grpc-message", text.parse().unwrap());
    trailers.insert("x-trailer", "kept".parse().unwrap());
    trailers
}

fn reply(respond: &mut SendResponse<Bytes>, message: Option<Bytes>, code: i32, text: &str) {
    let mut head = head_of(200);
    let Some(message) = message else {
        head.headers_mut().extend(grpc_status(code, text));
        let _ = respond.send_response(head, true);
        return;
    };
    head.headers_mut().insert("x-header", "kept".parse().unwrap());
    let Ok(mut stream) = respond.send_response(head, false) else { return };
    let _ = stream.send_data(grpc::framed(&message), false);
    let _ = stream.send_trailers(grpc_status(code, text));
}

/// Connects to the fake members by their host names `a`, `b`, `c`.
pub(crate) struct FakeConnector(pub(crate) Vec<FakeMember>);

impl Connector for FakeConnector {
    fn resolve(&self, _: &Address) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    fn open(&self, address: &Address, _: Vec<SocketAddr>) -> BoxFuture<'static, io::Result<OpenedStream>> {
        let index = usize::from(address.authority.host().as_bytes()[0] - b'a');
        let opened = self.0[index].accept().map(|io| OpenedStream::plain(io, None));
        Box::pin(std::future::ready(opened))
    }
}

/// An endpoint that writes HTTP/2 frames itself. It answers the two calls of a probe. To every later call it responds
/// with GOAWAY, which names the probe's stream as the last one.
pub(crate) struct GoAwayConnector(pub(crate) Arc<AtomicUsize>);

impl Connector for GoAwayConnector {
    fn resolve(&self, _: &Address) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    fn open(&self, _: &Address, _: Vec<SocketAddr>) -> BoxFuture<'static, io::Result<OpenedStream>> {
        let (near, mut far) = tokio::io::duplex(1 << 20);
        let calls = Arc::clone(&self.0);
        tokio::spawn(async move {
            let mut preface = [0; 24];
            far.read_exact(&mut preface).await?;
            far.write_all(&frame(4, 0, 0, b"")).await?;
            loop {
                let mut head = [0; 9];
                far.read_exact(&mut head).await?;
                let len = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
                let id = u32::from_be_bytes(head[5..9].try_into().expect("four bytes"));
                let mut payload = vec![0; len];
                far.read_exact(&mut payload).await?;
                match (head[3], id) {
                    // Acknowledge SETTINGS.
                    (4, _) if head[4] & 1 == 0 => far.write_all(&frame(4, 1, 0, b"")).await?,
                    // HEADERS of the probe: respond with UNIMPLEMENTED, trailers-only.
                    (1, 1 | 3) => {
                        let block = b"\x88\x00\x0bgrpc-status\x0212";
                        far.write_all(&frame(1, 5, id, block)).await?;
                    }
                    // HEADERS of any other call: respond with GOAWAY.
                    (1, _) => {
                        calls.fetch_add(1, Ordering::SeqCst);
                        far.write_all(&frame(7, 0, 0, b"\0\0\0\x03\0\0\0\0")).await?;
                    }
                    _ => {}
                }
            }
            #[expect(unreachable_code, reason = "gives the block its type")]
            io::Result::Ok(())
        });
        Box::pin(std::future::ready(Ok(OpenedStream::plain(near, None))))
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    frame.put_uint(payload.len() as u64, 3);
    frame.put_u8(kind);
    frame.put_u8(flags);
    frame.put_u32(stream);
    frame.put_slice(payload);
    frame
}

/// A gateway in front of fake members.
pub(crate) struct Setup {
    pub(crate) gateway: Gateway,
    pub(crate) pool: Pool,
    pub(crate) fakes: Vec<FakeMember>,
    pub(crate) registry: Registry,
}

impl Setup {
    /// Starts a gateway with this many members, and waits until each has its connection.
    pub(crate) async fn new(members: u64) -> Setup {
        Setup::with(members, Config::default()).await
    }

    pub(crate) async fn with(members: u64, config: Config) -> Setup {
        let fakes: Vec<_> = (1..=members).map(FakeMember::new).collect();
        let setup = Setup::start(fakes, config);
        setup.all_connected().await;
        setup
    }

    /// Starts a gateway and does not wait for connections.
    pub(crate) fn start(fakes: Vec<FakeMember>, config: Config) -> Setup {
        let names: Vec<_> = (0..fakes.len()).map(|i| char::from(b'a' + i as u8).to_string()).collect();
        let (gateway, pool, registry) =
            remote_gateway(&config, &names.join(","), 1, Arc::new(FakeConnector(fakes.clone())));
        Setup { gateway, pool, fakes, registry }
    }

    pub(crate) async fn all_connected(&self) {
        time::timeout(Duration::from_secs(60), async {
            while self.pool.health().iter().any(|(_, health)| health.is_none()) {
                time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await
        .expect("all endpoints connect");
    }

    /// Returns how many calls all members have received, without probes.
    pub(crate) fn calls_received(&self) -> usize {
        self.fakes.iter().map(|fake| fake.received().len()).sum()
    }

    /// Returns the value of a counter or gauge that has these labels.
    pub(crate) fn metric(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        let families = self.registry.gather();
        let metrics = families.iter().filter(|family| family.name() == name).flat_map(|family| family.get_metric());
        let matching = metrics.filter(|metric| {
            labels.iter().all(|(name, value)| {
                metric.get_label().iter().any(|label| label.name() == *name && label.value() == *value)
            })
        });
        matching.map(|metric| metric.get_counter().get_value() + metric.get_gauge().get_value()).sum()
    }
}
