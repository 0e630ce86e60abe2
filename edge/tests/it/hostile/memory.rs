//! Clients that occupy memory: with long responses that they do not read, and long requests that do not end.

use std::convert::Infallible;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_responses_stay_within_the_memory_budget() {
    let limits = ListenerLimits {
        max_answer_bytes: 3 * LONG,
        answer_timeout: Duration::from_secs(2),
        ..ListenerLimits::default()
    };
    let address = listen(limits, None).await;
    let mut greedy = connect_raw(address, &NO_WINDOW).await;
    let calls: Vec<u8> = (0..50).flat_map(|n| call(2 * n + 1, RANGE)).collect();
    greedy.write_all(&calls).await.unwrap();
    answer_begins(&mut greedy).await;
    let mut normal = NormalClient::connect(address).await;
    // Small requests are always served. A range is refused at first, because the budget is used up. It is served
    // after the stalled client has timed out.
    let started = Instant::now();
    let mut refused = 0;
    loop {
        normal.is_served().await;
        match normal.call(RANGE).await {
            Code::Ok if refused > 0 => break,
            Code::Ok => {}
            code => {
                assert_eq!(code, Code::ResourceExhausted);
                refused += 1;
            }
        }
        assert!(started.elapsed() < Duration::from_secs(20), "after {refused} refusals");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(ends_within(Duration::from_secs(5), &mut greedy).await, "it is cut when others want its memory");
}

/// Reads a stream's response up to the given length. Returns false if the request is refused.
async fn answer_brings(stream: &mut TcpStream, id: u32, len: usize) -> bool {
    let mut came = 0;
    while came < len {
        let mut header = [0; 9];
        stream.read_exact(&mut header).await.unwrap();
        let [a, b, c, kind, flags, id_a, id_b, id_c, id_d] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        stream.read_exact(&mut payload).await.unwrap();
        if u32::from_be_bytes([id_a, id_b, id_c, id_d]) != id {
            continue;
        }
        match kind {
            0 => came += payload.len(),
            _ if flags & END_STREAM != 0 => return false,
            _ => {}
        }
    }
    true
}

#[tokio::test]
async fn a_response_with_one_unread_byte_still_holds_its_memory() {
    let patience = Duration::from_secs(60);
    let address = listen(
        ListenerLimits { max_answer_bytes: 8 * LONG, answer_timeout: patience, ..ListenerLimits::default() },
        None,
    )
    .await;
    let all_but_a_byte = u32::try_from(LONG - 1).unwrap().to_be_bytes();
    let mut greedy = connect_raw(address, &[&[0, 4], &all_but_a_byte[..]].concat()).await;
    greedy.write_all(&frame(8, 0, 0, &0x7000_0000_u32.to_be_bytes())).await.unwrap();
    let mut brought = 0;
    for n in 0..12 {
        greedy.write_all(&call(2 * n + 1, RANGE)).await.unwrap();
        brought += usize::from(answer_brings(&mut greedy, 2 * n + 1, LONG - 1).await);
    }
    assert_eq!(brought, 8);
    let mut normal = NormalClient::connect(address).await;
    assert_eq!(normal.call(RANGE).await, Code::ResourceExhausted);
    drop(greedy);
    let again = async { while normal.call(RANGE).await != Code::Ok {} };
    tokio::time::timeout(LATENCY_MAX, again).await.expect("who has gone gives everything back");
}

#[tokio::test]
async fn only_reads_are_refused_for_lack_of_memory_after_they_ran() {
    const ANSWER: usize = 20 << 10;
    let answer = |request: Request| async move {
        let len = if request.uri().path() == "/greedy" { LONG } else { ANSWER };
        let bytes = Bytes::from(vec![0; len]);
        match listener::is_grpc(&request) {
            true => grpc::reply(bytes),
            false => Response::new(Body::full(bytes)),
        }
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let patience = Duration::from_secs(60);
    let limits = ListenerLimits { max_answer_bytes: 8 * LONG, answer_timeout: patience, ..ListenerLimits::default() };
    tokio::spawn(serve(listener, answer, limits, Drain::default(), Duration::from_secs(1)));
    let mut greedy = connect_raw(address, &NO_WINDOW).await;
    for n in 0..8 {
        greedy.write_all(&call(2 * n + 1, "/greedy")).await.unwrap();
        answer_begins(&mut greedy).await;
    }
    let mut normal = NormalClient::connect(address).await;
    for (path, code) in [
        (RANGE, Code::ResourceExhausted),
        ("/v3electionpb.Election/Leader", Code::ResourceExhausted),
        ("/etcdserverpb.KV/Txn", Code::Ok),
        ("/v3lockpb.Lock/Lock", Code::Ok),
        ("/etcdserverpb.KV/DeleteRange", Code::Ok),
    ] {
        assert_eq!(normal.call(path).await, code, "{path}");
    }
    for (request, status) in [
        ("POST /v3/kv/range", 429),
        ("GET /metrics", 429),
        ("POST /v3/kv/txn", 200),
        ("POST /v3beta/kv/txn", 200),
        ("POST /v3/lease/grant", 200),
    ] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let head = format!("{request} HTTP/1.1\r\nHost: edge\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{{}}");
        stream.write_all(head.as_bytes()).await.unwrap();
        let answer = answer_within(LATENCY_MAX, &mut stream).await.unwrap();
        assert_eq!(answer, format!("HTTP/1.1 {status}"), "{request}");
    }
}

/// An HTTP/1.1 request that announces a long value, and sends a part of it.
async fn put_a_part(address: SocketAddr, part: usize) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = "POST /v3/kv/put HTTP/1.1\r\nHost: edge\r\nContent-Length: 4000000\r\n\r\n{\"value\":\"";
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.write_all(&vec![b'A'; part]).await.unwrap();
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_as_json_that_never_end_take_no_more_than_their_budget() {
    let limits = ListenerLimits {
        max_answer_bytes: 1 << 20,
        answer_timeout: Duration::from_secs(2),
        ..ListenerLimits::default()
    };
    let front =
        HttpHandler::new(Api::new(JsonPutService), Arc::new(HealthyProbes), HttpOptions::default(), &Registry::new())
            .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let serving = move |request| {
        let front = front.clone();
        async move { front.client(request).await }
    };
    let port = Port::new(listener, None);
    tokio::spawn(serve(port, serving, limits, Drain::default(), Duration::from_secs(1)));
    let mut slow = put_a_part(address, 700 << 10).await;
    assert_eq!(answer_within(Duration::from_millis(300), &mut slow).await, None, "it is waited for");
    let short =
        b"POST /v3/kv/put HTTP/1.1\r\nHost: edge\r\nConnection: close\r\nContent-Length: 12\r\n\r\n{\"key\":\"YQ\"}";
    let started = Instant::now();
    let mut refused = 0;
    loop {
        // Small requests are always served.
        let mut normal = TcpStream::connect(address).await.unwrap();
        normal.write_all(short).await.unwrap();
        assert_eq!(answer_within(LATENCY_MAX, &mut normal).await.as_deref(), Some("HTTP/1.1 200"));
        let mut another = put_a_part(address, 700 << 10).await;
        match answer_within(Duration::from_millis(300), &mut another).await {
            None if refused > 0 && ends_within(Duration::from_millis(100), &mut slow).await => break,
            None => {}
            Some(answer) => {
                assert_eq!(answer, "HTTP/1.1 429");
                refused += 1;
            }
        }
        assert!(started.elapsed() < Duration::from_secs(20), "after {refused} refusals");
    }
    assert!(ends_within(Duration::from_secs(5), &mut slow).await, "it is cut when others want its memory");
}

/// Starts a gRPC call that announces a long message and sends only a part of it. The task returns the call's status
/// code, or `None` if the connection ends.
async fn send_partial_message(address: SocketAddr, part: usize) -> tokio::task::JoinHandle<Option<Code>> {
    let stream = TcpStream::connect(address).await.unwrap();
    let (mut sender, connection) =
        http2::Builder::new(TokioExecutor::new()).handshake(TokioIo::new(stream)).await.unwrap();
    let begun = [&grpc::prefix(2 << 20)[..], &vec![0; part]].concat();
    let begun = futures::stream::iter([Ok::<_, Infallible>(http_body::Frame::data(Bytes::from(begun)))]);
    let body = StreamBody::new(begun.chain(futures::stream::pending()));
    let request = http::Request::post(format!("http://edge{PUT}")).header("content-type", "application/grpc");
    let answer = sender.send_request(request.body(body).unwrap());
    tokio::spawn(async move {
        let (_connection, _sender) = (tokio::spawn(connection), sender);
        let answer = answer.await.ok()?;
        Some(Code::from_bytes(answer.headers().get("grpc-status")?.as_bytes()))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_long_requests_of_a_connection_take_turns_and_stalled_ones_pass_theirs_on() {
    const LEN: usize = 1 << 20;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    // The server has room for 40 requests, and is slower than the network.
    static ROOM: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(40);
    let slow = |request| async {
        let read = grpc::unary_bytes(request, 2 * LEN).await;
        let room = ROOM.try_acquire().map_err(|_| Status::resource_exhausted("no room"));
        tokio::time::sleep(Duration::from_millis(300)).await;
        read.and(room).map_or_else(grpc::refuse, |_| grpc::reply_message(&PutResponse::default()))
    };
    let limits = ListenerLimits { max_answer_bytes: 16 << 20, ..ListenerLimits::default() };
    tokio::spawn(serve(listener, slow, limits, Drain::default(), Duration::from_secs(1)));
    let stream = TokioIo::new(TcpStream::connect(address).await.unwrap());
    let (mut sender, connection) = http2::Builder::new(TokioExecutor::new()).handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let message = grpc::framed(&vec![0; LEN]);
    let mut send = |len: usize| {
        let data = futures::stream::iter([Ok::<_, Infallible>(http_body::Frame::data(message.slice(..len)))]);
        let stall = futures::stream::pending().take(usize::from(len < message.len()));
        let request = http::Request::post(format!("http://edge{PUT}")).header("content-type", "application/grpc");
        sender.send_request(request.body(StreamBody::new(data.chain(stall))).unwrap())
    };
    let _stalled: Vec<_> = (0..4).map(|_| send(100)).collect();
    let calls = futures::future::join_all((0..100).map(|_| send(message.len())));
    for response in tokio::time::timeout(Duration::from_secs(30), calls).await.expect("all have their turn") {
        assert_eq!(grpc::code(response.unwrap().headers()), None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_never_end_take_no_more_than_their_budget() {
    let limits = ListenerLimits {
        max_answer_bytes: 1 << 20,
        answer_timeout: Duration::from_secs(2),
        ..ListenerLimits::default()
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let reading = |request| async {
        let read = grpc::unary_bytes(request, 2 << 20).await;
        read.map_or_else(grpc::refuse, |_| grpc::reply_message(&PutResponse::default()))
    };
    tokio::spawn(serve(listener, reading, limits, Drain::default(), Duration::from_secs(1)));
    let mut slow = send_partial_message(address, 700 << 10).await;
    assert!(tokio::time::timeout(Duration::from_millis(300), &mut slow).await.is_err(), "it is waited for");
    let started = Instant::now();
    let mut refused = 0;
    loop {
        let mut another = send_partial_message(address, 700 << 10).await;
        match tokio::time::timeout(Duration::from_millis(300), &mut another).await {
            Err(_) if refused > 0 && slow.is_finished() => break,
            Err(_) => another.abort(),
            Ok(answer) => {
                assert_eq!(answer.unwrap(), Some(Code::ResourceExhausted));
                refused += 1;
            }
        }
        assert!(started.elapsed() < Duration::from_secs(20), "after {refused} refusals");
    }
    let cut = tokio::time::timeout(Duration::from_secs(5), slow).await.expect("it is cut when others want its memory");
    assert_eq!(cut.unwrap(), None);
}
