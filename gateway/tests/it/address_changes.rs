//! Members that move to another IP address behind the same name.

use std::{future::ready, io, net::SocketAddr, sync::Arc, time::Duration};

use forebay_edge::Api;
use forebay_gateway::{
    Config,
    upstream::{Address, Connector, OpenedStream},
};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    client::{PUT, call, echoed_watch, request},
    fake::{FakeAction, FakeMember},
    gateways::remote_gateway,
};

/// A name that resolves to some of three members. Each member has its own address.
struct MovingConnector {
    members: [FakeMember; 3],
    /// The members that the name stands for.
    listed: Mutex<Vec<u8>>,
    /// A member to which there is no route.
    unreachable: Mutex<Option<u8>>,
}

impl MovingConnector {
    fn list(&self, members: &[u8]) {
        *self.listed.lock() = members.to_vec();
    }
}

impl Connector for MovingConnector {
    fn resolve(&self, _: &Address) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        Box::pin(ready(Ok(self.listed.lock().iter().map(|&at| SocketAddr::from(([127, 0, 0, at], 2379))).collect())))
    }

    /// Tries only the first address.
    fn open(&self, _: &Address, found: Vec<SocketAddr>) -> BoxFuture<'static, io::Result<OpenedStream>> {
        let peer = found[0];
        let SocketAddr::V4(address) = peer else { unreachable!("all are of this kind") };
        let opened = match address.ip().octets()[3] {
            at if Some(at) == *self.unreachable.lock() => Err(io::ErrorKind::HostUnreachable.into()),
            at => self.members[usize::from(at)].accept(),
        };
        Box::pin(ready(opened.map(|io| OpenedStream::plain(io, Some(peer)))))
    }
}

/// Starts a gateway whose only endpoint is a name for these members, and writes through it.
async fn behind_a_name(listed: &[u8], connections: usize) -> (Arc<MovingConnector>, Api) {
    with_members_behind_a_name([1, 2, 3].map(FakeMember::new), listed, connections).await
}

async fn with_members_behind_a_name(
    members: [FakeMember; 3],
    listed: &[u8],
    connections: usize,
) -> (Arc<MovingConnector>, Api) {
    let host =
        Arc::new(MovingConnector { members, listed: Mutex::new(listed.to_vec()), unreachable: Mutex::default() });
    let (gateway, pool, _) = remote_gateway(&Config::default(), "etcd", connections, host.clone());
    pool.ready().await;
    let api = gateway.api();
    assert_eq!(call(&api, request(PUT, "p")).await.status().0, 0);
    (host, api)
}

#[tokio::test(start_paused = true)]
async fn each_member_behind_a_name_gets_a_connection() {
    let (host, _api) = behind_a_name(&[0, 1, 2], 3).await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(host.members.each_ref().map(FakeMember::connections), [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_frozen_member_is_left_though_it_has_all_connections() {
    let (host, api) = behind_a_name(&[0], 2).await;
    host.members[0].then(FakeAction::Echo);
    let (_writer, mut watch) = echoed_watch(&api).await;
    host.list(&[0, 1]);
    sleep(Duration::from_secs(30)).await;
    assert_eq!(host.members[1].connections(), 0);

    host.members[0].freeze();
    let ended = timeout(Duration::from_millis(3_500), watch.next()).await.expect("the stream ends");
    assert_eq!((ended, watch.status().0), (None, 14));
    for _ in 0..10 {
        let put = timeout(Duration::from_secs(1), call(&api, request(PUT, "p"))).await;
        assert_eq!(put.expect("it is answered").status().0, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_learner_behind_a_name_of_several_members_gets_no_call() {
    let members = [1, 2, 3].map(FakeMember::new);
    members[0].set_status(|status| status.is_learner = true);
    let (host, api) = with_members_behind_a_name(members, &[0, 1, 2], 3).await;
    for _ in 0..100 {
        assert_eq!(call(&api, request(PUT, "p")).await.status().0, 0);
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(host.members[0].received().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_learner_is_left_when_its_name_gets_other_members() {
    let (host, api) = behind_a_name(&[0], 3).await;
    host.members[0].set_status(|status| status.is_learner = true);
    sleep(Duration::from_secs(12)).await;
    assert_eq!(host.members[0].connections(), 3, "there is no other member yet");
    host.list(&[0, 1]);
    sleep(Duration::from_secs(12)).await;
    for _ in 0..10 {
        assert_eq!(call(&api, request(PUT, "p")).await.status().0, 0);
    }
    assert_eq!(host.members[1].received().len(), 10);
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_returns_at_another_address_is_used_within_a_second() {
    for absence_ms in [0, 300, 1_000, 4_900, 7_100, 10_000] {
        let (host, api) = behind_a_name(&[0], 2).await;
        let [old, new, _] = &host.members;
        old.then(FakeAction::Echo);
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
        assert_eq!(new.received().len(), written.len());
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_only_slow_keeps_its_calls_when_its_name_gets_another_address() {
    for delay_ms in [0, 300, 1_500] {
        let (host, api) = behind_a_name(&[0], 2).await;
        host.list(&[1]);
        host.members[0].set_check_delay(Duration::from_millis(delay_ms));
        host.members[0].then(FakeAction::Slow(Duration::from_secs(20), "late"));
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
    host.members[1].then(FakeAction::Echo);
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
        host.members[1].then(FakeAction::Slow(Duration::from_secs(4), "late"));
        host.list(&[1]);
        let moving = async {
            sleep(Duration::from_millis(100)).await;
            host.list(&[0]);
            *host.unreachable.lock() = unreachable;
        };
        let (answer, ()) = tokio::join!(call(&api, request("/v3lockpb.Lock/Lock", "")), moving);
        assert_eq!((answer.status().0, host.members[1].received().len()), (code, 1));
    }
}
