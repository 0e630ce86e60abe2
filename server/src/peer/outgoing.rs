//! The sending side of streams. Another member opens them, and gets raft's messages in the response.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use forebay_proto::raftpb::Message;
use http_body::Frame;
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Interval, MissedTickBehavior, interval},
};

use super::{
    client::IO_TIMEOUT,
    codec::{Encoder, StreamKind},
    link::Link,
};

/// The maximum number of messages waiting for one stream. Raft limits the bytes of the appends among them.
const WAITING_MAX: usize = 4096;
/// The number of bytes to encode before they are passed to the connection.
const FRAME_BYTES: usize = 256 << 10;

/// The queue of the current stream, if there is one.
#[derive(Debug, Default)]
pub(super) struct StreamSlot(Mutex<Option<(u64, mpsc::Sender<Message>)>>);

/// The reason why a message was not queued.
pub(super) enum SendError {
    /// There is no stream. The message can be sent in another way.
    Detached(Box<Message>),
    /// The queue is full, because the other member does not keep up.
    Full,
}

impl StreamSlot {
    /// Queues a message for the stream.
    pub(super) fn send(&self, message: Message) -> Result<(), SendError> {
        let mut slot = self.0.lock();
        let Some((_, sender)) = &*slot else { return Err(SendError::Detached(Box::new(message))) };
        match sender.try_send(message) {
            Ok(()) => Ok(()),
            Err(mpsc::error::TrySendError::Full(_)) => Err(SendError::Full),
            Err(mpsc::error::TrySendError::Closed(message)) => {
                *slot = None;
                Err(SendError::Detached(Box::new(message)))
            }
        }
    }

    /// Ends the current stream, if there is one.
    pub(super) fn detach(&self) {
        *self.0.lock() = None;
    }
}

/// The body of a stream. It ends when the other member opens a new stream of the same kind.
pub(super) struct StreamBody {
    link: Arc<Link>,
    kind: StreamKind,
    /// Distinguishes this body from later ones of the same kind.
    number: u64,
    receiver: mpsc::Receiver<Message>,
    encoder: Encoder,
    heartbeat: Interval,
    replaced: bool,
}

impl StreamBody {
    /// Creates a new stream, which replaces the current one.
    pub(super) fn attach(link: Arc<Link>, kind: StreamKind) -> StreamBody {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        let number = {
            let mut slot = link.slot(kind).0.lock();
            let number = slot.as_ref().map_or(0, |(number, _)| *number) + 1;
            *slot = Some((number, sender));
            number
        };
        link.activate();
        let mut heartbeat = interval(IO_TIMEOUT / 3);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        StreamBody { link, kind, number, receiver, encoder: Encoder::new(kind), heartbeat, replaced: false }
    }
}

impl http_body::Body for StreamBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = &mut *self;
        let mut out = BytesMut::new();
        while out.len() < FRAME_BYTES {
            match this.receiver.poll_recv(cx) {
                Poll::Ready(Some(message)) => this.encoder.encode(&message, &mut out),
                Poll::Ready(None) => {
                    this.replaced = true;
                    break;
                }
                Poll::Pending => break,
            }
        }
        if out.is_empty() {
            if this.replaced {
                return Poll::Ready(None);
            }
            ready!(this.heartbeat.poll_tick(cx));
            this.encoder.heartbeat(&mut out);
        }
        this.link.sent(out.len());
        Poll::Ready(Some(Ok(Frame::data(out.freeze()))))
    }
}

impl Drop for StreamBody {
    fn drop(&mut self) {
        if self.replaced {
            return;
        }
        // The connection was closed.
        let mut slot = self.link.slot(self.kind).0.lock();
        if slot.take_if(|(number, _)| *number == self.number).is_some() {
            drop(slot);
            self.link.deactivate("its stream has ended");
            if !self.receiver.is_empty() {
                self.link.lost();
            }
        }
    }
}
