//! The validated configuration of the gateway.

use std::{collections::BTreeSet, path::PathBuf, time};

use forebay_gateway::{Registration, mirror::Credentials};

use super::{mirror::MirrorFlags, tls::GatewayTls};
use crate::{
    discovery::Discovery,
    flags::{server_config::GrpcKeepalive, tracing::TracingFlags, url::Url},
    logging::LogConfig,
};

/// The validated configuration of the gateway.
#[derive(Clone, Debug, PartialEq)]
pub struct GatewayConfig {
    /// The upstream endpoints, each as a URL with a scheme, without duplicates. Empty only with DNS discovery.
    pub endpoints: Vec<String>,
    /// DNS discovery of the endpoints.
    pub discovery: Option<Discovery>,
    /// Use endpoints without TLS from DNS.
    pub insecure_discovery: bool,
    pub listen_client_urls: Vec<Url>,
    /// The client URLs in responses of MemberList. Empty if they are unknown or not wanted.
    pub advertise_client_urls: Vec<Url>,
    /// False with `--member-list=members`.
    pub hides_member_urls: bool,
    /// The gateway's entry in the upstream, by which clients find it.
    pub registration: Option<Registration>,
    /// The prefix of all clients' keys in the upstream. Clients do not see it.
    pub namespace: Option<String>,
    /// How often the endpoints are updated from the member list.
    pub auto_sync: Option<forebay_gateway::EndpointSync>,
    /// True if the log contains the lines that scripts for etcd's grpc-proxy wait for.
    pub serves_as_proxy: bool,
    pub listen_metrics_urls: Vec<Url>,
    /// HTTP/2 connections to each endpoint. More connections use more cores on both sides.
    pub connections: usize,
    pub dial_timeout: time::Duration,
    /// The interval of pings to the upstream. etcd closes connections that ping every 5 s or more often.
    pub keepalive_time: time::Duration,
    pub keepalive_timeout: time::Duration,
    /// Must not be lower than the upstream's own limit, or the gateway refuses requests that the upstream would accept.
    pub max_request_bytes: usize,
    pub max_concurrent_streams: u32,
    pub grpc_keepalive: GrpcKeepalive,
    /// At this limit, a new connection replaces one without requests.
    pub max_connections: usize,
    /// `None` means no limit.
    pub max_connections_per_address: Option<usize>,
    pub idle_timeout: time::Duration,
    pub cors: BTreeSet<String>,
    pub host_whitelist: BTreeSet<String>,
    pub tls: GatewayTls,
    /// `None` if the mirror is off, and every call is forwarded.
    pub mirror: Option<MirrorFlags>,
    /// The upstream user and password for the gateway's own calls.
    pub user: Option<Credentials>,
    /// The policy file. Without one, the built-in policy applies.
    pub policy: Option<PathBuf>,
    /// The directory with saved snapshots of the upstream, whose age is reported.
    pub backups: Option<PathBuf>,
    /// True if rules and quotas of the file are only counted, not enforced.
    pub shadow: bool,
    /// The file with the token for remote operators.
    pub admin_token_file: Option<PathBuf>,
    /// The memory limit for requests and responses in progress, in bytes.
    pub memory_limit: usize,
    /// The latency from which a request is logged as slow.
    pub slow_request: time::Duration,
    pub log: LogConfig,
    /// `None` if calls are not traced.
    pub tracing: Option<TracingFlags>,
}
