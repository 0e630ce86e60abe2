//! Finds the quotas of a key without testing each one. A policy may have a thousand, and each write needs them.

use smallvec::SmallVec;

use crate::Quota;

/// The prefixes of quotas, sorted. Every prefix of a key encloses the last entry that is not above the key.
#[derive(Clone, Debug, Default)]
pub(super) struct PrefixIndex(Vec<IndexedPrefix>);

#[derive(Clone, Debug)]
struct IndexedPrefix {
    prefix: Vec<u8>,
    quota: usize,
    /// The nearest earlier entry that is a prefix of this one.
    enclosing: Option<usize>,
}

impl PrefixIndex {
    pub(super) fn new(quotas: &[Quota]) -> PrefixIndex {
        let mut sorted: Vec<(&[u8], usize)> = quotas.iter().map(|quota| &quota.prefix[..]).zip(0..).collect();
        sorted.sort_unstable();
        let mut index = PrefixIndex::default();
        for (prefix, quota) in sorted {
            let enclosing = index.longest_prefix(prefix);
            index.0.push(IndexedPrefix { prefix: prefix.to_vec(), quota, enclosing });
        }
        index
    }

    /// Returns true if a quota applies to the key.
    pub(super) fn covers(&self, key: &[u8]) -> bool {
        self.longest_prefix(key).is_some()
    }

    /// The indexes of the quotas that apply to the key, ascending.
    pub(super) fn quotas_of(&self, key: &[u8]) -> SmallVec<usize, 4> {
        let mut quotas: SmallVec<_, _> = self.outwards(self.longest_prefix(key)).map(|at| self.0[at].quota).collect();
        quotas.sort_unstable();
        quotas
    }

    fn longest_prefix(&self, key: &[u8]) -> Option<usize> {
        let last = self.0.partition_point(|entry| &entry.prefix[..] <= key).checked_sub(1);
        self.outwards(last).find(|at| key.starts_with(&self.0[*at].prefix))
    }

    /// An entry, and then those that enclose it.
    fn outwards(&self, from: Option<usize>) -> impl Iterator<Item = usize> {
        std::iter::successors(from, |at| self.0[*at].enclosing)
    }
}
