//! Leaves of the tree: keys with their versions, changed in place.

use parking_lot::{RwLock, RwLockReadGuard, RwLockUpgradableReadGuard};
use smallvec::SmallVec;

use super::{
    NODE_LEN,
    chain::{Chain, RemovedVersion},
    heads::KeyHeads,
    live_keys::LiveKeys,
    skipped::SkippedKeys,
};
use crate::{record::Version, revision::Revision};

/// A leaf with its lock. Readers share the lock while they clone versions, at most those of one leaf. The single writer
/// holds it for one change, and so does an eviction. No other lock is taken while this one is held.
#[derive(Debug, Default)]
pub(crate) struct Leaf(RwLock<Entries>);

/// The keys of a leaf with their versions.
#[derive(Clone, Debug, Default)]
pub(super) struct Entries {
    heads: KeyHeads,
    /// Invariant: ascending by key, with one chain for each head.
    chains: SmallVec<Chain, NODE_LEN>,
    skipped: SkippedKeys,
}

/// The keys that [`Leaf::rewrite`] visits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeySelection {
    All,
    /// All except those that [`Leaf::survey`] has marked as skipped.
    Evictable,
}

/// The result of an update.
pub(super) enum UpdateOutcome {
    /// The version was added. `before` is the previous newest version.
    Done { version: Version, before: Option<Version> },
    /// The key is new, but the leaf is full.
    Full(Version),
}

impl Leaf {
    pub(super) fn new(entries: Entries) -> Leaf {
        Leaf(RwLock::new(entries))
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, Entries> {
        self.0.read()
    }

    /// Adds a version of a key. `make` creates it from the newest version.
    ///
    /// There is only one writer, so the leaf cannot change between the read and the write. Readers do not have to wait
    /// while a large value is copied.
    pub(super) fn update(&self, key: &[u8], make: impl FnOnce(Option<&Version>) -> Version) -> UpdateOutcome {
        let entries = self.read();
        let position = entries.search(key);
        let before = position.ok().map(|index| entries.chains[index].newest().clone());
        let is_full = entries.chains.len() == NODE_LEN;
        drop(entries);
        let version = make(before.as_ref());
        match position {
            Ok(index) => self.0.write().chain_mut(index).push(version.clone()),
            Err(_) if is_full => return UpdateOutcome::Full(version),
            Err(index) => self.0.write().insert(index, version.clone()),
        }
        UpdateOutcome::Done { version, before }
    }

    /// Removes a version of a key, see [`Chain::take`], and the key if no version is left.
    pub(super) fn take(&self, key: &[u8], revision: Revision) -> RemovedVersion {
        let mut entries = self.0.write();
        let Ok(index) = entries.search(key) else { return RemovedVersion::Nothing };
        let taken = entries.chain_mut(index).take(revision);
        if taken == RemovedVersion::Last {
            entries.chains.remove(index);
            entries.heads.remove(index);
            // The positions of the keys have moved.
            entries.skipped = SkippedKeys::default();
        }
        taken
    }

    /// Returns the memory of all versions. `visit` gets each version and the one that replaced it, and returns true if
    /// its value may be evicted. A key without such a version is not visited again until it changes.
    pub(crate) fn survey(&self, visit: &mut dyn FnMut(&Version, Option<&Version>) -> bool) -> u64 {
        let entries = self.0.upgradable_read();
        let (mut skipped, mut others) = (entries.skipped, 0);
        for (index, chain) in entries.visited(KeySelection::Evictable) {
            let (mut memory, mut is_evictable) = (0, false);
            for (version, next) in chain.versions_with_next() {
                memory += version.memory();
                is_evictable |= visit(version, next);
            }
            match is_evictable {
                true => others += memory,
                false => skipped.add(index, memory),
            }
        }
        if skipped != entries.skipped {
            RwLockUpgradableReadGuard::upgrade(entries).skipped = skipped;
        }
        skipped.memory() + others
    }

    /// Replaces the versions for which `copy` returns a copy. It gets each version and the one that replaced it.
    ///
    /// It may run beside the writer. Versions that the writer moves to a new leaf at the same time stay as they are.
    pub(crate) fn rewrite(
        &self,
        keys: KeySelection,
        copy: &mut dyn FnMut(&Version, Option<&Version>) -> Option<Version>,
    ) {
        let entries = self.read();
        let versions = entries.visited(keys).flat_map(|(_, chain)| chain.versions_with_next());
        let copies: Vec<Version> = versions.filter_map(|(version, next)| copy(version, next)).collect();
        drop(entries);
        if !copies.is_empty() {
            self.replace(copies);
        }
    }

    /// Moves the common prefix of the keys if `is_chosen` accepts its address. Returns the old allocation.
    pub(crate) fn relocate_prefix(&self, is_chosen: impl FnOnce(usize) -> bool) -> Option<Vec<u8>> {
        let address = self.read().heads.prefix_address()?;
        is_chosen(address).then(|| self.0.write().heads.relocate_prefix())
    }

    /// Replaces each version with the same revision as one of these. A version that was removed meanwhile is ignored.
    pub(super) fn replace(&self, mut versions: Vec<Version>) {
        let mut entries = self.0.write();
        for version in &mut versions {
            if let Ok(index) = entries.search(version.key()) {
                entries.chain_mut(index).swap(version);
            }
        }
        drop(entries);
        // Free the old versions after unlocking.
        drop(versions);
    }

    /// Creates two leaves with the content of this one and a new key.
    ///
    /// This leaf does not change, because views that share it still need all its keys.
    pub(super) fn split(&self, version: Version) -> Split {
        let entries = self.read();
        let index = entries.search(version.key()).expect_err("a key that a leaf has needs no split");
        // If keys are inserted in ascending order, leave a full leaf behind instead of two half-full ones.
        if index == entries.chains.len() {
            let separator = separator(entries.key(index - 1), version.key());
            return Split { separator, left: None, right: Entries::of([Chain::new(version)].into_iter().collect()) };
        }
        // Each split copies the chains. So a key with many versions, such as a counter beside a queue, goes to the half
        // that does not get the new keys.
        let half = entries.chains.len() / 2;
        let (below, above) = entries.chains.split_at(index);
        let (at, goes_left) = match (below.iter().rposition(Chain::is_long), above.iter().position(Chain::is_long)) {
            (None, Some(long)) => (index + long, true),
            (Some(long), None) => (long + 1, false),
            _ => (half, index < half),
        };
        let mut left = Entries::of(entries.chains[..at].iter().cloned().collect());
        let mut right = Entries::of(entries.chains[at..].iter().cloned().collect());
        match goes_left {
            true => left.insert(index, version),
            false => right.insert(index - at, version),
        }
        let separator = separator(left.key(left.len() - 1), right.key(0));
        Split { separator, left: Some(left), right }
    }

    /// Returns true if one of the keys has many versions.
    pub(super) fn has_long_chain(&self) -> bool {
        self.read().chains.iter().any(Chain::is_long)
    }

    /// Creates one leaf with the content of two neighbours, which do not change.
    pub(super) fn merged(&self, right: &Leaf) -> Leaf {
        let left = self.read();
        let mut chains = left.chains.clone();
        drop(left);
        chains.extend(right.read().chains.iter().cloned());
        Leaf::new(Entries::of(chains))
    }
}

/// The two halves of a split leaf.
pub(super) struct Split {
    pub(super) separator: Box<[u8]>,
    /// `None` if the left half is the old leaf without changes.
    pub(super) left: Option<Entries>,
    pub(super) right: Entries,
}

impl Entries {
    pub(super) fn of(chains: SmallVec<Chain, NODE_LEN>) -> Entries {
        Entries { heads: KeyHeads::of(chains.iter().map(Chain::key)), chains, skipped: SkippedKeys::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.chains.len()
    }

    pub(super) fn chains(&self) -> &[Chain] {
        &self.chains
    }

    pub(super) fn live(&self) -> LiveKeys {
        self.chains.iter().map(|chain| LiveKeys::of(chain.newest())).sum()
    }

    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        self.heads.search(key, |index| self.chains[index].key())
    }

    /// The chains with `lower <= key < upper`.
    pub(super) fn between(&self, lower: Option<&[u8]>, upper: Option<&[u8]>) -> &[Chain] {
        let index = |key| self.search(key).unwrap_or_else(|index| index);
        let low = lower.map_or(0, index);
        let high = upper.map_or(self.chains.len(), index);
        self.chains.get(low..high).unwrap_or_default()
    }

    pub(super) fn key(&self, index: usize) -> &[u8] {
        self.chains[index].key()
    }

    fn visited(&self, keys: KeySelection) -> impl Iterator<Item = (usize, &Chain)> {
        self.chains
            .iter()
            .enumerate()
            .filter(move |(index, _)| keys == KeySelection::All || !self.skipped.contains(*index))
    }

    /// Every change of a chain goes through this function, which keeps `skipped` right.
    fn chain_mut(&mut self, index: usize) -> &mut Chain {
        let chain = &mut self.chains[index];
        self.skipped.remove(index, chain);
        chain
    }

    fn insert(&mut self, index: usize, version: Version) {
        self.skipped.make_room(index);
        self.chains.insert(index, Chain::new(version));
        if !self.heads.insert(index, self.chains[index].key()) {
            self.heads = KeyHeads::of(self.chains.iter().map(Chain::key));
        }
    }
}

/// The shortest key that is above `left` and not above `right`.
pub(super) fn separator(left: &[u8], right: &[u8]) -> Box<[u8]> {
    let shared = left.iter().zip(right).take_while(|(left, right)| left == right).count();
    right[..shared + 1].into()
}
