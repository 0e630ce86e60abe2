//! Converts the bytes of a connection to events for its streams, for clients and servers.
//!
//! Frames that concern only the connection (settings, pings, its window, parts of header blocks) are handled here.

mod keepalive;
mod read;
mod write;

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::coop,
    time::{Instant, Sleep},
};

use crate::{
    flood_guard::FloodGuard,
    frame::{FrameHead, HEADER, INITIAL_WINDOW, PAYLOAD_MAX, Reason, SETTINGS, setting},
    hpack::{Decoder, Encoder, HeaderFields},
    incoming_body::UnacknowledgedBytes,
    output::OutputBuffer,
};

/// Number of bytes to read at once.
const READ_BYTES: usize = 32 << 10;

/// After this number of bytes read and written, the connection lets other tasks run on its thread. It is about as much
/// as one write. Without this limit, a peer that takes data as fast as we write it would occupy the thread.
const YIELD_BYTES: usize = 100 << 10;

/// After this time, the connection also lets other tasks run. Its streams may do much work that moves few bytes.
const TURN_MAX: Duration = Duration::from_micros(500);

/// Output below this size waits briefly for more, because a system call costs as much as copying this number of bytes.
const SMALL_WRITE: usize = 8 << 10;

/// A fault that ends a connection: the error code and a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionFault(pub(crate) Reason, pub(crate) &'static str);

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
    /// The end of this turn, by the real clock.
    turn_ends_at: std::time::Instant,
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
            turn_ends_at: std::time::Instant::now(),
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

    /// Starts the time of a turn. Call it whenever the connection is polled.
    pub(crate) fn begin_turn(&mut self) {
        self.turn_ends_at = std::time::Instant::now() + TURN_MAX;
    }

    /// Returns true if the time of this turn is used up. Ask only after some work, so that each turn makes progress.
    pub(crate) fn is_turn_over(&self) -> bool {
        std::time::Instant::now() >= self.turn_ends_at
    }

    /// Returns true if other tasks should run now. Then the count for the next turn starts at 0.
    pub(crate) fn should_yield(&mut self) -> bool {
        let should_yield = self.turn_bytes >= YIELD_BYTES || !coop::has_budget_remaining() || self.is_turn_over();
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
}
