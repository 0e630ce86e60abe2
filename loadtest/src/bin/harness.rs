//! Measures our own tools: the CPU time of `forebay bench` compared with etcd's benchmark, and the cost of a metrics
//! scrape on a gateway that has served very many clients.
//!
//! ```text
//! cargo run --profile dist -p forebay-loadtest --bin harness -- --forebay target/dist/forebay --benchmark PATH
//! ```
//!
//! For `bench`, both tools send puts to the empty server in a closed loop, in turns. The test compares requests for
//! each second of CPU time, and the tools' own counts with the server's. For the scrape, very many addresses send one
//! request each to a gateway. The program fails if a result misses its goal.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use clap::Parser;
use forebay_loadtest::{
    process::{children_cpu, free_address},
    statistics::median,
    tiers,
};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
};

/// Clients that send their request at the same time. The number is small, so that the gateway refuses no connection.
const AT_ONCE: usize = 64;
/// The number of measured scrapes, one after the other.
const SCRAPES: usize = 20;
/// The longest time that a scrape may take.
const SCRAPE_MAX: Duration = Duration::from_millis(20);
/// The largest size of the metrics page.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// Measure the cost of Forebay's own tools.
#[derive(Parser)]
struct Options {
    /// Path of the forebay binary.
    #[arg(long, value_name = "PATH")]
    forebay: PathBuf,
    /// Path of etcd's benchmark. Without it, only the scrape is measured.
    #[arg(long, value_name = "PATH")]
    benchmark: Option<PathBuf>,
    /// Path of the program with the empty server [default: versus, next to this program].
    #[arg(long, value_name = "PATH")]
    versus: Option<PathBuf>,
    /// Number of puts by each tool in each round.
    #[arg(long, default_value_t = 50_000)]
    total: u32,
    /// Number of rounds.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Number of addresses that send a request to the gateway before the scrape.
    #[arg(long, default_value_t = 10_000)]
    clients: u32,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    if let Some(benchmark) = &options.benchmark {
        compare_bench(&options, benchmark)?;
    }
    scrape(&options).await
}

/// Runs a tool. Returns its requests for each second of CPU time, and its output.
fn run(program: &Path, args: &[String], total: u32) -> anyhow::Result<(f64, String)> {
    let before = children_cpu()?;
    let output = Command::new(program).args(args).stdin(Stdio::null()).output()?;
    ensure!(output.status.success(), "{}: {}", program.display(), String::from_utf8_lossy(&output.stderr));
    let cpu = children_cpu()?.saturating_sub(before);
    Ok((f64::from(total) / cpu.as_secs_f64(), String::from_utf8_lossy(&output.stdout).into_owned()))
}

fn compare_bench(options: &Options, benchmark: &Path) -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let beside = || std::env::current_exe().map(|program| program.with_file_name("versus"));
    let versus = options.versus.clone().map_or_else(beside, Ok)?;
    let server = tiers::empty_server(&versus, scratch.path())?;
    let shared: Vec<String> = ["--conns=10", "--clients=100", "--key-size=16", "--val-size=256"]
        .into_iter()
        .map(str::to_owned)
        .chain([format!("--endpoints={}", server.address), format!("--total={}", options.total)])
        .collect();
    let theirs = [&["put".to_owned(), "--key-space-size=10000".to_owned()][..], &shared].concat();
    let ours: Vec<String> = ["bench", "put", "--closed-loop", "--quiet", "--output=json"].map(str::to_owned).into();
    let ours = [ours, shared].concat();
    let mut ratios = Vec::new();
    for _ in 0..options.rounds {
        let (of_benchmark, _) = run(benchmark, &theirs, options.total)?;
        let (of_ours, report) = run(&options.forebay, &ours, options.total)?;
        let report: serde_json::Value = serde_json::from_str(&report)?;
        let put = &report["targets"][0]["series"]["put"];
        ensure!(put["operations"] == options.total, "{} of {} were reported", put["operations"], options.total);
        println!(
            "forebay bench {of_ours:.0} requests for a second of CPU, etcd's benchmark {of_benchmark:.0}: x{:.2}",
            of_ours / of_benchmark
        );
        ratios.push(of_ours / of_benchmark);
    }
    let median = median(ratios).unwrap_or(f64::NAN);
    println!("median x{median:.2}; all {} requests of each turn were reported", options.total);
    ensure!(median >= 1.0, "forebay bench costs more CPU than etcd's benchmark");
    Ok(())
}

/// Sends one request over HTTP/1.1 and returns the response body.
async fn http_request(mut stream: TcpStream, head: &str, body: &str) -> anyhow::Result<Vec<u8>> {
    let length = body.len();
    let request =
        format!("{head} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    ensure!(answer.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&answer));
    let end = answer.windows(4).position(|window| window == b"\r\n\r\n").context("an answer has a head")?;
    Ok(answer.split_off(end + 4))
}

/// Connects to the gateway from the loopback address of this client.
async fn from(client: u32, gateway: SocketAddr) -> anyhow::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::from((Ipv4Addr::from(0x7f01_0001 + client), 0)))?;
    Ok(socket.connect(gateway).await?)
}

async fn scrape(options: &Options) -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let store = tiers::store("store", &options.forebay, &["server"], "http", scratch.path())?;
    let metrics = free_address()?;
    let flags = [format!("--listen-metrics-urls=http://{metrics}")];
    let gateway = tiers::gateway("gateway", &options.forebay, store.address, &flags, scratch.path())?;
    let address = gateway.address;
    let asking = futures::stream::iter(0..options.clients).map(|client| async move {
        // The clients use different prefixes as well.
        let key = format!(r#"{{"key":"{}"}}"#, ["L2Ev", "L2Iv", "L2Mv", "L2Qv"][client as usize % 4]);
        http_request(from(client, address).await?, "POST /v3/kv/range", &key).await.map(drop)
    });
    asking.buffer_unordered(AT_ONCE).try_collect::<()>().await.context("clients")?;
    // The gateway reports the clients of a window in the next one.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let (mut took, mut bytes) = (Vec::new(), 0);
    for _ in 0..SCRAPES {
        let began = Instant::now();
        let page = http_request(TcpStream::connect(metrics).await?, "GET /metrics", "").await?;
        took.push(began.elapsed());
        bytes = page.len();
    }
    took.sort();
    let median = took[SCRAPES / 2];
    println!(
        "a scrape after {} clients: median {:.1} ms, slowest {:.1} ms, {:.0} KiB",
        options.clients,
        median.as_secs_f64() * 1e3,
        took[SCRAPES - 1].as_secs_f64() * 1e3,
        bytes as f64 / 1024.0
    );
    ensure!(median <= SCRAPE_MAX && bytes <= PAGE_BYTES_MAX, "a scrape takes too long, or is too large");
    Ok(())
}
