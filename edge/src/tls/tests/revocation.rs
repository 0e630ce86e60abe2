//! Tests revocation lists. Results for intermediates and for version 1 were observed with etcd 3.5.

use super::*;

/// Returns true if a port with this list refuses the client as revoked, and false if it accepts the client.
async fn is_revoked(authority: &Authority, list: &[u8], identity: KeyPair) -> bool {
    fs::write(authority.path("crl"), list).unwrap();
    let acceptor = acceptor(ServerOptions { revoked: Some(authority.path("crl")), ..asking(authority) });
    let connector = connector(client(ServerVerification::Authorities(authority.ca()), Some(identity)));
    handshake(&acceptor, &connector).await.inspect_err(|error| assert!(error.contains("Revoked"), "{error}")).is_err()
}

fn with_serial(authority: &Authority, serial: u64) -> KeyPair {
    authority.sign("client", &CertificateSpec { serial, ..CertificateSpec::client("alice") })
}

/// The content of a DER element of less than 64 KiB.
fn content(der: &[u8]) -> &[u8] {
    &split(der).0[2 + usize::from(der[1].saturating_sub(0x80))..]
}

/// Removes version and extensions from a list.
fn as_version_1(list: &[u8]) -> Vec<u8> {
    let (signed, signature) = split(content(list));
    let (_version, fields) = split(content(signed));
    let extensions = (0..5).fold(fields, |rest, _| split(rest).1);
    element(0x30, &[&element(0x30, &fields[..fields.len() - extensions.len()]), signature].concat())
}

#[tokio::test]
async fn a_revoked_intermediate_locks_out_the_clients_that_it_signed() {
    let root = Authority::new("root");
    let intermediate = Authority::below(&root, "intermediate");
    let pair = with_serial(&intermediate, 7);
    let certificate = append(&[&pair.certificate, &intermediate.ca()], &root.path("chain.pem"));
    let pair = KeyPair { certificate, ..pair };
    assert!(is_revoked(&root, &root.revoke(&[INTERMEDIATE_SERIAL]), pair.clone()).await);
    assert!(!is_revoked(&root, &root.revoke(&[7]), pair).await, "the number 7 of another issuer is revoked");
}

#[tokio::test]
async fn a_restricted_connector_refuses_a_server_from_its_revocation_on() {
    let ours = Authority::new("ours");
    ours.write_crl(&[]);
    let identity = ours.sign("server", &CertificateSpec { serial: 7, ..CertificateSpec::server(&["localhost"]) });
    let (server, options) =
        (acceptor(ServerOptions::new(identity)), client(ServerVerification::Authorities(ours.ca()), None));
    let connector = Connector::restricted(options, AllowedCertificates::Any, Some(ours.crl())).unwrap();
    handshake(&server, &connector).await.unwrap();
    // A broken file delays no revocation, and undoes none.
    fs::write(ours.ca(), "").unwrap();
    ours.write_crl(&[7]);
    for _ in 0..2 {
        let error = handshake(&server, &connector).await.unwrap_err();
        assert!(error.contains("Revoked"), "{error}");
        fs::write(ours.crl(), "").unwrap();
    }
}

#[tokio::test]
async fn lists_of_version_1_and_long_lists_are_obeyed() {
    let ours = Authority::new("ours");
    let long = ours.revoke(&(200..10_000).collect::<Vec<_>>());
    assert!(long.len() > 1 << 16);
    for list in [as_version_1(&ours.revoke(&[200, 9_999])), long] {
        for (serial, expected) in [(199, false), (200, true), (9_999, true)] {
            assert_eq!(is_revoked(&ours, &list, with_serial(&ours, serial)).await, expected, "{serial}");
        }
    }
}

#[tokio::test]
async fn a_list_may_encode_its_issuer_with_another_string_type() {
    const UTF8_STRING: u8 = 12;
    const PRINTABLE_STRING: u8 = 19;
    let ours = Authority::new("ours");
    let mut list = ours.revoke(&[66]);
    let name = element(UTF8_STRING, b"ours");
    let tag = list.windows(name.len()).position(|bytes| bytes == name).unwrap();
    list[tag] = PRINTABLE_STRING;
    assert!(is_revoked(&ours, &list, with_serial(&ours, 66)).await);
}

#[test]
fn an_indirect_list_is_refused() {
    let sequence = |parts: &[&[u8]]| element(0x30, &parts.concat());
    let (empty, time) = (sequence(&[]), element(0x17, b"200101000000Z"));
    for (id, is_read) in [(21, true), (29, false)] {
        let extensions = sequence(&[&sequence(&[&element(6, &[0x55, 0x1d, id]), &element(4, &[])])]);
        let entries = sequence(&[&sequence(&[&element(2, &[66]), &time, &extensions])]);
        let list = sequence(&[&sequence(&[&empty, &empty, &time, &entries])]);
        assert_eq!(x509::revocation_list(&list).is_some(), is_read, "extension {id}");
    }
}

#[test]
fn a_damaged_list_is_refused_instead_of_read_in_part() {
    let ours = Authority::new("ours");
    let list = ours.revoke(&[65, 66]);
    // An entry begins with a sequence's tag and length, and then has the serial number.
    let entry = list.windows(3).position(|bytes| bytes == [2, 1, 66]).unwrap() - 2;
    let changed = |at: usize| [&list[..at], &[0x7f], &list[at + 1..]].concat();
    let certificate = certificates::certificates(&ours.ca()).unwrap()[0].to_vec();
    let (cut, joined) = (list[..list.len() - 1].to_vec(), list.repeat(2));
    for damaged in [cut, joined, changed(entry), changed(entry + 1), certificate] {
        fs::write(ours.path("crl"), damaged).unwrap();
        let error = Acceptor::new(ServerOptions { revoked: Some(ours.path("crl")), ..asking(&ours) }).err().unwrap();
        assert!(error.to_string().contains("malformed"), "{error}");
    }
}
