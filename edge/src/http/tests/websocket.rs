use std::{assert_matches, time::Duration};

use ::http::HeaderName;
use futures::{SinkExt as _, StreamExt as _};
use tokio::{io::DuplexStream, sync::Notify, time::timeout};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Error, Message,
        client::IntoClientRequest as _,
        protocol::{
            Role, WebSocketConfig,
            frame::{
                Frame,
                coding::{Data, OpCode},
            },
        },
    },
};

use super::*;

/// Connects to a server in this process.
fn connect(front: HttpHandler) -> DuplexStream {
    connect_with(front, RequestMemory::default())
}

fn connect_with(front: HttpHandler, memory: RequestMemory) -> DuplexStream {
    let (ours, theirs) = tokio::io::duplex(64 << 10);
    tokio::spawn(async move {
        let answer = |mut request: Request| {
            let front = front.clone();
            request.extensions_mut().insert(memory.clone());
            async move { front.client(request).await }
        };
        let _ = crate::http1::serve(theirs, b"", Duration::from_secs(10), &Notify::new(), answer).await;
    });
    ours
}

async fn open(
    front: &HttpHandler,
    path: &str,
    fields: &[(&'static str, &'static str)],
) -> Result<(WebSocketStream<DuplexStream>, HeaderMap), Error> {
    let mut handshake = format!("ws://here:2379{path}").into_client_request()?;
    for (name, value) in fields {
        handshake.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    let (socket, response) = tokio_tungstenite::client_async(handshake, connect(front.clone())).await?;
    Ok((socket, response.headers().clone()))
}

async fn text(socket: &mut WebSocketStream<DuplexStream>) -> String {
    match socket.next().await {
        Some(Ok(Message::Text(text))) => text.to_string(),
        other => panic!("a text was due, not {other:?}"),
    }
}

#[tokio::test]
async fn a_watch_takes_values_and_answers_lines() {
    let (front, _) = front();
    let (mut socket, _) = open(&front, "/v3/watch", &[]).await.unwrap();
    socket.send(Message::text(r#"{"create_request":{"start_revision":1}}"#)).await.unwrap();
    assert_eq!(text(&mut socket).await, r#"{"result":{"header":{"revision":"1"},"created":true}}"#);
    socket.send(Message::binary(r#"{"progress_request":{}}"#)).await.unwrap();
    assert_eq!(text(&mut socket).await, r#"{"result":{"watch_id":"-1"}}"#);
    socket.send(Message::text(r#"{"cancel_request":{}}"#)).await.unwrap();
    assert_eq!(text(&mut socket).await, r#"{"error":{"code":10,"message":"cancelled"}}"#);
    assert_matches!(socket.next().await, Some(Ok(Message::Close(_))) | None);
}

#[tokio::test]
async fn a_websocket_and_a_draining_listener_wait_for_the_close_frame_of_the_client() {
    use crate::listener::{Drain, ListenerLimits, serve};
    let (listener, drain) = (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), Drain::default());
    let (stream, (front, _)) = (tokio::net::TcpStream::connect(listener.local_addr().unwrap()), front());
    let service = move |request| {
        let front = front.clone();
        async move { front.client(request).await }
    };
    let mut served =
        tokio::spawn(serve(listener, service, ListenerLimits::default(), drain.clone(), Duration::from_secs(60)));
    let (mut socket, _) =
        tokio_tungstenite::client_async("ws://here/v3/kv/range", stream.await.unwrap()).await.unwrap();
    socket.send(Message::text(r#"{"key":"YQ=="}"#)).await.unwrap();
    drain.start();
    for _ in 0..3 {
        assert!(timeout(Duration::from_millis(100), &mut served).await.is_err(), "the response is still unread");
        socket.send(Message::Ping(Default::default())).await.expect("a ping causes no reset");
    }
    assert_matches!(socket.next().await, Some(Ok(Message::Text(_))));
    while socket.next().await.is_some() {}
    timeout(Duration::from_secs(5), served).await.expect("the listener ends with the websocket").unwrap();
}

#[tokio::test]
async fn a_close_frame_of_the_client_is_answered() {
    let (front, _) = front();
    let (mut socket, _) = open(&front, "/v3/watch", &[]).await.unwrap();
    socket.close(None).await.unwrap();
    assert_matches!(socket.next().await, Some(Ok(Message::Close(_))));
}

#[tokio::test(start_paused = true)]
async fn a_close_is_noticed_while_the_call_reads_no_values() {
    let (mut socket, _) = open(&front().0, "/v3/watch", &[("grpc-metadata-hangs", "yes")]).await.unwrap();
    for _ in 0..10 {
        socket.send(Message::text(r#"{"create_request":{}}"#)).await.unwrap();
    }
    socket.close(None).await.unwrap();
    assert_matches!(timeout(Duration::from_secs(2), socket.next()).await, Ok(Some(Ok(Message::Close(_)))));
}

#[tokio::test(start_paused = true)]
async fn a_close_does_not_overtake_the_values_before_it() {
    let (mut socket, _) = open(&front().0, "/v3/watch", &[]).await.unwrap();
    for _ in 0..20 {
        socket.feed(Message::text(r#"{"create_request":{}}"#)).await.unwrap();
    }
    socket.close(None).await.unwrap();
    for _ in 0..19 {
        assert!(text(&mut socket).await.contains("created"));
    }
}

#[tokio::test]
async fn a_long_response_is_one_message_of_short_frames() {
    let (mut socket, _) = open(&front().0, "/v3/kv/range", &[]).await.unwrap();
    let key = "YWJj".repeat(50_000);
    socket.send(Message::text(format!(r#"{{"key":"{key}"}}"#))).await.unwrap();
    let short_frames = WebSocketConfig::default().max_frame_size(Some(64 << 10));
    let mut socket = WebSocketStream::from_raw_socket(socket.into_inner(), Role::Client, Some(short_frames)).await;
    assert!(text(&mut socket).await == format!(r#"{{"kvs":[{{"key":"{key}"}}],"count":"1"}}"#));
}

#[tokio::test]
async fn a_unary_call_starts_when_its_value_has_arrived() {
    let (front, _) = front();
    let (mut socket, _) = open(&front, "/v3beta/kv/range", &[]).await.unwrap();
    socket.send(Message::text(r#"{"key":"YQ=="}"#)).await.unwrap();
    assert_eq!(text(&mut socket).await, r#"{"kvs":[{"key":"YQ=="}],"count":"1"}"#);
    let (mut socket, _) = open(&front, "/v3/nothing", &[]).await.unwrap();
    assert_eq!(text(&mut socket).await, r#"{"code":5,"message":"Not Found"}"#);
}

#[tokio::test(start_paused = true)]
async fn unread_responses_keep_their_memory_reserved() {
    for path in ["/v3/election/leader", "/v3/election/observe"] {
        let memory = RequestMemory::with_budget(2 << 20);
        let handshake = format!("ws://here:2379{path}").into_client_request().unwrap();
        let connection = connect_with(front().0, memory.clone());
        let (mut socket, _) = tokio_tungstenite::client_async(handshake, connection).await.unwrap();
        socket.send(Message::text("{}")).await.unwrap();
        // The clock is paused, so it jumps ahead when all tasks wait.
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        assert!(memory.taken() >= 3 * LONG, "{path}");
        assert!(text(&mut socket).await.len() > LONG);
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        assert_eq!(memory.taken(), 0, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_longest_message_keeps_its_memory_reserved() {
    let memory = RequestMemory::with_budget(4 << 20);
    let handshake = "ws://here:2379/v3/watch".into_client_request().unwrap();
    let connection = connect_with(front().0, memory.clone());
    let (mut socket, _) = tokio_tungstenite::client_async(handshake, connection).await.unwrap();
    let fragment = |data, text: Vec<u8>, is_final| Message::Frame(Frame::message(text, OpCode::Data(data), is_final));
    socket.send(fragment(Data::Text, vec![b' '; 1 << 20], false)).await.unwrap();
    socket.send(Message::Ping("between".into())).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(memory.taken() > 900 << 10, "{}", memory.taken());
    socket.send(fragment(Data::Continue, b"{}".to_vec(), true)).await.unwrap();
    socket.send(fragment(Data::Text, [&b"{}"[..], &[b' '; 1 << 10]].concat(), true)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(memory.taken() <= 1 << 20, "{}", memory.taken());
    drop(socket);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(memory.taken(), 0);
}

#[tokio::test(start_paused = true)]
async fn pings_are_not_read_while_their_pongs_are_unread() {
    let (mut socket, _) = open(&front().0, "/v3/watch", &[]).await.unwrap();
    let mut sent = 0;
    while let Ok(result) = timeout(Duration::from_secs(1), socket.send(Message::Ping(vec![0; 125].into()))).await {
        result.unwrap();
        sent += 1;
        assert!(sent < 2_000, "the buffers of the connection hold about 1,000");
    }
    for _ in 0..sent {
        assert!(timeout(Duration::from_secs(1), socket.next()).await.unwrap().unwrap().unwrap().is_pong());
    }
}

#[tokio::test]
async fn a_token_comes_as_a_cookie_a_subprotocol_or_a_header() {
    let (front, echo) = front();
    let cases: [(&[(&'static str, &'static str)], &str); 4] = [
        (&[("authorization", "abc.1")], "abc.1"),
        (&[("sec-websocket-protocol", "Bearer, abc.1")], "Bearer abc.1"),
        (&[("cookie", "a=b; token=xyz")], "Bearer xyz"),
        (&[("cookie", "token=xyz"), ("origin", "http://page"), ("accept", "no")], "Bearer xyz"),
    ];
    for (fields, token) in cases {
        let (mut socket, headers) = open(&front, "/v3/kv/range", fields).await.unwrap();
        let echoed = headers.get("sec-websocket-protocol").map(|protocol| protocol.to_str().unwrap());
        assert_eq!(echoed, fields[0].0.starts_with("sec").then_some("Bearer"));
        socket.send(Message::text(r#"{"key":"YQ=="}"#)).await.unwrap();
        text(&mut socket).await;
        let (_, metadata) = echo.calls.lock().unwrap().pop().unwrap();
        assert_eq!(metadata["authorization"], token);
        assert_eq!(metadata.contains_key("grpcgateway-origin"), fields.len() == 3);
        assert!(!metadata.contains_key("grpcgateway-accept"));
    }
}

#[tokio::test]
async fn the_agent_and_the_metadata_of_the_handshake_reach_the_call() {
    let (front, echo) = front();
    let fields = [("user-agent", "page/1"), ("grpc-metadata-x-client", "team"), ("x-forwarded-for", "192.0.2.1")];
    let (mut socket, _) = open(&front, "/v3/kv/range", &fields).await.unwrap();
    socket.send(Message::text(r#"{"key":"YQ=="}"#)).await.unwrap();
    text(&mut socket).await;
    let (_, metadata) = echo.calls.lock().unwrap().pop().unwrap();
    assert_eq!([&metadata["grpcgateway-user-agent"], &metadata["x-client"]], ["page/1", "team"]);
    assert_eq!(metadata["x-forwarded-for"], "192.0.2.1");
}

#[tokio::test]
async fn an_invalid_handshake_is_refused() {
    let (front, _) = front();
    let handshake = |method: Method, version: &str, key: &str| {
        let mut request = get("/v3/watch");
        *request.method_mut() = method;
        for (name, value) in [
            ("connection", "keep-alive, Upgrade"),
            ("upgrade", "WebSocket"),
            ("sec-websocket-version", version),
            ("sec-websocket-key", key),
        ] {
            request = with_header(request, name, value);
        }
        request
    };
    let key = "AAAAAAAAAAAAAAAAAAAAAA==";
    for (method, version, key, status) in [
        (Method::POST, "13", key, 405),
        (Method::GET, "12", key, 400),
        (Method::GET, "13", "", 400),
        (Method::GET, "13", "AAAA", 400),
        (Method::GET, "13", "!", 400),
    ] {
        let answer = ask(&front, handshake(method, version, key)).await;
        assert_eq!((answer.status.as_u16(), answer.header("sec-websocket-version")), (status, Some("13")));
    }
    let answer = ask(&front, handshake(Method::GET, "13", key)).await;
    assert_eq!(
        (answer.status.as_u16(), answer.header("sec-websocket-accept")),
        (101, Some("ICX+Yqv66kxgM0FcWaLWlFLwTAI="))
    );
}

#[tokio::test]
async fn websockets_are_limited_and_a_closed_one_makes_room() {
    let (front, _) = front_with(HttpOptions { max_websockets: 1, ..HttpOptions::default() }, FakeProbes::default());
    let (mut first, _) = open(&front, "/v3/watch", &[]).await.unwrap();
    assert_matches!(open(&front, "/v3/watch", &[]).await, Err(Error::Http(response)) if response.status() == 503);
    first.close(None).await.unwrap();
    while first.next().await.is_some() {}
    let mut second = open(&front, "/v3/watch", &[]).await;
    while second.is_err() {
        tokio::task::yield_now().await;
        second = open(&front, "/v3/watch", &[]).await;
    }
}

#[tokio::test]
async fn a_message_beyond_the_limit_ends_the_websocket() {
    let (front, _) =
        front_with(HttpOptions { max_message_bytes: 1000, ..HttpOptions::default() }, FakeProbes::default());
    let (mut socket, _) = open(&front, "/v3/watch", &[]).await.unwrap();
    socket.send(Message::text("[".repeat(4001))).await.unwrap();
    assert_matches!(socket.next().await, Some(Ok(Message::Close(Some(_)))));

    // This one does not fit into the connection's buffer, so the client is still sending when it is refused.
    let (mut socket, _) = open(&front, "/v3/watch", &[]).await.unwrap();
    socket.send(Message::text("[".repeat(4_000_000))).await.unwrap();
    let Some(Ok(Message::Close(Some(close)))) = socket.next().await else { panic!("no Close frame") };
    let reason = "grpc: received message larger than max (4000000 vs. 1000)";
    assert_eq!((u16::from(close.code), close.reason.as_str()), (1009, reason));
}

#[tokio::test]
async fn a_page_of_a_refused_origin_gets_no_websocket() {
    let origins = Origins::Listed(Vec::new());
    let (front, _) = front_with(HttpOptions { origins, ..HttpOptions::default() }, FakeProbes::default());
    let refused = open(&front, "/v3/watch", &[("origin", "http://evil.example")]).await;
    assert_matches!(refused, Err(Error::Http(response)) if response.status() == 403);
}
