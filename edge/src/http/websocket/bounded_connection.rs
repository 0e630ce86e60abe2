//! Bounds the memory that the websocket library keeps for a client.
//!
//! The library collects a message until it is complete, and queues a pong for each ping even if the client does not
//! read. So received bytes count towards the listener's memory, and nothing is read while a write is blocked.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::listener::{RequestBuffer, RequestMemory};

/// The bytes of a client's ping or pong besides its payload: two for the header, and four for the mask.
const CONTROL_FRAME_BYTES: usize = 6;

/// Counts the bytes of the message that is being received. Clones share the count.
#[derive(Clone, Default)]
pub(super) struct PartialMessageSize(Arc<AtomicUsize>);

impl PartialMessageSize {
    /// Begins the next message.
    pub(super) fn clear(&self) {
        self.0.store(0, Relaxed);
    }

    /// Stops counting a ping or a pong. These may stand between the fragments of a message.
    pub(super) fn skip_control_frame(&self, payload: usize) {
        self.0.store(self.0.load(Relaxed).saturating_sub(CONTROL_FRAME_BYTES + payload), Relaxed);
    }
}

/// The connection below the websocket library.
pub(super) struct BoundedConnection<S> {
    stream: S,
    partial: PartialMessageSize,
    /// The memory of the longest message so far. The library's buffer does not shrink.
    buffer: RequestBuffer,
    is_write_blocked: bool,
    /// The reader that waits for a blocked write.
    reader: Option<Waker>,
}

impl<S> BoundedConnection<S> {
    pub(super) fn new(stream: S, partial: PartialMessageSize, memory: RequestMemory) -> BoundedConnection<S> {
        BoundedConnection { stream, partial, buffer: RequestBuffer::new(memory), is_write_blocked: false, reader: None }
    }

    pub(super) fn into_inner(self) -> S {
        self.stream
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BoundedConnection<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.is_write_blocked {
            self.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        let read = buf.filled().len() - before;
        let longest = self.buffer.bytes().max(self.partial.0.fetch_add(read, Relaxed) + read);
        Poll::Ready(self.buffer.set(longest).map_err(|_| io::ErrorKind::OutOfMemory.into()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BoundedConnection<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, data);
        self.is_write_blocked = written.is_pending();
        if let Some(reader) = self.reader.take_if(|_| written.is_ready()) {
            reader.wake();
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
