//! Compares servers that have less memory than data.
//!
//! Each server runs in a cgroup, because etcd relies on the page cache. The kernel kills a server that needs more, and
//! then the comparison fails. One server runs after the other, so that the disk holds only one directory.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use forebay_loadtest::{
    client::{Connection, Target},
    process::{Process, anonymous_of, etcd_flags, free_address},
    raw,
};
use forebay_proto::etcdserverpb::{
    CompactionRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, kv_client::KvClient, request_op,
};
use futures::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::timeout;

use crate::{
    cgroup::MemoryCgroup,
    options::Options,
    report::{Figures, millis, print},
    requests::{IN_FLIGHT, fill, puts_during, random_value, ready, receive, revision},
};

/// The length of each measurement of reads.
const MEASURED: Duration = Duration::from_secs(10);
/// Puts are measured for longer, so that several snapshots and removals of log segments fall into the time.
const PUTS_MEASURED: Duration = Duration::from_secs(60);
/// Keys in a list, and clients that list at the same time.
const LIST_KEYS: u64 = 500;
const LISTERS: usize = 4;
/// Small keys in one transaction.
const KEYS_PER_TXN: u64 = 100;

/// Measures each target with this many bytes of memory, and prints the results.
pub(crate) async fn compare(options: &Options, memory: u64) -> anyhow::Result<()> {
    let mut measured = Vec::new();
    for (name, program) in options.targets() {
        let server = Server { name, program, scratch: &options.dir.join(name), memory };
        let mut figures = if options.mib > 0 { large_values(&server, options).await? } else { Vec::new() };
        if let Some(keys) = options.small_keys {
            figures.extend(small_keys(&server, keys).await?);
        }
        measured.push(figures);
    }
    print(options, &measured);
    Ok(())
}

struct Server<'a> {
    name: &'a str,
    program: &'a Path,
    scratch: &'a Path,
    memory: u64,
}

impl Server<'_> {
    async fn start(&self, cgroup: Option<&MemoryCgroup>) -> anyhow::Result<(Process, Connection)> {
        fs::create_dir_all(self.scratch)?;
        let (client, peer) = (free_address()?, free_address()?);
        let mut arguments = cgroup.map(|cgroup| cgroup.shell_arguments(self.program)).unwrap_or_default();
        if self.name == "forebay" {
            arguments.push("server".into());
            // In a cgroup, no flag is needed, because Forebay derives its default memory limit from the cgroup.
            arguments.extend(cgroup.is_none().then(|| format!("--memory-limit={}", self.memory)));
        }
        arguments.extend(etcd_flags(&self.scratch.join("data"), "http", client, peer));
        arguments.push(format!("--quota-backend-bytes={}", 64_u64 << 30));
        let program = if cgroup.is_some() { Path::new("sh") } else { self.program };
        let process = Process::start(program, &arguments, client, self.scratch.join("log"))?;
        let channel = ready(&process).await?;
        Ok((process, channel))
    }
}

async fn large_values(server: &Server<'_>, options: &Options) -> anyhow::Result<Figures> {
    let mut figures = Figures::new();
    // A run takes many minutes, so each result is shown at once.
    let mut note = |what, value: f64| {
        eprintln!("{}: {what}: {value:.3}", server.name);
        figures.push((what, value));
    };
    let cgroup = MemoryCgroup::new(server.memory)?;
    let (process, channel) = server.start(Some(&cgroup)).await?;
    let keys = ((options.mib << 20) / options.value_bytes).max(2 * LIST_KEYS);
    let ((), seconds) = timed(fill(&channel, "large/", keys, keys, options.value_bytes as usize)).await?;
    note("puts/s while filling", keys as f64 / seconds);

    let get = |key: u64| RangeRequest { key: format!("large/{key:012}").into(), ..Default::default() };
    let any = |random: &mut StdRng| random.random_range(0..keys);
    note("cold gets/s", reads(&channel, IN_FLIGHT, 1, |random| get(any(random))).await?);
    let skewed = |random: &mut StdRng| get(if random.random_bool(0.9) { any(random) / 10 * 10 } else { any(random) });
    reads(&channel, IN_FLIGHT, 2, skewed).await?;
    note("gets/s, 90 % on 10 % of the keys", reads(&channel, IN_FLIGHT, 3, skewed).await?);
    let list = |random: &mut StdRng| {
        let first = random.random_range(0..keys - LIST_KEYS);
        RangeRequest { range_end: get(first + LIST_KEYS).key, ..get(first) }
    };
    let apart = Target::at(process.address).connect_one().await?;
    let (p99, lists) = puts_during(&channel, reads(&apart, LISTERS, 4, list)).await?;
    note("cold lists of 500/s", lists?);
    note("put p99 beside cold lists, ms", millis(p99));

    let value = random_value(options.value_bytes as usize);
    let put =
        |random: &mut StdRng| PutRequest { key: get(any(random)).key, value: value.clone(), ..Default::default() };
    note("puts/s to the full store", rate(&channel, raw::PUT, IN_FLIGHT, 5, PUTS_MEASURED, put).await?);

    // Snapshot and compaction run only on Forebay, to include them in its peak memory. etcd would need many minutes for
    // them.
    let revision = revision(&channel).await?;
    let is_ours = server.name == "forebay";
    if is_ours {
        receive(apart).await?;
    }
    let mut peak = process.rss_max()?;
    drop(process);
    let start_max = Duration::from_secs(options.start_seconds);
    match timeout(start_max, timed(server.start(Some(&cgroup)))).await {
        Ok(started) => {
            let ((process, channel), seconds) = started?;
            note("start after kill -9, s", seconds);
            if is_ours {
                KvClient::new(channel).compact(CompactionRequest { revision, physical: true }).await?;
            }
            peak = peak.max(process.rss_max()?);
        }
        Err(_) => {
            eprintln!("{}: has not started in time; its real time is longer than the one shown", server.name);
            note("start after kill -9, s", start_max.as_secs_f64());
        }
    }
    note("peak resident memory, MiB", (peak >> 20) as f64);
    fs::remove_dir_all(server.scratch)?;
    Ok(figures)
}

/// Measures the memory for many small keys. The server runs without a cgroup, because etcd would be killed in it.
async fn small_keys(server: &Server<'_>, keys: u64) -> anyhow::Result<Figures> {
    let (process, channel) = server.start(None).await?;
    let put = |n: u64| {
        let put = PutRequest { key: format!("small/{n:012}").into(), value: vec![7; 100].into(), ..Default::default() };
        RequestOp { request: Some(request_op::Request::RequestPut(put)) }
    };
    let write = async |first: u64| {
        let success = (first..keys.min(first + KEYS_PER_TXN)).map(put).collect();
        KvClient::new(channel.clone()).txn(TxnRequest { success, ..Default::default() }).await.map(drop)
    };
    let txns = stream::iter((0..keys).step_by(KEYS_PER_TXN as usize)).map(write);
    txns.buffer_unordered(IN_FLIGHT).try_collect::<()>().await?;
    tokio::time::sleep(MEASURED).await;
    let anonymous = anonymous_of(process.id())?;
    drop(process);
    fs::remove_dir_all(server.scratch)?;
    Ok(vec![("small keys: anonymous memory, MiB", (anonymous >> 20) as f64)])
}

async fn reads(
    channel: &Connection,
    clients: usize,
    seed: u64,
    next: impl Fn(&mut StdRng) -> RangeRequest,
) -> anyhow::Result<f64> {
    rate(channel, raw::RANGE, clients, seed, MEASURED, next).await
}

/// Lets each client send the next request as soon as it has a response. Returns the responses per second.
async fn rate<R: prost::Message>(
    channel: &Connection,
    path: &'static str,
    clients: usize,
    seed: u64,
    duration: Duration,
    next: impl Fn(&mut StdRng) -> R,
) -> anyhow::Result<f64> {
    let began = Instant::now();
    let client = async |number: usize| {
        let (mut random, mut answered) = (StdRng::seed_from_u64(seed << 32 | number as u64), 0);
        while began.elapsed() < duration {
            raw::call(channel, path, &next(&mut random)).await?;
            answered += 1;
        }
        anyhow::Ok(answered)
    };
    let answered: u64 = try_join_all((0..clients).map(client)).await?.into_iter().sum();
    Ok(answered as f64 / began.elapsed().as_secs_f64())
}

/// Returns the result, and the time in seconds.
async fn timed<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<(T, f64)> {
    let began = Instant::now();
    Ok((work.await?, began.elapsed().as_secs_f64()))
}
