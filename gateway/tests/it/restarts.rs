//! Restarts the members of a cluster one after the other, as an upgrade does, while clients continue.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use forebay_edge::Api;
use forebay_gateway::{Config, mirror::MirrorConfig};
use forebay_proto::{
    etcdserverpb as pb,
    methods::{LEASE_KEEP_ALIVE, WATCH},
};
use prost::Message as _;
use tokio::{
    sync::Mutex,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    client::{Reader, Writer, call, request, with_body},
    etcd::{Cluster, RELEASES},
    gateways::{metric_sum, tcp_gateway},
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
    let (gateway, pool, _) = tcp_gateway(&Config::default(), &cluster.urls().join(","));
    timeout(Duration::from_secs(10), pool.ready()).await.expect("the gateway connects");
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
        while metric_sum(&registry, "forebay_mirror_serving", "") != 1.0 {
            sleep(Duration::from_millis(20)).await;
        }

        let (watching, body) = Writer::new();
        let mut watch = Reader::new(api.call(with_body(WATCH, body)).await.into_body());
        let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let create = pb::watch_request::RequestUnion::CreateRequest(create);
        watching.send(pb::WatchRequest { request_union: Some(create) }.encode_to_vec()).await;
        watch.next().await.expect("the watch is created");
        let grant = pb::LeaseGrantRequest { id: 7, ttl: 60 };
        assert_eq!(call(&api, request("/etcdserverpb.Lease/LeaseGrant", grant.encode_to_vec())).await.status().0, 0);
        let (renewing, body) = Writer::new();
        let mut renewals = Reader::new(api.call(with_body(LEASE_KEEP_ALIVE, body)).await.into_body());
        for member in 0..3 {
            renewing.send(pb::LeaseKeepAliveRequest { id: 7 }.encode_to_vec()).await;
            let renewed = renewals.next().await.expect("the stream goes on");
            assert_eq!(pb::LeaseKeepAliveResponse::decode(renewed).unwrap().ttl, 60);
            let took = cluster.restart(member).await;
            assert!(took < Duration::from_secs(5), "etcd {release}: member {member} took {took:?} to stop");
            let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
            assert_eq!(call(&api, request("/etcdserverpb.KV/Put", put.encode_to_vec())).await.status().0, 0);
            let received = timeout(Duration::from_secs(10), watch.next()).await.expect("an event in time");
            let received = pb::WatchResponse::decode(received.expect("the stream goes on")).unwrap();
            assert_eq!(received.events.len(), 1, "etcd {release}: {received:?}");
        }
    }
}
