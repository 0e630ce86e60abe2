//! A gateway's share of a rate with `scope: Cluster`.

use forebay_proto::etcdserverpb::{
    LeaseGrantResponse, ResponseOp, TxnRequest, TxnResponse, request_op::Request::RequestPut, response_op,
};

use super::*;

/// An upstream in which another gateway asks for the whole rate of the rule `shared`. Its key is that of
/// the asking gateway with this suffix.
struct BusyNeighbour(&'static [u8]);

impl Service for BusyNeighbour {
    fn call(&self, request: Request) -> BoxFuture<'static, Response> {
        let suffix = self.0;
        Box::pin(async move {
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

/// Starts a gateway beside a neighbour, and sends 40 puts a second after a pause. Returns how many were refused.
async fn refusals(neighbour: BusyNeighbour, idle_millis: u64) -> usize {
    let spec = "
  flowRules:
    - name: shared
      matchingPrecedence: 1
      mode: Enforce
      match: {}
      scope: Cluster
      total: {requests: 100/s}
      onLimit: Reject
";
    let admission = AdmissionConfig { policy: policy(spec), ..AdmissionConfig::default() };
    let (gateway, _) = local_gateway(&Config { admission, ..Config::default() }, neighbour);
    let forty_a_second = async {
        time::sleep(Duration::from_millis(idle_millis)).await;
        let mut refused = 0;
        for _ in 0..100 {
            refused += usize::from(call(&gateway.api(), put("a", 1)).await.status().0 == EXHAUSTED);
            time::sleep(Duration::from_millis(25)).await;
        }
        refused
    };
    tokio::select! {
        refused = forty_a_second => refused,
        _ = gateway.run(None) => panic!("the gateway has ended"),
    }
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
