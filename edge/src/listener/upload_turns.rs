//! Lets the long gRPC messages of one connection arrive a few at a time.
//!
//! A client interleaves the data of all its calls. So of 400 long puts, none would be complete before all are, and
//! their parts would not fit into memory. Instead, a stream begins with a small window. Its first long message waits
//! for a turn, and then the window is widened for good. Meanwhile, the rest of the message stays in the client. So it
//! does while many long requests have no response yet, because the server could only refuse further ones.

use std::{sync::Arc, time::Duration};

use forebay_http2::HeldWindow;
use tokio::{
    sync::{Semaphore, oneshot},
    time,
};
use tokio_util::task::AbortOnDropHandle;

/// The receive window with which a stream begins. A longer message takes a round trip more.
pub(crate) const NARROW_WINDOW: u32 = 64 << 10;
/// The receive window of a stream that has had its turn. The largest request of the default size fits into it.
pub(crate) const WIDE_WINDOW: u32 = 2 << 20;
/// The receive window of a connection, which all its streams share. Messages of this total size have their turn at
/// once, because no more data can be under way.
pub(super) const CONNECTION_WINDOW: u32 = 4 << 20;
/// The total size of long requests that may have had their turn, and no response yet.
const UNANSWERED_BYTES_MAX: usize = 32 << 20;
/// How long one incomplete message delays others at most. Behind a proxy, a slow client shares its connection.
const RECEIVING_MAX: Duration = Duration::from_secs(1);
/// How long one request without a response delays others at most. A stream may stay open for any time.
const UNANSWERED_MAX: Duration = Duration::from_secs(4);

/// The turns of one connection, as the bytes that each stage has room for.
pub(crate) struct UploadTurns {
    receiving: Semaphore,
    unanswered: Semaphore,
}

/// A turn, or the wait for it. Drop it when the call has ended.
pub(crate) type UploadTurn = AbortOnDropHandle<()>;
/// Marks the message of a turn as incomplete until it is dropped.
pub(crate) type UploadInProgress = oneshot::Sender<()>;

impl Default for UploadTurns {
    fn default() -> UploadTurns {
        let (receiving, unanswered) =
            (Semaphore::new(CONNECTION_WINDOW as usize), Semaphore::new(UNANSWERED_BYTES_MAX));
        UploadTurns { receiving, unanswered }
    }
}

impl UploadTurns {
    /// Widens the window as soon as a message of `len` bytes has its turn.
    pub(crate) fn take(self: Arc<Self>, window: HeldWindow, len: usize) -> (UploadTurn, UploadInProgress) {
        let bytes = u32::try_from(len).unwrap_or(u32::MAX).min(WIDE_WINDOW);
        let (in_progress, received) = oneshot::channel();
        // A task, because the turn must pass on even if the stream's reader pauses.
        let turn = tokio::spawn(async move {
            let _unanswered = self.unanswered.acquire_many(bytes).await;
            let receiving = self.receiving.acquire_many(bytes).await;
            window.widen((WIDE_WINDOW - NARROW_WINDOW) as usize);
            let _ = time::timeout(RECEIVING_MAX, received).await;
            drop(receiving);
            time::sleep(UNANSWERED_MAX).await;
        });
        (AbortOnDropHandle::new(turn), in_progress)
    }
}
