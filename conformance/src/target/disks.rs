//! Targets on a private disk, which can fill up or lose power.

use std::{
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use tempfile::TempDir;

use super::{Target, TargetKind, data_dir, free_addresses, member_command};
use crate::{
    peers::Missing,
    power::Disk,
    process::{Process, START_LIMIT},
};

impl Target {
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
}
