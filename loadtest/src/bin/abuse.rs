//! Runs the abuse catalogue against etcd, against our gateway in front of etcd, and against `forebay up`. Each starts
//! with fresh data. Prints a table of the bystanders' latencies, and of how evenly they were served (Jain's index).
//!
//! ```text
//! cargo run --profile dist -p forebay-loadtest --bin abuse -- --etcd PATH --forebay target/dist/forebay
//! ```
//!
//! Servers get one half of the processors, clients the other. `--policy policies/testdata/one-client.yaml` limits the
//! abusive client to what one client needs. Other load on the disk hides differences between servers; `TMPDIR=/dev/shm`
//! avoids the disk.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use clap::Parser;
use forebay_loadtest::{
    abuse::{self, Abuse, BystanderFigures, Plan, Report},
    client::Target,
    process::Process,
    separate_cores, tiers,
};
use tokio::time;

/// The pause after writing the keys. The disk is still busy during this time, so nothing is measured.
const SETTLE: Duration = Duration::from_secs(5);

/// Run the abuse catalogue, and measure its effect on other clients.
#[derive(Parser)]
struct Options {
    /// Path of etcd, which is measured alone and behind the gateway.
    #[arg(long, value_name = "PATH", required_unless_present = "forebay")]
    etcd: Option<PathBuf>,
    /// Path of the forebay binary.
    #[arg(long, value_name = "PATH")]
    forebay: Option<PathBuf>,
    /// Policy file for the gateway.
    #[arg(long, value_name = "FILE")]
    policy: Option<PathBuf>,
    /// Kinds of abuse to run.
    #[arg(long, value_delimiter = ',', value_parser = named, default_values = Abuse::ALL.map(Abuse::name))]
    only: Vec<Abuse>,
    /// Scale of the abuse: 1 means 20,000 objects, 10,000 watches and 2,000 connections.
    #[arg(long, default_value_t = Plan::default().size)]
    size: f64,
    /// Duration of each abuse.
    #[arg(long, default_value_t = Plan::default().lasts.as_secs())]
    seconds: u64,
    /// Duration of the measurement before each abuse, and of the one after it.
    #[arg(long, value_name = "SECONDS", default_value_t = Plan::default().around.as_secs())]
    around: u64,
    /// Print one line of JSON for each row instead of the table.
    #[arg(long)]
    json: bool,
}

fn named(name: &str) -> Result<Abuse, String> {
    Abuse::named(name).ok_or_else(|| format!("there are {}", Abuse::ALL.map(Abuse::name).join(", ")))
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    separate_cores::divide()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(run(&options))
}

async fn run(options: &Options) -> anyhow::Result<()> {
    if !options.json {
        println!(
            "{:<17}{:<10}{:>26}{:>26}{:>6}{:>26}{:>7}{:>9}{:>12}{:>12}{:>15}",
            "ABUSE",
            "TARGET",
            "ALONE answered p50/p99 ms",
            "BESIDE answered p50/p99 ms",
            "FAIR",
            "AFTER answered p50/p99 ms",
            "FAILED",
            "LEASES-",
            "ABUSER ok",
            "refused",
            "RSS MiB"
        );
    }
    for &entry in &options.only {
        for kind in [DeploymentKind::Etcd, DeploymentKind::Gateway, DeploymentKind::Up] {
            let scratch = tempfile::tempdir()?;
            let Some(target) = Deployment::start(kind, options, scratch.path())? else { continue };
            abuse::preload(&Target::at(target.behind), options.size)
                .await
                .with_context(|| format!("filling {}", kind.name()))?;
            time::sleep(SETTLE).await;
            let front = Arc::clone(&target.front);
            let (lasts, around) = (Duration::from_secs(options.seconds), Duration::from_secs(options.around));
            let plan = Plan { size: options.size, lasts, around, ..Plan::default() };
            let report = abuse::run(entry, target.front.address, plan, move || front.rss().ok()).await;
            let report = report.with_context(|| format!("{} against {}", entry.name(), kind.name()))?;
            print(&report, kind, options.json);
        }
    }
    Ok(())
}

fn print(report: &Report, kind: DeploymentKind, json: bool) {
    if json {
        let row = serde_json::json!({"target": kind.name(), "report": report});
        println!("{row}");
        return;
    }
    let latencies = |figures: &BystanderFigures| match figures.answered {
        0 => "-".to_owned(),
        n => format!("{n} {:.1}/{:.1}", figures.p50_micros as f64 / 1000.0, figures.p99_micros as f64 / 1000.0),
    };
    let unanswered = |figures: &BystanderFigures| figures.failed + figures.outstanding;
    println!(
        "{:<17}{:<10}{:>26}{:>26}{:>6.3}{:>26}{:>7}{:>9}{:>12}{:>12}{:>15}{}",
        report.abuse.name(),
        kind.name(),
        latencies(&report.alone),
        latencies(&report.beside),
        report.beside.fairness,
        latencies(&report.after),
        unanswered(&report.beside) + unanswered(&report.after),
        report.leases_lost,
        report.did.done,
        report.did.refused,
        format!("{} to {}", report.rss_before >> 20, report.rss_max >> 20),
        if report.survived { "" } else { "  DIED" },
    );
}

/// The server under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeploymentKind {
    Etcd,
    Gateway,
    Up,
}

impl DeploymentKind {
    fn name(self) -> &'static str {
        match self {
            DeploymentKind::Etcd => "etcd",
            DeploymentKind::Gateway => "gateway",
            DeploymentKind::Up => "up",
        }
    }
}

struct Deployment {
    /// The process that clients connect to.
    front: Arc<Process>,
    /// The address of the store.
    behind: SocketAddr,
    /// The store, if it is a separate process.
    _store: Option<Process>,
}

impl Deployment {
    fn start(kind: DeploymentKind, options: &Options, scratch: &Path) -> anyhow::Result<Option<Deployment>> {
        let store = |program: &Path, command: &[&str]| tiers::store("store", program, command, "http", scratch);
        let (etcd, forebay) = (options.etcd.as_deref(), options.forebay.as_deref());
        let policy = options.policy.as_ref().map(|policy| format!("--policy={}", policy.display()));
        Ok(match (kind, etcd, forebay) {
            (DeploymentKind::Etcd, Some(etcd), _) => {
                let front = Arc::new(store(etcd, &[])?);
                Some(Deployment { behind: front.address, front, _store: None })
            }
            (DeploymentKind::Gateway, Some(etcd), Some(forebay)) => {
                let store = store(etcd, &[])?;
                let front = Arc::new(tiers::gateway("gateway", forebay, store.address, policy.as_slice(), scratch)?);
                Some(Deployment { front, behind: store.address, _store: Some(store) })
            }
            (DeploymentKind::Up, _, Some(forebay)) => {
                let command: Vec<&str> = std::iter::once("up").chain(policy.as_deref()).collect();
                let front = Arc::new(store(forebay, &command)?);
                Some(Deployment { behind: front.address, front, _store: None })
            }
            _ => None,
        })
    }
}
