//! Serves the gateway's health, version and metrics pages. They show the last known state of the cluster behind the
//! gateway.

use std::{sync::Arc, time::Duration};

use forebay_edge::{
    Api, Body, grpc,
    http::{JsonDialect, Probes, Versions},
};
use forebay_proto::etcdserverpb::{AlarmType, RangeRequest};
use futures::{
    FutureExt as _,
    future::{self, BoxFuture},
};
use parking_lot::Mutex;
use prometheus::{Registry, proto::MetricFamily};
use tonic::{Code, Status};

use crate::{
    Gateway, Upstream,
    admission::refusal::RefusalReport,
    request::call::OwnCall,
    response,
    upstream::{Address, EndpointRank, Pool},
};

const VERSION_INTERVAL: Duration = Duration::from_secs(5);

/// The pages of a gateway in front of a remote cluster.
pub struct GatewayProbes {
    api: Api,
    pool: Pool,
    registry: Registry,
    /// The version to report while no member tells its status.
    fallback_version: Mutex<Option<String>>,
}

impl GatewayProbes {
    /// Creates the pages of `gateway`. Returns `None` if its upstream is a member in this process, because the member's
    /// own pages show more.
    pub fn new(gateway: &Gateway, registry: Registry) -> Option<GatewayProbes> {
        match gateway.upstream() {
            Upstream::Remote(pool) => Some(GatewayProbes {
                api: gateway.api(),
                pool: pool.clone(),
                registry,
                fallback_version: Mutex::default(),
            }),
            Upstream::Local(_) => None,
        }
    }

    /// Keeps a version for times in which no member tells its status. Never returns.
    ///
    /// With auth, etcd tells its status only to a user, and a gateway may have none. `read_page` then reads a member's
    /// `/version`, because clients such as Patroni do not start unless the gateway's page has a version.
    pub async fn follow_version<F>(self: Arc<Self>, read_page: impl Fn(Address) -> F)
    where
        F: Future<Output = Option<String>>,
    {
        loop {
            self.pool.ready().await;
            let mut versions: Vec<String> = self.pool.statuses().iter().map(|status| status.version.clone()).collect();
            if versions.is_empty() {
                for (address, _) in self.pool.health().into_iter().filter(|(_, health)| health.is_some()) {
                    versions.extend(read_page(address).await);
                }
            }
            if let Some(lowest) = versions.into_iter().min_by_key(|version| numbers(version)) {
                *self.fallback_version.lock() = Some(lowest);
            }
            tokio::time::sleep(VERSION_INTERVAL).await;
        }
    }
}

impl Probes for GatewayProbes {
    fn alarms(&self) -> Vec<AlarmType> {
        let statuses = self.pool.statuses();
        let raised = |alarm: &AlarmType| {
            statuses.iter().flat_map(|status| &status.errors).any(|error| error.contains(alarm.as_str_name()))
        };
        [AlarmType::Nospace, AlarmType::Corrupt].into_iter().filter(raised).collect()
    }

    fn fault(&self) -> Option<String> {
        self.pool.fault()
    }

    fn has_leader(&self) -> bool {
        // A member that returns no status counts as having a leader. The health check then reads a key, which fails
        // without a leader.
        self.pool.health().into_iter().any(|(_, health)| health.is_some_and(|health| health.rank == EndpointRank::Good))
    }

    fn is_learner(&self) -> bool {
        false
    }

    fn auth_enabled(&self) -> bool {
        // This is used to refuse JSON requests of users who are named by a client certificate. The gateway never takes
        // a user from a certificate.
        false
    }

    fn read(&self, serializable: bool) -> BoxFuture<'_, Result<(), Status>> {
        async move {
            let range =
                RangeRequest { key: "\0".into(), limit: 1, keys_only: true, serializable, ..Default::default() };
            let mut request = http::Request::post("/etcdserverpb.KV/Range")
                .body(Body::full(grpc::encode(&range)))
                .expect("a method's path is a URI");
            request.extensions_mut().insert(OwnCall);
            let content_type = http::HeaderValue::from_static("application/grpc");
            request.headers_mut().insert(http::header::CONTENT_TYPE, content_type);
            request.headers_mut().insert("grpc-timeout", http::HeaderValue::from_static("5S"));
            let answered = response::unary(self.api.call(request).await.into()).await;
            let status = match answered.map_err(|failure| Status::unavailable(failure.to_string()))? {
                Ok(_) => return Ok(()),
                // The upstream is a gateway whose policy limits this one. A load balancer must not drop it for that.
                Err(trailers) if RefusalReport::from_headers(&trailers).is_some() => return Ok(()),
                Err(trailers) => response::status(&trailers),
            };
            match status.code() {
                // The gateway calls without a user here. A cluster that refuses for this reason works.
                Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument => Ok(()),
                _ => Err(status),
            }
        }
        .boxed()
    }

    fn check_liveness(&self) -> BoxFuture<'_, Result<(), Status>> {
        // A restart does not bring the upstream back, and would lose the mirror.
        future::ok(()).boxed()
    }

    fn versions(&self) -> Versions {
        // Report the lowest version. Clients use it to decide which features they may use, and any member may answer
        // them.
        let lowest = self.pool.statuses().into_iter().min_by_key(|status| numbers(&status.version));
        let storage =
            lowest.as_ref().map(|status| status.storage_version.clone()).filter(|version| !version.is_empty());
        let Some(server) = lowest.map(|status| status.version.clone()).or_else(|| self.fallback_version.lock().clone())
        else {
            return Versions { server: "unknown".into(), cluster: None, storage: None };
        };
        let minor: Vec<&str> = server.splitn(3, '.').take(2).collect();
        Versions { cluster: Some(format!("{}.0", minor.join("."))), server, storage }
    }

    fn json_dialect(&self) -> JsonDialect {
        match numbers(&self.versions().server)[..] {
            [3, 0..6, ..] => JsonDialect::Legacy,
            _ => JsonDialect::Current,
        }
    }

    fn debug_vars(&self) -> Option<Vec<(&'static str, serde_json::Value)>> {
        let endpoints = self.pool.health().into_iter().map(|(address, health)| {
            serde_json::json!({
                "endpoint": address.to_string(),
                "connected": health.is_some(),
                "rank": health.map(|health| format!("{:?}", health.rank)),
            })
        });
        Some(vec![("forebay.upstream", endpoints.collect())])
    }

    fn metrics(&self) -> Vec<MetricFamily> {
        self.registry.gather()
    }
}

/// Splits a version into numbers for comparison.
fn numbers(version: &str) -> Vec<u32> {
    version.split(['.', '-']).map(|part| part.parse().unwrap_or(0)).collect()
}
