//! HashKV: a hash by which members find out if they hold the same data.
//!
//! The hash covers the entries of bucket `key` in the order of revisions, as they are on disk after the last compaction
//! has finished. Members finish compactions at different times, so entries that are about to be removed must not count.
//! The rules are:
//!
//! 1. Every entry above the compacted revision counts.
//! 2. An entry at or below the compacted revision counts if a compaction at the hashed revision would keep it. If such
//!    a compaction would keep nothing at all, this rule is off.
//! 3. A tombstone at the compacted revision never counts, because etcd before 3.5.16 did not keep it.
//!
//! When rule 2 is off, an etcd that is still compacting also counts the entries that it is about to remove. Its hash
//! then differs from the hash of an etcd that has finished.

use std::sync::Arc;

use forebay_proto::Error;

use crate::{
    cold::{ReadError, ValueError},
    reader::Reader,
    record::Version,
    revision::{REVISION_LEN, Revision},
    shared::{PublishedState, RevisionHash, SharedKeyspace},
    tree::Chain,
};

/// Maximum number of stored compaction hashes.
pub(crate) const KEPT_MAX: usize = 10;

/// Maximum size of the records that are loaded together, not counting the last one.
const GROUP_BYTES_MAX: usize = 1 << 20;

/// A hash sorts a quarter of its entries at a time, but at least this many. All at once would take a fifth as much
/// memory as the keys do.
const SORTED_MIN: usize = 64;

/// Longer values are read from the db file for a hash, if some values are cold.
const HELD_LEN_MAX: usize = 1 << 10;

/// Selects if a tombstone exactly at the hashed revision counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TombstoneRule {
    /// The tombstone counts. Used for the hash of a compaction.
    Tombstones,
    /// The tombstone does not count. Used for all other hashes.
    LiveOnly,
}

impl Reader {
    /// HashKV up to `revision`, or up to the current revision if it is 0. Also returns the current revision.
    ///
    /// If the hash of a compaction at revision 0 is stored, it is returned for `revision` 0, as in etcd.
    pub fn hash(&self, revision: i64) -> Result<(RevisionHash, i64), ReadError> {
        self.hash_while(revision, &|| true)
    }

    /// Does the same as [`Reader::hash`], but gives up once `is_wanted` returns false.
    pub fn hash_while(&self, revision: i64, is_wanted: &dyn Fn() -> bool) -> Result<(RevisionHash, i64), ReadError> {
        if let Some(kept) = self.shared.hashes.lock().iter().find(|hash| hash.revision == revision) {
            return Ok((*kept, self.revision()));
        }
        self.fresh_hash(revision, is_wanted)
    }

    /// Computes the same hash as [`Reader::hash_while`], but never returns a stored compaction hash.
    ///
    /// A compaction makes it start again. It gives up as compacted, because it may take longer than their interval.
    pub fn fresh_hash(&self, revision: i64, is_wanted: &dyn Fn() -> bool) -> Result<(RevisionHash, i64), ReadError> {
        const ATTEMPTS: usize = 5;
        for _ in 0..ATTEMPTS {
            let (published, compacted) = (self.shared.published(), self.shared.compacted());
            if revision > 0 && revision < compacted {
                return Err(Error::Compacted.into());
            }
            if revision > published.revision {
                return Err(Error::FutureRev.into());
            }
            let upto = if revision == 0 { published.revision } else { revision };
            let hash = hash(&published, compacted, upto, TombstoneRule::LiveOnly, &self.shared, is_wanted);
            if self.shared.compacted() == compacted {
                return Ok((hash?, published.revision));
            }
        }
        Err(Error::Compacted.into())
    }

    /// The stored hashes of the last compactions, ascending by revision.
    pub fn hashes(&self) -> Vec<RevisionHash> {
        self.shared.hashes.lock().clone()
    }
}

/// Computes the hash of a compaction. No version is removed until the job has run or is dropped.
#[derive(Debug)]
pub struct HashJob {
    published: PublishedState,
    /// The revision of the previous compaction.
    compacted: i64,
    revision: i64,
    shared: Arc<SharedKeyspace>,
    /// Delays the removal while the job exists.
    _held: Arc<()>,
}

impl HashJob {
    pub(crate) fn new(
        published: PublishedState,
        compacted: i64,
        revision: i64,
        shared: Arc<SharedKeyspace>,
        compaction_guard: Arc<()>,
    ) -> HashJob {
        HashJob { published, compacted, revision, shared, _held: compaction_guard }
    }

    /// Computes the hash, stores it for [`crate::Reader::hash`], and lets the removal continue. It takes up to a second
    /// for a million versions, so do not call it on the apply thread. It fails if a value cannot be read from the db
    /// file. Reading all cold values may take minutes, so it gives up once `is_wanted` returns false.
    pub fn run(self, is_wanted: &dyn Fn() -> bool) -> Result<RevisionHash, ValueError> {
        let HashJob { published, compacted, revision, shared, .. } = &self;
        let hash = hash(published, *compacted, *revision, TombstoneRule::Tombstones, shared, is_wanted)?;
        let mut hashes = self.shared.hashes.lock();
        let index = hashes.partition_point(|kept| kept.revision < hash.revision);
        hashes.insert(index, hash);
        let outdated = hashes.len().saturating_sub(KEPT_MAX);
        hashes.drain(..outdated);
        Ok(hash)
    }
}

fn hash(
    published: &PublishedState,
    compacted: i64,
    revision: i64,
    keep: TombstoneRule,
    shared: &SharedKeyspace,
    is_wanted: &dyn Fn() -> bool,
) -> Result<RevisionHash, ValueError> {
    let scope = HashScope { published, compacted, revision };
    let mut count = 0;
    let kept = scope.visit(&mut |_, _, _| count += 1);
    let capacity = (count / 4).max(SORTED_MIN);
    let checksum = |with_doomed| {
        let (mut crc, mut from) = (crc32c::crc32c(b"key"), Some(Revision::default()));
        while let Some(start) = from {
            let (entries, next) = scope.sorted(start, capacity, with_doomed);
            (crc, from) = (append(crc, entries, shared, is_wanted)?, next);
        }
        Ok::<_, ValueError>(crc)
    };
    let with_doomed = kept == KeptEntries::None || kept == KeptEntries::Tombstones && keep == TombstoneRule::LiveOnly;
    let hash = checksum(with_doomed)?;
    let other = (kept == KeptEntries::Tombstones).then(|| checksum(!with_doomed)).transpose()?;
    Ok(RevisionHash { hash, compact_revision: compacted, revision, alternative: other.filter(|other| *other != hash) })
}

/// The entries that a compaction at the hashed revision would keep.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum KeptEntries {
    None,
    /// Only tombstones at that revision.
    Tombstones,
    /// At least one live version or placeholder.
    Live,
}

/// An entry of bucket `key`. A placeholder has no version.
type Entry = (Revision, Option<Version>);

/// The entries that a hash covers.
struct HashScope<'p> {
    published: &'p PublishedState,
    compacted: i64,
    revision: i64,
}

impl HashScope<'_> {
    /// Visits the entries in any order. The flag marks *doomed* ones: those at or below the compacted revision that
    /// another compaction would remove. Returns what that compaction would keep.
    fn visit(&self, visit: &mut dyn FnMut(Revision, Option<&Version>, bool)) -> KeptEntries {
        let HashScope { published, compacted, revision } = *self;
        let mut all_kept = KeptEntries::None;
        published.tree.for_each(&mut |chain| {
            let kept = kept(chain, revision);
            if let Some(version) = kept {
                all_kept =
                    all_kept.max(if version.is_tombstone() { KeptEntries::Tombstones } else { KeptEntries::Live });
            }
            let kept = kept.map(Version::revision);
            let stayed = chain.live_at(Revision::end_of(compacted)).map(Version::revision);
            for version in chain.versions().take_while(|version| version.mod_revision() <= revision) {
                let at = version.revision();
                if at.main > compacted || stayed == Some(at) {
                    visit(at, Some(version), at.main <= compacted && kept != Some(at));
                }
            }
        });
        let placeholders = published.placeholders.iter().filter(|placeholder| placeholder.main <= revision);
        let last = placeholders.clone().next_back();
        let stayed = placeholders.clone().rfind(|placeholder| placeholder.main <= compacted);
        for at in placeholders.filter(|at| at.main > compacted || Some(*at) == stayed) {
            visit(*at, None, at.main <= compacted && Some(at) != last);
        }
        if last.is_some() { KeptEntries::Live } else { all_kept }
    }

    /// The first entries from a revision on, ascending and fewer than `capacity`, and the revision after them.
    fn sorted(&self, from: Revision, capacity: usize, with_doomed: bool) -> (Vec<Entry>, Option<Revision>) {
        let (mut entries, mut next) = (Vec::with_capacity(capacity), None);
        self.visit(&mut |at, version, is_doomed| {
            if at >= from && next.is_none_or(|next| at < next) && (with_doomed || !is_doomed) {
                entries.push((at, version.cloned()));
            }
            if entries.len() == capacity {
                let staying = capacity / 8 * 7;
                next = Some(entries.select_nth_unstable_by_key(staying, |(at, _)| *at).1.0);
                entries.truncate(staying);
            }
        });
        entries.sort_unstable_by_key(|(at, _)| *at);
        (entries, next)
    }
}

/// Continues a checksum with these entries.
fn append(
    mut crc: u32,
    mut entries: Vec<Entry>,
    shared: &SharedKeyspace,
    is_wanted: &dyn Fn() -> bool,
) -> Result<u32, ValueError> {
    // A hash over the disk may take minutes. Meanwhile it must not hold values that have to leave memory.
    let stored = shared.cold.upto();
    for version in entries.iter_mut().filter(|(at, _)| at.main <= stored).filter_map(|(_, version)| version.as_mut()) {
        if !version.is_cold() && version.value_len() >= HELD_LEN_MAX {
            *version = version.without_value();
        }
    }
    // Pin the file after the tree was read. So it has every value that left memory in the meantime.
    let cold = shared.cold.values();
    let mut entries = entries.into_iter();
    while entries.len() > 0 {
        if !is_wanted() {
            return Err(ValueError::Cancelled);
        }
        // A group has a limited size, because its cold values are in memory until they are hashed.
        let (mut group, mut bytes) = (Vec::new(), 0);
        while bytes < GROUP_BYTES_MAX
            && let Some((revision, version)) = entries.next()
        {
            bytes += REVISION_LEN + version.as_ref().map_or(0, Version::record_len);
            group.push((revision, version));
        }
        if let Some(cold) = &cold {
            cold.load(group.iter_mut().filter_map(|(_, version)| version.as_mut()))?;
        }
        for (revision, version) in group {
            crc = crc32c::crc32c_append(crc, &revision.to_bytes());
            if let Some(version) = version {
                if version.is_tombstone() {
                    crc = crc32c::crc32c_append(crc, b"t");
                }
                crc = crc32c::crc32c_append(crc, version.record());
            }
        }
    }
    Ok(crc)
}

/// The version of a key that a compaction at `revision` keeps, by the rules of etcd's hash.
fn kept(chain: &Chain, revision: i64) -> Option<&Version> {
    // A key may be deleted and put again within one revision. Then etcd uses the tombstone.
    let deleted = chain.versions().find(|version| version.is_tombstone() && version.mod_revision() == revision);
    deleted.or_else(|| chain.live_at(Revision::end_of(revision)))
}
