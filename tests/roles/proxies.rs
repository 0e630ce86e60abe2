//! Checks that command lines of etcd's proxies still work when only the binary is replaced.

use std::{
    fs,
    os::unix::fs::symlink,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use forebay_loadtest::process::KillOnDrop;
use rustix::process::Signal;
use tokio::net::TcpStream;

use crate::{
    role::{Role, exchange, forebay, free_port, program, request},
    tls::{server, trusting},
};

/// A proxy that runs under the name `etcd`. It is killed on drop.
struct Proxy {
    child: KillOnDrop,
    port: u16,
}

impl Proxy {
    /// Starts the proxy, and waits for the log line that scripts wait for.
    fn start(dir: &Path, command: &str, awaited: &str, args: &[String]) -> Proxy {
        let (etcd, log, port) = (dir.join("etcd"), dir.join("proxy.log"), free_port());
        let _ = symlink(program(), &etcd);
        let child = Command::new(&etcd)
            .args([command, "start", &format!("--listen-addr=127.0.0.1:{port}")])
            .args(args)
            .env_clear()
            .stdout(Stdio::null())
            .stderr(fs::File::create(&log).unwrap())
            .spawn()
            .expect("the binary runs");
        let mut child = KillOnDrop(child);
        let log_text = || fs::read_to_string(&log).unwrap_or_default();
        let deadline = Instant::now() + Duration::from_secs(60);
        while !log_text().contains(awaited) {
            let ended = child.try_wait().unwrap();
            assert!(ended.is_none() && Instant::now() < deadline, "{ended:?}\n{}", log_text());
            std::thread::sleep(Duration::from_millis(20));
        }
        Proxy { child, port }
    }

    async fn ask(&self, path: &str, body: &str) -> String {
        let stream = TcpStream::connect(("127.0.0.1", self.port)).await.unwrap();
        exchange(stream, &request(path, body)).await
    }

    /// Stops the proxy with SIGTERM and waits for its end.
    fn stop(&mut self) {
        self.child.signal(Signal::TERM).unwrap();
        self.child.wait().unwrap();
    }
}

#[tokio::test]
async fn a_grpc_proxy_registers_applies_its_namespace_and_serves_etcds_pages() {
    let dir = tempfile::tempdir().unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &[]);
    let args = [
        format!("--endpoints=http://127.0.0.1:{}", member.port),
        // Ignored, because the endpoint does not use TLS.
        "--cacert=/none".to_owned(),
        "--advertise-client-url=front.example:2379".to_owned(),
        "--resolver-prefix=proxies".to_owned(),
        "--resolver-ttl=60".to_owned(),
        "--namespace=ns/".to_owned(),
    ];
    let mut proxy = Proxy::start(dir.path(), "grpc-proxy", "started gRPC proxy", &args);
    let put = proxy.ask("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#).await;
    assert!(put.starts_with("HTTP/1.1 200 OK\r\n"), "{put}");
    // The key is `ns/foo`.
    let got = member.ask_plain("/v3/kv/range", r#"{"key":"bnMvZm9v"}"#).await;
    assert!(got.contains(r#""value":"YmFy""#), "{got}");
    assert!(proxy.ask("/proxy/health", "").await.contains(r#""health":"true""#));
    assert!(proxy.ask("/proxy/metrics", "").await.contains("forebay_"));

    // The key is `ns/proxies/front.example:2379`.
    let entry = r#"{"key":"bnMvcHJveGllcy9mcm9udC5leGFtcGxlOjIzNzk="}"#;
    let is_registered = async || member.ask_plain("/v3/kv/range", entry).await.contains(r#""value""#);
    member.wait_until("the proxy registers", is_registered).await;
    let members = proxy.ask("/v3/cluster/member/list", "{}").await;
    assert!(members.contains(r#""clientURLs":["http://front.example:2379"]"#), "{members}");
    proxy.stop();
    let gone = member.ask_plain("/v3/kv/range", entry).await;
    assert!(!gone.contains(r#""value""#), "{gone}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_that_may_not_register_keeps_one_lease_and_lists_its_own_url() {
    let dir = tempfile::tempdir().unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &["--bcrypt-cost=4"]);
    let ctl =
        |port: u16, words: &str| forebay(dir.path(), &format!("ctl --endpoints=127.0.0.1:{port} {words}")).unwrap();
    for words in [
        "user add root:secret",
        "user grant-role root root",
        "user add reader:secret",
        "role add reader",
        "role grant-permission reader read a z",
        "user grant-role reader reader",
        "auth enable",
    ] {
        ctl(member.port, words);
    }
    fs::write(dir.path().join("password"), "secret").unwrap();
    let args = [
        format!("--endpoints=http://127.0.0.1:{}", member.port),
        format!("--upstream-password-file={}", dir.path().join("password").display()),
        "--upstream-user=reader".to_owned(),
        "--mirror=off".to_owned(),
        "--advertise-client-url=front.example,second.example".to_owned(),
        "--resolver-prefix=proxies".to_owned(),
        "--resolver-ttl=600".to_owned(),
    ];
    let proxy = Proxy::start(dir.path(), "grpc-proxy", "must be allowed to read and write", &args);
    // It tries again every second.
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    let leases = ctl(member.port, "--user=root:secret lease list");
    assert!(leases.starts_with("found 1 leases"), "{leases}");
    let members = ctl(proxy.port, "--user=root:secret member list");
    assert!(members.contains(&format!(", http://front.example:{}, ", proxy.port)), "{members}");
}

#[tokio::test]
async fn an_empty_name_does_not_lead_out_of_a_namespace() {
    let dir = tempfile::tempdir().unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &[]);
    // The key is `/secret`. An election without a name has its candidates under `/`.
    member.ask_plain("/v3/kv/put", r#"{"key":"L3NlY3JldA==","value":"YmFy"}"#).await;
    assert!(member.ask_plain("/v3/election/leader", "{}").await.contains("YmFy"));
    let args = [format!("--endpoints=http://127.0.0.1:{}", member.port), "--namespace=ns/".to_owned()];
    let proxy = Proxy::start(dir.path(), "grpc-proxy", "started gRPC proxy", &args);
    let leader = proxy.ask("/v3/election/leader", "{}").await;
    assert!(leader.contains("election: no leader"), "{leader}");
}

#[tokio::test]
async fn a_gateway_forwards_a_write_above_etcds_default_limit() {
    let dir = tempfile::tempdir().unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &["--max-request-bytes=4000000"]);
    let args = [format!("--endpoints=http://127.0.0.1:{}", member.port)];
    let proxy = Proxy::start(dir.path(), "gateway", "ready to proxy client requests", &args);
    let put = proxy.ask("/v3/kv/put", &format!(r#"{{"key":"Zm9v","value":"{}"}}"#, "YmFy".repeat(1 << 20))).await;
    assert!(put.starts_with("HTTP/1.1 200 OK\r\n"), "{put}");
}

#[tokio::test]
async fn tls_passes_through_a_gateway_that_has_no_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let member = server(dir.path(), &data);
    let args = [format!("--endpoints=https://127.0.0.1:{},https://127.0.0.1:{}", free_port(), member.port)];
    let proxy = Proxy::start(dir.path(), "gateway", "ready to proxy client requests", &args);
    let tls = trusting(&data.join("fixtures").join("client").join("cert.pem"));
    // One of the endpoints does not exist. Each endpoint is tried first at some time.
    for _ in 0..3 {
        let stream = TcpStream::connect(("127.0.0.1", proxy.port)).await.unwrap();
        let stream = tls.connect(stream, "127.0.0.1").await.unwrap();
        let answer = exchange(stream, &request("/version", "")).await;
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    }
}

#[tokio::test]
async fn a_proxy_takes_its_endpoints_from_the_member_list() {
    let [dir, between] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &[]);
    let args = [format!("--endpoints=127.0.0.1:{}", member.port)];
    let forwarding = Proxy::start(between.path(), "gateway", "ready to proxy client requests", &args);
    let args = [
        format!("--endpoints=http://127.0.0.1:{}", forwarding.port),
        "--endpoints-auto-sync-interval=100ms".to_owned(),
    ];
    // When the gateway has connected to the member itself, it no longer uses the given endpoint.
    let proxy = Proxy::start(dir.path(), "grpc-proxy", "removed an endpoint that is no longer in", &args);
    drop(forwarding);
    let put = proxy.ask("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#).await;
    assert!(put.starts_with("HTTP/1.1 200 OK\r\n"), "{put}");
}
