//! While members fail, clients of a gateway must get the same errors as clients of a member, and as soon.

use forebay_conformance::{
    network::isolated,
    outages::{
        Outage,
        membership::{beside_another_cluster, remove_the_leader, replace_a_follower},
        one_member::{fail_one_member, renew_while_the_leader_is_frozen},
        quorum::{lose_quorum, read_without_a_quorum},
    },
    peers::Release,
    target::{TargetKind, require},
};

use crate::{for_each_installed, harness::tests, within};

tests! {
    Light an_etcd_3_4_without_a_quorum = quorum_is_lost(TargetKind::Etcd(Release::V3_4), Outage::Killed);
    Light an_etcd_3_5_without_a_quorum = quorum_is_lost(TargetKind::Etcd(Release::V3_5), Outage::Frozen);
    Light an_etcd_3_7_whose_peers_are_killed = quorum_is_lost(TargetKind::Etcd(Release::V3_7), Outage::Killed);
    Light an_etcd_3_7_whose_peers_are_frozen = quorum_is_lost(TargetKind::Etcd(Release::V3_7), Outage::Frozen);
    Light an_etcd_3_7_whose_peers_stop = quorum_is_lost(TargetKind::Etcd(Release::V3_7), Outage::Stopping);
    Light an_etcd_3_7_that_reaches_no_peer = isolated(quorum_is_lost(TargetKind::Etcd(Release::V3_7), Outage::CutOff));
    Light a_member_whose_peers_are_killed = quorum_is_lost(TargetKind::Server, Outage::Killed);
    Light a_member_whose_peers_are_frozen = quorum_is_lost(TargetKind::Server, Outage::Frozen);
    Light a_follower_of_etcd_3_4_stops = follower_fails(TargetKind::Etcd(Release::V3_4), Outage::Stopping);
    Light a_follower_of_etcd_3_7_is_killed = follower_fails(TargetKind::Etcd(Release::V3_7), Outage::Killed);
    Light a_follower_of_etcd_3_7_freezes = follower_fails(TargetKind::Etcd(Release::V3_7), Outage::Frozen);
    Light a_follower_of_etcd_3_7_stops = follower_fails(TargetKind::Etcd(Release::V3_7), Outage::Stopping);
    Light a_follower_of_etcd_3_7_is_cut_off =
        isolated(follower_fails(TargetKind::Etcd(Release::V3_7), Outage::CutOff));
    Light the_leader_of_etcd_3_5_stops = leader_fails(TargetKind::Etcd(Release::V3_5), Outage::Stopping);
    Light the_leader_of_etcd_3_7_freezes = leader_fails(TargetKind::Etcd(Release::V3_7), Outage::Frozen);
    Light the_leader_of_ours_is_killed = leader_fails(TargetKind::Server, Outage::Killed);
    Light a_renewal_at_a_follower_of_ours_reaches_the_next_leader =
        run(TargetKind::Server, renew_while_the_leader_is_frozen);
    Light a_follower_of_ours_stops = follower_fails(TargetKind::Server, Outage::Stopping);
    Light the_gateways_own_reads_do_not_delay_the_error_of_a_get =
        run(TargetKind::Etcd(Release::V3_7), read_without_a_quorum);
    Light members_are_added_and_removed_under_load_without_a_failed_call =
        run(TargetKind::Etcd(Release::V3_7), replace_a_follower);
    Light the_leader_is_removed_under_load_without_a_failed_call =
        run(TargetKind::Etcd(Release::V3_7), remove_the_leader);
    Light a_member_of_another_cluster_gets_no_call;
}

/// Runs a scenario with members of this kind behind our gateway.
async fn run(kind: TargetKind, scenario: impl AsyncFnOnce(TargetKind) -> anyhow::Result<()>) -> anyhow::Result<()> {
    require(&[kind, TargetKind::Server])?;
    within(scenario(kind)).await
}

async fn quorum_is_lost(kind: TargetKind, outage: Outage) -> anyhow::Result<()> {
    run(kind, async |kind| lose_quorum(kind, outage).await).await
}

async fn follower_fails(kind: TargetKind, outage: Outage) -> anyhow::Result<()> {
    run(kind, async |kind| fail_one_member(kind, outage, false).await).await
}

async fn leader_fails(kind: TargetKind, outage: Outage) -> anyhow::Result<()> {
    run(kind, async |kind| fail_one_member(kind, outage, true).await).await
}

async fn a_member_of_another_cluster_gets_no_call() -> anyhow::Result<()> {
    let etcds = [Release::V3_4, Release::V3_5_33, Release::V3_6_14, Release::V3_7].map(TargetKind::Etcd);
    let kinds = etcds.into_iter().chain([TargetKind::Server]);
    for_each_installed(kinds, async |kind| run(kind, beside_another_cluster).await).await
}
