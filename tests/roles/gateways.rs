//! Tests several gateways in front of one member, while one of them stops.

use crate::role::{Role, forebay};

const POLICY: &str = "
apiVersion: forebay.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: shared}
spec:
  flowRules:
    - {name: all, matchingPrecedence: 1, match: {}, priorityLevel: catch-all, scope: Cluster, total: {requests: 999/s}}
";

#[tokio::test]
async fn a_gateway_that_stops_leaves_its_shares_and_its_address_to_the_others() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("policy.yaml"), POLICY).unwrap();
    // A gateway that stops waits only a second for its delete, and a busy disk can take longer for a sync.
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &["--unsafe-no-fsync"]);
    let endpoints = format!("--endpoints=127.0.0.1:{}", member.port);
    let keys = |prefix: &str| {
        let listed = forebay(dir.path(), &format!("ctl {endpoints} get --prefix --keys-only {prefix}")).unwrap();
        listed.split_whitespace().count()
    };
    let flags =
        "--policy=policy.yaml --advertise-client-urls=http://balancer:1 --resolver-prefix=all --resolver-ttl=600";
    let flags: Vec<String> = flags.split(' ').chain([&endpoints[..]]).map(str::to_owned).collect();
    let mut gateways = Vec::new();
    for name in ["first", "second"] {
        let mut gateway = Role::spawn(dir.path(), name, "gateway", "http", &flags);
        gateway.ready();
        gateway.wait_for_log("registered session", 60).await;
        gateways.push(gateway);
    }
    member.wait_until("both have shares", async || keys("forebay/gateways/") == 2).await;

    gateways[1].end(1).await;
    // Without a delete, the key would stay for at least twelve seconds.
    assert_eq!(keys("forebay/gateways/"), 1);
    member.wait_until("the first registers the address again", async || keys("all/") == 1).await;
}

#[tokio::test]
async fn a_registered_gateway_can_leave_the_member_list_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &[]);
    let flags = "--advertise-client-urls=http://front:1 --resolver-prefix=all --resolver-ttl=600 --member-list=members";
    let flags: Vec<_> =
        flags.split(' ').map(str::to_owned).chain([format!("--endpoints=127.0.0.1:{}", member.port)]).collect();
    let mut gateway = Role::spawn(dir.path(), "gateway", "gateway", "http", &flags);
    gateway.ready();
    gateway.wait_for_log("registered session", 60).await;
    // The gateway reads the entries after it has written its own.
    tokio::time::sleep(std::time::Duration::from_millis(300)).await;
    let list =
        |role: &Role| forebay(dir.path(), &format!("ctl --endpoints=127.0.0.1:{} member list", role.port)).unwrap();
    assert_eq!(list(&gateway), list(&member));
}

#[tokio::test]
async fn a_gateway_does_not_take_the_gateways_behind_it_for_a_single_member() {
    let dir = tempfile::tempdir().unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &[]);
    let start = |name, upstream: &Role| {
        let flags = [format!("--endpoints=127.0.0.1:{}", upstream.port)];
        let mut gateway = Role::spawn(dir.path(), name, "gateway", "http", &flags);
        gateway.ready();
        gateway
    };
    let back = start("back", &member);
    let front = start("front", &back);
    front.wait_for_log("does not follow the member list", 60).await;
}
