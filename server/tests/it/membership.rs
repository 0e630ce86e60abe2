//! Members that are added, promoted, removed or wiped, and clusters that are forced.

use std::{net::TcpListener, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_proto::{Error, etcdserverpb::*, raftpb};
use forebay_server::{Config, InitialState, Member};
use forebay_storage::{
    data_dir::LockedDataDir,
    db::{self, Db},
    disk::OsDisk,
    schema,
    wal::{self, Wal},
};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use prost::Message as _;
use tokio::io::AsyncReadExt as _;
use tonic::Code;

use crate::{
    auth::{log_in, set_up_auth},
    cluster::{Cluster, configure, port},
    peer_port::{headers, peer_request},
    support::{LIMIT, Node, copy_dir, error, eventually, get, metadata, new_dir, put, refusal},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_joins_serves_limited_requests_and_is_promoted_through_a_follower() {
    let mut cluster = Cluster::start(2, |_| {}).await;
    for n in 0..20 {
        cluster.nodes[0].put(put(&format!("k{n}"), "1")).await.unwrap();
    }
    let port = port();
    let add = MemberAddRequest { peer_ur_ls: vec![port.url.clone()], is_learner: true };
    let added: MemberAddResponse = cluster.nodes[0].call("/etcdserverpb.Cluster/MemberAdd", &add).await.unwrap();
    let id = added.member.unwrap().id;
    // Add a second URL. A member ID is computed from the URLs and the time in seconds, so it might otherwise be the
    // same.
    let again = MemberAddRequest { peer_ur_ls: vec![port.url.clone(), "http://127.0.0.1:2".into()], is_learner: false };
    let again: Result<MemberAddResponse, _> = cluster.nodes[1].call("/etcdserverpb.Cluster/MemberAdd", &again).await;
    assert_eq!(refusal(again), error(Error::PeerUrlExist));
    let second = MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".into()], is_learner: true };
    let second: Result<MemberAddResponse, _> = cluster.nodes[1].call("/etcdserverpb.Cluster/MemberAdd", &second).await;
    assert_eq!(refusal(second), error(Error::TooManyLearners));
    let promote = MemberPromoteRequest { id };
    let early: Result<MemberPromoteResponse, _> =
        cluster.nodes[1].call("/etcdserverpb.Cluster/MemberPromote", &promote).await;
    assert_eq!(refusal(early), error(Error::LearnerNotReady));

    let mut list = cluster.list.clone();
    list.push(("m2".into(), vec![port.url.clone()]));
    let learner = Node::in_cluster(port.listener, |config| {
        configure(config, "m2", &port.url, &list);
        config.initial_state = InitialState::Existing;
    })
    .await;
    assert_eq!(learner.member.id(), id);
    let (code, text) = error(Error::NotSupportedForLearner);
    for (version, code) in [(None, Code::Unavailable), (Some("3.5"), Code::Unavailable), (Some("3.6"), code)] {
        let headers = || version.map(|version| metadata("client-api-version", version.as_bytes())).unwrap_or_default();
        let written = learner.call_with::<PutResponse>("/etcdserverpb.KV/Put", headers(), &put("a", "1")).await;
        let read = learner.call_with::<RangeResponse>("/etcdserverpb.KV/Range", headers(), &get("k1")).await;
        assert_eq!([refusal(written), refusal(read)], [(code, text.clone()), (code, text.clone())], "{version:?}");
    }
    let read = learner.range(RangeRequest { serializable: true, ..get("k1") }).await.unwrap();
    assert_eq!(read.kvs.len(), 1);
    assert!(learner.status(StatusRequest {}).await.unwrap().is_learner);

    for node in &cluster.nodes {
        // One member is the leader, and the other forwards the request to it.
        let again: Result<MemberPromoteResponse, _> = node.call("/etcdserverpb.Cluster/MemberPromote", &promote).await;
        assert!(again.is_ok() || refusal(again) == error(Error::MemberNotLearner));
    }
    eventually("the promotion to be applied", || async { learner.put(put("a", "1")).await.is_ok() }).await;
    assert_eq!(cluster.nodes.iter().map(|node| node.metric("etcd_server_learner_promote_successes")).sum::<f64>(), 1.0);
    cluster.nodes.push(learner);
    cluster.agree().await;
}

/// Adds a learner to the cluster's members and to its list. Returns its ID.
async fn add_learner(cluster: &mut Cluster, url: &str) -> Result<u64, tonic::Status> {
    let add = MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner: true };
    let added: MemberAddResponse = cluster.nodes[0].call("/etcdserverpb.Cluster/MemberAdd", &add).await?;
    cluster.list.push((format!("m{}", cluster.list.len()), add.peer_ur_ls));
    Ok(added.member.unwrap().id)
}

/// Starts the member that was added last.
async fn join(cluster: &Cluster, listener: TcpListener, max_learners: usize) -> Node {
    let (name, urls) = cluster.list.last().unwrap();
    let change = |config: &mut Config| {
        configure(config, name, &urls[0], &cluster.list);
        (config.initial_state, config.max_learners) = (InitialState::Existing, max_learners);
    };
    Node::in_cluster(listener, change).await
}

/// The IDs of the members that a member lists.
async fn listed_by(node: &Node) -> Vec<u64> {
    let list = MemberListRequest { linearizable: false };
    let listed: MemberListResponse = node.call("/etcdserverpb.Cluster/MemberList", &list).await.unwrap();
    listed.members.iter().map(|member| member.id).collect()
}

async fn promote(node: &Node, id: u64) -> Result<MemberPromoteResponse, tonic::Status> {
    node.call("/etcdserverpb.Cluster/MemberPromote", &MemberPromoteRequest { id }).await
}

async fn remove(node: &Node, id: u64) -> Result<MemberRemoveResponse, tonic::Status> {
    node.call("/etcdserverpb.Cluster/MemberRemove", &MemberRemoveRequest { id }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_with_another_limit_of_learners_replays_the_log_to_the_same_members() {
    for (limit, own_limit) in [(1, 2), (2, 1)] {
        let mut cluster = Cluster::start(1, |config| config.max_learners = limit).await;
        let (first, own) = (add_learner(&mut cluster, "http://127.0.0.1:1").await.unwrap(), port());
        let mut added = add_learner(&mut cluster, &own.url).await;
        remove(&cluster.nodes[0], first).await.unwrap();
        cluster.list.remove(1);
        if added.is_err() {
            // The ID depends on the time in seconds, and must differ from the refused one.
            tokio::time::sleep(Duration::from_secs(1)).await;
            added = add_learner(&mut cluster, &own.url).await;
        }
        let learner = join(&cluster, own.listener, own_limit).await;
        assert_eq!(learner.member.id(), added.unwrap());
        eventually("it is promoted", async || promote(&cluster.nodes[0], learner.member.id()).await.is_ok()).await;
        eventually("it knows that", async || learner.put(put("k", "v")).await.is_ok()).await;
        assert_eq!(listed_by(&learner).await, listed_by(&cluster.nodes[0]).await, "with a limit of {limit}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_learner_is_neither_promoted_nor_replaced_by_a_new_cluster() {
    let (mut cluster, own) = (Cluster::start(1, |config| config.strict_reconfig_check = true).await, port());
    let id = add_learner(&mut cluster, &own.url).await.unwrap();
    let learner = join(&cluster, own.listener, 1).await;
    let voter = &cluster.nodes[0];
    for n in 0..50 {
        voter.put(put("k", &n.to_string())).await.unwrap();
    }
    eventually("the learner is in sync", async || {
        learner
            .range(RangeRequest { serializable: true, ..get("k") })
            .await
            .unwrap()
            .kvs
            .iter()
            .any(|kv| kv.value == "49")
    })
    .await;
    let config = learner.stopped().await.config;
    eventually("its streams are closed", async || voter.metric("etcd_network_active_peers") == 0.0).await;
    assert_eq!(refusal(promote(voter, id).await), error(Error::LearnerNotReady));

    let wiped = new_dir();
    let error = start_error(Config { data_dir: wiped.path().into(), initial_state: InitialState::New, ..config }).await;
    assert!(error.contains(&format!("member {id:x} has already been bootstrapped")), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_voter_is_not_removed_even_without_the_strict_check() {
    let node = Node::with(|config| config.strict_reconfig_check = false).await;
    assert_eq!(refusal(remove(&node, node.member.id()).await).1, Error::MemberNotEnoughStarted.message());
    node.put(put("a", "1")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_says_that_it_cannot_pass_on_a_certificate_for_a_promotion() {
    let mut cluster = Cluster::start(2, |config| config.client_cert_auth = true).await;
    let id = add_learner(&mut cluster, "http://127.0.0.1:1").await.unwrap();
    let leader = cluster.leader().await;
    let follower = &cluster.nodes[1 - leader];
    set_up_auth(follower).await;
    // The follower may have enabled auth before the leader, which would then ask for no user.
    log_in(&cluster.nodes[leader], "root").await;
    let root = forebay_edge::tls::TlsPeer { common_name: Some("root".into()) };
    let mut call = follower.open_over(Some(root), "/etcdserverpb.Cluster/MemberPromote", HeaderMap::new()).await;
    call.send(&MemberPromoteRequest { id });
    call.half_close();
    let (_, text) = refusal(call.next::<MemberPromoteResponse>().await);
    assert!(text.contains("send the promotion to the leader"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_admin_can_promote_a_learner_through_a_follower() {
    let cluster = Cluster::start(2, |_| {}).await;
    let leader = cluster.leader().await;
    set_up_auth(&cluster.nodes[0]).await;
    let (root, alice) = (log_in(&cluster.nodes[0], "root").await, log_in(&cluster.nodes[0], "alice").await);
    let add = MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".into()], is_learner: true };
    let added: Result<MemberAddResponse, _> =
        cluster.nodes[0].call_with("/etcdserverpb.Cluster/MemberAdd", root.clone(), &add).await;
    let id = added.unwrap().member.unwrap().id;

    // The learner never started, so an authorized caller gets the error that it is not in sync.
    let promote = MemberPromoteRequest { id };
    let promoted: Result<MemberPromoteResponse, _> =
        cluster.nodes[1 - leader].call_with("/etcdserverpb.Cluster/MemberPromote", root.clone(), &promote).await;
    assert_eq!(refusal(promoted), error(Error::LearnerNotReady));

    let path = format!("/members/promote/{id}");
    let peer_request = async |token: Option<&HeaderValue>| {
        let headers = token.map(|token| (http::header::AUTHORIZATION, token.clone())).into_iter().collect();
        peer_request(&cluster.urls[leader], Method::POST, &path, &headers, Bytes::new()).await.0
    };
    assert_eq!(peer_request(root.get("token")).await, StatusCode::PRECONDITION_FAILED);
    assert_eq!(peer_request(alice.get("token")).await, StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(peer_request(None).await, StatusCode::INTERNAL_SERVER_ERROR);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_disk_makes_the_cluster_read_only_only_once_its_learner_is_promoted() {
    let cluster = Cluster::start(1, |_| {}).await;
    let (voter, port, disk) = (&cluster.nodes[0], port(), std::sync::Arc::new(crate::disk::TestDisk::default()));
    let add = MemberAddRequest { peer_ur_ls: vec![port.url.clone()], is_learner: true };
    let _: MemberAddResponse = voter.call("/etcdserverpb.Cluster/MemberAdd", &add).await.unwrap();
    let list = [cluster.list[0].clone(), ("m1".into(), vec![port.url.clone()])];
    disk.is_short.store(true, std::sync::atomic::Ordering::Relaxed);
    let learner = Node::in_cluster_on(disk, port.listener, |config| {
        configure(config, "m1", &port.url, &list);
        config.initial_state = InitialState::Existing;
    })
    .await;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    voter.put(put("k", "v")).await.unwrap();

    let promote = MemberPromoteRequest { id: learner.member.id() };
    let promoted = async || voter.call::<MemberPromoteResponse>("/etcdserverpb.Cluster/MemberPromote", &promote).await;
    eventually("it is promoted", async || promoted().await.is_ok()).await;
    eventually("the alarm is raised", async || voter.put(put("k", "v")).await.is_err()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_ends_and_does_not_come_back() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    let removed = cluster.nodes.remove(2);
    let id = removed.member.id();
    let _: MemberRemoveResponse =
        cluster.nodes[0].call("/etcdserverpb.Cluster/MemberRemove", &MemberRemoveRequest { id }).await.unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(10), removed.member.ended()).await.unwrap();
    assert_eq!(ended, forebay_server::MemberEnd::Removed);
    // If the removed member was the leader, an election comes first.
    eventually("a second removal to be refused", || async {
        let again: Result<MemberRemoveResponse, _> =
            cluster.nodes[1].call("/etcdserverpb.Cluster/MemberRemove", &MemberRemoveRequest { id }).await;
        refusal(again) == error(Error::MemberNotFound)
    })
    .await;
    let message = raftpb::Message { to: Some(cluster.nodes[0].member.id()), from: Some(id), ..Default::default() }
        .encode_to_vec();
    let fine = headers(removed.member.cluster_id(), &[]);
    let (status, text) = peer_request(&cluster.urls[0], Method::POST, "/raft", &fine, message.into()).await;
    assert_eq!(
        (status, &text[..]),
        (StatusCode::FORBIDDEN, "{\"message\":\"cannot process message from removed member\"}")
    );
    let (status, text) =
        peer_request(&cluster.urls[0], Method::GET, &format!("/raft/stream/message/{id:x}"), &fine, Bytes::new()).await;
    assert_eq!((status, &text[..]), (StatusCode::GONE, "removed member\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_member_does_not_hold_up_one_that_joins() {
    // A request to another member may then take 15 seconds.
    let options = |config: &mut Config| (config.max_learners, config.election_timeout) = (2, Duration::from_secs(5));
    let cluster = Cluster::start(1, options).await;
    let (silent, own) = (port(), port());
    let mut list = cluster.list.clone();
    // The lowest URL is asked first.
    for (name, url) in [("silent", silent.url.replace("127.0.0.1", "0.0.0.0")), ("new", own.url.clone())] {
        let add = MemberAddRequest { peer_ur_ls: vec![url.clone()], is_learner: true };
        let _: MemberAddResponse = cluster.nodes[0].call("/etcdserverpb.Cluster/MemberAdd", &add).await.unwrap();
        list.push((name.into(), vec![url]));
    }
    let joining = Node::in_cluster(own.listener, |config| {
        configure(config, "new", &own.url, &list);
        options(config);
        config.initial_state = InitialState::Existing;
    });
    let joined = tokio::time::timeout(Duration::from_secs(9), joining).await.expect("it waits for no time limit");
    assert!(joined.status(StatusRequest {}).await.unwrap().is_learner);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_lost_its_log_starts_only_as_a_new_cluster() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    cluster.nodes[0].put(put("a", "1")).await.unwrap();
    cluster.agree().await;
    let lost = cluster.nodes.remove(1);
    drop(cluster);
    lost.member.stop().await;
    let dir = Arc::new(new_dir());
    copy_dir(lost.path(), dir.path());
    std::fs::remove_dir_all(dir.path().join("member/wal")).unwrap();
    let start = async |force_new_cluster, token: &str| {
        let (data_dir, initial_cluster_token) = (dir.path().to_owned(), token.to_owned());
        let config = Config { data_dir, force_new_cluster, initial_cluster_token, ..lost.member.config().clone() };
        let started = Node::try_on_disk(dir.clone(), Arc::new(OsDisk), |default| *default = config);
        tokio::time::timeout(LIMIT, started).await.expect("it does not wait for the others")
    };
    let token = &lost.member.config().initial_cluster_token;
    for token in [token, "another cluster"] {
        let error = start(false, token).await.err().expect("the log is missing").to_string();
        assert!(error.contains("has no log") && error.contains("forebay utl heal"), "{error}");
    }
    assert_eq!(start(true, token).await.unwrap().range(get("a")).await.unwrap().kvs.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_member_that_the_leader_does_not_refill_stops_with_advice() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].put(put("a", "1")).await.unwrap();
    cluster.agree().await;
    let wiped = cluster.nodes.remove((leader + 1) % 3);
    wiped.member.stop().await;
    let dir = new_dir();
    let end = end_of(start_again(&wiped, dir.path()).await).await;
    assert!(end.contains("has lost entries") && end.contains("utl heal --force"), "{end}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_writes_that_a_wiped_majority_has_lost_stops_with_advice() {
    let cluster = Cluster::start(3, |_| {}).await;
    let leader = cluster.leader().await;
    let [intact, wiped, outdated] = [0, 1, 2].map(|n| &cluster.nodes[(leader + n) % 3]);
    outdated.member.stop().await;
    intact.put(put("lost", "v")).await.unwrap();
    wiped.member.stop().await;
    intact.member.stop().await;
    let dir = new_dir();
    let majority = [start_again(outdated, outdated.path()).await, start_again(wiped, dir.path()).await];
    for member in &majority {
        member.join().await.unwrap();
    }
    let end = end_of(start_again(intact, intact.path()).await).await;
    assert!(end.contains("another history") && end.contains("keep a copy"), "{end}");
    for member in majority {
        member.stop().await;
    }
}

/// Starts a member with the configuration of a stopped one in `dir`, and does not wait until it serves.
async fn start_again(stopped: &Node, dir: &Path) -> Member {
    let config = stopped.member.config().clone();
    let address = config.advertise_peer_urls[0].trim_start_matches("http://").to_owned();
    eventually("the peer port to close", || async { TcpListener::bind(&address).is_ok() }).await;
    let port = tokio::net::TcpListener::bind(&address).await.unwrap();
    let config = Config { data_dir: dir.to_owned(), initial_state: InitialState::Existing, ..config };
    let ports = forebay_server::PeerPorts { ports: vec![port.into()], ..Default::default() };
    forebay_server::start(config, ports, &prometheus::Registry::new()).await.unwrap()
}

/// Waits until a member ends by itself. Returns the reason.
async fn end_of(member: Member) -> String {
    let end = tokio::time::timeout(LIMIT, member.ended()).await.expect("it stops");
    member.stop().await;
    end.to_string()
}

/// Starts a member without a peer port, which must be refused. Returns the error.
async fn start_error(config: Config) -> String {
    let registry = prometheus::Registry::new();
    let started = forebay_server::start(config, forebay_server::PeerPorts::default(), &registry).await;
    started.err().expect("the member is refused").to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_without_data_is_refused_unless_the_member_is_alone() {
    let cluster = Cluster::start(3, |_| {}).await;
    let dir = new_dir();
    let config = Config { data_dir: dir.path().into(), ..cluster.nodes[0].member.config().clone() };
    let is_refused = async |initial_state| {
        let error = start_error(Config { initial_state, force_new_cluster: true, ..config.clone() }).await;
        assert!(error.contains("has no data to continue with"), "{error}");
    };
    is_refused(InitialState::Existing).await;
    for node in &cluster.nodes {
        node.member.stop().await;
    }
    is_refused(InitialState::New).await;
    assert!(!dir.path().join("member/wal").exists());

    // A start without the flag waits for the others, and leaves a log that lists them.
    let registry = prometheus::Registry::new();
    let waiting = forebay_server::start(config.clone(), forebay_server::PeerPorts::default(), &registry).await.unwrap();
    waiting.stop().await;
    drop((waiting, registry));
    is_refused(InitialState::New).await;

    Node::with(|config| config.force_new_cluster = true).await.put(put("a", "1")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_added_member_does_not_found_another_cluster() {
    let cluster = Cluster::start(1, |_| {}).await;
    let (url, dir) = (port().url, new_dir());
    let add = MemberAddRequest { peer_ur_ls: vec![url.clone()], is_learner: false };
    let _: MemberAddResponse = cluster.nodes[0].call("/etcdserverpb.Cluster/MemberAdd", &add).await.unwrap();
    let mut config = Config { data_dir: dir.path().into(), ..Config::default() };
    configure(&mut config, "m1", &url, &[cluster.list[0].clone(), ("m1".into(), vec![url.clone()])]);
    let error = start_error(config).await;
    assert!(error.contains("start with --initial-cluster-state=existing"), "{error}");
    assert!(!dir.path().join("member/wal").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_turns_one_of_three_members_into_a_cluster() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    cluster.nodes[0].put(put("a", "1")).await.unwrap();
    cluster.agree().await;
    let last = cluster.nodes.remove(1);
    let id = last.member.id();
    drop(cluster);
    let last = last.restart_with(|config| config.force_new_cluster = true).await;
    assert_eq!(last.range(get("a")).await.unwrap().kvs.len(), 1);
    last.put(put("b", "1")).await.unwrap();
    let members = last.member_list(MemberListRequest::default()).await.unwrap().members;
    assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), [id]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_cluster_keeps_writes_whose_commit_was_not_recorded() {
    for members in [1, 3] {
        let cluster = Cluster::start(members, |config| config.backend_batch_interval = Duration::from_secs(3600)).await;
        cluster.nodes[0].put(put("a", "1")).await.unwrap();
        let survivor = cluster.nodes.last().unwrap();
        assert_eq!(survivor.range(get("a")).await.unwrap().kvs.len(), 1);
        let force_after_power_cut = |config: &mut Config| {
            let db = config.snap_path().join("db");
            let dir = LockedDataDir::lock(Arc::new(OsDisk), &db, &config.wal_path()).unwrap();
            let (_, log) = Wal::open(&dir, wal::Options::default(), None, None).unwrap();
            let put = log.entries.iter().rfind(|entry| entry.data.as_ref().is_some_and(|data| !data.is_empty()));
            let commit = Some(put.unwrap().index() - 1);
            std::fs::remove_dir_all(config.wal_path()).unwrap();
            let mut wal = Wal::create(&dir, wal::Options::default(), log.metadata).unwrap();
            wal.append(Some(&raftpb::HardState { commit, ..log.hard_state }), &log.entries, true).unwrap();
            config.force_new_cluster = true;
        };
        let forced = survivor.crashed_with(force_after_power_cut).await;
        assert_eq!(forced.range(get("a")).await.unwrap().kvs.len(), 1, "of {members}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_joins_a_cluster_forced_from_a_restored_db_file_gets_its_keys() {
    // The restore may have been for another member, and the flags may still list lost ones.
    for (is_moved, lost) in [(false, 0), (true, 0), (false, 2)] {
        let mut cluster = Cluster::start(1, |_| {}).await;
        cluster.nodes[0].put(put("a", "1")).await.unwrap();
        let mut restored = cluster.nodes.remove(0).stopped().await;
        std::fs::remove_dir_all(restored.config.wal_path()).unwrap();
        copy_as_restored(&restored.config.snap_path().join("db"), &restored.config);
        if is_moved {
            cluster.list[0].1 = vec![port().url];
        }
        let lost = (0..lost).map(|number| (format!("lost{number}"), vec![port().url]));
        let list: Vec<_> = cluster.list.iter().cloned().chain(lost).collect();
        configure(&mut restored.config, "m0", &list[0].1[0], &list);
        restored.config.force_new_cluster = true;
        let mut forced = restored.start().await.stopped().await;
        forced.config.force_new_cluster = false;
        cluster.nodes.push(forced.start().await);
        let joined = cluster.join(&HeaderMap::new(), |_| {}).await;
        assert_eq!(joined.range(get("a")).await.unwrap().kvs.len(), 1, "{list:?}");
        assert_eq!(joined.member_list(MemberListRequest::default()).await.unwrap().members.len(), 2);
        assert_eq!(cluster.agree().await, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_joins_a_forced_cluster_gets_the_keys_of_a_backup_that_replaced_its_db_file() {
    let mut cluster = Cluster::start(1, |_| {}).await;
    let mut member = cluster.nodes.remove(0).stopped().await;
    let without_key = new_dir();
    copy_dir(&member.config.data_dir, without_key.path());
    let node = member.start().await;
    node.put(put("a", "1")).await.unwrap();
    member = node.stopped().await;
    let backup = member.config.snap_path().join("db");
    (member.config.data_dir, member.config.force_new_cluster) = (without_key.path().into(), true);
    copy_as_restored(&backup, &member.config);
    cluster.nodes.push(member.start().await);
    let joined = cluster.join(&HeaderMap::new(), |_| {}).await;
    assert_eq!(joined.range(get("a")).await.unwrap().count, 1);
}

/// Gives a member this db file, with the index that a restore for one member sets.
fn copy_as_restored(backup: &Path, config: &Config) {
    let path = config.snap_path().join("db");
    std::fs::write(&path, std::fs::read(backup).unwrap()).unwrap();
    let db = Db::open(path, db::Options::default()).unwrap();
    let mut txn = db.begin_write().unwrap();
    schema::applied(1, 1).iter().for_each(|value| value.put(&mut txn).unwrap());
    txn.commit().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_joins_does_not_continue_a_db_file_of_the_lost_history() {
    let mut cluster = Cluster::start(2, |_| {}).await;
    cluster.nodes[0].put(put("shared", "1")).await.unwrap();
    cluster.agree().await;
    let early = new_dir();
    let mut survivor = cluster.nodes.remove(0).stopped().await;
    copy_dir(&survivor.config.data_dir, early.path());
    cluster.nodes.insert(0, survivor.start().await);
    cluster.nodes[0].put(put("lost", "1")).await.unwrap();
    cluster.agree().await;
    survivor = cluster.nodes.remove(0).stopped().await;
    let lost = cluster.nodes.remove(0).stopped().await;
    (survivor.config.data_dir, survivor.config.force_new_cluster) = (early.path().into(), true);
    cluster.nodes.push(survivor.start().await);
    for number in 0..20 {
        cluster.nodes[0].put(put("new", &number.to_string())).await.unwrap();
    }
    std::fs::remove_dir_all(lost.config.wal_path()).unwrap();
    let in_old_dir = |config: &mut Config| {
        config.initial_cluster.remove(1);
        config.data_dir.clone_from(&lost.config.data_dir);
    };
    let joined = tokio::time::timeout(LIMIT, cluster.join(&HeaderMap::new(), in_old_dir)).await.expect("it joins");
    assert_eq!(joined.range(get("lost")).await.unwrap().count, 0);
    assert!(lost.config.snap_path().join(format!("db.{:x}.unused", joined.member.id())).exists());
    assert_eq!(cluster.agree().await, 22);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_joins_a_forced_cluster_gets_its_bumped_revision() {
    let mut cluster = Cluster::start(2, |_| {}).await;
    cluster.nodes[0].put(put("a", "1")).await.unwrap();
    let revision = cluster.agree().await;
    let mut last = cluster.nodes.remove(0).stopped().await;
    cluster.nodes.remove(0).stopped().await;
    (last.config.force_new_cluster, last.config.force_new_cluster_bump_amount) = (true, 1000);
    let error = start_error(Config { force_new_cluster_bump_amount: 1 << 63, ..last.config.clone() }).await;
    assert!(error.contains("is too large"), "{error}");
    cluster.nodes.push(last.start().await);
    cluster.nodes[0].put(put("b", "1")).await.unwrap();
    let joined = cluster.join(&HeaderMap::new(), |config| drop(config.initial_cluster.remove(1))).await;
    assert_eq!(joined.range(get("b")).await.unwrap().kvs[0].mod_revision, revision + 1001);
    assert_eq!(cluster.agree().await, revision + 1001);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_stays_active_if_a_message_from_before_its_start_fails_late() {
    let (mut cluster, own) = (Cluster::start(1, |_| {}).await, port());
    add_learner(&mut cluster, &own.url).await.unwrap();
    // Without a stream, the leader posts its messages. One of them gets no response.
    own.listener.set_nonblocking(true).unwrap();
    let listener = tokio::net::TcpListener::from_std(own.listener).unwrap();
    let posted = async {
        loop {
            let (mut connection, _) = listener.accept().await.unwrap();
            let mut start = [0; 11];
            if connection.read_exact(&mut start).await.is_ok() && start == *b"POST /raft " {
                break connection;
            }
        }
    };
    let unanswered = tokio::time::timeout(LIMIT, posted).await.expect("the leader posts a message");
    let _learner = join(&cluster, listener.into_std().unwrap(), 1).await;
    let is_active = async || cluster.nodes[0].metric("etcd_network_active_peers") == 1.0;
    eventually("the learner is active", &is_active).await;
    // Each stream that opens later would make it active again.
    tokio::time::sleep(Duration::from_secs(1)).await;
    drop(unanswered);
    tokio::time::sleep(Duration::from_millis(500)).await;
    eventually("the learner is still active", &is_active).await;
}
