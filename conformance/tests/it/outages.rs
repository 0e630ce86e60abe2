//! Members that fail: what is heard through a gateway, and when, is what a member would say itself.

use forebay_conformance::{
    network,
    outages::{
        Outage, beside_another_cluster, one_of_three, quorum, read_without_a_quorum, remove_the_leader,
        replace_a_follower,
    },
    peers::{self, Release},
    target::Kind,
};

use crate::within;

/// Runs a scenario with members of this kind. Skips it if their binary or the gateway's is missing.
async fn run_or_skip(test: &str, kind: Kind, scenario: impl AsyncFnOnce(Kind) -> anyhow::Result<()>) {
    match kind.missing().or(Kind::Server.missing()) {
        Some(missing) => peers::skip(test, missing),
        None => within(scenario(kind)).await,
    }
}

/// Each way to fail for each kind of member.
macro_rules! outages {
    ($($name:ident: $tried:ident($kind:expr, $outage:ident $(, $is_leader:literal)?);)*) => { $(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            let test = concat!("outages::", stringify!($name));
            // The gateway is always ours.
            let missing = [$kind, Kind::Server].iter().find_map(|kind| kind.missing()).map(str::to_owned);
            let no_network = || if Outage::$outage == Outage::CutOff { network::missing() } else { None };
            match missing.or_else(no_network) {
                Some(missing) => peers::skip(test, &missing),
                None => within($tried($kind, Outage::$outage $(, $is_leader)?)).await,
            }
        }
    )* };
}

outages! {
    an_etcd_3_4_without_a_quorum: quorum(Kind::Etcd(Release::V3_4), Killed);
    an_etcd_3_5_without_a_quorum: quorum(Kind::Etcd(Release::V3_5), Frozen);
    an_etcd_3_7_whose_peers_are_killed: quorum(Kind::Etcd(Release::V3_7), Killed);
    an_etcd_3_7_whose_peers_are_frozen: quorum(Kind::Etcd(Release::V3_7), Frozen);
    an_etcd_3_7_whose_peers_stop: quorum(Kind::Etcd(Release::V3_7), Stopping);
    an_etcd_3_7_that_reaches_no_peer: quorum(Kind::Etcd(Release::V3_7), CutOff);
    a_member_whose_peers_are_killed: quorum(Kind::Server, Killed);
    a_member_whose_peers_are_frozen: quorum(Kind::Server, Frozen);
    a_follower_of_etcd_3_4_stops: one_of_three(Kind::Etcd(Release::V3_4), Stopping, false);
    a_follower_of_etcd_3_7_is_killed: one_of_three(Kind::Etcd(Release::V3_7), Killed, false);
    a_follower_of_etcd_3_7_freezes: one_of_three(Kind::Etcd(Release::V3_7), Frozen, false);
    a_follower_of_etcd_3_7_stops: one_of_three(Kind::Etcd(Release::V3_7), Stopping, false);
    a_follower_of_etcd_3_7_is_cut_off: one_of_three(Kind::Etcd(Release::V3_7), CutOff, false);
    the_leader_of_etcd_3_5_stops: one_of_three(Kind::Etcd(Release::V3_5), Stopping, true);
    the_leader_of_etcd_3_7_freezes: one_of_three(Kind::Etcd(Release::V3_7), Frozen, true);
    the_leader_of_ours_is_killed: one_of_three(Kind::Server, Killed, true);
    a_follower_of_ours_stops: one_of_three(Kind::Server, Stopping, false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_gateways_own_reads_do_not_delay_the_error_of_a_get() {
    run_or_skip(
        "outages::the_gateways_own_reads_do_not_delay_the_error_of_a_get",
        Kind::Etcd(Release::V3_7),
        read_without_a_quorum,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_added_and_removed_under_load_without_a_failed_call() {
    run_or_skip("outages::members_are_added_and_removed_under_load", Kind::Etcd(Release::V3_7), replace_a_follower)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_is_removed_under_load_without_a_failed_call() {
    run_or_skip("outages::the_leader_is_removed_under_load", Kind::Etcd(Release::V3_7), remove_the_leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_of_another_cluster_gets_no_call() {
    let etcds = [Release::V3_4, Release::V3_5_33, Release::V3_6_14, Release::V3_7].map(Kind::Etcd);
    for kind in etcds.into_iter().chain([Kind::Server]) {
        run_or_skip("outages::a_member_of_another_cluster_gets_no_call", kind, beside_another_cluster).await;
    }
}
