//! Writes the messages of a stream: replies without events, responses with events, and long responses in pieces.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::BytesMut;

use super::{
    encode::{Event, FRAME_HEAD, HeaderBase, MessageFrame, ResponseHead},
    feed::FeedId,
    hub::kind_of,
    interval::Span,
    stream::NO_WATCHER,
    values::OwnedEvent,
};
use crate::batch::Batch;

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
const LONG: usize = 16 << 10;

/// The result of [`Outbox::continue_long`].
pub(super) enum ContinueOutcome {
    /// There is no long response.
    Nothing,
    Wrote,
    /// The caller must first reserve this number of bytes.
    NeedsMemory(usize),
}

/// The writing side of a stream.
///
/// The revision in the headers of a stream never goes down. A response may have a lower revision than an earlier
/// message, for example a created message or a response to another watcher. It then gets the higher revision.
pub(super) struct Outbox {
    revision: i64,
    /// A response of at least this size is split for a watcher that wants fragments.
    fragment_bytes: usize,
    /// Boxed, because few streams ever have one.
    long: Option<Box<LongResponse>>,
    messages: usize,
    events: usize,
}

/// The unwritten rest of a long response. It holds its own references to the versions, because its watcher may be
/// cancelled before it is written. The cancellation is sent after the response.
struct LongResponse {
    id: i64,
    revision: i64,
    /// The size at which a piece ends.
    piece_bytes: usize,
    /// The most events in a piece, if the watcher accepts fragments.
    piece_events: Option<usize>,
    events: VecDeque<OwnedEvent>,
    /// The number of events in the piece for which memory was last requested.
    requested: usize,
    /// True if memory is reserved for that piece, and its values are loaded.
    is_allowed: bool,
    origin: EventSource,
    /// True after the first piece.
    has_begun: bool,
}

impl LongResponse {
    /// The number of events in the next piece, and the length of the piece.
    fn next(&self, base: &HeaderBase) -> (usize, usize) {
        // Counted as in etcd: the head of a piece that is not the last one, plus events while the sum stays below the
        // limit.
        let mut size =
            ResponseHead { watch_id: self.id, revision: self.revision, fragment: true, ..ResponseHead::default() }
                .len(base);
        let mut count = 0;
        for event in self.events.iter().take(self.piece_events.unwrap_or(usize::MAX)) {
            let larger = size + event.borrowed().len();
            if count > 0 && larger >= self.piece_bytes {
                break;
            }
            (size, count) = (larger, count + 1);
        }
        (count, size)
    }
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
        self.long.take().map(|long| match long.origin {
            EventSource::History(from) if !long.has_begun => (long.id, Some(from)),
            _ => (long.id, None),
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
        // The revision of a reply is not raised to the highest one sent so far. A client resumes from this revision, so
        // it must be the revision at which the reply was decided. It cannot be lower than earlier ones, because the
        // store's revision does not go down.
        self.revision = self.revision.max(head.revision);
        MessageFrame::begin(&head, base, out).finish(out);
        self.messages += 1;
    }

    /// Writes a response with these events. A long response is stored for [`Outbox::continue_long`] instead. Returns
    /// false if there are no events; then nothing is sent.
    pub(super) fn respond<'a>(
        &mut self,
        due: &PendingResponse,
        events: impl Iterator<Item = Event<'a>> + Clone,
        base: &HeaderBase,
        out: &mut BytesMut,
    ) -> bool {
        let PendingResponse { to, revision, bytes, origin } = due;
        let revision = (*revision).max(self.revision);
        let head = ResponseHead { watch_id: to.id, revision, ..ResponseHead::default() };
        if *bytes > LONG {
            return self.keep(&head, to.fragment, *origin, events, base);
        }
        let frame = MessageFrame::begin(&head, base, out);
        let mut count = 0;
        for event in events.clone() {
            if event.is_cold() {
                frame.take_back(out);
                return self.keep(&head, to.fragment, *origin, events, base);
            }
            event.write(out);
            count += 1;
        }
        if count == 0 {
            frame.take_back(out);
            return false;
        }
        frame.finish(out);
        self.revision = revision;
        self.messages += 1;
        self.events += count;
        true
    }

    fn keep<'a>(
        &mut self,
        head: &ResponseHead<'_>,
        fragment: bool,
        origin: EventSource,
        events: impl Iterator<Item = Event<'a>> + Clone,
        base: &HeaderBase,
    ) -> bool {
        let len = head.len(base) + events.clone().map(|event| event.len()).sum::<usize>();
        let events: VecDeque<_> = events.map(|event| OwnedEvent::of(&event)).collect();
        if events.is_empty() {
            return false;
        }
        self.revision = head.revision;
        let is_split = fragment && events.len() > 1 && len >= self.fragment_bytes;
        let piece_bytes = if is_split { self.fragment_bytes } else { usize::MAX };
        let long = LongResponse {
            id: head.watch_id,
            revision: head.revision,
            piece_bytes,
            piece_events: fragment.then_some(usize::MAX),
            events,
            requested: 0,
            is_allowed: false,
            origin,
            has_begun: false,
        };
        self.long = Some(Box::new(long));
        true
    }

    /// Returns true if a long response is not completely written.
    pub(super) fn has_long_message(&self) -> bool {
        self.long.is_some()
    }

    /// The feed that delivered the current long response.
    pub(super) fn long_message_feed(&self) -> Option<FeedId> {
        match self.long.as_ref()?.origin {
            EventSource::Feed(feed_id) => Some(feed_id),
            EventSource::Hub | EventSource::History(_) => None,
        }
    }

    /// Records that memory is reserved for the next piece of the long response. If the piece has cold values, returns
    /// its events, and the piece waits for [`Outbox::set_loaded`].
    pub(super) fn allow_long(&mut self) -> Option<Vec<OwnedEvent>> {
        let long = self.long.as_mut()?;
        let piece = long.events.range(..long.requested);
        long.is_allowed = !piece.clone().any(|event| event.borrowed().is_cold());
        (!long.is_allowed).then(|| piece.cloned().collect())
    }

    /// Halves the next pieces of the long response. Returns false if the piece cannot be divided.
    pub(super) fn halve_pieces(&mut self) -> bool {
        let Some(long) = self.long.as_mut().filter(|long| long.requested > 1) else { return false };
        long.piece_events = long.piece_events.map(|_| long.requested / 2);
        long.piece_events.is_some()
    }

    /// Takes back the events of [`Outbox::allow_long`], with their values.
    pub(super) fn set_loaded(&mut self, loaded: Vec<OwnedEvent>) {
        let Some(long) = &mut self.long else { return };
        (long.requested, long.is_allowed) = (loaded.len(), true);
        long.events.iter_mut().zip(loaded).for_each(|(event, loaded)| *event = loaded);
    }

    /// Writes the next piece of the long response, if there is one. No other message may be written between the pieces,
    /// because etcd's client joins them without checking the watch ID.
    pub(super) fn continue_long(&mut self, base: &HeaderBase, out: &mut BytesMut) -> ContinueOutcome {
        let Some(long) = &mut self.long else { return ContinueOutcome::Nothing };
        let (count, size) = long.next(base);
        if !std::mem::take(&mut long.is_allowed) {
            long.requested = count;
            // Loaded values are in memory beside their message.
            let cold_len: usize = long.events.range(..count).map(|event| event.borrowed().cold_len()).sum();
            return ContinueOutcome::NeedsMemory(size + cold_len);
        }
        // More events may fit by now, because a load leaves compacted values out. But they are not loaded.
        let count = std::mem::take(&mut long.requested);
        long.has_begun = true;
        let fragment = count < long.events.len();
        let head = ResponseHead { watch_id: long.id, revision: long.revision, fragment, ..ResponseHead::default() };
        out.reserve(size + FRAME_HEAD);
        let frame = MessageFrame::begin(&head, base, out);
        for event in long.events.drain(..count) {
            event.borrowed().write(out);
        }
        frame.finish(out);
        self.messages += 1;
        self.events += count;
        if !fragment {
            self.long = None;
        }
        ContinueOutcome::Wrote
    }
}

/// The events for one watcher among some changes of a batch. `prev_since` is the compacted revision if the watcher
/// wants `prev_kv`.
pub(super) fn events_of<'a>(
    batch: &'a Batch,
    range: Range<usize>,
    span: &Span,
    wants: u8,
    prev_since: Option<i64>,
) -> impl Iterator<Item = Event<'a>> + Clone {
    let watched = move |at: &usize| is_watched(batch, *at, span, wants);
    range.filter(watched).map(move |at| event_of(batch, at, prev_since))
}

pub(super) fn is_watched(batch: &Batch, at: usize, span: &Span, wants: u8) -> bool {
    let change = &batch.changes[at];
    kind_of(&change.version) & wants != 0 && span.contains(change.version.key())
}

pub(super) fn event_of(batch: &Batch, at: usize, prev_since: Option<i64>) -> Event<'_> {
    let version = &batch.changes[at].version;
    let prev = prev_since.and_then(|compacted| prev_index(batch, at, compacted));
    Event { version, prev: prev.and_then(|at| batch.changes[at].prev.as_ref()) }
}

/// The index of the change whose `prev` is the version that a read at `mod_revision - 1` would find. There is none if
/// that revision is compacted, or if the event creates the key.
fn prev_index(batch: &Batch, at: usize, compacted: i64) -> Option<usize> {
    let change = &batch.changes[at];
    let main = change.version.mod_revision();
    if main <= compacted || change.version.create_revision() == main {
        return None;
    }
    if change.prev.as_ref()?.mod_revision() < main {
        return Some(at);
    }
    // The key has changed before in the same revision. The first of these changes has replaced the version we need.
    let start = batch.changes.len() - batch.since(main).len();
    let first = batch.since(main).iter().position(|other| other.version.key() == change.version.key());
    first.map(|first| start + first)
}
