//! `forebay policy status`: shows the counters of a gateway's rules and priority levels.

use serde::Deserialize;

use super::{
    arguments::{Arguments, OutputFormat},
    request::{self, parse_json},
    table::Table,
};
use crate::flags::Problem;

/// The response of `/forebay/v1/policy`.
#[derive(Debug, Deserialize)]
struct PolicyStatus {
    name: String,
    /// Older gateways send none.
    #[serde(default)]
    digest: String,
    current: bool,
    rules: Vec<RuleStatus>,
    levels: Vec<LevelStatus>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RuleStatus {
    name: String,
    mode: String,
    level: String,
    admitted: u64,
    refused: u64,
    shadow_refused: u64,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct LevelStatus {
    name: String,
    exempt: bool,
    seats: u32,
    nominal_seats: u32,
    waiting: u32,
    overloaded_queues: u32,
}

/// `forebay policy status`: shows the effect of the active policy as tables.
pub fn policy_status(args: &[String]) -> Result<String, Problem> {
    let arguments = Arguments::read(args)?;
    let text = request::get(&arguments.endpoint, "policy")?;
    if arguments.output == OutputFormat::Json {
        return Ok(text);
    }
    let status: PolicyStatus = parse_json(&text)?;
    let mut rules = Table::new(&["RULE", "MODE", "LEVEL", "ADMITTED", "REFUSED", "SHADOW REFUSED"]);
    let stale = if status.current { "" } else { " (the policy file is invalid; this is the last valid version)" };
    let name = if status.name.is_empty() { "without a name" } else { &status.name };
    let digest = if status.digest.is_empty() { String::new() } else { format!(", digest {}", status.digest) };
    rules.title = format!("policy {name}{stale}{digest}");
    for rule in status.rules {
        let counts = [rule.admitted, rule.refused, rule.shadow_refused].map(|count| count.to_string());
        let [admitted, refused, shadow] = counts;
        rules.row([rule.name, rule.mode, rule.level, admitted, refused, shadow]);
    }
    let mut levels = Table::new(&["LEVEL", "SEATS", "OF", "WAITING", "OVERLOADED QUEUES"]);
    for level in status.levels {
        let of = if level.exempt { "exempt".to_owned() } else { level.nominal_seats.to_string() };
        let (waiting, overloaded) = (level.waiting.to_string(), level.overloaded_queues.to_string());
        levels.row([level.name, level.seats.to_string(), of, waiting, overloaded]);
    }
    Ok(match arguments.output {
        OutputFormat::Csv => format!("{}\n{}", rules.csv(), levels.csv()),
        _ => format!("{rules}\n{levels}"),
    })
}
