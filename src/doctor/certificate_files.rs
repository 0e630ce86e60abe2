//! Reads how long the certificates that flags name are valid.

use std::path::{self, Path, PathBuf};

use forebay_edge::tls::CertificateValidity;

/// The certificate files of a process.
pub struct CertificateFiles {
    /// The certificates that it shows to others.
    pub own: Vec<PathBuf>,
    /// The CAs that it trusts.
    pub authorities: Vec<PathBuf>,
}

impl CertificateFiles {
    /// Reads each file. Of several CAs in a file, only the one that expires last counts: a file may keep replaced ones,
    /// which do no harm.
    pub(super) fn read(&self) -> Vec<(PathBuf, CertificateValidity)> {
        let with_path = |path: &Path, validity: Option<CertificateValidity>| path::absolute(path).ok().zip(validity);
        let own = self.own.iter().filter_map(|path| with_path(path, CertificateValidity::of_file(path)));
        let trusted = self.authorities.iter();
        own.chain(trusted.filter_map(|path| with_path(path, CertificateValidity::longest_in_file(path)))).collect()
    }
}
