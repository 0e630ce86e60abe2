//! Turns settings into a valid configuration, or reports everything that is wrong with them.
//!
//! The rules and their order are etcd's, so the first problem is the one that etcd would report. A few rules are
//! stricter: some mistakes that etcd ignores, or finds only when it starts to listen, are refused here.

mod compaction;
mod complete;
mod member;
mod rules;
mod tokens;
mod warnings;

use std::{collections::BTreeSet, path::PathBuf};

use forebay_server::TokenKind;

pub use self::member::progress_interval;
use super::settings::{ServerSettings, TlsSettings};
use crate::{
    discovery::Discovery,
    flags::{
        FailureKind, Notice, Problem,
        server_config::{self, GrpcKeepalive, ServerConfig, TlsFiles},
        url::Url,
    },
    logging::Level,
};

/// The settings and their sources.
#[derive(Clone, Debug)]
pub struct SourcedSettings {
    pub settings: ServerSettings,
    /// The flags that were given in any source.
    pub given: BTreeSet<&'static str>,
    /// True if the settings come from a configuration file. etcd then does not require `advertise-client-urls`.
    pub from_file: bool,
    /// The result of [`super::default_host`].
    pub default_host: Option<String>,
}

/// The result of [`validate`].
pub type Validation = Result<(ServerConfig, Vec<Notice>), (FailureKind, Vec<Problem>)>;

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
pub fn validate(mut input: SourcedSettings) -> Validation {
    let mut findings = Findings { problems: Vec::new(), notices: Vec::new(), kind: FailureKind::Invalid };
    complete::complete(&mut input, &mut findings);
    let log = rules::log(&input, &mut findings);
    rules::addresses(&input, &mut findings);
    rules::bootstrap(&input, &mut findings);
    rules::timing(&input, &mut findings);
    rules::advertised(&input, &mut findings);
    let auto_compaction = compaction::auto_compaction(&input.settings, &mut findings).unwrap_or_else(|problem| {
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
        TokenKind::None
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
    warnings::warnings(&input, &mut findings);
    if !findings.problems.is_empty() {
        return Err((findings.kind, findings.problems));
    }

    let s = input.settings;
    let config = ServerConfig {
        member: member::config(
            &s,
            server_config::initial_cluster(initial_cluster),
            auto_compaction,
            auth_token,
            memory_limit,
        ),
        listen_peer_urls: s.listen_peer_urls,
        listen_client_urls: s.listen_client_urls,
        listen_client_http_urls: s.listen_client_http_urls,
        listen_metrics_urls: s.listen_metrics_urls,
        initial_advertise_peer_urls: s.initial_advertise_peer_urls,
        advertise_client_urls: s.advertise_client_urls,
        has_v2_discovery: !s.discovery_url.is_empty(),
        discovery_service: s.discovery_service.into_service(),
        discovery: Discovery::new(s.discovery_srv, s.discovery_srv_name),
        policy: path(&s.policy),
        backups: path(&s.backups),
        admin_token_file: path(&s.admin_token_file),
        max_concurrent_streams: streams(s.max_concurrent_streams),
        grpc_keepalive: GrpcKeepalive {
            min_time: s.grpc_keepalive_min_time.to_std(),
            interval: s.grpc_keepalive_interval.to_std(),
            timeout: s.grpc_keepalive_timeout.to_std(),
        },
        socket_reuse_port: s.socket_reuse_port,
        enable_grpc_gateway: s.enable_grpc_gateway,
        cors: s.cors,
        host_whitelist: s.host_whitelist,
        client_tls: files(s.client_tls),
        peer_tls: files(s.peer_tls),
        tls_min_version,
        tls_max_version,
        cipher_suites: s.cipher_suites,
        self_signed_cert_validity_years: s.self_signed_cert_validity.max(1),
        memory_mlock: s.memory_mlock,
        has_extensive_metrics: s.metrics == "extensive",
        log,
        tracing,
    };
    Ok((config, findings.notices))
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
