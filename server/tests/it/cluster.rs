//! Several members in this process, over real connections.

use std::{
    cell::Cell,
    net::TcpListener,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_edge::grpc;
use forebay_proto::{Error, etcdserverpb::*};
use forebay_server::{Config, InitialState};
use forebay_storage::disk::{Disk, OsDisk, sim::SimDisk};
use http::{HeaderMap, HeaderValue};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::support::{
    LIMIT, Node, StoppedNode, error, eventually, get, grant, leased, new_dir, put, refusal, watch_create, watching_all,
};

/// A bound peer port.
pub struct Port {
    pub listener: TcpListener,
    pub url: String,
}

pub fn port() -> Port {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    Port { listener, url }
}

/// Sets the configuration that all members in these tests use.
pub fn configure(config: &mut Config, name: &str, url: &str, list: &[(String, Vec<String>)]) {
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
    pub list: Vec<(String, Vec<String>)>,
}

impl Cluster {
    pub async fn start(members: usize, change: impl Fn(&mut Config)) -> Cluster {
        let disk: Arc<dyn Disk> = Arc::new(OsDisk);
        Cluster::start_on(vec![disk; members], change).await
    }

    /// Starts a cluster on simulated disks, and also returns these.
    pub async fn simulated(members: usize, change: impl Fn(&mut Config)) -> (Cluster, Vec<SimDisk>) {
        let disks: Vec<_> = (0..members).map(|_| SimDisk::new()).collect();
        let shared = disks.iter().map(|disk| Arc::new(disk.clone()) as Arc<dyn Disk>);
        (Cluster::start_on(shared.collect(), change).await, disks)
    }

    /// Starts a cluster with one member on each disk.
    async fn start_on(disks: Vec<Arc<dyn Disk>>, change: impl Fn(&mut Config)) -> Cluster {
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
    assert!(back.metric("etcd_network_peer_received_bytes_total") > 16_384.0, "a db file has more than four pages");
    cluster.nodes.push(back);
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_catches_up_by_a_snapshot_although_one_of_its_urls_is_silent() {
    let small = |config: &mut Config| (config.snapshot_count, config.snapshot_catchup_entries) = (10, 5);
    let mut cluster = Cluster::start(3, small).await;
    let place = (cluster.leader().await + 1) % 3;
    let id = cluster.nodes[place].member.id();
    let follower = cluster.nodes.remove(place).stopped().await;
    let silent = port();
    let peer_ur_ls = vec![silent.url.clone(), cluster.urls[place].clone()];
    cluster.nodes[0].member_update(MemberUpdateRequest { id, peer_ur_ls }).await.unwrap();
    for n in 0..200 {
        cluster.nodes[0].put(put("k", &n.to_string())).await.unwrap();
    }
    // The other URL refuses at once, so the leader is now waiting at the silent one.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let back = tokio::time::timeout(Duration::from_secs(120), follower.start()).await;
    cluster.nodes.push(back.expect("the snapshot arrives"));
    cluster.agree().await;
}

/// Starts a follower that needs a snapshot while its peer URL leads to a listener of the test. When `intercept` is done
/// with that listener, the URL is corrected. Returns how long the start took.
async fn start_with_intercepted_snapshots<T>(intercept: impl AsyncFnOnce(&tokio::net::TcpListener) -> T) -> Duration {
    let small = |config: &mut Config| (config.snapshot_count, config.snapshot_catchup_entries) = (10, 5);
    let mut cluster = Cluster::start(3, small).await;
    let place = (cluster.leader().await + 1) % 3;
    let id = cluster.nodes[place].member.id();
    let follower = cluster.nodes.remove(place).stopped().await;
    let node = &cluster.nodes[0];
    let move_to = async |url| node.member_update(MemberUpdateRequest { id, peer_ur_ls: vec![url] }).await.unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    move_to(format!("http://{}", listener.local_addr().unwrap())).await;
    for n in 0..200 {
        node.put(put("k", &n.to_string())).await.unwrap();
    }
    let correct_url = async {
        let kept = intercept(&listener).await;
        move_to(cluster.urls[place].clone()).await;
        kept
    };
    let began = Instant::now();
    let (back, _kept) = tokio::join!(follower.start(), correct_url);
    let took = began.elapsed();
    cluster.nodes.push(back);
    cluster.agree().await;
    took
}

/// Returns the next connection that brings a snapshot, and closes all others.
async fn next_snapshot(listener: &tokio::net::TcpListener) -> TcpStream {
    loop {
        let (mut connection, _) = listener.accept().await.unwrap();
        let mut request = [0; 19];
        if connection.read_exact(&mut request).await.is_ok() && request == *b"POST /raft/snapshot" {
            return connection;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_url_ends_a_snapshot_that_hangs() {
    let took = start_with_intercepted_snapshots(next_snapshot).await;
    // The entry that announces the follower is a part of the second snapshot, so the follower never applies it.
    assert!(took < Duration::from_secs(5), "the start has waited for the timeout of its announcement: {took:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pause_after_a_failed_snapshot_does_not_grow_if_others_arrive() {
    let took = start_with_intercepted_snapshots(async |listener| {
        let mut accepted = Vec::new();
        for _ in 0..9 {
            drop(next_snapshot(listener).await);
            let mut connection = next_snapshot(listener).await;
            connection.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").await.unwrap();
            accepted.push(connection);
        }
        accepted
    })
    .await;
    // Pauses that double would take 21 seconds.
    assert!(took < Duration::from_secs(15), "{took:?}");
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
