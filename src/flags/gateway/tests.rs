use super::*;
use crate::flags::Invocation;

fn load(args: &[&str], env: &[(&str, &str)]) -> Result<Invocation<GatewayConfig>, Box<Failure>> {
    let args: Vec<String> = args.iter().map(|&word| word.to_owned()).collect();
    let env: Vec<_> = env.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
    super::load(&args, &env)
}

fn config(args: &[&str], env: &[(&str, &str)]) -> GatewayConfig {
    match load(args, env) {
        Ok(Invocation::Run(ready)) => ready.config,
        other => panic!("{args:?} {env:?}: {other:?}"),
    }
}

fn texts(args: &[&str], env: &[(&str, &str)]) -> Vec<String> {
    load(args, env).expect_err("refused").problems.into_iter().map(|problem| problem.text).collect()
}

#[test]
fn a_client_url_that_the_tls_flags_do_not_protect_is_reported() {
    let urls = "--listen-client-urls=http://127.0.0.1:1,https://127.0.0.1:2";
    let loaded = load(&["--endpoints=a:1", urls, "--auto-tls", "--trusted-ca-file=ca", "--client-cert-auth"], &[]);
    let Ok(Invocation::Run(ready)) = loaded else { panic!("{loaded:?}") };
    let reported = ready.notices.iter().filter(|notice| notice.message.contains("has no TLS"));
    assert_eq!(reported.map(|notice| notice.fields[0].1.as_str()).collect::<Vec<_>>(), ["http://127.0.0.1:1"]);
}

#[test]
fn a_port_that_lends_the_gateways_certificate_to_anyone_is_reported() {
    let reported = |more: &[&str]| {
        let urls = "--listen-client-urls=https://127.0.0.1:1,https://0.0.0.0:2";
        let loaded = load(&[&["--endpoints=a:1", urls, "--auto-tls"], more].concat(), &[]);
        let Ok(Invocation::Run(ready)) = loaded else { panic!("{loaded:?}") };
        let notices = ready.notices.into_iter().filter(|notice| notice.message.contains("need none"));
        notices.map(|notice| notice.fields[0].1.clone()).collect::<Vec<_>>()
    };
    assert_eq!(reported(&["--cert=c", "--key=k"]), ["https://0.0.0.0:2"]);
    assert!(reported(&["--cert=c", "--key=k", "--trusted-ca-file=ca"]).is_empty() && reported(&[]).is_empty());
}

#[test]
fn a_gateway_without_log_outputs_logs_to_standard_error() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "log-outputs: []\n").unwrap();
    let config = config(&["--endpoints=a:1", &format!("--config-file={}", file.path().display())], &[]);
    assert_eq!(config.log.outputs, [crate::logging::LogOutput::Stderr]);
}

#[test]
fn a_repeated_list_is_reported() {
    let loaded = load(&["--endpoints=a:1", "--endpoints=b:1", "--log-level=warn", "--log-level=info"], &[]);
    let Ok(Invocation::Run(ready)) = loaded else { panic!("{loaded:?}") };
    let reported = ready.notices.iter().filter(|notice| notice.message.contains("more than once"));
    assert_eq!(reported.map(|notice| notice.fields[0].1.as_str()).collect::<Vec<_>>(), ["endpoints"]);
}

#[test]
fn urls_of_a_higher_source_replace_those_of_a_lower_one() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("gateway.yaml");
    std::fs::write(&path, "endpoints: [a:1]\nlisten-client-urls: http://0.0.0.0:1,http://127.0.0.1:2\n")
        .expect("a writable file");
    let (file, variable) =
        (format!("--config-file={}", path.display()), [("FOREBAY_LISTEN_CLIENT_URLS", "http://127.0.0.1:2")]);
    let urls = |args: &[&str]| crate::flags::url::Url::strings(&config(args, &variable).listen_client_urls);
    assert_eq!(urls(&[&file]), ["http://127.0.0.1:2"]);
    assert_eq!(urls(&[&file, "--listen-client-urls=http://0.0.0.0:1"]), ["http://0.0.0.0:1"]);
}

#[test]
fn endpoints_get_a_default_scheme_and_port() {
    let config = config(&["--endpoints=10.0.0.1,http://h:1/, [::1]:2379,[::2]"], &[]);
    assert_eq!(config.endpoints, ["http://10.0.0.1:2379", "http://h:1", "http://[::1]:2379", "http://[::2]:2379"]);
    assert_eq!(config.keepalive_time.as_secs(), 10);
}

#[test]
fn precedence_is_flag_then_our_variable_then_etcdctls_then_the_file() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("gateway.yaml");
    std::fs::write(
        &path,
        "endpoints: [filed:1]\ndial-timeout: 3s\nkeepalive-time: 7000000000\nlisten-client-urls: [http://127.0.0.1:1]",
    )
    .expect("a writable file");
    let file = ("FOREBAY_CONFIG_FILE", path.to_str().expect("a UTF-8 path"));
    let borrowed = ("ETCDCTL_ENDPOINTS", "borrowed:1");
    let ours = ("FOREBAY_ENDPOINTS", "ours:1");
    for (args, env, want) in [
        (vec!["--endpoints=flagged:1"], vec![file, borrowed, ours], "http://flagged:1"),
        (vec![], vec![file, borrowed, ours], "http://ours:1"),
        (vec![], vec![file, borrowed], "http://borrowed:1"),
        (vec![], vec![file], "http://filed:1"),
    ] {
        let config = config(&args, &env);
        assert_eq!(config.endpoints, [want]);
        assert_eq!((config.dial_timeout.as_secs(), config.keepalive_time.as_secs()), (3, 7));
        assert_eq!(config.listen_client_urls[0].as_str(), "http://127.0.0.1:1");
    }
}

#[test]
fn the_printed_configuration_shows_origins_and_can_be_read_again() {
    let args = ["--endpoints=a:1", "--print-config", "--cors=*", "--log-outputs=stderr,/tmp/a b"];
    let Ok(Invocation::Print(text)) = load(&args, &[("FOREBAY_LOG_LEVEL", "debug")]) else { panic!("printed") };
    let line = |key: &str| text.lines().find(|line| line.starts_with(&format!("{key}:"))).expect("a line").to_owned();
    assert!(line("endpoints").ends_with("# command line"));
    assert!(line("log-level").ends_with("# FOREBAY_LOG_LEVEL"));
    assert!(line("dial-timeout").starts_with("dial-timeout: 2s ") && line("dial-timeout").ends_with("# default"));
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("printed.yaml");
    let keys = text.lines().filter(|line| !line.starts_with("config-file") && !line.starts_with("print-config"));
    let keys: Vec<&str> = keys.filter(|line| !line.starts_with("version")).collect();
    std::fs::write(&path, keys.join("\n")).expect("a writable file");
    let again = config(&[&format!("--config-file={}", path.display())], &[]);
    assert_eq!(again, config(&[args[0], args[2], args[3]], &[("FOREBAY_LOG_LEVEL", "debug")]));
}

#[test]
fn all_invalid_settings_are_refused_at_once() {
    assert_eq!(texts(&[], &[]), ["--endpoints is missing: the gateway needs an upstream etcd"]);
    assert_eq!(
        texts(&["--endpoints=unixs://,a:1,a:1", "--keepalive-time=1s", "--log-format=xml", "--connections=0"], &[]),
        [
            "endpoint \"unixs://\": URL must name a socket file: unixs://",
            "endpoint a:1 is given twice",
            "--keepalive-time of 1s is too short: etcd drops clients that ping so often",
            "--connections must be 1 to 64 (set to 0)",
            "unknown log format: \"xml\"",
        ]
    );
    assert_eq!(
        texts(&["--endpoints=127.0.0.1:2379"], &[]),
        ["endpoint 127.0.0.1:2379 is the gateway itself, which listens on http://localhost:2379"]
    );
    assert_eq!(texts(&["--namespaces=x"], &[]), ["flag provided but not defined: -namespaces"]);
    assert_eq!(texts(&["--endpoints=a", "b"], &[]), ["\"b\" is not a flag"]);
}

#[test]
fn endpoints_without_a_scheme_use_tls_if_tls_flags_are_given() {
    let sure = config(&["--endpoints=a,http://b", "--cacert=ca.pem"], &[("ETCDCTL_CERT", "c"), ("ETCDCTL_KEY", "k")]);
    assert_eq!(sure.endpoints, ["https://a:2379", "http://b:2379"]);
    let upstream = sure.tls.upstream;
    assert_eq!((upstream.authorities, upstream.identity), (Some("ca.pem".into()), Some(("c".into(), "k".into()))));
    assert_eq!(config(&["--endpoints=https://a"], &[]).tls.upstream, UpstreamTls::default());
}

#[test]
fn tls_flags_that_would_protect_nothing_are_refused() {
    for (args, text) in [
        (
            ["--endpoints=http://a", "--cacert=ca"].as_slice(),
            "--cacert, --cert and --insecure-skip-tls-verify apply to https endpoints, but no endpoint uses https",
        ),
        (&["--endpoints=https://a", "--cert=c"], "--cert and --key must both be given, or neither"),
        (
            &["--endpoints=a", "--client-crl-file=c"],
            "--client-crl-file cannot verify certificates without --trusted-ca-file",
        ),
        (
            &["--endpoints=a", "--cert-file=c", "--key-file=k"],
            "--cert-file and --key-file are given, but no listen URL uses TLS",
        ),
        (
            &["--endpoints=a", "--listen-metrics-urls=https://127.0.0.1:1"],
            "TLS key/cert (--cert-file, --key-file) must be provided for https://127.0.0.1:1 with HTTPS scheme",
        ),
        (
            &["--endpoints=a", "--tls-min-version=TLS1.1"],
            "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)",
        ),
    ] {
        assert_eq!(texts(args, &[]), [text]);
    }
}

#[test]
fn a_duration_without_a_unit_in_the_file_is_reported() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let text = "endpoints: a:1\ndial-timeout: 2\nidle-timeout: 60000000000\nendpoints-auto-sync-interval: 0\n";
    std::fs::write(file.path(), text).expect("a writable file");
    let loaded = load(&[&format!("--config-file={}", file.path().display())], &[]);
    let Ok(Invocation::Run(ready)) = loaded else { panic!("{loaded:?}") };
    let reported = ready.notices.iter().filter(|notice| notice.message.contains("nanoseconds"));
    assert_eq!(reported.map(|notice| notice.fields[0].1.as_str()).collect::<Vec<_>>(), ["dial-timeout"]);
}

#[test]
fn an_unknown_key_is_an_error_and_an_unknown_variable_a_warning() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("g.yaml");
    std::fs::write(&path, "endpoint: a:1\n").expect("a writable file");
    let failure = load(&[&format!("--config-file={}", path.display())], &[]).expect_err("refused");
    assert_eq!(failure.problems[0].text, format!("{}: unknown key \"endpoint\"", path.display()));
    assert_eq!(failure.problems[0].hint.as_deref(), Some("did you mean endpoints?"));
    let Ok(Invocation::Run(ready)) = load(&["--endpoints=a:1"], &[("FOREBAY_LOGLEVEL", "debug")]) else {
        panic!("accepted")
    };
    assert!(ready.notices[0].fields.contains(&("did-you-mean", "FOREBAY_LOG_LEVEL".to_owned())));
}

#[test]
fn values_that_cannot_be_honoured_are_reported() {
    let notices = |flag: &str| match load(&["--endpoints=a:1", flag], &[]) {
        Ok(Invocation::Run(ready)) => ready.notices.len(),
        other => panic!("{flag}: {other:?}"),
    };
    let usual = notices("--max-concurrent-streams=100000");
    for flag in [
        "--max-concurrent-streams=100001",
        "--grpc-keepalive-timeout=-1s",
        "--endpoints-auto-sync-interval=-5s",
        "--discovery-srv-name=blue",
        "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_RSA_WITH_AES_128_CBC_SHA",
    ] {
        assert_eq!(notices(flag), usual + 1, "{flag}");
    }
}

#[test]
fn a_mirror_prefix_outside_the_namespace_is_reported() {
    let notices = |prefix: &str| match load(&["--endpoints=a:1", "--namespace=/a/", "--mirror-prefix", prefix], &[]) {
        Ok(Invocation::Run(ready)) => ready.notices.len(),
        other => panic!("{prefix}: {other:?}"),
    };
    let usual = notices("/a/pods/");
    assert_eq!((notices("/"), notices("/a/pods/,/jobs/")), (usual, usual + 1));
}

#[test]
fn a_keepalive_flag_of_zero_does_not_reset_the_other_one() {
    let flags = ["--endpoints=a:1", "--grpc-keepalive-interval=5s", "--grpc-keepalive-timeout=0"];
    let keepalive = config(&flags, &[]).grpc_keepalive;
    assert_eq!((keepalive.interval.as_secs(), keepalive.timeout.as_secs()), (5, 20));
}

#[test]
fn giving_the_default_of_the_help_changes_nothing() {
    let usual = config(&["--endpoints=a:1"], &[]);
    let help = crate::help::gateway();
    let defaults = help.lines().filter_map(|line| line.strip_prefix("  --")?.strip_suffix('\'')?.split_once(" '"));
    let mut compared = 0;
    for (name, default) in defaults.filter(|(_, default)| !default.is_empty()) {
        assert_eq!(config(&["--endpoints=a:1", &format!("--{name}={default}")], &[]), usual, "--{name}");
        compared += 1;
    }
    assert!(compared > 30, "the help has only {compared} defaults");
}
