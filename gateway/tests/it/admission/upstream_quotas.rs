//! When the gateway asks whether its upstream enforces the quotas.

use std::{sync::Arc, time::Duration};

use forebay_gateway::{AdmissionConfig, Config, PolicyFile, PolicyOptions};
use forebay_proto::quotas::HOLD;
use tokio::time::sleep;
use tonic::Code;

use super::policy;
use crate::{
    fake::{FakeAction, FakeConnector, FakeMember},
    gateways::remote_gateway,
};

/// Returns how often the member was asked about quotas.
fn polls(fake: &FakeMember) -> usize {
    fake.received().iter().filter(|call| call.path == HOLD).count()
}

#[tokio::test(start_paused = true)]
async fn an_upstream_that_returns_is_asked_at_once_because_it_may_be_an_etcd_now() {
    let policy = policy("  quotas:\n    - {name: small, prefix: /q/, mode: Enforce, hard: {objects: 3}}\n");
    let config = Config { admission: AdmissionConfig { policy, ..AdmissionConfig::default() }, ..Config::default() };
    let fake = FakeMember::new(1);
    let (gateway, ..) = remote_gateway(&config, "a", 1, Arc::new(FakeConnector(vec![fake.clone()])));
    tokio::spawn(async move { gateway.run(None).await });
    sleep(Duration::from_secs(1)).await;
    fake.set_up(false);
    sleep(Duration::from_millis(200)).await;
    let before = polls(&fake);
    fake.set_up(true);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(polls(&fake), before + 1);
}

/// Starts a gateway with a policy file, in front of a member that refuses calls with this status.
fn gateway_with_refusing_member(code: Code, text: &'static str) -> FakeMember {
    let fake = FakeMember::new(1);
    for _ in 0..10 {
        fake.then(FakeAction::Status(code as i32, text));
    }
    let (gateway, ..) = remote_gateway(&Config::default(), "a", 1, Arc::new(FakeConnector(vec![fake.clone()])));
    tokio::spawn(async move {
        let dir = tempfile::tempdir().unwrap();
        gateway.run(Some(PolicyFile::new(dir.path().join("policy.yaml"), PolicyOptions::default()))).await;
    });
    fake
}

#[tokio::test(start_paused = true)]
async fn a_member_that_denies_the_search_for_leftover_quotas_is_asked_once_a_minute() {
    let fake = gateway_with_refusing_member(Code::PermissionDenied, "etcdserver: permission denied");
    sleep(Duration::from_secs(1)).await;
    let before = polls(&fake);
    sleep(Duration::from_secs(150)).await;
    assert_eq!(polls(&fake), before + 2);
}

#[tokio::test(start_paused = true)]
async fn an_etcd_is_asked_for_leftover_quotas_again_only_on_a_new_connection() {
    let fake = gateway_with_refusing_member(Code::Unimplemented, "unknown service");
    sleep(Duration::from_secs(1)).await;
    let before = polls(&fake);
    sleep(Duration::from_secs(150)).await;
    assert_eq!(polls(&fake), before);
    fake.set_up(false);
    sleep(Duration::from_millis(200)).await;
    fake.set_up(true);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(polls(&fake), before + 1);
}
