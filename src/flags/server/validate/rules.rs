//! etcd's validation rules, one function for each group of flags, in etcd's order.

use forebay_server::Config;

use super::{Findings, ServerSettings, SourcedSettings, list, path};
use crate::{
    flags::{
        FailureKind, Notice,
        go::{self, Duration},
        server_config::TlsVersion,
        syntax::bytes,
        tls,
        url::Url,
    },
    logging::{Level, LogConfig, LogFormat, LogOutput, Rotation},
};

const MAX_ELECTION_MS: u64 = 50_000;

/// Runs first, because etcd also sets up its logger before all other checks.
pub(super) fn log(input: &SourcedSettings, findings: &mut Findings) -> LogConfig {
    let s = &input.settings;
    match s.logger.as_str() {
        "zap" => {}
        "capnslog" => findings.notice(Notice::new(
            Level::Warn,
            "--logger=capnslog is an option of an older etcd: logs always have zap's format, leave it out",
        )),
        other => findings.problem(format!("unknown logger option {}", go::quote(other)), "leave --logger out"),
    }
    if s.log_outputs.len() > 1 && s.log_outputs.contains("default") {
        findings.problem(
            "multi logoutput for \"default\" is not supported yet",
            "list stderr or stdout with the files in --log-outputs",
        );
    }
    let outputs = LogOutput::parse_list(&s.log_outputs);
    let rotation = s.enable_log_rotation.then(|| rotation(s, &outputs, findings)).flatten();
    let level = Level::parse(&s.log_level).unwrap_or_else(|| {
        if findings.problems.is_empty() {
            findings.kind = FailureKind::Panic;
        }
        findings.problem(
            format!("unrecognized level: {}", go::quote(&s.log_level)),
            "--log-level takes debug, info, warn, error, panic or fatal",
        );
        Level::Info
    });
    let format = LogFormat::parse(&s.log_format).unwrap_or_else(|| {
        findings.problem(
            format!("unknown log format: {}, supported values json, console", s.log_format),
            "--log-format takes json or console",
        );
        LogFormat::Json
    });
    LogConfig { level, format, outputs, rotation }
}

/// The smallest accepted memory limit. A member with less could not even hold a few requests.
const MEMORY_LIMIT_MIN: u64 = 128 << 20;

/// Returns the memory limit; `None` if it is derived from the machine.
pub(super) fn memory_limit(input: &SourcedSettings, findings: &mut Findings) -> Option<u64> {
    let text = &input.settings.memory_limit;
    if text.is_empty() {
        return None;
    }
    let limit = bytes(text).filter(|limit| *limit == 0 || *limit >= MEMORY_LIMIT_MIN);
    if limit.is_none() {
        findings.problem(
            format!("--memory-limit of {} is not a size of 128MiB or more", go::quote(text)),
            "write bytes, or a number with KiB, MiB or GiB: --memory-limit=2GiB; 0 for no limit",
        );
    }
    limit
}

fn rotation(s: &ServerSettings, outputs: &[LogOutput], findings: &mut Findings) -> Option<Rotation> {
    let files = outputs.iter().filter(|output| matches!(output, LogOutput::File(_))).count();
    if files > 1 || (files == 0 && outputs.len() == 1) {
        findings.problem(
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
            "name the file in --log-outputs",
        );
        return None;
    }
    Rotation::parse(&s.log_rotation_config_json)
        .map_err(|error| findings.problem(error, r#"write {"maxsize": 100} for files of 100 MiB"#))
        .ok()
}

pub(super) fn addresses(input: &SourcedSettings, findings: &mut Findings) {
    let s = &input.settings;
    for urls in [&s.listen_peer_urls, &s.listen_client_urls, &s.listen_client_http_urls, &s.listen_metrics_urls] {
        if let Some(url) = urls.iter().find(|url| !url.can_bind()) {
            findings.problem(
                format!("expected IP in URL for binding ({url})"),
                "listen on an IP address, on 0.0.0.0 for every interface, or on localhost",
            );
        }
    }
    let nobody = |urls: &[Url]| urls.iter().find(|url| url.host() == Some("")).cloned();
    if let Some(url) = nobody(&s.initial_advertise_peer_urls) {
        findings.problem(
            format!(
                "--initial-advertise-peer-urls {} must be \"host:port\" (unexpected empty host ({url}))",
                go::quote(&list(&s.initial_advertise_peer_urls))
            ),
            "give the host at which other members reach this member",
        );
    }
    if let Some(url) = nobody(&s.advertise_client_urls) {
        findings.problem(
            format!(
                "--advertise-client-urls {} must be in the format \"host:port\", \"unix:/path/to/socket\" or \
                 \"unixs:/path/to/socket\" (unexpected empty host ({url}))",
                go::quote(&list(&s.advertise_client_urls))
            ),
            "give the host at which clients reach this member",
        );
    }
}

pub(super) fn bootstrap(input: &SourcedSettings, findings: &mut Findings) {
    let s = &input.settings;
    let discovery = !s.discovery_service.endpoints.is_empty();
    let ways = [!s.initial_cluster.is_empty(), !s.discovery_srv.is_empty(), discovery, !s.discovery_url.is_empty()];
    if ways.into_iter().filter(|way| *way).count() > 1 {
        findings.problem(
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
             \"discovery-endpoints\" or \"discovery-srv\"",
            "keep --initial-cluster",
        );
    }
    if s.discovery_service.token.is_empty() == discovery {
        findings.problem(
            "both --discovery-token and --discovery-endpoints must be set",
            "give both, or leave both out and list the members in --initial-cluster",
        );
    }
}

pub(super) fn timing(input: &SourcedSettings, findings: &mut Findings) {
    let (heartbeat, election) = (input.settings.heartbeat_interval, input.settings.election_timeout);
    let ten = format!("for a heartbeat of {heartbeat} write --election-timeout={}", heartbeat.saturating_mul(10));
    if heartbeat == 0 {
        findings.problem("--heartbeat-interval must be >0 (set to 0ms)", "the default is 100");
    }
    if election == 0 {
        findings.problem("--election-timeout must be >0 (set to 0ms)", "the default is 1000");
    } else if heartbeat.saturating_mul(5) > election {
        findings.problem(
            format!(
                "--election-timeout[{election}ms] should be at least as 5 times as \
                 --heartbeat-interval[{heartbeat}ms]"
            ),
            ten,
        );
    }
    if election > MAX_ELECTION_MS {
        findings.problem(
            format!("--election-timeout[{election}ms] is too long, and should be set less than {MAX_ELECTION_MS}ms"),
            "ten times the heartbeat is usual",
        );
    }
}

pub(super) fn advertised(input: &SourcedSettings, findings: &mut Findings) {
    if !input.from_file && input.given.contains("listen-client-urls") && !input.given.contains("advertise-client-urls")
    {
        findings.problem(
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
            format!("if clients reach this member there, add --advertise-client-urls={}", {
                list(&input.settings.listen_client_urls)
            }),
        );
    }
}

pub(super) fn checks(input: &SourcedSettings, findings: &mut Findings) {
    let s = &input.settings;
    let gates = s.feature_gates.resolve();
    if gates.lease_checkpoint_persist && !gates.lease_checkpoint {
        findings.problem(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
            "add LeaseCheckpoint=true to --feature-gates",
        );
    }
    if gates.lease_checkpoint && !gates.lease_checkpoint_persist {
        findings.notice(Notice::new(
            Level::Warn,
            "Detected that checkpointing is enabled without persistence. Consider enabling feature gate \
             LeaseCheckpointPersist",
        ));
    }
    if s.compact_hash_check_time <= Duration(0) {
        findings.problem(
            format!("--compact-hash-check-time must be >0 (set to {})", s.compact_hash_check_time),
            "the default is 1m",
        );
    }
    // etcd ends at start with these values.
    if s.corrupt_check_time < Duration(0) {
        let given = s.corrupt_check_time;
        findings.problem(format!("--corrupt-check-time must not be negative (set to {given})"), "0 never compares");
    }
    if s.max_learners < 0 {
        let given = s.max_learners;
        findings
            .problem(format!("--max-learners must not be negative (set to {given})"), "leave it out for the default");
    }
}

pub(super) fn tls_versions(input: &SourcedSettings, findings: &mut Findings) -> (TlsVersion, Option<TlsVersion>) {
    let s = &input.settings;
    tls::versions(&s.tls_min_version, &s.tls_max_version, &s.cipher_suites, &mut findings.problems)
}

/// Requires a certificate for every `https` address. Logs a warning if no address uses the given certificate.
pub(super) fn certificates(input: &SourcedSettings, findings: &mut Findings) {
    let s = &input.settings;
    let client_urls: Vec<Url> = s.listen_client_urls.iter().chain(&s.listen_client_http_urls).cloned().collect();
    for (side, prefix, urls, tls) in
        [("client", "", &client_urls, &s.client_tls), ("peer", "peer-", &s.listen_peer_urls, &s.peer_tls)]
    {
        let present = !tls.cert_file.is_empty() || !tls.key_file.is_empty();
        for url in urls {
            if url.is_tls() && !present && !tls.auto_tls {
                findings.problem(
                    format!(
                        "TLS key/cert (--{prefix}cert-file, --{prefix}key-file) must be provided for {side} url \
                         {url} with HTTPS scheme"
                    ),
                    format!("give both files, or --{prefix}auto-tls to generate a certificate"),
                );
            }
            if !url.is_tls() && present {
                findings.notice(
                    Notice::new(
                        Level::Warn,
                        "scheme is http or unix while key and cert files are present; ignoring key and cert files",
                    )
                    .with("url", url),
                );
            }
            if !url.is_tls() && tls.client_cert_auth {
                findings.notice(
                    Notice::new(
                        Level::Warn,
                        format!(
                            "scheme is http or unix while --{prefix}client-cert-auth is enabled; ignoring client \
                             cert auth for this URL"
                        ),
                    )
                    .with("url", url),
                );
            }
        }
        if present && (tls.cert_file.is_empty() || tls.key_file.is_empty()) && urls.iter().any(Url::is_tls) {
            findings.problem(
                format!("KeyFile and CertFile must both be present[key: {}, cert: {}]", tls.key_file, tls.cert_file),
                format!("give both --{prefix}cert-file and --{prefix}key-file"),
            );
        }
        if present && !tls.allowed_cn.is_empty() && !tls.allowed_hostname.is_empty() {
            findings.problem(
                format!("--{side}-cert-allowed-cn and --{side}-cert-allowed-hostname are mutually exclusive"),
                "leave one of them out",
            );
        }
        for (kind, allowed) in [("cn", &tls.allowed_cn), ("hostname", &tls.allowed_hostname)] {
            if let Some(notice) = tls::empty_name_notice(&format!("{side}-cert-allowed-{kind}"), allowed) {
                findings.notice(notice);
            }
        }
        let restricts = tls.client_cert_auth
            || !(tls.allowed_cn.is_empty() && tls.allowed_hostname.is_empty() && tls.crl_file.is_empty());
        let verifies = !tls.trusted_ca_file.is_empty() || present && tls.client_cert_auth;
        if restricts && !verifies && urls.iter().any(Url::is_tls) {
            let text = format!(
                "{side}s need no certificate, whatever the flags say: give --{prefix}trusted-ca-file and a --{prefix}cert-file that it signed"
            );
            findings.notice(Notice::new(Level::Warn, text));
        }
        if side == "peer" && tls.client_cert_file.is_empty() != tls.client_key_file.is_empty() {
            let text = "--peer-client-cert-file and --peer-client-key-file have no effect alone: give both";
            findings.notice(Notice::new(Level::Warn, text));
        }
        if side == "peer" && !present && tls.auto_tls && !tls.trusted_ca_file.is_empty() {
            let text = "with --peer-trusted-ca-file, members refuse the certificates of --peer-auto-tls: leave one of them out";
            findings.notice(Notice::new(Level::Warn, text));
        }
        if present && tls.auto_tls {
            findings.notice(Notice::new(Level::Warn, format!("ignoring {side} auto TLS since certs given")));
        }
    }
}

/// Refuses options that verify client certificates if no CA file is given.
pub(super) fn authorities(input: &SourcedSettings, findings: &mut Findings) {
    let (s, tls) = (&input.settings, &input.settings.client_tls);
    let ports = [&s.listen_client_urls, &s.listen_client_http_urls, &s.listen_metrics_urls];
    if tls.trusted_ca_file.is_empty() && ports.into_iter().flatten().any(Url::is_tls) {
        let restrictions = [
            ("client-cert-auth", tls.client_cert_auth && s.listen_client_urls.iter().any(Url::is_tls)),
            ("client-crl-file", !tls.crl_file.is_empty()),
            ("client-cert-allowed-hostname", !tls.allowed_hostname.is_empty()),
        ];
        tls::without_authority(&restrictions, &mut findings.problems);
    }
}

fn has_log(s: &ServerSettings) -> bool {
    Config { data_dir: s.data_dir.clone().into(), wal_dir: path(&s.wal_dir), ..Config::default() }.has_wal()
}

pub(super) fn initial_cluster(input: &SourcedSettings, findings: &mut Findings) -> Vec<(String, Vec<Url>)> {
    let mut members: Vec<(String, Vec<Url>)> = Vec::new();
    let text = &input.settings.initial_cluster;
    for item in text.split(',').filter(|item| !item.is_empty()) {
        let (name, url) = item.split_once('=').unwrap_or((item, ""));
        match Url::parse(url) {
            Ok(url) => match members.iter_mut().find(|(known, _)| known == name) {
                Some((_, urls)) => urls.push(url),
                None => members.push((name.to_owned(), vec![url])),
            },
            Err(error) if has_log(&input.settings) => {
                let message = "--initial-cluster is invalid, but this member already knows its cluster";
                findings.notice(Notice::new(Level::Warn, message).with("error", error));
                return Vec::new();
            }
            Err(error) => findings.problem(
                format!("error setting up initial cluster: {error}"),
                "--initial-cluster takes NAME=URL,NAME=URL, such as m1=http://10.0.0.1:2380",
            ),
        }
    }
    for (_, urls) in &mut members {
        urls.sort();
    }
    members
}
