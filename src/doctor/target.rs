//! A small HTTP client. It opens a connection for each request, because the doctor sends only a few small ones. A running
//! process asks itself without a connection.

use std::{
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::{Context as _, bail};
use forebay_ctl::go::with_scheme;
use forebay_edge::{
    Body,
    http::HttpHandler,
    tls::{CertificateValidity, ClientOptions, Connector},
};
use forebay_gateway::{
    OwnCall,
    upstream::{self, Address, PlainConnector, TlsConnector},
};
use http::{Method, header::HOST, uri::Scheme};
use http_body_util::{BodyExt as _, Limited};
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::lookup_host,
    time::timeout,
};

use crate::observe;

/// The longest response that is read. Metrics pages are much shorter.
const ANSWER_BYTES_MAX: u64 = 16 << 20;

/// An endpoint to query.
#[derive(Clone)]
pub(super) struct Target {
    /// The URL in a form that etcdctl accepts.
    pub(super) url: String,
    pub(super) host: String,
    route: Route,
    timeout: Duration,
    /// The certificate that the endpoint showed first.
    certificate: OnceLock<Option<CertificateValidity>>,
}

/// The way to an endpoint.
#[derive(Clone)]
enum Route {
    Network {
        address: Address,
        connector: Arc<dyn upstream::Connector>,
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
        let connector: Arc<dyn upstream::Connector> = match address.scheme == Scheme::HTTPS {
            true => {
                let options = tls.with_context(|| format!("{text}: no TLS settings"))?;
                Arc::new(TlsConnector(Connector::new(options.clone())?))
            }
            false => Arc::new(PlainConnector),
        };
        let host = if address.socket.is_some() { "localhost" } else { address.authority.host() };
        let host = host.trim_matches(['[', ']']).to_owned();
        Ok(Target { url, host, route: Route::Network { address, connector }, timeout, certificate: OnceLock::new() })
    }

    /// Creates a target for this process, which clients reach at `url`.
    pub(super) fn this_process(url: String, http: HttpHandler, timeout: Duration) -> Target {
        Target { url, host: "localhost".to_owned(), route: Route::Process(http), timeout, certificate: OnceLock::new() }
    }

    /// Returns the validity of the endpoint's certificate, once a request was sent with TLS.
    pub(super) fn certificate(&self) -> Option<CertificateValidity> {
        *self.certificate.get()?
    }

    /// Sends a GET.
    pub(super) async fn get(&self, path: &str) -> anyhow::Result<HttpResponse> {
        self.exchange(Method::GET, path, "", "").await
    }

    /// Sends a GET with the admin token, for pages that a gateway shows only to its operator.
    pub(super) async fn get_as_operator(&self, path: &str) -> anyhow::Result<HttpResponse> {
        self.exchange(Method::GET, path, &observe::authorization(), "").await
    }

    /// Calls a method of the JSON API. A refusal is returned as an error with the server's text.
    pub(super) async fn post(&self, path: &str, body: &Value, token: Option<&str>) -> anyhow::Result<Value> {
        let body = body.to_string();
        let token = token.map_or_else(String::new, |token| format!("Authorization: {token}\r\n"));
        let (status, text) = self.exchange(Method::POST, path, &token, &body).await?;
        let value: Value = serde_json::from_str(&text).with_context(|| format!("{path}: {status} {}", text.trim()))?;
        match value["error"].as_str().or(value["message"].as_str()) {
            Some(error) if status != 200 => bail!("{error}"),
            _ => Ok(value),
        }
    }

    /// Sends a request. `header` is empty or one line.
    async fn exchange(&self, method: Method, path: &str, header: &str, body: &str) -> anyhow::Result<HttpResponse> {
        let exchange = async {
            let (address, connector) = match &self.route {
                Route::Network { address, connector } => (address, connector),
                Route::Process(http) => return within(http, method, path, body).await,
            };
            let request = format!(
                "{method} {path} HTTP/1.0\r\nHost: {}\r\n{header}Content-Length: {}\r\n\r\n{body}",
                address.authority,
                body.len()
            );
            // The connector would shuffle the addresses of a name, but all requests must reach the same member.
            let found = match (&address.socket, address.authority.port_u16()) {
                (None, Some(port)) => lookup_host((self.host.as_str(), port)).await?.collect(),
                _ => Vec::new(),
            };
            let opened = connector.open(address, found).await?;
            self.certificate.get_or_init(|| opened.certificate);
            exchange_over(opened.io, &request).await
        };
        timeout(self.timeout, exchange).await.with_context(|| format!("no answer within {:?}", self.timeout))?
    }
}

/// Passes a request to this process, as from a client without a user.
async fn within(http: &HttpHandler, method: Method, path: &str, body: &str) -> anyhow::Result<HttpResponse> {
    let is_api = method == Method::POST;
    // A gateway neither limits these calls nor counts them as load.
    let request = http::Request::builder().method(method).uri(path).header(HOST, "localhost").extension(OwnCall);
    let request = request.body(Body::full(body.to_owned()))?;
    let response = if is_api { http.client(request).await } else { http.metrics(request).await };
    let status = response.status().as_u16();
    let limit = usize::try_from(ANSWER_BYTES_MAX).unwrap_or(usize::MAX);
    let body = Limited::new(response.into_body(), limit).collect().await.map_err(|error| anyhow::anyhow!(error))?;
    Ok((status, String::from_utf8_lossy(&body.to_bytes()).into_owned()))
}

async fn exchange_over<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    request: &str,
) -> anyhow::Result<HttpResponse> {
    stream.write_all(request.as_bytes()).await?;
    let mut received = Vec::new();
    match (&mut stream).take(ANSWER_BYTES_MAX).read_to_end(&mut received).await {
        Ok(_) => {}
        // Some servers close the connection without ending TLS first. The response is complete anyway.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
        Err(error) => return Err(error.into()),
    }
    // An HTTP/2 server begins with a short SETTINGS frame.
    if matches!(received[..], [0, 0, _, 4, 0, 0, 0, 0, 0, ..]) {
        bail!("it speaks only HTTP/2, as some load balancers do; the doctor needs the address of a member or gateway");
    }
    let text = String::from_utf8_lossy(&received);
    let (head, body) = text.split_once("\r\n\r\n").context("the response is not HTTP")?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).context("the response is not HTTP")?;
    Ok((status, body.to_owned()))
}

#[cfg(test)]
mod tests {
    use forebay_edge::tls::{Protocol, ServerVerification};

    use super::*;

    #[tokio::test]
    async fn an_endpoint_that_speaks_only_http_2_is_named_as_such() {
        let (near, mut far) = tokio::io::duplex(100);
        far.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
        far.shutdown().await.unwrap();
        let error = exchange_over(near, "GET /health HTTP/1.0\r\n\r\n").await.unwrap_err();
        assert!(error.to_string().starts_with("it speaks only HTTP/2"), "{error}");
    }

    #[test]
    fn an_endpoint_is_a_url_or_a_host_and_a_port() {
        let tls = ClientOptions {
            verify: ServerVerification::InsecureSkip,
            identity: None,
            server_name: None,
            protocol: Protocol::default(),
            speaks: vec![],
        };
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
