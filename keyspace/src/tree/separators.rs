//! The keys by which an inner node chooses a child.

use super::heads::KeyHeads;

/// For each child except the first: the lowest key that belongs below it.
///
/// All keys share one allocation. Separate ones would lie between the versions and keep their pages in use.
#[derive(Debug)]
pub(super) struct Separators {
    heads: KeyHeads,
    bytes: Box<[u8]>,
    /// Where each key ends in `bytes`.
    ends: Box<[usize]>,
}

impl Separators {
    /// Copies ascending keys.
    pub(super) fn of(keys: &[&[u8]]) -> Separators {
        let mut end = 0;
        let ends = keys.iter().map(|key| {
            end += key.len();
            end
        });
        Separators { heads: KeyHeads::of(keys.iter().copied()), bytes: keys.concat().into(), ends: ends.collect() }
    }

    pub(super) fn get(&self, index: usize) -> &[u8] {
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.bytes[start..self.ends[index]]
    }

    pub(super) fn to_vec(&self) -> Vec<&[u8]> {
        (0..self.ends.len()).map(|index| self.get(index)).collect()
    }

    /// The index of the child that contains the key, or would contain it.
    pub(super) fn child_of(&self, key: &[u8]) -> usize {
        self.heads.search(key, |index| self.get(index)).map_or_else(|index| index, |index| index + 1)
    }
}
