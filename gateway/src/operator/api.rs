//! The operator's HTTP API, in JSON: `/forebay/v1/top`, `/history`, `/refusals`, `/policy`, `/quota`,
//! `/explain`, `/draft` and `/tap`.
//!
//! `/forebay/v1/policy/file` has the text of the policy file, and `/policy/check` lists the problems of another one.
//! `/forebay/v1/policy/try` takes a policy file and shows what it would have done with the requests of the last hour.
//! `/forebay/v1/policy/mode` lets a rule enforce its limits or only count, until the policy file is loaded again. It
//! needs an admin token.
//!
//! Responses contain keys and names of clients. So with an admin token ([`AdmissionConfig::admin_token`]), each request
//! must carry it. Without one, only requests from this machine get a response ([`is_local`]), and web pages of other
//! servers cannot send a `POST`.
//!
//! [`AdmissionConfig::admin_token`]: crate::AdmissionConfig::admin_token

use std::{convert::Infallible, fmt::Display};

use axum::{
    Extension, Router,
    body::Body,
    extract::{DefaultBodyLimit, FromRequest, RawQuery, Request, State},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse as _, Response},
    routing::{get, post},
};
use bytes::Bytes;
use forebay_edge::http::{Streamed, is_cross_origin, is_local};
use forebay_policies::{
    Mode,
    file::{self, FILE_BYTES_MAX, LoadedPolicy, Problem},
};
use futures::stream;
use http::{
    Method, StatusCode,
    header::{AUTHORIZATION, CONTENT_TYPE, COOKIE},
};
use serde_json::{Value, json};
use tokio::sync::broadcast::error::RecvError;
use tower_http::{sensitive_headers::SetSensitiveRequestHeadersLayer, trace::TraceLayer};

use super::{explain::pairs, policy_trial::PolicyTrialError, status};
use crate::admission::Admission;

impl Admission {
    /// The routes of the API. `more` has further routes that only the operator may use.
    pub fn operator_routes(&self, more: Router) -> Router {
        let page = |page: fn(&Admission) -> Value| get(move |State(admission)| async move { json(&page(&admission)) });
        let unknown = async || {
            let known = "top, history, refusals, policy, policy/file, policy/check, policy/try, policy/mode, quota, explain, draft and tap";
            text(StatusCode::NOT_FOUND, format_args!("there is {known}"))
        };
        let log = |request: &Request, _: &tracing::Span| {
            tracing::debug!(method = %request.method(), uri = %request.uri(), headers = ?request.headers(), "operator API");
        };
        Router::new()
            .route("/forebay/v1/top", page(|admission| admission.0.top()))
            .route("/forebay/v1/history", page(|admission| admission.0.recent.lock().load_json()))
            .route("/forebay/v1/refusals", page(|admission| admission.0.recent.lock().refusals_json()))
            .route("/forebay/v1/policy", page(|admission| admission.0.policy_status()))
            .route("/forebay/v1/policy/file", page(|admission| json!({"text": *admission.0.policy_text.lock()})))
            .route("/forebay/v1/policy/check", post(policy_check).get(unknown))
            .route("/forebay/v1/policy/try", post(policy_trial).get(unknown))
            .route("/forebay/v1/policy/mode", post(change_mode).get(unknown))
            .route("/forebay/v1/quota", get(quota))
            .route("/forebay/v1/explain", get(explain))
            .route("/forebay/v1/draft", get(draft))
            .route("/forebay/v1/tap", get(tap))
            .route("/forebay/v1/", get(unknown))
            .route("/forebay/v1/{*other}", get(unknown))
            .with_state(self.clone())
            .merge(more)
            .method_not_allowed_fallback((StatusCode::METHOD_NOT_ALLOWED, "nothing can be changed here\n"))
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
    let said = request.headers().get(AUTHORIZATION).and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    let refusal = match &admission.0.admin_token {
        Some(token) if said.is_some_and(|said| token.is(said)) => return next.run(request).await,
        Some(_) => "only who brings the admin token is told: Authorization: Bearer TOKEN",
        // A browser sends a simple POST of any page without asking first.
        None if request.method() == Method::POST && is_cross_origin(&request) => {
            "a web page of another server may not send this"
        }
        None if is_local(&request) => return next.run(request).await,
        None => {
            "only this machine is told, as 127.0.0.1, ::1 or localhost and not through a proxy; \
             --admin-token-file opens this to others"
        }
    };
    text(StatusCode::FORBIDDEN, refusal)
}

async fn quota(State(admission): State<Admission>) -> Response {
    json(&admission.0.quota_status(admission.usage().await))
}

async fn explain(State(admission): State<Admission>, RawQuery(query): RawQuery) -> Response {
    admission.0.explain(&query.unwrap_or_default()).map_or_else(bad_request, String::into_response)
}

async fn draft(State(admission): State<Admission>, RawQuery(query): RawQuery) -> Response {
    admission.0.draft(&query.unwrap_or_default()).map_or_else(bad_request, |rule| json(&rule))
}

/// Changes the mode of a rule. The query is `rule=NAME&mode=Enforce` or `rule=NAME&mode=Shadow`.
async fn change_mode(State(admission): State<Admission>, RawQuery(query): RawQuery) -> Response {
    if admission.0.admin_token.is_none() {
        return text(StatusCode::FORBIDDEN, "nothing can be changed without an admin token: --admin-token-file");
    }
    let query: Vec<_> = match pairs(query.as_deref().unwrap_or_default()).collect() {
        Ok(query) => query,
        Err(error) => return bad_request(error),
    };
    if let Some((other, _)) = query.iter().find(|(name, _)| !["rule", "mode"].contains(name)) {
        return bad_request(format_args!("{other:?}: there is rule and mode"));
    }
    let value = |wanted| query.iter().rfind(|(name, _)| *name == wanted).map(|(_, value)| value.as_str());
    let (name, mode) = match value("rule").zip(value("mode")) {
        Some((name, "Enforce")) => (name, Mode::Enforce),
        Some((name, "Shadow")) => (name, Mode::Shadow),
        Some((_, other)) => return bad_request(format_args!("{other:?} is no mode: Enforce or Shadow")),
        None => return bad_request("say which: policy/mode?rule=NAME&mode=Enforce"),
    };
    let mut policy = admission.0.active_policy.load().policy.clone();
    let Some(rule) = policy.rules.iter_mut().find(|rule| rule.name == name && !rule.is_ours()) else {
        return text(StatusCode::NOT_FOUND, format_args!("the policy file has no rule {name:?}"));
    };
    rule.mode = mode;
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
        let body = body.map_err(|_| text(StatusCode::PAYLOAD_TOO_LARGE, "a policy file has a MiB at most"))?;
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
async fn tap(State(admission): State<Admission>) -> Response {
    let lines = stream::unfold(admission.0.tap.open(), |mut taps| async move {
        let line = match taps.recv().await {
            Ok(event) => event.to_string(),
            Err(RecvError::Lagged(missed)) => json!({"missed": missed}).to_string(),
            Err(RecvError::Closed) => return None,
        };
        Some((Ok::<_, Infallible>(line + "\n"), taps))
    });
    (Extension(Streamed), [(CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response()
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
