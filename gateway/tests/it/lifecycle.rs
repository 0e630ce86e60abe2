//! Long-lived connections, forwarding loops, and shutdown.

use std::{assert_matches, time::Duration};

use forebay_gateway::{Config, GatewayId, upstream::EndpointRank};
use forebay_proto::{
    VERIFY_ONLY_KEY,
    etcdserverpb::ResponseHeader,
    methods::{AUTHENTICATE, RANGE},
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    client::{PUT, Reader, Writer, call, echoed_watch, request},
    fake::{FakeAction, FakeMember, Setup},
    gateways::tcp_gateway,
};

#[tokio::test(start_paused = true)]
async fn a_lost_endpoint_is_found_again() {
    let setup = Setup::new(1).await;
    for _ in 0..3 {
        setup.fakes[0].set_up(false);
        sleep(Duration::from_secs(10)).await;
        assert!(setup.pool.health()[0].1.is_none());
        assert_eq!(setup.metric("forebay_gateway_upstream_connections", &[]), 0.0);
        setup.fakes[0].set_up(true);
        let began = Instant::now();
        setup.all_connected().await;
        assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
        assert_eq!(setup.metric("forebay_gateway_upstream_connections", &[]), 1.0);
    }
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_accepts_and_says_nothing_gets_no_calls() {
    let fakes = vec![FakeMember::new(1), FakeMember::new(2)];
    fakes[0].set_mute(true);
    let setup = Setup::start(fakes, Config::default());
    setup.pool.ready().await;
    for _ in 0..4 {
        assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status().0, 0);
    }
    assert_eq!(setup.fakes[1].received().len(), 4);
    setup.fakes[0].set_mute(false);
    sleep(Duration::from_secs(10)).await;
    assert!(setup.pool.health()[0].1.is_some());
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_closes_every_connection_gets_no_calls_until_it_serves() {
    for members in [1, 2] {
        let fakes: Vec<_> = (1..=members).map(FakeMember::new).collect();
        fakes[0].set_shut(true);
        let setup = Setup::start(fakes, Config::default());
        sleep(Duration::from_secs(5)).await;
        assert!(setup.pool.health()[0].1.is_none());
        assert!(setup.fakes[0].connections() < 20, "it is tried with pauses");
        let answer = call(&setup.gateway.api(), request(PUT, "p")).await;
        assert_eq!(answer.status().0, if members == 1 { 14 } else { 0 });
        setup.fakes[0].set_shut(false);
        sleep(Duration::from_secs(1)).await;
        assert!(setup.pool.health()[0].1.is_some());
        assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status().0, 0);
    }
}

/// Opens a stream through a gateway with two members. Also returns the member that has it, and the other one.
pub(crate) async fn watch_at_one_of_two() -> (Setup, Writer, Reader, [FakeMember; 2]) {
    let setup = Setup::new(2).await;
    setup.fakes.iter().for_each(|fake| _ = fake.then(FakeAction::Echo));
    let (writer, watch) = echoed_watch(&setup.gateway.api()).await;
    let at = usize::from(setup.fakes[0].received().is_empty());
    let fakes = [at, 1 - at].map(|at| setup.fakes[at].clone());
    (setup, writer, watch, fakes)
}

#[tokio::test(start_paused = true)]
async fn the_streams_of_clients_stay_at_a_distant_member() {
    let (_setup, writer, mut watch, [distant, _]) = watch_at_one_of_two().await;
    for delay_ms in [300, 1_500] {
        distant.set_check_delay(Duration::from_millis(delay_ms));
        sleep(Duration::from_secs(60)).await;
        writer.send("still").await;
        assert_eq!(watch.next().await.unwrap(), "still");
    }
}

#[tokio::test(start_paused = true)]
async fn the_streams_of_clients_leave_a_member_without_a_leader_but_not_for_a_learner() {
    let (_setup, writer, mut watch, [leaderless, other]) = watch_at_one_of_two().await;
    other.set_status(|status| status.is_learner = true);
    sleep(Duration::from_secs(10)).await;
    leaderless.set_status(|status| status.leader = 0);
    sleep(Duration::from_secs(60)).await;
    writer.send("still").await;
    assert_eq!(watch.next().await.unwrap(), "still");

    other.set_status(|status| status.is_learner = false);
    let ended = timeout(Duration::from_secs(10), watch.next()).await.expect("the stream ends");
    assert_eq!((ended, watch.status().0), (None, 14));
}

#[tokio::test(start_paused = true)]
async fn an_observer_leaves_a_member_without_a_leader_and_a_lock_stays() {
    for (path, leaves) in [("/v3electionpb.Election/Observe", true), ("/v3lockpb.Lock/Lock", false)] {
        let setup = Setup::new(2).await;
        setup.fakes.iter().for_each(|fake| _ = fake.then(FakeAction::StallAfterHead));
        let api = setup.gateway.api();
        let waiting = tokio::spawn(async move { call(&api, request(path, "")).await });
        sleep(Duration::from_secs(10)).await;
        let asked = setup.fakes.iter().find(|fake| !fake.received().is_empty()).expect("one has the call");
        asked.set_status(|status| status.leader = 0);
        let ended = timeout(Duration::from_secs(10), waiting).await.ok();
        assert_eq!(ended.map(|answer| answer.unwrap().status().0), leaves.then_some(14), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_without_a_leader_attracts_no_streams_by_being_busy() {
    let (setup, writer, mut watch, fakes) = watch_at_one_of_two().await;
    fakes.iter().for_each(|fake| fake.set_status(|status| status.leader = 0));
    fakes[1].forget();
    sleep(Duration::from_secs(10)).await;
    // The other member answers reads at once, and leader checks late.
    fakes[1].set_check_delay(Duration::from_millis(1_500));
    let api = setup.gateway.api();
    for _ in 0..1_000 {
        call(&api, request(RANGE, "r")).await;
        sleep(Duration::from_millis(10)).await;
    }
    assert!(fakes[1].received().len() > 100, "it is busy");
    writer.send("still").await;
    assert_eq!(watch.next().await.unwrap(), "still");
}

#[tokio::test(start_paused = true)]
async fn the_streams_of_clients_leave_a_frozen_member_and_only_that() {
    let (setup, first_writer, mut first, [frozen, _]) = watch_at_one_of_two().await;
    let (second_writer, mut second) = echoed_watch(&setup.gateway.api()).await;
    assert_eq!(frozen.received().len(), 1, "the members take turns");
    sleep(Duration::from_secs(60)).await;
    first_writer.send("idle").await;
    assert_eq!(first.next().await.unwrap(), "idle");

    frozen.freeze();
    let began = Instant::now();
    assert_eq!((first.next().await, first.status().0), (None, 14));
    assert!((1_500..3_000).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
    second_writer.send("still").await;
    assert_eq!(second.next().await.unwrap(), "still");
}

#[tokio::test(start_paused = true)]
async fn streams_leave_a_frozen_connection_only_if_the_endpoint_answers_on_another() {
    for is_whole_endpoint in [false, true] {
        let setup = Setup::new(1).await;
        let fake = &setup.fakes[0];
        fake.then(FakeAction::Echo);
        let (_writer, mut watch) = echoed_watch(&setup.gateway.api()).await;
        sleep(Duration::from_secs(60)).await;
        match is_whole_endpoint {
            true => fake.freeze(),
            false => fake.freeze_newest_connection(),
        }
        let ended = timeout(Duration::from_secs(3), watch.next()).await;
        assert_eq!(ended.is_ok(), !is_whole_endpoint);
        if !is_whole_endpoint {
            assert_eq!(watch.status().0, 14);
            fake.then(FakeAction::Echo);
            echoed_watch(&setup.gateway.api()).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn connections_that_a_firewall_has_forgotten_are_replaced_before_a_probe_fails() {
    let setup = Setup::new(1).await;
    let (fake, api) = (&setup.fakes[0], setup.gateway.api());
    fake.then(FakeAction::Echo);
    let (_writer, mut watch) = echoed_watch(&api).await;
    sleep(Duration::from_millis(60_100)).await;
    fake.freeze_open_connections();
    let ended = timeout(Duration::from_millis(3_500), watch.next()).await.expect("the stream ends");
    assert_eq!((ended, watch.status().0), (None, 14));
    for _ in 0..10 {
        let put = timeout(Duration::from_secs(1), call(&api, request(PUT, "p"))).await;
        assert_eq!(put.expect("it is answered").status().0, 0);
    }
    assert_eq!(fake.connections(), 4, "that of the watch, that of short calls, and another in the place of each");
}

#[tokio::test(start_paused = true)]
async fn a_call_that_a_learner_refuses_waits_for_a_voter() {
    let refusal = || FakeAction::Status(9, "etcdserver: rpc not supported for learner");
    for path in [PUT, RANGE] {
        let setup = Setup::new(2).await;
        let [voter, learner] = &setup.fakes[..] else { unreachable!() };
        learner.set_status(|status| status.is_learner = true);
        sleep(Duration::from_secs(6)).await;
        voter.set_up(false);
        sleep(Duration::from_millis(10)).await;
        learner.then(refusal());
        let restart = async {
            sleep(Duration::from_secs(1)).await;
            voter.set_up(true);
        };
        let api = setup.gateway.api();
        let (answer, ()) = tokio::join!(call(&api, request(path, "r")), restart);
        assert_eq!((answer.status().0, learner.received().len(), voter.received().len()), (0, 1, 1), "{path}");
    }
    let only_learner = Setup::new(1).await;
    only_learner.fakes[0].then(refusal());
    assert_eq!(call(&only_learner.gateway.api(), request(PUT, "p")).await.status().0, 9);
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_a_member_with_tls_does_not_serve_goes_to_another_member() {
    for action in [FakeAction::StatusAfterHead(9, "etcdserver: rpc not supported for learner"), FakeAction::Http(200)] {
        let setup = Setup::new(2).await;
        (0..10).for_each(|_| _ = setup.fakes[0].then(action.clone()));
        for _ in 0..2 {
            setup.fakes[1].then(FakeAction::Echo);
            echoed_watch(&setup.gateway.api()).await;
        }
        assert!(!setup.fakes[0].received().is_empty(), "{action:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_goes_to_a_member_that_can_sign_tokens() {
    for signing in [Some(0), Some(1), Some(2), None] {
        let setup = Setup::new(3).await;
        for (_, member) in setup.fakes.iter().enumerate().filter(|(index, _)| Some(*index) != signing) {
            member.then(FakeAction::Status(2, VERIFY_ONLY_KEY));
        }
        let code = call(&setup.gateway.api(), request(AUTHENTICATE, "")).await.status().0;
        assert_eq!(code, if signing.is_some() { 0 } else { 2 }, "{signing:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_stays_open() {
    let setup = Setup::new(1).await;
    sleep(Duration::from_secs(600)).await;
    assert_eq!(setup.fakes[0].connections(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_dead_connection_ends_its_watch_and_is_replaced() {
    let setup = Setup::new(1).await;
    setup.fakes[0].then(FakeAction::Echo);
    let (_writer, mut watch) = echoed_watch(&setup.gateway.api()).await;
    setup.fakes[0].freeze();
    let began = Instant::now();
    assert_eq!(watch.next().await, None);
    assert_eq!(watch.status().0, 14);
    // The time consists of one keepalive interval, one keepalive timeout, a probe in between, and the pause before the
    // error.
    assert!(began.elapsed() < Duration::from_secs(18), "{:?}", began.elapsed());
    setup.fakes[0].set_mute(false);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status().0, 0);
}

#[tokio::test(start_paused = true)]
async fn g12_an_upstream_that_leads_back_here_is_never_used() {
    let config = Config::default();
    let looped = GatewayId(config.id.0);
    let setup = Setup::with(1, Config { id: looped, ..config }).await;
    let mut round = request(PUT, "p");
    round.headers_mut().insert("forebay-via", looped.to_string().parse().unwrap());
    let answer = call(&setup.gateway.api(), round).await;
    assert_eq!(answer.status(), (9, "forebay: the upstream leads back to this gateway".into()));
    assert!(setup.fakes[0].received().is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_of_a_minority_cluster_gets_no_calls() {
    let setup = Setup::new(3).await;
    let belongs = |fake: usize, cluster_id: u64| {
        let header = Some(ResponseHeader { cluster_id, ..Default::default() });
        setup.fakes[fake].set_status(|status| status.header = header);
    };
    let calls = async || {
        // Wait until each endpoint was probed.
        sleep(Duration::from_secs(6)).await;
        let before: Vec<usize> = setup.fakes.iter().map(|fake| fake.received().len()).collect();
        for _ in 0..6 {
            assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status().0, 0);
        }
        setup.fakes.iter().zip(before).map(|(fake, before)| fake.received().len() - before).collect::<Vec<_>>()
    };
    (0..3).zip([7, 7, 8]).for_each(|(fake, cluster)| belongs(fake, cluster));
    assert_matches!(calls().await[..], [1..=5, 1..=5, 0]);
    assert_eq!(setup.pool.health()[2].1.as_ref().unwrap().rank, EndpointRank::Foreign);

    // The cluster IDs that unreachable endpoints reported before still count.
    setup.fakes[0].set_up(false);
    setup.fakes[1].set_up(false);
    sleep(Duration::from_secs(6)).await;
    assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status().0, 14);

    // A restored cluster has another ID.
    (0..2).for_each(|fake| belongs(fake, 8));
    setup.fakes[0].set_up(true);
    setup.fakes[1].set_up(true);
    assert_matches!(calls().await[..], [1..=4, 1..=4, 1..=4]);
}

#[tokio::test]
async fn g12_a_gateway_that_is_its_own_endpoint_notices() {
    use forebay_edge::listener::{Drain, ListenerLimits, serve};

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (gateway, pool, _) = tcp_gateway(&Config::default(), &listener.local_addr().unwrap().to_string());
    let api = gateway.api();
    let serving = tokio::spawn(serve(listener, api, ListenerLimits::default(), Drain::default(), Duration::ZERO));
    let noticed = async {
        loop {
            if pool.health()[0].1.as_ref().is_some_and(|health| health.rank == EndpointRank::Ourselves) {
                return;
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), noticed).await.expect("the loop is noticed");
    serving.abort();
}

#[tokio::test(start_paused = true)]
async fn draining_finishes_calls_ends_streams_and_takes_no_new_streams_or_locks() {
    let setup = Setup::new(1).await;
    setup.fakes[0].then(FakeAction::Echo);
    let (_writer, mut watch) = echoed_watch(&setup.gateway.api()).await;
    setup.fakes[0].then(FakeAction::Slow(Duration::from_secs(3), "late"));
    let api = setup.gateway.api();
    let put = tokio::spawn(async move { call(&api, request(PUT, "p")).await });
    let watching = tokio::spawn(async move {
        assert_eq!(watch.next().await, None);
        watch.status()
    });
    sleep(Duration::from_millis(10)).await;

    let began = Instant::now();
    let gateway = setup.gateway.clone();
    let draining = tokio::spawn(async move { gateway.drain(Duration::from_secs(30)).await });
    sleep(Duration::from_millis(10)).await;
    let api = setup.gateway.api();
    setup.fakes[0].then(FakeAction::Slow(Duration::ZERO, "in transit"));
    assert_eq!(call(&api, request(PUT, "p")).await.messages, ["in transit"]);
    let lock = call(&api, request("/v3lockpb.Lock/Lock", "")).await;
    assert_eq!(lock.status(), (14, "there is no connection available".into()));
    let watch = call(&api, request("/etcdserverpb.Watch/Watch", "")).await;
    assert_eq!(watch.status(), (14, "etcdserver: server stopped".into()));
    assert_eq!(watching.await.unwrap(), (14, "etcdserver: server stopped".into()));
    assert_eq!(put.await.unwrap().messages, ["late"]);
    assert!(draining.await.unwrap(), "all ended");
    assert!(began.elapsed() < Duration::from_secs(4), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn draining_ends_a_wait_for_a_lock_and_finishes_a_lock_that_is_free() {
    let setup = Setup::new(1).await;
    let api = setup.gateway.api();
    let lock = async |after_ms, action| {
        sleep(Duration::from_millis(after_ms)).await;
        setup.fakes[0].then(action);
        call(&api, request("/v3lockpb.Lock/Lock", "")).await
    };
    let drain = async {
        sleep(Duration::from_millis(20)).await;
        setup.gateway.drain(Duration::from_secs(1)).await
    };
    let granted = FakeAction::Slow(Duration::from_millis(100), "granted");
    let (waiting, free, has_ended) = tokio::join!(lock(0, FakeAction::Stall), lock(10, granted), drain);
    assert_eq!(waiting.status(), (14, "etcdserver: server stopped".into()));
    assert_eq!(free.messages, ["granted"]);
    assert!(has_ended);
}

#[tokio::test(start_paused = true)]
async fn draining_does_not_wait_for_ever() {
    let setup = Setup::new(1).await;
    setup.fakes[0].then(FakeAction::Stall);
    let api = setup.gateway.api();
    let stuck = tokio::spawn(async move { call(&api, request(PUT, "p")).await });
    sleep(Duration::from_millis(10)).await;
    let began = Instant::now();
    assert!(!setup.gateway.drain(Duration::from_secs(5)).await);
    assert_eq!(began.elapsed().as_secs(), 5);
    stuck.abort();
}
