//! The frames of HTTP/2 (RFC 9113, section 4).

use std::fmt;

use bytes::{BufMut as _, BytesMut};

/// The length of a frame's head.
pub(crate) const HEADER: usize = 9;
/// Maximum length of a payload. Every peer must accept it, and we accept no more.
pub(crate) const PAYLOAD_MAX: usize = 16 << 10;
/// The largest window, and the highest stream ID.
pub(crate) const U31_MAX: u32 = (1 << 31) - 1;
/// The initial window of a connection and its streams.
pub(crate) const INITIAL_WINDOW: u32 = (64 << 10) - 1;

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const PRIORITY: u8 = 2;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PUSH_PROMISE: u8 = 5;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;

pub(crate) const ACK: u8 = 0x1;
pub(crate) const END_STREAM: u8 = 0x1;
pub(crate) const END_HEADERS: u8 = 0x4;
pub(crate) const PADDED: u8 = 0x8;
pub(crate) const WITH_PRIORITY: u8 = 0x20;

/// The identifiers of settings.
pub(crate) mod setting {
    pub(crate) const HEADER_TABLE_SIZE: u16 = 1;
    pub(crate) const ENABLE_PUSH: u16 = 2;
    pub(crate) const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub(crate) const INITIAL_WINDOW_SIZE: u16 = 4;
    pub(crate) const MAX_FRAME_SIZE: u16 = 5;
    pub(crate) const MAX_HEADER_LIST_SIZE: u16 = 6;
}

/// The error code with which a stream or a connection ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Reason(pub u32);

impl Reason {
    /// There is no error.
    pub const NO_ERROR: Reason = Reason(0);
    /// A rule was broken that has no code of its own.
    pub const PROTOCOL_ERROR: Reason = Reason(1);
    /// An unexpected internal error.
    pub const INTERNAL_ERROR: Reason = Reason(2);
    /// The peer has sent more than the window allows.
    pub const FLOW_CONTROL_ERROR: Reason = Reason(3);
    /// A frame has arrived for a stream that has ended.
    pub const STREAM_CLOSED: Reason = Reason(5);
    /// A frame has an invalid length.
    pub const FRAME_SIZE_ERROR: Reason = Reason(6);
    /// The request was refused before any processing.
    pub const REFUSED_STREAM: Reason = Reason(7);
    /// The stream is no longer needed.
    pub const CANCEL: Reason = Reason(8);
    /// The header fields cannot be decoded, so no later ones can be decoded either.
    pub const COMPRESSION_ERROR: Reason = Reason(9);
    /// The peer causes too much load.
    pub const ENHANCE_YOUR_CALM: Reason = Reason(11);
}

impl fmt::Debug for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const NAMES: [&str; 14] = [
            "NO_ERROR",
            "PROTOCOL_ERROR",
            "INTERNAL_ERROR",
            "FLOW_CONTROL_ERROR",
            "SETTINGS_TIMEOUT",
            "STREAM_CLOSED",
            "FRAME_SIZE_ERROR",
            "REFUSED_STREAM",
            "CANCEL",
            "COMPRESSION_ERROR",
            "CONNECT_ERROR",
            "ENHANCE_YOUR_CALM",
            "INADEQUATE_SECURITY",
            "HTTP_1_1_REQUIRED",
        ];
        match usize::try_from(self.0).ok().and_then(|code| NAMES.get(code)) {
            Some(name) => f.write_str(name),
            None => write!(f, "reason {}", self.0),
        }
    }
}

/// The head of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHead {
    pub(crate) len: usize,
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
}

impl FrameHead {
    /// Reads the head at the start of these bytes; `None` if it is incomplete.
    pub(crate) fn read(bytes: &[u8]) -> Option<FrameHead> {
        let [a, b, c, kind, flags, d, e, f, g] = *bytes.first_chunk::<HEADER>()?;
        let stream = u32::from_be_bytes([d, e, f, g]) & U31_MAX;
        Some(FrameHead { len: u32::from_be_bytes([0, a, b, c]) as usize, kind, flags, stream })
    }

    pub(crate) fn write(self, out: &mut BytesMut) {
        let FrameHead { len, kind, flags, stream } = self;
        let [_, a, b, c] = u32::try_from(len).expect("a payload length fits in 32 bits").to_be_bytes();
        let [d, e, f, g] = stream.to_be_bytes();
        out.put_slice(&[a, b, c, kind, flags, d, e, f, g]);
    }

    pub(crate) fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

/// Writes a complete frame.
pub(crate) fn write(out: &mut BytesMut, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    FrameHead { len: payload.len(), kind, flags, stream }.write(out);
    out.put_slice(payload);
}
