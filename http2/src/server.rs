//! The server side of a connection.

use std::{
    collections::{BTreeSet, VecDeque},
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http::{
    HeaderMap, Method, Request, Response, StatusCode,
    header::{CONTENT_LENGTH, EXPECT},
};
use http_body::Body;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, Sleep},
};

use crate::{
    Error, IncomingBody, Reason,
    flood_guard::FloodGuard,
    frame::{U31_MAX, setting},
    hpack::HeaderFields,
    incoming_body::Inbox,
    outgoing_body::{OutgoingBody, SendProgress},
    streams::{ReadyStreams, Streams},
    wire::{ConnectionFault, Wire, WireEvent, WireOptions},
};

/// Maximum number of frames that are processed before the output is written.
const FRAMES_AT_ONCE: usize = 128;
/// Number of reset streams to remember, because the client may not know yet that they were reset.
const RECENTLY_RESET_MAX: usize = 256;
/// Maximum number of streams of which only the head has arrived. Further streams are refused. A client can open such
/// streams at almost no cost. But Node and Python also send the heads of all new calls before their messages.
const HEAD_ONLY_STREAMS_MAX: usize = 8_000;
/// Above this number of such streams, a handler waits for its message. A head alone takes far less memory.
const HEAD_ONLY_HANDLERS_MAX: usize = 1000;
/// For each such number of bytes that a client has sent in DATA frames, one more of those streams is allowed. A client
/// that has used up the connection's window still sends the heads of new calls, and their messages follow later.
const BYTES_PER_HEAD_ONLY_STREAM: usize = 16;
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
    /// Slots whose handler was not called because of [`HEAD_ONLY_HANDLERS_MAX`]. Their stream may have ended since.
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

    fn on_event(&mut self, event: WireEvent) -> Result<(), ConnectionFault> {
        match event {
            WireEvent::Headers { stream, fields, is_last } => self.on_headers(stream, fields, is_last)?,
            WireEvent::Data { stream, data, len, is_last } => self.on_data(stream, data, len, is_last)?,
            WireEvent::Reset { stream, reason } => {
                self.check_not_idle(stream)?;
                let (now, slot) = (self.wire.now(), self.streams.slot(stream));
                if let Some(open) = slot.and_then(|slot| self.streams.get(slot))
                    && let Some(flood_guard) = self.wire.flood_guard()
                {
                    flood_guard.client_reset(now - open.opened_at, now)?;
                }
                self.remove(stream, Error::Reset(reason));
            }
            WireEvent::StreamError { stream, reason } => {
                self.last_stream_id = self.last_stream_id.max(stream);
                self.reset(stream, reason);
            }
            WireEvent::StreamWindowOpened { stream, by } => {
                self.check_not_idle(stream)?;
                let Some(slot) = self.streams.slot(stream) else { return Ok(()) };
                let open = self.streams.get(slot).expect("the slot has a stream");
                open.window += i64::from(by);
                if open.window > i64::from(U31_MAX) {
                    self.reset(stream, Reason::FLOW_CONTROL_ERROR);
                } else if let ResponseState::Sending(_) = open.response {
                    self.ready_streams.waker(slot).wake();
                }
            }
            WireEvent::InitialWindowChanged { by: 0 } => {}
            WireEvent::InitialWindowChanged { by } => {
                for (slot, stream) in self.streams.iter_mut() {
                    stream.window += by;
                    if stream.window > i64::from(U31_MAX) {
                        return Err(ConnectionFault(Reason::FLOW_CONTROL_ERROR, "flow-control window overflow"));
                    }
                    self.ready_streams.waker(slot).wake();
                }
            }
            WireEvent::ConnectionWindowOpened => self.ready_streams.wake_window_waiters(),
            // This concerns only streams that a server starts. The client ends the connection when it has its
            // responses.
            WireEvent::GoAway { .. } => {}
            WireEvent::Pong => {
                if let ConnectionState::GoingAway = self.state {
                    self.wire.go_away(self.last_stream_id, ConnectionFault(Reason::NO_ERROR, ""));
                    self.state = ConnectionState::Draining;
                }
            }
        }
        Ok(())
    }

    /// A frame for a stream that was never started is an error, unless we accept no more streams.
    fn check_not_idle(&self, id: u32) -> Result<(), ConnectionFault> {
        match id > self.last_stream_id && !matches!(self.state, ConnectionState::Draining) || id.is_multiple_of(2) {
            true => Err(ConnectionFault(Reason::PROTOCOL_ERROR, "frame on an idle stream")),
            false => Ok(()),
        }
    }

    fn on_headers(&mut self, id: u32, fields: HeaderFields, is_last: bool) -> Result<(), ConnectionFault> {
        if let Some(slot) = self.streams.slot(id) {
            let stream = self.streams.get(slot).expect("the slot has a stream");
            if !stream.is_receiving {
                return Err(ConnectionFault(Reason::STREAM_CLOSED, "HEADERS frame after END_STREAM"));
            }
            match fields.trailers() {
                Ok(trailers) if is_last && stream.content_remaining.is_none_or(|len| len == 0) => {
                    stream.is_receiving = false;
                    self.head_only_streams -= usize::from(std::mem::take(&mut stream.is_head_only));
                    self.inbox(slot).put_trailers(trailers);
                    self.call_handler(slot);
                    self.poll_or_wake(slot);
                }
                _ => self.reset(id, Reason::PROTOCOL_ERROR),
            }
            return Ok(());
        }
        if self.recently_reset.contains(&id) {
            return Ok(());
        }
        if id.is_multiple_of(2) {
            return Err(ConnectionFault(Reason::PROTOCOL_ERROR, "client opened a stream with an even ID"));
        }
        if id <= self.last_stream_id {
            return Err(ConnectionFault(Reason::STREAM_CLOSED, "HEADERS frame on a closed stream"));
        }
        if let ConnectionState::Draining = self.state {
            return Ok(());
        }
        self.last_stream_id = id;
        let head_only_max = HEAD_ONLY_STREAMS_MAX + self.wire.received_data_bytes() / BYTES_PER_HEAD_ONLY_STREAM;
        let is_limit_known = self.streams.len() >= self.streams_max;
        if is_limit_known || self.head_only_streams >= head_only_max {
            let now = self.wire.now();
            self.reset(id, Reason::REFUSED_STREAM);
            return self.wire.flood_guard().map_or(Ok(()), |flood_guard| flood_guard.refused(is_limit_known, now));
        }
        if fields.is_too_long() {
            self.wire.write_response(id, StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, &HeaderMap::new(), true);
            if !is_last {
                self.reset(id, Reason::NO_ERROR);
            }
            return Ok(());
        }
        let request = fields.request(self.may_be_irregular).ok();
        let content_remaining = request.as_ref().map(|request| match request.headers().get(CONTENT_LENGTH) {
            None => Ok(None),
            Some(_) if (self.may_be_irregular)(request.headers()) => Ok(None),
            Some(len) => len.to_str().ok().and_then(|len| len.parse::<u64>().ok()).map(Some).ok_or(()),
        });
        let (Some(request), Some(Ok(content_remaining))) = (request, content_remaining) else {
            self.reset(id, Reason::PROTOCOL_ERROR);
            return Ok(());
        };
        self.open_stream(id, request, content_remaining, is_last)
    }

    fn open_stream(
        &mut self,
        id: u32,
        request: Request<()>,
        content_remaining: Option<u64>,
        is_last: bool,
    ) -> Result<(), ConnectionFault> {
        let whole = if is_last { Some(Bytes::new()) } else { self.wire.take_whole(id)? };
        if let (Some(whole), Some(content_remaining)) = (&whole, content_remaining)
            && whole.len() as u64 != content_remaining
        {
            self.reset(id, Reason::PROTOCOL_ERROR);
            return Ok(());
        }
        let is_receiving = whole.is_none();
        let (opened_at, is_head) = (self.wire.now(), request.method() == Method::HEAD);
        let expects = |headers: &HeaderMap| {
            headers.get(EXPECT).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
        };
        let expects_continue = is_receiving && expects(request.headers());
        let response = match whole {
            Some(data) => self.start_handler(request.map(|()| IncomingBody::whole(data))),
            None => ResponseState::Deferred(Box::new(DeferredRequest { request, data: Bytes::new() })),
        };
        let (window, receive_window) = (self.wire.initial_window(), 2 * self.wire.stream_step() as i64);
        let stream = ServerStream {
            id,
            opened_at,
            is_head,
            response,
            window,
            receive_window,
            content_remaining,
            is_receiving,
            is_head_only: is_receiving,
            expects_continue,
            inbox: None,
        };
        let slot = self.streams.insert(id, stream);
        self.head_only_streams += usize::from(is_receiving);
        match is_receiving {
            true => self.deferred.push_back(slot),
            false => self.poll_or_wake(slot),
        }
        Ok(())
    }

    fn on_data(&mut self, id: u32, data: Bytes, len: usize, is_last: bool) -> Result<(), ConnectionFault> {
        self.check_not_idle(id)?;
        let Some(slot) = self.streams.slot(id) else {
            // The data is not read, so count it for the connection's window.
            self.wire.unacknowledged().add(data.len());
            if !self.recently_reset.contains(&id) {
                self.wire.reset(id, Reason::STREAM_CLOSED);
            }
            return Ok(());
        };
        let stream = self.streams.get(slot).expect("the slot has a stream");
        stream.receive_window -= len as i64;
        stream.content_remaining = stream.content_remaining.map(|len| len.wrapping_sub(data.len() as u64));
        let broken = if !stream.is_receiving {
            Some(Reason::STREAM_CLOSED)
        } else if stream.receive_window < 0 {
            Some(Reason::FLOW_CONTROL_ERROR)
        } else if stream.content_remaining.is_some_and(|len| len > u64::MAX / 2 || is_last && len > 0) {
            Some(Reason::PROTOCOL_ERROR)
        } else {
            None
        };
        if let Some(reason) = broken {
            self.wire.unacknowledged().add(data.len());
            self.reset(id, reason);
            return Ok(());
        }
        stream.is_receiving = !is_last;
        if (is_last || !data.is_empty()) && std::mem::take(&mut stream.is_head_only) {
            self.head_only_streams -= 1;
            self.deferred.push_back(slot);
        }
        if len > data.len() && !is_last {
            // Padding is not read, so open the window for it at once.
            stream.receive_window += (len - data.len()) as i64;
            self.wire.open_window(id, len - data.len());
        }
        match &mut stream.response {
            ResponseState::Deferred(deferred)
                if stream.inbox.is_none() && (deferred.data.is_empty() || data.is_empty()) =>
            {
                if !data.is_empty() {
                    deferred.data = data;
                }
            }
            _ => self.inbox(slot).put_data(data, is_last),
        }
        if is_last {
            // The request is complete now. Call the handler if its call was deferred until then.
            self.call_handler(slot);
            self.poll_or_wake(slot);
        }
        Ok(())
    }

    /// Calls the handlers of incomplete requests. A client may wait for the response's head before it sends data.
    fn call_deferred_handlers(&mut self) {
        let has_room = self.head_only_streams <= HEAD_ONLY_HANDLERS_MAX;
        if has_room && !self.parked.is_empty() {
            self.deferred.extend(std::mem::take(&mut self.parked));
        }
        while let Some(slot) = self.deferred.pop_front() {
            if !has_room && self.streams.get(slot).is_some_and(|stream| stream.is_head_only) {
                self.parked.insert(slot);
            } else if self.call_handler(slot) {
                self.poll_or_wake(slot);
            }
        }
    }

    /// Calls the handler, if this was not done yet. Returns false otherwise.
    fn call_handler(&mut self, slot: usize) -> bool {
        let Some(stream) = self.streams.get(slot) else { return false };
        let ResponseState::Deferred(deferred) = &mut stream.response else { return false };
        let request = std::mem::take(&mut deferred.request);
        let body = if stream.inbox.is_none() && !stream.is_receiving {
            let data = std::mem::take(&mut deferred.data);
            self.wire.unacknowledged().add(data.len());
            IncomingBody::whole(data)
        } else {
            IncomingBody::streaming(self.inbox(slot).clone())
        };
        let response = self.start_handler(request.map(|()| body));
        self.streams.get(slot).expect("the slot has a stream").response = response;
        true
    }

    fn start_handler(&mut self, request: Request<IncomingBody>) -> ResponseState<F, B> {
        self.running_handlers += 1;
        ResponseState::Running(Box::pin((self.handler)(request)), false)
    }

    /// The inbox of a request that arrives in more than one piece.
    fn inbox(&mut self, slot: usize) -> &Arc<Inbox> {
        let Connection { wire, streams, ready_streams, .. } = self;
        let stream = streams.get(slot).expect("the slot has a stream");
        stream.inbox.get_or_insert_with(|| {
            let inbox = Inbox::new(wire.unacknowledged().clone(), wire.stream_step());
            inbox.set_stream_waker(ready_streams.waker(slot));
            if let ResponseState::Deferred(deferred) = &mut stream.response {
                inbox.put_data(std::mem::take(&mut deferred.data), false);
            }
            Arc::new(inbox)
        })
    }

    /// Does the pending work of a slot at once. If the output buffer is full, or if the slot waits for space, the work
    /// is done in the slot's turn.
    fn poll_or_wake(&mut self, slot: usize) {
        match self.wire.is_full() || self.ready_streams.waits_for_output(slot) {
            true => self.ready_streams.waker(slot).wake(),
            false => self.poll_stream(slot),
        }
    }

    /// Does the pending work of a slot.
    fn poll_stream(&mut self, slot: usize) {
        let waker = self.ready_streams.waker(slot);
        let cx = &mut Context::from_waker(&waker);
        let Connection { wire, streams, running_handlers: count, .. } = self;
        let Some(stream) = streams.get(slot) else { return };
        if stream.is_receiving
            && let Some(by) = stream.inbox.as_ref().and_then(|inbox| inbox.take_window_increment())
        {
            stream.receive_window += by as i64;
            wire.open_window(stream.id, by);
        }
        loop {
            let id = stream.id;
            match &mut stream.response {
                ResponseState::Deferred(_) => return,
                ResponseState::Running(handler, has_begun) => {
                    *has_begun = true;
                    // A panic ends only its own stream.
                    let answered = match catch_unwind(AssertUnwindSafe(|| handler.as_mut().poll(cx))) {
                        Ok(Poll::Pending) => {
                            if std::mem::take(&mut stream.expects_continue) && stream.is_receiving {
                                wire.write_response(id, StatusCode::CONTINUE, &HeaderMap::new(), false);
                            }
                            return;
                        }
                        Ok(Poll::Ready(response)) => response,
                        Err(_) => return self.reset(id, Reason::INTERNAL_ERROR),
                    };
                    *count -= 1;
                    let (mut head, body) = answered.into_parts();
                    let is_empty = body.is_end_stream();
                    if let Some(len) = body.size_hint().exact().filter(|_| !is_empty) {
                        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| len.into());
                    }
                    let is_last = is_empty || stream.is_head;
                    wire.write_response(id, head.status, &head.headers, is_last);
                    stream.response =
                        if is_last { ResponseState::Sent } else { ResponseState::Sending(OutgoingBody::new(body)) };
                }
                ResponseState::Sending(sending) => {
                    let sent = catch_unwind(AssertUnwindSafe(|| sending.poll(id, &mut stream.window, wire, cx)));
                    match sent {
                        Ok(SendProgress::Pending) => return,
                        Ok(SendProgress::WindowExhausted) => return self.ready_streams.wait_for_window(slot),
                        Ok(SendProgress::Yield) => return waker.wake(),
                        Ok(SendProgress::Finished) => stream.response = ResponseState::Sent,
                        Ok(SendProgress::Failed(_)) | Err(_) => return self.reset(id, Reason::INTERNAL_ERROR),
                    }
                }
                ResponseState::Sent if !stream.is_receiving => {
                    streams.remove(id);
                    return;
                }
                ResponseState::Sent => {
                    // After the response, the rest of the request is not needed, unless the handler still reads it.
                    if stream.inbox.as_ref().is_none_or(|inbox| inbox.is_reader_gone()) {
                        self.reset(id, Reason::NO_ERROR);
                    }
                    return;
                }
            }
        }
    }

    /// Does the pending work of all slots that are woken now. Returns false if there were none. While the output buffer
    /// is full, only handlers that have already started are polled.
    fn poll_ready_streams(&mut self) -> bool {
        let mut made_progress = false;
        let count = if self.wire.is_full() { self.ready_streams.woken() } else { self.ready_streams.len() };
        for _ in 0..count {
            let Connection { wire, streams, ready_streams, .. } = self;
            let has_begun = |slot| {
                matches!(streams.get(slot), Some(ServerStream { response: ResponseState::Running(_, true), .. }))
            };
            let next = if wire.is_full() { ready_streams.next_without_room(has_begun) } else { ready_streams.next() };
            if let Some(slot) = next {
                self.poll_stream(slot);
                made_progress = true;
            }
        }
        made_progress
    }

    /// Processes received frames. Returns false if there were none.
    fn process_frames(&mut self) -> bool {
        for count in 0..FRAMES_AT_ONCE {
            if self.wire.is_overfull() || matches!(self.state, ConnectionState::Failed(..)) {
                return count > 0;
            }
            let event = match self.wire.next() {
                Ok(Some(event)) => self.on_event(event),
                Ok(None) => return count > 0,
                Err(fault) => Err(fault),
            };
            if let Err(fault) = event {
                self.fail(fault);
            }
        }
        true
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
                    return Poll::Ready(Err(io::Error::other(text)));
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
