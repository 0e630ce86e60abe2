//! Checks which names and addresses a certificate has.

use std::net::IpAddr;

use rustls::pki_types::CertificateDer;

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

/// Returns true if a certificate is valid for a host name or an address, by Go's rules. The TLS library refuses
/// wildcards with only one other label, such as `*.etcd`.
pub(super) fn is_valid_for_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let Some(certificate) = Certificate::read(certificate) else { return false };
    match name.strip_circumfix('[', ']').unwrap_or(name).parse::<IpAddr>() {
        Ok(address) => certificate.addresses().any(|own| own.to_canonical() == address.to_canonical()),
        Err(_) => certificate.hosts().any(|own| covers(own, name)),
    }
}

/// Returns true if a host name from a certificate covers `name`. A wildcard stands for exactly one label, the first.
/// A final dot is ignored.
fn covers(own: &str, name: &str) -> bool {
    let relative = name.trim_suffix('.');
    let is_in_wildcard = match (own.strip_prefix("*."), relative.split_once('.')) {
        (Some(domain), Some((label, rest))) => {
            !label.is_empty() && !rest.is_empty() && domain.eq_ignore_ascii_case(rest)
        }
        _ => false,
    };
    is_in_wildcard || (!relative.is_empty() && own.trim_suffix('.').eq_ignore_ascii_case(relative))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_covers_one_whole_label() {
        for (own, name) in [("*.etcd", "M0.etcd"), ("*.etcd", "m0.etcd."), ("*.a.b", "*.a.b"), ("a.b.", "a.b")] {
            assert!(covers(own, name), "{own} {name}");
        }
        for name in ["etcd", ".etcd", "a.m0.etcd", "m0.etcd.example", "m0.xetcd"] {
            assert!(!covers("*.etcd", name), "{name}");
        }
        for (own, name) in [("*", "etcd"), ("*.", "a.."), ("m*.etcd", "m0.etcd"), ("a.*.b", "a.x.b"), ("", "")] {
            assert!(!covers(own, name), "{own} {name}");
        }
    }
}
