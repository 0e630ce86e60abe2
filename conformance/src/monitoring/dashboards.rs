//! Reads the queries of dashboards and alerts.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use serde_json::Value;

/// Returns the queries of these dashboards, each with its panel. Grafana's variables are replaced.
pub fn queries(boards: &[PathBuf]) -> anyhow::Result<Vec<(String, String)>> {
    let mut queries = Vec::new();
    for board in boards {
        let json: Value = serde_json::from_slice(&fs::read(board)?)?;
        let title = json["title"].as_str().unwrap_or_default();
        let rows = json["rows"]
            .as_array()
            .into_iter()
            .flatten()
            .flat_map(|row| row["panels"].as_array().into_iter().flatten());
        for panel in json["panels"].as_array().into_iter().flatten().chain(rows) {
            for target in panel["targets"].as_array().into_iter().flatten() {
                let expr = target["expr"].as_str().context("a target has a query")?;
                let name = format!("{title}: {}", panel["title"].as_str().unwrap_or_default());
                let filled = [("$job", ".+"), ("$instance", ".+"), ("$cluster", "etcd"), ("$__rate_interval", "20s")]
                    .iter()
                    .fold(expr.to_owned(), |expr, (variable, value)| expr.replace(variable, value));
                queries.push((name, filled));
            }
        }
    }
    Ok(queries)
}

/// Returns the parts of an alert's query that must have data: the operands, without the comparison that raises the
/// alert.
pub fn compared(query: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let (mut depth, mut start, mut quoted) = (0, 0, false);
    for (at, character) in query.char_indices() {
        match character {
            '"' => quoted = !quoted,
            _ if quoted => {}
            '(' | '{' | '[' => depth += 1,
            ')' | '}' | ']' => depth -= 1,
            ' ' if depth == 0 => {
                let operators = [" > ", " < ", " == ", " >= ", " <= ", " and ", " or ", " unless "];
                if let Some(operator) = operators.iter().find(|operator| query[at..].starts_with(*operator)) {
                    parts.push(&query[start..at]);
                    start = at + operator.len();
                }
            }
            _ => {}
        }
    }
    parts.push(&query[start.min(query.len())..]);
    for part in &mut parts {
        // The labels by which an operator matches are no operand.
        if let Some((_, operand)) = part.strip_prefix("on (").and_then(|rest| rest.split_once(") ")) {
            *part = operand;
        }
    }
    parts.retain(|part| part.trim().parse::<f64>().is_err() && !part.trim().is_empty());
    parts
}

/// Returns the folder with the dashboards and rules.
pub fn folder() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../dashboards"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_operands_of_an_alert_query() {
        assert_eq!(compared("a{b=\" > \"} > 3"), ["a{b=\" > \"}"]);
        assert_eq!(compared("(a / b) < 0.5 and c > 100"), ["(a / b)", "c"]);
        assert_eq!(
            compared("sum(up == bool 1) < ((count(up) + 1) / 2)"),
            ["sum(up == bool 1)", "((count(up) + 1) / 2)"]
        );
        assert_eq!(compared("a > 0 or b >= 1 unless on (c, d) e == 0"), ["a", "b", "e"]);
        assert_eq!(compared("rate(x[5m])"), ["rate(x[5m])"]);
    }
}
