//! Each reason for a refusal has one name, which is the same in every place that reports it.

use http::HeaderMap;
use serde_json::{Value, json};

use super::*;

const POLICY: &str = "
  identity: [peerIP]
  flowRules:
    - name: reads
      matchingPrecedence: 100
      priorityLevel: catch-all
      mode: Enforce
      match: {rpcs: [Range]}
      limits: {requests: 1/s, burst: 1}
      onLimit: Reject
  quotas:
    - {name: small, prefix: /q/, mode: Enforce, hard: {objectBytes: 10}}
";

/// Returns the next line of a tap.
async fn line(tap: &mut Body) -> Value {
    let frame = tap.frame().await.expect("the tap is open").unwrap();
    serde_json::from_slice(&frame.into_data().unwrap()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_the_same_in_the_response_the_tap_and_the_metrics() {
    let setup = Setup::new(Store::default(), policy(POLICY));
    let mut tap = page(&setup.gateway, "tap").await;
    assert_eq!(setup.call(from("10.0.0.1", get("a"))).await.status().0, 0);
    assert_eq!(line(&mut tap).await["refused"], Value::Null);
    for (request, by, reason) in [(get("a"), "reads", "requests"), (put("/q/a", 100), "small", "quota")] {
        let answer = setup.call(from("10.0.0.1", request)).await;
        let told = |headers: &HeaderMap, name: &str| headers.get(name).map(|value| value.to_str().unwrap().to_owned());
        assert_eq!(told(&answer.headers, "forebay-rule").as_deref(), Some(by));
        assert_eq!(told(&answer.headers, "forebay-reason").as_deref(), Some(reason));
        let after: Option<u64> = told(&answer.headers, "grpc-retry-pushback-ms").map(|after| after.parse().unwrap());
        let (_, text) = answer.status();
        let shown = line(&mut tap).await;
        assert_eq!(shown["client"], "ip=10.0.0.1");
        let refused = json!({"by": by, "reason": reason, "retryAfterMillis": after, "error": text});
        assert_eq!(shown["refused"], refused);
        let counted = setup.metric_of("forebay_admission_refused_total", by);
        assert_eq!(counted, 1.0, "{by}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_txn_of_many_short_compares_needs_memory_for_each() {
    // The gateway has 64 MiB. It keeps about 64 bytes for a compare of two.
    let setup = Setup::new(Store::new(0, 0, Duration::from_secs(1)), Policy::builtin());
    let txn = |compares| request("/etcdserverpb.KV/Txn", b"\x0a\0".repeat(compares));
    let (first, second) = tokio::join!(setup.call(txn(500_000)), setup.call(txn(500_000)));
    assert_eq!((first.status().0, second.status().0), (0, EXHAUSTED));
}
