//! Certificate revocation lists.
//!
//! The TLS library reads only version 2. `openssl ca -gencrl` makes version 1 unless told otherwise, and etcd 3.5
//! accepts it. As in etcd, the signature and the expiry of a list are not checked: the operator has chosen the file.

use std::{
    collections::{HashMap, HashSet},
    path::Path,
};

use rustls::pki_types::CertificateDer;

use super::{
    Error, certificates,
    x509::{Certificate, revocation_list},
};

/// The revoked serial numbers of each issuer.
#[derive(Debug, Default)]
pub(super) struct RevokedCertificates(HashMap<Vec<u8>, HashSet<Vec<u8>>>);

impl RevokedCertificates {
    /// Reads all lists in a file.
    pub(super) fn read(path: &Path) -> Result<RevokedCertificates, Error> {
        let mut revoked = RevokedCertificates::default();
        for list in certificates::revocation_lists(path)? {
            let malformed = || certificates::unusable(path, "a revocation list", "it is malformed");
            let (issuer, serials) = revocation_list(&list).ok_or_else(malformed)?;
            revoked.0.entry(issuer.to_vec()).or_default().extend(serials.into_iter().map(<[u8]>::to_vec));
        }
        Ok(revoked)
    }

    /// Returns true if the certificate is revoked. One that cannot be read counts as revoked if there is any list.
    pub(super) fn contains(&self, der: &CertificateDer<'_>) -> bool {
        let is_listed = |read: Certificate<'_>| self.0.get(read.issuer).is_some_and(|list| list.contains(read.serial));
        !self.0.is_empty() && Certificate::read(der).is_none_or(is_listed)
    }
}
