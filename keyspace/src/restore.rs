//! Rebuilds a keyspace from the entries of bucket `key` of a db file.
//!
//! The entries are in the order of revisions, but the tree needs the order of keys. Sorting all entries once and
//! building the tree from the bottom is several times faster than inserting them one by one.

use std::{collections::VecDeque, sync::Arc};

use crate::{
    batch::{Batch, Change},
    evict::KeptValues,
    record::{RecordError, Version},
    revision::Revision,
    shared::{PublishedState, SharedKeyspace},
    store::Keyspace,
    tree::{Chain, Tree},
};

/// The revision of an empty store.
const FIRST_REVISION: i64 = 1;
/// The compacted revision of a store before its first compaction.
const NEVER_COMPACTED: i64 = -1;
/// Approximate number of changes in a batch of restored history. A revision is never split.
const BATCH_LEN: usize = 1024;

/// Some consecutive entries of bucket `key`. Several pieces can be read in parallel and then joined in order.
#[derive(Debug, Default)]
pub struct RestorePiece {
    first: Option<Revision>,
    last: Option<Revision>,
    /// The versions in the order of revisions.
    versions: Vec<Version>,
    placeholders: Vec<Revision>,
    /// Set if only these values are loaded, and the others stay in the file.
    kept: Option<KeptValues>,
    has_cold: bool,
}

impl RestorePiece {
    /// Creates a piece that loads only these values, and leaves the others in the file.
    pub fn cold(kept: KeptValues) -> RestorePiece {
        RestorePiece { kept: Some(kept), ..RestorePiece::default() }
    }

    /// Adds the next entry. Entries must come in ascending order of revision, as in the file.
    pub fn record(&mut self, revision: Revision, tombstone: bool, record: &[u8]) -> Result<(), RecordError> {
        if let Some(last) = self.last.filter(|last| *last >= revision) {
            return Err(RecordError::Unordered(revision, last));
        }
        if !(FIRST_REVISION..i64::MAX).contains(&revision.main) || revision.sub < 0 {
            return Err(RecordError::Impossible(revision));
        }
        self.first.get_or_insert(revision);
        self.last = Some(revision);
        // `etcdutl snapshot restore --bump-revision` writes such entries: a revision without a key.
        if record.is_empty() && !tombstone {
            self.placeholders.push(revision);
        } else {
            let is_cold = |key: &[u8], value_len| self.kept.is_some_and(|kept| kept.allows_cold(key, value_len));
            let version = Version::restore_maybe_cold(revision, tombstone, record, is_cold)?;
            self.has_cold |= version.is_cold();
            self.versions.push(version);
        }
        Ok(())
    }

    /// The approximate memory that the entries take in a keyspace, in bytes.
    pub fn memory(&self) -> u64 {
        self.versions.iter().map(Version::memory).sum()
    }

    /// Adds the entries of the following piece.
    fn append(&mut self, mut next: RestorePiece) -> Result<(), RecordError> {
        if let (Some(last), Some(first)) = (self.last, next.first)
            && last >= first
        {
            return Err(RecordError::Unordered(first, last));
        }
        self.first = self.first.or(next.first);
        self.last = next.last.or(self.last);
        self.versions.append(&mut next.versions);
        self.placeholders.append(&mut next.placeholders);
        self.has_cold |= next.has_cold;
        Ok(())
    }
}

/// Builds a keyspace from the entries of bucket `key`.
#[derive(Debug)]
pub struct Restore {
    compacted: i64,
    entries: RestorePiece,
}

impl Restore {
    /// Starts a restore. `compacted` is the revision of the last *finished* compaction. If another compaction was
    /// scheduled, call [`Keyspace::compact`] after the restore. Drop its hash job, because some of the versions may
    /// already be removed.
    pub fn new(compacted: Option<i64>) -> Restore {
        Restore { compacted: compacted.unwrap_or(NEVER_COMPACTED), entries: RestorePiece::default() }
    }

    /// Adds the next entry. Entries must come in ascending order of revision, as in the file.
    pub fn record(&mut self, revision: Revision, tombstone: bool, record: &[u8]) -> Result<(), RecordError> {
        self.entries.record(revision, tombstone, record)
    }

    /// Adds the next piece of entries.
    pub fn piece(&mut self, piece: RestorePiece) -> Result<(), RecordError> {
        self.entries.append(piece)
    }

    /// Builds the keyspace and publishes it. Its revision is `revision`, or that of the last entry if this is higher.
    pub fn finish(self, revision: i64) -> Keyspace {
        let Restore { compacted, entries: RestorePiece { last, versions, placeholders, has_cold, .. } } = self;
        let revision = revision.max(FIRST_REVISION).max(last.map_or(0, |last| last.main));
        let mut before = vec![None; versions.len()];
        let chains = chains(&versions, &mut before);
        let leftovers = chains.iter().flat_map(|chain| leftovers(chain, compacted)).cloned().collect();
        let tree = Tree::build(chains);
        let history = history(&versions, &before, compacted);
        let placeholders: Arc<[Revision]> = placeholders.into();
        let published = PublishedState { tree: tree.clone(), revision, placeholders: placeholders.clone() };
        let shared = Arc::new(SharedKeyspace::new(published, compacted, history));
        if has_cold {
            shared.cold.extend_to(revision);
        }
        Keyspace::restored(tree, revision, compacted, placeholders, leftovers, shared)
    }
}

/// Groups the versions by key. Stores in `before` the index of the previous version of the same key.
fn chains(versions: &[Version], before: &mut [Option<u32>]) -> Vec<Chain> {
    let indices = 0..u32::try_from(versions.len()).expect("a store has fewer than 2^32 versions");
    let mut order: Vec<KeyPosition> = indices.map(|index| KeyPosition { head: 0, len: 0, index }).collect();
    sort(&mut order, 0, versions);
    let version = |position: &KeyPosition| &versions[position.index as usize];
    let keys = order.chunk_by(|a, b| version(a).key() == version(b).key());
    keys.map(|positions| {
        for pair in positions.windows(2) {
            before[pair[1].index as usize] = Some(pair[0].index);
        }
        Chain::of(positions.iter().map(|position| version(position).clone()))
    })
    .collect()
}

/// The index of a version, with eight bytes of its key for sorting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct KeyPosition {
    /// The eight bytes in big-endian order, padded with zeros.
    head: u64,
    /// The number of key bytes in `head`. So a key that ends here sorts before one that continues with zeros.
    len: u32,
    index: u32,
}

/// The number of bytes of a key that [`sort`] compares eight at a time. A larger value needs more stack, because keys
/// may be as long as a request.
const SORT_DEPTH_MAX: usize = 512;

/// Sorts by key, then by index. All keys must have the same first `depth` bytes.
///
/// It compares eight bytes at a time, which are stored next to each other. Comparing the keys themselves would cause a
/// cache miss at each of the about twenty comparisons that every key needs.
fn sort(positions: &mut [KeyPosition], depth: usize, versions: &[Version]) {
    if depth >= SORT_DEPTH_MAX {
        let tail = |position: &KeyPosition| &versions[position.index as usize].key()[depth..];
        return positions.sort_unstable_by(|a, b| tail(a).cmp(tail(b)).then(a.index.cmp(&b.index)));
    }
    for position in &mut *positions {
        let tail = &versions[position.index as usize].key()[depth..];
        let mut head = [0; 8];
        let len = tail.len().min(8);
        head[..len].copy_from_slice(&tail[..len]);
        (position.head, position.len) = (u64::from_be_bytes(head), len as u32);
    }
    positions.sort_unstable();
    for alike in positions.chunk_by_mut(|a, b| (a.head, a.len) == (b.head, b.len)) {
        // Keys that end here are equal, and already sorted by index.
        if alike.len() > 1 && alike[0].len == 8 {
            sort(alike, depth + 8, versions);
        }
    }
}

/// The versions that the last finished compaction should have removed. There are none if the file was always closed
/// properly.
fn leftovers(chain: &Chain, compacted: i64) -> impl Iterator<Item = &Version> {
    let newest = chain.at(Revision::end_of(compacted)).map(Version::revision);
    chain.versions().take_while(move |version| version.mod_revision() <= compacted).filter(move |version| match version
        .is_tombstone()
    {
        true => version.mod_revision() < compacted,
        false => Some(version.revision()) != newest,
    })
}

/// The changes since the compaction, in batches.
fn history(versions: &[Version], before: &[Option<u32>], compacted: i64) -> VecDeque<Arc<Batch>> {
    let first = versions.partition_point(|version| version.mod_revision() < compacted);
    let mut history = VecDeque::new();
    let mut batch = Vec::new();
    for (version, before) in versions.iter().zip(before).skip(first) {
        let begins = batch.last().is_none_or(|last: &Change| last.version.mod_revision() < version.mod_revision());
        if begins && batch.len() >= BATCH_LEN {
            history.push_back(Arc::new(Batch::new(std::mem::take(&mut batch))));
        }
        let prev = before.map(|before| &versions[before as usize]).filter(|before| !before.is_tombstone());
        batch.push(Change { version: version.clone(), prev: prev.cloned() });
    }
    if !batch.is_empty() {
        history.push_back(Arc::new(Batch::new(batch)));
    }
    history
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::{CompactStep, record::Put};

    #[test]
    fn keys_sort_as_bytes_do_and_their_versions_by_revision() {
        let mut random = StdRng::seed_from_u64(3);
        for round in 0..200 {
            let versions: Vec<Version> = (0..100)
                .map(|main| {
                    let len = random.random_range(1..20);
                    let key: Vec<u8> = (0..len).map(|at| if at < 9 { 0 } else { random.random_range(0..2) }).collect();
                    let revision = Revision { main, sub: 0 };
                    Version::put(
                        Put { revision, create_revision: 1, version: 1, lease: 0, key: &key, value: b"" },
                        &mut Vec::new(),
                    )
                })
                .collect();
            let mut before = vec![None; versions.len()];
            let sorted: Vec<_> = chains(&versions, &mut before)
                .iter()
                .flat_map(|chain| {
                    chain.versions().map(|version| (version.key().to_vec(), version.revision())).collect::<Vec<_>>()
                })
                .collect();
            let mut expected: Vec<_> =
                versions.iter().map(|version| (version.key().to_vec(), version.revision())).collect();
            expected.sort();
            assert_eq!(sorted, expected, "round {round}");
            for (index, before) in before.iter().enumerate() {
                let earlier = versions[..index].iter().rposition(|earlier| earlier.key() == versions[index].key());
                assert_eq!(before.map(|before| before as usize), earlier);
            }
        }
    }

    #[test]
    fn very_long_keys_do_not_overflow_the_stack() {
        let key = |end: &[u8]| {
            let mut key = b"k".repeat(1_500_000);
            key.extend_from_slice(end);
            key
        };
        let keys = [key(b"2"), key(b""), key(b"1"), key(b"2")];
        let versions: Vec<Version> = (0..)
            .zip(&keys)
            .map(|(main, key)| {
                let revision = Revision { main, sub: 0 };
                let put = Put { revision, create_revision: 1, version: 1, lease: 0, key, value: b"" };
                Version::put(put, &mut Vec::new())
            })
            .collect();
        let chains = chains(&versions, &mut [None; 4]);
        let sorted: Vec<Vec<i64>> =
            chains.iter().map(|chain| chain.versions().map(|version| version.revision().main).collect()).collect();
        assert_eq!(sorted, [vec![1], vec![2], vec![0, 3]]);
    }

    #[test]
    fn entries_out_of_order_or_broken_are_refused() {
        let at = |main| Revision { main, sub: 0 };
        let mut restore = Restore::new(None);
        restore.record(at(5), true, b"\x0a\x01k").unwrap();
        assert_eq!(restore.record(at(5), true, b"\x0a\x01k"), Err(RecordError::Unordered(at(5), at(5))));
        assert_eq!(restore.record(at(6), true, b""), Err(RecordError::NoKey(at(6))));
        assert_eq!(restore.record(at(7), true, b"\x0a\x02k"), Err(RecordError::Malformed(at(7))));
        for main in [i64::MIN, 0, i64::MAX] {
            assert_eq!(Restore::new(None).record(at(main), true, b"\x0a\x01k"), Err(RecordError::Impossible(at(main))));
        }
    }

    #[test]
    fn pieces_are_put_together_in_their_order() {
        let piece = |revisions: &[i64]| {
            let mut piece = RestorePiece::default();
            for main in revisions {
                piece.record(Revision { main: *main, sub: 0 }, true, b"\x0a\x01k").unwrap();
            }
            piece
        };
        let mut restore = Restore::new(None);
        for revisions in [&[2, 3][..], &[], &[5], &[6, 9]] {
            restore.piece(piece(revisions)).unwrap();
        }
        let at = |main| Revision { main, sub: 0 };
        assert_eq!(restore.piece(piece(&[9, 10])), Err(RecordError::Unordered(at(9), at(9))));
        assert_eq!(restore.record(at(8), true, b"\x0a\x01k"), Err(RecordError::Unordered(at(8), at(9))));
        assert_eq!(restore.finish(0).revision(), 9);
    }

    #[test]
    fn the_next_compaction_removes_what_the_last_left() {
        let at = |main| Revision { main, sub: 0 };
        let mut restore = Restore::new(Some(9));
        for (main, key) in [(2, b"a"), (3, b"a"), (4, b"b"), (6, b"a"), (9, b"c")] {
            let put = Put { revision: at(main), create_revision: 2, version: 1, lease: 0, key, value: b"" };
            restore.record(at(main), false, Version::put(put, &mut Vec::new()).record()).unwrap();
        }
        restore.record(at(10), true, b"\x0a\x01a").unwrap();
        restore.record(at(11), true, b"\x0a\x01c").unwrap();
        let mut keyspace = restore.finish(9);
        assert_eq!(keyspace.compact_step(1), CompactStep::Idle);
        drop(keyspace.compact(11).unwrap());
        keyspace.publish();
        let mut removed = Vec::new();
        loop {
            match keyspace.compact_step(1) {
                CompactStep::Removed(versions) => removed.extend(versions),
                CompactStep::Finished(11, versions) => break removed.extend(versions),
                step => panic!("{step:?}"),
            }
        }
        let puts = [2, 3, 6].map(|main| (at(main), false));
        assert_eq!(removed, [&puts[..], &[(at(10), true), (at(9), false)]].concat());
    }

    #[test]
    fn the_restored_revision_is_the_highest_of_all_sources() {
        assert_eq!(Restore::new(None).finish(0).revision(), 1);
        assert_eq!(Restore::new(Some(9)).finish(9).revision(), 9);
        let mut restore = Restore::new(Some(9));
        restore.record(Revision { main: 12, sub: 0 }, true, b"\x0a\x01k").unwrap();
        let keyspace = restore.finish(9);
        assert_eq!((keyspace.revision(), keyspace.compacted_revision()), (12, 9));
    }
}
