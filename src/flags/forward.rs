//! `gateway start`: forwards the bytes of a port to an etcd, with the flags of etcd's gateway.

use std::{path::PathBuf, time};

use super::{
    Environment, Failure, FailureKind, Invocation, Problem, ValidConfig,
    go::{self, Duration},
    layered::{self, LayeredSettings, Sources},
    syntax,
    table::{Flag, Slot, ValueSyntax},
    url::{Address, Url},
};
use crate::{discovery::Discovery, logging::LogConfig};

/// The validated configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct ForwardConfig {
    /// The address that clients connect to.
    pub listen: Url,
    /// Host and port of each endpoint. With DNS discovery, they are used only if it finds no usable ones.
    pub endpoints: Vec<String>,
    pub discovery: Option<Discovery>,
    /// Use endpoints from DNS without verifying their certificates.
    pub insecure_discovery: bool,
    /// The CA certificates for endpoints from DNS; `None` leaves their verification to the clients.
    pub authorities: Option<PathBuf>,
    /// How long an unreachable endpoint is not tried again.
    pub retry_delay: time::Duration,
    pub log: LogConfig,
}

/// The values of the flags, not validated.
#[derive(Clone, Debug)]
pub struct ForwardSettings {
    listen_addr: String,
    endpoints: Vec<String>,
    discovery_srv: String,
    discovery_srv_name: String,
    insecure_discovery: bool,
    trusted_ca_file: String,
    retry_delay: Duration,
    /// Flags that need a gateway which reads the requests.
    advertise_client_urls: String,
    member_list: String,
}

impl Default for ForwardSettings {
    fn default() -> ForwardSettings {
        ForwardSettings {
            listen_addr: "127.0.0.1:23790".to_owned(),
            endpoints: Vec::new(),
            discovery_srv: String::new(),
            discovery_srv_name: String::new(),
            insecure_discovery: false,
            trusted_ca_file: String::new(),
            retry_delay: Duration::from_secs(60),
            advertise_client_urls: String::new(),
            member_list: String::new(),
        }
    }
}

/// etcd's gateway reads neither environment variables nor a file.
const SOURCES: Sources<'static> =
    Sources { prefixes: &[], borrowed: &[], file_flag: "", etcd_switches: Some(ETCD_SWITCHES) };
const ETCD_SWITCHES: &[&str] = &["insecure-discovery"];
const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

/// The flags of `forebay gateway start`.
#[rustfmt::skip] // keeps one flag per row
pub fn flags() -> Vec<Flag<ForwardSettings>> {
    use Slot::{Bool, Other, Text};
    let flag = |name, slot, help| Flag::<ForwardSettings>::new("Flags", name, slot, help);
    vec![
        flag("listen-addr", Text(|s| &mut s.listen_addr), "Host and port where clients connect."),
        flag("endpoints", Other(ValueSyntax::Text, endpoints), "Endpoints to forward to, separated by commas or given several times; 127.0.0.1:2379 when empty."),
        flag("discovery-srv", Text(|s| &mut s.discovery_srv), "DNS domain whose SRV records _etcd-client-ssl._tcp and _etcd-client._tcp name the endpoints."),
        flag("discovery-srv-name", Text(|s| &mut s.discovery_srv_name), "Suffix of the SRV service names, after a hyphen."),
        flag("insecure-discovery", Bool(|s| &mut s.insecure_discovery), "Accept endpoints from DNS without verifying them."),
        flag("trusted-ca-file", Text(|s| &mut s.trusted_ca_file), "File with the CAs that sign the certificates of endpoints from DNS. Without it, only clients verify them."),
        flag("retry-delay", Slot::Duration(|s| &mut s.retry_delay), "Pause before an unreachable endpoint is tried again, while others can be reached."),
        flag("advertise-client-urls", Text(|s| &mut s.advertise_client_urls), "With http:// endpoints: URLs where clients reach the gateway, for the member list."),
        flag("member-list", Text(|s| &mut s.member_list), "With http:// endpoints: members keeps the members' own URLs in the member list."),
    ]
}

fn endpoints(s: &mut ForwardSettings, text: &str) -> Result<(), String> {
    s.endpoints.extend(text.split(',').map(str::trim).filter(|endpoint| !endpoint.is_empty()).map(str::to_owned));
    Ok(())
}

/// Returns the same command line for `grpc-proxy start`, if all endpoints are `http://`. Only without TLS can a proxy
/// read the requests that it forwards.
pub fn as_proxy(args: &[String]) -> Option<Vec<String>> {
    // The proxy has the same default, and a flag would override its variables.
    let mut settings = ForwardSettings { listen_addr: String::new(), ..ForwardSettings::default() };
    let (args, words) = syntax::split_words(&flags(), ETCD_SWITCHES, args);
    let given = syntax::parse(&flags(), &mut settings, &args);
    let is_clear = |endpoint: &String| endpoint.starts_with("http://");
    let is_proxy = given.errors.is_empty()
        && !given.help
        && settings.discovery_srv.is_empty()
        && !settings.endpoints.is_empty()
        && settings.endpoints.iter().all(is_clear);
    let passed = [
        ("endpoints", settings.endpoints.join(",")),
        ("listen-addr", settings.listen_addr),
        // etcd's gateway has no limit. This is the largest one that etcd recommends for members.
        ("max-send-bytes", (10 << 20).to_string()),
        ("advertise-client-urls", settings.advertise_client_urls),
        ("member-list", settings.member_list),
    ];
    let given = passed.iter().filter(|(_, value)| !value.is_empty());
    // Pass on the arguments that are not flags, so that the proxy warns about them.
    let words = (!words.is_empty()).then(|| "--".to_owned()).into_iter().chain(words);
    is_proxy.then(|| given.map(|(flag, value)| format!("--{flag}={value}")).chain(words).collect())
}

/// Reads the configuration. `args` are the arguments after `gateway start`.
pub fn load(args: &[String], env: &Environment) -> Result<Invocation<ForwardConfig>, Box<Failure>> {
    let LayeredSettings { settings, given, notices, .. } = layered::load(&flags(), &SOURCES, args, env)?;
    if given.help {
        return Ok(Invocation::Help);
    }
    match validate(settings) {
        Ok(config) => Ok(Invocation::Run(Box::new(ValidConfig { config, notices }))),
        Err(problems) => Err(Box::new(Failure { problems, notices, kind: FailureKind::Invalid })),
    }
}

fn validate(s: ForwardSettings) -> Result<ForwardConfig, Vec<Problem>> {
    let mut problems = Vec::new();
    let mut address = |flag: &str, text: &str| {
        let rest = text.split_once("://").map_or(text, |(_, rest)| rest).trim_end_matches('/');
        Url::parse(&format!("http://{rest}"))
            .map_err(|_| {
                let text = format!("--{flag}: {} is not HOST:PORT", go::quote(text));
                problems.push(Problem::new(text).hint("write a host and a port, such as 127.0.0.1:2379"));
            })
            .ok()
    };
    let listen = address("listen-addr", &s.listen_addr);
    let discovery = Discovery::new(s.discovery_srv, s.discovery_srv_name);
    let given = match (&s.endpoints[..], &discovery) {
        ([], None) => vec![DEFAULT_ENDPOINT.to_owned()],
        (given, _) => given.to_vec(),
    };
    let endpoints: Vec<Url> = given.iter().filter_map(|endpoint| address("endpoints", endpoint)).collect();
    if let Some(listen) = &listen
        && endpoints.contains(listen)
    {
        problems.push(
            Problem::new(format!("the endpoint {} is the gateway itself", s.listen_addr))
                .hint("listen on another port with --listen-addr"),
        );
    }
    if !s.advertise_client_urls.is_empty() || !s.member_list.is_empty() {
        let problem = Problem::new("--advertise-client-urls and --member-list need endpoints that begin with http://");
        problems.push(problem.hint("for endpoints with TLS, use `grpc-proxy start`"));
    }
    let (Some(listen), true) = (listen, problems.is_empty()) else { return Err(problems) };
    let authority = |url: &Url| match url.address() {
        Address::Tcp { host, port } if host.contains(':') => format!("[{host}]:{port}"),
        Address::Tcp { host, port } => format!("{host}:{port}"),
        Address::Unix(_) => unreachable!("http:// is no socket on disk"),
    };
    Ok(ForwardConfig {
        endpoints: endpoints.iter().map(authority).collect(),
        listen,
        discovery,
        insecure_discovery: s.insecure_discovery,
        authorities: (!s.trusted_ca_file.is_empty()).then(|| s.trusted_ca_file.into()),
        // As in etcd, 0 and negative values mean five minutes.
        retry_delay: if s.retry_delay > Duration(0) { s.retry_delay } else { Duration::from_secs(300) }.to_std(),
        log: LogConfig::default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(args: &[&str]) -> Vec<String> {
        args.iter().map(|&word| word.to_owned()).collect()
    }

    #[test]
    fn endpoints_lose_their_scheme_and_may_be_given_several_times() {
        let args = words(&["--endpoints=https://a:1,b:2", "--endpoints", "[::1]:3", "--retry-delay=5s"]);
        let Ok(Invocation::Run(ready)) = load(&args, &[]) else { panic!("accepted") };
        assert_eq!(ready.config.endpoints, ["a:1", "b:2", "[::1]:3"]);
        assert_eq!((ready.config.retry_delay.as_secs(), ready.config.listen.port()), (5, Some(23790)));
        let Ok(Invocation::Run(ready)) = load(&[], &[]) else { panic!("accepted") };
        assert_eq!(ready.config.endpoints, ["127.0.0.1:2379"]);
    }

    #[test]
    fn flags_after_a_word_count() {
        let args = words(&["--insecure-discovery", "true", "--endpoints=http://a:1"]);
        let Ok(Invocation::Run(ready)) = load(&args, &[]) else { panic!("accepted") };
        assert_eq!((ready.config.endpoints, ready.notices.len()), (words(&["a:1"]), 1));
        let args = as_proxy(&args).expect("the endpoint has no TLS");
        let Ok(Invocation::Run(ready)) = crate::flags::gateway::proxy::load(&args, &[]) else { panic!("accepted") };
        assert_eq!(ready.config.endpoints, ["http://a:1"]);
        assert_eq!(ready.notices, [syntax::ignored_word("true".to_owned())]);
    }

    #[test]
    fn unusable_endpoints_are_refused() {
        for (args, text) in [
            (["--endpoints=a"], "--endpoints: \"a\" is not HOST:PORT"),
            (["--endpoints=127.0.0.1:23790"], "the endpoint 127.0.0.1:23790 is the gateway itself"),
            (["--listen-addr=x"], "--listen-addr: \"x\" is not HOST:PORT"),
        ] {
            assert_eq!(load(&words(&args), &[]).expect_err("refused").problems[0].text, text);
        }
    }

    #[test]
    fn only_explicit_http_endpoints_get_a_proxy() {
        let proxy = |args: &[&str]| as_proxy(&words(args)).map(|args| args.join(" "));
        assert_eq!(
            proxy(&["--endpoints=http://a:1", "--listen-addr=:5"]).as_deref(),
            Some("--endpoints=http://a:1 --listen-addr=:5 --max-send-bytes=10485760")
        );
        let args = proxy(&["--endpoints=http://a:1", "--member-list=members"]);
        assert!(args.as_ref().is_some_and(|args| !args.contains("listen-addr")), "a variable may set it");
        assert!(args.is_some_and(|args| args.ends_with(" --member-list=members")));
        for args in [&[][..], &["--endpoints=a:1"], &["--endpoints=https://a:1"], &["--endpoints=http://a:1,b:1"]] {
            assert_eq!(proxy(args), None, "{args:?}");
        }
    }
}
