//! Compares the defaults in the gateway's help with what a gateway without flags does.

use std::time::{Duration, Instant};

use forebay::flags::go;
use forebay_loadtest::client::Target;
use forebay_policies::units::Quantity;
use forebay_proto::etcdserverpb::{PutRequest, kv_client::KvClient};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

use crate::role::Role;

/// How much later than its time limit a busy machine may act.
const SLACK: Duration = Duration::from_millis(900);
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];

/// Returns the default of a flag, as the help states it.
fn default(flag: &str) -> String {
    let (help, start) = (forebay::help::gateway(), format!("  --{flag} '"));
    help.lines().find_map(|line| line.strip_prefix(&start)?.strip_suffix('\'')).expect(flag).to_owned()
}

/// Starts a member, and a gateway in front of it.
fn member_and_gateway(dir: &TempDir) -> (Role, Role) {
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &[]);
    let upstream = format!("--endpoints=127.0.0.1:{}", member.port);
    let gateway = Role::start_plain(dir.path(), "gateway", &[upstream]);
    (member, gateway)
}

/// Reads an HTTP/2 frame. Returns its type and its payload.
async fn frame(stream: &mut TcpStream) -> (u8, Vec<u8>) {
    let mut head = [0; 9];
    stream.read_exact(&mut head).await.unwrap();
    let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
    stream.read_exact(&mut payload).await.unwrap();
    (head[3], payload)
}

#[tokio::test]
async fn connections_of_clients_have_the_stated_limits() {
    let dir = tempfile::tempdir().unwrap();
    let (_member, gateway) = member_and_gateway(&dir);
    let mut client = TcpStream::connect(("127.0.0.1", gateway.port)).await.unwrap();
    client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let (kind, settings) = frame(&mut client).await;
    assert_eq!(kind, SETTINGS);
    let streams = settings.chunks(6).find_map(|setting| setting.strip_prefix(&MAX_CONCURRENT_STREAMS)).unwrap();
    assert_eq!(u32::from_be_bytes(streams.try_into().unwrap()).to_string(), default("max-concurrent-streams"));

    // With any other minimum, the fourth of these pings would end the connection.
    assert_eq!(default("grpc-keepalive-min-time"), "0s");
    for _ in 0..10 {
        client.write_all(b"\0\0\x08\x06\0\0\0\0\0any data").await.unwrap();
        while let (kind, reason) = frame(&mut client).await
            && kind != PING
        {
            assert_ne!(kind, GOAWAY, "{}", reason.escape_ascii());
        }
    }
}

#[tokio::test]
async fn requests_have_the_stated_limit() {
    let dir = tempfile::tempdir().unwrap();
    let (_member, gateway) = member_and_gateway(&dir);
    let connection = Target::at(([127, 0, 0, 1], gateway.port).into()).connect_one().await.unwrap();
    let put = async |bytes: usize| {
        let request = PutRequest { key: "k".into(), value: vec![7; bytes].into(), ..Default::default() };
        KvClient::new(connection.clone()).put(request).await
    };
    let limit: usize = default("max-request-bytes").parse().unwrap();
    put(limit - 100).await.unwrap();
    assert_eq!(put(limit).await.unwrap_err().message(), "etcdserver: request is too large");
    let own_limit = limit + (512 << 10);
    let refusal = put(own_limit).await.unwrap_err();
    assert!(refusal.message().ends_with(&format!("vs. {own_limit})")), "{refusal}");
}

#[tokio::test]
async fn metrics_pages_and_log_show_the_stated_defaults() {
    let dir = tempfile::tempdir().unwrap();
    let (member, gateway) = member_and_gateway(&dir);
    let memory = default("memory-limit").parse::<Quantity>().unwrap().0;
    assert_eq!(default("mirror"), "on");
    let connections = format!("{}\"}} {}\n", member.port, default("connections"));
    let began = Instant::now();
    loop {
        let metrics = gateway.ask_plain("/metrics", "").await;
        let has_connections = metrics
            .split_inclusive('\n')
            .any(|line| line.starts_with("forebay_gateway_upstream_connections") && line.ends_with(&connections));
        let limit = metrics.lines().find_map(|line| line.strip_prefix("forebay_admission_memory_limit_bytes "));
        assert_eq!(limit.map(str::parse), Some(Ok(memory as f64)));
        if has_connections && metrics.contains("\nforebay_mirror_serving 1\n") {
            break;
        }
        assert!(began.elapsed() < Duration::from_secs(30), "{metrics}");
        sleep(Duration::from_millis(50)).await;
    }

    assert_eq!(default("member-list"), "gateway");
    let members = gateway.ask_with("/v3/cluster/member/list", &[("Origin", "http://any.example")], "{}").await;
    assert!(members.contains(&format!("\"clientURLs\":[\"http://127.0.0.1:{}\"]", gateway.port)), "{members}");
    let allowed = format!("access-control-allow-origin: {}\r\n", default("cors"));
    assert!(members.to_lowercase().contains(&allowed), "{members}");

    assert_eq!([default("log-format"), default("log-level")], ["json", "info"]);
    let log = gateway.log_text();
    let level = |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["level"].clone();
    let levels: Vec<_> = log.lines().map(level).collect();
    assert!(levels.contains(&"info".into()) && !levels.contains(&"debug".into()), "{log}");
}

#[tokio::test]
async fn a_silent_endpoint_is_given_up_after_the_stated_time() {
    let dir = tempfile::tempdir().unwrap();
    let endpoint = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let upstream = format!("--endpoints={}", endpoint.local_addr().unwrap());
    let limit = go::Duration::parse(&default("dial-timeout")).unwrap().to_std();
    let began = Instant::now();
    let _gateway = Role::spawn(dir.path(), "gateway", "gateway", "http", &[upstream]);
    let (mut connection, _) = endpoint.accept().await.unwrap();
    timeout(limit + SLACK, connection.read_to_end(&mut Vec::new())).await.expect("the gateway gives up").unwrap();
    assert!(began.elapsed() >= limit, "{:?}", began.elapsed());
}
