//! Searches the keys of a node without a cache miss for each comparison.
//!
//! The keys of a node share a prefix, often a long one (`/registry/pods/default/`). A node stores this prefix once, and
//! for each key the next eight bytes as one number, the *head*. The heads almost always decide a comparison. Only keys
//! with equal heads are compared in full.

use smallvec::SmallVec;

use super::NODE_LEN;

/// Maximum length of a prefix that needs no allocation.
const PREFIX_INLINE: usize = 40;

/// The heads of a node's keys, in the order of the keys. The keys themselves are stored elsewhere.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyHeads {
    /// Invariant: every key starts with this prefix.
    prefix: SmallVec<u8, PREFIX_INLINE>,
    /// For each key, the eight bytes after the prefix, in big-endian order and padded with zeros. Invariant: ascending,
    /// as the keys are.
    heads: SmallVec<u64, NODE_LEN>,
}

impl KeyHeads {
    /// Creates the heads of ascending keys.
    pub(super) fn of<'k>(keys: impl DoubleEndedIterator<Item = &'k [u8]> + Clone) -> KeyHeads {
        let mut ends = keys.clone();
        let first = ends.next().unwrap_or_default();
        let last = ends.next_back().unwrap_or(first);
        // The keys are sorted, so a prefix shared by the first and the last key is shared by all.
        let prefix = &first[..shared_len(first, last)];
        KeyHeads { prefix: prefix.into(), heads: keys.map(|key| head(&key[prefix.len()..])).collect() }
    }

    /// The index of `key`, or the index where it would be inserted. `full` returns the key at an index.
    pub(super) fn search<'k>(&self, key: &[u8], full: impl Fn(usize) -> &'k [u8]) -> Result<usize, usize> {
        let shared = shared_len(key, &self.prefix);
        if shared < self.prefix.len() {
            let is_below = key.get(shared).is_none_or(|byte| *byte < self.prefix[shared]);
            return Err(if is_below { 0 } else { self.heads.len() });
        }
        let tail = &key[shared..];
        let sought = head(tail);
        let mut low = self.heads.partition_point(|head| *head < sought);
        if self.heads.get(low).is_none_or(|head| *head != sought) {
            return Err(low);
        }
        let mut high = low + self.heads[low..].partition_point(|head| *head == sought);
        while low < high {
            let middle = low.midpoint(high);
            match full(middle)[shared..].cmp(tail) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
                std::cmp::Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }

    /// Adds the head of a key. Returns false if the key does not have the prefix; then the caller must rebuild the
    /// heads.
    #[must_use]
    pub(super) fn insert(&mut self, index: usize, key: &[u8]) -> bool {
        let fits = !self.heads.is_empty() && key.starts_with(&self.prefix);
        if fits {
            self.heads.insert(index, head(&key[self.prefix.len()..]));
        }
        fits
    }

    pub(super) fn remove(&mut self, index: usize) {
        self.heads.remove(index);
    }

    /// The address of the prefix, if it is so long that it has an allocation of its own.
    pub(super) fn prefix_address(&self) -> Option<usize> {
        self.prefix.spilled().then(|| self.prefix.as_ptr().addr())
    }

    /// Copies the prefix into a new allocation, and returns the old one.
    pub(super) fn relocate_prefix(&mut self) -> Vec<u8> {
        let copy = SmallVec::from(self.prefix.as_slice());
        std::mem::replace(&mut self.prefix, copy).into_vec()
    }
}

fn head(tail: &[u8]) -> u64 {
    match tail.first_chunk() {
        Some(bytes) => u64::from_be_bytes(*bytes),
        None => {
            let mut bytes = [0; 8];
            bytes[..tail.len()].copy_from_slice(tail);
            u64::from_be_bytes(bytes)
        }
    }
}

/// The length of the common prefix.
fn shared_len(a: &[u8], b: &[u8]) -> usize {
    // Whole blocks first, because long keys may share kilobytes.
    const BLOCK: usize = 64;
    let blocks = a.as_chunks::<BLOCK>().0.iter().zip(b.as_chunks::<BLOCK>().0).take_while(|(a, b)| a == b).count();
    let at = blocks * BLOCK;
    at + a[at..].iter().zip(&b[at..]).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn a_shared_prefix_ends_at_the_first_difference_or_with_the_shorter_key() {
        let key = [7; 200];
        for at in 0..key.len() {
            let mut other = key;
            other[at] = 8;
            assert_eq!(shared_len(&key, &other), at);
            assert_eq!((shared_len(&key, &key[..at]), shared_len(&key[..at], &key)), (at, at));
        }
    }

    #[test]
    fn a_search_answers_as_a_plain_one_does() {
        let mut random = StdRng::seed_from_u64(1);
        for round in 0..500 {
            let stem: Vec<u8> = vec![b'/'; random.random_range(0..60)];
            let mut random_key = || {
                let mut key = stem[..random.random_range(stem.len() / 2..=stem.len())].to_vec();
                key.extend((0..random.random_range(0..12)).map(|_| random.random_range(0..2u8)));
                key
            };
            let mut keys: Vec<_> = (0..40).map(|_| random_key()).collect();
            keys.sort();
            keys.dedup();
            let (mut heads, mut held) = (KeyHeads::of([].into_iter()), Vec::<Vec<u8>>::new());
            let probes: Vec<_> = (0..40).map(|_| random_key()).chain(keys.clone()).collect();
            for key in keys {
                let index = held.binary_search(&key).unwrap_err();
                held.insert(index, key);
                if !heads.insert(index, &held[index]) {
                    heads = KeyHeads::of(held.iter().map(Vec::as_slice));
                }
                for probe in &probes {
                    assert_eq!(
                        heads.search(probe, |i| &held[i]),
                        held.binary_search(probe),
                        "round {round}, {probe:?} in {held:?}"
                    );
                }
            }
            assert_eq!(heads.heads.len(), held.len());
        }
    }
}
