//! `forebay ctl`: provides the crate `forebay-ctl` with TLS, DNS and the commands of `forebay utl`.

use std::{env, ffi::OsString, io, process::ExitCode, sync::Arc};

use forebay_ctl::{
    DiscoveryFuture, HostFunctions, RunUtl, TlsFiles,
    client::{Connection, Dial},
    go,
};
use forebay_edge::{
    dns::Resolver,
    tls::{Connector, KeyPair},
};
use forebay_gateway::upstream::{self, Address, PlainConnector, TlsConnector};
use forebay_server::peer::without_ipv4_brackets;

use crate::{
    discovery::Discovery,
    flags::{Environment, tls, url::Url},
    signals, version,
};

/// Runs etcdctl with the last arguments of this process's command line.
pub fn run(program: &str, words: &[String], environment: &Environment, utl: RunUtl) -> ExitCode {
    // A key may contain any bytes. `words` has lost bytes that are not UTF-8, so the original arguments are used.
    let all: Vec<OsString> = env::args_os().collect();
    let words = all[all.len().saturating_sub(words.len())..].to_vec();
    let host = HostFunctions {
        program: program.to_owned(),
        versions: [version::ETCD_VERSION, version::API_VERSION],
        dial,
        discover,
        check_urls,
        utl,
        take_over_signals: signals::take_over,
        stops_at_hangup: signals::stops_at_hangup,
    };
    forebay_ctl::run(words, environment, host)
}

/// Checks URLs that are sent to a cluster as they are.
fn check_urls(urls: &str) -> Result<(), String> {
    match urls.split(',').find(|url| without_ipv4_brackets(url) != *url) {
        Some(url) => Err(format!("URL must not have brackets around an IPv4 address: {url}")),
        None => Url::parse_list(urls).map(drop),
    }
}

fn discover(domain: String, service_name: String) -> DiscoveryFuture {
    Box::pin(async move {
        let Some(discovery) = Discovery::new(domain, service_name) else { return Ok(Vec::new()) };
        discovery.endpoints(&Resolver::system()).await.map_err(|error| format!("{error:#}"))
    })
}

/// Connects to endpoints as a gateway does.
pub(crate) fn dial(files: &TlsFiles, is_tls: bool, protocol: &'static str) -> Result<Dial, String> {
    let connector: Arc<dyn upstream::Connector> =
        if is_tls { Arc::new(TlsConnector(connector(files, protocol)?)) } else { Arc::new(PlainConnector) };
    Ok(Arc::new(move |endpoint| {
        let connector = Arc::clone(&connector);
        Box::pin(async move {
            let mut address: Address = endpoint.parse().map_err(io::Error::other)?;
            if !is_tls {
                // As in etcdctl, a first endpoint without TLS decides for all.
                address.scheme = http::uri::Scheme::HTTP;
            }
            Ok(Box::new(upstream::connect(connector, address).await?) as Box<dyn Connection>)
        })
    }))
}

fn connector(files: &TlsFiles, protocol: &'static str) -> Result<Connector, String> {
    let TlsFiles { cert, key, cacert, discovery_domain, is_insecure } = files;
    if cert.is_empty() != key.is_empty() {
        return Err(format!("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]"));
    }
    for path in [cert, key, cacert].into_iter().filter(|path| !path.is_empty()) {
        // A named pipe can be opened only once.
        let readable = rustix::fs::access(path, rustix::fs::Access::READ_OK);
        readable.map_err(|error| format!("open {path}: {}", go::reason(&error.into())))?;
    }
    let identity = (!cert.is_empty()).then(|| KeyPair { certificate: cert.into(), key: key.into() });
    let mut options = tls::client_options(cacert, *is_insecure, identity, protocol);
    options.discovery_domain = Some(discovery_domain.clone()).filter(|domain| !domain.is_empty());
    Connector::new(options).map_err(|error| error.to_string())
}
