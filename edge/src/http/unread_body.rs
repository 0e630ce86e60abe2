//! Reads the rest of a request's body if its handler has not, as after an early error.
//!
//! HTTP/2 resets a stream whose response ends before its request. That is legal, but curl 7 then discards the response.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::{Version, header::EXPECT};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt as _, Limited};
use parking_lot::Mutex;

use crate::{Body, BoxError, Request};

/// A response waits for at most this time, and for at most this many bytes.
const WAIT_MAX: Duration = Duration::from_secs(1);
const BYTES_MAX: usize = 4 << 20;

/// A request body that outlives its handler.
pub(super) struct SharedBody(Arc<Mutex<Body>>);

impl SharedBody {
    /// Shares the body of a request, if a reset could hide the response. A client with `Expect` waits for the response.
    pub(super) fn of(request: &mut Request) -> Option<SharedBody> {
        if request.version() != Version::HTTP_2 || request.body().is_ready() || request.headers().contains_key(EXPECT) {
            return None;
        }
        let body = Arc::new(Mutex::new(std::mem::take(request.body_mut())));
        *request.body_mut() = Body::new(SharedBody(Arc::clone(&body)));
        Some(SharedBody(body))
    }

    /// Discards the rest of the body, unless the handler still reads it.
    pub(super) async fn discard_rest(self) {
        let Some(body) = Arc::into_inner(self.0) else { return };
        let mut body = Limited::new(body.into_inner(), BYTES_MAX);
        let discarding = async { while let Some(Ok(_)) = body.frame().await {} };
        // Otherwise the stream is reset.
        let _ = tokio::time::timeout(WAIT_MAX, discarding).await;
    }
}

impl http_body::Body for SharedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Pin::new(&mut *self.0.lock()).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.lock().size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream};
    use http_body_util::StreamBody;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Sends pieces that are 100 ms apart to a router without routes. Returns the milliseconds until its error.
    async fn error_after(pieces: usize, piece_bytes: usize, head: http::request::Builder) -> u128 {
        let piece = move |_| async move {
            sleep(Duration::from_millis(100)).await;
            Ok::<_, BoxError>(Frame::data(Bytes::from(vec![0; piece_bytes])))
        };
        let request = head.body(Body::new(StreamBody::new(stream::iter(0..pieces).then(piece)))).unwrap();
        let began = Instant::now();
        assert_eq!(crate::http::serve(&axum::Router::new(), request).await.status(), 404);
        began.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn an_early_error_waits_for_the_end_of_the_request_within_limits() {
        let head = |version| http::Request::post("/").version(version);
        assert_eq!(error_after(3, 100_000, head(Version::HTTP_2)).await, 300);
        assert_eq!(error_after(99, 1, head(Version::HTTP_2)).await, 1000);
        assert_eq!(error_after(99, 3 << 20, head(Version::HTTP_2)).await, 200);
        assert_eq!(error_after(3, 1, head(Version::HTTP_2).header(EXPECT, "100-continue")).await, 0);
        assert_eq!(error_after(3, 1, head(Version::HTTP_11)).await, 0);
    }
}
