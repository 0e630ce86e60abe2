//! Delays the response head of a keep-alive stream until the first renewal has a result, as etcd does.
//!
//! gRPC retries a call only if it fails without a head. Some clients, such as dotnet-etcd, rely on that to renew a
//! lease during an election, and look for a refused token only in the head.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use forebay_proto::methods::LEASE_KEEP_ALIVE;
use futures::future::BoxFuture;
use http::HeaderMap;
use http_body_util::BodyExt as _;
use tokio::time::timeout;
use tonic::Code;

use crate::{Api, Body, Request, Response, body::Meter};

/// A client that sends nothing for this long gets the head, because it may wait for that before its first renewal.
const SILENCE_MAX: Duration = Duration::from_millis(50);

/// Calls `api`. A keep-alive stream that fails before its first message gets a response that is only a status.
pub(super) fn call(api: &Api, request: Request) -> BoxFuture<'_, Response> {
    if request.uri().path() != LEASE_KEEP_ALIVE {
        return api.call(request);
    }
    let has_sent = HasSent::default();
    let response = api.call(request.map(|body| body.metered(has_sent.clone())));
    Box::pin(async move {
        let (mut head, mut body) = response.await.into_parts();
        if body.is_ready() {
            return Response::from_parts(head, body);
        }
        let first = match timeout(SILENCE_MAX, body.frame()).await {
            Ok(first) => first,
            Err(_) if has_sent.0.load(Ordering::Relaxed) => body.frame().await,
            Err(_) => return Response::from_parts(head, body),
        };
        if let Some(Ok(frame)) = &first
            && let Some(trailers) = frame.trailers_ref().filter(|trailers| super::code(trailers) != Some(Code::Ok))
        {
            head.headers.extend(trailers.clone());
            return Response::from_parts(head, Body::empty());
        }
        Response::from_parts(head, body.put_back(first))
    })
}

/// True once data of the request has passed.
#[derive(Clone, Default)]
struct HasSent(Arc<AtomicBool>);

impl Meter for HasSent {
    fn data(&mut self, _: &Bytes) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn trailers(&mut self, _: &HeaderMap) {}
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream};
    use tokio::time::{Instant, sleep};
    use tonic::Status;

    use super::*;
    use crate::grpc::{code, framed, respond};

    const RENEWAL_TIME: Duration = Duration::from_secs(7);

    /// Opens a stream whose first request is followed by these results. Returns the time until the head, the status in
    /// the head, and the body.
    async fn open(request: Body, results: Vec<Result<Bytes, Status>>) -> (Duration, Option<Code>, Body) {
        let api = Api::new(move |request: Request| {
            let results = results.clone();
            let results = stream::once(async move {
                request.into_body().frame().await;
                sleep(RENEWAL_TIME).await;
                stream::iter(results)
            });
            async { respond(Body::grpc_stream(results.flatten())) }
        });
        let began = Instant::now();
        let response = call(&api, http::Request::post(LEASE_KEEP_ALIVE).body(request).unwrap()).await;
        (began.elapsed(), code(response.headers()), response.into_body())
    }

    fn renewal() -> Body {
        Body::grpc_stream(stream::iter([Ok(framed(b"id"))]).chain(stream::pending()))
    }

    #[tokio::test(start_paused = true)]
    async fn the_error_of_the_first_renewal_is_in_the_head() {
        let (waited, status, mut body) = open(renewal(), vec![Err(Status::unavailable("no leader"))]).await;
        assert_eq!((waited, status), (RENEWAL_TIME, Some(Code::Unavailable)));
        assert!(body.frame().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_later_error_follows_the_responses() {
        let (waited, status, body) = open(renewal(), vec![Ok(framed(b"ttl")), Err(Status::unavailable(""))]).await;
        assert_eq!((waited, status), (RENEWAL_TIME, None));
        let body = body.collect().await.unwrap();
        assert_eq!(body.trailers().and_then(code), Some(Code::Unavailable));
        assert_eq!(body.to_bytes(), framed(b"ttl"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_waits_for_the_head_gets_it() {
        let (waited, status, _) = open(Body::grpc_stream(stream::pending()), Vec::new()).await;
        assert_eq!((waited, status), (SILENCE_MAX, None));
    }
}
