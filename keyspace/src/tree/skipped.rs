//! The keys of a leaf that evictions skip.
//!
//! With much more data than memory, nearly all values are cold. Without this set, each eviction would read every
//! version to find that out again, at the cost of a cache miss for each.

use super::{NODE_LEN, chain::Chain};

const _: () = assert!(NODE_LEN <= u64::BITS as usize, "each key of a leaf has a bit");

/// The positions of keys that have no value to evict. A key leaves the set before its versions change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SkippedKeys {
    positions: u64,
    /// The memory of all versions of these keys.
    memory: u64,
}

impl SkippedKeys {
    pub(super) fn memory(self) -> u64 {
        self.memory
    }

    pub(super) fn contains(self, index: usize) -> bool {
        self.positions & 1 << index != 0
    }

    pub(super) fn add(&mut self, index: usize, memory: u64) {
        self.positions |= 1 << index;
        self.memory += memory;
    }

    /// Removes a key. If it has several versions, the whole set is emptied, because the writer must not take the time
    /// to add up their memory.
    pub(super) fn remove(&mut self, index: usize, chain: &Chain) {
        if self.contains(index) {
            *self = chain.only().map_or_else(SkippedKeys::default, |version| SkippedKeys {
                positions: self.positions & !(1 << index),
                memory: self.memory - version.memory(),
            });
        }
    }

    /// Moves the positions from `index` on up by one, for a new key.
    pub(super) fn make_room(&mut self, index: usize) {
        let moved = self.positions & u64::MAX << index;
        self.positions = self.positions & !moved | moved << 1;
    }
}
