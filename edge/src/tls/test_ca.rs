//! A certificate authority for tests. It issues valid and invalid certificates.

use std::{
    fs,
    path::{Path, PathBuf},
};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationList, CertificateRevocationListParams, CertifiedIssuer,
    CustomExtension, DnType,
    ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth},
    IsCa, Issuer, KeyIdMethod, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, RevokedCertParams,
    SanType, SerialNumber, SignatureAlgorithm, date_time_ymd,
};
use tempfile::TempDir;

use super::KeyPair;

/// The serial number of every [`Authority::below`].
pub const INTERMEDIATE_SERIAL: u64 = 1000;

/// A certificate authority that writes the certificates that it signs to files.
#[derive(Debug)]
pub struct Authority {
    pub(super) dir: TempDir,
    pub(super) issuer: CertifiedIssuer<'static, rcgen::KeyPair>,
}

/// The content of a certificate to be signed.
#[derive(Clone, Copy, Debug)]
pub struct CertificateSpec<'a> {
    pub common_name: &'a str,
    pub names: &'a [&'a str],
    pub usages: &'a [ExtendedKeyUsagePurpose],
    pub expired: bool,
    pub is_authority: bool,
    pub serial: u64,
    pub algorithm: &'static SignatureAlgorithm,
    /// The OID of an additional extension.
    pub critical_extension: Option<&'a [u64]>,
}

impl<'a> CertificateSpec<'a> {
    /// A certificate that is valid for clients and servers on this machine.
    pub fn good(common_name: &'a str) -> CertificateSpec<'a> {
        CertificateSpec {
            common_name,
            names: &["localhost", "127.0.0.1"],
            usages: &[ServerAuth, ClientAuth],
            expired: false,
            is_authority: false,
            serial: 1,
            algorithm: &PKCS_ECDSA_P256_SHA256,
            critical_extension: None,
        }
    }

    pub fn server(names: &'a [&'a str]) -> CertificateSpec<'a> {
        CertificateSpec {
            names,
            usages: &[ServerAuth],
            algorithm: &PKCS_ECDSA_P384_SHA384,
            ..CertificateSpec::good("")
        }
    }

    pub fn client(common_name: &'a str) -> CertificateSpec<'a> {
        CertificateSpec { common_name, usages: &[ClientAuth], serial: 2, ..CertificateSpec::server(&[]) }
    }
}

impl Authority {
    /// An authority whose files are deleted with it.
    pub fn new(name: &str) -> Authority {
        Authority::with(name, |_| {})
    }

    /// An authority whose files stay in the directory `name` below `parent`.
    pub fn new_in(parent: &Path, name: &str) -> Authority {
        let dir = tempfile::Builder::new().prefix(name).rand_bytes(0).disable_cleanup(true).tempdir_in(parent);
        Authority::from_issuer(Authority::new(name).issuer, dir.unwrap())
    }

    /// An authority whose certificate differs from the usual one.
    pub fn with(name: &str, change: fn(&mut CertificateParams)) -> Authority {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        change(&mut params);
        let issuer = CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap()).unwrap();
        Authority::from_issuer(issuer, tempfile::tempdir().unwrap())
    }

    /// An authority that `other` signed. It may sign only leaf certificates.
    pub fn below(other: &Authority, name: &str) -> Authority {
        Authority::below_with(other, name, |_| {})
    }

    /// Like [`Authority::below`], with a certificate that differs from the usual one.
    pub fn below_with(other: &Authority, name: &str, change: fn(&mut CertificateParams)) -> Authority {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.serial_number = Some(SerialNumber::from(INTERMEDIATE_SERIAL));
        change(&mut params);
        let issuer: &Issuer<'_, _> = &other.issuer;
        let issuer = CertifiedIssuer::signed_by(params, rcgen::KeyPair::generate().unwrap(), issuer).unwrap();
        Authority::from_issuer(issuer, tempfile::tempdir().unwrap())
    }

    fn from_issuer(issuer: CertifiedIssuer<'static, rcgen::KeyPair>, dir: TempDir) -> Authority {
        fs::write(dir.path().join("ca.pem"), issuer.pem()).unwrap();
        Authority { dir, issuer }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn ca(&self) -> PathBuf {
        self.path("ca.pem")
    }

    pub fn sign(&self, file: &str, wanted: &CertificateSpec<'_>) -> KeyPair {
        let (uris, names): (Vec<String>, Vec<String>) =
            wanted.names.iter().map(|&name| name.to_owned()).partition(|name| name.contains("://"));
        let mut params = CertificateParams::new(names).unwrap();
        params.subject_alt_names.extend(uris.into_iter().map(|uri| SanType::URI(uri.try_into().unwrap())));
        if let Some(id) = wanted.critical_extension {
            // The content is a list with the policy `anyPolicy`.
            let mut extension = CustomExtension::from_oid_content(id, vec![0x30, 8, 0x30, 6, 6, 4, 0x55, 0x1d, 32, 0]);
            extension.set_criticality(true);
            params.custom_extensions.push(extension);
        }
        params.distinguished_name.remove(DnType::CommonName);
        if !wanted.common_name.is_empty() {
            params.distinguished_name.push(DnType::OrganizationName, "forebay");
            params.distinguished_name.push(DnType::CommonName, wanted.common_name);
        }
        params.extended_key_usages = wanted.usages.to_vec();
        params.serial_number = Some(SerialNumber::from(wanted.serial));
        if wanted.is_authority {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        if wanted.expired {
            params.not_before = date_time_ymd(2001, 1, 1);
            params.not_after = date_time_ymd(2002, 1, 1);
        }
        let key = rcgen::KeyPair::generate_for(wanted.algorithm).unwrap();
        let issuer: &Issuer<'_, _> = &self.issuer;
        let certificate = params.signed_by(&key, issuer).unwrap();
        let pair = KeyPair { certificate: self.path(&format!("{file}.pem")), key: self.path(&format!("{file}.key")) };
        fs::write(&pair.certificate, certificate.pem()).unwrap();
        fs::write(&pair.key, key.serialize_pem()).unwrap();
        pair
    }

    /// Returns a revocation list with exactly these serial numbers, as DER.
    pub fn revoke(&self, serials: &[u64]) -> Vec<u8> {
        self.revocation_list(serials).der().to_vec()
    }

    /// Writes such a list to [`Authority::crl`], as PEM.
    pub fn write_crl(&self, serials: &[u64]) {
        fs::write(self.crl(), self.revocation_list(serials).pem().unwrap()).unwrap();
    }

    pub fn crl(&self) -> PathBuf {
        self.path("crl.pem")
    }

    fn revocation_list(&self, serials: &[u64]) -> CertificateRevocationList {
        let revoked = |serial: &u64| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2020, 1, 2),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let issuer: &Issuer<'_, _> = &self.issuer;
        params.signed_by(issuer).unwrap()
    }
}
