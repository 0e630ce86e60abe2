//! One kind of hostile client in each test, beside a normal client that must not be affected.

mod backlog;
mod memory;

use std::{
    net::SocketAddr,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_edge::{
    Api, Body, Request, Response, Service, grpc,
    http::{HttpHandler, HttpOptions},
    listener::{self, Drain, ListenerLimits, Port, serve},
    tls::{Acceptor, ClientOptions, Connector, ServerOptions, ServerVerification, self_signed},
};
use forebay_loadtest::abuse::frames::{END_HEADERS, END_STREAM, call as head, frame};
use forebay_proto::etcdserverpb::PutResponse;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use http_body_util::{BodyExt as _, Empty, StreamBody};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use prometheus::Registry;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tonic::{Code, Status};

use crate::json::HealthyProbes;

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";
/// The length of the response to a range, in bytes.
const LONG: usize = 4 << 20;
/// The longest time that a normal client may wait. A response takes a millisecond; the rest is for a machine that has
/// other tests to run.
const LATENCY_MAX: Duration = Duration::from_secs(3);

async fn answer(request: Request) -> Response {
    let mut trailers = grpc::trailers(&Status::ok(""));
    trailers.insert("x-end", "1".parse().unwrap());
    // A flood makes 50,000 calls. Zeroing a new buffer for each of them would take most of a minute.
    static ZEROS: LazyLock<Bytes> = LazyLock::new(|| vec![0; LONG].into());
    let len = if request.uri().path() == RANGE { LONG } else { 10 };
    grpc::respond(Body::with_trailers(ZEROS.slice(..len), trailers))
}

async fn listen(limits: ListenerLimits, tls: Option<Acceptor>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let port = Port::new(listener, tls);
    tokio::spawn(serve(port, answer, limits, Drain::default(), Duration::from_secs(1)));
    address
}

/// A well-behaved client.
struct NormalClient(SendRequest<Empty<Bytes>>);

impl NormalClient {
    async fn connect(address: SocketAddr) -> NormalClient {
        let stream = TcpStream::connect(address).await.unwrap();
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(8 << 20)
            .initial_connection_window_size(64 << 20)
            .handshake(TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection);
        NormalClient(sender)
    }

    /// The status of a call.
    async fn call(&mut self, path: &str) -> Code {
        let request = http::Request::post(format!("http://edge{path}"))
            .header("content-type", "application/grpc")
            .body(Empty::new())
            .unwrap();
        let (head, body) = self.0.send_request(request).await.expect("a connection that goes on").into_parts();
        let body = body.collect().await.expect("a whole answer");
        let trailers = body.trailers().unwrap_or(&head.headers);
        Code::from_bytes(trailers["grpc-status"].as_bytes())
    }

    /// The timeout is longer than `LATENCY_MAX`, because floods load the machine at the same time.
    async fn is_served(&mut self) {
        let code = tokio::time::timeout(Duration::from_secs(10), self.call(PUT)).await.expect("in bearable time");
        assert_eq!(code, Code::Ok);
    }
}

fn call(stream: u32, path: &str) -> Vec<u8> {
    frame(1, END_STREAM | END_HEADERS, stream, &head(path))
}

/// Opens a raw HTTP/2 connection, and sends the preface with these settings.
async fn connect_raw(address: SocketAddr, settings: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    stream.write_all(&frame(4, 0, 0, settings)).await.unwrap();
    stream
}

/// Settings with an initial stream window of zero.
const NO_WINDOW: [u8; 6] = [0, 4, 0, 0, 0, 0];

/// Reads until a response begins.
async fn answer_begins(stream: &mut TcpStream) {
    try_answer_begins(stream).await.unwrap();
}

/// Reads until a response begins or the connection closes. Returns the header block.
async fn try_answer_begins(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    loop {
        let mut header = [0; 9];
        stream.read_exact(&mut header).await?;
        let [a, b, c, kind, ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        stream.read_exact(&mut payload).await?;
        if kind == 1 {
            return Ok(payload);
        }
    }
}

/// Returns true if the server closes the connection within `time`.
async fn ends_within(time: Duration, stream: &mut TcpStream) -> bool {
    let mut buffer = vec![0; 64 << 10];
    let end = async {
        // A clean end and a reset both count as closed.
        while stream.read(&mut buffer).await.is_ok_and(|len| len > 0) {}
    };
    tokio::time::timeout(time, end).await.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_that_stall_while_opening_are_closed_after_the_deadline() {
    let dir = tempfile::tempdir().unwrap();
    let pair = self_signed(dir.path(), &["localhost".to_owned()], 1).unwrap();
    let acceptor = Acceptor::new(ServerOptions::new(pair)).unwrap();
    let limits = ListenerLimits { header_timeout: Duration::from_secs(3), ..ListenerLimits::default() };
    for tls in [None, Some(acceptor)] {
        let address = listen(limits.clone(), tls.clone()).await;
        let mut silent = JoinSet::new();
        for n in 0..500 {
            let mut stream = TcpStream::connect(address).await.unwrap();
            // With TLS, silence counts as an unfinished handshake. Without TLS, a silent connection is only idle.
            let silence = if tls.is_some() { b"".as_slice() } else { b"G" };
            let beginnings = [silence, b"PRI * HT", b"GET / HTTP/1.1\r\nHo", b"\x16\x03\x01"];
            stream.write_all(beginnings[n % 4]).await.unwrap();
            silent.spawn(async move { ends_within(Duration::from_secs(10), &mut stream).await });
        }
        if tls.is_none() {
            NormalClient::connect(address).await.is_served().await;
        }
        assert!(silent.join_all().await.into_iter().all(|ended| ended), "TLS: {}", tls.is_some());
    }
}

#[tokio::test]
async fn idle_connections_stay_open_and_make_room_for_others() {
    let header_timeout = Duration::from_secs(1);
    let address = listen(ListenerLimits { header_timeout, max_opening: 1, ..ListenerLimits::default() }, None).await;
    let mut used = TcpStream::connect(address).await.unwrap();
    let ask = async |stream: &mut TcpStream| {
        stream.write_all(b"GET / HTTP/1.1\r\nHost: edge\r\n\r\n").await.unwrap();
        answer_within(LATENCY_MAX, stream).await.expect("it is answered")
    };
    ask(&mut used).await;
    let mut silent = TcpStream::connect(address).await.unwrap();
    let rest = ends_within(2 * header_timeout, &mut used).await;
    assert!(!rest && !ends_within(Duration::from_millis(100), &mut silent).await, "idle connections are ended");
    ask(&mut used).await;
    // A connection that never had a request is closed first.
    let mut newcomer = TcpStream::connect(address).await.unwrap();
    assert!(ends_within(LATENCY_MAX, &mut silent).await);
    ask(&mut newcomer).await;
    ask(&mut used).await;
}

#[tokio::test]
async fn a_client_that_is_silent_after_the_handshake_is_disconnected() {
    let dir = tempfile::tempdir().unwrap();
    let pair = self_signed(dir.path(), &["localhost".to_owned()], 1).unwrap();
    let options = ClientOptions::new(ServerVerification::Authorities(pair.certificate.clone()), None, "h2");
    let connector = Connector::new(options).unwrap();
    let limits = ListenerLimits { header_timeout: Duration::from_secs(3), ..ListenerLimits::default() };
    let address = listen(limits, Some(Acceptor::new(ServerOptions::new(pair)).unwrap())).await;
    let mut stream = connector.connect(TcpStream::connect(address).await.unwrap(), "localhost").await.unwrap();
    let mut buffer = [0; 1024];
    let end = async { while stream.read(&mut buffer).await.is_ok_and(|len| len > 0) {} };
    assert!(tokio::time::timeout(Duration::from_secs(10), end).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frame_flood_closes_only_its_own_connection() {
    let address = listen(ListenerLimits::default(), None).await;
    let mut normal = NormalClient::connect(address).await;
    let long_field = [vec![0x00, 0x01, b'x', 0x7f, 0x81, 0x07], vec![b'y'; 1024]].concat();
    type Make = Box<dyn Fn(u32) -> Vec<u8> + Send>;
    let floods: Vec<(&str, Vec<u8>, Make)> = vec![
        ("ping", vec![], Box::new(|_| frame(6, 0, 0, &[7; 8]))),
        ("settings", vec![], Box::new(|_| frame(4, 0, 0, &[]))),
        ("window update", vec![], Box::new(|_| frame(8, 0, 0, &[0, 0, 0, 1]))),
        ("priority", vec![], Box::new(|n| frame(2, 0, 2 * n + 1, &[0, 0, 0, 0, 1]))),
        ("unknown", vec![], Box::new(|_| frame(99, 0, 0, &[7; 64]))),
        ("empty data", frame(1, END_HEADERS, 1, &head(PUT)), Box::new(|_| frame(0, 0, 1, &[]))),
        ("rapid reset", vec![], Box::new(|n| [call(2 * n + 1, RANGE), frame(3, 0, 2 * n + 1, &[0, 0, 0, 8])].concat())),
        ("continuation", frame(1, END_STREAM, 1, &head(PUT)), Box::new(|_| frame(9, 0, 1, &[]))),
        ("endless head", frame(1, END_STREAM, 1, &head(PUT)), Box::new(move |_| frame(9, 0, 1, &long_field))),
        ("streams in reverse", vec![], Box::new(|n| call(1_000_001 - 2 * (n % 500_000), PUT))),
        ("streams of the server", vec![], Box::new(|n| call(2 * n + 2, PUT))),
    ];
    for (what, begin, make) in floods {
        let stream = connect_raw(address, &[]).await;
        let (mut reader, mut writer) = stream.into_split();
        // The flooding client reads its replies. Otherwise backpressure would stop it.
        let drain = tokio::spawn(async move {
            let mut buffer = vec![0; 64 << 10];
            while reader.read(&mut buffer).await.is_ok_and(|len| len > 0) {}
        });
        let started = Instant::now();
        let flood = async {
            if writer.write_all(&begin).await.is_err() {
                return;
            }
            for n in 0.. {
                let some: Vec<u8> = (n * 100..(n + 1) * 100).flat_map(&make).collect();
                if writer.write_all(&some).await.is_err() {
                    return;
                }
            }
        };
        let mut waits = Vec::new();
        let beside = async {
            loop {
                let asked = Instant::now();
                normal.is_served().await;
                waits.push(asked.elapsed());
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            _ = flood => {}
            _ = beside => unreachable!("it goes on"),
            _ = tokio::time::sleep(Duration::from_secs(60)) => panic!("{what} goes on after {:?}", started.elapsed()),
        }
        drain.abort();
        waits.sort();
        assert!(waits.get(waits.len() / 2).is_none_or(|median| *median < Duration::from_secs(1)), "{what}: {waits:?}");
        normal.is_served().await;
    }
}

#[tokio::test]
async fn too_many_pings_get_the_goaway_of_grpc_go() {
    let limits = ListenerLimits { keepalive_min_time: Duration::from_secs(5), ..ListenerLimits::default() };
    let address = listen(limits, None).await;
    let mut eager = connect_raw(address, &[]).await;
    let mut said = Vec::new();
    for _ in 0..4 {
        eager.write_all(&frame(6, 0, 0, &[7; 8])).await.unwrap();
    }
    tokio::time::timeout(LATENCY_MAX, eager.read_to_end(&mut said)).await.expect("it is ended").unwrap();
    // Expect a GOAWAY with code 11 (`ENHANCE_YOUR_CALM`). grpc-go clients look for this text.
    assert!(said.ends_with(b"\0\0\0\x0btoo_many_pings"), "{}", said.escape_ascii());
    NormalClient::connect(address).await.is_served().await;
}

/// Responds to each Put when its whole body has arrived.
#[derive(Clone)]
struct JsonPutService;

impl Service for JsonPutService {
    fn call(&self, request: Request) -> BoxFuture<'static, Response> {
        async move {
            let whole = request.into_body().collect().await;
            whole.map_or_else(
                |_| grpc::refuse(Status::unavailable("cut off")),
                |_| grpc::reply_message(&PutResponse::default()),
            )
        }
        .boxed()
    }
}

/// The first bytes of the response, if one arrives in time.
async fn answer_within(time: Duration, stream: &mut TcpStream) -> Option<String> {
    let mut answer = [0; 12];
    let read = tokio::time::timeout(time, stream.read_exact(&mut answer)).await;
    read.ok()?.ok()?;
    Some(String::from_utf8_lossy(&answer).into_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_listener_makes_room_without_ending_a_call() {
    let limits = ListenerLimits { max_connections: 20, ..ListenerLimits::default() };
    let address = listen(limits, None).await;
    // This call stays open, because its response waits for a window.
    let mut busy = connect_raw(address, &NO_WINDOW).await;
    busy.write_all(&call(1, RANGE)).await.unwrap();
    answer_begins(&mut busy).await;
    let mut idle = Vec::new();
    for _ in 0..40 {
        idle.push(connect_raw(address, &[]).await);
        let mut newcomer = NormalClient::connect(address).await;
        newcomer.is_served().await;
    }
    // Open the window for the whole response.
    let window = u32::try_from(2 * LONG).unwrap().to_be_bytes();
    busy.write_all(&[frame(8, 0, 0, &window), frame(8, 0, 1, &window)].concat()).await.unwrap();
    let mut got = 0;
    let mut buffer = vec![0; 64 << 10];
    while got < LONG {
        let len = tokio::time::timeout(LATENCY_MAX, busy.read(&mut buffer)).await.expect("it goes on").unwrap();
        assert!(len > 0, "the busy connection was ended after {got} bytes");
        got += len;
    }
}

#[tokio::test]
async fn a_source_has_no_more_connections_than_its_bound() {
    let limits = ListenerLimits { max_connections_per_source: Some(3), ..ListenerLimits::default() };
    let address = listen(limits, None).await;
    let mut busy = Vec::new();
    for _ in 0..3 {
        let mut stream = connect_raw(address, &NO_WINDOW).await;
        stream.write_all(&call(1, RANGE)).await.unwrap();
        answer_begins(&mut stream).await;
        busy.push(stream);
    }
    let mut fourth = connect_raw(address, &[]).await;
    assert!(ends_within(LATENCY_MAX, &mut fourth).await);
    drop(busy.pop());
    // The server notices the closed connection after a delay.
    let served = async {
        loop {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let asked =
                [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(4, 0, 0, &NO_WINDOW), &call(1, RANGE)].concat();
            if stream.write_all(&asked).await.is_ok() && try_answer_begins(&mut stream).await.is_ok() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(LATENCY_MAX, served).await.expect("the place of a connection that has gone is another's");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_streams_are_limited_and_other_clients_are_served() {
    const BOUND: usize = 50;
    static OPEN: AtomicUsize = AtomicUsize::new(0);
    static MOST: AtomicUsize = AtomicUsize::new(0);
    /// Counts a call as open until the guard is dropped.
    struct OpenCallGuard;
    impl Drop for OpenCallGuard {
        fn drop(&mut self) {
            OPEN.fetch_sub(1, Ordering::SeqCst);
        }
    }
    let handler = |request: Request| async move {
        if request.uri().path() == RANGE {
            MOST.fetch_max(OPEN.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            let _counted = OpenCallGuard;
            std::future::pending::<()>().await;
        }
        answer(request).await
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let limits = ListenerLimits { max_concurrent_streams: BOUND as u32, ..ListenerLimits::default() };
    tokio::spawn(serve(listener, handler, limits, Drain::default(), Duration::from_secs(1)));
    let mut normal = NormalClient::connect(address).await;
    let (mut reader, mut writer) = connect_raw(address, &[]).await.into_split();
    let drain = tokio::spawn(async move {
        let mut buffer = vec![0; 64 << 10];
        while reader.read(&mut buffer).await.is_ok_and(|len| len > 0) {}
    });
    let open = async |count: usize| {
        let deadline = Instant::now() + Duration::from_secs(10);
        while OPEN.load(Ordering::SeqCst) != count {
            assert!(Instant::now() < deadline, "{} calls are open, not {count}", OPEN.load(Ordering::SeqCst));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    for n in 0..20_000 {
        if n == BOUND as u32 {
            open(BOUND).await;
        }
        // The server may close the connection before everything is sent.
        if writer.write_all(&call(2 * n + 1, RANGE)).await.is_err() {
            break;
        }
        if n % 1000 == 0 {
            normal.is_served().await;
        }
    }
    normal.is_served().await;
    assert_eq!(MOST.load(Ordering::SeqCst), BOUND);
    drop(writer);
    drain.abort();
    // The calls of a disconnected client are cancelled.
    open(0).await;
}

#[tokio::test]
async fn slow_request_headers_time_out() {
    let limits = ListenerLimits { header_timeout: Duration::from_secs(1), ..ListenerLimits::default() };
    let address = listen(limits, None).await;
    let started = Instant::now();
    let mut slow = TcpStream::connect(address).await.unwrap();
    slow.write_all(b"POST /etcdserverpb.KV/Put HTTP/1.1\r\nHost: edge\r\nx-slow: ").await.unwrap();
    // Occasional bytes do not extend the timeout.
    while !ends_within(Duration::from_millis(100), &mut slow).await && slow.write_all(b"y").await.is_ok() {
        assert!(started.elapsed() < Duration::from_secs(20), "a slow head is waited for for ever");
    }
    assert!(started.elapsed() >= Duration::from_secs(1), "after {:?}", started.elapsed());
    NormalClient::connect(address).await.is_served().await;
}

#[tokio::test]
async fn a_request_must_name_one_unambiguous_host() {
    let hosts = vec!["good".to_owned()];
    let options = HttpOptions { hosts, ..HttpOptions::default() };
    let front = HttpHandler::new(Api::new(JsonPutService), Arc::new(HealthyProbes), options, &Registry::new()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let serving = move |request| {
        let front = front.clone();
        async move { front.client(request).await }
    };
    tokio::spawn(serve(listener, serving, ListenerLimits::default(), Drain::default(), Duration::from_secs(1)));
    // The expected statuses are those of a real etcd 3.7.
    for (target, fields, status) in [
        ("/version", "Host: good\r\n", 200),
        ("/version", "Host: bad\r\n", 421),
        ("/version", "Host: good\r\nHost: bad\r\n", 400),
        ("/version", "Host: bad\r\nHost: good\r\n", 400),
        ("/version", "Host: good\r\nhost: good\r\n", 400),
        ("/version", "", 400),
        ("/version", "Host: \r\n", 421),
        ("/version", "Host: good/x\r\n", 400),
        ("/version", "Host: u@good\r\n", 400),
        ("http://good/version", "Host: bad\r\n", 200),
        ("http://bad/version", "Host: good\r\n", 421),
        ("http://good/version", "", 400),
    ] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {target} HTTP/1.1\r\n{fields}Connection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let answer = answer_within(LATENCY_MAX, &mut stream).await.unwrap();
        assert_eq!(answer, format!("HTTP/1.1 {status}"), "{request}");
    }
    // In HTTP/2, the Host field must match `:authority`.
    let mut normal = NormalClient::connect(address).await.0;
    for (host, status) in [("good", 200), ("bad", 400)] {
        let request = http::Request::get("http://good/version").header("host", host).body(Empty::new()).unwrap();
        assert_eq!(normal.send_request(request).await.unwrap().status(), status, "{host}");
    }
}

#[tokio::test]
async fn a_call_is_served_whatever_host_it_names() {
    let address = listen(ListenerLimits::default(), None).await;
    // Real clients send unusual authorities. etcd's Go client 3.5.0 sends the list of all endpoints. gRPC's C library
    // and etcdctl 3.5 send the path of a Unix socket.
    for (authority, host) in [("#initially=[127.0.0.1:2379]", ""), ("%2Frun%2Fetcd.sock", "here"), ("here", "there")] {
        let mut stream = connect_raw(address, &[]).await;
        let mut block = vec![0x83, 0x86];
        for (name, value) in
            [(&[0x04][..], PUT), (&[0x01], authority), (&[0x0f, 0x10], "application/grpc"), (&[0x0f, 0x17], host)]
        {
            block.extend(name);
            block.push(u8::try_from(value.len()).unwrap());
            block.extend(value.as_bytes());
        }
        stream.write_all(&frame(1, END_STREAM | END_HEADERS, 1, &block)).await.unwrap();
        let answer = tokio::time::timeout(LATENCY_MAX, try_answer_begins(&mut stream)).await;
        // HPACK encodes the status 200 as this one byte.
        assert_eq!(answer.expect("an answer begins").unwrap()[0], 0x88, "{authority}, {host}");
    }
}

#[tokio::test]
async fn oversized_headers_are_refused_and_the_next_request_is_served() {
    let address = listen(ListenerLimits::default(), None).await;
    let mut normal = NormalClient::connect(address).await;
    let huge = http::Request::post(format!("http://edge{PUT}"))
        .header("content-type", "application/grpc")
        .header("x-huge", "y".repeat(100 << 10))
        .body(Empty::new())
        .unwrap();
    match normal.0.send_request(huge).await {
        Ok(response) => assert_eq!(response.status(), http::StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE),
        Err(error) => assert!(!error.is_timeout(), "{error}"),
    }
    NormalClient::connect(address).await.is_served().await;

    let mut many = TcpStream::connect(address).await.unwrap();
    many.write_all(b"GET / HTTP/1.1\r\nHost: edge\r\n").await.unwrap();
    for n in 0..100_000 {
        if many.write_all(format!("x-{n}: y\r\n").as_bytes()).await.is_err() {
            break;
        }
    }
    let mut said = Vec::new();
    let _ = tokio::time::timeout(LATENCY_MAX, many.read_to_end(&mut said)).await.expect("it is refused at once");
    assert!(said.is_empty() || said.starts_with(b"HTTP/1.1 431 "), "{}", String::from_utf8_lossy(&said));
}

#[tokio::test]
async fn a_plain_request_on_a_tls_port_gets_an_explanation() {
    let dir = tempfile::tempdir().unwrap();
    let pair = self_signed(dir.path(), &["localhost".to_owned()], 1).unwrap();
    let address = listen(ListenerLimits::default(), Some(Acceptor::new(ServerOptions::new(pair)).unwrap())).await;
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"GET /health HTTP/1.1\r\nHost: edge\r\n\r\n").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut said = String::new();
    tokio::time::timeout(LATENCY_MAX, stream.read_to_string(&mut said)).await.unwrap().unwrap();
    assert!(said.starts_with("HTTP/1.0 400 Bad Request\r\n") && said.contains("https://"), "{said}");
}
