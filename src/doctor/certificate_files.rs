//! Reads how long the certificates that flags name are valid, and whether the process can use them.

use std::{
    io::ErrorKind::{NotFound, PermissionDenied},
    path::{self, Path, PathBuf},
};

use forebay_edge::tls::{CertificateValidity, Error, KeyPair};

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
}

impl CertificateFiles {
    /// Returns the renewed certificates that the process refuses, with the reason. The old one then stays in use, so
    /// the dates in the file would hide its expiry.
    pub(super) fn refused(&self) -> impl Iterator<Item = (PathBuf, String)> {
        // A pipe cannot be read again.
        let is_pipe = |path: &Path| path.exists() && !path.is_file();
        let pairs = self.reloaded.iter().filter(move |pair| pair.certificate.is_file() && !is_pipe(&pair.key));
        pairs.filter_map(|pair| {
            let reason = match pair.common_name() {
                Ok(Some(name)) if self.anonymous.as_ref() == Some(pair) => {
                    format!("{} has the common name {name:?}", pair.certificate.display())
                }
                Ok(_) => return None,
                // Other failures, such as too many open files, pass by themselves.
                Err(Error::Read { error, .. }) if !matches!(error.kind(), NotFound | PermissionDenied) => return None,
                Err(error) => error.to_string(),
            };
            Some((path::absolute(&pair.certificate).ok()?, reason))
        })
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
