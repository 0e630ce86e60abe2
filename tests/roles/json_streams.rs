//! Tests how the messages of a JSON stream are divided into the chunks of HTTP/1.1, and how the stream ends.

use std::{path::Path, time::Duration};

use rustix::process::Signal;
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpSocket, TcpStream},
};

use crate::role::{Role, request};

async fn line(stream: &mut BufReader<TcpStream>) -> String {
    let mut line = String::new();
    assert!(stream.read_line(&mut line).await.unwrap() > 0, "the stream has ended");
    line.trim_end().to_owned()
}

/// etcd3gw, the client of OpenStack, parses each chunk as one JSON value.
#[tokio::test]
async fn each_message_of_a_watch_is_one_chunk() {
    let dir = tempfile::tempdir().unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &[]);
    let put = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "dmFs".repeat(100_000));
    assert!(member.ask_plain("/v3/kv/put", &put).await.starts_with("HTTP/1.1 200 "));
    let creates =
        r#"{"create_request":{"key":"Yg=="}}"#.repeat(5) + r#"{"create_request":{"key":"YQ==","start_revision":1}}"#;
    let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", member.port)).await.unwrap());
    stream.write_all(request("/v3/watch", &creates).as_bytes()).await.unwrap();
    while !line(&mut stream).await.is_empty() {}

    let mut results = Vec::new();
    for _ in 0..7 {
        let mut chunk = vec![0; usize::from_str_radix(&line(&mut stream).await, 16).unwrap()];
        stream.read_exact(&mut chunk).await.unwrap();
        assert_eq!(line(&mut stream).await, "");
        results.push(serde_json::from_slice::<Value>(&chunk).expect("one message")["result"].take());
    }
    assert!(results[..6].iter().all(|result| result["created"] == true));
    assert_eq!(results[6]["events"][0]["kv"]["value"].as_str().map(str::len), Some(400_000));
}

/// The chunk that ends a complete response.
const LAST_CHUNK: &str = "\r\n0\r\n\r\n";

/// Starts a member with more data than the buffers on a snapshot's way hold, and a gateway in front of it.
async fn large_member_and_gateway(dir: &Path) -> (Role, Role) {
    let member = Role::member(dir, &dir.join("data"), "http", &["--unsafe-no-fsync"]);
    let put = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "dmFs".repeat(400_000));
    for _ in 0..8 {
        assert!(member.ask_plain("/v3/kv/put", &put).await.starts_with("HTTP/1.1 200 "));
    }
    let args = [format!("--endpoints=127.0.0.1:{}", member.port), "--mirror=off".to_owned()];
    let gateway = Role::start_plain(dir, "gateway", &args);
    (member, gateway)
}

/// Downloads a snapshot from `role`. When it has begun, `stopping` gets a signal. Returns the end of the response.
async fn end_of_snapshot(role: &Role, stopping: &Role, signal: Signal) -> String {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(64 << 10).unwrap();
    let mut stream = BufReader::new(socket.connect(([127, 0, 0, 1], role.port).into()).await.unwrap());
    stream.write_all(request("/v3/maintenance/snapshot", "{}").as_bytes()).await.unwrap();
    assert_eq!(line(&mut stream).await, "HTTP/1.1 200 OK");
    stopping.signal(signal);
    tokio::time::sleep(Duration::from_millis(300)).await;
    let mut rest = String::new();
    stream.read_to_string(&mut rest).await.unwrap();
    rest.split_off(rest.len().saturating_sub(300))
}

#[tokio::test]
async fn a_snapshot_may_finish_after_sigterm() {
    let dir = tempfile::tempdir().unwrap();
    let (member, gateway) = large_member_and_gateway(dir.path()).await;
    for role in [&gateway, &member] {
        let end = end_of_snapshot(role, role, Signal::TERM).await;
        assert!(end.ends_with(LAST_CHUNK) && !end.contains(r#"{"error":"#), "{end}");
    }
}

#[tokio::test]
async fn a_snapshot_that_fails_does_not_look_complete() {
    let dir = tempfile::tempdir().unwrap();
    let (member, gateway) = large_member_and_gateway(dir.path()).await;
    let end = end_of_snapshot(&gateway, &member, Signal::KILL).await;
    assert!(!end.ends_with(LAST_CHUNK) && end.contains(r#"{"error":"#), "{end}");
}
