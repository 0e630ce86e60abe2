//! The summary that an inner node keeps of each child.

use std::{iter::Sum, ops::Add};

use crate::{record::Version, revision::Revision};

/// The number of live keys below a node. Counts and scans use it instead of visiting the node, also at past revisions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LiveKeys {
    count: usize,
    /// No key below the node was created or deleted after this revision.
    since: i64,
}

impl LiveKeys {
    /// The summary of one key whose newest version is this one.
    pub(super) fn of(newest: &Version) -> LiveKeys {
        LiveKeys { count: usize::from(!newest.is_tombstone()), since: newest.mod_revision() }
    }

    /// Records a version that creates a key, or deletes a live one.
    pub(super) fn record(&mut self, version: &Version) {
        self.count = if version.is_tombstone() { self.count - 1 } else { self.count + 1 };
        self.since = self.since.max(version.mod_revision());
    }

    /// The number at a position; `None` if it may have changed since.
    pub(super) fn at(self, position: Revision) -> Option<usize> {
        (Revision::end_of(self.since) <= position).then_some(self.count)
    }
}

impl Add for LiveKeys {
    type Output = LiveKeys;

    fn add(self, other: LiveKeys) -> LiveKeys {
        LiveKeys { count: self.count + other.count, since: self.since.max(other.since) }
    }
}

impl Sum for LiveKeys {
    fn sum<I: Iterator<Item = LiveKeys>>(parts: I) -> LiveKeys {
        parts.fold(LiveKeys::default(), Add::add)
    }
}
