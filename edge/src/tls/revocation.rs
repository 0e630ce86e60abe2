//! Certificate revocation lists.
//!
//! The TLS library reads only version 2. `openssl ca -gencrl` makes version 1 unless told otherwise, and etcd 3.5
//! accepts it. As in etcd, the signature and the expiry of a list are not checked: the operator has chosen the file.

use std::{
    collections::{HashMap, HashSet},
    path::Path,
    sync::Arc,
};

use rustls::{CertificateError, pki_types::CertificateDer};

use super::{
    Error, certificates,
    reload::ReloadedFromFiles,
    x509::{Certificate, common_name, revocation_list},
};

const REQUIREMENT: &str = "it is malformed or indirect, or other bytes follow it; to join lists, convert them to PEM";

/// The current content of a file with revocation lists.
pub(super) type RevocationLists = Arc<ReloadedFromFiles<RevokedCertificates>>;

/// The revoked serial numbers for each [`issuer_key`].
#[derive(Debug, Default)]
pub(super) struct RevokedCertificates(HashMap<Vec<u8>, HashSet<Vec<u8>>>);

impl RevokedCertificates {
    /// Reads all lists in a file.
    pub(super) fn read(path: &Path) -> Result<RevokedCertificates, Error> {
        let mut revoked = RevokedCertificates::default();
        for list in certificates::revocation_lists(path)? {
            let malformed = || certificates::unusable(path, "a revocation list", REQUIREMENT);
            let (issuer, serials) = revocation_list(&list).ok_or_else(malformed)?;
            revoked.0.entry(issuer_key(issuer)).or_default().extend(serials.into_iter().map(<[u8]>::to_vec));
        }
        Ok(revoked)
    }

    /// Fails if the certificate is revoked.
    pub(super) fn check(&self, der: &CertificateDer<'_>) -> Result<(), CertificateError> {
        if self.0.is_empty() {
            return Ok(());
        }
        let certificate = Certificate::read(der).ok_or(CertificateError::BadEncoding)?;
        match self.0.get(&issuer_key(certificate.issuer)) {
            Some(serials) if serials.contains(certificate.serial) => Err(CertificateError::Revoked),
            _ => Ok(()),
        }
    }
}

/// Fails if the revocation lists in a file cannot be used.
pub fn check_revocation_lists(path: &Path) -> Result<(), Error> {
    RevokedCertificates::read(path).map(drop)
}

/// Identifies an issuer by its common name if it has one, because a list and a certificate may encode the same name
/// with different string types.
fn issuer_key(name: &[u8]) -> Vec<u8> {
    common_name(name).map_or_else(|| name.to_vec(), String::into_bytes)
}
