//! Each corruption check finds a member whose data differs. The cluster then responds like an etcd cluster.

use anyhow::Context as _;
use forebay_conformance::{
    corruption,
    peers::Release,
    target::{TargetKind, require},
};

use crate::harness::tests;

tests! {
    Light a_member_that_differs_is_refused_at_its_start;
    Light a_member_that_differs_is_found_by_the_periodic_check = as_etcd_does(false);
    Light a_member_that_differs_is_found_at_a_compaction = as_etcd_does(true);
}

const ETCD: TargetKind = TargetKind::Etcd(Release::V3_7);

async fn a_member_that_differs_is_refused_at_its_start() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let log = corruption::at_start(TargetKind::Server).await?;
    for part in ["found data inconsistency with peers", "remove this member"] {
        assert!(log.contains(part), "{part:?} is missing in {log}");
    }
    Ok(())
}

async fn as_etcd_does(is_at_compactions: bool) -> anyhow::Result<()> {
    require(&[TargetKind::Server, ETCD])?;
    let (ours, etcds) = tokio::join!(
        corruption::while_running(TargetKind::Server, is_at_compactions),
        corruption::while_running(ETCD, is_at_compactions)
    );
    let (ours, etcds) = (ours?, etcds.context("etcd")?);
    assert!(ours.iter().any(|answer| answer.contains("corrupt cluster")), "nothing is refused: {ours:#?}");
    assert_eq!(ours, etcds);
    Ok(())
}
