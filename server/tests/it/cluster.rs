//! Several members in this process, over real connections.

use std::{
    cell::Cell,
    net::TcpListener,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_edge::grpc;
use forebay_proto::{Error, etcdserverpb::*, raftpb};
use forebay_server::{Config, InitialState, Member};
use forebay_storage::{
    data_dir::LockedDataDir,
    disk::{Disk, OsDisk, sim::SimDisk},
    wal::{self, Wal},
};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use prost::Message as _;
use tokio::{io::AsyncReadExt as _, net::TcpStream};
use tonic::Code;

use crate::{
    auth::{log_in, set_up_auth},
    peer_port::{headers, peer_request},
    quotas::objects,
    support::{
        LIMIT, Node, StoppedNode, copy_dir, error, eventually, get, grant, leased, metadata, new_dir, put, refusal,
        watch_create, watching_all,
    },
};

/// A bound peer port.
struct Port {
    listener: TcpListener,
    url: String,
}

fn port() -> Port {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    Port { listener, url }
}

/// Sets the configuration that all members in these tests use.
fn configure(config: &mut Config, name: &str, url: &str, list: &[(String, Vec<String>)]) {
    config.name = name.into();
    config.advertise_peer_urls = vec![url.into()];
    config.advertise_client_urls = vec![format!("http://{name}:2379")];
    config.initial_cluster = list.to_vec();
    config.heartbeat_interval = Duration::from_millis(20);
    // Long enough that a busy machine causes no election.
    config.election_timeout = Duration::from_secs(1);
    // These tests do not wait until members count as healthy for the strict check.
    config.strict_reconfig_check = false;
}

/// A running cluster.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub urls: Vec<String>,
    list: Vec<(String, Vec<String>)>,
}

impl Cluster {
    pub async fn start(members: usize, change: impl Fn(&mut Config)) -> Cluster {
        let disk: Arc<dyn Disk> = Arc::new(OsDisk);
        Cluster::start_on(vec![disk; members], change).await
    }

    /// Starts a cluster with one member on each disk.
    pub async fn start_on(disks: Vec<Arc<dyn Disk>>, change: impl Fn(&mut Config)) -> Cluster {
        let mut bound = Vec::new();
        for _ in &disks {
            bound.push(port());
        }
        let urls: Vec<String> = bound.iter().map(|port| port.url.clone()).collect();
        let named = |(n, url): (usize, &String)| (format!("m{n}"), vec![url.clone()]);
        let list: Vec<_> = urls.iter().enumerate().map(named).collect();
        let starting = bound.into_iter().zip(&list).zip(disks).map(|((port, (name, _)), disk)| {
            let (list, change) = (&list, &change);
            Node::in_cluster_on(disk, port.listener, move |config| {
                configure(config, name, &port.url, list);
                change(config);
            })
        });
        let nodes = futures::future::join_all(starting).await;
        Cluster { nodes, urls, list }
    }

    /// Waits until all members agree on the leader. Returns its index in `nodes`.
    pub async fn leader(&self) -> usize {
        let found = Cell::new(None);
        eventually("one leader", || async {
            let mut leaders = Vec::new();
            for node in &self.nodes {
                leaders.push(node.status(StatusRequest {}).await.unwrap().leader);
            }
            found.set(self.nodes.iter().position(|node| node.member.id() == leaders[0]));
            leaders.iter().all(|leader| *leader == leaders[0]) && found.get().is_some()
        })
        .await;
        found.get().expect("a leader was found")
    }

    /// Waits until all members have the same hash and revision. Returns the revision.
    pub async fn agree(&self) -> i64 {
        eventually("all members to agree", || async {
            let mut states = Vec::new();
            for node in &self.nodes {
                let hashed = node.hash_kv(HashKvRequest { revision: 0 }).await.unwrap();
                states.push((hashed.hash_revision, hashed.hash));
            }
            states.iter().all(|state| *state == states[0])
        })
        .await;
        self.nodes[0].hash_kv(HashKvRequest { revision: 0 }).await.unwrap().hash_revision
    }

    /// Adds a member through the first one, with the credentials in `who`, and starts it.
    pub async fn join(&mut self, who: &HeaderMap, change: impl Fn(&mut Config)) -> &Node {
        let port = port();
        let add = MemberAddRequest { peer_ur_ls: vec![port.url.clone()], is_learner: false };
        let added = self.nodes[0].call_with("/etcdserverpb.Cluster/MemberAdd", who.clone(), &add).await;
        let _: MemberAddResponse = added.unwrap();
        let name = format!("m{}", self.list.len());
        self.list.push((name.clone(), vec![port.url.clone()]));
        let node = Node::in_cluster(port.listener, |config| {
            configure(config, &name, &port.url, &self.list);
            config.initial_state = InitialState::Existing;
            change(config);
        })
        .await;
        self.nodes.push(node);
        self.nodes.last().expect("it was added")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_writes_and_reads_what_the_others_wrote() {
    let cluster = Cluster::start(3, |_| {}).await;
    for (n, node) in cluster.nodes.iter().enumerate() {
        node.put(put(&format!("k{n}"), "1")).await.unwrap();
    }
    for node in &cluster.nodes {
        for n in 0..3 {
            assert_eq!(node.range(get(&format!("k{n}"))).await.unwrap().kvs.len(), 1, "a linearizable read sees it");
        }
        assert_eq!(node.member_list(MemberListRequest::default()).await.unwrap().members.len(), 3);
    }
    assert_eq!(cluster.agree().await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_joins_without_advertising_its_url_but_not_under_the_name_of_another() {
    let mut cluster = Cluster::start(1, |_| {}).await;
    let no_url = |config: &mut Config| config.advertise_peer_urls = Config::default().advertise_peer_urls;
    cluster.join(&HeaderMap::new(), no_url).await.put(put("k", "1")).await.unwrap();
    assert_eq!(cluster.agree().await, 2);
    let twin = Node::try_on_disk(Arc::new(new_dir()), Arc::new(OsDisk), |config| {
        configure(config, "m1", "http://localhost:2380", &cluster.list);
        config.initial_state = InitialState::Existing;
    });
    let refusal = twin.await.err().expect("m1 is running").to_string();
    assert!(refusal.contains("has run before; check --name"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_joins_although_dns_also_lists_a_host_of_another_cluster() {
    let mut clusters = [Cluster::start(1, |_| {}).await, Cluster::start(1, |_| {}).await];
    // Hosts are asked in the order of their URLs.
    clusters.sort_by_key(|cluster| cluster.urls.clone());
    let [other, own] = &mut clusters;
    let with_old_record = |config: &mut Config| {
        config.initial_cluster.push(("old".into(), other.urls.clone()));
        config.is_listed_by_dns = true;
    };
    own.join(&HeaderMap::new(), with_old_record).await.put(put("k", "1")).await.unwrap();
    assert_eq!(own.agree().await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_renewals_of_one_stream_share_their_waits_and_are_answered_in_order() {
    let cluster = Cluster::start(3, |_| {}).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].grant(grant(1, 600)).await.unwrap();
    let renew = async |node: &Node, ids: &[i64]| {
        let mut renewals = node.open("/etcdserverpb.Lease/LeaseKeepAlive").await;
        ids.iter().for_each(|&id| renewals.send(&LeaseKeepAliveRequest { id }));
        renewals.half_close();
        let (responses, status) = renewals.rest::<LeaseKeepAliveResponse>().await;
        let answered: Vec<_> = responses.iter().map(|response| (response.id, response.ttl > 0)).collect();
        assert_eq!((answered, status.code()), (ids.iter().map(|&id| (id, id == 1)).collect(), tonic::Code::Ok));
    };
    let ids: Vec<i64> = (0..2_000).map(|n| if n % 3 == 0 { 1 } else { n + 1 }).collect();
    renew(&cluster.nodes[(leader + 1) % 3], &ids[..100]).await;
    // A round that confirms the leadership sends a heartbeat of more than 20 bytes to each follower.
    let sent = || cluster.nodes[leader].metric("etcd_network_peer_sent_bytes_total");
    let before = sent();
    renew(&cluster.nodes[leader], &ids).await;
    assert!(sent() - before < 20.0 * ids.len() as f64, "{} bytes for {} renewals", sent() - before, ids.len());

    let renewed = || cluster.nodes[leader].metric("etcd_debugging_lease_renewed_total");
    let before = renewed();
    renew(&cluster.nodes[(leader + 1) % 3], &[1; 2_000]).await;
    assert!(renewed() - before < 500.0, "{} renewals for requests that waited together", renewed() - before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_does_not_keep_others_waiting_while_it_looks_for_its_cluster() {
    let (own, silent) = (port(), port());
    let address = own.listener.local_addr().unwrap();
    let list = [("own".to_owned(), vec![own.url.clone()]), ("silent".to_owned(), vec![silent.url.clone()])];
    let starting = Node::in_cluster(own.listener, |config| {
        configure(config, "own", &own.url, &list);
        // The starting member waits at least this long for the member that never responds.
        config.election_timeout = Duration::from_secs(50);
    });
    let other = tokio::net::TcpStream::connect(address).await.unwrap();
    let mut byte = [0];
    tokio::select! {
        _ = starting => panic!("the member serves without a quorum"),
        read = tokio::time::timeout(Duration::from_secs(20), other.peek(&mut byte)) => {
            assert_eq!(read.expect("the connection is closed").unwrap(), 0);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_survives_the_loss_of_its_leader_and_lets_it_rejoin() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    let leader = cluster.leader().await;
    let stopped = cluster.nodes.remove(leader);
    let restarting = stopped.stopped().await;
    eventually("a put without the leader", || async { cluster.nodes[0].put(put("a", "1")).await.is_ok() }).await;
    cluster.nodes.push(restarting.start().await);
    assert_eq!(cluster.nodes[2].range(get("a")).await.unwrap().kvs.len(), 1);
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_members_waits_for_an_election() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    let id = cluster.nodes[2].member.id();
    let _gone = cluster.nodes.remove(2).stopped().await;
    let stopped = cluster.nodes.remove(1).stopped().await;
    let node = &cluster.nodes[0];
    eventually("no leader", || async { node.status(StatusRequest {}).await.unwrap().leader == 0 }).await;
    let request = MemberRemoveRequest { id };
    let (removed, _restarted): (Result<MemberRemoveResponse, _>, _) =
        tokio::join!(node.call("/etcdserverpb.Cluster/MemberRemove", &request), stopped.start());
    // On a busy machine, the election may take longer than a request may wait.
    assert!(
        removed.as_ref().map_or_else(|status| status.message().contains("timed out"), |left| left.members.len() == 2),
        "{removed:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_does_not_keep_others_waiting_during_its_initial_corruption_check() {
    let mut cluster = Cluster::start(2, |config| config.initial_corrupt_check = true).await;
    let [own, other] = [0, 1].map(|at| cluster.urls[at].trim_start_matches("http://").to_owned());
    let _gone = cluster.nodes.remove(1).stopped().await;
    let stopped = cluster.nodes.remove(0).stopped().await;
    let silent = loop {
        // The stopped member may not have closed the port yet.
        if let Ok(listener) = tokio::net::TcpListener::bind(&other).await {
            break listener;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    };
    let asking = async {
        let _unanswered = silent.accept().await.unwrap();
        let connection = TcpStream::connect(&own).await.unwrap();
        tokio::time::timeout(Duration::from_secs(5), connection.peek(&mut [0])).await
    };
    tokio::select! {
        _ = stopped.start() => panic!("the member serves without a quorum"),
        read = tokio::time::timeout(LIMIT, asking) => {
            assert_eq!(read.expect("the member asks").expect("the connection is closed").unwrap(), 0);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_streams_that_require_a_leader_end_and_others_go_on() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    let [watch, keep_alive] = ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"];
    let requires_leader = || HeaderMap::from_iter([(grpc::HAS_LEADER, HeaderValue::from_static("true"))]);
    let node = cluster.nodes.pop().unwrap();
    let mut patient = node.watcher(watching_all(0)).await;
    let mut watching = node.open_with(watch, requires_leader()).await;
    watching.send(&watch_create(watching_all(0)));
    watching.next::<WatchResponse>().await.unwrap();
    node.grant(grant(7, 60)).await.unwrap();
    let mut renewing = node.open_with(keep_alive, requires_leader()).await;
    renewing.send(&LeaseKeepAliveRequest { id: 7 });
    renewing.next::<LeaseKeepAliveResponse>().await.unwrap();
    let silent = node.open_with(keep_alive, requires_leader()).await;

    let others = futures::future::join_all(cluster.nodes.into_iter().map(Node::stopped)).await;
    eventually("the leader to be missed", async || !node.member.has_leader()).await;
    let missed = Instant::now();
    let no_leader = error(Error::NoLeader);
    for path in [watch, keep_alive] {
        assert_eq!(refusal(node.open_with(path, requires_leader()).await.next_bytes().await), no_leader, "at once");
    }
    assert!(missed.elapsed() < Duration::from_secs(1), "{:?}", missed.elapsed());
    // The stream must also end while a renewal is waiting for a leader.
    renewing.send(&LeaseKeepAliveRequest { id: 7 });
    for mut open in [watching, renewing, silent] {
        assert_eq!(refusal(open.next_bytes().await), no_leader);
    }
    assert!(node.member.was_leaderless_within(missed.elapsed()));
    let waited = missed.elapsed();
    assert!((Duration::from_secs(2)..Duration::from_secs(6)).contains(&waited), "{waited:?}");

    let _others = futures::future::join_all(others.into_iter().map(StoppedNode::start)).await;
    node.put(put("a", "1")).await.unwrap();
    assert_eq!(patient.events().await.events.len(), 1, "a watch that requires no leader has gone on");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lags_installs_a_snapshot_and_its_watchers_miss_nothing() {
    let small = |config: &mut Config| (config.snapshot_count, config.snapshot_catchup_entries) = (10, 5);
    let mut cluster = Cluster::start(3, small).await;
    let place = (cluster.leader().await + 1) % 3;
    let follower = cluster.nodes.remove(place).stopped().await;
    let revision = cluster.nodes[0].put(put("k", "0")).await.unwrap().header.unwrap().revision;
    for n in 1..200 {
        cluster.nodes[0].put(put("k", &n.to_string())).await.unwrap();
    }
    let back = follower.start().await;
    let mut watch = back.watcher(watching_all(revision)).await;
    let mut seen = Vec::new();
    while seen.len() < 200 {
        seen.extend(watch.events().await.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision));
    }
    assert_eq!(seen, (revision..revision + 200).collect::<Vec<_>>(), "each revision once, in order");
    let left: Vec<_> = std::fs::read_dir(back.path().join("member/snap"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| name.contains("snap.db"))
        .collect();
    assert_eq!(left, [""; 0], "received files are gone once they are installed");
    cluster.nodes.push(back);
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_url_ends_a_snapshot_that_hangs() {
    let small = |config: &mut Config| (config.snapshot_count, config.snapshot_catchup_entries) = (10, 5);
    let mut cluster = Cluster::start(3, small).await;
    let place = (cluster.leader().await + 1) % 3;
    let id = cluster.nodes[place].member.id();
    let follower = cluster.nodes.remove(place).stopped().await;
    let node = &cluster.nodes[0];
    let move_to = async |url| node.member_update(MemberUpdateRequest { id, peer_ur_ls: vec![url] }).await.unwrap();
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    move_to(format!("http://{}", silent.local_addr().unwrap())).await;
    for n in 0..200 {
        node.put(put("k", &n.to_string())).await.unwrap();
    }
    let correct_url = async {
        let hanging = loop {
            let (mut connection, _) = silent.accept().await.unwrap();
            let mut request = [0; 19];
            if connection.read_exact(&mut request).await.is_ok() && request == *b"POST /raft/snapshot" {
                break connection;
            }
        };
        move_to(cluster.urls[place].clone()).await;
        hanging
    };
    let (back, _hanging) = tokio::join!(follower.start(), correct_url);
    cluster.nodes.push(back);
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_can_be_renewed_and_queried_through_every_member() {
    let cluster = Cluster::start(3, |_| {}).await;
    cluster.nodes[0].grant(grant(7, 60)).await.unwrap();
    for node in &cluster.nodes {
        let mut renewing = node.open("/etcdserverpb.Lease/LeaseKeepAlive").await;
        renewing.send(&LeaseKeepAliveRequest { id: 7 });
        assert_eq!(renewing.next::<LeaseKeepAliveResponse>().await.unwrap().ttl, 60);
        renewing.send(&LeaseKeepAliveRequest { id: 8 });
        assert_eq!(renewing.next::<LeaseKeepAliveResponse>().await.unwrap().ttl, 0, "there is no such lease");
        let asked = node.time_to_live(LeaseTimeToLiveRequest { id: 7, keys: true }).await.unwrap();
        assert_eq!((asked.id, asked.granted_ttl), (7, 60));
        assert!((55..=60).contains(&asked.ttl), "{asked:?}");
        assert_eq!(asked.header.unwrap().member_id, node.member.id());
        let asked = node.time_to_live(LeaseTimeToLiveRequest { id: 8, keys: true }).await.unwrap();
        assert_eq!(asked.ttl, -1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn long_lists_of_a_leases_keys_are_answered_by_every_member() {
    let cluster = Cluster::start(3, |_| {}).await;
    cluster.nodes[0].grant(grant(7, 600)).await.unwrap();
    // One list takes all the memory that such lists may have at a time.
    for key in 0..50 {
        cluster.nodes[0].put(leased(&format!("{key}{}", "k".repeat(100_000)), 7)).await.unwrap();
    }
    for node in &cluster.nodes {
        let lists = (0..4).map(|_| node.time_to_live(LeaseTimeToLiveRequest { id: 7, keys: true }));
        for list in futures::future::join_all(lists).await {
            assert_eq!(list.unwrap().keys.len(), 50);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_that_nobody_renews_ends_after_its_leader_is_gone() {
    let mut cluster = Cluster::start(3, |_| {}).await;
    cluster.nodes[0].grant(grant(7, 3)).await.unwrap();
    cluster.nodes[0].put(PutRequest { lease: 7, ..put("a", "1") }).await.unwrap();
    let leader = cluster.leader().await;
    drop(cluster.nodes.remove(leader));
    eventually("the lease to end", || async {
        let read = cluster.nodes[0].range(RangeRequest { serializable: true, ..get("a") }).await.unwrap();
        read.kvs.is_empty()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_transferred_to_the_requested_member() {
    let cluster = Cluster::start(3, |_| {}).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let to = |target_id| MoveLeaderRequest { target_id };
    let moved: Result<MoveLeaderResponse, _> =
        cluster.nodes[follower].call("/etcdserverpb.Maintenance/MoveLeader", &to(1)).await;
    assert_eq!(refusal(moved), error(Error::NotLeader));
    let moved: Result<MoveLeaderResponse, _> =
        cluster.nodes[leader].call("/etcdserverpb.Maintenance/MoveLeader", &to(1)).await;
    assert_eq!(refusal(moved), error(Error::BadLeaderTransferee));
    let wish = to(cluster.nodes[follower].member.id());
    let _: MoveLeaderResponse =
        cluster.nodes[leader].call("/etcdserverpb.Maintenance/MoveLeader", &wish).await.unwrap();
    assert_eq!(cluster.leader().await, follower);
}

/// Writes at these members until `change` ends, and returns the number of writes. All must succeed.
async fn write_during(nodes: impl Iterator<Item = &Node>, change: impl Future<Output = ()>) -> i64 {
    let (is_changing, written) = (Cell::new(true), Cell::new(0));
    let write = async |node: &Node, key: &str| {
        while is_changing.get() {
            node.put(put(key, "v")).await.unwrap();
            written.set(written.get() + 1);
        }
    };
    // Writes under a quota take another way to the leader.
    let writers = nodes.flat_map(|node| ["a", "b", "c", "/q/a", "/q/b"].map(|key| write(node, key)));
    let changing = async {
        change.await;
        is_changing.set(false);
    };
    tokio::join!(futures::future::join_all(writers), changing);
    written.get()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_fails_or_is_repeated_while_leadership_is_transferred() {
    let cluster = Cluster::start(3, |_| {}).await;
    cluster.nodes[0].member.store_quotas("p", &objects(100)).await.unwrap();
    let before = cluster.agree().await;
    let moves = async {
        for _ in 0..6 {
            let leader = cluster.leader().await;
            let to = MoveLeaderRequest { target_id: cluster.nodes[(leader + 1) % 3].member.id() };
            let moved = cluster.nodes[leader].call("/etcdserverpb.Maintenance/MoveLeader", &to).await;
            let _: MoveLeaderResponse = moved.unwrap();
        }
    };
    let written = write_during(cluster.nodes.iter(), moves).await;
    assert_eq!(cluster.agree().await, before + written);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_fails_or_is_repeated_while_the_leader_is_removed() {
    for removes_itself in [true, false] {
        let mut cluster = Cluster::start(3, |_| {}).await;
        cluster.nodes[0].member.store_quotas("p", &objects(100)).await.unwrap();
        let before = cluster.agree().await;
        let leader = cluster.nodes.remove(cluster.leader().await);
        let removal = async {
            let (by, id) = (if removes_itself { &leader } else { &cluster.nodes[0] }, leader.member.id());
            let removed: MemberRemoveResponse =
                by.call("/etcdserverpb.Cluster/MemberRemove", &MemberRemoveRequest { id }).await.unwrap();
            assert_eq!(removed.members.iter().map(|member| member.id == id).collect::<Vec<_>>(), [false; 2]);
            assert_eq!(leader.member.ended().await, forebay_server::MemberEnd::Removed);
        };
        let written = write_during(cluster.nodes.iter(), removal).await;
        assert_eq!(cluster.agree().await, before + written);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_served_between_the_update_of_a_leaders_url_and_its_restart() {
    let cluster = Cluster::start(3, |_| {}).await;
    let (leader, unserved) = (cluster.leader().await, port());
    let lease = cluster.nodes[leader].grant(grant(0, 100)).await.unwrap().id;
    let update = MemberUpdateRequest { id: cluster.nodes[leader].member.id(), peer_ur_ls: vec![unserved.url.clone()] };
    let _: MemberUpdateResponse =
        cluster.nodes[leader].call("/etcdserverpb.Cluster/MemberUpdate", &update).await.unwrap();
    cluster.agree().await;
    for node in &cluster.nodes {
        let ask = LeaseTimeToLiveRequest { id: lease, keys: false };
        let found: LeaseTimeToLiveResponse = node.call("/etcdserverpb.Lease/LeaseTimeToLive", &ask).await.unwrap();
        assert_eq!(found.granted_ttl, 100);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_stops_hands_over_to_a_follower_that_can_take_over() {
    let disks = [(); 5].map(|()| SimDisk::new());
    let mut cluster = Cluster::start_on(disks.iter().map(|disk| Arc::new(disk.clone()) as _).collect(), |_| {}).await;
    let leader = cluster.leader().await;
    cluster.agree().await;
    // These two have the whole log, but fail when they stand for election.
    for broken in [1, 2] {
        disks[(leader + broken) % 5].fail_at("/member/wal", 0, std::io::ErrorKind::Other);
    }
    cluster.nodes.rotate_left(leader);
    cluster.nodes[0].member.stop().await;
    // The successor may know that it leads before the other follower does.
    let leads = async |node: &Node| node.status(StatusRequest {}).await.unwrap().leader == node.member.id();
    assert!(leads(&cluster.nodes[3]).await || leads(&cluster.nodes[4]).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_begins_only_when_its_target_has_caught_up() {
    let disks = [(); 3].map(|()| SimDisk::new());
    let shared = disks.iter().map(|disk| Arc::new(disk.clone()) as _).collect();
    let cluster = Cluster::start_on(shared, |config| config.unsafe_no_fsync = false).await;
    let leader = cluster.leader().await;
    let target = (leader + 1) % 3;
    cluster.agree().await;
    // The target is behind for longer than raft waits for a transfer.
    disks[target].slow_down(Duration::from_secs(2));
    cluster.nodes[leader].put(put("a", "v")).await.unwrap();
    let to = MoveLeaderRequest { target_id: cluster.nodes[target].member.id() };
    let moved = cluster.nodes[leader].call::<MoveLeaderResponse>("/etcdserverpb.Maintenance/MoveLeader", &to);
    let recovery = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        disks[target].slow_down(Duration::ZERO);
    };
    tokio::join!(tokio::time::timeout(Duration::from_secs(20), moved), recovery).0.unwrap().unwrap();
    assert_eq!(cluster.leader().await, target);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_is_lost_with_the_leader_fails_before_its_timeout() {
    let disks = [(); 3].map(|()| SimDisk::new());
    let cluster = Cluster::start_on(disks.iter().map(|disk| Arc::new(disk.clone()) as _).collect(), |_| {}).await;
    let leader = cluster.leader().await;
    cluster.agree().await;
    disks[leader].fail_after(0, std::io::ErrorKind::Other);
    cluster.nodes[leader].put(put("fatal", "v")).await.unwrap_err();
    let follower = &cluster.nodes[(leader + 1) % 3];
    // The write succeeds only if this test was paused until the election.
    if let lost @ Err(_) = follower.put(put("lost", "v")).await {
        assert_eq!(refusal(lost), error(Error::TimeoutDueToLeaderFail));
        assert_eq!(follower.range(get("lost")).await.unwrap().count, 0);
    }
}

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
