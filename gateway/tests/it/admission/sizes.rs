//! Requests that are too large or malformed.

use super::*;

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
