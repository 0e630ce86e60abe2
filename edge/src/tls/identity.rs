//! Checks which names and addresses a certificate has.

use rustls::pki_types::{CertificateDer, ServerName};
use webpki::EndEntityCert;

use super::x509::Certificate;

/// The certificates that are accepted, among those that a trusted authority signed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AllowedCertificates {
    /// All of them.
    #[default]
    Any,
    /// Those with one of these common names.
    CommonNames(Vec<String>),
    /// Those that are valid for one of these host names or addresses.
    Hostnames(Vec<String>),
}

impl AllowedCertificates {
    pub(super) fn allows(&self, certificate: &CertificateDer<'_>) -> bool {
        match self {
            AllowedCertificates::Any => true,
            AllowedCertificates::CommonNames(names) => {
                common_name(certificate).is_some_and(|name| names.contains(&name))
            }
            AllowedCertificates::Hostnames(names) => names.iter().any(|name| is_valid_for_name(certificate, name)),
        }
    }
}

/// The common name of a certificate's subject. If there are several, it is the last one, as in Go.
pub(super) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    Certificate::read(certificate)?.common_name()
}

pub(super) fn is_valid_for_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let Ok(certificate) = EndEntityCert::try_from(certificate) else { return false };
    match ServerName::try_from(name) {
        Ok(name) => certificate.verify_is_valid_for_subject_name(&name).is_ok(),
        // As in Go, a wildcard matches a certificate that has this wildcard.
        Err(_) => certificate.valid_dns_names().any(|own| own.eq_ignore_ascii_case(name)),
    }
}
