use std::assert_matches;

use aws_lc_rs::{encoding::AsDer as _, rsa::KeySize};
use tempfile::TempDir;

use super::*;

const TTL: Duration = Duration::from_secs(300);

fn pem(label: &str, der: &[u8]) -> String {
    let text = base64::prelude::BASE64_STANDARD.encode(der);
    let lines: Vec<&str> = text.as_bytes().chunks(64).map(|line| str::from_utf8(line).unwrap()).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// Generates a private key for a method, and returns it with its public key, both in PEM.
fn new_pair(method: &str) -> (String, String) {
    let (private, public): (Vec<u8>, Vec<u8>) = match Algorithm::of(method).unwrap() {
        Algorithm::Rsa(..) => {
            let pair = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
            let private: aws_lc_rs::encoding::Pkcs8V1Der<'_> = pair.as_der().unwrap();
            (private.as_ref().to_vec(), pair.public_key().as_der().unwrap().as_ref().to_vec())
        }
        Algorithm::Ec(signing, _) => {
            let pair = EcdsaKeyPair::generate(signing).unwrap();
            (pair.to_pkcs8v1().unwrap().as_ref().to_vec(), pair.public_key().as_der().unwrap().as_ref().to_vec())
        }
        Algorithm::Ed => {
            let pair = Ed25519KeyPair::generate().unwrap();
            (pair.to_pkcs8().unwrap().as_ref().to_vec(), pair.public_key().as_der().unwrap().as_ref().to_vec())
        }
        Algorithm::Hmac(_) => unreachable!("a secret"),
    };
    (pem("PRIVATE KEY", &private), pem("PUBLIC KEY", &public))
}

struct Files(TempDir);

impl Files {
    fn new() -> Files {
        Files(tempfile::tempdir().unwrap())
    }

    fn write(&self, name: &str, content: &str) -> Option<PathBuf> {
        let path = self.0.path().join(name);
        std::fs::write(&path, content).unwrap();
        Some(path)
    }
}

fn open(method: &str, public_key: Option<PathBuf>, private_key: Option<PathBuf>) -> Result<Jwt, JwtError> {
    Jwt::open(&JwtOptions { method: method.to_owned(), public_key, private_key, ttl: TTL })
}

fn secret(text: &str) -> Jwt {
    open("HS256", None, Files::new().write("secret", text)).unwrap()
}

#[test]
fn a_token_of_every_method_is_verified_with_the_public_key() {
    let now = SystemTime::now();
    for method in ["RS256", "PS384", "RS512", "ES256", "ES384", "ES512", "EdDSA"] {
        let files = Files::new();
        let (private, public) = new_pair(method);
        let (private, public) = (files.write("private", &private), files.write("public", &public));
        let both = open(method, public.clone(), private.clone()).unwrap();
        let token = both.issue("alice", 7, now).unwrap();
        let reader = open(method, public, None).unwrap();
        for jwt in [&both, &reader, &open(method, None, private).unwrap()] {
            assert_eq!(jwt.read(&token, now), Some(Caller::new("alice", 7)), "{method}");
        }
        assert_eq!(reader.issue("alice", 7, now), None, "{method}");
        let other = open(method, None, files.write("other", &new_pair(method).0)).unwrap();
        assert_eq!(other.read(&token, now), None, "{method}");
    }
}

#[test]
fn only_tokens_with_a_good_signature_are_remembered_and_they_still_expire() {
    let (now, jwt) = (SystemTime::now(), secret("one"));
    let (good, forged) = (jwt.issue("alice", 7, now).unwrap(), secret("other").issue("alice", 7, now).unwrap());
    for _ in 0..2 {
        assert_eq!(jwt.read(&good, now), Some(Caller::new("alice", 7)));
        assert_eq!((jwt.read(&good, now + TTL), jwt.read(&forged, now)), (None, None));
    }
    assert_eq!(jwt.verified.iter().count(), 1);
}

#[test]
fn a_public_rsa_key_may_have_the_format_of_pkcs_1() {
    let (files, (private, _)) = (Files::new(), new_pair("RS256"));
    let (_, public) = Algorithm::of("RS256").unwrap().private(private.as_bytes()).unwrap();
    open("RS256", files.write("public", &pem("RSA PUBLIC KEY", &public)), files.write("private", &private)).unwrap();
}

#[test]
fn the_public_key_may_stand_in_a_certificate() {
    let now = SystemTime::now();
    for (method, other_method) in [("RS256", "ES256"), ("ES256", "RS256")] {
        let (files, (private, _)) = (Files::new(), new_pair(method));
        let key = rcgen::KeyPair::from_pem(&private).unwrap();
        let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap();
        let certificate = files.write("certificate", &certificate.pem());
        let both = open(method, certificate.clone(), files.write("private", &private)).unwrap();
        let reader = open(method, certificate.clone(), None).unwrap();
        let token = both.issue("alice", 7, now).unwrap();
        assert_eq!(reader.read(&token, now), Some(Caller::new("alice", 7)), "{method}");
        assert_matches!(open(other_method, certificate, None), Err(JwtError::Key { .. }), "{method}");
    }
}

#[test]
fn a_token_expires() {
    let (jwt, now) = (secret("s"), SystemTime::now());
    let token = jwt.issue("alice", 7, now).unwrap();
    assert!(jwt.read(&token, now + TTL - Duration::from_secs(2)).is_some());
    assert_eq!(jwt.read(&token, now + TTL), None);
}

#[test]
fn a_modified_token_is_invalid() {
    let (jwt, now) = (secret("s"), SystemTime::now());
    let token = jwt.issue("alice", 7, now).unwrap();
    for at in (0..token.len()).filter(|at| token.as_bytes()[*at] != b'.') {
        let mut touched = token.clone().into_bytes();
        touched[at] = if touched[at] == b'A' { b'B' } else { b'A' };
        let touched = String::from_utf8(touched).unwrap();
        // The last letter of each part has unused bits. Tokens in which they are set are refused.
        assert_eq!(jwt.read(&touched, now), None, "{touched}");
    }
    for text in ["", ".", "..", "a.b", "a.b.c", "abc.7"] {
        assert_eq!(jwt.read(text, now), None, "{text:?}");
    }
}

#[test]
fn a_token_does_not_choose_its_algorithm() {
    let now = SystemTime::now();
    let files = Files::new();
    let (_, public) = new_pair("ES256");
    let public = files.write("public", &public);
    let reader = open("ES256", public.clone(), None).unwrap();
    // The attacker uses the public key as the shared secret.
    let forged = open("HS256", None, public).unwrap().issue("root", 7, now).unwrap();
    let claims = forged.split('.').nth(1).unwrap();
    let none = format!("{}.{claims}.", BASE64_URL_SAFE_NO_PAD.encode(r#"{"alg":"none","typ":"JWT"}"#));
    assert_eq!((reader.read(&forged, now), reader.read(&none, now)), (None, None));
}

#[test]
fn a_token_with_missing_or_mistyped_claims_is_invalid() {
    let (jwt, now) = (secret("s"), SystemTime::now());
    let signed = |claims: &str| {
        let parts = [r#"{"alg":"HS256"}"#, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part)).join(".");
        let Key::Shared(key) = &jwt.key else { unreachable!("HS256 has a secret") };
        format!("{parts}.{}", BASE64_URL_SAFE_NO_PAD.encode(hmac::sign(key, parts.as_bytes())))
    };
    let read = |claims: &str| jwt.read(&signed(claims), now);
    assert_eq!(read(r#"{"username":"alice","revision":7}"#), Some(Caller::new("alice", 7)));
    for claims in [
        r#"{"username":"alice"}"#,
        r#"{"revision":7}"#,
        r#"{"username":7,"revision":7}"#,
        r#"{"username":"alice","revision":"7"}"#,
        r#"{"username":"alice","revision":7,"exp":1}"#,
        r#"{"username":"alice","revision":7,"exp":"never"}"#,
        r#"{"username":"alice","revision":7,"nbf":99999999999}"#,
        "[]",
    ] {
        assert_eq!(read(claims), None, "{claims}");
    }
}

#[test]
fn keys_that_cannot_be_used_are_named() {
    let files = Files::new();
    let (ec, public) = new_pair("ES256");
    let (ec, public) = (files.write("ec", &ec), files.write("public", &public));
    let (other, _) = new_pair("ES256");
    let other = files.write("other", &other);
    let missing = Some(files.0.path().join("missing"));
    assert_matches!(open("ES255", None, ec.clone()), Err(JwtError::Method(_)));
    assert_matches!(open("ES256", None, None), Err(JwtError::NoKey(_)));
    assert_matches!(open("HS256", public.clone(), None), Err(JwtError::NoKey(_)));
    assert_matches!(open("HS256", None, files.write("empty", "")), Err(JwtError::NoKey(_)));
    assert_matches!(open("ES256", None, missing), Err(JwtError::Read { .. }));
    assert_matches!(open("ES384", None, ec.clone()), Err(JwtError::Key { .. }));
    assert_matches!(open("RS256", None, ec.clone()), Err(JwtError::Key { .. }));
    assert_matches!(open("ES256", ec, None), Err(JwtError::Key { .. }));
    assert_matches!(open("ES256", public, other), Err(JwtError::Mismatch));
}
