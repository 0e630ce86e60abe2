//! Compares the errors that clients get while members fail, and how soon: from a member directly, and through a
//! gateway.
//!
//! etcd's times vary by up to an election timeout. So both clients are measured at the same time, on the same cluster.

use std::{
    env, fmt,
    sync::LazyLock,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use forebay_proto::{
    etcdserverpb::{
        AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest, LeaseGrantRequest,
        LeaseKeepAliveRequest, LeaseKeepAliveResponse, MemberRemoveRequest, PutRequest, RangeRequest,
        WatchCreateRequest, WatchRequest, WatchResponse, auth_client::AuthClient, cluster_client::ClusterClient,
        kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient, watch_request::RequestUnion,
    },
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use futures::{
    StreamExt as _,
    future::{join_all, try_join_all},
    stream,
};
use tokio::{
    sync::{mpsc, watch},
    time::{sleep, timeout},
};
use tonic::{
    Code, IntoStreamingRequest, Request, Status, Streaming,
    metadata::{Ascii, MetadataValue},
    transport::Channel,
};

use crate::{
    cluster::{Cluster, LIMIT, once_healthy},
    gateways::Gateway,
    http,
    network::{self, Network},
    peers::Missing,
    target::Kind,
};

/// How a member fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// Its process is killed.
    Killed,
    /// Its process is paused, and its connections stay open.
    Frozen,
    /// It gets SIGTERM.
    Stopping,
    /// It cannot reach other members. Clients can still reach all members.
    CutOff,
}

/// Maximum delay of a gateway's response, compared with a member's.
const LATER_MAX: Duration = Duration::from_millis(500);
/// Additional delay that a busy machine may cause. With `QUIET=1` in the environment there is none.
static SLACK: LazyLock<Duration> =
    LazyLock::new(|| Duration::from_millis(if env::var_os("QUIET").is_some() { 0 } else { 900 }));
/// A call without a response after this time counts as open.
const OPEN: Duration = Duration::from_secs(13);
/// A lock that another client holds.
const TAKEN: &str = "taken";
/// The flags of the two gateways in front of each cluster. Without a mirror, a stream is forwarded to one member and
/// fails with it, like the stream of that member's own client.
const MIRRORS: [&str; 2] = ["--mirror=on", "--mirror=off"];

/// The result of a call.
#[derive(Clone)]
pub struct CallOutcome {
    call: &'static str,
    /// The status; `None` if the call is still open.
    status: Option<Status>,
    after: Duration,
}

impl CallOutcome {
    /// Returns code and text, if the call has ended.
    fn result(&self) -> Option<(Code, &str)> {
        let status = self.status.as_ref()?;
        // A write that waited for a leader ends with "context deadline exceeded", and etcd's lock service passes on a
        // timeout without its code. Clients do not repeat the write in these cases either, so they count as timeouts.
        let is_write = matches!(self.call, "put" | "put without a leader" | "lock");
        let is_cut_off = is_write && status.message() == "context deadline exceeded"
            || self.call == "lock" && status.message() == TIMED_OUT.1;
        Some(if is_cut_off { TIMED_OUT } else { (status.code(), status.message()) })
    }
}

const TIMED_OUT: (Code, &str) = (Code::Unavailable, "etcdserver: request timed out");
const NO_LEADER: (Code, &str) = (Code::Unavailable, "etcdserver: no leader");

impl fmt::Debug for CallOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {:?} after {:?}", self.call, self.result(), self.after)
    }
}

/// Adds the metadata with which a call fails if there is no leader.
fn requiring_a_leader<T>(request: T) -> Request<T> {
    let mut request = Request::new(request);
    request.metadata_mut().insert("hasleader", "true".parse().expect("it is ASCII"));
    request
}

fn create(key: &str) -> WatchRequest {
    let create = WatchCreateRequest { key: key.to_owned().into(), ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

fn put(key: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() }
}

fn get(key: &str, serializable: bool) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), serializable, ..Default::default() }
}

/// One client of a cluster that loses its quorum.
#[derive(Clone)]
struct Client {
    channel: Channel,
    /// Leads to the remaining member only. A waiting lock ends if its own member fails.
    lock_channel: Channel,
    /// The time when the quorum was lost.
    lost: watch::Receiver<Option<Instant>>,
    lease: i64,
}

impl Client {
    /// Waits until the quorum is lost. Returns the time when that happened.
    async fn lost(&self) -> Instant {
        let mut lost = self.lost.clone();
        lost.wait_for(Option::is_some).await.expect("it is lost").expect("it was waited for")
    }

    /// Waits for the end of a call. The time is measured from the loss of the quorum, or from the start of the call if
    /// that was later.
    async fn outcome<T>(&self, name: &'static str, ended: impl Future<Output = Result<T, Status>>) -> CallOutcome {
        let (made, mut ended) = (Instant::now(), std::pin::pin!(ended));
        let late = async {
            let lost = self.lost().await;
            sleep((made.max(lost) + OPEN).duration_since(Instant::now())).await;
        };
        let status = tokio::select! {
            ended = &mut ended => Some(ended.err().unwrap_or_else(|| Status::ok(""))),
            () = late => None,
        };
        CallOutcome { call: name, status, after: made.max(self.lost().await).elapsed() }
    }

    async fn watch(&self, name: &'static str, request: Request<WatchRequest>) -> CallOutcome {
        let request = request.map(|create| stream::iter([create]).chain(stream::pending()));
        let mut client = WatchClient::new(self.channel.clone());
        self.outcome(name, async { end(client.watch(request).await?.into_inner()).await }).await
    }

    /// Opens a keep-alive stream, which renews the lease at this interval or never.
    async fn keep_alive(&self, name: &'static str, interval: Option<Duration>) -> CallOutcome {
        let id = self.lease;
        let renewals = stream::unfold(interval, move |interval| async move {
            let Some(pause) = interval else { return std::future::pending().await };
            sleep(pause).await;
            Some((LeaseKeepAliveRequest { id }, interval))
        });
        let mut client = LeaseClient::new(self.channel.clone());
        let request = requiring_a_leader(renewals.boxed()).into_streaming_request();
        self.outcome(name, async { end(client.lease_keep_alive(request).await?.into_inner()).await }).await
    }

    async fn lock(&self, name: &'static str, channel: &Channel, request: Request<&str>) -> CallOutcome {
        let request = request.map(|lock| LockRequest { name: lock.to_owned().into(), lease: self.lease });
        self.outcome(name, LockClient::new(channel.clone()).lock(request)).await
    }

    /// Calls that are opened before the quorum is lost.
    async fn before(&self) -> Vec<CallOutcome> {
        let (led, any) = (requiring_a_leader(create("k")), Request::new(create("k")));
        let (idle, busy) = (None, Some(Duration::from_millis(500)));
        let (watch, patient, silent, renewing, lock) = tokio::join!(
            self.watch("watch", led),
            self.watch("watch that requires no leader", any),
            self.keep_alive("keep-alive that says nothing", idle),
            self.keep_alive("keep-alive", busy),
            self.lock("waiting lock", &self.lock_channel, Request::new(TAKEN)),
        );
        vec![watch, patient, silent, renewing, lock]
    }

    /// Calls that are sent soon after the loss, and calls that are sent when every member knows about it.
    async fn after(&self) -> Vec<CallOutcome> {
        self.lost().await;
        let kv = || KvClient::new(self.channel.clone());
        let (mut reading, mut stale, mut writing) = (kv(), kv(), kv());
        let soon = async {
            sleep(NOTICED).await;
            tokio::join!(
                self.outcome("get", async { reading.range(get("k", false)).await }),
                self.outcome("serializable get", async { stale.range(get("k", true)).await }),
                self.outcome("put", async { writing.put(put("k")).await }),
                self.lock("lock", &self.channel, Request::new("free")),
            )
        };
        let (mut led, mut stale, mut writing) = (kv(), kv(), kv());
        let later = async {
            // One election timeout, then three more, and one in reserve.
            sleep(Duration::from_secs(6)).await;
            tokio::join!(
                self.watch("new watch", requiring_a_leader(create("k"))),
                self.keep_alive("new keep-alive that says nothing", None),
                self.outcome("get that requires a leader", async {
                    led.range(requiring_a_leader(get("k", false))).await
                }),
                self.outcome("serializable get without a leader", async { stale.range(get("k", true)).await }),
                self.outcome("put without a leader", async { writing.put(put("k")).await }),
                self.lock("lock that requires a leader", &self.channel, requiring_a_leader("free")),
            )
        };
        let (soon, later) = tokio::join!(soon, later);
        <[_; 4]>::from(soon).into_iter().chain(<[_; 6]>::from(later)).collect()
    }
}

/// Reads a stream until it ends.
async fn end<T>(mut responses: Streaming<T>) -> Result<(), Status> {
    while responses.message().await?.is_some() {}
    Ok(())
}

/// The expected results after the quorum was lost. Calls that are not in this list stay open.
const EXPECTED: [(&str, (Code, &str)); 13] = [
    ("watch", NO_LEADER),
    ("keep-alive that says nothing", NO_LEADER),
    ("keep-alive", NO_LEADER),
    ("get", TIMED_OUT),
    ("serializable get", (Code::Ok, "")),
    ("put", TIMED_OUT),
    ("lock", TIMED_OUT),
    ("new watch", NO_LEADER),
    ("new keep-alive that says nothing", NO_LEADER),
    ("get that requires a leader", NO_LEADER),
    ("serializable get without a leader", (Code::Ok, "")),
    ("put without a leader", TIMED_OUT),
    ("lock that requires a leader", NO_LEADER),
];

async fn three(kind: Kind, outage: Outage) -> anyhow::Result<Cluster> {
    match outage {
        Outage::CutOff => {
            network::check_available().map_err(Missing::required)?;
            Cluster::start_in(Network::new(3)?, &[kind; 3], &[]).await
        }
        _ => Cluster::start(&[kind; 3], &[]).await,
    }
}

async fn gateway(cluster: &Cluster, args: &[&str]) -> anyhow::Result<Gateway> {
    let urls: Vec<_> = cluster.members.iter().map(|node| node.url()).collect();
    Gateway::start(&urls, args).await
}

fn connect(gateway: &Gateway) -> anyhow::Result<Channel> {
    Ok(Channel::from_shared(format!("http://{}", gateway.client))?.connect_lazy())
}

fn fail(cluster: &mut Cluster, members: &[usize], outage: Outage) -> anyhow::Result<()> {
    for &member in members {
        match outage {
            Outage::Killed => cluster.kill(member),
            Outage::Frozen => cluster.signal(member, "STOP")?,
            Outage::Stopping => cluster.signal(member, "TERM")?,
            Outage::CutOff => {}
        }
    }
    if outage == Outage::CutOff {
        let network = cluster.network().context("the cluster has a network")?;
        for (from, to) in (0..3).flat_map(|from| (0..3).map(move |to| (from, to))) {
            if from != to && (members.contains(&from) || members.contains(&to)) {
                network.cut(from, to)?;
            }
        }
    }
    Ok(())
}

/// Stops two of three members. The remaining member must return the same errors at the same time, to its own client and
/// to the clients of gateways.
pub async fn quorum(kind: Kind, outage: Outage) -> anyhow::Result<()> {
    let mut cluster = three(kind, outage).await?;
    let gateway = gateway(&cluster, &[MIRRORS[0]]).await?;
    // The remaining member is a follower, so it must notice that the leader is gone.
    let left = (cluster.leader().await? + 1) % 3;
    let mut leases = LeaseClient::new(cluster.members[left].channel.clone());
    for id in 1..=4 {
        leases.lease_grant(LeaseGrantRequest { id, ttl: 600 }).await?;
    }
    LockClient::new(cluster.members[left].channel.clone()).lock(LockRequest { name: TAKEN.into(), lease: 4 }).await?;
    let (losing, lost) = watch::channel(None);
    let pinned =
        Gateway::start(&[cluster.members[left].url()], &["--endpoints-auto-sync-interval=0", MIRRORS[1]]).await?;
    let (direct, pinned) = (cluster.members[left].channel.clone(), connect(&pinned)?);
    let channels = [(direct.clone(), direct), (connect(&gateway)?, pinned.clone()), (pinned.clone(), pinned)];
    let clients = (1..).zip(channels).map(|(lease, (channel, lock_channel))| Client {
        channel,
        lock_channel,
        lost: lost.clone(),
        lease,
    });
    let calls = join_all(clients.map(async |client| {
        let (mut before, after) = tokio::join!(client.before(), client.after());
        before.extend(after);
        before
    }));
    let failing = async {
        sleep(Duration::from_secs(2)).await;
        let others = [(left + 1) % 3, (left + 2) % 3];
        fail(&mut cluster, &others, outage)?;
        // A member that shuts down votes until it has ended.
        for member in others.into_iter().filter(|_| outage == Outage::Stopping) {
            cluster.ended(member).await?;
        }
        losing.send_replace(Some(Instant::now()));
        anyhow::Ok(())
    };
    let calls = async { Ok(calls.await) };
    let (outcome, ()) = timeout(2 * LIMIT, async { tokio::try_join!(calls, failing) }).await??;
    let (direct, through) = outcome.split_first().expect("the first client is the member's");
    let pairs = MIRRORS.iter().zip(through).flat_map(|(mirror, through)| {
        direct.iter().zip(through).map(move |(direct, through)| (mirror, direct, through))
    });
    // If several members still run, each notices the missing leader at a different time.
    let earlier_max = Duration::from_secs(if outage == Outage::CutOff { 2 } else { 1 });
    let mut wrong = Vec::new();
    for (mirror, direct, through) in pairs {
        let expected = EXPECTED.iter().find(|(call, _)| *call == direct.call).map(|(_, result)| *result);
        let is_late = through.after > direct.after + LATER_MAX + *SLACK;
        let is_early = direct.result() == Some(NO_LEADER) && through.after + earlier_max < direct.after;
        // etcd makes a read wait until the read before it has timed out.
        let is_expected =
            |outcome: &CallOutcome| outcome.result() == expected || (outcome.call == "get" && outcome.status.is_none());
        // So the three clients delay each other's get. `read_without_a_quorum` checks its time.
        let is_late = is_late && through.call != "get";
        if !is_expected(direct) || !is_expected(through) || is_late || is_early {
            wrong.push(format!("{direct:?} from the member, {through:?} with {mirror}, expected {expected:?}"));
        }
    }
    ensure!(wrong.is_empty(), "{kind}, two members {outage:?}:\n{}", wrong.join("\n"));
    Ok(())
}

/// Time after which etcd gives up a linearizable read that no quorum confirms.
const READ_TIMEOUT: Duration = Duration::from_secs(7);
/// A policy with one quota, whose usage a gateway counts with linearizable reads.
const QUOTA_POLICY: &str = "apiVersion: forebay.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: outage}
spec:
  quotas:
    - {name: all, prefix: /a/, hard: {objects: 10}}
";

/// Kills two of three members. A get through a gateway must fail as soon as that of a member's only client, although
/// the gateway has reads of its own: it follows the member list, and an operator asks for the usage of a quota.
pub async fn read_without_a_quorum(kind: Kind) -> anyhow::Result<()> {
    let with_mirror = async |mirror: &str| {
        let mut cluster = three(kind, Outage::Killed).await?;
        let policy = cluster.scratch().join("policy.yaml");
        std::fs::write(&policy, QUOTA_POLICY)?;
        let policy = format!("--policy={}", policy.display());
        let gateway = gateway(&cluster, &[mirror, &policy, "--endpoints-auto-sync-interval=1s"]).await?;
        // Starting the gateway asked for `/health`, which causes reads at the members. They must end first.
        sleep(Duration::from_secs(2)).await;
        let left = (cluster.leader().await? + 1) % 3;
        fail(&mut cluster, &[(left + 1) % 3, (left + 2) % 3], Outage::Killed)?;
        while cluster.members[left].status().await?.leader != 0 {
            sleep(Duration::from_millis(50)).await;
        }
        let usage = http::Call::get("/forebay/v1/quota").send(gateway.client).await?.body_text();
        ensure!(usage.contains("\"all\""), "the usage does not name the quota: {usage}");
        let began = Instant::now();
        let result = KvClient::new(connect(&gateway)?).range(get("k", false)).await;
        let outcome = CallOutcome { call: "get", status: result.err(), after: began.elapsed() };
        let is_in_time = outcome.after <= READ_TIMEOUT + LATER_MAX + *SLACK;
        ensure!(outcome.result() == Some(TIMED_OUT) && is_in_time, "{kind}, {mirror}: {outcome:?}");
        Ok(())
    };
    try_join_all(MIRRORS.map(with_mirror)).await.map(drop)
}

/// Time limit for an election. It includes a second election if the first one fails.
const ELECTION_MAX: Duration = Duration::from_secs(5);
/// Calls that a member had not answered when it failed are lost. Calls that are sent after this time must succeed.
const NOTICED: Duration = Duration::from_millis(500);

/// A client of a gateway with an open watch and an open keep-alive stream.
struct StreamingClient {
    channel: Channel,
    /// The ID of its lease, and the name of the key that it writes and watches.
    id: i64,
    renewing: mpsc::UnboundedSender<LeaseKeepAliveRequest>,
    renewed: Streaming<LeaseKeepAliveResponse>,
    events: Streaming<WatchResponse>,
}

impl StreamingClient {
    async fn open(gateway: &Gateway, id: i64) -> anyhow::Result<StreamingClient> {
        let channel = connect(gateway)?;
        let mut leases = LeaseClient::new(channel.clone());
        leases.lease_grant(LeaseGrantRequest { id, ttl: 600 }).await?;
        let (renewing, renewals) = mpsc::unbounded_channel();
        let renewals = tokio_stream::wrappers::UnboundedReceiverStream::new(renewals);
        let renewed = leases.lease_keep_alive(requiring_a_leader(renewals)).await?.into_inner();
        let events = begin_watch(&channel, &id.to_string(), true).await?;
        Ok(StreamingClient { channel, id, renewing, renewed, events })
    }

    /// Makes a call of each kind. All must succeed without delay.
    async fn call_everything(&mut self, round: u32) -> anyhow::Result<()> {
        let StreamingClient { channel, id, renewing, renewed, events } = self;
        let kv = || KvClient::new(channel.clone());
        let (mut reading, mut stale, mut writing) = (kv(), kv(), kv());
        let mut locking = LockClient::new(channel.clone());
        renewing.send(LeaseKeepAliveRequest { id: *id })?;
        let event = async {
            while events.message().await?.context("the watch has ended")?.events.is_empty() {}
            anyhow::Ok(())
        };
        let lock = LockRequest { name: format!("lock-{id}-{round}").into(), lease: *id };
        tokio::try_join!(
            soon("get", async { Ok(reading.range(get("a", false)).await?) }),
            soon("serializable get", async { Ok(stale.range(get("a", true)).await?) }),
            soon("put", async { Ok(writing.put(put(&id.to_string())).await?) }),
            soon("lock", async { Ok(locking.lock(lock).await?) }),
            soon("watch", event),
            soon("keep-alive", async { renewed.message().await?.context("the stream has ended") }),
        )?;
        Ok(())
    }
}

async fn begin_watch(channel: &Channel, key: &str, needs_leader: bool) -> anyhow::Result<Streaming<WatchResponse>> {
    let creates = stream::iter([create(key)]).chain(stream::pending());
    let watching = if needs_leader { requiring_a_leader(creates) } else { tonic::Request::new(creates) };
    let mut events = WatchClient::new(channel.clone()).watch(watching).await?.into_inner();
    ensure!(events.message().await?.is_some_and(|created| created.created), "a watch begins");
    Ok(events)
}

/// Time that a gateway may take to end the streams that it has forwarded to an unusable member.
const MOVED: Duration = Duration::from_millis(2500);

/// Waits until a forwarded watch gets an event, or ends with an error after which clients resume it.
async fn event_or_resumable_end(mut events: Streaming<WatchResponse>) -> anyhow::Result<()> {
    match events.message().await {
        Ok(response) => ensure!(response.is_some_and(|response| !response.events.is_empty()), "it ends silently"),
        Err(status) => ensure!(status.code() == Code::Unavailable && status.message() != NO_LEADER.1, "{status}"),
    }
    Ok(())
}

/// Stops one of three members. Clients of gateways in front of them must not notice, except during the election of a
/// new leader. After that, no call may take longer than usual.
pub async fn one_of_three(kind: Kind, outage: Outage, is_leader: bool) -> anyhow::Result<()> {
    let mut cluster = three(kind, outage).await?;
    let (mirrored, forwarding) = (gateway(&cluster, &[MIRRORS[0]]).await?, gateway(&cluster, &[MIRRORS[1]]).await?);
    let leader = cluster.leader().await?;
    let (victim, other) = if is_leader { (leader, (leader + 1) % 3) } else { ((leader + 1) % 3, leader) };
    let early = StreamingClient::open(&mirrored, 1).await?;
    sleep(Duration::from_secs(2)).await;
    // The members take turns, so each gets some of these streams. They need no leader, so only the gateway ends them.
    let channel = connect(&forwarding)?;
    let forwarded = try_join_all((0..6).map(|_| begin_watch(&channel, "2", false))).await?;

    let victim_id = cluster.members[victim].id().await?;
    fail(&mut cluster, &[victim], outage)?;
    if is_leader {
        let began = Instant::now();
        // A leader that stops accepts writes until it hands over.
        while outage == Outage::Stopping && cluster.members[other].status().await?.leader == victim_id {
            ensure!(began.elapsed() < ELECTION_MAX, "the leader does not hand over");
            sleep(Duration::from_millis(20)).await;
        }
        while !matches!(timeout(Duration::from_secs(1), cluster.members[other].put("elected", "")).await, Ok(Ok(_))) {
            ensure!(began.elapsed() < ELECTION_MAX, "nobody takes over");
        }
    }
    // A disconnected member trusts its leader for up to two election timeouts.
    sleep(if outage == Outage::CutOff { NOTICED + Duration::from_secs(2) } else { NOTICED }).await;
    let ends = try_join_all(forwarded.into_iter().map(event_or_resumable_end));
    let forwarded = tokio::spawn(timeout(MOVED + *SLACK, ends));
    let mut clients = [early, soon("new streams", StreamingClient::open(&forwarding, 2)).await?];
    for round in 0..9 {
        let calls = clients.iter_mut().zip(MIRRORS).map(async |(client, mirror)| {
            let case = format!("{kind}, {outage:?}, the leader: {is_leader}, {mirror}, round {round}");
            client.call_everything(round).await.context(case)
        });
        try_join_all(calls).await?;
        sleep(Duration::from_millis(100)).await;
    }
    forwarded.await?.context("a forwarded watch hangs")?.context("a forwarded watch")?;
    if outage == Outage::Stopping {
        let began = Instant::now();
        while cluster.exit(victim)?.is_none() {
            // etcd waits seven seconds for open streams.
            ensure!(began.elapsed() < Duration::from_secs(3), "the member waits for the gateway");
            sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}

/// Flags with which a busy machine is no reason for an election.
const CALM: &[&str] = &["--heartbeat-interval=300", "--election-timeout=3000"];

/// Adds a member and removes a running follower while clients write and read through a gateway. No call may fail. The
/// gateway is given only that follower, so it must find the other members in the member list. Streams that require a
/// leader must stay open, although no member of the gateway's first list is left.
pub async fn replace_a_follower(kind: Kind) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(&[kind; 3], CALM).await?;
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % 3;
    let id = cluster.members[follower].id().await?;
    let gateway = Gateway::start(&[cluster.members[follower].url()], &[]).await?;
    let client = GatewayClient { channel: connect(&gateway)?, token: None };
    let mut early = StreamingClient::open(&gateway, 1).await?;
    let changing = async {
        cluster.join(leader, kind, false).await?;
        // The gateway reads the member list every five seconds.
        sleep(Duration::from_secs(8)).await;
        client.remove(id).await?;
        cluster.ended(follower).await?;
        // After three seconds without a reachable member, a gateway ends the streams that require a leader.
        sleep(Duration::from_secs(6)).await;
        Ok(())
    };
    client.write_and_read_during(changing).await?;
    early.call_everything(0).await.context("streams from before the change")?;
    StreamingClient::open(&gateway, 2).await?.call_everything(0).await.context("streams from after the change")
}

/// Removes the running leader of a cluster with auth enabled, while clients write and read through a gateway. No call
/// may fail.
pub async fn remove_the_leader(kind: Kind) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(&[kind; 3], CALM).await?;
    let leader = cluster.leader().await?;
    let id = cluster.members[leader].id().await?;
    let gateway = gateway(&cluster, &[]).await?;
    let token = enable_auth(cluster.members[leader].channel.clone()).await?.parse()?;
    // A follower ignores tokens until it has enabled auth. A linearizable read waits for that, and is then refused.
    join_all(cluster.running().map(|member| member.get("k", false))).await;
    let client = GatewayClient { channel: connect(&gateway)?, token: Some(token) };
    let removing = async {
        // etcd removes no member until the others have been connected for five seconds.
        sleep(Duration::from_secs(6)).await;
        client.remove(id).await?;
        cluster.ended(leader).await?;
        // A lost write would time out within this time.
        sleep(Duration::from_secs(12)).await;
        Ok(())
    };
    client.write_and_read_during(removing).await
}

/// Gives a gateway the member of another cluster as its second endpoint. Every write must reach the first cluster.
pub async fn beside_another_cluster(kind: Kind) -> anyhow::Result<()> {
    let kinds = [kind];
    let (ours, other) = tokio::try_join!(Cluster::start(&kinds, &[]), Cluster::start(&kinds, &[]))?;
    let urls = [ours.members[0].url(), other.members[0].url()];
    let write = async |mirror: &str, login: &[&str], token: Option<MetadataValue<Ascii>>| {
        let gateway = Gateway::start(&urls, &[&[mirror], login].concat()).await?;
        let client = GatewayClient { channel: connect(&gateway)?, token };
        let (mut through, mut direct) = (KvClient::new(client.channel.clone()), ours.members[0].kv());
        for n in 0..20 {
            let key = format!("{mirror}/{}/{n}", client.token.is_some());
            through.put(client.request(put(&key))).await.with_context(|| key.clone())?;
            let found = direct.range(client.request(get(&key, false))).await?.into_inner();
            ensure!(found.count == 1, "{kind}: {key} was written to the other cluster");
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    };
    for mirror in MIRRORS {
        write(mirror, &[], None).await?;
    }
    // With auth, members no longer return their status to the gateway's health checks.
    enable_auth(other.members[0].channel.clone()).await?;
    let token: MetadataValue<Ascii> = enable_auth(ours.members[0].channel.clone()).await?.parse()?;
    let password = ours.scratch().join("password");
    std::fs::write(&password, "root")?;
    let password = format!("--upstream-password-file={}", password.display());
    for mirror in MIRRORS {
        write(mirror, &["--upstream-user=root", &password], Some(token.clone())).await?;
    }
    Ok(())
}

/// A client of a gateway, with its token if auth is enabled.
struct GatewayClient {
    channel: Channel,
    token: Option<MetadataValue<Ascii>>,
}

impl GatewayClient {
    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    async fn remove(&self, id: u64) -> anyhow::Result<()> {
        let mut members = ClusterClient::new(self.channel.clone());
        let remove = async || members.member_remove(self.request(MemberRemoveRequest { id })).await;
        once_healthy(remove).await.map(drop).context("the removal failed")
    }

    /// Writes and reads four keys in a loop until `change` is done. Returns the first failure of either.
    async fn write_and_read_during(&self, change: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
        let write_and_read = async |key: &str| -> anyhow::Result<()> {
            let mut kv = KvClient::new(self.channel.clone());
            loop {
                kv.put(self.request(put(key))).await?;
                kv.range(self.request(get(key, false))).await?;
            }
        };
        tokio::select! {
            failed = try_join_all(["a", "b", "c", "d"].map(write_and_read)) => failed.map(drop),
            changed = change => changed,
        }
    }
}

/// Enables auth, and returns a token of root.
async fn enable_auth(channel: Channel) -> anyhow::Result<String> {
    let (mut auth, root) = (AuthClient::new(channel), || "root".to_owned());
    auth.user_add(AuthUserAddRequest { name: root(), password: root(), ..Default::default() }).await?;
    auth.user_grant_role(AuthUserGrantRoleRequest { user: root(), role: root() }).await?;
    auth.auth_enable(AuthEnableRequest {}).await?;
    Ok(auth.authenticate(AuthenticateRequest { name: root(), password: root() }).await?.into_inner().token)
}

/// Returns the result of a call, which must not be delayed.
async fn soon<T>(name: &'static str, call: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let began = Instant::now();
    let answered = timeout(LATER_MAX + *SLACK, call).await.context(name)?;
    answered.with_context(|| format!("{name} after {:?}", began.elapsed()))
}
