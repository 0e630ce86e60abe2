//! The threads that read cold values for responses. Sorts and compares of whole ranges use
//! [`crate::range::evaluate_blocking`].
//!
//! Their number is fixed, because the allocator keeps about a megabyte for each thread that has loaded values. The
//! runtime's own pool would start hundreds of threads under a flood of reads, and keep them while a few reads go on.

use std::sync::{Arc, LazyLock};

use forebay_edge::listener::MemoryPermit;
use tokio::runtime::{Builder, Runtime};
use tokio_util::task::AbortOnDropHandle;

/// The number of reads that wait for the disk at a time. Further ones wait for a thread.
const THREADS_MAX: usize = 32;

/// The result of work on these threads. Dropping it cancels work that has not begun, so that the reads of clients that
/// gave up do not delay others.
pub type DiskWork<T> = AbortOnDropHandle<T>;

/// Runs work that waits for the disk. It must wait for nothing else, because all reads share these threads.
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> DiskWork<T> {
    // Only its pool for blocking work is used.
    static POOL: LazyLock<Runtime> = LazyLock::new(|| {
        let pool = Builder::new_current_thread().max_blocking_threads(THREADS_MAX).thread_name("cold-read").build();
        pool.expect("a runtime without drivers needs nothing of the system")
    });
    DiskWork::new(POOL.spawn_blocking(work))
}

/// Does the same as [`spawn`] for a response that holds a permit. Meanwhile, its client does not count as slow.
pub fn spawn_for<T: Send + 'static>(permit: &MemoryPermit, work: impl FnOnce() -> T + Send + 'static) -> DiskWork<T> {
    let in_progress = permit.begin_response();
    spawn(move || {
        let _in_progress = in_progress;
        work()
    })
}

/// Returns a guard for a caller, and a function that returns true until the guard is dropped. With it, work on another
/// thread can end when its client has gone.
pub fn caller_guard() -> (impl Send + Sync, impl Fn() -> bool + Send + 'static) {
    let guard = Arc::new(());
    let caller = Arc::downgrade(&guard);
    (guard, move || caller.strong_count() > 0)
}

#[cfg(test)]
mod tests {
    use std::{
        collections::HashSet,
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering},
        },
        thread,
        time::Duration,
    };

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

    #[tokio::test]
    async fn cancelled_reads_do_not_start() {
        let (disk, begun) = (Arc::new(parking_lot::RwLock::new(())), Arc::new(AtomicUsize::new(0)));
        {
            let _stalled = disk.write();
            for _ in 0..10 * THREADS_MAX {
                let (disk, begun) = (disk.clone(), begun.clone());
                drop(spawn(move || {
                    begun.fetch_add(1, Ordering::Relaxed);
                    drop(disk.read());
                }));
            }
        }
        spawn(|| ()).await.unwrap();
        assert!(begun.load(Ordering::Relaxed) <= THREADS_MAX);
    }
}
