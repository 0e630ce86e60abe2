//! Tests how the messages of a JSON stream are divided into the chunks of HTTP/1.1.

use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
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
