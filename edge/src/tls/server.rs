//! Accepts TLS connections.

use std::{io, net::SocketAddr, path::PathBuf, sync::Arc};

use rustls::{
    NamedGroup, ServerConfig,
    crypto::CryptoProvider,
    server::{self, ClientHello, NoServerSessionStorage, ResolvesServerCert},
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};

use super::{
    Error, KeyPair, Protocol, TlsPeer,
    address_check::{AddressCheck, ReverseLookup},
    certificates,
    identity::{self, AllowedCertificates},
    reload::{Reload, ReloadedFromFiles},
    revocation::{RevocationLists, RevokedCertificates},
    trust::TrustedCertificates,
    verify::ClientVerifier,
};

/// The authorities that must have signed the certificates of clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientVerification {
    /// Clients need no certificate.
    None,
    /// One of the authorities in this file.
    Authorities(PathBuf),
    /// One of the authorities that the operating system trusts.
    System,
}

/// The TLS settings of a listener.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// The certificate of the server.
    pub identity: KeyPair,
    /// The authorities that must have signed the clients' certificates.
    pub verify: ClientVerification,
    /// Revocation lists. A client is refused if its certificate, or an intermediate one that it sends, is in a list of
    /// that certificate's issuer.
    pub revoked: Option<PathBuf>,
    /// The certificates that are accepted, among the signed ones.
    pub allowed: AllowedCertificates,
    /// Set if a client's certificate must be valid for the client's address, as etcd's members require of each other.
    pub check_address: Option<ReverseLookup>,
    /// TLS versions and cipher suites.
    pub protocol: Protocol,
    /// The ALPN names of the supported protocols, in order of preference. A client without ALPN is accepted.
    pub alpn: Vec<&'static str>,
}

impl ServerOptions {
    /// Settings with a server certificate and without client certificates.
    pub fn new(identity: KeyPair) -> ServerOptions {
        ServerOptions {
            identity,
            verify: ClientVerification::None,
            revoked: None,
            allowed: AllowedCertificates::Any,
            check_address: None,
            protocol: Protocol::default(),
            alpn: super::HTTP.to_vec(),
        }
    }

    fn paths(&self) -> Vec<PathBuf> {
        let identity = [&self.identity.certificate, &self.identity.key];
        let authorities = if let ClientVerification::Authorities(path) = &self.verify { Some(path) } else { None };
        identity.into_iter().chain(authorities).cloned().collect()
    }

    /// Reads the revocation lists. They are reloaded on their own, so that no other file can delay a revocation.
    fn revocation_lists(&self) -> Result<Option<RevocationLists>, Error> {
        let Some(path) = self.revoked.clone().filter(|_| self.verify != ClientVerification::None) else {
            return Ok(None);
        };
        Ok(Some(Arc::new(ReloadedFromFiles::new(vec![path.clone()], move |_| RevokedCertificates::read(&path))?)))
    }

    fn build(
        &self,
        revoked: Option<RevocationLists>,
        reload: &mut Reload<ServerConfigs>,
    ) -> Result<ServerConfigs, Error> {
        let provider = self.protocol.provider()?;
        let identity = reload.or_previous(certificates::key_pair(&self.identity, &provider), |old| &old.identity)?;
        reload.warn_about(&self.identity.certificate);
        let verifier = reload.or_previous(self.client_verifier(&provider, revoked), |old| &old.verifier)?;
        let resolver: Arc<dyn ResolvesServerCert> = Arc::new(SingleCertAndKey::from(Arc::clone(&identity)));
        let mut fast = CryptoProvider::clone(&provider);
        fast.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        Ok(ServerConfigs {
            without_p384: self.config(Arc::new(fast), Arc::clone(&resolver), verifier.clone())?,
            with_p384: self.config(provider, resolver, verifier.clone())?,
            identity,
            verifier,
        })
    }

    fn config(
        &self,
        provider: Arc<CryptoProvider>,
        identity: Arc<dyn ResolvesServerCert>,
        verifier: Option<Arc<ClientVerifier>>,
    ) -> Result<Arc<ServerConfig>, Error> {
        let builder =
            ServerConfig::builder_with_provider(provider).with_protocol_versions(&self.protocol.versions())?;
        let mut config = match verifier {
            None => builder.with_no_client_auth().with_cert_resolver(identity),
            Some(verifier) => {
                let mut config = builder.with_client_cert_verifier(verifier).with_cert_resolver(identity);
                // A resumed session skips the verification, but the client's certificate may have expired since then.
                config.session_storage = Arc::new(NoServerSessionStorage {});
                config.send_tls13_tickets = 0;
                config
            }
        };
        config.alpn_protocols = self.alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(Arc::new(config))
    }

    fn client_verifier(
        &self,
        provider: &Arc<CryptoProvider>,
        revoked: Option<RevocationLists>,
    ) -> Result<Option<Arc<ClientVerifier>>, Error> {
        let (hints, trusted) = match &self.verify {
            ClientVerification::None => return Ok(None),
            ClientVerification::Authorities(path) => {
                let trusted = TrustedCertificates::read(path, provider)?;
                (trusted.subjects(), trusted)
            }
            // The system has too many authorities to name them in each handshake.
            ClientVerification::System => (Vec::new(), TrustedCertificates::system(provider)?),
        };
        Ok(Some(Arc::new(ClientVerifier { hints, trusted, revoked, allowed: self.allowed.clone() })))
    }
}

/// The library's settings, for two kinds of client.
///
/// The library chooses P-384 over X25519 and P-256 whenever a client knows it. Most clients send a key share for one of
/// the others, so each handshake would take another round trip and slower arithmetic.
struct ServerConfigs {
    without_p384: Arc<ServerConfig>,
    with_p384: Arc<ServerConfig>,
    identity: Arc<CertifiedKey>,
    verifier: Option<Arc<ClientVerifier>>,
}

impl ServerConfigs {
    /// Returns the settings with P-384 only if the client prefers it to the faster curves.
    fn for_client(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        let curves = [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1];
        let preferred = hello.named_groups().unwrap_or_default().iter().find(|group| curves.contains(group));
        Arc::clone(if preferred == Some(&NamedGroup::secp384r1) { &self.with_p384 } else { &self.without_p384 })
    }
}

/// Accepts TLS connections. Cheap to clone.
#[derive(Clone)]
pub struct Acceptor {
    config: Arc<ReloadedFromFiles<ServerConfigs>>,
    revoked: Option<RevocationLists>,
    check_address: Option<AddressCheck>,
}

impl Acceptor {
    /// Creates an acceptor. It reads the files once, so that errors are reported at start.
    pub fn new(options: ServerOptions) -> Result<Acceptor, Error> {
        let (check_address, revoked) = (options.check_address.map(AddressCheck::new), options.revocation_lists()?);
        let lists = revoked.clone();
        let config = ReloadedFromFiles::new(options.paths(), move |reload| options.build(lists.clone(), reload))?;
        Ok(Acceptor { config: Arc::new(config), revoked, check_address })
    }

    /// Performs the handshake. The caller must set a timeout.
    pub async fn accept<S>(&self, stream: S, from: SocketAddr) -> io::Result<(TlsStream<S>, TlsPeer)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        // The verifier cannot wait for files, so the revocation lists are brought up to date here.
        if let Some(lists) = &self.revoked {
            lists.current().await;
        }
        let configs = self.config.current().await;
        let start = LazyConfigAcceptor::new(server::Acceptor::default(), stream).await.map_err(super::with_advice)?;
        let config = configs.for_client(&start.client_hello());
        let stream = start.into_stream(config).await.map_err(super::with_advice)?;
        // A slow client may have been revoked during its handshake.
        if let Some(lists) = &self.revoked {
            let (revoked, chain) = (lists.current().await, stream.get_ref().1.peer_certificates().unwrap_or_default());
            let checked = chain.iter().try_for_each(|certificate| revoked.check(certificate));
            checked.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, rustls::Error::from(error)))?;
        }
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first()).cloned();
        if let Some(certificate) = &certificate
            && let Some(check) = &self.check_address
            && !check.allows(certificate, from.ip()).await
        {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!("the certificate is not valid for the peer's address {}; check its names in DNS", from.ip()),
            ));
        }
        let common_name = certificate.as_ref().and_then(identity::common_name);
        Ok((stream, TlsPeer { common_name }))
    }
}
