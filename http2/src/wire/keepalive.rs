//! Ends a connection whose peer is silent: it answers no keepalive ping, or stops within a header block.

use std::{
    io,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::Instant,
};

use super::{Wire, WireOptions};
use crate::frame::PING;

const KEEPALIVE_PAYLOAD: [u8; 8] = *b"forebay?";
/// A time that never passes in practice, but can be added to any other time.
const WAIT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    /// Checks if the peer is alive. If nothing was received for the interval and `may_ping` is true, a ping is sent. It
    /// fails if nothing arrives within the timeout after a ping.
    pub(crate) fn poll_alive(&mut self, may_ping: bool, cx: &mut Context<'_>) -> io::Result<()> {
        while self.timer.as_mut().poll(cx).is_ready() {
            let WireOptions { keepalive_interval: interval, keepalive_timeout: timeout, .. } = self.options;
            let now = Instant::now();
            if self.partial_block.as_ref().is_some_and(|partial_block| now >= partial_block.until) {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for the end of a header block"));
            }
            let silent = now - self.now;
            let wait = match self.unanswered_ping {
                Some(sent) if now - sent < timeout => timeout - (now - sent),
                Some(_) => {
                    self.check_for_pong(cx)?;
                    interval
                }
                None if silent < interval => interval - silent,
                None if may_ping => {
                    self.unanswered_ping = Some(now);
                    self.write(PING, 0, 0, &KEEPALIVE_PAYLOAD);
                    timeout
                }
                None => interval,
            };
            self.timer.as_mut().reset(now + wait.clamp(Duration::from_millis(1), WAIT_MAX));
        }
        Ok(())
    }

    /// Reads once more before the peer counts as dead. If this process was stopped or busy, the reply may already be in
    /// the socket.
    fn check_for_pong(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let read = if self.is_overfull() { Poll::Pending } else { self.poll_read(cx)? };
        match read {
            Poll::Ready(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Poll::Ready(_) => Ok(()),
            Poll::Pending => Err(io::Error::new(io::ErrorKind::TimedOut, "the peer does not answer keepalive pings")),
        }
    }
}
