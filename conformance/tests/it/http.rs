//! The table of HTTP requests on every target.

use forebay_conformance::{
    http,
    peers::Release,
    runner::{Pair, judge},
    target::{Kind, require},
};

use crate::harness::tests;

tests! {
    Light etcd_is_like_itself = like_the_reference(Kind::Etcd(Release::V3_7));
    Light the_server_is_like_etcd = like_the_reference(Kind::Server);
    Light the_gateway_over_the_server_is_like_etcd = like_the_reference(Kind::GatewayOverServer);
    Light the_gateway_over_etcd_is_like_etcd = like_the_reference(Kind::GatewayOverEtcd(Release::V3_7));
}

async fn like_the_reference(kind: Kind) -> anyhow::Result<()> {
    require(&[Kind::REFERENCE, kind])?;
    let Pair { reference, target } = Pair::start(kind, &[]).await.expect("both start");
    let (theirs, ours) =
        tokio::join!(http::record(&reference.1, reference.0.client), http::record(&target.1, target.0.client));
    let failures = judge(kind, "http", &theirs, &ours);
    assert!(failures.is_empty(), "{} differences:\n{}", failures.len(), failures.join("\n"));
    Ok(())
}
