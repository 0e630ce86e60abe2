//! Clusters of several processes. Each member is either Forebay or real etcd.
//!
//! This file creates a [`Cluster`]. The submodules contain the operations on it.

mod consensus;
mod member;
mod membership;
mod processes;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use tempfile::TempDir;
use tonic::transport::Endpoint;

pub use self::member::ClusterMember;
pub(crate) use self::membership::retry_while_unhealthy;
use crate::{
    faulty_proxy::{FaultyProxy, NetworkFaults, SharedFaults},
    network::Network,
    target::{TargetKind, data_dir, free_addresses},
};

/// Time limit for each wait on a cluster.
pub const LIMIT: Duration = Duration::from_secs(30);

/// Flags with long election timeouts, so that a busy machine does not cause elections.
pub const SLOW_ELECTIONS: &[&str] = &["--heartbeat-interval=300", "--election-timeout=3000"];

/// Several members. Their processes are killed when the value is dropped.
#[derive(Debug)]
pub struct Cluster {
    /// The members in the order in which they were added. Methods identify a member by its index here.
    pub members: Vec<ClusterMember>,
    /// Flags of every member.
    args: Vec<String>,
    /// Additional flags of our own members.
    server_args: Vec<String>,
    added: usize,
    // The network and the folder are dropped after the processes that use them.
    network: Option<Network>,
    /// Delays and losses between members, if they are simulated.
    faults: Option<SharedFaults>,
    dir: TempDir,
}

impl Cluster {
    /// Starts a cluster with one member for each entry of `kinds`, and waits until it serves. All members get `args`.
    pub async fn start(kinds: &[TargetKind], args: &[&str]) -> anyhow::Result<Cluster> {
        Cluster::new(None, None, kinds, args)?.start_members().await
    }

    /// Like [`Cluster::start`], with each member in its own network namespace.
    pub async fn start_in(network: Network, kinds: &[TargetKind], args: &[&str]) -> anyhow::Result<Cluster> {
        Cluster::new(Some(network), None, kinds, args)?.start_members().await
    }

    /// Like [`Cluster::start`], with this one-way delay between any two members.
    pub async fn start_with_delay(delay: Duration, kinds: &[TargetKind], args: &[&str]) -> anyhow::Result<Cluster> {
        Cluster::start_with_faults(
            &SharedFaults::new(NetworkFaults { delay, ..NetworkFaults::default() }, 0),
            kinds,
            args,
        )
        .await
    }

    /// Like [`Cluster::start`], with these faults in the traffic between members.
    pub async fn start_with_faults(
        faults: &SharedFaults,
        kinds: &[TargetKind],
        args: &[&str],
    ) -> anyhow::Result<Cluster> {
        Cluster::new(None, Some(faults.clone()), kinds, args)?.start_members().await
    }

    async fn start_members(mut self) -> anyhow::Result<Cluster> {
        for member in 0..self.members.len() {
            self.spawn(member)?;
        }
        self.wait_until_serving().await?;
        Ok(self)
    }

    /// Creates a cluster without starting its members.
    pub fn unstarted(kinds: &[TargetKind]) -> anyhow::Result<Cluster> {
        Cluster::new(None, None, kinds, &[])
    }

    fn new(
        network: Option<Network>,
        faults: Option<SharedFaults>,
        kinds: &[TargetKind],
        args: &[&str],
    ) -> anyhow::Result<Cluster> {
        let dir = TempDir::with_prefix("conformance-cluster-")?;
        let args = args.iter().map(|arg| (*arg).to_owned()).collect();
        let mut cluster =
            Cluster { members: Vec::new(), args, server_args: Vec::new(), added: 0, network, faults, dir };
        for kind in kinds {
            let node = cluster.new_member(*kind)?;
            cluster.members.push(node);
        }
        let initial = cluster.initial_cluster();
        for member in &mut cluster.members {
            member.initial_cluster.clone_from(&initial);
        }
        Ok(cluster)
    }

    /// Adds a member that only a later [`Cluster::restore`] makes known to the others.
    pub fn add_unstarted(&mut self, kind: TargetKind) -> anyhow::Result<()> {
        let member = self.new_member(kind)?;
        self.members.push(member);
        Ok(())
    }

    /// Sets additional flags for the Forebay members that are started from now on.
    pub fn set_server_args(&mut self, args: &[&str]) {
        self.server_args = args.iter().map(|arg| (*arg).to_owned()).collect();
    }

    /// Returns the network namespaces, if the cluster was started with [`Cluster::start_in`].
    pub fn network(&self) -> Option<&Network> {
        self.network.as_ref()
    }

    fn new_member(&mut self, kind: TargetKind) -> anyhow::Result<ClusterMember> {
        let [client, peer] = match &self.network {
            Some(network) => network.member_addresses(self.added)?,
            None => free_addresses()?,
        };
        self.added += 1;
        let proxy = self.faults.clone().map(|faults| FaultyProxy::to(peer, faults)).transpose()?;
        let channel = Endpoint::from_shared(format!("http://{client}"))?.connect_timeout(LIMIT).connect_lazy();
        let name = format!("m{}", self.added);
        Ok(ClusterMember {
            kind,
            name,
            client,
            peer,
            proxy,
            initial_cluster: String::new(),
            is_joining: false,
            is_removed: false,
            process: None,
            channel,
        })
    }

    fn initial_cluster(&self) -> String {
        let entries = self.members.iter().filter(|node| !node.is_removed);
        let entries = entries.map(|node| format!("{}=http://{}", node.name, node.advertised_peer()));
        entries.collect::<Vec<_>>().join(",")
    }

    /// Returns a member's data directory.
    pub fn data_dir(&self, member: usize) -> PathBuf {
        data_dir(&self.dir.path().join(&self.members[member].name))
    }

    /// Returns a folder for the test's own files.
    pub fn scratch(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the client URLs of all members.
    pub fn urls(&self) -> Vec<String> {
        self.members.iter().map(ClusterMember::url).collect()
    }

    /// Returns the running members.
    pub fn running(&self) -> impl Iterator<Item = &ClusterMember> {
        self.members.iter().filter(|node| node.is_running())
    }
}
