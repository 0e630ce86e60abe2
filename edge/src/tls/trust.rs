//! Trusted certificates from a file, by the rules of Go's verifier, which etcd uses.
//!
//! The TLS library verifies most certificates. It refuses some that Go accepts, and these are verified here:
//!
//! - a certificate that is itself in the file
//! - the certificate of an authority that is used as a leaf, as `openssl req -x509` makes it
//! - a certificate of version 1
//! - a certificate for any usage
//! - a certificate whose policies are marked as critical
//!
//! The library would also let every certificate in the file sign others, whatever its dates, usages and path length.
//! So each chain that it finds is checked for these.

use std::{cell::Cell, path::Path, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, ExtendedKeyPurpose, OtherError, PeerMisbehaved,
    client::danger::HandshakeSignatureValid,
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, TrustAnchor, UnixTime},
};
use webpki::{EndEntityCert, KeyUsage, RawPublicKeyEntity, VerifiedPath};

use super::{
    Error, certificates,
    x509::{Certificate, Usage},
};

/// Signatures that are verified for one certificate at most. The other side chooses how many there are to try.
const SIGNATURES_MAX: usize = 32;

/// The error for a certificate whose signatures are good, but whose chain has an authority that does not count.
#[derive(Debug, thiserror::Error)]
#[error("{}", UnusableAuthority::TEXT)]
pub(super) struct UnusableAuthority;

impl UnusableAuthority {
    pub(super) const TEXT: &str = "a CA of the peer's certificate has expired, is not valid yet, or may not sign it";
}

/// The certificates in a file.
#[derive(Debug)]
pub(super) struct TrustedCertificates {
    certificates: Vec<CertificateDer<'static>>,
    /// The certificates that may sign others.
    authorities: Vec<CertificateDer<'static>>,
    /// The trust anchor of each of the `authorities`, for the library that verifies chains.
    anchors: Vec<TrustAnchor<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustedCertificates {
    pub(super) fn read(path: &Path, provider: &CryptoProvider) -> Result<TrustedCertificates, Error> {
        Ok(TrustedCertificates::new(certificates::certificates(path)?, provider))
    }

    /// The certificates that the operating system trusts.
    pub(super) fn system(provider: &CryptoProvider) -> Result<TrustedCertificates, Error> {
        let found = rustls_native_certs::load_native_certs().certs;
        if found.is_empty() { Err(Error::NoAuthorities) } else { Ok(TrustedCertificates::new(found, provider)) }
    }

    fn new(certificates: Vec<CertificateDer<'static>>, provider: &CryptoProvider) -> TrustedCertificates {
        let algorithms = provider.signature_verification_algorithms;
        let authorities = certificates.iter().filter(|der| Certificate::read(der).is_some_and(|read| read.may_sign()));
        let (anchors, authorities) = authorities
            .filter_map(|der| Some((webpki::anchor_from_trusted_cert(der).ok()?.to_owned(), der.clone())))
            .unzip();
        TrustedCertificates { certificates, authorities, anchors, algorithms }
    }

    pub(super) fn algorithms(&self) -> WebPkiSupportedAlgorithms {
        self.algorithms
    }

    /// The subjects of the certificates. Clients use them to choose the certificate that they send.
    pub(super) fn subjects(&self) -> Vec<DistinguishedName> {
        let read = self.certificates.iter().filter_map(Certificate::read);
        read.map(|certificate| DistinguishedName::in_sequence(certificate.subject)).collect()
    }

    /// Verifies a certificate by Go's rules.
    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        use CertificateError as E;
        let Err(refused) = self.verify_with_library(leaf, intermediates, usage, now) else { return Ok(()) };
        let is_about_shape = match &refused {
            E::UnknownIssuer | E::InvalidPurposeContext { .. } => true,
            E::Other(other) => matches!(
                other.0.downcast_ref(),
                Some(
                    webpki::Error::CaUsedAsEndEntity
                        | webpki::Error::UnsupportedCertVersion
                        | webpki::Error::UnsupportedCriticalExtension
                )
            ),
            _ => false,
        };
        if !is_about_shape && !self.certificates.contains(leaf) {
            return Err(refused);
        }
        let certificate = Certificate::read(leaf).ok_or(E::BadEncoding)?;
        if !certificate.is_current(now) {
            let is_early = i64::try_from(now.as_secs()).is_ok_and(|now| now < certificate.validity.0);
            return Err(if is_early { E::NotValidYet } else { E::Expired });
        }
        if !certificate.allows(usage) {
            // The library's own error also names the purposes that the certificate has.
            let is_told = matches!(refused, E::InvalidPurposeContext { .. });
            return Err(if is_told { refused } else { E::InvalidPurpose });
        }
        if !certificate.is_understood() {
            return Err(E::UnhandledCriticalExtension);
        }
        let intermediates = intermediates.iter().filter_map(Certificate::read);
        let intermediates = intermediates.filter(Certificate::may_be_intermediate).collect();
        let mut search = PathSearch { trusted: self, intermediates, usage, now, signatures: SIGNATURES_MAX };
        let is_trusted = self.certificates.contains(leaf) || search.leads_to_trusted(&certificate, 0);
        if is_trusted { Ok(()) } else { Err(E::UnknownIssuer) }
    }

    /// Lets the library search for a chain in which Go accepts every authority.
    fn verify_with_library(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let has_unusable_authority = Cell::new(false);
        let check_path = |path: &VerifiedPath<'_>| {
            let may_sign = |der: CertificateDer<'_>| Certificate::read(&der).is_some_and(|ca| ca.may_be_intermediate());
            let below = path.intermediate_certificates().count();
            // A renewed CA has the same anchor as its predecessor.
            let roots = self.anchors.iter().zip(&self.authorities).filter(|(anchor, _)| *anchor == path.anchor());
            let is_allowed = path.intermediate_certificates().all(|intermediate| may_sign(intermediate.der()))
                && (roots.filter_map(|(_, der)| Certificate::read(der)))
                    .any(|root| root.allows(usage) && root.is_current(now) && root.allows_below(below));
            has_unusable_authority.set(!is_allowed);
            if is_allowed { Ok(()) } else { Err(webpki::Error::UnknownIssuer) }
        };
        let key_usage = match usage {
            Usage::Server => KeyUsage::server_auth(),
            Usage::Client => KeyUsage::client_auth(),
        };
        let verified = EndEntityCert::try_from(leaf).and_then(|leaf| {
            let algorithms = self.algorithms.all;
            leaf.verify_for_usage(algorithms, &self.anchors, intermediates, now, key_usage, None, Some(&check_path))
                .map(drop)
        });
        verified.map_err(|error| match has_unusable_authority.get() {
            true => CertificateError::Other(OtherError(Arc::new(UnusableAuthority))),
            false => certificate_error(error),
        })
    }
}

/// Converts the library's error. The result decides which alert the other side gets, and which advice the log has.
fn certificate_error(error: webpki::Error) -> CertificateError {
    use webpki::Error as E;
    let purpose = |oid: Vec<usize>| match &oid[..] {
        KeyUsage::CLIENT_AUTH_REPR => ExtendedKeyPurpose::ClientAuth,
        KeyUsage::SERVER_AUTH_REPR => ExtendedKeyPurpose::ServerAuth,
        _ => ExtendedKeyPurpose::Other(oid),
    };
    match error {
        E::BadDer | E::BadDerTime | E::TrailingData(_) => CertificateError::BadEncoding,
        E::CertNotValidYet { time, not_before } => CertificateError::NotValidYetContext { time, not_before },
        E::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        E::InvalidCertValidity => CertificateError::Expired,
        E::UnknownIssuer => CertificateError::UnknownIssuer,
        E::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        E::UnsupportedSignatureAlgorithmContext(context) => CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: context.signature_algorithm_id,
            // A message would list them as hundreds of numbers.
            supported_algorithms: Vec::new(),
        },
        E::RequiredEkuNotFoundContext(context) => CertificateError::InvalidPurposeContext {
            required: purpose(context.required.oid_values().collect()),
            presented: context.present.into_iter().map(purpose).collect(),
        },
        error => CertificateError::Other(OtherError(Arc::new(error))),
    }
}

/// Searches for a chain of signatures from a certificate to a trusted one.
struct PathSearch<'a> {
    trusted: &'a TrustedCertificates,
    /// The authorities that were sent with the leaf.
    intermediates: Vec<Certificate<'a>>,
    usage: Usage,
    now: UnixTime,
    /// The number of signatures that may still be verified.
    signatures: usize,
}

impl PathSearch<'_> {
    /// Returns true if a trusted certificate signed this one, directly or through intermediates. `below` is the number
    /// of authorities between the signer of this certificate and the leaf.
    fn leads_to_trusted(&mut self, certificate: &Certificate<'_>, below: usize) -> bool {
        let trusted = self.trusted;
        if trusted
            .certificates
            .iter()
            .filter_map(Certificate::read)
            .any(|signer| self.signed(&signer, certificate, below))
        {
            return true;
        }
        (0..self.intermediates.len()).any(|at| {
            let signer = self.intermediates.swap_remove(at);
            let leads = self.signed(&signer, certificate, below) && self.leads_to_trusted(&signer, below + 1);
            self.intermediates.push(signer);
            let last = self.intermediates.len() - 1;
            self.intermediates.swap(at, last);
            leads
        })
    }

    fn signed(&mut self, signer: &Certificate<'_>, certificate: &Certificate<'_>, below: usize) -> bool {
        let may_have = signer.subject == certificate.issuer
            && signer.may_sign()
            && signer.allows_below(below)
            && signer.allows(self.usage)
            && signer.is_understood()
            && signer.is_current(self.now)
            && self.signatures > 0;
        if may_have {
            self.signatures -= 1;
        }
        may_have && signer.signed(certificate, self.trusted.algorithms.all)
    }
}

/// Verifies the signature in a handshake. The certificate may have any version.
pub(super) fn verify_handshake(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    is_tls13: bool,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let certificate = Certificate::read(certificate).ok_or(CertificateError::BadEncoding)?;
    let key = certificate.public_key_info();
    if is_tls13 {
        return verify_tls13_signature_with_raw_key(message, &key, signed, algorithms);
    }
    let of_scheme = algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
    let (_, candidates) = of_scheme.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
    // In TLS 1.2, the signature scheme does not determine the curve of the key, so each candidate is tried.
    let is_good =
        candidates.iter().any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok());
    if is_good { Ok(HandshakeSignatureValid::assertion()) } else { Err(CertificateError::BadSignature.into()) }
}
