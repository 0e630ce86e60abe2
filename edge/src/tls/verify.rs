//! Verifies the certificate of the other side. The TLS library decides first. If it refuses a certificate that Go
//! accepts, Go's rules apply.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use webpki::EndEntityCert;

use super::{
    identity::AllowedCertificates,
    revocation::RevocationLists,
    trust::{TrustedCertificates, verify_handshake},
    x509::Usage,
};

/// Implements the methods for handshake signatures, which are the same in all verifiers.
macro_rules! handshake_signatures {
    ($algorithms:expr) => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            verify_handshake(message, certificate, signed, false, &$algorithms(self))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            verify_handshake(message, certificate, signed, true, &$algorithms(self))
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            $algorithms(self).supported_schemes()
        }
    };
}

/// Accepts clients with a trusted certificate that is not revoked, and that `allowed` accepts.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) trusted: TrustedCertificates,
    /// The TLS library's verifier; `None` if no trusted certificate may sign others.
    pub(super) signed: Option<Arc<dyn ClientCertVerifier>>,
    pub(super) revoked: Option<RevocationLists>,
    pub(super) allowed: AllowedCertificates,
    /// The subjects of the trusted certificates.
    pub(super) hints: Vec<DistinguishedName>,
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = match &self.signed {
            Some(signed) => signed.verify_client_cert(leaf, intermediates, now).map(drop),
            None => Err(CertificateError::UnknownIssuer.into()),
        };
        verified.or_else(|refused| self.trusted.verify_as_go(refused, leaf, intermediates, Usage::Client, now))?;
        if let Some(revoked) = self.revoked.as_ref().map(|lists| lists.last()) {
            intermediates.iter().chain([leaf]).try_for_each(|certificate| revoked.check(certificate))?;
        }
        if self.allowed.allows(leaf) {
            Ok(ClientCertVerified::assertion())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }

    handshake_signatures!(|verifier: &ClientVerifier| verifier.trusted.algorithms());
}

/// Accepts servers with a trusted certificate that is valid for their name.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub(super) trusted: TrustedCertificates,
    /// The TLS library's verifier; `None` if no trusted certificate may sign others.
    pub(super) signed: Option<Arc<WebPkiServerVerifier>>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verified = match &self.signed {
            Some(signed) => signed.verify_server_cert(leaf, intermediates, server_name, ocsp_response, now),
            None => Err(CertificateError::UnknownIssuer.into()),
        };
        verified.or_else(|refused| {
            self.trusted.verify_as_go(refused, leaf, intermediates, Usage::Server, now)?;
            let read = EndEntityCert::try_from(leaf).map_err(|error| match error {
                webpki::Error::UnsupportedCriticalExtension => CertificateError::UnhandledCriticalExtension,
                // The certificate's version has no subject alternative names.
                _ => CertificateError::NotValidForName,
            })?;
            read.verify_is_valid_for_subject_name(server_name).map_err(|_| CertificateError::NotValidForName)?;
            Ok(ServerCertVerified::assertion())
        })
    }

    handshake_signatures!(|verifier: &ServerVerifier| verifier.trusted.algorithms());
}

/// Accepts any server, because the operator has turned verification off.
#[derive(Debug)]
pub(super) struct AnyServer(pub(super) WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    handshake_signatures!(|verifier: &AnyServer| verifier.0);
}
