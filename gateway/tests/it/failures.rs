//! Errors that clients get when the upstream fails, and calls that the upstream must never get twice.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use forebay_gateway::Config;
use forebay_policies::recording::RecordedOutcome;
use forebay_proto::{
    etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, request_op},
    methods::{RANGE, TXN},
};
use futures::future::join_all;
use h2::Reason;
use http_body_util::BodyExt as _;
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    admission::{page, policy, predictions::predict},
    client::{PUT, call, echoed_watch, request, within},
    fake::{FakeAction, FakeMember, GoAwayConnector, Setup},
    gateways::remote_gateway,
    lifecycle::watch_at_one_of_two,
    local_member::MemberWithOutages,
};

pub(crate) const LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";
const UNAVAILABLE: i32 = 14;
const TIMED_OUT: &str = "etcdserver: request timed out";
const CONNECTION_LOST: &str = "etcdserver: request timed out, possibly due to connection lost";
const NEVER_LEFT: &str = "there is no connection available";

#[tokio::test(start_paused = true)]
async fn b41_a_mutation_whose_stream_breaks_is_never_sent_again() {
    let breaks = [
        FakeAction::Reset(Reason::INTERNAL_ERROR),
        FakeAction::Reset(Reason::CANCEL),
        FakeAction::Reset(Reason::REFUSED_STREAM),
        FakeAction::ResetAfter("half", Reason::INTERNAL_ERROR),
        FakeAction::Drop,
        FakeAction::NoTrailers("no end"),
        FakeAction::Http(200),
    ];
    for act in breaks {
        let setup = Setup::new(3).await;
        setup.fakes.iter().for_each(|fake| _ = fake.then(act.clone()));
        let answer = call(&setup.gateway.api(), request(PUT, "p")).await;
        assert_eq!(answer.status(), (UNAVAILABLE, CONNECTION_LOST.into()), "{act:?}");
        assert_eq!(setup.calls_received(), 1, "{act:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_whose_stream_was_refused_goes_elsewhere() {
    let setup = Setup::new(2).await;
    setup.fakes.iter().for_each(|fake| _ = fake.then(FakeAction::Reset(Reason::REFUSED_STREAM)));
    let answer = call(&setup.gateway.api(), request(RANGE, "p")).await;
    assert_eq!(answer.status().0, 0);
    assert_eq!(setup.metric("forebay_gateway_upstream_retries_total", &[("reason", "refused")]), 2.0);
    for fake in &setup.fakes {
        assert!(fake.received().iter().all(|seen| seen.body == "\0\0\0\0\x01p"), "the message goes along");
    }
}

#[tokio::test(start_paused = true)]
async fn a_mutation_above_the_last_stream_of_a_goaway_counts_as_unsent() {
    let calls = Arc::new(AtomicUsize::new(0));
    let (gateway, pool, _) = remote_gateway(&Config::default(), "a", 1, Arc::new(GoAwayConnector(Arc::clone(&calls))));
    pool.ready().await;
    let answer = call(&gateway.api(), request(PUT, "p")).await;
    assert_eq!(answer.status(), (UNAVAILABLE, NEVER_LEFT.into()));
    assert!(calls.load(Ordering::SeqCst) > 1, "it was offered again and again while it was held");
}

#[tokio::test(start_paused = true)]
async fn b41_a_mutation_never_ends_in_a_code_on_which_clients_repeat_it() {
    let setup = Setup::new(1).await;
    for act in [
        FakeAction::Status(4, "context deadline exceeded"),
        FakeAction::Status(1, "context canceled"),
        FakeAction::Trailers("m", 4, "context deadline exceeded"),
        FakeAction::Trailers("m", 1, "Timeout expired"),
    ] {
        setup.fakes[0].then(act.clone());
        let answer = call(&setup.gateway.api(), request(PUT, "p")).await;
        assert_eq!(answer.status(), (UNAVAILABLE, TIMED_OUT.into()), "{act:?}");
    }
    for act in [FakeAction::Stall, FakeAction::StallAfterHead] {
        setup.fakes[0].then(act.clone());
        let began = Instant::now();
        let answer = call(&setup.gateway.api(), within(request(PUT, "p"), Duration::from_secs(5))).await;
        assert_eq!(answer.status(), (UNAVAILABLE, TIMED_OUT.into()), "{act:?}");
        assert_eq!(began.elapsed().as_secs(), 5, "{act:?}");
        assert_eq!(setup.fakes[0].next_reset().await, Reason::CANCEL, "the upstream need not go on: {act:?}");
    }
    assert_eq!(setup.fakes[0].received().len(), 6);
}

#[tokio::test(start_paused = true)]
async fn calls_that_time_out_at_a_member_are_in_its_metrics() {
    let setup = Setup::new(1).await;
    for (path, action) in
        [(PUT, FakeAction::Answer("")), (PUT, FakeAction::Stall), ("/v3lockpb.Lock/Lock", FakeAction::Stall)]
    {
        setup.fakes[0].then(action);
        call(&setup.gateway.api(), within(request(path, "p"), Duration::from_secs(5))).await;
    }
    assert_eq!(setup.metric("forebay_gateway_upstream_requests_total", &[("outcome", "abandoned")]), 1.0);
    let families = setup.registry.gather();
    let seconds = families.iter().find(|family| family.name() == "forebay_gateway_upstream_response_seconds").unwrap();
    assert_eq!(seconds.get_metric()[0].get_histogram().get_sample_sum().round(), 5.0);
}

#[tokio::test(start_paused = true)]
async fn a_read_fails_with_deadline_exceeded() {
    let setup = Setup::new(1).await;
    setup.fakes[0].then(FakeAction::Stall);
    let answer = call(&setup.gateway.api(), within(request(RANGE, "r"), Duration::from_millis(300))).await;
    assert_eq!(answer.status(), (4, "etcdserver: context deadline exceeded".into()));
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_the_upstream_resets_at_the_deadline_has_timed_out() {
    let limit = Duration::from_millis(300);
    for (path, expected) in [(PUT, (UNAVAILABLE, TIMED_OUT)), (RANGE, (4, "etcdserver: context deadline exceeded"))] {
        for has_head in [false, true] {
            let setup = Setup::new(1).await;
            // The upstream's timer fires first.
            setup.fakes[0].then(FakeAction::Expire(limit - Duration::from_millis(1), has_head)).then(FakeAction::Stall);
            let answer = call(&setup.gateway.api(), within(request(path, "m"), limit)).await;
            assert_eq!(answer.status(), (expected.0, expected.1.into()), "{path}, head: {has_head}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_whose_response_has_not_begun_is_retried_within_the_budget() {
    let setup = Setup::new(2).await;
    for fake in &setup.fakes {
        (0..100)
            .for_each(|_| _ = fake.then(FakeAction::Reset(Reason::INTERNAL_ERROR)).then(FakeAction::Answer("read")));
    }
    let mut retried = 0;
    for _ in 0..100 {
        let before = setup.calls_received();
        call(&setup.gateway.api(), request(RANGE, "r")).await;
        let after = setup.calls_received();
        retried += after - before - 1;
    }
    // Ten retries are allowed from the start, and one more for every ten calls.
    assert!((10..=20).contains(&retried), "{retried}");
}

#[tokio::test(start_paused = true)]
async fn a_read_whose_response_has_begun_is_not_retried() {
    let setup = Setup::new(2).await;
    setup.fakes.iter().for_each(|fake| _ = fake.then(FakeAction::ResetAfter("half", Reason::INTERNAL_ERROR)));
    let answer = call(&setup.gateway.api(), request(RANGE, "r")).await;
    assert_eq!(answer.status(), (UNAVAILABLE, CONNECTION_LOST.into()));
    assert_eq!(answer.messages, ["half"]);
    assert_eq!(setup.calls_received(), 1);
}

/// Longest time that a client may wait for a member that has stopped answering although its connections are open.
const SILENCE_MAX: Duration = Duration::from_millis(500);

#[tokio::test(start_paused = true)]
async fn calls_are_answered_soon_though_two_of_three_members_are_frozen() {
    for path in [RANGE, PUT, "/etcdserverpb.Lease/LeaseGrant"] {
        let setup = Setup::new(3).await;
        sleep(Duration::from_secs(1)).await;
        setup.fakes[..2].iter().for_each(FakeMember::freeze);
        for _ in 0..9 {
            let began = Instant::now();
            assert_eq!(call(&setup.gateway.api(), request(path, "x")).await.status().0, 0);
            assert!(began.elapsed() < SILENCE_MAX, "{path}: {:?}", began.elapsed());
        }
        assert_eq!(setup.fakes[2].received().len(), 9, "{path}: all went to the member that answers");
    }
}

#[tokio::test(start_paused = true)]
async fn a_page_that_may_pause_for_any_time_ends_if_its_member_freezes() {
    let setup = Setup::new(2).await;
    setup.fakes.iter().cycle().take(6).for_each(|fake| _ = fake.then(FakeAction::StallAfter(1)));
    let list = RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() }.encode_to_vec();
    let freeze_third_attempt = async {
        sleep(Duration::from_millis(1_500)).await;
        let before = setup.fakes[0].received().len();
        sleep(Duration::from_secs(5)).await;
        assert_eq!(setup.calls_received(), 3);
        setup.fakes[usize::from(setup.fakes[0].received().len() == before)].freeze();
        Instant::now()
    };
    let api = setup.gateway.api();
    let (answer, frozen_at) = tokio::join!(call(&api, request(RANGE, list)), freeze_third_attempt);
    assert_eq!(answer.status().0, UNAVAILABLE);
    assert!((1_500..3_000).contains(&frozen_at.elapsed().as_millis()), "{:?}", frozen_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_page_that_keeps_arriving_stays_at_a_member_whose_checks_are_late() {
    let setup = Setup::new(2).await;
    setup.fakes.iter().for_each(|fake| _ = fake.then(FakeAction::StallAfter(40)));
    let list = RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() }.encode_to_vec();
    let api = setup.gateway.api();
    tokio::spawn(async move { call(&api, request(RANGE, list)).await });
    sleep(Duration::from_millis(100)).await;
    setup.fakes.iter().find(|fake| !fake.received().is_empty()).unwrap().set_check_delay(Duration::from_secs(4));
    sleep(Duration::from_secs(15)).await;
    assert_eq!(setup.calls_received(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_long_write_gives_up_its_seats_only_if_a_member_falls_silent() {
    let put = PutRequest { key: "k".into(), value: vec![0; 1 << 20].into(), ..Default::default() }.encode_to_vec();
    for freezes in [false, true] {
        let setup = Setup::new(2).await;
        let api = setup.gateway.api();
        setup.fakes.iter().for_each(|fake| _ = fake.then(FakeAction::Stall));
        let second = async {
            sleep(Duration::from_millis(100)).await;
            let stalled = setup.fakes.iter().position(|fake| !fake.received().is_empty()).unwrap();
            setup.fakes[1 - stalled].forget();
            if freezes {
                setup.fakes[stalled].freeze();
            }
            call(&api, request(PUT, put.clone())).await.status().0
        };
        let first = call(&api, within(request(PUT, put.clone()), Duration::from_secs(10)));
        assert_eq!(tokio::join!(first, second).1 == 0, freezes);
    }
}

#[tokio::test(start_paused = true)]
async fn no_write_goes_to_a_frozen_member_when_the_others_are_late_too() {
    let setup = Setup::new(3).await;
    let api = setup.gateway.api();
    setup.fakes[0].freeze();
    for delay in [Duration::ZERO, Duration::from_secs(1)] {
        setup.fakes.iter().for_each(|fake| fake.set_check_delay(delay));
        sleep(Duration::from_millis(500)).await;
        let writes = (0..6).map(|_| call(&api, request(PUT, "x")));
        let answers = timeout(Duration::from_secs(1), futures::future::join_all(writes)).await.expect("none is lost");
        assert!(answers.iter().all(|answer| answer.status().0 == 0));
    }
}

#[tokio::test(start_paused = true)]
async fn no_write_goes_to_a_frozen_member_that_answered_last_before_the_others_paused() {
    let setup = Setup::new(3).await;
    let api = setup.gateway.api();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(call(&api, request(PUT, "x")).await.status().0, 0);
    setup.fakes.iter().for_each(|fake| fake.set_check_delay(SILENCE_MAX));
    setup.fakes.iter().find(|fake| !fake.received().is_empty()).expect("one has the write").freeze();
    sleep(SILENCE_MAX).await;
    let answer = timeout(2 * SILENCE_MAX, call(&api, request(PUT, "x"))).await;
    assert_eq!(answer.expect("a response").status().0, 0);
}

#[tokio::test(start_paused = true)]
async fn no_write_goes_to_a_member_without_a_leader_that_answers_first_after_a_pause() {
    let setup = Setup::new(3).await;
    sleep(Duration::from_secs(1)).await;
    setup.fakes.iter().for_each(|fake| fake.set_check_delay(SILENCE_MAX));
    setup.fakes[0].set_status(|status| status.leader = 0);
    setup.fakes[0].set_check_delay(SILENCE_MAX - Duration::from_millis(50));
    assert_eq!(call(&setup.gateway.api(), request(PUT, "x")).await.status().0, 0);
    assert!(setup.fakes[0].received().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_read_at_a_frozen_member_is_hedged() {
    let setup = Setup::new(2).await;
    for _ in 0..2 {
        setup.fakes.iter().for_each(|fake| _ = fake.then(FakeAction::Slow(Duration::from_millis(50), "late")));
    }
    let api = setup.gateway.api();
    let began = Instant::now();
    let reading = tokio::spawn(async move { call(&api, request(RANGE, "r")).await });
    sleep(Duration::from_millis(10)).await;
    let asked = setup.fakes.iter().find(|fake| !fake.received().is_empty()).expect("one has the read");
    asked.freeze();
    assert_eq!(reading.await.unwrap().messages, ["late"]);
    assert!(began.elapsed() < SILENCE_MAX, "{:?}", began.elapsed());
    assert_eq!(setup.metric("forebay_gateway_upstream_retries_total", &[("reason", "silent")]), 1.0);
}

#[tokio::test(start_paused = true)]
async fn a_read_is_hedged_again_if_the_first_hedge_fails() {
    let setup = Setup::new(3).await;
    setup.fakes.iter().for_each(|fake| _ = fake.then(FakeAction::Stall));
    let (api, began) = (setup.gateway.api(), Instant::now());
    let reading = tokio::spawn(async move { call(&api, request(RANGE, "r")).await });
    sleep(Duration::from_millis(10)).await;
    let first = setup.fakes.iter().position(|fake| !fake.received().is_empty()).expect("one has the read");
    setup.fakes[first].freeze();
    for (offset, action) in [(1, FakeAction::Reset(Reason::REFUSED_STREAM)), (2, FakeAction::Answer("third"))] {
        let fake = &setup.fakes[(first + offset) % 3];
        fake.forget();
        fake.then(action);
    }
    assert_eq!(reading.await.unwrap().messages, ["third"]);
    assert!(began.elapsed() < 2 * SILENCE_MAX, "{:?}", began.elapsed());
    assert_eq!(setup.calls_received(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_slow_read_at_a_healthy_member_is_not_hedged() {
    let setup = Setup::new(2).await;
    setup.fakes.iter().for_each(|fake| _ = fake.then(FakeAction::Slow(Duration::from_secs(20), "long")));
    assert_eq!(call(&setup.gateway.api(), request(RANGE, "r")).await.messages, ["long"]);
    assert_eq!(setup.calls_received(), 1);
}

#[tokio::test(start_paused = true)]
async fn without_an_endpoint_calls_are_held_before_they_fail() {
    let setup = Setup::new(2).await;
    setup.fakes.iter().for_each(|fake| fake.set_up(false));
    sleep(Duration::from_millis(10)).await;
    for (path, text) in [(RANGE, CONNECTION_LOST), (PUT, NEVER_LEFT)] {
        let began = Instant::now();
        let answer = call(&setup.gateway.api(), request(path, "x")).await;
        assert_eq!(answer.status(), (UNAVAILABLE, text.into()));
        assert_eq!(began.elapsed().as_secs(), 2, "{path}");
        let began = Instant::now();
        let answer = call(&setup.gateway.api(), within(request(path, "x"), Duration::from_secs(2))).await;
        assert_eq!(answer.status(), (UNAVAILABLE, text.into()));
        assert_eq!(began.elapsed().as_millis() / 100, 5, "a quarter of the deadline: {path}");
    }
    let held = tokio::spawn({
        let api = setup.gateway.api();
        async move { call(&api, request(PUT, "x")).await }
    });
    sleep(Duration::from_millis(100)).await;
    setup.fakes[1].set_up(true);
    assert_eq!(held.await.unwrap().status().0, 0, "a held call goes on when an endpoint returns");
}

#[tokio::test(start_paused = true)]
async fn a_broken_watch_ends_so_that_clients_resume_it_and_not_at_once() {
    for act in [
        FakeAction::EchoThenDrop(1),
        FakeAction::EchoThen(1, 13, "internal"),
        FakeAction::EchoThen(1, 1, "canceled"),
        FakeAction::EchoThen(1, 8, "exhausted"),
        FakeAction::EchoThen(1, 2, "etcdserver: too many requests"),
        FakeAction::ResetAfter("w", Reason::CANCEL),
    ] {
        let setup = Setup::new(1).await;
        setup.fakes[0].then(act.clone());
        let (_writer, mut reader) = echoed_watch(&setup.gateway.api()).await;
        let began = Instant::now();
        assert_eq!(reader.next().await, None);
        assert_eq!(reader.status().0, UNAVAILABLE, "{act:?}");
        assert!(began.elapsed() >= Duration::from_millis(100), "{act:?}: {:?}", began.elapsed());
        assert!(began.elapsed() < Duration::from_millis(200), "{act:?}: {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_goes_away_resets_the_upstreams_stream_at_once() {
    let setup = Setup::new(1).await;
    // The client goes away before the response head.
    setup.fakes[0].then(FakeAction::Stall);
    let api = setup.gateway.api();
    let waiting = api.call(request(PUT, "p"));
    assert!(timeout(Duration::from_millis(50), waiting).await.is_err());
    assert_eq!(setup.fakes[0].next_reset().await, Reason::CANCEL);
    // The client drops the response after the head.
    setup.fakes[0].then(FakeAction::Echo);
    let (writer, reader) = echoed_watch(&setup.gateway.api()).await;
    drop(reader);
    assert_eq!(setup.fakes[0].next_reset().await, Reason::CANCEL);
    writer.closed().await;
    // The client resets the request after the head.
    setup.fakes[0].then(FakeAction::Echo);
    let (writer, mut reader) = echoed_watch(&setup.gateway.api()).await;
    writer.reset().await;
    assert_eq!(reader.next().await, None);
    assert_eq!(setup.fakes[0].next_reset().await, Reason::CANCEL);
    sleep(Duration::from_millis(10)).await;
    assert_eq!(setup.metric("forebay_gateway_requests_in_flight", &[]), 0.0);
}

#[tokio::test(start_paused = true)]
async fn b44_an_oversized_message_is_refused_before_it_is_forwarded() {
    let config = Config { max_message_bytes: 100, ..Config::default() };
    let setup = Setup::with(1, config).await;
    let fits = call(&setup.gateway.api(), request(PUT, vec![7; 100])).await;
    assert_eq!(fits.status().0, 0);
    let answer = call(&setup.gateway.api(), request(PUT, vec![7; 101])).await;
    assert_eq!(answer.status(), (8, "grpc: received message larger than max (101 vs. 100)".into()));
    assert_eq!(setup.fakes[0].received().len(), 1);
    setup.fakes[0].then(FakeAction::Echo);
    let (writer, mut reader) = echoed_watch(&setup.gateway.api()).await;
    writer.send(vec![7; 101]).await;
    assert_eq!(reader.next().await, None);
    assert_eq!(reader.status(), (8, "grpc: received message larger than max (101 vs. 100)".into()));
    assert_eq!(setup.metric("forebay_admission_refused_total", &[]), 2.0);
}

#[tokio::test(start_paused = true)]
async fn an_http_error_of_a_proxy_is_mapped_as_in_grpc_go() {
    let setup = Setup::new(1).await;
    for (http, code) in [(404, 12), (403, 7), (503, 14), (418, 2)] {
        setup.fakes[0].then(FakeAction::Http(http));
        assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status().0, code, "{http}");
    }
}

#[tokio::test(start_paused = true)]
async fn too_many_requests_becomes_resource_exhausted() {
    let setup = Setup::new(1).await;
    setup.fakes[0].then(FakeAction::Status(2, "etcdserver: too many requests"));
    let answer = call(&setup.gateway.api(), request(PUT, "p")).await;
    assert_eq!(answer.status(), (8, "etcdserver: too many requests".into()));
    assert_eq!(setup.metric("forebay_gateway_remaps_total", &[("reason", "overloaded")]), 1.0);
}

/// Without a quorum, every write times out. These errors say nothing about the cluster once it is back.
#[tokio::test(start_paused = true)]
async fn no_write_is_refused_after_the_upstream_has_recovered() {
    let setup = Setup::new(1).await;
    for _ in 0..500 {
        setup.fakes[0].then(FakeAction::Status(UNAVAILABLE, TIMED_OUT));
        assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status(), (UNAVAILABLE, TIMED_OUT.into()));
    }
    for _ in 0..500 {
        assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status().0, 0);
    }
}

/// A member whose disk is stalled knows its leader, but answers neither writes nor linearizable reads.
#[tokio::test(start_paused = true)]
async fn writes_avoid_a_member_whose_disk_is_stalled_until_it_works_again() {
    let setup = Setup::new(3).await;
    // Sends ten puts a second for twenty seconds, and counts those that get no response.
    let unanswered = || async {
        let api = setup.gateway.api();
        let put = async |number: u64| {
            sleep(Duration::from_millis(100 * number)).await;
            timeout(Duration::from_secs(3), call(&api, request(PUT, "p"))).await.is_err()
        };
        futures::future::join_all((0..200).map(put)).await.into_iter().filter(|is_late| *is_late).count()
    };
    (0..200).for_each(|_| _ = setup.fakes[0].then(FakeAction::Stall));
    let lost = unanswered().await;
    assert!((1..=7).contains(&lost), "{lost} of 200 puts went to the stalled member");

    setup.fakes[0].forget();
    let before = setup.fakes[0].received().len();
    assert_eq!(unanswered().await, 0);
    assert!(setup.fakes[0].received().len() - before > 50, "it gets its share again");
}

#[tokio::test(start_paused = true)]
async fn streams_leave_a_member_whose_disk_is_stalled_unless_all_disks_are() {
    for (stalled, is_moved) in [(1, true), (2, false)] {
        let (setup, _requests, mut responses, fakes) = watch_at_one_of_two().await;
        fakes.iter().for_each(|fake| fake.forget());
        (0..100).for_each(|_| fakes[..stalled].iter().for_each(|fake| _ = fake.then(FakeAction::Stall)));
        for _ in 0..2 {
            let _ = timeout(Duration::from_millis(500), call(&setup.gateway.api(), request(RANGE, ""))).await;
        }
        assert_eq!(timeout(Duration::from_secs(5), responses.next()).await.is_ok(), is_moved);
    }
}

/// A member that catches up after a restart knows its leader, but refuses writes.
#[tokio::test(start_paused = true)]
async fn writes_avoid_a_member_that_has_too_much_to_apply() {
    let setup = Setup::new(3).await;
    (0..100).for_each(|_| _ = setup.fakes[0].then(FakeAction::Status(2, "etcdserver: too many requests")));
    for _ in 0..100 {
        assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status().0, 0);
    }
    assert_eq!(setup.fakes[0].received().len(), 1);
    assert_eq!(setup.fakes[1].received().len() + setup.fakes[2].received().len(), 100);
}

#[tokio::test(start_paused = true)]
async fn overload_reaches_the_client_if_all_members_have_it_or_the_call_may_have_begun() {
    for (path, sent) in [(PUT, 3), ("/v3lockpb.Lock/Lock", 1)] {
        let setup = Setup::new(3).await;
        setup.fakes.iter().for_each(|fake| _ = fake.then(FakeAction::Status(2, "etcdserver: too many requests")));
        let answer = call(&setup.gateway.api(), request(path, "p")).await;
        assert_eq!(answer.status(), (8, "etcdserver: too many requests".into()));
        assert_eq!(setup.calls_received(), sent, "{path}");
    }
}

const UNLOCK: &str = "/v3lockpb.Lock/Unlock";
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

/// The other members have let the token expire, because only one got the holder's keep-alives.
#[tokio::test(start_paused = true)]
async fn the_holder_of_a_lock_reaches_the_member_that_knows_its_token() {
    let election = |method| format!("/v3electionpb.Election/{method}");
    for (path, sent) in
        [(UNLOCK.to_owned(), 3), (election("Resign"), 3), (election("Proclaim"), 3), (PUT.to_owned(), 1)]
    {
        let setup = Setup::new(3).await;
        setup.fakes.iter().for_each(|fake| _ = fake.then(FakeAction::Status(16, INVALID_TOKEN)));
        assert_eq!(call(&setup.gateway.api(), request(&path, "")).await.status(), (16, INVALID_TOKEN.into()));
        assert_eq!(setup.calls_received(), sent, "{path}");
    }
    let setup = Setup::new(3).await;
    (0..6).for_each(|_| setup.fakes[..2].iter().for_each(|fake| _ = fake.then(FakeAction::Status(16, INVALID_TOKEN))));
    for _ in 0..6 {
        assert_eq!(call(&setup.gateway.api(), request(UNLOCK, "")).await.status().0, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_token_does_not_send_an_unlock_to_a_frozen_member() {
    for frozen in 0..3 {
        let setup = Setup::new(3).await;
        setup.fakes.iter().for_each(|fake| _ = fake.then(FakeAction::Status(2, INVALID_TOKEN)));
        setup.fakes[frozen].freeze();
        sleep(Duration::from_millis(600)).await;
        let answer = timeout(Duration::from_secs(2), call(&setup.gateway.api(), request(UNLOCK, ""))).await;
        assert_eq!(answer.expect("a response").status().1, INVALID_TOKEN);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_that_follows_the_head_also_sends_the_call_to_another_member() {
    let refusals = [
        (PUT, "etcdserver: too many requests"),
        (PUT, "etcdserver: rpc not supported for learner"),
        (UNLOCK, INVALID_TOKEN),
    ];
    for (path, refusal) in refusals {
        let setup = Setup::new(2).await;
        setup.fakes[0].then(FakeAction::StatusAfterHead(2, refusal));
        for _ in 0..2 {
            assert_eq!(call(&setup.gateway.api(), request(path, "")).await.status(), (0, String::new()));
        }
        assert_eq!(setup.calls_received(), 3, "{refusal}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_timeout_that_follows_the_head_lowers_the_seats() {
    let seats_after = async |code, text| {
        let setup = Setup::new(1).await;
        for _ in 0..2000 {
            setup.fakes[0].then(FakeAction::StatusAfterHead(code, text));
            assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status().1, text);
        }
        let housekeeping = setup.gateway.admission().run(None);
        timeout(Duration::from_millis(1), housekeeping).await.expect_err("it updates the gauges");
        setup.metric("forebay_admission_seats", &[("state", "limit")])
    };
    let overloaded = seats_after(14, "etcdserver: request timed out").await;
    let healthy = seats_after(3, "etcdserver: key is not provided").await;
    assert!(overloaded + 100.0 < healthy, "{overloaded} and {healthy} seats");
}

#[tokio::test(start_paused = true)]
async fn calls_that_get_no_seat_because_of_an_outage_may_be_retried() {
    let setup = Setup::new(1).await;
    let api = setup.gateway.api();
    let statuses_of_burst = async || {
        let puts = (0..4000).map(|_| call(&api, request(PUT, "p")));
        join_all(puts).await.iter().map(|put| put.status()).collect::<BTreeSet<_>>()
    };
    let [done, never_left, refused] = [(0, ""), (UNAVAILABLE, NEVER_LEFT), (8, "etcdserver: too many requests")]
        .map(|(code, text)| (code, text.to_owned()));
    setup.fakes[0].set_up(false);
    sleep(Duration::from_millis(100)).await;
    assert_eq!(statuses_of_burst().await, [never_left.clone()].into(), "while it is down");

    setup.fakes[0].set_up(true);
    setup.all_connected().await;
    (0..12_000).for_each(|_| _ = setup.fakes[0].then(FakeAction::Slow(Duration::from_millis(400), "done")));
    assert_eq!(statuses_of_burst().await, [done.clone(), never_left.clone()].into(), "while it recovers");

    sleep(Duration::from_secs(15)).await;
    assert_eq!(statuses_of_burst().await, [done.clone(), refused].into(), "later, it is overload");

    setup.fakes[0].set_status(|status| status.leader = 0);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(statuses_of_burst().await, [done, never_left].into(), "while it has no leader");
}

#[tokio::test(start_paused = true)]
async fn writes_that_get_no_seat_while_the_only_member_is_stalled_may_be_retried() {
    let setup = Setup::new(1).await;
    let api = setup.gateway.api();
    // Sends 2,000 calls a second for two seconds.
    let codes = async |path: &'static str, latency: Duration| {
        setup.fakes[0].forget();
        (0..4000).for_each(|_| _ = setup.fakes[0].then(FakeAction::Slow(latency, "done")));
        let send = async |number: u64| {
            sleep(Duration::from_millis(number / 2)).await;
            call(&api, request(path, "")).await.status().0
        };
        join_all((0..4000).map(send)).await.into_iter().collect::<BTreeSet<_>>()
    };
    let refused = || setup.metric("forebay_admission_refused_total", &[]);
    let (stalled, slow) = (Duration::from_secs(6), Duration::from_millis(400));
    setup.fakes[0].then(FakeAction::Stall);
    timeout(Duration::from_secs(1), call(&api, request(PUT, ""))).await.map(drop).unwrap_err();
    assert_eq!(codes(PUT, slow).await, [0, 8].into(), "a slow member is overloaded, whatever was cancelled before");
    let refused_before = refused();
    assert_eq!(codes(PUT, stalled).await, [0, UNAVAILABLE].into());
    assert!(refused() > refused_before + 1000.0, "the refusals are counted");
    assert_eq!(codes(PUT, slow).await, [0, UNAVAILABLE].into(), "while it recovers");
    assert_eq!(codes(RANGE, stalled).await, [0, 8].into(), "reads may be the cause");
    sleep(Duration::from_secs(15)).await;
    assert_eq!(codes(PUT, slow).await, [0, 8].into(), "later, it is overload");
}

#[tokio::test(start_paused = true)]
async fn serializable_txns_do_not_hide_a_stall() {
    let setup = Setup::new(1).await;
    let api = setup.gateway.api();
    // Long writes have seats of their own, so others are left for the txns.
    let put = PutRequest { key: "k".into(), value: vec![0; 200 << 10].into(), ..Default::default() }.encode_to_vec();
    let burst = join_all((0..30).map(|_| call(&api, request(PUT, put.clone()))));
    (0..30).for_each(|_| _ = setup.fakes[0].then(FakeAction::Slow(Duration::from_secs(6), "done")));
    let reads = async {
        sleep(Duration::from_millis(50)).await;
        setup.fakes[0].forget();
        let read = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
        let read = RequestOp { request: Some(request_op::Request::RequestRange(read)) };
        let txn = TxnRequest { success: vec![read], ..Default::default() }.encode_to_vec();
        for _ in 0..50 {
            sleep(Duration::from_millis(100)).await;
            assert_eq!(call(&api, request(TXN, txn.clone())).await.status().0, 0);
        }
    };
    let (puts, ()) = tokio::join!(burst, reads);
    assert_eq!(BTreeSet::from_iter(puts.iter().map(|put| put.status().0)), [0, UNAVAILABLE].into());
}

#[tokio::test(start_paused = true)]
async fn a_token_is_refused_only_if_its_check_hangs_again_while_the_member_works() {
    let setup = Setup::new(1).await;
    let put = async || {
        let mut put = request(PUT, "");
        put.headers_mut().insert("token", "abc.7".parse().unwrap());
        call(&setup.gateway.api(), put).await.status().0
    };
    assert_eq!(put().await, 0);
    for (second_check, code) in [(FakeAction::Stall, 16), (FakeAction::Answer(""), 0)] {
        setup.fakes[0].set_up(false);
        sleep(Duration::from_millis(100)).await;
        setup.fakes[0].set_up(true);
        setup.all_connected().await;
        setup.fakes[0].forget();
        // The first check, the read, and the check of index 0.
        setup.fakes[0].then(FakeAction::Stall).then(FakeAction::Answer("")).then(FakeAction::Answer(""));
        setup.fakes[0].then(second_check);
        assert_eq!(put().await, code);
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_without_a_quorum_lists_the_leases_before_the_deadline() {
    let setup = Setup::new(2).await;
    setup.fakes.iter().for_each(|fake| _ = fake.then(FakeAction::Stall));
    let mut list = request(LEASES, "");
    list.headers_mut().insert("grpc-timeout", "200m".parse().unwrap());
    assert_eq!(call(&setup.gateway.api(), list).await.status().0, 0);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_cannot_catch_up_does_not_list_the_leases() {
    let setup = Setup::new(2).await;
    let api = setup.gateway.api();
    // Calls take turns, so one of the two begins at the member that lags.
    for _ in 0..2 {
        setup.fakes[0].then(FakeAction::Stall);
        let mut list = request(LEASES, "");
        list.headers_mut().insert("grpc-timeout", "200m".parse().unwrap());
        assert_eq!(call(&api, list).await.status().0, 0);
    }
    let paths = setup.fakes[0].received().into_iter().map(|call| call.path).collect::<Vec<_>>();
    assert_eq!(paths, [RANGE]);
}

#[tokio::test(start_paused = true)]
async fn b45_a_member_catches_up_before_it_lists_the_leases() {
    let setup = Setup::new(2).await;
    setup.fakes.iter().for_each(|fake| _ = fake.then(FakeAction::Slow(Duration::from_millis(20), "")));
    let began = Instant::now();
    assert_eq!(call(&setup.gateway.api(), request(LEASES, "")).await.status().0, 0);
    assert!(began.elapsed() >= Duration::from_millis(20));
    let paths = |fake: &FakeMember| fake.received().into_iter().map(|call| call.path).collect::<Vec<_>>();
    assert_eq!(setup.fakes.iter().map(paths).max().unwrap(), [RANGE, LEASES]);
    assert_eq!(setup.calls_received(), 2);
}

#[tokio::test(start_paused = true)]
async fn calls_that_get_no_seat_after_an_outage_of_a_local_member_may_be_retried() {
    let member = Arc::new(MemberWithOutages::default());
    let mut config = Config::default();
    config.admission.local_member = Some(member.clone());
    let setup = Setup::with(1, config).await;
    let api = setup.gateway.api();
    let codes_of_burst = async || {
        (0..4000).for_each(|_| _ = setup.fakes[0].then(FakeAction::Slow(Duration::from_millis(400), "done")));
        let puts = (0..4000).map(|_| call(&api, request(PUT, "p")));
        join_all(puts).await.iter().map(|put| put.status().0).collect::<BTreeSet<_>>()
    };
    for outage_at in [&member.leaderless_at, &member.halted_at] {
        assert_eq!(codes_of_burst().await, [0, 8].into(), "overload");
        *outage_at.lock() = Some(Instant::now());
        assert_eq!(codes_of_burst().await, [0, UNAVAILABLE].into());
        sleep(Duration::from_secs(15)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_whose_turn_does_not_come_during_an_outage_may_be_retried() {
    let member = Arc::new(MemberWithOutages::default());
    let mut config = Config::default();
    config.admission.local_member = Some(member.clone());
    let setup = Setup::with(1, config).await;
    let api = setup.gateway.api();
    *member.leaderless_at.lock() = Some(Instant::now());
    let list = RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() }.encode_to_vec();
    setup.fakes[0].then(FakeAction::Slow(Duration::from_secs(2), ""));
    let hurried = within(request(RANGE, list.clone()), Duration::from_secs(1));
    let (first, second) = tokio::join!(biased; call(&api, request(RANGE, list.clone())), call(&api, hurried));
    assert_eq!((first.status().0, second.status().0), (0, UNAVAILABLE));
}

#[tokio::test(start_paused = true)]
async fn calls_that_fail_for_lack_of_a_leader_or_a_member_use_up_no_rate() {
    const SPEC: &str = "
  flowRules:
    - {name: two, matchingPrecedence: 1, priorityLevel: catch-all, mode: Enforce, onLimit: Reject, match: {},
       limits: {requests: 2/h, burst: 2}}
";
    let mut config = Config::default();
    config.admission.policy = policy(SPEC);
    let setup = Setup::with(1, config).await;
    let mut tap = page(&setup.gateway, "tap").await;
    let api = setup.gateway.api();
    let code_of_put = async || call(&api, request(PUT, "\n\x01p")).await.status().0;
    for _ in 0..5 {
        setup.fakes[0].then(FakeAction::Status(UNAVAILABLE, "etcdserver: no leader"));
        assert_eq!(code_of_put().await, UNAVAILABLE);
    }
    setup.fakes[0].set_up(false);
    sleep(Duration::from_millis(100)).await;
    for _ in 0..5 {
        assert_eq!(code_of_put().await, UNAVAILABLE);
    }
    setup.fakes[0].set_up(true);
    setup.all_connected().await;
    setup.fakes[0].then(FakeAction::Status(UNAVAILABLE, TIMED_OUT));
    assert_eq!([code_of_put().await, code_of_put().await, code_of_put().await], [UNAVAILABLE, 0, 8]);

    let trial = predict(&setup.gateway, SPEC).await;
    assert_eq!([&trial["requests"], &trial["refusedNow"], &trial["refusedThen"]], [13, 1, 1], "nor in a trial");
    let line = tap.frame().await.expect("the tap is open").unwrap().into_data().unwrap();
    assert_eq!(forebay_gateway::read_recording(&line[..]).unwrap().requests[0].outcome, RecordedOutcome::Unserved);
}
