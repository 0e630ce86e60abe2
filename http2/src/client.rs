//! The client side of a connection.

mod upload;

use std::{
    collections::VecDeque,
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::task::AtomicWaker;
use http::{Request, Response};
use http_body::Body as _;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};

pub use self::upload::{Upload, UploadAbandoned, UploadSender};
use crate::{
    Error, IncomingBody, PREFACE, Reason,
    frame::{U31_MAX, setting},
    hpack::HeaderFields,
    incoming_body::Inbox,
    outgoing_body::{OutgoingBody, SendProgress},
    streams::{ReadyStreams, Streams},
    wire::{Wire, WireEvent, WireOptions},
};

/// The slot in which the connection starts new requests.
const CALLERS: usize = 0;

/// The limits for a server, and the settings for keepalive pings.
#[derive(Clone, Debug)]
pub struct ClientSettings {
    /// Maximum size of all header fields of a response.
    pub max_header_bytes: u32,
    /// Number of bytes that the server may send on a stream before they are read.
    pub stream_window: u32,
    /// Number of bytes that the server may send on all streams before they are read.
    pub connection_window: u32,
    /// If a stream is open and nothing was received for this time, a keepalive ping is sent.
    pub keepalive_interval: Duration,
    /// The time that the server has to respond to a keepalive ping.
    pub keepalive_timeout: Duration,
}

/// Sends requests on a connection.
#[derive(Clone)]
pub struct Sender(Arc<CallQueue>);

struct CallQueue {
    waiting: Mutex<QueuedCalls>,
    slot: Waker,
    read: Arc<crate::incoming_body::UnacknowledgedBytes>,
    stream_step: usize,
    /// The last limit that the server has sent.
    streams_max: AtomicUsize,
    /// True if this number of streams is open. It is written only when it changes, because every caller reads it.
    is_full: AtomicBool,
    /// True if the server's settings have arrived.
    has_begun: AtomicBool,
    /// The number of reads from the socket that returned data.
    reads: AtomicUsize,
    /// See [`Sender::request_reply`].
    wants_reply: AtomicBool,
    /// The value of `reads` when a reply was last requested.
    reply_requested_at: AtomicUsize,
    /// Wakes the task that waits in [`Sender::begun`] or [`Sender::closed`].
    on_change: AtomicWaker,
}

/// Requests that the connection has not started yet.
struct QueuedCalls {
    calls: VecDeque<Call>,
    /// True if no more requests are accepted.
    is_closed: bool,
}

struct Call {
    head: Request<()>,
    upload: Upload,
    inbox: Arc<Inbox>,
}

impl Sender {
    /// Sends a request. Dropping the response or its body cancels the request.
    pub fn send(&self, request: Request<Upload>) -> Result<ResponseFuture, Error> {
        let (head, upload) = request.into_parts();
        let inbox = Arc::new(Inbox::new(self.0.read.clone(), self.0.stream_step));
        let call = Call { head: Request::from_parts(head, ()), upload, inbox: inbox.clone() };
        let mut waiting = self.0.waiting.lock();
        if waiting.is_closed {
            return Err(Error::Unsent);
        }
        let calls = &mut waiting.calls;
        if calls.len() == calls.capacity() {
            // Drop cancelled calls before allocating more space.
            calls.retain(|call| !call.inbox.is_reader_gone());
            calls.reserve(calls.len() + 1);
        }
        calls.push_back(call);
        drop(waiting);
        self.0.slot.wake_by_ref();
        Ok(ResponseFuture(Some(inbox)))
    }

    /// Maximum number of concurrent requests that the server accepts. Other requests wait.
    pub fn streams_max(&self) -> usize {
        self.0.streams_max.load(Ordering::Relaxed)
    }

    /// Returns true if a new request would wait until another one ends.
    pub fn is_full(&self) -> bool {
        self.0.is_full.load(Ordering::Relaxed)
    }

    /// A number that changes whenever anything arrives from the server.
    pub fn reads(&self) -> usize {
        self.0.reads.load(Ordering::Relaxed)
    }

    /// Makes a working server send something, which changes [`Sender::reads`]. This needs no free stream. It uses
    /// empty settings, because gRPC servers end a connection that pings often. They are not repeated while the server is
    /// silent, or it would find a flood of them after a pause.
    pub fn request_reply(&self) {
        let reads = self.reads();
        if self.0.reply_requested_at.swap(reads, Ordering::Relaxed) != reads {
            self.0.wants_reply.store(true, Ordering::Relaxed);
            self.0.slot.wake_by_ref();
        }
    }

    /// Returns true if nothing has arrived since [`Sender::request_reply`].
    pub fn awaits_reply(&self) -> bool {
        self.0.reply_requested_at.load(Ordering::Relaxed) == self.reads()
    }

    /// Returns true if the connection accepts no more requests.
    pub fn is_closed(&self) -> bool {
        self.0.waiting.lock().is_closed
    }

    /// Waits until the server has sent its limit for requests, or until the connection accepts no more requests.
    pub async fn begun(&self) {
        self.wait_for(|| self.0.has_begun.load(Ordering::Acquire) || self.is_closed()).await;
    }

    /// Waits until the connection accepts no more requests, because it was closed or lost, or because the server has
    /// sent GOAWAY.
    pub async fn closed(&self) {
        self.wait_for(|| self.is_closed()).await;
    }

    /// Only one task at a time can wait.
    async fn wait_for(&self, condition: impl Fn() -> bool) {
        std::future::poll_fn(|cx| {
            self.0.on_change.register(cx.waker());
            if condition() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Makes the connection accept no more requests, and end after the last open one.
    pub fn close(&self) {
        self.0.waiting.lock().is_closed = true;
        self.0.on_change.wake();
        self.0.slot.wake_by_ref();
    }
}

impl CallQueue {
    /// Refuses all waiting requests and all new ones.
    fn refuse(&self) {
        let waiting =
            std::mem::replace(&mut *self.waiting.lock(), QueuedCalls { calls: VecDeque::new(), is_closed: true });
        waiting.calls.into_iter().for_each(|call| call.inbox.put_end(Err(Error::Unsent)));
        self.on_change.wake();
    }

    fn set_full(&self, is_full: bool) {
        if self.is_full.load(Ordering::Relaxed) != is_full {
            self.is_full.store(is_full, Ordering::Relaxed);
        }
    }
}

/// The future response to a request. It is ready when the response head has arrived.
pub struct ResponseFuture(Option<Arc<Inbox>>);

impl Future for ResponseFuture {
    type Output = Result<Response<IncomingBody>, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let inbox = self.0.as_ref().expect("the future is not polled after it completed");
        let head = ready!(inbox.poll_head(cx));
        let inbox = self.0.take().expect("checked above");
        // Take the inbox also if the response has failed, so that it is dropped as a body.
        let body = IncomingBody::streaming(inbox);
        Poll::Ready(head.map(|head| Response::from_parts(head, body)))
    }
}

impl Drop for ResponseFuture {
    fn drop(&mut self) {
        if let Some(inbox) = &self.0 {
            inbox.drop_reader();
        }
    }
}

/// A connection to a server. This future does the work of the connection, and ends with it.
pub struct Connection<S> {
    wire: Wire<S>,
    callers: Arc<CallQueue>,
    streams: Streams<ClientStream>,
    ready_streams: ReadyStreams,
    next: u32,
    /// True if new requests are accepted.
    is_open: bool,
}

struct ClientStream {
    id: u32,
    upload: Option<OutgoingBody<Upload>>,
    window: i64,
    receive_window: i64,
    has_response_head: bool,
    is_receiving: bool,
    inbox: Arc<Inbox>,
}

/// Starts a connection to a server.
pub fn connect<S: AsyncRead + AsyncWrite + Unpin>(stream: S, settings: &ClientSettings) -> (Sender, Connection<S>) {
    let options = WireOptions {
        stream_window: settings.stream_window,
        connection_window: settings.connection_window,
        max_header_bytes: settings.max_header_bytes as usize,
        keepalive_interval: settings.keepalive_interval,
        keepalive_timeout: settings.keepalive_timeout,
    };
    let wire = Wire::new(stream, PREFACE, &[], options, &[(setting::ENABLE_PUSH, 0)], None);
    let mut ready_streams = ReadyStreams::default();
    let callers = Arc::new(CallQueue {
        waiting: Mutex::new(QueuedCalls { calls: VecDeque::new(), is_closed: false }),
        slot: ready_streams.waker(CALLERS),
        read: wire.unacknowledged().clone(),
        stream_step: wire.stream_step(),
        streams_max: AtomicUsize::new(wire.streams_max()),
        is_full: AtomicBool::new(false),
        has_begun: AtomicBool::new(false),
        reads: AtomicUsize::new(0),
        wants_reply: AtomicBool::new(false),
        reply_requested_at: AtomicUsize::new(usize::MAX),
        on_change: AtomicWaker::new(),
    });
    let streams = Streams::new(CALLERS + 1);
    let connection = Connection { wire, callers: callers.clone(), streams, ready_streams, next: 1, is_open: true };
    (Sender(callers), connection)
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Starts waiting requests, up to the server's limit.
    fn start_queued_calls(&mut self) {
        self.callers.streams_max.store(self.wire.streams_max(), Ordering::Relaxed);
        while self.streams.len() < self.wire.streams_max() {
            if self.wire.is_full() {
                // Start the other requests after something was written.
                return self.ready_streams.waker(CALLERS).wake();
            }
            let mut waiting = self.callers.waiting.lock();
            let Some(call) = waiting.calls.pop_front() else {
                self.is_open = !waiting.is_closed;
                drop(waiting);
                return self.callers.set_full(false);
            };
            drop(waiting);
            let Call { head, upload, inbox } = call;
            if inbox.is_reader_gone() {
                continue;
            }
            let id = self.next;
            if id > U31_MAX {
                self.close();
                inbox.put_end(Err(Error::Unsent));
                return;
            }
            self.next += 2;
            let is_last = upload.is_end_stream();
            self.wire.write_request(id, &head, is_last);
            let upload = (!is_last).then(|| OutgoingBody::new(upload));
            let (window, receive_window) = (self.wire.initial_window(), 2 * self.wire.stream_step() as i64);
            let (has_response_head, is_receiving) = (false, true);
            let stream = ClientStream {
                id,
                upload,
                window,
                receive_window,
                has_response_head,
                is_receiving,
                inbox: inbox.clone(),
            };
            let slot = self.streams.insert(id, stream);
            inbox.set_stream_waker(self.ready_streams.waker(slot));
            self.poll_stream(slot);
        }
        self.callers.set_full(true);
    }

    /// Accepts no more requests.
    fn close(&mut self) {
        self.is_open = false;
        self.callers.refuse();
    }

    fn remove(&mut self, id: u32, end: Result<(), Error>) {
        if let Some(stream) = self.streams.remove(id) {
            stream.inbox.put_end(end);
            // Another request can start now.
            self.ready_streams.waker(CALLERS).wake();
        }
    }

    fn reset(&mut self, id: u32, reason: Reason) {
        self.wire.reset(id, reason);
        self.remove(id, Err(Error::Reset(reason)));
    }

    fn on_event(&mut self, event: WireEvent) {
        match event {
            WireEvent::Headers { stream, fields, is_last } => self.on_headers(stream, fields, is_last),
            WireEvent::Data { stream, data, len, is_last } => self.on_data(stream, data, len, is_last),
            WireEvent::Reset { stream, reason } => {
                let end = match (self.stream(stream), reason) {
                    // A server that has sent its response may stop an upload in this way.
                    (Some(open), Reason::NO_ERROR) if open.has_response_head => return self.remove(stream, Ok(())),
                    _ => Error::Reset(reason),
                };
                self.remove(stream, Err(end));
            }
            WireEvent::StreamError { stream, reason } => self.reset(stream, reason),
            WireEvent::StreamWindowOpened { stream, by } => {
                let Some(open) = self.stream(stream) else { return };
                open.window += i64::from(by);
                if open.window > i64::from(U31_MAX) {
                    self.reset(stream, Reason::FLOW_CONTROL_ERROR);
                } else if let Some(slot) = self.streams.slot(stream) {
                    self.ready_streams.waker(slot).wake();
                }
            }
            WireEvent::InitialWindowChanged { by } => {
                self.callers.has_begun.store(true, Ordering::Release);
                self.callers.on_change.wake();
                for (slot, stream) in self.streams.iter_mut() {
                    stream.window += by;
                    self.ready_streams.waker(slot).wake();
                }
                self.ready_streams.waker(CALLERS).wake();
            }
            WireEvent::ConnectionWindowOpened => self.ready_streams.wake_window_waiters(),
            WireEvent::GoAway { last } => {
                self.close();
                self.streams
                    .ids()
                    .into_iter()
                    .filter(|id| *id > last)
                    .for_each(|id| self.remove(id, Err(Error::Refused)));
            }
            WireEvent::Pong => {}
        }
    }

    fn stream(&mut self, id: u32) -> Option<&mut ClientStream> {
        let slot = self.streams.slot(id)?;
        self.streams.get(slot)
    }

    fn on_headers(&mut self, id: u32, fields: HeaderFields, is_last: bool) {
        // A response may still arrive for a stream that we have reset.
        let Some(stream) = self.stream(id) else { return };
        if fields.is_too_long() || !stream.is_receiving {
            return self.reset(id, Reason::PROTOCOL_ERROR);
        }
        if stream.has_response_head {
            return match fields.trailers() {
                Ok(trailers) if is_last => {
                    stream.is_receiving = false;
                    stream.inbox.put_trailers(trailers);
                    self.finish(id);
                }
                _ => self.reset(id, Reason::PROTOCOL_ERROR),
            };
        }
        let Ok((status, headers)) = fields.response() else { return self.reset(id, Reason::PROTOCOL_ERROR) };
        if status.is_informational() {
            return;
        }
        let mut head = Response::new(()).into_parts().0;
        (head.status, head.version, head.headers) = (status, http::Version::HTTP_2, headers);
        stream.has_response_head = true;
        stream.inbox.put_head(head, is_last);
        if is_last {
            stream.is_receiving = false;
            self.finish(id);
        }
    }

    fn on_data(&mut self, id: u32, data: Bytes, len: usize, is_last: bool) {
        let Some(stream) = self.stream(id) else {
            self.wire.unacknowledged().add(data.len());
            return;
        };
        stream.receive_window -= len as i64;
        if !stream.has_response_head || !stream.is_receiving || stream.receive_window < 0 {
            self.wire.unacknowledged().add(data.len());
            return self.reset(id, Reason::PROTOCOL_ERROR);
        }
        stream.is_receiving = !is_last;
        let padding = len - data.len();
        stream.inbox.put_data(data, is_last);
        if padding > 0 && !is_last {
            // Padding is not read, so open the window for it at once.
            stream.receive_window += padding as i64;
            self.wire.open_window(id, padding);
        }
        if is_last {
            self.finish(id);
        }
    }

    /// Ends a stream after the whole response has arrived.
    fn finish(&mut self, id: u32) {
        let Some(stream) = self.stream(id) else { return };
        if stream.upload.is_some() {
            // The server does not need the rest of the request.
            self.wire.reset(id, Reason::CANCEL);
        }
        self.remove(id, Ok(()));
    }

    /// Does the pending work of a slot.
    fn poll_stream(&mut self, slot: usize) {
        if slot == CALLERS {
            if self.callers.wants_reply.load(Ordering::Relaxed) {
                self.callers.wants_reply.store(false, Ordering::Relaxed);
                self.wire.write_empty_settings();
            }
            return self.start_queued_calls();
        }
        let waker = self.ready_streams.waker(slot);
        let cx = &mut Context::from_waker(&waker);
        let Connection { wire, streams, .. } = self;
        let Some(stream) = streams.get(slot) else { return };
        let id = stream.id;
        if stream.inbox.is_reader_gone() {
            return self.reset(id, Reason::CANCEL);
        }
        if let Some(by) = stream.inbox.take_window_increment() {
            stream.receive_window += by as i64;
            wire.open_window(id, by);
        }
        let Some(upload) = &mut stream.upload else { return };
        match upload.poll(id, &mut stream.window, wire, cx) {
            SendProgress::Pending => {}
            SendProgress::WindowExhausted => self.ready_streams.wait_for_window(slot),
            SendProgress::Yield => waker.wake(),
            SendProgress::Finished => stream.upload = None,
            SendProgress::Failed(UploadAbandoned) => self.reset(id, Reason::CANCEL),
        }
    }

    fn end(&mut self, text: &str) {
        self.close();
        for id in self.streams.ids() {
            self.remove(id, Err(Error::Broken(text.into())));
        }
    }

    fn poll_all(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.ready_streams.register(cx);
        self.wire.begin_turn();
        self.wire.poll_alive(self.streams.len() > 0, cx)?;
        loop {
            let is_written = self.wire.poll_write(cx)?.is_ready();
            if !self.is_open && is_written && self.streams.len() == 0 {
                return self.wire.poll_shutdown(cx);
            }
            let mut made_progress = false;
            while let Some(event) = self.wire.next().map_err(|fault| io::Error::other(fault.1))? {
                self.on_event(event);
                made_progress = true;
            }
            if !made_progress && !self.wire.is_overfull() {
                match self.wire.poll_read(cx)? {
                    Poll::Ready(0) => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                    Poll::Ready(_) => {
                        self.callers.reads.fetch_add(1, Ordering::Relaxed);
                        made_progress = true;
                    }
                    Poll::Pending => {}
                }
            }
            for _ in 0..self.ready_streams.len() {
                if self.wire.is_full() {
                    break;
                }
                if let Some(slot) = self.ready_streams.next() {
                    self.poll_stream(slot);
                    made_progress = true;
                }
            }
            self.wire.open_windows();
            if made_progress && self.wire.should_yield() {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if !made_progress && (!is_written || self.wire.has_written_all()) {
                self.wire.enter_idle(cx);
                return Poll::Pending;
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Future for Connection<S> {
    type Output = io::Result<()>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let ended = ready!(self.poll_all(cx));
        self.end(&ended.as_ref().err().map(ToString::to_string).unwrap_or_default());
        Poll::Ready(ended)
    }
}

impl<S> Drop for Connection<S> {
    fn drop(&mut self) {
        let gone = || Err(Error::Broken("the connection was dropped".into()));
        self.callers.refuse();
        self.streams.iter_mut().for_each(|(_, stream)| stream.inbox.put_end(gone()));
    }
}
