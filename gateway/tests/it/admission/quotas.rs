//! Object quotas, against a store that evaluates txns.

use std::{cmp::Ordering, collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_edge::{Request, Response, Service, grpc};
use forebay_gateway::{AdmissionConfig, Config, Gateway};
use forebay_policies::Policy;
use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{
        Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
        RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op, response_op,
    },
    mvccpb::KeyValue,
};
use futures::future::{BoxFuture, join_all};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use prost::Message as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time;

use super::{page, policy};
use crate::{
    client::{CallResult, DELETE, PUT, Reader, TXN, call, request},
    gateways::local_gateway,
};

/// A token for which the store never responds.
const HANGS: &str = "hangs";

/// Keys with their create and mod revisions. Each call takes a while, so other calls run in between.
#[derive(Clone, Default)]
pub(super) struct TxnStore(Arc<Mutex<Keys>>);

#[derive(Default)]
struct Keys {
    revision: i64,
    keys: BTreeMap<Bytes, (i64, i64)>,
    versions: BTreeMap<Bytes, i64>,
    values: BTreeMap<Bytes, Bytes>,
    /// The deleted keys, each with the revisions at which it existed.
    deleted: Vec<(Bytes, std::ops::Range<i64>)>,
    /// The number of reads and writes that were denied.
    denied: usize,
    /// If set, calls without a token may not count either.
    denies_all_counts: bool,
    /// The number of counts of the whole quota, and the additional time that each takes.
    counts: usize,
    count_time: Duration,
    /// If set, calls take random times, so they overtake each other.
    jitter: Option<StdRng>,
    /// If set, a txn may have at most this many operations in its first branch.
    ops_max: Option<usize>,
}

fn is_result(compare: &Compare, order: Ordering) -> bool {
    match compare.result() {
        CompareResult::Equal => order.is_eq(),
        CompareResult::Less => order.is_lt(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::NotEqual => order.is_ne(),
    }
}

impl Keys {
    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { cluster_id: 1, revision: self.revision, ..Default::default() })
    }

    fn within(&self, key: &Bytes, range_end: &Bytes) -> Vec<(Bytes, (i64, i64))> {
        let range = KeyRange::new(key.clone(), range_end.clone());
        self.keys.iter().filter(|(key, _)| range.contains(key)).map(|(key, at)| (key.clone(), *at)).collect()
    }

    fn holds(&self, compare: &Compare) -> bool {
        if let Some(TargetUnion::Value(wanted)) = &compare.target_union {
            assert_eq!(compare.target(), CompareTarget::Value);
            return self.values.get(&compare.key).is_some_and(|value| is_result(compare, value.cmp(wanted)));
        }
        let version = self.versions.get(&compare.key).copied().unwrap_or_default();
        let found = self.within(&compare.key, &compare.range_end);
        let revisions = if found.is_empty() { vec![(0, 0)] } else { found.into_iter().map(|(_, at)| at).collect() };
        revisions.into_iter().all(|(created, modified)| {
            let (actual, wanted) = match (compare.target(), &compare.target_union) {
                (CompareTarget::Create, Some(TargetUnion::CreateRevision(wanted))) => (created, *wanted),
                (CompareTarget::Mod, Some(TargetUnion::ModRevision(wanted))) => (modified, *wanted),
                (CompareTarget::Version, Some(TargetUnion::Version(wanted))) => (version, *wanted),
                other => panic!("{other:?}"),
            };
            is_result(compare, actual.cmp(&wanted))
        })
    }

    fn put(&mut self, put: &PutRequest, revision: i64) -> PutResponse {
        assert!(!put.ignore_value || self.keys.contains_key(&put.key), "etcd would crash");
        let at = self.keys.entry(put.key.clone()).or_insert((revision, revision));
        at.1 = revision;
        *self.versions.entry(put.key.clone()).or_default() += 1;
        if !put.ignore_value {
            self.values.insert(put.key.clone(), put.value.clone());
        }
        self.revision = revision;
        PutResponse { header: self.header(), prev_kv: None }
    }

    fn delete(&mut self, delete: &DeleteRangeRequest) -> DeleteRangeResponse {
        let deleted = self.within(&delete.key, &delete.range_end);
        self.revision += i64::from(!deleted.is_empty());
        for (key, (created, _)) in &deleted {
            self.deleted.push((key.clone(), *created..self.revision));
            self.keys.remove(key);
            self.versions.remove(key);
            self.values.remove(key);
        }
        DeleteRangeResponse { header: self.header(), deleted: deleted.len() as i64, prev_kvs: Vec::new() }
    }

    fn range(&self, range: &RangeRequest) -> RangeResponse {
        let found = self.within(&range.key, &range.range_end);
        let existed =
            |(key, revisions): &&(Bytes, std::ops::Range<_>)| *key == range.key && revisions.contains(&range.revision);
        let count = (found.len() + self.deleted.iter().filter(existed).count()) as i64;
        let record = |(key, (_, mod_revision))| {
            let value = if range.keys_only { Bytes::new() } else { self.values[&key].clone() };
            let version = self.versions[&key];
            KeyValue { key, mod_revision, version, value, ..Default::default() }
        };
        let kvs = if range.count_only { Vec::new() } else { found.into_iter().map(record).collect() };
        RangeResponse { header: self.header(), kvs, count, ..Default::default() }
    }

    /// Returns the number of objects under the quota.
    fn counted(&self) -> usize {
        self.keys.keys().filter(|key| key.starts_with(b"/q/")).count()
    }

    fn txn(&mut self, txn: &TxnRequest, revision: i64) -> TxnResponse {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let responses = branch.iter().map(|RequestOp { request }| {
            let response = match request.as_ref().unwrap() {
                request_op::Request::RequestPut(put) => response_op::Response::ResponsePut(self.put(put, revision)),
                request_op::Request::RequestRange(range) => response_op::Response::ResponseRange(self.range(range)),
                request_op::Request::RequestTxn(txn) => response_op::Response::ResponseTxn(self.txn(txn, revision)),
                request_op::Request::RequestDeleteRange(delete) => {
                    response_op::Response::ResponseDeleteRange(self.delete(delete))
                }
            };
            ResponseOp { response: Some(response) }
        });
        let responses = responses.collect();
        TxnResponse { header: self.header(), succeeded, responses }
    }
}

impl TxnStore {
    /// The time that a request or a response takes.
    fn delay(&self) -> Duration {
        Duration::from_millis(self.0.lock().jitter.as_mut().map_or(1, |random| random.random_range(1..8)))
    }

    fn answer(&self, path: &str, message: Bytes) -> Response {
        let mut keys = self.0.lock();
        let next = keys.revision + 1;
        match path {
            PUT => match PutRequest::decode(message).unwrap() {
                put if put.ignore_value && !keys.keys.contains_key(&put.key) => grpc::refuse(Error::KeyNotFound.into()),
                put => grpc::reply_message(&keys.put(&put, next)),
            },
            DELETE => grpc::reply_message(&keys.delete(&DeleteRangeRequest::decode(message).unwrap())),
            TXN => match TxnRequest::decode(message).unwrap() {
                txn if keys.ops_max.is_some_and(|max| txn.success.len() > max) => {
                    grpc::refuse(Error::TooManyOps.into())
                }
                txn => grpc::reply_message(&keys.txn(&txn, next)),
            },
            _ => grpc::reply_message(&keys.range(&RangeRequest::decode(message).unwrap())),
        }
    }
}

impl Service for TxnStore {
    fn call(&self, request: Request) -> BoxFuture<'static, Response> {
        let store = self.clone();
        Box::pin(async move {
            let path = request.uri().path().to_owned();
            if request.headers().get("token").is_some_and(|token| token == HANGS) {
                std::future::pending::<()>().await;
            }
            let is_restricted = request.headers().contains_key("token") || store.0.lock().denies_all_counts;
            let message = Reader::new(request.into_body()).next().await.unwrap();
            // A user may use single keys under the quota. It may neither count them all nor use the guard.
            let names = |text: &[u8]| message.windows(text.len()).any(|part| part == text);
            if is_restricted && (names(b"/q0") || names(b"forebay/")) {
                store.0.lock().denied += 1;
                return grpc::refuse(Error::PermissionDenied.into());
            }
            if names(b"/q0") {
                store.0.lock().counts += 1;
                let count_time = store.0.lock().count_time;
                time::sleep(count_time).await;
            }
            time::sleep(store.delay()).await;
            let response = store.answer(&path, message);
            time::sleep(store.delay()).await;
            response
        })
    }
}

pub(super) fn gateway(store: &TxnStore, policy: Policy) -> Gateway {
    let config = Config { admission: AdmissionConfig { policy, ..AdmissionConfig::default() }, ..Config::default() };
    local_gateway(&config, store.clone()).0
}

fn objects(hard: u32, per: &str) -> Policy {
    policy(&format!("  quotas:\n    - {{name: small, prefix: /q/, mode: Enforce, hard: {{objects: {hard}}}{per}}}\n"))
}

fn put_of(key: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() }
}

pub(super) async fn put(gateway: &Gateway, key: &str) -> CallResult {
    call(&gateway.api(), request(PUT, put_of(key).encode_to_vec())).await
}

/// Writes as a Kubernetes API server does: revision 0 creates the key, any other revision updates it.
async fn kubernetes(gateway: &Gateway, key: &str, mod_revision: i64) -> CallResult {
    let txn = TxnRequest {
        compare: vec![Compare {
            target: CompareTarget::Mod.into(),
            key: key.to_owned().into(),
            target_union: Some(TargetUnion::ModRevision(mod_revision)),
            ..Default::default()
        }],
        success: vec![RequestOp { request: Some(request_op::Request::RequestPut(put_of(key))) }],
        failure: Vec::new(),
    };
    call(&gateway.api(), request(TXN, txn.encode_to_vec())).await
}

async fn shadow_refusals(gateway: &Gateway) -> serde_json::Value {
    let page = page(gateway, "quota").await.collect().await.unwrap().to_bytes();
    serde_json::from_slice::<serde_json::Value>(&page).unwrap()["quotas"][0]["shadowRefused"].take()
}

#[tokio::test(start_paused = true)]
async fn a_large_budget_in_shadow_mode_is_not_counted_for_each_write() {
    let store = TxnStore::default();
    for number in 0..30_000 {
        store.0.lock().put(&put_of(&format!("/q/{number}")), 1);
    }
    store.0.lock().count_time = Duration::from_millis(150);
    let gateway = gateway(&store, objects(30_005, "").shadowed());
    assert_eq!(put(&gateway, "/q/first").await.status().0, 0);
    time::sleep(Duration::from_millis(100)).await;
    for key in (0..10).flat_map(|number| [format!("/q/new/{number}"), format!("/q/{number}")]) {
        assert_eq!(put(&gateway, &key).await.status().0, 0);
    }
    assert_eq!(store.0.lock().counts, 1);
    assert_eq!(shadow_refusals(&gateway).await, 6, "four more creates fit, and updates always do");
}

#[tokio::test(start_paused = true)]
async fn shadow_mode_counts_the_writes_beyond_a_small_budget_and_those_that_lack_a_permission() {
    let gateway = gateway(&TxnStore::default(), objects(2, "").shadowed());
    for key in ["/q/a", "/q/b", "/q/a", "/q/c"] {
        let mut hanging = request(PUT, put_of(key).encode_to_vec());
        hanging.headers_mut().insert("token", HANGS.parse().unwrap());
        assert!(time::timeout(Duration::from_secs(1), call(&gateway.api(), hanging)).await.is_err());
        assert_eq!(put(&gateway, key).await.status().0, 0);
    }
    assert_eq!(shadow_refusals(&gateway).await, 1);

    let store = TxnStore::default();
    store.0.lock().denies_all_counts = true;
    let gateway = self::gateway(&store, objects(2, "").shadowed());
    assert_eq!(put(&gateway, "/q/a").await.status().0, 0);
    assert_eq!(shadow_refusals(&gateway).await, 1);
}

#[tokio::test(start_paused = true)]
async fn many_writers_through_many_gateways_meet_the_limit_exactly() {
    let store = TxnStore::default();
    let gateways: Vec<_> = (0..4).map(|_| gateway(&store, objects(100, ""))).collect();
    let writers = (0..64).map(|writer| {
        let gateway = &gateways[writer % 4];
        async move {
            let mut created = 0;
            for number in 0..5 {
                let answer = put(gateway, &format!("/q/{writer}/{number}")).await;
                match answer.status() {
                    (0, _) => created += 1,
                    (8, text) if text.starts_with("forebay: quota small exceeded: 100 of 100 objects") => {}
                    // Other clients were faster for too long. The client can retry.
                    (8, _) => assert_eq!(answer.headers["forebay-reason"], "quota-busy"),
                    other => panic!("{other:?}"),
                }
            }
            created
        }
    });
    let created: usize = join_all(writers).await.into_iter().sum();
    assert_eq!(created, store.0.lock().counted());
    assert_eq!(created, 100);
}

#[tokio::test(start_paused = true)]
async fn a_quota_works_with_an_upstream_that_allows_few_operations_in_a_txn() {
    for ops_max in [2, 5, 16] {
        let store = TxnStore::default();
        store.0.lock().ops_max = Some(ops_max);
        let api = gateway(&store, objects(2 * ops_max as u32, "")).api();
        for (write, code) in [0, 0, 8].into_iter().enumerate() {
            let txn = puts_of(&(0..ops_max).map(|key| format!("/q/{write}/{key}")).collect::<Vec<_>>());
            assert_eq!(call(&api, request(TXN, txn)).await.status().0, code, "write {write} of {ops_max} puts");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn gateways_that_see_the_same_room_do_not_each_use_it_up() {
    let store = TxnStore::default();
    let gateways: Vec<_> = (0..4).map(|_| gateway(&store, objects(8000, ""))).collect();
    let writes = (0..120).map(|write| {
        let txn = puts_of(&(0..100).map(|key| format!("/q/{write}/{key}")).collect::<Vec<_>>());
        let api = gateways[write % 4].api();
        async move { call(&api, request(TXN, txn)).await }
    });
    join_all(writes).await;
    assert_eq!(store.0.lock().counted(), 8000);
}

#[tokio::test(start_paused = true)]
async fn creates_in_a_small_budget_do_not_wait_for_each_other() {
    let store = TxnStore::default();
    let gateways = [(); 2].map(|()| gateway(&store, objects(1000, "")));
    let keys: Vec<String> = (0..900).map(|number| format!("/q/{number}")).collect();
    let began = time::Instant::now();
    let creates = keys.iter().zip(gateways.iter().cycle()).map(|(key, gateway)| kubernetes(gateway, key, 0));
    assert!(join_all(creates).await.iter().all(|answer| answer.status().0 == 0));
    assert!(began.elapsed() < Duration::from_millis(30), "{:?}", began.elapsed());
    assert_eq!(store.0.lock().counted(), 900);
}

#[tokio::test(start_paused = true)]
async fn a_burst_at_a_full_budget_is_refused_together() {
    let store = TxnStore::default();
    let gateway = gateway(&store, objects(1, ""));
    assert_eq!(put(&gateway, "/q/old").await.status().0, 0);
    let keys: Vec<String> = (0..400).map(|number| format!("/q/{number}")).collect();
    let began = time::Instant::now();
    let creates = join_all(keys.iter().map(|key| kubernetes(&gateway, key, 0)));
    let (refused, again) = tokio::join!(creates, kubernetes(&gateway, "/q/old", 0));
    for answer in refused {
        assert!(answer.status().1.starts_with("forebay: quota small exceeded: 1 of 1"), "{:?}", answer.status());
    }
    assert_eq!(again.status().0, 0, "a create of an existing key gets etcd's answer");
    assert!(began.elapsed() < Duration::from_millis(30), "{:?}", began.elapsed());

    let delete = DeleteRangeRequest { key: "/q/old".into(), ..Default::default() };
    call(&gateway.api(), request(DELETE, delete.encode_to_vec())).await;
    assert_eq!(kubernetes(&gateway, "/q/new", 0).await.status().0, 0, "an earlier count refuses nothing");
}

#[tokio::test(start_paused = true)]
async fn a_write_to_a_full_budget_is_not_refused_because_its_key_is_deleted_meanwhile() {
    for millis in 0..10 {
        let store = TxnStore::default();
        let gateway = gateway(&store, objects(1, ""));
        put(&gateway, "/q/old").await;
        let delete = async {
            time::sleep(Duration::from_millis(millis)).await;
            store.0.lock().delete(&DeleteRangeRequest { key: "/q/old".into(), ..Default::default() });
        };
        let writes = join_all(["/q/a", "/q/b", "/q/old"].map(|key| kubernetes(&gateway, key, 0)));
        let (answers, ()) = tokio::join!(writes, delete);
        // Another write may have taken the free place.
        assert!(answers.iter().any(|answer| answer.status().0 == 0), "deleted after {millis} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn txns_of_several_keys_at_another_gateway_do_not_delay_single_creates() {
    let store = TxnStore::default();
    let [ours, other] = [(); 2].map(|()| gateway(&store, objects(5000, "")));
    let txns = async {
        for number in 0..u64::MAX {
            call(&other.api(), request(TXN, puts_of(&[format!("/q/a{number}"), format!("/q/b{number}")]))).await;
        }
    };
    let creates = async {
        time::sleep(Duration::from_millis(20)).await;
        let keys: Vec<String> = (0..500).map(|number| format!("/q/{number}")).collect();
        time::timeout(Duration::from_millis(10), join_all(keys.iter().map(|key| kubernetes(&ours, key, 0)))).await
    };
    tokio::select! {
        () = txns => unreachable!(),
        answers = creates => assert!(answers.unwrap().iter().all(|answer| answer.status().0 == 0)),
    }
}

#[tokio::test(start_paused = true)]
async fn a_guarded_txn_may_delete_its_own_guard() {
    let store = TxnStore::default();
    let gateway = gateway(&store, objects(2, ""));
    assert_eq!(put(&gateway, "/q/a").await.status().0, 0);
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "\0".into(), ..Default::default() };
    let ops = [request_op::Request::RequestDeleteRange(delete), request_op::Request::RequestPut(put_of("/q/b"))];
    let txn = TxnRequest { success: ops.map(|op| RequestOp { request: Some(op) }).into(), ..Default::default() };
    assert_eq!(call(&gateway.api(), request(TXN, txn.encode_to_vec())).await.status().0, 0);
    assert_eq!((put(&gateway, "/q/c").await.status().0, store.0.lock().counted()), (8, 2));
}

/// A client that watches from the revision of its list would otherwise miss its own write.
#[tokio::test(start_paused = true)]
async fn a_list_in_a_guarded_txn_has_the_revision_before_the_writes_that_follow_it() {
    let store = TxnStore::default();
    let gateway = gateway(&store, objects(2, ""));
    assert_eq!(put(&gateway, "/q/a").await.status().0, 0);
    let before = store.0.lock().revision;
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let ops = [request_op::Request::RequestRange(all), request_op::Request::RequestPut(put_of("/q/b"))];
    let txn = TxnRequest { success: ops.map(|op| RequestOp { request: Some(op) }).into(), ..Default::default() };
    let answer = call(&gateway.api(), request(TXN, txn.encode_to_vec())).await;
    let answer = TxnResponse::decode(answer.messages[0].clone()).unwrap();
    let Some(response_op::Response::ResponseRange(list)) = &answer.responses[0].response else { panic!("{answer:?}") };
    assert_eq!([list.header, answer.header].map(|header| header.unwrap().revision), [before, before + 1]);
}

#[tokio::test(start_paused = true)]
async fn a_put_that_keeps_its_value_is_not_counted() {
    let store = TxnStore::default();
    let gateway = gateway(&store, objects(1, ""));
    assert_eq!(put(&gateway, "/q/a").await.status().0, 0);
    let touch = |key: &'static str| PutRequest { key: key.into(), ignore_value: true, ..Default::default() };
    assert_eq!(call(&gateway.api(), request(PUT, touch("/q/a").encode_to_vec())).await.status().0, 0);
    let missing = call(&gateway.api(), request(PUT, touch("/q/b").encode_to_vec())).await;
    assert_eq!(missing.status().1, Error::KeyNotFound.message());
}

/// A txn that puts these keys.
fn puts_of(keys: &[String]) -> Vec<u8> {
    let put = |key: &String| RequestOp { request: Some(request_op::Request::RequestPut(put_of(key))) };
    TxnRequest { success: keys.iter().map(put).collect(), ..TxnRequest::default() }.encode_to_vec()
}

#[tokio::test(start_paused = true)]
async fn no_order_of_creates_updates_and_deletes_exceeds_the_limit() {
    const LIMIT: usize = 30;
    for seed in 0..60 {
        let store = TxnStore::default();
        store.0.lock().jitter = Some(StdRng::seed_from_u64(seed));
        // Writes without the permission for the guard are exact only at a single gateway.
        let (gateway_count, user_share) = if seed % 3 == 0 { (1, 0.1) } else { (3, 0.0) };
        let gateways: Vec<_> = (0..gateway_count).map(|_| gateway(&store, objects(LIMIT as u32, ""))).collect();
        let running = gateways[0].clone();
        let running = tokio::spawn(async move { running.run(None).await });
        time::sleep(Duration::from_secs(1)).await;
        let writer = async |number: u64| {
            let mut random = StdRng::seed_from_u64(seed * 100 + number);
            let mut highest = 0;
            for _ in 0..15 {
                let count = if random.random_bool(0.1) { 4 } else { 1 };
                let first = random.random_range(0..100);
                let mut keys: Vec<String> = (first..first + count).map(|key| format!("/q/{key}")).collect();
                match random.random_range(0..10) {
                    0..3 => {
                        let delete = DeleteRangeRequest { key: keys.remove(0).into(), ..Default::default() };
                        store.answer(DELETE, delete.encode_to_vec().into());
                    }
                    // A gateway of the first release counts, writes, and leaves the guard without a value.
                    3 if gateway_count > 1 && store.0.lock().counted() + count <= LIMIT => {
                        store.answer(TXN, puts_of(&keys).into());
                        let guard = PutRequest { key: "forebay/quota/small:/q/".into(), ..Default::default() };
                        store.answer(PUT, guard.encode_to_vec().into());
                    }
                    _ => {
                        let mut request = request(TXN, puts_of(&keys));
                        if random.random_bool(user_share) {
                            request.headers_mut().insert("token", "alice".parse().unwrap());
                        }
                        call(&gateways[number as usize % gateway_count].api(), request).await;
                    }
                }
                highest = highest.max(store.0.lock().counted());
            }
            highest
        };
        assert_eq!(join_all((0..24).map(writer)).await.into_iter().max(), Some(LIMIT), "seed {seed}");
        running.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn a_count_that_hangs_does_not_hold_up_other_writes() {
    let gateway = gateway(&TxnStore::default(), objects(100_000, ""));
    let mut hanging = request(PUT, put_of("/q/a").encode_to_vec());
    hanging.headers_mut().insert("token", HANGS.parse().unwrap());
    let api = gateway.api();
    let other = async |token: Option<&str>, after_ms| {
        time::sleep(Duration::from_millis(after_ms)).await;
        let mut put = request(PUT, put_of("/q/b").encode_to_vec());
        if let Some(token) = token {
            put.headers_mut().insert("token", token.parse().unwrap());
        }
        time::timeout(Duration::from_millis(200), call(&api, put)).await.expect("it counts on its own").status().0
    };
    let (hanging, anonymous, alice) = tokio::join!(call(&api, hanging), other(None, 1), other(Some("alice"), 500));
    assert_eq!((hanging.status().0, anonymous, alice), (8, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn updates_near_the_limit_do_not_wait_for_each_other() {
    let store = TxnStore::default();
    let gateway = gateway(&store, objects(1000, ""));
    let keys: Vec<String> = (0..100).map(|number| format!("/q/{number}")).collect();
    for key in &keys {
        assert_eq!(put(&gateway, key).await.status().0, 0);
    }
    let began = time::Instant::now();
    assert!(join_all(keys.iter().map(|key| put(&gateway, key))).await.iter().all(|answer| answer.status().0 == 0));
    assert!(began.elapsed() < Duration::from_millis(20), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn an_update_does_not_bring_back_a_key_whose_place_was_taken_meanwhile() {
    for delay in 0..12 {
        let store = TxnStore::default();
        let [ours, other] = [(); 2].map(|()| gateway(&store, objects(5, "")));
        let keys = ["/q/a", "/q/b", "/q/c", "/q/d"];
        for key in keys {
            assert_eq!(put(&ours, key).await.status().0, 0);
        }
        let replace = async {
            time::sleep(Duration::from_millis(delay)).await;
            store
                .answer(DELETE, DeleteRangeRequest { key: "/q/d".into(), ..Default::default() }.encode_to_vec().into());
            join_all(["/q/x", "/q/y"].map(|key| put(&other, key))).await
        };
        tokio::join!(join_all(keys.map(|key| put(&ours, key))), replace);
        assert_eq!(store.0.lock().counted(), 5, "after {delay} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn objects_that_were_created_past_the_gateway_count() {
    let store = TxnStore::default();
    let gateway = gateway(&store, objects(2, ""));
    assert_eq!(put(&gateway, "/q/a").await.status().0, 0);
    store.answer(PUT, put_of("/q/b").encode_to_vec().into());
    time::sleep(Duration::from_millis(200)).await;
    assert_eq!(put(&gateway, "/q/c").await.status().0, 8);
    assert_eq!(kubernetes(&gateway, "/q/c", 1).await.status().0, 0, "an update of a missing key creates nothing");
}

/// Returns a gateway that can count as its own user.
async fn running_gateway(store: &TxnStore, policy: Policy) -> Gateway {
    let gateway = gateway(store, policy);
    let running = gateway.clone();
    tokio::spawn(async move { running.run(None).await });
    time::sleep(Duration::from_secs(1)).await;
    gateway
}

/// Puts a key as a user who may not use the guard, and returns the code.
async fn put_as_user(gateway: &Gateway, number: usize) -> i32 {
    let mut request = request(PUT, put_of(&format!("/q/{number}")).encode_to_vec());
    request.headers_mut().insert("token", "alice".parse().unwrap());
    call(&gateway.api(), request).await.status().0
}

#[tokio::test(start_paused = true)]
async fn creates_without_the_permission_for_the_guard_do_not_wait_for_each_other() {
    let store = TxnStore::default();
    let gateway = running_gateway(&store, objects(4000, "")).await;
    let began = time::Instant::now();
    assert_eq!(join_all((0..900).map(|number| put_as_user(&gateway, number))).await, [0; 900]);
    // Each call takes 2 ms.
    assert!(began.elapsed() < Duration::from_millis(150), "{:?}", began.elapsed());
    let denied = store.0.lock().denied;
    assert_eq!(put_as_user(&gateway, 900).await, 0);
    assert_eq!(store.0.lock().denied, denied, "etcd logs each denial");
}

#[tokio::test(start_paused = true)]
async fn equal_bursts_without_the_guard_exceed_the_limit_by_at_most_one_for_each_further_gateway() {
    for (count, seed) in [1, 2, 8].into_iter().cycle().zip(0..30) {
        let store = TxnStore::default();
        store.0.lock().jitter = Some(StdRng::seed_from_u64(seed));
        let gateways = join_all((0..count).map(|_| running_gateway(&store, objects(100, "")))).await;
        join_all((0..count * 200).map(|number| put_as_user(&gateways[number % count], number))).await;
        let counted = store.0.lock().counted();
        assert!((100..100 + count).contains(&counted), "{counted} objects at {count} gateways, seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn creates_without_the_guard_use_little_of_the_room_that_others_have_taken_since_the_count() {
    for (limit, excess_max) in [(100, 12), (4000, 64)] {
        let store = TxnStore::default();
        let gateway = running_gateway(&store, objects(limit as u32, "")).await;
        assert_eq!(put_as_user(&gateway, 0).await, 0);
        store.answer(TXN, puts_of(&(1..limit).map(|key| format!("/q/{key}")).collect::<Vec<_>>()).into());
        join_all((limit..limit + 200).map(|number| put_as_user(&gateway, number))).await;
        let excess = store.0.lock().counted() - limit;
        assert!(excess <= excess_max, "{excess} beyond {limit}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_user_needs_permissions_only_for_its_own_keys() {
    let store = TxnStore::default();
    let gateway = running_gateway(&store, objects(3, "")).await;
    let mut codes = join_all((0..5).map(|number| put_as_user(&gateway, number))).await;
    codes.sort_unstable();
    assert_eq!(codes, [0, 0, 0, 8, 8]);
    assert!(store.0.lock().denied > 0);
}

#[tokio::test(start_paused = true)]
async fn a_quota_that_nobody_may_count_is_named_in_the_refusal() {
    let store = TxnStore::default();
    store.0.lock().denies_all_counts = true;
    let gateway = running_gateway(&store, objects(3, "")).await;
    let refused = put(&gateway, "/q/a").await;
    assert_eq!(refused.status(), (7, "etcdserver: permission denied".into()));
    assert_eq!(refused.headers["forebay-reason"], "quota-uncountable");
}

#[tokio::test(start_paused = true)]
async fn a_full_budget_refuses_growth_and_nothing_else() {
    let store = TxnStore::default();
    let gateway = gateway(&store, objects(3, ""));
    for key in ["/q/a", "/q/b", "/q/c"] {
        assert_eq!(put(&gateway, key).await.status().0, 0);
    }
    let refused = put(&gateway, "/q/d").await;
    assert_eq!(
        refused.status(),
        (8, "forebay: quota small exceeded: 3 of 3 objects under /q/ used, 1 more requested".into())
    );
    assert_eq!(refused.headers["forebay-rule"], "small");
    assert!(!refused.headers.contains_key("grpc-retry-pushback-ms"), "waiting does not help");
    assert_eq!(kubernetes(&gateway, "/q/d", 0).await.status().0, 8, "a create");
    assert_eq!(put(&gateway, "/q/a").await.status().0, 0, "an update");
    assert_eq!(put(&gateway, "/other").await.status().0, 0, "another prefix");
    let modified = store.0.lock().keys[&b"/q/b"[..]].1;
    let updated = kubernetes(&gateway, "/q/b", modified).await;
    let updated = TxnResponse::decode(updated.messages[0].clone()).unwrap();
    assert!(updated.succeeded && updated.header.is_some() && updated.responses.len() == 1, "{updated:?}");
    let conflict = kubernetes(&gateway, "/q/b", modified).await;
    assert!(!TxnResponse::decode(conflict.messages[0].clone()).unwrap().succeeded, "the client's own compare fails");
    let delete = DeleteRangeRequest { key: "/q/c".into(), ..Default::default() };
    assert_eq!(call(&gateway.api(), request(DELETE, delete.encode_to_vec())).await.status().0, 0);
    let created = put(&gateway, "/q/d").await;
    assert_eq!(created.status().0, 0, "there is room again");
    assert!(PutResponse::decode(created.messages[0].clone()).unwrap().header.is_some());
}

#[tokio::test(start_paused = true)]
async fn each_folder_has_its_own_budget_where_the_quota_says_so() {
    let store = TxnStore::default();
    let gateway = gateway(&store, objects(1, ", per: segment(3)"));
    assert_eq!(put(&gateway, "/q/one/a").await.status().0, 0);
    assert_eq!(put(&gateway, "/q/two/a").await.status().0, 0);
    assert_eq!(put(&gateway, "/q/one/b").await.status().0, 8);
}

/// Returns prefix, objects and limit of each budget, as an operator sees them.
async fn budgets(gateway: &Gateway) -> Vec<(String, u64, u64)> {
    let page = page(gateway, "quota").await.collect().await.unwrap().to_bytes();
    let page: serde_json::Value = serde_json::from_slice(&page).unwrap();
    let budgets = page["budgets"].as_array().unwrap().iter().map(|budget| {
        let number = |name: &str| budget[name].as_u64().unwrap();
        (budget["prefix"].as_str().unwrap().to_owned(), number("used"), number("hard"))
    });
    let mut budgets: Vec<_> = budgets.collect();
    budgets.sort();
    budgets
}

#[tokio::test(start_paused = true)]
async fn an_operator_sees_what_a_quota_counts_before_the_first_write_and_right_after_its_limit_changes() {
    let store = TxnStore::default();
    let gateway = gateway(&store, objects(10, ""));
    assert_eq!(budgets(&gateway).await, [("/q/".into(), 0, 10)]);
    for (key, revision) in [("/q/c", 2), ("/q/one/a", 3), ("/q/one/b", 4), ("/q/two/a", 5), ("/r/a", 6)] {
        store.0.lock().put(&put_of(key), revision);
    }
    assert_eq!(budgets(&gateway).await, [("/q/".into(), 4, 10)]);
    gateway.admission().set_policy(objects(5, ""));
    assert_eq!(budgets(&gateway).await, [("/q/".into(), 4, 5)]);
    gateway.admission().set_policy(objects(3, ", per: segment(3)"));
    assert_eq!(budgets(&gateway).await, [("/q/one/".into(), 2, 3), ("/q/two/".into(), 1, 3)]);
    let delete = DeleteRangeRequest { key: "/q/one/".into(), range_end: "/q/one0".into(), ..Default::default() };
    store.0.lock().delete(&delete);
    assert_eq!(budgets(&gateway).await, [("/q/two/".into(), 1, 3)]);
}
