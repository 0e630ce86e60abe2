//! Reads how long the certificates that flags name are valid, and whether the process can use them.

use std::{
    io::ErrorKind::{NotFound, PermissionDenied},
    path::{self, Path, PathBuf},
};

use forebay_edge::tls::{CertificateValidity, Error, KeyPair, certificates, check_revocation_lists};

/// The certificate files of a process.
#[derive(Clone, Default)]
pub struct CertificateFiles {
    /// The certificates that it shows to others.
    pub own: Vec<PathBuf>,
    /// The CAs that it trusts.
    pub authorities: Vec<PathBuf>,
    /// The pairs that it reloads when they change.
    pub reloaded: Vec<KeyPair>,
    /// The one among them that must have no common name.
    pub anonymous: Option<KeyPair>,
    /// The revocation lists that it obeys.
    pub revocation_lists: Vec<PathBuf>,
}

impl CertificateFiles {
    /// Leaves out the CAs and pairs that cannot be read again now, at the start of the process. They are pipes, or the
    /// process does not use them.
    pub fn without_unreadable(mut self) -> CertificateFiles {
        self.authorities.retain(|path| CertificateValidity::longest_in_file(path).is_some());
        self.reloaded.retain(|pair| pair.certificate.is_file() && pair.key.is_file());
        self
    }

    /// Returns the changed files that the process refuses, with the reason. The old certificate then stays in use, so
    /// the dates in the file would hide its expiry.
    pub(super) fn refused(&self) -> impl Iterator<Item = (PathBuf, String)> {
        let pairs = self.reloaded.iter().filter_map(|pair| {
            let reason = match pair.common_name() {
                Ok(Some(name)) if self.anonymous.as_ref() == Some(pair) => {
                    format!("{} has the common name {name:?}", pair.certificate.display())
                }
                read => lasting_reason(read.err()?)?,
            };
            Some((&pair.certificate, reason))
        });
        let authorities =
            self.authorities.iter().filter_map(|path| Some((path, lasting_reason(certificates(path).err()?)?)));
        let lists = self.revocation_lists.iter();
        let lists = lists.filter_map(|path| Some((path, lasting_reason(check_revocation_lists(path).err()?)?)));
        pairs.chain(authorities).chain(lists).filter_map(|(path, reason)| Some((path::absolute(path).ok()?, reason)))
    }

    /// Reads each file. Of several CAs in a file, only the one that expires last counts: a file may keep replaced ones,
    /// which do no harm.
    pub(super) fn read(&self) -> Vec<(PathBuf, CertificateValidity)> {
        let with_path = |path: &Path, validity: Option<CertificateValidity>| path::absolute(path).ok().zip(validity);
        let own = self.own.iter().filter_map(|path| with_path(path, CertificateValidity::of_file(path)));
        let trusted = self.authorities.iter();
        own.chain(trusted.filter_map(|path| with_path(path, CertificateValidity::longest_in_file(path)))).collect()
    }
}

/// Describes an error, unless it passes by itself, as that of too many open files does.
fn lasting_reason(error: Error) -> Option<String> {
    match &error {
        Error::Read { error, .. } if !matches!(error.kind(), NotFound | PermissionDenied) => None,
        _ => Some(error.to_string()),
    }
}
