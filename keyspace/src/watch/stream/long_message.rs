//! Continues or drops a message that waits for memory or for cold values, after `StreamPoll::Long`.

use super::{WatchStream, watcher::SyncState};
use crate::{
    cold::ValueError,
    watch::{
        feed::FeedId,
        long_response::LongResponse,
        outbox::WatcherReply,
        values::{FinishedLoad, LoadFailure, PendingLoad},
    },
};

impl WatchStream {
    /// The feed that delivered the long message which `StreamPoll::Long` has announced.
    pub fn long_message_feed(&self) -> Option<FeedId> {
        self.outbox.long_message_feed()
    }

    /// Call it when memory is reserved for the long message that `StreamPoll::Long` has announced.
    ///
    /// If the message has cold values, run the result and pass it to [`WatchStream::finish_load`] before the next poll.
    #[must_use = "a message with cold values waits for them"]
    pub fn allow_long(&mut self) -> Option<PendingLoad> {
        let events = self.outbox.long_mut()?.allow()?;
        Some(PendingLoad { shared: self.shared.clone(), epoch: self.epoch, events })
    }

    /// Takes the values of the long message. If they cannot be loaded, its watcher ends.
    pub fn finish_load(&mut self, load: FinishedLoad) {
        match load.0 {
            Ok(events) => {
                if let Some(long) = self.outbox.long_mut() {
                    long.set_loaded(events);
                }
            }
            Err(LoadFailure::Value(error @ ValueError::NoMemory { .. })) => self.refuse_long(error),
            Err(failure) => self.drop_long(failure),
        }
    }

    /// Does the same as [`WatchStream::allow_long`], and loads cold values on this thread.
    pub fn allow_long_blocking(&mut self) {
        if let Some(load) = self.allow_long() {
            self.finish_load(load.run());
        }
    }

    /// Call it when the long message that `StreamPoll::Long` has announced is too large. A watcher that accepts
    /// fragments gets smaller ones. Any other watcher is cancelled.
    pub fn refuse_long(&mut self, error: ValueError) {
        if !self.outbox.long_mut().is_some_and(LongResponse::halve_pieces) {
            self.drop_long(LoadFailure::Value(error));
        }
    }

    /// Drops the long message. Its watcher ends, unless it can get the same events in another way.
    fn drop_long(&mut self, failure: LoadFailure) {
        let Some((id, from)) = self.outbox.drop_long() else { return };
        self.note_purge();
        // The client may have cancelled the watcher meanwhile, and given its ID to a new one.
        let is_cancel = |reply: &WatcherReply| matches!(reply, WatcherReply::Canceled { id: gone, .. } if *gone == id);
        let Some(&handle) = self.ids.get(&id).filter(|_| !self.replies.iter().any(is_cancel)) else { return };
        self.reading.retain(|reading| *reading != handle);
        self.paused.retain(|paused| *paused != handle);
        if let SyncState::Unsynced { next, .. } = &mut self.watchers[handle].sync
            && let Some(from) = from.filter(|from| *from < self.shared.history.retained())
        {
            // The window no longer contains `from`. The next read of the history notices this, and starts a feed.
            *next = from;
            return self.reading.push_back(handle);
        }
        match failure {
            LoadFailure::Compacted(compact_revision) => self.end(handle, compact_revision),
            LoadFailure::Value(error) => self.fail(handle, &error),
        }
    }

    /// Ends a watcher because the value of an event cannot be read.
    fn fail(&mut self, handle: u32, error: &ValueError) {
        if matches!(error, ValueError::Compacted(_) | ValueError::Unavailable(_)) {
            // The value may exist elsewhere, so end the whole stream. Clients resume a stream that ends, but not a
            // watcher that is cancelled.
            self.is_over = true;
            return;
        }
        let revision = self.current();
        self.end_with(handle, |id| WatcherReply::Failed { id, revision, reason: error.to_string().into() });
    }
}
