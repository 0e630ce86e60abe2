//! A single member, perhaps behind a gateway, with its own ports and folder.

mod disks;
mod kind;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use forebay_loadtest::process::{anonymous_of, cpu_of, free_address, peak_anonymous_of, rss_of};
use forebay_proto::etcdserverpb::{
    MemberListRequest, SnapshotRequest, cluster_client::ClusterClient, maintenance_client::MaintenanceClient,
};
use rustix::process::Signal;
use tempfile::TempDir;

pub use self::kind::{TargetKind, require};
use crate::{
    grpc,
    peers::{self, Release},
    power::Disk,
    process::Process,
    session,
};

/// The error of etcd and Forebay if another process has the port.
const IN_USE: &str = "address already in use";

/// A single member, perhaps behind a gateway. The processes are killed when the value is dropped.
#[derive(Debug)]
pub struct Target {
    /// The kind of server.
    pub kind: TargetKind,
    /// The address that clients connect to.
    pub client: SocketAddr,
    /// The member's client address; the same as `client` without a gateway.
    pub member: SocketAddr,
    /// The member's peer address.
    pub peer: SocketAddr,
    member_process: Process,
    gateway_process: Option<Process>,
    /// The member's private disk, for tests that cut the power.
    disk: Option<Disk>,
    // Dropped after the processes that write into it.
    dir: TempDir,
}

impl Target {
    /// Starts a fresh target and waits until it serves. `args` go to the member.
    pub async fn start(kind: TargetKind, args: &[&str]) -> anyhow::Result<Target> {
        Target::start_prepared(kind, args, &|_, _| Ok(())).await
    }

    /// Like [`Target::start`], but first calls `prepare` with the data directory and the member's peer URL.
    pub async fn start_prepared(
        kind: TargetKind,
        args: &[&str],
        prepare: &dyn Fn(&Path, &str) -> anyhow::Result<()>,
    ) -> anyhow::Result<Target> {
        // Retry if another process takes a free port before the target binds it.
        let mut last = None;
        for _ in 0..3 {
            match Target::try_start(kind, args, prepare).await {
                Ok(target) => return Ok(target),
                Err(error) if format!("{error:#}").to_lowercase().contains(IN_USE) => last = Some(error),
                Err(error) => return Err(error),
            }
        }
        Err(last.expect("three attempts leave an error"))
    }

    async fn try_start(
        kind: TargetKind,
        args: &[&str],
        prepare: &dyn Fn(&Path, &str) -> anyhow::Result<()>,
    ) -> anyhow::Result<Target> {
        let dir = TempDir::with_prefix("conformance-")?;
        let [member, peer, gateway] = free_addresses()?;
        prepare(&data_dir(dir.path()), &format!("http://{peer}"))?;
        let mut command = member_command(kind, dir.path(), member, peer)?;
        command.args(args);
        let member_process = Process::start(command, member, dir.path().join("member.log")).await?;
        let mut target =
            Target { kind, client: member, member, peer, member_process, gateway_process: None, disk: None, dir };
        if kind.is_gateway() {
            target.client = gateway;
            target.gateway_process = Some(target.start_gateway(args).await?);
        }
        target.check_identity().await?;
        Ok(target)
    }

    /// Checks that the started process answers at the address, and not another one that took the port first.
    async fn check_identity(&self) -> anyhow::Result<()> {
        let mut client = ClusterClient::new(session::connect(self).await?);
        let members = client.member_list(MemberListRequest::default()).await?.into_inner().members;
        let own = format!("http://{}", self.peer);
        ensure!(members.iter().any(|member| member.peer_ur_ls.contains(&own)), "{}: {IN_USE}", self.client);
        Ok(())
    }

    /// Starts the gateway, and passes on those of the member's `args` that are in [`SHARED_FLAGS`].
    async fn start_gateway(&self, args: &[&str]) -> anyhow::Result<Process> {
        let mut command = Command::new(peers::forebay()?);
        command.arg("gateway").args(["--endpoints", &format!("http://{}", self.member)]);
        // Return the upstream's member list unchanged, so that it can be compared with the reference's.
        command.arg("--member-list=members");
        command.args(["--listen-client-urls", &format!("http://{}", self.client)]);
        command.args(args.windows(2).filter(|pair| SHARED_FLAGS.contains(&pair[0])).flatten());
        let mirrors = !matches!(self.kind, TargetKind::PassThroughOverEtcd(_));
        if mirrors {
            // The mirror logs in as root after a test has enabled auth.
            let password = self.dir.path().join("password");
            std::fs::write(&password, ROOT_PASSWORD)?;
            command.args(["--upstream-user", "root", "--upstream-password-file"]).arg(password);
        } else {
            command.arg("--mirror=off");
        }
        let process = Process::start(command, self.client, self.dir.path().join("gateway.log")).await?;
        if mirrors {
            process.wait_for_mirror().await?;
        }
        Ok(process)
    }

    /// The URL for a gRPC client.
    pub fn url(&self) -> String {
        format!("http://{}", self.client)
    }

    /// Returns the member's data directory.
    pub fn data_dir(&self) -> PathBuf {
        data_dir(self.dir.path())
    }

    /// Returns a folder for the test's own files.
    pub fn scratch(&self) -> &Path {
        self.dir.path()
    }

    /// Sends SIGTERM to the member, and waits until it has exited.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        self.member_process.terminate().await
    }

    /// Returns true if the member has ended by itself.
    pub(crate) fn has_ended(&mut self) -> anyhow::Result<bool> {
        Ok(self.member_process.exit()?.is_some())
    }

    /// Returns the complete logs of member and gateway.
    pub fn logs(&self) -> String {
        let files = ["member.log", "gateway.log"].map(|name| self.dir.path().join(name));
        files
            .iter()
            .filter_map(|file| std::fs::read(file).ok())
            .map(|log| String::from_utf8_lossy(&log).into_owned())
            .collect()
    }

    /// The resident memory of member and gateway, in bytes.
    pub fn rss(&self) -> anyhow::Result<u64> {
        self.processes().map(|process| rss_of(process.id())).sum()
    }

    /// The anonymous memory of member and gateway, in bytes. The kernel cannot reclaim it.
    pub fn anonymous_memory(&self) -> anyhow::Result<u64> {
        self.processes().map(|process| anonymous_of(process.id())).sum()
    }

    /// The member's peak anonymous memory since its start, in bytes.
    pub fn peak_anonymous_memory(&self) -> anyhow::Result<u64> {
        peak_anonymous_of(self.member_process.id())
    }

    /// The CPU time that member and gateway took so far.
    pub fn cpu(&self) -> anyhow::Result<Duration> {
        self.processes().map(|process| cpu_of(process.id())).sum()
    }

    fn processes(&self) -> impl Iterator<Item = &Process> {
        std::iter::once(&self.member_process).chain(&self.gateway_process)
    }

    /// Returns the end of the member's log.
    pub fn log(&self) -> String {
        self.member_process.log()
    }

    /// Sends a signal such as `STOP` to the member.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        self.member_process.signal(signal)
    }

    /// Ends the member with SIGKILL.
    pub fn kill(&mut self) {
        self.member_process.kill();
    }

    /// Kills the member, starts one of this kind on the same data directory, and waits until it serves.
    pub async fn restart_as(&mut self, kind: TargetKind, args: &[&str]) -> anyhow::Result<()> {
        self.kill();
        let mut command = member_command(kind, self.dir.path(), self.member, self.peer)?;
        command.args(args);
        self.member_process = Process::start(command, self.member, self.dir.path().join("member.log")).await?;
        self.kind = kind;
        Ok(())
    }

    /// Saves a snapshot of the member's data to a file.
    pub async fn save(&self, snapshot: &Path) -> anyhow::Result<()> {
        let mut client = MaintenanceClient::new(session::connect(self).await?);
        grpc::save_snapshot(client.snapshot(SnapshotRequest {}).await?.into_inner(), snapshot).await
    }

    /// Kills the member, restores its data from a snapshot with etcdutl, and waits until it serves again.
    pub async fn restore(&mut self, snapshot: &Path) -> anyhow::Result<()> {
        self.kill();
        let data = self.data_dir();
        std::fs::remove_dir_all(&data)?;
        let peer = format!("http://{}", self.peer);
        let mut command = Command::new(Release::REFERENCE.etcdutl().context(peers::INSTALL)?);
        command.args(["snapshot", "restore"]).arg(snapshot).arg("--data-dir").arg(&data);
        command.args(["--name", NAME, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &format!("{NAME}={peer}")]);
        let done = command.output().with_context(|| format!("cannot run {command:?}"))?;
        ensure!(done.status.success(), "{command:?}: {}", String::from_utf8_lossy(&done.stderr));
        self.member_process.restart().await
    }

    /// Restarts the member on the same data directory, and waits until it serves.
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        self.member_process.restart().await
    }
}

/// The command that runs a member of this kind, with all its files in `dir`.
fn member_command(kind: TargetKind, dir: &Path, member: SocketAddr, peer: SocketAddr) -> anyhow::Result<Command> {
    let mut command = named_command(kind, NAME, dir, member, peer)?;
    command.args(["--initial-cluster", &format!("{NAME}=http://{peer}")]);
    Ok(command)
}

/// The command that runs a member of this name. The caller adds `--initial-cluster`.
pub(crate) fn named_command(
    kind: TargetKind,
    name: &str,
    dir: &Path,
    member: SocketAddr,
    peer: SocketAddr,
) -> anyhow::Result<Command> {
    let mut command = match kind {
        TargetKind::Etcd(release) | TargetKind::GatewayOverEtcd(release) | TargetKind::PassThroughOverEtcd(release) => {
            Command::new(release.etcd().context(peers::INSTALL)?)
        }
        TargetKind::Server | TargetKind::GatewayOverServer => {
            let mut command = Command::new(peers::forebay()?);
            command.arg("server");
            command
        }
    };
    command.args(["--name", name, "--log-level", "error"]);
    // The default cost takes 64 times as much CPU time for each password.
    command.arg("--bcrypt-cost=4");
    if kind.release() == Some(Release::V3_4) {
        command.args(["--logger", "zap"]);
    }
    command.arg("--data-dir").arg(data_dir(dir));
    for flag in ["--listen-client-urls", "--advertise-client-urls"] {
        command.args([flag, &format!("http://{member}")]);
    }
    for flag in ["--listen-peer-urls", "--initial-advertise-peer-urls"] {
        command.args([flag, &format!("http://{peer}")]);
    }
    Ok(command)
}

pub(crate) fn data_dir(dir: &Path) -> PathBuf {
    dir.join("data")
}

/// Flags that change responses or logs, and so must be the same in a gateway.
const SHARED_FLAGS: [&str; 5] =
    ["--max-request-bytes", "--watch-progress-notify-interval", "--cors", "--host-whitelist", "--log-level"];

/// The password that tests give to the user root.
pub const ROOT_PASSWORD: &str = "toor";

/// The name of a target's member.
pub const NAME: &str = "conformance";

/// Returns `N` different addresses from [`free_address`].
pub(crate) fn free_addresses<const N: usize>() -> anyhow::Result<[SocketAddr; N]> {
    let addresses = (0..N).map(|_| free_address()).collect::<std::io::Result<Vec<_>>>()?;
    Ok(addresses.try_into().expect("there are as many as were asked for"))
}
