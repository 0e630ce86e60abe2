//! Parses the frames in the input, and answers those that concern only the connection.

use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{ConnectionFault, PING_PAYLOAD, PartialHeaderBlock, Wire, WireEvent};
use crate::{
    frame::{
        ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, FrameHead, GOAWAY, HEADER, HEADERS, PADDED, PAYLOAD_MAX,
        PING, PRIORITY, PUSH_PROMISE, RST_STREAM, Reason, SETTINGS, U31_MAX, WINDOW_UPDATE, WITH_PRIORITY, setting,
    },
    hpack::HeaderFields,
};

/// Data up to this length is copied, so that it does not keep the whole input buffer in memory.
const COPIED_BYTES_MAX: usize = 4 << 10;
/// Maximum payload that we send, if the peer accepts it.
const SENT_MAX: usize = 64 << 10;
/// Maximum time between the first and the last frame of a header block.
const HEADER_BLOCK_TIMEOUT: Duration = Duration::from_secs(10);

const MALFORMED: ConnectionFault = ConnectionFault(Reason::PROTOCOL_ERROR, "unexpected frame");
const WRONG_SIZE: ConnectionFault = ConnectionFault(Reason::FRAME_SIZE_ERROR, "invalid frame size");
const UNREADABLE: ConnectionFault = ConnectionFault(Reason::COMPRESSION_ERROR, "cannot decode the header block");
const WRONG_SETTING: ConnectionFault = ConnectionFault(Reason::PROTOCOL_ERROR, "invalid SETTINGS value");

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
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
        for entry in payload.as_chunks::<6>().0 {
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
}

/// A stream that depends on itself is an error.
fn self_dependency(stream: u32, on: [u8; 4]) -> Option<WireEvent> {
    let reason = Reason::PROTOCOL_ERROR;
    (u32::from_be_bytes(on) & U31_MAX == stream).then_some(WireEvent::StreamError { stream, reason })
}
