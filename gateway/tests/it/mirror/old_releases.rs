//! A mirror of all keys and quotas in front of etcd releases with known faults.

use std::sync::Arc;

use forebay_proto::authpb::Permission;
use pb::request_op::Request::{RequestDeleteRange, RequestPut};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tonic::Code;

use super::{prefixes::on_key, *};
use crate::{
    admission::policy,
    client::succeed,
    etcd::{Etcd, connect},
};

/// Forwards connections to etcd. Dropping the result breaks them.
fn relay(listener: &Arc<TcpListener>, etcd: &Etcd) -> JoinSet<()> {
    let (listener, address) = (Arc::clone(listener), etcd.url.trim_start_matches("http://").to_owned());
    let mut task = JoinSet::new();
    task.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(&address).await.unwrap();
            connections.spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    task
}

#[tokio::test]
async fn a_delete_that_etcd_omits_after_a_compaction_ends_watchers_and_is_never_read() {
    let delete = RequestDeleteRange(pb::DeleteRangeRequest { key: "k".into(), ..Default::default() });
    let put = RequestPut(pb::PutRequest { key: "other".into(), ..Default::default() });
    for (release, changes, is_omitted) in [
        ("3.5", vec![delete.clone(), put.clone()], true),
        ("3.5", vec![delete.clone()], true),
        ("3.5.33", vec![delete, put], false),
    ] {
        let Some(etcd) = Etcd::start(release).await else { continue };
        let listener = Arc::new(TcpListener::bind("127.0.0.1:0").await.unwrap());
        let network = relay(&listener, &etcd);
        let config = Config { mirror: Some(MirrorConfig::default()), endpoint_sync: None, ..Config::default() };
        let setup = Setup::in_front_of(&listener.local_addr().unwrap().to_string(), config).await;
        let mut stream = setup.watch_all().await;
        let revision = setup.put("k", "v").await + 1;
        stream.events(1).await;

        drop(network);
        let direct = connect(&etcd.url).await.unwrap();
        let success = changes.into_iter().map(|change| pb::RequestOp { request: Some(change) }).collect();
        let txn = pb::TxnRequest { success, ..Default::default() }.encode_to_vec();
        let compaction = pb::CompactionRequest { revision, physical: true }.encode_to_vec();
        for (method, message) in [("Txn", txn), ("Compact", compaction)] {
            assert_eq!(call(&direct, request(&format!("/etcdserverpb.KV/{method}"), message)).await.status().0, 0);
        }
        let _network = relay(&listener, &etcd);

        let next = stream.next().await;
        assert_eq!((next.compact_revision > 0, next.events.len()), (is_omitted, if is_omitted { 0 } else { 2 }));
        assert_eq!(setup.metric("forebay_mirror_rebuilds_total", "compacted"), f64::from(is_omitted), "{release}");
        setup.serving().await;
        assert_eq!(setup.get("k").await.count, 0, "etcd {release}");
    }
}

async fn has_slow_watcher(url: &str) -> bool {
    let (mut stream, mut page) = (TcpStream::connect(url.trim_start_matches("http://")).await.unwrap(), String::new());
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
    stream.read_to_string(&mut page).await.unwrap();
    page.contains("\netcd_debugging_mvcc_slow_watcher_total 1")
}

#[tokio::test]
async fn a_delete_that_etcd_omits_from_an_open_watch_that_fell_behind_is_never_read() {
    let Some(etcd) = Etcd::start("3.5").await else { return };
    let config = Config { mirror: Some(MirrorConfig::default()), endpoint_sync: None, ..Config::default() };
    let setup = Setup::in_front_of(&etcd.url, config).await;
    let mut stream = setup.watch(None).await;
    stream.create(on_key("k")).await;
    setup.put("k", "v").await;
    stream.events(1).await;

    let url = etcd.url.clone();
    let write_until_behind = async move {
        let direct = connect(&url).await.unwrap();
        let send = async |method: &str, message| {
            let answer = call(&direct, request(&format!("/etcdserverpb.KV/{method}"), message)).await;
            assert_eq!(answer.status().0, 0);
        };
        let put = |bytes| pb::PutRequest { key: "other".into(), value: vec![0; bytes].into(), ..Default::default() };
        let mut revision = 2;
        // Large values fill the windows, and small ones the queues in etcd.
        while !has_slow_watcher(&url).await {
            send("Put", put(if revision < 50 { 500_000 } else { 1 }).encode_to_vec()).await;
            revision += 1;
            assert!(revision < 5000, "the watcher does not fall behind");
        }
        let delete = RequestDeleteRange(pb::DeleteRangeRequest { key: "k".into(), ..Default::default() });
        let success = [delete, RequestPut(put(1))].map(|change| pb::RequestOp { request: Some(change) }).into();
        send("Txn", pb::TxnRequest { success, ..Default::default() }.encode_to_vec()).await;
        send("Put", put(1).encode_to_vec()).await;
        send("Compact", pb::CompactionRequest { revision: revision + 1, physical: true }.encode_to_vec()).await;
    };
    // The gateway runs on this thread, so it reads nothing meanwhile.
    std::thread::spawn(|| tokio::runtime::Runtime::new().unwrap().block_on(write_until_behind)).join().unwrap();

    assert!(stream.next().await.compact_revision > 0);
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", "compacted"), 1.0, "the audit would come too late");
    setup.serving().await;
    assert_eq!(setup.get("k").await.count, 0);
}

#[tokio::test]
async fn a_quiet_watcher_from_before_the_mirror_gets_progress() {
    for release in ["3.4", "3.5"] {
        let Some(mut etcd) = Etcd::start(release).await else { continue };
        etcd.restart_with("--experimental-watch-progress-notify-interval=200ms").await;
        let direct = connect(&etcd.url).await.unwrap();
        for key in ["quiet", "other", "other"] {
            let put = pb::PutRequest { key: key.into(), ..Default::default() }.encode_to_vec();
            assert_eq!(call(&direct, request("/etcdserverpb.KV/Put", put)).await.status().0, 0);
        }
        let progress_interval = Duration::from_millis(200);
        let mirror = MirrorConfig { past_revisions: 0, progress_interval, ..MirrorConfig::default() };
        let config = Config { mirror: Some(mirror), endpoint_sync: None, ..Config::default() };
        let setup = Setup::in_front_of(&etcd.url, config).await;
        let mut stream = setup.watch(None).await;
        stream.create(pb::WatchCreateRequest { start_revision: 2, progress_notify: true, ..on_key("quiet") }).await;
        assert_eq!(stream.next().await.events.len(), 1, "etcd {release}");
        let progress = stream.next().await;
        assert_eq!((progress.header.unwrap().revision, progress.events.len()), (4, 0), "etcd {release}");
        assert_eq!(setup.metric("forebay_mirror_catch_ups_total", ""), 1.0);
    }
}

/// Enables auth, and returns a token of a user who may read and write `/q/` and the guards.
async fn token_of_limited_user(direct: &Api) -> String {
    for name in ["root", "alice"] {
        succeed(direct, "Auth/RoleAdd", pb::AuthRoleAddRequest { name: name.into() }).await;
        let add = pb::AuthUserAddRequest { name: name.into(), password: "secret".into(), ..Default::default() };
        succeed(direct, "Auth/UserAdd", add).await;
        succeed(direct, "Auth/UserGrantRole", pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() })
            .await;
    }
    for (key, range_end) in [("/q/", "/q0"), ("forebay/", "forebay0")] {
        let perm = Some(Permission { perm_type: 2, key: key.into(), range_end: range_end.into() });
        succeed(direct, "Auth/RoleGrantPermission", pb::AuthRoleGrantPermissionRequest { name: "alice".into(), perm })
            .await;
    }
    succeed(direct, "Auth/AuthEnable", ()).await;
    let login = pb::AuthenticateRequest { name: "alice".into(), password: "secret".into() };
    pb::AuthenticateResponse::decode(succeed(direct, "Auth/Authenticate", login).await).unwrap().token
}

#[tokio::test]
async fn an_object_quota_holds_and_switches_off_no_check_of_permissions() {
    for release in ["3.4", "3.5", "3.7"] {
        let Some(etcd) = Etcd::start(release).await else { continue };
        let token = token_of_limited_user(&connect(&etcd.url).await.unwrap()).await;
        let policy = policy("  quotas: [{name: few, prefix: /q/, mode: Enforce, hard: {objects: 2}}]\n");
        let admission = AdmissionConfig { policy, ..AdmissionConfig::default() };
        let (gateway, ..) = tcp_gateway(&Config { admission, mirror: None, ..Config::default() }, &etcd.url);
        let code_of_puts = async |keys: &[&'static str]| {
            let put = |key: &&'static str| RequestPut(pb::PutRequest { key: (*key).into(), ..Default::default() });
            let success = keys.iter().map(|key| pb::RequestOp { request: Some(put(key)) }).collect();
            let txn = pb::TxnRequest { success, ..Default::default() };
            let mut request = request("/etcdserverpb.KV/Txn", txn.encode_to_vec());
            request.headers_mut().insert("token", token.parse().unwrap());
            Code::from(call(&gateway.api(), request).await.status().0)
        };
        assert_eq!(code_of_puts(&["/q/a", "/secret"]).await, Code::PermissionDenied, "etcd {release}");
        for (key, code) in [("/q/a", Code::Ok), ("/q/b", Code::Ok), ("/q/c", Code::ResourceExhausted)] {
            assert_eq!(code_of_puts(&[key]).await, code, "{key} at etcd {release}");
        }
        let guards = pb::RangeRequest { key: "forebay/".into(), range_end: "forebay0".into(), ..Default::default() };
        let mut read = request("/etcdserverpb.KV/Range", guards.encode_to_vec());
        read.headers_mut().insert("token", token.parse().unwrap());
        let found = pb::RangeResponse::decode(call(&gateway.api(), read).await.messages.remove(0)).unwrap();
        assert_eq!(found.count, 1, "the writes have a guard at etcd {release}");
    }
}
