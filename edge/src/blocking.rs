//! Runs long work in code that cannot await it. The thread's other tasks move to another thread meanwhile.

use std::sync::{
    LazyLock,
    atomic::{AtomicUsize, Ordering},
};

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};

/// A message of this size can take a tenth of a second to convert. With a small value, more threads wait for a turn.
const LONG_MESSAGE: usize = 4 << 20;

/// Runs work that takes long, or waits for the disk.
pub fn in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Converts a message of `len` bytes. One long message per processor is converted at a time, because its decoded form
/// can take ten times the memory. The caller must hold memory for the message, which limits the waiting threads.
pub fn convert<T>(len: usize, work: impl FnOnce() -> T) -> T {
    static TURNS: LazyLock<Box<[Mutex<()>]>> = LazyLock::new(|| {
        (0..std::thread::available_parallelism().map_or(1, usize::from)).map(|_| Mutex::new(())).collect()
    });
    static CONVERTED: AtomicUsize = AtomicUsize::new(0);
    if len < LONG_MESSAGE {
        return work();
    }
    in_place(|| {
        let _turn = TURNS[CONVERTED.fetch_add(1, Ordering::Relaxed) % TURNS.len()].lock();
        work()
    })
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_long_message_is_converted() {
        let converting = tokio::spawn(async {
            let (ran, has_run) = mpsc::channel();
            tokio::spawn(async move { ran.send(()) });
            convert(LONG_MESSAGE, || has_run.recv_timeout(Duration::from_secs(30)))
        });
        assert_eq!(converting.await.unwrap(), Ok(()));
    }
}
