//! Checks that a gateway verifies every endpoint, however many there are, and whichever responds first.

use std::{net::SocketAddr, time::Duration};

use forebay_edge::tls::{
    Acceptor, KeyPair, ServerOptions,
    test_ca::{Authority, CertificateSpec},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    sync::mpsc,
};

use crate::role::Role;

/// Starts an endpoint with this certificate. Reports for each connection whether the gateway sent anything after the
/// handshake.
async fn endpoint(identity: KeyPair, what: &'static str, told: mpsc::UnboundedSender<(&'static str, bool)>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut options = ServerOptions::new(identity);
    options.alpn = vec!["h2"];
    let acceptor = Acceptor::new(options).unwrap();
    tokio::spawn(async move {
        loop {
            let (stream, from): (_, SocketAddr) = listener.accept().await.unwrap();
            let (acceptor, told) = (acceptor.clone(), told.clone());
            // A task for each connection, so that a silent one does not block the others.
            tokio::spawn(async move {
                let first_byte = async {
                    let (mut stream, _) = acceptor.accept(stream, from).await.ok()?;
                    stream.read_u8().await.ok()
                };
                let _ = told.send((what, first_byte.await.is_some()));
            });
        }
    });
    port
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_sends_nothing_to_an_endpoint_with_the_wrong_identity() {
    let dir = tempfile::tempdir().unwrap();
    let (ours, theirs) = (Authority::new_in(dir.path(), "ours"), Authority::new_in(dir.path(), "theirs"));
    let good = CertificateSpec::good("");
    let elsewhere = CertificateSpec { names: &["other.example", "127.0.0.2"], ..good };
    let client = &[rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    let served = [
        ("a good one", ours.sign("good", &good), true),
        ("one of another authority", theirs.sign("other", &good), false),
        ("an expired one", ours.sign("late", &CertificateSpec { expired: true, ..good }), false),
        ("one for another host", ours.sign("elsewhere", &elsewhere), false),
        ("one for clients", ours.sign("client", &CertificateSpec { usages: client, ..good }), false),
    ];
    let (told, mut heard) = mpsc::unbounded_channel();
    let mut endpoints = Vec::new();
    for (what, identity, _) in &served {
        endpoints.push(format!("https://localhost:{}", endpoint(identity.clone(), what, told.clone()).await));
    }
    let gateway = Role::spawn(
        dir.path(),
        "gateway",
        "gateway",
        "http",
        &[format!("--endpoints={}", endpoints.join(",")), format!("--cacert={}", ours.ca().display())],
    );
    let mut waiting: Vec<&str> = served.iter().map(|(what, ..)| *what).collect();
    while !waiting.is_empty() {
        let next = tokio::time::timeout(Duration::from_secs(30), heard.recv()).await;
        let (what, has_spoken) =
            next.unwrap_or_else(|_| panic!("never tried: {waiting:?}\n{}", gateway.log_text())).unwrap();
        let (.., expected) = served.iter().find(|(own, ..)| *own == what).unwrap();
        assert!(*expected || !has_spoken, "{what}");
        // The gateway also opens connections only to find out why the good endpoint closes them.
        waiting.retain(|own| *own != what || has_spoken != *expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mistakes_with_tls_to_an_endpoint_are_named_with_their_fix() {
    let dir = tempfile::tempdir().unwrap();
    let (ours, theirs) = (Authority::new_in(dir.path(), "ours"), Authority::new_in(dir.path(), "theirs"));
    let plain = Role::member(dir.path(), &dir.path().join("data"), "http", &[]);
    let (sender, _received) = mpsc::unbounded_channel();
    let foreign = endpoint(theirs.sign("other", &CertificateSpec::good("")), "foreign", sender).await;
    // This listener acts like etcd's port without TLS: it closes the connection when it gets a TLS handshake, and
    // responds to plain HTTP.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let closing = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 4096];
            if stream.read(&mut request).await.is_ok() && request.starts_with(b"GET ") {
                let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await;
            }
        }
    });
    let pair = ours.sign("client", &CertificateSpec::good(""));
    let swapped = [format!("--cert={}", pair.key.display()), format!("--key={}", pair.certificate.display())];
    let cases: [(u16, &[String], &str); 4] = [
        (plain.port, &[], "the endpoint does not speak TLS: use http://"),
        (closing, &[], "the endpoint does not speak TLS: use http://"),
        (foreign, &[], "see --cacert"),
        (foreign, &swapped, "the certificate and key files are swapped"),
    ];
    for (number, (port, more, expected)) in cases.into_iter().enumerate() {
        let args = [format!("--endpoints=https://localhost:{port}"), format!("--cacert={}", ours.ca().display())];
        let gateway = Role::spawn(dir.path(), &format!("gateway-{number}"), "gateway", "http", &[&args, more].concat());
        gateway.wait_for_log(expected, 30).await;
    }
}
