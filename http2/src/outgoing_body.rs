//! Sends a body as fast as the peer opens its windows.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::Body;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::wire::Wire;

/// A body, with a piece of it that was taken and not completely sent.
pub(crate) struct OutgoingBody<B> {
    body: B,
    rest: Bytes,
}

/// The result of sending a part of a body.
pub(crate) enum SendProgress<E> {
    /// The body must produce more data, or the peer must open the stream's window.
    Pending,
    /// The peer must open the connection's window.
    WindowExhausted,
    /// There is more data to write. Call again when this stream has its next turn.
    Yield,
    /// The whole body is written.
    Finished,
    /// The body has failed.
    Failed(E),
}

impl<B: Body<Data = Bytes> + Unpin> OutgoingBody<B> {
    pub(crate) fn new(body: B) -> OutgoingBody<B> {
        OutgoingBody { body, rest: Bytes::new() }
    }

    /// Writes as much data as the stream's window and the output buffer allow. When the buffer is full, other streams
    /// have their turn after it is written.
    pub(crate) fn poll<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        stream: u32,
        window: &mut i64,
        wire: &mut Wire<S>,
        cx: &mut Context<'_>,
    ) -> SendProgress<B::Error> {
        loop {
            if wire.is_full() {
                return SendProgress::Yield;
            }
            if self.rest.is_empty() {
                // Take one piece even if the window is closed, because the end of the body needs no window.
                let frame = match Pin::new(&mut self.body).poll_frame(cx) {
                    Poll::Pending => return SendProgress::Pending,
                    Poll::Ready(frame) => frame.map(|frame| frame.map(http_body::Frame::into_data)),
                };
                match frame {
                    Some(Ok(Ok(data))) if data.is_empty() => continue,
                    Some(Ok(Ok(data))) => self.rest = data,
                    Some(Ok(Err(frame))) => {
                        wire.write_trailers(stream, &frame.into_trailers().unwrap_or_default());
                        return SendProgress::Finished;
                    }
                    Some(Err(error)) => return SendProgress::Failed(error),
                    None => {
                        wire.write_data(stream, Bytes::new(), true);
                        return SendProgress::Finished;
                    }
                }
            }
            let room = wire.room(*window);
            if room == 0 {
                return if wire.is_window_exhausted() { SendProgress::WindowExhausted } else { SendProgress::Pending };
            }
            let piece = self.rest.split_to(room.min(self.rest.len()));
            let is_last = self.rest.is_empty() && self.body.is_end_stream();
            *window -= piece.len() as i64;
            wire.write_data(stream, piece, is_last);
            if is_last {
                return SendProgress::Finished;
            }
            if wire.is_turn_over() {
                return SendProgress::Yield;
            }
        }
    }
}
