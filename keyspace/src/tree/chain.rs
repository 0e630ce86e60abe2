//! The versions of one key.

use std::collections::VecDeque;

use crate::{batch::Change, record::Version, revision::Revision};

/// A chain with this many older versions takes longer to copy than a whole leaf of keys without any.
const LONG: usize = 1024;

/// The versions of one key, at least one. Older versions stay until they are compacted.
#[derive(Clone, Debug)]
pub(crate) struct Chain {
    newest: Version,
    /// Ascending; never empty. It is a queue because compaction removes from the front.
    #[expect(clippy::box_collection, reason = "most keys have none, and leaves hold 64 of these side by side")]
    older: Option<Box<VecDeque<Version>>>,
}

/// The result of removing a version from a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RemovedVersion {
    /// The version was not removed: it was not found, or it is the newest of several.
    Nothing,
    /// The version was removed, and others remain.
    Some,
    /// The chain has only this version, so the caller must remove the key.
    Last,
}

impl Chain {
    pub(super) fn new(version: Version) -> Chain {
        Chain { newest: version, older: None }
    }

    /// Creates a chain from at least one version, oldest first.
    pub(crate) fn of(mut versions: impl DoubleEndedIterator<Item = Version> + ExactSizeIterator) -> Chain {
        let newest = versions.next_back().expect("a key has a version");
        let older = (versions.len() > 0).then(|| Box::new(versions.collect()));
        Chain { newest, older }
    }

    pub(super) fn key(&self) -> &[u8] {
        self.newest.key()
    }

    pub(crate) fn newest(&self) -> &Version {
        &self.newest
    }

    /// All versions, oldest first.
    pub(crate) fn versions(&self) -> impl Iterator<Item = &Version> {
        self.older.iter().flat_map(|older| older.iter()).chain([&self.newest])
    }

    /// All versions, oldest first, each with the one that replaced it.
    pub(super) fn versions_with_next(&self) -> impl Iterator<Item = (&Version, Option<&Version>)> {
        self.versions().zip(self.versions().skip(1).map(Some).chain([None]))
    }

    /// Returns true if a copy of the chain is expensive.
    pub(super) fn is_long(&self) -> bool {
        self.older.as_ref().is_some_and(|older| older.len() >= LONG)
    }

    /// The version, if there is only one.
    pub(super) fn only(&self) -> Option<&Version> {
        self.older.is_none().then_some(&self.newest)
    }

    /// The newest version at position `at`, which may be a tombstone.
    pub(crate) fn at(&self, at: Revision) -> Option<&Version> {
        if self.newest.revision() <= at {
            return Some(&self.newest);
        }
        let older = self.older.as_ref()?;
        let above = older.partition_point(|version| version.revision() <= at);
        older.get(above.checked_sub(1)?)
    }

    /// The version that a reader at position `at` sees; `None` if the key is deleted.
    pub(crate) fn live_at(&self, at: Revision) -> Option<&Version> {
        self.at(at).filter(|version| !version.is_tombstone())
    }

    /// Adds the changes at main revisions `from..=upto` to `changes`. Returns false, and adds nothing, if there may be
    /// more than `max`.
    pub(super) fn changes(&self, from: i64, upto: i64, max: usize, changes: &mut Vec<Change>) -> bool {
        if self.newest.mod_revision() < from {
            return true;
        }
        let skipped = |older: &VecDeque<Version>| older.partition_point(|version| version.mod_revision() < from);
        if self.older.as_ref().is_some_and(|older| older.len() - skipped(older) >= max) {
            return false;
        }
        // Start one version earlier, because the first change has replaced it.
        let mut prev: Option<&Version> = None;
        let older = self.older.iter().flat_map(|older| older.range(skipped(older).saturating_sub(1)..));
        for version in older.chain([&self.newest]) {
            if (from..=upto).contains(&version.mod_revision()) {
                let prev = prev.filter(|prev| !prev.is_tombstone()).cloned();
                changes.push(Change { version: version.clone(), prev });
            }
            prev = Some(version);
        }
        true
    }

    /// Adds the newest version.
    pub(super) fn push(&mut self, version: Version) {
        assert!(self.newest.revision() < version.revision(), "the versions of a key ascend: {self:?}, {version:?}");
        let before = std::mem::replace(&mut self.newest, version);
        self.older.get_or_insert_default().push_back(before);
    }

    /// Exchanges the version with the same revision, if there is one.
    pub(super) fn swap(&mut self, version: &mut Version) {
        let revision = version.revision();
        if self.newest.revision() == revision {
            return std::mem::swap(&mut self.newest, version);
        }
        let Some(older) = &mut self.older else { return };
        if let Ok(index) = older.binary_search_by_key(&revision, Version::revision) {
            std::mem::swap(&mut older[index], version);
        }
    }

    /// Removes the version with this revision. The newest version is never removed while there are others.
    ///
    /// The version is the oldest one, or one of the next few. A txn may delete, put and delete the same key, and a
    /// compaction at its revision keeps both tombstones.
    pub(super) fn take(&mut self, revision: Revision) -> RemovedVersion {
        let Some(older) = &mut self.older else {
            return if self.newest.revision() == revision { RemovedVersion::Last } else { RemovedVersion::Nothing };
        };
        let Some(index) = older.iter().position(|version| version.revision() >= revision) else {
            return RemovedVersion::Nothing;
        };
        if older[index].revision() != revision {
            return RemovedVersion::Nothing;
        }
        older.remove(index);
        if older.is_empty() {
            self.older = None;
        } else if older.len() < older.capacity() / 4 {
            older.shrink_to(older.len() * 2);
        }
        RemovedVersion::Some
    }
}
