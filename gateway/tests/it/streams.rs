//! Calls that may last, and the number of streams that an upstream allows.

use std::time::Duration;

use forebay_gateway::Config;
use forebay_proto::methods::{LEASE_KEEP_ALIVE, RANGE, WATCH};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    client::{Reader, Writer, call, request, with_body, within},
    fake::{FakeAction, FakeMember, STREAMS_MAX, Setup},
};

const LOCK: &str = "/v3lockpb.Lock/Lock";
const CAMPAIGN: &str = "/v3electionpb.Election/Campaign";
const OBSERVE: &str = "/v3electionpb.Election/Observe";

const NO_STREAM: &str =
    "forebay: the upstream has no free streams for watches, locks, elections and other long-running calls";

/// Starts a gateway in front of a member that allows this many streams per connection.
async fn with_streams_max(streams: u32) -> Setup {
    let fake = FakeMember::new(1);
    fake.set_streams_max(streams);
    let setup = Setup::start(vec![fake], Config::default());
    setup.all_connected().await;
    setup
}

/// Opens an echo stream and waits until its first message has come back.
async fn open(setup: &Setup, path: &str) -> (Writer, Reader) {
    setup.fakes[0].then(FakeAction::Echo);
    let (writer, body) = Writer::new();
    writer.send("first").await;
    let mut reader = Reader::new(setup.gateway.api().call(with_body(path, body)).await.into_body());
    assert_eq!(reader.next().await.unwrap(), "first");
    (writer, reader)
}

async fn short_calls_are_answered(setup: &Setup) {
    let short = call(&setup.gateway.api(), within(request(RANGE, "r"), Duration::from_secs(1))).await;
    assert_eq!(short.status(), (0, String::new()));
}

#[tokio::test(start_paused = true)]
async fn a_call_that_may_last_avoids_a_member_that_takes_no_new_connections() {
    let setup = Setup::new(2).await;
    setup.fakes[0].set_shut(true);
    for _ in 0..4 {
        let answer = timeout(Duration::from_secs(1), call(&setup.gateway.api(), request(LOCK, ""))).await;
        assert_eq!(answer.expect("the other member answers").status().0, 0);
    }
    assert_eq!(setup.fakes[1].received().len(), 4);
}

#[tokio::test(start_paused = true)]
async fn streams_without_an_end_leave_room_for_short_calls() {
    for (streams_max, count) in [(1, 50), (3, 100), (STREAMS_MAX, 3 * STREAMS_MAX)] {
        let setup = with_streams_max(streams_max).await;
        let mut open_streams = Vec::new();
        for _ in 0..count {
            open_streams.push(open(&setup, WATCH).await);
            short_calls_are_answered(&setup).await;
        }
        for (writer, reader) in &mut open_streams {
            writer.send("later").await;
            assert_eq!(reader.next().await.unwrap(), "later");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn locks_and_elections_that_wait_leave_room_for_all_else() {
    for (streams_max, count) in [(1, 90), (3, 250), (STREAMS_MAX, 2_000)] {
        let setup = with_streams_max(streams_max).await;
        let mut waiting = JoinSet::new();
        for path in [LOCK, CAMPAIGN, OBSERVE].into_iter().cycle().take(count) {
            setup.fakes[0].then(FakeAction::Stall);
            let api = setup.gateway.api();
            waiting.spawn(async move { call(&api, request(path, "")).await });
        }
        sleep(Duration::from_secs(1)).await;
        assert_eq!(setup.fakes[0].received().len(), count, "all of them have left");
        assert!(waiting.try_join_next().is_none());
        short_calls_are_answered(&setup).await;
        open(&setup, WATCH).await;
        let connections = setup.fakes[0].connections();
        waiting.shutdown().await;
        sleep(Duration::from_secs(1)).await;
        open(&setup, WATCH).await;
        assert_eq!(setup.fakes[0].connections(), connections, "the streams of calls that have ended are used again");
    }
}

#[tokio::test(start_paused = true)]
async fn at_the_stream_limit_long_calls_are_refused_except_keep_alives() {
    let setup = with_streams_max(1).await;
    let mut watches = Vec::new();
    for _ in 0..100 {
        watches.push(open(&setup, WATCH).await);
    }
    let lock = call(&setup.gateway.api(), request(LOCK, "")).await;
    assert_eq!(lock.status(), (8, NO_STREAM.into()));
    let (_writer, body) = Writer::new();
    let watch = call(&setup.gateway.api(), with_body(WATCH, body)).await;
    assert_eq!(watch.status(), (14, NO_STREAM.into()), "a code after which clients come back");
    short_calls_are_answered(&setup).await;
    setup.fakes[0].then(FakeAction::Echo);
    let (writer, body) = Writer::new();
    let mut keep_alive = Reader::new(setup.gateway.api().call(with_body(LEASE_KEEP_ALIVE, body)).await.into_body());
    writer.send("\x08\x07").await;
    assert_eq!(keep_alive.next().await.unwrap(), "\x08\x07");

    // A waiting call continues as soon as another one has ended.
    let api = setup.gateway.api();
    setup.fakes[0].then(FakeAction::Answer("locked"));
    let lock = tokio::spawn(async move { call(&api, request(LOCK, "")).await });
    sleep(Duration::from_millis(200)).await;
    watches.pop();
    let locked = timeout(Duration::from_millis(100), lock).await.expect("it goes on").unwrap();
    assert_eq!(locked.messages, ["locked"]);
}

#[tokio::test(start_paused = true)]
async fn keep_alives_and_other_calls_have_separate_connections() {
    for [first, second] in [[LEASE_KEEP_ALIVE, WATCH], [WATCH, LEASE_KEEP_ALIVE]] {
        let setup = with_streams_max(STREAMS_MAX).await;
        let _first = [open(&setup, first).await, open(&setup, first).await];
        assert_eq!(setup.fakes[0].open_connections(), 2);
        let _second = [open(&setup, second).await, open(&setup, second).await];
        sleep(Duration::from_secs(100)).await;
        assert_eq!(setup.fakes[0].open_connections(), 3, "an unused one would be closed by now");
    }
}

#[tokio::test(start_paused = true)]
async fn keep_alives_and_other_calls_share_a_connection_if_the_member_takes_no_new_one() {
    for (first, second, millis) in [(LEASE_KEEP_ALIVE, WATCH, 2_100), (WATCH, LEASE_KEEP_ALIVE, 200)] {
        let setup = with_streams_max(STREAMS_MAX).await;
        let _first = open(&setup, first).await;
        setup.fakes[0].set_shut(true);
        timeout(Duration::from_millis(millis), open(&setup, second)).await.expect(second);
    }
}

#[tokio::test(start_paused = true)]
async fn connections_that_no_call_needs_any_more_are_closed() {
    let setup = with_streams_max(1).await;
    let watches = [open(&setup, WATCH).await, open(&setup, WATCH).await];
    assert_eq!(setup.fakes[0].open_connections(), 3);
    sleep(Duration::from_secs(600)).await;
    assert_eq!(setup.fakes[0].open_connections(), 3);
    drop(watches);
    sleep(Duration::from_secs(100)).await;
    assert_eq!(setup.fakes[0].open_connections(), 1);
}
