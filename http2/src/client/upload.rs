//! The body of a client's request: complete, or passed to the connection one piece at a time.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use http_body::{Body, Frame};
use parking_lot::Mutex;

/// The body of a request.
pub struct Upload(UploadSource);

enum UploadSource {
    Whole(Option<Bytes>),
    Streaming(Arc<Mutex<UploadChannel>>),
}

/// The state that a connection shares with the sender of a body.
struct UploadChannel {
    piece: Option<Bytes>,
    /// True if there is a window for another piece. It is also true at the start, because the first piece may be stored
    /// here.
    is_wanted: bool,
    /// True if there are no more pieces.
    is_over: bool,
    /// True if one of the two sides was dropped.
    is_abandoned: bool,
    connection: Option<Waker>,
    source: Option<Waker>,
}

impl Upload {
    /// Creates a body whose data is complete.
    pub fn whole(data: Bytes) -> Upload {
        Upload(UploadSource::Whole(Some(data).filter(|data| !data.is_empty())))
    }

    /// Creates a body that is sent in pieces.
    pub fn streaming() -> (UploadSender, Upload) {
        let channel = UploadChannel {
            piece: None,
            is_wanted: true,
            is_over: false,
            is_abandoned: false,
            connection: None,
            source: None,
        };
        let channel = Arc::new(Mutex::new(channel));
        (UploadSender(channel.clone()), Upload(UploadSource::Streaming(channel)))
    }
}

/// Sends the pieces of an [`Upload`]. If it is dropped before the last piece, the stream is reset.
pub struct UploadSender(Arc<Mutex<UploadChannel>>);

impl UploadSender {
    /// Waits until there is a window for the next piece. Returns false if no more pieces are needed.
    pub fn poll_wanted(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let mut channel = self.0.lock();
        if channel.is_abandoned {
            return Poll::Ready(false);
        }
        if channel.is_wanted {
            return Poll::Ready(true);
        }
        channel.source = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Sends the next piece.
    pub fn put(&mut self, piece: Bytes, is_last: bool) {
        let mut channel = self.0.lock();
        (channel.piece, channel.is_over, channel.is_wanted) = (Some(piece), is_last, false);
        let connection = channel.connection.take();
        drop(channel);
        if let Some(connection) = connection {
            connection.wake();
        }
    }
}

impl Drop for UploadSender {
    fn drop(&mut self) {
        let mut channel = self.0.lock();
        channel.is_abandoned = true;
        let connection = channel.connection.take();
        drop(channel);
        if let Some(connection) = connection {
            connection.wake();
        }
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let UploadSource::Streaming(channel) = &self.0 {
            let mut channel = channel.lock();
            channel.is_abandoned = true;
            let source = channel.source.take();
            drop(channel);
            if let Some(source) = source {
                source.wake();
            }
        }
    }
}

/// The sender of the body was dropped before the last piece.
#[derive(Debug)]
pub struct UploadAbandoned;

impl Body for Upload {
    type Data = Bytes;
    type Error = UploadAbandoned;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, UploadAbandoned>>> {
        let channel = match &mut self.0 {
            UploadSource::Whole(data) => return Poll::Ready(data.take().map(|data| Ok(Frame::data(data)))),
            UploadSource::Streaming(channel) => channel,
        };
        let mut channel = channel.lock();
        if let Some(piece) = channel.piece.take() {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        if channel.is_over {
            return Poll::Ready(None);
        }
        if channel.is_abandoned {
            return Poll::Ready(Some(Err(UploadAbandoned)));
        }
        channel.connection = Some(cx.waker().clone());
        channel.is_wanted = true;
        let source = channel.source.take();
        drop(channel);
        if let Some(source) = source {
            source.wake();
        }
        Poll::Pending
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            UploadSource::Whole(data) => data.is_none(),
            UploadSource::Streaming(channel) => {
                let channel = channel.lock();
                channel.is_over && channel.piece.is_none()
            }
        }
    }
}
