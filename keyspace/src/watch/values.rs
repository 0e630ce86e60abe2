//! Loads the cold values that the events of a watcher need.

use std::sync::Arc;

use super::{hub::History, outbox::prev_index};
use crate::{
    cold::{ColdValues, ValueError},
    record::{Batch, Change, Version},
};

/// Changes of a batch that are events of a watcher.
pub(super) struct WatchedChanges {
    pub(super) batch: Arc<Batch>,
    /// The indices of the changes, ascending.
    pub(super) events: Vec<usize>,
}

/// A copy of the changes that the events of a batch need.
struct LoadedPart<'w> {
    watched: &'w mut WatchedChanges,
    /// The index of the first copied change in the batch.
    start: usize,
    changes: Vec<Change>,
    /// The indices in `changes` of those whose previous version is needed.
    prevs: Vec<usize>,
}

impl<'w> LoadedPart<'w> {
    /// Copies the changes, unless all versions that the events need are in memory.
    fn new(watched: &'w mut WatchedChanges, prev_since: Option<i64>) -> Option<LoadedPart<'w>> {
        let WatchedChanges { batch, events } = &*watched;
        let (first, last) = (*events.first()?, *events.last()?);
        let prev_of = |at: &usize| prev_since.and_then(|compacted| prev_index(batch, *at, compacted));
        let mut prevs: Vec<usize> = events.iter().filter_map(prev_of).collect();
        prevs.sort_unstable();
        let is_cold = |version: &Version| version.is_cold();
        let needs_load = events.iter().any(|at| batch.changes[*at].version.is_cold())
            || prevs.iter().any(|at| batch.changes[*at].prev.as_ref().is_some_and(is_cold));
        if !needs_load {
            return None;
        }
        // Begin at a revision boundary, because an earlier change of the revision may have the previous version.
        let revision = batch.changes[first].version.mod_revision();
        let start = batch.changes.len() - batch.since(revision).len();
        let changes = batch.changes[start..=last].to_vec();
        prevs.iter_mut().for_each(|at| *at -= start);
        Some(LoadedPart { watched, start, changes, prevs })
    }

    fn cold(&mut self) -> impl Iterator<Item = &mut Version> {
        let (events, prevs, start) = (&self.watched.events, &self.prevs, self.start);
        let needed = self.changes.iter_mut().enumerate().flat_map(move |(at, change)| {
            let version = Some(&mut change.version).filter(|_| events.binary_search(&(at + start)).is_ok());
            let prev = change.prev.as_mut().filter(|_| prevs.binary_search(&at).is_ok());
            version.into_iter().chain(prev)
        });
        needed.filter(|version| version.is_cold())
    }

    /// Passes the loaded changes to the watcher. Fails if the record of an event is gone.
    fn finish(self, compacted: i64) -> Result<(), ValueError> {
        let LoadedPart { watched, start, mut changes, prevs } = self;
        watched.events.iter_mut().for_each(|at| *at -= start);
        // A previous version may be compacted meanwhile. Then it is left out, as in etcd. One that has only left a
        // mirror's window must not be left out, because the upstream still has it.
        for at in prevs {
            let Change { version, prev } = &mut changes[at];
            if let Some(lost) = prev.take_if(|prev| prev.is_cold())
                && version.mod_revision() > compacted
            {
                return Err(ValueError::Compacted(lost.revision()));
            }
        }
        if let Some(lost) = watched.events.iter().map(|at| &changes[*at].version).find(|version| version.is_cold()) {
            return Err(ValueError::Compacted(lost.revision()));
        }
        watched.batch = Arc::new(Batch::new(changes));
        Ok(())
    }
}

/// Loads the values for events, all at once. `prev_since` is the compacted revision if the watcher wants `prev_kv`.
pub(super) fn load(
    history: &dyn History,
    cold: &ColdValues,
    watched: &mut [WatchedChanges],
    prev_since: Option<i64>,
) -> Result<(), ValueError> {
    let mut parts: Vec<_> = watched.iter_mut().filter_map(|watched| LoadedPart::new(watched, prev_since)).collect();
    let mut needed: Vec<&mut Version> = parts.iter_mut().flat_map(LoadedPart::cold).collect();
    if !needed.is_empty() {
        cold.load_existing(&mut needed)?;
    }
    parts.into_iter().try_for_each(|part| part.finish(history.compacted()))
}
