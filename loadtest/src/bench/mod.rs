//! Generates load at a known rate and measures latencies.
//!
//! A [`Plan`](run::Plan) runs against one target. Its clients take requests from a [`pace`], which follows a
//! [`schedule`] regardless of the responses. A [`meter`] counts each latency from the scheduled time. A
//! [`Comparison`] alternates between several targets in one run, because results of separate runs are not
//! comparable, even on the same machine.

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
    client::Target,
    history::{Recording, RecordingConfig},
};

/// A plan for several targets, which take turns.
pub struct Comparison<'a> {
    pub plan: &'a Plan,
    pub targets: &'a [Target],
    pub rounds: usize,
    /// Set if several processes share the load.
    pub fleet: Option<&'a Fleet>,
    /// Set if a history is recorded during the load, and then checked.
    pub checked: Option<&'a RecordingConfig>,
}

impl<'a> Comparison<'a> {
    /// Runs all rounds. If one fails, or `stop` ends with a reason, the report has the whole seconds that were measured
    /// until then. It fails only if there are none.
    pub fn run(
        self,
        view: &'a mut ProgressView,
        stop: LocalBoxFuture<'a, anyhow::Error>,
    ) -> LocalBoxFuture<'a, anyhow::Result<Report>> {
        Box::pin(async move {
            let mut reports: Vec<_> = self.targets.iter().map(|target| TargetReport::new(target.name())).collect();
            let ended = tokio::select! {
                biased;
                reason = stop => Err(reason),
                ended = self.run_rounds(&mut reports, view) => ended,
            };
            view.end();
            let Err(error) = ended else { return Ok(Report::new(self.plan, reports)) };
            reports.iter_mut().for_each(|report| report.rounds.retain(|round| round.seconds > 0.0));
            reports.retain(|report| !report.rounds.is_empty());
            if reports.is_empty() {
                return Err(error);
            }
            Ok(Report { unfinished: Some(format!("{error:#}")), ..Report::new(self.plan, reports) })
        })
    }

    async fn run_rounds(&self, reports: &mut [TargetReport], view: &mut ProgressView) -> anyhow::Result<()> {
        let Comparison { plan, targets, rounds, fleet, checked } = *self;
        for target in targets {
            view.say(&format!("preparing {}", target.name()));
            target.wait_until_listening().await;
            target
                .while_responsive(plan.setup_timeout(), plan.prepare(target))
                .await
                .with_context(|| format!("preparing {}", target.name()))?;
        }
        for round in 0..rounds {
            for (place, (target, report)) in targets.iter().zip(&mut *reports).enumerate() {
                view.begin(&target.name(), round, rounds, plan.duration);
                let recording = match checked {
                    Some(setup) => {
                        let beginning = async { Recording::begin(setup.clone(), &target.connect(4).await?).await };
                        Some(target.while_responsive(plan.setup_timeout(), beginning).await?)
                    }
                    None => None,
                };
                report.rounds.push(Measurements::default());
                let measured = &mut report.rounds[round];
                let tick = |interval: &meter::Interval| {
                    measured.tick(interval);
                    view.tick(measured, interval);
                };
                let seconds = match fleet {
                    Some(fleet) => fleet.run(plan, place, tick).await,
                    None => plan.run(target, tick).await,
                };
                measured.seconds = seconds.with_context(|| target.name())?;
                if let Some(recording) = recording {
                    view.say(&format!("checking the history of {}", target.name()));
                    report.checks.push(recording.check().await);
                }
            }
        }
        Ok(())
    }
}
