//! The beginning of a report: the result in one sentence, and the facts that a reader needs to trust it.

use super::{Report, TargetReport};
use crate::bench::{
    meter::{EVENT, Interval},
    run::milliseconds,
};

/// The share of requests that may be late or fail before the report warns about it.
const NOTABLE: f64 = 0.01;

/// A fact, with one value for each target, or with a single value for the whole run.
pub struct Fact {
    pub name: String,
    pub values: Vec<String>,
}

/// Returns the noun and the verb for a series, such as "writes finish".
fn phrase(series: &str) -> String {
    match series {
        "put" | "txn-put" | "write" => "writes finish".to_owned(),
        "range" | "range-stream" | "get" | "read" => "reads finish".to_owned(),
        EVENT => "events arrive".to_owned(),
        "" => "requests finish".to_owned(),
        other => format!("{other} requests finish"),
    }
}

/// Formats a duration for people, without insignificant digits.
fn time(ms: f64) -> String {
    match ms {
        ms if ms >= 1_000.0 => format!("{:.1} s", ms / 1_000.0),
        ms if ms >= 10.0 => format!("{ms:.0} ms"),
        ms if ms >= 1.0 => format!("{ms:.1} ms"),
        ms => format!("{ms:.2} ms"),
    }
}

fn percentile(target: &TargetReport, percent: f64) -> Option<f64> {
    let latencies = target.main_latencies();
    (!latencies.0.is_empty()).then(|| milliseconds(latencies.percentile(percent)))
}

fn share_of_sent(target: &TargetReport, count: u64) -> f64 {
    count as f64 / target.all.all.sent().max(1) as f64
}

/// Returns the result in one sentence. With several targets, it compares the fastest of the others with the first one.
pub fn sentence(report: &Report) -> String {
    let Some((first, others)) = report.targets.split_first() else { return "Nothing was measured.".to_owned() };
    let what = phrase(&first.main);
    let measured = |target| Some((target, percentile(target, 99.0)?));
    let fastest = others.iter().filter_map(measured).min_by(|a, b| a.1.total_cmp(&b.1));
    let (target, text) = match (fastest, percentile(first, 99.0)) {
        (None, None) => return "No request was answered.".to_owned(),
        (None, Some(time_99)) => (first, format!("99 % of {what} within {}", time(time_99))),
        (Some((target, time_99)), base) => {
            let way = match target.label.as_str() {
                "gateway" => "Through the gateway".to_owned(),
                "" => format!("At {}", target.name),
                label => format!("With {label}"),
            };
            let base = base.map_or_else(String::new, |base| format!(" instead of {}", time(base)));
            (target, format!("{way}, 99 % of {what} within {}{base}", time(time_99)))
        }
    };
    match target.all.all.failed_share() {
        share if share > NOTABLE => format!("{text}, but {:.0} % of all requests fail.", share * 100.0),
        _ => format!("{text}."),
    }
}

/// Returns the table below the sentence.
pub fn facts(report: &Report) -> Vec<Fact> {
    let each = |name: &str, value: &dyn Fn(&TargetReport) -> String| Fact {
        name: name.to_owned(),
        values: report.targets.iter().map(value).collect(),
    };
    let once = |name: &str, value: String| Fact { name: name.to_owned(), values: vec![value] };
    let within =
        |percent| move |target: &TargetReport| percentile(target, percent).map_or_else(|| "no answer".to_owned(), time);
    let of_all = |share: f64| format!("{:.1} %", share * 100.0);
    let mut facts = vec![
        each("Address", &|target| target.name.clone()),
        each("Version", &|target| target.version.clone()),
        each("99 % within", &within(99.0)),
        each("50 % within", &within(50.0)),
        each("Answers a second", &|target| {
            format!("{:.0}", target.all.all.answered() as f64 / target.all.seconds.max(1e-9))
        }),
        each("Failed", &|target| of_all(target.all.all.failed_share())),
        each("Sent late", &|target| of_all(share_of_sent(target, target.all.all.late))),
        once("Load", report.load.clone()),
        once("Date", report.date.clone()),
        once("Machine", report.machine.clone()),
        once("Caveats", caveats(report).join(" ")),
    ];
    facts.retain(|fact| fact.values.iter().any(|value| !value.is_empty()));
    facts
}

/// Returns warnings about conditions that make the figures less reliable.
fn caveats(report: &Report) -> Vec<String> {
    let mut caveats = Vec::from_iter(report.unfinished.as_ref().map(|why| format!("The run ended early: {why}.")));
    let highest = |count: fn(&Interval) -> u64| {
        report.targets.iter().map(|target| share_of_sent(target, count(&target.all.all))).fold(0.0, f64::max)
    };
    let (busiest, queued) = (highest(|all| all.late - all.queued), highest(|all| all.queued));
    if busiest > NOTABLE {
        caveats.push(format!(
            "Up to {:.0} % of the requests were sent late, because the clients' machine was busy: the times are partly \
             those of that machine.",
            busiest * 100.0
        ));
    }
    if queued > NOTABLE {
        caveats.push(format!(
            "Up to {:.0} % of the requests found all clients waiting for responses: the times include that wait.",
            queued * 100.0
        ));
    }
    let is_local = |name: &str| ["127.", "localhost", "[::1]"].iter().any(|here| name.contains(here));
    if report.targets.iter().any(|target| is_local(&target.name)) {
        caveats.push("Clients and servers shared one machine.".to_owned());
    }
    if report.targets.iter().any(|target| target.all.all.failed_share() > NOTABLE) {
        caveats.push("Failed requests are not in the times, unless they timed out.".to_owned());
    }
    if report.targets.iter().all(|target| target.rounds.len() == 1) {
        caveats.push("Each target ran once, so chance may explain small differences.".to_owned());
    }
    let mut ratios =
        (1..report.targets.len()).filter_map(|target| report.latency_ratio(target, &report.targets[0].main, 99.0));
    if ratios.any(|ratio| ratio.min < 1.0 && ratio.max > 1.0) {
        caveats.push("The rounds disagree on which target is faster, so the difference may be chance.".to_owned());
    }
    caveats
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::report::tests::report;

    #[test]
    fn the_sentence_compares_in_plain_words() {
        let mut report = report();
        report.targets.reverse();
        report.targets[1].label = "gateway".to_owned();
        assert_eq!(sentence(&report), "Through the gateway, 99 % of writes finish within 5.0 ms instead of 9.9 ms.");
        report.targets[1].all.all.failures.values_mut().for_each(|count| *count = 3_000);
        assert!(sentence(&report).ends_with("instead of 9.9 ms, but 50 % of all requests fail."));
        report.targets.truncate(1);
        assert_eq!(sentence(&report), "99 % of writes finish within 9.9 ms.");
        report.targets.clear();
        assert_eq!(sentence(&report), "Nothing was measured.");
    }

    #[test]
    fn rounds_with_different_winners_are_a_caveat() {
        let mut report = report();
        assert!(!caveats(&report).concat().contains("disagree"));
        let [first, second] = &mut report.targets[..] else { panic!("two targets") };
        std::mem::swap(&mut first.rounds[0], &mut second.rounds[0]);
        assert!(caveats(&report).concat().contains("disagree"));
    }

    #[test]
    fn requests_that_were_sent_late_are_a_caveat() {
        let mut report = report();
        let caveats = |report: &Report| facts(report).pop().expect("facts").values.concat();
        assert!(!caveats(&report).contains("late"));
        report.targets[0].all.all.late = 1_500;
        let said = caveats(&report);
        assert!(said.starts_with("Up to 50 % of the requests were sent late"), "{said}");
        report.targets[0].all.all.queued = 1_500;
        let said = caveats(&report);
        assert!(said.starts_with("Up to 50 % of the requests found all clients") && !said.contains("busy"), "{said}");
    }
}
