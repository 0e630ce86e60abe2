//! Forebay works where the system refuses calls that etcd does without: in containers and sandboxes, on network file
//! systems and on old kernels. strace makes those calls fail.

use std::{
    fs::{self, Permissions},
    net::SocketAddr,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{bail, ensure};
use forebay_conformance::peers::{self, Missing};
use forebay_loadtest::process::{Process, etcd_flags, free_address};

use crate::{command_succeeds, harness::tests};

tests! {
    Light a_backup_is_made_and_restored_without_optional_calls = backup_and_restore(|_| [
        "-etrace=/chown,/chmod,/fadvise,fallocate",
        "-einject=/chown,/chmod:error=EPERM",
        "-einject=/fadvise:error=ENOSYS",
        "-einject=fallocate:error=EINTR:when=1",
    ].map(str::to_owned).into());
    Light a_backup_is_made_and_restored_in_a_directory_that_cannot_be_synced = backup_and_restore(|dir| {
        vec![format!("-P{}", dir.display()), "-etrace=fsync".into(), "-einject=fsync:error=EINVAL".into()]
    });
    Light a_backup_does_not_go_into_a_file_that_others_can_read;
    Light a_client_connects_without_socket_options;
    Light a_binary_that_its_user_cannot_read_serves_before_linux_6_4;
}

/// The command line of strace that runs Forebay with injected faults.
struct Sandbox(Vec<String>);

impl Sandbox {
    fn new(faults: &[impl AsRef<str>], binary: &Path) -> anyhow::Result<Sandbox> {
        if !command_succeeds("strace", &["-o", "/dev/null", "true"]) {
            bail!(Missing::optional("strace cannot be run; apt-get install strace"));
        }
        // With -D, Forebay is our child, and strace exits with it.
        let options = ["-D", "-f", "-qq", "-o", "/dev/null"].into_iter().chain(faults.iter().map(AsRef::as_ref));
        Ok(Sandbox(options.map(str::to_owned).chain([binary.display().to_string()]).collect()))
    }

    /// Starts a member, and returns it with its client address.
    fn member(&self, data_dir: &Path) -> anyhow::Result<(Process, SocketAddr)> {
        let client = free_address()?;
        let args = [&self.0[..], &["server".into()], &etcd_flags(data_dir, "http", client, free_address()?)].concat();
        Ok((Process::start(Path::new("strace"), &args, client, data_dir.with_extension("log"))?, client))
    }

    /// Returns the output of a command, which must succeed.
    fn run(&self, args: &[&str]) -> anyhow::Result<String> {
        let output = Command::new("strace").args(&self.0).args(args).stdin(Stdio::null()).output()?;
        ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    fn ctl(&self, member: SocketAddr, args: &[&str]) -> anyhow::Result<String> {
        self.run(&[&["ctl", "--command-timeout=30s", &format!("--endpoints={member}")], args].concat())
    }
}

async fn backup_and_restore(faults: fn(&Path) -> Vec<String>) -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let sandbox = Sandbox::new(&faults(scratch.path()), &peers::forebay()?)?;
    let [data, backup, restored] = ["data", "backup.db", "restored"].map(|name| scratch.path().join(name));
    let (_member, client) = sandbox.member(&data)?;
    sandbox.ctl(client, &["put", "a", "1"])?;
    // The new db file of a defragmentation, like that of a leader's snapshot, should get the mode of the old one.
    fs::set_permissions(data.join("member/snap/db"), Permissions::from_mode(0o640))?;
    sandbox.ctl(client, &["defrag"])?;
    let backup = backup.display().to_string();
    sandbox.ctl(client, &["snapshot", "save", &backup])?;
    sandbox.run(&["utl", "snapshot", "restore", &backup, &format!("--data-dir={}", restored.display())])?;
    let (_restored, client) = sandbox.member(&restored)?;
    assert_eq!(sandbox.ctl(client, &["get", "a"])?, "a\n1\n");
    Ok(())
}

async fn a_backup_does_not_go_into_a_file_that_others_can_read() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let sandbox = Sandbox::new(&["-etrace=/chmod", "-einject=/chmod:error=EPERM"], &peers::forebay()?)?;
    let (_member, client) = sandbox.member(&scratch.path().join("data"))?;
    let [backup, part] = ["backup.db", "backup.db.part"].map(|name| scratch.path().join(name));
    fs::write(&part, "")?;
    fs::set_permissions(&part, Permissions::from_mode(0o666))?;
    let error = sandbox.ctl(client, &["snapshot", "save", &backup.display().to_string()]).unwrap_err().to_string();
    ensure!(error.contains("could not open") && fs::read(&part)?.is_empty() && !backup.exists(), "{error}");
    Ok(())
}

async fn a_client_connects_without_socket_options() -> anyhow::Result<()> {
    let (scratch, binary) = (tempfile::tempdir()?, peers::forebay()?);
    let (_member, client) = Sandbox::new(&["-etrace=none"], &binary)?.member(&scratch.path().join("data"))?;
    let sandbox = Sandbox::new(&["-etrace=setsockopt", "-einject=setsockopt:error=ENOPROTOOPT"], &binary)?;
    assert_eq!(sandbox.ctl(client, &["put", "a", "1"])?, "OK\n");
    Ok(())
}

/// Such a process cannot read `/proc/self/auxv`, nor can one with file capabilities. Old kernels lack the `prctl`
/// that replaces it.
async fn a_binary_that_its_user_cannot_read_serves_before_linux_6_4() -> anyhow::Result<()> {
    if !command_succeeds("setpriv", &["--reuid=nobody", "true"]) {
        bail!(Missing::optional("only root can start a member as another user"));
    }
    // That user may be unable to enter `TMPDIR`.
    let scratch = tempfile::tempdir_in("/tmp")?;
    let binary = scratch.path().join("forebay");
    // Processes that other tests start would inherit a file that this one writes, and it could then not be run.
    ensure!(Command::new("install").arg("--mode=711").arg(peers::forebay()?).arg(&binary).status()?.success());
    fs::set_permissions(scratch.path(), Permissions::from_mode(0o777))?;
    let sandbox = Sandbox::new(&["-unobody", "-etrace=prctl", "-einject=prctl:error=EINVAL"], &binary)?;
    let (_member, client) = sandbox.member(&scratch.path().join("data"))?;
    assert_eq!(sandbox.ctl(client, &["put", "a", "1"])?, "OK\n");
    Ok(())
}
