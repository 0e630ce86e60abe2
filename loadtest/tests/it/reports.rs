//! Checks that reports agree with what really happened.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use forebay_loadtest::{
    bench::{
        abuse_sequence::AbuseSequence,
        meter::Interval,
        run::{Measurements, Plan},
        scenario::{LoadParameters, Scenario},
    },
    client::Target,
    empty::Empty,
    process::{Process, free_address},
};
use rustix::process::Signal;

fn plan(rate: &str, seconds: u64) -> Plan {
    let shape = LoadParameters {
        value_size: 64,
        key_space: 100,
        txn_ops: 1,
        streams: 1,
        watchers_per_stream: 1,
        objects: 10,
        bystander_rate: 10.0,
        ..LoadParameters::default()
    };
    Plan {
        scenario: Scenario::Put,
        shape: Arc::new(shape),
        connections: 4,
        clients: 1000,
        rate: Some(rate.parse().expect("a rate")),
        warm_up: Duration::ZERO,
        duration: Duration::from_secs(seconds),
        total: u64::MAX,
        timeout: Duration::from_secs(30),
        abuses: AbuseSequence::default(),
        seed: 1,
        begin: None,
    }
}

async fn run(plan: &Plan, target: &Target) -> Measurements {
    let mut measured = Measurements::default();
    let seconds = plan.run(target, |interval: &Interval| measured.tick(interval)).await.expect("the load runs");
    Measurements { seconds, ..measured }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reported_count_equals_the_servers() {
    let address = free_address().expect("an address");
    let empty = Empty::new(1, 64);
    let counted = Arc::clone(&empty.answered);
    tokio::spawn(async move {
        // Another test may hold the port for a moment: a child process inherits the socket until it calls exec.
        while empty.clone().serve(address).await.is_err() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    let target = Target::at(address);
    let started = Instant::now();
    while target.connect(1).await.is_err() {
        assert!(started.elapsed() < Duration::from_secs(20), "nobody listens on {address}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let began = Instant::now();
    let measured = run(&plan("1000/s", 2), &target).await;
    let wall = began.elapsed().as_secs_f64();
    let counted = counted.load(Ordering::Relaxed);
    assert_eq!((measured.all.answered(), measured.all.failed()), (counted, 0));
    // The measured time also includes connecting, so its rate is lower, but not by much.
    let (by_clock, reported) = (counted as f64 / wall, measured.rate("put"));
    assert!(
        by_clock <= reported && reported < 1.5 * by_clock,
        "{reported}/s reported, {by_clock}/s by the server's count and the clock on the wall"
    );
    assert!(measured.seconds > 1.99, "{} s", measured.seconds);
}

/// The server is stopped for one second of a run of 2 s, so half of the requests are due during the stop. Each waits
/// for the rest of that second, so their latencies are spread evenly between zero and one second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_stall_shows_in_the_latencies() {
    let (scratch, address) = (tempfile::tempdir().expect("a folder"), free_address().expect("an address"));
    let args = ["empty-server".to_owned(), address.to_string()];
    let program = env!("CARGO_BIN_EXE_versus");
    let server = Process::start(program.as_ref(), &args, address, scratch.path().join("log")).expect("it starts");
    let (plan, target) = (plan("500/s", 2), Target::at(address));
    let stall = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        server.signal(Signal::STOP).expect("it runs");
        tokio::time::sleep(Duration::from_secs(1)).await;
        server.signal(Signal::CONT).expect("it runs");
    };
    let (measured, ()) = tokio::join!(run(&plan, &target), stall);
    let latencies = &measured.all.series["put"];
    assert_eq!((latencies.0.len(), measured.all.failed()), (1000, 0), "every request is sent, and counts");
    let ms = |percent: f64| latencies.percentile(percent).as_millis();
    assert!(ms(75.0) > 300, "a quarter of all waited longer than half of the stall: p75 is {} ms", ms(75.0));
    assert!(ms(95.0) > 700, "one in twenty waited longer than nine tenths of it: p95 is {} ms", ms(95.0));
    assert!(latencies.max().as_millis() > 900, "the first to meet it waited for all of it: {:?}", latencies.max());
}

/// The server is stopped for longer than the timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timeouts_count_in_the_percentiles_but_not_as_responses() {
    let (scratch, address) = (tempfile::tempdir().expect("a folder"), free_address().expect("an address"));
    let args = ["empty-server".to_owned(), address.to_string()];
    let program = env!("CARGO_BIN_EXE_versus");
    let server = Process::start(program.as_ref(), &args, address, scratch.path().join("log")).expect("it starts");
    let stall = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        server.signal(Signal::STOP).expect("it runs");
    };
    let plan = Plan { timeout: Duration::from_secs(1), clients: 50, ..plan("200/s", 1) };
    let target = Target::at(address);
    let (measured, ()) = tokio::join!(run(&plan, &target), stall);
    let (all, latencies) = (&measured.all, &measured.all.series["put"]);
    assert_eq!((all.answered() + all.failed(), latencies.0.len()), (200, 200), "every request is in both");
    assert!(all.failed() > 0 && all.answered() < 200, "{} were answered", all.answered());
    assert!(all.queued > 0, "about 100 requests are due after the stop, and 50 clients wait");
    assert!(latencies.percentile(99.0) >= Duration::from_millis(990), "{:?}", latencies.percentile(99.0));
}
