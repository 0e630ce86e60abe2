//! Tests what a port allows clients of HTTP/1.1, such as web pages.

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{Duration, timeout},
};

use crate::role::{Role, exchange, forebay, free_port};

#[tokio::test]
async fn a_web_page_cannot_call_grpc_past_the_host_whitelist() {
    let separate = format!("--listen-client-http-urls=http://127.0.0.1:{}", free_port());
    for (flag, refusal) in [("--host-whitelist=127.0.0.1", "HTTP/1.1 421 "), (&separate, "HTTP/1.1 415 ")] {
        let dir = tempfile::tempdir().unwrap();
        let member = Role::member(dir.path(), &dir.path().join("data"), "http", &[flag]);
        let put = "POST /etcdserverpb.KV/Put HTTP/1.1\r\nHost: rebound.example\r\nContent-Type: application/grpc\r\n\
                   Connection: close\r\nContent-Length: 8\r\n\r\n\0\0\0\0\x03\x0a\x01k";
        let response = exchange(TcpStream::connect(("127.0.0.1", member.port)).await.unwrap(), put).await;
        assert!(response.starts_with(refusal), "{response}");
    }
}

#[tokio::test]
async fn the_host_whitelist_does_not_refuse_the_checks_of_the_process_itself() {
    let dir = tempfile::tempdir().unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &["--host-whitelist=127.0.0.1"]);
    let get = "GET /forebay/v1/doctor HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n";
    let findings = exchange(TcpStream::connect(("127.0.0.1", member.port)).await.unwrap(), get).await;
    assert!(findings.contains("\"findings\":[") && !findings.contains("whitelist"), "{findings}");
}

#[tokio::test]
async fn a_url_that_is_given_for_grpc_and_for_http_serves_both() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
    let flags = ["client", "client-http"].map(|kind| format!("--listen-{kind}-urls=http://127.0.0.1:{port}"));
    let mut member = Role::member(dir.path(), &dir.path().join("data"), "http", &[&flags[0], &flags[1]]);
    member.port = port;
    assert_eq!(forebay(dir.path(), &format!("ctl --endpoints=127.0.0.1:{port} put key value")), Ok("OK\n".into()));
    let response = member.ask_plain("/version", "").await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
}

#[tokio::test]
async fn websockets_leave_the_limit_of_connections_to_other_clients() {
    const UPGRADE: &str = "GET /v3/watch HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                           Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    let dir = tempfile::tempdir().unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &[]);
    let flags = [format!("--endpoints=http://127.0.0.1:{}", member.port), "--max-connections=4".to_owned()];
    let gateway = Role::start_plain(dir.path(), "gateway", &flags);
    let mut websockets = Vec::new();
    for _ in 0..12 {
        let mut stream = TcpStream::connect(("127.0.0.1", gateway.port)).await.unwrap();
        stream.write_all(UPGRADE.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        timeout(Duration::from_secs(20), stream.read_exact(&mut status)).await.expect("it is accepted").unwrap();
        assert_eq!(&status, b"HTTP/1.1 101");
        websockets.push(stream);
    }
}
