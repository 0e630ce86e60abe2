//! Clusters of Forebay and etcd members. Whatever clients send, all members must reach the same state.

use std::time::Duration;

use anyhow::Context as _;
use forebay_conformance::{
    mixed,
    peers::Release,
    target::{TargetKind, require},
};

use crate::{
    harness::tests,
    settings::{seed, setting},
};

tests! {
    Light members_beside_etcd_3_4_23 = stay_alike(Release::V3_4);
    Light members_beside_etcd_3_5_1 = stay_alike(Release::V3_5);
    Light members_beside_etcd_3_5_33 = stay_alike(Release::V3_5_33);
    Light members_beside_etcd_3_6_14 = stay_alike(Release::V3_6_14);
    Light members_beside_etcd_3_7_1 = stay_alike(Release::V3_7);
}

/// Runs at least three batches. `MIXED` sets a duration in seconds, and `SEED` another seed.
async fn stay_alike(release: Release) -> anyhow::Result<()> {
    require(&[TargetKind::Server, TargetKind::Etcd(release)])?;
    let seed = seed();
    let length = Duration::from_secs(setting("MIXED").unwrap_or(0));
    mixed::check(release, seed, length).await.with_context(|| format!("with SEED={seed}"))
}
