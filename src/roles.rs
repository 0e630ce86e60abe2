//! The roles as async functions. Each takes a validated configuration and returns when the role has ended.

mod announce;
mod bundled_member;
mod discover;
mod forward;
mod free_memory;
mod ports;
mod quotas;
mod settings;
mod sockets;
mod tls;

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use forebay_edge::{
    Api,
    http::{HttpHandler, HttpOptions, Probes},
    listener::ListenerLimits,
    metrics::MeteredApi,
    tls::{Acceptor, ClientOptions},
};
use forebay_gateway::{
    AdminToken, Admission, AdmissionConfig, Config, Gateway, GatewayProbes, Metrics, PolicyFile, PolicyOptions,
    PoolConfig, Upstream,
    upstream::{Address, Pool},
};
use forebay_policies::Policy;
use forebay_server::{Member, MemberProbes};
use prometheus::Registry;

pub use self::forward::forward;
use self::{
    bundled_member::BundledMember,
    ports::{BoundPorts, PortHandlers, Ports},
};
use crate::{
    doctor::{certificate_files::CertificateFiles, file_metrics, identify, live::LiveDoctor},
    flags::{gateway::GatewayConfig, server_config::ServerConfig, url::Url},
    notify, restart,
    signals::{self, ProcessKind, StopSignal},
    traces::Traces,
};

/// How long open requests may take to finish after a stop signal.
const GRACE: Duration = Duration::from_secs(5);
/// How long a gateway may take to stop after a signal. This is longer than the grace period and sending the last
/// traces, so a gateway that still runs is stuck.
const GATEWAY_STOP_MAX: Duration = Duration::from_secs(8);

/// How a role ended without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleExit {
    /// The role ended itself, as a member does that was removed from its cluster.
    Stopped,
    /// A signal stopped the role.
    Signalled(StopSignal),
    /// The process must start again.
    Restart,
}

/// Runs the bundled server and the gateway in one process.
pub async fn up(config: ServerConfig) -> anyhow::Result<RoleExit> {
    let client_urls = config.listen_client_urls.iter().chain(&config.listen_client_http_urls);
    let lacks_client_certificates = !tls::verifies_clients(&config.client_tls, client_urls);
    let options = PolicyOptions { lacks_client_certificates, ..PolicyOptions::default() };
    let mut file = config.policy.clone().map(|path| PolicyFile::new(path, options));
    // A start changes the data directory, so a wrong file must be found before it.
    let (policy, admin_token) =
        (policy(file.as_mut())?, config.admin_token_file.as_deref().map(admin_token).transpose()?);
    let StartedMember { member, registry, bound, tls, limits } = start_member(&config).await?;
    let gateway_config = Config {
        max_message_bytes: member.config().max_message_bytes(),
        advertise_client_urls: Vec::new(),
        admission: AdmissionConfig {
            policy,
            memory_bytes: settings::bundled_gateway_memory(&config),
            lists_in_pages: false,
            local_member: Some(Arc::new(BundledMember(member.clone()))),
            has_certificate_users: member.config().client_cert_auth,
            admin_token,
            ..AdmissionConfig::default()
        },
        ..Config::default()
    };
    let traces = Traces::start(config.tracing.as_ref())?;
    let upstream = Upstream::Local(traces.of("forebay.server", member.api()));
    let gateway = Gateway::with_root(&gateway_config, upstream, Some(member.root_api()), Metrics::new(&registry)?);
    let probes = Arc::new(MemberProbes::new(member.clone(), registry.clone()));
    let mut ports = serve(
        bound,
        tls,
        Services {
            grpc: with_metrics(traces.of("forebay.gateway", gateway.api()), &registry, config.has_extensive_metrics)?,
            admission: Some(gateway.admission().clone()),
            url: own_url(&config.advertise_client_urls, &config.listen_client_urls),
            upstream_tls: None,
            certificates: tls::member_certificates(&config),
        },
        probes,
        &registry,
        settings::member_http(&config),
        &limits,
    )?;
    let ended = run_member(&member, async {
        // The file may have changed while the member waited for its quorum.
        if let Some(file) = &mut file {
            gateway.admission().reload_if_changed(file).await;
        }
        let running = gateway.clone();
        tokio::spawn(async move { running.run(file).await });
        ports.open_to_clients();
        announce::ready(&ports.client_urls);
        announce::print_greeting(&config);
    })
    .await;
    notify_end(&ended);
    tokio::join!(gateway.drain(GRACE), ports.close());
    member.stop().await;
    traces.stop().await;
    ended
}

/// Runs the bundled server alone.
pub async fn server(config: ServerConfig) -> anyhow::Result<RoleExit> {
    let mut file = config.policy.clone().map(|path| PolicyFile::new(path, PolicyOptions::default()));
    let policy = file.as_mut().map(PolicyFile::load).transpose()?;
    let StartedMember { member, registry, bound, tls, limits } = start_member(&config).await?;
    let http = settings::member_http(&config);
    member.register_quota_metrics(&http.names)?;
    let syncing_quotas = match file.zip(policy) {
        Some((file, policy)) => {
            Some(quotas::keep_in_sync(member.clone(), file, policy, quotas::register_is_current(&registry)?))
        }
        None => None,
    };
    let traces = Traces::start(config.tracing.as_ref())?;
    let api = traces.of("forebay.server", member.api());
    let probes = Arc::new(MemberProbes::new(member.clone(), registry.clone()));
    let mut ports = serve(
        bound,
        tls,
        Services {
            grpc: with_metrics(api, &registry, config.has_extensive_metrics)?,
            admission: None,
            url: own_url(&config.advertise_client_urls, &config.listen_client_urls),
            upstream_tls: None,
            certificates: tls::member_certificates(&config),
        },
        probes,
        &registry,
        http,
        &limits,
    )?;
    let ended = run_member(&member, async {
        if let Some(syncing_quotas) = syncing_quotas {
            tokio::spawn(syncing_quotas);
        }
        ports.open_to_clients();
        announce::ready(&ports.client_urls);
        announce::member_ready(&ports.client_urls);
    })
    .await;
    notify_end(&ended);
    member.drain();
    ports.close().await;
    member.stop().await;
    traces.stop().await;
    ended
}

/// Runs the gateway alone.
pub async fn gateway(config: GatewayConfig) -> anyhow::Result<RoleExit> {
    let config = discover::endpoints(config).await?;
    let bound = BoundPorts::new(&config.listen_client_urls, &[], &config.listen_metrics_urls, false).await?;
    settings::warn_beyond_machine(&config);
    let registry = registry(config.backups.as_deref())?;
    let metrics = Metrics::new(&registry)?;
    let options = PolicyOptions {
        shadow: config.shadow,
        namespace: config.namespace.clone(),
        lacks_client_certificates: !tls::verifies_clients(&config.tls.clients, &config.listen_client_urls),
    };
    let mut file = config.policy.clone().map(|path| PolicyFile::new(path, options));
    let gateway_config = Config {
        advertise_client_urls: Url::strings(&config.advertise_client_urls),
        hides_member_urls: config.hides_member_urls,
        endpoint_sync: config.auto_sync,
        registration: config.registration.clone(),
        max_message_bytes: config.max_request_bytes + forebay_server::GRPC_OVERHEAD_BYTES,
        user: config.user.clone(),
        mirror: settings::mirror(&config),
        admission: AdmissionConfig {
            policy: match &config.namespace {
                Some(prefix) if file.is_none() => Policy::builtin_in(prefix),
                _ => policy(file.as_mut())?,
            },
            memory_bytes: config.memory_limit,
            lists_in_pages: true,
            has_certificate_users: false,
            local_member: None,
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
    let mut addresses = Address::list(&config.endpoints.join(","))?;
    if config.discovery.is_some() {
        addresses = addresses.into_iter().map(Address::hide_final_dot).collect();
    }
    let upstream_tls = tls::upstream_options(&config)?;
    let upstream = Upstream::Remote(Pool::connect(
        gateway_config.id,
        gateway_config.max_message_bytes,
        pool,
        addresses,
        tls::upstream(&config, upstream_tls.clone())?,
        metrics.clone(),
    ));
    let gateway = Gateway::new(&gateway_config, upstream, metrics);
    let running = gateway.clone();
    tokio::spawn(async move { running.run(file).await });
    tokio::spawn(free_memory::release_regularly());
    let probes = Arc::new(GatewayProbes::new(&gateway, registry.clone()).expect("the upstream is a pool"));
    let page_tls = upstream_tls.clone().map(|tls| ClientOptions { alpn: vec!["http/1.1"], ..tls });
    let read_version = move |endpoint: Address| identify::version(endpoint.to_string(), page_tls.clone());
    tokio::spawn(Arc::clone(&probes).follow_version(read_version));
    let limits = settings::gateway_limits(&config);
    let tls = tls::gateway_clients(&config)?;
    let traces = Traces::start(config.tracing.as_ref())?;
    let api = traces.of("forebay.gateway", gateway.api());
    let served = Services {
        grpc: with_metrics(api, &registry, true)?,
        admission: Some(gateway.admission().clone()),
        url: own_url(&config.advertise_client_urls, &config.listen_client_urls),
        upstream_tls,
        certificates: tls::gateway_certificates(&config),
    };
    let mut ports = serve(bound, tls, served, probes, &registry, settings::gateway_http(&config), &limits)?;
    ports.open_to_clients();
    announce::ready(&ports.client_urls);
    if config.serves_as_proxy {
        announce::proxy_ready(&config);
    }
    let stop = signals::stop(ProcessKind::Role, Some(GATEWAY_STOP_MAX)).await?;
    notify::stopping();
    tokio::join!(gateway.drain(GRACE), ports.close());
    traces.stop().await;
    Ok(RoleExit::Signalled(stop))
}

/// Reads the policy file, or returns the built-in policy without one.
fn policy(file: Option<&mut PolicyFile>) -> anyhow::Result<Policy> {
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
    limits: ListenerLimits,
}

/// Binds the ports before it starts the member, so that a port in use is reported before the member writes its files
/// or registers at a discovery service.
async fn start_member(config: &ServerConfig) -> anyhow::Result<StartedMember> {
    let mut member_config = config.member.clone();
    // The flag was meant for the first start. Now it would split the cluster.
    member_config.force_new_cluster &= !restart::has_happened();
    if config.memory_mlock {
        lock_memory()?;
    }
    let ServerConfig { listen_client_urls: clients, listen_client_http_urls: http, .. } = config;
    let bound = BoundPorts::new(clients, http, &config.listen_metrics_urls, config.socket_reuse_port).await?;
    let (tls, peer_tls) = tls::member(config)?;
    let peer_ports = ports::peers(&config.listen_peer_urls, peer_tls, config.socket_reuse_port).await?;
    discover::cluster(config, &mut member_config).await?;
    let limits = ListenerLimits { metrics: peer_ports.metrics.clone(), ..settings::member_limits(config) };
    let registry = registry(config.backups.as_deref())?;
    let member = forebay_server::start(member_config, peer_ports, &registry).await?;
    Ok(StartedMember { member, registry, bound, tls, limits })
}

/// Locks all memory of the process, including later allocations, so that it is never swapped out.
fn lock_memory() -> anyhow::Result<()> {
    use rustix::mm::MlockAllFlags;
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    rustix::mm::mlockall(flags).context("--memory-mlock: failed to lock the memory; raise `ulimit -l`, or leave it out")
}

/// Creates a metrics registry with the operating system's metrics of this process, and the age of the backups.
fn registry(backups: Option<&Path>) -> anyhow::Result<Registry> {
    let registry = Registry::new();
    if let Some(dir) = backups {
        file_metrics::register_backups(dir, &registry)?;
    }
    registry.register(Box::new(forebay_edge::process_metrics::ProcessCollector::new()?))?;
    Ok(registry)
}

/// Adds metrics to an API.
fn with_metrics(api: Api, registry: &Registry, is_extensive: bool) -> anyhow::Result<Api> {
    Ok(Api::new(MeteredApi::new(api, registry, is_extensive)?))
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
    certificates: CertificateFiles,
}

/// Returns the URL that suggested commands use. Clients cannot connect to a listen address such as 0.0.0.0, so it is
/// replaced by 127.0.0.1.
fn own_url(advertised: &[Url], listening: &[Url]) -> String {
    let url = advertised.first().or(listening.first()).map_or("http://127.0.0.1:2379", Url::as_str);
    url.replace("://0.0.0.0:", "://127.0.0.1:").replace("://[::]:", "://127.0.0.1:")
}

/// Serves an API on the bound ports as gRPC and JSON. JSON requests become calls of the same API, so its metrics
/// include them.
fn serve(
    bound: BoundPorts,
    tls: Option<Acceptor>,
    Services { grpc, admission, url, upstream_tls, certificates }: Services,
    probes: Arc<dyn Probes>,
    registry: &Registry,
    options: HttpOptions,
    limits: &ListenerLimits,
) -> anyhow::Result<Ports> {
    if let Some(admission) = &admission {
        admission.register(&options.names)?;
    }
    limits.metrics.register(registry)?;
    file_metrics::register_certificates(certificates.clone(), registry)?;
    let max_message_bytes = options.max_message_bytes;
    let http = HttpHandler::new(grpc.clone(), probes.clone(), options.clone(), registry)?;
    // The doctor of this process asks in JSON and for `localhost`, even if clients may not.
    let own_options = HttpOptions { json: true, hosts: Vec::new(), ..options };
    let own_http = HttpHandler::new(grpc.clone(), probes, own_options, &Registry::new())?;
    let doctor = LiveDoctor::new(&url, own_http, upstream_tls, certificates);
    let handlers = PortHandlers { grpc, max_message_bytes, http, admission, doctor };
    Ok(Ports::serve(bound, tls.as_ref(), &handlers, limits, GRACE))
}

/// Tells systemd that a member stops, unless it starts again in the same process.
fn notify_end(ended: &anyhow::Result<RoleExit>) {
    if !matches!(ended, Ok(RoleExit::Restart)) {
        notify::stopping();
    }
}

/// Runs a member until a signal comes or the member ends by itself. Runs `on_ready` once it can serve clients.
///
/// Without a quorum, that can take long. The metrics ports answer meanwhile, or a liveness probe would end the member.
async fn run_member(member: &Member, on_ready: impl Future<Output = ()>) -> anyhow::Result<RoleExit> {
    tokio::spawn(free_memory::release_regularly());
    let run = async {
        if let Err(error) = member.join().await {
            // If raft has ended, its reason follows in a moment.
            let end = tokio::time::timeout(Duration::from_secs(1), member.ended()).await;
            return match end {
                Ok(forebay_server::MemberEnd::Restart) => Ok(RoleExit::Restart),
                Ok(removed @ forebay_server::MemberEnd::Removed) => Err(anyhow::anyhow!(
                    "{removed}; unless another member has --force-new-cluster by mistake, add a new member, and start \
                     that with a new --data-dir and --initial-cluster-state existing"
                )),
                _ => Err(error.into()),
            };
        }
        on_ready.await;
        match member.ended().await {
            forebay_server::MemberEnd::Removed => {
                tracing::warn!("the member was removed from its cluster; exiting");
                Ok(RoleExit::Stopped)
            }
            forebay_server::MemberEnd::Restart => Ok(RoleExit::Restart),
            forebay_server::MemberEnd::Failed(reason) => Err(anyhow::anyhow!(reason)),
        }
    };
    tokio::select! {
        // No time limit: a member may need long to write its data.
        stop = signals::stop(ProcessKind::Role, None) => Ok(RoleExit::Signalled(stop?)),
        ended = run => ended,
    }
}
