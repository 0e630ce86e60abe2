//! Tests the sockets of roles: Unix sockets with and without TLS, shared ports, and the limit of open files.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use forebay_edge::tls::{
    ClientOptions, Connector, KeyPair, ServerVerification,
    test_ca::{Authority, CertificateSpec},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream, UnixStream},
};

use crate::role::{Role, exchange, forebay, free_port, program, request, single_member_flags};

#[tokio::test(flavor = "multi_thread")]
async fn members_reach_each_other_by_unix_sockets() {
    let dir = tempfile::tempdir().unwrap();
    // Relative socket names must look like a host with a port, as in etcd.
    let urls = ["unix://localhost:20001", "unix://localhost:20006", &format!("unix://{}/m2", dir.path().display())];
    let cluster: Vec<String> = urls.iter().enumerate().map(|(n, url)| format!("m{n}={url}")).collect();
    let start = |(n, url): (usize, &&str)| {
        let args = [
            format!("--name=m{n}"),
            format!("--data-dir={}", dir.path().join(format!("data{n}")).display()),
            format!("--listen-peer-urls={url}"),
            format!("--initial-advertise-peer-urls={url}"),
            format!("--initial-cluster={}", cluster.join(",")),
        ];
        Role::spawn(dir.path(), &format!("m{n}"), "server", "http", &args)
    };
    let mut members: Vec<Role> = urls.iter().enumerate().map(start).collect();
    members.iter_mut().for_each(Role::ready);
    let put = members[0].ask_plain("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#).await;
    assert!(put.starts_with("HTTP/1.1 200 OK\r\n"), "{put}\n{}", members[0].log_text());
    for member in &members {
        let got = member.ask_plain("/v3/kv/range", r#"{"key":"Zm9v"}"#).await;
        assert!(got.contains(r#""value":"YmFy""#), "{got}\n{}", member.log_text());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_serves_clients_on_unix_sockets() {
    let dir = tempfile::tempdir().unwrap();
    let socket = |name: &str| dir.path().join(name);
    let clients = format!("--listen-client-http-urls=unix://{0}/clear,unixs://{0}/tls", dir.path().display());
    let server = Role::member(dir.path(), &socket("data"), "https", &["--auto-tls", &clients]);
    let stream = UnixStream::connect(socket("clear")).await.unwrap();
    let put = exchange(stream, &request("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#)).await;
    assert!(put.starts_with("HTTP/1.1 200 OK\r\n"), "{put}\n{}", server.log_text());

    let made = socket("data").join("fixtures").join("client").join("cert.pem");
    let options = ClientOptions::new(ServerVerification::Authorities(made), None, "http/1.1");
    let stream = UnixStream::connect(socket("tls")).await.unwrap();
    let stream = Connector::new(options).unwrap().connect(stream, "127.0.0.1").await.unwrap();
    let got = exchange(stream, &request("/v3/kv/range", r#"{"key":"Zm9v"}"#)).await;
    assert!(got.contains(r#""value":"YmFy""#), "{got}");
    server.end(1).await;
    assert!(!socket("clear").exists() && !socket("tls").exists(), "a socket's file remains");
}

#[test]
fn one_port_serves_clients_with_and_without_tls_only_if_both_urls_are_listed() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let authority = Authority::new_in(dir, "ca");
    let KeyPair { certificate, key } = authority.sign("member", &CertificateSpec::good("member"));
    let [both, only_tls] = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let flags = [
        format!("--listen-client-urls=http://{both},https://{only_tls},https://{both}"),
        format!("--cert-file={}", certificate.display()),
        format!("--key-file={}", key.display()),
        format!("--trusted-ca-file={}", authority.ca().display()),
    ];
    let _member = Role::member(dir, &dir.join("data"), "http", &flags.each_ref().map(String::as_str));
    let put = |target: &str| forebay(dir, &format!("ctl put k v --command-timeout=3s --endpoints={target}"));
    let trust = format!("--cacert={}", authority.ca().display());
    let identity = format!("{trust} --cert={} --key={}", certificate.display(), key.display());
    for target in [format!("http://{both}"), format!("https://{both} {identity}")] {
        assert_eq!(put(&target), Ok("OK\n".into()), "{target}");
    }
    for target in [format!("http://{only_tls}"), format!("https://{both} {trust}")] {
        assert!(put(&target).is_err(), "{target}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_names_the_port_that_the_system_chose() {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--listen-client-urls=http://localhost:0", "--log-format=json"];
    let mut server = Role::member(dir.path(), &dir.path().join("data"), "http", &flags);
    server.wait_for_log("serving client traffic", 60).await;
    let log = server.log_text();
    let line = log.lines().find(|line| line.contains("serving client traffic")).unwrap();
    let line: serde_json::Value = serde_json::from_str(line).unwrap();
    server.port = line["address"].as_str().unwrap().strip_prefix("127.0.0.1:").expect(&log).parse().unwrap();
    server.wait_for_page("/health", r#""health":"true""#).await;
}

/// Starts a member with the sockets `clear.sock`, `localhost:1` and `other.sock` in `dir`. The last two use TLS, with a
/// certificate for `localhost`. Returns the member and the flag that trusts it.
fn member_with_sockets(dir: &Path) -> (Role, String) {
    let authority = Authority::new_in(dir, "ca");
    let KeyPair { certificate, key } = authority.sign("member", &CertificateSpec::good("member"));
    let flags = [
        format!("--listen-client-urls=unix://{}/clear.sock,unixs://localhost:1,unixs://other.sock", dir.display()),
        format!("--cert-file={}", certificate.display()),
        format!("--key-file={}", key.display()),
    ];
    let member = Role::member(dir, &dir.join("data"), "http", &flags.each_ref().map(String::as_str));
    (member, format!("--cacert={}", authority.ca().display()))
}

#[test]
fn the_tools_connect_to_unix_sockets_as_etcdctl_does() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let (_member, trust) = member_with_sockets(dir);
    for target in ["unix:clear.sock", &format!("unixs://localhost:1 {trust}"), &format!("unix://localhost:1 {trust}")] {
        assert_eq!(forebay(dir, &format!("ctl put key value --endpoints={target}")), Ok("OK\n".into()), "{target}");
        forebay(dir, &format!("utl snapshot save saved.db --endpoints={target}")).expect(target);
        forebay(dir, &format!("utl snapshot save saved.db --endpoints={target} --user=unused:while-auth-is-off"))
            .unwrap();
        // The exit status of the doctor depends on the load of this machine.
        let words = format!("doctor -o json --endpoints={target}");
        let report = Command::new(program()).current_dir(dir).args(words.split(' ')).output().unwrap();
        let report: serde_json::Value = serde_json::from_slice(&report.stdout).expect(target);
        let running = report["findings"].as_array().unwrap().iter().find(|finding| finding["check"] == "running");
        assert_eq!(running.unwrap()["verdict"], "PASS", "{target}: {report}");
    }
    let refusal = forebay(dir, &format!("ctl get key --command-timeout=2s --endpoints=unixs://other.sock {trust}"));
    assert!(refusal.as_ref().is_err_and(|text| text.contains("certificate")), "{refusal:?}");
}

#[test]
fn a_gateway_reaches_its_upstream_by_a_unix_socket_across_a_restart() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let (mut member, trust) = member_with_sockets(dir);
    let start = |name, args: &[&str]| {
        let args: Vec<String> = args.iter().map(|&arg| arg.to_owned()).collect();
        let mut gateway = Role::spawn(dir, name, "gateway", "http", &args);
        gateway.ready();
        gateway
    };
    let gateways = [
        start("clear", &[&format!("--endpoints=unix://{}/clear.sock", dir.display())]),
        start("tls", &["--endpoints=unixs://localhost:1", &trust]),
    ];
    let write_and_read = |value: &str| {
        for gateway in &gateways {
            let ctl = |words: &str| forebay(dir, &format!("ctl --endpoints=127.0.0.1:{} {words}", gateway.port));
            // A gateway refuses calls until it has connected.
            let deadline = Instant::now() + Duration::from_secs(20);
            while let Err(refusal) = ctl(&format!("put {} {value}", gateway.port)) {
                assert!(Instant::now() < deadline, "{refusal}\n{}", gateway.log_text());
            }
            assert_eq!(ctl(&format!("get {} --print-value-only", gateway.port)), Ok(format!("{value}\n")));
        }
    };
    write_and_read("before");
    member.restart();
    write_and_read("after");
}

#[test]
fn the_operators_commands_reach_a_gateway_by_a_unix_socket() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let member = Role::member(dir, &dir.join("data"), "http", &[]);
    let [socket, clients] = ["operator", "clients"].map(|name| format!("unix://{}/{name}.sock", dir.display()));
    let args = [
        format!("--endpoints=127.0.0.1:{}", member.port),
        format!("--listen-metrics-urls={socket}"),
        format!("--listen-client-urls={clients}"),
    ];
    let _gateway = Role::start_plain(dir, "gateway", &args);
    let table = forebay(dir, &format!("top -o csv --endpoint={socket}")).unwrap();
    assert!(table.starts_with("CLIENT,"), "{table}");
    let report = Command::new(program()).args(["doctor", "--endpoints", &clients]).output().unwrap().stdout;
    let report = String::from_utf8(report).unwrap();
    assert!(report.lines().any(|line| line.split_whitespace().take(2).eq(["PASS", "load"])), "{report}");
}

#[tokio::test]
async fn a_member_shares_its_client_and_peer_ports_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let peer_port = free_port();
    let peer_url = format!("http://127.0.0.1:{peer_port}");
    let args = [
        "--socket-reuse-port".to_owned(),
        "--auto-tls".to_owned(),
        format!("--data-dir={}", dir.path().join("data").display()),
        format!("--listen-peer-urls={peer_url}"),
        format!("--initial-advertise-peer-urls={peer_url}"),
        format!("--initial-cluster=default={peer_url}"),
    ];
    let member = Role::start(dir.path(), "server", &args);
    for port in [member.port, peer_port] {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseport(true).unwrap();
        socket.bind(([127, 0, 0, 1], port).into()).unwrap_or_else(|error| panic!("port {port}: {error}"));
    }
}

#[tokio::test]
async fn clients_leave_file_descriptors_for_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let server = Role::member(dir.path(), &dir.path().join("data"), "http", &[]);
    server.limit_open_files(250);
    let mut clients = Vec::new();
    for _ in 0..260 {
        let mut client = TcpStream::connect(("127.0.0.1", server.port)).await.unwrap();
        client.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
        assert!(client.read(&mut [0; 1024]).await.unwrap() > 0, "a new client replaces an idle one");
        clients.push(client);
    }
    assert!(server.open_files() < 175, "{}", server.open_files());
}

#[tokio::test]
async fn the_metrics_page_shows_that_the_peer_port_is_full() {
    let dir = tempfile::tempdir().unwrap();
    let flags = single_member_flags(&dir.path().join("data"));
    let peer_address = flags.iter().find_map(|flag| flag.strip_prefix("--listen-peer-urls=http://")).unwrap();
    let server = Role::start_plain(dir.path(), "server", &flags);
    server.limit_open_files(250);
    let mut peers = Vec::new();
    for _ in 0..260 {
        let mut peer = TcpStream::connect(peer_address).await.unwrap();
        peer.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
        assert!(peer.read(&mut [0; 1024]).await.unwrap() > 0);
        peers.push(peer);
    }
    // The client port must not reach the limit itself.
    drop(peers);
    server.wait_until("the connections are closed", async || server.open_files() <= 100).await;
    let page = server.ask_plain("/metrics", "").await;
    assert!(page.contains("forebay_ports_at_connection_limit{limit=\"open_files\"} 1\n"), "{page}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_is_closed_for_its_pings_is_logged() {
    const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
    const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0any data";
    let dir = tempfile::tempdir().unwrap();
    let server = Role::member(dir.path(), &dir.path().join("data"), "http", &[]);
    let mut client = TcpStream::connect(("127.0.0.1", server.port)).await.unwrap();
    client.write_all(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", SETTINGS, &PING.repeat(5)].concat()).await.unwrap();
    server.wait_for_log("too_many_pings", 10).await;
}
