//! Compares our handling of command line, environment and file with that of etcd 3.7.1.
//!
//! `observed.json` has one case a line. `status` and `text` are etcd's exit status and its first error, or `accepted`
//! if etcd started to listen. `ours` overrides them where Forebay differs on purpose.

use std::collections::BTreeMap;

use forebay_server::{AutoCompaction, InitialState};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde::Deserialize;

use super::*;
use crate::logging::LogOutput;

mod releases;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    argv: Vec<String>,
    #[serde(default)]
    env: BTreeMap<String, String>,
    file: Option<String>,
    status: Status,
    text: Option<String>,
    ours: Option<Ours>,
}

/// Our outcome where it differs from etcd's on purpose.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Ours {
    status: Option<Status>,
    text: Option<String>,
    why: String,
}

#[derive(Deserialize, Debug, PartialEq)]
#[serde(untagged)]
enum Status {
    Exit(u8),
    Accepted(String),
}

fn strings(words: &[&str]) -> Vec<String> {
    words.iter().map(|&word| word.to_owned()).collect()
}

fn variables(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn outcome(asked: Result<Invocation<ServerConfig>, Box<Failure>>) -> (Status, Vec<String>) {
    match asked {
        Ok(Invocation::Help) => (Status::Exit(0), vec!["help".to_owned()]),
        Ok(Invocation::Version) => (Status::Exit(0), vec!["version".to_owned()]),
        Ok(Invocation::Print(_)) => panic!("etcd has nothing to print"),
        Ok(Invocation::Run(_)) => (Status::Accepted("accepted".to_owned()), Vec::new()),
        Err(failure) => (
            Status::Exit(failure.kind.exit_status()),
            failure.problems.into_iter().map(|problem| problem.text).collect(),
        ),
    }
}

#[test]
fn outcomes_match_those_recorded_from_etcd() {
    let cases: Vec<Case> = serde_json::from_str(include_str!("observed.json")).expect("the observations parse");
    assert!(cases.len() > 200);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("c.yaml");
    let path = path.to_str().expect("a UTF-8 path");
    let named = |text: &str| text.replace("c.yaml", path);
    let mut differences = Vec::new();
    for case in cases {
        if let Some(file) = &case.file {
            std::fs::write(path, file).expect("a writable file");
        }
        let argv: Vec<String> = case.argv.iter().map(|word| named(word)).collect();
        let env: Vec<_> = case.env.iter().map(|(name, value)| (name.clone(), named(value))).collect();
        let (status, texts) = outcome(load(&argv, &env, None));
        let said = format!("{:?} {:?} {:?}", case.argv, case.env, case.file);
        let (mut want_status, mut want_text) = (case.status, case.text);
        if let Some(ours) = case.ours {
            assert!(!ours.why.is_empty(), "{said}: a difference needs a reason");
            want_text = if ours.status.is_some() { ours.text } else { ours.text.or(want_text) };
            want_status = ours.status.unwrap_or(want_status);
        }
        let heard = match &want_text {
            Some(text) => texts.iter().any(|heard| *heard == named(text)),
            None => texts.is_empty(),
        };
        if status != want_status || !heard {
            differences.push(format!("{said}\n  want {want_status:?} {want_text:?}\n  got  {status:?} {texts:?}"));
        }
    }
    assert!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
}

fn config(argv: &[&str], env: &[(&str, &str)]) -> (ServerConfig, Vec<Notice>) {
    match load(&strings(argv), &variables(env), None) {
        Ok(Invocation::Run(ready)) => (ready.config, ready.notices),
        other => panic!("{argv:?} {env:?}: {other:?}"),
    }
}

#[test]
fn no_settings_give_etcds_defaults() {
    let (config, _) = config(&[], &[]);
    assert_eq!(config.member.name, "default");
    assert_eq!(config.member.data_dir.to_str(), Some("default.etcd"));
    assert_eq!(config.member.wal_dir, None);
    assert_eq!(config.listen_client_urls[0].as_str(), "http://localhost:2379");
    assert_eq!(config.member.initial_cluster[0].0, "default");
    assert_eq!(config.member.initial_cluster[0].1[0], "http://localhost:2380");
    assert_eq!(config.member.initial_state, InitialState::New);
    assert_eq!((config.member.heartbeat_interval.as_millis(), config.member.election_timeout.as_millis()), (100, 1000));
    assert_eq!((config.member.snapshot_count, config.member.snapshot_catchup_entries), (10_000, 5_000));
    assert_eq!((config.member.max_request_bytes, config.member.max_txn_ops), (1_572_864, 128));
    assert_eq!(config.member.quota_backend_bytes, Some(2 << 30));
    assert_eq!((config.member.backend_batch_interval.as_millis(), config.member.backend_batch_limit), (100, 10_000));
    assert_eq!(
        (config.member.compaction_batch_limit, config.member.compaction_sleep_interval.as_millis()),
        (1_000, 10)
    );
    assert_eq!(config.member.watch_progress_notify_interval.as_secs(), 600);
    assert_eq!(config.member.auto_compaction, None);
    assert!(config.member.pre_vote && config.member.strict_reconfig_check && config.member.advance_first_election);
}

#[test]
fn giving_the_default_of_the_help_changes_nothing() {
    // A configuration contains function pointers, so it is compared as text.
    let shown = |argv: &[&str]| format!("{:?}", config(argv, &[]).0);
    let usual = shown(&[]);
    let help = crate::help::server();
    let defaults = help.lines().filter_map(|line| line.strip_prefix("  --")?.strip_suffix('\'')?.split_once(" '"));
    let mut compared = 0;
    // Skip `listen-client-urls`, because that flag also requires `advertise-client-urls`.
    for (name, default) in defaults.filter(|(name, default)| !default.is_empty() && *name != "listen-client-urls") {
        assert_eq!(shown(&[&format!("--{name}={default}")]), usual, "--{name}");
        compared += 1;
    }
    assert!(compared > 30, "the help has only {compared} defaults");
}

#[test]
fn the_largest_request_size_does_not_overflow() {
    let (config, _) = config(&[&format!("--max-request-bytes={}", u64::MAX)], &[]);
    assert!(config.member.max_message_bytes() > 1 << 31);
}

#[test]
fn values_that_cannot_be_honoured_are_reported() {
    let usual = config(&[], &[]).1.len();
    for flag in [
        "--max-concurrent-streams=100001",
        "--grpc-keepalive-interval=0",
        "--grpc-keepalive-timeout=0",
        "--peer-client-cert-file=without-a-key.pem",
        "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_RSA_WITH_AES_128_CBC_SHA",
    ] {
        assert_eq!(config(&[flag], &[]).1.len(), usual + 1, "{flag}");
    }
}

/// The arguments of kubeadm's static pod. The files need not exist for the flags to be accepted.
#[test]
fn kubeadms_command_line_is_accepted_as_it_is() {
    let (config, notices) = config(
        &[
            "--advertise-client-urls=https://10.0.0.4:2379",
            "--cert-file=/etc/kubernetes/pki/etcd/server.crt",
            "--client-cert-auth=true",
            "--data-dir=/var/lib/etcd",
            "--feature-gates=InitialCorruptCheck=true",
            "--initial-advertise-peer-urls=https://10.0.0.4:2380",
            "--initial-cluster=cp1=https://10.0.0.4:2380",
            "--key-file=/etc/kubernetes/pki/etcd/server.key",
            "--listen-client-urls=https://127.0.0.1:2379,https://10.0.0.4:2379",
            "--listen-metrics-urls=http://127.0.0.1:2381",
            "--listen-peer-urls=https://10.0.0.4:2380",
            "--name=cp1",
            "--peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt",
            "--peer-client-cert-auth=true",
            "--peer-key-file=/etc/kubernetes/pki/etcd/peer.key",
            "--peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
            "--snapshot-count=10000",
            "--trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
            "--watch-progress-notify-interval=5s",
        ],
        &[],
    );
    assert!(notices.is_empty(), "{notices:?}");
    assert!(config.member.initial_corrupt_check);
    assert!(config.client_tls.client_cert_auth && config.peer_tls.client_cert_auth);
    assert_eq!(config.member.watch_progress_notify_interval.as_secs(), 5);
    assert_eq!(config.listen_client_urls.len(), 2);
}

#[test]
fn a_variable_sets_a_flag_that_the_command_line_omits() {
    let (config, notices) = config(
        &["--heartbeat-interval=200", "--election-timeout=2000"],
        &[("ETCD_NAME", "m1"), ("ETCD_DATA_DIR", "/d"), ("ETCD_NAEM", "x"), ("PATH", "/bin")],
    );
    assert_eq!((config.member.name.as_str(), config.member.data_dir.to_str()), ("m1", Some("/d")));
    assert_eq!(config.member.initial_cluster[0].0, "m1", "a name alone renames the default cluster");
    let unknown = notices.iter().find(|notice| notice.message == "unrecognized environment variable");
    let fields = &unknown.expect("a warning").fields;
    assert!(fields.contains(&("did-you-mean", "ETCD_NAME".to_owned())), "{fields:?}");
}

#[test]
fn a_secret_in_a_variable_does_not_reach_the_log() {
    let (_, notices) = config(&[], &[("ETCD_DISCOVERY_PASSWORD", "hunter2"), ("ETCD_ROOT_PASSWORD", "hunter2")]);
    assert!(!format!("{notices:?}").contains("hunter2"));
    let misplaced = [("ETCD_DISCOVERY_USER", "root:hunter2"), ("ETCD_DISCOVERY_PROXY", "http://a:hunter2@b:1")];
    assert!(!format!("{:?}", config(&[], &misplaced).1).contains("hunter2"));
}

#[test]
fn a_config_file_overrides_flags_and_variables() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("etcd.conf.yml");
    std::fs::write(
        &path,
        "name: filed\nbackend-batch-interval: 5000000000\npeer-transport-security:\n  allowed-cn: [a, b]\n\
         socket-options: {reuse-port: true}\nsnapshot-cuont: 7\n",
    )
    .expect("a writable file");
    let flag = format!("--config-file={}", path.display());
    let (config, notices) =
        config(&[&flag, "--name=flagged", "--heartbeat-interval=0"], &[("ETCD_NAME", "varied"), ("ETCD_CORS", "x")]);
    assert_eq!(config.member.name, "filed");
    assert_eq!(config.member.backend_batch_interval.as_secs(), 5);
    assert_eq!(config.peer_tls.allowed_common_names, ["a", "b"]);
    assert!(config.socket_reuse_port);
    let unknown = notices.iter().find(|notice| notice.message.starts_with("unknown key")).expect("a warning");
    assert!(unknown.fields.contains(&("did-you-mean", "snapshot-count".to_owned())), "{unknown:?}");
}

#[test]
fn the_cluster_version_is_held_beside_a_config_file_that_is_silent_about_it() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("etcd.conf.yml");
    let file = format!("--config-file={}", path.display());
    let is_held = |text: &str, flags: &[&str], env: &[(&str, &str)]| {
        std::fs::write(&path, text).expect("a writable file");
        config(&[&[file.as_str()], flags].concat(), env).0.member.hold_cluster_version
    };
    let variable = [("ETCD_HOLD_CLUSTER_VERSION", "true")];
    assert!(is_held("name: a", &[], &variable) && is_held("name: a", &["--hold-cluster-version"], &[]));
    assert!(!is_held("name: a", &[], &[]) && !is_held("hold-cluster-version: false", &[], &variable));
}

#[test]
fn a_config_file_is_read_as_etcd_reads_it() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("etcd.conf.yml");
    let text = "peer-transport-security: &tls {trusted-ca-file: ca.pem, client-cert-auth: true}\n\
                client-transport-security: {<<: *tls, allowed-cn: [good]}\n\
                snapshot-count: 1_000\nmax-wals: 010\ndiscovery-fallback: ''\n";
    std::fs::write(&path, text).expect("a writable file");
    let (config, _) = config(&[&format!("--config-file={}", path.display())], &[]);
    assert_eq!(config.client_tls.trusted_ca_file, Some("ca.pem".into()));
    assert_eq!(config.client_tls.allowed_common_names, ["good"]);
    assert_eq!((config.member.snapshot_count, config.member.max_wals), (1000, 8));
}

#[test]
fn older_keys_prevent_no_start_unless_they_ask_for_a_proxy() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("etcd.conf.yml");
    let text = "experimental-watch-progress-notify-interval: 5s\nexperimental-compaction-batch-limit: many\n\
                experimental-initial-corrupt-check: yes\nmemory-limit: 536870912\nenable-pprof: off\n";
    std::fs::write(&path, text).expect("a writable file");
    let (config, notices) = config(&[&format!("--config-file={}", path.display())], &[]);
    assert_eq!(config.member.watch_progress_notify_interval.as_secs(), 5);
    assert_eq!(config.member.memory_limit, Some(512 << 20));
    assert_eq!(notices.iter().filter(|notice| notice.message.starts_with("invalid value for a key")).count(), 1);
    std::fs::write(&path, "proxy: on\n").expect("a writable file");
    assert!(load(&[format!("--config-file={}", path.display())], &Vec::new(), None).is_err());
}

#[test]
fn a_leftover_variable_does_not_override_a_current_setting() {
    let leftovers = [("ETCD_DEBUG", "true"), ("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "true")];
    let settings = |argv: &[&str], env: &[(&str, &str)]| {
        let (config, _) = config(argv, &[env, &leftovers].concat());
        (config.log.level, config.member.initial_corrupt_check)
    };
    assert_eq!(settings(&[], &[]), (Level::Debug, true));
    assert_eq!(settings(&["--log-level=warn", "--feature-gates=InitialCorruptCheck=false"], &[]), (Level::Warn, false));
    let current = [("ETCD_LOG_LEVEL", "warn"), ("ETCD_FEATURE_GATES", "InitialCorruptCheck=false")];
    assert_eq!(settings(&[], &current), (Level::Warn, false));
}

#[test]
fn an_empty_list_of_allowed_names_is_reported() {
    let reported = |flag: &str| config(&[flag], &[]).1.iter().any(|notice| notice.message.contains("name is empty"));
    assert!(reported("--peer-cert-allowed-cn=") && reported("--client-cert-allowed-hostname="));
    assert!(!reported("--peer-cert-allowed-cn=a"));
}

#[test]
fn a_flags_name_in_the_file_is_answered_with_its_key() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, "peer-crl-file: list.pem\n").expect("a writable file");
    let (_, notices) = config(&[&format!("--config-file={}", file.path().display())], &[]);
    let mut fields = notices.iter().flat_map(|notice| &notice.fields);
    assert!(fields.any(|(name, value)| *name == "did-you-mean" && value == "peertlsinfo.crlfile"), "{notices:?}");
}

#[test]
fn blank_and_leftover_keys_mean_what_they_mean_to_etcd() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let of_file = |text: &str| {
        let path = dir.path().join("etcd.conf.yml");
        std::fs::write(&path, text).expect("a writable file");
        config(&[&format!("--config-file={}", path.display())], &[]).0
    };
    assert!(of_file("discovery-srv: example.test\ninitial-cluster:\n").discovery.is_some());
    assert_eq!(
        of_file("discovery: https://x\ninitial-cluster: default=http://localhost:2380\n").discovery_service,
        None
    );
    assert_eq!(of_file("log-outputs: []\n").log.outputs, [LogOutput::Stderr]);
    assert_eq!(of_file("log-outputs: [stdout]\nlog-output: /x\n").log.outputs, [LogOutput::Stdout]);
    let revoking = of_file("ClientTLSInfo: {CRLFile: a}\nPeerTLSInfo: {CRLFile: b}\n");
    assert_eq!((revoking.client_tls.crl_file, revoking.peer_tls.crl_file), (Some("a".into()), Some("b".into())));
}

#[test]
fn leftover_variables_prevent_no_start() {
    let (old, new) = ("ETCD_EXPERIMENTAL_COMPACTION_BATCH_LIMIT", "ETCD_COMPACTION_BATCH_LIMIT");
    let limit = |argv: &[&str], env: &[(&str, &str)]| config(argv, env).0.member.compaction_batch_limit;
    assert_eq!(limit(&["--compaction-batch-limit=5"], &[(old, "7")]), 5);
    assert_eq!(limit(&["--experimental-compaction-batch-limit=5"], &[(new, "7")]), 5);
    assert_eq!((limit(&[], &[(new, "5"), (old, "7")]), limit(&[], &[(old, "7"), (new, "5")])), (5, 5));
    let (empty, _) = config(&["--snapshot-catchup-entries=0"], &[("ETCD_ENABLE_V2", "no")]);
    assert_eq!(empty.member.snapshot_catchup_entries, 5_000);
}

#[test]
fn an_invalid_initial_cluster_stops_only_a_new_member() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let args =
        [format!("--wal-dir={}", dir.path().display()), "--initial-cluster=default=http://localhost:2380,b=".into()];
    std::fs::create_dir(dir.path().join("lost+found")).expect("a writable directory");
    assert!(load(&args, &Vec::new(), None).is_err());
    std::fs::write(dir.path().join("0000000000000000-0000000000000000.wal"), "").expect("a writable file");
    assert!(load(&args, &Vec::new(), None).is_ok());
}

#[test]
fn peers_are_allowed_by_common_name_or_by_host_name_but_not_by_both() {
    let line = "--peer-cert-file=c --peer-key-file=k --peer-cert-allowed-cn=a --peer-cert-allowed-hostname=b";
    let (status, texts) = outcome(load(&strings(&line.split(' ').collect::<Vec<_>>()), &[], None));
    assert_eq!(status, Status::Exit(1));
    assert!(texts[0].contains("mutually exclusive"), "{texts:?}");
}

#[test]
fn a_restriction_of_peers_that_has_no_effect_is_reported() {
    let warns = |flags: &str| {
        let line = format!("--listen-peer-urls=https://127.0.0.1:2380 {flags}");
        let (_, notices) = config(&line.split(' ').collect::<Vec<_>>(), &[]);
        notices.iter().any(|notice| notice.message.contains("peers need no certificate"))
    };
    assert!(warns("--peer-auto-tls --peer-client-cert-auth"));
    assert!(warns("--peer-cert-file=c --peer-key-file=k --peer-cert-allowed-cn=a"));
    assert!(!warns("--peer-cert-file=c --peer-key-file=k --peer-cert-allowed-cn=a --peer-client-cert-auth"));
    assert!(!warns("--peer-auto-tls"));
}

#[test]
fn listening_everywhere_advertises_the_default_host() {
    let load = |argv: &[&str]| load(&strings(argv), &[], Some("10.1.2.3".to_owned()));
    let Ok(Invocation::Run(ready)) = load(&["--name=m1", "--listen-peer-urls=http://0.0.0.0:23800"]) else {
        panic!("accepted")
    };
    assert_eq!(ready.config.initial_advertise_peer_urls[0].as_str(), "http://10.1.2.3:23800");
    assert_eq!(ready.config.member.initial_cluster[0].1[0], "http://10.1.2.3:23800");
    let Ok(Invocation::Run(ready)) = load(&["--name=m1"]) else { panic!("accepted") };
    assert_eq!(ready.config.initial_advertise_peer_urls[0].as_str(), "http://localhost:2380");
}

#[test]
fn retention_is_hours_a_duration_or_revisions() {
    let of = |argv: &[&str]| config(argv, &[]).0.member.auto_compaction;
    let hours = |h: u64| Some(AutoCompaction::Periodic(std::time::Duration::from_secs(h * 3600)));
    assert_eq!(of(&["--auto-compaction-retention=2"]), hours(2));
    assert_eq!(of(&["--auto-compaction-retention=60m"]), hours(1));
    assert_eq!(of(&["--auto-compaction-retention=0"]), None);
    let (without_mode, notices) = config(&["--auto-compaction-mode=", "--auto-compaction-retention=1"], &[]);
    assert_eq!(without_mode.member.auto_compaction, None);
    assert!(format!("{notices:?}").contains("history is never compacted"), "{notices:?}");
    assert_eq!(of(&["--auto-compaction-mode=revision", "--auto-compaction-retention=1h"]), None);
    assert_eq!(
        of(&["--auto-compaction-mode=revision", "--auto-compaction-retention=1000"]),
        Some(AutoCompaction::Revision(1000))
    );
}

#[test]
fn all_errors_are_reported_at_once() {
    let (status, texts) = outcome(load(
        &strings(&["--heartbeat-interval=0", "--log-format=xml", "--tls-min-version=x", "--auto-compaction-mode=x"]),
        &[],
        None,
    ));
    assert_eq!((status, texts.len()), (Status::Exit(1), 4), "{texts:?}");
    assert_eq!(texts[0], "unknown log format: xml, supported values json, console");
}

#[test]
fn every_problem_has_a_hint() {
    let cases: Vec<Case> = serde_json::from_str(include_str!("observed.json")).expect("the observations parse");
    for case in cases.iter().filter(|case| case.file.is_none()) {
        let env: Vec<_> = case.env.clone().into_iter().collect();
        if let Err(failure) = load(&case.argv, &env, None) {
            for problem in failure.problems {
                let far_from_any =
                    problem.text.starts_with("flag provided") || problem.text.starts_with("bad flag syntax");
                assert!(problem.hint.is_some() || far_from_any, "{problem:?}");
            }
        }
    }
}

/// One flag of each kind that has no effect here. Each is reported in the log.
#[test]
fn flags_without_meaning_are_accepted_with_a_reason() {
    let (_, notices) = config(&["--backend-bbolt-freelist-type=map", "--v", "--enable-pprof=false"], &[]);
    let said: Vec<&str> = notices
        .iter()
        .filter(|notice| notice.message.starts_with("flag has no effect in Forebay"))
        .map(|notice| notice.fields[0].1.as_str())
        .collect();
    assert_eq!(said, ["backend-bbolt-freelist-type", "enable-pprof", "v"]);
}

#[test]
fn random_command_lines_never_panic() {
    let seed: u64 = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0x5eed);
    println_seed(seed);
    let flags = server::flags();
    let mut random = StdRng::seed_from_u64(seed);
    let values = [
        "",
        "0",
        "-1",
        "1",
        "100",
        "true",
        "false",
        "maybe",
        "1h",
        "-5s",
        "9999999999h",
        "99999999999999999999",
        "0x1f",
        "http://127.0.0.1:1",
        "http://0.0.0.0:2",
        "https://[::1]:3",
        "unix:///s",
        "http://",
        "::",
        "*",
        ",",
        ",,",
        "a=b",
        "a=http://h:1,b=http://h:2",
        "AllAlpha=true,LeaseCheckpoint=false",
        "revision",
        "existing",
        "TLS1.3",
        "debug",
        "console",
        "default,stderr",
        "\u{202e}\x1b[0m",
        "é%zz",
        "[",
        "http://[::1%25e]:1",
        "%",
        "http://h:1/%",
        "TLS1.2",
    ];
    for _ in 0..4_000 {
        let mut argv = Vec::new();
        for _ in 0..random.random_range(0..6) {
            let name = flags[random.random_range(0..flags.len())].name;
            let value = values[random.random_range(0..values.len())];
            if name == "config-file" {
                continue;
            }
            match random.random_range(0..6) {
                0 => argv.extend([format!("--{name}"), value.to_owned()]),
                1 => argv.push(format!("-{name}")),
                2 => argv.push(value.to_owned()),
                3 => argv.push(format!("--{}={value}", &name[random.random_range(0..name.len())..])),
                _ => argv.push(format!("--{name}={value}")),
            }
        }
        let env: Vec<_> = (0..random.random_range(0..3))
            .map(|_| {
                (
                    variable(flags[random.random_range(0..flags.len())].name),
                    values[random.random_range(0..values.len())].to_owned(),
                )
            })
            .filter(|(name, _)| name != "ETCD_CONFIG_FILE")
            .collect();
        let host = (random.random_range(0..2) == 0).then(|| "10.0.0.1".to_owned());
        if let Err(failure) = load(&argv, &env, host) {
            assert!(!failure.problems.is_empty(), "seed {seed}: {argv:?} {env:?}");
        }
    }
}

#[test]
fn random_files_never_panic() {
    let seed: u64 = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0xf11e);
    println_seed(seed);
    let flags = server::flags();
    let mut random = StdRng::seed_from_u64(seed);
    let values = [
        "",
        "0",
        "-1",
        "1.5",
        "1e99",
        "true",
        "yes",
        "'5s'",
        "[a, 1]",
        "{a: b}",
        "~",
        "http://127.0.0.1:1",
        "\"\"",
        "abc",
        "99999999999999999999999",
        ".inf",
        "!!binary aGk=",
        "&a [*a]",
        "|\n  x",
    ];
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("c.yaml");
    let argv = [format!("--config-file={}", path.display())];
    for _ in 0..1_000 {
        let lines: Vec<String> = (0..random.random_range(0..5))
            .map(|_| {
                let key = flags[random.random_range(0..flags.len())].key.unwrap_or("nothing");
                let value = values[random.random_range(0..values.len())];
                match key.split_once('.') {
                    Some((outer, inner)) if random.random_range(0..4) > 0 => format!("{outer}:\n  {inner}: {value}\n"),
                    _ => format!("{key}: {value}\n"),
                }
            })
            .collect();
        let text = lines.concat();
        std::fs::write(&path, &text).expect("a writable file");
        if let Err(failure) = load(&argv, &[], None) {
            assert!(!failure.problems.is_empty(), "seed {seed}: {text}");
        }
    }
}

/// Prints the seed, which appears only if the test fails.
#[expect(clippy::print_stdout, reason = "the test harness shows it on failure")]
fn println_seed(seed: u64) {
    println!("SEED={seed}");
}
