//! Checks the histories of clients of two gateways while members fail. `CYCLES=50` repeats the faults more often, and
//! `SEED=7` changes the requests.

use forebay_conformance::{
    histories,
    peers::{self, Release},
    target::{TargetKind, require},
};

use crate::{
    assert_enough_activity,
    harness::tests,
    settings::{cycles, seed},
};

tests! {
    Medium g4_two_gateways_over_an_etcd_that_is_killed_and_restored = with_a_restore(TargetKind::Etcd(Release::V3_7));
    Medium g4_two_gateways_over_a_server_that_is_killed_and_restored = with_a_restore(TargetKind::Server);
    Medium g3_two_gateways_over_etcds_whose_leaders_are_killed = with_leaders_killed(TargetKind::Etcd(Release::V3_7));
    Medium g3_two_gateways_over_servers_whose_leaders_are_killed = with_leaders_killed(TargetKind::Server);
}

async fn with_a_restore(kind: TargetKind) -> anyhow::Result<()> {
    peers::require_tool("3.7/etcdutl")?;
    require(&[kind, TargetKind::Server])?;
    let reports = histories::with_a_restore(kind, cycles(2), seed()).await?;
    for report in reports {
        assert_enough_activity(&report);
    }
    Ok(())
}

async fn with_leaders_killed(kind: TargetKind) -> anyhow::Result<()> {
    require(&[kind, TargetKind::Server])?;
    let report = histories::with_leaders_killed(kind, cycles(2), seed()).await?;
    assert_enough_activity(&report);
    Ok(())
}
