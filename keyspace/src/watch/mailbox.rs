//! The bounded queue between the hub and one stream.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::batch::Batch;

/// Maximum number of items that wait for a stream. When the queue is full, watchers read the history instead. With a
/// large value, a stream that pauses briefly does not need the history. A small value limits the memory of ten thousand
/// slow streams. (An item is three words, and shares its events with the history.)
pub(super) const PENDING_ITEMS_MAX: usize = 1024;

/// Number of items that may wait for each watcher of a stream. If a stream has many watchers on one range, each
/// revision adds one item for each of them. The queue then has room for this number of revisions.
const PENDING_ITEMS_PER_WATCHER: usize = 2;

/// Maximum number of bytes of events that wait for a stream. A single item may be larger.
pub(super) const PENDING_BYTES_MAX: usize = 1 << 20;

/// The same limit for the whole batches of these events, with the changes that the stream does not watch. It limits the
/// memory that a slow stream can hold after a compaction has removed the batches from the history.
pub(super) const PINNED_BYTES_MAX: usize = 8 << 20;

/// Called when an idle stream has something to send.
pub type Waker = Arc<dyn Fn() + Send + Sync>;

/// The recipient of a notice that a revision is published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProgressScope {
    /// Every watcher of the stream. This is the response to a progress request.
    Stream,
    /// One watcher, by its handle in the stream.
    Watcher(u32),
    /// The feed of a watcher, whose events are ahead of the published revision. Nothing is written to the client.
    Feed(u32),
}

/// An item of the queue. The stream must send the items in order.
#[derive(Debug)]
pub(super) enum MailboxItem {
    /// The changes `start..end` of the batch, which go into one response. The range may contain changes that the
    /// watcher does not watch. They are left out when the response is written.
    Changes { watcher: u32, start: u32, end: u32, bytes: u32, batch: Arc<Batch> },
    /// All events up to this revision are in the queue before this item.
    Progress { scope: ProgressScope, revision: i64 },
}

impl MailboxItem {
    fn bytes(&self) -> usize {
        match self {
            MailboxItem::Changes { bytes, .. } => *bytes as usize,
            MailboxItem::Progress { .. } => 0,
        }
    }

    /// The memory that this item keeps in use, and the `previous` one does not.
    fn pins_after(&self, previous: Option<&MailboxItem>) -> usize {
        match (self, previous) {
            (MailboxItem::Changes { batch, .. }, Some(MailboxItem::Changes { batch: same, .. }))
                if Arc::ptr_eq(batch, same) =>
            {
                0
            }
            (MailboxItem::Changes { batch, .. }, _) => batch.bytes as usize,
            (MailboxItem::Progress { .. }, _) => 0,
        }
    }
}

/// A watcher that does not fit into the queue any more, and the first revision that it did not get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LaggingWatcher {
    pub(super) watcher: u32,
    pub(super) next: i64,
}

/// The mailbox of one stream, shared by the stream and the hub. If both locks are needed, the hub's lock is taken
/// first.
pub(super) struct Mailbox {
    waker: Waker,
    queue: Mutex<Queue>,
    /// The address of the stream's client, if it is known.
    pub(super) client: OnceLock<SocketAddr>,
}

#[derive(Default)]
struct Queue {
    items: VecDeque<MailboxItem>,
    lagging: Vec<LaggingWatcher>,
    bytes: usize,
    /// The size of the batches of all items since the queue was empty.
    pinned_bytes: usize,
    watchers: usize,
    /// True from the first item after the stream was idle until it is idle again. No further wake-up is needed
    /// meanwhile.
    awake: bool,
    closed: bool,
}

/// The result of adding an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PostOutcome {
    /// The item was added, and the stream is already awake.
    Queued,
    /// The item was added, and the stream must be woken.
    Wake,
    /// The queue is full, so the watcher must read the history.
    Full,
}

impl Mailbox {
    pub(super) fn new(waker: Waker) -> Mailbox {
        Mailbox { waker, queue: Mutex::default(), client: OnceLock::new() }
    }

    /// Wakes the owner of the stream. Do not hold a lock during this call, because the owner may take locks.
    pub(super) fn wake(&self) {
        (self.waker)();
    }

    /// Adds changes for a watcher, unless the queue is full.
    pub(super) fn post(&self, item: MailboxItem) -> PostOutcome {
        let mut queue = self.queue.lock();
        let items_max = PENDING_ITEMS_MAX.max(queue.watchers * PENDING_ITEMS_PER_WATCHER);
        let bytes = queue.bytes + item.bytes();
        let pinned_bytes = queue.pinned_bytes + item.pins_after(queue.items.back());
        let is_large = bytes > PENDING_BYTES_MAX || pinned_bytes > PINNED_BYTES_MAX.max(queue.pinned_bytes);
        if queue.items.len() >= items_max || (is_large && !queue.items.is_empty()) {
            return PostOutcome::Full;
        }
        (queue.bytes, queue.pinned_bytes) = (bytes, pinned_bytes);
        queue.items.push_back(item);
        queue.mark_awake()
    }

    /// Adds a progress notice. No limit is needed, because a stream has a limited number of pending notices.
    pub(super) fn post_progress(&self, scope: ProgressScope, revision: i64) -> PostOutcome {
        let mut queue = self.queue.lock();
        if queue.closed {
            return PostOutcome::Queued;
        }
        queue.items.push_back(MailboxItem::Progress { scope, revision });
        queue.mark_awake()
    }

    /// Tells the stream that a watcher must read the history from `next` on.
    pub(super) fn lag(&self, watcher: u32, next: i64) -> PostOutcome {
        let mut queue = self.queue.lock();
        queue.lagging.push(LaggingWatcher { watcher, next });
        queue.mark_awake()
    }

    /// Makes the stream check its state.
    pub(super) fn mark_awake(&self) -> PostOutcome {
        self.queue.lock().mark_awake()
    }

    /// Removes all waiting items. Returns the number of deliveries among them.
    pub(super) fn clear(&self) -> usize {
        let mut queue = self.queue.lock();
        queue.lagging.clear();
        (queue.bytes, queue.pinned_bytes) = (0, 0);
        deliveries(&std::mem::take(&mut queue.items))
    }

    /// Takes all items and lagging watchers in one step. So the items of a lagging watcher are written before the
    /// history that it reads. Returns false if the mailbox was empty; then the next item wakes the stream.
    pub(super) fn take(&self, items: &mut VecDeque<MailboxItem>, lagging: &mut Vec<LaggingWatcher>) -> bool {
        assert!(items.is_empty(), "a stream empties its mailbox only after it has handled the previous items");
        let mut queue = self.queue.lock();
        if queue.items.is_empty() && queue.lagging.is_empty() {
            queue.awake = false;
            return false;
        }
        std::mem::swap(&mut queue.items, items);
        *lagging = std::mem::take(&mut queue.lagging);
        (queue.bytes, queue.pinned_bytes) = (0, 0);
        true
    }

    pub(super) fn joined(&self) {
        self.queue.lock().watchers += 1;
    }

    /// Records that a watcher has left. Returns the length of the queue.
    pub(super) fn left(&self) -> usize {
        let mut queue = self.queue.lock();
        queue.watchers -= 1;
        queue.items.len() + queue.lagging.len()
    }

    /// Removes what waits for watchers that have left. Returns the number of removed deliveries.
    pub(super) fn purge(&self, exists: impl Fn(u32) -> bool) -> usize {
        let Queue { items, lagging, bytes, .. } = &mut *self.queue.lock();
        lagging.retain(|lagging| exists(lagging.watcher));
        purge(items, exists, |item| *bytes -= item.bytes())
    }

    /// Removes all items, and accepts no more. Returns the number of removed deliveries.
    pub(super) fn close(&self) -> usize {
        let mut queue = self.queue.lock();
        let dropped = deliveries(&queue.items);
        *queue = Queue { closed: true, ..Queue::default() };
        dropped
    }
}

impl Queue {
    fn mark_awake(&mut self) -> PostOutcome {
        if std::mem::replace(&mut self.awake, true) { PostOutcome::Queued } else { PostOutcome::Wake }
    }
}

/// The number of items that are changes for a watcher.
pub(super) fn deliveries(items: &VecDeque<MailboxItem>) -> usize {
    items.iter().filter(|item| matches!(item, MailboxItem::Changes { .. })).count()
}

/// Removes the changes for watchers that have left. Returns the number of removed items.
pub(super) fn purge(
    items: &mut VecDeque<MailboxItem>,
    exists: impl Fn(u32) -> bool,
    mut dropped: impl FnMut(&MailboxItem),
) -> usize {
    let before = items.len();
    items.retain(|item| {
        let keep = !matches!(item, MailboxItem::Changes { watcher, .. } if !exists(*watcher));
        if !keep {
            dropped(item);
        }
        keep
    });
    before - items.len()
}
