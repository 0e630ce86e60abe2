//! Restarts the members of a cluster one after the other, as an upgrade does, while clients continue.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use forebay_edge::{Api, Request};
use forebay_gateway::{
    Config,
    mirror::{Credentials, MirrorConfig},
};
use forebay_proto::{
    etcdserverpb as pb,
    methods::{LEASE_KEEP_ALIVE, STATUS, WATCH},
    v3lockpb::LockRequest,
};
use futures::FutureExt as _;
use prost::Message as _;
use tokio::{
    sync::{Mutex, oneshot},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    client::{Reader, Writer, call, collect, request, succeed, with_body},
    etcd::{Cluster, Etcd, RELEASES, connect},
    gateways::{connected_gateway, metric_sum, tcp_gateway},
};

const CLIENTS: usize = 8;
/// Held while a test restarts a cluster, so that only one does so at a time: elections take long if members get too
/// little CPU time.
static CLUSTERS: Mutex<()> = Mutex::const_new(());
const LEADER_CHANGED: &str = "etcdserver: leader changed";

/// Responses that one client got.
#[derive(Debug, Default)]
struct ClientResults {
    /// Number of acknowledged writes.
    written: u64,
    reads: u64,
    failed_reads: Vec<(i32, String)>,
    failed_writes: Vec<(i32, String)>,
}

/// Writes a key of the client's own and reads one, until `stop` is set.
async fn run_client(api: Api, client: usize, stop: Arc<AtomicBool>) -> ClientResults {
    let mut received = ClientResults::default();
    for n in 0u64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let put = pb::PutRequest { key: format!("c{client}/{n}").into(), value: "v".into(), ..Default::default() };
        match call(&api, request("/etcdserverpb.KV/Put", put.encode_to_vec())).await.status() {
            (0, _) => received.written += 1,
            failed => received.failed_writes.push(failed),
        }
        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        match call(&api, request("/etcdserverpb.KV/Range", range.encode_to_vec())).await.status() {
            (0, _) => received.reads += 1,
            failed => received.failed_reads.push(failed),
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    received
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_causes_only_election_errors_and_loses_no_write() {
    let _turn = CLUSTERS.lock().await;
    let Some(mut cluster) = Cluster::start("3.7", 3).await else { return };
    let gateway = connected_gateway(&Config::default(), &cluster.urls().join(",")).await;
    let api = gateway.api();

    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        clients.spawn(run_client(api.clone(), client, Arc::clone(&stop)));
    }
    for member in 0..3 {
        cluster.restart(member).await;
    }
    stop.store(true, Ordering::Relaxed);
    let received = clients.join_all().await;

    let failed_reads: Vec<_> = received.iter().flat_map(|received| &received.failed_reads).collect();
    // Errors that members return during an election are passed on unchanged.
    assert!(failed_reads.iter().all(|(code, text)| *code == 14 && text == LEADER_CHANGED), "{failed_reads:?}");
    // A write that may have been sent is not sent again. So each restart may leave each client with one write whose
    // outcome is unknown. Its error never has a code on which clients send the write again.
    let failed_writes: Vec<_> = received.iter().flat_map(|received| &received.failed_writes).collect();
    assert!(failed_writes.iter().all(|(code, _)| *code == 14), "{failed_writes:?}");
    assert!(failed_writes.len() <= 2 * 3 * CLIENTS, "{failed_writes:?}");
    let written: u64 = received.iter().map(|received| received.written).sum();
    let all = pb::RangeRequest { key: "c".into(), range_end: "d".into(), count_only: true, ..Default::default() };
    let answer = call(&api, request("/etcdserverpb.KV/Range", all.encode_to_vec())).await;
    assert_eq!(answer.status().0, 0);
    let found = pb::RangeResponse::decode(answer.messages[0].clone()).unwrap().count;
    let found = u64::try_from(found).unwrap();
    let unknown = failed_writes.len() as u64;
    assert!((written..=written + unknown).contains(&found), "{found} of {written} and {unknown} unknown");
}

/// An etcd member waits up to seven seconds for open streams before it stops. Streams that the gateway opened for
/// itself, or that clients share, must not cause this wait, and clients must not notice that they moved.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_member_that_stops_waits_for_a_stream_of_the_gateway() {
    let _turn = CLUSTERS.lock().await;
    for release in RELEASES {
        let Some(mut cluster) = Cluster::start(release, 3).await else { continue };
        let config = Config { mirror: Some(MirrorConfig::default()), ..Config::default() };
        let (gateway, _, registry) = tcp_gateway(&config, &cluster.urls().join(","));
        let api = gateway.api();
        wait_for_mirror(&registry).await;

        let (watching, body) = Writer::new();
        let mut watch = Reader::new(api.call(with_body(WATCH, body)).await.into_body());
        watching.send(watch_of_k()).await;
        watch.next().await.expect("the watch is created");
        let grant = pb::LeaseGrantRequest { id: 7, ttl: 60 };
        succeed(&api, "Lease/LeaseGrant", grant).await;
        let (renewing, body) = Writer::new();
        let mut renewals = Reader::new(api.call(with_body(LEASE_KEEP_ALIVE, body)).await.into_body());
        for member in 0..3 {
            renewing.send(pb::LeaseKeepAliveRequest { id: 7 }.encode_to_vec()).await;
            let renewed = renewals.next().await.expect("the stream goes on");
            assert_eq!(pb::LeaseKeepAliveResponse::decode(renewed).unwrap().ttl, 60);
            let took = cluster.restart(member).await;
            assert!(took < Duration::from_secs(5), "etcd {release}: member {member} took {took:?} to stop");
            let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
            succeed(&api, "KV/Put", put).await;
            let received = next_response(&mut watch).await;
            assert_eq!(received.events.len(), 1, "etcd {release}: {received:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_finishes_at_a_member_that_stops() {
    let _turn = CLUSTERS.lock().await;
    let Some(mut cluster) = Cluster::start("3.7", 1).await else { return };
    let gateway = connected_gateway(&Config::default(), &cluster.urls().join(",")).await;
    let api = gateway.api();
    for key in 0..8 {
        let put = pb::PutRequest { key: key.to_string().into(), value: vec![0; 1 << 20].into(), ..Default::default() };
        succeed(&api, "KV/Put", put).await;
    }
    let lock = || LockRequest { name: "lock".into(), lease: 0 }.encode_to_vec();
    assert_eq!(call(&api, request("/v3lockpb.Lock/Lock", lock())).await.status().0, 0);
    let (has_left, left) = oneshot::channel();
    let waiting = call(&api, request("/v3lockpb.Lock/Lock", lock())).inspect(|_| has_left.send(()).unwrap());
    let snapshot = api.call(request("/etcdserverpb.Maintenance/Snapshot", "")).await;
    let read_late = async {
        timeout(Duration::from_secs(5), left).await.expect("the lock does not wait for the snapshot").unwrap();
        collect(snapshot).await
    };
    let restart = async {
        sleep(Duration::from_millis(200)).await;
        cluster.restart(0).await
    };
    let (waited, snapshot, took) = tokio::join!(waiting, read_late, restart);
    assert_eq!(snapshot.status(), (0, String::new()));
    assert_eq!(waited.status().0, 14);
    assert!(took < Duration::from_secs(5), "the member waited {took:?} for the client of the lock");
}

/// Adds the users root and alice, both with all rights, and returns a token of alice.
async fn enable_auth_and_log_in(direct: &Api) -> String {
    succeed(direct, "Auth/RoleAdd", pb::AuthRoleAddRequest { name: "root".into() }).await;
    for name in ["root", "alice"] {
        let add = pb::AuthUserAddRequest { name: name.into(), password: "secret".into(), ..Default::default() };
        succeed(direct, "Auth/UserAdd", add).await;
        let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: "root".into() };
        succeed(direct, "Auth/UserGrantRole", grant).await;
    }
    succeed(direct, "Auth/AuthEnable", ()).await;
    let login = pb::AuthenticateRequest { name: "alice".into(), password: "secret".into() };
    pb::AuthenticateResponse::decode(succeed(direct, "Auth/Authenticate", login).await).unwrap().token
}

/// Creates a watcher of `k` on 12 streams, with a JWT whose key only one of three members has. `then` continues each
/// stream. `k` is compacted at revision 3.
async fn watch_with_a_key_of_one_member(mirror: MirrorConfig, then: impl AsyncFn(Writer, Reader)) {
    let _turn = CLUSTERS.lock().await;
    let dir = tempfile::tempdir().unwrap();
    let flags = ["new", "old", "old"].map(|key| {
        let file = dir.path().join(key);
        std::fs::write(&file, key).unwrap();
        vec![format!("--auth-token=jwt,priv-key={},sign-method=HS256", file.display())]
    });
    let Some(cluster) = Cluster::start_with("3.7", &flags).await else { return };
    let root = Credentials { name: "root".into(), password: "secret".into(), password_file: None };
    let config = Config { mirror: Some(MirrorConfig { user: Some(root), ..mirror }), ..Config::default() };
    let (gateway, _, registry) = tcp_gateway(&config, &cluster.urls().join(","));
    wait_for_mirror(&registry).await;
    let direct = connect(&cluster.urls()[0]).await.unwrap();
    for _ in 0..2 {
        succeed(&direct, "KV/Put", pb::PutRequest { key: "k".into(), ..Default::default() }).await;
    }
    succeed(&direct, "KV/Compact", pb::CompactionRequest { revision: 3, physical: true }).await;
    let token = enable_auth_and_log_in(&direct).await;
    for _ in 0..12 {
        let (requests, body) = Writer::new();
        let mut watch = with_body(WATCH, body);
        watch.headers_mut().insert("token", token.parse().unwrap());
        let mut responses = Reader::new(gateway.api().call(watch).await.into_body());
        requests.send(watch_of_k()).await;
        let created = next_response(&mut responses).await;
        assert!(!created.canceled, "{created:?}");
        then(requests, responses).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_is_created_if_only_one_member_has_the_key_of_its_jwt() {
    watch_with_a_key_of_one_member(MirrorConfig::default(), async |_, _| {}).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_private_watch_is_opened_at_the_member_that_has_the_key_of_its_jwt() {
    // On a slow machine, a recheck that the one member answers too late would end a stream.
    let mirror = MirrorConfig { rechecks_watches: false, ..MirrorConfig::default() };
    watch_with_a_key_of_one_member(mirror, async |requests, mut responses| {
        // Only a private watch can report the compaction.
        requests.send(watch_of_k_from(2)).await;
        assert!(next_response(&mut responses).await.created);
        assert_eq!(next_response(&mut responses).await.compact_revision, 3);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_outlive_a_member_that_forgets_their_token_but_not_a_new_password() {
    let _turn = CLUSTERS.lock().await;
    let Some(mut cluster) = Cluster::start("3.7", 3).await else { return };
    let root = Credentials { name: "root".into(), password: "secret".into(), password_file: None };
    let mirror = MirrorConfig { user: Some(root), ..MirrorConfig::default() };
    let direct = connect(&cluster.urls()[0]).await.unwrap();
    let token = enable_auth_and_log_in(&direct).await;
    let as_alice = |mut request: Request| {
        request.headers_mut().insert("token", token.parse().unwrap());
        request
    };
    let config = Config { mirror: Some(mirror), ..Config::default() };
    let (gateway, _, registry) = tcp_gateway(&config, &cluster.urls().join(","));
    wait_for_mirror(&registry).await;
    let watch = async || {
        let (requests, body) = Writer::new();
        let mut responses = Reader::new(gateway.api().call(as_alice(with_body(WATCH, body))).await.into_body());
        requests.send(watch_of_k()).await;
        let created = next_response(&mut responses).await;
        assert!(!created.canceled, "{created:?}");
        (requests, responses)
    };
    let put = || as_alice(request("/etcdserverpb.KV/Put", "\n\x01k"));
    // A member applies the entries after its last write of a key again, and would so recall the token.
    assert_eq!(call(&direct, put()).await.status().0, 0);
    let status = async |member: &str| {
        let response = call(&connect(member).await.unwrap(), as_alice(request(STATUS, ""))).await;
        pb::StatusResponse::decode(response.messages[0].clone()).unwrap()
    };
    let last = status(&cluster.urls()[2]).await;
    let follower = if last.header.unwrap().member_id == last.leader { 1 } else { 2 };
    let mut streams = vec![watch().await];

    cluster.restart(follower).await;
    let restarted = connect(&cluster.urls()[follower]).await.unwrap();
    assert_eq!(call(&restarted, put()).await.status().1, "etcdserver: invalid auth token");
    for _ in 0..12 {
        streams.push(watch().await);
        sleep(Duration::from_millis(250)).await;
    }
    assert_eq!(call(&direct, put()).await.status().0, 0);
    for (_, responses) in &mut streams {
        assert_eq!(next_response(responses).await.events.len(), 1);
    }

    let change =
        pb::AuthUserChangePasswordRequest { name: "alice".into(), password: "new".into(), ..Default::default() };
    let change = request("/etcdserverpb.Auth/UserChangePassword", change.encode_to_vec());
    assert_eq!(call(&direct, as_alice(change)).await.status().0, 0);
    for (_, responses) in &mut streams {
        assert_eq!(timeout(Duration::from_secs(3), responses.next()).await.expect("the stream ends"), None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_restore_old_tokens_are_refused_and_reads_have_the_new_term() {
    let Some(mut etcd) = Etcd::start("3.7").await else { return };
    let direct = connect(&etcd.url).await.unwrap();
    succeed(&direct, "Auth/RoleAdd", pb::AuthRoleAddRequest { name: "root".into() }).await;
    let add = pb::AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    succeed(&direct, "Auth/UserAdd", add).await;
    succeed(&direct, "Auth/UserGrantRole", pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() })
        .await;
    for _ in 0..100 {
        succeed(&direct, "KV/Put", pb::PutRequest { key: "k".into(), ..Default::default() }).await;
    }
    succeed(&direct, "Auth/AuthEnable", ()).await;
    etcd.restart_with("--bcrypt-cost=4").await;

    let root = Credentials { name: "root".into(), password: "secret".into(), password_file: None };
    let config =
        Config { mirror: Some(MirrorConfig { user: Some(root), ..MirrorConfig::default() }), ..Config::default() };
    let (gateway, _, registry) = tcp_gateway(&config, &etcd.url);
    wait_for_mirror(&registry).await;
    let api = gateway.api();
    let log_in = async || {
        let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
        pb::AuthenticateResponse::decode(succeed(&api, "Auth/Authenticate", login).await).unwrap().token
    };
    // Both responses begin with the header.
    let term_of = async |method: &str, token: &str| {
        let mut request = request(&format!("/etcdserverpb.KV/{method}"), "\n\x01k");
        request.headers_mut().insert("token", token.parse().unwrap());
        let response = call(&api, request).await;
        let message = response.messages.first().ok_or_else(|| response.status().1)?;
        Ok::<_, String>(pb::CompactionResponse::decode(message.clone()).unwrap().header.unwrap().raft_term)
    };
    let old_token = log_in().await;
    let old_term = term_of("Range", &old_token).await.unwrap();

    etcd.restore().await;
    let rebuilt = async {
        while metric_sum(&registry, "forebay_mirror_rebuilds_total", "") == 0.0 {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(30), rebuilt).await.expect("the gateway notices the compaction");
    wait_for_mirror(&registry).await;
    for method in ["Put", "Range"] {
        assert_eq!(term_of(method, &old_token).await, Err("etcdserver: invalid auth token".to_owned()), "{method}");
    }
    let token = log_in().await;
    let term = term_of("Put", &token).await.unwrap();
    assert!(term < old_term);
    assert_eq!(term_of("Range", &token).await, Ok(term));

    // A gateway that was started after the restore has never seen the old token. Each connection notices it once.
    let mut errors = Vec::new();
    while errors.last().is_none_or(|error| error == "etcdserver: request timed out") && errors.len() < 5 {
        let ended = timeout(Duration::from_secs(30), term_of("Put", "unseen.987654")).await;
        errors.push(ended.expect("the call does not hang").unwrap_err());
    }
    assert!(errors.len() > 1 && errors.ends_with(&["etcdserver: invalid auth token".to_owned()]), "{errors:?}");
    assert_eq!(term_of("Put", &token).await, Ok(term));
}

async fn wait_for_mirror(registry: &prometheus::Registry) {
    let serving = async {
        while metric_sum(registry, "forebay_mirror_serving", "") != 1.0 {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(30), serving).await.expect("the mirror is filled");
}

async fn next_response(watch: &mut Reader) -> pb::WatchResponse {
    let received = timeout(Duration::from_secs(10), watch.next()).await.expect("a response in time");
    pb::WatchResponse::decode(received.expect("the stream goes on")).unwrap()
}

fn watch_of_k() -> Vec<u8> {
    watch_of_k_from(0)
}

fn watch_of_k_from(start_revision: i64) -> Vec<u8> {
    let create = pb::WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() };
    pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) }.encode_to_vec()
}
