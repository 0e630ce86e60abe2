//! Checks the host name, web origin, certificate and path of a request.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ::http::{
    HeaderName, HeaderValue, Method, StatusCode, Uri,
    header::{
        ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, FORWARDED, HOST,
        LOCATION, ORIGIN,
    },
};
use axum::extract::Request;

use super::{
    HttpState,
    plain_response::{empty, plain_error, with_type},
};
use crate::{
    Response,
    listener::{Peer, without_default_port},
    tls::TlsPeer,
};

/// The origins of web pages that may use the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origins {
    /// Every page may use the API, which is etcd's default.
    Any,
    /// Only these origins may use the API. etcd only prevents other pages from reading responses. Here their requests
    /// are refused, because a browser sends the `POST` of a form without asking first.
    Listed(Vec<String>),
}

impl Origins {
    /// The CORS fields of the response, if the page may read it.
    pub(super) fn headers_for(&self, request: &Request) -> Option<[(HeaderName, HeaderValue); 3]> {
        let origin = match self {
            Origins::Any => HeaderValue::from_static("*"),
            Origins::Listed(_) => request.headers().get(ORIGIN).filter(|origin| self.allows(origin))?.clone(),
        };
        Some([
            (ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE")),
            (ACCESS_CONTROL_ALLOW_ORIGIN, origin),
            (ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("accept, content-type, authorization")),
        ])
    }

    fn allows(&self, origin: &HeaderValue) -> bool {
        match (self, origin.to_str()) {
            (Origins::Any, _) => true,
            (Origins::Listed(listed), Ok(origin)) => listed.iter().any(|allowed| is_same_origin(allowed, origin)),
            (Origins::Listed(_), Err(_)) => false,
        }
    }

    /// Returns true if the request comes from a page that may not use the API. Pages of this server may.
    fn refuses(&self, request: &Request) -> bool {
        request.headers().get(ORIGIN).is_some_and(|origin| !self.allows(origin)) && is_cross_origin(request)
    }
}

/// Returns true if the request comes from a web page of another server.
pub fn is_cross_origin<B>(request: &::http::Request<B>) -> bool {
    let Some(origin) = request.headers().get(ORIGIN) else { return false };
    let is_own = |origin: &str| {
        let (scheme, _) = origin.split_once("://").unwrap_or_default();
        is_same_origin(origin, &format!("{scheme}://{}", host(request)))
    };
    !origin.to_str().is_ok_and(is_own)
}

/// Compares two origins. A browser leaves out the default port of a scheme, but the flag has to name it, as in etcd.
fn is_same_origin(one: &str, other: &str) -> bool {
    let parts = |origin: &str| {
        let (scheme, host) = origin.split_once("://")?;
        Some([scheme, without_default_port(scheme, host.trim_end_matches('/'))].map(str::to_ascii_lowercase))
    };
    one == other || parts(one).is_some_and(|one| parts(other) == Some(one))
}

impl HttpState {
    /// The error for a client that may not use this port, whatever it requests.
    pub(super) fn refuse_caller(&self, request: &Request, path: &str) -> Option<Response> {
        match request.extensions().get::<TlsPeer>() {
            None => {
                let name = without_port(host(request));
                let hosts = &self.options.hosts;
                if !hosts.is_empty() && !hosts.iter().any(|host| host == "*" || host == name) {
                    tracing::warn!(host = name, "refused a request: its host is not in --host-whitelist");
                    return Some(plain_error(StatusCode::MISDIRECTED_REQUEST, &foreign_host(name)));
                }
            }
            Some(tls) => {
                // The JSON API cannot use the user of a client certificate. Serving the request as another user would
                // be wrong, so it is refused.
                let named = tls.common_name.as_ref().is_some_and(|name| !name.is_empty());
                let guarded = self.options.client_cert_auth && self.options.json && path.starts_with("/v3/");
                if named && guarded && self.probes.auth_enabled() {
                    let text = "CommonName of client sending a request against gateway will be ignored and not used as expected";
                    return Some(plain_error(StatusCode::BAD_REQUEST, text));
                }
            }
        }
        if path.starts_with("/v3/") && self.options.origins.refuses(request) {
            return Some(plain_error(StatusCode::FORBIDDEN, "this origin may not use the API; add it to --cors"));
        }
        None
    }
}

fn foreign_host(name: &str) -> String {
    format!(
        "\nThe host {name:?} of this request is not in the server's host whitelist.\n\n\
         This check stops web pages that point their own DNS name at this server (DNS rebinding,\n\
         CVE-2018-5702). To allow this host name, either\n\
         - use TLS, or\n\
         - start the server with --host-whitelist {name:?}."
    )
}

/// Returns true if a request comes from this machine and is meant for it.
///
/// The address alone is not enough. A web page can point its own DNS name to this machine (DNS rebinding), and a proxy
/// on this machine forwards requests of other machines.
pub fn is_local<B>(request: &::http::Request<B>) -> bool {
    let is_loopback = |address: IpAddr| address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST;
    let peer = request.extensions().get::<Peer>().map(|peer| peer.address.ip().to_canonical());
    let name = without_port(host(request)).trim_start_matches('[').trim_end_matches(']');
    let is_forwarded =
        request.headers().keys().any(|name| name == FORWARDED || name.as_str().starts_with("x-forwarded-"));
    peer.is_some_and(is_loopback) && (name == "localhost" || name.parse().is_ok_and(is_loopback)) && !is_forwarded
}

/// The host of the request, with its port.
pub(super) fn host<B>(request: &::http::Request<B>) -> &str {
    let header = request.headers().get(HOST).and_then(|host| host.to_str().ok());
    request.uri().authority().map(|authority| authority.as_str()).or(header).unwrap_or_default()
}

fn without_port(host: &str) -> &str {
    if let Some((address, _)) = host.strip_prefix('[').and_then(|rest| rest.split_once("]:")) {
        return address;
    }
    match host.split_once(':') {
        Some((name, port)) if !port.contains(':') => name,
        _ => host,
    }
}

/// The path with its escapes decoded. Invalid UTF-8 is replaced, so such a path matches no endpoint.
pub(super) fn decoded_path(uri: &Uri) -> String {
    percent_encoding::percent_decode_str(uri.path()).decode_utf8_lossy().into_owned()
}

/// Redirects a request whose path has dots, double slashes or no slash after `/v3`, as Go's HTTP server does.
pub(super) fn redirect_to_clean_path(request: &Request, json: bool) -> Option<Response> {
    let path = request.uri().path();
    let mut clean = clean_path(path);
    if json && clean == "/v3" {
        clean.push('/');
    }
    if clean == path {
        return None;
    }
    if let Some(query) = request.uri().query() {
        clean.push('?');
        clean.push_str(query);
    }
    // Browsers read a backslash as a slash, and two slashes as the start of a host.
    let clean = clean.replace('\\', "%5C");
    let location = HeaderValue::from_bytes(clean.as_bytes()).ok()?;
    let mut response = if matches!(*request.method(), Method::GET | Method::HEAD) {
        let link = clean.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&#34;");
        let body = format!("<a href=\"{link}\">Temporary Redirect</a>.\n\n");
        with_type(StatusCode::TEMPORARY_REDIRECT, "text/html; charset=utf-8", body)
    } else {
        empty(StatusCode::TEMPORARY_REDIRECT)
    };
    response.headers_mut().insert(LOCATION, location);
    Some(response)
}

/// Resolves `.`, `..` and empty parts in a path. The result begins with exactly one slash, so it cannot lead to another
/// host.
fn clean_path(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let mut clean = String::with_capacity(path.len() + 1);
    for part in &parts {
        clean.push('/');
        clean.push_str(part);
    }
    if clean.is_empty() || path.ends_with('/') {
        clean.push('/');
    }
    clean
}
