//! Each reason for a refusal has one name, which is the same in every place that reports it.

use http::HeaderMap;
use serde_json::{Value, json};
use tonic::Code;

use super::*;
use crate::{
    fake::{FakeAction, FakeConnector, FakeMember},
    gateways::remote_gateway,
};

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
async fn a_tap_gets_heartbeats_only_if_it_asks_for_them() {
    let setup = Setup::new(Store::default(), policy(POLICY));
    let (mut plain, mut beating) = (page(&setup.gateway, "tap").await, page(&setup.gateway, "tap?heartbeats").await);
    let began = Instant::now();
    for second in [0, 5, 10] {
        let data = beating.frame().await.expect("the tap is open").unwrap().into_data().unwrap();
        assert_eq!((&data[..], began.elapsed().as_secs()), (&b"\n"[..], second));
    }
    setup.call(get("a")).await;
    assert_eq!([&line(&mut plain).await["rpc"], &line(&mut beating).await["rpc"]], ["Range"; 2]);
}

#[tokio::test(start_paused = true)]
async fn the_tap_shows_how_long_a_refused_call_has_waited_for_a_seat() {
    let setup = Setup::new(Store::new(0, 0, Duration::from_secs(4)), policy("  flowRules: []\n"));
    let mut tap = page(&setup.gateway, "tap").await;
    join_all([(); 2].map(|()| setup.call(put("/r/long", 1 << 20)))).await;
    let refused = line(&mut tap).await;
    assert_eq!(refused["refused"]["reason"], "queue-timeout");
    assert!(refused["seatWaitMicros"] == refused["tookMicros"] && refused["tookMicros"] != 0, "{refused}");
}

#[tokio::test(start_paused = true)]
async fn the_tap_does_not_call_a_broken_call_cancelled() {
    let fake = FakeMember::new(1);
    let (gateway, ..) = remote_gateway(&Config::default(), "a", 1, Arc::new(FakeConnector(vec![fake.clone()])));
    let mut tap = page(&gateway, "tap").await;
    for (path, action) in [(PUT, FakeAction::Drop), (WATCH, FakeAction::EchoThenDrop(1))] {
        fake.then(action);
        assert_eq!(call(&gateway.api(), request(path, "")).await.status().0, Code::Unavailable as i32, "{path}");
        assert_eq!(line(&mut tap).await["code"], "Unavailable", "{path}");
    }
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
async fn a_request_that_is_too_large_for_the_upstream_counts_as_refused() {
    let setup = Setup::new(Store::default(), policy(POLICY));
    let mut tap = page(&setup.gateway, "tap").await;
    assert_eq!(setup.call(put("/denied/a", 1)).await.status().0, 7);
    assert_eq!(line(&mut tap).await["refused"], Value::Null, "other errors of the upstream are no refusals");
    let (_, text) = setup.call(from("10.0.0.1", put("a", 1_700_000))).await.status();
    assert_eq!(text, "etcdserver: request is too large");
    let shown = line(&mut tap).await;
    assert_eq!(shown["client"], "ip=10.0.0.1");
    let refused = json!({"by": "max-request-bytes", "reason": "message-size", "retryAfterMillis": null, "error": text});
    assert_eq!(shown["refused"], refused);
    assert_eq!(setup.metric_of("forebay_admission_refused_total", "max-request-bytes"), 1.0);
}

#[tokio::test(start_paused = true)]
async fn a_txn_of_many_short_compares_needs_memory_for_each() {
    // The gateway has 64 MiB. It keeps about 64 bytes for a compare of two.
    let setup = Setup::new(Store::new(0, 0, Duration::from_secs(1)), Policy::builtin());
    let txn = |compares| request("/etcdserverpb.KV/Txn", b"\x0a\0".repeat(compares));
    let (first, second) = tokio::join!(setup.call(txn(500_000)), setup.call(txn(500_000)));
    assert_eq!((first.status().0, second.status().0), (0, EXHAUSTED));
}

/// A policy with these limits for each client.
fn limited_to(limits: &str) -> Policy {
    let rule = format!("{{name: all, matchingPrecedence: 100, mode: Enforce, match: {{}}, limits: {limits}}}");
    policy(&format!("  identity: [peerIP]\n  flowRules: [{rule}]\n"))
}

#[tokio::test(start_paused = true)]
async fn a_range_of_unknown_size_delays_other_requests_only_until_its_response() {
    for limits in ["{load: 50MiB/s, loadBurst: 200MiB}", "{load: 50MiB/s}"] {
        let setup = Setup::new(Store::new(0, 0, Duration::from_millis(5)), limited_to(limits));
        let list = |n| RangeRequest { key: format!("/{n}/").into(), range_end: format!("/{n}0").into(), ..list() };
        let requests = (0..10).flat_map(|n| [request(RANGE, list(n).encode_to_vec()), put("a", 1)]);
        let began = Instant::now();
        let answers = join_all(requests.map(|request| setup.call(from("10.0.0.1", request)))).await;
        assert!(answers.iter().all(|answer| answer.status().0 == 0), "{limits}");
        assert!(began.elapsed() < Duration::from_millis(200), "{limits}: {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_lists_time_out_is_charged_for_them() {
    let setup = Setup::new(Store::new(10, 10, Duration::from_secs(1)), limited_to("{load: 1MiB/s, loadBurst: 10MiB}"));
    for _ in 0..20 {
        let listing = setup.call(from("10.0.0.1", request(RANGE, list().encode_to_vec())));
        let _ = time::timeout(Duration::from_millis(100), listing).await;
    }
    assert_eq!(setup.store.received(RANGE).len(), 1);
    assert_eq!(setup.call(from("10.0.0.1", put("a", 1))).await.status().0, 0, "the upstream may only have stalled");
}

#[tokio::test(start_paused = true)]
async fn clients_that_give_up_without_a_deadline_still_get_their_rate() {
    let setup = &Setup::new(Store::default(), limited_to("{requests: 5/s}"));
    // 15 puts a second, for a minute.
    join_all((0..900).map(async |at| {
        time::sleep(Duration::from_secs(at) / 15).await;
        let _ = time::timeout(Duration::from_secs(1), setup.call(from("10.0.0.1", put("a", 1)))).await;
    }))
    .await;
    let served = setup.store.received(PUT).len();
    assert!((285..=315).contains(&served), "{served} puts");
}

#[tokio::test(start_paused = true)]
async fn a_client_with_many_waiting_requests_leaves_room_for_others_to_wait() {
    let setup = Setup::new(Store::new(0, 0, Duration::from_millis(100)), limited_to("{concurrency: 1}"));
    let puts =
        |address, count| join_all((0..count).map(|_| setup.call(from(address, put("a", 1)))).collect::<Vec<_>>());
    let later = async {
        time::sleep(Duration::from_millis(1)).await;
        puts("10.0.0.2", 10).await
    };
    let (_, answers) = tokio::join!(puts("10.0.0.1", 1_200), later);
    assert!(answers.iter().all(|answer| answer.status().0 == 0));
}

#[tokio::test(start_paused = true)]
async fn without_enforced_rules_a_burst_waits_and_is_not_refused() {
    let shadow = Policy::kubernetes_text().replace("mode: Enforce", "mode: Shadow");
    for policy in [Policy::builtin(), file::load(&shadow).unwrap().policy] {
        let setup = Setup::new(Store::new(0, 0, Duration::from_millis(10)), policy);
        let answers = join_all((0..8_000).map(|_| setup.call(from("10.0.0.1", put("a", 1))))).await;
        assert_eq!(answers.iter().filter(|answer| answer.status().0 != 0).count(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_a_member_refuses_for_a_quota_is_reported_and_keeps_its_load() {
    let text = "forebay: quota small exceeded: an object of 30001 bytes under a, limited to 100";
    let member = move |_: Request| async move { grpc::refuse(tonic::Status::resource_exhausted(text)) };
    let (gateway, registry) = local_gateway(&Config::default(), member);
    let refused = call(&gateway.api(), put("a", 30_000)).await;
    assert_eq!(refused.status(), (EXHAUSTED, text.into()));
    assert_eq!(refused.headers["forebay-rule"], "small");
    assert_eq!(metric_sum(&registry, "forebay_admission_refused_total", "small"), 1.0);
    assert!(metric_sum(&registry, "forebay_admission_load_bytes_total", "") > 30_000.0);
}
