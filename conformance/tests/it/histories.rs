//! Checks the histories of clients of two gateways while members fail. `CYCLES=50` repeats the faults more often, and
//! `SEED=7` changes the requests.

use forebay_conformance::{
    histories,
    peers::{self, Release},
    target::{Kind, require},
};

use crate::{
    harness::tests,
    settings::{cycles, seed},
};

tests! {
    Light g4_two_gateways_over_an_etcd_that_is_killed_and_restored = restored(Kind::Etcd(Release::V3_7));
    Light g4_two_gateways_over_a_server_that_is_killed_and_restored = restored(Kind::Server);
    Light g3_two_gateways_over_etcds_whose_leaders_are_killed = led(Kind::Etcd(Release::V3_7));
    Light g3_two_gateways_over_servers_whose_leaders_are_killed = led(Kind::Server);
}

async fn restored(kind: Kind) -> anyhow::Result<()> {
    peers::require_tool("3.7/etcdutl")?;
    require(&[kind, Kind::Server])?;
    let reports = histories::with_a_restore(kind, cycles(2), seed()).await?;
    for report in reports {
        assert!(report.operations > 100 && report.events > 100, "too little was done: {}", report.summary());
    }
    Ok(())
}

async fn led(kind: Kind) -> anyhow::Result<()> {
    require(&[kind, Kind::Server])?;
    let report = histories::with_leaders_killed(kind, cycles(2), seed()).await?;
    assert!(report.operations > 100 && report.events > 100, "too little was done: {}", report.summary());
    Ok(())
}
