//! The roles as async functions. Each takes a validated configuration and returns when the role has ended.

mod forward;
mod ports;
mod quotas;
mod settings;
mod tls;

use std::{
    io::{self, Write as _},
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use forebay_edge::{
    Api,
    http::{HttpHandler, HttpOptions, Probes},
    listener::Limits,
    metrics::MeteredApi,
    tls::{Acceptor, ClientOptions},
};
use forebay_gateway::{
    AdminToken, Admission, AdmissionConfig, Config, Gateway, GatewayProbes, Metrics, PolicyFile, PoolConfig, Upstream,
    upstream::{Address, Pool},
};
use forebay_policies::Policy;
use forebay_server::{Member, MemberProbes};
use prometheus::Registry;

pub use self::forward::forward;
use self::ports::{BoundPorts, PortHandlers, Ports};
use crate::{
    discovery::dns::Resolver,
    doctor::{backups, live::LiveDoctor},
    flags::{
        gateway::GatewayConfig,
        server_config::{self, ServerConfig},
        url::Url,
    },
    notify,
    signals::{self, Stop},
    traces::Traces,
};

/// How long open requests may take to finish after a stop signal.
const GRACE: Duration = Duration::from_secs(5);
/// How long a gateway may take to stop after a signal. This is longer than the grace period and sending the last
/// traces, so a gateway that still runs is stuck.
const GATEWAY_STOP_MAX: Duration = Duration::from_secs(8);

/// How a role ended without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The role ended itself, as a member does that was removed from its cluster.
    Stopped,
    /// A signal stopped the role.
    Signalled(Stop),
}

/// Runs the bundled server and the gateway in one process.
pub async fn up(config: ServerConfig) -> anyhow::Result<Ended> {
    let file = config.policy.clone().map(|path| PolicyFile::new(path, false));
    let StartedMember { member, registry, bound, tls } = start_member(&config).await?;
    let gateway_config = Config {
        max_message_bytes: member.config().max_message_bytes(),
        advertise_client_urls: Vec::new(),
        admission: AdmissionConfig {
            policy: policy(file.as_ref())?,
            lists_in_pages: false,
            admin_token: config.admin_token_file.as_deref().map(admin_token).transpose()?,
            ..AdmissionConfig::default()
        },
        ..Config::default()
    };
    let traces = Traces::start(config.tracing.as_ref())?;
    let upstream = Upstream::Local(traces.of("forebay.server", member.api()));
    let gateway = Gateway::new(&gateway_config, upstream, Metrics::new(&registry)?);
    let running = gateway.clone();
    tokio::spawn(async move { running.run(file).await });
    let probes = Arc::new(MemberProbes::new(member.clone(), registry.clone()));
    let ports = serve(
        bound,
        tls,
        Services {
            grpc: measured(traces.of("forebay.gateway", gateway.api()), &registry)?,
            admission: Some(gateway.admission().clone()),
            url: own_url(&config.advertise_client_urls, &config.listen_client_urls),
            upstream_tls: None,
        },
        probes,
        &registry,
        settings::member_http(&config),
        &settings::member_limits(&config),
    )?;
    ready(&config.listen_client_urls);
    print_greeting(&config);
    let ended = wait_for_signal_or_failure(&member).await;
    notify::stopping();
    tokio::join!(gateway.drain(GRACE), ports.close());
    member.stop().await;
    traces.stop().await;
    ended
}

/// Runs the bundled server alone.
pub async fn server(config: ServerConfig) -> anyhow::Result<Ended> {
    let StartedMember { member, registry, bound, tls } = start_member(&config).await?;
    if let Some(path) = &config.policy {
        let file = PolicyFile::new(path.clone(), false);
        let policy = file.load()?;
        tokio::spawn(quotas::hold(member.clone(), file, policy));
    }
    let traces = Traces::start(config.tracing.as_ref())?;
    let api = traces.of("forebay.server", member.api());
    let probes = Arc::new(MemberProbes::new(member.clone(), registry.clone()));
    let ports = serve(
        bound,
        tls,
        Services {
            grpc: measured(api, &registry)?,
            admission: None,
            url: own_url(&config.advertise_client_urls, &config.listen_client_urls),
            upstream_tls: None,
        },
        probes,
        &registry,
        settings::member_http(&config),
        &settings::member_limits(&config),
    )?;
    ready(&config.listen_client_urls);
    let ended = wait_for_signal_or_failure(&member).await;
    notify::stopping();
    member.drain();
    ports.close().await;
    member.stop().await;
    traces.stop().await;
    ended
}

/// Runs the gateway alone.
pub async fn gateway(config: GatewayConfig) -> anyhow::Result<Ended> {
    let config = discover_endpoints(config).await?;
    let bound = BoundPorts::new(&config.listen_client_urls, &[], &config.listen_metrics_urls, false).await?;
    settings::warn_beyond_machine(&config);
    let registry = registry(config.backups.as_deref())?;
    let metrics = Metrics::new(&registry)?;
    let file = config.policy.clone().map(|path| PolicyFile::new(path, config.shadow));
    let gateway_config = Config {
        advertise_client_urls: Url::strings(&config.advertise_client_urls),
        endpoint_sync: config.auto_sync,
        registration: config.registration.clone(),
        max_message_bytes: config.max_request_bytes + forebay_server::GRPC_OVERHEAD_BYTES,
        user: settings::user(&config),
        mirror: settings::mirror(&config),
        admission: AdmissionConfig {
            policy: match &config.namespace {
                Some(prefix) => Policy::builtin().with_namespace(prefix),
                None => policy(file.as_ref())?,
            },
            memory_bytes: config.memory_limit,
            lists_in_pages: true,
            slow_request: config.slow_request,
            admin_token: config.admin_token_file.as_deref().map(admin_token).transpose()?,
        },
        ..Config::default()
    };
    let pool = PoolConfig {
        connections: config.connections,
        connect_timeout: config.dial_timeout,
        keepalive_interval: config.keepalive_time,
        keepalive_timeout: config.keepalive_timeout,
        ..PoolConfig::default()
    };
    let addresses = Address::list(&config.endpoints.join(","))?;
    let upstream_tls = tls::upstream_options(&config)?;
    let upstream = Upstream::Remote(Pool::connect(
        gateway_config.id,
        gateway_config.max_message_bytes,
        pool,
        addresses,
        tls::upstream(upstream_tls.clone())?,
        metrics.clone(),
    ));
    let gateway = Gateway::new(&gateway_config, upstream, metrics);
    let running = gateway.clone();
    tokio::spawn(async move { running.run(file).await });
    let probes = GatewayProbes::new(&gateway, registry.clone()).expect("the upstream is a pool");
    let limits = settings::gateway_limits(&config);
    let tls = tls::gateway_clients(&config)?;
    let traces = Traces::start(config.tracing.as_ref())?;
    let api = traces.of("forebay.gateway", gateway.api());
    let served = Services {
        grpc: measured(api, &registry)?,
        admission: Some(gateway.admission().clone()),
        url: own_url(&config.advertise_client_urls, &config.listen_client_urls),
        upstream_tls,
    };
    let ports = serve(bound, tls, served, Arc::new(probes), &registry, settings::gateway_http(&config), &limits)?;
    ready(&config.listen_client_urls);
    if config.serves_as_proxy {
        proxy_ready(&config);
    }
    let stop = signals::stop(Some(GATEWAY_STOP_MAX)).await?;
    notify::stopping();
    tokio::join!(gateway.drain(GRACE), ports.close());
    traces.stop().await;
    Ok(Ended::Signalled(stop))
}

/// Reads the policy file, or returns the built-in policy without one.
fn policy(file: Option<&PolicyFile>) -> anyhow::Result<Policy> {
    Ok(file.map_or_else(|| Ok(Policy::builtin()), PolicyFile::load)?)
}

/// Reads the admin token from its file.
fn admin_token(path: &Path) -> anyhow::Result<AdminToken> {
    let text = std::fs::read_to_string(path).with_context(|| format!("--admin-token-file {}", path.display()))?;
    AdminToken::new(&text).with_context(|| format!("--admin-token-file {}: the file is empty", path.display()))
}

/// A running member whose client ports are bound, but not served yet.
struct StartedMember {
    member: Member,
    registry: Registry,
    bound: BoundPorts,
    tls: Option<Acceptor>,
}

/// Binds the ports before it starts the member, so that a port in use is reported before the member writes its files.
async fn start_member(config: &ServerConfig) -> anyhow::Result<StartedMember> {
    let mut member_config = config.member.clone();
    if let Some(members) = discover_cluster(config).await? {
        member_config.initial_cluster = server_config::initial_cluster(members);
    }
    if config.memory_mlock {
        lock_memory()?;
    }
    let ServerConfig { listen_client_urls: clients, listen_client_http_urls: http, .. } = config;
    let bound = BoundPorts::new(clients, http, &config.listen_metrics_urls, config.socket_reuse_port).await?;
    let (tls, peer_tls) = tls::member(config)?;
    let peer_ports = ports::peers(&config.listen_peer_urls, peer_tls, config.socket_reuse_port).await?;
    let registry = registry(config.backups.as_deref())?;
    let member = forebay_server::start(member_config, peer_ports, &registry).await?;
    Ok(StartedMember { member, registry, bound, tls })
}

/// Locks all memory of the process, including later allocations, so that it is never swapped out.
fn lock_memory() -> anyhow::Result<()> {
    use rustix::mm::MlockAllFlags;
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    rustix::mm::mlockall(flags).context("--memory-mlock: failed to lock the memory; raise `ulimit -l`, or leave it out")
}

/// Returns the members that DNS lists, if discovery is configured. A member with a WAL already knows its cluster.
async fn discover_cluster(config: &ServerConfig) -> anyhow::Result<Option<Vec<(String, Vec<Url>)>>> {
    if config.member.wal_path().read_dir().is_ok_and(|mut files| files.next().is_some()) {
        return Ok(None);
    }
    if let Some(flag) = config.discovery_service {
        anyhow::bail!(
            "--{flag} names a discovery service, which is not built in: list the members of the new cluster in \
             --initial-cluster, or use DNS with --discovery-srv"
        );
    }
    let Some(discovery) = &config.discovery else { return Ok(None) };
    let own = &config.initial_advertise_peer_urls;
    let members = discovery.cluster(&Resolver::system(), &config.member.name, own).await?;
    let shown: Vec<String> =
        members.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}"))).collect();
    tracing::info!(cluster = shown.join(","), domain = discovery.domain, "found the cluster by DNS");
    Ok(Some(members))
}

/// Runs DNS discovery for the gateway's endpoints, if it is configured.
async fn discover_endpoints(mut config: GatewayConfig) -> anyhow::Result<GatewayConfig> {
    let Some(discovery) = &config.discovery else { return Ok(config) };
    let mut found = discovery.endpoints(&Resolver::system()).await?;
    if !config.insecure_discovery {
        // An attacker who can forge DNS responses could name any host. Without TLS, nothing would reveal the wrong
        // host.
        let (verified, rest): (Vec<String>, Vec<String>) =
            found.into_iter().partition(|endpoint| endpoint.starts_with("https:"));
        for endpoint in rest {
            tracing::warn!(endpoint, "skipped an endpoint without TLS; --insecure-discovery would accept it");
        }
        found = verified;
    }
    anyhow::ensure!(!found.is_empty(), "DNS has no usable endpoint under {}", discovery.domain);
    tracing::info!(endpoints = found.join(","), domain = discovery.domain, "found the endpoints by DNS");
    // The endpoints' certificates must be valid for the configured domain, not for the host names from DNS.
    config.tls.upstream.server_name.get_or_insert_with(|| discovery.domain.clone());
    config.endpoints = found;
    Ok(config)
}

/// Creates a metrics registry with the operating system's metrics of this process, and the age of the backups.
fn registry(backups: Option<&Path>) -> anyhow::Result<Registry> {
    let registry = Registry::new();
    if let Some(dir) = backups {
        backups::register(dir, &registry)?;
    }
    registry.register(Box::new(forebay_edge::process_metrics::ProcessCollector::new()?))?;
    Ok(registry)
}

/// Adds metrics to an API.
fn measured(api: Api, registry: &Registry) -> anyhow::Result<Api> {
    Ok(Api::new(MeteredApi::new(api, registry)?))
}

/// The services of the ports.
struct Services {
    grpc: Api,
    /// The gateway's admin pages; `None` for a member alone.
    admission: Option<Admission>,
    /// The URL at which clients reach this process.
    url: String,
    /// The settings with which a gateway reaches endpoints that use TLS.
    upstream_tls: Option<ClientOptions>,
}

/// Returns the URL that suggested commands use. A listen address such as 0.0.0.0 is none for clients.
fn own_url(advertised: &[Url], listening: &[Url]) -> String {
    let url = advertised.first().or(listening.first()).map_or("http://127.0.0.1:2379", Url::as_str);
    url.replace("://0.0.0.0:", "://127.0.0.1:").replace("://[::]:", "://127.0.0.1:")
}

/// Serves an API on the bound ports as gRPC and JSON. JSON requests become calls of the same API, so its metrics
/// include them.
fn serve(
    bound: BoundPorts,
    tls: Option<Acceptor>,
    Services { grpc, admission, url, upstream_tls }: Services,
    probes: Arc<dyn Probes>,
    registry: &Registry,
    options: HttpOptions,
    limits: &Limits,
) -> anyhow::Result<Ports> {
    if let Some(admission) = &admission {
        admission.register(&options.names)?;
    }
    let max_message_bytes = options.max_message_bytes;
    let http = HttpHandler::new(grpc.clone(), probes, options, registry)?;
    let doctor = LiveDoctor::new(&url, http.clone(), upstream_tls);
    let handlers = PortHandlers { grpc, max_message_bytes, http, admission, doctor };
    Ok(Ports::serve(bound, tls.as_ref(), &handlers, limits, GRACE))
}

/// Waits for a signal, or until the member ends by itself.
async fn wait_for_signal_or_failure(member: &Member) -> anyhow::Result<Ended> {
    tokio::select! {
        // No time limit: a member may need long to write its data.
        stop = signals::stop(None) => Ok(Ended::Signalled(stop?)),
        reason = member.ended() => match reason {
            forebay_server::MemberEnd::Removed => {
                tracing::warn!("the member was removed from its cluster; exiting");
                Ok(Ended::Stopped)
            }
            forebay_server::MemberEnd::Failed(reason) => Err(anyhow::anyhow!(reason)),
        }
    }
}

/// Logs that clients are served, in the words that etcd's tools wait for, and tells systemd.
fn ready(urls: &[Url]) {
    for url in urls {
        tracing::info!(address = url.as_str(), "ready to serve client requests");
    }
    notify::ready("serving clients");
    notify::watch();
}

/// Logs the lines that scripts for etcd's grpc-proxy wait for.
fn proxy_ready(config: &GatewayConfig) {
    for url in &config.listen_metrics_urls {
        tracing::info!(address = url.as_str(), "gRPC proxy listening for metrics");
    }
    for url in &config.listen_client_urls {
        let address = url.as_str().split_once("://").map_or(url.as_str(), |(_, address)| address);
        tracing::info!(address, "listening for gRPC proxy client requests");
        tracing::info!(address, "started gRPC proxy");
    }
    tracing::info!(endpoints = ?config.endpoints, "ready to proxy client requests");
}

/// Prints commands for a first try.
fn print_greeting(config: &ServerConfig) {
    // The advertised URL is used, because clients cannot connect to a listen address such as 0.0.0.0.
    let Some(url) = config.advertise_client_urls.first() else { return };
    let endpoint = url.as_str();
    let is_default = ["http://localhost:2379", "http://127.0.0.1:2379"].contains(&endpoint);
    let endpoints = if is_default { String::new() } else { format!(" --endpoints {endpoint}") };
    let program = std::env::args().next().unwrap_or_else(|| "forebay".to_owned());
    let text = format!(
        "\nforebay listens on {endpoint}, data in {}. Try, from another terminal:\n\
         \n  {program} ctl{endpoints} put greeting hello\
         \n  {program} ctl{endpoints} watch --prefix greet\
         \n  curl -s {endpoint}/v3/kv/range -d '{{\"key\":\"Z3JlZXRpbmc=\"}}'\n\
         \nThe console is at {endpoint}/console/.\n\
         \nCtrl-C stops it.\n",
        config.member.data_dir.display()
    );
    // If stdout is closed, nobody reads the text.
    let _ = io::stdout().lock().write_all(text.as_bytes());
}
