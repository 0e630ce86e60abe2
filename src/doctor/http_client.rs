//! A small HTTP client. It opens a connection for each request, because the doctor sends only a few small ones. A running
//! process asks itself without a connection.

use std::{io, time::Duration};

use anyhow::{Context as _, bail, ensure};
use forebay_edge::{
    Body,
    http::HttpHandler,
    tls::{ClientOptions, Connector},
};
use forebay_gateway::OwnCall;
use http::{Method, header::HOST};
use http_body_util::{BodyExt as _, Limited};
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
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
}

/// The way to an endpoint.
#[derive(Clone)]
enum Route {
    Network {
        port: u16,
        tls: Option<Connector>,
    },
    /// The endpoint is this process.
    Process(HttpHandler),
}

/// HTTP status and body of a response.
pub(super) type HttpResponse = (u16, String);

impl Target {
    /// Parses `host:port` or a URL. Without a scheme, `is_tls` selects https, which needs `tls`.
    pub(super) fn parse(
        text: &str,
        is_tls: bool,
        tls: Option<&ClientOptions>,
        timeout: Duration,
    ) -> anyhow::Result<Target> {
        let (scheme, rest) = text.split_once("://").unwrap_or((if is_tls { "https" } else { "http" }, text));
        ensure!(scheme == "http" || scheme == "https", "{text}: an endpoint must begin with http:// or https://");
        let (host, port) = rest.trim_end_matches('/').rsplit_once(':').unwrap_or((rest.trim_end_matches('/'), "2379"));
        let port = port.parse().with_context(|| format!("{text}: {port:?} is not a valid port"))?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        ensure!(!host.is_empty(), "{text}: no host");
        let tls = match scheme {
            "https" => Some(Connector::new(tls.with_context(|| format!("{text}: no TLS settings"))?.clone())?),
            _ => None,
        };
        Ok(Target { url: format!("{scheme}://{rest}"), host, route: Route::Network { port, tls }, timeout })
    }

    /// Creates a target for this process, which clients reach at `url`.
    pub(super) fn this_process(url: String, http: HttpHandler, timeout: Duration) -> Target {
        Target { url, host: "localhost".to_owned(), route: Route::Process(http), timeout }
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
            let (port, tls) = match &self.route {
                Route::Network { port, tls } => (port, tls),
                Route::Process(http) => return within(http, method, path, body).await,
            };
            let request = format!(
                "{method} {path} HTTP/1.0\r\nHost: {}:{port}\r\n{header}Content-Length: {}\r\n\r\n{body}",
                self.host,
                body.len()
            );
            let stream = TcpStream::connect((self.host.as_str(), *port)).await?;
            match tls {
                Some(tls) => exchange_over(tls.connect(stream, &self.host).await?, &request).await,
                None => exchange_over(stream, &request).await,
            }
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
    let text = String::from_utf8_lossy(&received);
    let (head, body) = text.split_once("\r\n\r\n").context("the response is not HTTP")?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).context("the response is not HTTP")?;
    Ok((status, body.to_owned()))
}

#[cfg(test)]
mod tests {
    use forebay_edge::tls::{Protocol, ServerVerification};

    use super::*;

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
            let Route::Network { port, .. } = target.route else { return None };
            Some((target.host, port))
        };
        assert_eq!(parse("10.0.0.1:2379"), Some(("10.0.0.1".into(), 2379)));
        assert_eq!(parse("http://[::1]:23/"), Some(("::1".into(), 23)));
        assert_eq!(parse("etcd.example"), Some(("etcd.example".into(), 2379)));
        assert_eq!(parse("unix://a:1"), None);
        assert_eq!(parse("a:b"), None);
    }
}
