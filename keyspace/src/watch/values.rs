//! Loads the cold values that the events of a watcher need.

use super::{encode::Event, hub::History};
use crate::{cold::ValueError, record::Version};

/// An event that holds its own references to its versions.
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

/// Loads the values for events, all at once.
pub(super) fn load(history: &dyn History, events: &mut [OwnedEvent]) -> Result<(), LoadFailure> {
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
