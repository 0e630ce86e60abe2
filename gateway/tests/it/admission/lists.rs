//! Large lists: pages, shared responses, and their cost.

use super::*;

#[tokio::test(start_paused = true)]
async fn identical_lists_share_paged_reads() {
    let store = Store::new(12_345, 300, Duration::from_millis(20));
    let setup = Setup::new(store, Policy::builtin());
    let want = setup.store.range(&list());
    let answers = join_all((0..200).map(|_| setup.call(request(RANGE, list().encode_to_vec())))).await;
    for answer in &answers {
        assert_eq!(answer.status(), (0, String::new()));
        assert_eq!(RangeResponse::decode(answer.messages[0].clone()).unwrap(), want);
    }
    let pages: Vec<_> =
        setup.store.received(RANGE).iter().map(|seen| RangeRequest::decode(seen.message.clone()).unwrap()).collect();
    assert!(pages.iter().all(|page| page.limit > 0 && page.limit <= 10_000));
    let begun = pages.iter().filter(|page| page.revision == 0).count();
    assert!(begun <= 2, "{begun} lists for 200 callers");
    assert_eq!(setup.store.0.running_max.load(Ordering::SeqCst), 1, "lists of the same keys take turns");
    assert_eq!(setup.metric("forebay_admission_joined_lists_total"), 198.0);
}

#[tokio::test(start_paused = true)]
async fn a_serializable_list_continues_if_a_later_page_reaches_a_member_that_lags() {
    let setup = Setup::new(Store::new(12_345, 300, Duration::from_secs(1)), Policy::builtin());
    setup.store.0.lags.store(true, Ordering::SeqCst);
    let answer = setup.call(request(RANGE, RangeRequest { serializable: true, ..list() }.encode_to_vec())).await;
    assert_eq!(answer.status(), (0, String::new()));
    assert_eq!(RangeResponse::decode(answer.messages[0].clone()).unwrap(), setup.store.range(&list()));
    let pages = setup.store.received(RANGE).into_iter().map(|seen| RangeRequest::decode(seen.message).unwrap());
    assert_eq!(pages.filter(|page| page.revision == 0).count(), 1, "the list does not begin again");
}

#[tokio::test(start_paused = true)]
async fn a_serializable_list_does_not_queue_behind_a_linearizable_one() {
    let setup = Setup::new(Store::new(12_345, 300, Duration::from_secs(1)), Policy::builtin());
    let send = |serializable| setup.call(request(RANGE, RangeRequest { serializable, ..list() }.encode_to_vec()));
    let (first, second) = tokio::join!(send(false), send(true));
    assert_eq!((first.status().0, second.status().0), (0, 0));
    assert_eq!(setup.store.0.running_max.load(Ordering::SeqCst), 2);
}

#[tokio::test(start_paused = true)]
async fn a_list_that_requires_a_leader_does_not_queue_behind_one_that_does_not() {
    let setup = Setup::new(Store::new(12_345, 300, Duration::from_secs(1)), Policy::builtin());
    let mut with_leader = request(RANGE, list().encode_to_vec());
    with_leader.headers_mut().insert("hasleader", "true".parse().unwrap());
    let (first, second) = tokio::join!(setup.call(request(RANGE, list().encode_to_vec())), setup.call(with_leader));
    assert_eq!((first.status().0, second.status().0), (0, 0));
    assert_eq!(setup.store.0.running_max.load(Ordering::SeqCst), 2);
}

#[tokio::test(start_paused = true)]
async fn a_page_that_pauses_is_requested_again_twice_at_most() {
    // The list fits into memory only if the pages that were given up take none.
    for (pauses, seconds) in [(&[60][..], 1), (&[0, 60, 60], 2), (&[60, 60, 5], 7)] {
        let setup = Setup::new(Store::new(501, 100_000, Duration::ZERO), Policy::builtin());
        setup.store.0.pauses.lock().extend(pauses.iter().copied().map(Duration::from_secs));
        let began = Instant::now();
        let answer = setup.call(request(RANGE, list().encode_to_vec())).await;
        assert_eq!((answer.status(), began.elapsed().as_secs()), ((0, String::new()), seconds));
        assert!(RangeResponse::decode(answer.messages[0].clone()).unwrap() == setup.store.range(&list()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_that_queues_too_long_is_refused() {
    let setup = Setup::new(Store::new(12_345, 300, Duration::from_secs(1)), Policy::builtin());
    let keys = RangeRequest { keys_only: true, ..list() };
    let first = setup.call(request(RANGE, list().encode_to_vec()));
    let second = setup.call(within(request(RANGE, keys.encode_to_vec()), Duration::from_secs(2)));
    let third = setup.call(within(request(RANGE, keys.encode_to_vec()), Duration::from_secs(60)));
    let (first, second, third) = tokio::join!(first, second, third);
    assert_eq!((first.status().0, third.status().0), (0, 0), "the one that goes, and the one that can wait");
    assert_eq!(second.status(), (EXHAUSTED, TOO_MANY.into()));
    assert_eq!(second.headers["forebay-reason"], "crowded");
}

#[tokio::test(start_paused = true)]
async fn a_list_above_the_memory_limit_is_refused_without_a_wait_or_a_reason_to_retry() {
    let setup = Setup::new(Store::new(700, 100_000, Duration::ZERO), Policy::builtin());
    let part = setup.call(request(RANGE, RangeRequest { limit: 600, ..list() }.encode_to_vec())).await;
    assert_eq!(part.status(), (0, String::new()));
    drop(part);
    let began = Instant::now();
    let refused = setup.call(request(RANGE, list().encode_to_vec())).await;
    let text = "forebay: the range exceeds the gateway's --memory-limit of 64MiB; read it with a limit";
    assert_eq!(refused.status(), (EXHAUSTED, text.into()));
    assert!(began.elapsed() < Duration::from_secs(1) && !refused.headers.contains_key("grpc-retry-pushback-ms"));
}

/// A list of all keys that shares its queue with no list of another `number`.
fn list_with_own_end(number: u8) -> RangeRequest {
    RangeRequest { range_end: vec![0xff, number].into(), ..list() }
}

#[tokio::test(start_paused = true)]
async fn lists_that_do_not_fit_into_memory_together_take_turns() {
    let setup = Setup::new(Store::new(4_000, 10_000, Duration::from_millis(20)), Policy::builtin());
    let objects = async |list: RangeRequest| {
        let answer = setup.call(request(RANGE, list.encode_to_vec())).await;
        assert_eq!(answer.status(), (0, String::new()));
        RangeResponse::decode(answer.messages[0].clone()).unwrap().kvs.len()
    };
    assert_eq!(join_all((0..4).map(list_with_own_end).map(objects)).await, [4_000; 4]);
    let small = |number| RangeRequest { limit: 300, ..list_with_own_end(number) };
    assert_eq!(join_all((0..60).map(small).map(objects)).await, [300; 60]);
    assert_eq!(setup.metric("forebay_admission_refused_total"), 0.0);
}

#[tokio::test(start_paused = true)]
async fn a_list_ends_if_its_client_stops_reading_but_not_if_it_reads_slowly() {
    let setup = Setup::new(Store::new(5_000, 1_000, Duration::ZERO), policy("  flowRules: []\n"));
    for (pause, status) in [(20, "0"), (31, "14")] {
        let mut body = setup.gateway.api().call(request(RANGE, list().encode_to_vec())).await.into_body();
        let trailers = loop {
            time::sleep(Duration::from_secs(pause)).await;
            match body.frame().await.unwrap().unwrap().into_data() {
                Ok(data) => assert!(data.len() <= 256 << 10, "a slow client would take long for {}", data.len()),
                Err(frame) => break frame.into_trailers().unwrap(),
            }
        };
        assert_eq!(trailers["grpc-status"], status);
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_whose_turn_does_not_come_is_refused_after_one_page_and_delays_no_small_one() {
    let setup = Setup::new(Store::new(40_000, 1_000, Duration::from_secs(1)), Policy::builtin());
    let timed = async |after: u64, list: RangeRequest| {
        tokio::time::sleep(Duration::from_secs(after)).await;
        let began = Instant::now();
        let answer = setup.call(within(request(RANGE, list.encode_to_vec()), Duration::from_secs(80))).await;
        (answer.status().0, began.elapsed().as_secs())
    };
    let small = RangeRequest { limit: 3_000, ..list_with_own_end(2) };
    let (first, second, small) =
        tokio::join!(timed(0, list_with_own_end(0)), timed(2, list_with_own_end(1)), timed(5, small));
    assert_eq!((first.0, second), (0, (EXHAUSTED, 21)), "a page, and a quarter of the deadline");
    assert!(small.0 == 0 && small.1 <= 4, "{small:?}");
}

#[tokio::test(start_paused = true)]
async fn a_list_that_is_known_to_be_small_passes_as_it_came() {
    let setup = Setup::new(Store::new(10, 100, Duration::ZERO), Policy::builtin());
    for _ in 0..2 {
        let answer = setup.call(request(RANGE, list().encode_to_vec())).await;
        assert_eq!(RangeResponse::decode(answer.messages[0].clone()).unwrap(), setup.store.range(&list()));
    }
    let seen = setup.store.received(RANGE);
    assert_eq!(RangeRequest::decode(seen[0].message.clone()).unwrap().limit, 500, "nothing is known of it");
    assert_eq!(seen[1].message, list().encode_to_vec());
}

#[tokio::test(start_paused = true)]
async fn a_list_is_charged_its_actual_cost() {
    let spec = "
  identity: [peerIP]
  flowRules:
    - name: load
      matchingPrecedence: 100
      priorityLevel: catch-all
      mode: Enforce
      match: {rpcs: [Range]}
      limits: {load: 100KiB/s, loadBurst: 1MiB}
      onLimit: Reject
";
    let setup = Setup::new(Store::new(1000, 1000, Duration::ZERO), policy(spec));
    let listed = || setup.call(from("10.0.0.1", request(RANGE, list().encode_to_vec())));
    // The size of this list is unknown, so it is charged the whole burst. It turns out to be about a megabyte.
    assert_eq!(listed().await.status().0, 0);
    assert_eq!(listed().await.status().0, EXHAUSTED);
    time::sleep(Duration::from_secs(11)).await;
    assert_eq!(listed().await.status().0, 0, "it was charged what it was, not what it might have been");
    assert!(setup.metric("forebay_admission_load_bytes_total") > 2e6);
}

#[tokio::test(start_paused = true)]
async fn lists_are_not_shared_in_front_of_a_gateway_with_namespaces() {
    let namespaces = "  namespaces:\n    - {name: team, subjects: [agent=team], prefix: /r/k0001}\n";
    let central = Setup::new(Store::new(12_345, 300, Duration::from_millis(20)), policy(namespaces));
    let (sidecar, _) = local_gateway(&Config::default(), central.gateway.api());
    let count = async |agent: &'static str| {
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let mut list = request(RANGE, all.encode_to_vec());
        list.headers_mut().insert("user-agent", agent.parse().unwrap());
        RangeResponse::decode(call(&sidecar.api(), list).await.messages[0].clone()).unwrap().kvs.len()
    };
    assert_eq!(join_all(["other", "other", "team"].map(count)).await, [12_345, 12_345, 100]);
}
