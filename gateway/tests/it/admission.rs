//! The upstream, gateway and requests that the tests of admission share.

use std::{
    collections::{BTreeMap, VecDeque},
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

mod built_in_rates;
mod gateway_client;
mod lists;
mod namespaces;
mod operator_api;
mod policy_changes;
pub(crate) mod predictions;
mod quotas;
mod refusals;
mod rules;
mod seats;
mod shared_rates;
mod sizes;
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
    /// For each of the next ranges, how long its response pauses halfway.
    pauses: Mutex<VecDeque<Duration>>,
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
                Ok(asked) => match self.0.pauses.lock().pop_front() {
                    Some(pause) => with_pause(&self.range(&asked), pause),
                    None => grpc::reply_message(&self.range(&asked)),
                },
                Err(error) => grpc::refuse(tonic::Status::internal(format!("unmarshalling: {error}"))),
            },
            // etcd's default limit.
            PUT if message.len() > 3 << 19 => grpc::refuse(tonic::Status::from(forebay_proto::Error::RequestTooLarge)),
            PUT if message.ends_with(b"/late") => grpc::refuse(tonic::Status::from(forebay_proto::Error::Timeout)),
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

fn with_pause(range: &RangeResponse, pause: Duration) -> Response {
    let mut first = grpc::encode(range);
    let second = first.split_off(first.len() / 2);
    let halves = stream::iter([(Duration::ZERO, first), (pause, second)]).then(async |(pause, half)| {
        time::sleep(pause).await;
        Ok(half)
    });
    grpc::reply_message(range).map(|_| Body::grpc_stream(halves))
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

/// Sends a request to the operator's API.
async fn operate(gateway: &Gateway, request: forebay_edge::Request) -> forebay_edge::Response {
    forebay_edge::http::serve(&gateway.admission().operator_routes(axum::Router::new()), request).await
}
