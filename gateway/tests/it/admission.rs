//! Requests that admission accepts, and the errors for those that it refuses.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{Body, Request, Response, Service, grpc, listener::Peer};
use forebay_gateway::{AdminToken, AdmissionConfig, Config, Gateway, PolicyFile};
use forebay_policies::{Policy, file};
use forebay_proto::{
    KeyRange,
    etcdserverpb::{
        PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseHeader, WatchRequest, WatchResponse,
        range_request::{SortOrder, SortTarget},
        watch_request::RequestUnion,
    },
    methods::{AUTHENTICATE, RANGE, STATUS, WATCH},
    mvccpb::KeyValue,
};
use futures::{
    StreamExt as _,
    future::{BoxFuture, join_all},
    stream,
};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use prometheus::Registry;
use prost::Message as _;
use tokio::time::{self, Instant};

use crate::{
    client::{CallResult, PUT, Reader, call, request, within},
    gateways::{local_gateway, metric_sum},
};

mod gateway_client;
mod lists;
mod namespaces;
mod operator_api;
pub(crate) mod predictions;
mod quotas;
mod refusals;
mod shared_rates;
mod upstream_quotas;
mod watches;

const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";
const LEASE_REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";

const EXHAUSTED: i32 = 8;
const TOO_MANY: &str = "etcdserver: too many requests";

/// An upstream in this process. It has a few keys at one revision, and every call takes a fixed time.
#[derive(Clone, Default)]
struct Store(Arc<Inner>);

#[derive(Default)]
struct Inner {
    keys: BTreeMap<Bytes, Bytes>,
    takes: Duration,
    /// Set if a serializable read of any given revision comes too early.
    lags: AtomicBool,
    seen: Mutex<Vec<ReceivedCall>>,
    running: AtomicUsize,
    /// Maximum number of calls at the same time, without streams.
    running_max: AtomicUsize,
}

#[derive(Clone, Debug)]
struct ReceivedCall {
    path: String,
    headers: http::HeaderMap,
    message: Bytes,
}

impl Store {
    fn new(keys: usize, value_bytes: usize, takes: Duration) -> Store {
        let value = Bytes::from(vec![b'v'; value_bytes]);
        let keys = (0..keys).map(|number| (format!("/r/k{number:06}").into(), value.clone())).collect();
        Store(Arc::new(Inner { keys, takes, ..Inner::default() }))
    }

    fn received(&self, path: &str) -> Vec<ReceivedCall> {
        self.0.seen.lock().iter().filter(|seen| seen.path == path).cloned().collect()
    }

    fn range(&self, asked: &RangeRequest) -> RangeResponse {
        let keys = KeyRange::new(asked.key.clone(), asked.range_end.clone());
        let matching: Vec<_> = self.0.keys.iter().filter(|(key, _)| keys.contains(key)).collect();
        let limit = usize::try_from(asked.limit).unwrap();
        let shown = if limit == 0 { matching.len() } else { limit.min(matching.len()) };
        let record = |(key, value): &(&Bytes, &Bytes)| KeyValue {
            key: (*key).clone(),
            value: (*value).clone(),
            mod_revision: 5,
            ..KeyValue::default()
        };
        RangeResponse {
            header: Some(header()),
            kvs: matching[..shown].iter().map(record).collect(),
            more: shown < matching.len(),
            count: matching.len() as i64,
        }
    }

    async fn answer(self, request: Request) -> Response {
        let path = request.uri().path().to_owned();
        let headers = request.headers().clone();
        if path == WATCH {
            return watch(request);
        }
        let (_, body) = request.into_parts();
        let message = match grpc::Messages::<()>::new(&headers, body, usize::MAX).next_bytes().await {
            Ok(message) => message.unwrap_or_default(),
            Err(status) => return grpc::refuse(status),
        };
        self.0.seen.lock().push(ReceivedCall { path: path.clone(), headers, message: message.clone() });
        let running = self.0.running.fetch_add(1, Ordering::SeqCst) + 1;
        self.0.running_max.fetch_max(running, Ordering::SeqCst);
        time::sleep(self.0.takes).await;
        self.0.running.fetch_sub(1, Ordering::SeqCst);
        match path.as_str() {
            RANGE => match RangeRequest::decode(message) {
                Ok(asked) if asked.serializable && asked.revision > 0 && self.0.lags.load(Ordering::SeqCst) => {
                    grpc::refuse(tonic::Status::from(forebay_proto::Error::FutureRev))
                }
                Ok(asked) => grpc::reply_message(&self.range(&asked)),
                Err(error) => grpc::refuse(tonic::Status::internal(format!("unmarshalling: {error}"))),
            },
            PUT if PutRequest::decode(message).is_ok_and(|put| put.key.starts_with(b"/denied/")) => {
                grpc::refuse(tonic::Status::from(forebay_proto::Error::PermissionDenied))
            }
            _ => grpc::reply_message(&PutResponse { header: Some(header()), prev_kv: None }),
        }
    }
}

impl Service for Store {
    fn call(&self, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(self.clone().answer(request))
    }
}

fn header() -> ResponseHeader {
    ResponseHeader { cluster_id: 1, member_id: 2, revision: 7, raft_term: 3 }
}

/// Serves a watch stream: creates get IDs from 0 on, and cancels are confirmed.
fn watch(request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let messages = grpc::Messages::<WatchRequest>::new(&parts.headers, body, 1 << 20);
    let frames = stream::unfold((messages, 0), |(mut messages, mut next)| async move {
        let request = match messages.next().await {
            Ok(request) => request?,
            Err(status) => return Some((Err(status), (messages, next))),
        };
        let response = match request.request_union {
            Some(RequestUnion::CreateRequest(_)) => {
                next += 1;
                WatchResponse { header: Some(header()), watch_id: next - 1, created: true, ..Default::default() }
            }
            Some(RequestUnion::CancelRequest(cancel)) => WatchResponse {
                header: Some(header()),
                watch_id: cancel.watch_id,
                canceled: true,
                ..Default::default()
            },
            _ => WatchResponse { header: Some(header()), watch_id: -1, ..Default::default() },
        };
        Some((Ok(grpc::encode(&response)), (messages, next)))
    });
    grpc::respond(Body::grpc_stream(frames.boxed()))
}

struct Setup {
    store: Store,
    gateway: Gateway,
    registry: Registry,
}

pub(crate) fn policy(spec: &str) -> Policy {
    let text = format!("apiVersion: forebay.dev/v1alpha1\nkind: TrafficPolicy\nspec:\n{spec}");
    file::load(&text).unwrap_or_else(|problems| panic!("{problems:?}")).policy
}

impl Setup {
    fn new(store: Store, policy: Policy) -> Setup {
        let admission = AdmissionConfig { policy, memory_bytes: 64 << 20, ..AdmissionConfig::default() };
        let config = Config { admission, ..Config::default() };
        let (gateway, registry) = local_gateway(&config, store.clone());
        Setup { store, gateway, registry }
    }

    async fn call(&self, request: Request) -> CallResult {
        call(&self.gateway.api(), request).await
    }

    fn metric(&self, name: &str) -> f64 {
        self.metric_of(name, "")
    }

    /// Returns the sum of a metric over all series with this label value, or over all series if `label` is empty.
    fn metric_of(&self, name: &str, label: &str) -> f64 {
        metric_sum(&self.registry, name, label)
    }
}

fn from(address: &str, mut request: Request) -> Request {
    let address: SocketAddr = format!("{address}:1000").parse().unwrap();
    request.extensions_mut().insert(Peer { address });
    request
}

/// Fetches a page for operators, as a request from the same machine.
pub(crate) async fn page(gateway: &Gateway, name: &str) -> Body {
    let request = http::Request::get(format!("/forebay/v1/{name}")).header("host", "127.0.0.1:2379");
    let response = operate(gateway, from("127.0.0.1", request.body(Body::empty()).unwrap())).await;
    assert_eq!(response.status(), 200);
    response.into_body()
}

fn get(key: &'static str) -> Request {
    request(RANGE, RangeRequest { key: key.into(), ..Default::default() }.encode_to_vec())
}

fn list() -> RangeRequest {
    RangeRequest { key: "/r/".into(), range_end: "/r0".into(), ..Default::default() }
}

fn put(key: &'static str, value_bytes: usize) -> Request {
    request(
        PUT,
        PutRequest { key: key.into(), value: vec![0; value_bytes].into(), ..Default::default() }.encode_to_vec(),
    )
}

const FIVE_A_SECOND: &str = "
  identity: [peerIP]
  flowRules:
    - name: five
      matchingPrecedence: 100
      priorityLevel: catch-all
      mode: Enforce
      match: {rpcs: [Range]}
      limits: {requests: 5/s, burst: 5}
      onLimit: Reject
";

#[tokio::test(start_paused = true)]
async fn only_the_client_over_its_rate_is_refused() {
    let setup = Setup::new(Store::default(), policy(FIVE_A_SECOND));
    for _ in 0..5 {
        assert_eq!(setup.call(from("10.0.0.1", get("a"))).await.status().0, 0);
    }
    let refused = setup.call(from("10.0.0.1", get("a"))).await;
    assert_eq!(refused.status(), (EXHAUSTED, TOO_MANY.into()));
    assert_eq!(refused.headers["forebay-rule"], "five");
    assert_eq!(refused.headers["forebay-reason"], "requests");
    assert!(refused.headers.contains_key("grpc-retry-pushback-ms"));
    assert_eq!(setup.call(from("10.0.0.2", get("a"))).await.status().0, 0, "another client has a rate of its own");
    assert_eq!(setup.call(from("10.0.0.1", put("a", 1))).await.status().0, 0, "another method has no rate");
    assert_eq!(setup.store.received(RANGE).len(), 6, "what is refused is not forwarded");
    time::sleep(Duration::from_secs(1)).await;
    assert_eq!(setup.call(from("10.0.0.1", get("a"))).await.status().0, 0);
    assert_eq!(setup.metric("forebay_admission_refused_total"), 1.0);
}

#[tokio::test(start_paused = true)]
async fn a_client_over_its_rate_can_wait_for_a_lock_whose_key_it_has_put() {
    let setup = Setup::new(Store::default(), policy(FIVE_A_SECOND));
    let code = async |client, request| setup.call(from(client, request)).await.status().0;
    for client in ["10.0.0.1", "10.0.0.2"] {
        while code(client, get("a")).await == 0 {}
    }
    for key in ["/lock/694d", "/denied/694d"] {
        let put = PutRequest { key: key.into(), lease: 0x694d, ..Default::default() };
        code("10.0.0.1", request(PUT, put.encode_to_vec())).await;
    }
    // This is the request of Go's package `concurrency`.
    let search = |prefix: &'static str| RangeRequest {
        key: prefix.into(),
        range_end: forebay_proto::prefix_end(prefix.as_bytes()),
        limit: 1,
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Create.into(),
        max_create_revision: 6,
        ..Default::default()
    };
    let range = |range: RangeRequest| request(RANGE, range.encode_to_vec());
    assert_eq!(code("10.0.0.1", range(search("/lock/"))).await, 0);
    for (what, client, request) in [
        ("another client", "10.0.0.2", range(search("/lock/"))),
        ("a refused put", "10.0.0.1", range(search("/denied/"))),
        ("a list", "10.0.0.1", range(RangeRequest { limit: 0, ..search("/lock/") })),
        ("a wider range", "10.0.0.1", range(RangeRequest { range_end: "/z".into(), ..search("/lock/") })),
        ("a get, as of a registered service", "10.0.0.1", get("/lock/694d")),
    ] {
        assert_eq!(code(client, request).await, EXHAUSTED, "{what}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rule_that_queues_lets_its_requests_wait_for_the_rate_within_their_time() {
    let queued = FIVE_A_SECOND.replace("onLimit: Reject", "onLimit: Queue");
    let setup = Setup::new(Store::default(), policy(&queued));
    let began = Instant::now();
    let answers = join_all((0..15).map(|_| setup.call(from("10.0.0.1", get("a"))))).await;
    assert!(answers.iter().all(|answer| answer.status().0 == 0));
    let took = began.elapsed();
    assert!((Duration::from_millis(1900)..Duration::from_millis(2100)).contains(&took), "{took:?}");
    // A request waits for at most a quarter of its time limit.
    let hurried = within(from("10.0.0.1", get("a")), Duration::from_millis(400));
    assert_eq!(setup.call(hurried).await.status().0, EXHAUSTED);
}

#[tokio::test(start_paused = true)]
async fn a_later_page_of_a_list_waits_longer_for_the_rate_than_other_requests() {
    let slow = |on_limit: &str| {
        let limits = format!("limits: {{requests: 6/m, burst: 1}}, onLimit: {on_limit}");
        policy(&format!("  flowRules: [{{name: slow, matchingPrecedence: 1, mode: Enforce, match: {{}}, {limits}}}]"))
    };
    let page =
        |revision| from("10.0.0.1", request(RANGE, RangeRequest { limit: 10, revision, ..list() }.encode_to_vec()));
    let setup = Setup::new(Store::new(30, 10, Duration::ZERO), slow("Queue"));
    assert_eq!(setup.call(page(0)).await.status().0, 0);
    assert_eq!(setup.call(page(0)).await.status().0, EXHAUSTED, "a first page");
    assert_eq!(setup.call(within(page(5), Duration::from_secs(30))).await.status().0, EXHAUSTED);
    let began = Instant::now();
    assert_eq!((setup.call(page(5)).await.status().0, began.elapsed().as_secs_f64().round()), (0, 10.0));

    let setup = Setup::new(Store::new(30, 10, Duration::ZERO), slow("Reject"));
    assert_eq!([setup.call(page(0)).await.status().0, setup.call(page(5)).await.status().0], [0, EXHAUSTED]);
}

#[tokio::test(start_paused = true)]
async fn pages_that_wait_for_a_rate_keep_neither_themselves_nor_others_from_waiting_for_concurrency() {
    let rules = "  flowRules:
    - {name: pages, matchingPrecedence: 1, mode: Enforce, match: {rpcs: [Range]},
       limits: {requests: 12/m, burst: 2, concurrency: 1}}
    - {name: puts, matchingPrecedence: 2, mode: Enforce, match: {}, limits: {concurrency: 1}}";
    let setup = Setup::new(Store::new(30, 10, Duration::from_millis(10)), policy(rules));
    let page = || RangeRequest { limit: 10, revision: 5, ..list() }.encode_to_vec();
    let pages = |count| join_all((0..count).map(|_| setup.call(from("10.0.0.1", request(RANGE, page())))));
    assert!(pages(6).await.iter().all(|answer| answer.status().0 == 0));

    let puts = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        join_all((0..100).map(|_| setup.call(from("10.0.0.2", put("/r/a", 1))))).await
    };
    assert!(tokio::join!(pages(1100), puts).1.iter().all(|answer| answer.status().0 == 0));
}

#[tokio::test(start_paused = true)]
async fn a_later_page_of_a_list_waits_longer_for_concurrency_than_a_first_one() {
    let rules = "  flowRules: [{name: one, matchingPrecedence: 1, mode: Enforce, match: {}, limits: {concurrency: 1}}]";
    let setup = Setup::new(Store::new(30, 10, Duration::from_secs(3)), policy(rules));
    let page = |revision| request(RANGE, RangeRequest { limit: 10, revision, ..list() }.encode_to_vec());
    let answers = join_all([0, 0, 5].map(|revision| setup.call(from("10.0.0.1", page(revision))))).await;
    assert_eq!(answers.iter().map(|answer| answer.status().0).collect::<Vec<_>>(), [0, EXHAUSTED, 0]);
}

#[tokio::test(start_paused = true)]
async fn waiting_pages_do_not_starve_first_ones_and_end_with_their_policy() {
    let rules = "  flowRules: [{name: one, matchingPrecedence: 1, mode: Enforce, match: {}, limits: {concurrency: 1}}]";
    let setup = Setup::new(Store::new(30, 10, Duration::from_millis(170)), policy(rules));
    let began = Instant::now();
    let read_pages = async |revision, client: u64| {
        tokio::time::sleep(Duration::from_millis(71 * client)).await;
        let mut served = 0;
        while began.elapsed() < Duration::from_secs(60) {
            let page = request(RANGE, RangeRequest { limit: 10, revision, ..list() }.encode_to_vec());
            served += usize::from(setup.call(from("10.0.0.1", page)).await.status().0 == 0);
        }
        served
    };
    let reload = async {
        tokio::time::sleep(Duration::from_secs(60)).await;
        setup.gateway.admission().set_policy(policy(rules));
    };
    let clients = (0..40).map(|client| read_pages(if client % 4 == 0 { 0 } else { 5 }, client));
    let (served, ()) = tokio::join!(join_all(clients), reload);
    let (first, all): (usize, usize) = (served.iter().step_by(4).sum(), served.iter().sum());
    assert!(first > all / 8, "a quarter of the clients got {first} of {all} pages");
    assert!(began.elapsed() < Duration::from_secs(63), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_rule_in_shadow_mode_counts_and_refuses_nobody() {
    let setup = Setup::new(Store::default(), policy(FIVE_A_SECOND).shadowed());
    for _ in 0..20 {
        assert_eq!(setup.call(from("10.0.0.1", get("a"))).await.status().0, 0);
    }
    assert_eq!(setup.metric("forebay_admission_shadow_refused_total"), 15.0);
    assert_eq!(setup.metric("forebay_admission_refused_total"), 0.0);
}

#[tokio::test(start_paused = true)]
async fn the_series_of_a_rule_last_as_long_as_the_rule() {
    let setup = Setup::new(Store::default(), policy(FIVE_A_SECOND));
    join_all((0..20).map(|_| setup.call(from("10.0.0.1", get("a"))))).await;
    for (next, counts) in [(policy(FIVE_A_SECOND), [5.0, 15.0]), (Policy::builtin(), [0.0; 2])] {
        setup.gateway.admission().set_policy(next);
        assert_eq!(
            ["admitted", "refused"].map(|name| setup.metric(&format!("forebay_admission_{name}_total"))),
            counts
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_oversized_request_is_refused_and_a_malformed_one_is_forwarded() {
    let spec = "
  flowRules:
    - name: small
      matchingPrecedence: 100
      priorityLevel: catch-all
      mode: Enforce
      match: {rpcs: [Put]}
      limits: {requestBytes: 1KiB}
";
    let setup = Setup::new(Store::default(), policy(spec));
    assert_eq!(setup.call(put("a", 100)).await.status().0, 0);
    assert_eq!(setup.call(put("a", 2000)).await.status(), (3, "etcdserver: request is too large".into()));
    let unreadable = setup.call(request(RANGE, "\x0a\x7fabc")).await;
    assert_eq!(unreadable.status().0, 13);
    assert!(unreadable.status().1.starts_with("unmarshalling"), "the upstream's own words");
}

#[tokio::test(start_paused = true)]
async fn a_request_that_only_an_old_etcd_can_read_is_not_forwarded() {
    // The field's tag has more than 64 bits. etcd 3.5 keeps the lower ones, and reads field 1.
    let message = b"\x8a\x80\x80\x80\x80\x80\x80\x80\x80\x02\x01k".as_slice();
    let setup = Setup::new(Store::default(), policy(FIVE_A_SECOND));
    for (path, code) in [(PUT, 13), (AUTHENTICATE, 13), (WATCH, 14)] {
        let status = setup.call(request(path, message)).await.status();
        assert_eq!(status, (code, "grpc: error unmarshalling request: invalid protobuf".into()), "{path}");
        assert!(setup.store.received(path).is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn refusals_of_oversized_requests_are_delayed_by_the_load_limit() {
    let spec = "
  identity: [peerIP]
  flowRules:
    - name: small
      matchingPrecedence: 100
      priorityLevel: catch-all
      mode: Enforce
      match: {}
      limits: {load: 100KiB/s, requestBytes: 1KiB}
";
    let setup = Setup::new(Store::default(), policy(spec));
    let began = Instant::now();
    for _ in 0..10 {
        let answer = setup.call(from("10.0.0.1", put("a", 50 << 10))).await;
        assert_eq!(answer.status(), (3, "etcdserver: request is too large".into()));
    }
    let took = began.elapsed().as_millis();
    assert!((3_900..=4_100).contains(&took), "500 KiB, of which 100 come at once: {took} ms");
    assert_eq!(setup.call(from("10.0.0.2", put("a", 100))).await.status().0, 0);
    assert!(began.elapsed().as_millis() < 4_100, "others do not wait");
}

#[tokio::test(start_paused = true)]
async fn reserved_methods_do_not_queue_during_a_flood() {
    let store = Store::new(0, 0, Duration::from_secs(10));
    let setup = Setup::new(store, Policy::builtin());
    let flood = join_all((0..2000).map(|_| setup.call(within(put("a", 10), Duration::from_secs(20)))));
    let reserved = async {
        time::sleep(Duration::from_millis(100)).await;
        let began = Instant::now();
        for path in [STATUS, LEASE_REVOKE, "/etcdserverpb.Cluster/MemberList", "/grpc.health.v1.Health/Check"] {
            assert_eq!(setup.call(request(path, "")).await.status().0, 0, "{path}");
        }
        began.elapsed()
    };
    let (answers, took) = tokio::join!(flood, reserved);
    assert_eq!(took, Duration::from_secs(40), "four calls of ten seconds, without a wait");
    let refused = answers.iter().filter(|answer| answer.status() == (EXHAUSTED, TOO_MANY.into())).count();
    assert!(refused > 1000, "{refused} of 2000 were told to come later");
}

/// An upstream that answers a read of the key `now` at once, and all other reads later.
struct FastKeyUpstream;

const LATER: Duration = Duration::from_secs(10);

impl Service for FastKeyUpstream {
    fn call(&self, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(async move {
            let message = Reader::new(request.into_body()).next().await.unwrap_or_default();
            if RangeRequest::decode(message).unwrap().key != "now" {
                time::sleep(LATER).await;
            }
            grpc::reply_message(&RangeResponse::default())
        })
    }
}

#[tokio::test(start_paused = true)]
async fn reads_need_no_seat_while_the_upstream_responds_immediately() {
    let api = local_gateway(&Config::default(), FastKeyUpstream).0.api();
    let took = async |key| {
        let began = Instant::now();
        assert_eq!(call(&api, within(get(key), Duration::from_secs(60))).await.status().0, 0, "{key}");
        began.elapsed()
    };
    let first = |_| call(&api, request(RANGE, RangeRequest { limit: 1, ..list() }.encode_to_vec()));
    assert_eq!(took("now").await, Duration::ZERO);
    let reads = async {
        time::sleep(LATER / 100).await;
        let prompt = took("now").await;
        // From here on, the gateway knows that some of the upstream's responses take long.
        let (_, later, behind) = tokio::join!(took("later"), took("later"), took("now"));
        (prompt, later, behind)
    };
    let (firsts, (prompt, later, behind)) = tokio::join!(join_all((0..200).map(first)), reads);
    assert!(firsts.iter().any(|answer| answer.status().0 == EXHAUSTED), "all seats are taken");
    assert_eq!(prompt, Duration::ZERO);
    assert!(later > LATER && behind > Duration::ZERO, "{later:?} {behind:?}");
}

#[tokio::test(start_paused = true)]
async fn only_a_trusted_peer_says_who_the_client_is() {
    let spec = FIVE_A_SECOND.replace("[peerIP]", "['metadata:x-client', peerIP]\n  trustedPeers: [10.0.0.0/8]");
    let setup = Setup::new(Store::default(), policy(&spec));
    let named = |address, name: &str| {
        let mut request = from(address, get("a"));
        request.headers_mut().insert("x-client", name.parse().unwrap());
        request
    };
    for number in 0..10 {
        // Two clients come through one trusted proxy.
        let name = if number % 2 == 0 { "alice" } else { "bob" };
        assert_eq!(setup.call(named("10.0.0.1", name)).await.status().0, 0);
    }
    let refused = join_all((0..10).map(|number| setup.call(named("192.0.2.1", &format!("made-up-{number}"))))).await;
    assert_eq!(refused.iter().filter(|answer| answer.status().0 == EXHAUSTED).count(), 5, "a stranger is one client");
    let told: Vec<_> = setup.store.received(RANGE).iter().map(|seen| seen.headers.contains_key("x-client")).collect();
    assert_eq!(told, [[true; 10].as_slice(), &[false; 5]].concat());
}

#[tokio::test(start_paused = true)]
async fn the_built_in_policy_limits_neither_logins_nor_defragmentations() {
    let setup = Setup::new(Store::default(), Policy::builtin());
    for (path, times) in [(DEFRAGMENT, 50), (AUTHENTICATE, 200)] {
        for _ in 0..times {
            assert_eq!(setup.call(request(path, "")).await.status(), (0, String::new()), "{path}");
        }
    }
    let at_once = join_all((0..20).map(|_| setup.call(request(DEFRAGMENT, "")))).await;
    assert!(at_once.iter().all(|answer| answer.status().0 == 0));
}

#[tokio::test(start_paused = true)]
async fn logins_and_releases_of_locks_wait_for_their_built_in_rates() {
    let setup = Setup::new(Store::default(), policy("  flowRules: []\n"));
    for (path, calls, seconds) in [(AUTHENTICATE, 300, 10), ("/v3lockpb.Lock/Unlock", 7_000, 5)] {
        let began = Instant::now();
        let answers = join_all((0..calls).map(|_| setup.call(request(path, "")))).await;
        assert!(answers.iter().all(|answer| answer.status().0 == 0), "{path}");
        assert_eq!(began.elapsed().as_secs(), seconds, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_policy_raises_the_built_in_rates_and_shortens_their_longest_wait() {
    let setup = Setup::new(Store::default(), policy("  builtInRates: {logins: 100/s, locks: 2k/s}\n"));
    // The burst passes at once, and 10,000 more may wait.
    for (path, calls, served, seconds) in [(AUTHENTICATE, 800, 800, 3), ("/v3lockpb.Lock/Unlock", 15_000, 14_000, 5)] {
        let began = Instant::now();
        let answers = join_all((0..calls).map(|_| setup.call(request(path, "")))).await;
        assert_eq!(answers.iter().filter(|answer| answer.status().0 == 0).count(), served, "{path}");
        assert_eq!(began.elapsed().as_secs(), seconds, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_waits_long_only_if_it_is_small_and_has_time_left_afterwards() {
    let setup = Setup::new(Store::default(), policy("  flowRules: []\n"));
    let large = forebay_proto::etcdserverpb::AuthenticateRequest { name: "u".repeat(5_000), password: String::new() }
        .encode_to_vec();
    let late = [
        (request(AUTHENTICATE, large), EXHAUSTED),
        (within(request(AUTHENTICATE, ""), Duration::from_secs(8)), EXHAUSTED),
        (within(request(AUTHENTICATE, ""), Duration::from_secs(12)), 0),
    ];
    let (logins, expected): (Vec<_>, Vec<_>) = late.into_iter().unzip();
    let backlog = join_all((0..200).map(|_| setup.call(request(AUTHENTICATE, ""))));
    let behind = async {
        time::sleep(Duration::from_millis(10)).await;
        join_all(logins.into_iter().map(async |login| setup.call(login).await.status().0)).await
    };
    assert_eq!(tokio::join!(backlog, behind).1, expected);
}

#[tokio::test(start_paused = true)]
async fn logins_that_give_up_do_not_delay_later_ones() {
    let setup = Setup::new(Store::default(), policy("  flowRules: []\n"));
    let logins = join_all((0..1_000).map(|_| setup.call(request(AUTHENTICATE, ""))));
    assert!(time::timeout(Duration::from_secs(1), logins).await.is_err());
    let login = within(request(AUTHENTICATE, ""), Duration::from_secs(1));
    assert_eq!(setup.call(login).await.status().0, 0);
}

#[tokio::test(start_paused = true)]
async fn long_writes_are_queued_and_short_ones_are_not() {
    const TAKES: Duration = Duration::from_millis(20);
    let setup = Setup::new(Store::new(0, 0, TAKES), policy("  flowRules: []\n"));
    let began = Instant::now();
    let long = (0..8).map(|_| async {
        assert_eq!(setup.call(put("/r/long", 1 << 20)).await.status().0, 0);
        began.elapsed()
    });
    let short = async {
        time::sleep(TAKES / 2).await;
        assert_eq!(setup.call(put("/r/short", 100)).await.status().0, 0);
        began.elapsed()
    };
    let (mut long, short) = tokio::join!(join_all(long), short);
    long.sort();
    assert!(short < 2 * TAKES, "{short:?}");
    assert!(long.iter().zip(1..).all(|(took, turn)| *took >= turn * TAKES), "{long:?}");
    assert_eq!(setup.store.0.running_max.load(Ordering::SeqCst), 2);
}

#[tokio::test(start_paused = true)]
async fn sorted_ranges_take_turns_once_they_are_known_to_be_long() {
    use forebay_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
    for (value_bytes, at_once) in [(1 << 10, 8), (1 << 20, 2)] {
        let setup = Setup::new(Store::new(28, value_bytes, Duration::from_millis(20)), Policy::builtin());
        let first_page = RangeRequest { limit: 1, ..list() };
        assert_eq!(setup.call(request(RANGE, first_page.encode_to_vec())).await.status().0, 0);
        let (sort_order, sort_target) = (SortOrder::Descend.into(), SortTarget::Mod.into());
        // The limits differ, so that no two requests share a response.
        let sorted = |limit| RangeRequest { limit, sort_order, sort_target, ..list() }.encode_to_vec();
        let answers = join_all((1..=8).map(|limit| setup.call(request(RANGE, sorted(limit))))).await;
        assert!(answers.iter().all(|answer| answer.status().0 == 0));
        assert_eq!(setup.store.0.running_max.load(Ordering::SeqCst), at_once, "values of {value_bytes} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_policy_file_is_followed_and_a_broken_one_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("policy.yaml");
    let text = |requests| {
        let spec = FIVE_A_SECOND.replace("5/s, burst: 5", requests);
        format!("apiVersion: forebay.dev/v1alpha1\nkind: TrafficPolicy\nspec:\n{spec}")
    };
    std::fs::write(&path, text("1/s, burst: 1")).unwrap();
    let mut file = PolicyFile::new(path.clone(), Default::default());
    let setup = Setup::new(Store::default(), file.load().unwrap());
    let admission = setup.gateway.admission().clone();
    let passes = async |most: usize| {
        time::sleep(Duration::from_secs(5)).await;
        let answers = join_all((0..most + 1).map(|_| setup.call(from("10.0.0.1", get("a"))))).await;
        answers.iter().filter(|answer| answer.status().0 == 0).count()
    };
    assert_eq!(passes(1).await, 1);
    // A member may wait long for its quorum before the file is watched.
    std::fs::write(&path, text("4/s, burst: 4")).unwrap();
    tokio::spawn(async move { admission.run(Some(file)).await });
    let reloaded = async { while passes(4).await != 4 {} };
    time::timeout(Duration::from_secs(3600), reloaded).await.expect("a change before the start is noticed");
    for (content, most, current) in
        [(text("3/s, burst: 3"), 3, 1.0), ("flowRules: [".into(), 3, 0.0), (text("2/s, burst: 2"), 2, 1.0)]
    {
        std::fs::write(&path, content).unwrap();
        let reloaded = async {
            while passes(most).await != most || setup.metric("forebay_admission_policy_is_current") != current {}
        };
        time::timeout(Duration::from_secs(3600), reloaded).await.expect("a change is noticed");
    }
    assert!(setup.metric("forebay_admission_policy_reloads_total") >= 3.0);
}

#[tokio::test(start_paused = true)]
async fn a_new_policy_keeps_what_a_client_has_used_and_a_higher_rate_applies_at_once() {
    let limited = |requests| policy(&FIVE_A_SECOND.replace("5/s, burst: 5", requests));
    let setup = Setup::new(Store::default(), limited("1/h"));
    let passes = async || setup.call(from("10.0.0.1", get("a"))).await.status().0 == 0;
    assert!(passes().await);
    setup.gateway.admission().set_policy(limited("1/h"));
    assert!(!passes().await);
    setup.gateway.admission().set_policy(limited("10/s"));
    assert!(passes().await);
}

/// Sends a request to the operator's API.
async fn operate(gateway: &Gateway, request: forebay_edge::Request) -> forebay_edge::Response {
    forebay_edge::http::serve(&gateway.admission().operator_routes(axum::Router::new()), request).await
}
