//! A dry run predicts whom a policy refuses: the same traffic is sent again under that policy, and compared.

use std::collections::BTreeSet;

use forebay_proto::etcdserverpb::{Compare, DeleteRangeRequest, RequestOp, TxnRequest, request_op};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use serde_json::Value;

use super::{quotas::TxnStore, *};
use crate::client::{DELETE, TXN};

/// Refusals by client, and by rule or quota.
type Refusals = BTreeMap<(String, String), u64>;

/// Rules with every kind of limit, and both ways to treat requests over a rate.
const STRICT: &str = "
  identity: [peerIP]
  flowRules:
    - name: lists
      matchingPrecedence: 10
      mode: Enforce
      match: {rpcs: [Range], minObjects: 10}
      limits: {load: 400KiB/s, loadBurst: 800KiB}
      onLimit: Reject
    - name: reads
      matchingPrecedence: 20
      mode: Enforce
      match: {rpcs: [Range]}
      limits: {requests: 8/s, burst: 10}
    - name: txns
      matchingPrecedence: 30
      mode: Enforce
      match: {rpcs: [Txn]}
      limits: {ops: 5}
      total: {requests: 30/s, burst: 10}
      onLimit: Reject
    - name: writes
      matchingPrecedence: 40
      mode: Enforce
      match: {touching: [/a/]}
      distinguishBy: [client, prefix/3]
      limits: {requests: 5/s, burst: 5, requestBytes: 3KiB}
      onLimit: Reject
    - name: one-by-one
      matchingPrecedence: 50
      mode: Enforce
      match: {keys: [/b/0/]}
      limits: {concurrency: 1}
      onLimit: Reject
  quotas:
    - {name: small, prefix: /b/, mode: Enforce, hard: {objectBytes: 2KiB}, allowWhenExceeded: [Delete, LeaseRevoke]}
";

/// Sends a POST to the operator's API.
pub(crate) async fn predict(gateway: &Gateway, spec: &str) -> Value {
    let text = format!("apiVersion: forebay.dev/v1alpha1\nkind: TrafficPolicy\nspec:\n{spec}");
    let request = http::Request::post("/forebay/v1/policy/try").header("host", "127.0.0.1:2379");
    let request = from("127.0.0.1", request.body(Body::full(text)).unwrap());
    let response = operate(gateway, request).await;
    assert_eq!(response.status(), 200);
    serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap()
}

fn predicted(comparison: &Value) -> Refusals {
    let rows = comparison["refusals"].as_array().unwrap().iter();
    let text = |row: &Value, name: &str| row[name].as_str().unwrap().to_owned();
    let mut refusals = Refusals::new();
    for row in rows.filter(|row| row["refusedThen"] != 0) {
        *refusals.entry((text(row, "client"), text(row, "by"))).or_default() += row["refusedThen"].as_u64().unwrap();
    }
    refusals
}

/// A request at random, with its client's number.
fn random_request(rng: &mut SmallRng) -> (u32, Request) {
    // Clients with a higher number send more.
    let client = (rng.random_range(0.0..1.0_f64).sqrt() * 8.0) as u32;
    let folder = ["a", "b"][rng.random_range(0..2)];
    let key = Bytes::from(format!("/{folder}/{}/{}", rng.random_range(0..3), rng.random_range(0..50)));
    let value = Bytes::from(vec![0; rng.random_range(1..4000)]);
    let put = PutRequest { key: key.clone(), value, ..Default::default() };
    let request = match rng.random_range(0..10) {
        0 => request(RANGE, list().encode_to_vec()),
        1..4 => request(RANGE, RangeRequest { key: "/r/k000007".into(), ..Default::default() }.encode_to_vec()),
        4..6 => {
            let op = RequestOp { request: Some(request_op::Request::RequestPut(put)) };
            let compare = vec![Compare { key, ..Default::default() }];
            let txn = TxnRequest { compare, success: vec![op; rng.random_range(1..8)], failure: Vec::new() };
            request(TXN, txn.encode_to_vec())
        }
        _ => request(PUT, put.encode_to_vec()),
    };
    (client, request)
}

/// Sends the traffic of a seed for a minute, and returns what was refused.
async fn send(gateway: &Gateway, seed: u64) -> Refusals {
    let mut rng = SmallRng::seed_from_u64(seed);
    let (began, api) = (Instant::now(), gateway.api());
    let mut at = Duration::ZERO;
    let mut calls = Vec::new();
    while at < Duration::from_secs(60) {
        at += Duration::from_micros(rng.random_range(0..10_000));
        let (client, request) = random_request(&mut rng);
        let api = api.clone();
        calls.push(tokio::spawn(async move {
            time::sleep_until(began + at).await;
            let answer = call(&api, from(&format!("10.0.0.{client}"), request)).await;
            let by = answer.headers.get("forebay-rule").map(|by| by.to_str().unwrap().to_owned());
            by.map(|by| (format!("ip=10.0.0.{client}"), by))
        }));
    }
    let mut refusals = Refusals::new();
    for refused in join_all(calls).await.into_iter().filter_map(Result::unwrap) {
        *refusals.entry(refused).or_default() += 1;
    }
    refusals
}

/// Compares each number within 2 %, or one request.
fn assert_close(predicted: &Refusals, actual: &Refusals) {
    assert_eq!(predicted.keys().collect::<Vec<_>>(), actual.keys().collect::<Vec<_>>(), "{predicted:?}\n{actual:?}");
    for (key, actual) in actual {
        let predicted = predicted[key];
        assert!(predicted.abs_diff(*actual) * 50 <= (*actual).max(50), "{key:?}: {predicted}, in truth {actual}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_predicts_who_is_refused_how_often_and_by_which_rule() {
    const SEED: u64 = 1;
    let setup = Setup::new(Store::new(200, 1000, Duration::from_millis(50)), Policy::builtin());
    assert_eq!(send(&setup.gateway, SEED).await, Refusals::new(), "without a policy nobody is refused");
    let comparison = predict(&setup.gateway, STRICT).await;
    let predicted = predicted(&comparison);
    assert_eq!(comparison["refusedNow"], 0);
    setup.gateway.admission().set_policy(policy(STRICT));
    let actual = send(&setup.gateway, SEED).await;
    let rules: BTreeSet<&str> = actual.keys().map(|(_, by)| by.as_str()).collect();
    assert_eq!(rules.into_iter().collect::<Vec<_>>(), ["lists", "one-by-one", "reads", "small", "txns", "writes"]);
    assert_close(&predicted, &actual);
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_knows_how_full_a_quota_was() {
    const QUOTA: &str = "  quotas:\n    - {name: few, prefix: /q/, mode: Enforce, hard: {objects: 60}}\n";
    // Both runs begin with the same 40 objects.
    let filled = async |policy: Policy| {
        let store = TxnStore::default();
        let before = super::quotas::gateway(&store, Policy::builtin());
        for number in 0..40 {
            assert_eq!(super::quotas::put(&before, &format!("/q/{number}")).await.status().0, 0);
        }
        super::quotas::gateway(&store, policy)
    };
    let send = async |gateway: &Gateway| {
        let mut refused = 0;
        for number in 20..140 {
            refused += u64::from(super::quotas::put(gateway, &format!("/q/{number}")).await.status().0 != 0);
            if number % 10 == 0 {
                let delete = DeleteRangeRequest { key: format!("/q/{}", number - 15).into(), ..Default::default() };
                call(&gateway.api(), request(DELETE, delete.encode_to_vec())).await;
            }
        }
        refused
    };
    let open = filled(Policy::builtin()).await;
    assert_eq!(send(&open).await, 0);
    let comparison = predict(&open, QUOTA).await;
    let notes = comparison["notes"].as_array().unwrap();
    let is_general = |note: &Value| note.as_str().unwrap().starts_with("quotas: ");
    assert!(notes.len() == 2 && notes.iter().all(is_general), "all objects could be counted: {notes:?}");
    let strict = filled(policy(QUOTA)).await;
    let actual = send(&strict).await;
    assert!(actual > 50, "{actual}");
    assert_eq!(comparison["refusedThen"], actual, "{comparison:#}");
    assert_eq!(comparison["refusals"][0]["by"], "few");
}
