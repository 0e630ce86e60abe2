//! The health endpoints `/health`, `/livez` and `/readyz`.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use ::http::StatusCode;
use axum::{
    Router,
    extract::{Query, State},
};
use forebay_proto::etcdserverpb::AlarmType;
use futures::future::join_all;
use parking_lot::Mutex;
use prometheus::{IntCounter, IntCounterVec, IntGaugeVec, Opts, Registry};

use super::{
    HttpState, Probes, get_only,
    plain_response::{plain_error, quoted, with_nosniff, with_type},
};
use crate::Response;

const TEXT: &str = "text/plain; charset=utf-8";

/// Counters of health checks and their results, with etcd's names.
pub(super) struct Metrics {
    success: IntCounter,
    failures: IntCounter,
    check: IntGaugeVec,
    checks_total: IntCounterVec,
    logged: LoggedFailures,
}

/// The reason why each probe fails at present. Only changes are logged, because probes ask every few seconds.
#[derive(Default)]
struct LoggedFailures(Mutex<HashMap<(&'static str, &'static str), String>>);

impl LoggedFailures {
    /// Stores the result of a probe, and returns true if it differs from the one before.
    fn update(&self, kind: &'static str, check: &'static str, failure: Option<&String>) -> bool {
        let mut failures = self.0.lock();
        let before = match failure {
            Some(reason) => failures.insert((kind, check), reason.clone()),
            None => failures.remove(&(kind, check)),
        };
        before.as_ref() != failure
    }
}

/// The names and values of a query string. A missing value is empty.
type QueryPairs = Vec<(String, String)>;

/// The checks for one path.
#[derive(Clone, Copy)]
struct Checks {
    /// `livez` or `readyz`.
    kind: &'static str,
    checks: &'static [Check],
    /// True if the path stands for all checks of its kind. Only then can the query exclude some.
    whole: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    Liveness,
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

const LIVEZ: &[Check] = &[Check::Liveness];
/// Both kinds of read are checked, so that a failure shows if the member or the cluster has the problem.
const READYZ: &[Check] = &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

/// `/health`, `/livez`, `/readyz`, and a path such as `/readyz/serializable_read` for each check.
pub(super) fn routes() -> Router<Arc<HttpState>> {
    let health = async |State(shared): State<Arc<HttpState>>, Query(query): Query<QueryPairs>| {
        shared.health.health(&*shared.probes, &query, shared.options.ignores_no_space).await
    };
    let mut routes = Router::new().route("/health", get_only(health));
    for (kind, checks) in [("livez", LIVEZ), ("readyz", READYZ)] {
        let single = checks.chunks(1).map(|check| (format!("/{kind}/{}", check[0].name()), check));
        for (path, checks) in single.chain([(format!("/{kind}"), checks)]) {
            let checks = Checks { kind, checks, whole: !path[1..].contains('/') };
            let run = async move |State(shared): State<Arc<HttpState>>, Query(query): Query<QueryPairs>| {
                shared.health.checks(&*shared.probes, checks, &query).await
            };
            routes = routes.route(&path, get_only(run));
        }
    }
    routes
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::Liveness | Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }

    async fn run(self, probes: &dyn Probes) -> Result<(), String> {
        match self {
            Check::DataCorruption if probes.alarms().contains(&AlarmType::Corrupt) => {
                Err("alarm activated: CORRUPT".to_owned())
            }
            Check::NonLearner if probes.is_learner() => Err("not supported for learner".to_owned()),
            Check::DataCorruption | Check::NonLearner => Ok(()),
            Check::Liveness => probes.check_liveness().await.map_err(|status| status.message().to_owned()),
            Check::SerializableRead => probes.read(true).await.map_err(|status| status.message().to_owned()),
            Check::LinearizableRead => probes.read(false).await.map_err(|status| status.message().to_owned()),
        }
    }
}

impl Metrics {
    pub(super) fn register(registry: &Registry) -> prometheus::Result<Metrics> {
        let metrics = Metrics {
            success: IntCounter::new("etcd_server_health_success", "The total number of successful health checks")?,
            failures: IntCounter::new("etcd_server_health_failures", "The total number of failed health checks")?,
            check: IntGaugeVec::new(
                Opts::new("etcd_server_healthcheck", "The result of each kind of healthcheck."),
                &["type", "name"],
            )?,
            checks_total: IntCounterVec::new(
                Opts::new("etcd_server_healthchecks_total", "The total number of each kind of healthcheck."),
                &["type", "name", "status"],
            )?,
            logged: LoggedFailures::default(),
        };
        registry.register(Box::new(metrics.success.clone()))?;
        registry.register(Box::new(metrics.failures.clone()))?;
        registry.register(Box::new(metrics.check.clone()))?;
        registry.register(Box::new(metrics.checks_total.clone()))?;
        Ok(metrics)
    }

    /// Handles `/health`. It checks the alarms, then the leader, then a read. The first failure is the reason in the
    /// response.
    async fn health(&self, probes: &dyn Probes, query: &QueryPairs, ignores_no_space: bool) -> Response {
        let mut excluded = values(query, "exclude");
        excluded.extend(ignores_no_space.then_some(AlarmType::Nospace.as_str_name()));
        let serializable =
            query.iter().find(|(name, _)| name == "serializable").is_some_and(|(_, value)| value == "true");
        let failure = match probes.alarms().into_iter().find(|alarm| !excluded.contains(alarm.as_str_name())) {
            Some(AlarmType::Nospace) => Some("ALARM NOSPACE".to_owned()),
            Some(AlarmType::Corrupt) => Some("ALARM CORRUPT".to_owned()),
            Some(AlarmType::None) => Some("ALARM UNKNOWN".to_owned()),
            None => match probes.fault() {
                Some(fault) => Some(format!("NO ENDPOINT: {fault}")),
                None if !serializable && !probes.has_leader() => Some("RAFT NO LEADER".to_owned()),
                None => probes.read(serializable).await.err().map(|status| format!("RANGE ERROR:{}", status.message())),
            },
        };
        let check = if serializable { Check::SerializableRead } else { Check::LinearizableRead };
        let is_new = self.logged.update("health", check.name(), failure.as_ref());
        match failure {
            None => {
                self.success.inc();
                with_type(StatusCode::OK, TEXT, r#"{"health":"true","reason":""}"#)
            }
            Some(reason) => {
                self.failures.inc();
                if is_new {
                    tracing::warn!(reason, "unhealthy");
                }
                let body = format!(r#"{{"health":"false","reason":{}}}"#, quoted(&reason));
                plain_error(StatusCode::SERVICE_UNAVAILABLE, &body)
            }
        }
    }

    /// Handles `/livez` and `/readyz`. All checks run at once, so that two that time out take no longer than one.
    async fn checks(&self, probes: &dyn Probes, checks: Checks, query: &QueryPairs) -> Response {
        let excluded = if checks.whole { values(query, "exclude") } else { HashSet::new() };
        let mut report = String::new();
        let (mut failed, mut is_new) = (false, false);
        let included = checks.checks.iter().filter(|check| !excluded.contains(check.name()));
        for (name, result) in join_all(included.map(async |check| (check.name(), check.run(probes).await))).await {
            is_new |= self.logged.update(checks.kind, name, result.as_ref().err());
            let (line, status) = match result {
                Ok(()) => (format!("[+]{name} ok\n"), "success"),
                Err(reason) => (format!("[-]{name} failed: {reason}\n"), "error"),
            };
            report.push_str(&line);
            failed |= status == "error";
            self.check.with_label_values(&[checks.kind, name]).set(i64::from(status == "success"));
            self.checks_total.with_label_values(&[checks.kind, name, status]).inc();
        }
        if failed {
            if is_new {
                tracing::warn!(kind = checks.kind, report, "a health check failed");
            }
            return plain_error(StatusCode::SERVICE_UNAVAILABLE, &report);
        }
        let verbose = query.iter().any(|(name, _)| name == "verbose");
        let body = if verbose { report + "ok\n" } else { "ok\n".to_owned() };
        with_nosniff(with_type(StatusCode::OK, TEXT, body))
    }
}

fn values<'q>(query: &'q QueryPairs, name: &str) -> HashSet<&'q str> {
    query.iter().filter(|(key, value)| key == name && !value.is_empty()).map(|(_, value)| &value[..]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_new_until_it_was_logged_whatever_other_probes_find() {
        let (logged, reason) = (LoggedFailures::default(), "no leader".to_owned());
        assert!(logged.update("readyz", "read", Some(&reason)));
        assert!(!logged.update("livez", "read", None));
        assert!(!logged.update("readyz", "read", Some(&reason)));
        assert!(logged.update("readyz", "read", None));
        assert!(logged.update("readyz", "read", Some(&reason)));
    }
}
