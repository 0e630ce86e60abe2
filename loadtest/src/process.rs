//! Runs a server under test as a process, and measures it from outside.

use std::{
    fs::{self, File},
    io,
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail};
pub use forebay_etcd_binaries::{KillOnDrop, etcd_binary, free_address};
use rustix::process::Signal;

use crate::separate_cores;

/// A running server. It is killed on drop.
#[derive(Debug)]
pub struct Process {
    child: KillOnDrop,
    /// The client address.
    pub address: SocketAddr,
    log: PathBuf,
}

impl Process {
    /// Starts `program` and waits until it accepts connections on `address`. Its output goes to `log`.
    pub fn start(program: &Path, args: &[String], address: SocketAddr, log: PathBuf) -> anyhow::Result<Process> {
        let output = File::create(&log)?;
        let mut command = Command::new(program);
        command.args(args).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let child = separate_cores::as_server(|| command.spawn())
            .flatten()
            .with_context(|| format!("cannot start {}", program.display()))?;
        let mut process = Process { child: KillOnDrop(child), address, log };
        let deadline = Instant::now() + Duration::from_secs(20);
        while TcpStream::connect_timeout(&address, Duration::from_millis(200)).is_err() {
            if let Some(status) = process.child.try_wait()? {
                let log = fs::read_to_string(&process.log).unwrap_or_default();
                bail!("{} ended with {status} before it listened:\n{log}", program.display());
            }
            if Instant::now() > deadline {
                bail!("{} does not listen on {address} after 20 s", program.display());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(process)
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        self.child.signal(signal)
    }

    /// Returns the user and system CPU time so far.
    pub fn cpu(&self) -> anyhow::Result<Duration> {
        cpu_of(self.child.id())
    }

    /// Returns the number of bytes that the process has written to disk.
    pub fn written(&self) -> anyhow::Result<u64> {
        let io = fs::read_to_string(format!("/proc/{}/io", self.child.id()))?;
        let line = io.lines().find_map(|line| line.strip_prefix("write_bytes: ")).context("no write_bytes")?;
        Ok(line.trim().parse()?)
    }

    pub fn rss(&self) -> anyhow::Result<u64> {
        rss_of(self.child.id())
    }

    /// Returns the highest value of [`Process::rss`] so far.
    pub fn rss_max(&self) -> anyhow::Result<u64> {
        memory(self.child.id(), "VmHWM:")
    }
}

/// Returns the user and system CPU time of a process so far.
pub fn cpu_of(process: u32) -> anyhow::Result<Duration> {
    cpu_in_stat(process, 11)
}

/// Returns the user and system CPU time of all child processes that have ended.
pub fn children_cpu() -> anyhow::Result<Duration> {
    cpu_in_stat(std::process::id(), 13)
}

/// Adds the user time in this field of `/proc/PID/stat` and the system time in the next field.
fn cpu_in_stat(process: u32, field: usize) -> anyhow::Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat"))?;
    // The command name may contain spaces, so the fields are counted from its closing parenthesis.
    let fields: Vec<&str> = stat.rsplit_once(')').context("no command in stat")?.1.split_whitespace().collect();
    let ticks = |index: usize| fields.get(index).context("stat is too short")?.parse::<u64>().context("stat");
    // Linux always reports CPU time to user space in 100 ticks a second.
    Ok(Duration::from_millis(10 * (ticks(field)? + ticks(field + 1)?)))
}

/// Returns the resident memory of a process in bytes.
pub fn rss_of(process: u32) -> anyhow::Result<u64> {
    memory(process, "VmRSS:")
}

/// The highest resident memory of a process so far, in bytes.
pub fn peak_resident_of(process: u32) -> anyhow::Result<u64> {
    memory(process, "VmHWM:")
}

/// The part of a process's resident memory that the system cannot take back, in bytes.
pub fn anonymous_of(process: u32) -> anyhow::Result<u64> {
    memory(process, "RssAnon:")
}

/// The highest value of [`anonymous_of`] so far. It assumes that the resident pages of files have not changed since.
pub fn peak_anonymous_of(process: u32) -> anyhow::Result<u64> {
    Ok(peak_resident_of(process)?.saturating_sub(memory(process, "RssFile:")?))
}

fn memory(process: u32, of: &str) -> anyhow::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(of)).context("no such line in status")?;
    let kib: u64 = line.split_whitespace().next().context("the line has no value")?.parse()?;
    Ok(kib * 1024)
}

/// Returns etcd's flags for a cluster of one member with these addresses. With the scheme `https`, the member creates a
/// self-signed certificate in [`own_certificate`].
pub fn etcd_flags(data_dir: &Path, scheme: &str, client: SocketAddr, peer: SocketAddr) -> Vec<String> {
    vec![
        format!("--data-dir={}", data_dir.display()),
        format!("--listen-client-urls={scheme}://{client}"),
        format!("--advertise-client-urls={scheme}://{client}"),
        format!("--auto-tls={}", scheme == "https"),
        format!("--listen-peer-urls=http://{peer}"),
        format!("--initial-advertise-peer-urls=http://{peer}"),
        format!("--initial-cluster=default=http://{peer}"),
        "--quota-backend-bytes=8589934592".into(),
        "--log-level=error".into(),
    ]
}

/// Returns the path of a member's self-signed certificate.
pub fn own_certificate(data_dir: &Path) -> PathBuf {
    data_dir.join("fixtures").join("client").join("cert.pem")
}
