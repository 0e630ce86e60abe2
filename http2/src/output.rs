//! The buffer of bytes for the socket.

use std::{
    collections::VecDeque,
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::AsyncWrite;

use crate::frame::PAYLOAD_MAX;

/// Maximum length of data that is copied to the end of the buffer. Longer data is sent without copying.
const COPIED_BYTES_MAX: usize = 2 << 10;
/// When this number of bytes waits, no more data is added until it is written. So it is also the amount that a stream
/// can write in its turn. A large value saves system calls. A small value limits the uncounted memory of a slow client.
///
/// Including the frame heads, it is slightly less than two segments of 64 KiB, which the system builds for one write.
/// If it were slightly more, each write would send a third, nearly empty segment.
const FULL: usize = 7 * PAYLOAD_MAX;
/// When this number of bytes waits, nothing more is read. Replies to frames and response heads can cause this, because
/// they are always added.
const OVERFULL: usize = 1 << 20;
/// Maximum number of pieces in one write.
const PIECES_PER_WRITE: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct OutputBuffer {
    pieces: VecDeque<Bytes>,
    /// The length of all pieces together.
    len: usize,
    /// The bytes after the last piece.
    last: BytesMut,
}

impl OutputBuffer {
    /// The buffer for short frames.
    pub(crate) fn buffer(&mut self) -> &mut BytesMut {
        &mut self.last
    }

    pub(crate) fn push(&mut self, data: Bytes) {
        if data.len() <= COPIED_BYTES_MAX {
            self.last.extend_from_slice(&data);
            return;
        }
        if !self.last.is_empty() {
            self.len += self.last.len();
            self.pieces.push_back(self.last.split().freeze());
        }
        self.len += data.len();
        self.pieces.push_back(data);
    }

    /// The number of waiting bytes.
    pub(crate) fn len(&self) -> usize {
        self.len + self.last.len()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.len() >= FULL
    }

    pub(crate) fn is_overfull(&self) -> bool {
        self.len() >= OVERFULL
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Writes all waiting bytes. Call it again when woken.
    pub(crate) fn poll_write(
        &mut self,
        mut stream: Pin<&mut impl AsyncWrite>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while !self.is_empty() {
            let written = if self.pieces.is_empty() {
                ready!(stream.as_mut().poll_write(cx, &self.last))?
            } else {
                let mut slices = [IoSlice::new(&[]); PIECES_PER_WRITE];
                let pieces = self.pieces.iter().map(|piece| &piece[..]).chain([&self.last[..]]);
                let count = slices.iter_mut().zip(pieces).map(|(slice, piece)| *slice = IoSlice::new(piece)).count();
                ready!(stream.as_mut().poll_write_vectored(cx, &slices[..count]))?
            };
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.advance(written);
        }
        stream.poll_flush(cx)
    }

    fn advance(&mut self, mut written: usize) {
        while let Some(piece) = self.pieces.front_mut() {
            let taken = written.min(piece.len());
            piece.advance(taken);
            self.len -= taken;
            written -= taken;
            if !piece.is_empty() {
                return;
            }
            self.pieces.pop_front();
        }
        self.last.advance(written);
    }

    /// Frees the memory if no bytes wait.
    pub(crate) fn free_if_empty(&mut self) {
        if self.is_empty() {
            *self = OutputBuffer::default();
        }
    }
}
