//! Makes TLS connections.

use std::{io, path::PathBuf, sync::Arc};

use rustls::{
    ClientConfig,
    client::danger::ServerCertVerifier,
    crypto::CryptoProvider,
    pki_types::ServerName,
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    AllowedCertificates, Error, KeyPair, Protocol, certificates,
    identity::common_name,
    reload::{Reload, ReloadedFromFiles},
    revocation::RevokedCertificates,
    trust::TrustedCertificates,
    verify::{AnyServer, ServerVerifier},
};

/// How to verify the server's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerVerification {
    /// With the authorities that this machine trusts.
    System,
    /// With the authorities in a file.
    Authorities(PathBuf),
    /// No verification. Any server that responds can read and change all data. The traffic is still encrypted.
    InsecureSkip,
}

/// The TLS settings for outgoing connections.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// How to verify the server's certificate.
    pub verify: ServerVerification,
    /// The client certificate, which is sent if the server asks for one.
    pub identity: Option<KeyPair>,
    /// The name that the server's certificate must have; `None` means the host of the server's address.
    pub server_name: Option<String>,
    /// The domain under which DNS has named the server. Its certificate must be valid for this domain, or for its host
    /// if that lies in the domain. Otherwise, a forged DNS response could name any host with a certificate.
    /// The system's CAs also sign for mere web servers in the domain, so a certificate of theirs must name the domain.
    pub discovery_domain: Option<String>,
    /// TLS versions and cipher suites.
    pub protocol: Protocol,
    /// The ALPN names of the supported protocols.
    pub alpn: Vec<&'static str>,
}

impl ClientOptions {
    /// Returns the options of a client that offers one protocol, and expects the host's name in the certificate.
    pub fn new(verify: ServerVerification, identity: Option<KeyPair>, alpn: &'static str) -> ClientOptions {
        let protocol = Protocol::default();
        ClientOptions { verify, identity, server_name: None, discovery_domain: None, protocol, alpn: vec![alpn] }
    }

    /// The name that replaces the host of the server's address in handshakes, if there is one.
    pub(super) fn fixed_name(&self) -> Option<&str> {
        let has_own_authorities = matches!(self.verify, ServerVerification::Authorities(_));
        self.server_name.as_deref().or(self.discovery_domain.as_deref().filter(|_| !has_own_authorities))
    }

    fn paths(&self) -> Vec<PathBuf> {
        let authorities = match &self.verify {
            ServerVerification::Authorities(path) => Some(path),
            ServerVerification::System | ServerVerification::InsecureSkip => None,
        };
        let identity = self.identity.iter().flat_map(|pair| [&pair.certificate, &pair.key]);
        authorities.into_iter().chain(identity).cloned().collect()
    }

    fn build(&self, restrictions: &Restrictions, reload: &mut Reload<LoadedClient>) -> Result<LoadedClient, Error> {
        let provider = self.protocol.provider()?;
        let builder =
            ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&self.protocol.versions())?;
        let trusted = reload.or_previous(self.read_trusted(&provider), |old| &old.trusted)?;
        let revoked = restrictions.revoked.as_deref().map(RevokedCertificates::read).transpose();
        let revoked = reload.or_previous(revoked.map(|read| Arc::new(read.unwrap_or_default())), |old| &old.revoked)?;
        let verifier: Arc<dyn ServerCertVerifier> = match trusted.clone() {
            None => Arc::new(AnyServer(provider.signature_verification_algorithms)),
            Some(trusted) => Arc::new(ServerVerifier {
                trusted,
                revoked: Arc::clone(&revoked),
                allowed: restrictions.servers.clone(),
                discovery_domain: self.discovery_domain.clone(),
            }),
        };
        let identity = reload.or_previous(self.read_identity(&provider, restrictions), |old| &old.identity)?;
        self.identity.iter().for_each(|pair| reload.warn_about(&pair.certificate));
        let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
        let mut config = match identity.clone() {
            None => builder.with_no_client_auth(),
            Some(pair) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair))),
        };
        config.alpn_protocols = self.alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(LoadedClient { config: Arc::new(config), trusted, revoked, identity })
    }

    /// Returns `None` if servers are not verified.
    fn read_trusted(&self, provider: &CryptoProvider) -> Result<Option<Arc<TrustedCertificates>>, Error> {
        Ok(Some(Arc::new(match &self.verify {
            ServerVerification::InsecureSkip => return Ok(None),
            ServerVerification::Authorities(path) => TrustedCertificates::read(path, provider)?,
            ServerVerification::System => TrustedCertificates::system(provider)?,
        })))
    }

    fn read_identity(
        &self,
        provider: &CryptoProvider,
        restrictions: &Restrictions,
    ) -> Result<Option<Arc<CertifiedKey>>, Error> {
        let Some(files) = &self.identity else { return Ok(None) };
        let pair = certificates::key_pair(files, provider)?;
        if restrictions.is_anonymous
            && let Some(name) = pair.cert.first().and_then(common_name)
        {
            let reason = format!("it has the common name {name:?}, so all calls without a token would be that user's");
            return Err(certificates::unusable(&files.certificate, "the certificate", reason));
        }
        Ok(Some(pair))
    }
}

/// Demands on certificates, besides their validity.
struct Restrictions {
    servers: AllowedCertificates,
    /// The revocation lists for servers.
    revoked: Option<PathBuf>,
    /// True if the client's own certificate must have no common name.
    is_anonymous: bool,
}

/// The library's settings, and the parts of them that come from files.
struct LoadedClient {
    config: Arc<ClientConfig>,
    trusted: Option<Arc<TrustedCertificates>>,
    revoked: Arc<RevokedCertificates>,
    identity: Option<Arc<CertifiedKey>>,
}

/// Makes TLS connections. Cheap to clone.
#[derive(Clone)]
pub struct Connector {
    loaded: Arc<ReloadedFromFiles<LoadedClient>>,
    server_name: Option<ServerName<'static>>,
}

impl Connector {
    /// Creates a connector. It reads the files once, so that errors are reported at start.
    pub fn new(options: ClientOptions) -> Result<Connector, Error> {
        Connector::restricted(options, AllowedCertificates::Any, None)
    }

    /// Like [`Connector::new`], for servers whose verified certificate must also be among the `allowed` ones, and
    /// in none of the lists in the file `revoked`.
    pub fn restricted(
        options: ClientOptions,
        allowed: AllowedCertificates,
        revoked: Option<PathBuf>,
    ) -> Result<Connector, Error> {
        Connector::load(options, Restrictions { servers: allowed, revoked, is_anonymous: false })
    }

    /// Like [`Connector::new`], but never presents a certificate with a common name, not even a renewed one. A server
    /// would take that name as the user of calls that are forwarded for others.
    pub fn anonymous(options: ClientOptions) -> Result<Connector, Error> {
        Connector::load(options, Restrictions { servers: AllowedCertificates::Any, revoked: None, is_anonymous: true })
    }

    fn load(options: ClientOptions, restrictions: Restrictions) -> Result<Connector, Error> {
        let server_name = options.fixed_name().map(server_name).transpose()?;
        let paths = options.paths().into_iter().chain(restrictions.revoked.clone()).collect();
        let loaded = ReloadedFromFiles::new(paths, move |reload| options.build(&restrictions, reload))?;
        Ok(Connector { loaded: Arc::new(loaded), server_name })
    }

    /// Performs the handshake with `host`. The caller must set a timeout.
    pub async fn connect<S>(&self, stream: S, host: &str) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None => server_name(host).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?,
        };
        let config = Arc::clone(&self.loaded.current().await.config);
        TlsConnector::from(config).connect(name, stream).await.map_err(super::with_advice)
    }
}

fn server_name(host: &str) -> Result<ServerName<'static>, Error> {
    // An IPv6 address has brackets in a URL. It may also have a zone, which certificates do not name.
    let bare = host.strip_circumfix('[', ']').unwrap_or(host);
    let bare = bare.split_once('%').map_or(bare, |(address, _)| address);
    ServerName::try_from(bare.to_owned()).map_err(|_| Error::ServerName(host.to_owned()))
}
