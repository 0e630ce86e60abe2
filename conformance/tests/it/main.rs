//! The tests that run real processes. Each module lists its tests in a `tests!` table, and `main` lists the modules. A
//! function with `#[test]` would not run here, because this program has its own [`harness`].

mod harness;
mod settings;
mod sources;

mod advisories;
mod auth;
mod bench;
mod boards;
mod cases;
mod clients;
mod cluster;
mod console;
mod corruption;
mod crash;
mod ctl;
mod damage;
mod doctor;
mod etcdctl;
mod faults;
mod flaps;
mod full_disk;
mod gateways;
mod histories;
mod hostile;
mod http;
mod kubernetes;
mod locks;
mod malformed;
mod memory;
mod metrics;
mod mixed;
mod openapi;
mod outages;
mod packaging;
mod programs;
mod promises;
mod sandboxes;
mod scripts;
mod specs;
mod swap;
mod tools;
mod watches;

use std::{
    process::{Child, Command, ExitCode, ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use forebay_conformance::{
    peers::Missing,
    target::{TargetKind, require},
};
use forebay_loadtest::check::Report;
use futures::{StreamExt as _, TryStreamExt as _, stream};

fn main() -> ExitCode {
    harness::run(&[
        // These have the longest tests. If those began last, the other core would be idle meanwhile.
        scripts::TESTS,
        faults::TESTS,
        crash::TESTS,
        // The others, in alphabetical order.
        advisories::TESTS,
        auth::TESTS,
        bench::TESTS,
        boards::TESTS,
        cases::TESTS,
        clients::TESTS,
        cluster::TESTS,
        console::TESTS,
        corruption::TESTS,
        ctl::TESTS,
        damage::TESTS,
        doctor::TESTS,
        doctor::full::TESTS,
        doctor::slow::TESTS,
        etcdctl::TESTS,
        flaps::TESTS,
        full_disk::TESTS,
        gateways::TESTS,
        histories::TESTS,
        hostile::TESTS,
        http::TESTS,
        kubernetes::TESTS,
        locks::TESTS,
        malformed::TESTS,
        memory::TESTS,
        memory::bursts::TESTS,
        memory::damage::TESTS,
        memory::hostile::TESTS,
        memory::long_log::TESTS,
        metrics::TESTS,
        mixed::TESTS,
        openapi::TESTS,
        outages::TESTS,
        packaging::TESTS,
        programs::TESTS,
        promises::TESTS,
        sandboxes::TESTS,
        specs::TESTS,
        swap::TESTS,
        tools::TESTS,
        watches::TESTS,
    ])
}

/// Returns the exit status of a process, or `None` if it still runs after `limit`.
async fn exit_within(child: &mut Child, limit: Duration) -> anyhow::Result<Option<ExitStatus>> {
    let began = tokio::time::Instant::now();
    while child.try_wait()?.is_none() && began.elapsed() <= limit {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(child.try_wait()?)
}

/// Runs a test with a time limit, so that a process that hangs cannot block it for ever.
async fn within(test: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    const LIMIT: Duration = Duration::from_secs(240);
    tokio::time::timeout(LIMIT, test).await.with_context(|| format!("the test did not end within {LIMIT:?}"))?
}

/// Runs each part of a test. If a part lacks a program, the others still run, and [`Missing`] is returned at the end.
async fn for_each_installed<T>(
    parts: impl IntoIterator<Item = T>,
    run: impl AsyncFn(T) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut result = Ok(());
    for part in parts {
        match run(part).await {
            Err(error) if error.is::<Missing>() => result = Err(error),
            other => other?,
        }
    }
    result
}

/// Checks that a search for weaknesses finds none in a target of this kind.
async fn finds_nothing<F: IntoIterator<Item = String>>(
    kind: TargetKind,
    search: impl AsyncFnOnce(TargetKind) -> anyhow::Result<F>,
) -> anyhow::Result<()> {
    require(&[kind])?;
    let findings: Vec<String> = search(kind).await?.into_iter().collect();
    ensure!(findings.is_empty(), "{findings:#?}");
    Ok(())
}

/// Checks that random programs, by default of `length` operations, get the same answers from a target as from etcd.
async fn programs_agree(
    kind: TargetKind,
    length: u64,
    check: impl AsyncFn(TargetKind, u64, usize) -> anyhow::Result<Option<String>>,
) -> anyhow::Result<()> {
    require(&[TargetKind::REFERENCE, kind])?;
    let length = usize::try_from(settings::setting("OPS").unwrap_or(length))?;
    let runs = stream::iter(settings::seeds(6)).map(|seed| check(kind, seed, length)).buffer_unordered(3);
    let failures: Vec<Option<String>> = runs.try_collect().await?;
    let failures: String = failures.into_iter().flatten().collect();
    ensure!(failures.is_empty(), "\n{failures}");
    Ok(())
}

/// Checks that a recorded history is long enough to prove something.
#[track_caller]
fn assert_enough_activity(report: &Report) {
    assert!(report.operations > 100 && report.events > 100, "too little was done: {}", report.summary());
}

/// Returns true if the program can be run and exits with status 0. Its output is discarded.
fn command_succeeds(program: &str, args: &[&str]) -> bool {
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}
