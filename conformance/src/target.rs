//! A single member, perhaps behind a gateway, with its own ports and folder.

use std::{
    fmt,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use forebay_loadtest::process::{anonymous_of, cpu_of, free_address, peak_anonymous_of, rss_of};
use forebay_proto::etcdserverpb::{
    MemberListRequest, SnapshotRequest, cluster_client::ClusterClient, maintenance_client::MaintenanceClient,
};
use tempfile::TempDir;

use crate::{
    grpc,
    peers::{self, Missing, Release},
    power::Disk,
    process::{Process, START_LIMIT},
    session,
};

/// The error of etcd and Forebay if another process has the port.
const IN_USE: &str = "address already in use";

/// The kind of server to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TargetKind {
    /// Real etcd.
    Etcd(Release),
    /// `forebay server`.
    Server,
    /// `forebay gateway` in front of `forebay server`.
    GatewayOverServer,
    /// `forebay gateway` in front of real etcd.
    GatewayOverEtcd(Release),
    /// `forebay gateway` without a mirror in front of real etcd. It forwards every call.
    PassThroughOverEtcd(Release),
}

impl TargetKind {
    /// The etcd that all other targets are compared with.
    pub const REFERENCE: TargetKind = TargetKind::Etcd(Release::REFERENCE);

    /// Returns the release of the member, if the member is etcd.
    pub fn release(self) -> Option<Release> {
        match self {
            TargetKind::Etcd(release)
            | TargetKind::GatewayOverEtcd(release)
            | TargetKind::PassThroughOverEtcd(release) => Some(release),
            TargetKind::Server | TargetKind::GatewayOverServer => None,
        }
    }

    /// Returns true if a gateway stands between the client and the store.
    pub fn is_gateway(self) -> bool {
        matches!(
            self,
            TargetKind::GatewayOverServer | TargetKind::GatewayOverEtcd(_) | TargetKind::PassThroughOverEtcd(_)
        )
    }
}

impl fmt::Display for TargetKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TargetKind::Etcd(release) => write!(f, "etcd {release}"),
            TargetKind::Server => f.write_str("forebay server"),
            TargetKind::GatewayOverServer => f.write_str("forebay gateway over forebay server"),
            TargetKind::GatewayOverEtcd(release) => write!(f, "forebay gateway over etcd {release}"),
            TargetKind::PassThroughOverEtcd(release) => {
                write!(f, "forebay gateway without a mirror over etcd {release}")
            }
        }
    }
}

/// Checks that the programs for these kinds of targets are installed.
pub fn require(kinds: &[TargetKind]) -> Result<(), Missing> {
    for kind in kinds {
        if !matches!(kind, TargetKind::Etcd(_)) {
            peers::forebay()?;
        }
        if let Some(release) = kind.release() {
            peers::require_tool(&format!("{release}/etcd"))?;
        }
    }
    Ok(())
}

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

    /// Starts a member on a private disk of `mib` MiB, which [`Target::enlarge_disk`] doubles. Fails with [`Missing`]
    /// if this user may not mount one.
    pub async fn on_small_disk(kind: TargetKind, mib: u32, args: &[&str]) -> anyhow::Result<Target> {
        let probe = Command::new("unshare").args(["--mount", "true"]).stderr(Stdio::null()).status();
        if !probe.is_ok_and(|status| status.success()) {
            bail!(Missing::optional("this user may not mount a disk of its own"));
        }
        let dir = TempDir::with_prefix("conformance-")?;
        let [member, peer, _] = free_addresses()?;
        let data = data_dir(dir.path());
        std::fs::create_dir(&data)?;
        let command = member_command(kind, dir.path(), member, peer)?;
        // The mount is private, and disappears when the member exits.
        let script = format!(
            "mount -t tmpfs -o size={mib}m,mode=0700 none \"$0\" || exit\n\
             while kill -0 $$ 2>/dev/null; do\n\
             [ -e \"$0.enlarge\" ] && mount -o remount,size={}m \"$0\" && rm \"$0.enlarge\"\n\
             sleep 0.1\n\
             done &\n\
             exec \"$@\"",
            2 * mib
        );
        let mut within = Command::new("unshare");
        within.args(["--mount", "sh", "-c", &script]).arg(&data).arg(command.get_program()).args(command.get_args());
        within.args(args);
        let member_process = Process::start(within, member, dir.path().join("member.log")).await?;
        Ok(Target { kind, client: member, member, peer, member_process, gateway_process: None, disk: None, dir })
    }

    /// Doubles the disk of a member that was started on a small one.
    pub async fn enlarge_disk(&self) -> anyhow::Result<()> {
        let marker = self.dir.path().join("data.enlarge");
        std::fs::write(&marker, "")?;
        let started = Instant::now();
        while marker.exists() {
            ensure!(started.elapsed() < START_LIMIT, "the disk did not grow within {START_LIMIT:?}");
            tokio::time::sleep(Duration::from_millis(15)).await;
        }
        Ok(())
    }

    /// Starts a member on a private disk, for [`Target::cut_power`].
    pub async fn on_private_disk(kind: TargetKind, args: &[&str]) -> anyhow::Result<Target> {
        let dir = TempDir::with_prefix("conformance-")?;
        let disk = Disk::make(dir.path())?;
        let [member, peer, _] = free_addresses()?;
        let mut command = member_command(kind, disk.folder(), member, peer)?;
        command.args(args);
        let log = dir.path().join("member.log");
        let member_process = Process::start(disk.mounted(&command), member, log).await?;
        Ok(Target { kind, client: member, member, peer, member_process, gateway_process: None, disk: Some(disk), dir })
    }

    /// Cuts the power of the member's private disk, and kills the member. [`Target::restart`] restores the power.
    ///
    /// `now` is called just before the cut. The caller must ignore later responses, because a machine without power
    /// would not send them. A sync that races with the shutdown of the file system may report success and store
    /// nothing, so both etcd and our server lose what they acknowledge in that moment.
    pub async fn cut_power(&mut self, now: impl FnOnce()) -> anyhow::Result<()> {
        let disk = self.disk.as_ref().context("the member has a disk of its own")?;
        disk.cut(self.member_process.id(), now)?;
        self.member_process.kill();
        disk.wait_until_unmounted().await
    }

    /// Checks after a restart that the disk has really lost its unsynced data.
    pub fn check_was_cut(&self) -> anyhow::Result<()> {
        let disk = self.disk.as_ref().context("the member has a disk of its own")?;
        disk.check_was_cut(self.member_process.id())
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
        command.args(args.chunks(2).filter(|pair| SHARED_FLAGS.contains(&pair[0])).flatten());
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
    pub fn signal(&self, signal: &str) -> anyhow::Result<()> {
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
