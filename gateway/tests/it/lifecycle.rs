//! Long-lived connections, forwarding loops, and shutdown.

use std::{
    future::ready,
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use forebay_edge::Api;
use forebay_gateway::{
    Config, Gateway, GatewayId, Metrics, PoolConfig, Upstream,
    upstream::{Address, Connector, EndpointRank, OpenedStream, Pool},
};
use forebay_proto::{
    etcdserverpb::ResponseHeader,
    methods::{RANGE, WATCH},
};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use prometheus::Registry;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    client::{Reader, Writer, call, request, with_body},
    fake::{Act, Fake, Setup},
};

const PUT: &str = "/etcdserverpb.KV/Put";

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
    let fakes = vec![Fake::new(1), Fake::new(2)];
    fakes[0].set_mute(true);
    let setup = Setup::start(fakes, Config::default());
    setup.pool.ready().await;
    for _ in 0..4 {
        assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status().0, 0);
    }
    assert_eq!(setup.fakes[1].seen().len(), 4);
    setup.fakes[0].set_mute(false);
    sleep(Duration::from_secs(10)).await;
    assert!(setup.pool.health()[0].1.is_some());
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_closes_every_connection_gets_no_calls_until_it_serves() {
    for members in [1, 2] {
        let fakes: Vec<_> = (1..=members).map(Fake::new).collect();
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

/// A name that resolves to some of three members. Each member has its own address.
struct Moving {
    members: [Fake; 3],
    /// The members that the name stands for.
    listed: Mutex<Vec<u8>>,
    opened: AtomicUsize,
    /// A member to which there is no route.
    unreachable: Mutex<Option<u8>>,
}

impl Moving {
    fn list(&self, members: &[u8]) {
        *self.listed.lock() = members.to_vec();
    }
}

impl Connector for Moving {
    fn resolve(&self, _: &Address) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        Box::pin(ready(Ok(self.listed.lock().iter().map(|&at| SocketAddr::from(([127, 0, 0, at], 2379))).collect())))
    }

    /// Connects to the addresses in turn.
    fn open(&self, _: &Address, found: Vec<SocketAddr>) -> BoxFuture<'static, io::Result<OpenedStream>> {
        let peer = found[self.opened.fetch_add(1, Ordering::SeqCst) % found.len()];
        let SocketAddr::V4(address) = peer else { unreachable!("all are of this kind") };
        let opened = match address.ip().octets()[3] {
            at if Some(at) == *self.unreachable.lock() => Err(io::ErrorKind::HostUnreachable.into()),
            at => self.members[usize::from(at)].accept(),
        };
        Box::pin(ready(opened.map(|io| OpenedStream { io: Box::new(io), peer: Some(peer) })))
    }
}

/// Starts a gateway whose only endpoint is a name for these members, and writes through it.
async fn behind_a_name(listed: &[u8], connections: usize) -> (Arc<Moving>, Api) {
    let (members, listed) = ([1, 2, 3].map(Fake::new), Mutex::new(listed.to_vec()));
    let host = Arc::new(Moving { members, listed, opened: AtomicUsize::new(0), unreachable: Mutex::default() });
    let (config, metrics) = (Config::default(), Metrics::new(&Registry::new()).unwrap());
    let addresses = Address::list("etcd").unwrap();
    let pool = Pool::connect(
        config.id,
        config.max_message_bytes,
        PoolConfig { connections, ..PoolConfig::default() },
        addresses,
        host.clone(),
        metrics.clone(),
    );
    pool.ready().await;
    let api = Gateway::new(&config, Upstream::Remote(pool), metrics).api();
    assert_eq!(call(&api, request(PUT, "p")).await.status().0, 0);
    (host, api)
}

/// Opens a stream that the member echoes, and waits for the first echo.
async fn echoed_watch(api: &Api) -> (Writer, Reader) {
    let (writer, body) = Writer::new();
    writer.send("w").await;
    let mut watch = Reader::new(api.call(with_body(WATCH, body)).await.into_body());
    assert_eq!(watch.next().await.unwrap(), "w");
    (writer, watch)
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_returns_at_another_address_is_used_within_a_second() {
    for absence_ms in [0, 300, 1_000, 4_900, 7_100, 10_000] {
        let (host, api) = behind_a_name(&[0], 2).await;
        let [old, new, _] = &host.members;
        old.then(Act::Echo);
        let (_writer, mut watch) = echoed_watch(&api).await;
        // The old address does not respond at all, not even by refusing connections.
        old.freeze();
        old.set_mute(true);
        let returning = async {
            sleep(Duration::from_millis(absence_ms)).await;
            host.list(&[1]);
            Instant::now()
        };
        let puts = (0..120).map(async |n| {
            sleep(Duration::from_millis(100) * n).await;
            (call(&api, request(PUT, "p")).await.status().0 == 0).then(Instant::now)
        });
        let (returned, written, ended) =
            tokio::join!(returning, join_all(puts), async { (watch.next().await, Instant::now()) });
        let written: Vec<_> = written.into_iter().flatten().collect();
        let recovery = *written.iter().min().expect("a put succeeds") - returned;
        assert!(recovery < Duration::from_secs(1), "{recovery:?} after {absence_ms} ms");
        assert_eq!((ended.0, watch.status().0), (None, 14), "the client can resume its watch");
        assert!(ended.1 - returned < Duration::from_millis(2_500), "{:?} after {absence_ms} ms", ended.1 - returned);
        assert_eq!(new.seen().len(), written.len());
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_only_slow_keeps_its_calls_when_its_name_gets_another_address() {
    for delay_ms in [0, 300, 1_500] {
        let (host, api) = behind_a_name(&[0], 2).await;
        host.list(&[1]);
        host.members[0].set_check_delay(Duration::from_millis(delay_ms));
        host.members[0].then(Act::Slow(Duration::from_secs(20), "late"));
        assert_eq!(call(&api, request(PUT, "p")).await.messages, ["late"], "with a delay of {delay_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn one_of_several_members_behind_a_name_is_left_within_a_second_when_it_moves() {
    // With one connection, the member that stays has none. With more, it answers all the time.
    for (connections, absence_ms) in [1, 2, 4].into_iter().flat_map(|n| [0, 300, 1_000, 4_900].map(|ms| (n, ms))) {
        let (host, api) = behind_a_name(&[0, 1], connections).await;
        let old = &host.members[0];
        sleep(Duration::from_secs(2)).await;
        assert!(old.connections() > 0);
        old.freeze();
        old.set_mute(true);
        let returning = async {
            sleep(Duration::from_millis(absence_ms)).await;
            host.list(&[2, 1]);
            Instant::now()
        };
        let puts = (0..240).map(async |n| {
            sleep(Duration::from_millis(50) * n).await;
            let sent = Instant::now();
            (call(&api, request(PUT, "p")).await.status().0 != 0).then(|| (sent, Instant::now()))
        });
        let (returned, failed) = tokio::join!(returning, join_all(puts));
        let (sent, ended): (Vec<_>, Vec<_>) = failed.into_iter().flatten().unzip();
        let [sent, ended] = [sent, ended].map(|times| times.into_iter().max().expect("a put fails") - returned);
        let case = format!("{connections} connections, after {absence_ms} ms");
        assert!(sent < Duration::from_secs(1), "a put failed that was sent {sent:?} later, with {case}");
        assert!(ended < Duration::from_millis(2_500), "a put ended {ended:?} later, with {case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_ends_when_its_member_moves_although_no_call_goes_there() {
    let (host, api) = behind_a_name(&[0], 2).await;
    sleep(Duration::from_secs(1)).await;
    host.list(&[1]);
    host.members[1].then(Act::Echo);
    let (writer, mut watch) = echoed_watch(&api).await;
    // A host that answers keeps its streams, whatever the name server says.
    host.list(&[0, 2]);
    sleep(Duration::from_secs(60)).await;
    writer.send("still").await;
    assert_eq!(watch.next().await.unwrap(), "still");

    host.members[1].freeze();
    let ended = timeout(Duration::from_secs(3), watch.next()).await.expect("the stream ends");
    assert_eq!((ended, watch.status().0), (None, 14));
}

#[tokio::test(start_paused = true)]
async fn a_call_at_a_former_address_without_a_free_stream_ends_only_if_the_address_is_unreachable() {
    for (unreachable, code) in [(None, 0), (Some(1), 14)] {
        let (host, api) = behind_a_name(&[0], 1).await;
        host.members[1].set_streams_max(1);
        host.members[1].then(Act::Slow(Duration::from_secs(4), "late"));
        host.list(&[1]);
        let moving = async {
            sleep(Duration::from_millis(100)).await;
            host.list(&[0]);
            *host.unreachable.lock() = unreachable;
        };
        let (answer, ()) = tokio::join!(call(&api, request("/v3lockpb.Lock/Lock", "l")), moving);
        assert_eq!((answer.status().0, host.members[1].seen().len()), (code, 1));
    }
}

/// Opens a stream through a gateway with two members. Also returns the member that has it, and the other one.
async fn watch_at_one_of_two() -> (Setup, Writer, Reader, [Fake; 2]) {
    let setup = Setup::new(2).await;
    setup.fakes.iter().for_each(|fake| _ = fake.then(Act::Echo));
    let (writer, watch) = echoed_watch(&setup.gateway.api()).await;
    let at = usize::from(setup.fakes[0].seen().is_empty());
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
    assert!(fakes[1].seen().len() > 100, "it is busy");
    writer.send("still").await;
    assert_eq!(watch.next().await.unwrap(), "still");
}

#[tokio::test(start_paused = true)]
async fn the_streams_of_clients_leave_a_frozen_member_and_only_that() {
    let (setup, first_writer, mut first, [frozen, _]) = watch_at_one_of_two().await;
    let (second_writer, mut second) = echoed_watch(&setup.gateway.api()).await;
    assert_eq!(frozen.seen().len(), 1, "the members take turns");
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
async fn an_idle_connection_stays_open() {
    let setup = Setup::new(1).await;
    sleep(Duration::from_secs(600)).await;
    assert_eq!(setup.fakes[0].connections(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_watch_on_a_dead_connection_hears_of_it_and_the_endpoint_is_reached_anew() {
    let setup = Setup::new(1).await;
    setup.fakes[0].then(Act::Echo);
    let (_writer, mut watch) = echoed_watch(&setup.gateway.api()).await;
    setup.fakes[0].freeze();
    let began = Instant::now();
    assert_eq!(watch.next().await, None);
    assert_eq!(watch.status().0, 14);
    // The time consists of one keepalive interval, one keepalive timeout, a probe in between, and the pause before the
    // error.
    assert!(began.elapsed() < Duration::from_secs(18), "{:?}", began.elapsed());
    assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status().0, 0);
    assert_eq!(setup.fakes[0].connections(), 3, "that of the watch, that of short calls, and another in its place");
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
    assert!(setup.fakes[0].seen().is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_of_another_cluster_gets_no_call_unless_most_are_of_it() {
    let setup = Setup::new(3).await;
    let belongs = |fake: usize, cluster_id: u64| {
        let header = Some(ResponseHeader { cluster_id, ..Default::default() });
        setup.fakes[fake].set_status(|status| status.header = header);
    };
    let calls = async || {
        // Wait until each endpoint was probed.
        sleep(Duration::from_secs(6)).await;
        let before: Vec<usize> = setup.fakes.iter().map(|fake| fake.seen().len()).collect();
        for _ in 0..6 {
            assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status().0, 0);
        }
        setup.fakes.iter().zip(before).map(|(fake, before)| fake.seen().len() - before).collect::<Vec<_>>()
    };
    (0..3).zip([7, 7, 8]).for_each(|(fake, cluster)| belongs(fake, cluster));
    assert!(matches!(calls().await[..], [1..=5, 1..=5, 0]));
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
    assert!(matches!(calls().await[..], [1..=4, 1..=4, 1..=4]));
}

#[tokio::test]
async fn g12_a_gateway_that_is_its_own_endpoint_notices() {
    use forebay_edge::listener::{Drain, Limits, serve};
    use forebay_gateway::upstream::TcpConnector;

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addresses = Address::list(&listener.local_addr().unwrap().to_string()).unwrap();
    let config = Config::default();
    let metrics = Metrics::new(&prometheus::Registry::new()).unwrap();
    let pool = Pool::connect(
        config.id,
        config.max_message_bytes,
        PoolConfig::default(),
        addresses,
        Arc::new(TcpConnector),
        metrics.clone(),
    );
    let gateway = Gateway::new(&config, Upstream::Remote(pool.clone()), metrics);
    let api = gateway.api();
    let serving = tokio::spawn(serve(listener, api, Limits::default(), Drain::default(), Duration::ZERO));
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
async fn draining_finishes_calls_ends_streams_and_takes_nothing_new() {
    let setup = Setup::new(1).await;
    setup.fakes[0].then(Act::Echo);
    let (writer, body) = Writer::new();
    writer.send("w").await;
    let mut watch = Reader::new(setup.gateway.api().call(with_body(WATCH, body)).await.into_body());
    assert_eq!(watch.next().await.unwrap(), "w");
    setup.fakes[0].then(Act::Slow(Duration::from_secs(3), "late"));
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
    let refused = call(&setup.gateway.api(), request(PUT, "late")).await;
    assert_eq!(refused.status(), (14, "there is no connection available".into()));
    assert_eq!(watching.await.unwrap(), (14, "etcdserver: server stopped".into()));
    assert_eq!(put.await.unwrap().messages, ["late"]);
    assert!(draining.await.unwrap(), "all ended");
    assert!(began.elapsed() < Duration::from_secs(4), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn draining_does_not_wait_for_ever() {
    let setup = Setup::new(1).await;
    setup.fakes[0].then(Act::Stall);
    let api = setup.gateway.api();
    let stuck = tokio::spawn(async move { call(&api, request(PUT, "p")).await });
    sleep(Duration::from_millis(10)).await;
    let began = Instant::now();
    assert!(!setup.gateway.drain(Duration::from_secs(5)).await);
    assert_eq!(began.elapsed().as_secs(), 5);
    stuck.abort();
}
