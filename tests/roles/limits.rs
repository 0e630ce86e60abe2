//! Tests attempts to bypass a policy's limits (row G11): many connections, another protocol, nested transactions,
//! leases and restarts. None may work. Rates use a monotonic clock, so changing the system time does not help either.

use std::{
    assert_matches,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    time::{Duration, Instant},
};

use forebay_loadtest::client::{Connection, Target};
use forebay_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest, compare::CompareResult, kv_client::KvClient, lease_client::LeaseClient, request_op::Request,
};
use tokio::{io::AsyncWriteExt as _, net::TcpStream, task::JoinSet};
use tonic::{Code, Status};

use crate::role::{Role, forebay, replace_policy, request};

/// The limit in requests a second, and the burst. The burst makes up for a machine that stops for a second.
const RATE: f64 = 20.0;
const BURST: f64 = 20.0;
/// The number of objects that the quota allows under `/q/`.
const OBJECTS: usize = 50;

const POLICY: &str = "
apiVersion: forebay.dev/v1alpha1
kind: TrafficPolicy
spec:
  identity: [peerIP]
  flowRules:
    - name: reads
      matchingPrecedence: 100
      priorityLevel: catch-all
      mode: Enforce
      match: {rpcs: [Range]}
      limits: {requests: 20/s, burst: 20}
      onLimit: Reject
  quotas:
    - {name: few, prefix: /q/, hard: {objects: 50}}
";

struct Setup {
    dir: tempfile::TempDir,
    server: Role,
    gateway: Role,
}

impl Setup {
    fn new() -> Setup {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("policy.yaml"), POLICY).unwrap();
        let server = server(dir.path());
        let gateway = gateway(dir.path(), server.port);
        Setup { dir, server, gateway }
    }

    /// Kills both processes and starts them again.
    fn restarted(self) -> Setup {
        let Setup { dir, server: before, gateway: front } = self;
        drop((front, before));
        let server = server(dir.path());
        let gateway = gateway(dir.path(), server.port);
        Setup { dir, server, gateway }
    }

    /// Opens connections to the gateway from this source address.
    async fn connections(&self, source: Ipv4Addr, count: usize) -> Vec<Connection> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.gateway.port));
        let target = Target { source: Some(source), ..Target::at(address) };
        target.connect(count).await.unwrap()
    }
}

fn server(dir: &Path) -> Role {
    Role::member(dir, &dir.join("data"), "http", &[])
}

fn gateway(dir: &Path, upstream: u16) -> Role {
    let args =
        [format!("--endpoints=http://127.0.0.1:{upstream}"), format!("--policy={}", dir.join("policy.yaml").display())];
    Role::start_plain(dir, "gateway", &args)
}

/// Sends reads at four times the allowed rate until `end`, using the connections in turns. Returns the number of
/// successful reads.
async fn read_until(connections: Vec<Connection>, end: Instant) -> usize {
    let mut turns = tokio::time::interval(Duration::from_secs_f64(1.0 / (4.0 * RATE)));
    let mut reads = JoinSet::new();
    for connection in connections.iter().cycle().take_while(|_| Instant::now() < end) {
        turns.tick().await;
        let mut client = KvClient::new(connection.clone());
        reads.spawn(async move {
            let read = client.range(RangeRequest { key: "k".into(), ..Default::default() }).await;
            let refused = read.as_ref().err().map(Status::code);
            assert_matches!(refused, None | Some(Code::ResourceExhausted), "{read:?}");
            refused.is_none()
        });
    }
    reads.join_all().await.into_iter().filter(|answered| *answered).count()
}

/// Does the same with JSON requests, each on its own connection.
async fn read_json_until(gateway: &Role, end: Instant) -> usize {
    let mut answered = 0;
    while Instant::now() < end {
        let answer = gateway.ask_plain("/v3/kv/range", r#"{"key":"aw=="}"#).await;
        let is_refused = answer.starts_with("HTTP/1.1 429 ");
        assert!(is_refused || answer.starts_with("HTTP/1.1 200 "), "{answer}");
        answered += usize::from(!is_refused);
    }
    answered
}

/// Checks that the clients got at most what the rule allows since `began`, and at least half of what it allows in
/// [`LASTS`].
fn keeps_to_the_rate(answered: usize, began: Instant) {
    let within = |time: Duration| BURST + RATE * time.as_secs_f64();
    let (least, most) = (within(LASTS) / 2.0, within(began.elapsed()) + 1.0);
    assert!((least..=most).contains(&(answered as f64)), "{answered} answered, {least:.0} to {most:.0} are right");
}

/// How long the clients send requests.
const LASTS: Duration = Duration::from_secs(4);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g11_connections_protocols_and_restarts_cannot_bypass_a_rate_limit() {
    let setup = Setup::new();
    let here = Ipv4Addr::LOCALHOST;
    let connections = setup.connections(here, 16).await;
    let began = Instant::now();
    let by_grpc = read_until(connections, began + LASTS);
    let (by_grpc, by_json) = tokio::join!(by_grpc, read_json_until(&setup.gateway, began + LASTS));
    keeps_to_the_rate(by_grpc + by_json, began);
    assert!(by_json > 0, "both are served");

    // After the restart, the client gets the normal burst, and nothing more.
    let setup = setup.restarted();
    let connections = setup.connections(here, 4).await;
    let began = Instant::now();
    keeps_to_the_rate(read_until(connections, began + LASTS).await, began);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g11_more_connections_do_not_give_a_client_a_larger_share() {
    let setup = Setup::new();
    let many = setup.connections(Ipv4Addr::new(127, 0, 2, 1), 12).await;
    let few = setup.connections(Ipv4Addr::new(127, 0, 2, 2), 2).await;
    let end = Instant::now() + LASTS;
    let (many, few) = tokio::join!(read_until(many, end), read_until(few, end));
    let (less, more) = (many.min(few) as f64, many.max(few) as f64);
    assert!(less >= 0.9 * more, "{many} by twelve connections, {few} by two");
    let log = setup.gateway.log_text();
    let refused: Vec<_> = log.lines().filter(|line| line.contains("refused a request")).collect();
    let tells_of = |client: &str| refused.iter().any(|line| line.contains(client) && line.contains("\"reads\""));
    assert!(refused.len() == 2 && tells_of("ip=127.0.2.1") && tells_of("ip=127.0.2.2"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_that_waits_for_its_rate_is_logged_and_counts_as_queued() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let policy = POLICY.replace("[Range]", "[Watch]").replace("20/s, burst: 20", "1/m, burst: 1");
    std::fs::write(dir.join("policy.yaml"), policy).unwrap();
    let member = server(dir);
    let gateway = gateway(dir, member.port);
    let mut stream = TcpStream::connect(("127.0.0.1", gateway.port)).await.unwrap();
    let creates = r#"{"create_request":{"key":"YQ=="}}"#.repeat(2);
    stream.write_all(request("/v3/watch", &creates).as_bytes()).await.unwrap();
    gateway.wait_for_log("a new watcher waits for the rate of its rule", 10).await;
    gateway.wait_for_page("/forebay/v1/top", r#""queued":1"#).await;
}

fn put(key: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() }
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn txn(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { success, ..Default::default() }
}

/// Returns true if a create succeeded. Otherwise the error must come from the quota.
fn is_created<T>(answer: Result<T, Status>) -> bool {
    let Err(status) = answer else { return true };
    assert!(status.message().starts_with("forebay: quota few"), "{status:?}");
    false
}

/// Tries to create an object by every method. Returns how many succeeded.
async fn create_in_every_way(setup: &Setup, name: &str) -> usize {
    let connection = setup.connections(Ipv4Addr::LOCALHOST, 1).await.remove(0);
    let mut kv = KvClient::new(connection.clone());
    let key = |way: &str| format!("/q/{name}/{way}");
    let mut created = usize::from(is_created(kv.put(put(&key("put"))).await));
    let plain = txn(vec![op(Request::RequestPut(put(&key("txn"))))]);
    created += usize::from(is_created(kv.txn(plain).await));
    let nested = txn(vec![op(Request::RequestPut(put(&key("nested"))))]);
    created += usize::from(is_created(kv.txn(txn(vec![op(Request::RequestTxn(nested))])).await));
    // This compare is always false, so the other branch is executed.
    let never = Compare { key: "/q/none".into(), result: CompareResult::Greater as i32, ..Default::default() };
    let failure = vec![op(Request::RequestPut(put(&key("failure"))))];
    created +=
        usize::from(is_created(kv.txn(TxnRequest { compare: vec![never], failure, ..Default::default() }).await));
    let lease = LeaseClient::new(connection).lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await.unwrap();
    let leased = PutRequest { lease: lease.into_inner().id, ..put(&key("leased")) };
    created += usize::from(is_created(kv.put(leased).await));
    // `/q/json` in base64.
    let answer = setup.gateway.ask_plain("/v3/kv/put", r#"{"key":"L3EvanNvbg==","value":"dg=="}"#).await;
    let is_new = answer.starts_with("HTTP/1.1 200 ");
    assert!(is_new || answer.contains("forebay: quota few"), "{answer}");
    created + usize::from(is_new)
}

async fn count(setup: &Setup) -> usize {
    let connection = setup.connections(Ipv4Addr::new(127, 0, 3, 1), 1).await.remove(0);
    let range = RangeRequest { key: "/q/".into(), range_end: "/q0".into(), count_only: true, ..Default::default() };
    let counted = KvClient::new(connection).range(range).await.unwrap().into_inner();
    usize::try_from(counted.count).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g11_protocols_txns_leases_and_restarts_cannot_bypass_a_quota() {
    let setup = Setup::new();
    assert_eq!(create_in_every_way(&setup, "early").await, 6, "far from the limit all ways are open");
    let mut writers = JoinSet::new();
    for (writer, connection) in setup.connections(Ipv4Addr::LOCALHOST, 8).await.into_iter().enumerate() {
        writers.spawn(async move {
            let (mut client, mut created) = (KvClient::new(connection), 0);
            while is_created(client.put(put(&format!("/q/{writer}/{created}"))).await) {
                created += 1;
            }
            created
        });
    }
    assert_eq!(writers.join_all().await.into_iter().sum::<usize>(), OBJECTS - 6);

    let connection = setup.connections(Ipv4Addr::LOCALHOST, 1).await.remove(0);
    let (mut kv, mut leases) = (KvClient::new(connection.clone()), LeaseClient::new(connection));
    // The key of the JSON request exists by now. So this request is an update, which a quota never refuses.
    assert_eq!(create_in_every_way(&setup, "late").await, 1);
    assert_eq!(count(&setup).await, OBJECTS);

    // Keys with a lease count once, until they are deleted.
    let gone = DeleteRangeRequest { key: "/q/early/".into(), range_end: "/q/early0".into(), ..Default::default() };
    assert_eq!(kv.delete_range(gone).await.unwrap().into_inner().deleted, 5);
    let lease = leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await.unwrap().into_inner().id;
    for turn in 0..6 {
        let leased = PutRequest { lease, ..put(&format!("/q/leased/{turn}")) };
        assert_eq!(is_created(kv.put(leased).await), turn < 5, "{turn}");
    }
    leases.lease_revoke(LeaseRevokeRequest { id: lease }).await.unwrap();
    assert_eq!(create_in_every_way(&setup, "again").await, 6, "five of them new");
    assert_eq!(count(&setup).await, OBJECTS);

    let setup = setup.restarted();
    assert_eq!(create_in_every_way(&setup, "later").await, 1);
    assert_eq!(count(&setup).await, OBJECTS);
}

#[tokio::test]
async fn a_gateway_stores_its_quotas_again_when_they_are_deleted() {
    let setup = Setup::new();
    delete_quotas_twice(setup.dir.path(), &setup.server, &setup.gateway).await;
}

#[tokio::test]
async fn a_member_stores_its_quotas_again_when_they_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("policy.yaml"), POLICY).unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &["--policy=policy.yaml"]);
    delete_quotas_twice(dir.path(), &member, &member).await;
}

#[tokio::test]
async fn a_member_reports_quotas_that_have_replaced_its_own_until_its_file_changes() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("policy.yaml"), POLICY).unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &["--policy=policy.yaml"]);
    let ctl = |words: &str| forebay(dir.path(), &format!("ctl --endpoints=127.0.0.1:{} {words}", member.port)).unwrap();
    member.wait_for_log("quotas are enforced", 60).await;
    let own = ctl("get forebay/quotas/policy --print-value-only");
    ctl(&format!("put forebay/quotas/policy {}", own.trim().replace("few", "other")));
    member.wait_for_page("/metrics", "forebay_admission_policy_is_current 0").await;
    assert!(member.log_text().contains("the cluster enforces other quotas"));

    replace_policy(dir.path(), &format!("{POLICY}\n# again"));
    member.wait_until("it stores its own", async || ctl("get forebay/quotas/policy --print-value-only") == own).await;
    member.wait_for_page("/metrics", "forebay_admission_policy_is_current 1").await;
}

#[tokio::test]
async fn a_member_reports_a_full_quota_and_a_broken_policy_file() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("policy.yaml"), POLICY.replace("objects: 50", "objects: 1")).unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &["--policy=policy.yaml"]);
    forebay(dir.path(), &format!("ctl --endpoints=127.0.0.1:{} put /q/a 1", member.port)).unwrap();
    member.wait_for_page("/metrics", r#"forebay_quota_used{prefix="/q/",quota="few",resource="objects"} 1"#).await;
    member.wait_for_page("/metrics", "forebay_admission_policy_is_current 1").await;
    member.wait_for_page("/forebay/v1/doctor", "few at /q/ uses 1 of 1 objects").await;

    let from_afar = async |path: &str| member.ask_with(path, &[("x-forwarded-for", "10.0.0.1")], "").await;
    let (findings, metrics) = (from_afar("/forebay/v1/doctor").await, from_afar("/metrics").await);
    assert!(findings.contains("quotas are full") && findings.contains("grep -E '^forebay_quota_'"), "{findings}");
    assert!(!findings.contains("/q/") && !metrics.contains("/q/"), "only the operator learns prefixes");

    std::fs::write(dir.path().join("policy.yaml"), "kind: Nothing").unwrap();
    member.wait_for_page("/metrics", "forebay_admission_policy_is_current 0").await;
}

/// Deletes the key with the quotas at `member` twice. Each time, it waits until `storer` has written the key.
async fn delete_quotas_twice(dir: &Path, member: &Role, storer: &Role) {
    let delete = format!("ctl --endpoints=127.0.0.1:{} del forebay/quotas/policy", member.port);
    for _ in 0..2 {
        storer.wait_until("the key is stored", async || forebay(dir, &delete).unwrap().trim() == "1").await;
    }
}
