use std::sync::atomic::{AtomicBool, Ordering};

use ::http::{HeaderMap, HeaderValue, Version};
use futures::StreamExt as _;
use http_body_util::StreamBody;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

use super::*;

const WAIT_MAX: Duration = Duration::from_secs(10);

/// Echoes the body of a request. Some paths have a special behaviour.
async fn answer(request: Request<Body>) -> Response<Body> {
    let (head, body) = request.into_parts();
    match head.uri.path() {
        "/slow" => tokio::time::sleep(Duration::from_secs(5)).await,
        "/never" => std::future::pending().await,
        "/refused" => return Response::builder().status(403).body(Body::full("no")).unwrap(),
        "/stream" => {
            let pieces = futures::stream::iter(["a", "bc"]).map(|piece| Ok::<_, BoxError>(Frame::data(piece.into())));
            let trailers = HeaderMap::from_iter([("x-end".parse().unwrap(), HeaderValue::from_static("1"))]);
            let end = futures::stream::iter([Ok(Frame::trailers(trailers))]);
            return Response::new(Body::new(StreamBody::new(pieces.chain(end))));
        }
        "/endless" => {
            let first = futures::stream::iter([Ok::<_, BoxError>(Frame::data("first".into()))]);
            return Response::new(Body::new(StreamBody::new(first.chain(futures::stream::pending()))));
        }
        _ => {}
    }
    match body.collect().await {
        Ok(body) => Response::new(Body::full(body.to_bytes())),
        Err(error) => Response::builder().status(400).body(Body::full(error.to_string())).unwrap(),
    }
}

/// Returns a connection to a server, the server's task, and the notification that ends it.
fn connect() -> (DuplexStream, tokio::task::JoinHandle<io::Result<()>>, Arc<Notify>) {
    let (client, server) = duplex(1 << 20);
    let leaving = Arc::new(Notify::new());
    let told = leaving.clone();
    let serving = tokio::spawn(async move { serve(server, b"", WAIT_MAX, &told, answer).await });
    (client, serving, leaving)
}

/// Reads until the received data ends with `end`.
async fn until(client: &mut DuplexStream, end: &str) -> String {
    let mut said = Vec::new();
    while !said.ends_with(end.as_bytes()) {
        let text = String::from_utf8_lossy(&said).into_owned();
        assert!(client.read_buf(&mut said).await.unwrap() > 0, "it ended after {text:?}");
    }
    String::from_utf8(said).unwrap()
}

/// Sends a request and returns everything that the server sends, without the `Date` field.
async fn said_to(request: &str) -> String {
    let (mut client, _serving, _leaving) = connect();
    client.write_all(request.as_bytes()).await.unwrap();
    client.shutdown().await.unwrap();
    let mut said = String::new();
    client.read_to_string(&mut said).await.unwrap();
    said.lines().filter(|line| !line.starts_with("date: ")).map(|line| format!("{line}\n")).collect()
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_stays_open_and_a_head_that_has_begun_must_end() {
    let (mut client, serving, _leaving) = connect();
    for _ in 0..3 {
        client.write_all(b"POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\nhi\r\n").await.unwrap();
        assert!(until(&mut client, "hi").await.starts_with("HTTP/1.1 200 OK\r\n"));
        tokio::time::sleep(Duration::from_secs(3600)).await;
    }
    client.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
    let began = Instant::now();
    assert_eq!(serving.await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert_eq!(began.elapsed().as_secs(), WAIT_MAX.as_secs());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_half_closes_gets_its_response() {
    for request in [
        "GET /slow HTTP/1.1\r\n\r\n",
        "POST /slow HTTP/1.1\r\nContent-Length: 0\r\n\r\n",
        "POST /slow HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nX-Trailer: 1\r\n\r\n",
    ] {
        assert_eq!(said_to(request).await, "HTTP/1.1 200 OK\ncontent-length: 0\n\n", "{request}");
    }
    // The server does not wait for ever, because the client may be gone.
    let began = Instant::now();
    assert_eq!(said_to("GET /never HTTP/1.1\r\n\r\n").await, "");
    assert_eq!(began.elapsed().as_secs(), HALF_CLOSED.as_secs());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_half_closes_after_a_slow_body_gets_its_response() {
    let (client, server) = duplex(1 << 10);
    let slow = async |request: Request<Body>| {
        let body = request.into_body().collect().await.unwrap().to_bytes();
        tokio::time::sleep(Duration::from_secs(1)).await;
        Response::new(Body::full(body))
    };
    let send = async |mut client: DuplexStream| {
        client.write_all(b"POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\nh").await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        client.write_all(b"i").await.unwrap();
        client.shutdown().await.unwrap();
        until(&mut client, "\r\n\r\nhi").await
    };
    let leaving = Notify::new();
    let (served, _) = tokio::join!(serve(server, b"", WAIT_MAX, &leaving, slow), send(client));
    served.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_call_is_cancelled_as_soon_as_its_client_gives_up() {
    for (path, empty_line) in [("/never", ""), ("/endless", ""), ("/never", "\r\n"), ("/endless", "\r\n")] {
        let (mut client, serving, _leaving) = connect();
        client.write_all(format!("GET {path} HTTP/1.1\r\n\r\n{empty_line}").as_bytes()).await.unwrap();
        tokio::time::sleep(Duration::from_secs(3600)).await;
        assert!(!serving.is_finished());
        drop(client);
        let began = Instant::now();
        serving.await.unwrap().unwrap_err();
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}

#[tokio::test(start_paused = true)]
async fn no_lock_goes_to_a_client_that_has_closed_its_side() {
    for path in ["/v3/lock/lock", "/v3beta/election/campaign"] {
        for (closes_after, expected_calls) in [(None, 0), (Some(Duration::from_millis(20)), 1)] {
            let (mut client, server) = duplex(1 << 10);
            client
                .write_all(format!("POST {path} HTTP/1.1\r\nContent-Length: 2\r\n\r\n{{}}").as_bytes())
                .await
                .unwrap();
            let close = async {
                if let Some(delay) = closes_after {
                    tokio::time::sleep(delay).await;
                }
                client.shutdown().await.unwrap();
            };
            let mut calls = 0;
            let wait_for_lock = |_| {
                calls += 1;
                tokio::time::sleep(Duration::from_secs(1)).map(|()| Response::new(Body::empty()))
            };
            let leaving = Notify::new();
            let ((), served) = tokio::join!(biased; close, serve(server, b"", WAIT_MAX, &leaving, wait_for_lock));
            assert_eq!((served.unwrap_err().kind(), calls), (io::ErrorKind::UnexpectedEof, expected_calls), "{path}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_does_not_read_its_body_is_cancelled_too() {
    for (path, rest) in [("/never", ""), ("/never", "0\r\n\r\n"), ("/endless", "")] {
        let (mut client, serving, _leaving) = connect();
        let request = format!("POST {path} HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{{}}\r\n");
        for piece in [&request, rest] {
            client.write_all(piece.as_bytes()).await.unwrap();
            tokio::time::sleep(Duration::from_secs(60)).await;
        }
        assert!(!serving.is_finished());
        drop(client);
        timeout(Duration::from_millis(1), serving).await.expect(path).unwrap().unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn bodies_are_read_in_whatever_pieces_they_come() {
    let text = "x".repeat(5000);
    let chunked =
        format!("POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n1388;a=b\r\n{text}\r\n0\r\n\r\n");
    let stated = format!("POST / HTTP/1.1\r\nContent-Length: 5003\r\n\r\nabc{text}");
    for request in [chunked, stated] {
        for len in [1, 3, 1000, 10_000] {
            let (mut client, _serving, _leaving) = connect();
            for _ in 0..2 {
                for piece in request.as_bytes().chunks(len) {
                    client.write_all(piece).await.unwrap();
                    tokio::task::yield_now().await;
                }
                let said = until(&mut client, &text).await;
                assert!(said.starts_with("HTTP/1.1 200 OK\r\ncontent-length: 5003\r\n"), "{said}");
                assert!(said.contains("\r\n\r\nabcx"), "{said}");
            }
        }
    }
    for (body, reason) in [
        ("3\r\nab", "body is incomplete"),
        ("x\r\n", "malformed"),
        ("1\r\nabc\r\n", "malformed"),
        ("1\nx", "malformed"),
    ] {
        let said = said_to(&format!("POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{body}")).await;
        assert!(said.starts_with("HTTP/1.1 400 ") && said.contains(reason), "{body:?}: {said}");
    }
}

#[tokio::test(start_paused = true)]
async fn continue_is_sent_only_if_the_handler_reads_the_body() {
    let request = |path| format!("POST {path} HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n");
    let (mut client, _serving, _leaving) = connect();
    client.write_all(request("/").as_bytes()).await.unwrap();
    assert_eq!(until(&mut client, "\r\n\r\n").await, "HTTP/1.1 100 Continue\r\n\r\n");
    client.write_all(b"hi").await.unwrap();
    until(&mut client, "\r\n\r\nhi").await;
    // A client need not wait.
    client.write_all((request("/") + "ho").as_bytes()).await.unwrap();
    let said = until(&mut client, "\r\n\r\nho").await;
    assert!(!said.contains("connection: close"), "{said}");
    client.write_all(request("/refused").as_bytes()).await.unwrap();
    let said = until(&mut client, "no").await;
    assert!(said.starts_with("HTTP/1.1 403 Forbidden\r\n") && said.contains("connection: close\r\n"), "{said}");
}

#[tokio::test(start_paused = true)]
async fn response_framing_matches_what_the_client_supports() {
    for (request, expected) in [
        ("GET /stream HTTP/1.1\r\n\r\n", "HTTP/1.1 200 OK\ntransfer-encoding: chunked\n\n1\na\n2\nbc\n0\n\n"),
        (
            "GET /stream HTTP/1.1\r\nTE: trailers\r\n\r\n",
            "HTTP/1.1 200 OK\ntransfer-encoding: chunked\n\n1\na\n2\nbc\n0\nx-end: 1\n\n",
        ),
        ("GET /stream HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", "HTTP/1.0 200 OK\n\nabc\n"),
        ("HEAD /refused HTTP/1.1\r\n\r\n", "HTTP/1.1 403 Forbidden\ncontent-length: 2\n\n"),
        (
            "GET /refused HTTP/1.1\r\nConnection: close\r\n\r\n",
            "HTTP/1.1 403 Forbidden\ncontent-length: 2\nconnection: close\n\nno\n",
        ),
        (
            "GET /refused HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
            "HTTP/1.0 403 Forbidden\ncontent-length: 2\nconnection: keep-alive\n\nno\n",
        ),
    ] {
        assert_eq!(said_to(request).await, expected, "{request}");
    }
    let refused = said_to("{}\r\n").await;
    assert!(refused.starts_with("HTTP/1.1 400 Bad Request\n") && refused.contains("GET /health HTTP/1.1"), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn nothing_after_a_malformed_chunk_is_served() {
    let next = "POST / HTTP/1.1\r\nContent-Length: 6\r\n\r\nhidden";
    let said = said_to(&format!("POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n0\r\n\r\n{next}")).await;
    assert!(said.starts_with("HTTP/1.1 400 ") && !said.contains("hidden"), "{said}");
}

#[tokio::test(start_paused = true)]
async fn a_request_has_at_most_a_thousand_header_fields() {
    for (fields, status) in [(1_000, "HTTP/1.1 200 "), (1_001, "HTTP/1.1 431 ")] {
        let said = said_to(&format!("GET / HTTP/1.1\r\n{}\r\n", "a:\r\n".repeat(fields))).await;
        assert!(said.starts_with(status), "{said}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_unread_body_is_skipped_or_closes_the_connection() {
    for (len, is_lasting) in [(100_000, true), (10_000_000, false)] {
        let (client, _serving, _leaving) = connect();
        let (mut reader, mut writer) = tokio::io::split(client);
        let sending = tokio::spawn(async move {
            writer.write_all(format!("POST /refused HTTP/1.1\r\nContent-Length: {len}\r\n\r\n").as_bytes()).await?;
            writer.write_all(&vec![b'x'; len]).await?;
            writer.write_all(b"POST / HTTP/1.1\r\nContent-Length: 2\r\nConnection: close\r\n\r\nhi").await
        });
        let mut said = Vec::new();
        let _ = reader.read_to_end(&mut said).await;
        let said = String::from_utf8(said).unwrap();
        assert!(said.starts_with("HTTP/1.1 403 "), "{said}");
        assert_eq!(said.ends_with("\r\n\r\nhi"), is_lasting, "{said}");
        let (first_head, _) = said.split_once("\r\n\r\n").unwrap();
        assert_eq!(first_head.contains("connection: close"), !is_lasting, "{said}");
        let _ = sending.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_upload_may_go_on_for_a_limited_time() {
    let piece = "x".repeat(0x10000);
    for (framing, piece) in
        [("Content-Length: 1000000000", piece.clone()), ("Transfer-Encoding: chunked", format!("10000\r\n{piece}\r\n"))]
    {
        let (mut client, _serving, _leaving) = connect();
        client.write_all(format!("POST /refused HTTP/1.1\r\n{framing}\r\n\r\n").as_bytes()).await.unwrap();
        let began = Instant::now();
        while client.write_all(piece.as_bytes()).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        assert_eq!(began.elapsed().as_secs(), (DISCARD_MAX + LINGER).as_secs(), "{framing}");
        let said = until(&mut client, "no").await;
        assert!(said.starts_with("HTTP/1.1 403 ") && said.contains("connection: close"), "{said}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_upload_does_not_delay_the_shutdown() {
    let (mut client, _serving, leaving) = connect();
    client.write_all(b"POST /refused HTTP/1.1\r\nContent-Length: 1000000\r\n\r\n").await.unwrap();
    until(&mut client, "no").await;
    leaving.notify_one();
    let began = Instant::now();
    while client.write_all(b"x").await.is_ok() {
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    assert_eq!(began.elapsed().as_secs(), LINGER.as_secs());
}

#[tokio::test(start_paused = true)]
async fn shutdown_closes_idle_connections_and_finishes_open_requests() {
    let (mut client, serving, leaving) = connect();
    tokio::time::sleep(Duration::from_secs(1)).await;
    leaving.notify_one();
    serving.await.unwrap().unwrap();
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);

    let (mut client, serving, leaving) = connect();
    client.write_all(b"GET /slow HTTP/1.1\r\n\r\n").await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    leaving.notify_one();
    assert!(until(&mut client, "\r\n\r\n").await.contains("connection: close\r\n"));
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    drop(client);
    serving.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_hands_over_the_connection_and_its_buffered_bytes() {
    let (mut client, server) = duplex(1 << 10);
    let was_upgraded = Arc::new(AtomicBool::new(false));
    let notes = was_upgraded.clone();
    let handler = |request: Request<Body>| {
        assert_eq!(request.version(), Version::HTTP_11);
        let (upgrade, notes) = (request.extensions().get::<Upgrade>().cloned().unwrap(), notes.clone());
        tokio::spawn(async move {
            let mut connection = upgrade.upgraded().await.unwrap();
            let mut said = [0; 5];
            connection.read_exact(&mut said).await.unwrap();
            notes.store(said == *b"early", Ordering::SeqCst);
            connection.write_all(b"heard").await.unwrap();
        });
        std::future::ready(Response::builder().status(101).header("upgrade", "x").body(Body::empty()).unwrap())
    };
    client.write_all(b"GET / HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: x\r\n\r\nearly").await.unwrap();
    serve(server, b"", WAIT_MAX, &Notify::new(), handler).await.unwrap();
    let said = until(&mut client, "heard").await;
    assert!(said.starts_with("HTTP/1.1 101 Switching Protocols\r\n") && was_upgraded.load(Ordering::SeqCst), "{said}");
}
