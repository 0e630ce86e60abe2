//! The server side of a connection: its state, and the loop that drives `receive` and `respond`.

mod receive;
mod respond;

use std::{
    collections::{BTreeSet, VecDeque},
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body::Body;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, Sleep},
};

use crate::{
    Error, IncomingBody, Reason,
    flood_guard::FloodGuard,
    frame::{U31_MAX, setting},
    incoming_body::Inbox,
    outgoing_body::OutgoingBody,
    streams::{ReadyStreams, Streams},
    wire::{ConnectionFault, Wire, WireOptions},
};

/// Number of reset streams to remember, because the client may not know yet that they were reset.
const RECENTLY_RESET_MAX: usize = 256;
/// The time that a client has to receive the last frames of its connection.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

/// The limits and settings for a client.
#[derive(Clone, Debug)]
pub struct ServerSettings {
    /// Maximum number of open streams. Further ones are refused.
    pub max_concurrent_streams: u32,
    /// Maximum size of all header fields of a request. Larger requests get the status 431.
    pub max_header_bytes: u32,
    /// Number of bytes that a client may send on a stream before they are read. With a small value, large requests need
    /// more round trips.
    pub stream_window: u32,
    /// Number of bytes that a client may send on all streams before they are read.
    pub connection_window: u32,
    /// If nothing was received for this time, a keepalive ping is sent.
    pub keepalive_interval: Duration,
    /// The time that the client has to respond to a keepalive ping.
    pub keepalive_timeout: Duration,
    /// Minimum time between two pings of the client.
    pub ping_interval_min: Duration,
    /// Returns true if a request with these header fields is accepted although it breaks minor rules of RFC 9113: it
    /// has no scheme, it has fields about an HTTP/1.1 connection, or its content length is wrong.
    pub may_be_irregular: fn(&HeaderMap) -> bool,
}

/// A connection to a client. This future does the work of the connection, and ends with it. `H` creates the response to
/// a request.
pub struct Connection<S, H, F, B> {
    wire: Wire<S>,
    handler: H,
    may_be_irregular: fn(&HeaderMap) -> bool,
    streams_max: usize,
    streams: Streams<ServerStream<F, B>>,
    ready_streams: ReadyStreams,
    /// Slots whose request has arrived since the last frames were processed, and may be incomplete. See
    /// [`ResponseState::Deferred`].
    deferred: VecDeque<usize>,
    /// Slots whose handler was not called because too many streams have only a head. Their stream may have ended.
    parked: BTreeSet<usize>,
    /// Number of responses that are being created.
    running_handlers: usize,
    /// Number of streams of which only the head has arrived, see [`ServerStream::is_head_only`].
    head_only_streams: usize,
    /// True if the output has already waited for other responses.
    has_delayed_write: bool,
    /// The highest stream that was started.
    last_stream_id: u32,
    /// Streams that we have reset before the client ended them. Frames that still arrive for them are not an error.
    recently_reset: VecDeque<u32>,
    state: ConnectionState,
}

/// No field is ever pinned in place.
impl<S, H, F, B> Unpin for Connection<S, H, F, B> {}

/// The state of a connection.
enum ConnectionState {
    Open,
    /// We have announced the end of the connection. Requests that the client has already sent are still accepted.
    GoingAway,
    /// Only the open streams continue.
    Draining,
    /// Everything is written. The client can receive it until the timer ends.
    Lingering(Pin<Box<Sleep>>),
    /// The connection has failed. The client can receive the reason until the timer ends.
    Failed(Pin<Box<Sleep>>, &'static str),
}

struct ServerStream<F, B> {
    id: u32,
    opened_at: Instant,
    /// True for a HEAD request, which gets a response without a body.
    is_head: bool,
    response: ResponseState<F, B>,
    /// Number of bytes that the client accepts.
    window: i64,
    /// Number of bytes that the client may still send.
    receive_window: i64,
    /// The missing part of the request's content length.
    content_remaining: Option<u64>,
    /// True until the request has completely arrived.
    is_receiving: bool,
    /// True while only the head of the request has arrived, and more may follow.
    is_head_only: bool,
    /// True if the client waits for a first response before it sends the body (`Expect: 100-continue`).
    expects_continue: bool,
    inbox: Option<Arc<Inbox>>,
}

enum ResponseState<F, B> {
    /// The handler was not called yet. It is called when the whole request has arrived, or when the frames that were
    /// read with its head are processed. These frames usually contain the rest of the request.
    Deferred(Box<DeferredRequest>),
    /// The handler is running. The flag is true after its first poll. It may then hold resources that other requests
    /// need, so it continues in any case.
    Running(Pin<Box<F>>, bool),
    Sending(OutgoingBody<B>),
    Sent,
}

/// A request that was not passed to the handler yet.
struct DeferredRequest {
    request: Request<()>,
    /// The first piece of the body. An inbox is needed only if more pieces arrive, or if the handler is called before
    /// the end of the body.
    data: Bytes,
}

impl<S, H, F, B> Connection<S, H, F, B>
where
    S: AsyncRead + AsyncWrite + Unpin,
    H: FnMut(Request<IncomingBody>) -> F,
    F: Future<Output = Response<B>>,
    B: Body<Data = Bytes> + Unpin,
{
    /// Serves a client. `ahead` contains the bytes that were already read after [the preface](crate::PREFACE).
    pub fn new(stream: S, ahead: &[u8], settings: &ServerSettings, handler: H) -> Self {
        let options = WireOptions {
            stream_window: settings.stream_window,
            connection_window: settings.connection_window,
            max_header_bytes: settings.max_header_bytes as usize,
            keepalive_interval: settings.keepalive_interval,
            keepalive_timeout: settings.keepalive_timeout,
        };
        let flood_guard = FloodGuard::new(Instant::now(), settings.ping_interval_min);
        let ours = [(setting::MAX_CONCURRENT_STREAMS, settings.max_concurrent_streams)];
        Connection {
            wire: Wire::new(stream, &[], ahead, options, &ours, Some(flood_guard)),
            handler,
            may_be_irregular: settings.may_be_irregular,
            streams_max: settings.max_concurrent_streams as usize,
            streams: Streams::new(0),
            ready_streams: ReadyStreams::default(),
            deferred: VecDeque::new(),
            parked: BTreeSet::new(),
            running_handlers: 0,
            head_only_streams: 0,
            has_delayed_write: false,
            last_stream_id: 0,
            recently_reset: VecDeque::new(),
            state: ConnectionState::Open,
        }
    }

    /// Ends the connection after all requests that the client has sent got their responses.
    pub fn graceful_shutdown(&mut self) {
        if let ConnectionState::Open = self.state {
            // Requests that the client sends before it receives this still count. The reply to a ping shows that the
            // client has received it.
            self.wire.go_away(U31_MAX, ConnectionFault(Reason::NO_ERROR, ""));
            self.wire.ping();
            self.state = ConnectionState::GoingAway;
        }
    }

    fn fail(&mut self, fault: ConnectionFault) {
        if !matches!(self.state, ConnectionState::Failed(..)) {
            self.wire.go_away(self.last_stream_id, fault);
            self.end_streams(fault.1);
            self.state = ConnectionState::Failed(Box::pin(tokio::time::sleep(GOAWAY_TIMEOUT)), fault.1);
        }
    }

    fn end_streams(&mut self, text: &str) {
        for id in self.streams.ids() {
            self.remove(id, Error::Broken(text.into()));
        }
    }

    /// Removes a stream. If its request has not completely arrived, the body ends with the error.
    fn remove(&mut self, id: u32, error: Error) {
        let Some(stream) = self.streams.remove(id) else { return };
        self.running_handlers -= usize::from(matches!(stream.response, ResponseState::Running(..)));
        self.head_only_streams -= usize::from(stream.is_head_only);
        match (stream.inbox, stream.response) {
            // The handler was not called, so the body has no reader.
            (Some(inbox), ResponseState::Deferred(_)) => inbox.drop_reader(),
            (Some(inbox), _) => inbox.put_end(Err(error)),
            (None, ResponseState::Deferred(deferred)) => drop(self.wire.unacknowledged().add(deferred.data.len())),
            (None, _) => {}
        }
    }

    /// Resets a stream.
    fn reset(&mut self, id: u32, reason: Reason) {
        self.wire.reset(id, reason);
        self.remember_reset(id);
        self.remove(id, Error::Reset(reason));
    }

    fn remember_reset(&mut self, id: u32) {
        if self.recently_reset.len() == RECENTLY_RESET_MAX {
            self.recently_reset.pop_front();
        }
        self.recently_reset.push_back(id);
    }
}

impl<S, H, F, B> Future for Connection<S, H, F, B>
where
    S: AsyncRead + AsyncWrite + Unpin,
    H: FnMut(Request<IncomingBody>) -> F,
    F: Future<Output = Response<B>>,
    B: Body<Data = Bytes> + Unpin,
{
    type Output = io::Result<()>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if let ConnectionState::Lingering(timer) = &mut this.state {
            // If the socket were closed, the client's next frame would make the system drop what it has not sent yet.
            return if timer.as_mut().poll(cx).is_ready() {
                Poll::Ready(Ok(()))
            } else {
                this.wire.poll_end(cx).map(Ok)
            };
        }
        this.ready_streams.register(cx);
        this.wire.begin_turn();
        this.wire.poll_alive(true, cx)?;
        let mut has_delayed_write = std::mem::take(&mut this.has_delayed_write);
        if has_delayed_write {
            this.poll_ready_streams();
        }
        loop {
            if !has_delayed_write && this.running_handlers > 0 && this.wire.has_little_to_write() {
                // Let other tasks run first. More responses may then be ready, and can be written together with this
                // one.
                this.has_delayed_write = true;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            has_delayed_write = false;
            let is_written = this.wire.poll_write(cx)?.is_ready();
            match &mut this.state {
                ConnectionState::Failed(goaway_timer, text) => {
                    if !is_written {
                        ready!(goaway_timer.as_mut().poll(cx));
                    }
                    let text = *text;
                    let _ = ready!(this.wire.poll_shutdown(cx));
                    return Poll::Ready(Err(io::Error::other(crate::ClientFault(text))));
                }
                ConnectionState::Draining if is_written && this.streams.len() == 0 => {
                    ready!(this.wire.poll_shutdown(cx))?;
                    this.state = ConnectionState::Lingering(Box::pin(tokio::time::sleep(GOAWAY_TIMEOUT)));
                    return Pin::new(this).poll(cx);
                }
                _ => {}
            }
            let mut made_progress = this.process_frames();
            this.call_deferred_handlers();
            if !made_progress && !this.wire.is_overfull() {
                match this.wire.poll_read(cx) {
                    Poll::Ready(Ok(0)) => return Poll::Ready(Ok(())),
                    Poll::Ready(Ok(_)) => made_progress = true,
                    Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                    Poll::Pending => {}
                }
            }
            made_progress |= this.poll_ready_streams();
            this.wire.open_windows();
            if made_progress && this.wire.should_yield() {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if !made_progress && (!is_written || this.wire.has_written_all()) {
                this.wire.enter_idle(cx);
                return Poll::Pending;
            }
        }
    }
}

impl<S, H, F, B> Drop for Connection<S, H, F, B> {
    fn drop(&mut self) {
        for (_, stream) in self.streams.iter_mut() {
            stream.inbox.as_ref().inspect(|inbox| inbox.put_end(Err(Error::Broken("the client disconnected".into()))));
        }
    }
}
