//! The time during which a certificate is valid.

use std::{cmp, path::Path};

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
    /// Reads the first certificate in a file, or the intermediate CA behind it that expires earlier. Returns `None` if
    /// there is none, or if the file is a pipe, which cannot be read again.
    pub fn of_file(path: &Path) -> Option<CertificateValidity> {
        path.is_file().then(|| Self::of_chain(&certificates(path).ok()?))?
    }

    /// Reads the certificate in a file that expires last.
    pub fn longest_in_file(path: &Path) -> Option<CertificateValidity> {
        let all = path.is_file().then(|| certificates(path).ok())??;
        all.chunks(1).filter_map(Self::of_chain).max_by_key(|validity| validity.not_after)
    }

    /// Like [`CertificateValidity::of_file`], for the certificates that a server has shown.
    pub fn of_server<S>(stream: &TlsStream<S>) -> Option<CertificateValidity> {
        Self::of_chain(stream.get_ref().1.peer_certificates()?)
    }

    fn of_chain(chain: &[CertificateDer<'_>]) -> Option<CertificateValidity> {
        let (first, rest) = chain.split_first()?;
        let leaf = Certificate::read(first)?;
        // A root in the chain does not count, because the other side uses its own copy.
        let mut intermediates: Vec<_> =
            rest.iter().filter_map(Certificate::read).filter(|ca| ca.subject != ca.issuer).collect();
        let (mut earliest, mut issuer) = (leaf.validity, leaf.issuer);
        // A file may keep a replaced CA beside the renewed one.
        while let Some(ca) = intermediates.iter().filter(|ca| ca.subject == issuer).max_by_key(|ca| ca.validity.1) {
            let (subject, next) = (ca.subject, ca.issuer);
            earliest = cmp::min_by_key(earliest, ca.validity, |validity| validity.1);
            intermediates.retain(|other| other.subject != subject);
            issuer = next;
        }
        let (not_before, not_after) = earliest;
        Some(CertificateValidity { not_before, not_after })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::tls::test_ca::{Authority, CertificateSpec};

    #[test]
    fn an_intermediate_that_expires_first_counts_unless_it_was_renewed_or_is_not_needed() {
        let root = Authority::with("root", |params| params.not_after = rcgen::date_time_ymd(2003, 1, 1));
        let expired = |name| {
            let change = |params: &mut rcgen::CertificateParams| params.not_after = rcgen::date_time_ymd(2002, 1, 1);
            Authority::below_with(&root, name, change)
        };
        let (old, renewed, unrelated) = (expired("ca"), Authority::below(&root, "ca"), expired("other"));
        let leaf = renewed.sign("leaf", &CertificateSpec::good("leaf")).certificate;
        let has_expired = |chain: &[&Authority]| {
            let pems = [leaf.clone()].into_iter().chain(chain.iter().map(|ca| ca.ca()));
            let file = root.path("chain.pem");
            fs::write(&file, pems.flat_map(|pem| fs::read(pem).unwrap()).collect::<Vec<u8>>()).unwrap();
            CertificateValidity::of_file(&file).unwrap().not_after < 1 << 30
        };
        assert!(has_expired(&[&old]));
        assert!(!has_expired(&[&old, &renewed]));
        assert!(!has_expired(&[&renewed, &unrelated, &root]));
    }
}
