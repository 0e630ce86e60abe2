//! Tests certificates that Go accepts and the TLS library refuses, and the other way round. Each expected result was
//! observed with a real etcd.

use base64::Engine as _;
use rcgen::SigningKey as _;

use super::*;

/// Converts a certificate to version 1: without the version field and extensions, and with a new signature.
fn as_version_1(authority: &Authority, pair: &KeyPair) {
    let der = certificates::certificates(&pair.certificate).unwrap().remove(0);
    let (signed, rest) = split(&der[4..]);
    let (algorithm, _) = split(rest);
    let (_version, mut rest) = split(&signed[4..]);
    let mut fields = Vec::new();
    for _ in 0..6 {
        let (field, after) = split(rest);
        fields.extend_from_slice(field);
        rest = after;
    }
    let signed = element(0x30, &fields);
    let signature = [&[0], &authority.issuer.key().sign(&signed).unwrap()[..]].concat();
    let whole = element(0x30, &[&signed[..], algorithm, &element(3, &signature)].concat());
    let text = base64::prelude::BASE64_STANDARD.encode(whole);
    fs::write(&pair.certificate, format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")).unwrap();
}

#[tokio::test]
async fn clients_are_verified_by_the_rules_of_etcd() {
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let between = Authority::below(&ours, "between");
    let authority = |name| CertificateSpec { is_authority: true, ..CertificateSpec::client(name) };
    let any = CertificateSpec { usages: &[ExtendedKeyUsagePurpose::Any], ..CertificateSpec::client("any") };
    let through = |pair: KeyPair| {
        let certificate = append(&[&pair.certificate, &between.ca()], &pair.key.with_extension("chain"));
        KeyPair { certificate, ..pair }
    };

    // These certificates are trusted themselves, although another authority signed them.
    let pinned = theirs.sign("pinned", &CertificateSpec::client("pinned"));
    let late = theirs.sign("late", &CertificateSpec { expired: true, ..CertificateSpec::client("late") });
    let serves = theirs.sign("serves", &CertificateSpec::server(&["localhost"]));
    let revoked = theirs.sign("revoked", &CertificateSpec { serial: 66, ..CertificateSpec::client("revoked") });
    let old = ours.sign("old", &CertificateSpec::client("old"));
    as_version_1(&ours, &old);
    // The holder of that certificate signs one for another name, and sends both.
    let mut params = CertificateParams::default();
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::OrganizationName, "forebay");
    params.distinguished_name.push(DnType::CommonName, "old");
    let key = rcgen::KeyPair::from_pem(&fs::read_to_string(&old.key).unwrap()).unwrap();
    let issuer = CertifiedIssuer::self_signed(params, key).unwrap();
    let holder = Authority { dir: tempfile::tempdir().unwrap(), issuer };
    let forged = holder.sign("forged", &CertificateSpec::client("root"));
    let certificate = append(&[&forged.certificate, &old.certificate], &holder.path("chain"));
    let forged = KeyPair { certificate, ..forged };
    let trusted = [&ours.ca(), &pinned.certificate, &late.certificate, &serves.certificate, &revoked.certificate];
    let trusted = append(&trusted.map(PathBuf::as_path), &ours.path("trusted.pem"));
    fs::write(ours.path("crl"), theirs.revoke(&[66])).unwrap();

    // A trusted certificate that is not an authority, and a certificate that its key signed.
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "leaf");
    let leaf = CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap()).unwrap();
    let signer = Authority { dir: tempfile::tempdir().unwrap(), issuer: leaf };
    fs::write(signer.ca(), signer.issuer.pem()).unwrap();
    let trusted = append(&[&trusted, &signer.ca()], &ours.path("all.pem"));

    // The certificate that `openssl req -x509` makes is used for everything.
    fs::write(ours.path("ca.key"), ours.issuer.key().serialize_pem()).unwrap();
    let only = KeyPair { certificate: ours.ca(), key: ours.path("ca.key") };

    let options = ServerOptions {
        verify: ClientVerification::Authorities(trusted),
        revoked: Some(ours.path("crl")),
        ..asking(&ours)
    };
    let acceptor = acceptor(options);
    for (what, identity, is_let_in) in [
        ("one that is trusted itself", pinned, true),
        ("an authority's that is trusted itself", only, true),
        ("an authority's", ours.sign("authority", &authority("authority")), true),
        ("one for any usage", ours.sign("any", &any), true),
        ("one of version 1", old, true),
        ("one that a leaf of version 1 signed", forged, false),
        ("one through an authority that is shown", through(between.sign("a", &CertificateSpec::client("a"))), true),
        ("an authority's through another one", through(between.sign("b", &authority("b"))), true),
        ("an authority's through one that is not shown", between.sign("c", &authority("c")), false),
        ("an authority's of an unknown authority", theirs.sign("d", &authority("d")), false),
        ("one that is trusted and expired", late, false),
        ("one that is trusted and for servers", serves, false),
        ("one that is trusted and was revoked", revoked, false),
        ("one that a trusted leaf signed", signer.sign("e", &CertificateSpec::client("root")), false),
        ("an authority's that a trusted leaf signed", signer.sign("f", &authority("root")), false),
    ] {
        let connector = connector(client(ServerVerification::Authorities(ours.ca()), Some(identity)));
        let found = handshake(&acceptor, &connector).await;
        assert_eq!(found.is_ok(), is_let_in, "{what}: {found:?}");
    }
}

#[tokio::test]
async fn policies_may_be_critical_and_unknown_extensions_may_not() {
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let (policies, unknown) = ([2, 5, 29, 32], [2, 5, 29, 99]);
    for (signer, id, is_let_in) in [(&ours, policies, true), (&theirs, policies, false), (&ours, unknown, false)] {
        let identity =
            signer.sign("c", &CertificateSpec { critical_extension: Some(&id), ..CertificateSpec::client("c") });
        let connector = connector(client(ServerVerification::Authorities(ours.ca()), Some(identity)));
        let found = handshake(&acceptor(asking(&ours)), &connector).await;
        assert_eq!(found.is_ok(), is_let_in, "{id:?}: {found:?}");
    }
}

#[tokio::test]
async fn a_ca_beyond_the_path_length_limit_cannot_sign() {
    let ours = Authority::new("ours");
    let between = Authority::below(&ours, "between");
    let lowest = Authority::below(&between, "lowest");
    let leaf = lowest.sign("leaf", &CertificateSpec { is_authority: true, ..CertificateSpec::client("leaf") });
    let chain = append(&[&leaf.certificate, &lowest.ca(), &between.ca()], &ours.path("chain.pem"));
    let connector =
        connector(client(ServerVerification::Authorities(ours.ca()), Some(KeyPair { certificate: chain, ..leaf })));
    let found = handshake(&acceptor(asking(&ours)), &connector).await;
    assert!(found.as_ref().is_err_and(|error| error.contains("UnknownIssuer")), "{found:?}");
}

#[tokio::test]
async fn the_dates_and_limits_of_a_trusted_ca_count() {
    type Change = fn(&mut CertificateParams);
    let (ours, server) = (Authority::new("ours"), CertificateSpec::server(&["localhost"]));
    // Each row says whether a client and a server with a certificate from below that CA are accepted.
    let rows: [(&str, Change, [bool; 2]); 6] = [
        ("usual", |_| {}, [true, true]),
        ("with name constraints", |ca| ca.name_constraints = Some(only_localhost()), [true, true]),
        ("expired", |ca| ca.not_after = date_time_ymd(2002, 1, 1), [false, false]),
        ("not valid yet", |ca| ca.not_before = date_time_ymd(3000, 1, 1), [false, false]),
        ("for servers", |ca| ca.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth], [false, true]),
        ("without intermediates", |ca| ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)), [false, false]),
    ];
    for (what, change, expected) in rows {
        // The successor has the same name and another key, as after a rotation.
        let (root, successor) = (Authority::with("root", change), Authority::new("root"));
        let trusted = append(&[&successor.ca(), &root.ca(), &ours.ca()], &root.path("trusted.pem"));
        let between = Authority::below(&root, "between");
        let [as_client, as_server] = [("c", &CertificateSpec::client("c")), ("s", &server)].map(|(file, spec)| {
            let pair = between.sign(file, spec);
            KeyPair { certificate: append(&[&pair.certificate, &between.ca()], &root.path(file)), ..pair }
        });
        let verify = ClientVerification::Authorities(trusted.clone());
        let connector = connector(client(ServerVerification::Authorities(trusted), Some(as_client)));
        let found = [
            handshake(&acceptor(ServerOptions { verify, ..asking(&ours) }), &connector).await,
            handshake(&acceptor(ServerOptions::new(as_server)), &connector).await,
        ];
        assert_eq!(found.each_ref().map(Result::is_ok), expected, "{what}: {found:?}");
        // The error is that of the server, so only the first one is about the CA.
        assert!(found[0].as_ref().err().is_none_or(|error| error.contains("a CA of the peer's")), "{found:?}");
    }
}

fn only_localhost() -> rcgen::NameConstraints {
    let permitted_subtrees = vec![rcgen::GeneralSubtree::DnsName("localhost".to_owned())];
    rcgen::NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() }
}

#[tokio::test]
async fn name_constraints_also_hold_for_a_short_wildcard() {
    let ours = Authority::with("ours", |ca| ca.name_constraints = Some(only_localhost()));
    let acceptor = acceptor(ServerOptions::new(ours.sign("s", &CertificateSpec::server(&["localhost", "*.etcd"]))));
    let connector = connector(client(ServerVerification::Authorities(ours.ca()), None));
    let found = handshake_from("127.0.0.1:1", &acceptor, &connector, "m0.etcd").await;
    assert!(found.is_err(), "{found:?}");
}

#[tokio::test]
async fn a_key_may_have_the_label_of_another_format() {
    let ours = Authority::new("ours");
    for label in [" EC PRIVATE", " ED25519 PRIVATE"] {
        let pair = ours.sign("s", &CertificateSpec::server(&["localhost"]));
        fs::write(&pair.key, fs::read_to_string(&pair.key).unwrap().replace(" PRIVATE", label)).unwrap();
        let connector = connector(client(ServerVerification::Authorities(ours.ca()), None));
        handshake(&acceptor(ServerOptions::new(pair)), &connector).await.expect(label);
    }
}

#[tokio::test]
async fn servers_are_verified_by_the_rules_of_etcd() {
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let server = CertificateSpec::server(&["localhost"]);
    let authority = CertificateSpec { is_authority: true, ..CertificateSpec::server(&["localhost"]) };
    let pinned = theirs.sign("pinned", &server);
    let wildcard = ours.sign("wildcard", &CertificateSpec::server(&["*.etcd"]));
    let with_policies = CertificateSpec { critical_extension: Some(&[2, 5, 29, 32]), ..server };
    let namesake = Authority::new("theirs");
    let trusted = append(&[&ours.ca(), &pinned.certificate, &namesake.ca()], &ours.path("trusted.pem"));
    let connector = connector(client(ServerVerification::Authorities(trusted), None));
    for (what, identity, host, is_believed) in [
        ("one that is trusted itself", &pinned, "localhost", true),
        ("one that is trusted itself, for another name", &pinned, "other", false),
        ("a short wildcard", &wildcard, "m0.etcd", true),
        ("a short wildcard, for two labels", &wildcard, "a.m0.etcd", false),
        ("one with critical policies", &ours.sign("policies", &with_policies), "localhost", true),
        ("an authority's", &ours.sign("authority", &authority), "localhost", true),
        ("an authority's, for another name", &ours.sign("other", &authority), "other", false),
        ("an authority's of an unknown authority", &theirs.sign("authority", &authority), "localhost", false),
    ] {
        let acceptor = acceptor(ServerOptions::new(identity.clone()));
        let found = handshake_from("127.0.0.1:1", &acceptor, &connector, host).await;
        assert_eq!(found.is_ok(), is_believed, "{what}: {found:?}");
    }
}

#[tokio::test]
async fn a_restricted_connector_refuses_a_trusted_server_with_another_name() {
    let ours = Authority::new("ours");
    let options = client(ServerVerification::Authorities(ours.ca()), None);
    let connector =
        Connector::restricted(options, AllowedCertificates::CommonNames(vec!["peer".to_owned()]), None).unwrap();
    for (common_name, is_believed) in [("peer", true), ("web", false)] {
        let identity = ours.sign("s", &CertificateSpec { common_name, ..CertificateSpec::server(&["localhost"]) });
        let found = handshake(&acceptor(ServerOptions::new(identity)), &connector).await;
        assert_eq!(found.is_ok(), is_believed, "{common_name}: {found:?}");
    }
}

#[test]
fn a_common_name_is_decoded_by_its_string_type() {
    let (utf8, t61, bmp, octets) = (0x0c, 0x14, 0x1e, 4);
    for (tag, bytes, expected) in [
        (utf8, &b"root"[..], Some("root")),
        (t61, b"j\xf6rg", Some("j\u{f6}rg")),
        (bmp, b"\0c\0i\0\0", Some("ci")),
        (bmp, b"root", Some("\u{726f}\u{6f74}")),
        (bmp, b"odd", None),
        (octets, b"root", None),
    ] {
        let pair = element(0x30, &[element(6, &[0x55, 4, 3]), element(tag, bytes)].concat());
        assert_eq!(x509::common_name(&element(0x31, &pair)).as_deref(), expected, "{tag:#x}");
    }
}

#[test]
fn certificate_problems_that_peers_would_reject_are_reported() {
    let ours = Authority::new("ours");
    let between = Authority::below(&ours, "between");
    let good = ours.sign("good", &CertificateSpec::client("good"));
    assert_eq!(warnings(&good.certificate, Some(&ours.ca())).unwrap(), Vec::<String>::new());
    let late = ours.sign("late", &CertificateSpec { expired: true, ..CertificateSpec::client("late") });
    let said =
        warnings(&late.certificate, None).unwrap().join("\n").replace(&ours.dir.path().display().to_string(), "DIR");
    assert_eq!(said, "the certificate \"late\" in DIR/late.pem expired on 2002-01-01: renew it");
    let leaf = between.sign("leaf", &CertificateSpec::client("leaf"));
    let said = warnings(&leaf.certificate, Some(&ours.ca())).unwrap().join("\n");
    assert!(said.contains("was signed by \"between\", which is neither in that file nor in "), "{said}");
    let chain = append(&[&leaf.certificate, &between.ca()], &between.path("chain.pem"));
    assert_eq!(warnings(&chain, Some(&ours.ca())).unwrap(), Vec::<String>::new());
}

#[test]
fn a_malformed_certificate_is_rejected_without_a_panic() {
    let ours = Authority::new("ours");
    let pair = ours.sign("good", &CertificateSpec { is_authority: true, ..CertificateSpec::server(&["localhost"]) });
    let der = certificates::certificates(&pair.certificate).unwrap().remove(0);
    assert!(x509::Certificate::read(&der).is_some());
    for at in 0..der.len() {
        assert!(x509::Certificate::read(&der[..at].into()).is_none(), "cut at {at}");
        for bits in [0x01, 0x80, 0xff] {
            let mut touched = der.to_vec();
            touched[at] ^= bits;
            let _ = x509::Certificate::read(&touched.into());
        }
    }
}
