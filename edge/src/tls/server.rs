//! Accepts TLS connections.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    ServerConfig,
    crypto::CryptoProvider,
    server::{NoServerSessionStorage, WebPkiClientVerifier},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use super::{
    Error, KeyPair, Protocol, TlsPeer, certificates,
    identity::{self, AllowedCertificates},
    reload::ReloadedFromFiles,
    revocation::RevokedCertificates,
    trust::TrustedCertificates,
    verify::ClientVerifier,
};

/// The TLS settings of a listener.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// The certificate of the server.
    pub identity: KeyPair,
    /// The authorities that must have signed the clients' certificates. With `None`, clients need no certificate.
    pub client_authorities: Option<PathBuf>,
    /// Revocation lists. A client is refused if its certificate, or an intermediate one that it sends, is in a list of
    /// that certificate's issuer.
    pub revoked: Option<PathBuf>,
    /// The certificates that are accepted, among the signed ones.
    pub allowed: AllowedCertificates,
    /// True if a client's certificate must be valid for the client's address, as etcd's members require of each other.
    pub check_address: bool,
    /// TLS versions and cipher suites.
    pub protocol: Protocol,
    /// The ALPN names of the supported protocols, in order of preference. A client without ALPN is accepted.
    pub speaks: Vec<&'static str>,
}

impl ServerOptions {
    /// Settings with a server certificate and without client certificates.
    pub fn new(identity: KeyPair) -> ServerOptions {
        ServerOptions {
            identity,
            client_authorities: None,
            revoked: None,
            allowed: AllowedCertificates::Any,
            check_address: false,
            protocol: Protocol::default(),
            speaks: super::HTTP.to_vec(),
        }
    }

    fn paths(&self) -> Vec<PathBuf> {
        let identity = [&self.identity.certificate, &self.identity.key];
        identity.into_iter().chain(&self.client_authorities).chain(&self.revoked).cloned().collect()
    }

    fn build(&self) -> Result<ServerConfig, Error> {
        let provider = self.protocol.provider()?;
        let builder =
            ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(&self.protocol.versions())?;
        let identity = certificates::key_pair(&self.identity, &provider)?;
        let mut config = match &self.client_authorities {
            None => builder.with_no_client_auth().with_cert_resolver(identity),
            Some(authorities) => {
                let verifier = self.client_verifier(authorities, &provider)?;
                let mut config = builder.with_client_cert_verifier(Arc::new(verifier)).with_cert_resolver(identity);
                // A resumed session skips the verification, but the client's certificate may have expired since then.
                config.session_storage = Arc::new(NoServerSessionStorage {});
                config.send_tls13_tickets = 0;
                config
            }
        };
        config.alpn_protocols = self.speaks.iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(config)
    }

    fn client_verifier(&self, authorities: &Path, provider: &Arc<CryptoProvider>) -> Result<ClientVerifier, Error> {
        let trusted = TrustedCertificates::read(authorities, provider)?;
        let revoked = self.revoked.as_deref().map(RevokedCertificates::read).transpose()?.unwrap_or_default();
        let mut signed = None;
        if let Some(roots) = trusted.authorities() {
            let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
            let unusable = |reason| certificates::unusable(authorities, "the CA certificates", reason);
            signed = Some(verifier.build().map_err(unusable)?);
        }
        Ok(ClientVerifier { hints: trusted.subjects(), trusted, signed, revoked, allowed: self.allowed.clone() })
    }
}

/// Accepts TLS connections. Cheap to clone.
#[derive(Clone)]
pub struct Acceptor {
    config: Arc<ReloadedFromFiles<ServerConfig>>,
    check_address: bool,
}

impl Acceptor {
    /// Creates an acceptor. It reads the files once, so that errors are reported at start.
    pub fn new(options: ServerOptions) -> Result<Acceptor, Error> {
        let check_address = options.check_address;
        let config = ReloadedFromFiles::new(options.paths(), move || options.build())?;
        Ok(Acceptor { config: Arc::new(config), check_address })
    }

    /// Performs the handshake. The caller must set a timeout.
    pub async fn accept<S>(&self, stream: S, from: SocketAddr) -> io::Result<(TlsStream<S>, TlsPeer)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = TlsAcceptor::from(self.config.get()).accept(stream).await.map_err(super::with_advice)?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first()).cloned();
        if let Some(certificate) = &certificate
            && self.check_address
            && !identity::is_valid_for_address(certificate, from.ip()).await
        {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!("the certificate is not valid for the peer's address {}", from.ip()),
            ));
        }
        let common_name = certificate.as_ref().and_then(identity::common_name);
        Ok((stream, TlsPeer { common_name }))
    }
}
