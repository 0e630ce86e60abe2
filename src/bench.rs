//! `forebay bench`: load tests for any etcd, with throughput and latency.

mod config;
pub mod flags;

use std::{cell::Cell, fs, path::Path, process::ExitCode, sync::Arc, time::SystemTime};

use anyhow::{Context as _, anyhow, bail};
use forebay_edge::tls::{ClientOptions, Connector, KeyPair};
use forebay_loadtest::{
    bench::{
        Comparison,
        fleet::Fleet,
        report::{self, Report, TargetReport},
        view::ProgressView,
    },
    client::{Stream, Target, Tls},
    login::Login,
};

use self::{config::BenchConfig, flags::BenchSettings};
use crate::{
    doctor::identify::identify,
    flags::{Problem, tls},
    observe,
    report::{print, print_problems, warn_about_idle_flags},
    signals::{self, ProcessKind},
};

/// Runs `forebay bench` with its arguments.
pub fn run(args: &[String]) -> Result<ExitCode, (u8, Vec<Problem>)> {
    let bench = match config::read(args).map_err(|problems| (2, problems))? {
        config::Invocation::Help => return Ok(print(&crate::help::bench())),
        config::Invocation::Run(bench) => bench,
    };
    if bench.share.is_none() {
        let problems: Vec<Problem> = bench.settings.report.iter().filter_map(|path| missing_directory(path)).collect();
        if !problems.is_empty() {
            return Err((1, problems));
        }
        warn_about_idle_flags("bench", &bench.idle_flags);
        print_problems("bench", &bench.range_warnings());
    }
    let failed = |error: anyhow::Error| (1, vec![Problem::new(format!("{error:#}"))]);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let ended = runtime.context("cannot start threads").and_then(|runtime| runtime.block_on(load(&bench, args)));
    ended.map_err(failed)
}

/// Returns a problem if the directory of a report file does not exist.
fn missing_directory(path: &str) -> Option<Problem> {
    let dir = Path::new(path).parent().filter(|dir| !dir.is_empty() && !dir.is_dir())?;
    Some(Problem::new(format!("--report={path}: there is no directory {}", dir.display())))
}

async fn load(bench: &BenchConfig, args: &[String]) -> anyhow::Result<ExitCode> {
    let began = prost_types::Timestamp::from(SystemTime::now());
    let tls = tls_connector(&bench.settings)?;
    let target = |endpoints: &Vec<String>| Target {
        endpoints: endpoints.clone(),
        tls: Some(tls.clone()),
        user: bench.user.clone().map(|(name, password)| Arc::new(Login::new(name, password))),
        dial_timeout: bench.settings.dial_timeout.to_std(),
        source: None,
    };
    let targets: Vec<Target> = bench.targets.iter().map(target).collect();
    if let Some(share) = bench.share {
        let target = targets.get(share.target).context("a share is of a target that there is")?;
        share.run(&bench.plan, target).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let fleet = (bench.processes > 1).then(|| -> anyhow::Result<Fleet> {
        let program = std::env::current_exe().context("cannot find the path of this program")?;
        let arguments = [&["bench".to_owned()], args].concat();
        Ok(Fleet { program, arguments, processes: bench.processes })
    });
    let fleet = fleet.transpose()?;
    let mut view = ProgressView::new(bench.settings.quiet);
    if let Some(recording) = &bench.plan.shape.recording {
        let (clients, sent) = (recording.clients, recording.times().count());
        view.say(&format!(
            "{sent} requests from {clients} clients; {} calls are skipped, {} were not recorded",
            recording.left_out, recording.missed
        ));
    }
    let checked = bench.settings.history();
    let signal = Cell::new(None);
    let stop = async {
        match signals::stop(ProcessKind::Command, None).await {
            Ok(received) => {
                signal.set(Some(received));
                anyhow!("stopped by a signal")
            }
            Err(error) => anyhow!(error).context("cannot handle signals"),
        }
    };
    let (plan, rounds) = (&bench.plan, bench.rounds);
    let comparison = Comparison { plan, targets: &targets, rounds, fleet: fleet.as_ref(), checked: checked.as_ref() };
    let status = match comparison.run(&mut view, Box::pin(stop)).await {
        Ok(report) => {
            let date = prost_types::Timestamp { nanos: 0, ..began }.to_string();
            publish(Report { date, machine: machine(), ..report }, bench, &view).await
        }
        Err(error) => Err(error),
    };
    signal.get().map_or(status, |signal| signals::end_by(signal, ProcessKind::Command))
}

/// Prints the report, writes its files, and checks the conditions.
async fn publish(mut report: Report, bench: &BenchConfig, view: &ProgressView) -> anyhow::Result<ExitCode> {
    name_targets(&mut report, &bench.settings).await;
    let printed = render(&report, &bench.settings.output).map(|text| print(&text));
    let mut all_written = true;
    for path in &bench.settings.report {
        let form = Path::new(path).extension().and_then(|extension| extension.to_str()).unwrap_or_default();
        if let Err(error) = render(&report, form).and_then(|text| Ok(fs::write(path, text)?)) {
            print_problems("bench", &[Problem::new(format!("cannot write {path}: {error:#}"))]);
            all_written = false;
        }
    }
    let printed = printed?;
    if let Some(reason) = &report.unfinished {
        bail!("the run ended early: {reason}");
    }
    let mut all_hold = true;
    for target in &report.targets {
        let all = &target.all.all;
        if all.answered() == 0 {
            match all.failures.iter().max_by_key(|(_, count)| **count) {
                Some((commonest, _)) => bail!("every request to {} failed: {}", target.name, commonest.text),
                None => {
                    bail!("no request to {} was measured: it hangs, or --rate or --duration is too low", target.name)
                }
            }
        }
        all_hold &= target.is_consistent();
        for assertion in &bench.assertions {
            let (holds, summary) = assertion.holds(target);
            all_hold &= holds;
            match holds || !bench.settings.quiet {
                true => view.say(&format!("{}: {summary}", target.name)),
                false => print_problems(&target.name, &[Problem::new(summary)]),
            }
        }
    }
    Ok(if all_hold && all_written { printed } else { ExitCode::FAILURE })
}

/// Names each target and its version. A name on the command line is used first.
async fn name_targets(report: &mut Report, settings: &BenchSettings) {
    let labels = settings.labels();
    let options = client_options(settings);
    for (index, target) in report.targets.iter_mut().enumerate() {
        let endpoint = target.name.split(',').next().unwrap_or_default();
        let found = identify(endpoint, &options).await.unwrap_or_default();
        let given = labels.get(index).filter(|label| !label.is_empty());
        target.label = given.map_or(found.name, String::as_str).to_owned();
        target.version = found.version;
    }
    let names: Vec<String> = report.targets.iter().map(|target| target.label.clone()).collect();
    for target in &mut report.targets {
        if names.iter().filter(|name| **name == target.label).count() > 1 {
            // Two gateways are told apart by their addresses.
            target.label.clear();
        }
    }
}

/// Describes this machine, which the clients run on.
fn machine() -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let cpu_info = read("/proc/cpuinfo");
    let model = cpu_info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let memory = read("/proc/meminfo");
    let kib = memory.lines().find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse().ok());
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let parts = [
        Some(format!("{cpus} CPUs")),
        model.map(|(_, model)| model.to_owned()),
        kib.map(|kib: f64| format!("{} of memory", observe::bytes(kib * 1024.0))),
        Some(format!("Linux {}", read("/proc/sys/kernel/osrelease").trim())),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// Writes the report in the requested format.
fn render(report: &Report, form: &str) -> anyhow::Result<String> {
    Ok(match form {
        "json" => format!("{:#}\n", report.json()),
        "html" => report::html(report),
        "hgrm" => {
            let main = report.targets.first().map(TargetReport::main_latencies);
            report::hgrm(&main.filter(|main| !main.0.is_empty()).context("no request got a response")?)
        }
        _ => report::text(report),
    })
}

fn client_options(settings: &BenchSettings) -> ClientOptions {
    let identity = (!settings.cert.is_empty())
        .then(|| KeyPair { certificate: settings.cert.clone().into(), key: settings.key_file().into() });
    tls::client_options(&settings.cacert, settings.insecure_skip_tls_verify, identity, "http/1.1")
}

/// Sets up TLS for all connections. Certificate files are read only if an endpoint uses https.
fn tls_connector(settings: &BenchSettings) -> anyhow::Result<Tls> {
    let options = ClientOptions { alpn: vec!["h2"], ..client_options(settings) };
    let needed = settings.targets().iter().flatten().any(|endpoint| endpoint.starts_with("https://"));
    let connector = if needed { Some(Connector::new(options)?) } else { None };
    Ok(Arc::new(move |stream, host| {
        let connector = connector.clone();
        Box::pin(async move {
            let connector = connector.ok_or_else(|| std::io::Error::other("no endpoint uses https"))?;
            Ok(Box::new(connector.connect(stream, &host).await?) as Stream)
        })
    }))
}
