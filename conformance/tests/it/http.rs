//! The table of HTTP requests on every target.

use forebay_conformance::{
    http,
    peers::Release,
    runner::{TargetPair, judge},
    target::{TargetKind, require},
};

use crate::harness::tests;

tests! {
    Light etcd_is_like_itself = like_the_reference(TargetKind::Etcd(Release::V3_7));
    Light the_server_is_like_etcd = like_the_reference(TargetKind::Server);
    Light the_gateway_over_the_server_is_like_etcd = like_the_reference(TargetKind::GatewayOverServer);
    Light the_gateway_over_etcd_is_like_etcd = like_the_reference(TargetKind::GatewayOverEtcd(Release::V3_7));
}

async fn like_the_reference(kind: TargetKind) -> anyhow::Result<()> {
    require(&[TargetKind::REFERENCE, kind])?;
    let TargetPair { reference, target } = TargetPair::start(kind, &[]).await.expect("both start");
    let (theirs, ours) =
        tokio::join!(http::record(&reference.1, reference.0.client), http::record(&target.1, target.0.client));
    let failures = judge(kind, "http", &theirs, &ours);
    assert!(failures.is_empty(), "{} differences:\n{}", failures.len(), failures.join("\n"));
    Ok(())
}
