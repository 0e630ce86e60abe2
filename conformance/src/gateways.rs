//! Runs gateways in front of any endpoints.

use std::{net::SocketAddr, process::Command};

use anyhow::Context as _;
use rustix::process::Signal;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::{http, peers, process::Process, target::free_addresses};

/// A gateway. Its process ends when the value is dropped.
#[derive(Debug)]
pub struct Gateway {
    /// The address for clients.
    pub client: SocketAddr,
    process: Process,
    // This field is dropped after the process that uses the folder.
    _dir: TempDir,
}

impl Gateway {
    /// Starts a gateway for these endpoints, and waits until it answers from its mirror, if it has one. `args` are
    /// additional flags.
    pub async fn start(endpoints: &[String], args: &[&str]) -> anyhow::Result<Gateway> {
        let dir = TempDir::with_prefix("conformance-gateway-")?;
        let [client] = free_addresses()?;
        let mut command = Command::new(peers::forebay()?);
        command.args(["gateway", "--endpoints", &endpoints.join(","), "--log-level", "warn"]);
        command.args(["--listen-client-urls", &format!("http://{client}")]).args(args);
        let process = Process::start(command, client, dir.path().join("log")).await?;
        let gateway = Gateway { client, process, _dir: dir };
        if !args.contains(&"--mirror=off") {
            gateway.wait_for_mirror().await?;
        }
        Ok(gateway)
    }

    /// Returns a new channel to the gateway. It connects on first use.
    pub fn channel(&self) -> Channel {
        Channel::from_shared(format!("http://{}", self.client)).expect("an address makes a URL").connect_lazy()
    }

    /// Ends the gateway with SIGKILL.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Sends SIGTERM, and waits until the gateway has ended.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        self.process.terminate().await
    }

    /// Starts the gateway again at the same address, and waits until it answers from its mirror.
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        self.process.restart().await?;
        self.wait_for_mirror().await
    }

    /// Pauses the process until [`Gateway::resume`].
    pub fn pause(&self) -> anyhow::Result<()> {
        self.process.signal(Signal::STOP)
    }

    /// Continues a paused process.
    pub fn resume(&self) -> anyhow::Result<()> {
        self.process.signal(Signal::CONT)
    }

    /// Waits until the gateway answers from its mirror.
    pub async fn wait_for_mirror(&self) -> anyhow::Result<()> {
        self.process.wait_for_mirror().await
    }

    /// Returns the value of a metric without labels.
    pub async fn metric(&self, name: &str) -> anyhow::Result<Option<f64>> {
        let page = http::Call::get("/metrics").send(self.client).await?.body_text();
        let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.map(|value| value.parse().context("a metric is a number")).transpose()
    }
}
