//! The validated configuration of the bundled server.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use super::{tracing::TracingFlags, url::Url};
use crate::{
    discovery::{Discovery, service::DiscoveryService},
    logging::LogConfig,
};

/// The configuration of a process that runs a member. All rules between the fields hold. The files have not been read
/// yet.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// The member itself. The other fields are for what surrounds it: ports, TLS, logs and traces.
    pub member: forebay_server::Config,

    pub listen_peer_urls: Vec<Url>,
    pub listen_client_urls: Vec<Url>,
    /// If not empty, only these URLs serve HTTP (JSON, health), and `listen_client_urls` serve only gRPC.
    pub listen_client_http_urls: Vec<Url>,
    pub listen_metrics_urls: Vec<Url>,
    pub initial_advertise_peer_urls: Vec<Url>,
    pub advertise_client_urls: Vec<Url>,

    /// True if `--discovery` names a service of the v2 API. A new cluster is refused then.
    pub has_v2_discovery: bool,
    /// The service through which the members of a new cluster find each other.
    pub discovery_service: Option<DiscoveryService>,
    /// DNS discovery, which replaces the member's `initial_cluster` for a new cluster.
    pub discovery: Option<Discovery>,

    /// The policy file. The member enforces its quotas.
    pub policy: Option<PathBuf>,
    /// The directory with saved snapshots, whose age is reported.
    pub backups: Option<PathBuf>,
    /// The file with the operator's token, for a gateway in the same process.
    pub admin_token_file: Option<PathBuf>,
    /// True for `--metrics=extensive`.
    pub has_extensive_metrics: bool,

    pub max_concurrent_streams: u32,
    pub grpc_keepalive: GrpcKeepalive,
    pub socket_reuse_port: bool,

    pub enable_grpc_gateway: bool,
    /// Origins whose scripts may read responses in a browser; `*` allows any.
    pub cors: BTreeSet<String>,
    /// Allowed host names of HTTP requests without TLS; `*` allows any.
    pub host_whitelist: BTreeSet<String>,

    pub client_tls: TlsFiles,
    pub peer_tls: TlsFiles,
    pub tls_min_version: TlsVersion,
    /// `None` allows the newest version.
    pub tls_max_version: Option<TlsVersion>,
    /// Names as Go spells them. Empty uses the library's default.
    pub cipher_suites: Vec<String>,
    /// Validity in years of certificates that `auto_tls` creates.
    pub self_signed_cert_validity_years: u64,

    /// Lock the process's memory, so that it is never swapped out.
    pub memory_mlock: bool,
    pub log: LogConfig,
    /// `None` if calls are not traced.
    pub tracing: Option<TracingFlags>,
}

/// Converts the members of a cluster to the form of [`forebay_server::Config::initial_cluster`].
pub fn initial_cluster(members: Vec<(String, Vec<Url>)>) -> Vec<(String, Vec<String>)> {
    members.into_iter().map(|(name, urls)| (name, Url::strings(&urls))).collect()
}

/// How HTTP/2 pings are used. A zero turns the feature off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrpcKeepalive {
    /// The shortest interval at which a client may ping. Clients that ping more often are disconnected.
    pub min_time: Duration,
    /// How often the server pings an idle connection.
    pub interval: Duration,
    /// How long the server waits for the response to a ping before it closes the connection.
    pub timeout: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    Tls12,
    Tls13,
}

/// The TLS files and options of one side, clients or peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// The certificate for connections that this member opens; `None` uses `cert_file`.
    pub client_cert_file: Option<PathBuf>,
    pub client_key_file: Option<PathBuf>,
    pub trusted_ca_file: Option<PathBuf>,
    pub crl_file: Option<PathBuf>,
    /// Refuse connections without a certificate signed by `trusted_ca_file`, or else by a CA of the system.
    pub client_cert_auth: bool,
    pub allowed_common_names: Vec<String>,
    pub allowed_hostnames: Vec<String>,
    /// Do not compare the addresses in a peer's certificate with its IP address.
    pub skip_client_san_verification: bool,
    /// Create a certificate at start if none is given.
    pub auto_tls: bool,
}
