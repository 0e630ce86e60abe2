//! The allocator's controls, with which a member returns memory to the system.

/// Controls of the global allocator. The default ones do nothing special.
#[derive(Clone, Copy, Debug)]
pub struct AllocatorControl {
    /// Returns free memory to the system at once, except what the allocator keeps for other threads.
    pub release: fn(),
    /// Gives up what the allocator keeps for the calling thread, if there was a release since its last call. Returns
    /// true then. It is cheap otherwise, so a thread calls it whenever it goes to sleep.
    pub follow_release: fn() -> bool,
    /// Runs a function, and does not round up the sizes that it allocates. Gaps between those blocks are not reused.
    pub packed: fn(&mut dyn FnMut()),
}

impl Default for AllocatorControl {
    fn default() -> AllocatorControl {
        AllocatorControl { release: || (), follow_release: || false, packed: |work| work() }
    }
}
