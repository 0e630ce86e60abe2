//! The verifiers that the TLS library calls for the certificate of the other side.

use std::{net::IpAddr, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};

use super::{
    identity::{AllowedCertificates, is_valid_for_name},
    revocation::{RevocationLists, RevokedCertificates},
    trust::{TrustedCertificates, verify_handshake},
    x509::{Certificate, Usage},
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
        self.trusted.verify(leaf, intermediates, Usage::Client, now)?;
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

/// Accepts servers with a trusted certificate that is valid for their name and not revoked, and that `allowed` accepts.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub(super) trusted: Arc<TrustedCertificates>,
    pub(super) revoked: Arc<RevokedCertificates>,
    pub(super) allowed: AllowedCertificates,
    /// See [`super::ClientOptions::discovery_domain`].
    pub(super) discovery_domain: Option<String>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.trusted.verify(leaf, intermediates, Usage::Server, now)?;
        intermediates.iter().chain([leaf]).try_for_each(|certificate| self.revoked.check(certificate))?;
        if !self.allowed.allows(leaf) {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        let host = server_name.to_str();
        let host = host.trim_end_matches('.');
        let domain = self.discovery_domain.as_ref().map(|name| name.trim_end_matches('.'));
        let is_outside =
            |domain: &&str| !host.to_ascii_lowercase().ends_with(&format!(".{}", domain.to_ascii_lowercase()));
        let expected = domain.filter(is_outside).unwrap_or(host);
        if [expected].into_iter().chain(domain).any(|name| is_valid_for_name(leaf, name)) {
            return Ok(ServerCertVerified::assertion());
        }
        let read = Certificate::read(leaf).ok_or(CertificateError::BadEncoding)?;
        let hosts = read.hosts().map(|host| match host.parse::<IpAddr>() {
            Ok(_) => format!("DNS:{host} (an address must be listed as IP:{host})"),
            Err(_) => host.escape_debug().to_string(),
        });
        let presented = hosts.chain(read.addresses().map(|address| address.to_string())).collect();
        let expected = ServerName::try_from(expected).as_ref().unwrap_or(server_name).to_owned();
        Err(CertificateError::NotValidForNameContext { expected, presented }.into())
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
