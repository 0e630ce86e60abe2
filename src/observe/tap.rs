//! `forebay tap`: prints the requests of a gateway as they complete.

use std::{io::BufRead as _, process::ExitCode};

use serde_json::Value;

use super::{
    arguments::{Arguments, OutputFormat},
    request::{self, parse_json},
    table::{bytes, plain, print},
};
use crate::flags::Problem;

/// `forebay tap`: prints a line for each request, until the gateway or the reader closes the connection.
pub fn tap(args: &[String]) -> Result<ExitCode, Problem> {
    let arguments = Arguments::read(args)?;
    for line in request::stream(&arguments.endpoint, "tap")?.lines() {
        let line = line.map_err(|error| Problem::new(format!("lost the connection to the gateway: {error}")))?;
        let event: Value = parse_json(&line)?;
        if !arguments.wants(&event) {
            continue;
        }
        let line = if arguments.output == OutputFormat::Json { line } else { format_event(&event) };
        if print(&format!("{line}\n")) != ExitCode::SUCCESS {
            return Ok(ExitCode::SUCCESS);
        }
    }
    eprintln!("tap: the gateway has closed the connection");
    Ok(ExitCode::SUCCESS)
}

fn unquoted(value: &Value) -> String {
    plain(value.as_str().map_or_else(|| value.to_string(), str::to_owned))
}

/// Formats a tap event as one line.
fn format_event(event: &Value) -> String {
    if let Some(missed) = event["missed"].as_u64() {
        return format!("... {missed} more");
    }
    let milliseconds = |key: &str| event[key].as_u64().unwrap_or(0) as f64 / 1000.0;
    format!(
        "{:>9.3} ms  {:<12} {:<24} {:<40} {:>9} {:<8} {}",
        milliseconds("tookMicros"),
        unquoted(&event["rpc"]),
        unquoted(&event["client"]),
        unquoted(&event["key"]),
        bytes(event["bytes"].as_u64().unwrap_or(0) as f64),
        unquoted(&event["code"]),
        unquoted(&event["rule"]),
    ) + &refusal(&event["refused"])
}

/// Formats a refusal: which part refused the request, why, and when to retry.
fn refusal(refused: &Value) -> String {
    let Some(by) = refused["by"].as_str() else { return String::new() };
    let retry = refused["retryAfterMillis"].as_u64().map(|after| format!(", retry after {after} ms"));
    format!("  refused by {by} ({}{})", unquoted(&refused["reason"]), retry.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn events_are_formatted_and_filtered() {
        let event: Value = serde_json::from_str(
            r#"{"client":"ip=10.0.0.1","rpc":"Range","key":"/a/b","tookMicros":1500,"bytes":2048,"code":"Ok","rule":"default"}"#,
        )
        .unwrap();
        assert!(format_event(&event).trim_start().starts_with("1.500 ms  Range"));
        let refused = r#"{"refused":{"by":"lists","reason":"requests","retryAfterMillis":1200}}"#;
        let line = format_event(&serde_json::from_str(refused).unwrap());
        assert!(line.ends_with("refused by lists (requests, retry after 1200 ms)"), "{line}");
        let wants = |words: &[&str]| {
            let words: Vec<String> = words.iter().map(|&word| word.to_owned()).collect();
            Arguments::read(&words).unwrap().wants(&event)
        };
        assert!(wants(&[]) && wants(&["--rpc=Range", "--prefix", "/a/", "--slower=1ms"]));
        assert!(!wants(&["--slower", "2ms"]) && !wants(&["--client=other"]) && !wants(&["--rpc=Put"]));
        let filter = Arguments::read(&["--prefix=/ö/".to_owned(), "--rpc=Put".to_owned()]).unwrap();
        assert!(filter.wants(&json!({"key": r"/\xc3\xb6/a", "rpc": "Put"})) && filter.wants(&json!({"missed": 5})));
        assert!(Arguments::read(&["--rpc=put".to_owned()]).is_err());
        assert!(!format_event(&json!({"client": "user=\u{1b}[2J\n"})).contains(char::is_control));
    }
}
