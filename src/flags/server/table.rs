//! Every flag of etcd 3.7's server, and the flags of older releases.

use super::{older, settings::ServerSettings};
use crate::flags::table::{Flag, Slot, ValueSyntax};

const MEMBER: &str = "Member";
const CLUSTERING: &str = "Clustering";
const DISCOVERY: &str = "Discovery service";
const STORAGE: &str = "Storage and compaction";
const SECURITY: &str = "Security";
const AUTH: &str = "Auth";
const MONITORING: &str = "Monitoring and logging";
const UNSAFE: &str = "Unsafe (may break what consensus guarantees)";
/// The heading of flags that have no effect here.
pub const UNUSED: &str = "Accepted, but without effect";

const OF_OLD: &str = "etcd dropped it long ago and still accepts it";

/// The flags of `forebay server`, in the order of the help page.
#[rustfmt::skip] // keeps one flag per row
pub fn flags() -> Vec<Flag<ServerSettings>> {
    use Slot::{Bool, Choice, Gates, Int, List, Origins, Set, Text, Uint, Uint32, Urls};
    let flag = Flag::<ServerSettings>::new;
    let unused = |name, kind, because| Flag::<ServerSettings>::new(UNUSED, name, Slot::Unused(kind, because), "");
    let mut flags = vec![
        flag(MEMBER, "config-file", Text(|s| &mut s.config_file), "YAML or JSON file. All other flags and variables are ignored, except --hold-cluster-version.").not_in_file(),
        flag(MEMBER, "version", Bool(|s| &mut s.version), "Print the version and exit.").not_in_file(),
        flag(MEMBER, "name", Text(|s| &mut s.name), "This member's name, unique in its cluster."),
        flag(MEMBER, "data-dir", Text(|s| &mut s.data_dir), "Data directory; NAME.etcd when empty."),
        flag(MEMBER, "wal-dir", Text(|s| &mut s.wal_dir), "Directory of the write-ahead log, if it has its own disk."),
        flag(MEMBER, "listen-client-urls", Urls(|s| &mut s.listen_client_urls), "URLs where clients connect, for gRPC, and for JSON unless --listen-client-http-urls is set."),
        flag(MEMBER, "listen-client-http-urls", Urls(|s| &mut s.listen_client_http_urls), "URLs for HTTP requests, if not those of --listen-client-urls."),
        flag(MEMBER, "listen-peer-urls", Urls(|s| &mut s.listen_peer_urls), "URLs where other members connect."),
        flag(MEMBER, "heartbeat-interval", Uint(|s| &mut s.heartbeat_interval), "Milliseconds between heartbeats."),
        flag(MEMBER, "election-timeout", Uint(|s| &mut s.election_timeout), "Milliseconds without a leader before an election; at least five heartbeats, at most 50000."),
        flag(MEMBER, "initial-election-tick-advance", Bool(|s| &mut s.initial_election_tick_advance), "Skip most of the first election timeout at start."),
        flag(MEMBER, "pre-vote", Bool(|s| &mut s.pre_vote), "Ask whether an election could be won before starting one."),
        flag(MEMBER, "raft-read-timeout", Slot::Duration(|s| &mut s.raft_read_timeout), "Idle time after which a connection from a member is closed; 5s at least.").not_in_file(),
        flag(MEMBER, "raft-write-timeout", Slot::Duration(|s| &mut s.raft_write_timeout), "Time a member may take to accept data; 5s at least.").not_in_file(),
        flag(MEMBER, "max-request-bytes", Uint(|s| &mut s.max_request_bytes), "Largest request a client may send."),
        flag(MEMBER, "max-txn-ops", Uint(|s| &mut s.max_txn_ops), "Maximum number of operations in a transaction."),
        flag(MEMBER, "max-concurrent-streams", Uint32(|s| &mut s.max_concurrent_streams), "Maximum number of open streams per client connection; 100000 at most."),
        flag(MEMBER, "grpc-keepalive-min-time", Slot::Duration(|s| &mut s.grpc_keepalive_min_time), "Clients that ping more often are disconnected."),
        flag(MEMBER, "grpc-keepalive-interval", Slot::Duration(|s| &mut s.grpc_keepalive_interval), "How often idle connections are pinged. With 0, this flag and the next have their defaults, as in etcd."),
        flag(MEMBER, "grpc-keepalive-timeout", Slot::Duration(|s| &mut s.grpc_keepalive_timeout), "How long a ping may go unanswered. With 0, this flag and the previous one have their defaults."),
        flag(MEMBER, "socket-reuse-port", Bool(|s| &mut s.socket_reuse_port), "Listen with SO_REUSEPORT.").at("socket-options.reuse-port"),
        flag(MEMBER, "socket-reuse-address", Bool(|s| &mut s.socket_reuse_address), "Listen with SO_REUSEADDR. On Linux, that is always so, as in etcd.").at("socket-options.reuse-address"),
        flag(MEMBER, "enable-grpc-gateway", Bool(|s| &mut s.enable_grpc_gateway), "Serve the JSON API."),
        flag(MEMBER, "memory-mlock", Bool(|s| &mut s.memory_mlock), "Lock the process's memory, so that it is never swapped out."),
        flag(MEMBER, "watch-progress-notify-interval", Slot::Duration(|s| &mut s.watch_progress_notify_interval), "Interval of progress notifications for idle watches that request them; 10m when 0."),
        flag(MEMBER, "feature-gates", Gates(|s| &mut s.feature_gates), "Features to enable or disable, as NAME=BOOL separated by commas:"),

        flag(CLUSTERING, "initial-advertise-peer-urls", Urls(|s| &mut s.initial_advertise_peer_urls), "URLs where other members reach this one."),
        flag(CLUSTERING, "initial-cluster", Text(|s| &mut s.initial_cluster), "The members of a new cluster: NAME=URL, separated by commas."),
        flag(CLUSTERING, "initial-cluster-state", Choice(|s| &mut s.initial_cluster_state, &["new", "existing"]), "new to bootstrap, existing to join; ignored once the member has data."),
        flag(CLUSTERING, "initial-cluster-token", Text(|s| &mut s.initial_cluster_token), "Distinguishes new clusters whose members have the same names."),
        flag(CLUSTERING, "advertise-client-urls", Urls(|s| &mut s.advertise_client_urls), "URLs in the member list, where clients reach this member. Required with --listen-client-urls."),
        flag(CLUSTERING, "strict-reconfig-check", Bool(|s| &mut s.strict_reconfig_check), "Refuse membership changes that would lose the quorum."),
        flag(CLUSTERING, "max-learners", Int(|s| &mut s.max_learners), "Maximum number of learners in the cluster."),
        flag(CLUSTERING, "downgrade-check-time", Slot::Duration(|s| &mut s.downgrade_check_time), "How often the progress of a downgrade is checked."),
        flag(CLUSTERING, "hold-cluster-version", Bool(|s| &mut s.hold_cluster_version), "Never raise an existing cluster version, so that older etcd members can rejoin (Forebay only)."),
        flag(STORAGE, "policy", Text(|s| &mut s.policy), "Policy file whose quotas the cluster enforces; it is read again when it changes (Forebay only)."),
        flag(STORAGE, "backups", Text(|s| &mut s.backups), "Directory with saved snapshots. The console and /health report when the newest is too old (Forebay only)."),
        flag(CLUSTERING, "discovery-srv", Text(|s| &mut s.discovery_srv), "DNS domain whose SRV records _etcd-server-ssl._tcp and _etcd-server._tcp name the members of a new cluster."),
        flag(CLUSTERING, "discovery-srv-name", Text(|s| &mut s.discovery_srv_name), "Suffix of the SRV service names, after a hyphen."),

        flag(DISCOVERY, "discovery-endpoints", Set(|s| &mut s.discovery_service.endpoints), "Addresses of a discovery service: another etcd, through which the members of a new cluster find each other.").at("discovery-config.client.endpoints"),
        flag(DISCOVERY, "discovery-token", Text(|s| &mut s.discovery_service.token), "The name of the new cluster in that service. It replaces --initial-cluster-token.").at("discovery-config.token"),
        flag(DISCOVERY, "discovery-dial-timeout", Slot::Duration(|s| &mut s.discovery_service.dial_timeout), "Time limit for the login at the service.").at("discovery-config.client.dial-timeout"),
        flag(DISCOVERY, "discovery-request-timeout", Slot::Duration(|s| &mut s.discovery_service.request_timeout), "Time limit for a request to the service. Then it is sent again.").at("discovery-config.client.request-timeout"),
        flag(DISCOVERY, "discovery-keepalive-time", Slot::Duration(|s| &mut s.discovery_service.keepalive_time), "Idle time before the service is pinged.").at("discovery-config.client.keepalive-time"),
        flag(DISCOVERY, "discovery-keepalive-timeout", Slot::Duration(|s| &mut s.discovery_service.keepalive_timeout), "Time limit for the reply to that ping.").at("discovery-config.client.keepalive-timeout"),
        flag(DISCOVERY, "discovery-insecure-transport", Bool(|s| &mut s.discovery_service.is_plain), "Use no TLS for an address without a scheme, unless a flag below asks for it.").at("discovery-config.client.secure.insecure-transport"),
        flag(DISCOVERY, "discovery-insecure-skip-tls-verify", Bool(|s| &mut s.discovery_service.tls.is_insecure), "Do not verify the service's certificate. For tests only.").at("discovery-config.client.secure.insecure-skip-tls-verify"),
        flag(DISCOVERY, "discovery-cert", Text(|s| &mut s.discovery_service.tls.cert), "Client certificate for the service.").at("discovery-config.client.secure.cert"),
        flag(DISCOVERY, "discovery-key", Text(|s| &mut s.discovery_service.tls.key), "Key of that certificate.").at("discovery-config.client.secure.key"),
        flag(DISCOVERY, "discovery-cacert", Text(|s| &mut s.discovery_service.tls.cacert), "CAs that sign the service's certificate.").at("discovery-config.client.secure.cacert"),
        flag(DISCOVERY, "discovery-user", Text(|s| &mut s.discovery_service.user), "User at the service.").at("discovery-config.client.auth.username"),
        flag(DISCOVERY, "discovery-password", Text(|s| &mut s.discovery_service.password), "Password of that user.").at("discovery-config.client.auth.password").shown_as(|s| "*".repeat(s.discovery_service.password.len().min(3))),

        flag(STORAGE, "snapshot-count", Uint(|s| &mut s.snapshot_count), "Applied entries between snapshots."),
        flag(STORAGE, "snapshot-catchup-entries", Uint(|s| &mut s.snapshot_catchup_entries), "Entries kept for slow followers after a snapshot."),
        flag(STORAGE, "max-snapshots", Uint(|s| &mut s.max_snapshots), "Snapshot files to keep; 0 keeps all."),
        flag(STORAGE, "max-wals", Uint(|s| &mut s.max_wals), "Log files to keep; 0 keeps all."),
        flag(STORAGE, "quota-backend-bytes", Int(|s| &mut s.quota_backend_bytes), "Database size from which only deletes are accepted; 2 GiB when 0, unlimited when negative."),
        flag(STORAGE, "memory-limit", Text(|s| &mut s.memory_limit), "Memory that the process may use, such as 2GiB; 0 for no limit. Values beyond it stay on disk. Default is 80 % of the memory of the machine or container (Forebay only).").lenient(),
        flag(STORAGE, "backend-batch-interval", Slot::Duration(|s| &mut s.backend_batch_interval), "Maximum time before changes are committed to the database file; 100ms when 0."),
        flag(STORAGE, "backend-batch-limit", Int(|s| &mut s.backend_batch_limit), "Maximum number of operations before they are committed to the database file; 10000 when 0."),
        flag(STORAGE, "bootstrap-defrag-threshold-megabytes", Uint(|s| &mut s.bootstrap_defrag_threshold_megabytes), "Defragment at start if that frees at least this much; 0 for never."),
        flag(STORAGE, "auto-compaction-mode", Text(|s| &mut s.auto_compaction_mode), "periodic or revision: the meaning of --auto-compaction-retention."),
        flag(STORAGE, "auto-compaction-retention", Text(|s| &mut s.auto_compaction_retention), "History to keep: hours, a duration, or revisions; 0 keeps all."),
        flag(STORAGE, "compaction-batch-limit", Int(|s| &mut s.compaction_batch_limit), "Maximum number of revisions removed in one batch; 1000 when 0."),
        flag(STORAGE, "compaction-sleep-interval", Slot::Duration(|s| &mut s.compaction_sleep_interval), "Pause between two batches; 10ms when 0."),
        flag(STORAGE, "corrupt-check-time", Slot::Duration(|s| &mut s.corrupt_check_time), "How often members compare their data; 0 for never."),
        flag(STORAGE, "compact-hash-check-time", Slot::Duration(|s| &mut s.compact_hash_check_time), "How often the leader compares hashes made at compaction."),

        flag(SECURITY, "cert-file", Text(|s| &mut s.client_tls.cert_file), "File with the server certificate for clients.").at("client-transport-security.cert-file"),
        flag(SECURITY, "key-file", Text(|s| &mut s.client_tls.key_file), "File with the certificate's key.").at("client-transport-security.key-file"),
        flag(SECURITY, "client-cert-auth", Bool(|s| &mut s.client_tls.client_cert_auth), "Refuse clients without a certificate.").at("client-transport-security.client-cert-auth"),
        flag(SECURITY, "trusted-ca-file", Text(|s| &mut s.client_tls.trusted_ca_file), "File with the CAs that sign client certificates.").at("client-transport-security.trusted-ca-file"),
        flag(SECURITY, "client-crl-file", Text(|s| &mut s.client_tls.crl_file), "File with the revocation list for client certificates.").at("clienttlsinfo.crlfile"),
        flag(SECURITY, "client-cert-allowed-cn", List(|s| &mut s.client_tls.allowed_cn), "Common names; a client's certificate must have one of them. Etcd has this only in its configuration file.").at("client-transport-security.allowed-cn"),
        flag(SECURITY, "client-cert-allowed-hostname", List(|s| &mut s.client_tls.allowed_hostname), "Host names; a client's certificate must have one of them.").at("client-transport-security.allowed-hostname"),
        flag(SECURITY, "client-cert-file", Text(|s| &mut s.client_tls.client_cert_file), "Not needed: etcd's JSON API connects to its own gRPC port with this certificate, and ours needs no connection.").at("client-transport-security.client-cert-file"),
        flag(SECURITY, "client-key-file", Text(|s| &mut s.client_tls.client_key_file), "Not needed, like --client-cert-file.").at("client-transport-security.client-key-file"),
        flag(SECURITY, "auto-tls", Bool(|s| &mut s.client_tls.auto_tls), "Generate a self-signed certificate for clients if none is given.").at("client-transport-security.auto-tls"),
        flag(SECURITY, "peer-cert-file", Text(|s| &mut s.peer_tls.cert_file), "File with the server certificate for other members.").at("peer-transport-security.cert-file"),
        flag(SECURITY, "peer-key-file", Text(|s| &mut s.peer_tls.key_file), "File with the certificate's key.").at("peer-transport-security.key-file"),
        flag(SECURITY, "peer-client-cert-auth", Bool(|s| &mut s.peer_tls.client_cert_auth), "Refuse members without a certificate.").at("peer-transport-security.client-cert-auth"),
        flag(SECURITY, "peer-trusted-ca-file", Text(|s| &mut s.peer_tls.trusted_ca_file), "File with the CAs that sign the other members' certificates.").at("peer-transport-security.trusted-ca-file"),
        flag(SECURITY, "peer-crl-file", Text(|s| &mut s.peer_tls.crl_file), "File with the revocation list for peer certificates.").at("peertlsinfo.crlfile"),
        flag(SECURITY, "peer-cert-allowed-cn", List(|s| &mut s.peer_tls.allowed_cn), "Common names; a member's certificate must have one of them.").at("peer-transport-security.allowed-cn"),
        flag(SECURITY, "peer-cert-allowed-hostname", List(|s| &mut s.peer_tls.allowed_hostname), "Host names; a member's certificate must have one of them.").at("peer-transport-security.allowed-hostname"),
        flag(SECURITY, "peer-client-cert-file", Text(|s| &mut s.peer_tls.client_cert_file), "File with the certificate for connecting to other members; --peer-cert-file when empty.").at("peer-transport-security.client-cert-file"),
        flag(SECURITY, "peer-client-key-file", Text(|s| &mut s.peer_tls.client_key_file), "File with the certificate's key.").at("peer-transport-security.client-key-file"),
        flag(SECURITY, "peer-auto-tls", Bool(|s| &mut s.peer_tls.auto_tls), "Generate a self-signed certificate for peers if none is given.").at("peer-transport-security.auto-tls"),
        flag(SECURITY, "peer-skip-client-san-verification", Bool(|s| &mut s.peer_tls.skip_client_san_verification), "Do not check that a member's certificate is valid for its address.").at("peer-transport-security.skip-client-san-verification"),
        flag(SECURITY, "self-signed-cert-validity", Uint(|s| &mut s.self_signed_cert_validity), "Validity of generated certificates in years."),
        flag(SECURITY, "tls-min-version", Text(|s| &mut s.tls_min_version), "TLS1.2 or TLS1.3."),
        flag(SECURITY, "tls-max-version", Text(|s| &mut s.tls_max_version), "TLS1.2 or TLS1.3; the newest when empty."),
        flag(SECURITY, "cipher-suites", List(|s| &mut s.cipher_suites), "Cipher suites for TLS 1.2, named as Go names them."),
        flag(SECURITY, "cors", Origins(|s| &mut s.cors), "Origins of web pages that may read responses; * for any."),
        flag(SECURITY, "host-whitelist", Set(|s| &mut s.host_whitelist), "Host names that requests without TLS may use; * for any."),

        flag(AUTH, "auth-token", Text(|s| &mut s.auth_token), "simple, or jwt with its options."),
        flag(AUTH, "auth-token-ttl", Uint(|s| &mut s.auth_token_ttl), "Lifetime of a simple token in seconds."),
        flag(AUTH, "bcrypt-cost", Uint(|s| &mut s.bcrypt_cost), "Cost of hashing a password, 4 to 31."),
        flag(AUTH, "password-min-length", Uint(|s| &mut s.password_min_length), "Refuse new passwords with fewer characters. Etcd accepts any. The log warns about fewer than 8 (Forebay only)."),

        flag(MONITORING, "metrics", Text(|s| &mut s.metrics), "basic or extensive. Both have latency histograms, but basic has none for Lock and Campaign."),
        flag(MONITORING, "listen-metrics-urls", Urls(|s| &mut s.listen_metrics_urls), "Additional URLs for /metrics and the health pages."),
        flag(MONITORING, "warning-apply-duration", Slot::Duration(|s| &mut s.warning_apply_duration), "Requests that take longer to apply are logged."),
        flag(MONITORING, "warning-unary-request-duration", Slot::Duration(|s| &mut s.warning_unary_request_duration), "Requests that take longer are logged."),
        flag(MONITORING, "log-level", Text(|s| &mut s.log_level), "debug, info, warn, error, panic or fatal."),
        flag(MONITORING, "log-format", Text(|s| &mut s.log_format), "json or console."),
        flag(MONITORING, "log-outputs", Set(|s| &mut s.log_outputs), "stderr, stdout or files, separated by commas; default is stderr."),
        flag(MONITORING, "logger", Text(|s| &mut s.logger), "zap, the only supported logger."),
        flag(MONITORING, "enable-log-rotation", Bool(|s| &mut s.enable_log_rotation), "Rotate the log file when it is full."),
        flag(MONITORING, "log-rotation-config-json", Text(|s| &mut s.log_rotation_config_json), "Rotation settings as JSON: maxsize in MiB, maxage in days, maxbackups, compress."),
        flag(MONITORING, "enable-distributed-tracing", Bool(|s| &mut s.tracing.enabled), "Send spans of calls to an OpenTelemetry collector."),
        flag(MONITORING, "distributed-tracing-address", Text(|s| &mut s.tracing.address), "Host and port of the collector, for OTLP over gRPC."),
        flag(MONITORING, "distributed-tracing-service-name", Text(|s| &mut s.tracing.service_name), "Service name in the spans."),
        flag(MONITORING, "distributed-tracing-instance-id", Text(|s| &mut s.tracing.instance_id), "ID of this instance of the service."),
        flag(MONITORING, "distributed-tracing-sampling-rate", Int(|s| &mut s.tracing.sampling_rate), "Calls per million that start a trace. Calls that belong to a sampled trace are always traced."),

        flag(UNSAFE, "force-new-cluster", Bool(|s| &mut s.force_new_cluster), "Start a new cluster with this member's data, without the other members."),
        flag(UNSAFE, "force-new-cluster-bump-amount", Uint(|s| &mut s.force_new_cluster_bump_amount), "With --force-new-cluster, raise the revision by this much and compact all earlier ones, as OpenShift's etcd does."),
        flag(UNSAFE, "unsafe-no-fsync", Bool(|s| &mut s.unsafe_no_fsync), "Acknowledge writes that are not on disk yet. A crash loses them."),

        unused("backend-bbolt-freelist-type", ValueSyntax::Text, "the database engine has its own free list"),
        unused("enable-pprof", ValueSyntax::Bool, "there is no Go runtime to profile"),
        unused("v2-deprecation", ValueSyntax::Choices(&["not-yet", "write-only", "write-only-skip-check", "write-only-drop-data", "gone"]), "etcd always enforces the default"),
        unused("discovery-fallback", ValueSyntax::Choice(&["exit", "proxy"]), "it belongs to the discovery service of the v2 API"),
        unused("cluster-active-size", ValueSyntax::Anything, OF_OLD).not_in_file(),
        unused("cluster-remove-delay", ValueSyntax::Anything, OF_OLD).not_in_file(),
        unused("cluster-sync-interval", ValueSyntax::Anything, OF_OLD).not_in_file(),
        unused("config", ValueSyntax::Anything, OF_OLD).not_in_file(),
        unused("force", ValueSyntax::Anything, OF_OLD).not_in_file(),
        unused("max-result-buffer", ValueSyntax::Anything, OF_OLD).not_in_file(),
        unused("max-retry-attempts", ValueSyntax::Anything, OF_OLD).not_in_file(),
        unused("peer-election-timeout", ValueSyntax::Anything, OF_OLD).not_in_file(),
        unused("peer-heartbeat-interval", ValueSyntax::Anything, OF_OLD).not_in_file(),
        unused("retry-interval", ValueSyntax::Anything, OF_OLD).not_in_file(),
        unused("snapshot", ValueSyntax::Anything, OF_OLD).not_in_file(),
        unused("test.coverprofile", ValueSyntax::Anything, OF_OLD).not_in_file(),
        unused("test.outputdir", ValueSyntax::Anything, OF_OLD).not_in_file(),
        unused("v", ValueSyntax::Anything, OF_OLD).not_in_file(),
        unused("vv", ValueSyntax::Anything, OF_OLD).not_in_file(),
    ];
    flags.extend(older::flags(&flags));
    flags
}
