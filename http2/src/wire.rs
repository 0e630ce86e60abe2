//! Converts the bytes of a connection to events for its streams, for clients and servers.
//!
//! Frames that concern only the connection (settings, pings, its window, parts of header blocks) are handled here.

mod keepalive;

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, Request, StatusCode};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::coop,
    time::{Instant, Sleep},
};

use crate::{
    flood_guard::FloodGuard,
    frame::{
        self, ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, FrameHead, GOAWAY, HEADER, HEADERS, INITIAL_WINDOW,
        PADDED, PAYLOAD_MAX, PING, PRIORITY, PUSH_PROMISE, RST_STREAM, Reason, SETTINGS, U31_MAX, WINDOW_UPDATE,
        WITH_PRIORITY, setting,
    },
    hpack::{Decoder, Encoder, HeaderFields},
    incoming_body::UnacknowledgedBytes,
    output::OutputBuffer,
};

/// Number of bytes to read at once.
const READ_BYTES: usize = 32 << 10;
/// Data up to this length is copied, so that it does not keep the whole input buffer in memory.
const COPIED_BYTES_MAX: usize = 4 << 10;
/// Maximum payload that we send, if the peer accepts it.
const SENT_MAX: usize = 64 << 10;

/// After this number of bytes read and written, the connection lets other tasks run on its thread. It is about as much
/// as one write. Without this limit, a peer that takes data as fast as we write it would occupy the thread.
const YIELD_BYTES: usize = 100 << 10;

/// Output below this size waits briefly for more, because a system call costs as much as copying this number of bytes.
const SMALL_WRITE: usize = 8 << 10;
/// Maximum time between the first and the last frame of a header block.
const HEADER_BLOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// A fault that ends a connection: the error code and a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionFault(pub(crate) Reason, pub(crate) &'static str);

const MALFORMED: ConnectionFault = ConnectionFault(Reason::PROTOCOL_ERROR, "unexpected frame");
const WRONG_SIZE: ConnectionFault = ConnectionFault(Reason::FRAME_SIZE_ERROR, "invalid frame size");
const UNREADABLE: ConnectionFault = ConnectionFault(Reason::COMPRESSION_ERROR, "cannot decode the header block");
const WRONG_SETTING: ConnectionFault = ConnectionFault(Reason::PROTOCOL_ERROR, "invalid SETTINGS value");
/// The payload of [`Wire::ping`]. It differs from that of keepalive pings.
const PING_PAYLOAD: [u8; 8] = *b"forebay!";

/// An event for the streams of a connection.
#[derive(Debug)]
pub(crate) enum WireEvent {
    /// Header fields have arrived: a request, a response, or trailers.
    Headers { stream: u32, fields: HeaderFields, is_last: bool },
    /// Data has arrived. `len` is the length that counts for the windows.
    Data { stream: u32, data: Bytes, len: usize, is_last: bool },
    /// The peer has reset the stream.
    Reset { stream: u32, reason: Reason },
    /// The peer has broken a rule about this stream, so it must be reset.
    StreamError { stream: u32, reason: Reason },
    /// The peer has opened the window of a stream.
    StreamWindowOpened { stream: u32, by: u32 },
    /// The windows of all streams have changed.
    InitialWindowChanged { by: i64 },
    /// The peer has opened the connection's window.
    ConnectionWindowOpened,
    /// The peer does not process any stream above this one.
    GoAway { last: u32 },
    /// The reply to [`Wire::ping`] has arrived.
    Pong,
}

/// The settings that clients and servers share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WireOptions {
    pub(crate) stream_window: u32,
    pub(crate) connection_window: u32,
    pub(crate) max_header_bytes: usize,
    pub(crate) keepalive_interval: Duration,
    pub(crate) keepalive_timeout: Duration,
}

/// The settings of the peer.
#[derive(Debug)]
struct PeerSettings {
    window: u32,
    payload_max: usize,
    streams_max: u32,
}

/// A header block that has not completely arrived.
#[derive(Debug)]
struct PartialHeaderBlock {
    stream: u32,
    /// True if the stream ends with this block.
    is_last: bool,
    block: Vec<u8>,
    /// The time at which the rest must have arrived.
    until: Instant,
}

pub(crate) struct Wire<S> {
    stream: S,
    options: WireOptions,
    input: BytesMut,
    output: OutputBuffer,
    decoder: Decoder,
    encoder: Encoder,
    /// A reused buffer for encoding header blocks.
    block: Vec<u8>,
    partial_block: Option<PartialHeaderBlock>,
    peer: PeerSettings,
    has_settings: bool,
    /// Number of bytes that the peer accepts on all streams together.
    window: i64,
    /// Number of bytes that the peer may still send.
    receive_window: i64,
    /// The bytes of all DATA frames that were received.
    received_data_bytes: usize,
    unacknowledged: Arc<UnacknowledgedBytes>,
    /// Only set for untrusted peers.
    flood_guard: Option<FloodGuard>,
    now: Instant,
    /// Number of bytes read and written in this turn.
    turn_bytes: usize,
    timer: Pin<Box<Sleep>>,
    /// The time at which a keepalive ping was sent. It is cleared when anything is received.
    unanswered_ping: Option<Instant>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    /// Sends `preface` and our settings. `ahead` contains bytes that were already read.
    pub(crate) fn new(
        stream: S,
        preface: &[u8],
        ahead: &[u8],
        options: WireOptions,
        settings: &[(u16, u32)],
        flood_guard: Option<FloodGuard>,
    ) -> Wire<S> {
        let now = Instant::now();
        let mut wire = Wire {
            stream,
            options,
            input: BytesMut::from(ahead),
            output: OutputBuffer::default(),
            decoder: Decoder::default(),
            encoder: Encoder::default(),
            block: Vec::new(),
            partial_block: None,
            peer: PeerSettings { window: INITIAL_WINDOW, payload_max: PAYLOAD_MAX, streams_max: u32::MAX },
            has_settings: false,
            window: i64::from(INITIAL_WINDOW),
            receive_window: i64::from(INITIAL_WINDOW),
            received_data_bytes: 0,
            unacknowledged: Arc::default(),
            flood_guard,
            now,
            turn_bytes: 0,
            timer: Box::pin(tokio::time::sleep(options.keepalive_interval)),
            unanswered_ping: None,
        };
        wire.output.buffer().extend_from_slice(preface);
        let mut payload = Vec::new();
        let common = [
            (setting::INITIAL_WINDOW_SIZE, options.stream_window),
            (setting::MAX_HEADER_LIST_SIZE, u32::try_from(options.max_header_bytes).unwrap_or(u32::MAX)),
        ];
        for (name, value) in settings.iter().chain(&common) {
            payload.extend(name.to_be_bytes());
            payload.extend(value.to_be_bytes());
        }
        wire.write(SETTINGS, 0, 0, &payload);
        wire.open_window(0, options.connection_window.saturating_sub(INITIAL_WINDOW) as usize);
        wire
    }

    /// The initial send window of a new stream.
    pub(crate) fn initial_window(&self) -> i64 {
        i64::from(self.peer.window)
    }

    /// Maximum number of concurrent streams that the peer accepts.
    pub(crate) fn streams_max(&self) -> usize {
        self.peer.streams_max as usize
    }

    /// The count of read bytes on all streams.
    pub(crate) fn unacknowledged(&self) -> &Arc<UnacknowledgedBytes> {
        &self.unacknowledged
    }

    pub(crate) fn now(&self) -> Instant {
        self.now
    }

    pub(crate) fn flood_guard(&mut self) -> Option<&mut FloodGuard> {
        self.flood_guard.as_mut()
    }

    /// Returns true if nothing more should be written until the output was sent. Input is still read, because the peer
    /// may be unable to continue before it has sent its data.
    pub(crate) fn is_full(&self) -> bool {
        self.output.is_full()
    }

    /// Returns true if nothing more should be read either.
    pub(crate) fn is_overfull(&self) -> bool {
        self.output.is_overfull()
    }

    pub(crate) fn has_written_all(&self) -> bool {
        self.output.is_empty()
    }

    /// Returns true if there is output, but so little that it is not worth a system call.
    pub(crate) fn has_little_to_write(&self) -> bool {
        (1..SMALL_WRITE).contains(&self.output.len())
    }

    /// Frees memory while the connection is idle, and sets the timer for an incomplete header block.
    pub(crate) fn enter_idle(&mut self, cx: &mut Context<'_>) {
        self.output.free_if_empty();
        self.turn_bytes = 0;
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        if let Some(partial_block) = &self.partial_block
            && partial_block.until < self.timer.deadline()
        {
            self.timer.as_mut().reset(partial_block.until);
            if self.timer.as_mut().poll(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
        }
    }

    /// Reads once. Returns the number of bytes, which is 0 at the end of the stream.
    pub(crate) fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let wanted = FrameHead::read(&self.input).map_or(0, |head| HEADER + head.len);
        self.input.reserve(READ_BYTES.max(wanted).saturating_sub(self.input.len()));
        let len = ready!(tokio_util::io::poll_read_buf(Pin::new(&mut self.stream), cx, &mut self.input))?;
        self.now = Instant::now();
        self.unanswered_ping = None;
        self.turn_bytes += len;
        Poll::Ready(Ok(len))
    }

    /// Writes all output.
    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let waited = self.output.len();
        let written = self.output.poll_write(Pin::new(&mut self.stream), cx);
        self.turn_bytes += waited - self.output.len();
        written
    }

    /// Returns true if other tasks should run now. Then the count for the next turn starts at 0.
    pub(crate) fn should_yield(&mut self) -> bool {
        let should_yield = self.turn_bytes >= YIELD_BYTES || !coop::has_budget_remaining();
        if should_yield {
            self.turn_bytes = 0;
        }
        should_yield
    }

    pub(crate) fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    /// Discards the input until the peer has closed its side, or the connection has failed.
    pub(crate) fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            self.input.clear();
            if !matches!(ready!(self.poll_read(cx)), Ok(1..)) {
                return Poll::Ready(());
            }
        }
    }

    pub(crate) fn received_data_bytes(&self) -> usize {
        self.received_data_bytes
    }

    /// The next event from the input; `None` if more must be read first.
    pub(crate) fn next(&mut self) -> Result<Option<WireEvent>, ConnectionFault> {
        while let Some(head) = FrameHead::read(&self.input) {
            if head.len > PAYLOAD_MAX {
                return Err(WRONG_SIZE);
            }
            if self.input.len() < HEADER + head.len {
                break;
            }
            if let Some(flood_guard) = &mut self.flood_guard {
                flood_guard.received(head, self.now)?;
            }
            let is_in_order = match &self.partial_block {
                Some(partial_block) => head.kind == CONTINUATION && head.stream == partial_block.stream,
                None => head.kind != CONTINUATION,
            };
            let has_begun = std::mem::replace(&mut self.has_settings, true);
            if !is_in_order || !has_begun && (head.kind != SETTINGS || head.has(ACK)) {
                return Err(MALFORMED);
            }
            self.input.advance(HEADER);
            if let Some(event) = self.read_frame(head)? {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    fn read_frame(&mut self, head: FrameHead) -> Result<Option<WireEvent>, ConnectionFault> {
        let FrameHead { len, kind, stream, .. } = head;
        let is_about_streams = matches!(kind, DATA | HEADERS | PRIORITY | RST_STREAM | CONTINUATION);
        let is_about_all = matches!(kind, SETTINGS | PING | GOAWAY);
        if is_about_streams && stream == 0 || is_about_all && stream != 0 {
            return Err(MALFORMED);
        }
        Ok(match kind {
            DATA => return self.read_data(head).map(Some),
            HEADERS => return self.read_headers(head),
            CONTINUATION => return self.read_continuation(head),
            PUSH_PROMISE => return Err(MALFORMED),
            SETTINGS => return self.read_settings(head),
            PRIORITY => {
                let payload = self.input.split_to(len);
                match payload.first_chunk::<4>().filter(|_| len == 5) {
                    None => Some(WireEvent::StreamError { stream, reason: Reason::FRAME_SIZE_ERROR }),
                    Some(on) => self_dependency(stream, *on),
                }
            }
            RST_STREAM => {
                Some(WireEvent::Reset { stream, reason: Reason(u32::from_be_bytes(self.fixed_payload(head)?)) })
            }
            PING => {
                let payload: [u8; 8] = self.fixed_payload(head)?;
                match (head.has(ACK), payload) {
                    (false, payload) => {
                        self.write(PING, ACK, 0, &payload);
                        None
                    }
                    (true, PING_PAYLOAD) => Some(WireEvent::Pong),
                    (true, _) => None,
                }
            }
            GOAWAY => {
                let payload = self.input.split_to(len);
                let last = u32::from_be_bytes(*payload.first_chunk().filter(|_| len >= 8).ok_or(WRONG_SIZE)?) & U31_MAX;
                Some(WireEvent::GoAway { last })
            }
            WINDOW_UPDATE => {
                let by = u32::from_be_bytes(self.fixed_payload(head)?) & U31_MAX;
                match stream {
                    0 if by == 0 => {
                        return Err(ConnectionFault(Reason::PROTOCOL_ERROR, "WINDOW_UPDATE with an increment of 0"));
                    }
                    0 => {
                        self.window += i64::from(by);
                        if self.window > i64::from(U31_MAX) {
                            return Err(ConnectionFault(Reason::FLOW_CONTROL_ERROR, "flow-control window overflow"));
                        }
                        Some(WireEvent::ConnectionWindowOpened)
                    }
                    _ if by == 0 => Some(WireEvent::StreamError { stream, reason: Reason::PROTOCOL_ERROR }),
                    _ => Some(WireEvent::StreamWindowOpened { stream, by }),
                }
            }
            _ => {
                self.input.advance(len);
                None
            }
        })
    }

    /// The payload of a frame type with a fixed length.
    fn fixed_payload<const LEN: usize>(&mut self, head: FrameHead) -> Result<[u8; LEN], ConnectionFault> {
        let payload = *self.input.first_chunk::<LEN>().filter(|_| head.len == LEN).ok_or(WRONG_SIZE)?;
        self.input.advance(LEN);
        Ok(payload)
    }

    fn read_data(&mut self, head: FrameHead) -> Result<WireEvent, ConnectionFault> {
        self.receive_window -= head.len as i64;
        self.received_data_bytes = self.received_data_bytes.saturating_add(head.len);
        if self.receive_window < 0 {
            return Err(ConnectionFault(Reason::FLOW_CONTROL_ERROR, "DATA frame exceeds the flow-control window"));
        }
        let len = self.unpad(head)?;
        let data = match len {
            0..=COPIED_BYTES_MAX => {
                let data = Bytes::copy_from_slice(&self.input[..len]);
                self.input.advance(len);
                data
            }
            _ => self.input.split_to(len).freeze(),
        };
        self.skip_padding(head, len);
        // Padding is not read by a stream, so count it here.
        self.unacknowledged.add(head.len - len);
        Ok(WireEvent::Data { stream: head.stream, data, len: head.len, is_last: head.has(END_STREAM) })
    }

    /// Takes the whole data of a stream, if it has arrived and comes next.
    pub(crate) fn take_whole(&mut self, stream: u32) -> Result<Option<Bytes>, ConnectionFault> {
        let is_stream_data = |head: &FrameHead| head.kind == DATA && head.stream == stream && !head.has(PADDED);
        let Some(first) = FrameHead::read(&self.input).filter(|head| is_stream_data(head) && head.len <= PAYLOAD_MAX)
        else {
            return Ok(None);
        };
        let is_whole = first.has(END_STREAM) || {
            // Some peers send the end of the stream in a separate, empty frame.
            let second = self.input.get(HEADER + first.len..).and_then(FrameHead::read);
            second.is_some_and(|head| is_stream_data(&head) && head.len == 0 && head.has(END_STREAM))
        };
        if !is_whole || self.input.len() < HEADER + first.len {
            return Ok(None);
        }
        let Some(WireEvent::Data { data, is_last, .. }) = self.next()? else { return Ok(None) };
        self.unacknowledged.add(data.len());
        if !is_last {
            self.next()?;
        }
        Ok(Some(data))
    }

    /// Reads the length of the padding. Returns the length of the payload without it.
    fn unpad(&mut self, head: FrameHead) -> Result<usize, ConnectionFault> {
        if !head.has(PADDED) {
            return Ok(head.len);
        }
        let padding = usize::from(*self.input.first().filter(|_| head.len > 0).ok_or(WRONG_SIZE)?);
        self.input.advance(1);
        (head.len - 1)
            .checked_sub(padding)
            .ok_or(ConnectionFault(Reason::PROTOCOL_ERROR, "padding exceeds the frame payload"))
    }

    fn skip_padding(&mut self, head: FrameHead, len: usize) {
        if head.has(PADDED) {
            self.input.advance(head.len - 1 - len);
        }
    }

    fn read_headers(&mut self, head: FrameHead) -> Result<Option<WireEvent>, ConnectionFault> {
        let (stream, is_last) = (head.stream, head.has(END_STREAM));
        // The length of the input after this frame.
        let after = self.input.len() - head.len;
        let mut len = self.unpad(head)?;
        let mut broken = None;
        if head.has(WITH_PRIORITY) {
            let on = *self.input.first_chunk::<4>().filter(|_| len >= 5).ok_or(WRONG_SIZE)?;
            broken = self_dependency(stream, on);
            self.input.advance(5);
            len -= 5;
        }
        if head.has(END_HEADERS) {
            let mut fields = HeaderFields::new(self.options.max_header_bytes);
            let read = self.decoder.decode(&self.input[..len], &mut fields);
            self.input.advance(self.input.len() - after);
            read.map_err(|_| UNREADABLE)?;
            return Ok(broken.or(Some(WireEvent::Headers { stream, fields, is_last })));
        }
        self.partial_block = Some(PartialHeaderBlock {
            stream,
            is_last,
            block: self.input[..len].to_vec(),
            until: self.now + HEADER_BLOCK_TIMEOUT,
        });
        self.input.advance(self.input.len() - after);
        Ok(None)
    }

    fn read_continuation(&mut self, head: FrameHead) -> Result<Option<WireEvent>, ConnectionFault> {
        let mut partial_block = self.partial_block.take().ok_or(MALFORMED)?;
        partial_block.block.extend_from_slice(&self.input.split_to(head.len));
        if partial_block.block.len() > 2 * self.options.max_header_bytes {
            return Err(ConnectionFault(Reason::ENHANCE_YOUR_CALM, "header block too large"));
        }
        if !head.has(END_HEADERS) {
            self.partial_block = Some(partial_block);
            return Ok(None);
        }
        let PartialHeaderBlock { stream, is_last, block, .. } = partial_block;
        let mut fields = HeaderFields::new(self.options.max_header_bytes);
        self.decoder.decode(&block, &mut fields).map_err(|_| UNREADABLE)?;
        Ok(Some(WireEvent::Headers { stream, fields, is_last }))
    }

    fn read_settings(&mut self, head: FrameHead) -> Result<Option<WireEvent>, ConnectionFault> {
        let payload = self.input.split_to(head.len);
        if !head.len.is_multiple_of(6) || head.has(ACK) && head.len > 0 {
            return Err(WRONG_SIZE);
        }
        if head.has(ACK) {
            return Ok(None);
        }
        let before = self.peer.window;
        for entry in payload.chunks_exact(6) {
            let (name, value) = (
                u16::from_be_bytes([entry[0], entry[1]]),
                u32::from_be_bytes([entry[2], entry[3], entry[4], entry[5]]),
            );
            match name {
                setting::HEADER_TABLE_SIZE => self.encoder.limit(value as usize),
                setting::ENABLE_PUSH if value > 1 => return Err(WRONG_SETTING),
                setting::MAX_CONCURRENT_STREAMS => self.peer.streams_max = value,
                setting::INITIAL_WINDOW_SIZE if value > U31_MAX => {
                    return Err(ConnectionFault(Reason::FLOW_CONTROL_ERROR, "flow-control window overflow"));
                }
                setting::INITIAL_WINDOW_SIZE => self.peer.window = value,
                setting::MAX_FRAME_SIZE if !(16 << 10..1 << 24).contains(&value) => return Err(WRONG_SETTING),
                setting::MAX_FRAME_SIZE => self.peer.payload_max = SENT_MAX.min(value as usize),
                _ => {}
            }
        }
        self.write(SETTINGS, ACK, 0, &[]);
        Ok(Some(WireEvent::InitialWindowChanged { by: i64::from(self.peer.window) - i64::from(before) }))
    }

    /// Writes a short frame.
    fn write(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        frame::write(self.output.buffer(), kind, flags, stream, payload);
        self.count(FrameHead { len: payload.len(), kind, flags, stream });
    }

    fn count(&mut self, head: FrameHead) {
        if let Some(flood_guard) = &mut self.flood_guard {
            flood_guard.sent(head);
        }
    }

    /// Resets a stream.
    pub(crate) fn reset(&mut self, stream: u32, reason: Reason) {
        self.write(RST_STREAM, 0, stream, &reason.0.to_be_bytes());
    }

    /// Lets the peer send more data on a stream, or on the connection if `stream` is 0.
    pub(crate) fn open_window(&mut self, stream: u32, by: usize) {
        if stream == 0 {
            self.receive_window += by as i64;
        }
        if by > 0 {
            self.write(
                WINDOW_UPDATE,
                0,
                stream,
                &u32::try_from(by).expect("a window increment fits in 32 bits").to_be_bytes(),
            );
        }
    }

    /// Number of bytes to read before the connection's window is opened.
    fn connection_step(&self) -> usize {
        self.options.connection_window as usize / 2
    }

    /// Number of bytes to read before a stream's window is opened.
    pub(crate) fn stream_step(&self) -> usize {
        self.options.stream_window as usize / 2
    }

    /// Opens the connection's window by the number of bytes read, if it is due.
    pub(crate) fn open_windows(&mut self) {
        loop {
            // Unread data may hold so much of the window that the rest is less than a step.
            let left = usize::try_from(self.receive_window).unwrap_or(0).max(1);
            let Some(by) = self.unacknowledged.take(self.connection_step().min(left)) else { return };
            self.open_window(0, by);
        }
    }

    /// Sends a ping. The reply, an [`WireEvent::Pong`], arrives after the replies to everything that the peer has read
    /// before.
    pub(crate) fn ping(&mut self) {
        self.write(PING, 0, 0, &PING_PAYLOAD);
    }

    /// Sends settings that change nothing. The peer must acknowledge them.
    pub(crate) fn write_empty_settings(&mut self) {
        self.write(SETTINGS, 0, 0, &[]);
    }

    /// Sends GOAWAY: no stream above `last` will be processed.
    pub(crate) fn go_away(&mut self, last: u32, ConnectionFault(reason, text): ConnectionFault) {
        let payload = [&last.to_be_bytes()[..], &reason.0.to_be_bytes(), text.as_bytes()].concat();
        self.write(GOAWAY, 0, 0, &payload);
    }

    pub(crate) fn write_request(&mut self, stream: u32, request: &Request<()>, is_last: bool) {
        let mut block = std::mem::take(&mut self.block);
        self.encoder.request(request, &mut block);
        self.write_block(stream, block, is_last);
    }

    pub(crate) fn write_response(&mut self, stream: u32, status: StatusCode, headers: &HeaderMap, is_last: bool) {
        let mut block = std::mem::take(&mut self.block);
        self.encoder.response(status, headers, &mut block);
        self.write_block(stream, block, is_last);
    }

    pub(crate) fn write_trailers(&mut self, stream: u32, trailers: &HeaderMap) {
        let mut block = std::mem::take(&mut self.block);
        self.encoder.trailers(trailers, &mut block);
        self.write_block(stream, block, true);
    }

    fn write_block(&mut self, stream: u32, mut block: Vec<u8>, is_last: bool) {
        let mut rest = &block[..];
        let (mut kind, mut flags) = (HEADERS, if is_last { END_STREAM } else { 0 });
        loop {
            let (payload, after) = rest.split_at(rest.len().min(self.peer.payload_max));
            rest = after;
            if rest.is_empty() {
                self.write(kind, flags | END_HEADERS, stream, payload);
                break;
            }
            self.write(kind, flags, stream, payload);
            (kind, flags) = (CONTINUATION, 0);
        }
        block.clear();
        block.shrink_to(256);
        self.block = block;
    }

    /// Maximum length of data that can be written at once on a stream with this window.
    pub(crate) fn room(&self, window: i64) -> usize {
        let room = usize::try_from(window.min(self.window)).unwrap_or(0);
        room.min(self.peer.payload_max)
    }

    /// Returns true if the connection's window is used up.
    pub(crate) fn is_window_exhausted(&self) -> bool {
        self.window <= 0
    }

    /// Writes data. Its length must be at most [`Wire::room`].
    pub(crate) fn write_data(&mut self, stream: u32, data: Bytes, is_last: bool) {
        let head = FrameHead { len: data.len(), kind: DATA, flags: if is_last { END_STREAM } else { 0 }, stream };
        self.window -= data.len() as i64;
        head.write(self.output.buffer());
        self.output.push(data);
        self.count(head);
    }
}

/// A stream that depends on itself is an error.
fn self_dependency(stream: u32, on: [u8; 4]) -> Option<WireEvent> {
    let reason = Reason::PROTOCOL_ERROR;
    (u32::from_be_bytes(on) & U31_MAX == stream).then_some(WireEvent::StreamError { stream, reason })
}
