//! The hub knows all watchers, and the revision up to which changes are published.
//!
//! To publish a change, the hub finds its watchers in an interval index. It puts the position of the change in the
//! shared batch into the mailbox of each stream. It encodes nothing and does not wait for streams. A watcher is
//! *synced* while the hub delivers to it, and *unsynced* while its stream reads the history for it. A watcher becomes
//! synced under the hub's lock, at a revision boundary:
//!
//! ```text
//! history   ... 40 41 42 43 44 45        revision() = 45, what a reader can see
//! published ... 40 41 42 43              the notifier is behind for a moment
//! watcher read through 45: next = 46 > 43, so it is synced with live_from = 46, and 44 and 45 are not repeated
//! watcher read through 42: next = 43, so it goes on reading
//! ```

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use forebay_proto::KeyRange;
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::{
    history::History,
    interval::{GroupId, IntervalIndex, Span},
    mailbox::{Mailbox, MailboxItem, PostOutcome, ProgressScope},
    quiet_revisions::QuietRevisions,
    slab::Slab,
};
use crate::{
    batch::{Batch, Change},
    record::Version,
};

/// Bits for the kinds of events that a watcher wants, and for the kind of a change.
pub(super) mod kind {
    pub(in crate::watch) const PUT: u8 = 1;
    pub(in crate::watch) const DELETE: u8 = 2;
}

pub(super) fn kind_of(version: &Version) -> u8 {
    if version.is_tombstone() { kind::DELETE } else { kind::PUT }
}

/// Returns true if two changes may follow each other in the delete of a range.
fn continues_delete(Change { version: one, .. }: &Change, Change { version: next, .. }: &Change) -> bool {
    one.is_tombstone() && next.is_tombstone() && one.key() <= next.key()
}

/// A delete of at least this many keys is large.
const LARGE_DELETE: usize = 256;

/// `live_from` of an unsynced watcher. No revision is that high.
const UNSYNCED: i64 = i64::MAX;

/// A handle for a hub. Clones share the same hub.
#[derive(Clone)]
pub struct Hub {
    pub(super) shared: Arc<SharedHub>,
}

pub(super) struct SharedHub {
    pub(super) history: Arc<dyn History>,
    /// A response of at least this size is split, if its watcher asked for fragments.
    pub(super) fragment_bytes: usize,
    pub(super) events: AtomicU64,
    /// Deliveries that no stream has handled yet. It may be negative for a moment, if a stream is faster than the
    /// notifier.
    pub(super) pending: AtomicI64,
    /// The number of purges. A stream that was opened in an earlier epoch has to end.
    epoch: AtomicU64,
    pub(super) state: Mutex<HubState>,
}

/// The state that the hub's lock protects.
pub(super) struct HubState {
    index: IntervalIndex<Group>,
    entries: Slab<WatcherEntry>,
    /// The synced watchers' mailboxes contain every revision up to this one.
    published: i64,
    /// The compacted revision that is sent to the watchers that the last purge ended.
    purged_at: i64,
    streams: usize,
    /// The number of watchers that [lag](WatcherEntry::is_lagging).
    unsynced: usize,
    /// Watchers that compaction has ended, but that the client has not cancelled.
    ended: usize,
    waiting: Vec<ProgressNotice>,
    /// A reused buffer: the groups that the current changes touch.
    touched: Vec<TouchedGroup>,
}

/// All watchers of one range.
struct Group {
    entries: SmallVec<u32, 4>,
    /// The index of this group in `HubState::touched` during a delivery.
    touched: u32,
    /// Boxed, because few groups ever have one.
    quiet: Option<Box<QuietRevisions>>,
}

impl Default for Group {
    fn default() -> Group {
        Group { entries: SmallVec::new(), touched: UNTOUCHED, quiet: None }
    }
}

const UNTOUCHED: u32 = u32::MAX;

struct TouchedGroup {
    group: GroupId,
    start: u32,
    end: u32,
    bytes: u32,
    kinds: u8,
}

/// The hub's record of a watcher.
struct WatcherEntry {
    /// The first revision to deliver.
    live_from: i64,
    mailbox: Arc<Mailbox>,
    /// The watcher's handle in its stream.
    watcher: u32,
    group: GroupId,
    /// The index of the watcher in its group.
    position: u32,
    wants: u8,
    /// False if a feed delivers all its events. It then never becomes synced, although it does not lag.
    is_mirrored: bool,
}

/// A progress notice that waits until its revision is published.
struct ProgressNotice {
    revision: i64,
    mailbox: Arc<Mailbox>,
    scope: ProgressScope,
}

/// Values for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HubStats {
    /// Open streams.
    pub streams: usize,
    /// Watchers on these streams, including those that compaction has ended and the client has not cancelled.
    pub watchers: usize,
    /// Watchers that read the history, because they are too slow or have not caught up yet.
    pub unsynced: usize,
    /// Deliveries that no stream has handled yet. One delivery is the content of one response to one watcher.
    pub pending: u64,
    /// Events written since the hub was created.
    pub events: u64,
}

/// The size that etcd's gRPC server allows in addition to `--max-request-bytes`.
const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;

impl Hub {
    /// Creates a hub for a history. The current content of the history counts as published.
    ///
    /// `max_request_bytes` is the server's flag. Responses are fragmented at this size plus 512 KiB.
    pub fn new(history: Arc<dyn History>, max_request_bytes: usize) -> Hub {
        let state = HubState {
            index: IntervalIndex::new(),
            entries: Slab::new(),
            published: history.revision(),
            purged_at: 0,
            streams: 0,
            unsynced: 0,
            ended: 0,
            waiting: Vec::new(),
            touched: Vec::new(),
        };
        let shared = SharedHub {
            history,
            fragment_bytes: max_request_bytes + GRPC_OVERHEAD_BYTES,
            events: AtomicU64::new(0),
            pending: AtomicI64::new(0),
            epoch: AtomicU64::new(0),
            state: Mutex::new(state),
        };
        Hub { shared: Arc::new(shared) }
    }

    /// Delivers a batch to the watchers, with one response for each revision. Readers must already see the batch. There
    /// must be only one notifier, which publishes in the order of revisions. Already published revisions are skipped,
    /// so the notifier may repeat batches after [`Hub::resync`].
    pub fn publish(&self, batch: &Arc<Batch>) {
        self.publish_by(batch, |a, b| revision_of(a) == revision_of(b));
    }

    /// Does the same as [`Hub::publish`], but puts all revisions of the batch into one response. Used if the batch is
    /// one response of an upstream, which joins revisions for watchers that are behind.
    pub fn publish_together(&self, batch: &Arc<Batch>) {
        self.publish_by(batch, |_, _| true);
    }

    /// `belongs` returns true if a change goes into the same response as the previous one.
    fn publish_by(&self, batch: &Arc<Batch>, belongs: impl Fn(&Change, &Change) -> bool) {
        let visible = self.shared.history.revision();
        assert!(batch.last() <= visible, "a batch is visible in the history before it is published");
        let mut wakes = Vec::new();
        let mut pending = 0;
        {
            let mut state = self.shared.state.lock();
            let from = batch.changes.len() - batch.since(state.published + 1).len();
            let mut start = from;
            for changes in batch.changes[from..].chunk_by(belongs) {
                pending += state.deliver(batch, start, changes, &mut wakes);
                start += changes.len();
            }
            state.advance(batch.last(), &mut wakes);
        }
        self.shared.pending.fetch_add(pending, Ordering::Relaxed);
        wakes.iter().for_each(|mailbox| mailbox.wake());
    }

    /// Records that there are no more changes up to `revision`. A mirror calls it when its upstream reports progress.
    pub fn advance(&self, revision: i64) {
        let mut wakes = Vec::new();
        self.shared.state.lock().advance(revision, &mut wakes);
        wakes.iter().for_each(|mailbox| mailbox.wake());
    }

    /// Call it after the history was replaced, by a leader's snapshot or a new list of a mirror. Every watcher then
    /// continues from its next revision by reading the history. If the history begins later, the watcher ends as
    /// compacted or needs a feed.
    pub fn resync(&self) {
        let mut wakes = Vec::new();
        {
            let mut state = self.shared.state.lock();
            let HubState { entries, published, unsynced, .. } = &mut *state;
            for (_, entry) in entries.iter_mut().filter(|(_, entry)| entry.live_from != UNSYNCED) {
                let next = entry.live_from.max(*published + 1);
                entry.lag(next, &mut wakes);
                *unsynced += 1;
            }
            state.advance(self.shared.history.revision(), &mut wakes);
        }
        wakes.iter().for_each(|mailbox| mailbox.wake());
    }

    /// Replaces the history with one that does not continue it, and may be at a lower revision. `replace` does the
    /// replacement, and returns the revision at which every watcher ends as compacted. Then its stream ends too,
    /// because the client knows revisions of the old history.
    pub fn purge(&self, replace: impl FnOnce() -> i64) {
        let mut wakes = Vec::new();
        {
            let mut state = self.shared.state.lock();
            // Raise the epoch before the new history is visible. So a stream that has read the new history notices the
            // purge.
            self.shared.epoch.fetch_add(1, Ordering::SeqCst);
            state.purged_at = replace().max(1);
            state.published = self.shared.history.revision();
            state.waiting.clear();
            let HubState { entries, unsynced, .. } = &mut *state;
            for (_, entry) in entries.iter_mut() {
                entry.live_from = UNSYNCED;
                if entry.mailbox.mark_awake() == PostOutcome::Wake {
                    wakes.push(entry.mailbox.clone());
                }
            }
            *unsynced = entries.iter().filter(|(_, entry)| entry.is_lagging()).count();
        }
        wakes.iter().for_each(|mailbox| mailbox.wake());
    }

    /// The revision up to which all changes are delivered.
    pub fn published(&self) -> i64 {
        self.shared.state.lock().published
    }

    /// The clients that have unsynced watchers.
    pub fn slow_clients(&self) -> BTreeSet<SocketAddr> {
        let state = self.shared.state.lock();
        let unsynced = state.entries.iter().filter(|(_, entry)| entry.is_lagging()).take(state.unsynced);
        unsynced.filter_map(|(_, entry)| entry.mailbox.client.get().copied()).collect()
    }

    /// The current values for metrics.
    pub fn stats(&self) -> HubStats {
        let state = self.shared.state.lock();
        HubStats {
            streams: state.streams,
            watchers: state.entries.len() + state.ended,
            unsynced: state.unsynced,
            pending: self.shared.pending.load(Ordering::Relaxed).max(0) as u64,
            events: self.shared.events.load(Ordering::Relaxed),
        }
    }
}

/// The requested start of a new watcher.
pub(super) struct RequestedStart {
    /// The first revision that the client asked for; 0 means new changes only.
    pub(super) revision: i64,
    /// A revision that the store has reached, even if the history does not show it yet.
    pub(super) known: i64,
}

/// The result of registering a watcher.
pub(super) struct WatcherStart {
    /// The watcher's handle in the hub.
    pub(super) entry: u32,
    pub(super) span: Span,
    /// The store's revision at creation.
    pub(super) revision: i64,
    /// Set if the hub does not deliver to the watcher yet: the stream must read the history or use a feed from this
    /// revision on.
    pub(super) catch_up_from: Option<i64>,
}

impl SharedHub {
    /// The number of purges.
    pub(super) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::SeqCst)
    }

    /// Registers a watcher. If `mirrored` is false, the hub delivers nothing to it, because a feed does.
    pub(super) fn join(
        &self,
        range: &KeyRange,
        start: &RequestedStart,
        wants: u8,
        mailbox: &Arc<Mailbox>,
        watcher: u32,
        mirrored: bool,
    ) -> WatcherStart {
        let mut state = self.state.lock();
        // Read the revision under the lock, so that no later revision is published before the watcher is registered.
        let revision = self.history.revision().max(start.known);
        let next = if start.revision == 0 { revision + 1 } else { start.revision.min(UNSYNCED - 1) };
        let catch_up_from = (!mirrored || next <= state.published).then_some(next);
        let group = state.index.group(range);
        let live_from = if catch_up_from.is_some() { UNSYNCED } else { next };
        state.unsynced += usize::from(mirrored && catch_up_from.is_some());
        let position = narrow(state.index.get(group).entries.len());
        let mailbox = mailbox.clone();
        mailbox.joined();
        let entry = WatcherEntry { live_from, mailbox, watcher, group, position, wants, is_mirrored: mirrored };
        let entry = state.entries.insert(entry);
        state.index.get_mut(group).entries.push(entry);
        WatcherStart { entry, span: state.index.span(group).clone(), revision, catch_up_from }
    }

    /// Requests a progress notice at the current revision, or at `known` if this is higher. The notice is sent when
    /// this revision is published. Returns false if the revision is below `from`.
    pub(super) fn request_progress(&self, mailbox: &Arc<Mailbox>, scope: ProgressScope, known: i64, from: i64) -> bool {
        let mut state = self.state.lock();
        let revision = self.history.revision().max(known);
        if revision < from {
            return false;
        }
        state.notify(revision, mailbox, scope);
        true
    }

    /// Requests a notice for the time when a revision is published.
    pub(super) fn notify_at(&self, revision: i64, mailbox: &Arc<Mailbox>, scope: ProgressScope) {
        self.state.lock().notify(revision, mailbox, scope);
    }
}

impl TouchedGroup {
    /// Adds these changes to the earlier ones of their group. `position` is the group's place in `touched`.
    fn add_to(self, touched: &mut Vec<TouchedGroup>, position: &mut u32) {
        if *position == UNTOUCHED {
            *position = narrow(touched.len());
            return touched.push(self);
        }
        let run = &mut touched[*position as usize];
        (run.end, run.bytes, run.kinds) = (self.end, run.bytes.saturating_add(self.bytes), run.kinds | self.kinds);
    }
}

impl HubState {
    /// Puts some changes of the batch, which begin at index `start`, into the mailboxes of their watchers. They are one
    /// revision, or several that go into one response. Returns the number of deliveries.
    fn deliver(&mut self, batch: &Arc<Batch>, start: usize, changes: &[Change], wakes: &mut Vec<Arc<Mailbox>>) -> i64 {
        let mut at = start;
        for part in changes.chunk_by(continues_delete) {
            match part.len() >= LARGE_DELETE.max(self.index.groups()) {
                true => self.touch_by_group(at, part),
                false => self.touch_by_change(at, part),
            }
            at += part.len();
        }
        let HubState { index, entries, touched, unsynced, .. } = self;
        let (first, last) = (revision_of(&changes[0]), revision_of(&changes[changes.len() - 1]));
        let mut delivered = 0;
        for run in touched.drain(..) {
            let group = index.get_mut(run.group);
            group.touched = UNTOUCHED;
            for &handle in &group.entries {
                let entry = &mut entries[handle];
                if last < entry.live_from || run.kinds & entry.wants == 0 {
                    continue;
                }
                let (mut start, end, bytes) = (run.start, run.end, run.bytes);
                if first < entry.live_from {
                    // The watcher starts in the middle of revisions that are sent together.
                    start = start.max(narrow(batch.changes.len() - batch.since(entry.live_from).len()));
                    if start >= end {
                        continue;
                    }
                }
                let item = MailboxItem::Changes { watcher: entry.watcher, start, end, bytes, batch: batch.clone() };
                match entry.mailbox.post(item) {
                    PostOutcome::Queued => delivered += 1,
                    PostOutcome::Wake => {
                        delivered += 1;
                        wakes.push(entry.mailbox.clone());
                    }
                    PostOutcome::Full => {
                        entry.lag(revision_of(&batch.changes[start as usize]), wakes);
                        *unsynced += 1;
                    }
                }
            }
        }
        delivered
    }

    /// Fills `touched` by searching the groups of each change.
    fn touch_by_change(&mut self, start: usize, changes: &[Change]) {
        let HubState { index, touched, .. } = self;
        for (at, change) in (narrow(start)..).zip(changes) {
            let bytes = u32::try_from(change.event_len(true)).unwrap_or(u32::MAX);
            let kinds = kind_of(&change.version);
            index.stab(change.version.key(), |id, group| {
                TouchedGroup { group: id, start: at, end: at + 1, bytes, kinds }.add_to(touched, &mut group.touched);
            });
        }
    }

    /// Fills `touched` by searching the changes of each group, in the delete of a range. The other way would take keys
    /// times overlapping groups, and the writer would send no heartbeats meanwhile.
    fn touch_by_group(&mut self, start: usize, changes: &[Change]) {
        let mut bytes_before = vec![0];
        changes
            .iter()
            .for_each(|change| bytes_before.push(bytes_before[bytes_before.len() - 1] + change.event_len(true)));
        let runs = self.index.spans().map(|(group, span)| (group, span.within(changes, |change| change.version.key())));
        for (group, run) in runs.filter(|(_, run)| !run.is_empty()).collect::<Vec<_>>() {
            let bytes = u32::try_from(bytes_before[run.end] - bytes_before[run.start]).unwrap_or(u32::MAX);
            let (start, end) = (narrow(start + run.start), narrow(start + run.end));
            TouchedGroup { group, start, end, bytes, kinds: kind::DELETE }
                .add_to(&mut self.touched, &mut self.index.get_mut(group).touched);
        }
    }

    /// Sends a notice when a revision is published.
    fn notify(&mut self, revision: i64, mailbox: &Arc<Mailbox>, scope: ProgressScope) {
        if revision <= self.published {
            // No wake-up is needed, because the owner of the stream calls this and will poll next.
            mailbox.post_progress(scope, revision);
        } else {
            self.waiting.push(ProgressNotice { revision, mailbox: mailbox.clone(), scope });
        }
    }

    /// Records that the mailboxes contain everything up to `revision`. Sends the notices that have waited for it.
    fn advance(&mut self, revision: i64, wakes: &mut Vec<Arc<Mailbox>>) {
        self.published = self.published.max(revision);
        let due = self.waiting.extract_if(.., |notice| notice.revision <= self.published);
        for ProgressNotice { revision, mailbox, scope } in due {
            if mailbox.post_progress(scope, revision) == PostOutcome::Wake {
                wakes.push(mailbox);
            }
        }
    }

    /// Records that the range of a watcher has no change in these revisions.
    pub(super) fn add_quiet(&mut self, entry: u32, epoch: u64, revisions: Range<i64>) {
        self.index.get_mut(self.entries[entry].group).quiet.get_or_insert_default().add(epoch, revisions);
    }

    /// The first revision from `next` on in which the range of a watcher may have a change.
    pub(super) fn skip_quiet(&self, entry: u32, epoch: u64, next: i64) -> i64 {
        self.index.get(self.entries[entry].group).quiet.as_ref().map_or(next, |quiet| quiet.skip(epoch, next))
    }

    /// Makes an unsynced watcher synced, if it has read all published revisions. `next` is its next revision.
    pub(super) fn splice(&mut self, entry: u32, next: i64) -> bool {
        let entry = &mut self.entries[entry];
        assert_eq!(entry.live_from, UNSYNCED, "only an unsynced watcher is spliced");
        if next <= self.published {
            return false;
        }
        entry.live_from = next;
        self.unsynced -= 1;
        true
    }

    /// The compacted revision for the watchers that the last purge ended.
    pub(super) fn purged_at(&self) -> i64 {
        self.purged_at
    }

    /// Removes a watcher. The hub delivers nothing to it afterwards.
    pub(super) fn leave(&mut self, handle: u32) {
        let entry @ WatcherEntry { group, position, .. } = self.entries.remove(handle);
        self.unsynced -= usize::from(entry.is_lagging());
        let entries = &mut self.index.get_mut(group).entries;
        entries.swap_remove(position as usize);
        match entries.get(position as usize) {
            Some(&moved) => self.entries[moved].position = position,
            None if entries.is_empty() => {
                self.index.remove(group);
            }
            None => {}
        }
    }

    /// Removes a watcher that compaction has ended. Its stream keeps the watch id.
    pub(super) fn end(&mut self, handle: u32) {
        self.leave(handle);
        self.ended += 1;
    }

    /// Records that the client has cancelled a watcher that compaction had ended.
    pub(super) fn forget_ended(&mut self) {
        self.ended -= 1;
    }

    pub(super) fn open_stream(&mut self) {
        self.streams += 1;
    }

    pub(super) fn close_stream(&mut self) {
        self.streams -= 1;
    }
}

impl WatcherEntry {
    /// Returns true if the watcher is unsynced, and should become synced.
    fn is_lagging(&self) -> bool {
        self.is_mirrored && self.live_from == UNSYNCED
    }

    fn lag(&mut self, next: i64, wakes: &mut Vec<Arc<Mailbox>>) {
        self.live_from = UNSYNCED;
        if self.mailbox.lag(self.watcher, next) == PostOutcome::Wake {
            wakes.push(self.mailbox.clone());
        }
    }
}

fn revision_of(change: &Change) -> i64 {
    change.version.mod_revision()
}

fn narrow(number: usize) -> u32 {
    u32::try_from(number).expect("a batch and a group have fewer than 2^32 entries")
}
