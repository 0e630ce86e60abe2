//! Moves versions out of parts of the memory, so that the allocator can return whole pages.
//!
//! Keys that are written in turns share pages. When some of them are deleted, every page stays in use. Copying all
//! versions in the order of their keys would need room for most copies before the first page is free. So an evacuation
//! goes by addresses, a few stripes at a time.

use std::ops::Range;

use crate::{reader::Reader, record::Version, tree::KeySelection};

/// The number of stripes. Each megabyte of addresses belongs to the next stripe, in turns.
pub const STRIPES: usize = 128;
/// The most stripes that should be evacuated at once. With more, many copies would land in them again.
pub const STRIPES_AT_ONCE_MAX: usize = 16;

impl Reader {
    /// Copies the versions in these stripes, except those that the history or a response holds. It walks all keys, and
    /// may run beside readers and the writer. Beside an eviction, a value may stay in memory until the next one.
    pub fn evacuate(&self, stripes: &Range<usize>) {
        // The old allocations are kept until the end. Otherwise the next copies would take their places.
        let (mut old_versions, mut old_prefixes) = (Vec::new(), Vec::new());
        let is_inside = |address: usize| stripes.contains(&((address >> 20) % STRIPES));
        let mut copy = |version: &Version, _: Option<&Version>| {
            is_inside(version.address()).then(|| version.relocated())?.inspect(|_| old_versions.push(version.clone()))
        };
        self.for_each_leaf(&mut |leaf| {
            leaf.rewrite(KeySelection::All, &mut copy);
            // A long prefix is about as large as a version without a value, so they share pages.
            old_prefixes.extend(leaf.relocate_prefix(is_inside));
        });
    }
}
