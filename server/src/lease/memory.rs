//! Estimates the memory that leases take, and the memory that their end will take.

use std::collections::BTreeSet;

use forebay_keyspace::record::VERSION_OVERHEAD;

/// The bytes for the entries of a lease in the table and in the order of expiry.
const LEASE_OVERHEAD: usize = 120;
/// The bytes for the first node of a set of keys.
const SET_OVERHEAD: usize = 192;
/// The bytes for a key besides its length: the allocator's rounding, and its entry in a half-full tree.
const KEY_OVERHEAD: usize = 8 + 2 * size_of::<Box<[u8]>>();

/// The keys of one lease.
pub(super) type KeySet = BTreeSet<Box<[u8]>>;

/// The memory of all leases, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseMemory {
    /// The leases and their own copies of the attached keys.
    pub table: u64,
    /// The tombstones of these keys. They need a reserve, because a member cannot refuse the end of a lease.
    pub tombstones: u64,
}

/// Counts the keys of all leases. Every change of a [`KeySet`] goes through it.
#[derive(Debug, Default)]
pub(super) struct AttachedKeys {
    /// The number of leases with keys.
    sets: usize,
    keys: usize,
    key_bytes: usize,
}

impl AttachedKeys {
    pub(super) fn insert(&mut self, set: &mut KeySet, key: &[u8]) {
        if set.insert(key.into()) {
            self.sets += usize::from(set.len() == 1);
            self.keys += 1;
            self.key_bytes += key.len();
        }
    }

    pub(super) fn remove(&mut self, set: &mut KeySet, key: &[u8]) {
        if set.remove(key) {
            self.keys -= 1;
            self.key_bytes -= key.len();
            if set.is_empty() {
                // An empty set would keep its first node.
                *set = KeySet::new();
                self.sets -= 1;
            }
        }
    }

    /// Stops counting the keys of a lease that has ended.
    pub(super) fn forget(&mut self, set: &KeySet) {
        self.sets -= usize::from(!set.is_empty());
        self.keys -= set.len();
        self.key_bytes -= set.iter().map(|key| key.len()).sum::<usize>();
    }

    /// Returns the memory for these keys and this number of leases, each of which has a state of `lease_bytes`.
    pub(super) fn memory(&self, leases: usize, lease_bytes: usize) -> LeaseMemory {
        let copies = self.sets * SET_OVERHEAD + self.keys * KEY_OVERHEAD + self.key_bytes;
        LeaseMemory {
            table: (leases * (lease_bytes + LEASE_OVERHEAD) + copies) as u64,
            tombstones: (self.keys * VERSION_OVERHEAD + self.key_bytes) as u64,
        }
    }
}
