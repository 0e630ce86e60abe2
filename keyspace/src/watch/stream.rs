//! A watch stream: its watchers, and the order in which it writes messages.
//!
//! The order of [`WatchStream::poll`] gives the client its guarantees. It writes the pieces of a long response first,
//! then replies to requests, then deliveries of the hub, then what lagging watchers read from the history. So a
//! watcher's created message comes before its events, and its deliveries come before the events that it reads from the
//! history.

mod delivery;
mod long_message;
mod watcher;

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use forebay_proto::etcdserverpb::WatchCreateRequest;
use forebay_proto::etcdserverpb::watch_create_request::FilterType;
use forebay_proto::{Error, KeyRange};

use self::watcher::{PeriodicProgress, SyncState, Watcher};
use super::{
    catch_up::ScanCount,
    encode::HeaderBase,
    feed::{FeedCommand, FeedId, FeedItem, Feeds},
    hub::{Hub, RequestedStart, SharedHub, kind},
    long_response::LongStep,
    mailbox::{Mailbox, MailboxItem, ProgressScope, Waker, deliveries, purge},
    outbox::{Outbox, WatcherOptions, WatcherReply},
    slab::Slab,
};

/// The watch ID of messages that belong to no single watcher.
pub(super) const NO_WATCHER: i64 = -1;

/// Maximum number of unsent replies before the caller should stop reading requests. See
/// [`WatchStream::accepts_requests`].
const UNSENT_REPLIES_MAX: usize = 64;

/// The most queued items that are visited for each cancelled watcher. Longer queues are purged of several watchers at
/// once, and their items are skipped until then.
const PURGED_PER_CANCEL: usize = 256;

/// One call of [`WatchStream::poll`] stops after this number of changes in the history or in a long response, or of
/// watchers that are checked for progress notices. So a stream does not occupy the thread for long.
const POLL_CHANGES_MAX: usize = 16 * 1024;

/// The result of [`WatchStream::poll`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamPoll {
    /// Complete gRPC messages were added to the buffer. Poll again when they are sent.
    Wrote {
        /// Number of messages.
        messages: usize,
        /// Number of events in them.
        events: usize,
    },
    /// The next message is long or has cold values, and needs this many bytes. Reserve memory, then see
    /// [`WatchStream::allow_long`].
    Long(usize),
    /// Nothing was written yet, but there is more to do. Let other tasks run, then poll again. The memory that was
    /// reserved for a long message stays in use.
    Yield,
    /// There is nothing to write. The waker will be called when there is.
    Idle,
    /// The store was replaced, and all watchers were ended as compacted. End the stream with a status that makes the
    /// client reconnect (UNAVAILABLE).
    Over,
}

/// The way in which the watchers of a stream read revisions from before their creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryAccess {
    Free,
    /// In small slices.
    Paced,
    /// Not at the moment.
    Paused,
}

/// The watch stream of one client. Dropping it removes its watchers.
///
/// The caller passes requests to the stream, and polls it after every call with `&mut self` and after every call of the
/// waker, until the result is [`StreamPoll::Idle`]. After each poll and each request, the caller also carries out the
/// commands of [`WatchStream::take_feed_command`].
pub struct WatchStream {
    shared: Arc<SharedHub>,
    mailbox: Arc<Mailbox>,
    watchers: Slab<Watcher>,
    ids: HashMap<i64, u32>,
    /// The lowest watch ID that the server has not assigned yet. IDs that the client has chosen are skipped.
    next_id: i64,
    replies: VecDeque<WatcherReply>,
    /// Number of replies to progress requests that are still in the mailbox.
    progress_due: usize,
    taken: VecDeque<MailboxItem>,
    /// Unsynced watchers, in the order in which they read the history.
    reading: VecDeque<u32>,
    /// Number of watchers that read before the mailbox is checked again.
    reads_left: usize,
    past: HistoryAccess,
    /// Watchers that wait because [`HistoryAccess::Paused`] was set.
    paused: VecDeque<u32>,
    /// See [`WatchStream::take_history_bytes`].
    past_bytes: usize,
    /// Boxed, because few streams ever have one.
    feeds: Option<Box<Feeds>>,
    outbox: Outbox,
    /// See [`WatchStream::record_revision`].
    known: i64,
    /// See [`Hub::purge`].
    epoch: u64,
    is_over: bool,
}

impl Hub {
    /// Opens a stream. When an idle stream has something to send, `waker` is called. No lock is held during this call.
    pub fn open(&self, waker: Waker) -> WatchStream {
        let mut state = self.shared.state.lock();
        state.open_stream();
        WatchStream::new(self.shared.clone(), waker, self.shared.epoch())
    }
}

impl WatchStream {
    /// Records the client's address for [`Hub::slow_clients`].
    pub fn set_client(&self, address: SocketAddr) {
        self.mailbox.client.get_or_init(|| address);
    }

    fn new(shared: Arc<SharedHub>, waker: Waker, epoch: u64) -> WatchStream {
        let outbox = Outbox::new(shared.fragment_bytes);
        WatchStream {
            shared,
            mailbox: Arc::new(Mailbox::new(waker)),
            watchers: Slab::new(),
            ids: HashMap::new(),
            next_id: 0,
            replies: VecDeque::new(),
            progress_due: 0,
            taken: VecDeque::new(),
            reading: VecDeque::new(),
            reads_left: 0,
            past: HistoryAccess::Free,
            paused: VecDeque::new(),
            past_bytes: 0,
            feeds: None,
            outbox,
            known: 0,
            epoch,
            is_over: false,
        }
    }

    /// Records a revision that the store has reached, even if the history does not show it yet. New watchers without a
    /// start revision begin after it. Later replies and progress notices have at least this revision.
    pub fn record_revision(&mut self, revision: i64) {
        self.known = self.known.max(revision);
    }

    /// The highest known revision of the store.
    fn current(&self) -> i64 {
        self.shared.history.revision().max(self.known)
    }

    /// Creates a watcher and returns its watch ID. If the request is invalid, the reply contains the reason. Check the
    /// permission first, see [`WatchStream::refuse`].
    pub fn create(&mut self, request: &WatchCreateRequest) -> Option<i64> {
        self.join(request, true)
    }

    /// Does the same as [`WatchStream::create`] for a range that the history does not contain. A feed delivers all its
    /// events.
    pub fn create_unmirrored(&mut self, request: &WatchCreateRequest) -> Option<i64> {
        self.join(request, false)
    }

    /// Creates a watcher, and ends it as compacted at revision 1, which every history has.
    pub fn create_compacted(&mut self, request: &WatchCreateRequest) -> Option<i64> {
        let id = self.create(request)?;
        self.end(self.ids[&id], 1);
        Some(id)
    }

    fn join(&mut self, request: &WatchCreateRequest, mirrored: bool) -> Option<i64> {
        self.note_purge();
        if self.is_over {
            return None;
        }
        // The checks are in etcd's order, because the first one that fails decides the reason.
        if request.start_revision < 0 {
            self.refuse(Error::Compacted.message());
            return None;
        }
        let range = KeyRange::watched(request);
        if range.is_empty() {
            self.refuse("mvcc: watcher range is empty");
            return None;
        }
        let Some(id) = self.take_id(request.watch_id) else {
            self.refuse("mvcc: duplicate watch ID provided on the WatchStream");
            return None;
        };
        let mut wants = kind::PUT | kind::DELETE;
        for filter in &request.filters {
            match FilterType::try_from(*filter) {
                Ok(FilterType::Noput) => wants &= !kind::PUT,
                Ok(FilterType::Nodelete) => wants &= !kind::DELETE,
                Err(_) => {}
            }
        }
        let watchers = &mut self.watchers;
        let handle = watchers.vacant();
        let start = RequestedStart { revision: request.start_revision, known: self.known };
        let joined = self.shared.join(&range, &start, wants, &self.mailbox, handle, mirrored);
        let entry = joined.entry;
        let sync = match joined.catch_up_from {
            None => SyncState::Synced(entry),
            Some(next) if mirrored => SyncState::Unsynced { entry, next },
            Some(next) => SyncState::Fed { entry, next, lasting: true },
        };
        let watcher = Watcher {
            target: WatcherOptions { id, prev_kv: request.prev_kv, fragment: request.fragment },
            span: joined.span,
            wants,
            sync,
            start_revision: request.start_revision,
            created_at: joined.revision,
            has_long_past: false,
            periodic_progress: if request.progress_notify { PeriodicProgress::Quiet } else { PeriodicProgress::Off },
            scanned: ScanCount::default(),
            partial: None,
        };
        match sync {
            SyncState::Unsynced { .. } => self.reading.push_back(handle),
            SyncState::Fed { next, lasting, .. } => {
                self.feeds.get_or_insert_default().begin(handle, watcher.feed_request(next), lasting);
            }
            SyncState::Synced(_) | SyncState::Ended => {}
        }
        assert_eq!(watchers.insert(watcher), handle, "the next handle of a slab is the one it announced");
        self.ids.insert(id, handle);
        self.replies.push_back(WatcherReply::Created { id, revision: joined.revision });
        Some(id)
    }

    /// Refuses a create request, with one message that is both created and cancelled and contains the reason.
    pub fn refuse(&mut self, reason: impl Into<Box<str>>) {
        let revision = self.current();
        self.replies.push_back(WatcherReply::Refused { revision, reason: reason.into() });
    }

    pub fn has_watcher(&self, id: i64) -> bool {
        self.ids.contains_key(&id)
    }

    /// Cancels a watcher. There is no reply for an unknown ID.
    pub fn cancel(&mut self, id: i64) {
        let Some(handle) = self.ids.remove(&id) else { return };
        let watcher = self.watchers.retire(handle);
        let had_lasting_feed = matches!(watcher.sync, SyncState::Fed { lasting: true, .. });
        match watcher.sync.entry() {
            Some(entry) => self.shared.state.lock().leave(entry),
            None => self.shared.state.lock().forget_ended(),
        }
        self.end_feed(handle);
        let queued = self.mailbox.left() + self.taken.len() + self.reading.len() + self.paused.len();
        if queued <= self.watchers.retired() * PURGED_PER_CANCEL {
            self.purge_cancelled();
        }
        if had_lasting_feed {
            self.release_stream_progress(i64::MAX);
        }
        let revision = self.current();
        self.replies.push_back(WatcherReply::Canceled { id, revision });
    }

    /// Removes cancelled watchers from all queues, so that new watchers can have their handles.
    fn purge_cancelled(&mut self) {
        let exists = |handle| self.watchers.contains(handle);
        let dropped = self.mailbox.purge(exists) + purge(&mut self.taken, exists, |_| ());
        self.shared.pending.fetch_sub(dropped as i64, Ordering::Relaxed);
        self.reading.retain(|handle| exists(*handle));
        self.paused.retain(|handle| exists(*handle));
        self.watchers.reuse_retired();
    }

    /// Requests a progress notice for the whole stream. The notice is sent only if every watcher is synced, and the
    /// store has reached the start revision of each.
    pub fn request_progress(&mut self) {
        // A watcher may already lag without this stream knowing it. `write_progress` checks this again.
        // The watchers are visited before the hub is locked, because writes wait for that lock.
        let Some(from) = self.watchers.iter().map(|(_, watcher)| watcher.synced_from()).max() else { return };
        let requested = self.shared.request_progress(&self.mailbox, ProgressScope::Stream, self.known, from);
        self.progress_due += usize::from(requested);
    }

    /// Requests the periodic progress notices. Call it at each interval. A watcher gets a notice if it asked for them,
    /// is synced, and got no event since the last call.
    pub fn tick_progress(&mut self) {
        for (handle, watcher) in self.watchers.iter_mut() {
            match watcher.periodic_progress {
                PeriodicProgress::Off | PeriodicProgress::Due => {}
                PeriodicProgress::Busy => watcher.periodic_progress = PeriodicProgress::Quiet,
                PeriodicProgress::Quiet => {
                    let from = watcher.synced_from();
                    if self.shared.request_progress(&self.mailbox, ProgressScope::Watcher(handle), self.known, from) {
                        watcher.periodic_progress = PeriodicProgress::Due;
                    }
                }
            }
        }
    }

    /// Sets how watchers read the past from now on. Other deliveries do not change.
    pub fn set_history_access(&mut self, past: HistoryAccess) {
        self.past = past;
        if past != HistoryAccess::Paused {
            self.reading.append(&mut self.paused);
        }
    }

    /// The approximate number of bytes of the past read since the last call; `None` if it is 0 and no watcher reads the
    /// history.
    pub fn take_history_bytes(&mut self) -> Option<usize> {
        let past = std::mem::take(&mut self.past_bytes);
        (past > 0 || !self.reading.is_empty() || !self.paused.is_empty()).then_some(past)
    }

    /// The highest revision for which a progress notice has waited. The owner should make lasting feeds report it soon.
    pub fn awaited_revision(&self) -> i64 {
        self.feeds.as_ref().map_or(0, |feeds| feeds.progress.awaited())
    }

    /// The next command about feeds, if any. There is none while a long message waits, because it may be the item that
    /// a feed has delivered.
    pub fn take_feed_command(&mut self) -> Option<FeedCommand> {
        if self.outbox.has_long_message() {
            return None;
        }
        self.feeds.as_mut()?.take_feed_command()
    }

    /// Returns true if there is a command about feeds.
    pub fn has_feed_commands(&self) -> bool {
        self.feeds.as_ref().is_some_and(|feeds| feeds.has_feed_commands())
    }

    /// Takes an item from a feed. A feed delivers one item after [`FeedCommand::Open`], and one after each
    /// [`FeedCommand::More`].
    pub fn feed(&mut self, feed_id: FeedId, fed: FeedItem) {
        if let Some(feeds) = &mut self.feeds {
            feeds.feed(feed_id, fed);
        }
    }

    /// Returns true if the caller should read more requests. A client that does not read its replies has to wait.
    pub fn accepts_requests(&self) -> bool {
        self.replies.len() + self.progress_due < UNSENT_REPLIES_MAX
    }

    /// Number of watchers, including those that compaction has ended.
    pub fn watchers(&self) -> usize {
        self.watchers.len()
    }

    /// Adds gRPC messages to `out`, until it has grown by `max_bytes` or there are no more messages. Messages are never
    /// cut, so the last one may exceed the limit.
    pub fn poll(&mut self, base: &HeaderBase, out: &mut BytesMut, max_bytes: usize) -> StreamPoll {
        let limit = out.len().saturating_add(max_bytes);
        let mut budget = POLL_CHANGES_MAX;
        let mut handled = 0;
        let polled = loop {
            if out.len() >= limit || budget == 0 {
                break StreamPoll::Yield;
            }
            match self.outbox.continue_long(base, out, &mut budget) {
                Some(LongStep::Wrote(_) | LongStep::Unfinished) => continue,
                Some(LongStep::NeedsMemory(bytes)) => break StreamPoll::Long(bytes),
                None => {}
            }
            self.note_purge();
            if let Some(reply) = self.replies.pop_front() {
                self.outbox.write_reply(&reply, base, out);
            } else if self.is_over {
                break StreamPoll::Over;
            } else if let Some(item) = self.taken.pop_front() {
                match item {
                    MailboxItem::Changes { .. } => {
                        handled += 1;
                        self.write_changes(&item, base, out);
                    }
                    MailboxItem::Progress { scope, revision } => {
                        let visited = if scope == ProgressScope::Stream { self.watchers.len() } else { 0 };
                        budget = budget.saturating_sub(visited);
                        self.write_progress(scope, revision, base, out);
                    }
                }
            } else if let Some((feed_id, fed)) = self.feeds.as_mut().and_then(|feeds| feeds.next_fed()) {
                self.write_fed(feed_id, fed, base, out);
            } else if self.reads_left > 0 && !self.reading.is_empty() {
                self.reads_left -= 1;
                let read = self.read_next(base, out);
                budget = budget.saturating_sub(read);
            } else if !self.take() && self.reading.is_empty() {
                break StreamPoll::Idle;
            }
        };
        self.shared.pending.fetch_sub(handled, Ordering::Relaxed);
        let (messages, events) = self.outbox.take_counts();
        if messages == 0 {
            return polled;
        }
        self.shared.events.fetch_add(events as u64, Ordering::Relaxed);
        // If the stream is over, the next call reports it.
        StreamPoll::Wrote { messages, events }
    }

    /// The ID of a new watcher; `None` if the client has chosen one that is in use.
    fn take_id(&mut self, requested: i64) -> Option<i64> {
        if requested != 0 {
            return (!self.ids.contains_key(&requested)).then_some(requested);
        }
        while self.ids.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Some(self.next_id - 1)
    }

    /// Ends a watcher as compacted.
    fn end(&mut self, handle: u32, compact_revision: i64) {
        self.end_with(handle, |id| WatcherReply::Compacted { id, compact_revision });
    }

    fn end_with(&mut self, handle: u32, reply: impl FnOnce(i64) -> WatcherReply) {
        let watcher = &mut self.watchers[handle];
        let Some(entry) = std::mem::replace(&mut watcher.sync, SyncState::Ended).entry() else { return };
        watcher.partial = None;
        self.shared.state.lock().end(entry);
        self.replies.push_back(reply(watcher.target.id));
        self.end_feed(handle);
    }

    fn end_feed(&mut self, handle: u32) {
        if let Some(feeds) = &mut self.feeds {
            feeds.end(handle);
        }
    }

    /// After a purge of the hub, drops everything that waits, and ends all watchers as compacted.
    fn note_purge(&mut self) {
        if self.epoch == self.shared.epoch() || self.is_over {
            return;
        }
        let compact_revision = self.shared.state.lock().purged_at();
        let handles: Vec<u32> = self.watchers.iter().map(|(handle, _)| handle).collect();
        handles.into_iter().for_each(|handle| self.end(handle, compact_revision));
        let dropped = self.mailbox.clear() + deliveries(&std::mem::take(&mut self.taken));
        self.shared.pending.fetch_sub(dropped as i64, Ordering::Relaxed);
        self.reading.clear();
        self.paused.clear();
        self.is_over = true;
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        {
            let mut state = self.shared.state.lock();
            for (_, watcher) in self.watchers.iter() {
                match watcher.sync.entry() {
                    Some(entry) => state.leave(entry),
                    None => state.forget_ended(),
                }
            }
            state.close_stream();
        }
        let dropped = self.mailbox.close() + deliveries(&self.taken);
        self.shared.pending.fetch_sub(dropped as i64, Ordering::Relaxed);
    }
}
