//! Requests that decode, but that no client sends. Some crash etcd. None may crash Forebay, or an etcd behind a
//! gateway.

use forebay_conformance::{
    malformed,
    peers::Release,
    target::{TargetKind, require},
};

use crate::{finds_nothing, harness::tests};

tests! {
    Heavy some_requests_crash_etcd;
    Heavy no_request_crashes_the_server = finds_nothing(TargetKind::Server, malformed::crash_causes);
    Heavy no_request_crashes_an_etcd_3_4_behind_the_gateway =
        finds_nothing(TargetKind::PassThroughOverEtcd(Release::V3_4), malformed::crash_causes);
    Heavy no_request_crashes_an_etcd_3_5_behind_the_gateway =
        finds_nothing(TargetKind::PassThroughOverEtcd(Release::V3_5), malformed::crash_causes);
    Heavy no_request_crashes_an_etcd_3_7_behind_the_gateway =
        finds_nothing(TargetKind::GatewayOverEtcd(Release::V3_7), malformed::crash_causes);
}

async fn some_requests_crash_etcd() -> anyhow::Result<()> {
    let kind = TargetKind::Etcd(Release::V3_4);
    require(&[kind])?;
    let old = malformed::crash_causes(kind).await?;
    let expected = [
        "action of /etcdserverpb.Maintenance/Alarm",
        "perm of /etcdserverpb.Auth/RoleGrantPermission",
        "sort_target of /etcdserverpb.KV/Range",
        "sort_target of /etcdserverpb.KV/Txn",
    ];
    assert!(old.iter().eq(expected), "{old:#?}");
    let kind = TargetKind::REFERENCE;
    require(&[kind])?;
    let new = malformed::crash_causes(kind).await?;
    assert!(new.iter().eq(&expected[..1]), "{new:#?}");
    Ok(())
}
