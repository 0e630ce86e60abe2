//! Queries a gateway's operator API, for commands that run without an async runtime.

use std::{
    error::Error as _,
    io::{self, BufReader, Read},
    sync::{Arc, Once},
    time::Duration,
};

use anyhow::Context as _;
use bytes::{Buf as _, Bytes};
use forebay_edge::{Body, dial, dns};
use forebay_gateway::AdminToken;
use forebay_gateway::upstream::{self, Io, PlainConnector};
use futures::StreamExt as _;
use http::{
    HeaderValue, Method, Response, StatusCode,
    header::{AUTHORIZATION, HOST},
};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde::Deserialize;
use tokio::{runtime::Runtime, time::timeout};

use crate::{flags::Problem, http_client, process_id, report::print_problems};

/// How long a gateway may take to accept a connection, and for each part of a response.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a gateway may take to try a policy.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a stream may be silent. A gateway sends three heartbeats in this time.
pub(super) const STREAM_SILENCE_MAX: Duration = Duration::from_secs(15);
/// How many further requests look for other gateways at the same address, and how long they may take together.
const PROBES: usize = 4;
const PROBES_TIMEOUT: Duration = Duration::from_secs(1);
const TIMED_OUT: &str = "timed out";

/// Sends a GET and returns the whole response.
pub(super) fn get(endpoint: &str, page: &str) -> Result<String, Problem> {
    let body = exchange(endpoint, Method::GET, page, "", TIMEOUT)?;
    io::read_to_string(body).map_err(|error| failed(endpoint, &error.to_string()))
}

/// Sends a POST and returns the whole response.
pub(super) fn post(endpoint: &str, page: &str, text: &str) -> Result<String, Problem> {
    let body = exchange(endpoint, Method::POST, page, text, TRIAL_TIMEOUT)?;
    io::read_to_string(body).map_err(|error| failed(endpoint, &error.to_string()))
}

/// Sends a GET and returns the response as a stream. A read fails with [`io::ErrorKind::TimedOut`] after
/// [`STREAM_SILENCE_MAX`], and may then be repeated.
pub(super) fn stream(endpoint: &str, page: &str) -> Result<BufReader<impl Read>, Problem> {
    let body = exchange(endpoint, Method::GET, page, "", TIMEOUT)?;
    Ok(BufReader::new(BlockingBody { silence_max: STREAM_SILENCE_MAX, is_endless: true, ..body }))
}

fn exchange(endpoint: &str, method: Method, page: &str, text: &str, limit: Duration) -> Result<BlockingBody, Problem> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Problem::new(error.to_string()))?;
    let response = runtime.block_on(send(endpoint, method, page, text, limit));
    let (head, body) = response.map_err(|error| failed(endpoint, &error.to_string()))?.into_parts();
    let body = BlockingBody { body, received: Bytes::new(), silence_max: limit, is_endless: false, runtime };
    if head.status == StatusCode::OK {
        // `top` asks again every second.
        static LOOKED: Once = Once::new();
        if let Some(process) = head.headers.get(process_id::HEADER) {
            LOOKED.call_once(|| body.runtime.block_on(warn_of_other_gateways(endpoint, process)));
        }
        return Ok(body);
    }
    let text = io::read_to_string(body).unwrap_or_default();
    let answer = format!("{endpoint} answered {:?} {} {}", head.version, head.status, text.trim());
    Err(match head.status {
        StatusCode::NOT_FOUND => Problem::new(answer).hint(
            "only `forebay gateway` and `forebay up` have this page; members do not, and earlier releases may not",
        ),
        _ => with_hint(answer),
    })
}

async fn send(
    endpoint: &str,
    method: Method,
    page: &str,
    text: &str,
    limit: Duration,
) -> anyhow::Result<Response<Incoming>> {
    let (connection, host) = connect(endpoint).await?;
    let request = http::Request::builder().method(method).uri(format!("/forebay/v1/{page}"));
    let mut request = request.header(HOST, host.as_bytes());
    if let Some(authorization) = authorization() {
        request = request.header(AUTHORIZATION, authorization.as_bytes());
    }
    let request = request.body(Body::full(text.to_owned()))?;
    timeout(limit, http_client::send(connection, request)).await.context(TIMED_OUT)?
}

/// Warns if another process answers at this address, as behind a load balancer.
async fn warn_of_other_gateways(endpoint: &str, process: &HeaderValue) {
    let is_other = async |_| {
        // The list of routes is the cheapest page.
        let response = send(endpoint, Method::GET, "", "", TIMEOUT).await;
        response.is_ok_and(|response| response.headers().get(process_id::HEADER).is_some_and(|id| id != process))
    };
    if timeout(PROBES_TIMEOUT, futures::stream::iter(0..PROBES).any(is_other)).await == Ok(true) {
        let warning = format!("warning: several gateways answer at {endpoint}, and each knows only its own requests");
        print_problems("forebay", &[Problem::new(warning).hint("ask each gateway at its own address")]);
    }
}

/// Returns a connection to the gateway, and the value for the `Host` header.
async fn connect(endpoint: &str) -> anyhow::Result<(Box<dyn Io>, String)> {
    if endpoint.starts_with("unix:") {
        let connecting = upstream::connect(Arc::new(PlainConnector), endpoint.parse()?);
        return Ok((timeout(TIMEOUT, connecting).await.context(TIMED_OUT)??, "localhost".to_owned()));
    }
    // A name server would get the password as a part of the name.
    anyhow::ensure!(!endpoint.contains('@'), "the address must not contain a user");
    let found = dns::lookup_authority(endpoint).await?;
    let (connection, mut address) = timeout(TIMEOUT, dial::connect(&found, None)).await.context(TIMED_OUT)??;
    // A gateway takes a request as local only if it is meant for 127.0.0.1 or ::1, but 0.0.0.0 and 127.0.1.1 reach it
    // too.
    let source = connection.local_addr()?.ip();
    if source.is_loopback() {
        address.set_ip(source);
    }
    Ok((Box::new(connection), address.to_string()))
}

/// The body of a response, with the runtime that drives its connection.
struct BlockingBody {
    body: Incoming,
    /// Data that has arrived and was not read yet.
    received: Bytes,
    silence_max: Duration,
    /// Set for a stream, for which a closed connection is a normal end. Any other response would be cut short.
    is_endless: bool,
    runtime: Runtime,
}

impl Read for BlockingBody {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.received.is_empty() {
            match self.runtime.block_on(async { timeout(self.silence_max, self.body.frame()).await })? {
                Some(Ok(frame)) => self.received = frame.into_data().unwrap_or_default(),
                Some(Err(error)) if !is_closed(&error) => return Err(io::Error::other(error)),
                Some(Err(_)) if !self.is_endless => return Err(io::Error::other("the response was cut short")),
                _ => return Ok(0),
            }
        }
        (&mut self.received).reader().read(buffer)
    }
}

/// Returns true if the gateway has closed the connection within a response, as it does when it stops.
fn is_closed(error: &hyper::Error) -> bool {
    let cause = error.source().and_then(|source| source.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::UnexpectedEof)
}

/// Returns the value of the `Authorization` header, if `FOREBAY_ADMIN_TOKEN` is set.
pub(crate) fn authorization() -> Option<String> {
    let token = std::env::var("FOREBAY_ADMIN_TOKEN").ok().filter(|token| !token.is_empty())?;
    Some(format!("Bearer {}", AdminToken::secret_in(&token)))
}

fn failed(endpoint: &str, error: &str) -> Problem {
    with_hint(format!("no answer from {endpoint}: {error}"))
}

fn with_hint(text: String) -> Problem {
    Problem::new(text).hint(
        "give the client or metrics port of a local gateway, without TLS: --endpoint=127.0.0.1:2379. For a \
             remote gateway, or one with --admin-token-file, set FOREBAY_ADMIN_TOKEN to its admin token",
    )
}

/// Parses a gateway's response.
pub(super) fn parse_json<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, Problem> {
    serde_json::from_str(text).map_err(|error| {
        Problem::new(format!("cannot parse the gateway's response: {error}"))
            .hint("check that the gateway is not older than this command")
    })
}
