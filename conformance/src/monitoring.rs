//! Runs a cluster and a gateway under load, and a real Prometheus that scrapes them. Tests use it to check dashboards
//! and alerts.

pub mod dashboards;

use std::{fs, net::SocketAddr, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context as _, ensure};
use forebay_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient,
};
use serde_json::Value;
use tempfile::TempDir;
use tonic::transport::Endpoint;

use crate::{
    cases::requests::{Operation as _, always, del, range, watch_range},
    cluster::Cluster,
    grpc::watch_requests,
    http::Call,
    peers,
    process::Process,
    target::{TargetKind, free_addresses},
};

/// Time limit until all queries have data.
pub const LIMIT: Duration = Duration::from_secs(90);

/// A policy with one rule of each kind, so that every metric gets a value.
const POLICY: &str = "apiVersion: forebay.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: monitored}
spec:
  priorityLevels:
    - {name: workload, shares: 30}
  flowRules:
    - name: held
      matchingPrecedence: 500
      mode: Enforce
      match: {keys: [/held/]}
      priorityLevel: workload
      limits: {requests: 2/s, burst: 2}
      onLimit: Reject
    - name: paced
      matchingPrecedence: 510
      mode: Enforce
      match: {keys: [/paced/]}
      priorityLevel: workload
      limits: {requests: 20/s, burst: 1}
      onLimit: Queue
    - name: tried
      matchingPrecedence: 600
      mode: Shadow
      match: {keys: [/tried/]}
      priorityLevel: workload
      limits: {requests: 2/s, burst: 2}
      onLimit: Reject
    - name: default
      matchingPrecedence: 9000
      match: {}
      priorityLevel: workload
  quotas:
    - name: counted
      mode: Enforce
      prefix: /counted/
      hard: {objects: 1000}
";

/// All processes. They end when the value is dropped.
#[derive(Debug)]
pub struct MonitoringStack {
    cluster: Cluster,
    _gateway: Process,
    _prometheus: Process,
    gateway_at: SocketAddr,
    prometheus_at: SocketAddr,
    _dir: TempDir,
}

impl MonitoringStack {
    /// Starts three members, a gateway with a policy, and a Prometheus. Prometheus scrapes them every second, and
    /// evaluates `rules`.
    pub async fn start(rules: &[PathBuf]) -> anyhow::Result<MonitoringStack> {
        let cluster = Cluster::start(&[TargetKind::Server; 3], &[]).await?;
        let dir = TempDir::with_prefix("conformance-monitoring-")?;
        let [gateway_at, prometheus_at] = free_addresses()?;
        let policy = dir.path().join("policy.yaml");
        fs::write(&policy, POLICY)?;
        let endpoints = cluster.urls();
        let mut command = Command::new(peers::forebay()?);
        command.args(["gateway", "--endpoints", &endpoints.join(","), "--log-level", "error", "--policy"]).arg(&policy);
        command.args(["--listen-client-urls", &format!("http://{gateway_at}")]);
        // No port has TLS, but any certificate gives the metrics of certificates a value.
        command
            .arg("--trusted-ca-file")
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../fuzz/targets/testdata/certificate.pem"));
        command.arg("--backups").arg(dir.path());
        let gateway = Process::start(command, gateway_at, dir.path().join("gateway.log")).await?;

        let config = dir.path().join("prometheus.yml");
        let members: Vec<&str> = endpoints.iter().map(|url| url.trim_start_matches("http://")).collect();
        fs::write(&config, prometheus_config(rules, &members, gateway_at))?;
        let mut command = Command::new(peers::monitoring("prometheus")?);
        command.arg(format!("--config.file={}", config.display()));
        command.arg(format!("--storage.tsdb.path={}", dir.path().join("tsdb").display()));
        command.arg(format!("--web.listen-address={prometheus_at}"));
        let mut prometheus = Process::spawn(command, prometheus_at, dir.path().join("prometheus.log"))?;
        prometheus.wait_for_page("/-/ready").await?;
        Ok(MonitoringStack {
            cluster,
            _gateway: gateway,
            _prometheus: prometheus,
            gateway_at,
            prometheus_at,
            _dir: dir,
        })
    }

    /// Returns the metrics pages of the gateway and of a member.
    pub async fn pages(&self) -> anyhow::Result<[String; 2]> {
        let member = self.cluster.members[0].url().trim_start_matches("http://").parse()?;
        let page = async |at| anyhow::Ok(Call::get("/metrics").send(at).await?.body_text());
        Ok([page(self.gateway_at).await?, page(member).await?])
    }

    /// Sends a few requests of every kind.
    pub async fn work(&self) -> anyhow::Result<()> {
        let channel = Endpoint::from_shared(format!("http://{}", self.gateway_at))?.connect().await?;
        let mut kv = KvClient::new(channel.clone());
        let put = |key: String| PutRequest { key: key.into(), value: b"v".repeat(200).into(), ..Default::default() };
        let requests = watch_requests(watch_range("/work/", "/work0"));
        let mut watch = WatchClient::new(channel.clone()).watch(requests).await?.into_inner();
        // Wait until the watcher is created.
        watch.message().await?;
        for number in 0..10 {
            kv.put(put(format!("/work/{number}"))).await?;
            kv.put(put(format!("/counted/{number}"))).await?;
            for rule in ["held", "tried"] {
                // The policy may refuse this request. Refusals must be counted too.
                let _ = kv.put(put(format!("/{rule}/{number}"))).await;
            }
        }
        watch.message().await?;
        kv.range(range("/a", "/x")).await?;
        kv.range(RangeRequest { serializable: true, ..range("/a", "/x") }).await?;
        let revision = kv.txn(always([put("/work/txn".to_owned()).op()])).await?.into_inner();
        kv.delete_range(del("/work/1")).await?;
        let revision = revision.header.unwrap_or_default().revision;
        let _ = kv.compact(CompactionRequest { revision: revision - 5, physical: false }).await;
        let mut leases = LeaseClient::new(channel.clone());
        let id = leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await?.into_inner().id;
        let renewal = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
        leases.lease_keep_alive(renewal).await?.into_inner().message().await?;
        leases.lease_revoke(LeaseRevokeRequest { id }).await?;
        let paced = (0..6).map(|number| {
            let mut kv = kv.clone();
            async move { kv.put(put(format!("/paced/{number}"))).await }
        });
        futures::future::join_all(paced).await;
        // More requests at once than there are seats, so that some must wait for one.
        let burst = (0..1500).map(|number| {
            let mut kv = kv.clone();
            async move { kv.put(put(format!("/work/{}", number % 50))).await }
        });
        futures::future::join_all(burst).await;
        Ok(())
    }

    /// Returns the current values of a query, without those that are not a number.
    pub async fn query(&self, query: &str) -> anyhow::Result<Vec<f64>> {
        let answer = self.api(&format!("/api/v1/query?query={}", percent_encode(query))).await?;
        let result = &answer["data"]["result"];
        let value = |value: &Value| value[1].as_str().and_then(|text| text.parse::<f64>().ok());
        let values: Vec<f64> = match answer["data"]["resultType"].as_str() {
            Some("scalar") => value(result).into_iter().collect(),
            _ => result.as_array().into_iter().flatten().filter_map(|series| value(&series["value"])).collect(),
        };
        Ok(values.into_iter().filter(|value| !value.is_nan()).collect())
    }

    /// Returns the names and queries of all rules, as Prometheus has loaded them. It is an error if Prometheus could
    /// not evaluate a rule.
    pub async fn rules(&self) -> anyhow::Result<Vec<(String, String)>> {
        let answer = self.api("/api/v1/rules").await?;
        let groups = answer["data"]["groups"].as_array().context("groups")?;
        let rules = groups.iter().flat_map(|group| group["rules"].as_array().into_iter().flatten());
        rules
            .map(|rule| {
                let text = |key: &str| rule[key].as_str().unwrap_or_default().to_owned();
                ensure!(text("health") != "err", "{}: {}", text("name"), text("lastError"));
                Ok((text("name"), text("query")))
            })
            .collect()
    }

    async fn api(&self, path: &str) -> anyhow::Result<Value> {
        let response = Call::get(path).send(self.prometheus_at).await?;
        let answer: Value = serde_json::from_slice(&response.body)?;
        ensure!(answer["status"] == "success", "{path}: {}", answer["error"]);
        Ok(answer)
    }
}

fn prometheus_config(rules: &[PathBuf], members: &[&str], gateway: SocketAddr) -> String {
    let rules: Vec<String> = rules.iter().map(|path| format!("  - {}\n", path.display())).collect();
    format!(
        "global: {{scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s}}\nrule_files:\n{}scrape_configs:\n\
         - job_name: etcd\n  static_configs: [{{targets: {members:?}}}]\n\
         - job_name: forebay\n  static_configs: [{{targets: [\"{gateway}\"]}}]\n",
        rules.concat()
    )
}

fn percent_encode(text: &str) -> String {
    text.bytes()
        .map(|byte| if byte.is_ascii_alphanumeric() { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}
