//! Watch streams, in which each create request is admitted separately.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use forebay_edge::{Body, Request, Response, Service, grpc};
use forebay_gateway::{Config, Gateway};
use forebay_policies::Policy;
use forebay_proto::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
};
use futures::{
    StreamExt as _,
    future::{BoxFuture, join_all},
    stream,
};
use http_body_util::BodyExt as _;
use prost::Message as _;
use serde_json::Value;
use tokio::time::{self, Instant};

use super::{Setup, Store, TOO_MANY, WATCH, from, get, header, policy};
use crate::{
    client::{Reader, Writer, with_body},
    gateways::local_gateway,
};

/// The client's side of a Watch stream.
pub(super) struct WatchClient {
    requests: Writer,
    responses: Reader,
}

impl WatchClient {
    async fn open(setup: &Setup) -> WatchClient {
        let (requests, body) = Writer::new();
        requests.send(create()).await;
        WatchClient::send(&setup.gateway, requests, body).await
    }

    pub(super) async fn without_watchers(gateway: &Gateway) -> WatchClient {
        let (requests, body) = Writer::new();
        WatchClient::send(gateway, requests, body).await
    }

    async fn send(gateway: &Gateway, requests: Writer, body: Body) -> WatchClient {
        let mut request = from("10.0.0.1", with_body(WATCH, body));
        request.headers_mut().insert("user-agent", "ci".parse().unwrap());
        let response = gateway.api().call(request).await;
        WatchClient { requests, responses: Reader::new(response.into_body()) }
    }

    async fn next(&mut self) -> WatchResponse {
        WatchResponse::decode(self.responses.next().await.expect("the stream goes on")).unwrap()
    }

    pub(super) async fn create(&mut self) -> WatchResponse {
        self.requests.send(create()).await;
        self.next().await
    }

    async fn cancel(&mut self, watch_id: i64) -> WatchResponse {
        let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
        self.requests.send(WatchRequest { request_union: Some(cancel) }.encode_to_vec()).await;
        self.next().await
    }
}

fn create() -> Vec<u8> {
    let create = WatchCreateRequest { key: "/w/".into(), range_end: "/w0".into(), ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec()
}

fn watches(limits: &str) -> Policy {
    policy(&format!(
        "
  identity: [peerIP]
  flowRules:
    - name: watches
      matchingPrecedence: 100
      priorityLevel: catch-all
      mode: Enforce
      match: {{rpcs: [Watch], touching: [/w/]}}
      limits: {{{limits}}}
"
    ))
}

#[tokio::test(start_paused = true)]
async fn a_watch_over_the_limit_is_refused_as_in_etcd_and_the_others_continue() {
    let setup = Setup::new(Store::default(), watches("watches: 2"));
    let mut stream = WatchClient::open(&setup).await;
    assert_eq!((stream.next().await.watch_id, stream.create().await.watch_id), (0, 1));
    let refused = stream.create().await;
    assert_eq!((refused.watch_id, refused.created, refused.canceled), (-1, true, true));
    assert_eq!((refused.cancel_reason.as_str(), refused.header), (TOO_MANY, Some(header())));
    assert!(stream.cancel(0).await.canceled);
    assert_eq!(stream.create().await.watch_id, 2, "a watch that ended makes room");
    // A second stream has no room either. Its client is told so, although the upstream never got the request.
    let mut second = WatchClient::open(&setup).await;
    assert_eq!(second.next().await.watch_id, -1);
    drop(stream);
    assert_eq!(second.create().await.watch_id, 0, "a stream that ended makes room for all its watches");
}

#[tokio::test(start_paused = true)]
async fn a_new_stream_waits_a_second_for_its_predecessor_to_end() {
    let setup = Setup::new(Store::default(), watches("watches: 1"));
    let mut old = WatchClient::open(&setup).await;
    assert_eq!(old.next().await.watch_id, 0);
    let began = Instant::now();
    let mut refused = WatchClient::open(&setup).await;
    assert_eq!((refused.next().await.watch_id, refused.create().await.watch_id), (-1, -1));
    assert_eq!(began.elapsed().as_secs(), 1, "only the first refusal waits");
    let end_old = async {
        time::sleep(Duration::from_millis(500)).await;
        drop(old);
    };
    let (mut new, ()) = tokio::join!(WatchClient::open(&setup), end_old);
    assert_eq!(new.next().await.watch_id, 0);
}

#[tokio::test(start_paused = true)]
async fn creates_over_a_rate_wait_and_do_not_fail() {
    let setup = Setup::new(Store::default(), watches("requests: 2/s, burst: 1"));
    let began = Instant::now();
    let mut stream = WatchClient::open(&setup).await;
    assert_eq!(stream.next().await.watch_id, 0);
    for id in 1..=10 {
        assert_eq!(stream.create().await.watch_id, id);
    }
    let took = began.elapsed();
    assert!((Duration::from_millis(4900)..Duration::from_millis(5600)).contains(&took), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn clients_that_give_up_waiting_for_a_rate_do_not_delay_the_next_one() {
    let setup = Setup::new(Store::default(), watches("requests: 1/m, burst: 1"));
    let began = Instant::now();
    let watch = async || WatchClient::open(&setup).await.next().await;
    assert!(!watch().await.canceled);
    for _ in 0..20 {
        time::timeout(Duration::from_secs(2), watch()).await.unwrap_err();
        time::sleep(Duration::from_millis(10)).await;
    }
    assert!(!watch().await.canceled);
    assert_eq!(began.elapsed().as_secs(), 60);
}

/// Returns how long a second create request waits under `limits`, while each of `changes` replaces them after `pause`.
async fn wait_across_changes(limits: &str, pause: Duration, changes: &[&str]) -> Duration {
    let setup = Setup::new(Store::default(), watches(limits));
    let mut stream = WatchClient::open(&setup).await;
    assert_eq!(stream.next().await.watch_id, 0);
    let began = Instant::now();
    let change = async {
        for limits in changes {
            time::sleep(pause).await;
            setup.gateway.admission().set_policy(watches(limits));
        }
    };
    assert_eq!(tokio::join!(stream.create(), change).0.watch_id, 1);
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_waiting_create_follows_a_change_of_its_rule() {
    let took = wait_across_changes("requests: 1/h", Duration::from_secs(10), &["requests: 1/h", "watches: 10"]).await;
    assert!((20..=21).contains(&took.as_secs()), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_waiting_create_keeps_its_turn_if_the_rates_stay() {
    let took = wait_across_changes("requests: 6/m", Duration::from_secs(2), &["requests: 6/m, watches: 10"]).await;
    assert!((9..=10).contains(&took.as_secs()), "{took:?}");
}

/// An upstream that sends its response head with the first message, and reads create requests even if its responses are
/// not read, as etcd does.
#[derive(Clone, Default)]
struct EagerWatchUpstream(Arc<AtomicUsize>);

impl Service for EagerWatchUpstream {
    fn call(&self, request: Request) -> BoxFuture<'static, Response> {
        let heard = Arc::clone(&self.0);
        let (parts, body) = request.into_parts();
        let (answers, mut taken) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut messages = grpc::Messages::<WatchRequest>::new(&parts.headers, body, 1 << 20);
            while let Ok(Some(_)) = messages.next().await {
                let watch_id = heard.fetch_add(1, Ordering::SeqCst) as i64;
                let created = WatchResponse { watch_id, created: true, ..Default::default() };
                answers.send(Ok(grpc::encode(&created))).unwrap();
            }
        });
        Box::pin(async {
            let first = stream::iter(taken.recv().await);
            let others = stream::unfold(taken, async |mut taken| Some((taken.recv().await?, taken)));
            grpc::respond(Body::grpc_stream(first.chain(others).boxed()))
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_read_holds_no_seat_and_only_one_create_is_forwarded() {
    let upstream = EagerWatchUpstream::default();
    let (gateway, registry) = local_gateway(&Config::default(), upstream.clone());
    let (requests, body) = Writer::new();
    for _ in 0..5 {
        requests.send(create()).await;
    }
    let response = gateway.api().call(from("10.0.0.1", with_body(WATCH, body))).await;
    time::sleep(Duration::from_millis(1)).await;
    time::timeout(Duration::from_millis(1), gateway.admission().run(None)).await.expect_err("it updates the gauges");
    let page = prometheus::TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
    assert!(page.contains("forebay_admission_seats{kind=\"read\",state=\"taken\"} 0\n"), "{page}");
    let mut responses = Reader::new(response.into_body());
    for heard in 1..=5 {
        time::sleep(Duration::from_secs(60)).await;
        assert_eq!(upstream.0.load(Ordering::SeqCst), heard);
        responses.next().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_needs_more_seats_with_more_watchers() {
    let setup = Setup::new(Store::default(), Policy::builtin());
    let seats = async || {
        let asked = http::Request::get("/forebay/v1/explain?rpc=Put&key=%2Fw%2Fa").header("host", "127.0.0.1:2379");
        let asked = from("127.0.0.1", asked.body(Body::empty()).unwrap());
        let page = super::operate(&setup.gateway, asked).await.into_body().collect().await.unwrap().to_bytes();
        let page = String::from_utf8(page.to_vec()).unwrap();
        let (cost, _) = page.lines().find_map(|line| line.strip_prefix("cost")?.split_once(" seats")).expect("a cost");
        cost.rsplit(' ').next().unwrap().parse::<u32>().unwrap()
    };
    assert_eq!(seats().await, 1);
    let mut stream = WatchClient::open(&setup).await;
    stream.next().await;
    for _ in 1..300 {
        stream.create().await;
    }
    assert_eq!(seats().await, 4);
    assert!(stream.cancel(7).await.canceled);
    assert_eq!(seats().await, 3, "a watch that ended hears nothing");
    drop(stream);
    assert_eq!(seats().await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_leaves_while_its_watch_waits_for_the_rate_frees_its_place() {
    let rule = "  flowRules: [{name: w, matchingPrecedence: 5, mode: Enforce, match: {keys: [/w/]}, \
                limits: {requests: 1/s, watches: 2}}]\n";
    let setup = Setup::new(Store::default(), policy(rule));
    let mut leaving = WatchClient::open(&setup).await;
    assert!(leaving.next().await.created);
    assert!(time::timeout(Duration::from_millis(100), leaving.create()).await.is_err(), "it waits");
    drop(leaving);
    time::sleep(Duration::from_secs(5)).await;
    let mut next = WatchClient::open(&setup).await;
    assert!(!next.next().await.canceled && !next.create().await.canceled);
}

#[tokio::test(start_paused = true)]
async fn a_new_rule_for_an_agent_applies_to_the_new_watchers_of_an_open_stream() {
    let setup = Setup::new(Store::default(), watches("watches: 100"));
    let mut client = WatchClient::open(&setup).await;
    assert!(!client.next().await.canceled);
    let rule = "{name: ci, matchingPrecedence: 1, priorityLevel: catch-all, mode: Enforce, \
                match: {subjects: [agent=ci]}, limits: {watches: 1}}";
    setup.gateway.admission().set_policy(policy(&format!("  flowRules:\n    - {rule}\n")));
    assert_eq!([client.create().await.canceled, client.create().await.canceled], [false, true]);
    assert_eq!(setup.metric_of("forebay_admission_admitted_total", "ci"), 1.0);
}

#[tokio::test(start_paused = true)]
async fn a_watcher_that_tries_again_for_a_seat_uses_its_rate_once() {
    let takes = Duration::from_secs(10);
    // With several queues, the gateway's random seed can give the watcher an idle one, which may take a spare seat.
    let mut policy = watches("requests: 1/h, burst: 1");
    for level in &mut policy.levels {
        (level.queues, level.hand_size) = (1, 1);
    }
    let setup = Setup::new(Store::new(0, 0, takes), policy);
    let reads = join_all((0..500).map(|_| setup.call(from("10.0.1.1", get("a")))));
    let watch = async {
        time::sleep(takes / 100).await;
        let began = Instant::now();
        assert!(!WatchClient::open(&setup).await.next().await.canceled);
        began.elapsed()
    };
    let (_, took) = tokio::join!(reads, watch);
    assert!((takes / 2..takes * 2).contains(&took), "{took:?}");
}

/// Lets the gateway work for some seconds, and returns the row of `top` for the watches of a prefix.
async fn top_row_after(setup: &Setup, seconds: u64, prefix: &str) -> Option<Value> {
    let _ = time::timeout(Duration::from_secs(seconds), setup.gateway.admission().run(None)).await;
    let top = super::page(&setup.gateway, "top").await.collect().await.unwrap().to_bytes();
    let top: Value = serde_json::from_slice(&top).unwrap();
    top["rows"].as_array().unwrap().iter().find(|row| row["rpc"] == "Watch" && row["prefix"] == prefix).cloned()
}

#[tokio::test(start_paused = true)]
async fn top_counts_each_watcher_once_whether_it_passes_waits_or_is_refused() {
    let setup = Setup::new(Store::default(), watches("requests: 1/s, burst: 2, watches: 3"));
    let mut stream = WatchClient::open(&setup).await;
    let mut canceled = vec![stream.next().await.canceled];
    for _ in 0..3 {
        canceled.push(stream.create().await.canceled);
    }
    assert_eq!(canceled, [false, false, false, true]);
    let row = top_row_after(&setup, 5, "/w/").await.expect("a row");
    assert_eq!([&row["requests"], &row["queued"], &row["refused"]], [4, 1, 1], "{row}");
}

#[tokio::test(start_paused = true)]
async fn top_counts_the_bytes_of_a_stream_once_and_while_it_is_open() {
    let setup = Setup::new(Store::default(), Policy::builtin());
    let requests_and_bytes_after = async |seconds| {
        let row = top_row_after(&setup, seconds, "").await;
        row.map(|row| (row["requests"].as_u64().unwrap(), row["bytes"].as_u64().unwrap()))
    };
    let mut stream = WatchClient::open(&setup).await;
    let mut sent = stream.next().await.encoded_len() + 5;
    for _ in 0..20 {
        time::sleep(Duration::from_secs(2)).await;
        sent += stream.create().await.encoded_len() + 5;
    }
    assert_eq!(requests_and_bytes_after(5).await, Some((0, sent as u64)));
    assert_eq!(requests_and_bytes_after(20).await, None);
    drop(stream);
    let (requests, bytes) = requests_and_bytes_after(5).await.unwrap();
    assert!(requests == 1 && bytes < 100, "{requests} requests, {bytes} bytes");
}
