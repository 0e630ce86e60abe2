//! Reads the history for an unsynced watcher, in slices of limited size that always end at a revision boundary.

use std::{ops::Range, sync::Arc};

use super::{
    encode::Event,
    event_queue::{EventFilter, SHARED_CHANGES_MIN, SharedEvents},
    history::History,
};
use crate::{
    batch::{Batch, Change},
    reader::KEY_IN_CHANGES,
};

/// Maximum number of revisions with events in one response, as in etcd. One read scans no more revisions than this.
pub(super) const SLICE_REVISIONS_MAX: usize = 1000;

/// Maximum size of the past events in one response, not counting its last revision. etcd has no such limit. So a client
/// gets more responses than from etcd only if a thousand revisions are larger than this.
const SLICE_BYTES_MAX: usize = 16 << 20;

/// The number of bytes that all lagging watchers of a stream share in one round, not counting the last revision of
/// each. With a slow client, it limits how long the watchers wait for each other. It also applies to a single watcher
/// that has fallen behind new events: etcd sends those one by one, and many clients accept only 4 MiB.
const ROUND_BYTES_MAX: usize = 1 << 20;

/// The same limit for [`super::HistoryAccess::Paced`]. A small slice blocks the thread for other calls only briefly.
const PACED_BYTES_MAX: usize = 256 << 10;

/// The smallest share of a round. Each slice first collects up to a thousand revisions, which would take much longer
/// than sending it if thousands of watchers got one event each.
const SHARE_BYTES_MIN: usize = 8 << 10;

/// A slice without an event ends after this many changes, so that the watcher can try the keys of its range.
const QUIET_SLICE_CHANGES: usize = 4096;

/// A range of up to this many keys and changes is always read by its keys instead of from the whole history.
const NARROW_KEYS: usize = 256;
/// No wider range is read by its keys, because that is done in one step.
const WIDE_KEYS: usize = 16 << 10;

/// Decides up to which width a watcher's range is read by its keys.
///
/// An attempt is wasted if the range has too many keys or changes. So a wider one is made whenever the number of
/// scanned changes has doubled, and it costs no more than they did.
#[derive(Default)]
pub(super) struct ScanCount {
    changes: u32,
    at_last_attempt: u32,
}

impl ScanCount {
    pub(super) fn add(&mut self, changes: usize) {
        self.changes = self.changes.saturating_add(u32::try_from(changes).unwrap_or(u32::MAX));
    }

    /// The most keys of a wider attempt, if one is due.
    pub(super) fn wide_attempt(&mut self) -> Option<usize> {
        let keys = self.changes as usize / KEY_IN_CHANGES;
        (keys >= 2 * NARROW_KEYS && self.changes / 2 >= self.at_last_attempt).then(|| {
            self.at_last_attempt = self.changes;
            keys.min(WIDE_KEYS)
        })
    }
}

/// Past events that wait for the rest of their response.
///
/// As in etcd, a response with past events is sent only when it is complete or full, however many reads that takes.
#[derive(Default)]
pub(super) struct PartialResponse {
    changes: Vec<Change>,
    revisions: usize,
    record_bytes: usize,
    /// The revision at which the next read continues.
    pub(super) next: i64,
    compacted: i64,
}

impl PartialResponse {
    /// The revision of the first event. It must not be empty.
    pub(super) fn first(&self) -> i64 {
        self.changes[0].version.mod_revision()
    }

    /// Adds the events of the next slice.
    ///
    /// Previous versions are looked up now, because that may need a change that the filter leaves out.
    pub(super) fn add(&mut self, slice: &HistorySlice, filter: EventFilter<'_>) {
        let change = |event: Event<'_>| Change { version: event.version.clone(), prev: event.prev.cloned() };
        self.changes.extend(slice.events(filter).map(change));
        (self.revisions, self.record_bytes) = (slice.revisions, slice.record_bytes);
        (self.next, self.compacted) = (slice.next, slice.compacted);
    }

    /// A slice that continues this response, and has no events of its own yet.
    fn continued(&self) -> HistorySlice {
        let PartialResponse { revisions, record_bytes, next, compacted, .. } = *self;
        HistorySlice { revisions, record_bytes, next, compacted, ..HistorySlice::default() }
    }
}

/// The result of reading the history for one watcher.
pub(super) enum HistoryRead {
    Slice(HistorySlice),
    /// The watcher's next revision is compacted. Contains the compacted revision.
    Compacted(i64),
    /// The watcher's next revision is before the window.
    Outside,
}

/// The part of the history that one watcher has read.
#[derive(Default)]
pub(super) struct HistorySlice {
    /// The revision at which the next read continues.
    pub(super) next: i64,
    /// Number of changes that were read, also of other keys.
    pub(super) changes: usize,
    batches: Vec<Arc<Batch>>,
    /// The index of the batch and of the change in it, for each event that the watcher gets.
    watched: Vec<(u32, u32)>,
    /// The events after these, if they are many: the index of their batch, and a range of its changes.
    shared: Option<(usize, Range<usize>)>,
    /// The number of revisions with events, and the length of the records of all events. Both include the partial
    /// response that the slice continues.
    revisions: usize,
    record_bytes: usize,
    /// True if the response can take no more events.
    is_full: bool,
    pub(super) compacted: i64,
}

impl HistorySlice {
    /// Returns true if the response has room for more events, and few enough to keep a copy of them.
    pub(super) fn may_wait(&self, partial: Option<&PartialResponse>) -> bool {
        let events = self.watched.len() + partial.map_or(0, |partial| partial.changes.len());
        !self.is_full && (1..SHARED_CHANGES_MIN).contains(&events)
    }

    /// Returns true if etcd would end a response here.
    pub(super) fn has_most_revisions(&self) -> bool {
        self.revisions == SLICE_REVISIONS_MAX
    }

    /// Returns true if this read has found no event.
    pub(super) fn is_quiet(&self) -> bool {
        self.watched.is_empty()
    }

    /// Makes the slice a response that begins with the events of `partial`.
    pub(super) fn complete(&mut self, partial: Option<PartialResponse>) {
        self.share_last_batch();
        if let Some(PartialResponse { changes, .. }) = partial {
            let batch = self.batches.len() as u32;
            self.watched.splice(..0, (0..changes.len() as u32).map(|at| (batch, at)));
            self.batches.push(Arc::new(Batch::new(changes)));
        }
    }

    /// The approximate length of the events.
    pub(super) fn bytes(&self, filter: EventFilter<'_>) -> usize {
        if self.shared.is_some() { self.record_bytes } else { self.events(filter).map(|event| event.len()).sum() }
    }

    /// The events before those of [`HistorySlice::shared`].
    pub(super) fn events(&self, filter: EventFilter<'_>) -> impl Iterator<Item = Event<'_>> + Clone {
        self.watched.iter().map(move |&(batch, at)| filter.event(&self.batches[batch as usize], at as usize))
    }

    /// The events in the last batch, if they are many.
    pub(super) fn shared(&self, filter: EventFilter<'_>) -> Option<SharedEvents> {
        self.shared.clone().map(|(batch, range)| filter.share(&self.batches[batch], range))
    }

    /// Moves the events in the last batch out of `watched`, if they are many. Only the last revision of a slice has no
    /// limit.
    fn share_last_batch(&mut self) {
        let Some(&(batch, last)) = self.watched.last() else { return };
        let first = self.watched.partition_point(|(other, _)| *other < batch);
        if self.watched.len() - first >= SHARED_CHANGES_MIN {
            self.shared = Some((batch as usize, self.watched[first].1 as usize..last as usize + 1));
            self.watched.truncate(first);
        }
    }
}

/// Maximum number of bytes that each of `readers` watchers of a stream reads at once, not counting the last revision.
/// `is_past` is true for events from before the watcher was created.
pub(super) fn bytes_max(readers: usize, is_past: bool, is_paced: bool) -> usize {
    match readers {
        _ if is_past && is_paced => (PACED_BYTES_MAX / readers).max(SHARE_BYTES_MIN),
        1 if is_past => SLICE_BYTES_MAX,
        _ => (ROUND_BYTES_MAX / readers).max(SHARE_BYTES_MIN),
    }
}

/// Reads the history from revision `next` on, for a response of at most `bytes_max` that begins with `partial`.
/// `wide_keys` is from [`ScanCount::wide_attempt`].
pub(super) fn read(
    history: &dyn History,
    next: i64,
    partial: Option<&PartialResponse>,
    filter: EventFilter<'_>,
    bytes_max: usize,
    wide_keys: Option<usize>,
) -> HistoryRead {
    // Read the current revision before the changes. If there are no changes, the watcher has read everything up to it.
    // Changes that become visible in between are left for the next slice, so that a header is never older than its
    // events.
    let current = history.revision();
    let batches = match next <= current {
        true => history
            .changes_of(&filter.span.range(), next, wide_keys.unwrap_or(NARROW_KEYS))
            .unwrap_or_else(|| history.changes(next, SLICE_REVISIONS_MAX)),
        false => Vec::new(),
    };
    // Check the limits after reading the changes. They are raised before changes are removed, so no gap is missed.
    let (compacted, retained) = (history.compacted(), history.retained());
    if let Some(partial) = partial.filter(|partial| partial.first() < compacted.max(retained)) {
        // The history no longer has these events, so they are sent now.
        return HistoryRead::Slice(HistorySlice { is_full: true, ..partial.continued() });
    }
    if next < compacted {
        return HistoryRead::Compacted(compacted);
    }
    if next < retained {
        return HistoryRead::Outside;
    }
    // Other reads wait while a slice is loaded.
    let bytes_max = bytes_max.min(history.cold_values().map_or_else(|| history.slice_bytes_max(), |_| PACED_BYTES_MAX));
    let begun = partial.map(PartialResponse::continued).unwrap_or_default();
    let mut slice = HistorySlice { next: next.max(current + 1), batches, compacted, ..begun };
    let (mut last, mut last_watched, mut scanned) = (0, 0, 0);
    'slice: for (batch, number) in slice.batches.iter().zip(0..) {
        let from = batch.changes.len() - batch.since(next).len();
        for (at, change) in batch.changes.iter().enumerate().skip(from) {
            let revision = change.version.mod_revision();
            if revision != last {
                let is_quiet = slice.is_quiet() && slice.changes >= QUIET_SLICE_CHANGES;
                if scanned == SLICE_REVISIONS_MAX || slice.is_full || is_quiet || revision > current {
                    break 'slice;
                }
                scanned += 1;
                slice.next = revision + 1;
                last = revision;
            }
            slice.changes += 1;
            if filter.is_watched(&change.version) {
                slice.watched.push((number, at as u32));
                slice.record_bytes += change.event_len(filter.prev_since.is_some());
                slice.revisions += usize::from(std::mem::replace(&mut last_watched, revision) != revision);
                slice.is_full = slice.revisions == SLICE_REVISIONS_MAX || slice.record_bytes >= bytes_max;
            }
        }
    }
    HistoryRead::Slice(slice)
}
