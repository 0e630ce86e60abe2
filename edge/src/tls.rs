//! TLS for all listeners and outgoing connections: those of clients, members, metrics, and a gateway's upstream.
//!
//! An [`Acceptor`] accepts TLS connections, and a [`Connector`] makes them. Both reload their files when these change.
//! So a renewed certificate, another authority or a new revocation list applies from the next handshake on. If a
//! changed file cannot be used, this is logged, and the previous content stays in use.

mod address_check;
mod certificates;
mod client;
mod handshake_failure;
mod identity;
mod protocol;
mod reload;
mod revocation;
mod self_signed;
mod server;
#[cfg(any(test, feature = "test-util"))]
pub mod test_ca;
mod trust;
mod validity;
mod verify;
mod x509;

use std::{io, path::PathBuf};

use rustls::{AlertDescription, CertificateError, InvalidMessage, PeerMisbehaved};

pub use address_check::ReverseLookup;
pub use certificates::{certificates, warnings};
pub use client::{ClientOptions, Connector, ServerVerification};
pub use handshake_failure::HandshakeFailure;
pub use identity::AllowedCertificates;
pub use protocol::{Protocol, Version};
pub use revocation::check_revocation_lists;
pub use self_signed::self_signed;
pub use server::{Acceptor, ClientVerification, ServerOptions};
pub use validity::CertificateValidity;

/// The ALPN names of HTTP/2 and HTTP/1.1, which every port supports.
pub const HTTP: [&str; 2] = ["h2", "http/1.1"];

/// Facts about a TLS connection. The listener adds them to the extensions of each request. A request without them came
/// without TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsPeer {
    /// The common name in the client's verified certificate.
    pub common_name: Option<String>,
}

/// The [`TlsPeer`] of a call that came as JSON. Policies match its name, but it does not authenticate a user.
#[derive(Clone, Debug)]
pub struct JsonTlsPeer(pub TlsPeer);

/// The PEM files of a certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPair {
    /// The certificate, followed by the intermediate certificates up to its authority.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

impl KeyPair {
    /// The common name of the certificate. Fails if the two files are not a usable pair.
    pub fn common_name(&self) -> Result<Option<String>, Error> {
        let pair = certificates::key_pair(self, &rustls::crypto::aws_lc_rs::default_provider())?;
        Ok(pair.cert.first().and_then(identity::common_name))
    }
}

/// The public key of a certificate, as a SubjectPublicKeyInfo in DER.
pub fn public_key(certificate: &[u8]) -> Option<Vec<u8>> {
    x509::Certificate::read(&certificate.into()).map(|read| read.public_key_info().to_vec())
}

/// Adds advice to the TLS library's error for a failed handshake.
fn with_advice(error: io::Error) -> io::Error {
    use rustls::Error as E;
    let advice = match error.get_ref().and_then(|reason| reason.downcast_ref()) {
        Some(E::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "the peer's certificate is not signed by a trusted CA; add its CA to the trusted CA file, or make the peer \
             send its intermediate certificates"
        }
        Some(E::InvalidCertificate(CertificateError::BadSignature)) => {
            "the signature was made with a different key, such as that of another CA with the same name, or with an \
             unsupported RSA key of less than 2048 bits"
        }
        Some(E::InvalidCertificate(CertificateError::Other(other))) if other.0.is::<trust::UnusableAuthority>() => {
            trust::UnusableAuthority::TEXT
        }
        Some(E::InvalidCertificate(CertificateError::ApplicationVerificationFailure)) => {
            "the peer's certificate has none of the allowed common names or host names"
        }
        Some(E::InvalidCertificate(CertificateError::UnsupportedSignatureAlgorithmContext { .. })) => {
            "the peer's certificate is signed with an unsupported algorithm, such as SHA-1; issue it again with SHA-256"
        }
        Some(E::NoCertificatesPresented) => "the peer must present a certificate signed by a trusted CA",
        Some(E::AlertReceived(AlertDescription::UnknownCA)) => {
            "the peer does not trust our certificate; add our CA to the peer's trusted CA file, or append the \
             intermediate certificates to our certificate file"
        }
        Some(E::AlertReceived(AlertDescription::CertificateRequired)) => "the peer requires a client certificate",
        Some(E::AlertReceived(AlertDescription::CertificateExpired)) => "our certificate has expired; renew it",
        Some(E::InvalidMessage(InvalidMessage::InvalidContentType)) => "the peer does not speak TLS",
        Some(E::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName)) => {
            "the server name (SNI) that the client sent is no host name: it has a port, ends in a number, or has more \
             than 63 characters between two dots"
        }
        _ => return error,
    };
    io::Error::new(error.kind(), ExplainedError { error, advice })
}

/// A failed handshake with advice. It keeps the library's error for [`HandshakeFailure::of`].
#[derive(Debug, thiserror::Error)]
#[error("{error}: {advice}")]
struct ExplainedError {
    error: io::Error,
    advice: &'static str,
}

/// The reasons why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read.
    #[error("cannot read {path}: {error}")]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
    /// A file cannot be written.
    #[error("cannot write {path}: {error}")]
    Write {
        /// The path of the file.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
    /// A file does not have the expected item.
    #[error("{path} holds no {what} in PEM")]
    Missing {
        /// The path of the file.
        path: PathBuf,
        /// The expected item.
        what: &'static str,
    },
    /// A file has other items than the expected one.
    #[error("{path} holds no {what} in PEM, but {found}")]
    Other {
        /// The path of the file.
        path: PathBuf,
        /// The expected item.
        what: &'static str,
        /// The labels of the items that it has.
        found: String,
    },
    /// A file has another format than PEM.
    #[error("{path} is in {format} and not in PEM; convert it: openssl {command} -in {path} -out NEW.pem")]
    Binary {
        /// The path of the file.
        path: PathBuf,
        /// The format of the file.
        format: &'static str,
        /// The openssl command that converts the file.
        command: &'static str,
    },
    /// The key is encrypted with a password.
    #[error("the key file {0} is encrypted; write the key without a password: openssl pkey -in {0} -out NEW.key")]
    EncryptedKey(PathBuf),
    /// The files of the certificate and the key are swapped.
    #[error("the certificate and key files are swapped: {certificate} holds the key, and {key} the certificate")]
    Swapped {
        /// The file that was given for the certificate.
        certificate: PathBuf,
        /// The file that was given for the key.
        key: PathBuf,
    },
    /// The key belongs to another certificate.
    #[error("the key {key} does not belong to the certificate {certificate}; use a matching certificate and key")]
    Mismatch {
        /// The file of the certificate.
        certificate: PathBuf,
        /// The file of the key.
        key: PathBuf,
    },
    /// The certificate of the key is not the first one in its file.
    #[error("the certificate of the key {key} must be the first in {certificate}, before the CA certificates")]
    NotFirst {
        /// The file of the certificate.
        certificate: PathBuf,
        /// The file of the key.
        key: PathBuf,
    },
    /// An item in a file cannot be used.
    #[error("cannot use {what} of {path}: {reason}")]
    Unusable {
        /// The path of the file.
        path: PathBuf,
        /// The item.
        what: &'static str,
        /// The reason.
        reason: String,
    },
    /// The cipher suite does not exist.
    #[error("unexpected TLS cipher suite {0:?}")]
    UnknownSuite(String),
    /// All requested cipher suites are insecure. Go still supports them.
    #[error(
        "no TLS cipher suite is left: {0} are not supported because they lack forward secrecy or authenticated \
         encryption; add TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256 and TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"
    )]
    WeakSuites(String),
    /// No authorities were given, and this machine trusts none.
    #[error("this machine has no trusted CA certificates; specify a CA file")]
    NoAuthorities,
    /// The expected name for the other side's certificate is not a valid host name.
    #[error("{0:?} is not a valid TLS server name")]
    ServerName(String),
    /// Any other error of the TLS library.
    #[error(transparent)]
    Library(#[from] rustls::Error),
    /// A self-signed certificate cannot be made.
    #[error("cannot generate a self-signed certificate: {0}")]
    Make(#[from] rcgen::Error),
}

#[cfg(test)]
mod tests;
