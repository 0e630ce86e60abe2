//! Measures the figures that the documentation promises for admission.
//!
//! ```text
//! cargo run --profile dist -p forebay-loadtest --bin figures -- --forebay target/dist/forebay --etcd PATH
//! ```
//!
//! Servers get one half of the processors, clients the other.

mod leases;
mod limits;
mod overload;
mod storm;

use std::{path::PathBuf, time::Duration};

use clap::{Parser, ValueEnum};
use forebay_loadtest::separate_cores;

use self::limits::Resource;

/// The figures to measure.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Figure {
    /// Quotas of `--objects` objects and as many KiB, with `--writers` clients on four gateways. In front of Forebay,
    /// the server enforces the quota; in front of etcd, the gateways do.
    Quota,
    /// A rule that allows 200 requests a second.
    Rate,
    /// Ten times the highest throughput, against etcd and a gateway without a mirror, while leases are kept alive.
    Overload,
    /// 20 clients that list everything, against etcd and a gateway.
    Storm,
}

/// Measure the figures that the documentation promises for admission.
#[derive(Parser)]
struct Options {
    /// Path of the forebay binary.
    #[arg(long, value_name = "PATH")]
    forebay: PathBuf,
    /// Path of etcd; required for overload and storm.
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Figures to measure.
    #[arg(long, value_delimiter = ',', default_value = "quota,rate,overload,storm")]
    only: Vec<Figure>,
    /// Number of objects that the quota allows.
    #[arg(long, default_value_t = 10_000)]
    objects: u64,
    /// Number of clients that write until the quota is full.
    #[arg(long, default_value_t = 64)]
    writers: usize,
    /// Duration of rate, overload and storm.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Number of leases with a TTL of five seconds that are kept alive during the overload.
    #[arg(long, default_value_t = 50_000)]
    leases: usize,
    /// Number of objects that the clients of a storm list.
    #[arg(long, default_value_t = 320_186)]
    stored: u64,
    /// Memory limit of the gateway in a storm.
    #[arg(long, default_value = "1GiB")]
    memory_limit: String,
}

impl Options {
    fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    separate_cores::divide()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(run(&options))
}

async fn run(options: &Options) -> anyhow::Result<()> {
    for figure in &options.only {
        match (figure, &options.etcd) {
            (Figure::Quota, etcd) => {
                let stores = [
                    Some((&*options.forebay, &["server"][..], "forebay")),
                    etcd.as_deref().map(|etcd| (etcd, &[][..], "etcd")),
                ];
                for store in stores.into_iter().flatten() {
                    limits::quota(options, store, Resource::Objects, true).await?;
                    limits::quota(options, store, Resource::Bytes, store.2 == "forebay").await?;
                }
            }
            (Figure::Rate, _) => limits::rate(options).await?,
            (Figure::Overload, Some(etcd)) => overload::overload(options, etcd).await?,
            (Figure::Storm, Some(etcd)) => storm::storm(options, etcd).await?,
            (Figure::Overload | Figure::Storm, None) => println!("{figure:?} needs --etcd PATH"),
        }
    }
    Ok(())
}
