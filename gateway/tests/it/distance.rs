//! Members that are healthy, but far away.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::BytesMut;
use forebay_gateway::{
    Config,
    upstream::{Address, Connector, OpenedStream},
};
use forebay_proto::{
    etcdserverpb::{PutRequest, RangeRequest, RangeResponse},
    methods::RANGE,
    mvccpb::KeyValue,
};
use futures::future::{BoxFuture, join_all};
use prost::Message as _;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    sync::mpsc,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    client::{PUT, call, request},
    fake::{FakeAction, FakeConnector, FakeMember, Setup},
    gateways::remote_gateway,
};

const ROUND_TRIP: Duration = Duration::from_millis(600);

/// Connects to fake members over a network with a delay of [`ROUND_TRIP`].
struct DistantConnector(FakeConnector);

impl Connector for DistantConnector {
    fn resolve(&self, address: &Address) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        self.0.resolve(address)
    }

    fn open(&self, address: &Address, found: Vec<SocketAddr>) -> BoxFuture<'static, io::Result<OpenedStream>> {
        let opening = self.0.open(address, found);
        Box::pin(async move {
            let (from_member, to_member) = tokio::io::split(opening.await?.io);
            let (near, far) = tokio::io::duplex(1 << 20);
            let (from_gateway, to_gateway) = tokio::io::split(far);
            tokio::spawn(copy_late(from_member, to_gateway));
            tokio::spawn(copy_late(from_gateway, to_member));
            Ok(OpenedStream::plain(near, None))
        })
    }
}

/// Passes each byte on half a round trip after it has arrived.
async fn copy_late(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<((), ())> {
    let (sender, mut under_way) = mpsc::unbounded_channel();
    let receive = async move {
        let mut data = BytesMut::with_capacity(1 << 20);
        while from.read_buf(&mut data).await? > 0 {
            let _ = sender.send((Instant::now() + ROUND_TRIP / 2, data.split()));
            data.reserve(64 << 10);
        }
        Ok(())
    };
    let deliver = async {
        while let Some((due, data)) = under_way.recv().await {
            sleep_until(due).await;
            to.write_all(&data).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(receive, deliver)
}

async fn distant(fakes: Vec<FakeMember>) -> Setup {
    let connector = Arc::new(DistantConnector(FakeConnector(fakes.clone())));
    let (gateway, pool, registry) =
        remote_gateway(&Config::default(), &["a", "b", "c"][..fakes.len()].join(","), 1, connector);
    let setup = Setup { gateway, pool, fakes, registry };
    setup.all_connected().await;
    setup
}

/// Returns how long a call takes. It must succeed.
async fn time_of(setup: &Setup, path: &str) -> Duration {
    let began = Instant::now();
    assert_eq!(call(&setup.gateway.api(), request(path, "x")).await.status().0, 0);
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_distant_member_with_auth_is_used() {
    let member = FakeMember::new(1);
    member.enable_auth();
    let setup = distant(vec![member]).await;
    sleep(Duration::from_secs(3)).await;
    let connections = setup.fakes[0].connections();
    sleep(Duration::from_secs(30)).await;
    assert_eq!((setup.pool.fault(), setup.fakes[0].connections()), (None, connections), "no probe has failed");
}

#[tokio::test(start_paused = true)]
async fn a_call_to_distant_members_takes_one_round_trip_and_is_sent_once() {
    let setup = distant((1..=3).map(FakeMember::new).collect()).await;
    join_all([RANGE; 3].map(|path| time_of(&setup, path))).await;
    for path in [PUT, RANGE].repeat(10) {
        let took = time_of(&setup, path).await;
        assert!(took < ROUND_TRIP * 11 / 10, "{path}: {took:?}");
    }
    assert_eq!(setup.calls_received(), 23);
}

#[tokio::test(start_paused = true)]
async fn a_distant_member_that_freezes_is_left() {
    let setup = distant((1..=3).map(FakeMember::new).collect()).await;
    // All connections are open by then.
    sleep(5 * ROUND_TRIP).await;
    setup.fakes[0].freeze();
    sleep(3 * ROUND_TRIP).await;
    for path in [PUT, PUT, PUT, RANGE, RANGE, RANGE] {
        assert!(time_of(&setup, path).await < 4 * ROUND_TRIP, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_response_of_a_distant_member_takes_few_round_trips() {
    let setup = distant(vec![FakeMember::new(1)]).await;
    setup.fakes[0].then(FakeAction::Answer("v".repeat(20 << 20).leak()));
    let took = time_of(&setup, "/etcdserverpb.Maintenance/Snapshot").await;
    // With a fixed window, it takes 80.
    assert!(took < 12 * ROUND_TRIP, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_page_of_a_distant_member_takes_two_round_trips() {
    let setup = distant(vec![FakeMember::new(1)]).await;
    time_of(&setup, RANGE).await;
    // The records are so short that their encoding is ASCII.
    let record = KeyValue { key: "k".into(), value: vec![b'v'; 100].into(), ..Default::default() };
    let page = RangeResponse { kvs: vec![record; 30_000], ..Default::default() }.encode_to_vec();
    setup.fakes[0].then(FakeAction::Answer(String::from_utf8(page).unwrap().leak()));
    let list = RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    let began = Instant::now();
    assert_eq!(call(&setup.gateway.api(), request(RANGE, list.encode_to_vec())).await.status().0, 0);
    assert!(began.elapsed() < ROUND_TRIP * 5 / 2, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn more_long_writes_are_under_way_to_a_distant_member() {
    let setup = distant(vec![FakeMember::new(1)]).await;
    time_of(&setup, PUT).await;
    let put = PutRequest { key: "k".into(), value: vec![0; 1 << 20].into(), ..Default::default() }.encode_to_vec();
    let api = setup.gateway.api();
    // One after the other, most of them would wait for too long.
    let results = join_all((0..8).map(|_| call(&api, request(PUT, put.clone())))).await;
    assert_eq!(results.iter().map(|result| result.status().0).collect::<Vec<_>>(), [0; 8]);
}
