//! Processes the frames that a client sends: opens its streams, and checks them against the protocol and the limits.

use bytes::Bytes;
use http::{
    HeaderMap, Method, Request, Response, StatusCode,
    header::{CONTENT_LENGTH, EXPECT},
};
use http_body::Body;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{Connection, ConnectionState, DeferredRequest, ResponseState, ServerStream};
use crate::{
    Error, IncomingBody, Reason,
    frame::U31_MAX,
    hpack::HeaderFields,
    wire::{ConnectionFault, WireEvent},
};

/// Maximum number of frames that are processed before the output is written.
const FRAMES_AT_ONCE: usize = 128;
/// Maximum number of streams of which only the head has arrived. Further streams are refused. A client can open such
/// streams at almost no cost. But Node and Python also send the heads of all new calls before their messages.
const HEAD_ONLY_STREAMS_MAX: usize = 8_000;
/// For each such number of bytes that a client has sent in DATA frames, one more of those streams is allowed. A client
/// that has used up the connection's window still sends the heads of new calls, and their messages follow later.
const BYTES_PER_HEAD_ONLY_STREAM: usize = 16;

impl<S, H, F, B> Connection<S, H, F, B>
where
    S: AsyncRead + AsyncWrite + Unpin,
    H: FnMut(Request<IncomingBody>) -> F,
    F: Future<Output = Response<B>>,
    B: Body<Data = Bytes> + Unpin,
{
    /// Processes received frames. Returns false if there were none.
    pub(super) fn process_frames(&mut self) -> bool {
        for count in 0..FRAMES_AT_ONCE {
            if self.wire.is_overfull() || matches!(self.state, ConnectionState::Failed(..)) {
                return count > 0;
            }
            let next = self.wire.next();
            // A handler begins with its data. A turn that ended between head and data would make it start without.
            let has_data = matches!(next, Ok(Some(WireEvent::Data { .. })));
            let event = match next {
                Ok(Some(event)) => self.on_event(event),
                Ok(None) => return count > 0,
                Err(fault) => Err(fault),
            };
            if let Err(fault) = event {
                self.fail(fault);
            }
            if has_data && self.wire.is_turn_over() {
                break;
            }
        }
        true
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
}
