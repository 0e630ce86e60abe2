//! Control of mimalloc, the allocator of the binary.

/// Returns free memory to the system at once. Otherwise mimalloc does so only when the process allocates again.
#[expect(unsafe_code, reason = "mimalloc has no safe binding for this function")]
pub(crate) fn release_memory() {
    // SAFETY: `mi_collect` takes no pointer, touches only free memory, and may be called from any thread at any time.
    unsafe { libmimalloc_sys::mi_collect(true) }
}
