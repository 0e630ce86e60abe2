//! The HTTP/1.1 client for requests to other members.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsFd,
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{Body, dial, tls::Connector};
use forebay_storage::snap::{MemberRecord, members_from_json};
use futures::{StreamExt as _, stream::FuturesUnordered};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::{
    body::Incoming,
    client::conn::http1::{self, SendRequest},
};
use hyper_util::rt::TokioIo;
use rustix::net::sockopt::set_tcp_user_timeout;
use serde::Deserialize;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::UnixStream,
};

use super::{
    addresses::{PeerAddresses, StreamAddress},
    codec::{BodyReader, StreamError},
    identity::{CLUSTER_ID, id_of, text_of},
    idle_connections::IdleConnections,
    request_limiter::RequestLimiter,
    url::{PeerAddress, PeerUrl},
};
use crate::raft::BoxError;

/// The time limit for connecting to a member, and for each part of its response.
pub(super) const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// The size limit of a response that is not a stream. The largest one lists the keys of a lease.
const ANSWER_BYTES_MAX: usize = 100 << 20;

/// A client for requests to other members.
#[derive(Clone)]
pub(crate) struct PeerClient {
    tls: Option<Connector>,
    timeouts: Timeouts,
    /// The source address of connections. `None` lets the system choose.
    from: Option<IpAddr>,
    addresses: PeerAddresses,
    idle: IdleConnections,
    limiter: RequestLimiter,
}

/// Time limits for other members that do not respond.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// The longest silence on a stream of raft messages.
    pub(crate) read: Duration,
    /// The longest time for which sent data may stay unacknowledged.
    pub(crate) write: Duration,
}

impl Timeouts {
    /// Sets the write timeout on a connection, or on a listening socket for all connections that it accepts. The system
    /// then closes a connection whose other side acknowledges nothing.
    pub(crate) fn bound(&self, socket: impl AsFd) -> io::Result<()> {
        // The kernel reads the number as a signed one.
        let millis = i32::try_from(self.write.as_millis()).unwrap_or(i32::MAX).cast_unsigned();
        Ok(set_tcp_user_timeout(socket, millis)?)
    }
}

/// A response that was read completely.
#[derive(Debug)]
pub(crate) struct PeerResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl PeerResponse {
    /// The body as text, for log messages.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim_end().to_owned()
    }
}

/// The reason why a request to a member failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    /// This member cannot use the URL.
    #[error("{0} is not a valid peer URL")]
    Url(String),
    /// The URL needs TLS, which this member does not use with peers.
    #[error("{0} needs TLS, but this member has none of --peer-cert-file, --peer-trusted-ca-file and --peer-auto-tls")]
    NoTls(String),
    /// The connection failed.
    #[error("{}", with_causes(.0))]
    Connection(BoxError),
    /// [`PeerClient::fetch`] got no connection, so the member has not seen the request.
    #[error(transparent)]
    Unsent(Box<ClientError>),
    /// There was no response in time.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The response cannot be read.
    #[error("{0}")]
    Answer(BoxError),
    /// The response has an error status.
    #[error("{0}: {1}")]
    Status(StatusCode, String),
    /// The response has unexpected content.
    #[error("{0}")]
    InvalidResponse(String),
}

/// Describes an error and its causes. hyper's own text is "connection error", also for a refused certificate.
fn with_causes(error: &BoxError) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

impl ClientError {
    /// Returns true if the machine refused the connection because no process listens on the port.
    pub(super) fn is_refused(&self) -> bool {
        let ClientError::Connection(error) = self else { return false };
        error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    }
}

impl PeerClient {
    /// Creates a client. It can use https URLs only if there is a `tls` connector.
    pub(crate) fn new(tls: Option<Connector>, timeouts: Timeouts, from: Option<IpAddr>) -> PeerClient {
        let (addresses, idle, limiter) = Default::default();
        PeerClient { tls, timeouts, from, addresses, idle, limiter }
    }

    /// Returns a client whose new connections have at least this write timeout.
    pub(super) fn with_write_timeout(&self, write: Duration) -> PeerClient {
        PeerClient { timeouts: Timeouts { write: write.max(self.timeouts.write), ..self.timeouts }, ..self.clone() }
    }

    /// The longest silence after which a stream is closed.
    pub(super) fn read_timeout(&self) -> Duration {
        self.timeouts.read
    }

    /// Sends a request to the peer URL `base`, on a new connection. Returns as soon as the header of the response has
    /// arrived.
    pub(crate) async fn send(
        &self,
        base: &str,
        method: Method,
        path: &str,
        headers: HeaderMap,
        body: Body,
    ) -> Result<Response<Incoming>, ClientError> {
        let url = self.parse(base)?;
        let request = request(&url, method, path, headers, body)?;
        self.open(&url).await?.send_request(request).await.map_err(failed)
    }

    /// Asks for a stream of raft messages. The caller limits the time.
    ///
    /// The name is always looked up, because the member may have moved while another stream still looks open.
    pub(super) async fn open_stream(
        &self,
        base: &str,
        path: &str,
        headers: HeaderMap,
    ) -> Result<(Response<Incoming>, Option<StreamAddress>), ClientError> {
        let url = self.parse(base)?;
        let PeerAddress::Tcp { host, port } = &url.address else {
            return Ok((self.send(base, Method::GET, path, headers, Body::empty()).await?, None));
        };
        let request = request(&url, Method::GET, path, headers, Body::empty())?;
        // This ends before the caller's time limit, so that the error names DNS. The next attempt joins the lookup.
        let found = tokio::time::timeout(IO_TIMEOUT * 4 / 5, self.addresses.resolve_by_dns(host, *port)).await;
        let found =
            found.map_err(|_| failed(format!("cannot look up {host}: DNS does not answer")))?.map_err(failed)?;
        let (mut connection, address) = self.connect_tcp(&found, self.tls_for(&url), host).await?;
        let response = connection.send_request(request).await.map_err(failed)?;
        let address = (response.status() == StatusCode::OK).then(|| self.addresses.add_stream(host, *port, address));
        Ok((response, address))
    }

    /// Sends a request, on an idle connection if there is one, and reads the whole response. All of it must take at
    /// most `limit`.
    pub(crate) async fn fetch(
        &self,
        base: &str,
        method: Method,
        path: &str,
        headers: HeaderMap,
        body: Body,
        limit: Duration,
    ) -> Result<PeerResponse, ClientError> {
        let pending = async {
            let url = self.parse(base)?;
            let request = request(&url, method, path, headers, body)?;
            // Paths that end with a member's ID share one limit.
            let kind = path.trim_end_matches(|character: char| character.is_ascii_digit());
            let _permit = self.limiter.acquire(format!("{base}{kind}")).await;
            let mut connection = match self.idle.take(base).await {
                Some(connection) => connection,
                None => self.open(&url).await.map_err(|error| ClientError::Unsent(error.into()))?,
            };
            let (parts, body) = connection.send_request(request).await.map_err(failed)?.into_parts();
            let body = BodyReader::new(body, limit).all(ANSWER_BYTES_MAX).await.map_err(body_error)?;
            self.idle.put(base, connection);
            Ok(PeerResponse { status: parts.status, headers: parts.headers, body })
        };
        tokio::time::timeout(limit, pending).await.unwrap_or(Err(ClientError::Timeout(limit)))
    }

    /// Sends a GET request. Any status other than 200 is an error.
    pub(crate) async fn get(&self, base: &str, path: &str, limit: Duration) -> Result<PeerResponse, ClientError> {
        let answer = self.fetch(base, Method::GET, path, HeaderMap::new(), Body::empty(), limit).await?;
        if answer.status != StatusCode::OK {
            return Err(ClientError::Status(answer.status, answer.text()));
        }
        Ok(answer)
    }

    /// Opens a connection. It is closed when it is dropped and no response is being read, or when the caller drops a
    /// request.
    async fn open(&self, url: &PeerUrl) -> Result<SendRequest<Body>, ClientError> {
        let connecting = tokio::time::timeout(IO_TIMEOUT, self.connect(&url.address, self.tls_for(url))).await;
        connecting.map_err(|_| ClientError::Timeout(IO_TIMEOUT))?
    }

    /// Parses a URL. Refuses one that needs TLS if there is no connector.
    fn parse(&self, base: &str) -> Result<PeerUrl, ClientError> {
        match PeerUrl::parse(&as_etcd_dials(base)) {
            None => Err(ClientError::Url(base.to_owned())),
            Some(url) if url.is_tls && self.tls.is_none() => Err(ClientError::NoTls(base.to_owned())),
            Some(url) => Ok(url),
        }
    }

    fn tls_for(&self, url: &PeerUrl) -> Option<&Connector> {
        self.tls.as_ref().filter(|_| url.is_tls)
    }

    async fn connect_tcp(
        &self,
        addresses: &[SocketAddr],
        tls: Option<&Connector>,
        host: &str,
    ) -> Result<(SendRequest<Body>, SocketAddr), ClientError> {
        let (stream, address) = dial::connect(addresses, self.from).await.map_err(failed)?;
        // Some sandboxes lack this option. The member warns of that when it opens its peer ports.
        let _ = self.timeouts.bound(&stream);
        Ok((handshake(Box::new(stream), tls, host).await?, address))
    }

    async fn connect(&self, address: &PeerAddress, tls: Option<&Connector>) -> Result<SendRequest<Body>, ClientError> {
        match address {
            PeerAddress::Tcp { host, port } => {
                let found = self.addresses.resolve(host, *port).await.map_err(failed)?;
                Ok(self.connect_tcp(&found, tls, host).await?.0)
            }
            PeerAddress::Socket(path) => {
                let stream = UnixStream::connect(path).await.map_err(failed)?;
                handshake(Box::new(stream), tls, "localhost").await
            }
        }
    }
}

fn request(
    url: &PeerUrl,
    method: Method,
    path: &str,
    headers: HeaderMap,
    body: Body,
) -> Result<Request<Body>, ClientError> {
    let mut request = Request::new(body);
    *request.method_mut() = method;
    *request.uri_mut() = path.parse().map_err(|_| ClientError::Url(format!("{}{path}", url.authority())))?;
    *request.headers_mut() = headers;
    request.headers_mut().insert(header::HOST, HeaderValue::from_bytes(url.authority().as_bytes()).map_err(failed)?);
    Ok(request)
}

/// A connection of any kind. With one type, hyper's client is compiled only once.
trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

async fn handshake(
    mut socket: Box<dyn Socket>,
    tls: Option<&Connector>,
    host: &str,
) -> Result<SendRequest<Body>, ClientError> {
    if let Some(tls) = tls {
        socket = Box::new(tls.connect(socket, host).await.map_err(failed)?);
    }
    let (sender, connection) = http1::handshake(TokioIo::new(socket)).await.map_err(failed)?;
    tokio::spawn(connection);
    Ok(sender)
}

impl ClientError {
    /// Returns true if the request was certainly not sent.
    pub(crate) fn is_unsent(&self) -> bool {
        matches!(self, ClientError::Unsent(_))
    }

    /// Returns true if the response is above the size limit. The same request would fail again.
    pub(crate) fn is_too_large(&self) -> bool {
        matches!(self, ClientError::Answer(error) if matches!(error.downcast_ref(), Some(StreamError::TooLarge(_))))
    }
}

pub(super) fn body_error(error: StreamError) -> ClientError {
    ClientError::Answer(error.into())
}

fn failed(error: impl Into<BoxError>) -> ClientError {
    ClientError::Connection(error.into())
}

/// Asks the member at `base` for the cluster ID and the list of members.
pub(crate) async fn get_members(
    client: &PeerClient,
    base: &str,
    limit: Duration,
) -> Result<(u64, Vec<MemberRecord>), ClientError> {
    let answer = client.get(base, "/members", limit).await?;
    let cluster_id = text_of(&answer.headers, &CLUSTER_ID).and_then(id_of);
    let cluster_id = cluster_id.ok_or_else(|| ClientError::InvalidResponse("the response has no cluster ID".into()))?;
    let members = members_from_json(&answer.body);
    Ok((
        cluster_id,
        members.ok_or_else(|| ClientError::InvalidResponse("the response is not a valid member list".into()))?,
    ))
}

/// The versions that a member reports.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Versions {
    /// The member's etcd release.
    #[serde(rename = "etcdserver")]
    pub(crate) server: String,
    /// The cluster version, or `not_decided`.
    #[serde(rename = "etcdcluster")]
    pub(crate) cluster: String,
    /// True for a Forebay member with `--hold-cluster-version`.
    #[serde(rename = "forebayHoldsVersion")]
    pub(crate) holds_version: bool,
}

/// Asks a member for its versions. Tries all `urls` at once, so that a silent one takes no time.
async fn get_version(client: &PeerClient, urls: &[String], limit: Duration) -> Result<Versions, ClientError> {
    let mut last = ClientError::InvalidResponse("the member has no peer URL".into());
    let mut answers: FuturesUnordered<_> = urls.iter().map(|url| client.get(url, "/version", limit)).collect();
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(answer) => {
                return serde_json::from_slice(&answer.body).map_err(|error| {
                    ClientError::InvalidResponse(format!("the response is not a valid version: {error}"))
                });
            }
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Asks several members for their versions. The result has `None` for members that did not respond.
pub(crate) async fn get_versions(
    client: &PeerClient,
    members: &[MemberRecord],
    limit: Duration,
) -> BTreeMap<u64, Option<Versions>> {
    let pending = members.iter().map(|member| async {
        let answer = get_version(client, &member.peer_urls, limit).await;
        if let Err(error) = &answer {
            tracing::debug!(member = super::id_text(member.id), %error, "failed to ask a member for its version");
        }
        (member.id, answer.ok())
    });
    futures::future::join_all(pending).await.into_iter().collect()
}

/// Normalizes a URL that an etcd has stored in the member list as it was typed.
fn as_etcd_dials(url: &str) -> String {
    let url = super::without_ipv4_brackets(url.trim());
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_string() };
    let host = if rest.starts_with(':') { "localhost" } else { "" };
    format!("{}://{host}{rest}", scheme.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use rustix::net::sockopt::tcp_user_timeout;
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::{TcpListener, TcpStream},
    };

    use super::*;

    #[tokio::test]
    async fn accepted_sockets_inherit_the_timeouts_of_the_listener() {
        let timeouts = Timeouts { read: IO_TIMEOUT, write: Duration::from_secs(7) };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        timeouts.bound(&listener).unwrap();
        let (accepted, connected) = tokio::join!(listener.accept(), TcpStream::connect(listener.local_addr().unwrap()));
        let (accepted, connected) = (accepted.unwrap().0, connected.unwrap());
        assert_eq!(tcp_user_timeout(&accepted).unwrap(), 7_000);
        timeouts.bound(&connected).unwrap();
        assert_eq!(tcp_user_timeout(&connected).unwrap(), 7_000);
        Timeouts { write: Duration::from_hours(600), ..timeouts }.bound(&connected).unwrap();
        assert_eq!(tcp_user_timeout(&connected).unwrap(), u32::MAX / 2);
    }

    #[tokio::test]
    async fn a_request_waits_for_the_limit_of_its_target() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let client = PeerClient::new(None, Timeouts { read: IO_TIMEOUT, write: IO_TIMEOUT }, None);
        let permit = client.limiter.acquire(format!("{url}/leases")).await;
        let semaphore = permit.semaphore();
        let _others = semaphore.try_acquire_many(semaphore.available_permits().try_into().unwrap()).unwrap();
        let result = client.get(&url, "/leases", Duration::from_millis(100)).await;
        assert_matches!(result, Err(ClientError::Timeout(_)));
        assert!(futures::poll!(std::pin::pin!(listener.accept())).is_pending(), "it has not connected");
    }

    #[tokio::test]
    async fn a_request_counts_as_unsent_only_without_a_connection() {
        let client = PeerClient::new(None, Timeouts { read: IO_TIMEOUT, write: IO_TIMEOUT }, None);
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let url = format!("http://{}", socket.local_addr().unwrap());
        assert!(client.get(&url, "/", IO_TIMEOUT).await.unwrap_err().is_unsent());
        let listener = socket.listen(1).unwrap();
        let (closed, ()) = tokio::join!(client.get(&url, "/", IO_TIMEOUT), async { drop(listener.accept().await) });
        assert!(!closed.unwrap_err().is_unsent());
    }

    #[tokio::test]
    async fn requests_share_a_connection_until_the_other_side_closes_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        // Each connection answers two requests with its number.
        tokio::spawn(async move {
            for number in 0..10 {
                let mut connection = BufReader::new(listener.accept().await.unwrap().0).lines();
                for field in ["keep-alive", "close"] {
                    while !connection.next_line().await.unwrap().unwrap().is_empty() {}
                    let response =
                        format!("HTTP/1.1 200 OK\r\nconnection: {field}\r\ncontent-length: 1\r\n\r\n{number}");
                    connection.get_mut().write_all(response.as_bytes()).await.unwrap();
                }
            }
        });
        let client = PeerClient::new(None, Timeouts { read: IO_TIMEOUT, write: IO_TIMEOUT }, None);
        for connection in ["0", "0", "1", "1", "2"] {
            assert_eq!(client.get(&url, "/", IO_TIMEOUT).await.unwrap().text(), connection);
        }
    }

    #[test]
    fn a_stored_url_is_dialed_as_etcd_dials_it() {
        let stored = [" http://a:1", "http://a:1 ", "HTTP://a:1", "http://:1", "http://[10.0.0.1]:1"];
        let dialed = ["http://a:1", "http://a:1", "http://a:1", "http://localhost:1", "http://10.0.0.1:1"];
        assert_eq!(stored.map(as_etcd_dials), dialed);
    }
}
