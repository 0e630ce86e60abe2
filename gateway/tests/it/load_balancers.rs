//! A gateway whose only endpoint leads to several members.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use forebay_gateway::{
    Config, Gateway, OwnCall,
    upstream::{Address, Connector, EndpointRank, OpenedStream, Pool},
};
use forebay_proto::{
    etcdserverpb::{RangeRequest, ResponseHeader},
    methods::RANGE,
};
use futures::future::{BoxFuture, join_all, ready};
use prost::Message as _;
use tokio::time::{sleep, timeout};

use crate::{
    client::{CallResult, PUT, call, echoed_watch, request},
    failures::LEASES,
    fake::{FakeAction, FakeMember, Setup},
    gateways::remote_gateway,
};

/// A TCP load balancer. It gives connections to its members in turn.
struct RoundRobin {
    members: Vec<FakeMember>,
    next: AtomicUsize,
}

impl Connector for RoundRobin {
    fn resolve(&self, _: &Address) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        Box::pin(ready(Ok(Vec::new())))
    }

    fn open(&self, _: &Address, _: Vec<SocketAddr>) -> BoxFuture<'static, io::Result<OpenedStream>> {
        let member = &self.members[self.next.fetch_add(1, Ordering::Relaxed) % self.members.len()];
        Box::pin(ready(member.accept().map(|io| OpenedStream::plain(io, None))))
    }
}

fn set_id(member: &FakeMember, member_id: u64) {
    member.set_status(|status| status.header = Some(ResponseHeader { cluster_id: 1, member_id, ..Default::default() }));
}

/// Starts a gateway whose regular connections lead to the first two of three members. The next one goes to the third.
async fn behind_tcp_balancer() -> (Gateway, Pool, [FakeMember; 3]) {
    let members = [1, 2, 3].map(FakeMember::new);
    members.iter().zip(1..).for_each(|(member, id)| set_id(member, id));
    let balancer = RoundRobin { members: members.to_vec(), next: AtomicUsize::new(0) };
    let (gateway, pool, _) = remote_gateway(&Config::default(), "a", 2, Arc::new(balancer));
    sleep(Duration::from_secs(1)).await;
    (gateway, pool, members)
}

fn rank(pool: &Pool) -> EndpointRank {
    pool.health()[0].1.as_ref().expect("it is connected").rank
}

#[tokio::test(start_paused = true)]
async fn streams_leave_a_member_without_a_leader_only_if_another_has_one() {
    let (gateway, pool, members) = behind_tcp_balancer().await;
    members[2].then(FakeAction::Echo);
    let (_writer, mut watch) = echoed_watch(&gateway.api()).await;
    members.iter().for_each(|member| member.set_status(|status| status.leader = 0));
    assert!(timeout(Duration::from_secs(60), watch.next()).await.is_err(), "it stays");
    assert_eq!(rank(&pool), EndpointRank::Leaderless);

    members[..2].iter().for_each(|member| member.set_status(|status| status.leader = 1));
    let ended = timeout(Duration::from_secs(4), watch.next()).await.expect("it ends");
    assert_eq!((ended, watch.status().0), (None, 14));
}

#[tokio::test(start_paused = true)]
async fn b45_the_member_that_lists_the_leases_has_caught_up() {
    let (gateway, _pool, members) = behind_tcp_balancer().await;
    // A long list takes time, and must not be repeated for that.
    members[0].then(FakeAction::Answer("")).then(FakeAction::Slow(Duration::from_millis(500), ""));
    for _ in 0..4 {
        assert_eq!(call(&gateway.api(), request(LEASES, "")).await.status().0, 0);
    }
    for member in &members[..2] {
        let paths: Vec<String> = member.received().into_iter().map(|call| call.path).collect();
        assert_eq!(paths, [RANGE, LEASES, RANGE, LEASES]);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_leave_a_member_that_is_frozen_or_has_no_leader() {
    for is_frozen in [false, true] {
        let (gateway, pool, members) = behind_tcp_balancer().await;
        match is_frozen {
            true => members[0].freeze(),
            false => members[0].set_status(|status| status.leader = 0),
        }
        sleep(Duration::from_millis(if is_frozen { 2_500 } else { 4_000 })).await;
        for _ in 0..40 {
            let put = timeout(Duration::from_millis(100), call(&gateway.api(), request(PUT, "p"))).await;
            assert_eq!((put.expect("it is answered").status().0, rank(&pool)), (0, EndpointRank::Good));
            sleep(Duration::from_millis(250)).await;
        }
        assert!(members[0].received().is_empty(), "frozen: {is_frozen}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_bad_probe_does_not_make_a_load_balancer_unhealthy() {
    let (_gateway, pool, members) = behind_tcp_balancer().await;
    members[0].set_status(|status| status.is_learner = true);
    // The learner's probe ends after that of the voter.
    members[0].set_check_delay(Duration::from_millis(50));
    sleep(Duration::from_secs(6)).await;
    assert_eq!(rank(&pool), EndpointRank::Good);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_replaced_is_not_taken_for_a_load_balancer() {
    let setup = Setup::new(1).await;
    let member = &setup.fakes[0];
    for id in [1, 2] {
        member.set_up(false);
        set_id(member, id);
        sleep(Duration::from_secs(1)).await;
        member.set_up(true);
        sleep(Duration::from_secs(6)).await;
    }
    member.set_status(|status| status.is_learner = true);
    sleep(Duration::from_secs(6)).await;
    assert_eq!(rank(&setup.pool), EndpointRank::Doubtful);
}

/// Starts a gateway whose endpoint answers probes as these members, one after the other.
async fn after_probes_of(ids: [u64; 2]) -> Setup {
    let fake = FakeMember::new(1);
    fake.set_streams_max(1000);
    let setup = Setup::start(vec![fake], Config::default());
    for id in ids {
        set_id(&setup.fakes[0], id);
        sleep(Duration::from_secs(6)).await;
    }
    setup
}

/// Reads as the gateway does for its health pages.
async fn own_read(setup: &Setup, read: &RangeRequest) -> CallResult {
    let mut request = request(RANGE, read.encode_to_vec());
    request.extensions_mut().insert(OwnCall);
    call(&setup.gateway.api(), request).await
}

#[tokio::test(start_paused = true)]
async fn repeats_that_stall_do_not_use_up_the_limit_for_repeats() {
    let setup = after_probes_of([1, 2]).await;
    for _ in 0..400 {
        setup.fakes[0].then(FakeAction::Stall);
    }
    let get = RangeRequest { key: "a".into(), ..Default::default() };
    let reads = join_all((0..200).map(|_| own_read(&setup, &get)));
    assert!(timeout(Duration::from_secs(5), reads).await.unwrap().iter().all(|answer| answer.status().0 == 0));
}

#[tokio::test(start_paused = true)]
async fn only_small_reads_of_the_gateway_are_repeated_and_only_at_a_load_balancer() {
    let get = RangeRequest { key: "a".into(), ..Default::default() };
    let list = RangeRequest { range_end: "b".into(), limit: 1, ..get.clone() };
    for (read, is_own, ids, sent) in
        [(&get, true, [1, 2], 3), (&get, true, [1, 1], 1), (&list, true, [1, 2], 1), (&get, false, [1, 2], 1)]
    {
        let setup = after_probes_of(ids).await;
        let balancer = &setup.fakes[0];
        balancer.then(FakeAction::Stall).then(FakeAction::Stall);
        let answer = async {
            match is_own {
                true => own_read(&setup, read).await,
                false => call(&setup.gateway.api(), request(RANGE, read.encode_to_vec())).await,
            }
        };
        let is_answered = timeout(Duration::from_secs(1), answer).await.is_ok();
        assert_eq!((is_answered, balancer.received().len()), (sent == 3, sent), "{read:?}, {is_own}, {ids:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn reads_are_retried_if_a_load_balancer_reaches_no_member_and_writes_are_not() {
    let login = ("/etcdserverpb.Auth/Authenticate", 502, 0, 2);
    for (path, http, code, sent) in
        [(RANGE, 502, 0, 2), (RANGE, 503, 0, 2), (RANGE, 504, 14, 1), (PUT, 502, 14, 1), login]
    {
        let setup = Setup::new(1).await;
        setup.fakes[0].then(FakeAction::Http(http));
        let answer = call(&setup.gateway.api(), request(path, "r")).await;
        assert_eq!((answer.status().0, setup.calls_received()), (code, sent), "{path}, {http}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_gateways_own_reads_are_retried_beyond_the_budget() {
    let (setup, get) = (Setup::new(1).await, RangeRequest { key: "a".into(), ..Default::default() });
    for _ in 0..50 {
        setup.fakes[0].then(FakeAction::Http(502));
        assert_eq!(own_read(&setup, &get).await.status().0, 0);
    }
    for _ in 0..50 {
        setup.fakes[0].then(FakeAction::Http(502));
    }
    let answer = call(&setup.gateway.api(), request(RANGE, "r")).await;
    assert_eq!(answer.status(), (14, "unexpected HTTP status code 502 Bad Gateway".into()));
    assert_eq!(setup.calls_received(), 100 + 6);
    // The next calls use up the budget.
    for _ in 0..5 {
        call(&setup.gateway.api(), request(RANGE, "r")).await;
    }
    assert!(setup.calls_received() < 100 + 25, "{}", setup.calls_received());
}

#[tokio::test(start_paused = true)]
async fn a_load_balancer_is_healthy_if_a_repeated_probe_reaches_a_member() {
    let (_gateway, pool, members) = behind_tcp_balancer().await;
    for (lost, expected) in [(2, EndpointRank::Good), (usize::MAX, EndpointRank::Doubtful)] {
        let mut worst = EndpointRank::Good;
        for _ in 0..300 {
            members.iter().for_each(|member| member.lose_checks(lost));
            sleep(Duration::from_millis(100)).await;
            worst = Some(rank(&pool)).filter(|rank| *rank != EndpointRank::Good).unwrap_or(worst);
        }
        assert_eq!(worst, expected);
    }
    let fault = pool.fault().unwrap();
    assert!(fault.contains("502 Bad Gateway"), "{fault}");
}
