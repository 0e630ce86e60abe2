//! `forebay demo`: shows in half a minute how a gateway protects a cluster.
//!
//! The demo starts three members and a gateway on this machine. Several clients of one controller list all its objects
//! again and again, while an API server writes at a steady rate and keeps a lease alive. The load first goes to a
//! member, then through a gateway whose policy limits the controller. A table compares the API server's latencies.

mod cluster;
mod comparison;
mod load;

use std::{fs, io::Write as _, path::Path, pin::pin, process::ExitCode, time::Duration};

use anyhow::Context as _;

use self::{
    cluster::Cluster,
    comparison::{Comparison, PhaseResult},
    load::ApiServerStats,
};
use crate::{
    flags::{
        Problem, go,
        syntax::{self, ParsedFlags},
        table::{Flag, Slot},
    },
    report::{Report, print},
    signals::{self, ProcessKind, StopSignal},
};

/// The settings of the demo.
#[derive(Clone, Debug)]
pub struct DemoSettings {
    objects: u64,
    object_bytes: u64,
    listers: u64,
    rate: u64,
    duration: go::Duration,
    keep: bool,
    json: bool,
}

impl Default for DemoSettings {
    fn default() -> DemoSettings {
        DemoSettings {
            objects: 20_000,
            object_bytes: 1024,
            listers: 8,
            rate: 200,
            duration: go::Duration::from_secs(5),
            keep: false,
            json: false,
        }
    }
}

#[rustfmt::skip] // keeps one flag per row
pub fn flags() -> Vec<Flag<DemoSettings>> {
    use Slot::{Bool, Uint};
    let flag = Flag::<DemoSettings>::new;
    vec![
        flag("Storm", "objects", Uint(|s| &mut s.objects), "Number of objects to list; the real cluster that the demo imitates had 320186."),
        flag("Storm", "object-bytes", Uint(|s| &mut s.object_bytes), "Their size."),
        flag("Storm", "listers", Uint(|s| &mut s.listers), "Number of clients that list them in a loop."),
        flag("Storm", "rate", Uint(|s| &mut s.rate), "Writes per second of the API server."),
        flag("Storm", "duration", Slot::Duration(|s| &mut s.duration), "Duration of each of the two phases."),
        flag("Afterwards", "keep", Bool(|s| &mut s.keep), "Leave cluster and gateway running until Ctrl-C."),
        flag("Afterwards", "json", Bool(|s| &mut s.json), "Print the outcome as JSON."),
    ]
}

/// The policy limits only the controller's lists. Other requests are not affected.
const POLICY: &str = "apiVersion: forebay.dev/v1beta1
kind: TrafficPolicy
metadata: {name: demo}
spec:
  identity: [userAgent, peerIP]
  priorityLevels:
    - {name: system, shares: 60, queues: 16, handSize: 4, queueLength: 64, maxWait: 2s}
    - {name: workload, shares: 20, queues: 16, handSize: 4, queueLength: 50, maxWait: 1s}
  flowRules:
    - name: list-storm
      matchingPrecedence: 500
      mode: Enforce
      match: {rpcs: [Range, RangeStream], keys: [/registry/jobs/], minObjects: 1000}
      priorityLevel: workload
      limits: {requests: 1/s, burst: 1, concurrency: 1}
      onLimit: Queue
    - name: default
      matchingPrecedence: 9000
      mode: Enforce
      match: {}
      priorityLevel: system
";

/// Runs `forebay demo` with its arguments.
pub fn run(args: &[String]) -> Report {
    let mut settings = DemoSettings::default();
    let ParsedFlags { rest, help, errors, .. } = syntax::parse(&flags(), &mut settings, args);
    if help {
        return Report::page(crate::help::demo());
    }
    let mut problems = errors;
    problems.extend(rest.first().map(|word| Problem::new(format!("{} is not a flag", go::quote(word)))));
    if settings.rate == 0 {
        problems.push(Problem::new("--rate must be positive"));
    }
    if settings.object_bytes > load::BATCH_BYTES {
        problems.push(Problem::new(format!("--object-bytes={} is more than 1 MiB", settings.object_bytes)));
    }
    if !problems.is_empty() {
        return Report::failed(2, problems);
    }
    let shown = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("cannot start threads")
        .and_then(|runtime| runtime.block_on(show_until_stopped(&settings)));
    match shown {
        Ok(None) => Report::default(),
        Ok(Some(interruption)) => signals::end_by(interruption, ProcessKind::Command),
        Err(error) => Report::failed(1, vec![Problem::new(format!("{error:#}"))]),
    }
}

/// Prints progress to stderr, so that stdout contains only the result.
fn print_progress(text: &str) {
    // If stderr is closed, nobody reads the progress.
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}

/// Runs the demo, and removes its processes and files however it ends. Returns the signal that interrupted it.
async fn show_until_stopped(settings: &DemoSettings) -> anyhow::Result<Option<StopSignal>> {
    let dir = tempfile::TempDir::with_prefix("forebay-demo-")?;
    let mut stop = pin!(signals::stop(ProcessKind::Command, None));
    let _cluster = tokio::select! {
        // The signals are caught before any process starts.
        biased;
        signal = &mut stop => return Ok(Some(signal?)),
        cluster = show(settings, dir.path()) => cluster?,
    };
    if settings.keep {
        stop.await?;
    }
    Ok(None)
}

/// Runs both phases and prints the comparison. Returns the processes, which still run.
async fn show(settings: &DemoSettings, dir: &Path) -> anyhow::Result<Cluster> {
    print_progress("starting three members");
    let mut cluster = Cluster::start(dir).await?;
    print_progress(&format!("writing {} objects of {} bytes", settings.objects, settings.object_bytes));
    load::fill(&cluster.members[0], settings.objects, settings.object_bytes).await?;

    let duration = settings.duration.to_std();
    print_progress(&format!("{} clients list all of them at a member, for {duration:?}", settings.listers));
    let bare = run_phase(settings, &cluster, &cluster.members[0].clone(), duration).await?;

    let policy = dir.join("policy.yaml");
    fs::write(&policy, POLICY)?;
    print_progress("starting a gateway with a policy, and the same again through it");
    let gateway = cluster.gateway(dir, &policy).await?;
    let guarded = run_phase(settings, &cluster, &gateway, duration).await?;

    let comparison = Comparison { bare, guarded };
    let page = if settings.json { format!("{:#}\n", comparison.json()) } else { comparison.to_string() };
    anyhow::ensure!(print(&page) == ExitCode::SUCCESS, "the result is lost");
    if settings.keep {
        print_progress(&format!(
            "\nIt all runs until Ctrl-C, with its policy in {}:\n  {gateway}/console/\n  forebay top --endpoint {gateway}\n  \
             forebay ctl --endpoints {gateway} get --prefix --keys-only --limit 3 /registry/jobs/",
            policy.display()
        ));
    }
    Ok(cluster)
}

/// Runs the load against one address and returns what the API server measured.
async fn run_phase(
    settings: &DemoSettings,
    cluster: &Cluster,
    at: &str,
    duration: Duration,
) -> anyhow::Result<PhaseResult> {
    if let Err(error) = cluster.forget_memory_peak() {
        print_progress(&format!("{error:#}: peak memory is measured from the start of the processes"));
    }
    let (stats, lists) =
        tokio::join!(load::api_server(at, settings.rate, duration), load::storm(at, settings.listers, duration),);
    let ApiServerStats { mut latencies, failed, lease_kept } = stats?;
    latencies.sort_unstable();
    let (answered, refused) = lists?;
    Ok(PhaseResult {
        writes: latencies.len() - failed,
        failed,
        lease_kept,
        latencies,
        lists_answered: answered,
        lists_refused: refused,
        seconds: duration.as_secs_f64(),
        memory_peak: cluster.memory_peak(),
    })
}
