//! The targets to compare: servers, and the front tiers before them.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use forebay_loadtest::{
    client::{self, Connection, trusting},
    process::{Process, own_certificate},
    tiers,
};

use crate::{CONNECTIONS, KEYS, Options};

/// The kind of a target, which decides its rows in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetKind {
    /// A server with its own store.
    Server,
    /// A proxy, or a server together with a gateway.
    Front,
    /// Forebay with TLS. etcd is not measured with TLS, because rustls does not accept its self-signed certificates.
    Tls,
    /// A server with empty responses.
    Empty,
}

/// One server or front tier under load.
pub struct Target {
    pub name: &'static str,
    pub kind: TargetKind,
    /// The targets with which this one is compared.
    pub bases: &'static [&'static str],
    pub channels: Vec<Connection>,
    process: Arc<Process>,
    /// The process behind a front tier.
    upstream: Option<Arc<Process>>,
}

impl Target {
    /// Returns the user and system CPU time so far, of the target and of its upstream.
    pub fn cpu(&self) -> anyhow::Result<(Duration, Duration)> {
        let upstream = self.upstream.as_ref().map(|process| process.cpu()).transpose()?;
        Ok((self.process.cpu()?, upstream.unwrap_or_default()))
    }

    pub fn rss(&self) -> anyhow::Result<u64> {
        self.process.rss()
    }
}

/// Starts all targets that the options ask for. A front tier follows directly after the target that it is compared
/// with, because the machine's speed changes during a round.
pub async fn start(options: &Options, scratch: &Path) -> anyhow::Result<Vec<Target>> {
    let mut starter = Starter { scratch, targets: Vec::new() };
    if let (Some(previous), Some(forebay)) = (&options.previous, &options.forebay) {
        starter.server("previous", previous, &["server"], TargetKind::Server, &[]).await?;
        starter.server("forebay", forebay, &["server"], TargetKind::Server, &["previous"]).await?;
        let store = starter.behind("behind-previous", previous, &["server"]).await?;
        starter.gateway("old-gateway", previous, store, &[], &[]).await?;
        let store = starter.behind("behind", forebay, &["server"]).await?;
        starter.gateway("gateway", forebay, store, &[], &["old-gateway"]).await?;
        return Ok(starter.targets);
    }
    if let Some(etcd) = &options.etcd {
        let process = starter.server("etcd", etcd, &[], TargetKind::Server, &["empty"]).await?;
        let proxy = Arc::new(tiers::grpc_proxy(etcd, process.address, scratch)?);
        starter.add("grpc-proxy", TargetKind::Front, &["etcd"], proxy, Some(process.clone()), None).await?;
        if let Some(forebay) = &options.forebay {
            starter.gateway("passing-etcd", forebay, process, &["--mirror=off"], &["etcd", "grpc-proxy"]).await?;
            let store = starter.behind("behind-etcd", etcd, &[]).await?;
            starter.gateway("gateway-etcd", forebay, store, &[], &["etcd", "grpc-proxy"]).await?;
        }
    }
    if let Some(forebay) = &options.forebay {
        let process = starter.server("forebay", forebay, &["server"], TargetKind::Server, &["etcd", "empty"]).await?;
        starter.server("forebay-tls", forebay, &["server"], TargetKind::Tls, &["forebay"]).await?;
        starter.gateway("passing", forebay, process, &["--mirror=off"], &["forebay"]).await?;
        let store = starter.behind("behind", forebay, &["server"]).await?;
        starter.gateway("gateway", forebay, store, &[], &["forebay"]).await?;
        starter.server("up", forebay, &["up"], TargetKind::Front, &["forebay"]).await?;
    }
    let empty = Arc::new(tiers::empty_server(&std::env::current_exe()?, scratch)?);
    starter.add("empty", TargetKind::Empty, &[], empty, None, None).await?;
    Ok(starter.targets)
}

struct Starter<'a> {
    scratch: &'a Path,
    targets: Vec<Target>,
}

impl Starter<'_> {
    /// Starts a server with its own store and fills it.
    async fn server(
        &mut self,
        name: &'static str,
        program: &Path,
        command: &[&str],
        kind: TargetKind,
        bases: &'static [&'static str],
    ) -> anyhow::Result<Arc<Process>> {
        let scheme = if kind == TargetKind::Tls { "https" } else { "http" };
        let process = Arc::new(tiers::store(name, program, command, scheme, self.scratch)?);
        let trusted = (kind == TargetKind::Tls).then(|| own_certificate(&self.scratch.join(name)));
        self.add(name, kind, bases, process.clone(), None, trusted.as_deref()).await?;
        let channels = &self.targets.last().expect("added above").channels;
        KEYS.load(channels, "key/").await.with_context(|| format!("loading {name}"))?;
        Ok(process)
    }

    /// Starts a store for one gateway. The gateway's watch would slow down a store that is measured itself.
    async fn behind(&self, name: &str, program: &Path, command: &[&str]) -> anyhow::Result<Arc<Process>> {
        let process = Arc::new(tiers::store(name, program, command, "http", self.scratch)?);
        let channels = client::Target::at(process.address).connect(CONNECTIONS).await?;
        KEYS.load(&channels, "key/").await.with_context(|| format!("loading {name}"))?;
        Ok(process)
    }

    /// Starts our gateway in front of a store.
    async fn gateway(
        &mut self,
        name: &'static str,
        program: &Path,
        upstream: Arc<Process>,
        flags: &[&str],
        bases: &'static [&'static str],
    ) -> anyhow::Result<()> {
        let flags: Vec<String> = flags.iter().map(|&flag| flag.to_owned()).collect();
        let process = Arc::new(tiers::gateway(name, program, upstream.address, &flags, self.scratch)?);
        if flags.is_empty() {
            tiers::mirrored(process.address).await?;
        }
        self.add(name, TargetKind::Front, bases, process, Some(upstream), None).await
    }

    async fn add(
        &mut self,
        name: &'static str,
        kind: TargetKind,
        bases: &'static [&'static str],
        process: Arc<Process>,
        upstream: Option<Arc<Process>>,
        trusted: Option<&Path>,
    ) -> anyhow::Result<()> {
        let mut target = client::Target::at(process.address);
        if let Some(trusted) = trusted {
            target.endpoints = vec![format!("https://{}", process.address)];
            target.tls = Some(trusting(trusted).await?);
        }
        let channels = target.connect(CONNECTIONS).await?;
        self.targets.push(Target { name, kind, bases, channels, process, upstream });
        Ok(())
    }
}
