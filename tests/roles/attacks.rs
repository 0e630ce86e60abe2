//! Measures what one hostile client costs a process, and how much a normal client beside it notices. The results are
//! printed. The tests check only limits that also hold on a busy machine. `ATTACK_SECONDS=10` makes each attack longer.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_loadtest::{
    abuse::{self, Abuse, Plan},
    client::{Connection, Target},
    login::Login,
    process::{Process, etcd_flags, free_address, own_certificate},
    separate_cores::SeparateRuntime,
};
use forebay_proto::{
    Error,
    etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
        PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, auth_client::AuthClient,
        kv_client::KvClient, request_op, watch_request,
    },
};
use futures::future::join_all;
use prost::Message as _;
use tokio::{io::AsyncReadExt as _, net::TcpStream, task::JoinSet};

use crate::{
    role::{exchange, program, request},
    tls,
};

/// Starts the binary. `variables` are of the form `NAME=value`.
fn start(variables: &[&str], args: &[String], address: SocketAddr, log: PathBuf) -> Process {
    let variables = variables.iter().map(ToString::to_string);
    let words: Vec<_> = variables.chain([program().display().to_string()]).chain(args.iter().cloned()).collect();
    Process::start(Path::new("env"), &words, address, log).unwrap()
}

fn server(dir: &Path, variables: &[&str]) -> Process {
    let (client, peer) = (free_address().unwrap(), free_address().unwrap());
    let flags = etcd_flags(&dir.join("data"), "http", client, peer);
    let args = [&["server".to_owned()][..], &flags].concat();
    start(variables, &args, client, dir.join("server.log"))
}

fn gateway(dir: &Path, behind: &Process, variables: &[&str]) -> Process {
    let address = free_address().unwrap();
    let args = [
        "gateway".to_owned(),
        format!("--endpoints={}", behind.address),
        format!("--listen-client-urls=http://{address}"),
        "--log-level=error".to_owned(),
    ];
    start(variables, &args, address, dir.join("gateway.log"))
}

fn attack_lasts() -> Duration {
    let seconds = std::env::var("ATTACK_SECONDS").map_or(1, |text| text.parse().expect("ATTACK_SECONDS is a number"));
    Duration::from_secs(seconds)
}

/// The memory that floods of streams and frames may take. Most of it is for the streams without a message that a
/// connection may have.
const GROWTH_MAX: u64 = 24 << 20;
/// Each worker thread keeps the freed memory of a closed connection for a while. With several, the growth would depend
/// on which of them serve the connections of a flood.
const ONE_WORKER: &[&str] = &["TOKIO_WORKER_THREADS=1"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn h1_floods_of_streams_and_frames_take_little_memory_and_no_lease() {
    let lasts = attack_lasts();
    let plan = Plan { lasts, around: lasts, ..Plan::default() };
    for kind in ["server", "gateway"] {
        let dir = tempfile::tempdir().unwrap();
        let server = Arc::new(server(dir.path(), ONE_WORKER));
        let front =
            if kind == "server" { Arc::clone(&server) } else { Arc::new(gateway(dir.path(), &server, ONE_WORKER)) };
        for attack in [Abuse::OpenStreams, Abuse::RapidReset, Abuse::FrameFlood] {
            let measured = Arc::clone(&front);
            let cpu_before = front.cpu().unwrap();
            let report = abuse::run(attack, front.address, plan, move || measured.rss().ok()).await.unwrap();
            let growth = report.rss_max.saturating_sub(report.rss_before);
            println!(
                "{kind}, {}: memory +{} KiB; p99 of a put {:.1} ms alone, {:.1} ms beside; {} frames, {} connections ended; \
                 {:.2} s of CPU time, all in all",
                attack.name(),
                growth >> 10,
                report.alone.p99_micros as f64 / 1e3,
                report.beside.p99_micros as f64 / 1e3,
                report.did.done,
                report.did.refused,
                (front.cpu().unwrap() - cpu_before).as_secs_f64(),
            );
            assert!(growth <= GROWTH_MAX, "{kind}, {attack:?}: {report:?}");
            assert!(report.survived && report.leases_lost == 0, "{kind}, {attack:?}: {report:?}");
            assert!(report.beside.answered > 0 && report.after.answered > 0, "{kind}, {attack:?}: {report:?}");
        }
    }
}

/// How much a process may grow when clients do not read their responses.
const UNREAD_MAX: u64 = 256 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn h8_unread_responses_and_streams_stay_within_the_memory_budget() {
    const VALUES: usize = 16;
    let dir = tempfile::tempdir().unwrap();
    let server = Arc::new(server(dir.path(), &[]));
    let gateway = Arc::new(gateway(dir.path(), &server, &[]));
    let channel = Target::at(server.address).connect_one().await.unwrap();
    for n in 0..VALUES {
        let value = vec![b'v'; 1 << 20].into();
        KvClient::new(channel.clone())
            .put(PutRequest { key: format!("big/{n}").into(), value, ..Default::default() })
            .await
            .unwrap();
    }
    let (key, range_end): (Bytes, Bytes) = ("big/".into(), "big0".into());
    let all = RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() };
    let op = RequestOp { request: Some(request_op::Request::RequestRange(all.clone())) };
    let txn = TxnRequest { success: vec![op], ..Default::default() };
    let create = WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
    let watch = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    let attacks = [
        ("/etcdserverpb.KV/Range", all.encode_to_vec(), true),
        ("/etcdserverpb.KV/RangeStream", all.encode_to_vec(), true),
        ("/etcdserverpb.KV/Txn", txn.encode_to_vec(), true),
        ("/etcdserverpb.Watch/Watch", watch.encode_to_vec(), false),
    ];
    for (kind, front) in [("server", &server), ("gateway", &gateway)] {
        let normal = Target::at(front.address);
        let elsewhere = Target { source: Some(Ipv4Addr::new(127, 0, 0, 7)), ..normal.clone() };
        let before = front.rss().unwrap();
        for (path, message, ends) in &attacks {
            let mut held = Vec::new();
            for _ in 0..10 {
                held.push(abuse::unread(&elsewhere, 100, path, message, *ends).await.unwrap());
            }
            let mut most = 0;
            let since = Instant::now();
            while since.elapsed() < Duration::from_secs(3) {
                most = most.max(front.rss().unwrap());
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let growth = most.saturating_sub(before);
            println!("{kind}, a thousand of {path} that nobody reads: memory +{} MiB", growth >> 20);
            assert!(growth <= UNREAD_MAX, "{kind}, {path}: {growth} bytes");
            // A client with small requests is still served.
            let mut normal = KvClient::new(normal.connect_one().await.unwrap());
            let put = PutRequest { key: "small".into(), ..Default::default() };
            tokio::time::timeout(Duration::from_secs(10), normal.put(put)).await.expect("in bearable time").unwrap();
        }
    }
}

/// Sends puts one after another for the duration of an attack. Returns the 99th percentile of their latencies.
async fn p99_of_puts(client: &mut KvClient<Connection>) -> Duration {
    let mut latencies = Vec::new();
    let since = Instant::now();
    while since.elapsed() < attack_lasts() {
        let began = Instant::now();
        let put = client.put(PutRequest { key: "normal".into(), ..Default::default() });
        tokio::time::timeout(Duration::from_secs(30), put).await.expect("in bearable time").expect("it is let in");
        latencies.push(began.elapsed());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    latencies.sort_unstable();
    latencies[latencies.len() * 99 / 100]
}

/// The outcomes of password guesses.
#[derive(Debug, Default)]
struct Guesses {
    tried: AtomicU64,
    held_back: AtomicU64,
    let_in: AtomicU64,
}

/// Guesses the password of root from many connections at once, without end.
async fn guess(target: Target, callers: usize, guesses: Arc<Guesses>) {
    let connections = target.connect(callers).await.expect("anybody may connect");
    let guessing = connections.into_iter().map(async |connection| {
        let mut guesser = AuthClient::new(connection);
        loop {
            let guess = AuthenticateRequest { name: "root".into(), password: "wrong".into() };
            let counted = match guesser.authenticate(guess).await {
                Ok(_) => &guesses.let_in,
                Err(status) if status.message() == Error::AuthFailed.message() => &guesses.tried,
                Err(_) => &guesses.held_back,
            };
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    let _: Vec<()> = join_all(guessing).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn h10_password_guessing_is_limited_while_another_client_is_served() {
    const CALLERS: usize = 20;
    let dir = tempfile::tempdir().unwrap();
    let server = server(dir.path(), &[]);
    let gateway = gateway(dir.path(), &server, &[]);
    let root = || "root".to_owned();
    let mut auth = AuthClient::new(Target::at(server.address).connect_one().await.unwrap());
    let add = AuthUserAddRequest { name: root(), password: "right".into(), ..Default::default() };
    auth.user_add(add).await.unwrap();
    auth.role_add(AuthRoleAddRequest { name: root() }).await.unwrap();
    auth.user_grant_role(AuthUserGrantRoleRequest { user: root(), role: root() }).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    for (kind, front) in [("server", &server), ("gateway", &gateway)] {
        let user = Some(Login::new(root(), "right".to_owned()).into());
        let normal = Target { user, ..Target::at(front.address) };
        let mut normal = KvClient::new(normal.connect_one().await.unwrap());
        let alone = p99_of_puts(&mut normal).await;
        let there = Target { source: Some(Ipv4Addr::new(127, 0, 0, 7)), ..Target::at(front.address) };
        let (elsewhere, guesses, began) =
            (SeparateRuntime::new().unwrap(), Arc::new(Guesses::default()), Instant::now());
        elsewhere.handle().spawn(guess(there, CALLERS, Arc::clone(&guesses)));
        let beside = p99_of_puts(&mut normal).await;
        drop(elsewhere);
        let [alone, beside] = [alone, beside].map(|p99| p99.as_secs_f64() * 1e3);
        println!("{kind}: p99 of a put {alone:.1} ms alone, {beside:.1} ms beside {guesses:?}");
        // A member allows 50 attempts for a user from one address, and five more each second; a gateway allows fewer.
        // Each caller may also have one attempt in progress.
        let most = 50 + 5 * (began.elapsed().as_secs() + 1) + CALLERS as u64;
        assert!(guesses.tried.load(Ordering::Relaxed) <= most, "{kind}: {guesses:?}, and {most} are borne");
        assert_eq!(guesses.let_in.load(Ordering::Relaxed), 0, "{kind}: {guesses:?}");
    }
}

/// The number of connections that send nothing.
const IDLE: usize = 5_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn h4_idle_tls_sockets_are_closed_soon_and_another_client_is_served() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let server = tls::server(dir.path(), &data);
    let address = ("127.0.0.1", server.port);
    let connector = tls::trusting(&own_certificate(&data));
    let mut idle = JoinSet::new();
    for _ in 0..IDLE {
        let mut stream = TcpStream::connect(address).await.unwrap();
        // A clean end and a reset both count as closed.
        idle.spawn(async move { while stream.read(&mut [0; 64]).await.is_ok_and(|len| len > 0) {} });
    }
    let opened = Instant::now();
    let stream = TcpStream::connect(address).await.unwrap();
    let stream = connector.connect(stream, "127.0.0.1").await.expect("there is room for who says who it is");
    let answer = exchange(stream, &request("/version", "")).await;
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    let mut left_at_15 = None;
    while !idle.is_empty() {
        let _ = tokio::time::timeout(Duration::from_millis(100), idle.join_next()).await;
        if opened.elapsed() >= Duration::from_secs(15) {
            left_at_15.get_or_insert(idle.len());
        }
        assert!(opened.elapsed() < Duration::from_secs(60), "{} idle sockets are still open", idle.len());
    }
    println!(
        "{IDLE} idle sockets under TLS: the last was ended after {:.1} s, {} were left after 15 s",
        opened.elapsed().as_secs_f64(),
        left_at_15.unwrap_or(0)
    );
}
