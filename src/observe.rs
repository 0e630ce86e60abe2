//! Shows the state of a running gateway: `forebay top`, `forebay quota` and `forebay tap`.

mod arguments;
mod request;
mod table;
mod trial;

use std::{
    io::{self, BufRead as _, IsTerminal as _, Write as _},
    process::ExitCode,
    thread,
    time::Duration,
};

use serde::Deserialize;
use serde_json::Value;

use self::{
    arguments::{Arguments, Output},
    table::{Table, count},
};
pub use self::{
    arguments::{Settings, flags},
    trial::{policy_trial, policy_trial_offline},
};
pub(crate) use self::{request::authorization, table::bytes};
use crate::flags::Problem;

/// The refresh interval of the live view.
const REDRAW: Duration = Duration::from_secs(1);

/// The response of `/forebay/v1/top`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Top {
    window_seconds: f64,
    rows: Vec<Row>,
    /// Missing if the gateway is too old to name the causes of refusals.
    refusals: Option<Value>,
    other: Sums,
    all: Sums,
    seats: Seats,
    memory: Memory,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    client: String,
    prefix: String,
    rpc: String,
    #[serde(flatten)]
    sums: Sums,
    p50_micros: Option<u64>,
    p99_micros: Option<u64>,
    /// The rule or quota of the latest refusal.
    refused_by: Option<String>,
    retry_after_millis: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
struct Sums {
    requests: u64,
    objects: u64,
    bytes: u64,
    queued: u64,
    refused: u64,
}

#[derive(Debug, Deserialize)]
struct Seats {
    read: SeatUsage,
    write: SeatUsage,
}

#[derive(Debug, Deserialize)]
struct SeatUsage {
    limit: u32,
    taken: u32,
}

#[derive(Debug, Deserialize)]
struct Memory {
    held: u64,
    limit: u64,
}

/// The response of `/forebay/v1/quota`.
#[derive(Debug, Deserialize)]
struct Quotas {
    quotas: Vec<Quota>,
    budgets: Vec<Budget>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Quota {
    quota: String,
    mode: String,
    warn_at_percent: u64,
}

#[derive(Debug, Deserialize)]
struct Budget {
    quota: String,
    prefix: String,
    #[serde(default = "objects")]
    resource: String,
    used: u64,
    hard: u64,
}

fn objects() -> String {
    "objects".to_owned()
}

/// The response of `/forebay/v1/policy`.
#[derive(Debug, Deserialize)]
struct PolicyStatus {
    name: String,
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
    if arguments.output == Output::Json {
        return Ok(text);
    }
    let status: PolicyStatus = read(&text)?;
    let mut rules = Table::new(&["RULE", "MODE", "LEVEL", "ADMITTED", "REFUSED", "SHADOW REFUSED"]);
    let stale = if status.current { "" } else { " (the policy file is invalid; this is the last valid version)" };
    rules.title = format!("policy {}{stale}", status.name);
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
        Output::Csv => format!("{}\n{}", rules.csv(), levels.csv()),
        _ => format!("{rules}\n{levels}"),
    })
}

/// Returns the error of an invalid command line.
pub fn check(args: &[String]) -> Result<(), Problem> {
    Arguments::read(args).map(drop)
}

/// `forebay top`.
pub fn top(args: &[String]) -> Result<ExitCode, Problem> {
    let arguments = Arguments::read(args)?;
    let live = !arguments.once && arguments.output == Output::Table && io::stdout().is_terminal();
    loop {
        let text = request::get(&arguments.endpoint, "top")?;
        let page = match arguments.output {
            Output::Json => text,
            Output::Table => top_table(&read(&text)?, &arguments).to_string(),
            Output::Csv => top_table(&read(&text)?, &arguments).csv(),
        };
        if !live {
            return Ok(print(&page));
        }
        if print(&drawn(&page, screen_rows())) != ExitCode::SUCCESS {
            return Ok(ExitCode::SUCCESS);
        }
        thread::sleep(REDRAW);
    }
}

/// Draws a page from the upper left corner of the screen and removes the previous one. Lines that do not fit are cut at
/// the end and on the right, because the most important rows and columns come first.
fn drawn(page: &str, rows: usize) -> String {
    let lines = page.lines().take(rows.saturating_sub(1)).map(|line| format!("{line}\x1b[K\n"));
    format!("\x1b[?7l\x1b[H{}\x1b[J\x1b[?7h", lines.collect::<String>())
}

/// Returns the number of lines of the terminal, if it is known.
fn screen_rows() -> usize {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok();
    size.map(|size| usize::from(size.ws_row)).filter(|rows| *rows > 0).unwrap_or(usize::MAX)
}

/// `forebay quota`.
pub fn quota(args: &[String]) -> Result<ExitCode, Problem> {
    let arguments = Arguments::read(args)?;
    let text = request::get(&arguments.endpoint, "quota")?;
    if arguments.output == Output::Json {
        return Ok(print(&text));
    }
    let quotas: Quotas = read(&text)?;
    let mut table = Table::new(&["RULE", "PREFIX", "RESOURCE", "USED", "HARD", "%", "STATE"]);
    for budget in &quotas.budgets {
        let rule = quotas.quotas.iter().find(|quota| quota.quota == budget.quota);
        let percent = (budget.used * 100).checked_div(budget.hard).unwrap_or(100);
        let state = match rule {
            Some(rule) if rule.mode == "Shadow" => "SHADOW",
            _ if budget.used >= budget.hard => "FULL",
            Some(rule) if percent >= rule.warn_at_percent => "WARN",
            _ => "OK",
        };
        table.row([
            budget.quota.clone(),
            budget.prefix.clone(),
            budget.resource.clone(),
            budget.used.to_string(),
            budget.hard.to_string(),
            percent.to_string(),
            state.to_owned(),
        ]);
    }
    Ok(print(&if arguments.output == Output::Csv { table.csv() } else { table.to_string() }))
}

/// `forebay tap`: prints a line for each request, until the gateway or the reader closes the connection.
pub fn tap(args: &[String]) -> Result<ExitCode, Problem> {
    let arguments = Arguments::read(args)?;
    for line in request::stream(&arguments.endpoint, "tap")?.lines() {
        let line = line.map_err(|error| Problem::new(format!("lost the connection to the gateway: {error}")))?;
        let event: Value = read(&line)?;
        if !arguments.wants(&event) {
            continue;
        }
        let line = if arguments.output == Output::Json { line } else { tapped(&event) };
        if print(&format!("{line}\n")) != ExitCode::SUCCESS {
            break;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn read<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, Problem> {
    serde_json::from_str(text).map_err(|error| {
        Problem::new(format!("cannot parse the gateway's response: {error}"))
            .hint("check that the gateway is not older than this command")
    })
}

fn shown(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Formats a tap event as one line.
fn tapped(event: &Value) -> String {
    if let Some(missed) = event["missed"].as_u64() {
        return format!("... {missed} more");
    }
    let milliseconds = |key: &str| event[key].as_u64().unwrap_or(0) as f64 / 1000.0;
    format!(
        "{:>9.3} ms  {:<12} {:<24} {:<40} {:>9} {:<8} {}",
        milliseconds("tookMicros"),
        shown(&event["rpc"]),
        shown(&event["client"]),
        shown(&event["key"]),
        bytes(event["bytes"].as_u64().unwrap_or(0) as f64),
        shown(&event["code"]),
        shown(&event["rule"]),
    ) + &refusal(&event["refused"])
}

/// Formats a refusal: which part refused the request, why, and when to retry.
fn refusal(refused: &Value) -> String {
    let Some(by) = refused["by"].as_str() else { return String::new() };
    let retry = refused["retryAfterMillis"].as_u64().map(|after| format!(", retry after {after} ms"));
    format!("  refused by {by} ({}{})", shown(&refused["reason"]), retry.unwrap_or_default())
}

/// Returns the table of one window, with requests, objects and bytes of each row.
fn top_table(top: &Top, arguments: &Arguments) -> Table {
    let mut rows = arguments.by.merge(&top.rows);
    rows.sort_by(|a, b| {
        arguments.sort.weight(b).total_cmp(&arguments.sort.weight(a)).then_with(|| a.client.cmp(&b.client))
    });
    let seconds = top.window_seconds.max(0.001);
    let mut table = Table::new(&[
        "CLIENT", "PREFIX", "RPC", "REQ/s", "OBJ/req", "B/obj", "LOAD/s", "%", "p50 ms", "p99 ms", "QUEUED", "REFUSED",
    ]);
    table.title = format!(
        "load {}/s  {:.1} req/s  seats read {}/{} write {}/{}  memory {} of {}  queued {}  refused {}",
        bytes(top.all.bytes as f64 / seconds),
        top.all.requests as f64 / seconds,
        top.seats.read.taken,
        top.seats.read.limit,
        top.seats.write.taken,
        top.seats.write.limit,
        bytes(top.memory.held as f64),
        bytes(top.memory.limit as f64),
        top.all.queued,
        top.all.refused,
    );
    let other = Row {
        client: "(others)".to_owned(),
        prefix: String::new(),
        rpc: String::new(),
        sums: top.other,
        p50_micros: None,
        p99_micros: None,
        refused_by: None,
        retry_after_millis: None,
    };
    rows.extend((top.other.requests > 0).then_some(other));
    for row in &rows {
        let per = |part: u64, whole: u64| part as f64 / whole.max(1) as f64;
        let milliseconds =
            |micros: Option<u64>| micros.map_or("-".to_owned(), |micros| format!("{:.1}", micros as f64 / 1e3));
        table.row([
            row.client.clone(),
            row.prefix.clone(),
            row.rpc.clone(),
            count(row.sums.requests as f64 / seconds),
            count(per(row.sums.objects, row.sums.requests)),
            bytes(per(row.sums.bytes, row.sums.objects.max(row.sums.requests))),
            bytes(row.sums.bytes as f64 / seconds),
            format!("{:.0}", per(row.sums.bytes, top.all.bytes) * 100.0),
            milliseconds(row.p50_micros),
            milliseconds(row.p99_micros),
            row.sums.queued.to_string(),
            row.sums.refused.to_string(),
        ]);
    }
    if top.refusals.is_some() {
        table.column("REFUSED BY", rows.iter().map(|row| row.refused_by.clone()));
        table.column("RETRY ms", rows.iter().map(|row| row.retry_after_millis.map(|millis| millis.to_string())));
    }
    table
}

/// Writes to stdout. Returns a failure if the reader has closed the pipe, which ends the command.
fn print(text: &str) -> ExitCode {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer() -> Top {
        let text = r#"{"windowSeconds":10.0,"rows":[
            {"client":"ip=10.0.0.1","prefix":"/registry/jobs/","rpc":"Range","requests":4,"objects":1280744,
             "bytes":1400000000,"queued":2,"refused":0,"requestsPerSecond":0.4,"loadBytesPerSecond":1.4e8,
             "p50Micros":41000,"p99Micros":2100000},
            {"client":"ip=10.0.0.2","prefix":"/app/cfg/","rpc":"Put","requests":5000,"objects":5000,"bytes":4500000,
             "queued":0,"refused":7,"requestsPerSecond":500.0,"loadBytesPerSecond":4.5e5,"p50Micros":3000,"p99Micros":null},
            {"client":"ip=10.0.0.2","prefix":"/app/","rpc":"Range","requests":10,"objects":10,"bytes":9000,
             "queued":0,"refused":0,"requestsPerSecond":1.0,"loadBytesPerSecond":900.0,"p50Micros":null,"p99Micros":null}],
            "other":{"requests":1,"objects":0,"bytes":9,"queued":0,"refused":0},
            "all":{"requests":5015,"objects":1285754,"bytes":1404509009,"queued":2,"refused":7},
            "seats":{"read":{"limit":200,"taken":3},"write":{"limit":500,"taken":1}},
            "memory":{"held":1048576,"limit":1073741824}}"#;
        read(text).unwrap()
    }

    #[test]
    fn the_factors_of_the_load_stand_beside_it() {
        let csv = top_table(&answer(), &Arguments::read(&[]).unwrap()).csv();
        let lines: Vec<_> = csv.lines().collect();
        assert_eq!(lines[0], "CLIENT,PREFIX,RPC,REQ/s,OBJ/req,B/obj,LOAD/s,%,p50 ms,p99 ms,QUEUED,REFUSED");
        assert_eq!(lines[1], "ip=10.0.0.1,/registry/jobs/,Range,0.4,320186,1.1KiB,133.5MiB,100,41.0,2100.0,2,0");
        assert!(lines[4].starts_with("(others),"));
    }

    #[test]
    fn refusals_are_shown_with_their_rule_and_retry_time() {
        let mut top = Top { refusals: Some(Value::Array(Vec::new())), ..answer() };
        (top.rows[1].refused_by, top.rows[1].retry_after_millis) = (Some("writes".to_owned()), Some(250));
        top.rows.reverse();
        for by in ["--by=client,prefix,rpc", "--by=client"] {
            let csv = top_table(&top, &Arguments::read(&[by.to_owned()]).unwrap()).csv();
            let lines: Vec<_> = csv.lines().collect();
            assert!(lines[0].ends_with(",QUEUED,REFUSED,REFUSED BY,RETRY ms"), "{csv}");
            assert!(lines[1].ends_with(",0,,") && lines[2].ends_with(",7,writes,250"), "{csv}");
        }
    }

    #[test]
    fn a_screen_shows_what_stands_first() {
        let shown = drawn("head\nmost\nless\nleast\n", 3);
        assert!(shown.contains("head") && shown.contains("most\x1b[K\n") && !shown.contains("less"), "{shown:?}");
        assert!(drawn("a\nb\n", usize::MAX).contains("b\x1b[K\n"), "no terminal tells less than everything");
    }

    #[test]
    fn rows_can_be_put_together_and_sorted_by_what_matters() {
        let arguments = Arguments::read(&["--by=client".to_owned(), "--sort=req".to_owned()]).unwrap();
        let csv = top_table(&answer(), &arguments).csv();
        let lines: Vec<_> = csv.lines().skip(1).collect();
        assert_eq!(lines.len(), 3);
        assert!(lines[0].starts_with("ip=10.0.0.2,,,501,"), "{csv}");
    }

    #[test]
    fn a_tap_shows_what_was_asked_for() {
        let event: Value = serde_json::from_str(
            r#"{"client":"ip=10.0.0.1","rpc":"Range","key":"/a/b","tookMicros":1500,"bytes":2048,"code":"Ok","rule":"default"}"#,
        )
        .unwrap();
        assert!(tapped(&event).trim_start().starts_with("1.500 ms  Range"));
        let refused = r#"{"refused":{"by":"lists","reason":"requests","retryAfterMillis":1200}}"#;
        let line = tapped(&serde_json::from_str(refused).unwrap());
        assert!(line.ends_with("refused by lists (requests, retry after 1200 ms)"), "{line}");
        let wants = |words: &[&str]| {
            let words: Vec<String> = words.iter().map(|&word| word.to_owned()).collect();
            Arguments::read(&words).unwrap().wants(&event)
        };
        assert!(wants(&[]) && wants(&["--rpc=Range", "--prefix", "/a/", "--slower=1ms"]));
        assert!(!wants(&["--slower", "2ms"]) && !wants(&["--client=other"]) && !wants(&["--rpc=Put"]));
    }
}
