//! Tests members that connect to each other with TLS and client certificates, or wait for each other.

use std::{
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use forebay_edge::tls::{
    ClientOptions, Connector, ServerVerification,
    test_ca::{Authority, CertificateSpec},
};
use rustix::process::Signal;
use serde_json::Value;
use tokio::{net::TcpStream, time::timeout};

use crate::role::{Role, SYSTEM_CAS, exchange, forebay, free_port, program, request};

/// Repeats a request until the response is as expected.
async fn eventually(what: &str, role: &Role, path: &str, body: &str, wanted: impl Fn(&str) -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let answer = role.ask_plain(path, body).await;
        if wanted(&answer) {
            return;
        }
        assert!(Instant::now() < deadline, "{what}: {answer}\n{}", role.log_text());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

const READ: &str = r#"{"key":"Zm9v"}"#;

/// Starts a member with its own certificate files.
fn member(dir: &Path, ours: &Authority, name: &str, cluster: &[(String, u16)], peer: u16) -> Role {
    let url = format!("https://127.0.0.1:{peer}");
    let list: Vec<String> = cluster.iter().map(|(name, port)| format!("{name}=https://127.0.0.1:{port}")).collect();
    let args = [
        format!("--name={name}"),
        format!("--data-dir={}", dir.join(name).display()),
        format!("--listen-peer-urls={url}"),
        format!("--initial-advertise-peer-urls={url}"),
        format!("--initial-cluster={}", list.join(",")),
        format!("--peer-cert-file={}", dir.join(format!("ours/{name}.pem")).display()),
        format!("--peer-key-file={}", dir.join(format!("ours/{name}.key")).display()),
        format!("--peer-trusted-ca-file={}", ours.ca().display()),
        "--peer-client-cert-auth".to_owned(),
    ];
    Role::spawn(dir, name, "server", "http", &args)
}

#[tokio::test(flavor = "multi_thread")]
async fn members_accept_only_peers_signed_by_their_ca() {
    let dir = tempfile::tempdir().unwrap();
    let (ours, theirs) = (Authority::new_in(dir.path(), "ours"), Authority::new_in(dir.path(), "theirs"));
    let cluster: Vec<(String, u16)> = (1..=3).map(|n| (format!("m{n}"), free_port())).collect();
    for (name, _) in &cluster[..2] {
        ours.sign(name, &CertificateSpec::good(""));
    }
    // The third member has a certificate from another CA.
    let wrong = theirs.sign("m3", &CertificateSpec::good(""));
    let place = |file: &str| dir.path().join("ours").join(file);
    fs::copy(&wrong.key, place("m3.key")).unwrap();
    fs::copy(&wrong.certificate, place("m3.pem")).unwrap();
    let mut members: Vec<Role> =
        cluster.iter().map(|(name, port)| member(dir.path(), &ours, name, &cluster, *port)).collect();
    members[0].ready();
    members[1].ready();
    let put = r#"{"key":"Zm9v","value":"YmFy"}"#;
    eventually("a write of two", &members[0], "/v3/kv/put", put, |a| a.starts_with("HTTP/1.1 200")).await;
    eventually("a read of the other", &members[1], "/v3/kv/range", READ, |a| a.contains("YmFy")).await;
    assert!(!members[2].log_text().contains("ready to serve"), "a stranger takes no part");
    let refused =
        |role: &Role| role.log_text().contains("rejected connection") && role.log_text().contains("UnknownIssuer");
    assert!(members[..2].iter().any(refused), "{}", members[0].log_text());

    // With a valid certificate in the same files it can join, without a restart.
    ours.sign("m3", &CertificateSpec::good(""));
    members[2].ready();
    eventually("a read of the third", &members[2], "/v3/kv/range", READ, |a| a.contains("YmFy")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_certificate_that_was_renewed_by_another_ca_is_reported_while_raft_goes_on() {
    let dir = tempfile::tempdir().unwrap();
    let (ours, theirs) = (Authority::new_in(dir.path(), "ours"), Authority::new_in(dir.path(), "theirs"));
    let cluster = ["m1", "m2"].map(|name| (name.to_owned(), free_port()));
    let [_, used] = ["m1", "m2"].map(|name| ours.sign(name, &CertificateSpec::good("")));
    let mut members = cluster.each_ref().map(|(name, port)| member(dir.path(), &ours, name, &cluster, *port));
    members.iter_mut().for_each(Role::ready);
    let wrong = theirs.sign("m2", &CertificateSpec::good(""));
    fs::copy(&wrong.key, &used.key).unwrap();
    fs::copy(&wrong.certificate, &used.certificate).unwrap();

    let is_reported = |findings: &str| findings.contains("cannot open new connections to member");
    eventually("a finding", &members[0], "/forebay/v1/doctor", "", is_reported).await;
    members[0].wait_for_log("new connections to a peer fail", 10).await;
    let metrics = members[1].ask_plain("/metrics", "").await;
    let refused =
        metrics.lines().find_map(|line| line.strip_prefix(r#"forebay_tls_handshakes_total{outcome="refused"} "#));
    assert!(refused.unwrap().parse::<u64>().unwrap() >= 3, "{refused:?}");

    ours.sign("m2", &CertificateSpec::good(""));
    let is_over = |page: &str| {
        page.lines().any(|line| line.starts_with("forebay_server_peer_probes_failed") && line.ends_with(" 0"))
    };
    eventually("a probe succeeds", &members[0], "/metrics", "", is_over).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_moved_without_an_update_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let ours = Authority::new_in(dir.path(), "ours");
    let cluster = ["m1", "m2"].map(|name| (name.to_owned(), free_port()));
    for (name, _) in &cluster {
        ours.sign(name, &CertificateSpec::good(""));
    }
    let mut members = cluster.each_ref().map(|(name, port)| member(dir.path(), &ours, name, &cluster, *port));
    members.iter_mut().for_each(Role::ready);
    let [stayed, moved] = members;
    drop(moved);
    let _moved = member(dir.path(), &ours, "m2", &cluster, free_port());

    let is_reported = |findings: &str| findings.contains("cannot open new connections to member");
    eventually("a finding", &stayed, "/forebay/v1/doctor", "", is_reported).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_finds_members_with_different_keys_for_tokens() {
    for (keys, is_reported) in [(["a", "b"], true), (["a", "a"], false)] {
        let dir = tempfile::tempdir().unwrap();
        let mut members = pair_with(
            dir.path(),
            keys.map(|key| {
                let file = dir.path().join(key);
                fs::write(&file, key).unwrap();
                format!("--auth-token=jwt,priv-key={},sign-method=HS256", file.display())
            }),
        );
        members.iter_mut().for_each(Role::ready);
        let [first, second] = members.each_ref().map(|member| format!("127.0.0.1:{}", member.port));
        for words in ["user add root:secret", "user grant-role root root", "auth enable"] {
            forebay(dir.path(), &format!("ctl --endpoints={first} {words}")).unwrap();
        }
        let endpoints = format!("--endpoints={first},{second}");
        let doctor = Command::new(program()).args(["doctor", "--user=root:secret", &endpoints]).output();
        let page = String::from_utf8(doctor.unwrap().stdout).unwrap();
        assert_eq!(page.contains("keys probably differ"), is_reported, "{page}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_ca_file_peers_need_a_certificate_that_the_system_trusts() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let (ours, theirs) = (Authority::new_in(dir, "ours"), Authority::new_in(dir, "theirs"));
    fs::copy(ours.ca(), dir.join(SYSTEM_CAS)).unwrap();
    let (good, port) = (ours.sign("good", &CertificateSpec::good("good")), free_port());
    let args = [
        format!("--listen-peer-urls=https://127.0.0.1:{port}"),
        format!("--peer-cert-file={}", good.certificate.display()),
        format!("--peer-key-file={}", good.key.display()),
        "--peer-client-cert-auth".to_owned(),
        "--peer-cert-allowed-cn=good".to_owned(),
    ];
    let _member = Role::start_plain(dir, "server", &args);
    let (other_name, other_ca) =
        (ours.sign("other", &CertificateSpec::good("other")), theirs.sign("good", &CertificateSpec::good("good")));
    for (identity, is_let_in) in [(Some(good), true), (None, false), (Some(other_name), false), (Some(other_ca), false)]
    {
        let verify = ServerVerification::Authorities(ours.ca());
        let options = ClientOptions::new(verify, identity, "http/1.1");
        let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let stream = Connector::new(options.clone()).unwrap().connect(stream, "127.0.0.1").await.unwrap();
        let answer = exchange(stream, &request("/members", "")).await;
        assert_eq!(answer.starts_with("HTTP/1.1 200"), is_let_in, "{options:?}: {answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_waits_for_a_quorum_answers_its_probes() {
    for role in ["server", "up"] {
        let dir = tempfile::tempdir().unwrap();
        let [own, absent, metrics] = [(); 3].map(|()| free_port());
        let args = [
            format!("--listen-peer-urls=http://127.0.0.1:{own}"),
            format!("--initial-advertise-peer-urls=http://127.0.0.1:{own}"),
            format!("--initial-cluster=default=http://127.0.0.1:{own},absent=http://127.0.0.1:{absent}"),
            format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"),
            // etcd accepts this file although no peer uses TLS.
            format!("--peer-trusted-ca-file={}", Authority::new_in(dir.path(), "ca").ca().display()),
        ];
        let member = Role::spawn(dir.path(), role, role, "http", &args);
        let get = async |path| {
            let answer = timeout(Duration::from_secs(60), async {
                loop {
                    match TcpStream::connect(("127.0.0.1", metrics)).await {
                        Ok(stream) => break exchange(stream, &request(path, "")).await,
                        Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
                    }
                }
            });
            answer.await.unwrap_or_else(|_| panic!("{role} does not answer {path}\n{}", member.log_text()))
        };
        for (path, status) in [("/livez", 200), ("/health?serializable=true", 200), ("/health", 503)] {
            let answer = get(path).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{role} {path}: {answer}");
        }
        member.signal(Signal::USR1);
        let page = get("/metrics").await;
        assert!(page.contains("etcd_server_has_leader 0"), "{role}: {page}");
        member.end(1).await;
        assert!(!member.log_text().contains("ready to serve"), "{}", member.log_text());
    }
}

/// Starts the two members of a cluster, each with its `--initial-cluster-token`.
fn pair(dir: &Path, tokens: [&str; 2]) -> [Role; 2] {
    pair_with(dir, tokens.map(|token| format!("--initial-cluster-token={token}")))
}

/// Starts the two members of a cluster, each with a flag of its own.
fn pair_with(dir: &Path, flags: [String; 2]) -> [Role; 2] {
    let urls = [(); 2].map(|()| format!("http://127.0.0.1:{}", free_port()));
    [0, 1].map(|number| {
        let args = [
            format!("--name=m{number}"),
            format!("--listen-peer-urls={}", urls[number]),
            format!("--initial-advertise-peer-urls={}", urls[number]),
            format!("--initial-cluster=m0={},m1={}", urls[0], urls[1]),
            flags[number].clone(),
        ];
        Role::spawn(dir, &format!("m{number}"), "server", "http", &args)
    })
}

/// Bitnami's entry point and testcontainers start a member, and wait for such lines.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_logs_the_lines_of_etcd_that_start_scripts_wait_for() {
    let accepted = ["established TCP streaming connection with remote peer", r#""status":"SERVING""#];
    for (token, lines) in [("same", &accepted[..]), ("other", &[r#""error":"cluster ID mismatch""#])] {
        let dir = tempfile::tempdir().unwrap();
        let members = pair(dir.path(), ["same", token]);
        let has_lines = |member: &Role| lines.iter().all(|line| member.log_text().contains(line));
        members[1].wait_until(lines[0], async || members.iter().any(has_lines)).await;
    }
}

/// Bitnami's entry point deletes the member's data when it sees the second line.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_logs_an_id_mismatch_only_if_it_is_taken_for_an_unknown_member() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = pair(dir.path(), ["same"; 2]);
    members.iter_mut().for_each(Role::ready);
    let response = members[0].ask_plain("/v3/cluster/member/list", "{}").await;
    let list: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    let hex = |id: &Value| format!("{:x}", id.as_str().unwrap().parse::<u64>().unwrap());
    let (own, others): (Vec<_>, Vec<_>) =
        list["members"].as_array().unwrap().iter().partition(|member| member["ID"] == list["header"]["member_id"]);
    let address = own[0]["peerURLs"][0].as_str().unwrap().trim_start_matches("http://");
    let (cluster, other) = (hex(&list["header"]["cluster_id"]), hex(&others[0]["ID"]));
    for (to, line) in [(&*other, "expects another member"), ("1", "ignored streaming request; ID mismatch")] {
        assert!(!members[0].log_text().contains("ID mismatch"), "{}", members[0].log_text());
        let fields = format!("X-Etcd-Cluster-ID: {cluster}\r\nX-Server-Version: 3.7.0\r\nX-Raft-To: {to}\r\nHost:");
        let request = request(&format!("/raft/stream/message/{other}"), "").replace("Host:", &fields);
        let response = exchange(TcpStream::connect(address).await.unwrap(), &request).await;
        assert!(response.contains("to field mismatch"), "{response}");
        members[0].wait_for_log(line, 10).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_show_all_members_and_a_leader_that_misses_heartbeats() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = pair(dir.path(), ["same"; 2]);
    members.iter_mut().for_each(Role::ready);
    let sum = async |name: &str| {
        let pages = members[0].ask_plain("/metrics", "").await + &members[1].ask_plain("/metrics", "").await;
        let samples = pages.lines().filter(|line| line.starts_with(name));
        samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum::<u64>()
    };
    assert_eq!(sum("etcd_network_known_peers").await, 4);

    let before = sum("etcd_server_heartbeat_send_failures_total").await;
    let deadline = Instant::now() + Duration::from_secs(60);
    while sum("etcd_server_heartbeat_send_failures_total").await == before {
        assert!(Instant::now() < deadline, "the pause of the leader is not counted");
        // The pause is repeated, because an election may be under way.
        members.iter().for_each(|member| member.signal(Signal::STOP));
        tokio::time::sleep(Duration::from_millis(400)).await;
        members.iter().for_each(|member| member.signal(Signal::CONT));
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

#[test]
fn a_member_without_tls_flags_reaches_a_peer_that_the_system_trusts() {
    let scratch = tempfile::tempdir().unwrap();
    let (dir, [secure, plain]) = (scratch.path(), [free_port(), free_port()]);
    let ours = Authority::new_in(dir, "ours");
    fs::copy(ours.ca(), dir.join(SYSTEM_CAS)).unwrap();
    let pair = ours.sign("secure", &CertificateSpec::good(""));
    let urls = [format!("https://127.0.0.1:{secure}"), format!("http://127.0.0.1:{plain}")];
    let start = |name: &str, url: &str, more: &[String]| {
        let flags = format!(
            "--name={name} --data-dir={name} --listen-peer-urls={url} --initial-advertise-peer-urls={url} \
             --initial-cluster=secure={},plain={}",
            urls[0], urls[1]
        );
        let flags: Vec<String> = flags.split(' ').map(str::to_owned).chain(more.iter().cloned()).collect();
        Role::spawn(dir, name, "server", "http", &flags)
    };
    let tls =
        [format!("--peer-cert-file={}", pair.certificate.display()), format!("--peer-key-file={}", pair.key.display())];
    let (_secure, mut plain) = (start("secure", &urls[0], &tls), start("plain", &urls[1], &[]));
    plain.ready();
    assert!(!plain.log_text().contains("needs TLS"), "{}", plain.log_text());
}
