//! The events of one watcher: their selection from a batch, and the queue in which they wait to be written.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use super::{encode::Event, hub::kind_of, interval::Span, values::OwnedEvent};
use crate::{batch::Batch, record::Version};

/// From this number of changes in one batch on, a waiting response refers to the batch instead of to each version. A
/// large value costs each watcher time and memory for every change. A small one keeps the batch's other changes in
/// memory.
pub(super) const SHARED_CHANGES_MIN: usize = 4096;

/// Selects the changes that one watcher gets.
#[derive(Clone, Copy)]
pub(super) struct EventFilter<'a> {
    pub(super) span: &'a Span,
    pub(super) wants: u8,
    /// The compacted revision, if the watcher wants `prev_kv`.
    pub(super) prev_since: Option<i64>,
}

impl EventFilter<'_> {
    pub(super) fn is_watched(self, version: &Version) -> bool {
        kind_of(version) & self.wants != 0 && self.span.contains(version.key())
    }

    /// The event of a change, whether it is watched or not.
    pub(super) fn event(self, batch: &Batch, at: usize) -> Event<'_> {
        let prev = self.prev_since.and_then(|compacted| prev_index(batch, at, compacted));
        Event { version: &batch.changes[at].version, prev: prev.and_then(|at| batch.changes[at].prev.as_ref()) }
    }

    /// The events among some changes of a batch.
    pub(super) fn events(self, batch: &Batch, range: Range<usize>) -> impl Iterator<Item = Event<'_>> + Clone {
        range.filter(move |at| self.is_watched(&batch.changes[*at].version)).map(move |at| self.event(batch, at))
    }

    /// Refers to the events among some changes of a batch, without visiting them.
    pub(super) fn share(self, batch: &Arc<Batch>, range: Range<usize>) -> SharedEvents {
        let EventFilter { span, wants, prev_since } = self;
        SharedEvents { batch: batch.clone(), range, span: span.clone(), wants, prev_since }
    }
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

/// The events of one watcher among many changes of a batch. All watchers share the batch.
pub(super) struct SharedEvents {
    batch: Arc<Batch>,
    range: Range<usize>,
    /// The parts of the watcher's [`EventFilter`].
    span: Span,
    wants: u8,
    prev_since: Option<i64>,
}

/// The unwritten events of a response, by position. Positions with changes that are not watched have no event.
pub(super) struct EventQueue {
    owned: VecDeque<OwnedEvent>,
    /// These follow the owned events.
    shared: Option<SharedEvents>,
}

impl EventQueue {
    pub(super) fn new<'a>(events: impl Iterator<Item = Event<'a>>, shared: Option<SharedEvents>) -> EventQueue {
        EventQueue { owned: events.map(|event| OwnedEvent::of(&event)).collect(), shared }
    }

    /// The number of positions.
    pub(super) fn len(&self) -> usize {
        self.owned.len() + self.shared.as_ref().map_or(0, |shared| shared.range.len())
    }

    pub(super) fn get(&self, position: usize) -> Option<Event<'_>> {
        if let Some(event) = self.owned.get(position) {
            return Some(event.borrowed());
        }
        let &SharedEvents { ref batch, ref range, ref span, wants, prev_since } = self.shared.as_ref()?;
        let filter = EventFilter { span, wants, prev_since };
        let at = range.start + position - self.owned.len();
        filter.is_watched(&batch.changes[at].version).then(|| filter.event(batch, at))
    }

    /// The events before a position.
    pub(super) fn before(&self, end: usize) -> impl Iterator<Item = Event<'_>> {
        (0..end).filter_map(|position| self.get(position))
    }

    /// Replaces the positions before `end` with these events.
    pub(super) fn replace_front(&mut self, end: usize, events: Vec<OwnedEvent>) {
        let owned = end.min(self.owned.len());
        self.owned.drain(..owned);
        if let Some(shared) = &mut self.shared {
            shared.range.start += end - owned;
        }
        events.into_iter().rev().for_each(|event| self.owned.push_front(event));
    }
}
