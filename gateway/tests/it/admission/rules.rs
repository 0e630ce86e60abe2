//! The limits of a rule: who is refused, and who waits.

use super::*;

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
async fn a_page_stops_waiting_for_a_rate_that_a_new_policy_changes() {
    let with_rate = |rate: &str| {
        let limits = format!("limits: {{requests: {rate}, burst: 1}}");
        policy(&format!("  flowRules: [{{name: slow, matchingPrecedence: 1, mode: Enforce, match: {{}}, {limits}}}]"))
    };
    let page = || from("10.0.0.1", request(RANGE, RangeRequest { limit: 10, revision: 5, ..list() }.encode_to_vec()));
    for (rate, code, seconds) in [("2/m", 0, 30), ("1000/s", 0, 2), ("1/h", EXHAUSTED, 2)] {
        let setup = Setup::new(Store::new(30, 10, Duration::ZERO), with_rate("2/m"));
        assert_eq!(setup.call(page()).await.status().0, 0);
        let change = async {
            time::sleep(Duration::from_millis(1500)).await;
            setup.gateway.admission().set_policy(with_rate(rate));
        };
        let began = Instant::now();
        let (answer, ()) = tokio::join!(setup.call(page()), change);
        assert_eq!((answer.status().0, began.elapsed().as_secs_f64().round() as u64), (code, seconds), "{rate}");
    }

    // These pages make short pauses, and compete for each turn.
    let setup = Setup::new(Store::new(30, 10, Duration::ZERO), with_rate("2/s"));
    let change = async {
        time::sleep(Duration::from_millis(2200)).await;
        setup.gateway.admission().set_policy(with_rate("1000/s"));
    };
    let (answers, ()) = tokio::join!(join_all((0..30).map(|_| setup.call(page()))), change);
    assert_eq!(answers.iter().filter(|answer| answer.status().0 != 0).count(), 0);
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
async fn a_sort_that_changes_nothing_does_not_make_etcd_read_beyond_the_limit() {
    use forebay_proto::{
        etcdserverpb::{RequestOp, TxnRequest, request_op::Request},
        methods::TXN,
    };
    let range = |order: SortOrder, target: SortTarget| RangeRequest {
        key: "a".into(),
        range_end: "b".into(),
        limit: 1,
        sort_order: order.into(),
        sort_target: target.into(),
        ..Default::default()
    };
    let txn = |request| TxnRequest { failure: vec![RequestOp { request: Some(request) }], ..Default::default() };
    // prost's own decoder stops at a depth of 50.
    let nested = |range| {
        (1..60).fold(txn(Request::RequestRange(range)), |inner, _| txn(Request::RequestTxn(inner))).encode_to_vec()
    };
    for (order, target, forwarded) in [
        (SortOrder::Ascend, SortTarget::Key, SortOrder::None),
        (SortOrder::Descend, SortTarget::Key, SortOrder::Descend),
        (SortOrder::Ascend, SortTarget::Mod, SortOrder::Ascend),
    ] {
        let setup = Setup::new(Store::default(), policy(FIVE_A_SECOND));
        setup.call(request(RANGE, range(order, target).encode_to_vec())).await;
        setup.call(request(TXN, nested(range(order, target)))).await;
        assert_eq!(setup.store.received(RANGE)[0].message, range(forwarded, target).encode_to_vec());
        assert_eq!(setup.store.received(TXN)[0].message, nested(range(forwarded, target)));
    }
}
