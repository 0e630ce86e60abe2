//! Lets lists take turns if they do not fit into the memory together.
//!
//! A list reserves memory page by page. Several lists could each get a part, wait for each other, and all be refused.
//! So a list with more than one page first claims its expected size.
//!
//! Any list that fits may begin, so that a larger one that waits delays nobody. Each priority level counts its own
//! claims, because a list of another level may wait long for its seats.

use std::{collections::HashMap, time::Duration};

use forebay_policies::LevelId;
use tokio::{sync::watch, time};

use crate::admission::memory::OutOfMemory;

/// A list is small if it needs at most one in this many parts of the memory. Large lists leave one part free.
const PARTS: usize = 16;

/// The claims of all lists.
#[derive(Clone)]
pub(super) struct MemoryClaims {
    claimed: watch::Sender<HashMap<LevelId, ClaimedBytes>>,
    memory_bytes: usize,
}

/// The sums of the claims of one level.
#[derive(Default)]
struct ClaimedBytes {
    small: usize,
    large: usize,
}

/// The claim of one list. Dropping it lets other lists begin.
pub(super) struct MemoryClaim {
    claims: MemoryClaims,
    level: LevelId,
    /// 0 until the claim is granted.
    bytes: usize,
}

impl MemoryClaims {
    pub(super) fn new(memory_bytes: usize) -> MemoryClaims {
        MemoryClaims { claimed: watch::Sender::default(), memory_bytes }
    }

    pub(super) fn empty_claim(&self, level: LevelId) -> MemoryClaim {
        MemoryClaim { claims: self.clone(), level, bytes: 0 }
    }
}

impl MemoryClaim {
    /// Changes the claim to a new estimate. Returns false if the list must wait for others.
    ///
    /// A claim that was granted may always grow. Otherwise lists would wait for each other again.
    pub(super) fn try_set(&mut self, expected_bytes: usize) -> bool {
        let memory = self.claims.memory_bytes;
        let is_small = |bytes: usize| bytes <= memory / PARTS;
        let large_max = memory - memory / PARTS;
        let (before, wanted) = (self.bytes, expected_bytes.min(large_max));
        self.claims.claimed.send_if_modified(|claimed| {
            let ClaimedBytes { small, large } = claimed.entry(self.level).or_default();
            // A large list does not wait for small ones, because there may never be a moment without them.
            let fits = if is_small(wanted) { *small + *large + wanted <= memory } else { *large + wanted <= large_max };
            if fits || before > 0 {
                *(if is_small(before) { &mut *small } else { &mut *large }) -= before;
                *(if is_small(wanted) { small } else { large }) += wanted;
                self.bytes = wanted;
            }
            // Only freed memory wakes the lists that wait.
            self.bytes < before
        });
        self.bytes == wanted
    }

    /// Waits until other lists leave room for this one.
    pub(super) async fn wait_for(&mut self, expected_bytes: usize, wait_max: Duration) -> Result<(), OutOfMemory> {
        let mut freed = self.claims.claimed.subscribe();
        let waiting = async {
            while !self.try_set(expected_bytes) {
                freed.changed().await.expect("the claim holds a sender");
            }
        };
        time::timeout(wait_max, waiting).await.map_err(|_| OutOfMemory)
    }
}

impl Drop for MemoryClaim {
    fn drop(&mut self) {
        self.try_set(0);
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_list_waits_only_for_those_of_its_level_with_which_it_does_not_fit() {
        let claims = MemoryClaims::new(1600);
        let [mut running, mut huge, mut other, mut small] = [0; 4].map(|level| claims.empty_claim(LevelId(level)));
        assert!(running.try_set(800));
        let mut waiting = std::pin::pin!(huge.wait_for(usize::MAX, Duration::from_secs(1)));
        assert!(poll!(&mut waiting).is_pending());
        assert!(!other.try_set(701) && other.try_set(700));
        assert!(small.try_set(100) && !claims.empty_claim(LevelId(0)).try_set(1), "one part is left for small lists");
        assert!(claims.empty_claim(LevelId(1)).try_set(1500), "a list of another level");
        assert!(running.try_set(1000), "a granted claim grows");
        drop(running);
        assert!(poll!(&mut waiting).is_pending());
        drop(other);
        assert_eq!(waiting.await, Ok(()), "it does not wait for the small list");
    }
}
