//! Checks priority levels, for example levels that can serve no request or that no rule uses.

use std::time::Duration;

use super::{CheckPosition, Findings, name, unique};
use crate::file::{
    LevelSpec, Spec,
    document::{CATCH_ALL, EXEMPT},
};

/// The default timeout of etcd's clients.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of levels, because the queues of each need memory.
const LEVELS_MAX: usize = 32;

pub(super) fn check(spec: &Spec, position: &CheckPosition, findings: &mut Findings) {
    let levels = &spec.priority_levels;
    if levels.len() > LEVELS_MAX {
        findings.error(position, format!("too many priority levels; the maximum is {LEVELS_MAX}"));
    }
    unique(levels.iter().map(|level| level.name.as_str()), position, findings);
    for (at, level) in levels.iter().enumerate() {
        let position = position.index(at);
        name(&level.name, &position, findings);
        check_entry(level, &position, findings);
        let used = spec.flow_rules.iter().any(|rule| rule.priority_level == level.name);
        if !used && level.name != EXEMPT && level.name != CATCH_ALL {
            findings.warn(&position, format!("no rule sends requests to level {:?}", level.name));
        }
    }
}

fn check_entry(level: &LevelSpec, position: &CheckPosition, findings: &mut Findings) {
    if level.name == EXEMPT && !level.exempt {
        findings
            .error(position, "the level \"exempt\" must be exempt: it takes the requests that must never wait")
            .hint("write exempt: true");
    }
    if level.name == CATCH_ALL && level.exempt {
        findings.error(
            &position.key("exempt"),
            "the level \"catch-all\" cannot be exempt: it takes all requests that no rule matches",
        );
    }
    if level.exempt {
        let set = [
            ("shares", level.shares.is_some()),
            ("lendable", level.lendable.is_some()),
            ("borrowing", level.borrowing.is_some()),
            ("queues", level.queues.is_some()),
            ("handSize", level.hand_size.is_some()),
            ("queueLength", level.queue_length.is_some()),
            ("maxWait", level.max_wait.is_some()),
            ("codel", level.codel.is_some()),
        ];
        for (key, _) in set.iter().filter(|(_, set)| *set) {
            findings
                .error(&position.key(key), format!("requests of an exempt level never wait, so {key} cannot be set"));
        }
        return;
    }
    let bounds = [
        ("shares", level.shares, 100_000, "gives the level no seats, so its requests would starve"),
        ("queues", level.queues, 1_024, "leaves no queue for requests to wait in"),
        ("handSize", level.hand_size, 8, "gives a flow no queue"),
        ("queueLength", level.queue_length, 10_000, "lets no request wait"),
    ];
    for (key, value, most, why) in bounds {
        if value == Some(0) {
            findings.error(&position.key(key), format!("{key} of 0 {why}"));
        } else if value.is_some_and(|value| value > most) {
            findings.error(&position.key(key), format!("{key} must be at most {most}"));
        }
    }
    let queues = level.queues.unwrap_or(64);
    if level.hand_size.is_some_and(|hand| hand > queues) {
        findings.error(&position.key("handSize"), format!("handSize must not exceed queues ({queues})"));
    }
    // A hand is chosen by 64 bits of the flow. With more queues or a larger hand, some hands would never be chosen.
    if u64::from(queues).checked_pow(level.hand_size.unwrap_or(0)).is_none() {
        findings.error(
            &position.key("handSize"),
            "queues and handSize need more than the 64 bits of a flow's hash; lower one of them",
        );
    }
    if let Some(wait) = level.max_wait {
        if wait.0.is_zero() {
            findings.warn(
                &position.key("maxWait"),
                "maxWait is 0, so a request that finds no free seat is refused at once",
            );
        } else if wait.0 >= CLIENT_TIMEOUT {
            findings
                .warn(&position.key("maxWait"), "etcd clients time out after 5s and retry")
                .hint("set maxWait to 2s or less");
        }
    }
    if let Some(codel) = level.codel {
        let position = position.key("codel");
        if codel.target.0.is_zero() {
            findings.error(&position.key("target"), "target must be above 0, or every wait would count as overload");
        }
        if codel.interval.0 < codel.target.0 {
            findings.error(&position.key("interval"), "interval must not be shorter than target");
        }
    }
}
