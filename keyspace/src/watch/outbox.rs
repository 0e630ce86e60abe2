//! Writes the messages of a stream: replies without events, responses with events, and long responses.

use bytes::BytesMut;

use super::{
    encode::{Event, HeaderBase, MessageFrame, ResponseHead},
    event_queue::{EventQueue, SharedEvents},
    feed::FeedId,
    long_response::{LongResponse, LongStep},
    stream::NO_WATCHER,
};

/// A message about a watcher that carries no events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WatcherReply {
    Created {
        id: i64,
        revision: i64,
    },
    Refused {
        revision: i64,
        reason: Box<str>,
    },
    Canceled {
        id: i64,
        revision: i64,
    },
    Compacted {
        id: i64,
        compact_revision: i64,
    },
    /// The value of an event cannot be read.
    Failed {
        id: i64,
        revision: i64,
        reason: Box<str>,
    },
    Progress {
        id: i64,
        revision: i64,
    },
}

/// The recipient of a response, and the options of its watcher.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatcherOptions {
    pub(super) id: i64,
    pub(super) prev_kv: bool,
    pub(super) fragment: bool,
}

/// The properties of a response that is ready to be written.
pub(super) struct PendingResponse {
    pub(super) to: WatcherOptions,
    pub(super) revision: i64,
    /// The approximate size of its events.
    pub(super) bytes: usize,
    pub(super) origin: EventSource,
    /// Its last events, if they are many.
    pub(super) shared: Option<SharedEvents>,
}

/// The source of a response's events.
#[derive(Clone, Copy, Debug)]
pub(super) enum EventSource {
    Hub,
    /// The history, from this revision on.
    History(i64),
    Feed(FeedId),
}

/// A response larger than this is written only after the caller has reserved memory for it. So is one with cold values,
/// which are loaded only then: streams that wait for memory must not hold any.
pub(super) const LONG: usize = 16 << 10;

/// The writing side of a stream.
///
/// A response with events keeps its own revision, even after a message with a higher one. Clients resume after the
/// header's revision, or drop a response that repeats it, so a raised header would cost them events.
pub(super) struct Outbox {
    revision: i64,
    /// A response of at least this size is split for a watcher that wants fragments.
    fragment_bytes: usize,
    /// Boxed, because few streams ever have one.
    long: Option<Box<(LongResponse, EventSource)>>,
    messages: usize,
    events: usize,
}

impl Outbox {
    pub(super) fn new(fragment_bytes: usize) -> Outbox {
        Outbox { revision: 0, fragment_bytes, long: None, messages: 0, events: 0 }
    }

    /// The highest revision in any header so far.
    pub(super) fn revision(&self) -> i64 {
        self.revision
    }

    /// Drops the long response. Returns the ID of its watcher, and the revision from which the history can deliver the
    /// response again, if nothing of it was written.
    pub(super) fn drop_long(&mut self) -> Option<(i64, Option<i64>)> {
        self.long.take().map(|long| match *long {
            (long, EventSource::History(from)) if !long.has_begun => (long.id, Some(from)),
            (long, _) => (long.id, None),
        })
    }

    /// The number of messages and events since the last call.
    pub(super) fn take_counts(&mut self) -> (usize, usize) {
        (std::mem::take(&mut self.messages), std::mem::take(&mut self.events))
    }

    pub(super) fn write_reply(&mut self, reply: &WatcherReply, base: &HeaderBase, out: &mut BytesMut) {
        let head = match reply {
            WatcherReply::Created { id, revision } => {
                ResponseHead { watch_id: *id, created: true, revision: *revision, ..ResponseHead::default() }
            }
            WatcherReply::Refused { revision, reason } => ResponseHead {
                watch_id: NO_WATCHER,
                created: true,
                canceled: true,
                revision: *revision,
                cancel_reason: reason,
                ..ResponseHead::default()
            },
            WatcherReply::Canceled { id, revision } => {
                ResponseHead { watch_id: *id, canceled: true, revision: *revision, ..ResponseHead::default() }
            }
            // The revision in the header stays 0, as in etcd.
            WatcherReply::Compacted { id, compact_revision } => ResponseHead {
                watch_id: *id,
                canceled: true,
                compact_revision: *compact_revision,
                ..ResponseHead::default()
            },
            WatcherReply::Failed { id, revision, reason } => ResponseHead {
                watch_id: *id,
                canceled: true,
                revision: *revision,
                cancel_reason: reason,
                ..ResponseHead::default()
            },
            WatcherReply::Progress { id, revision } => {
                ResponseHead { watch_id: *id, revision: *revision, ..ResponseHead::default() }
            }
        };
        self.revision = self.revision.max(head.revision);
        MessageFrame::begin(&head, base, out).finish(out);
        self.messages += 1;
    }

    /// Writes a response with these events. A long response is stored for [`Outbox::continue_long`] instead. Returns
    /// false if there are no events; then nothing is sent.
    pub(super) fn respond<'a>(
        &mut self,
        due: PendingResponse,
        events: impl Iterator<Item = Event<'a>> + Clone,
        base: &HeaderBase,
        out: &mut BytesMut,
    ) -> bool {
        let head = ResponseHead { watch_id: due.to.id, revision: due.revision, ..ResponseHead::default() };
        if due.bytes > LONG || due.shared.is_some() {
            return self.keep(&head, due, events, base);
        }
        let frame = MessageFrame::begin(&head, base, out);
        let mut count = 0;
        for event in events.clone() {
            if event.is_cold() {
                frame.take_back(out);
                return self.keep(&head, due, events, base);
            }
            event.write(out);
            count += 1;
        }
        if count == 0 {
            frame.take_back(out);
            return false;
        }
        frame.finish(out);
        self.revision = self.revision.max(head.revision);
        self.messages += 1;
        self.events += count;
        true
    }

    fn keep<'a>(
        &mut self,
        head: &ResponseHead<'_>,
        due: PendingResponse,
        events: impl Iterator<Item = Event<'a>>,
        base: &HeaderBase,
    ) -> bool {
        let (events, fragment_bytes) =
            (EventQueue::new(events, due.shared), due.to.fragment.then_some(self.fragment_bytes));
        let Some(long) = LongResponse::new(head, events, fragment_bytes, base) else { return false };
        self.revision = self.revision.max(head.revision);
        self.long = Some(Box::new((long, due.origin)));
        true
    }

    /// Returns true if a long response is not completely written.
    pub(super) fn has_long_message(&self) -> bool {
        self.long.is_some()
    }

    /// The feed that delivered the current long response.
    pub(super) fn long_message_feed(&self) -> Option<FeedId> {
        match self.long.as_ref()?.1 {
            EventSource::Feed(feed_id) => Some(feed_id),
            EventSource::Hub | EventSource::History(_) => None,
        }
    }

    /// The long response that is not completely written.
    pub(super) fn long_mut(&mut self) -> Option<&mut LongResponse> {
        self.long.as_mut().map(|long| &mut long.0)
    }

    /// Works on the long response, if there is one. No other message may be written between its pieces, because etcd's
    /// client joins them without checking the watch ID.
    pub(super) fn continue_long(
        &mut self,
        base: &HeaderBase,
        out: &mut BytesMut,
        budget: &mut usize,
    ) -> Option<LongStep> {
        let long = self.long_mut()?;
        let step = long.step(base, out, budget);
        if let LongStep::Wrote(events) = step {
            if long.is_done() {
                self.long = None;
            }
            self.messages += 1;
            self.events += events;
        }
        Some(step)
    }
}
