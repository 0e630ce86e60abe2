//! Members of a cluster are killed, paused, partitioned and replaced. Each test's name begins with its row in
//! `docs/FAULTS.md`. `CYCLES=50` repeats a fault more often, and `SEED=7` changes its timing.

use forebay_conformance::{
    failpoints, faults, leases, network,
    peers::Missing,
    target::{TargetKind, require},
};
use forebay_loadtest::check::Report;

use crate::{
    assert_enough_activity,
    harness::tests,
    settings::{cycles, seed},
};

tests! {
    Medium k1_a_member_ends_at_its_failpoints_and_comes_back;
    Medium k2_members_are_killed_one_after_the_other = survives(faults::kills(cycles(60), seed()));
    Medium k4_all_members_are_killed_at_once = survives(faults::kills_of_all(cycles(10), seed()));
    Medium k8_members_are_defragmented_under_load_and_killed_meanwhile =
        survives(faults::defragmentations(cycles(6), seed()));
    Light l1_renewed_leases_survive_leader_changes;
    OwnCore l4_a_leader_takes_over_a_hundred_thousand_leases;
    Medium n1_n2_the_network_is_partitioned_in_one_or_both_directions = network::isolated(partition_the_network());
    Medium n3_peer_connections_are_slow_lossy_throttled_and_reset = survives(faults::bad_networks(cycles(1), seed()));
    Medium n4_leaders_are_stopped_and_go_on_when_others_lead = survives(faults::pauses(cycles(5), seed()));
    Medium n5_the_leader_moves_all_the_time = survives(faults::moves(cycles(3), seed()));
    Medium n6_a_follower_with_watchers_gets_snapshots = survives(faults::lagging_followers(cycles(3), seed()));
    Medium n9_members_come_lead_and_leave_under_load = survives(faults::replacements(cycles(1), seed()));
}

async fn survives(run: impl Future<Output = anyhow::Result<Report>>) -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let report = run.await?;
    assert_enough_activity(&report);
    Ok(())
}

async fn k1_a_member_ends_at_its_failpoints_and_comes_back() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let names = failpoints::names().expect("the binary tells the names");
    assert!(names.len() >= 60, "there are only {names:?}");
    failpoints::run_new().await?;
    let found = failpoints::run(&names, cycles(1), seed()).await?;
    assert!(found.missed.is_empty(), "no member came by {:?}; {}", found.missed, found.report.summary());
    Ok(())
}

async fn l1_renewed_leases_survive_leader_changes() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let kept = leases::renew_during_elections(cycles(2), seed()).await?;
    assert!(kept.renewals > 0, "{kept:?}");
    Ok(())
}

async fn l4_a_leader_takes_over_a_hundred_thousand_leases() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    leases::take_over(100_000).await?;
    Ok(())
}

async fn partition_the_network() -> anyhow::Result<()> {
    network::check_available().map_err(Missing::optional)?;
    survives(faults::partitions(cycles(1), seed())).await
}
