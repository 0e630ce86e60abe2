//! `kill -9` and power cuts at random moments. `CYCLES=100` does it more often, `SEED=7` at other moments.

use forebay_conformance::{
    crash::{self, Termination},
    peers::{Missing, Release},
    power,
    target::{TargetKind, require},
};

use crate::{
    harness::tests,
    settings::{cycles, seed},
};

tests! {
    Light etcd_keeps_what_it_acknowledged =
        keeps_what_it_acknowledged(TargetKind::Etcd(Release::V3_7), Termination::Kill, 5);
    Medium the_server_keeps_what_it_acknowledged = keeps_what_it_acknowledged(TargetKind::Server, Termination::Kill, 80);
    Light k3_etcd_keeps_what_it_acknowledged_when_the_power_of_its_disk_is_cut =
        keeps_what_it_acknowledged(TargetKind::Etcd(Release::V3_7), Termination::PowerCut, 4);
    Medium k3_the_server_keeps_what_it_acknowledged_when_the_power_of_its_disk_is_cut =
        keeps_what_it_acknowledged(TargetKind::Server, Termination::PowerCut, 24);
    Light k3_a_server_that_does_not_sync_loses_what_it_acknowledged_when_the_power_is_cut;
}

async fn keeps_what_it_acknowledged(kind: TargetKind, ending: Termination, usual: u64) -> anyhow::Result<()> {
    require(&[kind])?;
    if ending == Termination::PowerCut {
        power::check_available().map_err(Missing::optional)?;
    }
    let cycles = cycles(usual);
    let survived = crash::run(kind, ending, &[], seed(), cycles).await.expect("nothing acknowledged is lost");
    assert!(survived.acknowledged > cycles, "too little was written to tell: {survived:?}");
    Ok(())
}

/// The control for the other power cut tests: without fsync, acknowledged writes must be lost.
async fn k3_a_server_that_does_not_sync_loses_what_it_acknowledged_when_the_power_is_cut() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    power::check_available().map_err(Missing::optional)?;
    let lost = crash::run(TargetKind::Server, Termination::PowerCut, &["--unsafe-no-fsync"], seed(), 3).await;
    let lost = format!("{:#}", lost.expect_err("what nobody synced is lost"));
    // The files come back either empty, so that the member refuses them, or not at all, so that writes are missing.
    assert!(["no valid meta page", "was seen before"].iter().any(|found| lost.contains(found)), "{lost}");
    Ok(())
}
