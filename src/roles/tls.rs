//! Creates TLS acceptors and connectors from the flags.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context as _;
use forebay_edge::{
    dns::Resolver,
    tls::{
        Acceptor, AllowedCertificates, ClientOptions, ClientVerification, Connector, KeyPair, Protocol, ReverseLookup,
        ServerOptions, ServerVerification, Version, self_signed, warnings,
    },
};
use forebay_gateway::upstream::{self, PlainConnector, TlsConnector};
use forebay_storage::{data_dir::LockedDataDir, disk::OsDisk};

use crate::{
    doctor::certificate_files::CertificateFiles,
    flags::{
        gateway::GatewayConfig,
        go,
        server_config::{ServerConfig, TlsFiles, TlsVersion},
        url::Url,
    },
};

fn version(version: TlsVersion) -> Version {
    match version {
        TlsVersion::Tls12 => Version::Tls12,
        TlsVersion::Tls13 => Version::Tls13,
    }
}

fn key_pair((certificate, key): (PathBuf, PathBuf)) -> KeyPair {
    KeyPair { certificate, key }
}

fn given_key_pair(files: &TlsFiles) -> Option<KeyPair> {
    files.cert_file.clone().zip(files.key_file.clone()).map(key_pair)
}

fn given_client_key_pair(files: &TlsFiles) -> Option<KeyPair> {
    files.client_cert_file.clone().zip(files.client_key_file.clone()).map(key_pair)
}

fn has_tls_endpoint(config: &GatewayConfig) -> bool {
    config.endpoints.iter().any(|endpoint| go::uses_tls(endpoint))
}

fn allowed_certificates(files: &TlsFiles) -> AllowedCertificates {
    match (&files.allowed_common_names, &files.allowed_hostnames) {
        (names, hosts) if names.is_empty() && hosts.is_empty() => AllowedCertificates::Any,
        (names, hosts) if hosts.is_empty() => AllowedCertificates::CommonNames(names.clone()),
        (_, hosts) => AllowedCertificates::Hostnames(hosts.clone()),
    }
}

fn client_verification(files: &TlsFiles) -> ClientVerification {
    match &files.trusted_ca_file {
        Some(authorities) => ClientVerification::Authorities(authorities.clone()),
        // With a self-signed certificate, etcd ignores the flag.
        None if files.client_cert_auth && files.cert_file.is_some() => ClientVerification::System,
        None => ClientVerification::None,
    }
}

/// Returns true if clients of one of these URLs must show a certificate.
pub(super) fn verifies_clients<'a>(files: &TlsFiles, urls: impl IntoIterator<Item = &'a Url>) -> bool {
    urls.into_iter().any(Url::is_tls) && !matches!(client_verification(files), ClientVerification::None)
}

/// Returns the file with the revocation lists, if it is used and can be read more than once.
fn revocation_lists(files: &TlsFiles) -> Option<PathBuf> {
    files.crl_file.clone().filter(|path| client_verification(files) != ClientVerification::None && path.is_file())
}

fn server_options(files: &TlsFiles, identity: KeyPair, protocol: Protocol) -> ServerOptions {
    let (verify, allowed) = (client_verification(files), allowed_certificates(files));
    ServerOptions { verify, revoked: files.crl_file.clone(), allowed, protocol, ..ServerOptions::new(identity) }
}

fn acceptor(files: &TlsFiles, identity: KeyPair, protocol: Protocol) -> anyhow::Result<Acceptor> {
    Acceptor::new(server_options(files, identity, protocol)).context("cannot set up TLS for clients")
}

/// Returns a self-signed certificate for these addresses. It is stored where etcd stores its own.
fn self_signed_key_pair(data_dir: &Path, side: &str, urls: &[Url], years: u64) -> anyhow::Result<KeyPair> {
    let hosts: Vec<String> = urls.iter().filter_map(Url::host).map(str::to_owned).collect();
    let dir = data_dir.join("fixtures").join(side);
    let pair = self_signed(&dir, &hosts, years)?;
    // Members do not verify each other's self-signed certificates.
    if side != "peer" {
        for warning in warnings(&pair.certificate, None).into_iter().flatten() {
            tracing::warn!("{warning}; to get a new one, delete {} and restart", dir.display());
        }
    }
    Ok(pair)
}

/// Returns the certificate for one side of a member. Creates one if `auto_tls` is set.
fn member_identity(config: &ServerConfig, side: &str, files: &TlsFiles, urls: &[Url]) -> anyhow::Result<KeyPair> {
    let prefix = if side == "peer" { "peer-" } else { "" };
    match given_key_pair(files) {
        Some(identity) => Ok(identity),
        None if files.auto_tls => {
            // The lock prevents changes in the data directory of another running member.
            let member = &config.member;
            let _locked = LockedDataDir::lock(Arc::new(OsDisk), &member.snap_path().join("db"), &member.wal_path())?;
            self_signed_key_pair(&member.data_dir, side, urls, config.self_signed_cert_validity_years)
        }
        None => anyhow::bail!(
            "https needs a certificate: give --{prefix}cert-file and --{prefix}key-file, or --{prefix}auto-tls"
        ),
    }
}

fn member_protocol(config: &ServerConfig) -> Protocol {
    Protocol {
        min: version(config.tls_min_version),
        max: config.tls_max_version.map(version),
        cipher_suites: config.cipher_suites.clone(),
    }
}

/// Logs, once each, why other programs may refuse certificates that can be read. Each certificate comes with the CA
/// file that the other side uses, if it is known.
fn warn<'a>(shown: impl IntoIterator<Item = (&'a Option<PathBuf>, Option<&'a Path>)>) {
    let certificates = shown.into_iter().filter_map(|(path, authorities)| Some((path.as_deref()?, authorities)));
    // Unreadable certificates were refused earlier.
    let found: BTreeSet<String> =
        certificates.filter_map(|(path, authorities)| warnings(path, authorities).ok()).flatten().collect();
    for warning in found {
        tracing::warn!("{warning}");
    }
}

/// Sets up TLS for a member: for clients, and for connections between members.
pub(super) fn member(config: &ServerConfig) -> anyhow::Result<(Option<Acceptor>, PeerTls)> {
    let (clients, peers) = (member_clients(config)?, member_peers(config)?);
    let (files, peer_files) = (&config.client_tls, &config.peer_tls);
    let peer_authorities = peer_files.trusted_ca_file.as_deref();
    let shown = [
        clients.is_some().then_some((&files.cert_file, None)),
        peers.connector.is_some().then_some((&peer_files.cert_file, peer_authorities)),
        peers.connector.is_some().then_some((&peer_files.client_cert_file, peer_authorities)),
    ];
    warn(shown.into_iter().flatten());
    Ok((clients, peers))
}

/// Returns the files with the certificates that a member uses.
pub(super) fn member_certificates(config: &ServerConfig) -> CertificateFiles {
    let unused = TlsFiles::default();
    let clients = if member_serves_tls(config) { &config.client_tls } else { &unused };
    let peers = &config.peer_tls;
    CertificateFiles {
        own: [&clients.cert_file, &peers.cert_file, &peers.client_cert_file].into_iter().flatten().cloned().collect(),
        authorities: clients.trusted_ca_file.iter().chain(&peers.trusted_ca_file).cloned().collect(),
        reloaded: [given_key_pair(clients), given_key_pair(peers), given_client_key_pair(peers)]
            .into_iter()
            .flatten()
            .collect(),
        anonymous: None,
        revocation_lists: [clients, peers].into_iter().filter_map(revocation_lists).collect(),
    }
    .without_unreadable()
}

/// Returns the files with the certificates that a gateway uses.
pub(super) fn gateway_certificates(config: &GatewayConfig) -> CertificateFiles {
    let (clients, upstream) = (&config.tls.clients, has_tls_endpoint(config).then_some(&config.tls.upstream));
    let identity = upstream.and_then(|upstream| upstream.identity.clone()).map(key_pair);
    let upstream_ca = upstream.and_then(|upstream| upstream.authorities.as_ref());
    CertificateFiles {
        own: clients.cert_file.iter().chain(identity.iter().map(|pair| &pair.certificate)).cloned().collect(),
        authorities: clients.trusted_ca_file.iter().chain(upstream_ca).cloned().collect(),
        reloaded: given_key_pair(clients).into_iter().chain(identity.clone()).collect(),
        anonymous: identity.filter(|_| !config.tls.upstream.allow_common_name),
        revocation_lists: revocation_lists(clients).into_iter().collect(),
    }
    .without_unreadable()
}

/// TLS between members.
pub(super) struct PeerTls {
    /// For incoming connections.
    pub(super) acceptor: Option<Acceptor>,
    /// For outgoing connections.
    pub(super) connector: Option<Connector>,
}

/// Sets up TLS between members: incoming if the member listens on https, outgoing for peers with https URLs.
fn member_peers(config: &ServerConfig) -> anyhow::Result<PeerTls> {
    let files = &config.peer_tls;
    let listens = config.listen_peer_urls.iter().any(Url::is_tls);
    let has_identity = listens || given_key_pair(files).is_some() || files.auto_tls;
    let has_no_files = !has_identity && files.trusted_ca_file.is_none();
    // A proxy in front of each member may end TLS.
    let listed = config.member.initial_cluster.iter().flat_map(|(_, urls)| urls);
    if has_no_files && !listed.chain(&config.member.advertise_peer_urls).any(|url| url.starts_with("https://")) {
        return Ok(PeerTls { acceptor: None, connector: None });
    }
    let identity =
        has_identity.then(|| member_identity(config, "peer", files, &config.listen_peer_urls)).transpose()?;
    // The peer protocol uses HTTP/1.1.
    let alpn = vec!["http/1.1"];
    let acceptor = match identity.clone().filter(|_| listens) {
        None => None,
        Some(identity) => {
            let mut options = server_options(files, identity, member_protocol(config));
            let names: ReverseLookup = |address| Box::pin(async move { Resolver::system().names(address).await });
            options.check_address = (!files.skip_client_san_verification).then_some(names);
            options.alpn.clone_from(&alpn);
            Some(Acceptor::new(options).context("cannot set up TLS for peers")?)
        }
    };
    let verify = match &files.trusted_ca_file {
        Some(authorities) => ServerVerification::Authorities(authorities.clone()),
        // Self-signed certificates of other members have no CA.
        None if files.auto_tls && files.cert_file.is_none() => ServerVerification::InsecureSkip,
        None => ServerVerification::System,
    };
    let shown = given_client_key_pair(files).or(identity);
    // Without a CA of the cluster's own, any host could have a trusted certificate.
    let discovery = config.discovery.as_ref().filter(|_| files.trusted_ca_file.is_none() && !config.member.has_wal());
    let server_name = discovery.map(|discovery| discovery.domain.clone());
    let options = ClientOptions {
        verify,
        identity: shown,
        server_name,
        discovery_domain: None,
        protocol: member_protocol(config),
        alpn,
    };
    // Raft messages arrive on the connections that a member opens, so the allowed names and the revocation lists apply
    // to these too.
    let revoked = revocation_lists(files).filter(|_| listens);
    let connector = Connector::restricted(options, allowed_certificates(files), revoked);
    let connector = match connector {
        // The system has no CAs. A connection that needs them reports the missing flags.
        Err(_) if has_no_files => None,
        connector => Some(connector.context("cannot set up TLS for connections to peers")?),
    };
    Ok(PeerTls { acceptor, connector })
}

/// Returns true if one of a member's client and metrics ports uses https.
fn member_serves_tls(config: &ServerConfig) -> bool {
    let ports = [&config.listen_client_urls, &config.listen_client_http_urls, &config.listen_metrics_urls];
    ports.into_iter().flatten().any(Url::is_tls)
}

/// Sets up TLS for a member's client and metrics ports, if one of them uses https.
fn member_clients(config: &ServerConfig) -> anyhow::Result<Option<Acceptor>> {
    if !member_serves_tls(config) {
        return Ok(None);
    }
    let urls = [&config.listen_client_urls[..], &config.listen_client_http_urls].concat();
    let identity = member_identity(config, "client", &config.client_tls, &urls)?;
    acceptor(&config.client_tls, identity, member_protocol(config)).map(Some)
}

/// Sets up TLS for a gateway's ports, if one of them uses https.
pub(super) fn gateway_clients(config: &GatewayConfig) -> anyhow::Result<Option<Acceptor>> {
    let tls = &config.tls;
    let (data_dir, years) = &tls.self_signed;
    let urls = || config.listen_client_urls.iter().chain(&config.listen_metrics_urls);
    let identity = match given_key_pair(&tls.clients) {
        Some(identity) => identity,
        None if tls.clients.auto_tls && urls().any(Url::is_tls) => {
            self_signed_key_pair(data_dir, "proxy", &urls().cloned().collect::<Vec<_>>(), *years)?
        }
        None => return Ok(None),
    };
    warn([(&tls.clients.cert_file, None)]);
    let protocol = Protocol {
        min: version(tls.min_version),
        max: tls.max_version.map(version),
        cipher_suites: tls.cipher_suites.clone(),
    };
    acceptor(&tls.clients, identity, protocol).map(Some)
}

/// Returns the TLS settings for the endpoints; `None` if no endpoint uses TLS.
pub(super) fn upstream_options(config: &GatewayConfig) -> anyhow::Result<Option<ClientOptions>> {
    let tls = &config.tls.upstream;
    if !has_tls_endpoint(config) {
        return Ok(None);
    }
    let identity = tls.identity.clone().map(key_pair);
    if let Some(identity) = &identity
        && let Some(name) = identity.common_name()?
    {
        anyhow::ensure!(
            tls.allow_common_name,
            "the certificate {} has the common name {name:?}: an etcd with auth enabled would treat every call \
             without a token as that user's; use a certificate without a common name, or set \
             --allow-cert-common-name if this is intended",
            identity.certificate.display()
        );
        tracing::warn!(
            common_name = name,
            "the client certificate for the upstream has a common name: with auth enabled, every call without a token \
             runs as that user"
        );
    }
    warn([(&identity.as_ref().map(|identity| identity.certificate.clone()), None)]);
    let verify = match (&tls.authorities, tls.insecure_skip_verify) {
        (_, true) => {
            tracing::warn!(
                "--insecure-skip-tls-verify is set: endpoints are not verified, so any server can impersonate them"
            );
            ServerVerification::InsecureSkip
        }
        (Some(authorities), false) => ServerVerification::Authorities(authorities.clone()),
        (None, false) => ServerVerification::System,
    };
    let (server_name, discovery_domain) = (tls.server_name.clone(), tls.discovery_domain.clone());
    Ok(Some(ClientOptions { server_name, discovery_domain, ..ClientOptions::new(verify, identity, "h2") }))
}

/// Returns the connector to the endpoints.
pub(super) fn upstream(
    config: &GatewayConfig,
    options: Option<ClientOptions>,
) -> anyhow::Result<Arc<dyn upstream::Connector>> {
    let Some(options) = options else { return Ok(Arc::new(PlainConnector)) };
    let new = if config.tls.upstream.allow_common_name { Connector::new } else { Connector::anonymous };
    let connector = new(options).context("cannot set up TLS to the endpoints")?;
    Ok(Arc::new(TlsConnector(connector)))
}
