//! `forebay tap`: prints the requests of a gateway as they complete.

use std::{
    io::{BufRead, ErrorKind},
    ops::ControlFlow::Break,
    process::ExitCode,
};

use serde_json::Value;

use super::{
    arguments::{Arguments, OutputFormat},
    request::{self, STREAM_SILENCE_MAX, parse_json},
    table::{Table, bytes, plain},
};
use crate::{
    flags::Problem,
    report::{print_error, print_part},
};

/// `forebay tap`: prints a line for each request, until the gateway or the reader closes the connection.
pub fn tap(args: &[String]) -> Result<ExitCode, Problem> {
    let arguments = Arguments::read(args)?;
    let mut events =
        EventLines { stream: request::stream(&arguments.endpoint, "tap?heartbeats")?, has_heartbeats: false };
    if arguments.output == OutputFormat::Csv
        && let Break(code) = print_part(&Table::new(&CSV_HEAD).csv())
    {
        return Ok(code);
    }
    while let Some(line) = events.next_line()? {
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

/// The lines of a tap, without its heartbeats.
struct EventLines<R> {
    stream: R,
    /// Set from a heartbeat until the gateway falls silent. Older gateways send none, so their silence means nothing.
    has_heartbeats: bool,
}

impl<R: BufRead> EventLines<R> {
    /// Returns the next line, or `None` if the connection was closed. Warns if the gateway falls silent meanwhile.
    fn next_line(&mut self) -> Result<Option<String>, Problem> {
        let mut line = Vec::new();
        loop {
            match self.stream.read_until(b'\n', &mut line) {
                Ok(_) if line == b"\n" => {
                    self.has_heartbeats = true;
                    line.clear();
                }
                // A gateway that stops while this command is behind may cut the last line.
                Ok(_) => return Ok(line.ends_with(b"\n").then(|| String::from_utf8_lossy(&line).into_owned())),
                Err(error) if error.kind() != ErrorKind::TimedOut => {
                    return Err(Problem::new(format!("lost the connection to the gateway: {error}")));
                }
                Err(_) if std::mem::take(&mut self.has_heartbeats) => {
                    print_error(&format!(
                        "tap: the gateway has not responded for {STREAM_SILENCE_MAX:?}; still waiting\n"
                    ));
                }
                Err(_) => {}
            }
        }
    }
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
    use std::io;

    use serde_json::json;

    use super::*;

    /// Returns its parts in turn. `None` stands for a timeout.
    struct Parts(std::vec::IntoIter<Option<&'static str>>);

    impl io::Read for Parts {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.next().unwrap_or(Some("")).ok_or(ErrorKind::TimedOut)?.as_bytes().read(buffer)
        }
    }

    #[test]
    fn heartbeats_and_pauses_leave_the_lines_intact() {
        let parts = vec![None, Some("\na"), None, Some("b\n\n"), Some("c\ncut")];
        let mut lines = EventLines { stream: io::BufReader::new(Parts(parts.into_iter())), has_heartbeats: false };
        let mut next = || (lines.next_line().expect("no error"), lines.has_heartbeats);
        assert_eq!([next(), next(), next()], [(Some("ab\n".into()), false), (Some("c\n".into()), true), (None, true)]);
    }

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
