//! Notices responses that their clients have stopped reading.

use std::{
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{Body, BoxError};
use futures::stream;
use http_body::Frame;
use parking_lot::Mutex;
use tokio::time::{self, Instant};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// How long a client may read nothing. Kubernetes compacts this often, so its history keeps replaced values as long.
const UNREAD_MAX: Duration = Duration::from_secs(300);

/// Drops the body when its client has read nothing for five minutes. If the client reads on, it gets UNAVAILABLE.
/// Inside a message, Go's and Rust's clients report an unexpected end instead.
///
/// A response refers to the records of its result. No budget counts those, because they belong to the keyspace. But
/// when its keys are replaced and compacted, each frozen client would keep another copy of the list in memory.
pub fn end_if_unread(body: Body) -> Body {
    on_unread(body, UNREAD_MAX, |body| fail(body, "etcdserver: the response was not read for five minutes"))
}

/// Replaces the rest of a body by the status UNAVAILABLE.
pub fn fail(body: &mut Body, text: &'static str) {
    *body = Body::grpc_stream(stream::iter([Err(Status::unavailable(text))]));
}

/// Calls `act` with the body when its client has read nothing for the time `limit`.
pub fn on_unread<B>(body: B, limit: Duration, act: fn(&mut B)) -> Body
where
    B: http_body::Body<Data = Bytes, Error = BoxError> + Unpin + Send + 'static,
{
    let state = Arc::new(Mutex::new(ReadState { body, unread_since: Some(Instant::now()) }));
    let timer = AbortOnDropHandle::new(tokio::spawn(act_when_unread(Arc::downgrade(&state), limit, act)));
    Body::new(WatchedBody { state, _timer: timer })
}

struct ReadState<B> {
    body: B,
    /// When the client got the last frame. `None` while the client waits for the next one.
    unread_since: Option<Instant>,
}

/// Runs in a task, because a body is not polled while its client does not read.
async fn act_when_unread<B>(state: Weak<Mutex<ReadState<B>>>, limit: Duration, act: fn(&mut B)) {
    while let Some(since) = state.upgrade().map(|state| state.lock().unread_since) {
        time::sleep_until(since.unwrap_or_else(Instant::now) + limit).await;
        let Some(state) = state.upgrade() else { return };
        let mut state = state.lock();
        if since.is_some() && state.unread_since == since {
            return act(&mut state.body);
        }
    }
}

struct WatchedBody<B> {
    state: Arc<Mutex<ReadState<B>>>,
    _timer: AbortOnDropHandle<()>,
}

impl<B: http_body::Body + Unpin> http_body::Body for WatchedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let mut state = self.state.lock();
        let polled = Pin::new(&mut state.body).poll_frame(cx);
        state.unread_since = polled.is_ready().then(Instant::now);
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.state.lock().body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;
    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_pause_of_the_client_ends_a_response() {
        let records = Arc::new(());
        let kept = Arc::clone(&records);
        let frames = stream::repeat(kept).then(async |_kept| {
            time::sleep(2 * UNREAD_MAX).await;
            Ok(Bytes::from("piece"))
        });
        let mut body = end_if_unread(Body::grpc_stream(frames));
        for _ in 0..3 {
            time::sleep(UNREAD_MAX - Duration::from_secs(1)).await;
            assert!(body.frame().await.unwrap().unwrap().is_data());
        }
        time::sleep(UNREAD_MAX + Duration::from_secs(1)).await;
        assert_eq!(Arc::strong_count(&records), 1);
        assert_eq!(body.frame().await.unwrap().unwrap().into_trailers().unwrap()["grpc-status"], "14");
        assert!(body.frame().await.is_none());
    }
}
