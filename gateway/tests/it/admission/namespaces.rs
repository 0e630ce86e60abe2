//! Requests of clients that have a namespace.

use forebay_gateway::MAX_MESSAGE_BYTES;
use forebay_proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest};
use http_body::Frame;
use http_body_util::StreamBody;

use super::*;
use crate::client::{Writer, with_body};

const POLICY: &str = "
  namespaces:
    - {name: team, subjects: [ip=10.0.0.1], prefix: team/}
";

#[tokio::test(start_paused = true)]
async fn an_oversized_message_is_refused_before_it_is_buffered() {
    let setup = Setup::new(Store::default(), policy(POLICY));
    let len = MAX_MESSAGE_BYTES + 1;
    for path in [PUT, WATCH, "/etcdserverpb.Lease/LeaseKeepAlive"] {
        // Only the length arrives, and the client keeps the stream open.
        let prefix = Ok::<_, tonic::Status>(Frame::data(Bytes::copy_from_slice(&grpc::prefix(len))));
        let body = Body::new(StreamBody::new(stream::iter([prefix]).chain(stream::pending())));
        let answer = time::timeout(Duration::from_secs(1), setup.call(from("10.0.0.1", with_body(path, body)))).await;
        let text = format!("grpc: received message larger than max ({len} vs. {MAX_MESSAGE_BYTES})");
        assert_eq!(answer.expect(path).status(), (EXHAUSTED, text), "{path}");
    }
    assert_eq!(setup.metric_of("forebay_admission_refused_total", "max-request-bytes"), 3.0);
    setup
        .call(from("10.0.0.1", request(PUT, PutRequest { key: "k".into(), ..Default::default() }.encode_to_vec())))
        .await;
    let keys = setup.store.received(PUT).into_iter().map(|call| PutRequest::decode(call.message).unwrap().key);
    assert_eq!(keys.collect::<Vec<_>>(), ["team/k"], "the client has a namespace");
}

#[tokio::test(start_paused = true)]
async fn a_watcher_with_an_unknown_token_is_refused_as_in_etcd() {
    let setup = Setup::new(Store::default(), policy(&POLICY.replace("ip=10.0.0.1", "user=alice")));
    let create = RequestUnion::CreateRequest(WatchCreateRequest { key: "k".into(), ..Default::default() });
    let (requests, body) = Writer::new();
    requests.send(WatchRequest { request_union: Some(create) }.encode_to_vec()).await;
    let mut watch = with_body(WATCH, body);
    watch.headers_mut().insert("token", "simple.7".parse().unwrap());
    let mut responses = Reader::new(setup.gateway.api().call(watch).await.into_body());
    let refusal = WatchResponse::decode(responses.next().await.expect("a response")).unwrap();
    assert_eq!((refusal.watch_id, refusal.created, refusal.canceled), (-1, true, true));
    assert_eq!(refusal.cancel_reason, "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token");
    // The upstream would answer this.
    let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
    requests.send(WatchRequest { request_union: Some(progress) }.encode_to_vec()).await;
    assert!(time::timeout(Duration::from_secs(5), responses.next()).await.is_err(), "no request is forwarded");
}
