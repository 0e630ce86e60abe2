//! The sending side of streams. Another member opens them, and gets raft's messages in the response.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use forebay_proto::raftpb::{Message, MessageType};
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

/// The maximum number of messages waiting for one stream. Raft limits the bytes of the entries among them.
const WAITING_MAX: usize = 4096;
/// The number of bytes to encode before they are passed to the connection.
const FRAME_BYTES: usize = 256 << 10;

/// The queue of the current stream, if there is one.
#[derive(Debug, Default)]
pub(super) struct StreamSlot(Mutex<Option<StreamQueue>>);

/// The sending side of one stream's queue.
#[derive(Debug)]
struct StreamQueue {
    sender: mpsc::Sender<Message>,
    /// The size of the forwarded proposals in the queue. Only the body of this stream shares the counter.
    proposal_bytes: Arc<AtomicUsize>,
}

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
        let slot = self.0.lock();
        match slot.as_ref().map(|queue| (queue.sender.try_reserve(), &queue.proposal_bytes)) {
            Some((Ok(permit), queued)) => {
                queued.fetch_add(proposal_bytes(&message), Ordering::Relaxed);
                permit.send(message);
                Ok(())
            }
            Some((Err(mpsc::error::TrySendError::Full(())), _)) => Err(SendError::Full),
            Some((Err(mpsc::error::TrySendError::Closed(())), _)) | None => Err(SendError::Detached(Box::new(message))),
        }
    }

    /// The size of the forwarded proposals that wait for the connection.
    pub(super) fn proposal_bytes(&self) -> usize {
        self.0.lock().as_ref().map_or(0, |queue| queue.proposal_bytes.load(Ordering::Relaxed))
    }

    /// Calls `then` if there is no stream. None can open meanwhile.
    pub(super) fn if_detached(&self, then: impl FnOnce()) {
        let slot = self.0.lock();
        if slot.is_none() {
            then();
        }
    }

    /// Ends the current stream, if there is one.
    pub(super) fn detach(&self) {
        *self.0.lock() = None;
    }
}

/// The size of the proposals that a message forwards.
fn proposal_bytes(message: &Message) -> usize {
    match message.r#type() {
        MessageType::MsgProp => message.entries.iter().map(|entry| entry.data().len()).sum(),
        _ => 0,
    }
}

/// The body of a stream. It ends when the other member opens a new stream of the same kind.
pub(super) struct StreamBody {
    link: Arc<Link>,
    kind: StreamKind,
    receiver: mpsc::Receiver<Message>,
    /// See [`StreamQueue::proposal_bytes`].
    proposal_bytes: Arc<AtomicUsize>,
    encoder: Encoder,
    heartbeat: Interval,
    replaced: bool,
}

impl StreamBody {
    /// Creates a new stream, which replaces the current one.
    pub(super) fn attach(link: Arc<Link>, kind: StreamKind) -> StreamBody {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        let proposal_bytes = Arc::new(AtomicUsize::new(0));
        *link.slot(kind).0.lock() = Some(StreamQueue { sender, proposal_bytes: proposal_bytes.clone() });
        link.activate();
        let mut heartbeat = interval(IO_TIMEOUT / 3);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        StreamBody { link, kind, receiver, proposal_bytes, encoder: Encoder::new(kind), heartbeat, replaced: false }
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
                Poll::Ready(Some(message)) => {
                    this.proposal_bytes.fetch_sub(proposal_bytes(&message), Ordering::Relaxed);
                    this.encoder.encode(&message, &mut out);
                }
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
        if slot.take_if(|queue| Arc::ptr_eq(&queue.proposal_bytes, &self.proposal_bytes)).is_some() {
            // The slot is still locked, so the next stream activates the link after this.
            self.link.deactivate("its stream has ended");
            drop(slot);
            if !self.receiver.is_empty() {
                self.link.lost();
            }
        }
    }
}
