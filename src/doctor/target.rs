//! An endpoint that the doctor queries. Each request has a connection of its own, because there are only a few small
//! ones. A running process asks itself without a connection.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::{Context as _, bail};
use forebay_ctl::go::with_scheme;
use forebay_edge::{
    Body, BoxError,
    http::HttpHandler,
    tls::{CertificateValidity, ClientOptions, Connector},
};
use forebay_gateway::{
    OwnCall,
    upstream::{self, Address, PlainConnector, TlsConnector},
};
use forebay_proto::etcdserverpb::{StatusRequest, maintenance_client::MaintenanceClient};
use http::{
    Method,
    header::{AUTHORIZATION, HOST},
    uri::Scheme,
};
use http_body_util::{BodyExt as _, Limited};
use serde_json::Value;
use tokio::time::timeout;

use crate::{grpc_client, http_client, observe};

/// The longest response that is read. Metrics pages are much shorter.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// The beginning of the error for a name that DNS does not resolve in time.
pub(super) const UNRESOLVED: &str = "cannot resolve the name";

/// An endpoint to query.
#[derive(Clone)]
pub(super) struct Target {
    /// The URL in a form that etcdctl accepts.
    pub(super) url: String,
    pub(super) host: String,
    route: Route,
    timeout: Duration,
    /// The IP address and the certificate of the first connection.
    first_connection: OnceLock<(Option<SocketAddr>, Option<CertificateValidity>)>,
}

/// The way to an endpoint.
#[derive(Clone)]
enum Route {
    Network {
        address: Address,
        connector: Arc<dyn upstream::Connector>,
        tls: Option<Box<ClientOptions>>,
    },
    /// The endpoint is this process.
    Process(HttpHandler),
}

/// HTTP status and body of a response.
pub(super) type HttpResponse = (u16, String);

impl Target {
    /// Parses an endpoint as etcdctl does. Without a scheme, `is_tls` selects TLS, which needs `tls`.
    pub(super) fn parse(
        text: &str,
        is_tls: bool,
        tls: Option<&ClientOptions>,
        timeout: Duration,
    ) -> anyhow::Result<Target> {
        let url = with_scheme(text, is_tls);
        let address: Address = url.trim_end_matches('/').parse()?;
        let tls = (address.scheme == Scheme::HTTPS).then(|| tls.with_context(|| format!("{text}: no TLS settings")));
        let tls = tls.transpose()?.cloned().map(Box::new);
        let connector = connector(tls.as_deref(), "http/1.1")?;
        let host = if address.socket.is_some() { "localhost" } else { address.authority.host() };
        let host = host.trim_matches(['[', ']']).to_owned();
        Ok(Target {
            url,
            host,
            route: Route::Network { address, connector, tls },
            timeout,
            first_connection: OnceLock::new(),
        })
    }

    /// Creates a target for this process, which clients reach at `url`.
    pub(super) fn this_process(url: String, http: HttpHandler, timeout: Duration) -> Target {
        Target {
            url,
            host: "localhost".to_owned(),
            route: Route::Process(http),
            timeout,
            first_connection: OnceLock::new(),
        }
    }

    /// Returns the validity of the endpoint's certificate, once a request was sent with TLS.
    pub(super) fn certificate(&self) -> Option<CertificateValidity> {
        self.first_connection.get()?.1
    }

    /// Sends a GET.
    pub(super) async fn get(&self, path: &str) -> anyhow::Result<HttpResponse> {
        self.exchange(Method::GET, path, None, String::new()).await
    }

    /// Sends a GET with the admin token, for pages that a gateway shows only to its operator.
    pub(super) async fn get_as_operator(&self, path: &str) -> anyhow::Result<HttpResponse> {
        self.exchange(Method::GET, path, observe::authorization().as_deref(), String::new()).await
    }

    /// Calls a method of the JSON API. A refusal is returned as an error with the server's text.
    pub(super) async fn post(&self, path: &str, body: &Value, token: Option<&str>) -> anyhow::Result<Value> {
        let (status, text) = self.exchange(Method::POST, path, token, body.to_string()).await?;
        let Ok(value) = serde_json::from_str::<Value>(&text) else { bail!("{path}: {status} {}", text.trim()) };
        match value["error"].as_str().or(value["message"].as_str()) {
            Some(error) if status != 200 => bail!("{error}"),
            _ => Ok(value),
        }
    }

    /// Finds out if the endpoint speaks gRPC, or why not. A load balancer may pass on only one version of HTTP. `None`
    /// if there is no answer.
    pub(super) async fn probe_grpc(&self) -> Option<Result<(), String>> {
        let Route::Network { address, tls, .. } = &self.route else { return None };
        let connector = connector(tls.as_deref(), "h2").ok()?;
        let found = self.resolve(address).await.ok()?;
        let call = async {
            match grpc_client::connect(connector, address, Some(found), self.timeout).await {
                Ok(channel) => {
                    grpc_client::why_unusable(MaintenanceClient::new(channel).status(StatusRequest {}).await.err()?)
                }
                Err(error) => Some(anyhow::Error::new(error).root_cause().to_string()),
            }
        };
        Some(timeout(self.timeout, call).await.ok()?.map_or(Ok(()), Err))
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        authorization: Option<&str>,
        body: String,
    ) -> anyhow::Result<HttpResponse> {
        let mut request = http::Request::builder().method(method).uri(path);
        let late = || format!("no answer within {:?}", self.timeout);
        let (address, connector) = match &self.route {
            Route::Network { address, connector, .. } => (address, connector),
            Route::Process(http) => {
                return timeout(self.timeout, within(http, request, body)).await.ok().with_context(late)?;
            }
        };
        if let Some(authorization) = authorization {
            request = request.header(AUTHORIZATION, authorization.as_bytes());
        }
        // With the file name of a socket as host, a gateway would not take the request as local.
        let host = if address.socket.is_some() { "localhost" } else { address.authority.as_str() };
        let request = request.header(HOST, host).body(Body::full(body))?;
        let found = self.resolve(address).await.context(UNRESOLVED)?;
        let exchange = async {
            let opened = connector.open(address, found).await?;
            self.first_connection.get_or_init(|| (opened.peer, opened.certificate));
            read(http_client::send(opened.io, request).await?).await
        };
        timeout(self.timeout, exchange).await.ok().with_context(late)?
    }

    /// Returns the endpoint's IP addresses. The name is resolved only for the first connection: all requests must reach
    /// the same member, and a slow name server must not count as its latency.
    async fn resolve(&self, address: &Address) -> io::Result<Vec<SocketAddr>> {
        Ok(match self.first_connection.get() {
            Some((peer, _)) => peer.iter().copied().collect(),
            None if address.socket.is_some() => Vec::new(),
            None => timeout(self.timeout, address.lookup()).await??,
        })
    }
}

/// Returns a connector that asks for this version of HTTP.
fn connector(tls: Option<&ClientOptions>, protocol: &'static str) -> anyhow::Result<Arc<dyn upstream::Connector>> {
    let Some(options) = tls else { return Ok(Arc::new(PlainConnector)) };
    Ok(Arc::new(TlsConnector(Connector::new(ClientOptions { alpn: vec![protocol], ..options.clone() })?)))
}

/// Passes a request to this process, as from a client without a user.
async fn within(http: &HttpHandler, request: http::request::Builder, body: String) -> anyhow::Result<HttpResponse> {
    // A gateway does not limit these calls, and shows them as those of an admin.
    let request = request.header(HOST, "localhost").extension(OwnCall).body(Body::full(body))?;
    read(if request.method() == Method::POST { http.client(request).await } else { http.metrics(request).await }).await
}

async fn read(response: http::Response<impl hyper::body::Body<Error: Into<BoxError>>>) -> anyhow::Result<HttpResponse> {
    let status = response.status().as_u16();
    let body =
        Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await.map_err(anyhow::Error::from_boxed)?;
    Ok((status, String::from_utf8_lossy(&body.to_bytes()).into_owned()))
}

#[cfg(test)]
mod tests {
    use forebay_edge::tls::ServerVerification;

    use super::*;

    #[test]
    fn an_endpoint_is_a_url_or_a_host_and_a_port() {
        let tls = ClientOptions::new(ServerVerification::InsecureSkip, None, "http/1.1");
        let parse = |text: &str| {
            let target = Target::parse(text, false, Some(&tls), Duration::from_secs(1)).ok()?;
            let Route::Network { address, .. } = target.route else { return None };
            Some((target.host, address.authority.port_u16()?))
        };
        assert_eq!(parse("10.0.0.1:2379"), Some(("10.0.0.1".into(), 2379)));
        assert_eq!(parse("http://[::1]:23/"), Some(("::1".into(), 23)));
        assert_eq!(parse("etcd.example"), Some(("etcd.example".into(), 2379)));
        assert_eq!(parse("unix://a:1"), Some(("localhost".into(), 1)));
        assert_eq!(parse("ftp://a:1"), None);
        assert_eq!(parse("a:b"), None);
    }
}
