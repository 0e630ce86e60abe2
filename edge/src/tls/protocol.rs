//! TLS versions and cipher suites, with the names of etcd's flags.

use std::sync::Arc;

use rustls::{
    SupportedProtocolVersion,
    crypto::{
        CryptoProvider,
        aws_lc_rs::{
            self,
            kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768},
        },
    },
    version::{TLS12, TLS13},
};

use super::Error;

/// A version of TLS. Older versions are broken and not supported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// TLS 1.2
    Tls12,
    /// TLS 1.3
    Tls13,
}

/// The versions and cipher suites that a handshake may choose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Protocol {
    /// The oldest version.
    pub min: Version,
    /// The newest version; `None` means the newest that is supported.
    pub max: Option<Version>,
    /// Cipher suites for TLS 1.2, by Go's names; empty means all secure ones. All suites of TLS 1.3 are secure and
    /// always enabled.
    pub cipher_suites: Vec<String>,
}

impl Default for Protocol {
    fn default() -> Protocol {
        Protocol { min: Version::Tls12, max: None, cipher_suites: Vec::new() }
    }
}

/// Insecure suites that Go also knows. etcd accepts them.
const WEAK: [&str; 13] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    // This suffix matches four suites: those with AES_128 or AES_256 and plain SHA.
    "_CBC_SHA",
];

impl Protocol {
    /// The versions from `min` to `max`, newest first.
    pub(super) fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let max = self.max.unwrap_or(Version::Tls13);
        let all = [(Version::Tls13, &TLS13), (Version::Tls12, &TLS12)];
        all.into_iter().filter(|(version, _)| (self.min..=max).contains(version)).map(|(_, version)| version).collect()
    }

    /// The insecure suites in a list. They are ignored here, but etcd uses them.
    pub fn weak_suites(cipher_suites: &[String]) -> Vec<&str> {
        let is_weak = |name: &&String| matches!(library_name(name), Err(Error::WeakSuites(_)));
        cipher_suites.iter().filter(is_weak).map(String::as_str).collect()
    }

    /// The cryptography provider with only the requested suites that are secure.
    pub(super) fn provider(&self) -> Result<Arc<CryptoProvider>, Error> {
        let mut provider = aws_lc_rs::default_provider();
        // A client sends key shares for the first two. P-384 is by far the slowest.
        provider.kx_groups = vec![X25519MLKEM768, X25519, SECP256R1, SECP384R1];
        if !self.cipher_suites.is_empty() {
            let mut named = Vec::new();
            for name in &self.cipher_suites {
                match library_name(name) {
                    Err(Error::WeakSuites(_)) => {}
                    name => named.push(name?),
                }
            }
            if named.is_empty() {
                return Err(Error::WeakSuites(self.cipher_suites.join(", ")));
            }
            provider.cipher_suites.retain(|suite| {
                suite.tls13().is_some() || named.iter().any(|name| *name == format!("{:?}", suite.suite()))
            });
        }
        Ok(Arc::new(provider))
    }
}

/// The TLS library's name for a suite, from Go's name.
fn library_name(name: &str) -> Result<String, Error> {
    let name = match name {
        // Go's old names, which etcd still accepts.
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305" | "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305" => format!("{name}_SHA256"),
        _ => name.to_owned(),
    };
    let known = aws_lc_rs::ALL_CIPHER_SUITES.iter().map(|suite| format!("{:?}", suite.suite()));
    let as_library = |known: &String| *known == name || known.strip_prefix("TLS13_") == name.strip_prefix("TLS_");
    match known.into_iter().find(as_library) {
        Some(known) => Ok(known),
        None if WEAK.iter().any(|weak| name == *weak || (weak.starts_with('_') && name.ends_with(weak))) => {
            Err(Error::WeakSuites(name))
        }
        None => Err(Error::UnknownSuite(name)),
    }
}
