//! `check`: measures the performance of a cluster.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_proto::{
    etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest},
    prefix_end,
};
use futures::{
    FutureExt as _, Stream, StreamExt as _,
    future::{join_all, ready},
    stream,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::Mutex,
    time::{interval, sleep, timeout},
};

use super::endpoint::defragment_one;
use crate::{
    call::{Call, connect},
    client::{Client, Error, RetryPolicy, stubs},
    outcome::{CommandResult, Failure, status},
    screen::{self, Progress},
};

/// Time limit for each step of the cleanup, and for reading metrics.
const CLEANUP: Duration = Duration::from_secs(30);
/// The longest wait for puts that are under way when a signal arrives.
const LAST_PUTS: Duration = Duration::from_secs(5);
/// Duration of the writes of `check perf`.
const DURATION: Duration = Duration::from_secs(60);
/// Sizes of a key without its prefix, and of a value, in bytes.
const PERF_SIZES: (usize, usize) = (256, 1024);
const SCALE_SIZES: (usize, usize) = (512, 512);

/// The results of the writes.
#[derive(Default)]
struct Writes {
    took: Vec<Duration>,
    errors: BTreeMap<String, u64>,
}

impl Writes {
    fn print_errors(&self) -> CommandResult {
        if !self.errors.is_empty() {
            screen::print_line("FAIL: too many errors")?;
        }
        for (error, count) in &self.errors {
            screen::print_line(&format!("FAIL: ERROR({error}) -> {count}"))?;
        }
        Ok(())
    }
}

/// Returns the load that `--load` selects.
fn load<L: Copy>(call: &Call, loads: [L; 4]) -> Result<L, Failure> {
    let name = call.given.text("load");
    let names = [["s", "small"], ["m", "medium"], ["l", "large"], ["xl", "xLarge"]];
    let found = names.iter().zip(loads).find(|(names, _)| names.contains(&name.as_str()));
    found.map(|(_, load)| load).ok_or_else(|| Failure::new(status::FEATURE, format!("unknown load option {name}")))
}

async fn clients(call: &Call, count: usize) -> Result<Vec<Rc<Client>>, Failure> {
    call.printer()?;
    let settings = call.settings(call.endpoints().await?)?;
    // Each client connects to each endpoint, and shells often allow only a thousand open files.
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    join_all((0..count).map(|_| connect(settings.clone()))).await.into_iter().collect()
}

/// Returns an error if there are keys under the prefix, because the cleanup would delete them.
async fn must_be_empty(client: &Client, prefix: &[u8], command: &str) -> CommandResult {
    let ask = RangeRequest {
        key: Bytes::copy_from_slice(prefix),
        range_end: prefix_end(prefix),
        limit: 1,
        ..RangeRequest::default()
    };
    let until = Some(Instant::now() + DURATION);
    let send = async |channel, ask| stubs::kv(channel).range(ask).await;
    let answer = client.call(RetryPolicy::Safe, until, ask, send).await?;
    if answer.kvs.is_empty() {
        return Ok(());
    }
    let prefix = String::from_utf8_lossy(prefix);
    Err(Failure::new(status::INPUT, format!("prefix {prefix:?} has keys. Delete with {command} first")))
}

/// Sends the puts through all clients. Each client sends one at a time.
async fn write(clients: &[Rc<Client>], puts: impl Stream<Item = PutRequest>, done: impl FnMut()) -> Writes {
    let puts = Mutex::new(Box::pin(puts.fuse()));
    let (writes, done) = (RefCell::new(Writes::default()), RefCell::new(done));
    let next = async || puts.lock().await.next().await;
    join_all(clients.iter().map(async |client| {
        while let Some(put) = next().await {
            let began = Instant::now();
            let send = async |channel, ask| stubs::kv(channel).put(ask).await;
            match client.call(RetryPolicy::Never, None, put, send).await {
                Ok(_) => writes.borrow_mut().took.push(began.elapsed()),
                Err(error) => *writes.borrow_mut().errors.entry(error.to_string()).or_default() += 1,
            }
            done.borrow_mut()();
        }
    }))
    .await;
    writes.into_inner()
}

/// Calls [`write`]. SIGINT, SIGTERM or SIGHUP ends the writes, deletes their keys, and fails the command.
async fn write_until_stopped(
    call: &Call,
    clients: &[Rc<Client>],
    puts: impl Stream<Item = PutRequest>,
    done: impl FnMut(),
) -> Result<Writes, Failure> {
    let stop = call.stop_signal_with(true)?.shared();
    // Puts that are under way must end first, or they would be stored after the delete.
    let writes = tokio::select! {
        writes = write(clients, puts.take_until(stop.clone()), done) => writes,
        () = stop.clone().then(|()| sleep(LAST_PUTS)) => Writes::default(),
    };
    if stop.now_or_never().is_none() {
        return Ok(writes);
    }
    unless_stopped(call, async { Ok(clean_up(call, &clients[0], call.given.bytes("prefix")).await?) }).await?;
    Err(Failure::new(status::ERROR, "interrupted; what was written is deleted again"))
}

/// Runs steps that follow the writes. From then on, signals no longer end the process by themselves.
async fn unless_stopped<T>(call: &Call, steps: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::select! {
        done = steps => done,
        () = call.stop_signal()? => Err(Failure::new(status::ERROR, "interrupted; keys may remain under --prefix")),
    }
}

/// Returns a put with a new random key.
fn put(prefix: &[u8], (key_len, value_len): (usize, usize)) -> PutRequest {
    let mut key = prefix.to_vec();
    key.extend(rand::random::<u64>().to_be_bytes());
    key.resize(prefix.len() + key_len, 0);
    PutRequest { key: key.into(), value: vec![0; value_len].into(), ..PutRequest::default() }
}

/// Deletes the written keys, and compacts if the flags ask for it.
async fn clean_up(call: &Call, client: &Client, prefix: &[u8]) -> Result<(), Error> {
    let ask = DeleteRangeRequest { key: Bytes::copy_from_slice(prefix), range_end: prefix_end(prefix), prev_kv: false };
    let soon = || Some(Instant::now() + CLEANUP);
    let send = async |channel, ask| stubs::kv(channel).delete_range(ask).await;
    let revision = client.call(RetryPolicy::Never, soon(), ask, send).await?.header.map_or(0, |header| header.revision);
    if call.given.is("auto-compact") {
        print_line(&format!("Compacting with revision {revision}"));
        let ask = CompactionRequest { revision, physical: true };
        let send = async |channel, ask| stubs::kv(channel).compact(ask).await;
        client.call(RetryPolicy::Never, soon(), ask, send).await?;
        print_line(&format!("Compacted with revision {revision}"));
    }
    Ok(())
}

/// Prints a line. Errors are ignored, because the result does not depend on it.
fn print_line(text: &str) {
    let _ = screen::print_line(text);
}

async fn defragment(call: &Call) -> CommandResult {
    if !call.given.is("auto-defrag") {
        return Ok(());
    }
    for endpoint in call.endpoints().await? {
        print_line(&format!("Defragmenting {endpoint:?}"));
        let client = connect(call.settings(vec![endpoint.clone()])?).await?;
        defragment_one(&client, Some(Instant::now() + CLEANUP)).await?;
        print_line(&format!("Defragmented {endpoint:?}"));
    }
    Ok(())
}

pub async fn perf(call: Rc<Call>) -> CommandResult {
    // Writes per second, and number of clients.
    let (rate, count) = load(&call, [(150, 50), (1000, 200), (8000, 500), (15_000, 1000)])?;
    let prefix = call.given.bytes("prefix").to_vec();
    let clients = clients(&call, count).await?;
    let command = format!("'etcdctl del --prefix {}'", String::from_utf8_lossy(&prefix));
    must_be_empty(&clients[0], &prefix, &command).await?;
    let began = Instant::now();
    let mut progress = Progress::new();
    let puts = ticks(rate).take_while(|()| ready(began.elapsed() < DURATION)).map(|()| put(&prefix, PERF_SIZES));
    let show = || {
        let seconds = began.elapsed().as_secs();
        progress.part(seconds, DURATION.as_secs(), || format!("{seconds}s of {}s", DURATION.as_secs()));
    };
    let writes = write_until_stopped(&call, &clients, puts, show).await?;
    let took = began.elapsed();
    drop(progress);
    unless_stopped(&call, async {
        if let Err(error) = clean_up(&call, &clients[0], &prefix).await {
            print_line(&format!("FAIL: Cleanup failed during key deletion: ERROR({error})"));
        }
        defragment(&call).await
    })
    .await?;
    judge(&writes, took, f64::from(rate))
}

/// Returns `rate` ticks a second. After a stall, only those of the last second are made up for. Otherwise a cluster
/// that was down could still reach the throughput.
fn ticks(rate: u32) -> impl Stream<Item = ()> {
    const BACKLOG_MAX: Duration = Duration::from_secs(1);
    stream::unfold(interval(Duration::from_secs(1) / rate), async |mut timer| {
        let due = timer.tick().await;
        if let Some(excess) = due.elapsed().checked_sub(BACKLOG_MAX) {
            timer.reset_at(due + excess + timer.period());
        }
        Some(((), timer))
    })
}

/// Compares the results with the limits of etcdctl, and prints the result of each comparison.
fn judge(writes: &Writes, took: Duration, rate: f64) -> CommandResult {
    let seconds: Vec<f64> = writes.took.iter().map(Duration::as_secs_f64).collect();
    let count = seconds.len() as f64;
    let throughput = count / took.as_secs_f64();
    let slowest = seconds.iter().copied().fold(0.0, f64::max);
    let average = seconds.iter().sum::<f64>() / count.max(1.0);
    let variance = seconds.iter().map(|second| (second - average).powi(2)).sum::<f64>() / count.max(1.0);
    let deviation = variance.sqrt();
    writes.print_errors()?;
    let per_second = throughput as u64 + 1;
    let verdicts = [
        (
            throughput / rate > 0.9,
            format!("PASS: Throughput is {per_second} writes/s"),
            format!("FAIL: Throughput too low: {per_second} writes/s"),
        ),
        (
            slowest <= 0.5,
            format!("PASS: Slowest request took {slowest:.6}s"),
            format!("Slowest request took too long: {slowest:.6}s"),
        ),
        (deviation <= 0.1, format!("PASS: Stddev is {deviation:.6}s"), format!("Stddev too high: {deviation:.6}s")),
    ];
    for (passes, good, bad) in &verdicts {
        screen::print_line(if *passes { good } else { bad })?;
    }
    if writes.errors.is_empty() && verdicts.iter().all(|(passes, ..)| *passes) {
        return Ok(screen::print_line("PASS")?);
    }
    screen::print_line("FAIL")?;
    screen::print_hint("`forebay doctor` looks for the reason.");
    Err(Failure::already_printed())
}

/// Returns the memory of the first endpoint's process from its metrics, in bytes.
async fn resident_memory(call: &Call) -> Result<f64, String> {
    const NAME: &str = "process_resident_memory_bytes ";
    let endpoints = call.endpoints().await.map_err(|_| "fetch error: no endpoint".to_owned())?;
    let settings = call.settings_for(endpoints, "http/1.1").map_err(|_| "client certificate error".to_owned())?;
    let endpoint = settings.endpoints.first().cloned().unwrap_or_default();
    let host = endpoint.split_once("://").map_or(endpoint.as_str(), |(_, host)| host);
    // The names in `--host-whitelist` have no final dot.
    let host = host.replace(".:", ":");
    let fetched = async {
        let mut stream = (settings.dial)(endpoint).await?;
        // With HTTP/1.0, the response ends when the connection is closed. So no chunks have to be decoded.
        stream.write_all(format!("GET /metrics HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes()).await?;
        let mut page = String::new();
        stream.read_to_string(&mut page).await?;
        Ok::<String, std::io::Error>(page)
    };
    let page = timeout(CLEANUP, fetched).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let page = page.map_err(|error| format!("fetch error: {error}"))?;
    let value =
        page.lines().find_map(|line| line.strip_prefix(NAME)).ok_or(format!("could not find: {}", NAME.trim()))?;
    value.trim().parse().map_err(|error| format!("parse error: {error}"))
}

pub async fn datascale(call: Rc<Call>) -> CommandResult {
    // Number of keys, and number of clients.
    let (limit, count) = load(&call, [(10_000, 50), (100_000, 200), (1_000_000, 500), (3_000_000, 1000)])?;
    let prefix = call.given.bytes("prefix").to_vec();
    let clients = clients(&call, count).await?;
    let command = format!("etcdctl del --prefix {}", String::from_utf8_lossy(&prefix));
    must_be_empty(&clients[0], &prefix, &command).await?;
    let memory = async |when: &str| match resident_memory(&call).await {
        Ok(bytes) => Ok(bytes),
        Err(why) => {
            screen::print_line(&why)?;
            screen::print_line(&format!(
                "FAIL: Could not read process_resident_memory_bytes {when} the put operations."
            ))?;
            Err(Failure::already_printed())
        }
    };
    let before = memory("before").await?;
    screen::print_line(&format!(
        "Start data scale check for work load [{limit} key-value pairs, 1024 bytes per key-value, {count} concurrent \
         clients]."
    ))?;
    let puts = stream::iter(0..limit).map(|_| put(&prefix, SCALE_SIZES));
    let (mut progress, mut written) = (Progress::new(), 0);
    let show = || {
        written += 1;
        progress.part(written, limit, || format!("{written} of {limit}"));
    };
    let writes = write_until_stopped(&call, &clients, puts, show).await?;
    drop(progress);
    let after = unless_stopped(&call, async {
        let after = memory("after").await;
        clean_up(&call, &clients[0], &prefix).await?;
        defragment(&call).await.and(after)
    })
    .await?;
    writes.print_errors()?;
    if !writes.errors.is_empty() {
        return Err(Failure::already_printed());
    }
    let used = (after - before) / f64::from(1 << 20);
    Ok(screen::print_line(&format!("PASS: Approximate system memory used : {used:.2} MB."))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_second_of_a_stall_is_made_up_for() {
        let mut ticks = std::pin::pin!(ticks(100));
        sleep(Duration::from_secs(20)).await;
        let count = ticks.by_ref().take_until(sleep(Duration::from_secs(1))).count().await;
        assert!((195..=205).contains(&count), "{count}");
    }
}
