//! Runs `forebay bench` against etcd and Forebay, and checks its workloads, figures, exit statuses and report files.

use std::{
    fs,
    os::unix::process::ExitStatusExt as _,
    path::Path,
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use forebay_conformance::{
    http,
    peers::{self, Release},
    target::{Target, TargetKind, require},
};
use forebay_loadtest::process::KillOnDrop;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::{exit_within, harness::tests, within};

tests! {
    OwnCore the_report_matches_the_servers_metrics;
    OwnCore every_workload_runs_on_etcd_and_on_forebay;
    Light exit_statuses_and_reports_follow_the_flags;
    Light a_run_that_ends_early_reports_what_it_measured;
    Light a_frozen_target_does_not_hang_a_run = within(check_frozen_target());
    Light a_bad_report_path_does_not_lose_a_run;
    Light a_run_outlasts_its_token;
}

const KINDS: [TargetKind; 2] = [TargetKind::Etcd(Release::V3_7), TargetKind::Server];

fn bench(args: &[&str]) -> anyhow::Result<Command> {
    let mut command = Command::new("env");
    // The tests may run under `nohup`.
    command.arg("--default-signal=HUP").arg(peers::forebay()?);
    command.arg("bench").args(args).args(["--quiet", "--warm-up=0s"]);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    Ok(command)
}

/// Checks that the command succeeded, and returns the first target of its report.
fn first_target(output: &Output) -> anyhow::Result<Value> {
    ensure!(output.status.success(), "{output:?}");
    let mut report: Value = serde_json::from_slice(&output.stdout)?;
    Ok(report["targets"][0].take())
}

/// The series of successful puts.
const PUTS: &str =
    r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;

/// The value of a series on a page of metrics.
pub(crate) async fn metric(target: &Target, series: &str) -> anyhow::Result<u64> {
    let page = http::Call::get("/metrics").send(target.member).await?.body_text();
    let line = page.lines().find_map(|line| line.strip_prefix(series));
    // A counter that is still zero may be absent.
    Ok(line.map_or(Ok(0.0), |value| value.trim().parse::<f64>())? as u64)
}

/// Sends puts at a fixed rate. Returns their count and rate twice: from the report, and from the server's metrics.
async fn measure_puts(target: &Target) -> anyhow::Result<[(u64, f64); 2]> {
    let before = metric(target, PUTS).await?;
    let endpoint = format!("--endpoints={}", target.client);
    let mut load = bench(&["put", &endpoint, "--rate=800/s", "--duration=3s", "--output=json"])?.spawn()?;
    let mut samples = Vec::new();
    while load.try_wait()?.is_none() {
        let asked = Instant::now();
        let count = metric(target, PUTS).await? - before;
        // The counter was read at some time during the request, so slow requests are too imprecise.
        if (200..2200).contains(&count) && asked.elapsed() < Duration::from_millis(25) {
            samples.push((asked + asked.elapsed() / 2, count));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let report = first_target(&load.wait_with_output()?)?;
    let put = &report["series"]["put"];
    let total = metric(target, PUTS).await? - before;
    let rate = match samples[..] {
        [(began, first), .., (ended, last)] => (last - first) as f64 / (ended - began).as_secs_f64(),
        _ => f64::NAN,
    };
    let reported = (put["operations"].as_u64().context("operations")?, put["perSecond"].as_f64().context("perSecond")?);
    Ok([reported, (total, rate)])
}

async fn the_report_matches_the_servers_metrics() -> anyhow::Result<()> {
    require(&KINDS)?;
    within(async {
        for kind in KINDS {
            let target = Target::start(kind, &[]).await?;
            // A busy machine disturbs both measurements, so retry. A wrong calculation would fail every time.
            let mut off = Vec::new();
            while off.last().is_none_or(|off: &f64| off.abs() > 0.01 || off.is_nan()) {
                ensure!(off.len() < 25, "{kind}: the rate is never within 1 % of the server's own: {off:?}");
                let [reported, counted] = measure_puts(&target).await?;
                ensure!(reported.0 == counted.0, "{kind}: {} are reported, {} were counted", reported.0, counted.0);
                off.push(reported.1 / counted.1 - 1.0);
            }
        }
        Ok(())
    })
    .await
}

async fn every_workload_runs_on_etcd_and_on_forebay() -> anyhow::Result<()> {
    require(&KINDS)?;
    within(async {
        let scratch = tempfile::tempdir()?;
        // The format of `forebay tap -o json`.
        let recording = scratch.path().join("day.jsonl");
        let line = |at_micros: u32| {
            format!(
                r#"{{"atMicros":{at_micros},"client":"ip=127.0.0.1","code":"Ok","key":"/a","request":{{"key":"L2E="}},"rpc":"Range"}}"#
            )
        };
        fs::write(&recording, format!("{}\n{}\n", line(1), line(200_000)))?;
        let recording = recording.display().to_string();
        let loads: [&[&str]; 13] = [
            &["put"],
            &["range"],
            &["range-stream"],
            &["txn-put"],
            &["txn-mixed"],
            &["watch", "--watchers-per-stream=2"],
            &["watch-latency"],
            &["lease-keepalive"],
            &["stm"],
            &["k8s"],
            &["storm"],
            &["abuse", "huge-txn"],
            &["replay", &recording],
        ];
        for kind in KINDS {
            let target = Target::start(kind, &[]).await?;
            let endpoint = format!("--endpoints={}", target.client);
            for load in loads {
                let args = [load, &[&endpoint, "--rate=50/s", "--duration=500ms", "--output=json"]].concat();
                let report = first_target(&bench(&args)?.output()?).with_context(|| format!("{kind}: {load:?}"))?;
                let errors = report["errors"].as_array().context("errors")?;
                let series = report["series"].as_object().context("series")?;
                let answered = series.values().all(|one| one["operations"].as_u64() > Some(0));
                ensure!(errors.is_empty() && answered && !series.is_empty(), "{kind}: {load:?}: {report:#}");
            }
        }
        Ok(())
    })
    .await
}

/// Returns true if a page loads no external resources.
fn is_self_contained(page: &str) -> bool {
    !["src=", "href=\"http", "url(", "@import", "fetch("].iter().any(|outside| page.contains(outside))
}

async fn exit_statuses_and_reports_follow_the_flags() -> anyhow::Result<()> {
    require(&KINDS)?;
    within(async {
        let (etcd, ours) = (Target::start(KINDS[0], &[]).await?, Target::start(KINDS[1], &[]).await?);
        let scratch = tempfile::tempdir()?;
        let at = |ending: &str| scratch.path().join(format!("report.{ending}")).display().to_string();
        let endpoint = format!("--endpoints={}", ours.client);
        let run = |args: &[&str]| -> anyhow::Result<Output> {
            Ok(bench(&[&["put", "--rate=200/s", "--duration=500ms"], args].concat())?.output()?)
        };
        let status = |args: &[&str]| -> anyhow::Result<Option<i32>> { Ok(run(args)?.status.code()) };

        ensure!(status(&[&endpoint, "--assert=p99<60s,errors<1,rate>1"])? == Some(0));
        ensure!(status(&[&endpoint, "--assert=p99<1us"])? == Some(1));
        let one_request = bench(&["put", "--rate=1/s", "--duration=1s", "--assert=rate<1.1", &endpoint])?.output()?;
        ensure!(one_request.status.success(), "the rate covers the whole duration: {one_request:?}");
        ensure!(status(&[&endpoint, "--assert=p99 is small"])? == Some(2));
        ensure!(status(&["--endpoints=127.0.0.1:1"])? == Some(1), "nobody is there");
        ensure!(status(&[&endpoint, "--val-size=3000000", "--total=2"])? == Some(1), "every request is refused");
        ensure!(status(&[&endpoint, "--check"])? == Some(0), "what ours does can have happened");

        let compare = format!("--compare={},{}", etcd.client, ours.client);
        let files = ["html", "json", "hgrm", "txt"].map(at);
        let report = format!("--report={}", files.join(","));
        let output = run(&[&compare, &report])?;
        ensure!(output.status.success(), "{output:?}");
        let text = String::from_utf8(output.stdout)?;
        ensure!(text.contains("as multiples of") && text.contains("p99.99"), "{text}");
        let read = |path: &String| fs::read_to_string(Path::new(path));
        let [html, json, hgrm, txt] = [read(&files[0])?, read(&files[1])?, read(&files[2])?, read(&files[3])?];
        ensure!(txt == text, "{txt}");
        ensure!(html.starts_with("<!doctype html>") && html.contains("<svg") && is_self_contained(&html), "{html}");
        let json: Value = serde_json::from_str(&json)?;
        ensure!(json["targets"].as_array().is_some_and(|targets| targets.len() == 2), "{json:#}");
        // The columns are value, percentile, cumulative count and 1/(1-percentile). The last count is the total.
        let counts = hgrm.lines().filter(|line| !line.starts_with('#')).map(|line| line.split_whitespace().nth(2));
        let counts: Vec<u64> = counts.flatten().filter_map(|count| count.parse().ok()).collect();
        let all = json["targets"][0]["series"]["put"]["operations"].as_u64();
        ensure!(counts.is_sorted() && counts.last().copied() == all, "{hgrm}");
        Ok(())
    })
    .await
}

async fn a_run_that_ends_early_reports_what_it_measured() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    within(async {
        for (processes, signal) in
            [("--processes=1", Signal::TERM), ("--processes=2", Signal::TERM), ("--processes=2", Signal::HUP)]
        {
            let target = Target::start(TargetKind::Server, &[]).await?;
            let endpoint = format!("--endpoints={}", target.client);
            let load =
                bench(&["put", &endpoint, processes, "--rate=50/s", "--duration=60s", "--output=json"])?.spawn()?;
            while metric(&target, PUTS).await? < 125 {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            kill_process(Pid::from_child(&load), signal)?;
            let output = load.wait_with_output()?;
            ensure!(output.status.signal() == Some(signal.as_raw()) && output.stderr.is_empty(), "{output:?}");
            let report: Value = serde_json::from_slice(&output.stdout)?;
            let puts = report["targets"][0]["series"]["put"]["operations"].as_u64();
            ensure!(puts > Some(0) && report["unfinished"] == "stopped by a signal", "{report:#}");
        }
        Ok(())
    })
    .await
}

async fn check_frozen_target() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    let endpoint = format!("--endpoints={}", target.client);
    let start = |args: &[&str]| anyhow::Ok(KillOnDrop(bench(args)?.args([&endpoint, "--timeout=1s"]).spawn()?));
    // If each overdue request waited for its timeout, this run would take more than a minute.
    let running = start(&["put", "--clients=2", "--rate=50/s", "--duration=8s", "--assert=errors<1%"])?;
    while metric(&target, PUTS).await? < 10 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    target.signal(Signal::STOP)?;
    let silent = "has not responded for 10s";
    let preparing = [start(&["range"])?, start(&["put", "--check"])?, start(&["put", "--user=a:b"])?];
    for (mut run, message) in preparing.map(|run| (run, silent)).into_iter().chain([(running, "errors")]) {
        let status = exit_within(&mut run, Duration::from_secs(40)).await?.context("the run hangs")?;
        let stderr = std::io::read_to_string(run.stderr.take().context("it is piped")?)?;
        ensure!(status.code() == Some(1) && stderr.contains(message), "{status}: {stderr}");
    }
    Ok(())
}

async fn a_bad_report_path_does_not_lose_a_run() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    within(async {
        let (target, dir) = (Target::start(TargetKind::Server, &[]).await?, tempfile::tempdir()?);
        let endpoint = format!("--endpoints={}", target.client);
        let run = |report| anyhow::Ok(bench(&["put", &endpoint, "--total=5", report])?.current_dir(&dir).output()?);
        let refused = run("--report=missing/report.html,report.json")?;
        ensure!(refused.status.code() == Some(1) && refused.stdout.is_empty(), "{refused:?}");
        let failed = run("--report=/dev/full,report.json")?;
        ensure!(failed.status.code() == Some(1) && dir.path().join("report.json").exists(), "{failed:?}");
        Ok(())
    })
    .await
}

async fn a_run_outlasts_its_token() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    within(async {
        let secret = tempfile::NamedTempFile::new()?;
        fs::write(&secret, "a secret")?;
        let tokens = format!("--auth-token=jwt,priv-key={},sign-method=HS256,ttl=2s", secret.path().display());
        let target = Target::start(TargetKind::Server, &[&tokens, "--bcrypt-cost=4"]).await?;
        let endpoint = format!("--endpoints={}", target.client);
        for words in ["user add root:secret", "role add root", "user grant-role root root", "auth enable"] {
            let output = Command::new(peers::forebay()?).args(["ctl", &endpoint]).args(words.split(' ')).output()?;
            ensure!(output.status.success(), "{output:?}");
        }
        let args = ["put", &endpoint, "--user=root:secret", "--rate=20/s", "--duration=4s", "--output=json"];
        let report = first_target(&bench(&args)?.output()?)?;
        ensure!(report["series"]["put"]["operations"] == 80, "{report:#}");
        Ok(())
    })
    .await
}
