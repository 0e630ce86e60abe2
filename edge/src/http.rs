//! The part of a client port that is not gRPC: the JSON API, websockets, health, version and metrics.
//!
//! `client_front` shows all steps of a request, in etcd's order. A JSON request becomes a gRPC call to the
//! [`Api`] of the same port, so it passes the same checks and policies. The endpoints read their data from [`Probes`],
//! which the member and the gateway implement.

mod access;
mod counted_messages;
mod details;
mod exposition;
mod health;
mod json_api;
mod metadata;
pub(crate) mod plain_response;
mod probes;
mod unread_body;
mod websocket;

use std::sync::Arc;

use ::http::{
    Method, StatusCode, Uri,
    header::{ALLOW, CONTENT_LENGTH, ORIGIN, VARY},
};
use axum::{
    Router,
    body::to_bytes,
    extract::{Request as PageRequest, State},
    handler::Handler,
    middleware::map_response,
    response::{IntoResponse as _, Response as PageResponse},
    routing::{MethodRouter, any, get},
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use prometheus::Registry;
use tokio::sync::Semaphore;
use tower_http::{CompressionLevel, compression::CompressionLayer};
use tower_service::Service as _;

pub use self::{
    access::{Origins, is_cross_origin, is_local},
    exposition::encode as encode_metrics,
    metadata::FORWARDED_FOR,
    plain_response::{JsonDialect, only_grpc},
    probes::{Probes, Versions},
};
use crate::{Api, Body, Request, Response};

/// The settings of a port's HTTP side. The defaults are those of etcd.
#[derive(Clone, Debug)]
pub struct HttpOptions {
    /// Serves `/v3/` (`--enable-grpc-gateway`).
    pub json: bool,
    /// The largest API message in bytes: `--max-request-bytes` plus half a MiB. A JSON body may be four times as large,
    /// because base64 makes it longer. A larger body is refused before it is buffered.
    pub max_message_bytes: usize,
    /// The web pages that may use the API (`--cors`).
    pub origins: Origins,
    /// The host names that requests without TLS may use (`--host-whitelist`). This protects against web pages that
    /// point their own DNS name to this server. An empty list or `*` allows all names.
    pub hosts: Vec<String>,
    /// True if clients must show certificates (`--client-cert-auth`).
    pub client_cert_auth: bool,
    /// Serves `/proxy/health` and `/proxy/metrics`.
    pub is_proxy: bool,
    /// True if the alarm NOSPACE does not fail `/health`, as with etcd's grpc-proxy. Recovery needs the proxy.
    pub ignores_no_space: bool,
    /// The number of open websockets; further ones are refused. Each needs a task, two small buffers and memory for one
    /// message of the largest size.
    pub max_websockets: usize,
    /// Metrics whose labels name clients and their keys. Metrics ports always show them. Client ports show them only to
    /// requests from this machine that do not come from a web page, because a user of the API should not see what other
    /// clients do.
    pub names: Registry,
}

impl Default for HttpOptions {
    fn default() -> HttpOptions {
        HttpOptions {
            json: true,
            max_message_bytes: 2 << 20,
            origins: Origins::Any,
            hosts: Vec::new(),
            client_cert_auth: false,
            is_proxy: false,
            ignores_no_space: false,
            max_websockets: 10_000,
            names: Registry::new(),
        }
    }
}

/// Handles HTTP requests that are not gRPC. Cheap to clone; one handler serves all listeners of a role.
#[derive(Clone)]
pub struct HttpHandler {
    /// The router of client ports. Calls of the JSON API go to the [`Api`], as gRPC calls do.
    pub client_router: Router,
    /// The router of ports that only have metrics and health (`--listen-metrics-urls`).
    pub metrics_router: Router,
}

/// Marks a response whose body is sent as it is made. It must account for its own memory.
#[derive(Clone, Copy, Debug)]
pub struct StreamingResponse;

struct HttpState {
    api: Api,
    probes: Arc<dyn Probes>,
    options: HttpOptions,
    health: health::Metrics,
    websockets: Arc<Semaphore>,
}

impl HttpHandler {
    /// Creates a handler and registers the health metrics.
    pub fn new(
        api: Api,
        probes: Arc<dyn Probes>,
        options: HttpOptions,
        registry: &Registry,
    ) -> prometheus::Result<HttpHandler> {
        let health = health::Metrics::register(registry)?;
        let websockets = Arc::new(Semaphore::new(options.max_websockets));
        let shared = Arc::new(HttpState { api, probes, options, health, websockets });
        let pages = health::routes().fallback(async || plain_response::not_found());
        let metrics_pages = pages.clone().route("/metrics", compressed(any(operator_metrics)));
        let mut client_pages = pages
            .route("/metrics", compressed(any(client_metrics)))
            .route("/version", get_only(version))
            .route("/debug/vars", get_only(debug_vars));
        if shared.options.json {
            client_pages = client_pages.route("/v3/", any(json)).route("/v3/{*method}", any(json));
        }
        let front = |pages: Router<Arc<HttpState>>| (Arc::clone(&shared), pages.with_state(Arc::clone(&shared)));
        Ok(HttpHandler {
            client_router: Router::new().fallback(client_front).with_state(front(client_pages)),
            metrics_router: Router::new().fallback(metrics_front).with_state(front(metrics_pages)),
        })
    }

    /// Handles a request on a client port.
    pub async fn client(&self, request: Request) -> Response {
        serve(&self.client_router, request).await
    }

    /// Handles a request on a metrics port.
    pub async fn metrics(&self, request: Request) -> Response {
        serve(&self.metrics_router, request).await
    }
}

/// Lets a router respond. Unless the body is [`StreamingResponse`], it is collected, so that the listener can account
/// for its memory.
pub async fn serve(router: &Router, mut request: Request) -> Response {
    let request_body = unread_body::SharedBody::of(&mut request);
    let Ok(response) = router.clone().call(request).await;
    let (mut head, body) = response.into_parts();
    if head.extensions.get::<StreamingResponse>().is_some() {
        head.headers.remove(CONTENT_LENGTH);
        return Response::from_parts(head, Body::new(body));
    }
    if let Some(request_body) = request_body.filter(|_| !head.status.is_success()) {
        request_body.discard_rest().await;
    }
    match to_bytes(body, usize::MAX).await {
        Ok(page) => Response::from_parts(head, Body::full(page)),
        Err(error) => plain_response::plain_error(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

/// The steps before a request of a client port is routed. `CorsLayer` cannot set the CORS fields, because etcd sends
/// all of them with every response.
async fn client_front(State((shared, pages)): State<(Arc<HttpState>, Router)>, request: PageRequest) -> PageResponse {
    let mut path = shared.path(&request);
    if let Some(rest) = path.strip_prefix("/v3beta/") {
        // Clients of etcd 3.3 use this path. The current API serves them too.
        path = format!("/v3/{rest}");
    }
    if let Some(refusal) = shared.refuse_caller(&request, &path) {
        return refusal.into_response();
    }
    // Web pages of other origins need no access to the metrics.
    let cors = (path != "/metrics").then(|| shared.options.origins.headers_for(&request)).flatten();
    let response = match *request.method() {
        Method::OPTIONS => StatusCode::OK.into_response(),
        _ => route(pages, &path, shared.options.json, request).await,
    };
    (cors.filter(|_| response.status() != StatusCode::SWITCHING_PROTOCOLS), response).into_response()
}

async fn metrics_front(State((shared, pages)): State<(Arc<HttpState>, Router)>, request: PageRequest) -> PageResponse {
    route(pages, &shared.path(&request), false, request).await
}

impl HttpState {
    /// The path of a request. A gateway also accepts the paths under which etcd's grpc-proxy reports its own state.
    fn path(&self, request: &PageRequest) -> String {
        let path = access::decoded_path(request.uri());
        match path.strip_prefix("/proxy") {
            Some(own @ ("/health" | "/metrics")) if self.options.is_proxy => own.to_owned(),
            _ => path,
        }
    }

    fn metrics(&self, told_names: bool) -> Response {
        let mut families = self.probes.metrics();
        if told_names {
            families.extend(self.options.names.gather());
            families.sort_by(|one, other| one.name().cmp(other.name()));
        }
        let content_type = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";
        plain_response::with_type(StatusCode::OK, content_type, exposition::encode(&families))
    }
}

/// Routes a request as Go's HTTP server does: by `path`, which is its path without escapes.
async fn route(mut pages: Router, path: &str, has_json: bool, mut request: PageRequest) -> PageResponse {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_');
    if let Some(redirect) = access::redirect_to_clean_path(&request, has_json) {
        return redirect.into_response();
    }
    if path != request.uri().path() {
        let mut uri = request.uri().clone().into_parts();
        let query = request.uri().query().unwrap_or_default();
        uri.path_and_query = format!("{}?{query}", utf8_percent_encode(path, ESCAPED)).parse().ok();
        *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();
    }
    pages.call(request).await.into_response()
}

/// Serves the JSON API. The websocket extractor of axum would need hyper's server.
async fn json(State(shared): State<Arc<HttpState>>, uri: Uri, request: PageRequest) -> Response {
    let mut request = request.map(Body::new);
    let mut response = match websocket::is_upgrade(&request) {
        true => websocket::upgrade(shared, uri.path(), &mut request).unwrap_or_else(websocket::refusal),
        false => shared.json(uri.path(), request).await,
    };
    if response.body().uncounted() == 0 {
        response.extensions_mut().insert(StreamingResponse);
    }
    response
}

/// Compresses a page for clients that accept gzip. As in etcd, the response has no `Vary`.
fn compressed(page: MethodRouter<Arc<HttpState>>) -> MethodRouter<Arc<HttpState>> {
    let without_vary = async |mut response: PageResponse| {
        response.headers_mut().remove(VARY);
        response
    };
    let page: MethodRouter<_> = page.layer(CompressionLayer::new().quality(CompressionLevel::Fastest));
    page.layer(map_response(without_vary))
}

async fn operator_metrics(State(shared): State<Arc<HttpState>>) -> Response {
    shared.metrics(true)
}

async fn client_metrics(State(shared): State<Arc<HttpState>>, request: PageRequest) -> Response {
    shared.metrics(is_local(&request) && !request.headers().contains_key(ORIGIN))
}

async fn version(State(shared): State<Arc<HttpState>>) -> Response {
    let Versions { server, cluster, storage } = shared.probes.versions();
    let [server, cluster, storage] =
        [&server, cluster.as_deref().unwrap_or("not_decided"), storage.as_deref().unwrap_or("unknown")]
            .map(plain_response::quoted);
    let body = match shared.probes.json_dialect() {
        JsonDialect::Current => format!(r#"{{"etcdserver":{server},"etcdcluster":{cluster},"storage":{storage}}}"#),
        // Releases before 3.6 have no `storage`, and Python's etcd3-py fails on a field that it does not know.
        JsonDialect::Legacy => format!(r#"{{"etcdserver":{server},"etcdcluster":{cluster}}}"#),
    };
    plain_response::with_type(StatusCode::OK, "application/json", body)
}

/// The page has one variable per line, sorted by name, as in etcd.
async fn debug_vars(State(shared): State<Arc<HttpState>>) -> Response {
    let Some(mut vars) = shared.probes.debug_vars() else { return plain_response::not_found() };
    vars.sort_by_key(|(name, _)| *name);
    let lines: Vec<String> = vars.iter().map(|(name, value)| format!("{name:?}: {value}")).collect();
    let body = format!("{{\n{}\n}}\n", lines.join(",\n"));
    plain_response::with_type(StatusCode::OK, "application/json; charset=utf-8", body)
}

/// Serves `GET` alone, without `HEAD`, as etcd does.
fn get_only<T: 'static>(handler: impl Handler<T, Arc<HttpState>>) -> MethodRouter<Arc<HttpState>> {
    let refuse =
        async || ([(ALLOW, "GET")], plain_response::plain_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed"));
    get(handler).head(refuse).fallback(refuse)
}

#[cfg(test)]
mod tests;
