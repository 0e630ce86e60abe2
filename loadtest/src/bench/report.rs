//! Reports of a run, for people and programs.

mod hgrm;
mod html;
mod summary;
mod text;

use serde::Serialize;
use serde_json::{Value, json};

pub use self::{hgrm::hgrm, html::html, text::text};
use super::{
    meter::Latencies,
    run::{Measurements, Plan, milliseconds},
};
use crate::{check, statistics::median};

pub const PERCENTILES: [f64; 7] = [50.0, 75.0, 90.0, 95.0, 99.0, 99.9, 99.99];

/// The results of all targets.
#[derive(Debug)]
pub struct Report {
    /// A sentence that describes the load.
    pub load: String,
    /// When the load ran; empty if that is not known.
    pub date: String,
    /// The machine of the clients; empty if it is not known.
    pub machine: String,
    /// Why the run ended early, if it did.
    pub unfinished: Option<String>,
    /// In the order of the command line. All others are compared with the first.
    pub targets: Vec<TargetReport>,
}

/// The results of one target.
#[derive(Debug)]
pub struct TargetReport {
    /// The address.
    pub name: String,
    /// The usual name of the target, such as `gateway`; empty to use the address.
    pub label: String,
    /// The program and its version; empty if they are not known.
    pub version: String,
    /// The series for conditions that do not name one.
    pub main: String,
    /// The measurements of each round.
    pub rounds: Vec<Measurements>,
    /// The measurements of all rounds together.
    pub all: Measurements,
    /// The checks of each round's history, if a check was requested.
    pub checks: Vec<check::Report>,
}

impl TargetReport {
    /// Returns what people call the target.
    pub fn display_name(&self) -> &str {
        if self.label.is_empty() { &self.name } else { &self.label }
    }

    /// Returns true if no check found a violation.
    pub fn is_consistent(&self) -> bool {
        self.checks.iter().all(|check| check.violations.is_empty())
    }

    /// Returns the latencies for conditions that name no series. A load of many kinds of operations has no main series,
    /// so this returns all of them together.
    pub fn main_latencies(&self) -> Latencies {
        let all = &self.all.all;
        all.series.get(&self.main).cloned().unwrap_or_else(|| all.all_latencies())
    }

    /// Creates an empty report.
    pub fn new(name: String) -> TargetReport {
        TargetReport {
            name,
            label: String::new(),
            version: String::new(),
            main: String::new(),
            rounds: Vec::new(),
            all: Measurements::default(),
            checks: Vec::new(),
        }
    }

    fn add_up(&mut self, main: &str) {
        self.main = main.to_owned();
        let mut all = Measurements::default();
        for round in &self.rounds {
            for (name, points) in &round.timeline {
                // The time after the last whole second is left out. As a point on the timeline, it would look like a
                // server that stopped.
                let is_whole = |point: &&super::run::Point| point.at < round.seconds + 0.5 || point.at <= 1.0;
                let points = points.iter().filter(is_whole);
                let shifted = points.map(|point| super::run::Point { at: point.at + all.seconds, ..*point });
                all.timeline.entry(name.clone()).or_default().extend(shifted);
            }
            all.seconds += round.seconds;
            all.all.add(&round.all);
        }
        self.all = all;
    }
}

/// A target's result relative to the first target's, over all rounds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Ratio {
    pub median: f64,
    pub min: f64,
    pub max: f64,
    /// Rounds in which one of both targets has no result, because no request succeeded. If this is every round, the
    /// other fields are NaN.
    pub without: usize,
}

impl Ratio {
    fn of(values: impl Iterator<Item = f64>) -> Option<Ratio> {
        let (values, without): (Vec<f64>, Vec<f64>) = values.partition(|value| value.is_finite());
        if values.is_empty() && without.is_empty() {
            return None;
        }
        let [min, max] = [f64::min, f64::max].map(|pick| values.iter().copied().fold(f64::NAN, pick));
        Some(Ratio { median: median(values).unwrap_or(f64::NAN), min, max, without: without.len() })
    }
}

/// Writes `x1.50 (1.20 to 1.80)`, and the number of rounds without a result.
impl std::fmt::Display for Ratio {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Ratio { median, min, max, without } = self;
        if median.is_nan() {
            return write!(f, "- (no turn was answered)");
        }
        write!(f, "x{median:.2} ({min:.2} to {max:.2})")?;
        if *without > 0 {
            write!(f, " and {without} turns without an answer")?;
        }
        Ok(())
    }
}

impl Report {
    /// Creates the report from the results of all targets.
    pub fn new(plan: &Plan, mut targets: Vec<TargetReport>) -> Report {
        targets.iter_mut().for_each(|target| target.add_up(plan.main_series()));
        Report { load: plan.describe(), date: String::new(), machine: String::new(), unfinished: None, targets }
    }

    /// Returns the names of all series.
    fn series(&self) -> Vec<&str> {
        let mut names: Vec<&str> =
            self.targets.iter().flat_map(|target| target.all.all.series.keys()).map(String::as_str).collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Returns a target's result as a multiple of the first target's, over all rounds.
    fn ratio(&self, target: usize, figure: impl Fn(&Measurements) -> f64) -> Option<Ratio> {
        let (base, other) = (&self.targets[0].rounds, &self.targets[target].rounds);
        Ratio::of(base.iter().zip(other).map(|(base, other)| figure(other) / figure(base)))
    }

    fn latency_ratio(&self, target: usize, series: &str, percent: f64) -> Option<Ratio> {
        self.ratio(target, |measured| {
            let latencies = measured.all.series.get(series);
            latencies.map_or(f64::NAN, |latencies| milliseconds(latencies.percentile(percent)))
        })
    }

    fn rate_ratio(&self, target: usize, series: &str) -> Option<Ratio> {
        self.ratio(target, |measured| measured.rate(series))
    }

    /// Returns the complete report for programs.
    pub fn json(&self) -> Value {
        let targets = self.targets.iter().enumerate().map(|(place, target)| {
            let series = target.all.all.series.iter().map(|(name, latencies)| {
                let percentiles = PERCENTILES.map(|p| (format!("p{p}"), json!(milliseconds(latencies.percentile(p)))));
                let mut figures = json!({
                    "operations": target.all.all.answered_of(name),
                    "givenUp": target.all.all.given_up.get(name).copied().unwrap_or(0),
                    "perSecond": target.all.rate(name),
                    "meanMs": latencies.0.mean() / 1e6,
                    "maxMs": milliseconds(latencies.max()),
                    "percentilesMs": percentiles.into_iter().collect::<serde_json::Map<_, _>>(),
                    "timeline": target.all.timeline.get(name),
                });
                if place > 0 {
                    figures["ratios"] = json!({
                        "rate": self.rate_ratio(place, name),
                        "p50": self.latency_ratio(place, name, 50.0),
                        "p99": self.latency_ratio(place, name, 99.0),
                    });
                }
                (name.clone(), figures)
            });
            let failures = target
                .all
                .all
                .failures
                .iter()
                .map(|(failure, count)| json!({"code": failure.code, "text": failure.text, "count": count}));
            json!({
                "target": target.name,
                "label": target.label,
                "version": target.version,
                "seconds": target.all.seconds,
                "rounds": target.rounds.len(),
                "series": series.collect::<serde_json::Map<_, _>>(),
                "errors": failures.collect::<Vec<_>>(),
                "counts": target.all.all.counts,
                "sentLate": target.all.all.late,
                "waitedForClient": target.all.all.queued,
                "checks": target.checks.iter().map(|check| json!({
                    "operations": check.operations,
                    "events": check.events,
                    "violations": check.violations.iter().map(ToString::to_string).collect::<Vec<_>>(),
                })).collect::<Vec<_>>(),
            })
        });
        json!({
            "summary": summary::sentence(self),
            "load": self.load,
            "date": self.date,
            "machine": self.machine,
            "unfinished": self.unfinished,
            "targets": targets.collect::<Vec<_>>(),
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use super::*;
    use crate::bench::meter::{Failure, Interval};

    /// Two targets in three rounds of two seconds. The second target is twice as slow.
    pub fn report() -> Report {
        let measured = |factor: u64| {
            let mut measured = Measurements::default();
            for _ in 0..2 {
                let mut interval = Interval::default();
                for n in 1..=500 {
                    let latency = Duration::from_micros(n * 10 * factor);
                    interval.series.entry("put".to_owned()).or_default().record(latency);
                }
                let failure = Failure { code: "Unavailable".to_owned(), text: "<no> leader & more".to_owned() };
                interval.failures.insert(failure, 3);
                measured.tick(&interval);
            }
            measured
        };
        let target = |name: &str, factor| {
            let mut target = TargetReport::new(name.to_owned());
            target.rounds = (0..3).map(|_| measured(factor)).collect();
            target.add_up("put");
            target
        };
        Report {
            load: "put, 500/s".to_owned(),
            date: "2026-01-02T03:04:05Z".to_owned(),
            machine: "2 CPUs".to_owned(),
            unfinished: None,
            targets: vec![target("a:1", 1), target("b:2", 2)],
        }
    }

    #[test]
    fn rounds_are_summed_and_compared_pairwise() {
        let report = report();
        let all = &report.targets[1].all;
        assert_eq!((all.seconds, all.all.answered(), all.all.failed()), (6.0, 3000, 18));
        assert_eq!(all.timeline["put"].last().map(|point| point.at), Some(6.0));
        let ratio = report.latency_ratio(1, "put", 50.0).expect("both ran");
        assert!((1.98..2.02).contains(&ratio.median) && ratio.min <= ratio.max, "{ratio:?}");
        assert_eq!(report.rate_ratio(1, "put").map(|ratio| ratio.median), Some(1.0));
    }

    #[test]
    fn the_median_is_interpolated_and_a_round_without_responses_is_reported() {
        let shown = |values: &[f64]| Ratio::of(values.iter().copied()).map(|ratio| ratio.to_string());
        assert_eq!(shown(&[3.0, 1.0]).as_deref(), Some("x2.00 (1.00 to 3.00)"));
        assert_eq!(shown(&[3.0, 1.0, 2.5]).as_deref(), Some("x2.50 (1.00 to 3.00)"));
        let some = shown(&[1.0, f64::INFINITY, f64::NAN]);
        assert_eq!(some.as_deref(), Some("x1.00 (1.00 to 1.00) and 2 turns without an answer"));
        assert_eq!(shown(&[f64::NAN]).as_deref(), Some("- (no turn was answered)"));
        assert_eq!(shown(&[]), None);
    }

    #[test]
    fn the_json_report_has_every_figure() {
        let json = report().json();
        let put = &json["targets"][1]["series"]["put"];
        assert_eq!(put["operations"], 3000);
        assert_eq!(put["perSecond"], 500.0);
        assert!(put["percentilesMs"]["p99.99"].as_f64().is_some_and(|ms| ms > 9.9));
        assert_eq!(put["timeline"].as_array().map(Vec::len), Some(6));
        assert!(put["ratios"]["p99"]["median"].is_f64() && json["targets"][0]["series"]["put"].get("ratios").is_none());
        assert_eq!(json["targets"][0]["errors"][0]["count"], 18);
    }
}
