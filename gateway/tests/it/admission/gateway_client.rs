//! The user that the gateway's own calls carry when the upstream has auth enabled.

use std::{sync::Arc, time::Duration};

use forebay_edge::{Request, Response, Service, grpc};
use forebay_gateway::{AdmissionConfig, Config, mirror::Credentials};
use forebay_proto::{
    Error,
    etcdserverpb::{
        AuthenticateRequest, AuthenticateResponse, LeaseGrantResponse, PutResponse, RangeResponse, ResponseOp,
        TxnResponse, response_op,
    },
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time;

use super::{policy, put};
use crate::{
    client::{call, request},
    gateways::local_gateway,
};

/// An upstream that accepts alice's token, and from the gateway only the last token that it issued.
#[derive(Clone, Default)]
struct AuthUpstream(Arc<Mutex<AuthState>>);

#[derive(Default)]
struct AuthState {
    /// Number of issued tokens, which makes each token unique.
    given: usize,
    /// A token whose calls get no response, like one from before a restore.
    awaited: Option<&'static str>,
    /// Set if users have changed, so that all tokens are outdated JWTs.
    have_users_changed: bool,
    /// The refusal of a call without a token, if the connection has a client certificate.
    certificate_refusal: Option<Error>,
    /// The calls that were carried out: method and token.
    done: Vec<(String, String)>,
}

impl AuthState {
    fn answer(&mut self, method: &str, token: Option<&str>) -> Response {
        let own = format!("gateway-{}", self.given);
        if method == "Authenticate" {
            self.given += 1;
            let token = format!("gateway-{}", self.given);
            return grpc::reply_message(&AuthenticateResponse { token, ..Default::default() });
        }
        let token = match token {
            None => return grpc::refuse(self.certificate_refusal.unwrap_or(Error::UserEmpty).into()),
            Some(_) if self.have_users_changed => return grpc::refuse(Error::AuthOldRevision.into()),
            Some(token) if token != own && token != "alice" => return grpc::refuse(Error::InvalidAuthToken.into()),
            Some(token) => token.to_owned(),
        };
        self.done.push((method.to_owned(), token));
        match method {
            "LeaseGrant" => grpc::reply_message(&LeaseGrantResponse { id: 7, ttl: 15, ..Default::default() }),
            "Txn" => {
                let range = response_op::Response::ResponseRange(RangeResponse::default());
                let responses = vec![ResponseOp { response: Some(range) }];
                grpc::reply_message(&TxnResponse { succeeded: true, responses, ..Default::default() })
            }
            _ => grpc::reply_message(&PutResponse::default()),
        }
    }
}

impl Service for AuthUpstream {
    fn call(&self, request: Request) -> BoxFuture<'static, Response> {
        let token = request.headers().get("token").map(|token| token.to_str().unwrap().to_owned());
        let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
        if token.is_some() && token.as_deref() == self.0.lock().awaited {
            return Box::pin(std::future::pending());
        }
        let response = self.0.lock().answer(&method, token.as_deref());
        Box::pin(std::future::ready(response))
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_token_keeps_its_user_and_costs_it_no_rate() {
    let rule = "  flowRules: [{name: r, matchingPrecedence: 1, match: {subjects: [user=bob]}, limits: {requests: 1/m}, \
                onLimit: Reject, mode: Enforce}]\n";
    let admission = AdmissionConfig { policy: policy(rule), ..AdmissionConfig::default() };
    let upstream = AuthUpstream::default();
    let (gateway, _) = local_gateway(&Config { admission, ..Config::default() }, upstream.clone());
    let login = AuthenticateRequest { name: "bob".into(), password: "secret".into() }.encode_to_vec();
    assert_eq!(call(&gateway.api(), request("/etcdserverpb.Auth/Authenticate", login)).await.status().0, 0);
    let put_with_token = async || {
        let mut put = put("k", 1);
        put.headers_mut().insert("token", "gateway-1".parse().unwrap());
        call(&gateway.api(), put).await.status().1
    };
    // One member refuses the token, and then another accepts it.
    upstream.0.lock().given = 2;
    for _ in 0..10 {
        assert_eq!(put_with_token().await, Error::InvalidAuthToken.message());
    }
    upstream.0.lock().given = 1;
    assert_eq!(put_with_token().await, "");
    assert_eq!(put_with_token().await, Error::TooManyRequests.message());
}

#[tokio::test(start_paused = true)]
async fn an_outdated_jwt_costs_its_user_no_rate_and_then_loses_the_user() {
    let rules = "  flowRules:
    - {name: bob, matchingPrecedence: 1, match: {subjects: [user=bob]}, limits: {requests: 1/m}, onLimit: Reject, mode: Enforce}
    - {name: rest, matchingPrecedence: 2, match: {rpcs: [Put]}, limits: {requests: 2/m}, onLimit: Reject, mode: Enforce}
";
    let admission = AdmissionConfig { policy: policy(rules), ..AdmissionConfig::default() };
    let upstream = AuthUpstream::default();
    upstream.0.lock().have_users_changed = true;
    let (gateway, _) = local_gateway(&Config { admission, ..Config::default() }, upstream);
    let mut refusals = Vec::new();
    for _ in 0..300 {
        let mut put = put("k", 1);
        // Its claims are {"username":"bob","revision":1}.
        put.headers_mut().insert("token", "e30.eyJ1c2VybmFtZSI6ImJvYiIsInJldmlzaW9uIjoxfQ.c2ln".parse().unwrap());
        refusals.push(call(&gateway.api(), put).await.status().1);
        time::sleep(Duration::from_millis(100)).await;
    }
    assert!(refusals[..50].iter().all(|text| text == Error::AuthOldRevision.message()), "{refusals:?}");
    let forwarded = refusals[60..].iter().filter(|text| *text != Error::TooManyRequests.message()).count();
    assert!(forwarded <= 2, "{forwarded} calls have passed the rule for other clients");
}

#[tokio::test(start_paused = true)]
async fn a_gateway_that_may_not_write_its_share_says_so_until_no_rule_needs_one() {
    let rule = "  flowRules: [{name: r, matchingPrecedence: 1, match: {}, total: {requests: 9/s}, scope: Cluster}]\n";
    let admission = AdmissionConfig { policy: policy(rule), ..AdmissionConfig::default() };
    let (gateway, registry) = local_gateway(&Config { admission, ..Config::default() }, AuthUpstream::default());
    let after = async |seconds| {
        time::sleep(Duration::from_secs(seconds)).await;
        let gauge = registry.gather().into_iter().find(|family| family.name() == "forebay_admission_rates_unshared");
        gauge.unwrap().get_metric()[0].get_gauge().get_value()
    };
    let observed = async {
        let (early, late) = (after(5).await, after(20).await);
        gateway.admission().set_policy(policy("  flowRules: []\n"));
        [early, late, after(5).await]
    };
    tokio::select! {
        () = gateway.run(None) => panic!("the gateway ended"),
        observed = observed => assert_eq!(observed, [0.0, 1.0, 0.0]),
    }
}

#[tokio::test(start_paused = true)]
async fn the_gateway_logs_in_although_the_upstream_has_verified_its_certificate() {
    let rule = "  flowRules: [{name: r, matchingPrecedence: 1, match: {}, total: {requests: 9/s}, scope: Cluster}]\n";
    for refusal in [Error::PermissionDenied, Error::UserNotFound] {
        let admission = AdmissionConfig { policy: policy(rule), ..AdmissionConfig::default() };
        let user = Some(Credentials { name: "gateway".into(), password: "secret".into(), password_file: None });
        let upstream = AuthUpstream::default();
        upstream.0.lock().certificate_refusal = Some(refusal);
        let (gateway, _) = local_gateway(&Config { admission, user, ..Config::default() }, upstream.clone());
        time::timeout(Duration::from_secs(20), gateway.run(None)).await.expect_err("it runs on");
        let done = &upstream.0.lock().done;
        assert!(done.contains(&("Txn".to_owned(), "gateway-1".to_owned())), "{refusal:?}: {done:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_gateways_own_calls_use_its_user() {
    let upstream = AuthUpstream::default();
    let spec = "
  flowRules:
    - {name: shared, matchingPrecedence: 1, mode: Enforce, match: {rpcs: [Put]}, priorityLevel: catch-all, limits: {requests: 100/s}, scope: Cluster}
  quotas:
    - {name: few, prefix: /q/, hard: {objects: 10}}
";
    let admission = AdmissionConfig { policy: policy(spec), ..AdmissionConfig::default() };
    let user = Some(Credentials { name: "gateway".into(), password: "secret".into(), password_file: None });
    let config = Config { admission, user, ..Config::default() };
    let (gateway, _) = local_gateway(&config, upstream.clone());
    let running = gateway.clone();
    let running = tokio::spawn(async move { running.run(None).await });
    let shares_are_written_as = async |token: &str| {
        let is_written = || upstream.0.lock().done.contains(&("Txn".to_owned(), token.to_owned()));
        time::timeout(Duration::from_secs(20), async {
            while !is_written() {
                time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await
        .unwrap_or_else(|_| panic!("nothing is told as {token}"));
    };
    // The gateway uses one token for its shares and for quotas.
    shares_are_written_as("gateway-1").await;
    let (code, text) = call(&gateway.api(), put("a", 1)).await.status();
    assert_eq!((code, text.as_str()), (3, "etcdserver: user name is empty"), "whoever has no token gets none lent");
    let mut request = put("a", 1);
    request.headers_mut().insert("token", "alice".parse().unwrap());
    assert_eq!(call(&gateway.api(), request).await.status().0, 0);
    // The token has expired.
    upstream.0.lock().given = 6;
    shares_are_written_as("gateway-7").await;
    upstream.0.lock().awaited = Some("gateway-7");
    shares_are_written_as("gateway-8").await;
    running.abort();
    let done = std::mem::take(&mut upstream.0.lock().done);
    let puts: Vec<_> = done.iter().filter(|(method, _)| method == "Put").collect();
    assert_eq!(puts, [&("Put".to_owned(), "alice".to_owned())]);
    assert!(done.iter().any(|(method, token)| method == "Hold" && token.starts_with("gateway-")), "{done:?}");
}
