//! Reads requests from a client: heads and bodies.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, ReadHalf},
    time::{Instant, timeout_at},
};

use super::head::{BodyLength, HeadFinder, InvalidRequestHead, TOO_LONG, check_beginning};

/// The longest head that is accepted.
const HEAD_MAX: usize = 400 << 10;
/// Bytes that are read at once.
const READ: usize = 16 << 10;
/// Data up to this length is copied. Otherwise it would keep the whole read buffer in memory.
const COPIED: usize = 4 << 10;
/// The longest line before a chunk, and the longest total of all trailer fields.
const LINES_MAX: usize = 16 << 10;

/// The reading side of a connection.
#[derive(Debug)]
pub(super) struct Input<S> {
    pub(super) stream: ReadHalf<S>,
    /// Data that was read and not used yet.
    pub(super) buffer: BytesMut,
    finder: HeadFinder,
    /// The time by which the current head must be complete.
    deadline: Option<Instant>,
    rest: RemainingBody,
}

/// The part of a body that was not read yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RemainingBody {
    Nothing,
    Bytes(u64),
    /// The line with the length of the next chunk.
    ChunkLine,
    Chunk(u64),
    /// The end of line after a chunk.
    ChunkEnd,
    /// The trailer fields, of which this many bytes were read.
    Trailers(usize),
    /// The chunks are malformed, so the next request cannot be found.
    Malformed,
}

/// The reason why there is no head.
#[derive(Debug)]
pub(super) enum NoHead {
    Refused(InvalidRequestHead),
    Failed(io::Error),
}

impl From<io::Error> for NoHead {
    fn from(error: io::Error) -> NoHead {
        NoHead::Failed(error)
    }
}

impl<S: AsyncRead + Unpin> Input<S> {
    /// Reads from `stream`. `ahead` has the bytes that were already read.
    pub(super) fn new(stream: ReadHalf<S>, ahead: &[u8]) -> Input<S> {
        let (finder, deadline, rest) = (HeadFinder::default(), None, RemainingBody::Nothing);
        Input { stream, buffer: ahead.into(), finder, deadline, rest }
    }

    /// Reads once and returns the number of bytes, which is 0 at the end.
    pub(super) fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.buffer.reserve(READ);
        let read = tokio_util::io::poll_read_buf(Pin::new(&mut self.stream), cx, &mut self.buffer);
        if read.is_pending() && self.buffer.is_empty() {
            // An idle connection should not keep a buffer.
            self.buffer = BytesMut::new();
        }
        read
    }

    /// Returns true if no byte of a request has arrived.
    pub(super) fn is_idle(&self) -> bool {
        self.buffer.is_empty()
    }

    /// The bytes of the next head; `None` after the client has closed its side. The client has `header_timeout` to send
    /// a head, from its first byte on.
    ///
    /// This future may be dropped without losing data. Call the function again to continue.
    pub(super) async fn head(&mut self, header_timeout: Duration) -> Result<Option<Bytes>, NoHead> {
        loop {
            self.skip_empty_lines();
            if let Some(len) = self.finder.find(&self.buffer) {
                (self.finder, self.deadline) = (HeadFinder::default(), None);
                return Ok(Some(self.buffer.split_to(len).freeze()));
            }
            check_beginning(&self.buffer).map_err(NoHead::Refused)?;
            if self.buffer.len() > HEAD_MAX {
                return Err(NoHead::Refused(TOO_LONG));
            }
            let is_idle = self.is_idle();
            let deadline = (!is_idle).then(|| *self.deadline.get_or_insert_with(|| Instant::now() + header_timeout));
            let read = std::future::poll_fn(|cx| self.poll_read(cx));
            let len = match deadline {
                None => read.await?,
                Some(deadline) => {
                    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "timed out reading the request headers");
                    timeout_at(deadline, read).await.map_err(late)??
                }
            };
            if len == 0 {
                return if is_idle { Ok(None) } else { Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()) };
            }
        }
    }

    /// Begins to read a body. Returns the body if it has already arrived completely.
    pub(super) fn begin(&mut self, length: BodyLength) -> Option<Bytes> {
        match length {
            BodyLength::Exactly(len) if len <= self.buffer.len() as u64 => Some(self.take(len as usize)),
            BodyLength::Exactly(len) => {
                self.rest = RemainingBody::Bytes(len);
                None
            }
            BodyLength::Chunked => {
                self.rest = RemainingBody::ChunkLine;
                None
            }
        }
    }

    /// Returns true if the body was read completely.
    pub(super) fn is_over(&self) -> bool {
        self.rest == RemainingBody::Nothing
    }

    /// The remaining length of a body; `None` if it is unknown.
    pub(super) fn left(&self) -> Option<u64> {
        match self.rest {
            RemainingBody::Nothing => Some(0),
            RemainingBody::Bytes(left) => Some(left),
            _ => None,
        }
    }

    /// The next piece of the body; `None` at its end.
    pub(super) fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Bytes>>> {
        loop {
            if let Some(data) = self.next().inspect_err(|_| self.rest = RemainingBody::Malformed)? {
                return Poll::Ready(Ok(Some(data)));
            }
            if self.is_over() {
                return Poll::Ready(Ok(None));
            }
            if ready!(self.poll_read(cx))? == 0 {
                self.rest = RemainingBody::Nothing;
                let text = "the request body is incomplete";
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, text)));
            }
        }
    }

    /// The next piece of the body, if it has already arrived.
    fn next(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            self.rest = match self.rest {
                RemainingBody::Nothing => return Ok(None),
                RemainingBody::Malformed => return Err(malformed()),
                RemainingBody::Bytes(left) | RemainingBody::Chunk(left) => {
                    let len = left.min(self.buffer.len() as u64);
                    if len == 0 {
                        return Ok(None);
                    }
                    self.rest = match (self.rest, left - len) {
                        (RemainingBody::Bytes(_), 0) => RemainingBody::Nothing,
                        (RemainingBody::Bytes(_), left) => RemainingBody::Bytes(left),
                        (_, 0) => RemainingBody::ChunkEnd,
                        (_, left) => RemainingBody::Chunk(left),
                    };
                    return Ok(Some(self.take(len as usize)));
                }
                RemainingBody::ChunkLine => match self.line()? {
                    None => return Ok(None),
                    Some(line) => match chunk_len(&line)? {
                        0 => RemainingBody::Trailers(0),
                        len => RemainingBody::Chunk(len),
                    },
                },
                RemainingBody::ChunkEnd => match self.line()? {
                    None => return Ok(None),
                    Some(line) if line.is_empty() => RemainingBody::ChunkLine,
                    Some(_) => return Err(malformed()),
                },
                RemainingBody::Trailers(len) => match self.line()? {
                    None => return Ok(None),
                    Some(line) if line.is_empty() => RemainingBody::Nothing,
                    Some(line) if len + line.len() > LINES_MAX => return Err(malformed()),
                    Some(line) => RemainingBody::Trailers(len + line.len()),
                },
            }
        }
    }

    /// The next line, if it has arrived completely.
    fn line(&mut self) -> io::Result<Option<Bytes>> {
        let searched = &self.buffer[..self.buffer.len().min(LINES_MAX)];
        match searched.iter().position(|byte| *byte == b'\n') {
            Some(end) if end > 0 && searched[end - 1] == b'\r' => {
                let line = Bytes::copy_from_slice(&searched[..end - 1]);
                self.buffer.advance(end + 1);
                Ok(Some(line))
            }
            None if searched.len() < LINES_MAX => Ok(None),
            _ => Err(malformed()),
        }
    }

    fn take(&mut self, len: usize) -> Bytes {
        if len > COPIED {
            return self.buffer.split_to(len).freeze();
        }
        let data = Bytes::copy_from_slice(&self.buffer[..len]);
        self.buffer.advance(len);
        data
    }

    /// Waits until the client closes its side. If the client sends another request first, or much of a body that is not
    /// read, this does not resolve.
    pub(super) fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            if self.is_over() {
                self.skip_empty_lines();
            }
            if self.buffer.len() > if self.is_over() { 0 } else { READ } {
                return Poll::Pending;
            }
            if ready!(self.poll_read(cx))? == 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Skips line ends between two requests. Old clients send one after a body.
    fn skip_empty_lines(&mut self) {
        while matches!(self.buffer.first(), Some(b'\r' | b'\n')) {
            self.buffer.advance(1);
            self.finder = HeadFinder::default();
        }
    }
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed chunked encoding")
}

fn chunk_len(line: &[u8]) -> io::Result<u64> {
    let digits = line.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii_end();
    let text = std::str::from_utf8(digits).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_hexdigit()));
    text.and_then(|text| u64::from_str_radix(text, 16).ok()).ok_or_else(malformed)
}
