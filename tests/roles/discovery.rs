//! Tests members that start a new cluster through a discovery service.

use std::path::Path;

use forebay_edge::tls::{
    KeyPair,
    test_ca::{Authority, CertificateSpec},
};
use rustix::process::Signal;

use crate::role::{Role, forebay, free_port};

const SIZE_KEY: &str = "/_etcd/registry/blue/_config/size";

/// Returns the flags of a member with the token `blue`, followed by `more`.
fn flags(name: &str, more: &str) -> Vec<String> {
    let peer = format!("http://127.0.0.1:{}", free_port());
    let own = format!("--name={name} --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}");
    format!("{own} --discovery-token=blue {more}").split(' ').map(str::to_owned).collect()
}

fn spawn(dir: &Path, name: &str, more: &str) -> Role {
    Role::spawn(dir, name, "server", "http", &flags(name, more))
}

/// Returns the log of a member that must not start.
fn refusal(dir: &Path, name: &str, more: &str) -> String {
    let client = format!("http://127.0.0.1:{}", free_port());
    let urls = format!("--listen-client-urls={client} --advertise-client-urls={client} --data-dir=refused");
    forebay(dir, &format!("server {urls} {}", flags(name, more).join(" "))).unwrap_err()
}

#[tokio::test(flavor = "multi_thread")]
async fn members_wait_for_the_service_and_each_other_and_need_it_only_once() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let service = Role::member(dir, &dir.join("service"), "http", &[]);
    let endpoint = format!("127.0.0.1:{}", service.port);
    forebay(dir, &format!("ctl --endpoints={endpoint} put {SIZE_KEY} 2")).unwrap();
    let at_service = format!("--discovery-endpoints={endpoint} --discovery-request-timeout=1s");

    service.signal(Signal::STOP);
    let first_flags = flags("first", &at_service);
    let mut first = Role::spawn(dir, "first", "server", "http", &first_flags);
    first.wait_for_log("cannot reach the discovery service", 60).await;
    service.signal(Signal::CONT);
    first.wait_for_log("waiting for peers", 60).await;
    let same_url = first_flags.iter().find(|flag| flag.starts_with("--initial-advertise-peer-urls")).unwrap();
    for twin in [refusal(dir, "first", &at_service), refusal(dir, "twin", &format!("{at_service} {same_url}"))] {
        assert!(twin.contains("is registered already"), "{twin}");
    }
    first.end(1).await;
    first = Role::spawn(dir, "first", "server", "http", &first_flags);

    let mut second = spawn(dir, "second", &at_service);
    first.ready();
    second.ready();
    forebay(dir, &format!("ctl --endpoints=127.0.0.1:{} put key value", first.port)).unwrap();
    for surplus in [refusal(dir, "third", &at_service), refusal(dir, "second", &at_service)] {
        assert!(surplus.contains("cluster is full"), "{surplus}");
    }

    drop(service);
    second.restart();
    let read = forebay(dir, &format!("ctl --endpoints=127.0.0.1:{} --command-timeout=30s get key", second.port));
    assert_eq!(read.as_deref(), Ok("key\nvalue\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_with_tls_and_auth_is_used_and_mistakes_are_named() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let authority = Authority::new_in(dir, "ca");
    let KeyPair { certificate, key } = authority.sign("service", &CertificateSpec::good("service"));
    let tls = [format!("--cert-file={}", certificate.display()), format!("--key-file={}", key.display())];
    let service = Role::member(dir, &dir.join("service"), "https", &[&tls[0], &tls[1], "--bcrypt-cost=4"]);
    let (endpoint, ca) = (format!("127.0.0.1:{}", service.port), authority.ca());
    let ctl = |words: &str| {
        forebay(dir, &format!("ctl --endpoints={endpoint} --cacert={} --user=root:secret {words}", ca.display()))
            .unwrap();
    };
    ["user add root:secret", "auth enable"].into_iter().for_each(ctl);

    let at_service = format!("--discovery-endpoints={endpoint} --discovery-cacert={}", ca.display());
    let as_root = format!("{at_service} --discovery-user=root --discovery-password=secret");
    let assert_refused = |flags: &str, reason: &str| {
        let log = refusal(dir, "only", flags);
        assert!(log.contains(reason) && !log.contains("secret"), "{log}");
    };
    assert_refused(&at_service, "user name is empty: give --discovery-user");
    assert_refused(&format!("{as_root}-mistyped"), "authentication failed");
    assert_refused(&as_root, &format!("forebay ctl put {SIZE_KEY} 3"));
    ctl(&format!("put {SIZE_KEY} 0"));
    assert_refused(&as_root, "size key is bad");
    ctl(&format!("put {SIZE_KEY} 1"));
    assert_refused(&format!("{as_root} --initial-cluster-state=existing"), "only starts new clusters");
    spawn(dir, "only", &as_root).ready();
    let printed = forebay(dir, &format!("up --print-config {as_root}")).unwrap();
    assert!(printed.contains("discovery-user: root") && !printed.contains("secret"), "{printed}");
}
