//! The command line of `forebay top`, `quota` and `tap`, and of the `policy` commands that query a gateway.

use std::time::Duration;

use serde_json::Value;

use super::{Row, Sums};
use crate::flags::{
    Problem, go,
    syntax::{self, Given},
    table::{Flag, Slot},
};

/// The values of the flags, not validated.
#[derive(Clone, Debug)]
pub struct Settings {
    endpoint: String,
    once: bool,
    output: String,
    sort: String,
    by: Vec<String>,
    client: String,
    prefix: String,
    rpc: String,
    slower: go::Duration,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            endpoint: "127.0.0.1:2379".to_owned(),
            once: false,
            output: "table".to_owned(),
            sort: "load".to_owned(),
            by: COLUMNS.map(str::to_owned).to_vec(),
            client: String::new(),
            prefix: String::new(),
            rpc: String::new(),
            slower: go::Duration::from_secs(0),
        }
    }
}

/// The columns by which rows can be grouped.
const COLUMNS: [&str; 3] = ["client", "prefix", "rpc"];

/// The flags. Other commands call some of them by other names, which are accepted too.
#[rustfmt::skip] // keeps one flag per row
pub fn flags() -> Vec<Flag<Settings>> {
    use Slot::{Bool, Choice, List, Text};
    let flag = |name, slot, help| Flag::new("Flags", name, slot, help);
    vec![
        flag("endpoint", Text(|s| &mut s.endpoint), "The gateway's client or metrics port, without TLS."),
        flag("output", Choice(|s| &mut s.output, &["table", "json", "csv"]), "The format; also -o."),
        flag("once", Bool(|s| &mut s.once), "top: print one table and exit, even on a terminal."),
        flag("sort", Choice(|s| &mut s.sort, &["load", "req", "obj", "size", "p99"]), "top: the column by which rows are sorted."),
        flag("by", List(|s| &mut s.by), "top: columns by which rows are grouped: client, prefix and rpc."),
        flag("client", Text(|s| &mut s.client), "tap: only requests of this client."),
        flag("prefix", Text(|s| &mut s.prefix), "tap: only requests for keys with this prefix."),
        flag("rpc", Text(|s| &mut s.rpc), "tap: only requests of this method."),
        flag("slower", Slot::Duration(|s| &mut s.slower), "tap: only requests that took at least this long."),
    ]
}

/// The validated values of the flags.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Arguments {
    /// `host:port` of a gateway's client or metrics URL.
    pub(super) endpoint: String,
    pub(super) once: bool,
    pub(super) output: Output,
    pub(super) sort: Sort,
    pub(super) by: By,
    client: Option<String>,
    prefix: Option<String>,
    rpc: Option<String>,
    slower: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Output {
    Table,
    Json,
    Csv,
}

/// The column by which rows are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sort {
    Load,
    Requests,
    Objects,
    Size,
    P99,
}

/// The columns by which rows are grouped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct By {
    client: bool,
    prefix: bool,
    rpc: bool,
}

impl Arguments {
    /// Parses the arguments after the command.
    pub(super) fn read(words: &[String]) -> Result<Arguments, Problem> {
        let words = syntax::with_aliases(words, &[("endpoints", "endpoint")]);
        let mut settings = Settings::default();
        let Given { rest, errors, .. } = syntax::parse(&flags(), &mut settings, &words);
        if let Some(error) = errors.into_iter().next() {
            return Err(error);
        }
        if let Some(word) = rest.first() {
            return Err(Problem::new(format!("unexpected {}", go::quote(word))).hint("this command takes only flags"));
        }
        let given = |text: String| (!text.is_empty()).then_some(text);
        let endpoint = settings.endpoint.strip_prefix("http://").unwrap_or(&settings.endpoint);
        Ok(Arguments {
            endpoint: endpoint.trim_end_matches('/').to_owned(),
            once: settings.once,
            output: match settings.output.as_str() {
                "json" => Output::Json,
                "csv" => Output::Csv,
                _ => Output::Table,
            },
            sort: match settings.sort.as_str() {
                "req" => Sort::Requests,
                "obj" => Sort::Objects,
                "size" => Sort::Size,
                "p99" => Sort::P99,
                _ => Sort::Load,
            },
            by: By::read(&settings.by)?,
            client: given(settings.client),
            prefix: given(settings.prefix),
            rpc: given(settings.rpc),
            slower: settings.slower.to_std(),
        })
    }

    /// Returns true if the filters accept this event of `tap`.
    pub(super) fn wants(&self, event: &Value) -> bool {
        let text = |key: &str| event[key].as_str().unwrap_or_default();
        let is = |wanted: &Option<String>, key: &str| wanted.as_ref().is_none_or(|wanted| text(key) == wanted);
        let under = self.prefix.as_ref().is_none_or(|prefix| text("key").starts_with(prefix.as_str()));
        let took = Duration::from_micros(event["tookMicros"].as_u64().unwrap_or(u64::MAX));
        is(&self.client, "client") && is(&self.rpc, "rpc") && under && took >= self.slower
    }
}

impl Sort {
    pub(super) fn weight(self, row: &Row) -> f64 {
        let Sums { requests, objects, bytes, .. } = row.sums;
        match self {
            Sort::Load => bytes as f64,
            Sort::Requests => requests as f64,
            Sort::Objects => objects as f64,
            Sort::Size => bytes as f64 / objects.max(requests).max(1) as f64,
            Sort::P99 => row.p99_micros.unwrap_or(0) as f64,
        }
    }
}

impl By {
    fn read(words: &[String]) -> Result<By, Problem> {
        if let Some(other) = words.iter().find(|word| !COLUMNS.contains(&word.as_str())) {
            let problem = Problem::new(format!("--by cannot be {}", go::quote(other)));
            return Err(problem.hint("use client, prefix or rpc, separated by commas"));
        }
        let has = |column: &str| words.iter().any(|word| word == column);
        Ok(By { client: has("client"), prefix: has("prefix"), rpc: has("rpc") })
    }

    /// Merges rows that differ only in columns by which they are not grouped.
    pub(super) fn merge(self, rows: &[Row]) -> Vec<Row> {
        let mut merged: Vec<Row> = Vec::new();
        for row in rows {
            let cut = |kept: bool, text: &str| if kept { text.to_owned() } else { String::new() };
            let (client, prefix, rpc) =
                (cut(self.client, &row.client), cut(self.prefix, &row.prefix), cut(self.rpc, &row.rpc));
            let same =
                merged.iter_mut().find(|other| other.client == client && other.prefix == prefix && other.rpc == rpc);
            match same {
                None => merged.push(Row { client, prefix, rpc, ..row.clone() }),
                Some(other) => {
                    if row.sums.refused > other.sums.refused {
                        other.refused_by.clone_from(&row.refused_by);
                        other.retry_after_millis = row.retry_after_millis;
                    }
                    other.sums.requests += row.sums.requests;
                    other.sums.objects += row.sums.objects;
                    other.sums.bytes += row.sums.bytes;
                    other.sums.queued += row.sums.queued;
                    other.sums.refused += row.sums.refused;
                    // The latencies of the slowest row are used, because quantiles cannot be added.
                    other.p50_micros = other.p50_micros.max(row.p50_micros);
                    other.p99_micros = other.p99_micros.max(row.p99_micros);
                }
            }
        }
        merged
    }
}
