//! etcdctl of every release on every target.

use forebay_conformance::{
    etcdctl::{self, twins},
    peers::{self, Release},
    target::{TargetKind, require},
};

use crate::{for_each_installed, harness::tests};

tests! {
    Heavy etcd_is_like_itself = like_the_reference(TargetKind::Etcd(Release::V3_7));
    Heavy the_server_is_like_etcd = like_the_reference(TargetKind::Server);
    Heavy the_gateway_over_the_server_is_like_etcd = like_the_reference(TargetKind::GatewayOverServer);
    Heavy the_gateway_over_etcd_is_like_etcd = like_the_reference(TargetKind::GatewayOverEtcd(Release::V3_7));
    Heavy forebay_ctl_is_like_etcdctl_3_5 = ctl_is_like_etcdctl("3.5.33");
    Heavy forebay_ctl_is_like_etcdctl_3_6 = ctl_is_like_etcdctl("3.6.14");
    Heavy forebay_ctl_is_like_etcdctl_3_7 = ctl_is_like_etcdctl("3.7");
}

async fn like_the_reference(kind: TargetKind) -> anyhow::Result<()> {
    require(&[TargetKind::REFERENCE, kind])?;
    for_each_installed(Release::ALL, async |release| {
        peers::require_tool(&format!("{release}/etcdctl"))?;
        let failures = etcdctl::check(kind, release).await.expect("the script can be run");
        assert!(failures.is_empty(), "etcdctl {release}: {} differences:\n{}", failures.len(), failures.join("\n"));
        Ok(())
    })
    .await
}

async fn ctl_is_like_etcdctl(release: &'static str) -> anyhow::Result<()> {
    require(&[TargetKind::REFERENCE, TargetKind::Server])?;
    peers::require_tool(&format!("{release}/etcdctl"))?;
    let failures = twins::compare(release).await?;
    assert!(failures.is_empty(), "{} differences:\n{}", failures.len(), failures.join("\n"));
    Ok(())
}
