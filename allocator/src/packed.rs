//! Blocks of their exact size, for the values that remain after a compaction.
//!
//! mimalloc rounds a size up by as much as a quarter: a value of 10 KiB takes 12. Packed blocks lie one after the other
//! in a chunk. Gaps are not reused, and the chunk is freed with its last block. That suits versions of keys, because
//! they are freed by the next compaction, which packs the remaining ones again.
//!
//! ```text
//! | holders | pointer to the chunk | block | pointer to the chunk | block | …
//! ```
//!
//! The address of a packed block is an odd multiple of 8. Those of mimalloc are multiples of 16 at these sizes, as C
//! requires of `malloc`. So freeing needs no lookup.

use std::{
    alloc::{GlobalAlloc, Layout},
    cell::Cell,
    ops::RangeInclusive,
    ptr,
    sync::atomic::{AtomicUsize, Ordering},
};

use mimalloc::MiMalloc;
use rustix::mm::{self, MapFlags, ProtFlags};

/// The sizes that are packed. Smaller blocks would gain less than their pointer takes. In larger ones, most of the
/// rounding is whole pages that are never touched.
const SIZES: RangeInclusive<usize> = 256..=48 << 10;
/// The size of a chunk. Chunks come straight from the system. mimalloc would round them up too, with memory that old
/// values have left resident.
const CHUNK: usize = 1 << 20;
/// The room for the pointer before each block, which is also the alignment of blocks.
const POINTER: usize = 8;
/// Pointers are at multiples of this.
const STRIDE: usize = 16;

/// The beginning of a chunk: the number of its blocks, plus one while a thread fills it.
type Holders = AtomicUsize;

thread_local! {
    static IS_PACKING: Cell<bool> = const { Cell::new(false) };
    /// The chunk that this thread fills, and its bytes in use. Null counts as full.
    static CURRENT: Cell<(*mut Holders, usize)> = const { Cell::new((ptr::null_mut(), CHUNK)) };
}

/// Runs `work`, and packs what it allocates. The thread keeps its last chunk for the next call.
pub fn with_packing(work: &mut dyn FnMut()) {
    IS_PACKING.set(true);
    work();
    IS_PACKING.set(false);
}

/// Returns true if a new block must come from [`alloc`].
#[inline]
pub(super) fn should_pack(layout: Layout) -> bool {
    SIZES.contains(&layout.size()) && layout.align() <= POINTER && IS_PACKING.get()
}

/// Returns true if the block came from [`alloc`].
#[inline]
pub(super) fn owns(block: *mut u8, layout: Layout) -> bool {
    layout.size() >= *SIZES.start() && !block.addr().is_multiple_of(STRIDE)
}

/// Allocates a block with one of the [`SIZES`]. Returns null if there is no memory.
#[cold]
pub(super) fn alloc(size: usize) -> *mut u8 {
    assert!(SIZES.contains(&size));
    let needed = (POINTER + size).next_multiple_of(STRIDE);
    let (mut chunk, mut used) = CURRENT.get();
    // SAFETY: `CURRENT` holds its chunk, and only this thread writes behind `used`. The block ends within the chunk,
    // and `used` is a multiple of `STRIDE`, so the pointer is aligned.
    unsafe {
        if used + needed > CHUNK {
            let access = ProtFlags::READ | ProtFlags::WRITE;
            let Ok(next) = mm::mmap_anonymous(ptr::null_mut(), CHUNK, access, MapFlags::PRIVATE) else {
                return ptr::null_mut();
            };
            let next = next.cast::<Holders>();
            next.write(Holders::new(1));
            if !chunk.is_null() {
                release_chunk(chunk);
            }
            (chunk, used) = (next, STRIDE);
        }
        (*chunk).fetch_add(1, Ordering::Relaxed);
        CURRENT.set((chunk, used + needed));
        let pointer = chunk.cast::<u8>().add(used);
        pointer.cast::<*mut Holders>().write(chunk);
        pointer.add(POINTER)
    }
}

/// Frees a block, on any thread.
///
/// # Safety
/// The block came from [`alloc`], and is not used afterwards.
#[cold]
pub(super) unsafe fn free(block: *mut u8) {
    // SAFETY: `alloc` wrote the pointer, and counted the block as a holder.
    unsafe { release_chunk(block.sub(POINTER).cast::<*mut Holders>().read()) }
}

/// Moves a block to one of mimalloc with another size. Returns null, and leaves the block, if there is no memory.
///
/// # Safety
/// The block came from [`alloc`], and the rules of [`GlobalAlloc::realloc`] apply.
#[cold]
pub(super) unsafe fn unpack(block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
    // SAFETY: the caller promises a valid size, and both blocks have the bytes that are copied.
    unsafe {
        let moved = MiMalloc.alloc(Layout::from_size_align_unchecked(size, layout.align()));
        if !moved.is_null() {
            moved.copy_from_nonoverlapping(block, size.min(layout.size()));
            free(block);
        }
        moved
    }
}

/// Removes one holder of a chunk, and frees the chunk if that was the last one.
///
/// # Safety
/// The caller is counted as a holder, and does not use the chunk afterwards.
unsafe fn release_chunk(chunk: *mut Holders) {
    // SAFETY: the chunk lives while it has holders. The ordering puts all their accesses before the end of the chunk.
    unsafe {
        if (*chunk).fetch_sub(1, Ordering::AcqRel) == 1 {
            // If this fails, the chunk only stays mapped.
            let _ = mm::munmap(chunk.cast(), CHUNK);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{slice, thread};

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

    use super::{super::Allocator, *};

    /// A block that is filled with one byte, and checks that when it is freed.
    struct Block(*mut u8, Layout, u8);

    // SAFETY: it owns its memory.
    unsafe impl Send for Block {}

    impl Block {
        fn new(size: usize, align: usize, byte: u8) -> Block {
            let layout = Layout::from_size_align(size, align).unwrap();
            let start = unsafe { Allocator.alloc(layout) };
            assert!(start.addr().is_multiple_of(align));
            unsafe { start.write_bytes(byte, size) };
            Block(start, layout, byte)
        }

        fn packed(size: usize, align: usize, byte: u8) -> Block {
            let mut block = None;
            with_packing(&mut || block = Some(Block::new(size, align, byte)));
            block.unwrap()
        }

        fn is_packed(&self) -> bool {
            owns(self.0, self.1)
        }

        fn resize(&mut self, size: usize) {
            let kept = size.min(self.1.size());
            self.0 = unsafe { Allocator.realloc(self.0, self.1, size) };
            self.1 = Layout::from_size_align(size, self.1.align()).unwrap();
            unsafe { self.0.add(kept).write_bytes(self.2, size - kept) };
        }
    }

    impl Drop for Block {
        fn drop(&mut self) {
            assert!(unsafe { slice::from_raw_parts(self.0, self.1.size()) } == vec![self.2; self.1.size()]);
            unsafe { Allocator.dealloc(self.0, self.1) }
        }
    }

    #[test]
    fn blocks_of_mimalloc_are_never_taken_for_packed_ones() {
        let sizes = (1..2000).chain((2000..2 * SIZES.end()).step_by(997));
        for mut block in sizes.flat_map(|size| [1, 8, 8].map(|align| Block::new(size, align, 1))).collect::<Vec<_>>() {
            assert!(!block.is_packed(), "{:?}", block.1);
            block.resize(block.1.size() + 250);
            assert!(!block.is_packed(), "{:?}", block.1);
        }
    }

    #[test]
    fn packed_blocks_are_adjacent_and_hold_their_chunk() {
        let (first, mut second) = (Block::packed(10_290, 8, 1), Block::packed(10_290, 8, 2));
        assert_eq!(second.0.addr() - first.0.addr(), 10_304);
        let chunk = CURRENT.get().0;
        let holders = || unsafe { (*chunk).load(Ordering::Relaxed) };
        assert_eq!(holders(), 3);
        second.resize(20_000);
        assert_eq!(holders(), 2);
        (0..200).for_each(|_| drop(Block::packed(10_290, 8, 3)));
        assert_eq!(holders(), 1, "the thread fills another chunk");
    }

    #[test]
    fn blocks_keep_their_bytes_while_other_threads_free_their_neighbours() {
        let mut random = StdRng::seed_from_u64(1);
        let mut blocks = Vec::new();
        thread::scope(|scope| {
            for round in 0..20_000 {
                let size = 1 + (random.random_range(0..2 * SIZES.end()) >> random.random_range(0..10));
                let align = 1 << random.random_range(0..6);
                let mut block = Block::packed(size, align, random.random());
                assert_eq!(block.is_packed(), SIZES.contains(&size) && align <= 8, "{:?}", block.1);
                if round % 10 == 0 {
                    block.resize(random.random_range(1..2 * size + 1));
                }
                blocks.push(block);
                if blocks.len() == 1000 {
                    blocks.shuffle(&mut random);
                    let freed = blocks.split_off(100);
                    scope.spawn(|| drop(freed));
                }
            }
        });
    }
}
