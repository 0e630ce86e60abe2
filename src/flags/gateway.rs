//! The gateway's flags. Where etcd or etcdctl have the same setting, the name is the same.

mod advertised;
pub(super) mod ineffective;
mod kubeadm;
mod mirror;
pub mod proxy;
mod tls;

use std::{collections::BTreeSet, path::PathBuf, time};

use forebay_gateway::Registration;
use forebay_policies::units::Quantity;

pub use self::ineffective::STREAMS_MAX;
pub use self::{
    mirror::MirrorFlags,
    tls::{GatewayTls, UpstreamTls},
};
use self::{
    proxy::ProxySettings,
    tls::{BORROWED, TlsSettings},
};
use super::{
    Environment, Failure, FailureKind, Invocation, Notice, Problem, Ready,
    go::{self, Duration},
    layered::{self, Layered, Origin, Sources},
    server,
    server_config::GrpcKeepalive,
    table::{Flag, Slot},
    tracing::{TracingFlags, TracingSettings},
    url::{Address, Url},
};
use crate::{
    discovery::Discovery,
    logging::{Level, LogConfig, LogFormat, LogOutput},
};

/// The validated configuration of the gateway.
#[derive(Clone, Debug, PartialEq)]
pub struct GatewayConfig {
    /// The upstream endpoints, each as `http://host:port` or `https://host:port`, without duplicates. Empty only with
    /// DNS discovery.
    pub endpoints: Vec<String>,
    /// DNS discovery of the endpoints.
    pub discovery: Option<Discovery>,
    /// Use endpoints without TLS from DNS.
    pub insecure_discovery: bool,
    pub listen_client_urls: Vec<Url>,
    /// The client URLs in responses of MemberList. If empty, the response contains the members' own URLs.
    pub advertise_client_urls: Vec<Url>,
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
    pub user: Option<(String, String)>,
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

/// The values of the flags, not validated.
#[derive(Clone, Debug)]
pub struct Settings {
    config_file: String,
    from_kubeadm: String,
    print_config: bool,
    version: bool,
    endpoints: Vec<String>,
    discovery_srv: String,
    discovery_srv_name: String,
    insecure_discovery: bool,
    listen_client_urls: Vec<Url>,
    /// True if a listen URL may contain a host name.
    binds_names: bool,
    advertise_client_urls: Vec<Url>,
    member_list: String,
    resolver_prefix: String,
    resolver_ttl: i64,
    /// The registered address, if it was not given as a URL.
    registered_address: String,
    namespace: String,
    auto_sync: String,
    grpc_keepalive_min_time: Duration,
    grpc_keepalive_interval: Duration,
    grpc_keepalive_timeout: Duration,
    serves_as_proxy: bool,
    proxy: ProxySettings,
    listen_metrics_urls: Vec<Url>,
    connections: u64,
    dial_timeout: Duration,
    keepalive_time: Duration,
    keepalive_timeout: Duration,
    max_request_bytes: u64,
    max_concurrent_streams: u32,
    max_connections: u64,
    max_connections_per_address: u64,
    idle_timeout: Duration,
    cors: BTreeSet<String>,
    host_whitelist: BTreeSet<String>,
    tls: TlsSettings,
    mirror: String,
    mirror_max_bytes: String,
    mirror_prefix: Vec<String>,
    watch_progress_notify_interval: Duration,
    upstream_user: String,
    upstream_password_file: String,
    policy: String,
    backups: String,
    shadow: bool,
    admin_token_file: String,
    memory_limit: String,
    slow_request: Duration,
    log_level: String,
    log_format: String,
    log_outputs: BTreeSet<String>,
    tracing: TracingSettings,
}

impl Default for Settings {
    fn default() -> Settings {
        let any = BTreeSet::from(["*".to_owned()]);
        Settings {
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
            member_list: GATEWAY.to_owned(),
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
            tls: TlsSettings::default(),
            mirror: "on".to_owned(),
            mirror_max_bytes: "1GiB".to_owned(),
            mirror_prefix: Vec::new(),
            watch_progress_notify_interval: Duration::from_secs(600),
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

const UPSTREAM: &str = "Upstream";
const CLIENTS: &str = "Clients";
const MIRROR: &str = "Mirror";
const ADMISSION: &str = "Admission";
const LOGGING: &str = "Logging";
const TRACING: &str = "Tracing";
const SELF: &str = "Configuration";
/// The value of `--member-list` that makes the member list contain the gateway's URLs.
const GATEWAY: &str = "gateway";

/// etcd closes connections that ping every 5 s or more often. The additional second allows for clock jitter.
const KEEPALIVE_MIN: Duration = Duration::from_secs(6);
/// The defaults for the pings that the gateway sends to clients.
const GRPC_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2 * 3600);
const GRPC_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

const SOURCES: Sources<'static> = Sources {
    prefixes: &["FOREBAY_"],
    borrowed: &[
        ("endpoints", "ETCDCTL_ENDPOINTS"),
        ("dial-timeout", "ETCDCTL_DIAL_TIMEOUT"),
        ("keepalive-time", "ETCDCTL_KEEPALIVE_TIME"),
        ("keepalive-timeout", "ETCDCTL_KEEPALIVE_TIMEOUT"),
        BORROWED[0],
        BORROWED[1],
        BORROWED[2],
        BORROWED[3],
    ],
    file_flag: "config-file",
    etcd_switches: None,
};

/// The flags of `forebay gateway`.
#[rustfmt::skip] // keeps one flag per row
pub fn flags() -> Vec<Flag<Settings>> {
    use Slot::{Bool, Choice, Int, List, Origins, Set, Text, Uint, Uint32, Urls};
    let flag = Flag::<Settings>::new;
    let mut flags = vec![
        flag(UPSTREAM, "endpoints", List(|s| &mut s.endpoints), "Endpoints of the etcd behind the gateway, separated by commas: 10.0.0.1:2379,http://10.0.0.2:2379."),
        flag(UPSTREAM, "discovery-srv", Text(|s| &mut s.discovery_srv), "DNS domain whose SRV records _etcd-client-ssl._tcp and _etcd-client._tcp name the endpoints. Their certificates must be valid for this domain."),
        flag(UPSTREAM, "discovery-srv-name", Text(|s| &mut s.discovery_srv_name), "Suffix of the SRV service names, after a hyphen."),
        flag(UPSTREAM, "insecure-discovery", Bool(|s| &mut s.insecure_discovery), "Accept endpoints without TLS from DNS."),
        flag(UPSTREAM, "endpoints-auto-sync-interval", Text(|s| &mut s.auto_sync), "How often the gateway takes its endpoints from the member list, so that it uses new members; 0 for never. With auto, every 5s if the endpoints are advertised URLs of members."),
        flag(UPSTREAM, "namespace", Text(|s| &mut s.namespace), "Prefix that every client's keys have in the upstream. Clients do not see it. For single clients, use namespaces in a policy file."),
        flag(UPSTREAM, "connections", Uint(|s| &mut s.connections), "Connections to each endpoint for short calls. Watches, locks and other long calls open more."),
        flag(UPSTREAM, "dial-timeout", Slot::Duration(|s| &mut s.dial_timeout), "Time limit for opening a connection."),
        flag(UPSTREAM, "keepalive-time", Slot::Duration(|s| &mut s.keepalive_time), "How often a connection is pinged; 6s at least, or etcd drops it."),
        flag(UPSTREAM, "keepalive-timeout", Slot::Duration(|s| &mut s.keepalive_timeout), "How long a ping may go unanswered."),
        flag(CLIENTS, "listen-client-urls", Urls(|s| &mut s.listen_client_urls), "URLs where clients connect, for gRPC and JSON."),
        flag(CLIENTS, "advertise-client-urls", Urls(|s| &mut s.advertise_client_urls), "URLs in the member list, where clients reach the gateway. Default: the listen URL, unless it means all interfaces."),
        flag(CLIENTS, "member-list", Choice(|s| &mut s.member_list, &[GATEWAY, "members"]), "Which URLs the member list shows. With the gateway's own, clients that sync their endpoints stay with the gateway."),
        flag(CLIENTS, "resolver-prefix", Text(|s| &mut s.resolver_prefix), "Register below this prefix in the upstream, as etcd's grpc-proxy does. Clients that resolve names through etcd then find the gateway, and the member list shows all registered gateways."),
        flag(CLIENTS, "resolver-ttl", Int(|s| &mut s.resolver_ttl), "Seconds for which the registration outlives the gateway; use with --resolver-prefix."),
        flag(CLIENTS, "listen-metrics-urls", Urls(|s| &mut s.listen_metrics_urls), "Additional URLs for /metrics and the health pages."),
        flag(CLIENTS, "max-request-bytes", Uint(|s| &mut s.max_request_bytes), "The upstream's limit for the size of a request. The gateway itself refuses messages that exceed it by 512 KiB."),
        flag(CLIENTS, "max-concurrent-streams", Uint32(|s| &mut s.max_concurrent_streams), "Maximum number of open streams per client connection; 100000 at most."),
        flag(CLIENTS, "grpc-keepalive-min-time", Slot::Duration(|s| &mut s.grpc_keepalive_min_time), "Shortest interval between a client's pings. Clients that ping more often are disconnected; 0 allows any."),
        flag(CLIENTS, "grpc-keepalive-interval", Slot::Duration(|s| &mut s.grpc_keepalive_interval), "How often idle connections are pinged; 2h when 0."),
        flag(CLIENTS, "grpc-keepalive-timeout", Slot::Duration(|s| &mut s.grpc_keepalive_timeout), "How long such a ping may go unanswered; 20s when 0."),
        flag(CLIENTS, "max-connections", Uint(|s| &mut s.max_connections), "Maximum number of client connections. At the limit, a new connection replaces an idle one."),
        flag(CLIENTS, "max-connections-per-address", Uint(|s| &mut s.max_connections_per_address), "Maximum number of connections from one address; 0 for no limit."),
        flag(CLIENTS, "idle-timeout", Slot::Duration(|s| &mut s.idle_timeout), "How long a client may be connected without requests."),
        flag(CLIENTS, "cors", Origins(|s| &mut s.cors), "Origins of web pages that may read responses; * for any."),
        flag(CLIENTS, "host-whitelist", Set(|s| &mut s.host_whitelist), "Host names that requests without TLS may use; * for any."),
        flag(MIRROR, "mirror", Choice(|s| &mut s.mirror, &["on", "memory", "off"]), "Whether ranges and watches are answered from a mirror of the upstream's keys. With memory, it has no file, even with --data-dir."),
        flag(MIRROR, "mirror-max-bytes", Text(|s| &mut s.mirror_max_bytes), "Memory for the mirror and its history, such as 512MiB or 2GiB. With --data-dir, values beyond it stay in a file. The upstream answers requests for keys that do not fit."),
        flag(MIRROR, "mirror-prefix", List(|s| &mut s.mirror_prefix), "Prefixes to mirror if not all keys fit, separated by commas."),
        flag(MIRROR, "watch-progress-notify-interval", Slot::Duration(|s| &mut s.watch_progress_notify_interval), "Interval of progress notifications for watches that request them. Use the upstream's setting."),
        flag(MIRROR, "upstream-user", Text(|s| &mut s.upstream_user), "Upstream user for the gateway's own calls: filling the mirror, writing under forebay/gateways/ and sending quotas to a cluster of Forebay members. If the upstream has auth enabled, the gateway does none of that without a user."),
        flag(MIRROR, "upstream-password-file", Text(|s| &mut s.upstream_password_file), "File with that user's password."),
        flag(ADMISSION, "policy", Text(|s| &mut s.policy), "Policy file with limits and quotas. The gateway reads it again when it changes. `forebay policy check` checks a file."),
        flag(ADMISSION, "shadow", Bool(|s| &mut s.shadow), "Count the requests that the policy file would refuse, but let them pass."),
        flag(ADMISSION, "backups", Text(|s| &mut s.backups), "Directory with saved snapshots of the upstream. The console and /health report when the newest is too old."),
        flag(ADMISSION, "admin-token-file", Text(|s| &mut s.admin_token_file), "File with a secret that identifies the operator. Requests with it (metadata forebay-admin-token, or Authorization: Bearer for the admin pages) are accepted from any address, and no limit applies to them."),
        flag(ADMISSION, "memory-limit", Text(|s| &mut s.memory_limit), "Memory for requests and responses, such as 512MiB or 2GiB. Requests that do not fit wait, and are then refused."),
        flag(ADMISSION, "slow-request", Slot::Duration(|s| &mut s.slow_request), "Requests that take longer are logged, with the time that they waited."),
        flag(LOGGING, "log-level", Text(|s| &mut s.log_level), "debug, info, warn, error, panic or fatal."),
        flag(LOGGING, "log-format", Text(|s| &mut s.log_format), "json or console."),
        flag(LOGGING, "log-outputs", Set(|s| &mut s.log_outputs), "stderr, stdout or files, separated by commas; default is stderr."),
        flag(TRACING, "enable-distributed-tracing", Bool(|s| &mut s.tracing.enabled), "Send spans of calls to an OpenTelemetry collector."),
        flag(TRACING, "distributed-tracing-address", Text(|s| &mut s.tracing.address), "Host and port of the collector, for OTLP over gRPC."),
        flag(TRACING, "distributed-tracing-service-name", Text(|s| &mut s.tracing.service_name), "Service name in the spans."),
        flag(TRACING, "distributed-tracing-instance-id", Text(|s| &mut s.tracing.instance_id), "ID of this instance of the service."),
        flag(TRACING, "distributed-tracing-sampling-rate", Int(|s| &mut s.tracing.sampling_rate), "Calls per million that start a trace. Calls that belong to a sampled trace are always traced."),
        flag(SELF, "config-file", Text(|s| &mut s.config_file), "YAML or JSON file with these flags as keys.").not_in_file(),
        flag(SELF, "from-kubeadm", Text(|s| &mut s.from_kubeadm), "Take missing settings from a control plane made by kubeadm, in /etc/kubernetes."),
        flag(SELF, "print-config", Bool(|s| &mut s.print_config), "Print every setting and where it came from, and exit.").not_in_file(),
        flag(SELF, "version", Bool(|s| &mut s.version), "Print the version and exit.").not_in_file(),
    ];
    flags.extend(tls::flags());
    flags
}

/// Reads the configuration. `args` are the arguments without the program and the command.
pub fn load(args: &[String], env: &Environment) -> Result<Invocation<GatewayConfig>, Box<Failure>> {
    let flags = flags();
    let Layered { mut settings, mut origins, given, notices } = layered::load(&flags, &SOURCES, args, env)?;
    if given.help {
        return Ok(Invocation::Help);
    }
    if !settings.from_kubeadm.is_empty() {
        let dir = settings.from_kubeadm.clone();
        if let Err(error) = kubeadm::complete(&dir, &flags, &mut settings, &mut origins) {
            let problems = vec![Problem::new(error)];
            return Err(Box::new(Failure { problems, notices, kind: FailureKind::Invalid }));
        }
    }
    finish(settings, &flags, &origins, notices)
}

/// Validates complete settings, or prints them.
fn finish(
    mut settings: Settings,
    flags: &[Flag<Settings>],
    origins: &[Origin],
    mut notices: Vec<Notice>,
) -> Result<Invocation<GatewayConfig>, Box<Failure>> {
    if settings.version {
        return Ok(Invocation::Version);
    }
    if settings.print_config {
        return Ok(Invocation::Print(layered::print(flags, &mut settings, origins)));
    }
    notices.extend(settings.tls.notices());
    notices.extend(ineffective::notices(&settings));
    let advertises_own_urls = settings.member_list == GATEWAY;
    match validate(settings) {
        Ok(config) => {
            if advertises_own_urls && config.advertise_client_urls.is_empty() {
                notices.push(Notice::new(
                    Level::Warn,
                    "clients that sync their endpoints from the member list will bypass this gateway: set \
                     --advertise-client-urls to the URLs where they reach it",
                ));
            }
            Ok(Invocation::Run(Box::new(Ready { config, notices })))
        }
        Err(problems) => Err(Box::new(Failure { problems, notices, kind: FailureKind::Invalid })),
    }
}

fn validate(s: Settings) -> Result<GatewayConfig, Vec<Problem>> {
    let mut problems = Vec::new();
    let given: Vec<&str> = s.endpoints.iter().map(|text| text.trim()).filter(|text| !text.is_empty()).collect();
    let discovery = Discovery::new(s.discovery_srv.clone(), s.discovery_srv_name.clone());
    if discovery.is_some() && !given.is_empty() {
        problems.push(Problem::new("--endpoints and --discovery-srv cannot be used together").hint("keep one"));
    }
    if given.is_empty() && discovery.is_none() {
        problems.push(
            Problem::new("--endpoints is missing: the gateway needs an upstream etcd")
                .hint("for an etcd on this machine, use --endpoints=127.0.0.1:2379 and listen on another port"),
        );
    }
    let mut endpoints = Vec::new();
    for text in given {
        match endpoint(text, if s.tls.is_about_upstream() { "https" } else { "http" }, &s.listen_client_urls) {
            Ok(endpoint) if endpoints.contains(&endpoint) => {
                problems.push(Problem::new(format!("endpoint {text} is given twice")).hint("remove the duplicate"));
            }
            Ok(endpoint) => endpoints.push(endpoint),
            Err(problem) => problems.push(problem),
        }
    }
    let listening: Vec<Url> = s.listen_client_urls.iter().chain(&s.listen_metrics_urls).cloned().collect();
    let (mirror, user) = (mirror::validate(&s), mirror::user(&s));
    problems.extend(mirror.as_ref().err().cloned());
    problems.extend(user.as_ref().err().cloned());
    let uses_tls = discovery.is_some() || endpoints.iter().any(|endpoint| endpoint.starts_with("https:"));
    let own_urls = advertised::own_urls(&s);
    let registration = advertised::registration(&s, &own_urls);
    let tls = s.tls.validate(&listening, uses_tls, &mut problems);
    for url in &listening {
        if !url.can_bind() && !s.binds_names {
            problems.push(
                Problem::new(format!("expected IP in URL for binding ({url})"))
                    .hint("listen on an IP address, on 0.0.0.0 for every interface, or on localhost"),
            );
        }
    }
    if s.keepalive_time < KEEPALIVE_MIN {
        problems.push(
            Problem::new(format!(
                "--keepalive-time of {} is too short: etcd drops clients that ping so often",
                s.keepalive_time
            ))
            .hint("write --keepalive-time=6s or more"),
        );
    }
    for (flag, duration) in [
        ("dial-timeout", s.dial_timeout),
        ("keepalive-timeout", s.keepalive_timeout),
        ("idle-timeout", s.idle_timeout),
        ("slow-request", s.slow_request),
    ] {
        if duration <= Duration(0) {
            problems.push(Problem::new(format!("--{flag} must be greater than 0 (set to {duration})")));
        }
    }
    if !(1..=64).contains(&s.connections) {
        problems.push(Problem::new(format!("--connections must be 1 to 64 (set to {})", s.connections)));
    }
    if s.max_connections == 0 {
        problems.push(Problem::new("--max-connections must be at least 1 (set to 0)"));
    }
    let max_request_bytes = usize::try_from(s.max_request_bytes).ok().filter(|bytes| (1..=MAX_REQUEST).contains(bytes));
    if max_request_bytes.is_none() {
        problems.push(
            Problem::new(format!("--max-request-bytes must be 1 to {MAX_REQUEST} (set to {})", s.max_request_bytes))
                .hint("etcd's default is 1572864"),
        );
    }
    problems.extend(registration.as_ref().err().cloned());
    if !s.namespace.is_empty() && !s.policy.is_empty() {
        problems.push(
            Problem::new("--namespace cannot be used with --policy")
                .hint("put it into the policy file: namespaces: [{name: all, subjects: ['*'], prefix: PREFIX}]"),
        );
    }
    let memory_limit = memory_limit(&s.memory_limit);
    if let Err(problem) = &memory_limit {
        problems.push(problem.clone());
    }
    if s.shadow && s.policy.is_empty() {
        problems.push(
            Problem::new("--shadow requires --policy").hint("give a policy file with --policy, or remove --shadow"),
        );
    }
    let level = Level::parse(&s.log_level);
    if level.is_none() {
        problems.push(
            Problem::new(format!("unrecognized level: {}", go::quote(&s.log_level)))
                .hint("--log-level takes debug, info, warn, error, panic or fatal"),
        );
    }
    let format = LogFormat::parse(&s.log_format);
    if format.is_none() {
        problems.push(
            Problem::new(format!("unknown log format: {}", go::quote(&s.log_format)))
                .hint("--log-format takes json or console"),
        );
    }
    let tracing = s.tracing.validate();
    if let Err(problem) = &tracing {
        problems.push(problem.clone());
    }
    let auto_sync = endpoint_sync(&s.auto_sync).map_err(|problem| problems.push(problem)).unwrap_or_default();
    let (true, Some(level), Some(format), Some(max_request_bytes), Ok(mirror), Ok(user), Ok(memory_limit), Ok(tracing)) =
        (problems.is_empty(), level, format, max_request_bytes, mirror, user, memory_limit, tracing)
    else {
        return Err(problems);
    };
    let or_default = |given: Duration, default: Duration| if given > Duration(0) { given } else { default }.to_std();
    Ok(GatewayConfig {
        endpoints,
        discovery,
        insecure_discovery: s.insecure_discovery,
        listen_client_urls: s.listen_client_urls,
        advertise_client_urls: own_urls,
        registration: registration.ok().flatten(),
        namespace: (!s.namespace.is_empty()).then_some(s.namespace),
        auto_sync,
        serves_as_proxy: s.serves_as_proxy,
        grpc_keepalive: GrpcKeepalive {
            min_time: s.grpc_keepalive_min_time.to_std(),
            interval: or_default(s.grpc_keepalive_interval, GRPC_KEEPALIVE_INTERVAL),
            timeout: or_default(s.grpc_keepalive_timeout, GRPC_KEEPALIVE_TIMEOUT),
        },
        listen_metrics_urls: s.listen_metrics_urls,
        connections: usize::try_from(s.connections).expect("invariant: at most 64 were let pass"),
        dial_timeout: s.dial_timeout.to_std(),
        keepalive_time: s.keepalive_time.to_std(),
        keepalive_timeout: s.keepalive_timeout.to_std(),
        max_request_bytes,
        max_concurrent_streams: server::streams(s.max_concurrent_streams),
        max_connections: size(s.max_connections),
        max_connections_per_address: (s.max_connections_per_address > 0).then(|| size(s.max_connections_per_address)),
        idle_timeout: s.idle_timeout.to_std(),
        cors: s.cors,
        host_whitelist: s.host_whitelist,
        tls,
        mirror,
        user,
        policy: (!s.policy.is_empty()).then(|| PathBuf::from(&s.policy)),
        backups: (!s.backups.is_empty()).then(|| PathBuf::from(&s.backups)),
        shadow: s.shadow,
        admin_token_file: (!s.admin_token_file.is_empty()).then(|| PathBuf::from(&s.admin_token_file)),
        memory_limit,
        slow_request: s.slow_request.to_std(),
        log: LogConfig {
            level,
            format,
            outputs: s.log_outputs.iter().map(|output| LogOutput::parse(output)).collect(),
            rotation: None,
        },
        tracing,
    })
}

fn size(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// The smallest memory limit. With less, a few of the largest requests would not fit.
const MEMORY_MIN: u64 = 64 << 20;

fn memory_limit(text: &str) -> Result<usize, Problem> {
    let bytes = text.parse::<Quantity>().map_err(|error| Problem::new(format!("--memory-limit: {error}")))?.0;
    let enough = usize::try_from(bytes).ok().filter(|_| bytes >= MEMORY_MIN);
    enough.ok_or_else(|| {
        Problem::new(format!("--memory-limit of {text} is too small"))
            .hint("the minimum is 64MiB, and the default is 1GiB")
    })
}

/// The largest accepted message size. gRPC does not allow much more, so a larger value has a wrong unit.
const MAX_REQUEST: usize = 1 << 30;

/// Parses an endpoint as etcdctl does, with optional scheme and port, and returns the full URL.
fn endpoint(text: &str, default_scheme: &str, listening: &[Url]) -> Result<String, Problem> {
    let (scheme, authority) = text.split_once("://").unwrap_or((default_scheme, text));
    let authority = authority.strip_suffix('/').unwrap_or(authority);
    let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| !port.contains(']'));
    let port = if has_port { "" } else { ":2379" };
    let malformed = |error: String| {
        Problem::new(format!("endpoint {}: {error}", go::quote(text)))
            .hint("write endpoints as 10.0.0.1:2379 or http://10.0.0.1:2379")
    };
    let url = Url::parse(&format!("{scheme}://{authority}{port}")).map_err(malformed)?;
    let Address::Tcp { host, port } = url.address() else {
        return Err(malformed("unix sockets are not supported as endpoints".to_owned()));
    };
    if host.is_empty() || *port == 0 {
        return Err(malformed("both host and port are required".to_owned()));
    }
    let local = |host: &str| if host == "localhost" { "127.0.0.1".to_owned() } else { host.to_owned() };
    match listening.iter().find(|own| own.host().map(local) == Some(local(host)) && own.port() == Some(*port)) {
        Some(own) => Err(Problem::new(format!("endpoint {text} is the gateway itself, which listens on {own}"))
            .hint("listen on another port, as with --listen-client-urls=http://127.0.0.1:23790")),
        None => Ok(url.as_str().to_owned()),
    }
}

/// Reads `--endpoints-auto-sync-interval`.
fn endpoint_sync(text: &str) -> Result<Option<forebay_gateway::EndpointSync>, Problem> {
    let is_explicit = text != "auto";
    let wrong = |_| {
        Problem::new(format!("--endpoints-auto-sync-interval={text} is not a valid duration"))
            .hint("write 30s, 0 or auto")
    };
    let interval = if is_explicit { Duration::parse(text).map_err(wrong)? } else { Duration::from_secs(5) };
    Ok((interval > Duration(0)).then(|| forebay_gateway::EndpointSync { interval: interval.to_std(), is_explicit }))
}

#[cfg(test)]
mod tests;
