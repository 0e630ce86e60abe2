//! Filling a mirror from a list.

use std::sync::Arc;

use forebay_proto::mvccpb::KeyValue;

use super::{Desync, Journal, KEPT_VALUES, Key, Ranges};
use crate::{
    cold::ValueStore,
    record::Version,
    revision::Revision,
    store::Keyspace,
    tree::{Chain, Tree},
};

/// Memory for a live key in addition to its record: the version's header and the entries in the tree.
const KEY_COST: usize = 120;

/// Approximate memory use of live versions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LiveBytes {
    /// The bytes that always stay in memory.
    pub(super) kept: u64,
    /// The values that can leave memory, because the mirror has a file.
    pub(super) evictable: u64,
}

impl LiveBytes {
    fn of(version: &Version, has_file: bool) -> LiveBytes {
        let may_leave = has_file && KEPT_VALUES.allows_cold(version.key(), version.value_len());
        let evictable = if may_leave { version.value_len() } else { 0 };
        LiveBytes { kept: (version.record_len() + KEY_COST - evictable) as u64, evictable: evictable as u64 }
    }

    pub(super) fn add(&mut self, version: &Version, has_file: bool) {
        let LiveBytes { kept, evictable } = LiveBytes::of(version, has_file);
        (self.kept, self.evictable) = (self.kept + kept, self.evictable + evictable);
    }

    pub(super) fn remove(&mut self, version: &Version, has_file: bool) {
        let LiveBytes { kept, evictable } = LiveBytes::of(version, has_file);
        (self.kept, self.evictable) = (self.kept - kept, self.evictable - evictable);
    }
}

/// The file into which a list is written.
#[derive(Debug)]
pub struct ListFile {
    /// Reads the values back.
    pub store: Arc<dyn ValueStore>,
    /// Values also stay in memory until the records take this many bytes.
    pub hot_bytes: u64,
    /// The sub revision of the next record. Begin with a random number, so that a version of an earlier list is not
    /// mistaken for a record of this file.
    pub next_sub: u32,
}

/// Collects the live records of the mirrored ranges, all at one revision.
#[derive(Debug)]
pub struct MirrorLoader {
    ranges: Ranges,
    revision: i64,
    versions: Vec<Version>,
    bytes: LiveBytes,
    scratch: Vec<u8>,
    file: Option<ListFile>,
    journal: Journal,
}

impl MirrorLoader {
    /// Creates an empty loader for a list at `revision`, which must be at least 1.
    pub fn new(ranges: Ranges, revision: i64) -> MirrorLoader {
        assert!(revision > 0, "a store begins at revision 1");
        MirrorLoader {
            ranges,
            revision,
            versions: Vec::new(),
            bytes: LiveBytes::default(),
            scratch: Vec::new(),
            file: None,
            journal: Journal::default(),
        }
    }

    /// Gives the mirror a file. The file must have all of [`MirrorLoader::take_journal`] before the mirror is filled.
    pub fn with_file(self, file: ListFile) -> MirrorLoader {
        MirrorLoader { file: Some(file), ..self }
    }

    pub(super) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Takes the records that the file does not have yet.
    pub fn take_journal(&mut self) -> Journal {
        std::mem::take(&mut self.journal)
    }

    /// The revision of the list.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Approximate memory use of the records so far.
    pub fn bytes(&self) -> u64 {
        self.bytes.kept
    }

    /// Number of records so far.
    pub fn len(&self) -> usize {
        self.versions.len()
    }

    /// Returns true if there are no records yet.
    pub fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    /// Adds a record. Any order works; the order of keys is the fastest.
    pub fn add(&mut self, kv: &KeyValue) -> Result<(), Desync> {
        let key = || Key::of(&kv.key);
        // The list does not tell the order of changes within a revision. It is not needed, because all records are
        // older than any change that follows. A file only needs a different number for each.
        let revision =
            Revision { main: kv.mod_revision, sub: self.file.as_ref().map_or(0, |file| file.next_sub.into()) };
        let version = Version::of(kv, revision, &mut self.scratch);
        let mut version = version.ok_or_else(|| Desync::Malformed { key: key(), revision: kv.mod_revision })?;
        if kv.mod_revision > self.revision {
            return Err(Desync::Backwards { revision: self.revision, current: kv.mod_revision });
        }
        if !self.ranges.contains(&kv.key) {
            return Err(Desync::Foreign { key: key(), revision: kv.mod_revision });
        }
        self.bytes.add(&version, self.file.is_some());
        if let Some(file) = &mut self.file {
            file.next_sub = file.next_sub.wrapping_add(1);
            self.journal.added.push(version.clone());
            file.hot_bytes = file.hot_bytes.saturating_sub(version.memory());
            if file.hot_bytes == 0 && KEPT_VALUES.evictable(&version) > 0 {
                version = version.without_value();
            }
        }
        self.versions.push(version);
        Ok(())
    }

    /// Returns the ranges, the memory use of the records, and a keyspace whose history begins at the list.
    pub(super) fn finish(self) -> Result<(Ranges, LiveBytes, Keyspace), Desync> {
        let MirrorLoader { ranges, revision, mut versions, bytes, file, .. } = self;
        versions.sort_unstable_by(|a, b| a.key().cmp(b.key()));
        if let Some(twice) = versions.windows(2).find(|pair| pair[0].key() == pair[1].key()) {
            return Err(Desync::Twice { key: Key::of(twice[0].key()) });
        }
        let has_cold = versions.iter().any(Version::is_cold);
        let chains = versions.into_iter().map(|version| Chain::of([version].into_iter())).collect();
        let keyspace = Keyspace::from_tree(Tree::build(chains), revision);
        if let Some(file) = file {
            keyspace.set_store(file.store);
        }
        if has_cold {
            keyspace.reader().allow_cold(revision);
        }
        Ok((ranges, bytes, keyspace))
    }
}
