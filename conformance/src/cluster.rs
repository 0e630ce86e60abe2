//! Clusters of several processes. Each member is either Forebay or real etcd.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitStatus,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use forebay_proto::{
    Error,
    etcdserverpb::{
        HashKvRequest, HashKvResponse, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MoveLeaderRequest,
        PutRequest, RangeRequest, RangeResponse, StatusRequest, StatusResponse, cluster_client::ClusterClient,
        kv_client::KvClient, maintenance_client::MaintenanceClient,
    },
};
use tempfile::TempDir;
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

use crate::{
    faulty_proxy::{FaultyProxy, NetworkFaults, SharedFaults},
    network::Network,
    process::Process,
    target::{TargetKind, data_dir, free_addresses, named_command},
    tools::Tool,
};

/// How long the members of a cluster may take to agree on anything.
pub const LIMIT: Duration = Duration::from_secs(30);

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

/// One member.
#[derive(Debug)]
pub struct ClusterMember {
    /// The program that runs now.
    pub kind: TargetKind,
    name: String,
    client: SocketAddr,
    pub(crate) peer: SocketAddr,
    /// The proxy through which other members connect, if network faults are simulated.
    proxy: Option<FaultyProxy>,
    initial_cluster: String,
    is_joining: bool,
    /// A removed member is left out of the `--initial-cluster` of later members.
    is_removed: bool,
    process: Option<Process>,
    /// The client connection to the member.
    pub channel: Channel,
}

impl ClusterMember {
    /// Returns a client of the member's KV service.
    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Returns the member's own status.
    pub async fn status(&self) -> Result<StatusResponse, Status> {
        let mut client = MaintenanceClient::new(self.channel.clone());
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
        let mut client = MaintenanceClient::new(self.channel.clone());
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
        let mut client = MaintenanceClient::new(self.channel.clone());
        Ok(client.hash_kv(HashKvRequest { revision }).await?.into_inner())
    }

    /// Returns a client of the member's Cluster service.
    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    /// Returns the address that other members connect to.
    fn advertised_peer(&self) -> SocketAddr {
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

    /// Returns the end of the log.
    pub fn log(&self) -> String {
        self.process.as_ref().map_or_else(String::new, Process::log)
    }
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
    pub fn unstarted(kinds: &[TargetKind], args: &[&str]) -> anyhow::Result<Cluster> {
        Cluster::new(None, None, kinds, args)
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

    /// Starts a member on its current data directory, and does not wait.
    pub fn spawn(&mut self, member: usize) -> anyhow::Result<()> {
        self.spawn_with(member, &[])
    }

    /// Like [`Cluster::spawn`], with additional environment variables.
    pub fn spawn_with(&mut self, member: usize, variables: &[(&str, &str)]) -> anyhow::Result<()> {
        let node = &mut self.members[member];
        let dir = self.dir.path().join(&node.name);
        std::fs::create_dir_all(&dir)?;
        let mut command = named_command(node.kind, &node.name, &dir, node.client, node.peer)?;
        // This overrides the earlier value of the flag.
        command.args(["--initial-advertise-peer-urls", &format!("http://{}", node.advertised_peer())]);
        command.args(["--initial-cluster", &node.initial_cluster]);
        command.args(["--initial-cluster-state", if node.is_joining { "existing" } else { "new" }]);
        command.args(&self.args);
        if node.kind == TargetKind::Server {
            command.args(&self.server_args);
        }
        if let Some(network) = &self.network {
            command = network.inside(member, &command);
        }
        command.envs(variables.iter().copied());
        node.process = Some(Process::spawn(command, node.client, dir.join("log"))?);
        Ok(())
    }

    /// Waits until all running members serve clients.
    pub async fn wait_until_serving(&mut self) -> anyhow::Result<()> {
        for node in &mut self.members {
            if let Some(process) = &mut node.process {
                process.wait_until_serving().await?;
            }
        }
        Ok(())
    }

    /// Returns a member's data directory.
    pub fn data_dir(&self, member: usize) -> PathBuf {
        data_dir(&self.dir.path().join(&self.members[member].name))
    }

    /// Ends a member with SIGKILL.
    pub fn kill(&mut self, member: usize) {
        if let Some(mut process) = self.members[member].process.take() {
            process.kill();
        }
    }

    /// Sends a signal to a member.
    pub fn signal(&self, member: usize, signal: &str) -> anyhow::Result<()> {
        self.members[member].process.as_ref().context("it runs")?.signal(signal)
    }

    /// Returns a member's exit status, if it has exited.
    pub fn exit(&mut self, member: usize) -> anyhow::Result<Option<ExitStatus>> {
        let node = &mut self.members[member];
        let status = node.process.as_mut().context("it runs")?.exit()?;
        if status.is_some() {
            node.process = None;
        }
        Ok(status)
    }

    /// Leaves a removed member out of the `--initial-cluster` of later members.
    pub fn mark_removed(&mut self, member: usize) {
        self.members[member].is_removed = true;
    }

    /// Sends SIGTERM to a member, and waits until it has exited.
    pub async fn stop(&mut self, member: usize) -> anyhow::Result<()> {
        let mut process = self.members[member].process.take().context("it runs")?;
        process.terminate().await
    }

    /// Waits until a member exits by itself. Returns true if its exit status is 0.
    pub async fn wait_for_exit(&mut self, member: usize) -> anyhow::Result<bool> {
        let mut process = self.members[member].process.take().context("it runs")?;
        Ok(process.wait_for_exit().await?.success())
    }

    /// Waits until a member has refused to start, and returns the end of its log.
    pub async fn wait_for_refusal(&mut self, member: usize) -> anyhow::Result<String> {
        let mut process = self.members[member].process.take().context("it runs")?;
        ensure!(!process.wait_for_exit().await?.success(), "the member ended and called it a success");
        Ok(process.log())
    }

    /// Restarts a stopped member as this kind, and waits until it serves.
    pub async fn restart_as(&mut self, member: usize, kind: TargetKind) -> anyhow::Result<()> {
        self.members[member].kind = kind;
        self.spawn(member)?;
        self.wait_until_serving().await
    }

    /// Kills all members, restarts those that were not removed as this kind, and waits until they serve.
    pub async fn start_all_as(&mut self, kind: TargetKind) -> anyhow::Result<()> {
        for member in 0..self.members.len() {
            self.kill(member);
            if !self.members[member].is_removed {
                self.members[member].kind = kind;
                self.spawn(member)?;
            }
        }
        self.wait_until_serving().await
    }

    /// Kills all members, and restores their data directories from a snapshot. They then form a new cluster.
    pub fn restore(&mut self, snapshot: &Path, tool: &Tool) -> anyhow::Result<()> {
        let initial = self.initial_cluster();
        for member in 0..self.members.len() {
            self.kill(member);
            if self.members[member].is_removed {
                continue;
            }
            let data = self.data_dir(member);
            std::fs::remove_dir_all(&data)?;
            let node = &mut self.members[member];
            (node.initial_cluster, node.is_joining) = (initial.clone(), false);
            let url = format!("http://{}", node.advertised_peer());
            let [snapshot, data] = [snapshot, &data].map(|path| path.to_str().expect("the path is text"));
            tool.run(&[
                "snapshot",
                "restore",
                snapshot,
                "--data-dir",
                data,
                "--name",
                &node.name,
                "--initial-cluster",
                &initial,
                "--initial-advertise-peer-urls",
                &url,
            ])?;
        }
        Ok(())
    }

    /// Returns a folder for the test's own files.
    pub fn scratch(&self) -> &Path {
        self.dir.path()
    }

    /// Adds a member through member `by`, starts it, and waits until it serves. Returns its index.
    pub async fn join(&mut self, by: usize, kind: TargetKind, is_learner: bool) -> anyhow::Result<usize> {
        let mut node = self.new_member(kind)?;
        let add = MemberAddRequest { peer_ur_ls: vec![format!("http://{}", node.advertised_peer())], is_learner };
        // A cluster refuses the change until all members have been connected for five seconds.
        let began = Instant::now();
        let ask = async || tokio::time::timeout(LIMIT, self.members[by].cluster().member_add(add.clone())).await;
        while let Err(status) = ask().await.context("the member does not answer MemberAdd")? {
            ensure!(began.elapsed() < LIMIT, "no member can be added: {status}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        // A new etcd takes the member list from any member, and ends if it is not in it.
        let added_at = self.members[by].status().await?.raft_index;
        for member in self.running() {
            let has_applied = async |_: &Cluster| Ok(member.status().await?.raft_applied_index >= added_at);
            self.wait("all members to know the new one", has_applied).await?;
        }
        node.is_joining = true;
        self.members.push(node);
        let member = self.members.len() - 1;
        let initial = self.initial_cluster();
        self.members[member].initial_cluster = initial;
        self.spawn(member)?;
        if is_learner {
            // A learner does not answer health checks, but it answers Status.
            self.wait("the learner to answer", async |cluster| Ok(cluster.members[member].status().await?.is_learner))
                .await?;
        } else {
            self.wait_until_serving().await?;
        }
        Ok(member)
    }

    /// Removes a member through member `by`. The indexes of members do not change.
    pub async fn remove(&self, by: usize, id: u64) -> Result<(), Status> {
        let mut members = self.members[by].cluster();
        retry_while_unhealthy(async || members.member_remove(MemberRemoveRequest { id }).await).await.map(drop)
    }

    /// Removes a stopped member through member `by`, and marks it as removed.
    pub async fn remove_stopped(&mut self, by: usize, member: usize, id: u64) -> anyhow::Result<()> {
        self.remove(by, id).await?;
        self.mark_removed(member);
        Ok(())
    }

    /// Makes a learner a voter once it is ready.
    pub async fn promote(&self, by: usize, id: u64) -> anyhow::Result<()> {
        let began = Instant::now();
        while let Err(status) = self.members[by].cluster().member_promote(MemberPromoteRequest { id }).await {
            ensure!(began.elapsed() < LIMIT, "the learner is not promoted: {status}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Polls `until` until it returns true, and retries after errors. `what` describes the condition in the timeout
    /// error.
    pub async fn wait(&self, what: &str, until: impl AsyncFn(&Cluster) -> anyhow::Result<bool>) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let last = until(self).await;
            if matches!(last, Ok(true)) {
                return Ok(());
            }
            if began.elapsed() > LIMIT {
                let logs = self.members.iter().map(|node| format!("{} ({}):\n{}", node.name, node.kind, node.log()));
                bail!("waited too long for {what}: {last:?}\n{}", logs.collect::<Vec<_>>().join("\n"));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns the client URLs of all members.
    pub fn urls(&self) -> Vec<String> {
        self.members.iter().map(ClusterMember::url).collect()
    }

    /// Returns the running members.
    pub fn running(&self) -> impl Iterator<Item = &ClusterMember> {
        self.members.iter().filter(|node| node.is_running())
    }

    /// Waits until all running members report the same leader, and returns its index.
    pub async fn leader(&self) -> anyhow::Result<usize> {
        let found = std::cell::Cell::new(None);
        self.wait("one leader", async |cluster| {
            let mut leaders = Vec::new();
            for node in cluster.running() {
                leaders.push(node.status().await?.leader);
            }
            for (index, node) in cluster.members.iter().enumerate().filter(|(_, node)| node.is_running()) {
                if leaders.iter().all(|leader| *leader == leaders[0]) && node.id().await? == leaders[0] {
                    found.set(Some(index));
                }
            }
            Ok(found.get().is_some())
        })
        .await?;
        found.get().context("a leader was found")
    }

    /// Transfers leadership to a member.
    pub async fn move_leader(&self, to: usize) -> anyhow::Result<()> {
        let target_id = self.members[to].id().await?;
        for _ in 0..5 {
            let leader = self.leader().await?;
            if leader == to {
                return Ok(());
            }
            // This fails if the leader has changed meanwhile, or if the transfer times out.
            let _ = self.members[leader].hand_over(target_id).await;
        }
        bail!("the leader does not move")
    }

    /// Puts a key through a member, and retries while the member is unavailable.
    pub async fn put(&self, by: usize, key: &str, value: &str) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            match self.members[by].put(key, value).await {
                Err(status) if status.code() == Code::Unavailable && began.elapsed() < LIMIT => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                answer => return Ok(answer.map(drop)?),
            }
        }
    }

    /// Waits until all running members are at one revision, and checks that their hashes match. Returns the revision.
    pub async fn agree(&self) -> anyhow::Result<i64> {
        let revision = std::cell::Cell::new(0);
        self.wait("all members to be at one revision", async |cluster| {
            let mut revisions = Vec::new();
            for node in cluster.running() {
                revisions.push(node.get("\0", true).await?.header.unwrap_or_default().revision);
            }
            revision.set(revisions[0]);
            Ok(revisions.iter().all(|revision| *revision == revisions[0]))
        })
        .await?;
        let mut hashes = Vec::new();
        for node in self.running() {
            hashes.push((&node.name, node.kind, node.hash_kv(revision.get()).await?.hash));
        }
        ensure!(hashes.iter().all(|(_, _, hash)| *hash == hashes[0].2), "the members differ: {hashes:?}");
        Ok(revision.get())
    }
}

/// Retries a membership change while it fails with "unhealthy cluster". A cluster returns this error until its members
/// have been connected for five seconds, and until it has noticed that a member has stopped.
pub async fn retry_while_unhealthy<T>(mut change: impl AsyncFnMut() -> Result<T, Status>) -> Result<T, Status> {
    let began = Instant::now();
    loop {
        match change().await {
            Err(status) if status.message() == Error::Unhealthy.message() && began.elapsed() < LIMIT => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            result => return result,
        }
    }
}
