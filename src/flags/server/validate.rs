//! Turns settings into a valid configuration, or reports everything that is wrong with them.
//!
//! The rules and their order are etcd's, so the first problem is the one that etcd would report. A few rules are
//! stricter: some mistakes that etcd ignores, or finds only when it starts to listen, are refused here.

mod compaction;
mod complete;
mod remarks;
mod rules;
mod tokens;

use std::{collections::BTreeSet, path::PathBuf};

use super::settings::{Settings, TlsSettings};
use crate::{
    discovery::Discovery,
    flags::{
        FailureKind, Notice, Problem,
        go::Duration,
        server_config::{AuthToken, ClusterState, GrpcKeepalive, ServerConfig, TlsFiles},
        url::Url,
    },
    logging::Level,
};

/// The settings and their sources.
#[derive(Clone, Debug)]
pub struct SourcedSettings {
    pub settings: Settings,
    /// The flags that were given in any source.
    pub given: BTreeSet<&'static str>,
    /// True if the settings come from a configuration file. etcd then does not require `advertise-client-urls`.
    pub from_file: bool,
    /// The result of [`super::default_host`].
    pub default_host: Option<String>,
}

/// The result of [`validate`].
pub type Verdict = Result<(ServerConfig, Vec<Notice>), (FailureKind, Vec<Problem>)>;

const DEFAULT_QUOTA: u64 = 2 << 30;
const MIN_RAFT_TIMEOUT: Duration = Duration::from_secs(5);
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Problems and log lines that the rules have found so far.
struct Findings {
    problems: Vec<Problem>,
    notices: Vec<Notice>,
    kind: FailureKind,
}

impl Findings {
    fn problem(&mut self, text: impl Into<String>, hint: impl Into<String>) {
        self.problems.push(Problem::new(text).hint(hint));
    }

    fn notice(&mut self, notice: Notice) {
        self.notices.push(notice);
    }
}

/// Validates the settings and reports all problems at once.
pub fn validate(mut input: SourcedSettings) -> Verdict {
    let mut findings = Findings { problems: Vec::new(), notices: Vec::new(), kind: FailureKind::Invalid };
    complete::complete(&mut input, &mut findings);
    let log = rules::log(&input, &mut findings);
    rules::addresses(&input, &mut findings);
    rules::bootstrap(&input, &mut findings);
    rules::timing(&input, &mut findings);
    rules::advertised(&input, &mut findings);
    let auto_compaction = compaction::auto_compaction(&input.settings).unwrap_or_else(|problem| {
        findings.problems.push(problem);
        None
    });
    let auth_token = tokens::auth_token(&input.settings).map(|(auth_token, unknown)| {
        for option in unknown {
            findings.notice(Notice::new(Level::Warn, "unknown JWT options").with("key", option));
        }
        auth_token
    });
    let auth_token = auth_token.unwrap_or_else(|problem| {
        findings.problems.push(problem);
        AuthToken::None
    });
    rules::checks(&input, &mut findings);
    let (tls_min_version, tls_max_version) = rules::tls_versions(&input, &mut findings);
    rules::certificates(&input, &mut findings);
    rules::authorities(&input, &mut findings);
    let initial_cluster = rules::initial_cluster(&input, &mut findings);
    let tracing = input.settings.tracing.validate().unwrap_or_else(|problem| {
        findings.problems.push(problem);
        None
    });
    let memory_limit = rules::memory_limit(&input, &mut findings);
    remarks::remarks(&input, &mut findings);
    if !findings.problems.is_empty() {
        return Err((findings.kind, findings.problems));
    }

    let s = input.settings;
    let config = ServerConfig {
        data_dir: PathBuf::from(&s.data_dir),
        wal_dir: path(&s.wal_dir),
        name: s.name,
        listen_peer_urls: s.listen_peer_urls,
        listen_client_urls: s.listen_client_urls,
        listen_client_http_urls: s.listen_client_http_urls,
        listen_metrics_urls: s.listen_metrics_urls,
        initial_advertise_peer_urls: s.initial_advertise_peer_urls,
        advertise_client_urls: s.advertise_client_urls,
        initial_cluster,
        discovery_service: match (s.discovery_url.is_empty(), s.discovery_endpoints.is_empty()) {
            (false, _) => Some("discovery"),
            (_, false) => Some("discovery-endpoints"),
            _ => None,
        },
        discovery: Discovery::new(s.discovery_srv, s.discovery_srv_name),
        initial_cluster_state: match s.initial_cluster_state.as_str() {
            "existing" => ClusterState::Existing,
            _ => ClusterState::New,
        },
        initial_cluster_token: s.initial_cluster_token,
        force_new_cluster: s.force_new_cluster,
        strict_reconfig_check: s.strict_reconfig_check,
        max_learners: unsigned(s.max_learners),
        heartbeat_interval: std::time::Duration::from_millis(s.heartbeat_interval),
        election_timeout: std::time::Duration::from_millis(s.election_timeout),
        pre_vote: s.pre_vote,
        initial_election_tick_advance: s.initial_election_tick_advance,
        raft_read_timeout: s.raft_read_timeout.max(MIN_RAFT_TIMEOUT).to_std(),
        raft_write_timeout: s.raft_write_timeout.max(MIN_RAFT_TIMEOUT).to_std(),
        snapshot_count: if s.snapshot_count == 0 { 10_000 } else { s.snapshot_count },
        snapshot_catchup_entries: s.snapshot_catchup_entries,
        max_snapshots: s.max_snapshots,
        max_wals: s.max_wals,
        unsafe_no_fsync: s.unsafe_no_fsync,
        quota_backend_bytes: match s.quota_backend_bytes {
            0 => Some(DEFAULT_QUOTA),
            limit => u64::try_from(limit).ok(),
        },
        memory_limit,
        backend_batch_interval: or_default(s.backend_batch_interval, Duration::from_millis(100)),
        backend_batch_limit: if s.backend_batch_limit == 0 { 10_000 } else { unsigned(s.backend_batch_limit) },
        bootstrap_defrag_threshold_megabytes: s.bootstrap_defrag_threshold_megabytes,
        auto_compaction,
        compaction_batch_limit: if s.compaction_batch_limit == 0 { 1_000 } else { unsigned(s.compaction_batch_limit) },
        compaction_sleep_interval: or_default(s.compaction_sleep_interval, Duration::from_millis(10)),
        corrupt_check_time: s.corrupt_check_time.to_std(),
        compact_hash_check_time: s.compact_hash_check_time.to_std(),
        downgrade_check_time: s.downgrade_check_time.to_std(),
        hold_cluster_version: s.hold_cluster_version,
        policy: path(&s.policy),
        backups: path(&s.backups),
        admin_token_file: path(&s.admin_token_file),
        max_request_bytes: s.max_request_bytes,
        max_txn_ops: s.max_txn_ops,
        max_concurrent_streams: streams(s.max_concurrent_streams),
        grpc_keepalive: GrpcKeepalive {
            min_time: s.grpc_keepalive_min_time.to_std(),
            interval: s.grpc_keepalive_interval.to_std(),
            timeout: s.grpc_keepalive_timeout.to_std(),
        },
        socket_reuse_port: s.socket_reuse_port,
        socket_reuse_address: s.socket_reuse_address,
        watch_progress_notify_interval: progress_interval(s.watch_progress_notify_interval),
        warning_apply_duration: s.warning_apply_duration.to_std(),
        warning_unary_request_duration: or_default(s.warning_unary_request_duration, Duration::from_millis(300)),
        enable_grpc_gateway: s.enable_grpc_gateway,
        cors: s.cors,
        host_whitelist: s.host_whitelist,
        client_tls: files(s.client_tls),
        peer_tls: files(s.peer_tls),
        tls_min_version,
        tls_max_version,
        cipher_suites: s.cipher_suites,
        self_signed_cert_validity_years: s.self_signed_cert_validity.max(1),
        auth_token,
        bcrypt_cost: u32::try_from(s.bcrypt_cost).ok().filter(|cost| (4..=31).contains(cost)).unwrap_or(10),
        password_min_length: usize::try_from(s.password_min_length).unwrap_or(usize::MAX),
        gates: s.feature_gates.all(),
        feature_gates: s.feature_gates.resolve(),
        memory_mlock: s.memory_mlock,
        log,
        tracing,
    };
    Ok((config, findings.notices))
}

/// Returns the interval of progress notifications, by etcd's rules for `--watch-progress-notify-interval`.
pub fn progress_interval(given: Duration) -> std::time::Duration {
    match given {
        Duration(0) => std::time::Duration::from_secs(600),
        given => given.max(MIN_PROGRESS_INTERVAL).to_std(),
    }
}

fn list(urls: &[Url]) -> String {
    urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")
}

fn path(text: &str) -> Option<PathBuf> {
    (!text.is_empty()).then(|| PathBuf::from(text))
}

fn files(tls: TlsSettings) -> TlsFiles {
    TlsFiles {
        cert_file: path(&tls.cert_file),
        key_file: path(&tls.key_file),
        client_cert_file: path(&tls.client_cert_file),
        client_key_file: path(&tls.client_key_file),
        trusted_ca_file: path(&tls.trusted_ca_file),
        crl_file: path(&tls.crl_file),
        client_cert_auth: tls.client_cert_auth,
        allowed_common_names: tls.allowed_cn,
        allowed_hostnames: tls.allowed_hostname,
        skip_client_san_verification: tls.skip_client_san_verification,
        auto_tls: tls.auto_tls,
    }
}

/// 0 means no limit, as in etcd.
pub fn streams(given: u32) -> u32 {
    if given == 0 { u32::MAX } else { given }
}

fn unsigned(number: i64) -> u64 {
    u64::try_from(number).expect("invariant: negative numbers were refused")
}

fn or_default(given: Duration, default: Duration) -> std::time::Duration {
    if given == Duration(0) { default.to_std() } else { given.to_std() }
}
