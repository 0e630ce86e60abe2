//! `grpc-proxy start`: the gateway with the flags of etcd's gRPC proxy.
//!
//! The gateway's own flags work too. Where the two differ, the behaviour is that of etcd's proxy: endpoints and port
//! have defaults, the port uses TLS if certificate files are given, and TLS files for a side without TLS are ignored.

use super::{
    advertised::own_urls,
    settings::GatewaySettings,
    validate::{KEEPALIVE_MIN, MAX_REQUEST, has_port},
};
use crate::{
    flags::{
        Environment, Failure, FailureKind, Invocation, Notice, Problem,
        gateway::config::GatewayConfig,
        go::{self, Duration},
        layered::{self, LayeredSettings, Origin, Sources},
        passwords::hide_passwords,
        table::{Flag, Slot, ValueSyntax},
        url::Url,
    },
    logging::Level,
};

const PROXY: &str = "Of etcd's grpc-proxy";
const DEFAULT_ADDRESS: &str = "127.0.0.1:23790";
const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

/// The flags of etcd's proxy that take no value.
const ETCD_SWITCHES: &[&str] = &[
    "auto-tls",
    "debug",
    "enable-pprof",
    "experimental-enable-grpc-logging",
    "experimental-serializable-ordering",
    "insecure-discovery",
    "insecure-skip-tls-verify",
    "permit-without-stream",
];

/// etcdctl's environment variables are not used, because etcd's proxy reads none.
const SOURCES: Sources<'static> =
    Sources { prefixes: &["FOREBAY_"], borrowed: &[], file_flag: "config-file", etcd_switches: Some(ETCD_SWITCHES) };

/// The flags of `forebay grpc-proxy start`.
#[rustfmt::skip] // keeps one flag per row
pub fn flags() -> Vec<Flag<GatewaySettings>> {
    use Slot::{Other, Text, Unused};
    let flag = |name, slot, help| Flag::<GatewaySettings>::new(PROXY, name, slot, help);
    let unused = |name, kind, because| flag(name, Unused(kind, because), "");
    let mut flags = vec![
        flag("endpoints", Other(ValueSyntax::Text, endpoints), "Endpoints of the etcd behind the gateway, separated by commas or given several times; 127.0.0.1:2379 when empty.")
            .shown_as(|s| hide_passwords(&s.proxy.endpoints.join(","))),
        flag("listen-addr", Text(|s| &mut s.proxy.listen_addr), "Host and port where clients connect; 127.0.0.1:23790 when empty. Uses TLS with --cert-file or --auto-tls."),
        flag("advertise-client-url", Other(ValueSyntax::Text, advertise), "URL where clients reach the gateway; --listen-addr when empty.")
            .shown_as(|s| s.proxy.advertise_client_url.clone().unwrap_or_default()),
        flag("metrics-addr", Other(ValueSyntax::Text, metrics_addr), "Additional URL for metrics and health.")
            .shown_as(|s| s.listen_metrics_urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")),
        flag("dial-keepalive-time", Slot::Duration(|s| &mut s.keepalive_time), "How often connections to the endpoints are pinged; 6s at least, 10s when 0."),
        flag("dial-keepalive-timeout", Slot::Duration(|s| &mut s.keepalive_timeout), "How long such a ping may go unanswered."),
        flag("max-send-bytes", Other(ValueSyntax::Int, max_send_bytes), "Largest request to forward in bytes; 1572864 when 0.")
            .shown_as(|s| s.max_request_bytes.to_string()),
        flag("listen-cipher-suites", Other(ValueSyntax::Text, cipher_suites), "Cipher suites for TLS 1.2 with clients, named as Go names them.")
            .shown_as(|s| s.tls.cipher_suites.join(",")),
        flag("debug", Other(ValueSyntax::Bool, debug), "Same as --log-level=debug.")
            .shown_as(|s| (s.log_level == "debug").to_string()),
        unused("max-recv-bytes", ValueSyntax::Int, "responses of any size are forwarded"),
        unused("max-concurrent-streams", ValueSyntax::Uint, "etcd's proxy does not apply it to gRPC either"),
        unused("permit-without-stream", ValueSyntax::Bool, "idle connections are pinged anyway"),
        unused("enable-pprof", ValueSyntax::Bool, "there is no Go runtime to profile"),
        unused("experimental-leasing-prefix", ValueSyntax::Text, "the mirror answers linearizable reads; replace all proxies of this prefix at once, because writes through this one do not clear their caches"),
        unused("experimental-serializable-ordering", ValueSyntax::Bool, "clients never see an older revision anyway"),
        unused("experimental-enable-grpc-logging", ValueSyntax::Bool, "`forebay tap` shows every request"),
    ];
    flags.extend(super::flags().into_iter().filter(|own| !["endpoints", "max-concurrent-streams"].contains(&own.name)));
    flags
}

fn endpoints(s: &mut GatewaySettings, text: &str) -> Result<(), String> {
    s.proxy.endpoints.extend(text.split(',').map(str::trim).filter(|endpoint| !endpoint.is_empty()).map(go::endpoint));
    Ok(())
}

fn cipher_suites(s: &mut GatewaySettings, text: &str) -> Result<(), String> {
    s.tls.cipher_suites.extend(text.split(',').filter(|suite| !suite.is_empty()).map(str::to_owned));
    Ok(())
}

fn advertise(s: &mut GatewaySettings, text: &str) -> Result<(), String> {
    s.proxy.advertise_client_url = Some(text.to_owned());
    Ok(())
}

fn metrics_addr(s: &mut GatewaySettings, text: &str) -> Result<(), String> {
    let urls = text.split(',').filter(|url| !url.is_empty()).map(|url| Url::parse(without_path(url)));
    s.listen_metrics_urls = urls.collect::<Result<_, _>>()?;
    Ok(())
}

/// Removes the path of an HTTP URL, which etcd's proxy ignores.
fn without_path(url: &str) -> &str {
    url.match_indices('/').nth(2).filter(|_| url.starts_with("http")).map_or(url, |(at, _)| &url[..at])
}

/// Adds a port to an advertised address without one: that of its scheme, or else the one that the proxy listens on.
fn with_port(address: &str, listen_port: u16) -> String {
    let address = without_path(address);
    let (port, authority) = match address.split_once("://") {
        Some(("https", authority)) => (443, authority),
        Some(("http", authority)) => (80, authority),
        Some(_) => return address.to_owned(),
        None => (listen_port, address),
    };
    if has_port(authority) { address.to_owned() } else { format!("{address}:{port}") }
}

fn max_send_bytes(s: &mut GatewaySettings, text: &str) -> Result<(), String> {
    // As in etcd, 0 and negative values keep the default. Units often write 2147483647 for no limit.
    if let Some(bytes) = go::parse_int(text).ok().and_then(|bytes| u64::try_from(bytes).ok()).filter(|bytes| *bytes > 0)
    {
        s.max_request_bytes = bytes.min(MAX_REQUEST as u64);
    }
    Ok(())
}

fn debug(s: &mut GatewaySettings, text: &str) -> Result<(), String> {
    if go::parse_bool(text) == Ok(true) {
        "debug".clone_into(&mut s.log_level);
    }
    Ok(())
}

/// Reads the configuration. `args` are the arguments after `grpc-proxy start`.
pub fn load(args: &[String], env: &Environment) -> Result<Invocation<GatewayConfig>, Box<Failure>> {
    let flags = flags();
    let LayeredSettings { mut settings, origins, given, mut notices } = layered::load(&flags, &SOURCES, args, env)?;
    if given.help {
        return Ok(Invocation::Help);
    }
    for (flag, _) in flags.iter().zip(&origins).filter(|(_, origin)| **origin != Origin::Default) {
        if let Some(because) = flag.unused() {
            let notice = Notice::new(Level::Warn, "flag has no effect in Forebay - ignoring");
            notices.push(notice.with("flag-name", flag.name).with("reason", because));
        }
    }
    let origin = |name| &origins[flags.iter().position(|flag| flag.name == name).expect("the table has the flag")];
    let urls_origin = origin("listen-client-urls");
    let is_overridden = !settings.proxy.listen_addr.is_empty() && origin("listen-addr").overrides(urls_origin);
    let has_urls = *urls_origin != Origin::Default && !is_overridden;
    if let Err(problem) = complete(&mut settings, has_urls, &mut notices) {
        return Err(Box::new(Failure { problems: vec![problem], notices, kind: FailureKind::Invalid }));
    }
    super::finish(settings, &flags, &origins, notices)
}

/// Translates the proxy's flags into the gateway's settings.
fn complete(s: &mut GatewaySettings, has_urls: bool, notices: &mut Vec<Notice>) -> Result<(), Problem> {
    if !s.from_kubeadm.is_empty() {
        return Err(Problem::new("--from-kubeadm does not work with etcd's proxy flags").hint("run `forebay gateway`"));
    }
    // As in etcd, `--endpoints` are used only if `--discovery-srv` finds no usable ones.
    s.endpoints = match (&s.proxy.endpoints[..], s.discovery_srv.is_empty()) {
        ([], false) => Vec::new(),
        ([], true) => vec![go::with_scheme(DEFAULT_ENDPOINT, s.tls.implies_upstream_tls())],
        (given, _) => go::with_first_scheme(given, s.tls.implies_upstream_tls()),
    };
    let is_clear = |endpoint: &String| !go::uses_tls(endpoint);
    if s.discovery_srv.is_empty() && s.endpoints.iter().all(is_clear) && s.tls.forget_upstream() {
        notices.push(Notice::new(Level::Warn, "the endpoints are http://: ignoring --cacert, --cert and --key"));
    }
    if s.tls.forget_unused_revocations() {
        notices.push(Notice::new(
            Level::Warn,
            "without --trusted-ca-file no client is verified: ignoring --client-crl-file",
        ));
    }
    let scheme = if s.tls.implies_client_tls() { "https" } else { "http" };
    let address = match s.proxy.listen_addr.as_str() {
        "" => DEFAULT_ADDRESS,
        given => given,
    };
    let url = |flag: &str, address: &str| {
        let text = if address.contains("://") { address.to_owned() } else { format!("{scheme}://{address}") };
        let text = without_path(&text);
        Url::parse(text).map_err(|error| Problem::new(format!("--{flag}: {error}")).hint("write HOST:PORT"))
    };
    if !has_urls {
        s.listen_client_urls = vec![url("listen-addr", address)?];
        s.binds_names = true;
    } else if !s.proxy.listen_addr.is_empty() {
        notices.push(Notice::new(Level::Warn, "--listen-client-urls is set: ignoring --listen-addr"));
    }
    match s.proxy.advertise_client_url.as_deref() {
        None if !s.resolver_prefix.is_empty() && s.advertise_client_urls.is_empty() && own_urls(s).is_empty() => {
            // etcd's default, with the port that really serves.
            let port = s.listen_client_urls.first().and_then(Url::port).unwrap_or_default();
            s.advertise_client_urls = vec![url("listen-addr", &format!("127.0.0.1:{port}"))?];
        }
        None => {}
        Some("") => "members".clone_into(&mut s.member_list),
        Some(given) => {
            let listen_port = s.listen_client_urls.first().and_then(Url::port).unwrap_or_default();
            let addresses: Vec<String> = given.split(',').map(|text| with_port(text.trim(), listen_port)).collect();
            let urls = addresses.iter().map(|address| url("advertise-client-url", address));
            s.advertise_client_urls = urls.collect::<Result<_, _>>()?;
            s.registered_address.clone_from(&addresses[0]);
        }
    }
    if s.keepalive_time < KEEPALIVE_MIN {
        let is_given = s.keepalive_time > Duration(0);
        s.keepalive_time = if is_given { KEEPALIVE_MIN } else { Duration::from_secs(10) };
    }
    if s.keepalive_timeout <= Duration(0) {
        s.keepalive_timeout = Duration::from_secs(20);
    }
    s.serves_as_proxy = true;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every flag of `etcd grpc-proxy start` 3.7.1. This includes all flags of 3.4.23, 3.5.33 and 3.6.14.
    const EVERY_FLAG: &str = "--advertise-client-url=127.0.0.1:1 --auto-tls=true --cacert=x --cert=x --cert-file=x \
                              --client-crl-file=x --data-dir=x --debug=true --dial-keepalive-time=10s --dial-keepalive-timeout=1s \
                              --discovery-srv=x --discovery-srv-name=blue --enable-pprof=true --endpoints=a:1 \
                              --endpoints-auto-sync-interval=1s --experimental-enable-grpc-logging=true \
                              --experimental-leasing-prefix=x --experimental-serializable-ordering=true \
                              --grpc-keepalive-interval=1s --grpc-keepalive-min-time=1s --grpc-keepalive-timeout=1s \
                              --insecure-discovery=true --insecure-skip-tls-verify=true --key=x --key-file=x \
                              --listen-addr=127.0.0.1:1 --listen-cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256 \
                              --max-concurrent-streams=1 --max-recv-bytes=1 --max-send-bytes=1572864 \
                              --metrics-addr=http://127.0.0.1:2 --namespace=x --permit-without-stream=true --resolver-prefix=x \
                              --resolver-ttl=1 --self-signed-cert-validity=1 --tls-max-version=TLS1.3 --tls-min-version=TLS1.2 \
                              --trusted-ca-file=x";

    fn load(args: &[&str]) -> Result<(GatewayConfig, Vec<Notice>), Vec<String>> {
        let args: Vec<String> = args.iter().map(|&word| word.to_owned()).collect();
        match super::load(&args, &[]) {
            Ok(Invocation::Run(ready)) => Ok((ready.config, ready.notices)),
            Ok(other) => panic!("{args:?} runs nothing: {other:?}"),
            Err(failure) => Err(failure.problems.into_iter().map(|problem| problem.text).collect()),
        }
    }

    #[test]
    fn every_flag_of_etcds_proxy_is_read() {
        let flags = flags();
        let args: Vec<String> = EVERY_FLAG.split(' ').map(str::to_owned).collect();
        let mut settings = GatewaySettings::default();
        let given = crate::flags::syntax::parse(&flags, &mut settings, &args);
        assert_eq!((given.errors, given.set.len()), (Vec::new(), args.len()));
    }

    #[test]
    fn endpoints_of_the_command_line_replace_those_of_the_variable() {
        let env = [("FOREBAY_ENDPOINTS".to_owned(), "other:1".to_owned())];
        let Ok(Invocation::Run(ready)) = super::load(&["--endpoints=a:1".to_owned()], &env) else { panic!("refused") };
        assert_eq!(ready.config.endpoints, ["http://a:1"]);
    }

    #[test]
    fn the_listen_address_of_the_command_line_replaces_the_urls_of_the_variable() {
        let env = [("FOREBAY_LISTEN_CLIENT_URLS".to_owned(), "http://127.0.0.1:1".to_owned())];
        for (flag, url) in [("--listen-addr=127.0.0.1:2", "http://127.0.0.1:2"), ("--debug", "http://127.0.0.1:1")] {
            let Ok(Invocation::Run(ready)) = super::load(&[flag.to_owned()], &env) else { panic!("refused") };
            assert_eq!(ready.config.listen_client_urls[0].as_str(), url);
        }
    }

    #[test]
    fn the_printed_configuration_has_the_value_of_every_flag() {
        let args: Vec<String> = EVERY_FLAG.split(' ').chain(["--print-config"]).map(str::to_owned).collect();
        let Ok(Invocation::Print(page)) = super::load(&args, &[]) else { panic!("nothing is printed") };
        let given: Vec<&str> = page.lines().filter(|line| line.ends_with("# command line")).collect();
        assert!(given.len() > 20 && given.iter().all(|line| !line.contains(": \"\"")), "{page}");
    }

    #[test]
    fn default_addresses_are_those_of_etcds_proxy() {
        let (config, notices) = load(&[]).expect("accepted");
        assert_eq!(config.endpoints, ["http://127.0.0.1:2379"]);
        assert_eq!(config.listen_client_urls[0].as_str(), "http://127.0.0.1:23790");
        assert_eq!(config.advertise_client_urls[0].as_str(), "http://127.0.0.1:23790");
        assert_eq!(notices, []);
    }

    #[test]
    fn arguments_that_etcds_proxy_ignores_only_cause_a_warning() {
        let (plain, _) = load(&["--debug", "--endpoints", "a:1"]).expect("accepted");
        for ignored in [&["false"][..], &["--max-concurrent-streams=1"], &["--client-crl-file=x"]] {
            let (config, notices) = load(&[&["--debug"], ignored, &["--endpoints", "a:1"]].concat()).expect("accepted");
            assert_eq!((format!("{config:?}"), notices.len()), (format!("{plain:?}"), 1), "{ignored:?}");
        }
        let (config, notices) = load(&["--", "--endpoints=a:1"]).expect("accepted");
        assert_eq!((&config.endpoints[0][..], notices.len()), ("http://127.0.0.1:2379", 1));
        assert_eq!(load(&["--shadow", "false"]).map(drop), Err(vec!["\"false\" is not a flag".to_owned()]));
    }

    #[test]
    fn paths_of_urls_are_ignored() {
        let args = ["--metrics-addr=http://127.0.0.1:2/metrics", "--advertise-client-url=http://front:1/"];
        let (config, _) = load(&args).expect("accepted");
        assert_eq!(config.listen_metrics_urls[0].as_str(), "http://127.0.0.1:2");
        assert_eq!(config.advertise_client_urls[0].as_str(), "http://front:1");
    }

    #[test]
    fn endpoints_may_be_written_as_for_etcds_proxy() {
        let (config, _) = load(&["--endpoints=:1,http://a:1/v3", "--endpoints=HTTP://a:1"]).expect("accepted");
        assert_eq!(config.endpoints, ["http://127.0.0.1:1", "http://a:1"]);
    }

    #[test]
    fn an_endpoint_that_is_spelled_in_two_ways_is_used_once() {
        for list in ["http://a:1,a:1", "a:2379,a", "unix:p.sock:0,unix://p.sock:0"] {
            assert_eq!(load(&["--endpoints", list]).expect("accepted").0.endpoints.len(), 1, "{list}");
        }
    }

    #[test]
    fn an_advertised_address_needs_no_port() {
        let (config, _) = load(&["--advertise-client-url=https://a,http://[::1]/,b,c:1"]).expect("accepted");
        let urls: Vec<&str> = config.advertise_client_urls.iter().map(Url::as_str).collect();
        assert_eq!(urls, ["https://a:443", "http://[::1]:80", "http://b:23790", "http://c:1"]);
    }

    #[test]
    fn a_huge_send_limit_means_the_largest_one() {
        let (config, _) = load(&["--max-send-bytes=2147483647"]).expect("accepted");
        assert_eq!(config.max_request_bytes, MAX_REQUEST);
    }

    #[test]
    fn files_decide_which_side_has_tls() {
        let certificates = ["--cert-file=c", "--key-file=k", "--cacert=ca"];
        let (config, _) = load(&certificates).expect("accepted");
        assert_eq!(config.listen_client_urls[0].as_str(), "https://127.0.0.1:23790");
        assert_eq!(config.endpoints, ["https://127.0.0.1:2379"]);
        let (config, notices) =
            load(&["--endpoints=http://a:1", "--endpoints=http://b:1,c:1", "--cacert=ca"]).expect("accepted");
        assert_eq!(config.endpoints, ["http://a:1", "http://b:1", "http://c:1"]);
        assert_eq!((config.tls.upstream.authorities, notices.len()), (None, 1));
        let (config, _) = load(&["--endpoints=https://a:1,b:1"]).expect("accepted");
        assert_eq!(config.endpoints, ["https://a:1", "https://b:1"]);
    }

    #[test]
    fn names_and_every_interface_may_be_listened_on() {
        for (address, advertised) in [("front.example:1", "http://front.example:1"), (":1", "")] {
            let (config, notices) = load(&[&format!("--listen-addr={address}")]).expect("accepted");
            assert_eq!(config.advertise_client_urls.first().map_or("", Url::as_str), advertised);
            assert_eq!(notices.is_empty(), !advertised.is_empty(), "{notices:?}");
        }
        assert_eq!(load(&["--resolver-prefix=p"]).map(drop), Err(vec!["invalid resolver-ttl 0".to_owned()]));
    }
}
