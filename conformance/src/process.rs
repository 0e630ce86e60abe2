//! Starts, watches and stops the process of a server.

use std::{
    fs::File,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use forebay_loadtest::process::KillOnDrop;
use rustix::process::Signal;

use crate::http;

/// Time limit for a process to start serving.
pub(crate) const START_LIMIT: Duration = Duration::from_secs(20);

/// A child process. It is killed and reaped when the value is dropped.
#[derive(Debug)]
pub(crate) struct Process {
    command: Command,
    serves_at: SocketAddr,
    log: PathBuf,
    child: KillOnDrop,
}

impl Process {
    pub(crate) async fn start(command: Command, serves_at: SocketAddr, log: PathBuf) -> anyhow::Result<Process> {
        let mut process = Process::spawn(command, serves_at, log)?;
        process.wait_until_serving().await?;
        Ok(process)
    }

    /// Starts the process without waiting, because the members of a new cluster need each other to serve.
    pub(crate) fn spawn(mut command: Command, serves_at: SocketAddr, log: PathBuf) -> anyhow::Result<Process> {
        let child = spawn(&mut command, &log)?;
        Ok(Process { command, serves_at, log, child })
    }

    /// Waits until a GET of `path` succeeds. This is for processes that are not members.
    pub(crate) async fn wait_for_page(&mut self, path: &str) -> anyhow::Result<()> {
        let started = Instant::now();
        while !http::Call::get(path).send(self.serves_at).await.is_ok_and(|response| response.status == 200) {
            let ended = self.child.try_wait()?;
            ensure!(ended.is_none() && started.elapsed() < START_LIMIT, "no {path} ({ended:?}):\n{}", tail(&self.log));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Waits until a gateway answers from its mirror. Before that, a test would only see forwarded calls.
    pub(crate) async fn wait_for_mirror(&self) -> anyhow::Result<()> {
        let started = Instant::now();
        let metrics = http::Call { limit: START_LIMIT, ..http::Call::get("/metrics") };
        let page = async || metrics.send(self.serves_at).await.with_context(|| format!("log:\n{}", self.log()));
        while !page().await?.body_text().contains("\nforebay_mirror_serving 1") {
            ensure!(started.elapsed() < START_LIMIT, "no mirror after {START_LIMIT:?}:\n{}", self.log());
            tokio::time::sleep(Duration::from_millis(15)).await;
        }
        Ok(())
    }

    /// Waits until the process exits by itself.
    pub(crate) async fn wait_for_exit(&mut self) -> anyhow::Result<ExitStatus> {
        let started = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            ensure!(started.elapsed() < START_LIMIT, "{:?} goes on; log:\n{}", self.command, tail(&self.log));
            tokio::time::sleep(Duration::from_millis(15)).await;
        }
    }

    /// Sends SIGTERM, and waits until the process has exited.
    pub(crate) async fn terminate(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::TERM)?;
        self.wait_for_exit().await.map(drop)
    }

    /// Sends a signal to the process.
    pub(crate) fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        self.child.signal(signal).with_context(|| format!("cannot signal {:?}", self.command))
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the exit status, if the process has exited.
    pub(crate) fn exit(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// Returns the end of the log.
    pub(crate) fn log(&self) -> String {
        tail(&self.log)
    }

    pub(crate) async fn restart(&mut self) -> anyhow::Result<()> {
        self.kill();
        self.child = spawn(&mut self.command, &self.log)?;
        self.wait_until_serving().await
    }

    pub(crate) fn kill(&mut self) {
        self.child.kill_and_wait();
    }

    /// Waits until the cluster version is known and the member can read and write.
    pub(crate) async fn wait_until_serving(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait()? {
                bail!("{:?} ended with {status}:\n{}", self.command, tail(&self.log));
            }
            let Err(last) = is_serving(self.serves_at).await else { return Ok(()) };
            if started.elapsed() > START_LIMIT {
                let log = tail(&self.log);
                bail!("{:?} does not serve after {START_LIMIT:?}; last answer: {last:#}; log:\n{log}", self.command);
            }
            tokio::time::sleep(Duration::from_millis(15)).await;
        }
    }
}

fn spawn(command: &mut Command, log: &Path) -> anyhow::Result<KillOnDrop> {
    let log = File::options().create(true).append(true).open(log)?;
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    // Variables such as ETCD_NAME would be read as flags.
    for (name, _) in std::env::vars_os() {
        if ["ETCD", "FOREBAY_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command.spawn().map(KillOnDrop).with_context(|| format!("cannot run {command:?}"))
}

async fn is_serving(at: SocketAddr) -> anyhow::Result<()> {
    // A member with one of these alarms still answers, which is enough here.
    for path in ["/version", "/health?exclude=NOSPACE&exclude=CORRUPT"] {
        let response = http::Call::get(path).send(at).await.with_context(|| format!("GET {path}"))?;
        let (status, body) = (response.status, response.body_text());
        ensure!(status == 200 && !body.contains("not_decided"), "GET {path}: {status} {body}");
    }
    Ok(())
}

fn tail(log: &Path) -> String {
    // The log may not be UTF-8, because etcd may print keys when it panics.
    let bytes = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(20)..].join("\n")
}
