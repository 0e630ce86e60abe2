//! Tests of the mirror in front of an upstream that misbehaves on purpose.
//!
//! A test's name begins with the number of the invariant that it checks.

mod behind;
mod faults;
mod file;
mod identity;
mod large_data;
mod old_releases;
mod prefixes;
mod quota_states;
mod quotas;
mod reads;
mod slow_network;
mod upstream;
mod watches;

use std::time::Duration;

use bytes::Bytes;
use forebay_edge::Api;
use forebay_gateway::{AdmissionConfig, Config, Gateway, mirror::MirrorConfig};
use forebay_proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use prometheus::Registry;
use prost::Message as _;
use tokio::time::{sleep, timeout};

use self::upstream::FakeEtcd;
use crate::{
    client::{CallResult, Reader, Writer, call, request, with_body},
    gateways::{local_gateway, metric_sum, tcp_gateway},
};

/// A gateway with a mirror, and its upstream.
struct Setup {
    etcd: FakeEtcd,
    api: Api,
    gateway: Gateway,
    registry: Registry,
}

impl Setup {
    /// Starts a gateway in front of a store with `k` = `v2` at revision 3, and waits until the mirror is filled.
    async fn new() -> Setup {
        Setup::with_past(MirrorConfig::default().past_revisions).await
    }

    /// Does the same with a window of at most this many past revisions.
    async fn with_past(past_revisions: u64) -> Setup {
        let etcd = FakeEtcd::new();
        etcd.put("k", "v1");
        etcd.put("k", "v2");
        Setup::over(etcd, MirrorConfig { past_revisions, ..MirrorConfig::default() }).await
    }

    async fn over(etcd: FakeEtcd, mirror: MirrorConfig) -> Setup {
        Setup::configured(etcd, Config { mirror: Some(mirror), ..Config::default() }).await
    }

    async fn configured(etcd: FakeEtcd, config: Config) -> Setup {
        let setup = Setup::start(etcd, config);
        setup.serving().await;
        setup
    }

    /// Starts a gateway in front of a real etcd, and waits for its mirror.
    async fn in_front_of(endpoint: &str, config: Config) -> Setup {
        let (gateway, _, registry) = tcp_gateway(&config, endpoint);
        let setup = Setup { etcd: FakeEtcd::new(), api: gateway.api(), gateway, registry };
        setup.serving().await;
        setup
    }

    /// Starts a gateway and does not wait for its mirror.
    fn start(etcd: FakeEtcd, config: Config) -> Setup {
        let (gateway, registry) = local_gateway(&config, etcd.clone());
        gateway.admission().register(&registry).unwrap();
        Setup { etcd, api: gateway.api(), gateway, registry }
    }

    async fn serving(&self) {
        self.until("there is a mirror", || self.metric("forebay_mirror_serving", "") == 1.0).await;
    }

    async fn until(&self, what: &str, holds: impl Fn() -> bool) {
        let waiting = async {
            while !holds() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(Duration::from_secs(60), waiting).await.unwrap_or_else(|_| panic!("in vain: {what}"));
    }

    /// Returns the sum of a metric over all series with this label value, or over all series if `label` is empty.
    fn metric(&self, name: &str, label: &str) -> f64 {
        metric_sum(&self.registry, name, label)
    }

    fn served(&self, how: &str) -> f64 {
        self.metric("forebay_mirror_requests_total", how)
    }

    async fn range(&self, range: &pb::RangeRequest, token: Option<&str>) -> Result<pb::RangeResponse, (i32, String)> {
        let answer = self.call("KV/Range", range.encode_to_vec(), token).await;
        match answer.status() {
            (0, _) => Ok(pb::RangeResponse::decode(answer.messages[0].clone()).unwrap()),
            status => Err(status),
        }
    }

    async fn get(&self, key: &'static str) -> pb::RangeResponse {
        self.range(&get(key), None).await.expect("a range that may be read")
    }

    async fn put(&self, key: &'static str, value: &'static str) -> i64 {
        let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        let answer = self.call("KV/Put", put.encode_to_vec(), None).await;
        let response = pb::PutResponse::decode(answer.messages[0].clone()).unwrap();
        response.header.expect("a header").revision
    }

    async fn call(&self, method: &str, message: Vec<u8>, token: Option<&str>) -> CallResult {
        let mut request = request(&format!("/etcdserverpb.{method}"), message);
        if let Some(token) = token {
            request.headers_mut().insert("token", token.parse().unwrap());
        }
        timeout(Duration::from_secs(60), call(&self.api, request)).await.expect("an answer in time")
    }

    async fn watch(&self, token: Option<&str>) -> Stream {
        Stream::open(&self.api, token).await
    }

    /// Opens a stream with one watcher of all keys, from the present on.
    async fn watch_all(&self) -> Stream {
        let mut stream = self.watch(None).await;
        stream.create(all_from(0)).await;
        stream
    }
}

/// Returns the value of the first key in a response.
fn value(response: &pb::RangeResponse) -> &str {
    std::str::from_utf8(&response.kvs[0].value).unwrap()
}

fn revision(response: &pb::RangeResponse) -> i64 {
    response.header.as_ref().expect("a header").revision
}

fn get(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

struct Stream {
    writer: Writer,
    reader: Reader,
}

impl Stream {
    async fn open(api: &Api, token: Option<&str>) -> Stream {
        let (writer, body) = Writer::new();
        let mut request = with_body("/etcdserverpb.Watch/Watch", body);
        if let Some(token) = token {
            request.headers_mut().insert("token", token.parse().unwrap());
        }
        let response = api.call(request).await;
        Stream { writer, reader: Reader::new(response.into_body()) }
    }

    async fn create(&mut self, create: pb::WatchCreateRequest) -> pb::WatchResponse {
        self.send_create(create).await;
        self.next().await
    }

    async fn send_create(&mut self, create: pb::WatchCreateRequest) {
        let union = RequestUnion::CreateRequest(create);
        self.writer.send(pb::WatchRequest { request_union: Some(union) }.encode_to_vec()).await;
    }

    async fn next(&mut self) -> pb::WatchResponse {
        self.try_next().await.unwrap_or_else(|status| panic!("the stream ended: {status:?}"))
    }

    async fn try_next(&mut self) -> Result<pb::WatchResponse, (i32, String)> {
        let message: Option<Bytes> =
            timeout(Duration::from_secs(60), self.reader.next()).await.expect("a response in time");
        message.map(|message| pb::WatchResponse::decode(message).unwrap()).ok_or_else(|| self.reader.status())
    }

    /// Collects this many events as `revision key value`. Deletions have no value.
    async fn events(&mut self, count: usize) -> Vec<String> {
        let mut events = Vec::new();
        while events.len() < count {
            for event in self.next().await.events {
                let kv = event.kv.expect("an event has a key");
                let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
                events.push(format!("{} {} {}", kv.mod_revision, text(&kv.key), text(&kv.value)).trim().to_owned());
            }
        }
        events
    }

    /// Asserts that no message arrives for two seconds.
    async fn is_silent(&mut self) {
        let message = timeout(Duration::from_secs(2), self.reader.next()).await;
        assert!(message.is_err(), "silence, not {message:?}");
    }
}

/// Creates a request to watch all keys from a revision on.
fn all_from(start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), start_revision, ..Default::default() }
}
