//! Writes the events of a stream's watchers: what the hub delivers, and what they read from the history and from feeds.

use std::collections::VecDeque;

use bytes::BytesMut;

use super::{
    HistoryAccess, NO_WATCHER, WatchStream,
    watcher::{PeriodicProgress, SyncState},
};
use crate::watch::{
    catch_up::{HistoryRead, ScanCount, bytes_max, read},
    encode::{Event, HeaderBase},
    event_queue::SHARED_CHANGES_MIN,
    feed::{FeedId, FeedItem},
    hub::kind,
    mailbox::{LaggingWatcher, MailboxItem, ProgressScope},
    outbox::{EventSource, LONG, PendingResponse, WatcherReply},
};

/// Maximum capacity of the queue that an idle stream keeps.
const TAKEN_KEPT: usize = 64;

/// A search of this many changes without an event is remembered for the other watchers of the range.
const QUIET_CHANGES_MIN: usize = 100;

impl WatchStream {
    /// Takes the items from the mailbox. Call it only when all items taken before are written.
    pub(super) fn take(&mut self) -> bool {
        let mut lagging = Vec::new();
        let found = self.mailbox.take(&mut self.taken, &mut lagging);
        for LaggingWatcher { watcher: handle, next } in lagging {
            let Some(watcher) = self.watchers.get_mut(handle) else { continue };
            let entry = match watcher.sync {
                SyncState::Synced(entry) => entry,
                // The watcher has ended while its entry was in the mailbox, because a value could not be read.
                SyncState::Ended => continue,
                SyncState::Unsynced { .. } | SyncState::Fed { .. } => {
                    unreachable!("only a synced watcher starts to lag")
                }
            };
            watcher.sync = SyncState::Unsynced { entry, next };
            self.reading.push_back(handle);
        }
        self.reads_left = self.reading.len();
        if !found {
            // Free memory, because most streams are idle most of the time.
            self.replies = VecDeque::new();
            if self.taken.capacity() > TAKEN_KEPT {
                self.taken = VecDeque::new();
            }
        }
        found
    }

    pub(super) fn write_changes(&mut self, item: &MailboxItem, base: &HeaderBase, out: &mut BytesMut) {
        let MailboxItem::Changes { watcher: handle, start, end, batch, bytes } = item else { return };
        let Some(watcher) = self.watchers.get_mut(*handle).filter(|watcher| watcher.sync != SyncState::Ended) else {
            return;
        };
        let filter = watcher.filter(|| self.shared.history.compacted());
        let (mut range, bytes) = (*start as usize..*end as usize, *bytes as usize);
        let revision = watcher.header_revision(batch.changes[range.end - 1].version.mod_revision());
        let is_shared = range.len() >= SHARED_CHANGES_MIN && bytes > LONG;
        let shared = is_shared.then(|| filter.share(batch, std::mem::take(&mut range)));
        let due = PendingResponse { to: watcher.target, revision, bytes, origin: EventSource::Hub, shared };
        if self.outbox.respond(due, filter.events(batch, range), base, out) {
            watcher.got_events();
        }
    }

    /// Writes a notice that everything up to `revision` was sent. First it checks that this is still true for all its
    /// watchers. Since the request, watchers may have been created, cancelled, or ended by compaction.
    pub(super) fn write_progress(
        &mut self,
        scope: ProgressScope,
        revision: i64,
        base: &HeaderBase,
        out: &mut BytesMut,
    ) {
        let (id, holds) = match scope {
            ProgressScope::Feed(handle) => {
                if let Some(feeds) = &mut self.feeds {
                    feeds.release(handle);
                }
                return;
            }
            ProgressScope::Stream => {
                self.progress_due -= 1;
                let all = self.watchers.iter().all(|(_, watcher)| watcher.is_complete_to(revision));
                (NO_WATCHER, all && self.watchers.len() > 0)
            }
            ProgressScope::Watcher(handle) => match self.watchers.get_mut(handle) {
                Some(watcher) if watcher.periodic_progress == PeriodicProgress::Due => {
                    watcher.periodic_progress = PeriodicProgress::Quiet;
                    (watcher.target.id, watcher.is_complete_to(revision))
                }
                _ => return,
            },
        };
        if !holds {
            return self.hold_progress(scope, revision);
        }
        if revision >= self.outbox.revision() {
            self.outbox.write_reply(&WatcherReply::Progress { id, revision }, base, out);
            return;
        }
        // Meanwhile a created message with a newer revision was sent, and a notice must not go back before it. So
        // request another notice, which will have that newer revision.
        match scope {
            ProgressScope::Stream => self.request_progress(),
            ProgressScope::Watcher(_) | ProgressScope::Feed(_) => {}
        }
    }

    /// Keeps a progress notice that only lasting feeds prevent. They learn of a revision later than the history.
    fn hold_progress(&mut self, scope: ProgressScope, revision: i64) {
        let Some(feeds) = &mut self.feeds else { return };
        let (has_watchers, mut watchers) = (self.watchers.len() > 0, self.watchers.iter());
        match scope {
            ProgressScope::Stream if has_watchers && watchers.all(|(_, watcher)| watcher.synced_from() <= revision) => {
                feeds.progress.hold_for_stream(revision);
            }
            ProgressScope::Watcher(handle) if self.watchers[handle].synced_from() <= revision => {
                feeds.progress.hold_for_watcher(handle, revision);
            }
            _ => {}
        }
    }

    /// Queues the progress notices that no longer wait, after the lasting feed of a watcher has moved on to `next`.
    fn release_progress(&mut self, handle: u32, next: i64) {
        let Some(feeds) = &mut self.feeds else { return };
        let watcher = &mut self.watchers[handle];
        if let Some(revision) = feeds.progress.take_for_watcher(handle, next)
            && watcher.periodic_progress == PeriodicProgress::Quiet
        {
            watcher.periodic_progress = PeriodicProgress::Due;
            self.taken.push_back(MailboxItem::Progress { scope: ProgressScope::Watcher(handle), revision });
        }
        self.release_stream_progress(next);
    }

    /// Queues the notices for the whole stream that are below `next`, and that all feeds have passed.
    pub(super) fn release_stream_progress(&mut self, next: i64) {
        let Some(feeds) = &mut self.feeds else { return };
        // Checks `next` first, so that most items do not scan the watchers.
        let has_passed = |revision| {
            let is_behind = |sync| matches!(sync, SyncState::Fed { next, .. } if next <= revision);
            revision < next && !self.watchers.iter().any(|(_, watcher)| is_behind(watcher.sync))
        };
        while let Some(revision) = feeds.progress.take_for_stream(has_passed, self.outbox.revision()) {
            self.progress_due += 1;
            self.taken.push_back(MailboxItem::Progress { scope: ProgressScope::Stream, revision });
        }
    }

    /// Reads one slice of the history for the next unsynced watcher. Returns the number of changes and keys read.
    pub(super) fn read_next(&mut self, base: &HeaderBase, out: &mut BytesMut) -> usize {
        let readers = self.reading.len();
        let handle = self.reading.pop_front().expect("a reader's turn comes while there are readers");
        let Some(watcher) = self.watchers.get_mut(handle) else { return 1 };
        let SyncState::Unsynced { entry, next } = watcher.sync else { unreachable!("only unsynced watchers read") };
        let is_past = next <= watcher.created_at;
        if is_past && self.past == HistoryAccess::Paused {
            self.paused.push_back(handle);
            return 0;
        }
        let bytes_max = bytes_max(readers, is_past, self.past == HistoryAccess::Paced);
        let (history, wide_keys) = (&*self.shared.history, watcher.scanned.wide_attempt());
        let compacted = history.compacted();
        // A start that is compacted must end the watcher, even if it has missed nothing.
        let is_kept = next >= history.retained().max(compacted);
        let partial = watcher.partial.take();
        let from = partial.as_ref().map_or(next, |partial| partial.next);
        let from = if is_kept { self.shared.state.lock().skip_quiet(entry, self.epoch, from) } else { from };
        let next = if partial.is_some() { next } else { from };
        let filter = watcher.filter(|| compacted);
        let mut slice = match read(history, from, partial.as_deref(), filter, bytes_max, wide_keys) {
            HistoryRead::Slice(slice) => slice,
            HistoryRead::Compacted(compact_revision) => {
                self.end(handle, compact_revision);
                return 1;
            }
            HistoryRead::Outside => {
                watcher.sync = SyncState::Fed { entry, next, lasting: false };
                self.feeds.get_or_insert_default().begin(handle, watcher.feed_request(next), false);
                return 1;
            }
        };
        if self.epoch != self.shared.epoch() {
            // The slice may come from the new history that has replaced the old one.
            return 1;
        }
        if slice.is_quiet() && slice.changes >= QUIET_CHANGES_MIN && watcher.wants == kind::PUT | kind::DELETE {
            self.shared.state.lock().add_quiet(entry, self.epoch, from..slice.next);
        }
        watcher.scanned.add(slice.changes);
        let work = slice.changes.max(1) + wide_keys.unwrap_or(0);
        // A mirror may not have reached the revision at which the watcher was created.
        if slice.may_wait(partial.as_deref()) && slice.next <= watcher.created_at.min(history.revision()) {
            let mut partial = partial.unwrap_or_default();
            partial.add(&slice, watcher.filter(|| slice.compacted));
            (watcher.sync, watcher.partial) = (SyncState::Unsynced { entry, next: partial.first() }, Some(partial));
            self.reading.push_back(handle);
            return work;
        }
        slice.complete(partial.map(|partial| *partial));
        watcher.has_long_past |= is_past && slice.has_most_revisions();
        let filter = watcher.filter(|| slice.compacted);
        let bytes = slice.bytes(filter);
        let due = PendingResponse {
            to: watcher.target,
            revision: watcher.header_revision(slice.next - 1),
            bytes,
            shared: slice.shared(filter),
            origin: EventSource::History(next),
        };
        if self.outbox.respond(due, slice.events(filter), base, out) {
            watcher.got_events();
        }
        if is_past {
            self.past_bytes += bytes;
        }
        let next = slice.next;
        if self.shared.state.lock().splice(entry, next) {
            (watcher.sync, watcher.scanned) = (SyncState::Synced(entry), ScanCount::default());
        } else {
            watcher.sync = SyncState::Unsynced { entry, next };
            self.reading.push_back(handle);
        }
        work
    }

    /// Writes an item from a feed. When the history contains the watcher's next revision, the watcher continues with
    /// the history.
    ///
    /// The upstream of the feed may be ahead of the history. Events are held back until the history has reached their
    /// revision. Otherwise later replies and progress notices would have lower revisions than these events.
    pub(super) fn write_fed(&mut self, feed_id: FeedId, fed: FeedItem, base: &HeaderBase, out: &mut BytesMut) {
        let handle = feed_id.watcher();
        let watcher = &mut self.watchers[handle];
        let SyncState::Fed { entry, next, lasting } = watcher.sync else { unreachable!("who is not fed has no feed") };
        let feeds = self.feeds.as_mut().expect("what was fed came through a feed");
        let current = self.shared.history.revision();
        let mut has_skipped = false;
        let next = match fed {
            FeedItem::Quiet => {
                feeds.stop_counting(handle);
                next
            }
            FeedItem::Compacted(compact_revision) => return self.end(handle, compact_revision),
            FeedItem::Progress(revision) => next.max(revision.saturating_add(1)),
            FeedItem::Events(events) if lasting && events.last() > current => {
                self.shared.notify_at(events.last(), &self.mailbox, ProgressScope::Feed(handle));
                feeds.hold(feed_id, FeedItem::Events(events));
                return;
            }
            FeedItem::Events(events) => {
                // Events at later revisions come from the history.
                let upto = events.last().min(current);
                has_skipped = upto < events.last();
                let (filter, prev_kv) = (watcher.filter(|| self.shared.history.compacted()), watcher.target.prev_kv);
                let shown = events.between(next, upto).iter().filter(|(version, _)| filter.is_watched(version));
                let shown = shown.map(|(version, prev)| Event { version, prev: prev.as_ref().filter(|_| prev_kv) });
                let bytes = shown.clone().map(|event| event.len()).sum();
                let (origin, revision) = (EventSource::Feed(feed_id), watcher.header_revision(upto));
                let due = PendingResponse { to: watcher.target, revision, bytes, origin, shared: None };
                if self.outbox.respond(due, shown, base, out) {
                    watcher.got_events();
                }
                next.max(upto + 1)
            }
        };
        // The history may have moved on since `current` was read, but the feed would not repeat skipped events.
        if lasting || (next < self.shared.history.retained() && !has_skipped) {
            watcher.sync = SyncState::Fed { entry, next, lasting };
            feeds.request_more(feed_id);
            self.release_progress(handle, next);
        } else {
            watcher.sync = SyncState::Unsynced { entry, next };
            feeds.end(handle);
            self.reading.push_back(handle);
        }
    }
}
