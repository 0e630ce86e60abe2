//! Returns the free memory of a role to the system. The allocator does so only while the process is busy, so a quiet
//! one would keep what a large list or delete once took.

use std::time::Duration;

use tokio::{runtime::Handle, task, time};

const INTERVAL: Duration = Duration::from_secs(5);

/// Runs until it is dropped.
pub(super) async fn release_regularly() {
    loop {
        time::sleep(INTERVAL).await;
        let _ = task::spawn_blocking(forebay_allocator::release).await;
        // Idle workers give up their empty pages only when they are woken. A task for each wakes most of them.
        (0..Handle::current().metrics().num_workers()).for_each(|_| drop(tokio::spawn(async {})));
    }
}
