//! Generates load at a known rate and measures latencies.
//!
//! A [`Plan`](run::Plan) runs against one target. Its clients take requests from a [`pace`], which follows a
//! [`schedule`] regardless of the responses. A [`meter`] counts each latency from the scheduled time. [`compare`]
//! alternates between several targets in one run, because results of separate runs are not comparable, even on the same
//! machine.

pub mod abuse_sequence;
pub mod assertion;
pub mod fleet;
mod k8s;
pub mod meter;
pub mod pace;
pub mod replay;
pub mod report;
pub mod run;
pub mod scenario;
pub mod schedule;
pub mod view;
mod watchers;
mod worker;

use anyhow::Context as _;
use futures::future::LocalBoxFuture;

use self::{
    fleet::Fleet,
    report::{Report, TargetReport},
    run::{Measurements, Plan},
    view::ProgressView,
};
use crate::{
    check,
    client::Target,
    history::{Recording, RecordingConfig},
};

/// Runs a plan against each target, in alternating rounds. With `checked`, a history is also recorded during the load,
/// and then checked.
pub fn compare<'a>(
    plan: &'a Plan,
    targets: &'a [Target],
    rounds: usize,
    fleet: Option<&'a Fleet>,
    checked: Option<&'a RecordingConfig>,
    view: &'a mut ProgressView,
) -> LocalBoxFuture<'a, anyhow::Result<Report>> {
    Box::pin(run_rounds(plan, targets, rounds, fleet, checked, view))
}

async fn run_rounds(
    plan: &Plan,
    targets: &[Target],
    rounds: usize,
    fleet: Option<&Fleet>,
    checked: Option<&RecordingConfig>,
    view: &mut ProgressView,
) -> anyhow::Result<Report> {
    for target in targets {
        view.say(&format!("preparing {}", target.name()));
        target.wait_until_listening().await;
        plan.prepare(target).await.with_context(|| format!("preparing {}", target.name()))?;
    }
    let mut reports: Vec<TargetReport> = targets.iter().map(|target| TargetReport::new(target.name())).collect();
    for round in 0..rounds {
        for (place, (target, report)) in targets.iter().zip(&mut reports).enumerate() {
            view.begin(&target.name(), round, rounds, plan.duration);
            let recording = match checked {
                Some(setup) => Some(Recording::begin(setup.clone(), &target.connect(4).await?).await?),
                None => None,
            };
            let mut measured = Measurements::default();
            let tick = |interval: &meter::Interval| {
                measured.tick(interval);
                view.tick(&measured, interval);
            };
            let seconds = match fleet {
                Some(fleet) => fleet.run(plan, place, tick),
                None => plan.run(target, tick).await,
            };
            measured.seconds = seconds.with_context(|| target.name())?;
            report.rounds.push(measured);
            if let Some(recording) = recording {
                view.say(&format!("checking the history of {}", target.name()));
                report.checks.push(check::check(&recording.end().await));
            }
        }
    }
    view.end();
    Ok(Report::new(plan, reports))
}
