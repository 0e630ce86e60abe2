//! Every flag of the gateway. Where etcd or etcdctl have the same setting, the name is the same.

use super::settings::{GatewaySettings, MEMBER_LIST_GATEWAY};
use crate::flags::{
    passwords::hide_passwords,
    table::{Flag, Slot},
};

const UPSTREAM: &str = "Upstream";
const CLIENTS: &str = "Clients";
const MIRROR: &str = "Mirror";
const ADMISSION: &str = "Admission";
const LOGGING: &str = "Logging";
const TRACING: &str = "Tracing";
const SELF: &str = "Configuration";

/// The flags of `forebay gateway`.
#[rustfmt::skip] // keeps one flag per row
pub fn flags() -> Vec<Flag<GatewaySettings>> {
    use Slot::{Bool, Choice, Int, List, Origins, Set, Text, Uint, Uint32, Urls};
    let flag = Flag::<GatewaySettings>::new;
    vec![
        flag(UPSTREAM, "endpoints", List(|s| &mut s.endpoints), "Endpoints of the etcd behind the gateway, separated by commas: 10.0.0.1:2379,http://10.0.0.2:2379,unix:///run/etcd.sock.")
            .shown_as(|s| hide_passwords(&s.endpoints.join(","))),
        flag(UPSTREAM, "discovery-srv", Text(|s| &mut s.discovery_srv), "DNS domain whose SRV records _etcd-client-ssl._tcp and _etcd-client._tcp name the endpoints. Their certificates must be valid for this domain, or with --cacert for their hosts in it."),
        flag(UPSTREAM, "discovery-srv-name", Text(|s| &mut s.discovery_srv_name), "Suffix of the SRV service names, after a hyphen."),
        flag(UPSTREAM, "insecure-discovery", Bool(|s| &mut s.insecure_discovery), "Accept endpoints without TLS from DNS."),
        flag(UPSTREAM, "endpoints-auto-sync-interval", Text(|s| &mut s.auto_sync), "How often the gateway takes its endpoints from the member list, so that it uses new members; 0 for never. With auto, every 5s if the endpoints are advertised URLs of members.").lenient(),
        flag(UPSTREAM, "namespace", Text(|s| &mut s.namespace), "Prefix that every client's keys have in the upstream. Clients do not see it. For single clients, use namespaces in a policy file."),
        flag(UPSTREAM, "connections", Uint(|s| &mut s.connections), "Connections to each endpoint for short calls. Watches, locks and other long calls open more."),
        flag(UPSTREAM, "dial-timeout", Slot::Duration(|s| &mut s.dial_timeout), "Time limit for opening a connection, and then for its first health check (2s at least)."),
        flag(UPSTREAM, "keepalive-time", Slot::Duration(|s| &mut s.keepalive_time), "How often a connection is pinged; 6s at least, or etcd drops it."),
        flag(UPSTREAM, "keepalive-timeout", Slot::Duration(|s| &mut s.keepalive_timeout), "How long a ping may go unanswered."),
        flag(CLIENTS, "listen-client-urls", Urls(|s| &mut s.listen_client_urls), "URLs where clients connect, for gRPC and JSON."),
        flag(CLIENTS, "advertise-client-urls", Urls(|s| &mut s.advertise_client_urls), "URLs in the member list, where clients reach the gateway; those of all gateways, unless --resolver-prefix finds the others. Default: the listen URL, unless it means all interfaces."),
        flag(CLIENTS, "member-list", Choice(|s| &mut s.member_list, &[MEMBER_LIST_GATEWAY, "members"]), "Which URLs the member list shows. With the gateway's own, clients that sync their endpoints stay with the gateway."),
        flag(CLIENTS, "resolver-prefix", Text(|s| &mut s.resolver_prefix), "Register below this prefix in the upstream, as etcd's grpc-proxy does. Clients that resolve names through etcd then find the gateway, and the member list shows all registered gateways."),
        flag(CLIENTS, "resolver-ttl", Int(|s| &mut s.resolver_ttl), "Seconds for which the registration outlives the gateway; use with --resolver-prefix."),
        flag(CLIENTS, "listen-metrics-urls", Urls(|s| &mut s.listen_metrics_urls), "Additional URLs for /metrics and the health pages."),
        flag(CLIENTS, "max-request-bytes", Uint(|s| &mut s.max_request_bytes), "The upstream's limit for the size of a request. The gateway itself refuses messages that exceed it by 512 KiB."),
        flag(CLIENTS, "max-concurrent-streams", Uint32(|s| &mut s.max_concurrent_streams), "Maximum number of open streams per client connection; 100000 at most."),
        flag(CLIENTS, "grpc-keepalive-min-time", Slot::Duration(|s| &mut s.grpc_keepalive_min_time), "Shortest interval between a client's pings. Clients that ping more often are disconnected; 0 allows any."),
        flag(CLIENTS, "grpc-keepalive-interval", Slot::Duration(|s| &mut s.grpc_keepalive_interval), "How often idle connections are pinged; 2h when 0."),
        flag(CLIENTS, "grpc-keepalive-timeout", Slot::Duration(|s| &mut s.grpc_keepalive_timeout), "How long such a ping may go unanswered; 20s when 0."),
        flag(CLIENTS, "max-connections", Uint(|s| &mut s.max_connections), "Maximum number of client connections on each port. At the limit, a new connection replaces an idle one."),
        flag(CLIENTS, "max-connections-per-address", Uint(|s| &mut s.max_connections_per_address), "Maximum number of connections from one address on each port; 0 for no limit."),
        flag(CLIENTS, "idle-timeout", Slot::Duration(|s| &mut s.idle_timeout), "How long a client may be connected without requests."),
        flag(CLIENTS, "cors", Origins(|s| &mut s.cors), "Origins of web pages that may read responses; * for any."),
        flag(CLIENTS, "host-whitelist", Set(|s| &mut s.host_whitelist), "Host names that requests without TLS may use; * for any."),
        flag(MIRROR, "mirror", Choice(|s| &mut s.mirror, &["on", "memory", "off"]), "Whether ranges and watches are answered from a mirror of the upstream's keys. With memory, it has no file, even with --data-dir."),
        flag(MIRROR, "mirror-max-bytes", Text(|s| &mut s.mirror_max_bytes), "Memory for the mirror and its history, such as 512MiB or 2GiB. With --data-dir, values beyond it stay in a file. The upstream answers requests for keys that do not fit.").lenient(),
        flag(MIRROR, "mirror-prefix", List(|s| &mut s.mirror_prefix), "Prefixes to mirror if not all keys fit, separated by commas. Write them with the prefix of --namespace; only these keys are mirrored then."),
        flag(MIRROR, "watch-progress-notify-interval", Slot::Duration(|s| &mut s.watch_progress_notify_interval), "Interval of progress notifications for watches that request them. Use the upstream's setting."),
        flag(MIRROR, "recheck-watch-permissions", Bool(|s| &mut s.recheck_watch_permissions), "End a mirrored watch when its client may have lost the permission. With false, permissions are checked only when a watch is created, as in etcd."),
        flag(MIRROR, "upstream-user", Text(|s| &mut s.upstream_user), "Upstream user for the gateway's own calls: filling the mirror, counting for quotas, writing under forebay/gateways/ and sending quotas to a cluster of Forebay members. If the upstream has auth enabled, the gateway does none of that without a user."),
        flag(MIRROR, "upstream-password-file", Text(|s| &mut s.upstream_password_file), "File with that user's password."),
        flag(ADMISSION, "policy", Text(|s| &mut s.policy), "Policy file with limits and quotas. The gateway reads it again when it changes. `forebay policy check` checks a file."),
        flag(ADMISSION, "shadow", Bool(|s| &mut s.shadow), "Count the requests that the policy file would refuse, but let them pass."),
        flag(ADMISSION, "backups", Text(|s| &mut s.backups), "Directory with saved snapshots of the upstream. The console and /health report when the newest is too old."),
        flag(ADMISSION, "admin-token-file", Text(|s| &mut s.admin_token_file), "File with a secret that identifies the operator. Requests with it (metadata forebay-admin-token, or Authorization: Bearer for the admin pages) are accepted from any address, and no limit applies to them."),
        flag(ADMISSION, "memory-limit", Text(|s| &mut s.memory_limit), "Memory for requests and responses, such as 512MiB or 2GiB. Requests that do not fit wait, and are then refused.").lenient(),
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
        flag(SELF, "print-config", Bool(|s| &mut s.print_config), "Print every setting and where it came from, and exit. They are not validated.").not_in_file(),
        flag(SELF, "version", Bool(|s| &mut s.version), "Print the version and exit.").not_in_file(),
        // TLS flags for clients have etcd's names, those for the upstream have etcdctl's.
        flag(UPSTREAM, "cacert", Text(|s| &mut s.tls.cacert), "File with the CAs that sign the certificates of endpoints with TLS. Default: the system's CAs."),
        flag(UPSTREAM, "cert", Text(|s| &mut s.tls.cert), "File with the client certificate for the endpoints."),
        flag(UPSTREAM, "key", Text(|s| &mut s.tls.key), "File with the certificate's key."),
        flag(UPSTREAM, "allow-cert-common-name", Bool(|s| &mut s.tls.allow_common_name), "Allow a client certificate with a common name. While auth is enabled, etcd treats calls without a token as that user's."),
        flag(UPSTREAM, "tls-server-name", Text(|s| &mut s.tls.server_name), "Host name for which the endpoints' certificates must be valid. Default: the endpoint's host."),
        flag(UPSTREAM, "insecure-skip-tls-verify", Bool(|s| &mut s.tls.insecure_skip_verify), "Do not verify the endpoints' certificates. For tests only: anyone on the network path can read and change all data."),
        flag(CLIENTS, "cert-file", Text(|s| &mut s.tls.cert_file), "File with the server certificate for clients."),
        flag(CLIENTS, "key-file", Text(|s| &mut s.tls.key_file), "File with the certificate's key."),
        flag(CLIENTS, "auto-tls", Bool(|s| &mut s.tls.auto_tls), "Generate a self-signed certificate for clients if none is given."),
        flag(CLIENTS, "data-dir", Text(|s| &mut s.tls.data_dir), "Directory for that certificate, in fixtures/proxy; default.proxy when empty. If given, it also holds the mirror's file."),
        flag(CLIENTS, "self-signed-cert-validity", Uint(|s| &mut s.tls.self_signed_cert_validity), "Validity of that certificate in years; 1 when 0."),
        flag(CLIENTS, "client-cert-auth", Bool(|s| &mut s.tls.client_cert_auth), "Refuse clients without a certificate."),
        flag(CLIENTS, "trusted-ca-file", Text(|s| &mut s.tls.trusted_ca_file), "File with the CAs that sign client certificates."),
        flag(CLIENTS, "client-crl-file", Text(|s| &mut s.tls.crl_file), "File with the revocation list for client certificates."),
        flag(CLIENTS, "client-cert-allowed-hostname", List(|s| &mut s.tls.allowed_hostname), "Host names; a client's certificate must have one of them."),
        flag(CLIENTS, "tls-min-version", Text(|s| &mut s.tls.min_version), "TLS1.2 or TLS1.3; TLS1.2 when empty."),
        flag(CLIENTS, "tls-max-version", Text(|s| &mut s.tls.max_version), "TLS1.2 or TLS1.3; the newest when empty."),
        flag(CLIENTS, "cipher-suites", List(|s| &mut s.tls.cipher_suites), "Cipher suites for TLS 1.2, named as Go names them."),
    ]
}
