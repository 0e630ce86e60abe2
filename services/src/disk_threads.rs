//! The threads that read cold values.
//!
//! Their number is fixed, because the allocator keeps about a megabyte for each thread that has loaded values. The
//! runtime's own pool would start hundreds of threads under a flood of reads, and keep them while a few reads go on.

use std::sync::LazyLock;

use tokio::{
    runtime::{Builder, Runtime},
    task::JoinHandle,
};

/// The number of reads that wait for the disk at a time. Further ones wait for a thread.
const THREADS_MAX: usize = 32;

/// Runs work that waits for the disk. It must wait for nothing else, because all reads share these threads.
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    // Only its pool for blocking work is used.
    static POOL: LazyLock<Runtime> = LazyLock::new(|| {
        let pool = Builder::new_current_thread().max_blocking_threads(THREADS_MAX).thread_name("cold-read").build();
        pool.expect("a runtime without drivers needs nothing of the system")
    });
    POOL.spawn_blocking(work)
}

#[cfg(test)]
mod tests {
    use std::{collections::HashSet, thread, time::Duration};

    use super::*;

    #[tokio::test]
    async fn a_flood_of_slow_reads_shares_a_few_threads() {
        let read = || {
            thread::sleep(Duration::from_millis(5));
            thread::current().id()
        };
        let threads = futures::future::try_join_all((0..10 * THREADS_MAX).map(|_| spawn(read))).await.unwrap();
        let count = threads.into_iter().collect::<HashSet<_>>().len();
        assert!((2..=THREADS_MAX).contains(&count), "{count} threads");
    }
}
