use std::{fs, net::SocketAddr, path::Path};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, date_time_ymd,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

use super::{
    test_ca::{Authority, CertificateSpec, INTERMEDIATE_SERIAL},
    *,
};

mod revocation;
mod trust;

fn append(files: &[&Path], to: &Path) -> PathBuf {
    fs::write(to, files.iter().flat_map(|file| fs::read(file).unwrap()).collect::<Vec<_>>()).unwrap();
    to.to_owned()
}

/// Encodes a DER element of less than 64 KiB.
fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    let [high, low] = u16::try_from(content.len()).unwrap().to_be_bytes();
    let head = match (high, low) {
        (0, ..0x80) => vec![tag, low],
        (0, _) => vec![tag, 0x81, low],
        _ => vec![tag, 0x82, high, low],
    };
    [&head, content].concat()
}

/// Splits DER data after its first element.
fn split(der: &[u8]) -> (&[u8], &[u8]) {
    let (head, len) = match der[1] {
        0x82 => (4, usize::from(u16::from_be_bytes([der[2], der[3]]))),
        0x81 => (3, usize::from(der[2])),
        short => (2, usize::from(short)),
    };
    der.split_at(head + len)
}

fn client(verify: ServerVerification, identity: Option<KeyPair>) -> ClientOptions {
    ClientOptions::new(verify, identity, "h2")
}

/// Makes a connection from an address and sends a byte in each direction. Returns what the server knows about the
/// client, or the error with the side that reported it.
async fn handshake_from(from: &str, acceptor: &Acceptor, connector: &Connector, host: &str) -> Result<TlsPeer, String> {
    let (near, far) = duplex(64 << 10);
    let address: SocketAddr = from.parse().unwrap();
    let served = async {
        let (mut stream, tls) = acceptor.accept(far, address).await.map_err(|error| format!("server: {error}"))?;
        let byte = stream.read_u8().await.map_err(|error| format!("server: {error}"))?;
        stream.write_u8(byte + 1).await.unwrap();
        stream.flush().await.unwrap();
        Ok(tls)
    };
    let asked = async {
        let mut stream = connector.connect(near, host).await.map_err(|error| format!("client: {error}"))?;
        stream.write_u8(1).await.map_err(|error| format!("client: {error}"))?;
        let answer = stream.read_u8().await.map_err(|error| format!("client: {error}"))?;
        assert_eq!(answer, 2);
        Ok(())
    };
    match tokio::join!(served, asked) {
        (Ok(tls), Ok(())) => Ok(tls),
        (Err(error), Err(_)) | (Err(error), Ok(())) | (Ok(_), Err(error)) => Err(error),
    }
}

async fn handshake(acceptor: &Acceptor, connector: &Connector) -> Result<TlsPeer, String> {
    handshake_from("127.0.0.1:1", acceptor, connector, "localhost").await
}

fn acceptor(options: ServerOptions) -> Acceptor {
    Acceptor::new(options).unwrap_or_else(|error| panic!("{error}"))
}

fn connector(options: ClientOptions) -> Connector {
    Connector::new(options).unwrap_or_else(|error| panic!("{error}"))
}

/// Settings for a port that requires certificates of `authority`.
fn asking(authority: &Authority) -> ServerOptions {
    let identity = authority.sign("server", &CertificateSpec::server(&["localhost", "127.0.0.1"]));
    ServerOptions { verify: ClientVerification::Authorities(authority.ca()), ..ServerOptions::new(identity) }
}

#[tokio::test]
async fn the_client_certificate_decides_access_and_identity() {
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    fs::write(ours.path("crl"), ours.revoke(&[66])).unwrap();
    let asks = ServerOptions { revoked: Some(ours.path("crl")), ..asking(&ours) };
    let asks_nothing = ServerOptions { verify: ClientVerification::None, revoked: None, ..asks.clone() };
    let expired = CertificateSpec { expired: true, ..CertificateSpec::client("late") };
    let wrong_use =
        CertificateSpec { usages: &[ExtendedKeyUsagePurpose::ServerAuth], ..CertificateSpec::client("server") };
    let shown = [
        ("no certificate", None, Err("server: peer sent no certificates")),
        ("a good one", Some(ours.sign("good", &CertificateSpec::client("alice"))), Ok(Some("alice"))),
        ("one without a common name", Some(ours.sign("nobody", &CertificateSpec::client(""))), Ok(None)),
        (
            "one of another authority",
            Some(theirs.sign("other", &CertificateSpec::client("alice"))),
            Err("UnknownIssuer"),
        ),
        ("an expired one", Some(ours.sign("late", &expired)), Err("certificate expired")),
        (
            "a revoked one",
            Some(ours.sign("bad", &CertificateSpec { serial: 66, ..CertificateSpec::client("eve") })),
            Err("Revoked"),
        ),
        ("a server's", Some(ours.sign("use", &wrong_use)), Err("certificate does not allow extended key usage")),
    ];
    for (what, identity, expected) in shown {
        let connector = connector(client(ServerVerification::Authorities(ours.ca()), identity));
        let found = handshake(&acceptor(asks.clone()), &connector).await;
        match expected {
            Ok(name) => assert_eq!(found, Ok(TlsPeer { common_name: name.map(str::to_owned) }), "{what}"),
            Err(reason) => assert!(found.as_ref().is_err_and(|e| e.contains(reason)), "{what}: {found:?}"),
        }
        let unasked = handshake(&acceptor(asks_nothing.clone()), &connector).await;
        assert_eq!(unasked, Ok(TlsPeer { common_name: None }), "{what}, where none is asked for");
    }
}

#[tokio::test]
async fn a_signed_certificate_must_also_have_an_allowed_name() {
    let ours = Authority::new("ours");
    let named = CertificateSpec { names: &["m1.example", "10.0.0.1", "*.ns.test"], ..CertificateSpec::client("m1") };
    let connector = connector(client(ServerVerification::Authorities(ours.ca()), Some(ours.sign("m1", &named))));
    let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect::<Vec<_>>();
    for (allowed, is_let_in) in [
        (AllowedCertificates::CommonNames(names(&["m0", "m1"])), true),
        (AllowedCertificates::CommonNames(names(&["m0"])), false),
        (AllowedCertificates::Hostnames(names(&["m1.example"])), true),
        (AllowedCertificates::Hostnames(names(&["10.0.0.1"])), true),
        (AllowedCertificates::Hostnames(names(&["*.ns.test"])), true),
        (AllowedCertificates::Hostnames(names(&["m1", "10.0.0.2", "*.example"])), false),
    ] {
        let acceptor = acceptor(ServerOptions { allowed: allowed.clone(), ..asking(&ours) });
        assert_eq!(handshake(&acceptor, &connector).await.is_ok(), is_let_in, "{allowed:?}");
    }
}

#[tokio::test]
async fn the_address_check_matches_the_client_against_its_certificate() {
    let ours = Authority::new("ours");
    let names: ReverseLookup = |address| {
        let names = ["10-0-0-1.client.test", "m1.etcd.ns.test"].map(str::to_owned);
        Box::pin(async move { if address.to_string() == "10.0.0.1" { names.into() } else { Vec::new() } })
    };
    let acceptor = acceptor(ServerOptions { check_address: Some(names), ..asking(&ours) });
    for (names, from, is_let_in) in [
        (&[][..], "10.0.0.9:1", true),
        (&["10.0.0.1"], "10.0.0.1:1", true),
        (&["10.0.0.1"], "[::ffff:10.0.0.1]:1", true),
        (&["10.0.0.1"], "10.0.0.9:1", false),
        (&["localhost"], "127.0.0.1:1", true),
        (&["localhost"], "10.0.0.9:1", false),
        (&["10.0.0.1", "localhost"], "127.0.0.1:1", true),
        (&["*.etcd.ns.test"], "10.0.0.1:1", true),
        (&["*.ns.test"], "[::ffff:10.0.0.1]:1", true),
        (&["*.etcd.ns.test"], "10.0.0.9:1", false),
        (&["*.cd.ns.test"], "10.0.0.1:1", false),
        (&["spiffe://ns.test/etcd"], "10.0.0.9:1", true),
        (&["spiffe://ns.test/etcd", "10.0.0.1"], "10.0.0.9:1", false),
    ] {
        let identity = ours.sign("m", &CertificateSpec { names, ..CertificateSpec::client("m") });
        let connector = connector(client(ServerVerification::Authorities(ours.ca()), Some(identity)));
        let found = handshake_from(from, &acceptor, &connector, "localhost").await;
        assert_eq!(found.is_ok(), is_let_in, "{names:?} from {from}: {found:?}");
    }
}

#[tokio::test]
async fn a_server_is_verified_by_authority_and_name_unless_that_is_switched_off_by_name() {
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let acceptor =
        acceptor(ServerOptions::new(ours.sign("s", &CertificateSpec::server(&["etcd.example", "10.0.0.1", "::1"]))));
    let named = |verify: ServerVerification, name: Option<&str>| {
        connector(ClientOptions { server_name: name.map(str::to_owned), ..client(verify, None) })
    };
    let trusting = ServerVerification::Authorities(ours.ca());
    let found_under = |domain: &str| {
        connector(ClientOptions { discovery_domain: Some(domain.to_owned()), ..client(trusting.clone(), None) })
    };
    for (connector, host, is_believed) in [
        (found_under("example"), "etcd.example", true),
        (found_under("example"), "etcd.example.", true),
        (found_under("ample"), "etcd.example.", false),
        (found_under("etcd.example."), "other.test", true),
        (found_under("etcd.example"), "a.etcd.example", true),
        (found_under("example"), "other.example", false),
        (found_under("ample"), "etcd.example", false),
        (found_under("test"), "10.0.0.1", false),
        (named(trusting.clone(), None), "etcd.example", true),
        (named(trusting.clone(), None), "10.0.0.1", true),
        (named(trusting.clone(), None), "[::1]", true),
        (named(trusting.clone(), None), "other.example", false),
        (named(trusting.clone(), Some("etcd.example")), "other.example", true),
        (named(trusting, Some("wrong.example")), "etcd.example", false),
        (named(ServerVerification::Authorities(theirs.ca()), None), "etcd.example", false),
        (named(ServerVerification::InsecureSkip, None), "other.example", true),
    ] {
        let found = handshake_from("127.0.0.1:1", &acceptor, &connector, host).await;
        assert_eq!(found.is_ok(), is_believed, "{host}: {found:?}");
    }
    let no_name =
        ClientOptions { server_name: Some("not a name".to_owned()), ..client(ServerVerification::InsecureSkip, None) };
    assert!(matches!(Connector::new(no_name), Err(Error::ServerName(_))));
}

#[test]
fn only_a_certificate_of_the_system_must_name_the_discovery_domain() {
    let found = |verify| ClientOptions { discovery_domain: Some("example".to_owned()), ..client(verify, None) };
    assert_eq!(found(ServerVerification::System).fixed_name(), Some("example"));
    assert_eq!(found(ServerVerification::Authorities("ca.pem".into())).fixed_name(), None);
}

#[tokio::test]
async fn a_trusted_ca_certificate_is_accepted_as_a_server_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let make = |name: &str, years: (i32, i32)| {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = date_time_ymd(years.0, 1, 1);
        params.not_after = date_time_ymd(years.1, 1, 1);
        let key = rcgen::KeyPair::generate().unwrap();
        let path = |kind: &str| dir.path().join(format!("{name}.{kind}"));
        let pair = KeyPair { certificate: path("pem"), key: path("key") };
        fs::write(&pair.certificate, params.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(&pair.key, key.serialize_pem()).unwrap();
        pair
    };
    let (good, long) = (make("good", (2001, 2049)), make("long", (2001, 2120)));
    let (late, other) = (make("late", (2001, 2002)), make("other", (2001, 2049)));
    for (what, serves, trusts, host, is_believed) in [
        ("a good one", &good, &good, "localhost", true),
        ("one that is good for long", &long, &long, "localhost", true),
        ("one for another name", &good, &good, "other", false),
        ("an expired one", &late, &late, "localhost", false),
        ("one that nobody trusts", &other, &good, "localhost", false),
    ] {
        let acceptor = acceptor(ServerOptions::new(serves.clone()));
        let connector = connector(client(ServerVerification::Authorities(trusts.certificate.clone()), None));
        let found = handshake_from("127.0.0.1:1", &acceptor, &connector, host).await;
        assert_eq!(found.is_ok(), is_believed, "{what}: {found:?}");
    }
}

#[tokio::test]
async fn a_client_gets_the_key_exchange_that_it_prefers_without_another_round_trip() {
    use rustls::crypto::aws_lc_rs::{self, kx_group};
    let [pq, x25519, p256, p384] =
        [kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    let authority = Authority::new("ca");
    let server = acceptor(ServerOptions::new(authority.sign("server", &CertificateSpec::server(&["localhost"]))));
    for kx_groups in [vec![x25519, p256, p384], vec![p256, p384], vec![p384, p256], vec![p384], vec![pq, x25519, p384]]
    {
        let preferred = kx_groups[0].name();
        let provider = rustls::crypto::CryptoProvider { kx_groups, ..aws_lc_rs::default_provider() };
        let verifier = std::sync::Arc::new(verify::AnyServer(provider.signature_verification_algorithms));
        let config = rustls::ClientConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions();
        let config = config.unwrap().dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
        let client = tokio_rustls::TlsConnector::from(std::sync::Arc::new(config));
        let (near, far) = duplex(64 << 10);
        let connected = client.connect("localhost".try_into().unwrap(), near);
        let (connected, accepted) = tokio::join!(connected, server.accept(far, "127.0.0.1:1".parse().unwrap()));
        let (stream, _) = (connected.unwrap(), accepted.unwrap());
        let session = stream.get_ref().1;
        assert_eq!(session.negotiated_key_exchange_group().unwrap().name(), preferred);
        assert_eq!(session.handshake_kind(), Some(rustls::HandshakeKind::Full), "{preferred:?}");
    }
}

#[tokio::test]
async fn a_server_name_that_is_no_host_name_is_explained() {
    let authority = Authority::new("ca");
    let server = acceptor(ServerOptions::new(authority.sign("server", &CertificateSpec::server(&["localhost"]))));
    let config = rustls::ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
    let config = config.with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(rustls::RootCertStore::empty());
    let client = rustls::ClientConnection::new(config.with_no_client_auth().into(), "etcd-cp.x".try_into().unwrap());
    let mut hello = Vec::new();
    client.unwrap().write_tls(&mut hello).unwrap();
    // The library sends no such name itself.
    let name_at = hello.windows(9).position(|bytes| bytes == b"etcd-cp.x").unwrap();
    hello[name_at + 8] = b'1';
    let (mut near, far) = duplex(64 << 10);
    near.write_all(&hello).await.unwrap();
    let error = server.accept(far, "127.0.0.1:1".parse().unwrap()).await.map(drop).unwrap_err().to_string();
    assert!(error.contains("ends in a number"), "{error}");
}

#[tokio::test]
async fn versions_and_suites_are_those_of_the_flags() {
    let ours = Authority::new("ours");
    let identity = ours.sign("server", &CertificateSpec::server(&["localhost"]));
    let protocol = |min, max, suites: &[&str]| Protocol {
        min,
        max,
        cipher_suites: suites.iter().map(|&suite| suite.to_owned()).collect(),
    };
    let (old, new) = (Version::Tls12, Version::Tls13);
    const GOOD: &str = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256";
    const OTHER: &str = "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305";
    for (server, wants, agree) in [
        (protocol(old, None, &[]), protocol(old, Some(old), &[]), true),
        (protocol(old, None, &[]), protocol(new, None, &[]), true),
        (protocol(new, None, &[]), protocol(old, Some(old), &[]), false),
        (protocol(old, Some(old), &[]), protocol(new, None, &[]), false),
        (protocol(old, Some(old), &[GOOD]), protocol(old, Some(old), &[GOOD, OTHER]), true),
        (protocol(old, Some(old), &[GOOD]), protocol(old, Some(old), &[OTHER]), false),
        // The setting for cipher suites applies to TLS 1.2 only.
        (protocol(old, None, &[GOOD]), protocol(new, None, &["TLS_AES_256_GCM_SHA384"]), true),
    ] {
        let acceptor = acceptor(ServerOptions { protocol: server.clone(), ..ServerOptions::new(identity.clone()) });
        let options =
            ClientOptions { protocol: wants.clone(), ..client(ServerVerification::Authorities(ours.ca()), None) };
        assert_eq!(handshake(&acceptor, &connector(options)).await.is_ok(), agree, "{server:?} and {wants:?}");
    }
    let refused = |suite| {
        let protocol = protocol(old, None, &[suite]);
        Acceptor::new(ServerOptions { protocol, ..ServerOptions::new(identity.clone()) }).err().map(|e| e.to_string())
    };
    assert_eq!(refused("TLS_NULL").as_deref(), Some("unexpected TLS cipher suite \"TLS_NULL\""));
    let weak = ["TLS_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA"];
    for weak in weak {
        assert!(refused(weak).is_some_and(|text| text.contains("are not supported")), "{weak}");
    }
    let some = protocol(old, Some(old), &[weak[0], GOOD, weak[1]]);
    assert_eq!(Protocol::weak_suites(&some.cipher_suites), weak);
    let acceptor = acceptor(ServerOptions { protocol: some, ..ServerOptions::new(identity.clone()) });
    for (suite, agree) in [(GOOD, true), (OTHER, false)] {
        let protocol = protocol(old, Some(old), &[suite]);
        let options = ClientOptions { protocol, ..client(ServerVerification::Authorities(ours.ca()), None) };
        assert_eq!(handshake(&acceptor, &connector(options)).await.is_ok(), agree, "{suite}");
    }
}

#[tokio::test]
async fn changed_files_apply_to_the_next_handshake_and_broken_ones_are_ignored() {
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let good = ours.sign("client", &CertificateSpec { serial: 7, ..CertificateSpec::client("alice") });
    fs::write(ours.path("crl"), ours.revoke(&[])).unwrap();
    let options = ServerOptions { revoked: Some(ours.path("crl")), ..asking(&ours) };
    let identity = options.identity.clone();
    let acceptor = acceptor(options);
    let trusting =
        |authority: &Authority| connector(client(ServerVerification::Authorities(authority.ca()), Some(good.clone())));
    let (trusts_ours, trusts_theirs) = (trusting(&ours), trusting(&theirs));
    assert!(handshake(&acceptor, &trusts_ours).await.is_ok());

    let renewed = theirs.sign("server", &CertificateSpec::server(&["localhost"]));
    fs::write(&identity.certificate, "half a certificate").unwrap();
    assert!(handshake(&acceptor, &trusts_ours).await.is_ok(), "what was there before stays");
    fs::rename(&renewed.certificate, &identity.certificate).unwrap();
    assert!(handshake(&acceptor, &trusts_ours).await.is_ok(), "a certificate without its key is of no use");
    fs::rename(&renewed.key, &identity.key).unwrap();
    assert!(handshake(&acceptor, &trusts_ours).await.is_err());
    assert!(handshake(&acceptor, &trusts_theirs).await.is_ok());

    fs::write(ours.path("crl"), ours.revoke(&[7])).unwrap();
    assert!(handshake(&acceptor, &trusts_theirs).await.is_err(), "a session is not resumed past its revocation");
    fs::remove_file(ours.path("crl")).unwrap();
    assert!(handshake(&acceptor, &trusts_theirs).await.is_err(), "a list that is gone takes nothing back");
    fs::write(ours.path("crl"), [&ours.revoke(&[8])[..], b"\n"].concat()).unwrap();
    assert!(handshake(&acceptor, &trusts_theirs).await.is_ok());
    fs::write(&identity.certificate, "half a certificate").unwrap();
    fs::write(ours.path("crl"), ours.revoke(&[7])).unwrap();
    assert!(handshake(&acceptor, &trusts_theirs).await.is_err(), "a broken file delays no revocation");
}

#[tokio::test]
async fn a_missing_ca_file_delays_no_renewal_on_either_side() {
    let ours = Authority::new("ours");
    let identity = ours.sign("client", &CertificateSpec::client("alice"));
    let acceptor = acceptor(asking(&ours));
    let connector = connector(client(ServerVerification::Authorities(ours.ca()), Some(identity)));
    fs::remove_file(ours.ca()).unwrap();
    ours.sign("server", &CertificateSpec::server(&["renewed"]));
    ours.sign("client", &CertificateSpec::client("bob"));
    let peer = handshake_from("127.0.0.1:1", &acceptor, &connector, "renewed").await;
    assert_eq!(peer, Ok(TlsPeer { common_name: Some("bob".to_owned()) }));
}

#[tokio::test]
async fn a_broken_certificate_does_not_keep_a_removed_ca_trusted() {
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let options = asking(&ours);
    let (certificate, acceptor) = (options.identity.certificate.clone(), acceptor(options));
    let connector =
        connector(client(ServerVerification::InsecureSkip, Some(ours.sign("a", &CertificateSpec::client("a")))));
    assert!(handshake(&acceptor, &connector).await.is_ok());
    fs::write(certificate, "half a certificate").unwrap();
    fs::copy(theirs.ca(), ours.ca()).unwrap();
    assert!(handshake(&acceptor, &connector).await.unwrap_err().contains("UnknownIssuer"));
}

#[tokio::test]
async fn an_anonymous_client_does_not_present_a_renewed_certificate_with_a_common_name() {
    let ours = Authority::new("ours");
    let identity = ours.sign("client", &CertificateSpec::client(""));
    let options = client(ServerVerification::Authorities(ours.ca()), Some(identity));
    let (acceptor, anonymous) = (acceptor(asking(&ours)), Connector::anonymous(options.clone()).unwrap());
    let unrestricted = connector(options);
    ours.sign("client", &CertificateSpec::client("root"));
    assert_eq!(handshake(&acceptor, &anonymous).await, Ok(TlsPeer { common_name: None }));
    assert_eq!(handshake(&acceptor, &unrestricted).await, Ok(TlsPeer { common_name: Some("root".to_owned()) }));
}

#[tokio::test]
async fn a_self_signed_certificate_is_created_once_and_can_be_trusted_by_its_file() {
    let dir = tempfile::tempdir().unwrap();
    let fixtures = dir.path().join("fixtures").join("client");
    let hosts = ["localhost".to_owned(), "127.0.0.1".to_owned()];
    let pair = self_signed(&fixtures, &hosts, 1).unwrap();
    // As a full disk leaves it.
    fs::write(&pair.certificate, "").unwrap();
    assert_eq!(self_signed(&fixtures, &hosts, 1).unwrap(), pair);
    let made = fs::read(&pair.certificate).unwrap();
    assert_eq!(self_signed(&fixtures, &hosts, 1).unwrap(), pair);
    assert_eq!(fs::read(&pair.certificate).unwrap(), made);
    let mode =
        |path: &Path| std::os::unix::fs::PermissionsExt::mode(&fs::metadata(path).unwrap().permissions()) & 0o777;
    assert_eq!((mode(&fixtures), mode(&pair.key)), (0o700, 0o600));

    let acceptor = acceptor(ServerOptions::new(pair.clone()));
    let connector = connector(client(ServerVerification::Authorities(pair.certificate), None));
    for host in ["localhost", "127.0.0.1"] {
        let found = handshake_from("127.0.0.1:1", &acceptor, &connector, host).await;
        assert!(found.is_ok(), "{host}: {found:?}");
    }
    assert!(handshake_from("127.0.0.1:1", &acceptor, &connector, "other").await.is_err());
}

#[test]
fn files_that_cannot_be_used_are_named() {
    let ours = Authority::new("ours");
    let pair = ours.sign("server", &CertificateSpec::server(&["localhost"]));
    fs::write(ours.path("empty"), "").unwrap();
    let text = |options: ServerOptions| match Acceptor::new(options) {
        Ok(_) => panic!("accepted"),
        Err(error) => error.to_string().replace(&ours.dir.path().display().to_string(), "DIR"),
    };
    let with = |certificate: &str, key: &str| {
        ServerOptions::new(KeyPair { certificate: ours.path(certificate), key: ours.path(key) })
    };
    assert_eq!(
        text(with("none.pem", "server.key")),
        "cannot read DIR/none.pem: No such file or directory (os error 2)"
    );
    assert_eq!(text(with("empty", "server.key")), "DIR/empty holds no certificate in PEM");
    assert_eq!(text(with("server.pem", "empty")), "DIR/empty holds no private key in PEM");
    assert_eq!(text(with("server.key", "server.key")), "DIR/server.key holds no certificate in PEM, but PRIVATE KEY");
    assert_eq!(text(with("server.pem", "ca.pem")), "DIR/ca.pem holds no private key in PEM, but CERTIFICATE");
    assert_eq!(
        text(with("server.key", "server.pem")),
        "the certificate and key files are swapped: DIR/server.key holds the key, and DIR/server.pem the certificate"
    );
    ours.sign("other", &CertificateSpec::server(&["localhost"]));
    assert_eq!(
        text(with("server.pem", "other.key")),
        "the key DIR/other.key does not belong to the certificate DIR/server.pem; use a matching certificate and key"
    );
    let file = |name: &str| fs::read(ours.path(name)).unwrap();
    fs::write(ours.path("chain.pem"), [file("ca.pem"), file("server.pem")].concat()).unwrap();
    assert_eq!(
        text(with("chain.pem", "server.key")),
        "the certificate of the key DIR/server.key must be the first in DIR/chain.pem, before the CA certificates"
    );
    fs::write(ours.path("both.pem"), [file("server.key"), file("server.pem")].concat()).unwrap();
    assert!(Acceptor::new(with("both.pem", "both.pem")).is_ok());
    for (name, section) in [
        ("new.key", "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIIB\n-----END ENCRYPTED PRIVATE KEY-----\n"),
        (
            "old.key",
            "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nMIIB\n\
             -----END RSA PRIVATE KEY-----\n",
        ),
    ] {
        fs::write(ours.path(name), section).unwrap();
        let text = text(with("server.pem", name));
        assert!(text.starts_with(&format!("the key file DIR/{name} is encrypted; ")), "{text}");
    }
    let der = certificates::certificates(&ours.path("server.pem")).unwrap();
    fs::write(ours.path("server.der"), &der[0]).unwrap();
    assert_eq!(
        text(with("server.der", "server.key")),
        "DIR/server.der is in DER and not in PEM; convert it: openssl x509 -inform DER -in DIR/server.der -out NEW.pem"
    );
    let revoked = Some(ours.path("server.key"));
    let text =
        text(ServerOptions { revoked, verify: ClientVerification::Authorities(ours.ca()), ..ServerOptions::new(pair) });
    assert_eq!(text, "DIR/server.key holds no revocation list in PEM, but PRIVATE KEY");
}

#[test]
fn every_certificate_of_files_that_were_joined_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let paths = ["old", "new"].map(|name| Authority::new_in(dir.path(), name).ca());
    let both = paths.each_ref().map(|path| certificates::certificates(path).unwrap()).concat();
    let [old, new] = paths.map(|path| fs::read_to_string(path).unwrap());
    let read = |text: String| {
        fs::write(dir.path().join("both.pem"), text).unwrap();
        certificates::certificates(&dir.path().join("both.pem")).unwrap()
    };
    assert_eq!(read(format!("{}{new}", old.trim_end())), both);
    assert_eq!(read(format!("\u{feff}{old}\u{feff}{new}")), both);
    assert_eq!(read(format!("{}\u{feff}{new}", old.trim_end())), both);
    for text in [format!("{old}# {new}"), format!("{old}# \u{feff}{new}"), format!("{}# {new}", old.trim_end())] {
        assert_eq!(read(text), both[..1], "a certificate that is commented out stays out");
    }
}
