//! `forebay top`: shows the load on a gateway by client, prefix and method.

use std::{
    io::{self, IsTerminal as _},
    ops::ControlFlow::Break,
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use forebay_policies::accounting::LatencyHistogram;
use serde::Deserialize;
use serde_json::Value;

use super::{
    arguments::{Arguments, GroupBy, OutputFormat, SortColumn},
    request::{self, parse_json},
    table::{Table, bytes, count},
};
use crate::{
    flags::{Problem, syntax::one_line},
    report::{print, print_part},
};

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
    /// Missing if the gateway is too old.
    latency_buckets: Option<LatencyHistogram>,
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

/// `forebay top`.
pub fn top(args: &[String]) -> Result<ExitCode, Problem> {
    let arguments = Arguments::read(args)?;
    let mut page = fetch_page(&arguments)?;
    if arguments.once || arguments.output != OutputFormat::Table || !io::stdout().is_terminal() {
        return Ok(print(&page));
    }
    let (mut fetched_at, mut notice) = (Instant::now(), String::new());
    loop {
        if let Break(code) = print_part(&redraw(&(notice + &page), screen_rows())) {
            return Ok(code);
        }
        thread::sleep(REDRAW);
        notice = match fetch_page(&arguments) {
            Ok(fetched) => {
                (page, fetched_at) = (fetched, Instant::now());
                String::new()
            }
            // The last figures stay, because they may show what brought the gateway down.
            Err(problem) => {
                format!(
                    "These figures are {} s old; still trying: {}\n",
                    fetched_at.elapsed().as_secs(),
                    one_line(&problem.shown().0)
                )
            }
        };
    }
}

fn fetch_page(arguments: &Arguments) -> Result<String, Problem> {
    let text = request::get(&arguments.endpoint, "top")?;
    Ok(match arguments.output {
        OutputFormat::Json => text,
        OutputFormat::Table => top_table(&parse_json(&text)?, arguments).to_string(),
        OutputFormat::Csv => top_table(&parse_json(&text)?, arguments).csv(),
    })
}

/// Draws a page from the upper left corner of the screen and removes the previous one. Lines that do not fit are cut at
/// the end and on the right, because the most important rows and columns come first.
fn redraw(page: &str, rows: usize) -> String {
    let lines = page.lines().take(rows.saturating_sub(1)).map(|line| format!("{line}\x1b[K\n"));
    format!("\x1b[?7l\x1b[H{}\x1b[J\x1b[?7h", lines.collect::<String>())
}

/// Returns the number of lines of the terminal, if it is known.
fn screen_rows() -> usize {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok();
    size.map(|size| usize::from(size.ws_row)).filter(|rows| *rows > 0).unwrap_or(usize::MAX)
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
        latency_buckets: None,
        refused_by: None,
        retry_after_millis: None,
    };
    rows.extend((top.other.requests > 0 || top.other.bytes > 0).then_some(other));
    for row in &rows {
        let per = |part: u64, whole: u64| part as f64 / whole.max(1) as f64;
        let milliseconds =
            |micros: Option<u64>| micros.map_or("-".to_owned(), |micros| format!("{:.1}", micros as f64 / 1e3));
        table.row([
            row.client.clone(),
            row.prefix.clone(),
            row.rpc.clone(),
            count(row.sums.requests as f64 / seconds),
            // An open stream counts as a request only when it ends.
            if row.sums.requests > 0 { count(per(row.sums.objects, row.sums.requests)) } else { "-".to_owned() },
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

impl SortColumn {
    fn weight(self, row: &Row) -> f64 {
        let Sums { requests, objects, bytes, .. } = row.sums;
        match self {
            SortColumn::Load => bytes as f64,
            SortColumn::Requests => requests as f64,
            SortColumn::Objects => objects as f64,
            SortColumn::Size => bytes as f64 / objects.max(requests).max(1) as f64,
            SortColumn::P99 => row.p99_micros.unwrap_or(0) as f64,
        }
    }
}

impl GroupBy {
    /// Merges rows that differ only in columns by which they are not grouped.
    fn merge(self, rows: &[Row]) -> Vec<Row> {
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
                    other.add_latencies(row);
                }
            }
        }
        merged
    }
}

impl Row {
    fn add_latencies(&mut self, other: &Row) {
        self.latency_buckets = self.latency_buckets.zip(other.latency_buckets).map(|(own, other)| own.with(&other));
        (self.p50_micros, self.p99_micros) = match self.latency_buckets {
            Some(buckets) => {
                let micros = |share| buckets.quantile(share).map(|latency| latency.as_micros() as u64);
                (micros(0.5), micros(0.99))
            }
            // Quantiles cannot be added, but the higher one is an upper bound.
            None => (self.p50_micros.max(other.p50_micros), self.p99_micros.max(other.p99_micros)),
        };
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
        parse_json(text).unwrap()
    }

    #[test]
    fn the_table_shows_the_load_and_its_factors() {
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
    fn a_few_slow_requests_do_not_raise_the_median_of_a_merged_row() {
        let mut top = answer();
        for (row, bucket, requests) in [(1, 9, 100), (2, 19, 3)] {
            let mut buckets = [0; 24];
            buckets[bucket] = requests;
            top.rows[row].latency_buckets = serde_json::from_value(buckets.as_slice().into()).unwrap();
        }
        let csv = top_table(&top, &Arguments::read(&["--by=client".to_owned()]).unwrap()).csv();
        assert!(csv.lines().nth(2).unwrap().ends_with(",0.5,524.3,0,7"), "{csv}");
    }

    #[test]
    fn a_small_screen_shows_the_first_rows() {
        let shown = redraw("head\nmost\nless\nleast\n", 3);
        assert!(shown.contains("head") && shown.contains("most\x1b[K\n") && !shown.contains("less"), "{shown:?}");
        assert!(redraw("a\nb\n", usize::MAX).contains("b\x1b[K\n"), "no terminal tells less than everything");
    }

    #[test]
    fn rows_can_be_grouped_and_sorted() {
        let arguments = Arguments::read(&["--by=client".to_owned(), "--sort=req".to_owned()]).unwrap();
        let csv = top_table(&answer(), &arguments).csv();
        let lines: Vec<_> = csv.lines().skip(1).collect();
        assert_eq!(lines.len(), 3);
        assert!(lines[0].starts_with("ip=10.0.0.2,,,501,"), "{csv}");
    }
}
