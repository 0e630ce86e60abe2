//! `--from-kubeadm`: settings for a gateway next to the etcd of a kubeadm control plane.
//!
//! The API server's manifest names etcd's endpoints and the client certificate. The gateway uses etcd's own serving
//! certificate, so that the API server can connect to the gateway instead. Explicit flags override these settings.

use std::{fs, path::Path};

use super::settings::GatewaySettings;
use crate::{
    flags::{Notice, file::Node, layered::Origin, table::Flag, url::Url},
    logging::Level,
};

/// The gateway's address, which the API server can use as its etcd.
const LISTEN: &str = "https://127.0.0.1:23790";
const LISTEN_METRICS: &str = "http://127.0.0.1:23811";
/// The address and the progress interval of kubeadm's etcd.
const ETCD: &str = "https://127.0.0.1:2379";
const PROGRESS_INTERVAL: &str = "5s";

/// The items of all lists in the manifest of a static pod, among them its command line. It is empty if the file cannot
/// be read.
struct Manifest(Vec<String>);

impl Manifest {
    fn read(dir: &Path, name: &str) -> Manifest {
        let text = fs::read(dir.join(format!("manifests/{name}.yaml"))).unwrap_or_default();
        let mut manifest = Manifest(Vec::new());
        // A file that is being edited may not be valid YAML. Its items are then read line by line.
        match yaml_serde::from_slice(&text) {
            Ok(tree) => manifest.add(tree),
            Err(_) => {
                let lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
                lines.filter_map(|line| yaml_serde::from_slice(line).ok()).for_each(|item| manifest.add(item));
            }
        }
        manifest
    }

    fn add(&mut self, node: Node) {
        match node {
            Node::List(items) => items.into_iter().for_each(|item| match item {
                Node::Text(text) => self.0.push(text),
                inner => self.add(inner),
            }),
            Node::Map(entries) => entries.into_iter().for_each(|(_, inner)| self.add(inner)),
            _ => {}
        }
    }

    /// The value of a flag, written as `--name=value` or as two items.
    fn argument(&self, name: &str) -> Option<&str> {
        self.0.iter().enumerate().find_map(|(at, item)| match item.strip_prefix(name)? {
            "" => self.0.get(at + 1).map(String::as_str),
            rest => rest.strip_prefix('='),
        })
    }
}

/// Sets all flags that still have their default. `dir` is usually `/etc/kubernetes`. Returns warnings about
/// settings that do not fit the manifests.
pub(super) fn complete(
    dir: &str,
    flags: &[Flag<GatewaySettings>],
    settings: &mut GatewaySettings,
    origins: &mut [Origin],
) -> Result<Vec<Notice>, String> {
    let index_of = |name| flags.iter().position(|flag| flag.name == name).expect("invariant: the flag is in the table");
    let own: Vec<String> = match origins[index_of("listen-client-urls")] {
        Origin::Default => vec![LISTEN.to_owned()],
        _ => Url::strings(&settings.listen_client_urls),
    };
    let finds_endpoints = origins[index_of("endpoints")] == Origin::Default;
    let [api_server, etcd] = ["kube-apiserver", "etcd"].map(|name| Manifest::read(Path::new(dir), name));
    for (name, value) in read_settings(Path::new(dir), &api_server, &etcd, &own) {
        let index = index_of(name);
        if origins[index] == Origin::Default {
            flags[index].slot.set(settings, &value).map_err(|error| format!("{dir}: --{name} {value}: {error}"))?;
            origins[index] = Origin::File(dir.to_owned());
        }
    }
    let local = local_etcd(&etcd);
    let message = "once the API server's manifest names this gateway, a restarted gateway finds only the local etcd; \
                   set --endpoints";
    let warning =
        Notice::new(Level::Warn, message).with("endpoints", settings.endpoints.join(",")).with("local", &local);
    let loses_endpoints = (finds_endpoints && settings.endpoints != [local]).then_some(warning);
    Ok(loses_endpoints.into_iter().chain(check_prefix(&api_server, &settings.policy)).collect())
}

/// Warns if a policy file names Kubernetes' usual prefix, and not the one that this API server uses.
fn check_prefix(api_server: &Manifest, policy_file: &str) -> Option<Notice> {
    let prefix = api_server.argument("--etcd-prefix").filter(|prefix| is_literal(prefix))?;
    let prefix = format!("/{}/", prefix.trim_matches('/'));
    // A pipe can be read only once.
    let bytes = Path::new(policy_file).is_file().then(|| fs::read(policy_file))?;
    let policy = forebay_policies::file::decode(&bytes.ok()?).ok()?;
    let message =
        "the policy's rules and quotas for /registry/ miss the API server's keys; replace that prefix in the file";
    (policy.contains("/registry/") && !policy.contains(&prefix))
        .then(|| Notice::new(Level::Warn, message).with("policy", policy_file).with("etcd-prefix", &prefix))
}

/// Returns the client URL of the etcd on this node.
fn local_etcd(etcd: &Manifest) -> String {
    let first = etcd.argument("--listen-client-urls").and_then(|urls| urls.split(',').next());
    first.filter(|url| is_literal(url)).unwrap_or(ETCD).replace("//0.0.0.0:", "//127.0.0.1:")
}

/// Returns false if a value refers to a variable, which only the kubelet can fill in.
fn is_literal(value: &str) -> bool {
    !value.contains("$(")
}

/// Returns a URL in a form that is equal for all names of this host's loopback address.
fn comparable(url: &str) -> String {
    let names = ["//localhost:", "//0.0.0.0:", "//[::1]:", "//[::]:"];
    names.iter().fold(url.trim_end_matches('/').to_owned(), |url, name| url.replace(name, "//127.0.0.1:"))
}

/// Returns a value for each flag, read from the directory. If the API server already uses the gateway, its manifest
/// contains one of the gateway's addresses `own`. Those are not used as upstream.
fn read_settings(dir: &Path, api_server: &Manifest, etcd: &Manifest, own: &[String]) -> Vec<(&'static str, String)> {
    let argument = |name: &str| api_server.argument(name).map(str::to_owned);
    let servers = argument("--etcd-servers").unwrap_or_default();
    let is_other = |server: &&str| !server.is_empty() && !own.iter().any(|own| comparable(own) == comparable(server));
    let upstreams: Vec<&str> = servers.split(',').map(str::trim).filter(is_other).collect();
    let pki = |file: &str| dir.join("pki").join(file).display().to_string();
    // Certificates would turn TLS on for a Unix socket.
    let has_socket = upstreams.iter().any(|server| server.starts_with("unix:"));
    let file = |flag, default| argument(flag).unwrap_or_else(|| if has_socket { String::new() } else { pki(default) });
    // With rare notifications, the watches of quiet resources resume at compacted revisions, and the API server lists
    // those resources again.
    let progress_flags = ["--watch-progress-notify-interval", "--experimental-watch-progress-notify-interval"];
    let progress_interval =
        progress_flags.into_iter().find_map(|flag| etcd.argument(flag)).filter(|value| is_literal(value));
    vec![
        ("endpoints", if upstreams.is_empty() { local_etcd(etcd) } else { upstreams.join(",") }),
        ("watch-progress-notify-interval", progress_interval.unwrap_or(PROGRESS_INTERVAL).to_owned()),
        ("cacert", file("--etcd-cafile", "etcd/ca.crt")),
        ("cert", file("--etcd-certfile", "apiserver-etcd-client.crt")),
        ("key", file("--etcd-keyfile", "apiserver-etcd-client.key")),
        // This certificate has a common name, which etcd uses as user name if auth is on. kubeadm's etcd has no auth.
        ("allow-cert-common-name", "true".to_owned()),
        ("listen-client-urls", LISTEN.to_owned()),
        ("listen-metrics-urls", LISTEN_METRICS.to_owned()),
        ("cert-file", pki("etcd/server.crt")),
        ("key-file", pki("etcd/server.key")),
        ("trusted-ca-file", pki("etcd/ca.crt")),
        ("client-cert-auth", "true".to_owned()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::{Invocation, gateway::load};

    fn config(args: &[&str]) -> crate::flags::gateway::GatewayConfig {
        let args: Vec<String> = args.iter().map(|&arg| arg.to_owned()).collect();
        match load(&args, &Vec::new()) {
            Ok(Invocation::Run(ready)) => ready.config,
            Ok(_) => panic!("{args:?} runs nothing"),
            Err(failure) => panic!("{args:?}: {:?}", failure.problems),
        }
    }

    #[test]
    fn the_api_servers_manifest_says_where_etcd_is_and_flags_win_over_it() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().display().to_string();
        let bare = config(&["--from-kubeadm", &path]);
        assert_eq!(bare.endpoints, ["https://127.0.0.1:2379"]);
        assert_eq!(bare.tls.upstream.authorities, Some(dir.path().join("pki/etcd/ca.crt")));
        assert!(bare.tls.clients.client_cert_auth && bare.tls.upstream.allow_common_name);
        assert_eq!(bare.listen_client_urls[0].as_str(), LISTEN);

        fs::create_dir(dir.path().join("manifests")).expect("made");
        let manifest = "spec:\n  containers:\n  - command:\n    - kube-apiserver\n    - --etcd-cafile=/x/ca.crt\n    \
                        - --etcd-servers=https://10.0.0.1:2379,https://10.0.0.2:2379\n";
        fs::write(dir.path().join("manifests/kube-apiserver.yaml"), manifest).expect("written");
        let read = config(&["--from-kubeadm", &path, "--listen-metrics-urls=http://127.0.0.1:9"]);
        assert_eq!(read.endpoints, ["https://10.0.0.1:2379", "https://10.0.0.2:2379"]);
        assert_eq!(read.tls.upstream.authorities, Some("/x/ca.crt".into()));
        assert_eq!(read.listen_metrics_urls[0].as_str(), "http://127.0.0.1:9");
    }

    #[test]
    fn a_gateway_that_the_api_server_was_pointed_to_is_not_its_own_upstream() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().display().to_string();
        fs::create_dir(dir.path().join("manifests")).expect("made");
        let endpoints = |servers: &str, more: &[&str]| {
            let manifest = format!("    - kube-apiserver\n    - --etcd-servers={servers}\n");
            fs::write(dir.path().join("manifests/kube-apiserver.yaml"), manifest).expect("written");
            config(&[&["--from-kubeadm", &path], more].concat()).endpoints
        };
        for own in [LISTEN, "https://localhost:23790", "https://127.0.0.1:23790 # was 2379"] {
            assert_eq!(endpoints(own, &[]), [ETCD], "{own}");
        }
        assert_eq!(endpoints(&format!("{LISTEN}/,https://10.0.0.2:2379"), &[]), ["https://10.0.0.2:2379"]);
        assert_eq!(endpoints("unix:///run/etcd.sock", &[]), ["unix:///run/etcd.sock"]);
        let elsewhere = "https://127.0.0.1:4000";
        assert_eq!(endpoints(elsewhere, &["--listen-client-urls", elsewhere]), [ETCD]);
        let etcd = "    - etcd\n    - --listen-client-urls=https://0.0.0.0:4001,https://10.0.0.1:2379\n";
        fs::write(dir.path().join("manifests/etcd.yaml"), etcd).expect("written");
        assert_eq!(endpoints(LISTEN, &[]), ["https://127.0.0.1:4001"]);
    }

    /// Returns the settings for these manifests and this policy, and whether there is a warning.
    fn completed(api_server: &str, etcd: &str, policy: &str) -> (GatewaySettings, bool) {
        let dir = tempfile::tempdir().expect("a folder");
        fs::create_dir(dir.path().join("manifests")).expect("made");
        for (name, argument) in [("kube-apiserver", api_server), ("etcd", etcd)] {
            fs::write(dir.path().join(format!("manifests/{name}.yaml")), format!("- {argument}\n")).expect("written");
        }
        let (flags, mut settings) = (crate::flags::gateway::flags(), GatewaySettings::default());
        settings.policy = dir.path().join("policy.yaml").display().to_string();
        fs::write(&settings.policy, policy).expect("written");
        let mut origins = vec![Origin::Default; flags.len()];
        let warnings = complete(&dir.path().display().to_string(), &flags, &mut settings, &mut origins);
        (settings, !warnings.expect("valid").is_empty())
    }

    #[test]
    fn endpoints_that_the_next_start_would_not_find_get_a_warning() {
        for (servers, warns) in [(ETCD, false), (LISTEN, false), ("https://10.0.0.1:2379", true)] {
            assert_eq!(completed(&format!("--etcd-servers={servers}"), "etcd", "").1, warns, "{servers}");
        }
    }

    #[test]
    fn a_policy_for_another_prefix_than_the_api_servers_gets_a_warning() {
        for (argument, prefix, warns) in [
            ("kube-apiserver", "/registry/", false),
            ("--etcd-prefix=registry", "/registry/", false),
            ("--etcd-prefix=$(PREFIX)", "/registry/", false),
            ("--etcd-prefix=/blue", "/registry/", true),
            ("--etcd-prefix=/registry/blue", "/registry/", true),
            ("--etcd-prefix=/registry/blue/", "/registry/blue/", false),
            ("--etcd-prefix=/blue", "/cilium/", false),
        ] {
            let policy = format!("prefix: {prefix}events/");
            assert_eq!(completed(argument, "etcd", &policy).1, warns, "{argument} {prefix}");
        }
    }

    #[test]
    fn progress_notifications_come_as_often_as_those_of_etcd() {
        for (argument, seconds) in [
            ("etcd", 5),
            ("--watch-progress-notify-interval=7s", 7),
            ("--watch-progress-notify-interval=7s # see the ticket", 7),
            ("[etcd, --watch-progress-notify-interval, '7s']", 7),
            ("--watch-progress-notify-interval=7s\n\t[half an edit", 7),
            ("--watch-progress-notify-interval=$(INTERVAL)", 5),
            ("--experimental-watch-progress-notify-interval=9s", 9),
        ] {
            assert_eq!(completed("", argument, "").0.watch_progress_notify_interval.to_std().as_secs(), seconds);
        }
    }
}
