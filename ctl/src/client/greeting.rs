//! Finds out whether a gRPC server is at the other end of a new connection, and when that connection ends.
//!
//! That a connection was accepted says little: the kernel accepts for a process that hangs, and so does a load balancer
//! without a backend. Like etcd's Go client, ours sends no request before the server's SETTINGS frame has arrived.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::mpsc,
};

use super::Connection;
use crate::go;

/// The position of the type in an HTTP/2 frame.
const TYPE_AT: usize = 3;
const SETTINGS: u8 = 4;

/// The reason for a connection that ends before the server has sent anything.
pub(super) const CLOSED: &str = "the connection was closed before the server answered";

/// Passes a connection on, and sends the result of its first read to `report`. That channel is closed when the
/// connection is dropped.
pub(super) fn observe(connection: impl Connection, report: mpsc::Sender<Result<(), String>>) -> impl Connection {
    FirstRead { connection, report, has_read: false }
}

struct FirstRead<C> {
    connection: C,
    report: mpsc::Sender<Result<(), String>>,
    has_read: bool,
}

impl<C> FirstRead<C> {
    /// Lets a write that fails before the first read count as `done`. A server that refuses the client's certificate
    /// closes the connection, and only a read finds its reason.
    fn unless_refused<T>(&self, written: io::Result<T>, done: T) -> Poll<io::Result<T>> {
        Poll::Ready(if self.has_read { written } else { Ok(written.unwrap_or(done)) })
    }
}

impl<C: AsyncWrite + Unpin> AsyncWrite for FirstRead<C> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.connection).poll_write(cx, bytes));
        self.unless_refused(written, bytes.len())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(Pin::new(&mut self.connection).poll_flush(cx));
        self.unless_refused(flushed, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }
}

impl<C: AsyncRead + Unpin> AsyncRead for FirstRead<C> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut self.connection).poll_read(cx, buffer));
        if !std::mem::replace(&mut self.has_read, true) {
            // Nobody listens if the attempt has timed out.
            let _ = self.report.try_send(match (&read, &buffer.filled()[before..]) {
                (Err(error), _) => Err(go::reason(error)),
                (Ok(()), []) => Err(CLOSED.to_owned()),
                (Ok(()), bytes) if bytes.get(TYPE_AT).is_none_or(|kind| *kind == SETTINGS) => Ok(()),
                (Ok(()), _) => Err("the server does not speak gRPC, or it expects TLS".to_owned()),
            });
        }
        Poll::Ready(read)
    }
}
