//! Tests the server's certificate: a gateway verifies it, and the doctor reports when it has expired.

use std::{path::Path, process::Command};

use forebay_edge::tls::{
    ClientOptions, Connector, ServerVerification,
    test_ca::{Authority, CertificateSpec},
};

use crate::role::{Role, free_port, program, replace_policy};

/// Starts a server that creates a self-signed certificate in `data`.
pub fn server(dir: &Path, data: &Path) -> Role {
    Role::member(dir, data, "https", &["--auto-tls"])
}

/// Returns a connector that trusts only this certificate.
pub fn trusting(certificate: &Path) -> Connector {
    connector(ServerVerification::Authorities(certificate.to_owned()))
}

fn connector(verify: ServerVerification) -> Connector {
    let options = ClientOptions::new(verify, None, "http/1.1");
    Connector::new(options).unwrap()
}

#[tokio::test]
async fn a_gateway_warns_about_common_names_if_it_asks_for_no_certificates() {
    const WARNING: &str = "match no client";
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("policy.yaml");
    let write_policy = |spec: &str| {
        replace_policy(dir.path(), &format!("apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec: {spec}"));
    };
    write_policy(
        "{namespaces: [{name: first, subjects: [CN=a], prefix: /a/}, \
         {name: mixed, subjects: [CN=b, user=b], prefix: /b/}]}",
    );
    let authority = Authority::new_in(dir.path(), "ca");
    let identity = authority.sign("identity", &CertificateSpec::good("gateway"));
    let flags = [
        format!("--endpoints=127.0.0.1:{}", free_port()),
        format!("--policy={}", path.display()),
        format!("--cert-file={}", identity.certificate.display()),
        format!("--key-file={}", identity.key.display()),
        format!("--trusted-ca-file={}", authority.ca().display()),
    ];
    let log = Role::start(dir.path(), "gateway", &flags).log_text();
    assert!(!log.contains(WARNING), "{log}");

    let gateway = Role::start(dir.path(), "gateway", &flags[..4]);
    let log = gateway.log_text();
    assert!(log.contains(WARNING) && log.contains("first") && !log.contains("mixed"), "{log}");
    write_policy(
        "{flowRules: [{name: second, matchingPrecedence: 1, match: {subjects: [CN=a]}, limits: {requests: 1/s}}]}",
    );
    gateway.wait_until("a second warning", async || gateway.log_text().matches(WARNING).count() == 2).await;
}

#[tokio::test]
async fn a_gateway_and_its_server_are_encrypted_and_verified_on_both_sides() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let server = server(dir.path(), &data);
    let fixtures = data.join("fixtures").join("client");
    let file = |name: &str| fixtures.join(name).display().to_string();
    let gateway = Role::start(
        dir.path(),
        "gateway",
        &[
            format!("--endpoints=127.0.0.1:{}", server.port),
            format!("--cacert={}", file("cert.pem")),
            format!("--cert-file={}", file("cert.pem")),
            format!("--key-file={}", file("key.pem")),
        ],
    );
    let tls = trusting(&fixtures.join("cert.pem"));
    let put = gateway.ask(&tls, "/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#).await;
    assert!(put.starts_with("HTTP/1.1 200 OK\r\n"), "{put}\n{}", gateway.log_text());
    let got = server.ask(&tls, "/v3/kv/range", r#"{"key":"Zm9v"}"#).await;
    assert!(got.contains(r#""value":"YmFy""#), "{got}");
    let members = gateway.ask(&tls, "/v3/cluster/member/list", "{}").await;
    assert!(members.contains(&format!("https://127.0.0.1:{}", gateway.port)), "{members}");
    for role in [&server, &gateway] {
        let refusal = role.ask_plain("/version", "").await;
        assert!(refusal.starts_with("HTTP/1.0 400 ") && refusal.contains("Use https://"), "{refusal}");
        role.wait_for_log("plain HTTP request on a TLS port", 10).await;
        let endpoint = format!("--endpoints=127.0.0.1:{}", role.port);
        let report = Command::new(program()).args(["doctor", &endpoint]).output().unwrap().stdout;
        let report = String::from_utf8(report).unwrap();
        assert!(report.contains("this port requires TLS") && report.contains("next: curl -sv https://"), "{report}");
        let mut balancer = std::net::TcpStream::connect(("127.0.0.1", role.port)).unwrap();
        std::io::Write::write_all(&mut balancer, b"PROXY TCP4 127.0.0.1 127.0.0.1 1 2\r\n").unwrap();
        role.wait_for_log("sends the PROXY protocol", 10).await;
    }
}

#[tokio::test]
async fn a_gateway_makes_a_certificate_of_its_own_and_keeps_it() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("proxy");
    let args = [
        // No server listens there. The test sends no request that needs one.
        format!("--endpoints=127.0.0.1:{}", free_port()),
        "--auto-tls".to_owned(),
        format!("--data-dir={}", data.display()),
    ];
    let certificate = data.join("fixtures").join("proxy").join("cert.pem");
    let mut shown = Vec::new();
    for _ in 0..2 {
        let gateway = Role::start(dir.path(), "gateway", &args);
        let answer = gateway.ask(&trusting(&certificate), "/version", "").await;
        assert!(answer.starts_with("HTTP/1.1 "), "{answer}\n{}", gateway.log_text());
        shown.push(std::fs::read(&certificate).unwrap());
    }
    assert_eq!(shown[0], shown[1], "clients that trust it go on to");
}

#[tokio::test]
async fn a_gateway_does_not_trust_an_endpoint_that_it_cannot_verify() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let server = server(dir.path(), &data);
    let made = data.join("fixtures").join("client");
    let other = forebay_edge::tls::self_signed(&dir.path().join("other"), &["127.0.0.1".to_owned()], 1).unwrap();
    let gateway = Role::start(
        dir.path(),
        "gateway",
        &[
            format!("--endpoints=https://127.0.0.1:{}", server.port),
            format!("--cacert={}", other.certificate.display()),
            format!("--cert-file={}", made.join("cert.pem").display()),
            format!("--key-file={}", made.join("key.pem").display()),
        ],
    );
    let tls = trusting(&made.join("cert.pem"));
    let answer = gateway.ask(&tls, "/v3/kv/range", r#"{"key":"Zm9v"}"#).await;
    assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
}

#[tokio::test]
async fn the_doctor_and_the_member_itself_report_an_expired_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let spec = CertificateSpec { expired: true, ..CertificateSpec::good("member") };
    let pair = Authority::new_in(dir.path(), "ca").sign("member", &spec);
    let flags = [format!("--cert-file={}", pair.certificate.display()), format!("--key-file={}", pair.key.display())];
    let server = Role::member(dir.path(), &dir.path().join("data"), "https", &[&flags[0], &flags[1]]);

    let url = format!("https://127.0.0.1:{}", server.port);
    let doctor = Command::new(program()).args(["doctor", "--insecure-skip-tls-verify", "--endpoints", &url]).output();
    let page = String::from_utf8(doctor.unwrap().stdout).unwrap();
    assert!(page.contains(&format!("WARN  tls         the certificate of {url} expired ")), "{page}");

    let own = server.ask(&connector(ServerVerification::InsecureSkip), "/forebay/v1/doctor", "").await;
    assert!(own.contains(&format!("the certificate in {} expired ", pair.certificate.display())), "{own}");
}

#[tokio::test]
async fn a_member_warns_when_it_reloads_an_expired_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new_in(dir.path(), "ca");
    let pair = authority.sign("member", &CertificateSpec::good("member"));
    let flags = [format!("--cert-file={}", pair.certificate.display()), format!("--key-file={}", pair.key.display())];
    let server = Role::member(dir.path(), &dir.path().join("data"), "https", &[&flags[0], &flags[1]]);
    authority.sign("member", &CertificateSpec { expired: true, ..CertificateSpec::good("member") });
    server.ask(&connector(ServerVerification::InsecureSkip), "/version", "").await;
    server.wait_for_log("expired on", 10).await;
}

#[tokio::test]
async fn a_member_reports_a_renewed_certificate_that_it_cannot_use() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new_in(dir.path(), "ca");
    let [pair, renewed] = ["member", "renewed"].map(|name| authority.sign(name, &CertificateSpec::good(name)));
    let flags = [format!("--cert-file={}", pair.certificate.display()), format!("--key-file={}", pair.key.display())];
    let server = Role::member(dir.path(), &dir.path().join("data"), "https", &[&flags[0], &flags[1]]);
    std::fs::rename(renewed.certificate, pair.certificate).unwrap();
    let connector = connector(ServerVerification::InsecureSkip);
    let is_reported = async || {
        server.ask(&connector, "/forebay/v1/doctor", "").await.contains("stays in use, and may expire: the key")
    };
    server.wait_until("the doctor reports the certificate without its key", is_reported).await;
}

#[tokio::test]
async fn a_member_reports_a_ca_file_in_which_every_certificate_has_expired() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new_in(dir.path(), "ca");
    let expired = authority.sign("old", &CertificateSpec { expired: true, ..CertificateSpec::good("old") }).certificate;
    let renewed = dir.path().join("renewed.pem");
    std::fs::write(&renewed, [&expired, &authority.ca()].map(|path| std::fs::read(path).unwrap()).concat()).unwrap();
    for (file, is_reported) in [(expired, true), (renewed, false)] {
        let flag = format!("--peer-trusted-ca-file={}", file.display());
        let member = Role::member(dir.path(), &file.with_extension("data"), "http", &[&flag]);
        let own = member.ask_plain("/forebay/v1/doctor", "").await;
        assert_eq!(own.contains(&format!("the certificate in {} expired ", file.display())), is_reported, "{own}");
    }
}
