//! The time during which a certificate is valid.

use std::path::Path;

use rustls::pki_types::CertificateDer;
use tokio_rustls::client::TlsStream;

use super::{certificates::certificates, x509::Certificate};

/// The first and the last second at which a certificate is valid, in Unix time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateValidity {
    /// The first second.
    pub not_before: i64,
    /// The last second.
    pub not_after: i64,
}

impl CertificateValidity {
    /// Reads the first certificate in a file. Returns `None` if there is none, or if the file is a pipe, which cannot
    /// be read again.
    pub fn of_file(path: &Path) -> Option<CertificateValidity> {
        path.is_file().then(|| Self::of_chain(&certificates(path).ok()?))?
    }

    /// Does the same for the certificate in a file that expires last.
    pub fn longest_in_file(path: &Path) -> Option<CertificateValidity> {
        let all = path.is_file().then(|| certificates(path).ok())??;
        all.chunks(1).filter_map(Self::of_chain).max_by_key(|validity| validity.not_after)
    }

    /// Reads the certificate that a server has shown.
    pub fn of_server<S>(stream: &TlsStream<S>) -> Option<CertificateValidity> {
        Self::of_chain(stream.get_ref().1.peer_certificates()?)
    }

    fn of_chain(chain: &[CertificateDer<'_>]) -> Option<CertificateValidity> {
        let (not_before, not_after) = Certificate::read(chain.first()?)?.validity;
        Some(CertificateValidity { not_before, not_after })
    }
}
