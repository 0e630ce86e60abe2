//! Converts the validated flags into the configurations of the roles.

use std::collections::BTreeSet;

use forebay_edge::{
    http::{HttpOptions, Origins},
    listener::ListenerLimits,
};
use forebay_gateway::{AdmissionConfig, mirror::MirrorConfig};
use forebay_server::GRPC_OVERHEAD_BYTES;
use rustix::process::{Resource, getrlimit};

use crate::flags::{
    gateway::{GatewayConfig, STREAMS_MAX},
    server_config::{GrpcKeepalive, ServerConfig},
};

/// Returns the connection limits of a member.
pub(super) fn member_limits(config: &ServerConfig) -> ListenerLimits {
    let limits = with_keepalive(limits(config.max_concurrent_streams), config.grpc_keepalive);
    if let Some(files) = getrlimit(Resource::Nofile).current.filter(|files| *files < limits.max_connections as u64) {
        tracing::warn!(files, "the limit of open files allows only few connections; raise it with ulimit -n");
    }
    let limits = match forebay_server::memory_limit(config.member.memory_limit) {
        0 => limits,
        memory => {
            let eighth = usize::try_from(memory / 8).unwrap_or(usize::MAX);
            ListenerLimits {
                max_answer_bytes: limits.max_answer_bytes.min(eighth),
                max_backlog_bytes: limits.max_backlog_bytes.min(eighth),
                max_resident_bytes: Some(memory / 100 * forebay_server::DELAY_MESSAGES_PERCENT),
                ..limits
            }
        }
    };
    warn_about_request_limit(config.member.max_message_bytes(), &limits);
    limits
}

/// Returns the memory of the gateway that runs in a member's process. Its waiting requests must not fill the member.
pub(super) fn bundled_gateway_memory(config: &ServerConfig) -> usize {
    let default = AdmissionConfig::default().memory_bytes;
    match forebay_server::memory_limit(config.member.memory_limit) {
        0 => default,
        memory => usize::try_from(memory / 4).map_or(default, |quarter| quarter.min(default)),
    }
}

/// Warns if a request of the allowed size does not fit into the memory of a listener.
fn warn_about_request_limit(allowed: usize, limits: &ListenerLimits) {
    let possible = limits.max_answer_bytes;
    if allowed > possible {
        tracing::warn!(
            possible,
            "--max-request-bytes is more than a listener can receive; larger requests are refused"
        );
    }
}

fn with_keepalive(limits: ListenerLimits, keepalive: GrpcKeepalive) -> ListenerLimits {
    let GrpcKeepalive { min_time, interval, timeout } = keepalive;
    let limits = ListenerLimits { keepalive_min_time: min_time, ..limits };
    // As in etcd, both must be set. Otherwise the library's defaults apply.
    match interval.is_zero() || timeout.is_zero() {
        true => limits,
        false => ListenerLimits { keepalive_interval: interval, keepalive_timeout: timeout, ..limits },
    }
}

/// Returns the HTTP options of a member.
pub(super) fn member_http(config: &ServerConfig) -> HttpOptions {
    HttpOptions {
        json: config.enable_grpc_gateway,
        client_cert_auth: config.client_tls.client_cert_auth,
        max_message_bytes: config.member.max_message_bytes(),
        origins: origins(&config.cors),
        hosts: config.host_whitelist.iter().cloned().collect(),
        ..HttpOptions::default()
    }
}

/// Returns the HTTP options of a gateway.
pub(super) fn gateway_http(config: &GatewayConfig) -> HttpOptions {
    HttpOptions {
        is_proxy: true,
        ignores_no_space: config.serves_as_proxy,
        client_cert_auth: config.tls.clients.client_cert_auth,
        max_message_bytes: config.max_request_bytes + GRPC_OVERHEAD_BYTES,
        origins: origins(&config.cors),
        hosts: config.host_whitelist.iter().cloned().collect(),
        ..HttpOptions::default()
    }
}

/// Returns the connection limits of a gateway.
pub(super) fn gateway_limits(config: &GatewayConfig) -> ListenerLimits {
    let limits = with_keepalive(limits(config.max_concurrent_streams), config.grpc_keepalive);
    if !config.serves_as_proxy {
        warn_about_request_limit(config.max_request_bytes, &limits);
    }
    ListenerLimits {
        max_connections: config.max_connections,
        max_connections_per_source: config.max_connections_per_address,
        idle_timeout: config.idle_timeout,
        max_backlog_bytes: limits.max_backlog_bytes.min(config.memory_limit / 2),
        ..limits
    }
}

/// Returns the mirror's configuration.
pub(super) fn mirror(config: &GatewayConfig) -> Option<MirrorConfig> {
    let flags = config.mirror.as_ref()?;
    let defaults = MirrorConfig::default();
    // This size decides where watch responses are split. A proxy's limit says nothing about what clients can receive.
    let upstream_max = if config.serves_as_proxy { defaults.max_request_bytes } else { usize::MAX };
    let available = forebay_server::memory_limit(None);
    Some(MirrorConfig {
        prefixes: flags.prefixes.iter().map(|prefix| prefix.clone().into()).collect(),
        is_confined: config.namespace.is_some(),
        max_bytes: within_machine(flags.max_bytes, available),
        process_bytes_max: if available == 0 { u64::MAX } else { available },
        waiting_bytes_max: config.memory_limit / 2,
        dir: flags.dir.clone(),
        progress_interval: flags.progress_interval,
        rechecks_watches: flags.rechecks_watches,
        user: config.user.clone(),
        has_common_name: config.tls.upstream.allow_common_name,
        max_request_bytes: config.max_request_bytes.min(upstream_max),
        ..defaults
    })
}

/// Lowers the size of a mirror that cannot fit into the `available` memory, which is 0 if unknown. Forwarding reads is
/// better than being killed.
fn within_machine(max_bytes: u64, available: u64) -> u64 {
    if available == 0 || max_bytes <= available {
        return max_bytes;
    }
    let used = available / 2;
    tracing::warn!(max_bytes, available, used, "--mirror-max-bytes is more than this process may use; using less");
    used
}

/// Warns about limits of a gateway that this machine cannot provide.
pub(super) fn warn_beyond_machine(config: &GatewayConfig) {
    // The memory is 80 % of the machine's, as for a member, or 0 if it is unknown.
    let (files, memory) = (getrlimit(Resource::Nofile).current.unwrap_or(0), forebay_server::memory_limit(None));
    for (flag, value, available) in [
        ("max-connections", config.max_connections as u64, files),
        ("memory-limit", config.memory_limit as u64, memory),
    ] {
        if available > 0 && value > available {
            tracing::warn!(flag, value, available, "the limit is more than this process may use; lower it");
        }
    }
}

fn limits(max_concurrent_streams: u32) -> ListenerLimits {
    ListenerLimits { max_concurrent_streams: max_concurrent_streams.min(STREAMS_MAX), ..ListenerLimits::default() }
}

fn origins(allowed: &BTreeSet<String>) -> Origins {
    if allowed.is_empty() || allowed.contains("*") {
        Origins::Any
    } else {
        Origins::Listed(allowed.iter().cloned().collect())
    }
}
