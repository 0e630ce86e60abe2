//! A mirror whose upstream is behind a network with little bandwidth.

use forebay_edge::{Body, BoxError, Request, Response, Service};
use futures::{StreamExt as _, future::BoxFuture, stream};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};

use super::*;

/// The bytes that a response delivers in a second.
const SPEED: usize = 10_000;

struct SlowNetwork(FakeEtcd);

impl Service for SlowNetwork {
    fn call(&self, request: Request) -> BoxFuture<'_, Response> {
        let slowly = |frame: Result<Frame<Bytes>, BoxError>| match frame.map(Frame::into_data) {
            Ok(Ok(data)) => {
                let pieces: Vec<Bytes> = data.chunks(SPEED).map(Bytes::copy_from_slice).collect();
                let delayed = |piece: Bytes| async move {
                    sleep(Duration::from_secs_f64(piece.len() as f64 / SPEED as f64)).await;
                    Ok(Frame::data(piece))
                };
                stream::iter(pieces).then(delayed).boxed()
            }
            Ok(Err(trailers)) => stream::iter([Ok(trailers)]).boxed(),
            Err(error) => stream::iter([Err(error)]).boxed(),
        };
        Box::pin(async move {
            self.0.call(request).await.map(|body| Body::new(StreamBody::new(BodyStream::new(body).flat_map(slowly))))
        })
    }
}

async fn behind_a_slow_network(etcd: FakeEtcd) -> Setup {
    let config =
        Config { mirror: Some(MirrorConfig { past_revisions: 0, ..MirrorConfig::default() }), ..Config::default() };
    let (gateway, registry) = local_gateway(&config, SlowNetwork(etcd.clone()));
    let setup = Setup { etcd, api: gateway.api(), gateway, registry };
    setup.serving().await;
    setup
}

#[tokio::test(start_paused = true)]
async fn a_list_may_take_long_while_its_bytes_arrive() {
    let etcd = FakeEtcd::new();
    etcd.put("k", &"v".repeat(45 * SPEED));
    let setup = behind_a_slow_network(etcd).await;
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), 0.0);
}

#[tokio::test(start_paused = true)]
async fn a_large_event_may_take_long_while_its_bytes_arrive() {
    let setup = behind_a_slow_network(FakeEtcd::new()).await;
    let mut stream = setup.watch_all().await;
    let revision = setup.etcd.put("k", &"v".repeat(8 * SPEED));
    sleep(Duration::from_secs(9)).await;
    assert_eq!(stream.next().await.events[0].kv.as_ref().map(|kv| kv.mod_revision), Some(revision));
    assert_eq!(setup.metric("forebay_mirror_reconnects_total", "stalled"), 0.0);
}
