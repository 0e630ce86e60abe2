//! Appends frames to the output, within the peer's limits.

use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{ConnectionFault, PING_PAYLOAD, Wire};
use crate::frame::{
    self, CONTINUATION, DATA, END_HEADERS, END_STREAM, FrameHead, GOAWAY, HEADERS, PING, RST_STREAM, Reason, SETTINGS,
    WINDOW_UPDATE,
};

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    /// Writes a short frame.
    pub(super) fn write(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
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
