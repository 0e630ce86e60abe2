//! A member behind a gateway restarts repeatedly. `CYCLES=100` does it more often.

use forebay_conformance::{
    flaps,
    peers::Release,
    target::{TargetKind, require},
};

use crate::{harness::tests, settings::cycles};

tests! {
    Light g2_a_mirror_outlives_its_etcd = nothing_is_lost_or_stale(TargetKind::GatewayOverEtcd(Release::V3_7));
    Light g2_a_mirror_outlives_an_old_etcd = nothing_is_lost_or_stale(TargetKind::GatewayOverEtcd(Release::V3_4));
    Light g2_a_mirror_outlives_the_server = nothing_is_lost_or_stale(TargetKind::GatewayOverServer);
    Light g2_a_gateway_without_a_mirror_loses_nothing_either =
        nothing_is_lost_or_stale(TargetKind::PassThroughOverEtcd(Release::V3_7));
}

async fn nothing_is_lost_or_stale(kind: TargetKind) -> anyhow::Result<()> {
    require(&[kind])?;
    let cycles = cycles(3);
    let checked = flaps::run(kind, cycles).await.expect("nothing is lost or stale");
    assert!(checked.writes > cycles && checked.reads > cycles, "too little was done to tell: {checked:?}");
    Ok(())
}
