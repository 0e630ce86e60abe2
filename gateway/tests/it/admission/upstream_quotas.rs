//! When the gateway asks whether its upstream enforces the quotas.

use std::{sync::Arc, time::Duration};

use forebay_gateway::{AdmissionConfig, Config};
use forebay_proto::quotas::HOLD;
use tokio::time::sleep;

use super::policy;
use crate::{
    fake::{FakeConnector, FakeMember},
    gateways::remote_gateway,
};

#[tokio::test(start_paused = true)]
async fn an_upstream_that_returns_is_asked_at_once_because_it_may_be_an_etcd_now() {
    let policy = policy("  quotas:\n    - {name: small, prefix: /q/, mode: Enforce, hard: {objects: 3}}\n");
    let config = Config { admission: AdmissionConfig { policy, ..AdmissionConfig::default() }, ..Config::default() };
    let fake = FakeMember::new(1);
    let (gateway, ..) = remote_gateway(&config, "a", 1, Arc::new(FakeConnector(vec![fake.clone()])));
    tokio::spawn(async move { gateway.run(None).await });
    let polls = || fake.received().iter().filter(|call| call.path == HOLD).count();
    sleep(Duration::from_secs(1)).await;
    fake.set_up(false);
    sleep(Duration::from_millis(200)).await;
    let before = polls();
    fake.set_up(true);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(polls(), before + 1);
}
