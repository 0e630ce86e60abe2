//! Ends long responses that their clients have stopped reading.
//!
//! A response refers to the records of its result. No budget counts those, because they belong to the keyspace. But
//! when its keys are replaced and compacted, each frozen client would keep another copy of the list in memory.

use std::{
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{Body, BoxError, grpc};
use http_body::Frame;
use parking_lot::Mutex;
use tokio::time::{self, Instant};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// How long a client may read nothing. Kubernetes compacts this often, so its history keeps replaced values as long.
const UNREAD_MAX: Duration = Duration::from_secs(300);

/// Drops the body when its client has read nothing for five minutes. If the client reads on, it gets UNAVAILABLE.
/// Inside a message, Go's and Rust's clients report an unexpected end instead.
pub fn end_if_unread(body: Body) -> Body {
    let state = Arc::new(Mutex::new(ReadState { body: Some(body), unread_since: Some(Instant::now()) }));
    let timer = AbortOnDropHandle::new(tokio::spawn(drop_when_unread(Arc::downgrade(&state))));
    Body::new(WatchedBody { state, has_failed: false, _timer: timer })
}

struct ReadState {
    /// `None` once the body was dropped.
    body: Option<Body>,
    /// When the client got the last frame. `None` while the client waits for the next one.
    unread_since: Option<Instant>,
}

/// Runs in a task, because a body is not polled while its client does not read.
async fn drop_when_unread(state: Weak<Mutex<ReadState>>) {
    while let Some(since) = state.upgrade().map(|state| state.lock().unread_since) {
        time::sleep_until(since.unwrap_or_else(Instant::now) + UNREAD_MAX).await;
        let Some(state) = state.upgrade() else { return };
        let mut state = state.lock();
        if since.is_some() && state.unread_since == since {
            state.body = None;
            return;
        }
    }
}

struct WatchedBody {
    state: Arc<Mutex<ReadState>>,
    has_failed: bool,
    _timer: AbortOnDropHandle<()>,
}

impl http_body::Body for WatchedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let WatchedBody { state, has_failed, .. } = self.get_mut();
        let mut state = state.lock();
        let Some(body) = &mut state.body else {
            let status = Status::unavailable("etcdserver: the response was not read for five minutes");
            let is_first = !std::mem::replace(has_failed, true);
            return Poll::Ready(is_first.then(|| Ok(Frame::trailers(grpc::trailers(&status)))));
        };
        let polled = Pin::new(body).poll_frame(cx);
        state.unread_since = polled.is_ready().then(Instant::now);
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.state.lock().body.as_ref().map_or(self.has_failed, Body::is_end_stream)
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream};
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
