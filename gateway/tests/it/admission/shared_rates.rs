//! A gateway's share of a rate with `scope: Cluster`.

use forebay_proto::etcdserverpb::{
    LeaseGrantResponse, ResponseOp, TxnRequest, TxnResponse, request_op::Request::RequestPut, response_op,
};

use super::*;

/// An upstream in which another gateway asks for the whole rate of the rule `shared`.
struct BusyNeighbour;

impl Service for BusyNeighbour {
    fn call(&self, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(async {
            if !request.uri().path().ends_with("/Txn") {
                return grpc::reply_message(&LeaseGrantResponse::default());
            }
            let (_, txn) = grpc::unary::<TxnRequest>(request, 1 << 20).await.unwrap();
            let Some(RequestPut(own)) = txn.success[0].request.clone() else { panic!("{txn:?}") };
            let other = ([&own.key[..], b"-other"].concat().into(), r#"{"shared": 1000000}"#.into());
            let kvs = [(own.key, own.value), other];
            let kvs = kvs.map(|(key, value)| KeyValue { key, value, lease: 1, ..Default::default() }).into();
            let range = response_op::Response::ResponseRange(RangeResponse { kvs, ..Default::default() });
            let responses = vec![ResponseOp { response: Some(range) }];
            grpc::reply_message(&TxnResponse { responses, ..Default::default() })
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_gateway_has_an_equal_share_until_it_knows_its_demand() {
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
    for (idle_millis, is_served) in [(100, true), (3100, false)] {
        let admission = AdmissionConfig { policy: policy(spec), ..AdmissionConfig::default() };
        let (gateway, _) = local_gateway(&Config { admission, ..Config::default() }, BusyNeighbour);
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
            refused = forty_a_second => assert_eq!(refused == 0, is_served, "{refused} after {idle_millis} ms"),
            _ = gateway.run(None) => panic!("the gateway has ended"),
        }
    }
}
