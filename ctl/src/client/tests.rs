//! Tests the client with servers that fail in different ways.

use std::{
    assert_matches,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use forebay_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
    kv_server::{Kv, KvServer},
};
use futures::Stream;
use tokio::{
    io::AsyncReadExt as _,
    net::{TcpListener, TcpStream},
};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

use super::*;

/// A server that counts its calls, and gives the same response to all of them.
struct Fake {
    calls: Arc<AtomicUsize>,
    answer: fn() -> Result<(), Status>,
}

impl Fake {
    fn answer<A: Default>(&self) -> Result<Response<A>, Status> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        (self.answer)().map(|()| Response::new(A::default()))
    }
}

#[tonic::async_trait]
impl Kv for Fake {
    type RangeStreamStream = Pin<Box<dyn Stream<Item = Result<RangeStreamResponse, Status>> + Send>>;

    async fn range(&self, _: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        self.answer()
    }

    async fn range_stream(&self, _: Request<RangeRequest>) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn put(&self, _: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.answer()
    }

    async fn delete_range(&self, _: Request<DeleteRangeRequest>) -> Result<Response<DeleteRangeResponse>, Status> {
        self.answer()
    }

    async fn txn(&self, _: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        self.answer()
    }

    async fn compact(&self, _: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        self.answer()
    }
}

/// Starts a server with this response. Returns its address and its number of calls.
async fn serving(answer: fn() -> Result<(), Status>) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let calls = Arc::new(AtomicUsize::new(0));
    let service = KvServer::new(Fake { calls: calls.clone(), answer });
    let server = tonic::transport::Server::builder().add_service(service);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    (address, calls)
}

/// Starts a server that closes each connection as soon as a request begins to arrive.
async fn breaking() -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let broken = Arc::new(AtomicUsize::new(0));
    let count = broken.clone();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            let count = count.clone();
            tokio::spawn(async move {
                // Send an empty SETTINGS frame, because some clients wait for it.
                let _ = tokio::io::AsyncWriteExt::write_all(&mut stream, &[0, 0, 0, 4, 0, 0, 0, 0, 0]).await;
                let (mut seen, mut buffer) = (Vec::new(), [0; 1024]);
                // Wait for a HEADERS frame, which has the type 1. The preface, SETTINGS and WINDOW_UPDATE come before
                // it.
                while !has_headers(&seen) {
                    match stream.read(&mut buffer).await {
                        Ok(0) | Err(_) => return,
                        Ok(read) => seen.extend_from_slice(&buffer[..read]),
                    }
                }
                count.fetch_add(1, Ordering::SeqCst);
            });
        }
    });
    (address, broken)
}

/// Starts a load balancer that responds to each request with this HTTP status and body, and without trailers.
async fn balancing(status: u16, body: &'static str) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let calls = Arc::new(AtomicUsize::new(0));
    let count = calls.clone();
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(listener.accept().await.expect("a client").0).await.expect("HTTP/2");
        let mut requests = Vec::new();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            count.fetch_add(1, Ordering::SeqCst);
            let head = http::Response::builder().status(status).body(()).expect("a head");
            let _ = respond.send_response(head, false).and_then(|mut sending| sending.send_data(body.into(), true));
            requests.push(request);
        }
    });
    (address, calls)
}

/// Returns true if there is a HEADERS frame after the preface.
fn has_headers(bytes: &[u8]) -> bool {
    let mut rest = bytes.get(24..).unwrap_or_default();
    while let [a, b, c, kind, ..] = *rest {
        if kind == 1 {
            return true;
        }
        let len = usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c);
        rest = rest.get(9 + len..).unwrap_or_default();
    }
    false
}

async fn client(endpoints: &[&String]) -> Rc<Client> {
    let dial: Dial = Arc::new(|endpoint| {
        Box::pin(async move { Ok(Box::new(TcpStream::connect(endpoint).await?) as Box<dyn Connection>) })
    });
    let settings = ClientSettings {
        endpoints: endpoints.iter().map(|endpoint| (*endpoint).clone()).collect(),
        dial,
        login: Login::Anonymous,
        dial_timeout: Some(Duration::from_secs(2)),
        keepalive_time: Duration::ZERO,
        keepalive_timeout: Duration::ZERO,
        send_max: 100,
        receive_max: usize::MAX,
        is_verbose: false,
    };
    Client::new(settings).await.unwrap_or_else(|error| panic!("{error}"))
}

fn soon() -> Option<Instant> {
    Some(Instant::now() + Duration::from_secs(30))
}

async fn range(client: &Rc<Client>, until: Option<Instant>) -> Result<RangeResponse, Error> {
    let send = async |channel, ask| stubs::kv(channel).range(ask).await;
    client.call(RetryPolicy::Safe, until, RangeRequest::default(), send).await
}

async fn put(client: &Rc<Client>, value: &'static str) -> Result<PutResponse, Error> {
    let send = async |channel, ask| stubs::kv(channel).put(ask).await;
    client.call(RetryPolicy::Never, soon(), PutRequest { value: value.into(), ..PutRequest::default() }, send).await
}

fn no_leader() -> Result<(), Status> {
    Err(Status::unavailable(Known::NoLeader.message()))
}

#[tokio::test]
async fn reads_are_retried_on_other_endpoints_and_writes_are_not() {
    let (bad, asked) = serving(no_leader).await;
    let (good, _) = serving(|| Ok(())).await;
    let both = client(&[&bad, &good]).await;
    for _ in 0..4 {
        range(&both, soon()).await.expect("one of the two answers");
    }
    let alone = client(&[&bad]).await;
    let before = asked.load(Ordering::SeqCst);
    let error = put(&alone, "").await.expect_err("there is no leader");
    assert_eq!((error.to_string().as_str(), asked.load(Ordering::SeqCst)), ("etcdserver: no leader", before + 1));
}

#[tokio::test]
async fn a_write_that_races_with_changes_of_users_is_sent_again() {
    static REFUSED: AtomicUsize = AtomicUsize::new(0);
    let three_times = || match REFUSED.fetch_add(1, Ordering::SeqCst) {
        ..3 => Err(Known::AuthOldRevision.into()),
        _ => Ok(()),
    };
    let (server, _) = serving(three_times).await;
    put(&client(&[&server]).await, "").await.expect("the fourth attempt succeeds");

    let (server, asked) = serving(|| Err(Known::AuthOldRevision.into())).await;
    let error = put(&client(&[&server]).await, "").await.expect_err("no attempt succeeds");
    assert!(error.is(Known::AuthOldRevision) && asked.load(Ordering::SeqCst) == ATTEMPTS + 1, "{error}");
}

#[tokio::test]
async fn a_write_on_a_connection_that_breaks_is_not_sent_again() {
    let (bad, broken) = breaking().await;
    let alone = client(&[&bad]).await;
    let error = put(&alone, "").await.expect_err("the connection breaks");
    assert_matches!(error, Error::Broken(_));
    assert_eq!(error.to_string(), "rpc error: code = Unavailable desc = error reading from server: EOF");
    assert_eq!(broken.load(Ordering::SeqCst), 1);
    // A read is sent again to the other endpoint.
    let (good, _) = serving(|| Ok(())).await;
    let both = client(&[&bad, &good]).await;
    for _ in 0..4 {
        range(&both, soon()).await.expect("one of the two answers");
    }
}

#[tokio::test]
async fn an_http_error_has_the_code_of_the_go_client_and_only_reads_are_retried() {
    for body in ["<html>No server is available</html>", ""] {
        let ((bad, asked), (good, _)) = (balancing(503, body).await, serving(|| Ok(())).await);
        let both = client(&[&bad, &good]).await;
        while asked.load(Ordering::SeqCst) == 0 {
            range(&both, soon()).await.expect("one of the two answers");
        }
        let (bad, asked) = balancing(403, body).await;
        assert_eq!(
            put(&client(&[&bad]).await, "").await.expect_err("it is refused").to_string(),
            "rpc error: code = PermissionDenied desc = unexpected HTTP status code received from server: 403 \
             (Forbidden)"
        );
        assert_eq!(asked.load(Ordering::SeqCst), 1);
    }
}

#[tokio::test]
async fn a_stream_that_a_load_balancer_ends_without_a_status_is_broken() {
    let error = put(&client(&[&balancing(200, "").await.0]).await, "").await.expect_err("there is no response");
    assert_matches!(error, Error::Broken(_));
}

#[tokio::test]
async fn a_request_that_cannot_be_retried_fails_at_once() {
    let (address, asked) = serving(|| Err(Status::out_of_range(Known::Compacted.message()))).await;
    let error = range(&client(&[&address]).await, soon()).await.expect_err("it is compacted");
    assert!(error.is(Known::Compacted) && asked.load(Ordering::SeqCst) == 1);
}

#[tokio::test]
async fn without_a_connection_a_request_waits_and_then_says_why() {
    let unused = TcpListener::bind("127.0.0.1:0").await.expect("a port").local_addr().expect("an address").to_string();
    let lost = client(&[&unused]).await;
    let error = range(&lost, Some(Instant::now() + Duration::from_millis(300))).await.expect_err("nobody listens");
    assert_eq!(error.to_string(), "context deadline exceeded");
    assert!(error.hint().expect("a hint").contains("refused"), "{error:?}");
}

#[tokio::test]
async fn a_request_that_is_too_large_is_not_sent() {
    let (address, asked) = serving(|| Ok(())).await;
    const LONG: &str =
        "0123456789012345678901234567890123456789012345678901234567890123456789012345678901234567890123456789";
    let error = put(&client(&[&address]).await, LONG).await.expect_err("100 bytes are the limit");
    let text = "rpc error: code = ResourceExhausted desc = trying to send message larger than max (102 vs. 100)";
    assert_eq!((error.to_string().as_str(), asked.load(Ordering::SeqCst)), (text, 0));
}

#[tokio::test]
async fn an_endpoint_that_closes_its_connection_and_then_hangs_gets_no_request() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let restarted = listener.local_addr().expect("an address").to_string();
    let (good, _) = serving(|| Ok(())).await;
    let both = client(&[&restarted, &good]).await;
    let (mut first, _) = listener.accept().await.expect("a connection");
    tokio::io::AsyncWriteExt::write_all(&mut first, &[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.expect("SETTINGS is sent");
    tokio::time::sleep(Duration::from_millis(100)).await;
    drop(first);
    tokio::time::sleep(Duration::from_millis(100)).await;
    for _ in 0..4 {
        put(&both, "").await.expect("only the good endpoint is used");
    }
}
