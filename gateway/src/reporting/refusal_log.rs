//! Limits what the log says about refusals: the first refusal of a client by a rule at once, then a count each minute.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use crate::admission::refusal::RefusalReport;

/// The time between two summaries for the same client and rule.
const INTERVAL: Duration = Duration::from_secs(60);
/// Pairs of client and rule that are counted separately. Clients choose their names, so their number must be bounded.
const PAIRS_MAX: usize = 1_000;
/// The name under which all other clients are counted.
const OTHERS: &str = "(others)";

/// The refusals of the last minute, by client and by rule or quota.
#[derive(Debug, Default)]
pub(super) struct RefusalLog {
    pairs: HashMap<(String, Box<str>), RefusalCount>,
}

#[derive(Debug)]
struct RefusalCount {
    since: Instant,
    /// Refusals since the last log line.
    more: u64,
    last: RefusalReport,
}

/// One log line: the refusals of a client since the previous line.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RefusalSummary {
    pub(super) client: String,
    pub(super) refused: u64,
    pub(super) last: RefusalReport,
}

impl RefusalLog {
    /// Records a refusal. Returns the client's name if the refusal is to be logged now, and `None` if it is only
    /// counted.
    pub(super) fn add(&mut self, now: Instant, client: String, report: &RefusalReport) -> Option<String> {
        let mut pair = (client, report.rule.clone());
        if self.pairs.len() >= PAIRS_MAX && !self.pairs.contains_key(&pair) {
            pair.0 = OTHERS.to_owned();
        }
        if let Some(refused) = self.pairs.get_mut(&pair) {
            refused.more += 1;
            refused.last = report.clone();
            return None;
        }
        let client = pair.0.clone();
        self.pairs.insert(pair, RefusalCount { since: now, more: 0, last: report.clone() });
        Some(client)
    }

    /// The summaries that are due at `now`. A pair without new refusals is forgotten, so its next refusal is logged at
    /// once.
    pub(super) fn due(&mut self, now: Instant) -> Vec<RefusalSummary> {
        let mut due = Vec::new();
        self.pairs.retain(|(client, _), refused| {
            if now.saturating_duration_since(refused.since) < INTERVAL {
                return true;
            }
            if refused.more == 0 {
                return false;
            }
            due.push(RefusalSummary { client: client.clone(), refused: refused.more, last: refused.last.clone() });
            (refused.since, refused.more) = (now, 0);
            true
        });
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(rule: &str) -> RefusalReport {
        let retry_after = Some(Duration::from_secs(1));
        RefusalReport { rule: rule.into(), reason: "requests".into(), retry_after, text: "too many".into() }
    }

    #[test]
    fn the_first_refusal_is_logged_and_later_ones_are_counted() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let mut log = RefusalLog::default();
        for (client, rule, is_told) in [
            ("a", "lists", true),
            ("a", "lists", false),
            ("a", "puts", true),
            ("b", "lists", true),
            ("a", "lists", false),
        ] {
            assert_eq!(log.add(at(0), client.to_owned(), &report(rule)).is_some(), is_told, "{client} {rule}");
        }
        assert_eq!(log.due(at(59)), []);
        assert_eq!(log.due(at(60)), [RefusalSummary { client: "a".into(), refused: 2, last: report("lists") }]);
        assert!(log.add(at(61), "b".to_owned(), &report("lists")).is_some(), "it was quiet for a minute");
        assert_eq!(log.add(at(61), "a".to_owned(), &report("lists")), None);
        assert_eq!(log.due(at(120)), [RefusalSummary { client: "a".into(), refused: 1, last: report("lists") }]);
    }

    #[test]
    fn memory_is_bounded_for_any_number_of_client_names() {
        let now = Instant::now();
        let mut log = RefusalLog::default();
        let lines = (0..10 * PAIRS_MAX).filter_map(|name| log.add(now, name.to_string(), &report("lists"))).count();
        assert_eq!((lines, log.pairs.len()), (PAIRS_MAX + 1, PAIRS_MAX + 1));
    }
}
