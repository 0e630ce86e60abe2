//! The processes of a demo: this binary as members and as a gateway. Dropping [`Cluster`] ends them.

use std::{
    env, fs,
    net::TcpListener,
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use forebay_loadtest::process::{free_address, peak_resident_of};
use forebay_proto::etcdserverpb::{RangeRequest, kv_client::KvClient};
use tonic::transport::Endpoint;

const MEMBERS: usize = 3;
/// How long a process may take to serve its first read.
const START_LIMIT: Duration = Duration::from_secs(30);
/// etcd's client port. Clients connect there by default.
const USUAL_PORT: u16 = 2379;

pub(super) struct Cluster {
    /// The members' client URLs.
    pub(super) members: Vec<String>,
    processes: Vec<Child>,
}

impl Cluster {
    /// Starts a new cluster in a directory, and waits until it serves reads.
    pub(super) async fn start(dir: &Path) -> anyhow::Result<Cluster> {
        let ports = (0..2 * MEMBERS).map(|_| free_port()).collect::<anyhow::Result<Vec<_>>>()?;
        let (clients, peers) = ports.split_at(MEMBERS);
        let url = |port: &u16| format!("http://127.0.0.1:{port}");
        let initial: Vec<String> =
            peers.iter().enumerate().map(|(number, port)| format!("m{number}={}", url(port))).collect();
        let mut cluster = Cluster { members: clients.iter().map(url).collect(), processes: Vec::new() };
        for (number, peer) in peers.iter().enumerate() {
            let (client, peer) = (cluster.members[number].clone(), url(peer));
            let mut command = forebay("server")?;
            command.args(["--name", &format!("m{number}"), "--initial-cluster", &initial.join(",")]);
            command.arg("--data-dir").arg(dir.join(format!("m{number}")));
            for (flag, value) in [
                ("--listen-client-urls", &client),
                ("--advertise-client-urls", &client),
                ("--listen-peer-urls", &peer),
                ("--initial-advertise-peer-urls", &peer),
            ] {
                command.args([flag, value]);
            }
            cluster.spawn(command, &dir.join(format!("m{number}.log")))?;
        }
        for (number, member) in cluster.members.iter().enumerate() {
            wait_until_ready(member, &dir.join(format!("m{number}.log"))).await?;
        }
        Ok(cluster)
    }

    /// Starts a gateway in front of all members and returns its URL. It uses etcd's client port if that is free.
    pub(super) async fn gateway(&mut self, dir: &Path, policy: &Path) -> anyhow::Result<String> {
        let port = match TcpListener::bind(("127.0.0.1", USUAL_PORT)) {
            Ok(_) => USUAL_PORT,
            Err(_) => free_port()?,
        };
        let url = format!("http://127.0.0.1:{port}");
        let mut command = forebay("gateway")?;
        command.args(["--endpoints", &self.members.join(","), "--listen-client-urls", &url, "--policy"]).arg(policy);
        let log = dir.join("gateway.log");
        self.spawn(command, &log)?;
        wait_until_ready(&url, &log).await?;
        Ok(url)
    }

    /// Resets the kernel's memory peak of each process.
    pub(super) fn forget_memory_peak(&self) -> anyhow::Result<()> {
        for child in &self.processes {
            let path = format!("/proc/{}/clear_refs", child.id());
            fs::write(&path, "5").with_context(|| format!("cannot write {path}"))?;
        }
        Ok(())
    }

    /// Returns the sum of the processes' memory peaks since the last reset.
    pub(super) fn memory_peak(&self) -> u64 {
        self.processes.iter().filter_map(|child| peak_resident_of(child.id()).ok()).sum()
    }

    fn spawn(&mut self, mut command: Command, log: &Path) -> anyhow::Result<()> {
        let log = fs::File::create(log)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.processes.push(command.spawn().context("cannot start another process of this binary")?);
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in &mut self.processes {
            // Both calls fail only if the process has already ended.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Returns a command that runs this binary in another role. Environment variables of etcd and Forebay are removed.
fn forebay(role: &str) -> anyhow::Result<Command> {
    let mut command = Command::new(env::current_exe()?);
    command.args([role, "--log-level", "warn"]);
    for (name, _) in env::vars_os() {
        if ["ETCD", "FOREBAY_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    Ok(command)
}

/// Waits until the server responds to a linearizable read. The error quotes its log, which is deleted at the end.
async fn wait_until_ready(url: &str, log: &Path) -> anyhow::Result<()> {
    let mut kv = KvClient::new(Endpoint::from_shared(url.to_owned())?.connect_lazy());
    let began = Instant::now();
    loop {
        match kv.range(RangeRequest { key: "a".into(), ..Default::default() }).await {
            Ok(_) => return Ok(()),
            Err(status) => ensure!(
                began.elapsed() < START_LIMIT,
                "{url} does not answer: {status}; its log ends with: {}",
                fs::read_to_string(log).unwrap_or_default().lines().last().unwrap_or("nothing")
            ),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn free_port() -> anyhow::Result<u16> {
    Ok(free_address()?.port())
}
