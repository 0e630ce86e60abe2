//! Loads the cold values that the events of a watcher need.

use std::sync::Arc;

use super::{encode::Event, history::History, hub::SharedHub};
use crate::{cold::ValueError, record::Version};

/// An event that holds its own references to its versions.
#[derive(Clone)]
pub(super) struct OwnedEvent {
    version: Version,
    prev: Option<Version>,
}

impl OwnedEvent {
    pub(super) fn of(event: &Event<'_>) -> OwnedEvent {
        OwnedEvent { version: event.version.clone(), prev: event.prev.cloned() }
    }

    pub(super) fn borrowed(&self) -> Event<'_> {
        Event { version: &self.version, prev: self.prev.as_ref() }
    }
}

/// The reason why events cannot be sent.
pub(super) enum LoadFailure {
    /// A compaction at this revision has removed one of them.
    Compacted(i64),
    Value(ValueError),
}

/// The events of a message whose values must be loaded before it can be written.
#[must_use = "the stream waits for the result"]
pub struct PendingLoad {
    pub(super) shared: Arc<SharedHub>,
    /// The epoch of the hub in which the events were read.
    pub(super) epoch: u64,
    pub(super) events: Vec<OwnedEvent>,
}

/// The result of [`PendingLoad::run`], for [`super::WatchStream::finish_load`].
pub struct FinishedLoad(pub(super) Result<Vec<OwnedEvent>, LoadFailure>);

impl PendingLoad {
    /// Loads the values. Waits for the disk.
    pub fn run(self) -> FinishedLoad {
        let PendingLoad { shared, epoch, mut events } = self;
        // After a purge, the values would be those of another history. The stream then ends all its watchers.
        let check_epoch = || match epoch == shared.epoch() {
            true => Ok(()),
            false => Err(LoadFailure::Compacted(shared.history.compacted())),
        };
        let loaded = check_epoch().and_then(|()| load(&*shared.history, &mut events)).and_then(|()| check_epoch());
        FinishedLoad(loaded.map(|()| events))
    }
}

/// Loads the values for events, all at once.
fn load(history: &dyn History, events: &mut [OwnedEvent]) -> Result<(), LoadFailure> {
    let versions = events.iter_mut().flat_map(|event| [&mut event.version].into_iter().chain(&mut event.prev));
    let mut needed: Vec<&mut Version> = versions.filter(|version| version.is_cold()).collect();
    if let Some(cold) = history.cold_values() {
        cold.load_existing(&mut needed).map_err(LoadFailure::Value)?;
    }
    // The revision is raised before records are removed, so it explains every record that is missing because of it.
    let compacted = history.compacted();
    for OwnedEvent { version, prev } in events {
        // A previous version that is compacted is left out, as in etcd. One that has only left a mirror's window must
        // not be left out, because the upstream still has it.
        prev.take_if(|prev| prev.is_cold() && version.mod_revision() <= compacted);
        if let Some(lost) = [&*version].into_iter().chain(&*prev).find(|version| version.is_cold()) {
            return Err(match version.mod_revision() < compacted {
                true => LoadFailure::Compacted(compacted),
                false => LoadFailure::Value(ValueError::Compacted(lost.revision())),
            });
        }
    }
    Ok(())
}
