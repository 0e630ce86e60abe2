//! Measures the benefit of the gateway's mirror. It compares etcd itself, etcd's `grpc-proxy` and the gateway. Each is
//! a process of its own, and they take turns in one run.
//!
//! ```text
//! cargo run --profile dist -p forebay-loadtest --bin mirror -- --etcd PATH --forebay target/dist/forebay
//! ```
//!
//! Every line shows the throughput, and for each operation the CPU time of the target, the CPU time of the store behind
//! it, and the number of requests to the store. Results with a goal also show the goal.

mod fronts;
mod latency;
mod lists;
mod report;
mod watches;

use std::{path::PathBuf, time::Duration};

use anyhow::Context as _;
use clap::{Parser, ValueEnum};
use forebay_loadtest::work::{Keys, Work};

use self::{
    fronts::Fronts,
    report::{Goal, Row},
};

const CLIENTS: usize = 100;
const LIST_CLIENTS: usize = 20;
const KEYS: Keys = Keys { count: 100_000, value_size: 256 };

/// The rows, in the order in which they run.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Rows {
    Get,
    List,
    Latency,
    FanOut,
    Watches,
    WatchesMany,
    FullList,
}

/// Measure the benefit of the gateway's mirror.
#[derive(Parser)]
struct Options {
    /// Path of etcd, which runs alone, behind the front tiers, and as `grpc-proxy`.
    #[arg(long, value_name = "PATH")]
    etcd: PathBuf,
    /// Path of the forebay binary.
    #[arg(long, value_name = "PATH")]
    forebay: PathBuf,
    /// Duration of each measurement in each round.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Rows to run [default: all].
    #[arg(long, value_delimiter = ',')]
    only: Vec<Rows>,
}

impl Options {
    fn runs(&self, row: Rows) -> bool {
        self.only.is_empty() || self.only.contains(&row)
    }

    fn duration(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }
}

#[tokio::main(worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    let options = &Options::parse();
    if [Rows::Get, Rows::List, Rows::Latency, Rows::FanOut].into_iter().any(|row| options.runs(row)) {
        let fronts = Fronts::start(options, true).await?;
        KEYS.load(&fronts.direct().channels, "key/").await.context("loading")?;
        if options.runs(Rows::Get) {
            let goals = [Goal::Rate(1.2), Goal::Cpu(0.7), Goal::Requests(0.1)];
            work(options, &fronts, Row::new("get", &goals), Work::Get, CLIENTS).await?;
        }
        if options.runs(Rows::List) {
            let goals = [Goal::Rate(15.0), Goal::Cpu(0.03)];
            work(options, &fronts, Row::new("list", &goals), Work::List, LIST_CLIENTS).await?;
        }
        if options.runs(Rows::Latency) {
            latency::run(options, &fronts).await?;
        }
        if options.runs(Rows::FanOut) {
            watches::fan_out(options, &fronts, KEYS).await?;
        }
    }
    if options.runs(Rows::Watches) {
        watches::many(options, "watches", 100_000, true).await?;
    }
    if options.runs(Rows::WatchesMany) {
        watches::many(options, "watches-many", 1_000_000, false).await?;
    }
    if options.runs(Rows::FullList) {
        lists::run(options).await?;
    }
    Ok(())
}

/// Runs one kind of unary request against each front tier, in turns.
async fn work(options: &Options, fronts: &Fronts, mut row: Row<'_>, work: Work, clients: usize) -> anyhow::Result<()> {
    for _ in 0..options.rounds {
        for front in &fronts.all {
            let run = work.run(&front.channels, clients, KEYS, options.duration());
            row.add(front.name, fronts.measure(front, run).await?);
        }
    }
    row.print();
    Ok(())
}
