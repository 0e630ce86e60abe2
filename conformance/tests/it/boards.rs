//! Checks dashboards, rules and metrics with Prometheus, promtool and Grafana's linter.

use std::{
    io::Write as _,
    path::PathBuf,
    process::{Command, Stdio},
    time::Instant,
};

use anyhow::{Context as _, ensure};
use forebay_conformance::{
    monitoring::{
        LIMIT, MonitoringStack,
        dashboards::{compared, folder, queries},
    },
    peers,
    target::{TargetKind, require},
};

use crate::harness::tests;

tests! {
    OwnCore every_panel_and_every_rule_has_data_from_a_cluster_under_load;
    Light the_rules_pass_their_unit_tests;
    Light the_boards_pass_grafanas_linter_in_strict_mode;
}

fn boards() -> anyhow::Result<Vec<PathBuf>> {
    let mut boards = Vec::new();
    for entry in std::fs::read_dir(folder())? {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == "json") {
            boards.push(path);
        }
    }
    ensure!(boards.len() == 5, "{boards:?}");
    Ok(boards)
}

/// Runs a tool in the folder of the dashboards. Returns whether it succeeded, and its output.
fn run(command: &mut Command, input: &str) -> anyhow::Result<(bool, String)> {
    let piped = || Stdio::piped();
    let mut child = command.current_dir(folder()).stdin(piped()).stdout(piped()).stderr(piped()).spawn()?;
    child.stdin.take().context("a pipe")?.write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    let text = [output.stdout, output.stderr].concat();
    Ok((output.status.success(), String::from_utf8_lossy(&text).into_owned()))
}

async fn every_panel_and_every_rule_has_data_from_a_cluster_under_load() -> anyhow::Result<()> {
    peers::monitoring("prometheus")?;
    require(&[TargetKind::Server])?;
    let rules = [folder().join("rules.yaml").canonicalize()?, peers::monitoring("mixin-alerts.json")?];
    let monitored = MonitoringStack::start(&rules).await?;
    let mut open = queries(&[boards()?, vec![peers::monitoring("mixin-board.json")?]].concat())?;
    let panels = open.len();
    for (name, query) in monitored.rules().await? {
        open.extend(compared(&query).into_iter().map(|part| (name.clone(), part.to_owned())));
    }
    ensure!(panels > 70 && open.len() - panels > 35, "{panels} queries of panels, {} in all", open.len());
    let began = Instant::now();
    while !open.is_empty() {
        monitored.work().await?;
        let mut silent = Vec::new();
        for (name, query) in open {
            let values = monitored.query(&query).await.with_context(|| format!("{name}: {query}"))?;
            if values.is_empty() {
                silent.push((name, query));
            }
        }
        open = silent;
        ensure!(
            began.elapsed() < LIMIT,
            "no data after {LIMIT:?}:\n{}",
            open.iter().map(|(name, query)| format!("{name}: {query}\n")).collect::<String>()
        );
    }
    // Prometheus has evaluated the rules for a while now. None may have failed.
    monitored.rules().await?;

    let promtool = peers::monitoring("promtool")?;
    for page in monitored.pages().await? {
        let (_, remarks) = run(Command::new(&promtool).args(["check", "metrics"]), &page)?;
        let ours: Vec<&str> =
            remarks.lines().filter(|line| line.starts_with("forebay_") || line.starts_with("error")).collect();
        ensure!(ours.is_empty(), "promtool check metrics: {ours:#?}");
    }
    Ok(())
}

async fn the_rules_pass_their_unit_tests() -> anyhow::Result<()> {
    let promtool = peers::monitoring("promtool")?;
    for line in [["check", "rules", "rules.yaml"], ["test", "rules", "rules_test.yaml"]] {
        let (passed, said) = run(Command::new(&promtool).args(line), "")?;
        assert!(passed, "{said}");
    }
    Ok(())
}

async fn the_boards_pass_grafanas_linter_in_strict_mode() -> anyhow::Result<()> {
    let linter = peers::monitoring("dashboard-linter")?;
    for board in boards()? {
        let (passed, said) = run(Command::new(&linter).args(["lint", "--strict", "--verbose"]).arg(&board), "")?;
        assert!(passed, "{}:\n{said}", board.display());
    }
    Ok(())
}
