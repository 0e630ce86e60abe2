//! The Watch service over a [`Hub`], for a member's keyspace and for a gateway's mirror.
//!
//! A watch stream is one response body. The connection polls it when the client can take more data. Each poll reads the
//! client's requests and writes the events of the hub. While a client does not read, its requests are not read either,
//! and the stream costs only its cursor. A long message is written when there is memory for it.
//!
//! A [`WatchSource`] holds the differences between member and gateway.

mod feeds;
mod slow_clients;
#[cfg(test)]
mod tests;

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use forebay_keyspace::{
    cold::ValueError,
    watch::{FeedItem, FeedRequest, FinishedLoad, HeaderBase, HistoryAccess, Hub, StreamPoll, WatchStream},
};
use forebay_proto::{
    Error,
    etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion},
};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::BoxStream, task::AtomicWaker};
use http::HeaderMap;
use http_body::Frame;
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, error::Elapsed};
use tonic::Status;

use self::feeds::Feeds;
pub use self::slow_clients::SlowClientLog;
use crate::disk_threads::{self, DiskWork};
use forebay_edge::{
    Body, BoxError, Request, Response, grpc,
    grpc::Messages,
    listener::{MemoryPermit, Peer, RequestMemory, SHORT},
};

/// The size of a data frame, without its last message. A large value saves system calls when many watchers get the same
/// events. A small value lets the other streams of the connection send sooner.
const FRAME_BYTES: usize = 32 << 10;

/// Each progress request visits all watchers of its stream. After this number, other tasks run before the next request.
const VISITED_WATCHERS_MAX: usize = 16 << 10;

/// After a pause of this length, a stream reads some history even if its client is still over its limit.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How long a stream with feeds waits for memory. The feeds may hold that memory, and free it only if the stream goes
/// on or ends. Its client then resumes the watches.
const WAIT_BESIDE_FEEDS_MAX: Duration = Duration::from_secs(30);

/// The settings that all streams of a service share.
#[derive(Clone)]
pub struct WatchService {
    /// The source of the events.
    pub hub: Hub,
    /// The size of the largest request message, in bytes.
    pub max_message: usize,
    /// The time between two progress notifications for watchers that asked for them and had no events.
    pub progress_interval: Duration,
}

/// The decisions about a Watch call that the hub cannot make.
pub trait WatchSource: Send + Sync + 'static {
    /// The cluster, member and term for the response header. It is read for every message, because the term changes.
    fn header(&self) -> HeaderBase;

    /// A revision that the store is known to have, even if the hub's history does not show it yet, because clients saw
    /// it in other responses. No watch starts before it, and no progress notification has an earlier revision.
    fn known_revision(&self) -> i64 {
        0
    }

    /// Decides about a create request; `None` means [`CreateDecision::Serve`] at once. Later requests on the stream
    /// wait for the decision, but events do not.
    fn admit(&self, _request: &WatchCreateRequest) -> Option<BoxFuture<'static, CreateDecision>> {
        None
    }

    /// Returns true while creates wait for memory. Cancels may then overtake one, because they free some.
    fn lacks_memory(&self) -> bool {
        false
    }

    /// Reports the outcome of the last create request: the ID of the new watcher, or `None` if there is none.
    fn created(&self, _id: Option<i64>) {}

    /// Reports that the client has cancelled a watcher.
    fn canceled(&self, _id: i64) {}

    /// Returns true while the stream must do nothing, because its `ended` future still has to decide. That future wakes
    /// the stream.
    fn is_paused(&self) -> bool {
        false
    }

    /// Decides whether a long message of this size may be written. An error cancels its watcher.
    fn check_memory(&self, _bytes: usize) -> Result<(), ValueError> {
        Ok(())
    }

    /// Returns a future that waits until the hub's history shows everything that was committed before this call. The
    /// future resolves to true if the history has caught up. `None` means that no wait is needed.
    ///
    /// A progress request waits for this. If the result is `false`, the request gets no response, as from an etcd whose
    /// watchers are behind.
    fn wait_until_current(&self) -> Option<BoxFuture<'static, bool>> {
        None
    }

    /// The events that a watcher needs from before the hub's history, each item with its memory permit. The permit also
    /// covers the messages that are written from the item.
    ///
    /// The next item is requested after the previous one was written. If this stream ends, the client's call ends with
    /// UNAVAILABLE. A stream that is dropped is no longer needed.
    fn catch_up(&self, _catch_up: FeedRequest) -> BoxStream<'static, (FeedItem, MemoryPermit)> {
        futures::stream::empty().boxed()
    }

    /// Says that a progress notice waits until the stream's lasting feeds have reached this revision.
    fn await_feeds(&self, _revision: i64) {}
}

/// Limits how much history a client's watches read, from before they were created. It is an extension of the request.
///
/// The function gets the number of bytes that were read since its last call, 0 at first. It returns how long the
/// watches must pause before they read more history, or `None` if the client has no limit. New events are also
/// delivered during a pause.
#[derive(Clone)]
pub struct HistoryLimiter(pub Arc<dyn Fn(usize) -> Option<Duration> + Send + Sync>);

/// The decision about a create request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CreateDecision {
    /// The hub serves the watcher.
    Serve,
    /// The hub's history does not contain the range, so [`WatchSource::catch_up`] delivers all events.
    Feed,
    /// The watcher continues a history that no longer exists, so it is created and then ends as compacted.
    Compacted,
    /// The watcher is created and cancelled in one message, with this reason.
    Refuse(String),
}

impl WatchService {
    /// Serves one Watch call. If `ended` resolves, the server ends the stream with its status, for example at shutdown.
    pub fn serve(&self, request: Request, source: Arc<dyn WatchSource>, ended: BoxFuture<'static, Status>) -> Response {
        let (parts, body) = request.into_parts();
        let waker = Arc::new(AtomicWaker::new());
        let woken = waker.clone();
        let jitter = rand::random_range(0..=self.progress_interval.as_millis() as u64 / 10);
        let period = self.progress_interval + Duration::from_millis(jitter);
        let mut progress = tokio::time::interval_at(Instant::now() + period, period);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let stream = self.hub.open(Arc::new(move || woken.wake()));
        if let Some(peer) = parts.extensions.get::<Peer>() {
            stream.set_client(peer.address);
        }
        grpc::respond(Body::new(WatchBody {
            requests: Some(Messages::new(&parts.headers, body, self.max_message)),
            pending_request: None,
            next_request: None,
            stream: Some(stream),
            feeds: Feeds::default(),
            source,
            waker,
            progress,
            ended,
            out: BytesMut::new(),
            memory: RequestMemory::of(&parts.extensions),
            history_limiter: parts.extensions.get().cloned(),
            history_pause: None,
            reserving: None,
            loading: None,
            long_message_permit: MemoryPermit::default(),
        }))
    }
}

struct WatchBody {
    /// `None` after the client has half-closed the stream.
    requests: Option<Messages<WatchRequest>>,
    /// The request that waits for a decision of the source.
    pending_request: Option<PendingRequest>,
    /// The request after that one, if it was read in search of cancels.
    next_request: Option<WatchRequest>,
    /// `None` after the trailers were sent.
    stream: Option<WatchStream>,
    feeds: Feeds,
    source: Arc<dyn WatchSource>,
    waker: Arc<AtomicWaker>,
    progress: Interval,
    ended: BoxFuture<'static, Status>,
    out: BytesMut,
    memory: RequestMemory,
    history_limiter: Option<HistoryLimiter>,
    history_pause: Option<HistoryPause>,
    /// The pending reservation of memory for a long message.
    reserving: Option<BoxFuture<'static, Result<MemoryPermit, Elapsed>>>,
    /// The load of the cold values for that message.
    loading: Option<DiskWork<FinishedLoad>>,
    /// The memory permit of the long message that is written next.
    long_message_permit: MemoryPermit,
}

/// A pause in which the stream reads no more history.
struct HistoryPause {
    since: Instant,
    /// Resolves when the limiter must be asked again.
    pause: Pin<Box<Sleep>>,
}

enum PendingRequest {
    Create(WatchCreateRequest, BoxFuture<'static, CreateDecision>),
    Progress(BoxFuture<'static, bool>),
}

impl WatchBody {
    /// Handles the client's requests that have arrived. An error ends the stream.
    fn read_requests(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        let Some(stream) = &mut self.stream else { return Ok(()) };
        let mut visited = 0;
        loop {
            match &mut self.pending_request {
                Some(PendingRequest::Create(request, admission)) => {
                    let Poll::Ready(admission) = admission.poll_unpin(cx) else { return self.read_cancels(cx) };
                    stream.record_revision(self.source.known_revision());
                    self.source.created(create(stream, request, admission));
                }
                Some(PendingRequest::Progress(fresh)) => {
                    let Poll::Ready(is_fresh) = fresh.poll_unpin(cx) else { return Ok(()) };
                    stream.record_revision(self.source.known_revision());
                    if is_fresh {
                        stream.request_progress();
                    }
                }
                None => {}
            }
            self.pending_request = None;
            let Some(requests) = &mut self.requests else { return Ok(()) };
            if !stream.accepts_requests() {
                // The body is polled again after the waiting responses were sent.
                return Ok(());
            }
            if visited >= VISITED_WATCHERS_MAX {
                cx.waker().wake_by_ref();
                return Ok(());
            }
            let next = match self.next_request.take() {
                Some(request) => Poll::Ready(Some(request)),
                None => requests.poll_next(cx)?,
            };
            match next {
                Poll::Pending => return Ok(()),
                // The client has half-closed the stream. Its watches continue.
                Poll::Ready(None) => self.requests = None,
                Poll::Ready(Some(request)) => match request.request_union {
                    Some(RequestUnion::CreateRequest(request)) => match self.source.admit(&request) {
                        None => self.source.created(stream.create(&request)),
                        Some(admission) => self.pending_request = Some(PendingRequest::Create(request, admission)),
                    },
                    Some(RequestUnion::CancelRequest(cancel)) => {
                        stream.cancel(cancel.watch_id);
                        self.source.canceled(cancel.watch_id);
                    }
                    Some(RequestUnion::ProgressRequest(_)) => {
                        visited += stream.watchers();
                        match self.source.wait_until_current() {
                            None => stream.request_progress(),
                            Some(fresh) => self.pending_request = Some(PendingRequest::Progress(fresh)),
                        }
                    }
                    None => {}
                },
            }
        }
    }

    /// Cancels existing watchers while a create waits for memory. It stops at any other request.
    fn read_cancels(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        let (Some(stream), Some(requests)) = (&mut self.stream, &mut self.requests) else { return Ok(()) };
        while self.next_request.is_none() && stream.accepts_requests() && self.source.lacks_memory() {
            match requests.poll_next(cx)? {
                Poll::Ready(Some(WatchRequest { request_union: Some(RequestUnion::CancelRequest(cancel)) }))
                    if stream.has_watcher(cancel.watch_id) =>
                {
                    stream.cancel(cancel.watch_id);
                    self.source.canceled(cancel.watch_id);
                }
                Poll::Ready(Some(request)) => self.next_request = Some(request),
                Poll::Ready(None) => {
                    self.requests = None;
                    break;
                }
                Poll::Pending => break,
            }
        }
        Ok(())
    }

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        self.waker.register(cx.waker());
        if let Poll::Ready(status) = self.ended.poll_unpin(cx) {
            return Poll::Ready(Err(status));
        }
        if self.source.is_paused() {
            return Poll::Pending;
        }
        self.read_requests(cx)?;
        let ticked = self.progress.poll_tick(cx).is_ready();
        let Some(stream) = &mut self.stream else { return Poll::Pending };
        if ticked {
            stream.record_revision(self.source.known_revision());
            stream.tick_progress();
            // A second poll registers the waker for the next tick.
            let _ = self.progress.poll_tick(cx);
        }
        apply_history_limit(self.history_limiter.as_ref(), &mut self.history_pause, stream, cx);
        loop {
            if let Some(loading) = &mut self.loading {
                let loaded = std::task::ready!(loading.poll_unpin(cx));
                self.loading = None;
                stream.finish_load(loaded.map_err(|_| Error::Stopped)?);
            }
            while let Some(command) = stream.take_feed_command() {
                self.feeds.execute(command, |catch_up| self.source.catch_up(catch_up));
            }
            while let Poll::Ready((feed_id, fed)) = self.feeds.poll(cx) {
                let Some(fed) = fed else {
                    return Poll::Ready(Err(Status::unavailable("etcdserver: cannot read the history for a watcher")));
                };
                stream.feed(feed_id, fed);
            }
            // The permit is only for the next message. There is none if its values could not be loaded.
            let permit = std::mem::take(&mut self.long_message_permit);
            let polled = stream.poll(&self.source.header(), &mut self.out, FRAME_BYTES);
            if let revision @ 1.. = stream.awaited_revision() {
                self.source.await_feeds(revision);
            }
            match polled {
                StreamPoll::Wrote { .. } => {
                    apply_history_limit(self.history_limiter.as_ref(), &mut self.history_pause, stream, cx);
                    return Poll::Ready(Ok(permit.with(take(&mut self.out))));
                }
                StreamPoll::Long(bytes) => {
                    // An item from a feed already has a memory permit.
                    let fed = stream.long_message_feed().filter(|_| self.reserving.is_none());
                    let feed_permit = fed.map(|feed_id| self.feeds.memory(feed_id)).unwrap_or_default();
                    self.long_message_permit = if feed_permit.is_counted() {
                        feed_permit
                    } else {
                        let memory = &self.memory;
                        let wait_max = if self.feeds.is_empty() { Duration::MAX } else { WAIT_BESIDE_FEEDS_MAX };
                        let reserving = self.reserving.get_or_insert_with(|| {
                            let memory = memory.clone();
                            async move { tokio::time::timeout(wait_max, memory.hold(bytes)).await }.boxed()
                        });
                        let reserved = std::task::ready!(reserving.poll_unpin(cx));
                        reserved.map_err(|_| Status::unavailable("etcdserver: no memory for a watch response"))?
                    };
                    self.reserving = None;
                    match self.source.check_memory(self.memory.needed_for(bytes)) {
                        Ok(()) => {
                            let permit = &self.long_message_permit;
                            self.loading =
                                stream.allow_long().map(|load| disk_threads::spawn_for(permit, || load.run()));
                        }
                        Err(error) => {
                            self.long_message_permit = MemoryPermit::default();
                            stream.refuse_long(error);
                        }
                    }
                }
                StreamPoll::Over => {
                    return Poll::Ready(Err(Status::unavailable(
                        "etcdserver: the store was reset; watches must start again",
                    )));
                }
                StreamPoll::Yield => {
                    self.long_message_permit = permit;
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                // The feed's item may have had no event for the client. Then the loop continues and requests the next
                // item.
                StreamPoll::Idle if stream.has_feed_commands() => {}
                StreamPoll::Idle => return Poll::Pending,
            }
        }
    }
}

/// Lets the stream's watchers read history, or pauses them, as the limiter decides.
fn apply_history_limit(
    history_limiter: Option<&HistoryLimiter>,
    history_pause: &mut Option<HistoryPause>,
    stream: &mut WatchStream,
    cx: &mut Context<'_>,
) {
    let Some(HistoryLimiter(spend)) = history_limiter else { return };
    loop {
        if history_pause.as_mut().is_some_and(|history_pause| history_pause.pause.poll_unpin(cx).is_pending()) {
            return;
        }
        let since = history_pause.as_ref().map(|history_pause| history_pause.since);
        let pause = stream.take_history_bytes().and_then(|past| spend(past));
        match pause {
            Some(pause) if !pause.is_zero() && since.is_none_or(|since| since.elapsed() < PAUSE_MAX) => {
                stream.set_history_access(HistoryAccess::Paused);
                let since = since.unwrap_or_else(Instant::now);
                *history_pause = Some(HistoryPause { since, pause: Box::pin(tokio::time::sleep(pause)) });
            }
            _ => {
                stream.set_history_access(if pause.is_some() { HistoryAccess::Paced } else { HistoryAccess::Free });
                *history_pause = None;
                return;
            }
        }
    }
}

/// Takes the written bytes. A long message takes its buffer with it, because an idle stream should not keep a large
/// buffer.
fn take(out: &mut BytesMut) -> Bytes {
    match out.len() {
        ..=SHORT => out.split().freeze(),
        _ => std::mem::take(out).freeze(),
    }
}

fn create(stream: &mut WatchStream, request: &WatchCreateRequest, admission: CreateDecision) -> Option<i64> {
    match admission {
        CreateDecision::Serve => stream.create(request),
        CreateDecision::Feed => stream.create_unmirrored(request),
        CreateDecision::Compacted => stream.create_compacted(request),
        CreateDecision::Refuse(reason) => {
            stream.refuse(reason);
            None
        }
    }
}

impl http_body::Body for WatchBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.stream.is_none() {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(Ok(match std::task::ready!(self.poll_data(cx)) {
            Ok(data) => Frame::data(data),
            Err(status) => {
                self.stream = None;
                let trailers: HeaderMap = grpc::trailers(&status);
                Frame::trailers(trailers)
            }
        })))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_none()
    }
}
