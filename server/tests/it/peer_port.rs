//! Requests to a member's peer port that no member of its cluster would send.

use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_proto::{
    etcdserverpb::{InternalRaftRequest, MemberAddRequest, MemberAddResponse, RequestHeader},
    raftpb,
};
use http::{HeaderMap, Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use prost::Message as _;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    time::timeout,
};

use crate::{
    cluster::Cluster,
    support::{eventually, put},
};

/// Sends a request with this raw body to a member's peer port.
pub async fn peer_request(
    url: &str,
    method: Method,
    path: &str,
    headers: &HeaderMap,
    body: Bytes,
) -> (StatusCode, String) {
    let uri: Uri = url.parse().unwrap();
    let stream = TcpStream::connect(uri.authority().unwrap().as_str()).await.unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let mut request = Request::new(Full::new(body));
    (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) =
        (method, path.parse().unwrap(), headers.clone());
    request.headers_mut().insert("host", "peer".parse().unwrap());
    let (parts, body) = sender.send_request(request).await.unwrap().into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    (parts.status, String::from_utf8(body.to_vec()).unwrap())
}

pub fn headers(cluster_id: u64, changes: &[(&'static str, &str)]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in [
        ("x-server-from", "77"),
        ("x-server-version", "3.7.1"),
        ("x-min-cluster-version", "3.0.0"),
        ("x-etcd-cluster-id", &format!("{cluster_id:x}")),
    ] {
        headers.insert(name, value.parse().unwrap());
    }
    for (name, value) in changes {
        headers.insert(*name, value.parse().unwrap());
    }
    headers
}

/// Returns the body of a request with a snapshot at entry 1000, whose db file is invalid.
fn with_invalid_db(mut message: raftpb::Message) -> Bytes {
    let metadata = raftpb::SnapshotMetadata {
        conf_state: Some(raftpb::ConfState { voters: vec![message.to()], ..Default::default() }),
        index: Some(1000),
        term: Some(9),
    };
    message.snapshot = Some(raftpb::Snapshot { data: None, metadata: Some(metadata) });
    let mut body = BytesMut::new();
    body.put_u64(message.encoded_len() as u64);
    message.encode(&mut body).unwrap();
    body.put_slice(&[7; 10_000]);
    body.freeze()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_snapshot_of_a_later_leader_ends_a_transfer_that_hangs() {
    let cluster = Cluster::start(1, |_| {}).await;
    let (node, url) = (&cluster.nodes[0], &cluster.urls[0]);
    let fine = headers(node.member.cluster_id(), &[]);
    let body = |term| {
        let (kind, to) = (raftpb::MessageType::MsgSnap as i32, node.member.id());
        let message = raftpb::Message { r#type: Some(kind), to: Some(to), from: Some(77), ..Default::default() };
        with_invalid_db(raftpb::Message { term: Some(term), ..message })
    };
    let fields: String = fine.iter().map(|(name, value)| format!("{name}: {}\r\n", value.to_str().unwrap())).collect();
    let head = format!("POST /raft/snapshot HTTP/1.1\r\nhost: peer\r\n{fields}content-length: 1000000\r\n\r\n");
    let mut hanging = TcpStream::connect(url.trim_start_matches("http://")).await.unwrap();
    hanging.write_all(&[head.as_bytes(), &body(9)].concat()).await.unwrap();
    let file = node.path().join("member/snap/tmp.00000000000003e8.snap.db");
    eventually("the transfer to begin", || async { file.exists() }).await;

    for (term, reason) in
        [(8, "another snapshot"), (9, "another snapshot"), (10, "no valid meta page"), (9, "no valid meta page")]
    {
        let (_, text) = peer_request(url, Method::POST, "/raft/snapshot", &fine, body(term)).await;
        assert!(text.contains(reason), "term {term}: {text}");
    }
}

/// Answers one request to a peer that has no streams, and that knows `removed` as removed. Returns a posted message.
async fn answer_as_peer(stream: TcpStream, removed: u64) -> Option<raftpb::Message> {
    let (mut stream, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") {
        stream.read_line(&mut head).await.ok().filter(|len| *len > 0)?;
    }
    let len = head.strip_prefix("POST /raft ")?.lines().find_map(|line| line.strip_prefix("content-length: "))?;
    let mut body = vec![0; len.parse().unwrap()];
    stream.read_exact(&mut body).await.ok()?;
    let message = raftpb::Message::decode(&body[..]).unwrap();
    let (status, text) = match message.from() == removed {
        true => ("403 Forbidden", "cannot process message from removed member"),
        false => ("204 No Content", ""),
    };
    let response = format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{text}", text.len());
    stream.write_all(response.as_bytes()).await.ok()?;
    Some(message)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_keeps_running_if_the_sender_of_a_request_that_it_passes_on_was_removed() {
    const REMOVED: u64 = 77;
    let cluster = Cluster::start(1, |config| config.election_timeout = Duration::from_secs(10)).await;
    let (node, listener) = (&cluster.nodes[0], TcpListener::bind("127.0.0.1:0").await.unwrap());
    let peer_ur_ls = vec![format!("http://{}", listener.local_addr().unwrap())];
    let add = MemberAddRequest { peer_ur_ls, is_learner: false };
    let added: MemberAddResponse = node.call("/etcdserverpb.Cluster/MemberAdd", &add).await.unwrap();
    let message = |kind: raftpb::MessageType, from| raftpb::Message {
        r#type: Some(kind as i32),
        to: Some(node.member.id()),
        from: Some(from),
        ..Default::default()
    };
    let entry = raftpb::Entry { data: Some(Bytes::from_static(b"12345678")), ..Default::default() };
    for message in [
        raftpb::Message { term: Some(100), ..message(raftpb::MessageType::MsgHeartbeat, added.member.unwrap().id) },
        raftpb::Message { entries: vec![entry], ..message(raftpb::MessageType::MsgReadIndex, REMOVED) },
    ] {
        let (fine, body) = (headers(node.member.cluster_id(), &[]), message.encode_to_vec().into());
        assert_eq!(peer_request(&cluster.urls[0], Method::POST, "/raft", &fine, body).await.0, 204);
    }
    let refused = async {
        loop {
            let posted = answer_as_peer(listener.accept().await.unwrap().0, REMOVED).await;
            if posted.is_some_and(|message| message.from() == REMOVED) {
                return;
            }
        }
    };
    timeout(Duration::from_secs(20), refused).await.unwrap();
    timeout(Duration::from_secs(1), node.member.ended()).await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn hostile_and_lost_peers_are_refused_and_change_nothing() {
    let cluster = Cluster::start(3, |_| {}).await;
    let node = &cluster.nodes[0];
    node.put(put("a", "1")).await.unwrap();
    let url = &cluster.urls[0];
    let (cluster_id, own, other) = (node.member.cluster_id(), node.member.id(), cluster.nodes[1].member.id());
    let fine = headers(cluster_id, &[]);
    let message = |to: u64, kind: raftpb::MessageType| raftpb::Message {
        r#type: Some(kind as i32),
        to: Some(to),
        from: Some(other),
        term: Some(1 << 60),
        index: Some(u64::MAX),
        commit: Some(u64::MAX),
        ..Default::default()
    };
    let post = |headers: HeaderMap, body: Vec<u8>| async move {
        peer_request(url, Method::POST, "/raft", &headers, body.into()).await
    };

    let (status, text) = post(headers(cluster_id + 1, &[]), vec![]).await;
    assert_eq!((status, &text[..]), (StatusCode::PRECONDITION_FAILED, "cluster ID mismatch\n"));
    let (status, text) = post(headers(cluster_id, &[("x-server-version", "2.3.0")]), vec![]).await;
    assert_eq!((status, &text[..]), (StatusCode::PRECONDITION_FAILED, "incompatible version\n"));
    assert_eq!(post(fine.clone(), b"\xff\xff".to_vec()).await.0, StatusCode::BAD_REQUEST);
    let lost = message(own ^ 1, raftpb::MessageType::MsgApp).encode_to_vec();
    let (status, text) = post(fine.clone(), lost).await;
    let expected = "{\"message\":\"cannot process message to mismatch member\"}";
    assert_eq!((status, &text[..]), (StatusCode::FORBIDDEN, expected));
    // Raft drops messages with a commit index or an index beyond the log. A snapshot without a db is refused.
    assert_eq!(post(fine.clone(), message(own, raftpb::MessageType::MsgHeartbeat).encode_to_vec()).await.0, 204);
    assert_eq!(post(fine.clone(), message(own, raftpb::MessageType::MsgApp).encode_to_vec()).await.0, 204);
    assert_eq!(post(fine.clone(), message(own, raftpb::MessageType::MsgSnap).encode_to_vec()).await.0, 400);

    // No correct member forwards these proposals. Applying them would stop all members.
    let propose = |headers: HeaderMap, request: InternalRaftRequest| async move {
        peer_request(url, Method::POST, "/forebay/propose", &headers, request.encode_to_vec().into()).await.0
    };
    let header = Some(RequestHeader { id: 1, ..RequestHeader::default() });
    let nothing = InternalRaftRequest { header, ..InternalRaftRequest::default() };
    let unasked = InternalRaftRequest { put: Some(put("a", "2")), ..nothing.clone() };
    assert_eq!(propose(headers(cluster_id + 1, &[]), unasked.clone()).await, StatusCode::PRECONDITION_FAILED);
    assert_eq!(propose(fine.clone(), nothing).await, StatusCode::BAD_REQUEST);
    assert_eq!(propose(fine.clone(), unasked).await, StatusCode::CONFLICT);

    let get = |path: String, headers: HeaderMap| async move {
        peer_request(url, Method::GET, &path, &headers, Bytes::new()).await
    };
    for (path, headers, status) in [
        ("/raft".to_owned(), fine.clone(), 405),
        ("/nothing".to_owned(), fine.clone(), 404),
        ("/members/nothing".to_owned(), fine.clone(), 400),
        ("/raft/stream/nothing/1".to_owned(), fine.clone(), 404),
        ("/raft/stream/msgapp/0".to_owned(), fine.clone(), 404),
        ("/raft/stream/msgapp/77".to_owned(), fine.clone(), 404),
        (format!("/raft/stream/msgapp/{other:x}"), fine.clone(), 412),
    ] {
        assert_eq!(get(path.clone(), headers).await.0, status, "{path}");
    }

    // First a length without data, then an invalid db file.
    let mut body = BytesMut::new();
    body.put_u64(u64::MAX);
    let snapshot = |body: Bytes| peer_request(url, Method::POST, "/raft/snapshot", &fine, body);
    assert_eq!(snapshot(body.freeze()).await.0, StatusCode::BAD_REQUEST);
    let forged = with_invalid_db(message(own, raftpb::MessageType::MsgSnap));
    assert_eq!(snapshot(forged).await.0, StatusCode::INTERNAL_SERVER_ERROR);
    let files = std::fs::read_dir(node.path().join("member/snap")).unwrap();
    let names: Vec<_> = files.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    assert!(!names.iter().any(|name| name.starts_with("tmp") || name.ends_with(".snap.db")), "{names:?}");

    eventually("the cluster to go on", || async { node.put(put("b", "1")).await.is_ok() }).await;
    cluster.agree().await;
}
