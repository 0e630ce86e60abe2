//! `forebay tap`: prints the requests of a gateway as they complete.

use std::{io::BufRead as _, ops::ControlFlow::Break, process::ExitCode};

use serde_json::Value;

use super::{
    arguments::{Arguments, OutputFormat},
    request::{self, parse_json},
    table::{Table, bytes, plain},
};
use crate::{
    flags::Problem,
    report::{print_error, print_part},
};

/// `forebay tap`: prints a line for each request, until the gateway or the reader closes the connection.
pub fn tap(args: &[String]) -> Result<ExitCode, Problem> {
    let arguments = Arguments::read(args)?;
    let mut events = request::stream(&arguments.endpoint, "tap")?;
    if arguments.output == OutputFormat::Csv
        && let Break(code) = print_part(&Table::new(&CSV_HEAD).csv())
    {
        return Ok(code);
    }
    loop {
        let mut line = String::new();
        events
            .read_line(&mut line)
            .map_err(|error| Problem::new(format!("lost the connection to the gateway: {error}")))?;
        // A gateway that stops while this command is behind may cut the last line.
        if !line.ends_with('\n') {
            break;
        }
        let event: Value = parse_json(&line)?;
        if !arguments.wants(&event) {
            continue;
        }
        let line = match arguments.output {
            OutputFormat::Json => line,
            OutputFormat::Table => format_event(&event) + "\n",
            OutputFormat::Csv if event["missed"].is_u64() => {
                print_error(&format!("tap: {} requests were left out\n", event["missed"]));
                continue;
            }
            OutputFormat::Csv => csv_row(&event),
        };
        if let Break(code) = print_part(&line) {
            return Ok(code);
        }
    }
    print_error("tap: the gateway has closed the connection\n");
    Ok(ExitCode::SUCCESS)
}

fn unquoted(value: &Value) -> String {
    plain(value.as_str().map_or_else(|| value.to_string(), str::to_owned))
}

const CSV_HEAD: [&str; 9] = ["ms", "RPC", "CLIENT", "KEY", "BYTES", "CODE", "RULE", "REFUSED BY", "RETRY ms"];

fn csv_row(event: &Value) -> String {
    let cell = |value: &Value| if value.is_null() { String::new() } else { unquoted(value) };
    let mut table = Table::new(&CSV_HEAD);
    table.row([
        format!("{:.3}", event["tookMicros"].as_f64().unwrap_or(0.0) / 1000.0),
        cell(&event["rpc"]),
        cell(&event["client"]),
        cell(&event["key"]),
        cell(&event["bytes"]),
        cell(&event["code"]),
        cell(&event["rule"]),
        cell(&event["refused"]["by"]),
        cell(&event["refused"]["retryAfterMillis"]),
    ]);
    table.csv_rows()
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
    fn a_key_stays_text_in_csv() {
        let event =
            json!({"client": "user=a,b", "rpc": "Put", "key": "-1", "tookMicros": 1500, "bytes": 9, "code": "Ok"});
        assert_eq!(csv_row(&event), "1.500,Put,\"user=a,b\",'-1,9,Ok,,,\n");
    }

    #[test]
    fn a_client_is_found_by_its_name_or_by_any_of_its_attributes() {
        let event = json!({"client": "ip=2001:db8::", "attributes": ["agent=grpc-go/1.7", "ip=2001:db8::7"]});
        let wants = |client: &str| Arguments::read(&[format!("--client={client}")]).unwrap().wants(&event);
        assert!(["ip=2001:db8::", "ip=2001:db8::7", "ip=2001:db8::/64", "agent=grpc-go/*"].into_iter().all(wants));
        assert!(!["ip=2001:db8::8", "agent=grpc-go", "CN=*"].into_iter().any(wants));
    }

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
        let large_txn = json!({"key": "/other", "rpc": "Txn", "request": null});
        assert!(Arguments::read(&["--prefix=/t/".to_owned()]).unwrap().wants(&large_txn), "its keys are unknown");
        let under_t =
            |request| Arguments::read(&["--prefix=/t/".to_owned()]).unwrap().wants(&json!({"request": request}));
        // The keys are /t, /u and /t/a.
        assert!(under_t(json!({"key": "L3Q=", "range_end": "L3U="})) && !under_t(json!({"key": "L3Q="})));
        assert!(under_t(json!({"compare": [{"key": "L3U="}], "success": [{"request_put": {"key": "L3QvYQ=="}}]})));
        assert!(Arguments::read(&["--rpc=put".to_owned()]).is_err());
        assert!(!format_event(&json!({"client": "user=\u{1b}[2J\n"})).contains(char::is_control));
    }
}
