//! The findings of a running process about itself and its cluster, for the console and the health pages.
//!
//! `GET /forebay/v1/doctor` returns all problems. `/health` names the worst failure in its `reason`, and
//! `/readyz?verbose` lists those of the cluster. Both keep their status: a load balancer must not give up a gateway
//! because one of the members behind it is down. Both respond at once, with the last findings. If these are old, new
//! ones are collected for the next request. A failure of the cluster is checked again until it is over.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{Request, State},
    middleware::Next,
    response::{IntoResponse, Response},
    routing::get,
};
use forebay_edge::{http::HttpHandler, tls::ClientOptions};
use http::{
    StatusCode,
    header::{CONTENT_LENGTH, CONTENT_TYPE},
};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{self, Instant};

use super::{
    certificate_files::CertificateFiles,
    checks::{self, CheckStatus, Finding},
    facts::{self, Facts},
    machine::this_machine,
    target::Target,
};

/// The path of the findings.
pub const PATH: &str = "/forebay/v1/doctor";

/// How long findings are reused. Probes may come every second from many places.
const REUSED: Duration = Duration::from_secs(5);
/// How often a failure is checked again without a request.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long the page waits for new findings before it shows old ones.
const RENEWAL_WAIT: Duration = Duration::from_millis(2500);
const TIMEOUT: Duration = Duration::from_secs(3);
/// The time limit for a member behind a gateway. It is short, because the first request for the findings waits for it.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks of the cluster's state. The others are about load and machines, which health pages leave out.
const STATE: [&str; 7] = ["leader", "members", "mirror", "space", "backups", "policy", "quotas"];

/// Examines this process. Clones share the last result.
#[derive(Clone)]
pub struct LiveDoctor(Arc<LiveDoctorInner>);

struct LiveDoctorInner {
    target: Target,
    /// The gateway's TLS settings for its endpoints. Without them, only members with http URLs are queried.
    upstream_tls: Option<ClientOptions>,
    certificates: CertificateFiles,
    last: Mutex<Option<(Instant, Arc<[Finding]>)>>,
    examining: tokio::sync::Mutex<()>,
    /// Held by the task that checks a failure again.
    rechecking: tokio::sync::Mutex<()>,
}

impl LiveDoctor {
    /// Creates a doctor for this process. Suggested commands use `url`. A gateway reaches its endpoints with `tls`.
    pub fn new(url: &str, http: HttpHandler, tls: Option<ClientOptions>, certificates: CertificateFiles) -> LiveDoctor {
        let upstream_tls = tls.map(|tls| ClientOptions { alpn: vec!["http/1.1"], ..tls });
        let target = Target::this_process(url.trim_end_matches('/').to_owned(), http, TIMEOUT);
        LiveDoctor(Arc::new(LiveDoctorInner {
            target,
            upstream_tls,
            certificates,
            last: Mutex::default(),
            examining: tokio::sync::Mutex::default(),
            rechecking: tokio::sync::Mutex::default(),
        }))
    }

    /// Returns the last warnings and failures without waiting, the worst first. If they are old, new ones are collected
    /// in the background.
    fn known(&self) -> Arc<[Finding]> {
        if self.younger_than(REUSED).is_none() && self.0.examining.try_lock().is_ok() {
            let doctor = self.clone();
            tokio::spawn(async move { doctor.renew().await });
        }
        self.younger_than(Duration::MAX).unwrap_or_default()
    }

    fn younger_than(&self, age: Duration) -> Option<Arc<[Finding]>> {
        self.0.last.lock().as_ref().filter(|(at, _)| at.elapsed() < age).map(|(_, findings)| Arc::clone(findings))
    }

    /// Collects new findings, unless another caller has just done so.
    async fn renew(&self) {
        let _examining = self.0.examining.lock().await;
        if self.younger_than(REUSED).is_some() {
            return;
        }
        let tls = self.0.upstream_tls.as_ref();
        let find = |url: &str| Target::parse(url, tls.is_some(), tls, MEMBER_TIMEOUT).ok();
        let endpoints = facts::ask_this_process(&self.0.target, find).await;
        let (certificates, refused_certificate) = (self.0.certificates.read(), self.0.certificates.refused().next());
        let facts = Facts { endpoints, certificates, refused_certificate, machine: this_machine(), ..Facts::default() };
        let mut findings = checks::examine(&facts);
        findings.retain(|finding| finding.verdict >= CheckStatus::Warn);
        findings.sort_by_key(|finding| Reverse(finding.verdict));
        *self.0.last.lock() = Some((Instant::now(), findings.into()));
        self.recheck_failures();
    }

    /// Renews the findings in the background while the cluster has a failure. Otherwise `/health` would report it to
    /// the next request, however long ago it ended.
    fn recheck_failures(&self) {
        let doctor = self.clone();
        tokio::spawn(async move {
            let Ok(_rechecking) = doctor.0.rechecking.try_lock() else { return };
            let is_failure = |finding: &Finding| finding.verdict == CheckStatus::Fail && STATE.contains(&finding.check);
            while doctor.younger_than(Duration::MAX).is_some_and(|findings| findings.iter().any(is_failure)) {
                time::sleep(RECHECK_INTERVAL).await;
                doctor.renew().await;
            }
        });
    }

    /// The route of the page with all problems. It names quotas and their prefixes only to the operator.
    pub fn route(&self, is_operator: fn(&Request) -> bool) -> Router {
        let page = move |State(doctor), request: Request| LiveDoctor::page(doctor, is_operator(&request));
        Router::new().route(PATH, get(page)).with_state(self.clone())
    }

    async fn page(doctor: LiveDoctor, is_operator: bool) -> impl IntoResponse {
        if doctor.younger_than(2 * REUSED).is_none() {
            let wait = if doctor.younger_than(Duration::MAX).is_some() { RENEWAL_WAIT } else { Duration::MAX };
            let examiner = doctor.clone();
            let _ = time::timeout(wait, tokio::spawn(async move { examiner.renew().await })).await;
        }
        let problems = doctor.known();
        let shown = problems.iter().map(|finding @ Finding { verdict, check, evidence, next }| {
            let evidence = if is_operator { evidence } else { public(finding) };
            json!({"verdict": verdict.word(), "check": check, "evidence": evidence, "next": next})
        });
        let page = json!({"url": doctor.0.target.url, "findings": shown.collect::<Vec<Value>>()});
        ([(CONTENT_TYPE, "application/json")], format!("{page}\n"))
    }

    /// A middleware that adds the problems of the cluster to a successful response of `/health` or `/readyz?verbose`.
    pub async fn annotate(State(doctor): State<LiveDoctor>, request: Request, next: Next) -> Response {
        let (uri, is_get) = (request.uri().clone(), request.method() == http::Method::GET);
        let is_verbose = uri.query().is_some_and(|query| query.split('&').any(|pair| pair.starts_with("verbose")));
        let (path, response) = (uri.path(), next.run(request).await);
        if !is_get || response.status() != StatusCode::OK || !(path == "/health" || is_verbose) {
            return response;
        }
        let problems = doctor.known();
        let shown: Vec<(&str, &str)> = problems
            .iter()
            .filter(|finding| STATE.contains(&finding.check))
            // Scripts compare the body of `/health`, so it changes only for failures.
            .filter(|finding| path != "/health" || finding.verdict == CheckStatus::Fail)
            .map(|finding| (finding.check, public(finding)))
            .collect();
        let Some((_, worst)) = shown.first() else { return response };
        let (mut head, body) = response.into_parts();
        let text = if path == "/health" {
            format!(r#"{{"health":"true","reason":{}}}"#, Value::from(*worst))
        } else {
            let lines: String = shown.iter().map(|(check, evidence)| format!("[!]{check} {evidence}\n")).collect();
            let listed = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
            let listed = String::from_utf8_lossy(&listed);
            format!("{}{lines}ok\n", listed.trim_suffix("ok\n"))
        };
        head.headers.remove(CONTENT_LENGTH);
        Response::from_parts(head, text.into())
    }
}

/// Returns the evidence without names that only the operator may see.
fn public(finding: &Finding) -> &str {
    match finding.check {
        "quotas" => finding.evidence.split(':').next().unwrap_or_default(),
        _ => &finding.evidence,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failure_that_is_over_is_forgotten_without_a_request() {
        let leader = Arc::new(AtomicU64::new(0));
        let reported = Arc::clone(&leader);
        let status =
            async move || json!({"header": {"member_id": 1}, "leader": reported.load(Ordering::Relaxed)}).to_string();
        let http = HttpHandler { client_router: Router::new().fallback(status), metrics_router: Router::new() };
        let doctor = LiveDoctor::new("http://localhost", http, None, CertificateFiles::default());
        let lacks_leader = || doctor.known().iter().any(|finding| finding.check == "leader");
        doctor.renew().await;
        assert!(lacks_leader());
        time::sleep(5 * RECHECK_INTERVAL).await;
        leader.store(1, Ordering::Relaxed);
        time::sleep(2 * RECHECK_INTERVAL).await;
        assert!(!lacks_leader());
    }
}
