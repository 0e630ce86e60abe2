//! Downgrades, and the hold of the cluster version.

use std::time::Duration;

use forebay_proto::{Error, etcdserverpb::*};

use crate::{
    cluster::Cluster,
    support::{Node, error, eventually, refusal},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_downgrade_goes_one_version_down_and_is_cancelled() {
    let cluster = Cluster::start(3, |_| {}).await;
    let node = &cluster.nodes[0];
    eventually("the cluster version", || async { node.member.cluster_version().as_deref() == Some("3.7.0") }).await;
    let peer_request = |action: downgrade_request::DowngradeAction, version: &str| {
        let wish = DowngradeRequest { action: action as i32, version: version.into() };
        async move { node.call::<DowngradeResponse>("/etcdserverpb.Maintenance/Downgrade", &wish).await }
    };
    use downgrade_request::DowngradeAction::{Cancel, Enable, Validate};
    assert_eq!(refusal(peer_request(Validate, "3.5.0").await), error(Error::InvalidDowngradeTargetVersion));
    assert_eq!(refusal(peer_request(Enable, "none").await), error(Error::WrongDowngradeVersionFormat));
    assert_eq!(peer_request(Validate, "3.6.0").await.unwrap().version, "3.7");
    peer_request(Enable, "3.6.0").await.unwrap();
    assert_eq!(refusal(peer_request(Enable, "3.6.0").await), error(Error::DowngradeInProcess));
    for other in &cluster.nodes {
        eventually("everybody to know of it", || async {
            let status = other.status(StatusRequest {}).await.unwrap();
            status.downgrade_info.unwrap() == DowngradeInfo { enabled: true, target_version: "3.6.0".into() }
        })
        .await;
    }
    eventually("the cluster version to go down", || async {
        node.member.cluster_version().as_deref() == Some("3.6.0")
    })
    .await;
    peer_request(Cancel, "").await.unwrap();
    eventually("the cluster version to come back", || async {
        node.member.cluster_version().as_deref() == Some("3.7.0")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_holds_the_cluster_version_too() {
    use downgrade_request::DowngradeAction::{Cancel, Enable};
    let cluster = Cluster::start(3, |config| config.hold_cluster_version = config.name == "m0").await;
    let all_at = async |version: &str| {
        let is_at = |node: &Node| node.member.cluster_version().as_deref() == Some(version);
        eventually(version, || async { cluster.nodes.iter().all(is_at) }).await;
    };
    all_at("3.7.0").await;
    for (action, version) in [(Enable, "3.6"), (Cancel, "")] {
        let wish = DowngradeRequest { action: action as i32, version: version.into() };
        cluster.nodes[0].call::<DowngradeResponse>("/etcdserverpb.Maintenance/Downgrade", &wish).await.unwrap();
        all_at("3.6.0").await;
    }
    // A new leader decides the version at once.
    let leader = cluster.leader().await;
    let wish = MoveLeaderRequest { target_id: cluster.nodes[if leader == 1 { 2 } else { 1 }].member.id() };
    cluster.nodes[leader].call::<MoveLeaderResponse>("/etcdserverpb.Maintenance/MoveLeader", &wish).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.nodes[0].member.cluster_version().as_deref(), Some("3.6.0"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_downgrade_two_versions_below_all_members_is_refused() {
    use downgrade_request::DowngradeAction::{Cancel, Enable};
    let node = Node::with(|config| config.hold_cluster_version = true).await;
    let downgrade = async |action: downgrade_request::DowngradeAction, version: &str| {
        let wish = DowngradeRequest { action: action as i32, version: version.into() };
        node.call::<DowngradeResponse>("/etcdserverpb.Maintenance/Downgrade", &wish).await
    };
    eventually("the cluster version", || async { node.member.cluster_version().as_deref() == Some("3.7.0") }).await;
    downgrade(Enable, "3.6").await.unwrap();
    eventually("the downgrade", || async { node.member.cluster_version().as_deref() == Some("3.6.0") }).await;
    downgrade(Cancel, "").await.unwrap();
    assert_eq!(refusal(downgrade(Enable, "3.5").await), error(Error::InvalidDowngradeTargetVersion));
}
