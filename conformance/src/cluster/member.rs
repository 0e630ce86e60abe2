//! One member of a cluster, and the requests that tests send to it.

use std::{net::SocketAddr, time::Duration};

use anyhow::Context as _;
use forebay_loadtest::process::peak_anonymous_of;
use forebay_proto::etcdserverpb::{
    HashKvRequest, HashKvResponse, MoveLeaderRequest, PutRequest, RangeRequest, RangeResponse, StatusRequest,
    StatusResponse, cluster_client::ClusterClient, kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use tonic::{Status, transport::Channel};

use crate::{faulty_proxy::FaultyProxy, process::Process, target::TargetKind};

/// One member.
#[derive(Debug)]
pub struct ClusterMember {
    /// The program that runs now.
    pub kind: TargetKind,
    pub(super) name: String,
    pub(super) client: SocketAddr,
    pub(crate) peer: SocketAddr,
    /// The proxy through which other members connect, if network faults are simulated.
    pub(super) proxy: Option<FaultyProxy>,
    pub(super) initial_cluster: String,
    pub(super) is_joining: bool,
    /// A removed member is left out of the `--initial-cluster` of later members.
    pub(super) is_removed: bool,
    pub(super) process: Option<Process>,
    /// The client connection to the member.
    pub channel: Channel,
}

impl ClusterMember {
    /// Returns a client of the member's KV service.
    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Returns a client of the member's Maintenance service.
    pub fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel.clone())
    }

    /// Returns the member's own status.
    pub async fn status(&self) -> Result<StatusResponse, Status> {
        let mut client = self.maintenance();
        Ok(client.status(StatusRequest {}).await?.into_inner())
    }

    /// Returns the member ID.
    pub async fn id(&self) -> anyhow::Result<u64> {
        Ok(self.status().await?.header.context("a status has a header")?.member_id)
    }

    /// Puts a key through this member, and returns the revision.
    pub async fn put(&self, key: &str, value: &str) -> Result<i64, Status> {
        let put = PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() };
        Ok(self.kv().put(put).await?.into_inner().header.unwrap_or_default().revision)
    }

    /// Asks this leader to transfer leadership. If the follower is too slow, the leader gives up without a response.
    pub async fn hand_over(&self, target_id: u64) -> anyhow::Result<()> {
        let mut client = self.maintenance();
        tokio::time::timeout(Duration::from_secs(3), client.move_leader(MoveLeaderRequest { target_id })).await??;
        Ok(())
    }

    /// Reads a key through this member.
    pub async fn get(&self, key: &str, serializable: bool) -> Result<RangeResponse, Status> {
        let range = RangeRequest { key: key.to_owned().into(), serializable, ..Default::default() };
        Ok(self.kv().range(range).await?.into_inner())
    }

    /// Returns the hash of the member's keys at a revision.
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, Status> {
        let mut client = self.maintenance();
        Ok(client.hash_kv(HashKvRequest { revision }).await?.into_inner())
    }

    /// Returns a client of the member's Cluster service.
    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    /// Returns the address that other members connect to.
    pub(super) fn advertised_peer(&self) -> SocketAddr {
        self.proxy.as_ref().map_or(self.peer, |proxy| proxy.address)
    }

    /// Returns the member's client URL.
    pub fn url(&self) -> String {
        format!("http://{}", self.client)
    }

    /// Returns true if the process should be running.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Returns the most anonymous memory that the process has had, in bytes.
    pub fn peak_anonymous_memory(&self) -> anyhow::Result<u64> {
        peak_anonymous_of(self.process.as_ref().context("the member does not run")?.id())
    }

    /// Returns the end of the log.
    pub fn log(&self) -> String {
        self.process.as_ref().map_or_else(String::new, Process::log)
    }
}
