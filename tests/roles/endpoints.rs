//! Tests a gateway in front of endpoints that fail in various ways, with and without a healthy endpoint, and with and
//! without the mirror. The gateway must stay idle without requests, respond or refuse in time, recover when the
//! endpoint works again, and stop on a signal.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use forebay_edge::tls::{
    Acceptor, ServerOptions,
    test_ca::{Authority, CertificateSpec},
};
use tokio::{
    io::AsyncWriteExt as _,
    net::TcpStream,
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    faulty_proxy::{Fault, FaultyProxy},
    role::{Role, request},
};

/// Each fault, whether the endpoint still serves calls, and the reason that the log must contain.
const FAULTS: [(Fault, bool, &str); 13] = [
    (Fault::Closes, false, "it closes connections before it answers"),
    (Fault::Silent, false, "it accepts connections and does not answer"),
    (Fault::Resets, false, "it closes connections before it answers"),
    (Fault::SpeaksTls, false, "the endpoint speaks TLS: use https://"),
    (Fault::SpeaksHttp1, false, "the endpoint speaks HTTP/1.1 and not gRPC"),
    (Fault::GoesAwayAfter(0), false, "it closes connections before it answers"),
    (Fault::GoesAwayAfter(1), false, "it closes connections before it answers"),
    (Fault::GoesAwayAfter(8), true, ""),
    (Fault::GoesAwayAfter(200), true, ""),
    (Fault::Streams(0), false, "allows no calls"),
    (Fault::Streams(1), true, ""),
    (Fault::Streams(3), true, ""),
    (Fault::HalfAnswers, false, "it closes connections before it answers"),
];

/// How long a gateway may take to use a recovered endpoint: the promised second, and another one for a busy machine.
const RECOVERY: Duration = Duration::from_secs(2);
/// The limit for steps without a promised time, and for the unoptimized binary.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The CPU time of an idle gateway, as a part of one core. The unoptimized binary of the tests may take three times
/// more.
const IDLE_MAX: f64 = 0.02;
const IDLE: Duration = Duration::from_secs(5);
/// A read as JSON. The key is `k`.
const READ: (&str, &str) = ("/v3/kv/range", r#"{"key":"aw=="}"#);

async fn is_read(gateway: &Role) -> bool {
    let answer = timeout(Duration::from_secs(8), gateway.ask_plain(READ.0, READ.1)).await;
    let answer = answer.unwrap_or_else(|_| panic!("neither answered nor refused\n{}", gateway.log_text()));
    assert!(answer.starts_with("HTTP/1.1 200 ") || answer.starts_with("HTTP/1.1 503 "), "{answer}");
    answer.starts_with("HTTP/1.1 200 ")
}

/// Returns the response of `/health`, unless it is a refusal for this reason.
async fn unexpected_health(gateway: &Role, reason: &str) -> Option<String> {
    let health = gateway.ask_plain("/health", "").await;
    (!health.starts_with("HTTP/1.1 503 ") || !health.contains(reason)).then_some(health)
}

/// Tests one gateway from start to end.
async fn check_case(fault: Fault, serves: bool, reason: &str, beside: bool, mirror: &str, member: u16, tls: Acceptor) {
    let case = format!("{fault:?}, {}, mirror {mirror}", if beside { "beside a good one" } else { "alone" });
    let dir = tempfile::tempdir().unwrap();
    let faulty = FaultyProxy::start(fault, member, tls).await;
    let good = if beside { format!(",127.0.0.1:{member}") } else { String::new() };
    let args = [format!("--endpoints=127.0.0.1:{}{good}", faulty.port), format!("--mirror={mirror}")];
    let gateway = Role::start_plain(dir.path(), "gateway", &args);
    let serves = serves || beside;
    let began = Instant::now();
    while is_read(&gateway).await != serves {
        assert!(serves && began.elapsed() < WAIT_MAX, "{case}\n{}", gateway.log_text());
    }
    let before = gateway.cpu_time();
    sleep(IDLE).await;
    let used = (gateway.cpu_time() - before).as_secs_f64() / IDLE.as_secs_f64();
    let is_optimized = std::env::var_os("FOREBAY_BIN").is_some();
    let used_max = if is_optimized { IDLE_MAX } else { 3.0 * IDLE_MAX };
    assert!(used <= used_max, "{case}: it uses {used} of a core\n{}", gateway.log_text());
    // On a busy machine, an attempt may time out, and the reason is different for a moment.
    while let Some(health) = unexpected_health(&gateway, reason).await.filter(|_| !serves) {
        assert!(began.elapsed() < IDLE + 2 * WAIT_MAX, "{case}: {health}");
        sleep(Duration::from_millis(100)).await;
    }
    let log_text = gateway.log_text();
    assert!(log_text.matches(reason).count() <= 3 || reason.is_empty(), "{case}: the log repeats itself\n{log_text}");
    assert!(log_text.contains(reason), "{case}\n{log_text}");
    assert!(!faulty.has_exceeded.load(Ordering::Relaxed), "{case}: more streams than are allowed");

    faulty.set_fault(None);
    let (healed, recovery_max) = (Instant::now(), if is_optimized { RECOVERY } else { WAIT_MAX });
    while !is_read(&gateway).await && healed.elapsed() < recovery_max {}
    assert!(healed.elapsed() < recovery_max, "{case}: it does not recover\n{}", gateway.log_text());

    // A call must be in progress when the gateway is told to stop.
    faulty.set_fault(Some(Fault::StallsAfter(2)));
    sleep(Duration::from_secs(1)).await;
    let (_, ended) = tokio::join!(gateway.ask_plain(READ.0, READ.1), async {
        sleep(Duration::from_millis(200)).await;
        gateway.end(1).await
    });
    // The grace period is 5 s. After 8 s, the process would end by force.
    assert!(ended < Duration::from_millis(7500), "{case}: it ended after {ended:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_survives_every_kind_of_endpoint_failure() {
    let dir = tempfile::tempdir().unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &[]);
    let authority = Authority::new_in(dir.path(), "authority");
    let tls = Acceptor::new(ServerOptions::new(authority.sign("endpoint", &CertificateSpec::good("")))).unwrap();
    let at_a_time = Arc::new(Semaphore::new(16));
    let mut cases = JoinSet::new();
    for (fault, serves, reason) in FAULTS {
        for (beside, mirror) in [(false, "on"), (false, "off"), (true, "on"), (true, "off")] {
            let (port, tls, at_a_time) = (member.port, tls.clone(), Arc::clone(&at_a_time));
            cases.spawn(async move {
                let _turn = at_a_time.acquire_owned().await;
                check_case(fault, serves, reason, beside, mirror, port, tls).await;
            });
        }
    }
    let mut fallen = Vec::new();
    while let Some(stood) = cases.join_next().await {
        fallen.extend(stood.err());
    }
    assert!(fallen.is_empty(), "{fallen:#?}");
}

#[tokio::test]
async fn a_second_signal_ends_a_gateway_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = Role::start_plain(dir.path(), "gateway", &["--endpoints=127.0.0.1:1".to_owned()]);
    // An incomplete request delays the shutdown until the time limit.
    let mut client = TcpStream::connect(("127.0.0.1", gateway.port)).await.unwrap();
    client.write_all(request(READ.0, &" ".repeat(100)).trim_end().as_bytes()).await.unwrap();
    sleep(Duration::from_millis(200)).await;
    let ended = gateway.end(2).await;
    // This includes a pause of 200 ms after each signal.
    assert!(ended < Duration::from_secs(1), "{ended:?}");
}
