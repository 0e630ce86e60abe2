//! Compares servers in turns in one run:
//!
//! - etcd, Forebay, Forebay with TLS, and an empty gRPC server with the same libraries
//! - etcd's `grpc-proxy` in front of etcd
//! - our gateway in front of etcd and of Forebay, with a mirror and without one (`passing-etcd`, `passing`)
//! - Forebay's server and gateway in one process (`up`)
//!
//! ```text
//! cargo run --profile dist -p forebay-loadtest --bin versus -- --etcd PATH --forebay target/dist/forebay
//! ```
//!
//! `--members 3` compares clusters of three members: their throughput and CPU time, how long writes fail after the
//! leader was killed, and how long a restarted member takes to catch up with `--behind-mib`.
//!
//! The output has ratios of throughput and of CPU time for each operation, separately for a front tier and its
//! upstream. Compare only results of the same run.

mod clusters;
mod report;
mod targets;

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use forebay_loadtest::{
    empty::Empty,
    work::{FanOut, Keys, Work},
};

use self::{
    report::{Figures, measure},
    targets::{Target, TargetKind},
};

const CONNECTIONS: usize = 10;
const CLIENTS: usize = 100;
const LIST_CLIENTS: usize = 20;
const COUNT_CLIENTS: usize = 10;
const LISTED: usize = 500;
const KEYS: Keys = Keys { count: 100_000, value_size: 256 };
const MANY: Keys = Keys { count: 1_000_000, value_size: 256 };

/// Compare servers by throughput and CPU time.
#[derive(Parser)]
struct Options {
    #[command(subcommand)]
    mode: Option<Mode>,
    /// Path of etcd, which runs alone and behind the front tiers.
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Path of the forebay binary.
    #[arg(long, value_name = "PATH")]
    forebay: Option<PathBuf>,
    /// Path of an earlier forebay binary. With it, the only targets are the servers and gateways of both binaries.
    #[arg(long, value_name = "PATH", requires = "forebay", conflicts_with_all = ["etcd", "members"])]
    previous: Option<PathBuf>,
    /// Duration of each measurement in each round.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Number of rounds. With an even number, the order of the targets favours none of them.
    #[arg(long, default_value_t = 4)]
    rounds: usize,
    /// Rows to run [default: all].
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Number of watchers of one prefix in the row `watch`.
    #[arg(long, default_value_t = 1000)]
    watchers: usize,
    /// Number of members of each cluster; 1 compares single servers.
    #[arg(long, default_value_t = 1)]
    members: usize,
    /// Data that a restarted member has missed, in MiB.
    #[arg(long, default_value_t = 1024)]
    behind_mib: usize,
}

#[derive(Subcommand)]
enum Mode {
    /// Run only the empty server, which shows the limit of the gRPC libraries.
    EmptyServer { address: SocketAddr },
}

impl Options {
    fn duration(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }

    fn runs(&self, row: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| only == row)
    }

    /// Returns an error if `--only` names an unknown row.
    fn check_rows(&self, rows: &[&str]) -> anyhow::Result<()> {
        match self.only.iter().find(|only| !rows.contains(&&only[..])) {
            Some(unknown) => anyhow::bail!("there is no row {unknown}; there are {}", rows.join(", ")),
            None => Ok(()),
        }
    }
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    if options.mode.is_none() && options.etcd.is_none() && options.forebay.is_none() {
        anyhow::bail!("nothing to compare: give --etcd, --forebay, or both");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    if let Some(Mode::EmptyServer { address }) = options.mode {
        return runtime.block_on(Empty::new(LISTED, KEYS.value_size).serve(address));
    }
    if options.members > 1 {
        return runtime.block_on(clusters::compare(&options, options.members));
    }
    runtime.block_on(compare(options))
}

/// The work of a row.
enum Load {
    Unary(Work, usize),
    FanOut,
    Count,
}

/// The rows, and the kinds of targets in each.
const ROWS: [(&str, Load, &[TargetKind]); 7] = [
    (
        "put",
        Load::Unary(Work::Put, CLIENTS),
        &[TargetKind::Server, TargetKind::Tls, TargetKind::Front, TargetKind::Empty],
    ),
    (
        "get",
        Load::Unary(Work::Get, CLIENTS),
        &[TargetKind::Server, TargetKind::Tls, TargetKind::Front, TargetKind::Empty],
    ),
    ("list", Load::Unary(Work::List, LIST_CLIENTS), &[TargetKind::Server, TargetKind::Front, TargetKind::Empty]),
    ("cas", Load::Unary(Work::CompareAndSet, CLIENTS), &[TargetKind::Server]),
    ("put-1-client", Load::Unary(Work::Put, 1), &[TargetKind::Server, TargetKind::Front]),
    ("watch", Load::FanOut, &[TargetKind::Server, TargetKind::Front]),
    ("count", Load::Count, &[TargetKind::Server]),
];

async fn compare(options: Options) -> anyhow::Result<()> {
    options.check_rows(&ROWS.map(|(name, ..)| name))?;
    let scratch = tempfile::tempdir()?;
    let targets = targets::start(&options, scratch.path()).await?;
    for (name, load, kinds) in ROWS {
        if !options.runs(name) {
            continue;
        }
        let takes_part = |target: &&Target| kinds.contains(&target.kind);
        if let Load::Count = load {
            for target in targets.iter().filter(takes_part) {
                MANY.load(&target.channels, "many/").await.with_context(|| format!("loading {}", target.name))?;
            }
        }
        let mut rounds: Vec<Vec<Option<Figures>>> = Vec::new();
        for number in 0..options.rounds {
            let mut order: Vec<_> = targets.iter().enumerate().filter(|(_, target)| takes_part(target)).collect();
            // Every other round runs backwards, because a target's speed also depends on the one before it.
            if number % 2 == 1 {
                order.reverse();
            }
            let mut round = vec![None; targets.len()];
            for (index, target) in order {
                round[index] = Some(run(&load, target, &options).await?);
            }
            rounds.push(round);
        }
        report::print(name, &targets, &rounds);
        if let Load::Count = load {
            for target in targets.iter().filter(takes_part) {
                let mib = target.rss()? >> 20;
                println!("{:<14} {:<10} {mib:>9} MiB resident with 1,100,000 keys", "memory", target.name);
            }
        }
    }
    Ok(())
}

async fn run(load: &Load, target: &Target, options: &Options) -> anyhow::Result<Figures> {
    let (channels, duration) = (&target.channels, options.duration());
    match load {
        Load::Unary(work, clients) => measure(target, work.run(channels, *clients, KEYS, duration)).await,
        Load::FanOut => {
            let watching = FanOut::open(channels, options.watchers).await.context(target.name)?;
            measure(target, watching.run(KEYS, duration)).await
        }
        Load::Count => measure(target, Work::Count("many/").run(channels, COUNT_CLIENTS, MANY, duration)).await,
    }
}
