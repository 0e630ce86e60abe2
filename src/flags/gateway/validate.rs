//! Turns the gateway's settings into a valid configuration, or reports everything that is wrong with them.

use std::path::PathBuf;

use forebay_gateway::upstream;
use forebay_policies::units::Quantity;

use super::{
    advertised,
    config::GatewayConfig,
    mirror,
    settings::{GRPC_KEEPALIVE_INTERVAL, GRPC_KEEPALIVE_TIMEOUT, GatewaySettings, MEMBER_LIST_GATEWAY},
};
use crate::{
    discovery::Discovery,
    flags::{
        Problem,
        go::{self, Duration},
        server,
        server_config::GrpcKeepalive,
        url::{Address, Url},
    },
    logging::{Level, LogConfig, LogFormat, LogOutput},
};

/// etcd closes connections that ping every 5 s or more often. The additional second allows for clock jitter.
pub(super) const KEEPALIVE_MIN: Duration = Duration::from_secs(6);
/// The smallest memory limit. With less, a few of the largest requests would not fit.
const MEMORY_MIN: u64 = 64 << 20;
/// The largest accepted message size. gRPC does not allow much more, so a larger value has a wrong unit.
pub(super) const MAX_REQUEST: usize = 1 << 30;

pub(super) fn validate(s: GatewaySettings) -> Result<GatewayConfig, Vec<Problem>> {
    let mut problems = Vec::new();
    let given: Vec<&str> = s.endpoints.iter().map(|text| text.trim()).filter(|text| !text.is_empty()).collect();
    let discovery = Discovery::new(s.discovery_srv.clone(), s.discovery_srv_name.clone());
    if discovery.is_some() && !given.is_empty() && !s.serves_as_proxy {
        problems.push(Problem::new("--endpoints and --discovery-srv cannot be used together").hint("keep one"));
    }
    if given.is_empty() && discovery.is_none() {
        problems.push(
            Problem::new("--endpoints is missing: the gateway needs an upstream etcd")
                .hint("for an etcd on this machine, use --endpoints=127.0.0.1:2379 and listen on another port"),
        );
    }
    let mut endpoints: Vec<String> = Vec::new();
    for text in given {
        match endpoint(text, s.tls.implies_upstream_tls(), &s.listen_client_urls) {
            Ok(endpoint) if !endpoints.iter().any(|known| is_same_endpoint(known, &endpoint)) => {
                endpoints.push(endpoint);
            }
            // etcd's proxy accepts duplicates.
            Ok(_) if s.serves_as_proxy => {}
            Ok(_) => {
                problems.push(Problem::new(format!("endpoint {text} is given twice")).hint("remove the duplicate"));
            }
            Err(problem) => problems.push(problem),
        }
    }
    let listening: Vec<Url> = s.listen_client_urls.iter().chain(&s.listen_metrics_urls).cloned().collect();
    let (mirror, user) = (mirror::validate(&s), mirror::user(&s));
    problems.extend(mirror.as_ref().err().cloned());
    problems.extend(user.as_ref().err().cloned());
    let uses_tls = discovery.is_some() || endpoints.iter().any(|endpoint| go::uses_tls(endpoint));
    let own_urls = advertised::own_urls(&s);
    let registration = advertised::registration(&s);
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
        hides_member_urls: s.member_list == MEMBER_LIST_GATEWAY,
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
        log: LogConfig { level, format, outputs: LogOutput::parse_list(&s.log_outputs), rotation: None },
        tracing,
    })
}

fn size(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

fn memory_limit(text: &str) -> Result<usize, Problem> {
    let bytes = text.parse::<Quantity>().map_err(|error| Problem::new(format!("--memory-limit: {error}")))?.0;
    let enough = usize::try_from(bytes).ok().filter(|_| bytes >= MEMORY_MIN);
    enough.ok_or_else(|| {
        Problem::new(format!("--memory-limit of {text} is too small"))
            .hint("the minimum is 64MiB, and the default is 1GiB")
    })
}

/// Parses an endpoint as etcdctl does, with optional scheme and port, and returns the full URL.
fn endpoint(text: &str, has_tls: bool, listening: &[Url]) -> Result<String, Problem> {
    let mut full = go::with_scheme(text, has_tls);
    if full.ends_with('/') && !full.ends_with("//") {
        full.pop();
    }
    if !full.starts_with("unix") && full.split_once("://").is_some_and(|(_, authority)| !has_port(authority)) {
        full.push_str(":2379");
    }
    let malformed = |error: String| {
        Problem::new(format!("endpoint {}: {error}", go::quote(text)))
            .hint("write endpoints as 10.0.0.1:2379, http://10.0.0.1:2379 or unix:///run/etcd.sock")
    };
    let url = Url::parse(&full).map_err(malformed)?;
    if url.host() == Some("") || url.port() == Some(0) {
        return Err(malformed("both host and port are required".to_owned()));
    }
    let address = |url: &Url| match url.address() {
        Address::Tcp { host, port } if host == "localhost" => Address::Tcp { host: "127.0.0.1".into(), port: *port },
        other => other.clone(),
    };
    match listening.iter().find(|own| address(own) == address(&url)) {
        Some(own) => Err(Problem::new(format!("endpoint {text} is the gateway itself, which listens on {own}"))
            .hint("listen on another port, as with --listen-client-urls=http://127.0.0.1:23790")),
        None => Ok(url.as_str().to_owned()),
    }
}

/// Returns true if two URLs are spellings of one endpoint.
fn is_same_endpoint(a: &str, b: &str) -> bool {
    a.parse::<upstream::Address>().map_or(a == b, |a| b.parse() == Ok(a))
}

/// Returns true if a port follows the host, which may be an IPv6 address in brackets.
pub(super) fn has_port(authority: &str) -> bool {
    authority.rsplit_once(':').is_some_and(|(_, port)| !port.contains(']'))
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
