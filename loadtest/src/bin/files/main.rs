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

mod baseline;
mod beyond_memory;
mod cgroup;
mod options;
mod report;
mod requests;

use std::{
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use clap::{Parser as _, ValueEnum as _};
use forebay_loadtest::{
    client::{Connection, Target},
    process::{Process, etcd_flags, free_address},
    statistics::median,
};
use forebay_proto::etcdserverpb::{
    CompactionRequest, StatusRequest, kv_client::KvClient, maintenance_client::MaintenanceClient,
};

use self::{
    baseline::{Disk, copy_durably, fresh_memory},
    options::{Options, Phase},
    report::{Figures, millis, print},
    requests::{fill, puts_during, ready, receive, revision},
};

/// The client shares the processors with the server, and the system's allocator is slow with large requests.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The number of keys whose revisions are compacted.
const CHURNED_KEYS: u64 = 10_000;
/// How long puts are measured without other work, as a baseline.
const IDLE: Duration = Duration::from_secs(8);
/// The pause before the disk counts as idle. Some disks are slow for seconds after many writes.
const REST: Duration = Duration::from_secs(10);
/// The time from a compaction to reading the size of the file. The compaction does not wait until space is freed, but
/// concurrent puts may be slower during this time.
const SETTLING: Duration = Duration::from_secs(4);
/// How many times each target opens and saves its directory, in turns. The median counts.
const ROUNDS: usize = 3;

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
        let values = rounds.iter().map(|round| round[target][figure].1);
        (rounds[0][target][figure].0, median(values).unwrap_or(f64::NAN))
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

/// Writes all pending data to disk, then lets the disk rest.
async fn rest() {
    rustix::fs::sync();
    tokio::time::sleep(REST).await;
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

/// Saves a snapshot to disk with `forebay utl`, as users do. Returns the duration.
async fn save(forebay: &Path, server: &Process, path: &Path) -> anyhow::Result<Duration> {
    let mut client = Command::new(forebay);
    client.args(["utl", "snapshot", "save", "--endpoints", &server.address.to_string()]).arg(path);
    let began = Instant::now();
    let ended = tokio::task::spawn_blocking(move || client.output()).await??;
    anyhow::ensure!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
    Ok(began.elapsed())
}
