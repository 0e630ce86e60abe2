//! The store and the front tiers that are compared: etcd itself, its `grpc-proxy`, and our gateway.

use std::{path::Path, time::Duration};

use anyhow::Context as _;
use forebay_loadtest::{
    client::{Connection, Target},
    process::Process,
    tiers,
    work::WorkResult,
};
use tempfile::TempDir;

use crate::{Options, report::Figures};

const CONNECTIONS: usize = 10;

/// One address at which clients reach the store.
pub struct Front {
    pub name: &'static str,
    pub channels: Vec<Connection>,
    pub process: Process,
}

/// A store with all front tiers.
pub struct Fronts {
    /// The store itself is first, and the gateway last.
    pub all: Vec<Front>,
    /// Declared last, so that the directory is removed after the processes have ended.
    _scratch: TempDir,
}

impl Fronts {
    /// Starts an empty etcd and a gateway. If `with_proxy` is true, also starts etcd's `grpc-proxy`.
    pub async fn start(options: &Options, with_proxy: bool) -> anyhow::Result<Fronts> {
        let scratch = tempfile::tempdir()?;
        let path: &Path = scratch.path();
        let etcd = tiers::store("etcd", &options.etcd, &[], "http", path)?;
        let at = etcd.address;
        let mut processes = vec![("etcd", etcd)];
        if with_proxy {
            processes.push(("grpc-proxy", tiers::grpc_proxy(&options.etcd, at, path)?));
        }
        processes.push(("gateway", tiers::gateway("gateway", &options.forebay, at, &[], path)?));
        let mut all = Vec::new();
        for (name, process) in processes {
            let channels = Target::at(process.address).connect(CONNECTIONS).await?;
            all.push(Front { name, channels, process });
        }
        let fronts = Fronts { all, _scratch: scratch };
        tiers::mirrored(fronts.gateway().process.address).await?;
        Ok(fronts)
    }

    pub fn direct(&self) -> &Front {
        &self.all[0]
    }

    pub fn gateway(&self) -> &Front {
        self.all.last().expect("there is always a gateway")
    }

    /// Reads a metric of the gateway.
    pub async fn gateway_metric(&self, metric: &str) -> anyhow::Result<f64> {
        tiers::metric(self.gateway().process.address, metric).await
    }

    /// Reads a metric of the store.
    pub async fn store_metric(&self, metric: &str) -> anyhow::Result<f64> {
        tiers::metric(self.direct().process.address, metric).await
    }

    /// Runs some work, and measures the CPU time of the front tier and of the store.
    pub async fn measure(
        &self,
        front: &Front,
        run: impl Future<Output = anyhow::Result<WorkResult>>,
    ) -> anyhow::Result<Figures> {
        let now = async || anyhow::Ok((front.process.cpu()?, self.direct().process.cpu()?, self.requests().await?));
        let before = now().await?;
        let counted = run.await.with_context(|| front.name)?;
        let after = now().await?;
        let each = |total: Duration| total.as_secs_f64() * 1e6 / counted.operations as f64;
        let is_direct = front.name == self.direct().name;
        Ok(Figures {
            rate: counted.operations as f64 / counted.elapsed.as_secs_f64(),
            own_us: each(after.0 - before.0),
            upstream_us: if is_direct { 0.0 } else { each(after.1 - before.1) },
            requests: (after.2 - before.2) / counted.operations as f64,
        })
    }

    /// Returns the number of calls that the store has received.
    async fn requests(&self) -> anyhow::Result<f64> {
        self.store_metric("grpc_server_started_total").await
    }
}
