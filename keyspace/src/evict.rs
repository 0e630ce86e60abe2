//! Chooses the values that leave memory.
//!
//! Replaced versions go first. Then come the values that no client has read for the longest time, large ones before
//! small ones. Among equals, the earliest revision goes first: values that were written together share pages of memory,
//! and only whole pages can be returned to the system.
//!
//! An eviction visits the keys with values in memory twice. The first visit adds up the bytes of each rank, which gives
//! the rank from which values must leave. So reads and writes maintain no list. A value that a client reads comes back
//! into memory, see [`crate::Reader::keep`].

use crate::{
    batch::Change,
    reader::Reader,
    record::{AGE_MAX, Version},
    tree::KeySelection,
};

/// Shorter values usually stay in memory, because a cold version needs almost as much.
pub const COLD_LEN_MIN: usize = 64;
/// Values of this length are evicted before shorter ones.
const LARGE_LEN: usize = 4096;
/// Number of revisions that one step through the history visits.
const REVISIONS_PER_STEP: usize = 1024;
/// The class of replaced versions. Below it are two classes for each age: small values and large ones.
const REPLACED: usize = 2 * (AGE_MAX as usize + 1);
/// Number of ranks in a class: 16 for each doubling of the distance from the current revision.
const RANKS_PER_CLASS: usize = 16 * 32;

/// The values that always stay in memory.
#[derive(Clone, Copy, Debug)]
pub struct KeptValues {
    /// Values that are shorter.
    pub shorter_than: usize,
    /// Values of keys for which this returns true.
    pub of_keys: fn(&[u8]) -> bool,
}

impl KeptValues {
    pub(crate) fn allows_cold(&self, key: &[u8], value_len: usize) -> bool {
        value_len >= self.shorter_than.max(1) && !(self.of_keys)(key)
    }

    /// The bytes that an eviction of the version frees; 0 if it is cold or must stay.
    pub(crate) fn evictable(&self, version: &Version) -> u64 {
        let len = version.value_len();
        if !version.is_cold() && self.allows_cold(version.key(), len) { len as u64 } else { 0 }
    }
}

/// The approximate memory of a keyspace, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceMemory {
    /// Memory that no eviction frees: the keys of all versions, and the values that always stay.
    pub keys: u64,
    /// The other values that are in memory.
    pub values: u64,
}

impl KeyspaceMemory {
    /// Keys and values together.
    pub fn total(&self) -> u64 {
        self.keys + self.values
    }
}

/// Evicts values of a keyspace. It may run beside readers and the writer. A keyspace has only one, because the leaves
/// remember in which keys it has found nothing to evict.
#[derive(Debug)]
pub struct Evictor {
    reader: Reader,
    kept: KeptValues,
    memory: KeyspaceMemory,
    /// The published revision when the last eviction began.
    last_began_at: i64,
}

impl Evictor {
    /// Creates an evictor for a keyspace with a [`crate::cold::ValueStore`].
    pub fn new(reader: Reader, kept: KeptValues) -> Evictor {
        Evictor { reader, kept, memory: KeyspaceMemory::default(), last_began_at: 0 }
    }

    /// The memory of the keyspace after the last measurement or eviction.
    pub fn memory(&self) -> KeyspaceMemory {
        self.memory
    }

    /// Measures the memory of the keyspace.
    pub fn measure(&mut self) -> KeyspaceMemory {
        self.survey(&mut |_, _| {});
        self.memory
    }

    /// Evicts values whose versions take about this number of bytes, or as many as possible. Returns the bytes of
    /// those versions. `upto` is the last revision that the store has on disk.
    pub fn evict(&mut self, bytes: u64, upto: i64) -> u64 {
        let mut by_rank = vec![0; (REPLACED + 1) * RANKS_PER_CLASS];
        self.survey(&mut |version, is_newest| {
            if let Some(rank) = rank(version, is_newest, upto) {
                by_rank[rank] += version.memory();
            }
        });
        let Some((lowest, mut of_lowest)) = cutoff(&by_rank, bytes) else { return 0 };
        let (mut evicted, mut values) = (0, self.memory.values);
        let (began_at, mut revisions) = (self.reader.revision(), Vec::new());
        self.reader.allow_cold(upto);
        let mut evict = |version: &Version, next: Option<&Version>| {
            let freed = Some(self.kept.evictable(version)).filter(|freed| *freed > 0)?;
            let rank = rank(version, next.is_none(), upto)?;
            if rank < lowest || rank == lowest && of_lowest == 0 {
                version.grow_older();
                return None;
            }
            if rank == lowest {
                of_lowest = of_lowest.saturating_sub(version.memory());
            }
            evicted += version.memory();
            values = values.saturating_sub(freed);
            if version.is_shared() {
                let changes = [version].into_iter().chain(next).map(Version::mod_revision);
                revisions.extend(changes.filter(|revision| *revision <= self.last_began_at));
            }
            Some(version.evict())
        };
        self.reader.for_each_leaf(&mut |leaf| leaf.rewrite(KeySelection::Evictable, &mut evict));
        self.evict_from_history(revisions);
        self.last_began_at = began_at;
        self.memory.values = values;
        evicted
    }

    /// Removes the last versions of a finished compaction from the history. Each would keep a page of memory in use.
    pub fn forget_compacted(&self, revision: i64) {
        self.reader.shared.forget_compacted(revision);
    }

    /// Copies versions to new allocations. After a compaction, each page of memory may hold only a few versions that
    /// remain. The copies lie close together, so those pages become free. `has_room` is called before each megabyte of
    /// versions. If it returns false, that megabyte is not copied.
    pub fn repack(&self, has_room: &dyn Fn() -> bool) {
        self.copy_all(has_room, &Version::relocated);
    }

    /// Does the same as [`Evictor::repack`], but evictable values are copied inside the function `packed`, which can
    /// choose how they are allocated. These values are moved even if the history holds them, so that no copy from an
    /// earlier call stays behind. Until the call ends, they need their memory twice. `upto` is the last revision that
    /// the store has on disk.
    pub fn pack(&self, has_room: &dyn Fn() -> bool, upto: i64, packed: fn(&mut dyn FnMut())) {
        self.copy_all(has_room, &|version| {
            // A change that is not published yet keeps the original. The next eviction makes that one cold.
            if self.kept.evictable(version) == 0 || version.mod_revision() > upto {
                return version.relocated();
            }
            let mut copy = None;
            packed(&mut || copy = Some(version.evict_to_copy()));
            copy
        });
        self.replace_since(0, &|version| self.reader.copy_in_tree(version).unwrap_or_else(|| version.clone()));
    }

    /// Replaces each version in the tree for which `copy` returns one, while there is room.
    fn copy_all(&self, has_room: &dyn Fn() -> bool, copy: &dyn Fn(&Version) -> Option<Version>) {
        let (mut left, mut may_copy) = (0_u64, false);
        let mut copy = |version: &Version, _: Option<&Version>| {
            if left == 0 {
                (left, may_copy) = (1 << 20, has_room());
            }
            left = left.saturating_sub(version.memory());
            may_copy.then(|| copy(version)).flatten()
        };
        self.reader.for_each_leaf(&mut |leaf| leaf.rewrite(KeySelection::All, &mut copy));
    }

    /// Measures the memory, and calls `visit` for each version that may be evicted.
    fn survey(&mut self, visit: &mut dyn FnMut(&Version, bool)) {
        let (mut total, mut values) = (0, 0);
        self.reader.for_each_leaf(&mut |leaf| {
            total += leaf.survey(&mut |version, next| {
                let evictable = self.kept.evictable(version);
                values += evictable;
                if evictable > 0 {
                    visit(version, next.is_none());
                }
                evictable > 0
            });
        });
        self.memory = KeyspaceMemory { keys: total - values, values };
    }

    /// Replaces the evicted versions in the history by cold ones. Otherwise the history would keep the values in
    /// memory.
    ///
    /// All changes since the last eviction began are searched, because one that was not published then may hold a
    /// version that it evicted. Of the older ones, only `revisions` are: those that wrote or replaced an evicted
    /// version.
    fn evict_from_history(&self, mut revisions: Vec<i64>) {
        let cool = |version: &Version| {
            self.reader.copy_in_tree(version).filter(Version::is_cold).unwrap_or_else(|| version.without_value())
        };
        revisions.sort_unstable();
        let mut done = 0;
        for revision in revisions {
            if revision > done {
                done = self.replace_in_batches(revision, 1, &cool).unwrap_or(i64::MAX);
            }
        }
        self.replace_since(self.last_began_at, &cool);
    }

    /// Replaces the evicted versions in the history after the revision `done`.
    fn replace_since(&self, mut done: i64, successor: &dyn Fn(&Version) -> Version) {
        let end = self.reader.revision();
        while done < end {
            done = self.replace_in_batches(done + 1, REVISIONS_PER_STEP, successor).unwrap_or(end);
        }
    }

    /// Replaces the evicted versions in the batches of this many revisions. Returns the last revision of those batches.
    fn replace_in_batches(&self, from: i64, revisions: usize, successor: &dyn Fn(&Version) -> Version) -> Option<i64> {
        let new = |version: &Version| if version.is_evicted() { successor(version) } else { version.clone() };
        let renewed = |change: &Change| Change { version: new(&change.version), prev: change.prev.as_ref().map(new) };
        let has_evicted =
            |change: &Change| change.version.is_evicted() || change.prev.as_ref().is_some_and(Version::is_evicted);
        let batches = self.reader.history(from, revisions);
        for batch in batches.iter().filter(|batch| batch.changes.iter().any(has_evicted)) {
            self.reader.shared.rewrite_batch(batch.clone(), |batch| batch.changes.iter().map(renewed).collect());
        }
        batches.last().map(|batch| batch.last())
    }
}

/// The rank of a value: the highest leaves first. Returns `None` if the value is not on disk yet.
fn rank(version: &Version, is_newest: bool, upto: i64) -> Option<usize> {
    let distance = u64::try_from(upto - version.mod_revision()).ok()? + 16;
    let doublings = distance.ilog2() - 4;
    let within_class = 16 * doublings as usize + (distance >> doublings) as usize - 16;
    let class = match is_newest {
        true => 2 * usize::from(version.age()) + usize::from(version.value_len() >= LARGE_LEN),
        false => REPLACED,
    };
    Some(class * RANKS_PER_CLASS + within_class.min(RANKS_PER_CLASS - 1))
}

/// The lowest rank from which values must leave to free `wanted` bytes, and the bytes to take from this rank. Returns
/// `None` if there is nothing to evict.
fn cutoff(by_rank: &[u64], mut wanted: u64) -> Option<(usize, u64)> {
    let mut cutoff = None;
    for (rank, bytes) in by_rank.iter().enumerate().rev().filter(|(_, bytes)| **bytes > 0) {
        if wanted == 0 {
            break;
        }
        cutoff = Some((rank, wanted));
        wanted = wanted.saturating_sub(*bytes);
    }
    cutoff
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, sync::Arc};

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::{
        cold::{OnRecord, PinnedRecords, ValueError, ValueStore},
        compact::CompactStep,
        revision::Revision,
        store::Keyspace,
    };

    /// A file from which nothing is read.
    #[derive(Debug)]
    struct UnusedStore;

    impl ValueStore for UnusedStore {
        fn pin(&self) -> Arc<dyn PinnedRecords> {
            Arc::new(UnusedStore)
        }
    }

    impl PinnedRecords for UnusedStore {
        fn read(&self, _: &[Revision], _: &mut OnRecord<'_>) -> Result<(), ValueError> {
            unreachable!("an eviction reads nothing")
        }
    }

    fn evictor(keyspace: &Keyspace) -> Evictor {
        keyspace.set_store(Arc::new(UnusedStore));
        Evictor::new(keyspace.reader(), KeptValues { shorter_than: 1, of_keys: |key| key.starts_with(b"kept") })
    }

    fn put(keyspace: &mut Keyspace, keys: impl Iterator<Item = String>, bytes: usize) {
        let mut txn = keyspace.write();
        keys.for_each(|key| drop(txn.put(key.as_bytes(), &vec![b'v'; bytes], 0)));
        txn.end();
        keyspace.publish();
    }

    #[test]
    fn an_eviction_ends_while_leaves_split_and_vanish() {
        let mut keyspace = Keyspace::new();
        let mut evictor = evictor(&keyspace);
        put(&mut keyspace, (0..10_000).map(|key| format!("{key:05}")), 10);
        let mut evicted = 0;
        for round in 0..40 {
            evicted += evictor.evict(3_000, keyspace.revision());
            // New keys split the first leaves, and deletions remove the last ones.
            put(&mut keyspace, (0..100).map(|key| format!("{round:05}/{key}")), 10);
            let mut txn = keyspace.write();
            txn.delete_range(&forebay_proto::KeyRange::Range(format!("{:05}", 9_900 - round * 100).into(), "~".into()));
            txn.end();
            keyspace.publish();
        }
        assert!(evicted >= 100_000, "{evicted}");
        assert!(evictor.evict(u64::MAX, keyspace.revision()) > 0);
        assert_eq!(evictor.evict(u64::MAX, keyspace.revision()), 0, "everything has left memory");
    }

    #[test]
    fn values_leave_in_the_order_of_their_writes_and_leave_the_history_too() {
        let mut keyspace = Keyspace::new();
        let mut evictor = evictor(&keyspace);
        (0..10).rev().for_each(|key| put(&mut keyspace, [key.to_string()].into_iter(), 1000));
        let before = evictor.measure();
        assert_eq!(before.values, 10_000);
        evictor.evict(3_000, keyspace.revision());
        let history = keyspace.reader().history(0, usize::MAX);
        let cold = history.iter().map(|batch| &batch.changes[0].version).filter(|version| version.is_cold());
        assert_eq!(cold.map(Version::key).collect::<Vec<_>>(), [b"9", b"8", b"7"]);
        assert_eq!(evictor.measure().values, 7_000);
        evictor.evict(u64::MAX, keyspace.revision() - 2);
        assert_eq!(evictor.memory().values, 2_000, "two values are not on disk yet");
    }

    /// The number of keys that the next eviction reads.
    fn visited(keyspace: &Keyspace) -> usize {
        let mut keys = 0;
        let mut count = |_: &Version, next: Option<&Version>| {
            keys += usize::from(next.is_none());
            None
        };
        keyspace.reader().for_each_leaf(&mut |leaf| leaf.rewrite(KeySelection::Evictable, &mut count));
        keys
    }

    #[test]
    fn an_eviction_skips_cold_keys_until_they_change() {
        let mut keyspace = Keyspace::new();
        let mut evictor = evictor(&keyspace);
        put(&mut keyspace, (0..1000).map(|key| format!("{key:04}")), 100);
        let read = keyspace.snapshot().get(b"0700", i64::MAX).unwrap().record().to_vec();
        evictor.evict(u64::MAX, keyspace.revision());
        evictor.measure();
        assert_eq!(visited(&keyspace), 0);
        keyspace.reader().keep(&[Version::restore(Revision { main: 2, sub: 700 }, false, &read).unwrap()]);
        put(&mut keyspace, ["0100", "0990/new"].into_iter().map(str::to_owned), 100);
        assert_eq!(visited(&keyspace), 3);
        assert_eq!(evictor.measure().values, 300);
    }

    #[test]
    fn skipping_keys_loses_no_memory_and_leaves_no_value_in_the_history() {
        let mut keyspace = Keyspace::new();
        let mut evictor = evictor(&keyspace);
        let mut random = StdRng::seed_from_u64(1);
        for round in 0..600 {
            let key = |random: &mut StdRng| format!("{:04}", random.random_range(0..500));
            put(&mut keyspace, [key(&mut random)].into_iter(), random.random_range(0..3) * 100);
            put(&mut keyspace, [key(&mut random)].into_iter(), 100);
            let mut txn = keyspace.write();
            txn.delete_range(&forebay_proto::KeyRange::Key(key(&mut random).into()));
            txn.end();
            keyspace.publish();
            if round % 100 == 99 {
                keyspace.compact(keyspace.revision() - 20).unwrap();
                keyspace.publish();
                assert_matches!(keyspace.compact_step(usize::MAX), CompactStep::Finished(..));
            }
            evictor.evict(random.random_range(0..700), keyspace.revision());

            let mut expected = KeyspaceMemory::default();
            let mut add = |version: &Version, _: Option<&Version>| {
                expected.values += evictor.kept.evictable(version);
                expected.keys += version.memory() - evictor.kept.evictable(version);
                None
            };
            keyspace.reader().for_each_leaf(&mut |leaf| leaf.rewrite(KeySelection::All, &mut add));
            assert_eq!(evictor.measure(), expected, "round {round}");
            assert_eq!(evicted_in_history(&keyspace), 0, "round {round}");
        }
    }

    fn evicted_in_history(keyspace: &Keyspace) -> usize {
        let history = keyspace.reader().history(0, usize::MAX);
        let changes = history.iter().flat_map(|batch| &batch.changes);
        changes.flat_map(|change| change.prev.iter().chain([&change.version])).filter(|held| held.is_evicted()).count()
    }

    #[test]
    fn an_evicted_value_is_also_dropped_from_the_old_change_that_replaced_it() {
        let mut keyspace = Keyspace::new();
        let mut evictor = evictor(&keyspace);
        for key in ["a", "b", "a", "b"] {
            put(&mut keyspace, [key.to_owned()].into_iter(), 100);
        }
        for left in [300, 200] {
            evictor.evict(1, keyspace.revision());
            assert_eq!((evictor.measure().values, evicted_in_history(&keyspace)), (left, 0));
        }
    }

    #[test]
    fn the_next_eviction_finds_a_value_that_an_unpublished_change_held() {
        let mut keyspace = Keyspace::new();
        let mut evictor = evictor(&keyspace);
        put(&mut keyspace, ["a".to_owned()].into_iter(), 100);
        let mut txn = keyspace.write();
        txn.put(b"a", b"new", 0);
        txn.end();
        evictor.evict(u64::MAX, keyspace.reader().revision());
        keyspace.publish();
        assert_eq!(evicted_in_history(&keyspace), 1);
        put(&mut keyspace, ["b".to_owned()].into_iter(), 100);
        evictor.evict(1, keyspace.revision());
        assert_eq!(evicted_in_history(&keyspace), 0);
    }

    #[test]
    fn a_compaction_within_a_batch_leaves_nothing_that_it_removed() {
        let mut keyspace = Keyspace::new();
        let evictor = evictor(&keyspace);
        (0..4).for_each(|_| drop(keyspace.write().put(b"key", b"value", 0)));
        keyspace.publish();
        let mut compact = |revision| {
            keyspace.compact(revision).unwrap();
            keyspace.publish();
            let CompactStep::Finished(_, removed) = keyspace.compact_step(usize::MAX) else { panic!("not finished") };
            evictor.forget_compacted(revision);
            let revisions =
                |change: &Change| (change.version.mod_revision(), change.prev.as_ref().map(Version::mod_revision));
            (removed.len(), keyspace.reader().history(0, usize::MAX)[0].changes.iter().map(revisions).collect())
        };
        assert_eq!(compact(4), (2, vec![(4, None), (5, Some(4))]));
        assert_eq!(compact(5), (1, vec![(5, None)]));
    }

    #[test]
    fn a_compaction_leaves_no_put_that_its_own_txn_has_deleted() {
        let mut keyspace = Keyspace::new();
        let evictor = evictor(&keyspace);
        let mut txn = keyspace.write();
        txn.put(b"kept", b"value", 0);
        txn.put(b"short-lived", b"value", 0);
        txn.delete_range(&forebay_proto::KeyRange::Key("short-lived".into()));
        drop(txn);
        keyspace.publish();
        keyspace.compact(2).unwrap();
        keyspace.publish();
        assert_matches!(keyspace.compact_step(usize::MAX), CompactStep::Finished(2, removed) if removed.len() == 1);
        evictor.forget_compacted(2);
        let history = keyspace.reader().history(2, usize::MAX);
        let changes = history[0].changes.iter().map(|change| (change.version.key(), change.version.is_tombstone()));
        assert_eq!(Vec::from_iter(changes), [(&b"kept"[..], false), (b"short-lived", true)]);
    }

    #[test]
    fn packing_moves_values_out_of_the_history_too_and_evictions_still_find_them() {
        let mut keyspace = Keyspace::new();
        let mut evictor = evictor(&keyspace);
        for key in ["a", "b", "a", "b"] {
            put(&mut keyspace, [key.to_owned()].into_iter(), 100);
        }
        let in_history = |keyspace: &Keyspace| {
            let history = keyspace.reader().history(0, usize::MAX);
            let changes = history.iter().flat_map(|batch| &batch.changes);
            changes.flat_map(|change| change.prev.iter().chain([&change.version])).cloned().collect::<Vec<_>>()
        };
        let before = in_history(&keyspace);
        let mut txn = keyspace.write();
        txn.put(b"a", b"new", 0);
        txn.end();
        evictor.pack(&|| true, keyspace.reader().revision() - 1, |work| work());
        for (old, new) in before.iter().zip(in_history(&keyspace)) {
            assert_eq!(old.record(), new.record());
            let is_on_disk = old.mod_revision() < keyspace.reader().revision();
            assert_eq!(old.record().as_ptr() != new.record().as_ptr(), is_on_disk, "{old:?}");
        }
        keyspace.publish();
        assert_eq!(evicted_in_history(&keyspace), 1);
        evictor.evict(u64::MAX, keyspace.revision());
        assert!(in_history(&keyspace).iter().all(Version::is_cold));
    }

    #[test]
    fn old_large_and_unread_values_leave_first_and_some_never() {
        let mut keyspace = Keyspace::new();
        let mut evictor = evictor(&keyspace);
        for (keys, bytes) in [(["kept", "large"], 5000), (["read", "small"], 100), (["read", "kept"], 100)] {
            put(&mut keyspace, keys.into_iter().map(str::to_owned), bytes);
        }
        let get = |keyspace: &Keyspace, key: &str| keyspace.snapshot().get(key.as_bytes(), i64::MAX).unwrap();
        get(&keyspace, "read").write(crate::RecordForm::Full, &mut Vec::new());
        let mut is_cold = |bytes| {
            evictor.evict(bytes, keyspace.revision());
            ["large", "small", "read", "kept"].map(|key| get(&keyspace, key).is_cold())
        };
        assert_eq!(is_cold(1), [false; 4], "an old version is enough");
        assert_eq!(is_cold(1), [true, false, false, false]);
        assert_eq!(is_cold(1), [true, true, false, false]);
        assert_eq!(is_cold(u64::MAX), [true, true, true, false]);
    }
}
