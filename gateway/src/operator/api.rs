//! The operator's HTTP API, in JSON: `/forebay/v1/top`, `/history`, `/refusals`, `/policy`, `/quota`,
//! `/explain`, `/draft` and `/tap`.
//!
//! `/forebay/v1/policy/file` has the text of the policy file, and `/policy/check` lists the problems of another one.
//! `/forebay/v1/policy/try` takes a policy file and shows what it would have done with the requests of the last hour.
//! `/forebay/v1/policy/mode` lets a rule enforce its limits or only count, until the policy file changes. It needs
//! an admin token.
//!
//! Responses contain keys and names of clients. So with an admin token ([`AdmissionConfig::admin_token`]), each request
//! must carry it. Without one, only requests from this machine get a response ([`is_local`]), and web pages of other
//! servers cannot send a `POST`.
//!
//! [`AdmissionConfig::admin_token`]: crate::AdmissionConfig::admin_token

use std::{convert::Infallible, fmt::Display, num::NonZeroU32, sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    body::Body,
    extract::{DefaultBodyLimit, FromRequest, Request, State},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse as _, Response},
    routing::{get, post},
};
use bytes::Bytes;
use forebay_edge::http::{StreamingResponse, is_cross_origin, is_local};
use forebay_policies::{
    Mode,
    file::{self, FILE_BYTES_MAX, LoadedPolicy, Problem},
};
use futures::{StreamExt as _, stream};
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use http::{
    Method, StatusCode, Uri,
    header::{AUTHORIZATION, CONTENT_TYPE, COOKIE, RETRY_AFTER},
};
use serde::Deserialize;
use serde_json::{Value, json};
use tower_http::{sensitive_headers::SetSensitiveRequestHeadersLayer, trace::TraceLayer};

use super::{policy_trial::PolicyTrialError, query::StrictQuery, status};
use crate::admission::Admission;

/// The limit for policy files that are checked or tried. Each can take seconds of CPU time, which clients' calls need.
const POSTED_FILES: Quota = Quota::per_second(NonZeroU32::new(5).unwrap()).allow_burst(NonZeroU32::new(100).unwrap());

impl Admission {
    /// Ends the responses of `tap`, which would otherwise delay a shutdown.
    pub(crate) fn end_taps(&self) {
        self.0.reporter.tap.stopped.cancel();
    }

    /// The routes of the API. `more` has further routes that only the operator may use.
    pub fn operator_routes(&self, more: Router) -> Router {
        let page = |page: fn(&Admission) -> Value| get(move |State(admission)| async move { json(&page(&admission)) });
        let unknown = async || {
            let known = "top, history, refusals, policy, policy/file, quota, explain, draft and tap, and \
                         for POST policy/check, policy/try and policy/mode";
            text(StatusCode::NOT_FOUND, format_args!("no such route; there are {known}"))
        };
        let log = |request: &Request, _: &tracing::Span| {
            tracing::debug!(method = %request.method(), uri = %request.uri(), headers = ?request.headers(), "operator API");
        };
        let limit = from_fn_with_state(Arc::new(RateLimiter::direct(POSTED_FILES)), limit_rate);
        Router::new()
            .route("/forebay/v1/top", page(|admission| admission.0.top()))
            .route("/forebay/v1/history", page(|admission| admission.0.reporter.recent.lock().load_json()))
            .route("/forebay/v1/refusals", page(|admission| admission.0.reporter.recent.lock().refusals_json()))
            .route("/forebay/v1/policy", page(|admission| admission.0.policy_status()))
            .route("/forebay/v1/policy/file", page(policy_file))
            .route("/forebay/v1/policy/check", post(policy_check).layer(limit.clone()).get(unknown))
            .route("/forebay/v1/policy/try", post(policy_trial).layer(limit).get(unknown))
            .route("/forebay/v1/policy/mode", post(change_mode).get(unknown))
            .route("/forebay/v1/quota", get(quota))
            .route("/forebay/v1/explain", get(explain))
            .route("/forebay/v1/draft", get(draft))
            .route("/forebay/v1/tap", get(tap))
            .route("/forebay/v1/", get(unknown))
            .route("/forebay/v1/{*other}", get(unknown))
            .with_state(self.clone())
            .merge(more)
            .method_not_allowed_fallback((StatusCode::METHOD_NOT_ALLOWED, "this route does not accept this method\n"))
            .route_layer((
                SetSensitiveRequestHeadersLayer::new([AUTHORIZATION, COOKIE]),
                TraceLayer::new_for_http().on_request(log).on_failure(()),
                from_fn_with_state(self.clone(), authorize),
                DefaultBodyLimit::max(FILE_BYTES_MAX),
            ))
    }
}

/// Lets only the operator through.
async fn authorize(State(admission): State<Admission>, request: Request, next: Next) -> Response {
    let sent = request.headers().get(AUTHORIZATION).and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    let refusal = match &admission.0.admin_token {
        Some(token) if sent.is_some_and(|sent| token.is(sent)) => return next.run(request).await,
        Some(_) => "this route needs the admin token: send Authorization: Bearer TOKEN",
        // A browser sends a simple POST of any page without asking first.
        None if request.method() == Method::POST && is_cross_origin(&request) => {
            "a web page of another server may not send this"
        }
        None if is_local(&request) => return next.run(request).await,
        None => {
            "this route answers only local requests to 127.0.0.1, ::1 or localhost, without a proxy; \
             --admin-token-file opens it to other machines"
        }
    };
    text(StatusCode::FORBIDDEN, refusal)
}

async fn limit_rate(State(limiter): State<Arc<DefaultDirectRateLimiter>>, request: Request, next: Next) -> Response {
    if limiter.check().is_err() {
        let refusal = text(StatusCode::TOO_MANY_REQUESTS, "too many policy files; try again in a second");
        return ([(RETRY_AFTER, "1")], refusal).into_response();
    }
    next.run(request).await
}

fn policy_file(admission: &Admission) -> Value {
    match &*admission.0.policy_text.lock() {
        Some(Ok(text)) => json!({"text": text}),
        Some(Err(error)) => json!({"text": null, "error": error}),
        None => json!({"text": null}),
    }
}

async fn quota(State(admission): State<Admission>) -> Response {
    let (usage, failure) = admission.usage().await;
    json(&admission.0.quota_status(usage, failure.as_ref().map(tonic::Status::message)))
}

async fn explain(State(admission): State<Admission>, StrictQuery(query): StrictQuery) -> Response {
    admission.0.explain(&query).map_or_else(bad_request, String::into_response)
}

async fn draft(State(admission): State<Admission>, query: StrictQuery) -> Response {
    query.fields().and_then(|row| admission.0.draft(row)).map_or_else(bad_request, |rule| json(&rule))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ModeQuery {
    rule: String,
    mode: Mode,
}

/// Changes the mode of a rule. The query is `rule=NAME&mode=Enforce` or `rule=NAME&mode=Shadow`.
async fn change_mode(State(admission): State<Admission>, uri: Uri) -> Response {
    if admission.0.admin_token.is_none() {
        return text(StatusCode::FORBIDDEN, "changes need an admin token: start the gateway with --admin-token-file");
    }
    let ModeQuery { rule: name, mode } = match StrictQuery::parse(&uri).and_then(StrictQuery::fields) {
        Ok(query) => query,
        Err(reason) => return bad_request(reason),
    };
    let Some(policy) = admission.0.active_policy.load().policy.clone().with_mode(&name, mode) else {
        return text(StatusCode::NOT_FOUND, format_args!("the policy file has no rule {name:?}"));
    };
    tracing::warn!(rule = name, mode = status::mode(mode), "an operator changed the mode of a rule");
    admission.set_policy(policy);
    json(&admission.0.policy_status())
}

/// The policy file in the body of a request, or its problems.
struct PostedPolicy(Result<LoadedPolicy, Vec<Problem>>);

impl FromRequest<Admission> for PostedPolicy {
    type Rejection = Response;

    async fn from_request(request: Request, state: &Admission) -> Result<PostedPolicy, Response> {
        let body = Bytes::from_request(request, state).await;
        let body = body.map_err(|_| text(StatusCode::PAYLOAD_TOO_LARGE, "a policy file may have 1 MiB at most"))?;
        // A long file with many problems takes seconds.
        let load = move || file::load(&file::decode(&body).map_err(|problem| vec![problem])?);
        let loaded = tokio::task::spawn_blocking(load).await;
        loaded.map(PostedPolicy).map_err(|error| text(StatusCode::INTERNAL_SERVER_ERROR, error))
    }
}

async fn policy_check(PostedPolicy(loaded): PostedPolicy) -> Response {
    let is_valid = loaded.is_ok();
    let problems = loaded.map_or_else(|errors| errors, |loaded| loaded.warnings).into_iter();
    let shown = |Problem { line, column, path, text, hint }| json!({"line": line, "column": column, "path": path, "text": text, "hint": hint});
    json(&json!({"valid": is_valid, "problems": problems.map(shown).collect::<Value>()}))
}

async fn policy_trial(State(admission): State<Admission>, PostedPolicy(loaded): PostedPolicy) -> Response {
    match loaded {
        Ok(loaded) => match admission.try_policy(loaded.policy).await {
            Ok(comparison) => json(&json!(comparison)),
            Err(error @ PolicyTrialError::TooSlow) => text(StatusCode::SERVICE_UNAVAILABLE, error),
            Err(error @ PolicyTrialError::Failed(_)) => text(StatusCode::INTERNAL_SERVER_ERROR, error),
        },
        Err(problems) => {
            let problems: Vec<String> = problems.iter().map(ToString::to_string).collect();
            (StatusCode::BAD_REQUEST, json(&json!({"problems": problems}))).into_response()
        }
    }
}

/// Sends every request from now on, one per line, for as long as the client reads. A client that reads too slowly
/// misses some, and gets their number.
///
/// With `?heartbeats`, it also sends an empty line at once and every five seconds. So load balancers keep the
/// connection open, and the client notices a frozen gateway.
async fn tap(State(admission): State<Admission>, uri: Uri) -> Response {
    const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
    let subscribers = &admission.0.reporter.tap;
    let lines =
        stream::unfold(subscribers.subscribe(), async |subscriber| Some((subscriber.next_line().await, subscriber)));
    let has_heartbeats = uri.query().is_some_and(|query| query.split('&').any(|word| word == "heartbeats"));
    let heartbeats = stream::unfold(has_heartbeats.then_some(Duration::ZERO), async |pause| {
        tokio::time::sleep(pause?).await;
        Some((Bytes::from_static(b"\n"), Some(HEARTBEAT_INTERVAL)))
    });
    let lines = stream::select(lines, heartbeats)
        .map(Ok::<_, Infallible>)
        .take_until(subscribers.stopped.clone().cancelled_owned());
    (Extension(StreamingResponse), [(CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response()
}

fn json(value: &Value) -> Response {
    ([(CONTENT_TYPE, "application/json")], format!("{value}\n")).into_response()
}

fn text(status: StatusCode, text: impl Display) -> Response {
    (status, format!("{text}\n")).into_response()
}

fn bad_request(reason: impl Display) -> Response {
    text(StatusCode::BAD_REQUEST, reason)
}
