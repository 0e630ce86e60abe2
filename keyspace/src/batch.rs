//! Changes of keys, and the batches in which they are published and kept in the history.

use crate::{
    record::{Version, narrow},
    revision::Revision,
};

/// One change of one key.
#[derive(Clone, Debug)]
pub struct Change {
    /// The new version of the key.
    pub version: Version,
    /// The live version before the change; `None` if the key did not exist, or if that version is compacted.
    pub prev: Option<Version>,
}

impl Change {
    /// The approximate length of the change's event.
    pub(crate) fn event_len(&self, prev_kv: bool) -> usize {
        self.version.record_len() + self.prev.as_ref().filter(|_| prev_kv).map_or(0, Version::record_len)
    }
}

/// The changes of one publish: complete main revisions, ascending by (main, sub).
#[derive(Debug)]
pub struct Batch {
    /// Invariant: not empty, ascending by revision.
    pub changes: Box<[Change]>,
    /// Number of main revisions in the batch.
    revisions: u32,
    /// The size of all changes as events, with their previous versions.
    pub(crate) bytes: u32,
}

fn revisions(changes: &[Change]) -> usize {
    changes.chunk_by(|a, b| a.version.mod_revision() == b.version.mod_revision()).count()
}

impl Batch {
    /// Creates a batch from changes in ascending order of revision.
    ///
    /// # Panics
    /// If there are no changes, or if they are not in order.
    pub fn new(changes: Vec<Change>) -> Batch {
        assert!(!changes.is_empty(), "a batch is not empty");
        let ascends = changes.is_sorted_by(|a, b| a.version.revision() < b.version.revision());
        assert!(ascends, "the changes of a batch ascend by revision");
        let bytes =
            u32::try_from(changes.iter().map(|change| change.event_len(true)).sum::<usize>()).unwrap_or(u32::MAX);
        Batch { revisions: narrow(revisions(&changes)), bytes, changes: changes.into() }
    }

    /// The first main revision.
    pub fn first(&self) -> i64 {
        self.changes[0].version.mod_revision()
    }

    /// The last main revision.
    pub fn last(&self) -> i64 {
        self.changes[self.changes.len() - 1].version.mod_revision()
    }

    /// Number of main revisions in the batch that are `>= from`.
    pub fn revisions_since(&self, from: i64) -> usize {
        if from <= self.first() {
            return self.revisions as usize;
        }
        revisions(self.since(from))
    }

    /// The changes from this one on, which may lie inside a main revision.
    pub(crate) fn since_change(&self, from: Revision) -> &[Change] {
        &self.changes[self.changes.partition_point(|change| change.version.revision() < from)..]
    }

    /// The changes at main revisions `>= from`.
    pub fn since(&self, from: i64) -> &[Change] {
        self.since_change(Revision { main: from, sub: 0 })
    }
}
