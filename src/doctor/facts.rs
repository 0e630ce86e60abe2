//! Collects facts from endpoints, files and this machine, without judging them.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    time::{Duration, Instant},
};

use forebay_edge::tls::CertificateValidity;
use forebay_proto::Error;
use serde_json::{Value, json};

use super::{
    backups::Backup,
    data_dir::DataDir,
    log::LogSummary,
    machine::{Machine, this_machine},
    metrics_page::MetricsPage,
    target::Target,
};
use crate::{
    flags::url::is_here,
    http_client::{EMPTY_RESPONSE, ONLY_HTTP2},
};

/// Number of timed reads on each endpoint.
const READS: usize = 10;

/// Everything that was collected.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    pub(super) endpoints: Vec<Endpoint>,
    /// How the endpoints were reached. The suggested commands reach them in the same way.
    pub(super) access: Access,
    /// The files with the certificates that this process shows to others, or trusts.
    pub(super) certificates: Vec<(PathBuf, CertificateValidity)>,
    /// A renewed certificate that this process does not use, and the reason.
    pub(super) refused_certificate: Option<(PathBuf, String)>,
    pub(super) machine: Option<Machine>,
    pub(super) log: Option<LogSummary>,
    pub(super) data_dir: Option<DataDir>,
    /// The policy file, the number of its problems, and the exit status of `policy check`.
    pub(super) policy: Option<(PathBuf, usize, u8)>,
    /// The digest of that file, if it is valid.
    pub(super) policy_digest: Option<String>,
    pub(super) backups: Option<Backup>,
}

/// The flags for TLS and user. Empty texts are left out.
#[derive(Clone, Debug, Default)]
pub(super) struct Access {
    pub(super) cacert: String,
    pub(super) cert: String,
    pub(super) key: String,
    pub(super) is_insecure: bool,
    /// True if `FOREBAY_ADMIN_TOKEN` is set.
    pub(super) has_admin_token: bool,
    /// The name without the password, for which etcdctl asks.
    pub(super) user: String,
    /// The names of etcdctl's variables that are set.
    pub(super) variables: Vec<String>,
}

/// The responses of one endpoint.
#[derive(Clone, Debug, Default)]
pub(super) struct Endpoint {
    pub(super) url: String,
    /// Why the endpoint did not respond at all.
    pub(super) silent: Option<String>,
    /// Status and body of `/health`.
    pub(super) health: (u16, String),
    /// The validity of the endpoint's certificate; `None` without TLS.
    pub(super) certificate: Option<CertificateValidity>,
    /// Why the endpoint's API refused a request.
    pub(super) refused: Option<String>,
    /// True if the doctor's login has returned a JWT.
    pub(super) has_jwt: bool,
    /// Why a gRPC call has failed before it reached etcd's API.
    pub(super) without_grpc: Option<String>,
    pub(super) status: Option<Status>,
    pub(super) members: Vec<Member>,
    /// The client URLs of the voters in their order, each with the voter's ID.
    pub(super) voter_urls: Vec<(u64, String)>,
    pub(super) alarms: Vec<Alarm>,
    pub(super) page: Option<MetricsPage>,
    /// Latencies of linearizable reads of one key, shortest first.
    pub(super) reads: Vec<Duration>,
    /// The gateway's load by client; `None` for a member.
    pub(super) top: Option<Value>,
    /// The gateway's active policy; `None` for a member.
    pub(super) policy: Option<Value>,
    /// True if the gateway shows its load and policy only to its operator.
    pub(super) is_withheld: bool,
}

impl Endpoint {
    pub(super) fn has_metric(&self, name: &str) -> bool {
        self.page.as_ref().is_some_and(|page| page.sum(name).is_some())
    }

    /// Returns true for `forebay server` and `forebay up`.
    pub(super) fn is_forebay_member(&self) -> bool {
        self.has_metric("forebay_server_leases")
    }

    /// Says why the doctor cannot use the JSON API, if that is so by configuration. No password helps then.
    pub(super) fn why_without_json(&self) -> Option<&'static str> {
        match self.refused.as_deref()? {
            refusal if refusal.ends_with("404 page not found") => {
                Some("it has no JSON API, as with --enable-grpc-gateway=false")
            }
            refusal if refusal.contains("CommonName of client") => {
                Some("with auth, the JSON API needs --user and a client certificate without a common name")
            }
            _ => None,
        }
    }

    /// The members behind a gateway, each with the information whether the gateway is connected to it. Empty for a
    /// member.
    pub(super) fn upstream(&self) -> Vec<(String, bool)> {
        let samples = self.page.iter().flat_map(|page| page.samples("forebay_gateway_upstream_connections"));
        samples.map(|(labels, connections)| (labels.get("endpoint"), connections > 0.0)).collect()
    }

    /// IDs of the other members that this member does not reach.
    pub(super) fn unreached_peers(&self) -> Vec<u64> {
        self.peer_ids("Remote", false)
    }

    /// Returns the ID of a member that this member knows and does not reach. One that was down before this member
    /// started is not among the [`Endpoint::unreached_peers`].
    pub(super) fn unseen_peer(&self) -> Option<u64> {
        let reached = self.peer_ids("Remote", true);
        let known = self.page.as_ref()?.samples("etcd_network_known_peers");
        let others = known.filter(|(labels, is_known)| *is_known > 0.0 && labels.get("Remote") != labels.get("Local"));
        others
            .filter_map(|(labels, _)| u64::from_str_radix(&labels.get("Remote"), 16).ok())
            .find(|id| !reached.contains(id))
    }

    /// IDs of this member and of the members that it reaches. Empty if its metrics do not say: a gateway has no peers,
    /// and metrics may be unavailable.
    pub(super) fn reached_members(&self) -> Vec<u64> {
        let mut reached = [self.peer_ids("Local", true), self.peer_ids("Remote", true)].concat();
        // A member that has never reached a peer has no series for peers at all. It has no leader either.
        let is_member = self.page.as_ref().is_some_and(|page| page.sum("etcd_server_id").is_some());
        reached.extend(
            self.status.iter().filter(|status| is_member && status.leader == Some(0)).map(|status| status.member_id),
        );
        reached
    }

    /// Reads the IDs in one label of the series of active or inactive peers.
    fn peer_ids(&self, label: &str, is_active: bool) -> Vec<u64> {
        let samples = self.page.iter().flat_map(|page| page.samples("etcd_network_active_peers"));
        let wanted = samples.filter(|(_, active)| (*active > 0.0) == is_active);
        wanted.filter_map(|(labels, _)| u64::from_str_radix(&labels.get(label), 16).ok()).collect()
    }
}

/// The response of `Maintenance.Status`, or the same facts from the metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Status {
    /// The member that responded, which may be behind a gateway.
    pub(super) member_id: u64,
    /// 0 if it is unknown.
    pub(super) cluster_id: u64,
    pub(super) version: String,
    pub(super) db_size: u64,
    pub(super) db_size_in_use: u64,
    /// Only members since 3.6 report it.
    pub(super) quota: Option<u64>,
    /// The leader's ID, or 0 if there is no leader. `None` if there is one, but its ID is unknown.
    pub(super) leader: Option<u64>,
    pub(super) is_learner: bool,
    pub(super) term: u64,
    pub(super) index: u64,
    pub(super) applied: u64,
    pub(super) revision: u64,
    /// True if `revision` is exactly that after the entry `applied`. A member reads its numbers one after the other,
    /// so this needs two equal responses in which all committed entries are applied.
    pub(super) is_at_rest: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) is_learner: bool,
    /// The first URL for other members, and its host.
    pub(super) peer_url: String,
    pub(super) host: String,
}

/// An alarm of the cluster.
#[derive(Clone, Debug)]
pub(super) struct Alarm {
    /// `NOSPACE` or `CORRUPT`.
    pub(super) name: String,
    /// The member that it is about; 0 if that is unknown.
    pub(super) member_id: u64,
}

/// Queries every endpoint, and then the other voters and the members behind gateways.
pub(super) async fn ask(targets: &[Target], find: impl Fn(&str) -> Option<Target>, user: &str) -> Vec<Endpoint> {
    let mut endpoints = ask_all(targets, user).await;
    try_token_of_first(targets, user, &mut endpoints).await;
    join_ports(&mut endpoints);
    let mut tried: Vec<String> = Vec::new();
    // An endpoint of a gateway may be another gateway, or a member that names further voters.
    loop {
        let behind = upstream_urls(&endpoints);
        let answered = |id: u64| endpoints.iter().flat_map(|endpoint| &endpoint.status).any(|own| own.member_id == id);
        let earlier = || endpoints.iter().map(|endpoint| &endpoint.url).chain(&tried);
        let is_new = |url: &String| earlier().all(|earlier| !same_url(earlier, url));
        let mut asked = BTreeSet::new();
        // Each round tries one more URL of a voter.
        let voters: Vec<(u64, String)> = (endpoints.iter().filter(|endpoint| endpoint.upstream().is_empty()))
            .flat_map(|endpoint| &endpoint.voter_urls)
            .filter(|(id, url)| !answered(*id) && is_new(url) && asked.insert(*id) && !behind.contains(url))
            .cloned()
            .collect();
        let new: BTreeSet<String> = voters.iter().map(|(_, url)| url.clone()).chain(behind).filter(is_new).collect();
        if new.is_empty() {
            return endpoints;
        }
        let mut others = ask_members(new.iter().filter_map(|url| find(url)).collect()).await;
        // A URL such as localhost may lead to another member from here.
        let is_expected =
            |url: &str, found: u64| voters.iter().all(|(id, listed)| !same_url(listed, url) || *id == found);
        others.retain(|other| other.status.as_ref().is_some_and(|status| is_expected(&other.url, status.member_id)));
        tried.extend(new);
        endpoints.append(&mut others);
    }
}

fn same_url(a: &str, b: &str) -> bool {
    a.trim_end_matches('/') == b.trim_end_matches('/')
}

/// Makes one endpoint of the two ports of a member with `--listen-client-http-urls`. The facts come from its port for
/// HTTP, and its advertised URL serves gRPC.
fn join_ports(endpoints: &mut Vec<Endpoint>) {
    let has_only_grpc = |port: &&Endpoint| port.health.0 == 415 || port.silent.as_deref() == Some(ONLY_HTTP2);
    let grpc_urls: Vec<String> = endpoints.iter().filter(has_only_grpc).map(|port| port.url.clone()).collect();
    for url in grpc_urls {
        let is_http_port = |port: &&mut Endpoint| {
            let is_own = |id: u64| port.status.as_ref().is_some_and(|status| status.member_id == id);
            port.without_grpc.is_some()
                && port.voter_urls.iter().any(|(id, listed)| is_own(*id) && same_url(listed, &url))
        };
        if let Some(port) = endpoints.iter_mut().find(is_http_port) {
            port.without_grpc = None;
            endpoints.retain(|endpoint| endpoint.url != url);
        }
    }
}

/// Shows a JWT of the first endpoint to the others. Members with different keys each accept only their own tokens,
/// which fails clients that use several. Simple tokens have no key, and reach the other members a moment later.
async fn try_token_of_first(targets: &[Target], user: &str, endpoints: &mut [Endpoint]) {
    let is_usable = |endpoint: &Endpoint| endpoint.has_jwt && endpoint.refused.is_none();
    let mut usable: Vec<_> = targets.iter().zip(endpoints).filter(|(_, endpoint)| is_usable(endpoint)).collect();
    let [(issuer, first), others @ ..] = &mut usable[..] else { return };
    let cluster_id = |endpoint: &Endpoint| endpoint.status.as_ref().map(|status| status.cluster_id);
    if others.is_empty() || others.iter().any(|(_, other)| cluster_id(other) != cluster_id(first)) {
        return;
    }
    let Ok(Some(token)) = log_in(issuer, user).await else { return };
    let read = json!({"key": "AA==", "count_only": true, "serializable": true});
    for (target, endpoint) in others {
        if let Err(error) = target.post("/v3/kv/range", &read, Some(&token)).await
            && error.to_string() == Error::InvalidAuthToken.message()
        {
            endpoint.refused = Some(format!("a read with a token of {}: {error}", issuer.url));
        }
    }
}

/// The URLs of the members behind these gateways.
pub(super) fn upstream_urls(endpoints: &[Endpoint]) -> BTreeSet<String> {
    endpoints.iter().flat_map(Endpoint::upstream).map(|(url, _)| url).collect()
}

/// The reason why a peer port gives no facts.
pub(super) const PEER_PORT: &str = "this is a peer port; the doctor needs a client port";

async fn ask_all(targets: &[Target], user: &str) -> Vec<Endpoint> {
    let requests = targets.iter().map(|target| async move {
        let mut endpoint = Endpoint { url: target.url.clone(), ..Endpoint::default() };
        match target.get("/health").await {
            Ok(health) => endpoint.health = health,
            Err(error) => {
                let why = format!("{error:#}");
                let has_only_http2 = why == EMPTY_RESPONSE && target.probe_grpc().await == Some(Ok(()));
                endpoint.silent = Some(if has_only_http2 { ONLY_HTTP2.to_owned() } else { why });
                return endpoint;
            }
        }
        if endpoint.health.0 == 400 && endpoint.health.1.contains("HTTP request to an HTTPS server") {
            endpoint.silent = Some("this port requires TLS; write https://, and give --cacert".to_owned());
            return endpoint;
        }
        if endpoint.health.0 == 404 && page(target, "/members").await.is_some() {
            endpoint.silent = Some(PEER_PORT.to_owned());
            return endpoint;
        }
        api_and_metrics(target, user, &mut endpoint, READS).await;
        // A port for metrics serves no API at all, and a load balancer that refuses HTTP/1.1 is a finding already.
        if endpoint.health.0 == 200 && endpoint.why_without_json().is_none() {
            endpoint.without_grpc = target.probe_grpc().await.and_then(Result::err);
        }
        match target.get_as_operator("/forebay/v1/top").await {
            Ok((200, text)) => endpoint.top = serde_json::from_str(&text).ok(),
            Ok((403, _)) => endpoint.is_withheld = true,
            _ => {}
        }
        if endpoint.top.is_some()
            && let Ok((200, text)) = target.get_as_operator("/forebay/v1/policy").await
        {
            endpoint.policy = serde_json::from_str(&text).ok();
        }
        endpoint
    });
    futures::future::join_all(requests).await
}

/// Queries this process, and then the members that it is connected to as a gateway. Only they know about members that
/// are not among the gateway's endpoints.
pub(super) async fn ask_this_process(target: &Target, find: impl Fn(&str) -> Option<Target>) -> Vec<Endpoint> {
    let health = target.get("/health").await.unwrap_or_else(|error| (503, format!("{error:#}")));
    let own = ask_without_token(target, health).await;
    let connected = own.upstream().into_iter().filter(|(_, is_connected)| *is_connected);
    let members = ask_members(connected.filter_map(|(url, _)| find(&url)).collect()).await;
    std::iter::once(own).chain(members).collect()
}

/// Queries members that the operator has not named, so they get neither a password nor the admin token. Those that do
/// not answer are left out: they may refuse this machine, and still serve their peers and gateways.
async fn ask_members(targets: Vec<Target>) -> Vec<Endpoint> {
    let requests = targets.into_iter().map(|target| async move {
        let health = target.get("/health").await.ok()?;
        let member = Endpoint { refused: None, ..ask_without_token(&target, health).await };
        member.status.is_some().then_some(member)
    });
    futures::future::join_all(requests).await.into_iter().flatten().collect()
}

/// Queries an endpoint without timed reads, and without a token. Facts that require authentication are left out.
async fn ask_without_token(target: &Target, health: (u16, String)) -> Endpoint {
    let mut endpoint = Endpoint { url: target.url.clone(), health, ..Endpoint::default() };
    api_and_metrics(target, "", &mut endpoint, 0).await;
    endpoint.refused.take_if(|refusal| refusal == Error::UserEmpty.message());
    endpoint
}

async fn api_and_metrics(target: &Target, user: &str, endpoint: &mut Endpoint, reads: usize) {
    endpoint.certificate = target.certificate();
    if let Err(error) = api(target, user, endpoint, reads).await {
        endpoint.refused = Some(format!("{error:#}"));
    }
    endpoint.page = page(target, "/metrics").await.map(|text| MetricsPage::parse(&text));
    if endpoint.status.is_none() {
        endpoint.status = endpoint.page.as_ref().and_then(status_from_metrics);
    }
}

async fn page(target: &Target, path: &str) -> Option<String> {
    target.get(path).await.ok().filter(|(status, _)| *status == 200).map(|(_, text)| text)
}

/// Returns a token for `NAME:PASSWORD`, or `None` without a password or without auth.
async fn log_in(target: &Target, user: &str) -> anyhow::Result<Option<String>> {
    let Some((name, password)) = user.split_once(':') else { return Ok(None) };
    match target.post("/v3/auth/authenticate", &json!({"name": name, "password": password}), None).await {
        Err(error) if error.to_string() == Error::AuthNotEnabled.message() => Ok(None),
        answer => Ok(answer?["token"].as_str().map(str::to_owned)),
    }
}

async fn api(target: &Target, user: &str, endpoint: &mut Endpoint, reads: usize) -> anyhow::Result<()> {
    let token = log_in(target, user).await?;
    endpoint.has_jwt = token.as_ref().is_some_and(|token| token.matches('.').count() == 2);
    let token = token.as_deref();
    let empty = json!({});
    let ask_status = || target.post("/v3/maintenance/status", &empty, token);
    let response = ask_status().await?;
    let first = status(&response);
    let is_at_rest = first.index == first.applied && ask_status().await.is_ok_and(|again| status(&again) == first);
    (endpoint.status, endpoint.alarms) = (Some(Status { is_at_rest, ..first }), alarms(&response));
    if response["isLearner"] == true {
        // A learner refuses the other calls.
        return Ok(());
    }
    let list = target.post("/v3/cluster/member/list", &json!({"linearizable": false}), token).await?;
    let listed = list["members"].as_array().into_iter().flatten();
    endpoint.members = listed.clone().map(member).collect();
    endpoint.members.sort();
    let voters = listed.filter(|member| member["isLearner"] != true);
    for voter in voters {
        let urls = voter["clientURLs"].as_array().into_iter().flatten().filter_map(Value::as_str);
        endpoint.voter_urls.extend(urls.map(|url| (number(&voter["ID"]), url.to_owned())));
    }
    for _ in 0..reads {
        let began = Instant::now();
        // The key rarely exists, so the time is the round trip and not the transfer of a value.
        let read = target.post("/v3/kv/range", &json!({"key": "AA==", "keys_only": true}), token).await;
        match read {
            Ok(_) => endpoint.reads.push(began.elapsed()),
            // A policy may allow fewer reads in a row.
            Err(error) if !endpoint.reads.is_empty() && error.to_string() == Error::TooManyRequests.message() => break,
            Err(error) => {
                endpoint.reads.clear();
                return Err(error.context("a linearizable read"));
            }
        }
    }
    endpoint.reads.sort();
    Ok(())
}

/// Reads a number of etcd's JSON, which has 64-bit numbers as strings.
fn number(value: &Value) -> u64 {
    value.as_str().and_then(|text| text.parse().ok()).or(value.as_u64()).unwrap_or(0)
}

fn status(value: &Value) -> Status {
    Status {
        member_id: number(&value["header"]["member_id"]),
        cluster_id: number(&value["header"]["cluster_id"]),
        version: value["version"].as_str().unwrap_or("unknown").to_owned(),
        db_size: number(&value["dbSize"]),
        db_size_in_use: number(&value["dbSizeInUse"]),
        quota: Some(number(&value["dbSizeQuota"])).filter(|quota| *quota > 0),
        leader: Some(number(&value["leader"])),
        is_learner: value["isLearner"].as_bool().unwrap_or(false),
        term: number(&value["raftTerm"]),
        index: number(&value["raftIndex"]),
        applied: number(&value["raftAppliedIndex"]),
        revision: number(&value["header"]["revision"]),
        is_at_rest: false,
    }
}

/// Reads a member's status from its metrics. They need neither a password nor a quorum.
fn status_from_metrics(page: &MetricsPage) -> Option<Status> {
    let label = |name, label| Some(page.samples(name).next()?.0.get(label));
    let number = |name| page.sum(name).unwrap_or(0.0) as u64;
    Some(Status {
        member_id: u64::from_str_radix(&label("etcd_server_id", "server_id")?, 16).ok()?,
        version: label("etcd_server_version", "server_version")?,
        db_size: number("etcd_mvcc_db_total_size_in_bytes"),
        db_size_in_use: number("etcd_mvcc_db_total_size_in_use_in_bytes"),
        leader: (page.sum("etcd_server_has_leader")? == 0.0).then_some(0),
        is_learner: number("etcd_server_is_learner") > 0,
        revision: number("etcd_debugging_mvcc_current_revision"),
        ..Status::default()
    })
}

/// Returns the alarms in a status, from errors such as `memberID:7 alarm:NOSPACE`. A call that lists alarms would need
/// a raft entry.
fn alarms(status: &Value) -> Vec<Alarm> {
    let alarm = |error: &str| {
        let (member, name) = error.split_once("alarm:")?;
        let member_id = member.trim().trim_start_matches("memberID:").parse().unwrap_or(0);
        Some(Alarm { name: name.trim().to_owned(), member_id })
    };
    let errors = status["errors"].as_array().into_iter().flatten().filter_map(Value::as_str);
    errors.filter_map(alarm).collect()
}

fn member(value: &Value) -> Member {
    let url = value["peerURLs"][0].as_str().unwrap_or_default();
    Member {
        peer_url: url.to_owned(),
        host: host(url).to_owned(),
        id: number(&value["ID"]),
        name: value["name"].as_str().unwrap_or_default().to_owned(),
        is_learner: value["isLearner"].as_bool().unwrap_or(false),
    }
}

/// Returns the host of a URL.
pub(super) fn host(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let rest = rest.split('/').next().unwrap_or_default();
    rest.rsplit_once(':').map_or(rest, |(host, _)| host).trim_start_matches('[').trim_end_matches(']')
}

/// Returns this machine's load, if one of the endpoints runs on it.
pub(super) fn machine(targets: &[Target]) -> Option<Machine> {
    targets.iter().any(|target| is_here(&target.host)).then(this_machine).flatten()
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use axum::{Router, routing::post};
    use forebay_edge::http::HttpHandler;
    use http::StatusCode;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    /// Starts a server with this metrics page. It answers other requests with an empty object.
    async fn serve(metrics: String) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1024];
                let len = stream.read(&mut request).await.expect("a request");
                let body = if request[..len].starts_with(b"GET /metrics") { metrics.as_str() } else { "{}" };
                stream.write_all(format!("HTTP/1.0 200 OK\r\n\r\n{body}").as_bytes()).await.expect("a response");
            }
        });
        url
    }

    #[tokio::test]
    async fn a_read_that_fails_after_others_is_reported_unless_a_limit_has_refused_it() {
        for (error, reads, is_reported) in [(Error::TooManyRequests, 2, false), (Error::Timeout, 0, true)] {
            let calls = Arc::new(AtomicUsize::new(0));
            let range = async move || match calls.fetch_add(1, Ordering::Relaxed) {
                ..2 => (StatusCode::OK, "{}".to_owned()),
                _ => (StatusCode::SERVICE_UNAVAILABLE, json!({"message": error.message()}).to_string()),
            };
            let client_router = Router::new().route("/v3/kv/range", post(range)).fallback(async || "{}");
            let http = HttpHandler { client_router, metrics_router: Router::new() };
            let mut endpoint = Endpoint::default();
            let asked =
                api(&Target::this_process(String::new(), http, Duration::from_secs(30)), "", &mut endpoint, READS)
                    .await;
            assert_eq!((endpoint.reads.len(), asked.is_err()), (reads, is_reported), "{error}");
        }
    }

    #[tokio::test]
    async fn a_gateway_asks_the_members_that_it_is_connected_to() {
        let member = serve("etcd_network_active_peers{Local=\"1\",Remote=\"3\"} 0\n".to_owned()).await;
        let lost = serve(String::new()).await;
        let series =
            |url: &str, count: u8| format!("forebay_gateway_upstream_connections{{endpoint=\"{url}\"}} {count}\n");
        let gateway = serve(series(&member, 2) + &series(&lost, 0)).await;
        let find = |url: &str| Target::parse(url, false, None, Duration::from_secs(30)).ok();
        let endpoints = ask_this_process(&find(&gateway).expect("a URL"), find).await;
        let urls: Vec<&String> = endpoints.iter().map(|endpoint| &endpoint.url).collect();
        assert_eq!(urls, [&gateway, &member]);
        assert_eq!(endpoints[1].unreached_peers(), [3]);

        let sidecar = serve(series(&gateway, 1)).await;
        let endpoints = ask(&[find(&sidecar).expect("a URL")], find, "").await;
        let urls: Vec<&String> = endpoints.iter().map(|endpoint| &endpoint.url).collect();
        assert!(urls.starts_with(&[&sidecar, &gateway]) && urls.contains(&&member), "along the chain: {urls:?}");
    }
}
