//! Announces that a role is ready: in the log, to systemd, and on the terminal.

use std::io::{self, Write as _};

use crate::{
    flags::{gateway::GatewayConfig, server_config::ServerConfig, url::Url},
    logging::{LogFormat, LogOutput},
    notify,
};

/// Logs that clients are served, in the words that etcd's tools wait for, and tells systemd.
pub(super) fn ready(urls: &[Url]) {
    for url in urls {
        tracing::info!(address = url.as_str(), "ready to serve client requests");
    }
    notify::ready("serving clients");
    notify::watch();
}

/// Logs further lines of etcd that test harnesses, such as testcontainers, wait for.
pub(super) fn member_ready(urls: &[Url]) {
    for url in urls {
        let how = if url.is_tls() { "securely" } else { "insecurely; this is strongly discouraged!" };
        tracing::info!(address = without_scheme(url), "serving client traffic {how}");
    }
    tracing::info!(service = "", status = "SERVING", "grpc service status changed");
}

/// Logs the lines that scripts for etcd's grpc-proxy wait for.
pub(super) fn proxy_ready(config: &GatewayConfig) {
    for url in &config.listen_metrics_urls {
        tracing::info!(address = url.as_str(), "gRPC proxy listening for metrics");
    }
    for url in &config.listen_client_urls {
        let address = without_scheme(url);
        tracing::info!(address, "listening for gRPC proxy client requests");
        tracing::info!(address, "started gRPC proxy");
    }
    tracing::info!(endpoints = ?config.endpoints, "ready to proxy client requests");
}

fn without_scheme(url: &Url) -> &str {
    url.as_str().split_once("://").map_or(url.as_str(), |(_, address)| address)
}

/// Prints commands for a first try, unless stdout is the log, which programs parse.
pub(super) fn print_greeting(config: &ServerConfig) {
    if config.log.format == LogFormat::Json && config.log.outputs.iter().any(LogOutput::is_stdout) {
        return;
    }
    // The advertised URL is used, because clients cannot connect to a listen address such as 0.0.0.0.
    let Some(url) = config.advertise_client_urls.first() else { return };
    let endpoint = url.as_str();
    let is_default = ["http://localhost:2379", "http://127.0.0.1:2379"].contains(&endpoint);
    let mut endpoints = if is_default { String::new() } else { format!(" --endpoints {endpoint}") };
    // With a port of its own for HTTP, the other one serves only gRPC.
    let http = match &config.listen_client_http_urls[..] {
        [] => endpoint.to_owned(),
        urls => super::own_url(&[], urls),
    };
    let is_self_signed = config.client_tls.auto_tls && config.client_tls.cert_file.is_none();
    if is_self_signed && url.is_tls() {
        endpoints += " --insecure-skip-tls-verify";
    }
    let curl = if is_self_signed && http.starts_with("https") { "curl -sk" } else { "curl -s" };
    let program = std::env::args().next().unwrap_or_else(|| "forebay".to_owned());
    let text = format!(
        "\nforebay listens on {endpoint}, data in {}. Try, from another terminal:\n\
         \n  {program} ctl{endpoints} put greeting hello\
         \n  {program} ctl{endpoints} watch --prefix greet\
         \n  {curl} {http}/v3/kv/range -d '{{\"key\":\"Z3JlZXRpbmc=\"}}'\n\
         \nThe console is at {http}/console/.\n\
         \nCtrl-C stops it.\n",
        config.member.data_dir.display()
    );
    // The write has its own thread, because a full pipe must not keep the caller from handling signals.
    std::thread::spawn(move || io::stdout().lock().write_all(text.as_bytes()));
}
