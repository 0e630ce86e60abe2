//! Random watches on every target, with the same settings as the random programs.

use forebay_conformance::{
    peers::Release,
    target::{TargetKind, require},
    watches,
};
use futures::{StreamExt as _, stream};

use crate::{
    harness::tests,
    settings::{seeds, setting},
};

tests! {
    Light etcd_is_like_itself = like_the_reference(TargetKind::Etcd(Release::V3_7));
    Light the_server_is_like_etcd = like_the_reference(TargetKind::Server);
    Light the_gateway_over_the_server_is_like_etcd = like_the_reference(TargetKind::GatewayOverServer);
    Light the_gateway_over_etcd_is_like_etcd = like_the_reference(TargetKind::GatewayOverEtcd(Release::V3_7));
    Light the_gateway_without_a_mirror_is_like_etcd =
        like_the_reference(TargetKind::PassThroughOverEtcd(Release::V3_7));
}

async fn like_the_reference(kind: TargetKind) -> anyhow::Result<()> {
    require(&[TargetKind::REFERENCE, kind])?;
    let length = usize::try_from(setting("OPS").unwrap_or(200)).expect("a length fits");
    let failures: Vec<Option<String>> = stream::iter(seeds(6))
        .map(|seed| async move { watches::check(kind, seed, length).await.expect("the program can be run") })
        .buffer_unordered(3)
        .collect()
        .await;
    let failures: String = failures.into_iter().flatten().collect();
    assert!(failures.is_empty(), "\n{failures}");
    Ok(())
}
