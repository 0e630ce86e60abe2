//! Compares how servers use their files: how long a large data directory takes to open, how fast a snapshot is saved,
//! how much a snapshot and a compaction slow down concurrent writes, and how many bytes are written to disk.
//!
//! ```text
//! cargo run --profile dist -p forebay-loadtest --bin files -- --etcd PATH --forebay target/dist/forebay --mib 2048 \
//!   --revisions 1000000
//! ```
//!
//! The targets take turns in each phase. Each has its own directory on the same disk. Ratios are Forebay's value
//! divided by etcd's. With `--memory-mib`, they serve more data than they have memory instead, see [`beyond_memory`].

mod beyond_memory;
mod cgroup;

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use bytes::Bytes;
use clap::{Parser, ValueEnum};
use forebay_loadtest::{
    client::{Connection, Target},
    process::{Process, etcd_flags, free_address},
    raw,
};
use forebay_proto::etcdserverpb::{
    CompactionRequest, PutRequest, RangeRequest, SnapshotRequest, StatusRequest, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, FuturesUnordered},
};
use hdrhistogram::Histogram;
use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use rustix::fs::OFlags;

/// The client shares the processors with the server, and the system's allocator is slow with large requests.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The number of keys whose revisions are compacted.
const CHURNED_KEYS: u64 = 10_000;
/// Concurrent requests while filling.
const IN_FLIGHT: usize = 64;
/// The time between two measured puts. This rate is far below what any of the targets can handle.
const PUT_EVERY: Duration = Duration::from_millis(5);
/// How long puts are measured without other work, as a baseline.
const IDLE: Duration = Duration::from_secs(8);
/// The pause before the disk counts as idle. Some disks are slow for seconds after many writes.
const REST: Duration = Duration::from_secs(10);
/// The time from a compaction to reading the size of the file. The compaction does not wait until space is freed, but
/// concurrent puts may be slower during this time.
const SETTLING: Duration = Duration::from_secs(4);
/// How many times each target opens and saves its directory, in turns. The median counts.
const ROUNDS: usize = 3;

/// Compare how servers use their files.
#[derive(Parser)]
struct Options {
    /// Path of etcd.
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Path of the forebay binary, which also saves the snapshots of both servers.
    #[arg(long, value_name = "PATH")]
    forebay: PathBuf,
    /// Size of the large data directory in MiB.
    #[arg(long, default_value_t = 64)]
    mib: u64,
    /// Size of its values in bytes; the default is the size of a large Kubernetes object.
    #[arg(long, default_value_t = 16 << 10, value_parser = clap::value_parser!(u64).range(1..))]
    value_bytes: u64,
    /// Compare reads and writes with only this much memory, page cache included. Needs root, for a cgroup.
    #[arg(long, conflicts_with = "phases")]
    memory_mib: Option<u64>,
    /// With --memory-mib: also compare the memory for this many keys with values of 100 bytes.
    #[arg(long, requires = "memory_mib")]
    small_keys: Option<u64>,
    /// With --memory-mib: the longest wait for a start. With much less memory than data, etcd reads its file again and
    /// again.
    #[arg(long, default_value_t = 600, requires = "memory_mib")]
    start_seconds: u64,
    /// Number of revisions to compact.
    #[arg(long, default_value_t = 20_000)]
    revisions: u64,
    /// Directory in which the data directories are created.
    #[arg(long, value_name = "DIR", default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
    /// Phases to run, on the data that earlier phases left in DIR. Their own data stays there too [default: all].
    #[arg(long, value_delimiter = ',')]
    phases: Vec<Phase>,
}

impl Options {
    fn targets(&self) -> Vec<(&'static str, &Path)> {
        let etcd = self.etcd.as_deref().map(|etcd| ("etcd", etcd));
        etcd.into_iter().chain([("forebay", &*self.forebay)]).collect()
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Phase {
    /// Fill the large data directory.
    Fill,
    /// Start the server on it, until it responds to a read.
    Open,
    /// Save a snapshot.
    Save,
    /// Write the revisions to compact.
    Churn,
    /// Compact them.
    Compact,
}

/// The measurements of one target, by name.
type Figures = Vec<(&'static str, f64)>;

fn main() -> anyhow::Result<()> {
    let mut options = Options::parse();
    let scratch;
    if options.phases.is_empty() {
        options.phases = Phase::value_variants().to_vec();
        scratch = tempfile::Builder::new().prefix("files-").tempdir_in(&options.dir)?;
        options.dir = scratch.path().to_owned();
    }
    let names: String = options.targets().iter().map(|(name, _)| format!("{name:>12}")).collect();
    println!("{:36}{names}{:>12}", "", "ratio");
    if let Some(mib) = options.memory_mib {
        // One thread, because waking others takes CPU time from the server.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        return runtime.block_on(beyond_memory::compare(&options, mib << 20));
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    for phase in &options.phases {
        let measured = match phase {
            Phase::Open | Phase::Save => rounds(&runtime, &options, *phase)?,
            phase => each(&runtime, &options, *phase)?,
        };
        print(&options, &measured);
    }
    Ok(())
}

/// Measures each target once.
fn each(runtime: &tokio::runtime::Runtime, options: &Options, phase: Phase) -> anyhow::Result<Vec<Figures>> {
    let measure = |(name, program)| {
        let scratch = options.dir.join(name);
        let figures = runtime.block_on(measure(phase, name, program, options, &scratch));
        figures.with_context(|| format!("{phase:?} of {name}"))
    };
    options.targets().into_iter().map(measure).collect()
}

/// Measures each target several times, in turns, and returns the medians.
fn rounds(runtime: &tokio::runtime::Runtime, options: &Options, phase: Phase) -> anyhow::Result<Vec<Figures>> {
    let rounds = (0..ROUNDS).map(|_| each(runtime, options, phase)).collect::<anyhow::Result<Vec<_>>>()?;
    let middle = |target: usize, figure: usize| {
        let mut values: Vec<f64> = rounds.iter().map(|round| round[target][figure].1).collect();
        values.sort_by(f64::total_cmp);
        (rounds[0][target][figure].0, values[ROUNDS / 2])
    };
    let figures = |target: usize| (0..rounds[0][target].len()).map(|figure| middle(target, figure)).collect();
    Ok((0..options.targets().len()).map(figures).collect())
}

fn start(name: &str, program: &Path, scratch: &Path) -> anyhow::Result<Process> {
    let (client, peer) = (free_address()?, free_address()?);
    let mut flags = etcd_flags(&scratch.join("data"), "http", client, peer);
    if name == "forebay" {
        flags.insert(0, "server".into());
    }
    Process::start(program, &flags, client, scratch.join("log"))
}

async fn measure(
    phase: Phase,
    name: &str,
    program: &Path,
    options: &Options,
    scratch: &Path,
) -> anyhow::Result<Figures> {
    if matches!(phase, Phase::Fill) {
        if scratch.exists() {
            fs::remove_dir_all(scratch)?;
        }
        fs::create_dir_all(scratch)?;
    }
    let began = Instant::now();
    let server = start(name, program, scratch)?;
    let channel = ready(&server).await?;
    let open = began.elapsed();
    match phase {
        Phase::Fill => fill_large(&server, &channel, options).await,
        Phase::Open => {
            drop(server);
            let memory = fresh_memory(fs::metadata(scratch.join("data/member/snap/db"))?.len());
            Ok(vec![("open, s", open.as_secs_f64()), ("as much fresh memory, s", memory.as_secs_f64())])
        }
        Phase::Save => save_beside_puts(&server, &channel, options, scratch).await,
        Phase::Churn => {
            let keys = CHURNED_KEYS.min(options.revisions);
            fill(&channel, "churned/", keys, options.revisions, 100).await?;
            Ok(Vec::new())
        }
        Phase::Compact => compact_beside_puts(&channel).await,
    }
}

async fn fill_large(server: &Process, channel: &Connection, options: &Options) -> anyhow::Result<Figures> {
    let count = options.mib * (1 << 20) / options.value_bytes;
    fill(channel, "large/", count, count, usize::try_from(options.value_bytes)?).await?;
    // A snapshot makes the server write all pending changes to the db file first.
    let db_bytes = receive(channel.clone()).await?.0;
    let amplification = server.written()? as f64 / (count * options.value_bytes) as f64;
    Ok(vec![("bytes written, of bytes put", amplification), ("db file, MB", db_bytes as f64 / 1e6)])
}

/// Measures three things: receiving a snapshot without storing it, which is the server's cost; saving it to the
/// server's disk; and copying the saved file there, which is the disk's cost.
async fn save_beside_puts(
    server: &Process,
    channel: &Connection,
    options: &Options,
    scratch: &Path,
) -> anyhow::Result<Figures> {
    // A connection of its own, as a real backup has, so that no put waits behind the snapshot.
    let apart = Target::at(server.address).connect_one().await?;
    rest().await;
    let idle_p99 = puts_during(channel, tokio::time::sleep(IDLE)).await?.0;
    let (received_p99, received) = puts_during(channel, receive(apart)).await?;
    let (path, copy) = (scratch.join("saved"), scratch.join("copy"));
    let (saved_p99, saved) = puts_during(channel, save(&options.forebay, server, &path)).await?;
    rustix::fs::sync();
    let (from, to) = (path.clone(), copy.clone());
    let (copied_p99, copied) =
        puts_during(channel, tokio::task::spawn_blocking(move || copy_durably(&from, &to))).await?;
    let ((bytes, received), saved, copied) = (received?, saved?, copied??);
    fs::remove_file(copy)?;
    fs::remove_file(path)?;
    rest().await;
    let disk = tokio::task::spawn_blocking({
        let scratch = scratch.to_owned();
        move || Disk::measure(&scratch)
    });
    let disk = disk.await??;
    let speed = |took: Duration| bytes as f64 / took.as_secs_f64() / 1e6;
    let of_idle = |p99: Duration| p99.as_secs_f64() / idle_p99.as_secs_f64();
    Ok(vec![
        ("snapshot receive, MB/s", speed(received)),
        ("snapshot save, MB/s", speed(saved)),
        ("disk copy, MB/s", speed(copied)),
        ("snapshot save, of disk copy", copied.as_secs_f64() / saved.as_secs_f64()),
        ("put p99 idle, ms", millis(idle_p99)),
        ("put p99 while receiving, of idle", of_idle(received_p99)),
        ("put p99 while saving, of idle", of_idle(saved_p99)),
        ("put p99 while copying, of idle", of_idle(copied_p99)),
        ("bare writes, of disk copy", disk.bytes_per_second / 1e6 / speed(copied)),
        ("bare sync idle, p99 in ms", millis(disk.idle_p99)),
        ("bare sync beside writes, of idle", disk.busy_p99.as_secs_f64() / disk.idle_p99.as_secs_f64()),
    ])
}

/// The disk's own performance. No put is faster than a sync, and no snapshot is saved faster than the disk can write
/// it.
struct Disk {
    idle_p99: Duration,
    /// The latency of a sync while a large file is written with direct I/O, as fast as possible.
    busy_p99: Duration,
    bytes_per_second: f64,
}

impl Disk {
    fn measure(scratch: &Path) -> anyhow::Result<Disk> {
        const PIECE: usize = 128 << 10;
        const PIECES: usize = 4096;
        const ALIGNMENT: usize = 4096;
        let (small, large) = (scratch.join("small"), scratch.join("large"));
        let (idle_p99, ()) = syncs_during(&small, || {
            std::thread::sleep(Duration::from_secs(2));
            Ok(())
        })?;
        let flags = OFlags::DIRECT.bits().cast_signed();
        let mut file = File::options().write(true).create(true).truncate(true).custom_flags(flags).open(&large)?;
        let memory = vec![7; PIECE + ALIGNMENT];
        let piece = &memory[memory.as_ptr().align_offset(ALIGNMENT)..][..PIECE];
        let (busy_p99, took) = syncs_during(&small, || {
            let began = Instant::now();
            (0..PIECES).try_for_each(|_| file.write_all(piece))?;
            file.sync_all()?;
            Ok(began.elapsed())
        })?;
        fs::remove_file(small)?;
        fs::remove_file(large)?;
        Ok(Disk { idle_p99, busy_p99, bytes_per_second: (PIECE * PIECES) as f64 / took.as_secs_f64() })
    }
}

/// Appends a few bytes to a file and syncs it, again and again, while `work` runs. Returns the 99th percentile.
fn syncs_during<T: Send>(
    path: &Path,
    work: impl FnOnce() -> std::io::Result<T> + Send,
) -> anyhow::Result<(Duration, T)> {
    let mut file = File::create(path)?;
    let mut times = Histogram::<u64>::new_with_bounds(1, 600_000_000, 3)?;
    let done = std::thread::scope(|scope| {
        let working = scope.spawn(work);
        while !working.is_finished() {
            let began = Instant::now();
            file.write_all(&[7; 256])?;
            file.sync_data()?;
            times.saturating_record(began.elapsed().as_micros() as u64);
            std::thread::sleep(PUT_EVERY);
        }
        working.join().expect("it does not panic")
    })?;
    Ok((Duration::from_micros(times.value_at_quantile(0.99)), done))
}

/// Writes all pending data to disk, then lets the disk rest.
async fn rest() {
    rustix::fs::sync();
    tokio::time::sleep(REST).await;
}

fn copy_durably(from: &Path, to: &Path) -> std::io::Result<Duration> {
    let began = Instant::now();
    let mut copy = File::create(to)?;
    std::io::copy(&mut File::open(from)?, &mut copy)?;
    copy.sync_all()?;
    Ok(began.elapsed())
}

/// Measures how long the system takes to allocate and fill this much memory. A server that keeps all records in memory
/// cannot start faster.
fn fresh_memory(bytes: u64) -> Duration {
    const PIECE: usize = 1 << 20;
    let began = Instant::now();
    let pieces: Vec<Vec<u8>> = (0..bytes / PIECE as u64).map(|_| vec![1; PIECE]).collect();
    let took = began.elapsed();
    std::hint::black_box(pieces);
    took
}

async fn compact_beside_puts(channel: &Connection) -> anyhow::Result<Figures> {
    rest().await;
    let idle_p99 = puts_during(channel, tokio::time::sleep(IDLE)).await?.0;
    let revision = revision(channel).await?;
    let compact = async {
        let began = Instant::now();
        KvClient::new(channel.clone()).compact(CompactionRequest { revision, physical: true }).await?;
        let took = began.elapsed();
        tokio::time::sleep(SETTLING).await;
        anyhow::Ok(took)
    };
    let (p99, took) = puts_during(channel, compact).await?;
    let status = MaintenanceClient::new(channel.clone()).status(StatusRequest {}).await?.into_inner();
    Ok(vec![
        ("put p99 before compacting, ms", millis(idle_p99)),
        ("put p99 while compacting, ms", millis(p99)),
        ("put p99 while compacting, of before", p99.as_secs_f64() / idle_p99.as_secs_f64()),
        ("compaction, s", took?.as_secs_f64()),
        ("db file after compaction, MB", status.db_size as f64 / 1e6),
        ("db file after compaction, of in use", status.db_size as f64 / status.db_size_in_use as f64),
    ])
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Waits until the server responds to a linearizable read.
async fn ready(server: &Process) -> anyhow::Result<Connection> {
    let deadline = Instant::now() + Duration::from_secs(1800);
    loop {
        let channel = Target::at(server.address).connect_one().await?;
        match revision(&channel).await {
            Ok(_) => return Ok(channel),
            Err(status) => anyhow::ensure!(Instant::now() < deadline, "the server is not ready: {status}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A value that cannot be compressed.
fn random_value(bytes: usize) -> Bytes {
    let mut value = vec![0; bytes];
    StdRng::seed_from_u64(1).fill_bytes(&mut value);
    value.into()
}

/// Puts `count` values to `keys` keys in turn.
async fn fill(channel: &Connection, prefix: &str, keys: u64, count: u64, value_bytes: usize) -> anyhow::Result<()> {
    let value = random_value(value_bytes);
    let put = |n: u64| {
        let request =
            PutRequest { key: format!("{prefix}{:012}", n % keys).into(), value: value.clone(), ..Default::default() };
        async move { raw::call(channel, raw::PUT, &request).await }
    };
    Ok(stream::iter(0..count).map(put).buffer_unordered(IN_FLIGHT).try_collect().await?)
}

/// The current revision, by a linearizable read.
async fn revision(channel: &Connection) -> Result<i64, tonic::Status> {
    let read = KvClient::new(channel.clone()).range(RangeRequest { key: "x".into(), ..Default::default() }).await?;
    Ok(read.into_inner().header.unwrap_or_default().revision)
}

/// Puts at a steady rate while `work` runs. Latencies count from the scheduled time, and no put waits for an earlier
/// one.
async fn puts_during<T>(channel: &Connection, work: impl Future<Output = T>) -> anyhow::Result<(Duration, T)> {
    let mut times = Histogram::<u64>::new_with_bounds(1, 600_000_000, 3)?;
    let mut work = std::pin::pin!(work);
    let mut ticks = tokio::time::interval(PUT_EVERY);
    let mut puts = FuturesUnordered::new();
    let mut done = None;
    while done.is_none() || !puts.is_empty() {
        tokio::select! {
            ended = &mut work, if done.is_none() => done = Some(ended),
            due = ticks.tick(), if done.is_none() => {
                let value = Bytes::from_static(&[7; 256]);
                let request = PutRequest { key: "paced".into(), value, ..Default::default() };
                let mut client = KvClient::new(channel.clone());
                puts.push(async move { client.put(request).await.map(|_| due.elapsed()) });
            }
            Some(took) = puts.next() => times.saturating_record(took?.as_micros() as u64),
        }
    }
    let done = done.expect("it was waited for");
    Ok((Duration::from_micros(times.value_at_quantile(0.99)), done))
}

/// Receives a snapshot. Returns its size and the duration.
async fn receive(channel: Connection) -> anyhow::Result<(u64, Duration)> {
    let began = Instant::now();
    // A task of its own, so that puts continue at the same time.
    let receive = tokio::spawn(async move {
        let mut client = MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut pieces = client.snapshot(SnapshotRequest {}).await?.into_inner();
        let mut bytes = 0;
        while let Some(piece) = pieces.message().await? {
            bytes += piece.blob.len() as u64;
        }
        anyhow::Ok(bytes)
    });
    Ok((receive.await??, began.elapsed()))
}

/// Saves a snapshot to disk with `forebay utl`, as users do. Returns the duration.
async fn save(forebay: &Path, server: &Process, path: &Path) -> anyhow::Result<Duration> {
    let mut client = Command::new(forebay);
    client.args(["utl", "snapshot", "save", "--endpoints", &server.address.to_string()]).arg(path);
    let began = Instant::now();
    let ended = tokio::task::spawn_blocking(move || client.output()).await??;
    anyhow::ensure!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
    Ok(began.elapsed())
}

fn print(options: &Options, measured: &[Figures]) {
    let by_name = |wanted: &str| options.targets().iter().position(|(name, _)| *name == wanted);
    for (line, (what, _)) in measured[0].iter().enumerate() {
        let value = |target: usize| measured[target][line].1;
        let values: String = (0..measured.len()).map(|target| format!("{:12.3}", value(target))).collect();
        let ratio = by_name("forebay").zip(by_name("etcd")).map(|(ours, theirs)| value(ours) / value(theirs));
        println!("{what:36}{values}{:>12}", ratio.map_or(String::new(), |ratio| format!("{ratio:.2}")));
    }
}
