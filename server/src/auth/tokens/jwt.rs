//! JSON web tokens. Any member with the key can verify them, so no member has to remember them.
//!
//! A token names the auth revision at which it was created. After any change of users or roles, it is no longer
//! accepted for requests that access keys, so the client has to log in again.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::{
    digest::{SHA256, SHA256_OUTPUT_LEN, digest},
    hmac,
    rand::SystemRandom,
    signature::{
        self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _, ParsedPublicKey, RsaKeyPair,
        RsaSignatureEncoding, VerificationAlgorithm,
    },
};
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use forebay_edge::tls;
use moka::{policy::EvictionPolicy, sync::Cache};
use rustls_pki_types::pem::{PemObject as _, SectionKind};
use serde::Deserialize;
use serde_json::json;

use crate::auth::Caller;

/// The options of `--auth-token=jwt,…`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtOptions {
    /// The name of the algorithm, as in JWTs.
    pub method: String,
    /// A PEM file with the public key or a certificate. With only a public key, a member can verify tokens but not
    /// create them.
    pub public_key: Option<PathBuf>,
    /// A PEM file with the private key. For algorithms with a shared secret, the file has the secret itself.
    pub private_key: Option<PathBuf>,
    /// The lifetime of a token.
    pub ttl: Duration,
}

/// The reason why the keys for tokens cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum JwtError {
    /// There is no algorithm with this name.
    #[error("unknown sign-method {0:?}; use HS, RS, PS or ES with 256, 384 or 512, or EdDSA")]
    Method(String),
    /// A file cannot be read.
    #[error("cannot read {path}: {error}")]
    Read { path: PathBuf, error: io::Error },
    /// There is no key file, or the secret is empty.
    #[error("{0} needs priv-key or pub-key; pass a shared secret as priv-key")]
    NoKey(String),
    /// A file has no key for the algorithm.
    #[error("{path} contains no key for {method}: {reason}")]
    Key { path: PathBuf, method: String, reason: String },
    /// The public key does not verify signatures of the private key.
    #[error("pub-key does not match priv-key")]
    Mismatch,
}

/// The key that signs and verifies tokens.
#[derive(Debug)]
pub struct Jwt {
    method: String,
    key: Key,
    ttl: Duration,
    /// The claims of tokens with a good signature, by the token's hash. A stream is identified again for each of its
    /// requests, and a signature takes up to a millisecond.
    verified: Cache<[u8; SHA256_OUTPUT_LEN], Arc<Claims>>,
}

/// The number of tokens whose signature is not verified again.
const VERIFIED_MAX: u64 = 10_000;

#[derive(Debug)]
enum Key {
    Shared(Box<hmac::Key>),
    Pair { private: Option<PrivateKey>, public: ParsedPublicKey },
}

#[derive(Debug)]
enum PrivateKey {
    Rsa(&'static RsaSignatureEncoding, RsaKeyPair),
    Ec(EcdsaKeyPair),
    Ed(Ed25519KeyPair),
}

/// The parameters of an algorithm for the cryptographic library.
enum Algorithm {
    Hmac(hmac::Algorithm),
    Rsa(&'static RsaSignatureEncoding, &'static dyn VerificationAlgorithm),
    Ec(&'static EcdsaSigningAlgorithm, &'static dyn VerificationAlgorithm),
    Ed,
}

impl Algorithm {
    fn of(method: &str) -> Option<Algorithm> {
        use signature as s;
        Some(match method {
            "HS256" => Algorithm::Hmac(hmac::HMAC_SHA256),
            "HS384" => Algorithm::Hmac(hmac::HMAC_SHA384),
            "HS512" => Algorithm::Hmac(hmac::HMAC_SHA512),
            "RS256" => Algorithm::Rsa(&s::RSA_PKCS1_SHA256, &s::RSA_PKCS1_2048_8192_SHA256),
            "RS384" => Algorithm::Rsa(&s::RSA_PKCS1_SHA384, &s::RSA_PKCS1_2048_8192_SHA384),
            "RS512" => Algorithm::Rsa(&s::RSA_PKCS1_SHA512, &s::RSA_PKCS1_2048_8192_SHA512),
            "PS256" => Algorithm::Rsa(&s::RSA_PSS_SHA256, &s::RSA_PSS_2048_8192_SHA256),
            "PS384" => Algorithm::Rsa(&s::RSA_PSS_SHA384, &s::RSA_PSS_2048_8192_SHA384),
            "PS512" => Algorithm::Rsa(&s::RSA_PSS_SHA512, &s::RSA_PSS_2048_8192_SHA512),
            "ES256" => Algorithm::Ec(&s::ECDSA_P256_SHA256_FIXED_SIGNING, &s::ECDSA_P256_SHA256_FIXED),
            "ES384" => Algorithm::Ec(&s::ECDSA_P384_SHA384_FIXED_SIGNING, &s::ECDSA_P384_SHA384_FIXED),
            "ES512" => Algorithm::Ec(&s::ECDSA_P521_SHA512_FIXED_SIGNING, &s::ECDSA_P521_SHA512_FIXED),
            "EdDSA" => Algorithm::Ed,
            _ => return None,
        })
    }

    fn verification(&self) -> &'static dyn VerificationAlgorithm {
        match self {
            Algorithm::Rsa(_, verification) | Algorithm::Ec(_, verification) => *verification,
            Algorithm::Ed => &signature::ED25519,
            Algorithm::Hmac(_) => unreachable!("a shared secret has no public half"),
        }
    }

    /// Reads a public key from PEM. Like etcd, this also accepts a certificate.
    fn public(&self, pem: &[u8]) -> Result<ParsedPublicKey, String> {
        // The PEM library skips this label of PKCS #1. The key library recognizes the format by its content.
        let pem = String::from_utf8_lossy(pem).replace(" RSA PUBLIC KEY-----", " PUBLIC KEY-----");
        let (kind, der) =
            section(pem.as_bytes(), |kind| matches!(kind, SectionKind::PublicKey | SectionKind::Certificate))?;
        let key = match kind {
            SectionKind::Certificate => tls::public_key(&der).ok_or("its certificate is malformed")?,
            _ => der,
        };
        ParsedPublicKey::new(self.verification(), key).map_err(|error| error.to_string())
    }

    /// Reads a private key from PEM; also returns its public key.
    fn private(&self, pem: &[u8]) -> Result<(PrivateKey, Vec<u8>), String> {
        let (kind, der) = section(pem, |kind| {
            matches!(kind, SectionKind::PrivateKey | SectionKind::RsaPrivateKey | SectionKind::EcPrivateKey)
        })?;
        let refused = |error: aws_lc_rs::error::KeyRejected| error.to_string();
        Ok(match self {
            Algorithm::Rsa(encoding, _) => {
                let read =
                    if kind == SectionKind::RsaPrivateKey { RsaKeyPair::from_der } else { RsaKeyPair::from_pkcs8 };
                let pair = read(&der).map_err(refused)?;
                let public = pair.public_key().as_ref().to_vec();
                (PrivateKey::Rsa(encoding, pair), public)
            }
            Algorithm::Ec(signing, _) => {
                let pair = EcdsaKeyPair::from_private_key_der(signing, &der).map_err(refused)?;
                let public = pair.public_key().as_ref().to_vec();
                (PrivateKey::Ec(pair), public)
            }
            Algorithm::Ed => {
                let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der).map_err(refused)?;
                let public = pair.public_key().as_ref().to_vec();
                (PrivateKey::Ed(pair), public)
            }
            Algorithm::Hmac(_) => unreachable!("a shared secret is no PEM"),
        })
    }
}

/// Returns the first section of a PEM file that has one of the wanted kinds.
fn section(pem: &[u8], is_wanted: impl Fn(SectionKind) -> bool) -> Result<(SectionKind, Vec<u8>), String> {
    for found in <(SectionKind, Vec<u8>)>::pem_slice_iter(pem) {
        let (kind, der) = found.map_err(|error| error.to_string())?;
        if is_wanted(kind) {
            return Ok((kind, der));
        }
    }
    Err("the file has no PEM section of the required type".to_owned())
}

impl PrivateKey {
    fn sign(&self, message: &[u8]) -> Vec<u8> {
        let random = SystemRandom::new();
        let signed = match self {
            PrivateKey::Rsa(encoding, pair) => {
                let mut signed = vec![0; pair.public_modulus_len()];
                pair.sign(*encoding, &random, message, &mut signed).map(|()| signed)
            }
            PrivateKey::Ec(pair) => pair.sign(&random, message).map(|signed| signed.as_ref().to_vec()),
            PrivateKey::Ed(pair) => Ok(pair.sign(message).as_ref().to_vec()),
        };
        signed.expect("invariant: a key that was read signs")
    }
}

#[derive(Deserialize)]
struct Header {
    alg: String,
}

#[derive(Debug, Deserialize)]
struct Claims {
    username: String,
    revision: f64,
    exp: Option<f64>,
    nbf: Option<f64>,
}

impl Jwt {
    /// Reads the key files.
    pub fn open(options: &JwtOptions) -> Result<Jwt, JwtError> {
        let JwtOptions { method, public_key, private_key, ttl } = options;
        let algorithm = Algorithm::of(method).ok_or_else(|| JwtError::Method(method.clone()))?;
        let read = |path: &Option<PathBuf>| path.as_deref().map(read).transpose();
        let (public_pem, private_pem) = (read(public_key)?, read(private_key)?);
        let unusable = |path: &Option<PathBuf>, reason| JwtError::Key {
            path: path.clone().unwrap_or_default(),
            method: method.clone(),
            reason,
        };
        let key = if let Algorithm::Hmac(algorithm) = algorithm {
            let secret = private_pem.filter(|secret| !secret.is_empty());
            let secret = secret.ok_or_else(|| JwtError::NoKey(method.clone()))?;
            Key::Shared(Box::new(hmac::Key::new(algorithm, &secret)))
        } else {
            let private = private_pem.map(|pem| algorithm.private(&pem)).transpose();
            let private = private.map_err(|reason| unusable(private_key, reason))?;
            let public = public_pem.map(|pem| algorithm.public(&pem)).transpose();
            let public = public.map_err(|reason| unusable(public_key, reason))?;
            pair(&algorithm, private, public).ok_or_else(|| JwtError::NoKey(method.clone()))??
        };
        let verified = Cache::builder().max_capacity(VERIFIED_MAX).eviction_policy(EvictionPolicy::lru()).build();
        Ok(Jwt { method: method.clone(), key, ttl: *ttl, verified })
    }

    /// Creates a token for a user who logged in at this auth revision. Returns `None` if there is no private key.
    pub fn issue(&self, user: &str, revision: u64, now: SystemTime) -> Option<String> {
        let expiry = unix_time(now) + self.ttl.as_secs_f64();
        let header = json!({ "alg": self.method, "typ": "JWT" });
        let claims = json!({ "username": user, "revision": revision, "exp": expiry as u64 });
        let encoded = |part: &serde_json::Value| BASE64_URL_SAFE_NO_PAD.encode(part.to_string());
        let signed = format!("{}.{}", encoded(&header), encoded(&claims));
        let signature = match &self.key {
            Key::Shared(secret) => hmac::sign(secret, signed.as_bytes()).as_ref().to_vec(),
            Key::Pair { private, .. } => private.as_ref()?.sign(signed.as_bytes()),
        };
        Some(format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Verifies a token; returns its user and auth revision.
    pub fn read(&self, token: &str, now: SystemTime) -> Option<Caller> {
        let hash = digest(&SHA256, token.as_bytes()).as_ref().try_into().expect("the length of this hash");
        let claims = self.verified.get(&hash).or_else(|| {
            let claims = Arc::new(self.verify(token)?);
            self.verified.insert(hash, claims.clone());
            Some(claims)
        })?;
        let now = unix_time(now);
        let is_good = claims.exp.is_none_or(|exp| now < exp) && claims.nbf.is_none_or(|nbf| nbf <= now);
        is_good.then(|| Caller::new(&*claims.username, claims.revision as u64))
    }

    /// Returns the claims of a token if its signature is good.
    fn verify(&self, token: &str) -> Option<Claims> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let decoded = |part: &str| BASE64_URL_SAFE_NO_PAD.decode(part).ok();
        let header: Header = serde_json::from_slice(&decoded(header)?).ok()?;
        // The token must not choose the algorithm, or it could choose a weaker one.
        if header.alg != self.method {
            return None;
        }
        let (signed, signature) = (signed.as_bytes(), decoded(signature)?);
        match &self.key {
            Key::Shared(secret) => hmac::verify(secret, signed, &signature).ok()?,
            Key::Pair { public, .. } => public.verify_sig(signed, &signature).ok()?,
        }
        serde_json::from_slice(&decoded(claims)?).ok()
    }
}

/// Combines the private and the public key. Fails if they do not belong together; returns `None` if there is neither.
fn pair(
    algorithm: &Algorithm,
    private: Option<(PrivateKey, Vec<u8>)>,
    public: Option<ParsedPublicKey>,
) -> Option<Result<Key, JwtError>> {
    let (private, own) = private.unzip();
    let own = own.map(|own| {
        ParsedPublicKey::new(algorithm.verification(), own).expect("invariant: a key that was read has a public half")
    });
    let public = public.or(own)?;
    if let Some(private) = &private {
        let probe = b"do these belong together?";
        if public.verify_sig(probe, &private.sign(probe)).is_err() {
            return Some(Err(JwtError::Mismatch));
        }
    }
    Some(Ok(Key::Pair { private, public }))
}

fn read(path: &Path) -> Result<Vec<u8>, JwtError> {
    std::fs::read(path).map_err(|error| JwtError::Read { path: path.to_owned(), error })
}

fn unix_time(now: SystemTime) -> f64 {
    now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

#[cfg(test)]
mod tests;
