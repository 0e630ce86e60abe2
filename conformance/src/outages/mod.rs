//! Compares the errors that clients get while members fail, and how soon: from a member directly, and through a
//! gateway.
//!
//! etcd's times vary by up to an election timeout. So both clients are measured at the same time, on the same cluster.
//! The submodules contain the scenarios, and this file has what they share.

pub mod membership;
pub mod one_member;
pub mod quorum;

use std::{
    env,
    sync::LazyLock,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use forebay_proto::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, RangeRequest, WatchCreateRequest,
        WatchRequest, WatchResponse, kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use futures::{StreamExt as _, stream};
use rustix::process::Signal;
use tokio::{sync::mpsc, time::timeout};
use tonic::{Code, Request, Streaming, transport::Channel};

use crate::{
    cluster::Cluster,
    gateways::Gateway,
    network::{self, Network},
    peers::Missing,
    target::TargetKind,
};

/// The way in which a member fails.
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
const GATEWAY_DELAY_MAX: Duration = Duration::from_millis(500);
/// Additional delay that a busy machine may cause. With `QUIET=1` in the environment there is none.
static SLACK: LazyLock<Duration> =
    LazyLock::new(|| Duration::from_millis(if env::var_os("QUIET").is_some() { 0 } else { 900 }));
/// Calls that a member had not answered when it failed are lost. Calls that are sent after this time must succeed.
const DETECTION_TIME: Duration = Duration::from_millis(500);
const NO_LEADER: (Code, &str) = (Code::Unavailable, "etcdserver: no leader");
/// The flags of the two gateways in front of each cluster. Without a mirror, a stream is forwarded to one member and
/// fails with it, like the stream of that member's own client.
const MIRRORS: [&str; 2] = ["--mirror=on", "--mirror=off"];

/// Adds the metadata with which a call fails if there is no leader.
fn requiring_a_leader<T>(request: T) -> Request<T> {
    let mut request = Request::new(request);
    request.metadata_mut().insert("hasleader", "true".parse().expect("it is ASCII"));
    request
}

fn create_watch(key: &str) -> WatchRequest {
    let create = WatchCreateRequest { key: key.to_owned().into(), ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

fn put(key: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() }
}

fn get(key: &str, serializable: bool) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), serializable, ..Default::default() }
}

async fn start_cluster(kind: TargetKind, outage: Outage) -> anyhow::Result<Cluster> {
    match outage {
        Outage::CutOff => {
            network::check_available().map_err(Missing::required)?;
            Cluster::start_in(Network::new(3)?, &[kind; 3], &[]).await
        }
        _ => Cluster::start(&[kind; 3], &[]).await,
    }
}

async fn start_gateway(cluster: &Cluster, args: &[&str]) -> anyhow::Result<Gateway> {
    Gateway::start(&cluster.urls(), args).await
}

fn fail(cluster: &mut Cluster, members: &[usize], outage: Outage) -> anyhow::Result<()> {
    for &member in members {
        match outage {
            Outage::Killed => cluster.kill(member),
            Outage::Frozen => cluster.signal(member, Signal::STOP)?,
            Outage::Stopping => cluster.signal(member, Signal::TERM)?,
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
        let channel = gateway.channel();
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
            without_delay("get", async { Ok(reading.range(get("a", false)).await?) }),
            without_delay("serializable get", async { Ok(stale.range(get("a", true)).await?) }),
            without_delay("put", async { Ok(writing.put(put(&id.to_string())).await?) }),
            without_delay("lock", async { Ok(locking.lock(lock).await?) }),
            without_delay("watch", event),
            without_delay("keep-alive", async { renewed.message().await?.context("the stream has ended") }),
        )?;
        Ok(())
    }
}

async fn begin_watch(channel: &Channel, key: &str, needs_leader: bool) -> anyhow::Result<Streaming<WatchResponse>> {
    let creates = stream::iter([create_watch(key)]).chain(stream::pending());
    let watching = if needs_leader { requiring_a_leader(creates) } else { tonic::Request::new(creates) };
    let mut events = WatchClient::new(channel.clone()).watch(watching).await?.into_inner();
    ensure!(events.message().await?.is_some_and(|created| created.created), "a watch begins");
    Ok(events)
}

/// Returns the result of a call, which must not be delayed.
async fn without_delay<T>(name: &'static str, call: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let began = Instant::now();
    let answered = timeout(GATEWAY_DELAY_MAX + *SLACK, call).await.context(name)?;
    answered.with_context(|| format!("{name} after {:?}", began.elapsed()))
}
