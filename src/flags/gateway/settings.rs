//! The values of the gateway's flags, with their defaults.

use std::collections::BTreeSet;

use super::tls::GatewayTlsSettings;
use crate::flags::{go::Duration, tracing::TracingSettings, url::Url};

/// The most streams that a client connection may have. Each open stream takes memory, so one client could use up all of
/// it.
pub const STREAMS_MAX: u32 = 100_000;
/// The value of `--member-list` that makes the member list contain the gateway's URLs.
pub(super) const MEMBER_LIST_GATEWAY: &str = "gateway";
/// The defaults for the pings that the gateway sends to clients.
pub(super) const GRPC_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2 * 3600);
pub(super) const GRPC_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// The values of the flags, not validated.
#[derive(Clone, Debug)]
pub struct GatewaySettings {
    pub(super) config_file: String,
    pub(super) from_kubeadm: String,
    pub(super) print_config: bool,
    pub(super) version: bool,
    pub(super) endpoints: Vec<String>,
    pub(super) discovery_srv: String,
    pub(super) discovery_srv_name: String,
    pub(super) insecure_discovery: bool,
    pub(super) listen_client_urls: Vec<Url>,
    /// True if a listen URL may contain a host name.
    pub(super) binds_names: bool,
    pub(super) advertise_client_urls: Vec<Url>,
    pub(super) member_list: String,
    pub(super) resolver_prefix: String,
    pub(super) resolver_ttl: i64,
    /// The registered address, if it was not given as a URL.
    pub(super) registered_address: String,
    pub(super) namespace: String,
    pub(super) auto_sync: String,
    pub(super) grpc_keepalive_min_time: Duration,
    pub(super) grpc_keepalive_interval: Duration,
    pub(super) grpc_keepalive_timeout: Duration,
    pub(super) serves_as_proxy: bool,
    pub(super) proxy: ProxySettings,
    pub(super) listen_metrics_urls: Vec<Url>,
    pub(super) connections: u64,
    pub(super) dial_timeout: Duration,
    pub(super) keepalive_time: Duration,
    pub(super) keepalive_timeout: Duration,
    pub(super) max_request_bytes: u64,
    pub(super) max_concurrent_streams: u32,
    pub(super) max_connections: u64,
    pub(super) max_connections_per_address: u64,
    pub(super) idle_timeout: Duration,
    pub(super) cors: BTreeSet<String>,
    pub(super) host_whitelist: BTreeSet<String>,
    pub(super) tls: GatewayTlsSettings,
    pub(super) mirror: String,
    pub(super) mirror_max_bytes: String,
    pub(super) mirror_prefix: Vec<String>,
    pub(super) watch_progress_notify_interval: Duration,
    pub(super) recheck_watch_permissions: bool,
    pub(super) upstream_user: String,
    pub(super) upstream_password_file: String,
    pub(super) policy: String,
    pub(super) backups: String,
    pub(super) shadow: bool,
    pub(super) admin_token_file: String,
    pub(super) memory_limit: String,
    pub(super) slow_request: Duration,
    pub(super) log_level: String,
    pub(super) log_format: String,
    pub(super) log_outputs: BTreeSet<String>,
    pub(super) tracing: TracingSettings,
}

impl Default for GatewaySettings {
    fn default() -> GatewaySettings {
        let any = BTreeSet::from(["*".to_owned()]);
        GatewaySettings {
            config_file: String::new(),
            from_kubeadm: String::new(),
            print_config: false,
            version: false,
            endpoints: Vec::new(),
            discovery_srv: String::new(),
            discovery_srv_name: String::new(),
            insecure_discovery: false,
            listen_client_urls: vec![Url::parse("http://localhost:2379").expect("invariant: the default URL is one")],
            binds_names: false,
            advertise_client_urls: Vec::new(),
            member_list: MEMBER_LIST_GATEWAY.to_owned(),
            resolver_prefix: String::new(),
            resolver_ttl: 0,
            registered_address: String::new(),
            namespace: String::new(),
            auto_sync: "auto".into(),
            grpc_keepalive_min_time: Duration(0),
            grpc_keepalive_interval: GRPC_KEEPALIVE_INTERVAL,
            grpc_keepalive_timeout: GRPC_KEEPALIVE_TIMEOUT,
            serves_as_proxy: false,
            proxy: ProxySettings::default(),
            listen_metrics_urls: Vec::new(),
            connections: 2,
            dial_timeout: Duration::from_secs(2),
            keepalive_time: Duration::from_secs(10),
            keepalive_timeout: Duration::from_secs(5),
            max_request_bytes: 1_572_864,
            max_concurrent_streams: STREAMS_MAX,
            max_connections: 10_000,
            max_connections_per_address: 0,
            idle_timeout: Duration::from_secs(30 * 60),
            cors: any.clone(),
            host_whitelist: any,
            tls: GatewayTlsSettings::default(),
            mirror: "on".to_owned(),
            mirror_max_bytes: "1GiB".to_owned(),
            mirror_prefix: Vec::new(),
            watch_progress_notify_interval: Duration::from_secs(600),
            recheck_watch_permissions: true,
            upstream_user: String::new(),
            upstream_password_file: String::new(),
            policy: String::new(),
            backups: String::new(),
            shadow: false,
            admin_token_file: String::new(),
            memory_limit: "1GiB".to_owned(),
            slow_request: Duration::from_secs(1),
            log_level: "info".to_owned(),
            log_format: "json".to_owned(),
            log_outputs: BTreeSet::from(["default".to_owned()]),
            tracing: TracingSettings::of("forebay"),
        }
    }
}

/// Flags that only `grpc-proxy` has.
#[derive(Clone, Debug, Default)]
pub(super) struct ProxySettings {
    pub(super) listen_addr: String,
    pub(super) advertise_client_url: Option<String>,
    pub(super) endpoints: Vec<String>,
}
