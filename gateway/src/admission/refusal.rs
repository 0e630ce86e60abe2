//! The response to a refused request, in a form that etcd's clients handle well.
//!
//! The status is RESOURCE_EXHAUSTED with etcd's own text, because clientv3 does not retry it. Other clients can read
//! more: `google.rpc.RetryInfo` and `QuotaFailure` in the status details, the pushback header of gRPC's retry design,
//! and the name of the rule. The response says nothing about other clients.
//!
//! Only a write that is refused during a stall gets UNAVAILABLE, so that its client does retry.

use std::time::Duration;

use forebay_edge::{Response, grpc};
use forebay_policies::{Cost, Limit, LimitRefusal, Limits, Policy, Request, quota::QuotaExceeded, units::Quantity};
use forebay_proto::{Error, NEVER_SENT, rpc};
use http::{HeaderMap, HeaderName, HeaderValue};
use prost::Message as _;
use rand::RngExt as _;
use tonic::{Code, Status};

use crate::response;

/// The trailer with the name of the rule or quota that refused the request.
pub(crate) const RULE: HeaderName = HeaderName::from_static("forebay-rule");
/// The trailer with the reason, in one word.
pub(crate) const REASON: HeaderName = HeaderName::from_static("forebay-reason");
/// The trailer with the time after which to retry, in milliseconds.
const PUSHBACK: HeaderName = HeaderName::from_static("grpc-retry-pushback-ms");

/// A refusal before anything was forwarded to the upstream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    /// The rule or quota that refused the request.
    pub(crate) rule: Box<str>,
    /// The reason in one word, for metrics and trailers. There are only a few.
    pub(crate) reason: &'static str,
    pub(crate) kind: RefusalKind,
}

/// The kinds of refusal. They differ in whether and when a retry can succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RefusalKind {
    /// A retry can succeed after this time.
    RetryAfter(Duration),
    /// The upstream completes no write. At etcd itself the write would wait, so it gets the status that clients retry.
    Stalled,
    /// A quota could not be decided in time. `text` names the quota and the reason. A retry can succeed after `after`.
    Undecided { text: String, after: Duration },
    /// A quota is used up. The text names the quota, its usage and its prefix.
    Quota(String),
    /// The request can never succeed as it is.
    Invalid(Error),
    /// The request can never succeed at this size. The text says what to do instead.
    TooLarge(String),
}

impl Refusal {
    /// The gateway has no memory left for the request.
    pub(crate) fn no_memory() -> Refusal {
        Refusal { rule: "memory-limit".into(), reason: "memory", kind: RefusalKind::RetryAfter(Duration::from_secs(1)) }
    }

    /// A list that is read in pages does not fit into the gateway's memory of `bytes_max`.
    pub(crate) fn list_too_large(bytes_max: usize) -> Refusal {
        let limit = Quantity(bytes_max as u64);
        let text = format!("forebay: the range exceeds the gateway's --memory-limit of {limit}; read it with a limit");
        Refusal { kind: RefusalKind::TooLarge(text), ..Refusal::no_memory() }
    }

    /// Too many logins failed, so the client must wait before the next one.
    pub(crate) fn guesses(after: Duration) -> Refusal {
        Refusal { rule: "login-guesses".into(), reason: "guesses", kind: RefusalKind::RetryAfter(after) }
    }

    /// A client in this namespace has called a method that affects more than keys.
    pub(crate) fn by_namespace(name: &str) -> Refusal {
        Refusal { rule: name.into(), reason: "namespace", kind: RefusalKind::Invalid(Error::PermissionDenied) }
    }

    /// A limit of a rule refused a request with this cost.
    pub(crate) fn by_limit(policy: &Policy, refused: &LimitRefusal, request: &Request<'_>, cost: &Cost) -> Refusal {
        let rule = policy.rule(refused.rule);
        let lowest = |limit: fn(&Limits) -> Option<Quantity>| {
            [&rule.limits, &rule.total].into_iter().filter_map(|limits| Some(limit(limits)?.0)).min().unwrap_or(0)
        };
        let kind = match (refused.limit, refused.retry_after) {
            (Limit::RequestBytes, _) => RefusalKind::Invalid(Error::RequestTooLarge),
            (Limit::Ops, _) => RefusalKind::Invalid(Error::TooManyOps),
            (Limit::Objects, _) => {
                let objects_max = lowest(|limits| limits.objects);
                let objects =
                    if cost.has_unknown_objects() { "any number of".into() } else { cost.objects.to_string() };
                RefusalKind::TooLarge(format!(
                    "forebay: rule {}: the range may return {objects} objects, but only {objects_max} are allowed; \
                     read it with a limit",
                    rule.name
                ))
            }
            (Limit::TxnObjects, _) => {
                let objects_max = lowest(|limits| limits.txn_objects);
                RefusalKind::TooLarge(format!(
                    "forebay: rule {}: the txn may read {} objects, but only {objects_max} are allowed; \
                     use fewer or smaller ranges",
                    rule.name, request.scanned.objects
                ))
            }
            (_, after) => RefusalKind::RetryAfter(after.unwrap_or(Duration::from_secs(1))),
        };
        Refusal { rule: rule.name.as_str().into(), reason: refused.limit.name(), kind }
    }

    /// The gRPC code and message.
    fn code(&self) -> (Code, &str) {
        match &self.kind {
            RefusalKind::RetryAfter(_) => (Code::ResourceExhausted, Error::TooManyRequests.message()),
            RefusalKind::Stalled => (Code::Unavailable, NEVER_SENT),
            RefusalKind::Undecided { text, .. } | RefusalKind::Quota(text) | RefusalKind::TooLarge(text) => {
                (Code::ResourceExhausted, text)
            }
            RefusalKind::Invalid(error) => (error.code(), error.message()),
        }
    }

    /// The refusal as a trailers-only response.
    pub(crate) fn response(&self) -> Box<Response> {
        let pushback = match self.kind {
            RefusalKind::RetryAfter(after) | RefusalKind::Undecided { after, .. } => Some(jittered(after)),
            _ => None,
        };
        let (code, message) = self.code();
        let details = self.details(code, message, pushback);
        let mut response = grpc::refuse(Status::with_details(code, message, details.into()));
        let headers = response.headers_mut();
        if let Some(pushback) = pushback {
            headers.insert(PUSHBACK, HeaderValue::from(u64::try_from(pushback.as_millis()).unwrap_or(u64::MAX)));
        }
        self.name(headers);
        Box::new(response)
    }

    /// Adds the rule and the reason to the headers.
    fn name(&self, headers: &mut HeaderMap) {
        if let Ok(rule) = HeaderValue::from_bytes(self.rule.as_bytes()) {
            headers.insert(RULE, rule);
        }
        headers.insert(REASON, HeaderValue::from_static(self.reason));
    }

    fn details(&self, code: Code, message: &str, pushback: Option<Duration>) -> Vec<u8> {
        let mut details = Vec::new();
        if let Some(pushback) = pushback {
            let retry_delay = prost_types::Duration::try_from(pushback).ok();
            details.push(rpc::detail("RetryInfo", &rpc::RetryInfo { retry_delay }));
        }
        if code == Code::ResourceExhausted {
            let violation =
                rpc::Violation { subject: format!("rule:{}", self.rule), description: self.reason.to_owned() };
            details.push(rpc::detail("QuotaFailure", &rpc::QuotaFailure { violations: vec![violation] }));
        }
        if details.is_empty() {
            return Vec::new();
        }
        rpc::Status { code: code as i32, message: message.to_owned(), details }.encode_to_vec()
    }
}

/// The refusal that a client received, as the log, the tap and the metrics report it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RefusalReport {
    /// The rule or quota that refused the request.
    pub(crate) rule: Box<str>,
    pub(crate) reason: Box<str>,
    pub(crate) retry_after: Option<Duration>,
    pub(crate) text: Box<str>,
}

impl RefusalReport {
    /// Reads the report from the headers of a response; `None` if the response is not a refusal of the gateway.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Option<RefusalReport> {
        let text = |name: &HeaderName| Some(grpc::field(headers, name)?.to_str().ok()?.into());
        let pushback = grpc::field(headers, &PUSHBACK).and_then(|value| value.to_str().ok()?.parse().ok());
        Some(RefusalReport {
            rule: text(&RULE)?,
            reason: text(&REASON)?,
            retry_after: pushback.map(Duration::from_millis),
            text: response::status_text(headers).into(),
        })
    }

    /// Returns a report if the status refuses a request for its size, at this gateway or at the upstream. The client
    /// gets etcd's error unchanged.
    pub(super) fn of_oversized_request(status: &Status) -> Option<RefusalReport> {
        (response::is_oversized(status) || Error::RequestTooLarge.matches(status)).then(|| RefusalReport {
            rule: "max-request-bytes".into(),
            reason: "message-size".into(),
            retry_after: None,
            text: status.message().into(),
        })
    }
}

/// Names the quota in the head of a response if a member has refused the call for one, and returns that refusal.
pub(super) fn name_quota_of_member(headers: &mut HeaderMap) -> Option<RefusalReport> {
    grpc::code(headers).filter(|code| *code == Code::ResourceExhausted)?;
    let quota = HeaderValue::from_str(QuotaExceeded::quota_in(&response::status_text(headers))?).ok()?;
    headers.insert(RULE, quota);
    headers.insert(REASON, HeaderValue::from_static("quota"));
    RefusalReport::from_headers(headers)
}

/// Adds random time, so that clients that were refused together do not retry together.
fn jittered(after: Duration) -> Duration {
    let least = Duration::from_millis(100);
    after.clamp(least, Duration::from_secs(30)).mul_f64(rand::rng().random_range(1.0..1.5))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(kind: RefusalKind) -> Box<Response> {
        Refusal { rule: "cronjob-lists".into(), reason: "rate", kind }.response()
    }

    #[test]
    fn a_temporary_refusal_has_a_retry_time() {
        let response = refused(RefusalKind::RetryAfter(Duration::from_secs(2)));
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!((status.code(), status.message()), (Code::ResourceExhausted, "etcdserver: too many requests"));
        let pushback: u64 = response.headers()[PUSHBACK].to_str().unwrap().parse().unwrap();
        assert!((2000..3000).contains(&pushback), "{pushback}");
        assert_eq!(response.headers()[RULE], "cronjob-lists");
        let retry_after = Some(Duration::from_millis(pushback));
        let text = "etcdserver: too many requests".into();
        let told = RefusalReport { rule: "cronjob-lists".into(), reason: "rate".into(), retry_after, text };
        assert_eq!(RefusalReport::from_headers(response.headers()), Some(told));
        let details = rpc::Status::decode(status.details()).unwrap();
        let names: Vec<_> = details.details.iter().map(|any| any.type_url.rsplit('.').next().unwrap()).collect();
        assert_eq!((details.code, names), (8, vec!["RetryInfo", "QuotaFailure"]));
        let retry = rpc::RetryInfo::decode(&details.details[0].value[..]).unwrap().retry_delay.unwrap();
        assert_eq!(retry.seconds as u64 * 1000 + retry.nanos as u64 / 1_000_000, pushback);
    }

    #[test]
    fn a_quota_refusal_has_no_retry_time() {
        let response = refused(RefusalKind::Quota("forebay: quota events: 5 of 5 objects under /a/ are used".into()));
        assert!(!response.headers().contains_key(PUSHBACK));
        let status = Status::from_header_map(response.headers()).unwrap();
        let details = rpc::Status::decode(status.details()).unwrap().details;
        assert_eq!(details.len(), 1);
        assert!(!status.message().contains("space exceeded"), "NOSPACE is another matter");
    }

    #[test]
    fn an_invalid_request_gets_etcds_error() {
        let response = refused(RefusalKind::Invalid(Error::RequestTooLarge));
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!((status.code(), status.message()), (Code::InvalidArgument, "etcdserver: request is too large"));
        assert!(status.details().is_empty());
    }
}
