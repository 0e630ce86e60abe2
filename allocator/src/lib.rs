//! The allocator of the binary: mimalloc, and the controls with which a member returns memory to the system.
//!
//! A program that uses this crate gets it as its global allocator. The crate is internal, and its API may change.

#![expect(unsafe_code, reason = "an allocator hands out raw memory, and mimalloc's controls have no safe binding")]

mod packed;

use std::{
    alloc::{GlobalAlloc, Layout},
    cell::Cell,
    sync::atomic::{AtomicU64, Ordering},
};

use mimalloc::MiMalloc;

pub use self::packed::with_packing;

#[cfg(not(test))]
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The number of calls of [`release`].
static RELEASES: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The value of [`RELEASES`] when this thread last called [`follow_release`].
    static FOLLOWED: Cell<u64> = const { Cell::new(0) };
}

/// Returns free memory to the system at once. Otherwise mimalloc does so only when the process allocates again.
pub fn release() {
    // SAFETY: `mi_collect` takes no pointer, touches only free memory, and may be called from any thread at any time.
    unsafe { libmimalloc_sys::mi_collect(true) }
    // Signal the other threads only now, because mimalloc skips the work above while another thread is collecting.
    RELEASES.fetch_add(1, Ordering::Relaxed);
}

/// Gives up the empty pages of this thread, if there was a release since the last call. No other thread can do that.
/// The next release returns them to the system.
pub fn follow_release() -> bool {
    let releases = RELEASES.load(Ordering::Relaxed);
    let is_new = FOLLOWED.replace(releases) != releases;
    if is_new {
        // SAFETY: as in `release`.
        unsafe { libmimalloc_sys::mi_collect(false) }
    }
    is_new
}

/// The global allocator. All memory comes from mimalloc, except the blocks of `packed`.
struct Allocator;

// SAFETY: each block is resized and freed by the allocator that made it, which `packed::owns` finds out.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's promises are passed on, here and below.
        if packed::should_pack(layout) { packed::alloc(layout.size()) } else { unsafe { MiMalloc.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { if packed::owns(block, layout) { packed::free(block) } else { MiMalloc.dealloc(block, layout) } }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        unsafe {
            match packed::owns(block, layout) {
                true => packed::unpack(block, layout, size),
                false => MiMalloc.realloc(block, layout, size),
            }
        }
    }
}
