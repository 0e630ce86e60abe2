//! Conditions on the result of a run: `p99<20ms`, `bystander.p99.9<50ms`, `rate>1000`, `errors<0.1%`.

use std::{str::FromStr, time::Duration};

use super::{report::TargetReport, run::milliseconds, scenario::BYSTANDER};

#[derive(Clone, Debug, PartialEq)]
pub struct Assertion {
    text: String,
    /// The series that the condition is about; `None` means the main one.
    series: Option<String>,
    figure: Figure,
    is_below: bool,
    /// True for `<=` and `>=`.
    may_equal: bool,
    bound: f64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Figure {
    /// In percent. The bound is in milliseconds.
    Percentile(f64),
    Max,
    Mean,
    Rate,
    Errors,
    ErrorPercent,
}

const FORM: &str = "write p99<20ms, put.p99.9<50ms, rate>1000, errors<1 or errors<0.1%";

impl FromStr for Assertion {
    type Err = String;

    fn from_str(text: &str) -> Result<Assertion, String> {
        let wrong = || format!("{text:?} is no condition; {FORM}");
        let at = text.find(['<', '>']).ok_or_else(wrong)?;
        let (left, right) = (text[..at].trim(), text[at + 1..].trim_start_matches('=').trim());
        let (series, figure) = match left.find('.').map(|dot| left.split_at(dot)) {
            // The dot in `p99.9` does not separate a series from a figure.
            Some((series, figure)) if !series.starts_with('p') || series[1..].parse::<f64>().is_err() => {
                (Some(series.to_owned()), &figure[1..])
            }
            _ => (None, left),
        };
        let (figure, bound) = match (figure, right.strip_suffix('%')) {
            ("errors", Some(percent)) => (Figure::ErrorPercent, percent.parse().map_err(|_| wrong())?),
            ("errors", None) => (Figure::Errors, right.parse().map_err(|_| wrong())?),
            ("rate", _) => (Figure::Rate, right.trim_end_matches("/s").parse().map_err(|_| wrong())?),
            ("max", _) => (Figure::Max, duration(right).ok_or_else(wrong)?),
            ("mean", _) => (Figure::Mean, duration(right).ok_or_else(wrong)?),
            (percentile, _) => {
                let percent = percentile.strip_prefix('p').and_then(|text| text.parse().ok()).ok_or_else(wrong)?;
                if !(0.0..=100.0).contains(&percent) {
                    return Err(wrong());
                }
                (Figure::Percentile(percent), duration(right).ok_or_else(wrong)?)
            }
        };
        let (is_below, may_equal) = (&text[at..=at] == "<", text[at + 1..].starts_with('='));
        Ok(Assertion { text: text.to_owned(), series, figure, is_below, may_equal, bound })
    }
}

/// Parses a duration into milliseconds.
fn duration(text: &str) -> Option<f64> {
    let units = [("us", 1e-3), ("µs", 1e-3), ("ms", 1.0), ("s", 1e3)];
    units.iter().find_map(|(unit, factor)| Some(text.strip_suffix(unit)?.parse::<f64>().ok()? * factor))
}

impl Assertion {
    /// Returns true if the condition holds for a target, and a text with the measured value.
    pub fn holds(&self, report: &TargetReport) -> (bool, String) {
        let all = &report.all;
        let main = self.series.is_none().then(|| report.main_latencies());
        let series = self.series.as_deref().unwrap_or(&report.main);
        let latencies = main.as_ref().or_else(|| all.all.series.get(series));
        let latencies = latencies.filter(|latencies| !latencies.0.is_empty());
        let of = |value: Duration| Some(milliseconds(value));
        let measured = match self.figure {
            Figure::Percentile(percent) => latencies.and_then(|latencies| of(latencies.percentile(percent))),
            Figure::Max => latencies.and_then(|latencies| of(latencies.max())),
            Figure::Mean => latencies.map(|latencies| latencies.0.mean() / 1e6),
            Figure::Rate if !all.all.series.contains_key(series) => {
                latencies.map(|latencies| latencies.0.len() as f64 / all.seconds.max(1e-9))
            }
            Figure::Rate => Some(all.rate(series)),
            Figure::Errors | Figure::ErrorPercent if self.series.is_some() => {
                let failed = all.all.failed_of(series) as f64;
                let sent = all.all.answered_of(series) as f64 + failed;
                let is_count = self.figure == Figure::Errors;
                let is_known = latencies.is_some() || failed > 0.0 && [BYSTANDER, &report.main].contains(&series);
                is_known.then(|| if is_count { failed } else { 100.0 * failed / sent })
            }
            Figure::Errors => Some(all.all.failed() as f64),
            Figure::ErrorPercent => Some(100.0 * all.all.failed_share()),
        };
        // Without a measurement, the condition does not hold.
        let Some(measured) = measured else {
            return (false, format!("{}: nothing was measured", self.text));
        };
        let is_inside = if self.is_below { measured < self.bound } else { measured > self.bound };
        let holds = is_inside || (self.may_equal && measured == self.bound);
        let verdict = if holds { "holds" } else { "does not hold" };
        (holds, format!("{} {verdict}: {measured:.3}", self.text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::{meter::Interval, run::Measurements};

    fn report() -> TargetReport {
        let mut interval = Interval::default();
        for n in 1..=1000 {
            interval.series.entry("put".to_owned()).or_default().record(Duration::from_micros(n * 10));
        }
        let mut measured = Measurements::default();
        measured.tick(&interval);
        let mut report = TargetReport::new("a".to_owned());
        report.main = "put".to_owned();
        report.all = measured;
        report
    }

    #[test]
    fn errors_of_the_load_do_not_count_for_the_bystander() {
        let (meter, mut report) = (crate::bench::meter::Meter::default(), report());
        meter.record(0, BYSTANDER, Duration::from_millis(1));
        meter.fail(0, "put", (&tonic::Status::resource_exhausted("refused")).into());
        report.all.tick(&meter.drain());
        let holds = |text: &str| text.parse::<Assertion>().unwrap().holds(&report).0;
        assert!(holds("bystander.errors<1") && holds("put.errors<0.1%") && holds("put.errors>0.09%"));
        assert!(!holds("errors<1") && !holds("put.errors<1") && !holds("nosuch.errors<100"));
    }

    #[test]
    fn assertions_are_checked_against_the_measurements() {
        for (text, holds) in [
            ("p99<20ms", true),
            ("p99<9.8ms", false),
            ("p99.9 > 9900us", true),
            ("put.p50<=5.1ms", true),
            ("put.p99.99<1s", true),
            ("max<5ms", false),
            ("mean<6ms", true),
            ("rate>999/s", true),
            ("rate>1001", false),
            ("errors<1", true),
            ("errors<0", false),
            ("errors<=0", true),
            ("rate>=1000", true),
            ("errors<0.1%", true),
            ("list.p50<1s", false),
        ] {
            let assertion: Assertion = text.parse().expect(text);
            let (held, said) = assertion.holds(&report());
            assert_eq!(held, holds, "{said}");
        }
    }

    #[test]
    fn without_a_series_named_after_the_load_all_series_count() {
        let mut report = report();
        report.main = "k8s".to_owned();
        for (text, holds) in [("p99<20ms", true), ("max<5ms", false), ("rate>999", true), ("k8s.p99<20ms", false)] {
            let (held, said) = text.parse::<Assertion>().expect(text).holds(&report);
            assert_eq!(held, holds, "{said}");
        }
    }

    #[test]
    fn an_invalid_assertion_is_refused_with_examples() {
        for text in ["", "p99", "p99<20", "p101<1s", "rate>fast", "q<1ms"] {
            let error = text.parse::<Assertion>().expect_err(text);
            assert!(error.contains(FORM), "{error}");
        }
    }
}
