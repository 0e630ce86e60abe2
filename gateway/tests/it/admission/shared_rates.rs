//! A gateway's share of a rate with `scope: Cluster`.

use forebay_proto::etcdserverpb::{
    LeaseGrantResponse, ResponseOp, TxnRequest, TxnResponse, request_op::Request::RequestPut, response_op,
};

use super::{watches::WatchClient, *};

/// An upstream in which another gateway asks for the whole rate of the rule `shared`. Its key is that of
/// the asking gateway with this suffix.
struct BusyNeighbour(&'static [u8]);

impl Service for BusyNeighbour {
    fn call(&self, request: Request) -> BoxFuture<'static, Response> {
        let suffix = self.0;
        Box::pin(async move {
            if request.uri().path() == WATCH {
                return watch(request);
            }
            if !request.uri().path().ends_with("/Txn") {
                return grpc::reply_message(&LeaseGrantResponse::default());
            }
            let (_, txn) = grpc::unary::<TxnRequest>(request, 1 << 20).await.unwrap();
            let Some(RequestPut(own)) = txn.success[0].request.clone() else { panic!("{txn:?}") };
            let other = ([&own.key[..], suffix].concat().into(), r#"{"shared": 1000000}"#.into());
            let kvs = [(own.key, own.value), other];
            let kvs = kvs.map(|(key, value)| KeyValue { key, value, lease: 1, ..Default::default() }).into();
            let range = response_op::Response::ResponseRange(RangeResponse { kvs, ..Default::default() });
            let responses = vec![ResponseOp { response: Some(range) }];
            grpc::reply_message(&TxnResponse { responses, ..Default::default() })
        })
    }
}

/// Runs `client` after a pause, at a gateway that shares 100 requests a second with a neighbour.
async fn beside<T>(
    neighbour: BusyNeighbour,
    on_limit: &str,
    idle_millis: u64,
    client: impl AsyncFnOnce(&Gateway) -> T,
) -> T {
    let spec = "
  flowRules:
    - name: shared
      matchingPrecedence: 1
      mode: Enforce
      match: {}
      scope: Cluster
      total: {requests: 100/s}
      onLimit: ";
    let admission = AdmissionConfig { policy: policy(&[spec, on_limit].concat()), ..AdmissionConfig::default() };
    let (gateway, _) = local_gateway(&Config { admission, ..Config::default() }, neighbour);
    let later = async {
        time::sleep(Duration::from_millis(idle_millis)).await;
        client(&gateway).await
    };
    tokio::select! {
        result = later => result,
        _ = gateway.run(None) => panic!("the gateway has ended"),
    }
}

/// Sends 40 puts a second after a pause. Returns how many were refused.
async fn refusals(neighbour: BusyNeighbour, idle_millis: u64) -> usize {
    let forty_a_second = async |gateway: &Gateway| {
        let mut refused = 0;
        for _ in 0..100 {
            refused += usize::from(call(&gateway.api(), put("a", 1)).await.status().0 == EXHAUSTED);
            time::sleep(Duration::from_millis(25)).await;
        }
        refused
    };
    beside(neighbour, "Reject", idle_millis, forty_a_second).await
}

#[tokio::test(start_paused = true)]
async fn watchers_that_come_to_an_idle_gateway_follow_its_growing_share() {
    let create_watchers = async |gateway: &Gateway| {
        let mut streams = Vec::new();
        for _ in 0..600 {
            streams.push(WatchClient::without_watchers(gateway).await);
        }
        // The share falls to that of an idle gateway.
        time::sleep(Duration::from_secs(10)).await;
        let began = Instant::now();
        let created = join_all(streams.iter_mut().map(WatchClient::create)).await;
        assert!(created.iter().all(|response| response.created && !response.canceled));
        began.elapsed()
    };
    let took = beside(BusyNeighbour(b"-other"), "Queue", 0, create_watchers).await;
    // It takes two minutes with the idle share, and twelve seconds with half of the rate.
    assert!((10..25).contains(&took.as_secs()), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_new_gateway_has_an_equal_share_until_it_knows_its_demand() {
    assert_eq!(refusals(BusyNeighbour(b"-other"), 100).await, 0);
    assert_ne!(refusals(BusyNeighbour(b"-other"), 3100).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_gateway_of_a_policy_with_a_longer_name_takes_no_share() {
    assert_eq!(refusals(BusyNeighbour(b"/other"), 3100).await, 0);
}
