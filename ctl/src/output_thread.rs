//! Moves the output to its own thread, for commands that renew a lease or copy keys.
//!
//! A command has one thread for all its tasks. A write to a full pipe or a paused terminal would block that thread, and
//! the work would stop. Standard output and standard error share one queue, which keeps their order.

use std::{
    cell::RefCell,
    io,
    thread::{self, JoinHandle},
};

use tokio::sync::{mpsc, oneshot};

/// Maximum number of writes that wait for the reader. Further warnings are dropped.
const QUEUE_LEN_MAX: usize = 1024;

type Queue = mpsc::Sender<Box<dyn FnOnce() + Send>>;

thread_local! {
    /// The output thread and its queue. Set on the command's thread, from [`start`] to [`finish`].
    static RUNNING: RefCell<Option<(Queue, JoinHandle<()>)>> = const { RefCell::new(None) };
}

/// Starts the output thread. From now on, the command must write to standard output only through [`run`].
pub fn start() -> io::Result<()> {
    let (queue, mut writes): (Queue, _) = mpsc::channel(QUEUE_LEN_MAX);
    let thread = thread::Builder::new().name("output".to_owned()).spawn(move || {
        while let Some(write) = writes.blocking_recv() {
            write();
        }
    })?;
    RUNNING.set(Some((queue, thread)));
    Ok(())
}

/// Runs a write on the output thread, and returns its result. Without that thread, the write runs at once.
pub async fn run(write: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    let Some(queue) = queue() else { return write() };
    let (sender, result) = oneshot::channel();
    // If the thread has ended, the next line reports that.
    let _ = queue.send(Box::new(move || _ = sender.send(write()))).await;
    result.await.map_err(io::Error::other)?
}

/// Like [`run`], but does not wait for the output thread. The write is dropped if the queue is full.
pub fn run_detached(write: impl FnOnce() + Send + 'static) {
    match queue() {
        Some(queue) => _ = queue.try_send(Box::new(write)),
        None => write(),
    }
}

/// Waits for the queued writes, and ends the output thread. The command's tasks must have been dropped.
pub fn finish() {
    if let Some((queue, thread)) = RUNNING.take() {
        drop(queue);
        // A panic of the thread has been printed.
        let _ = thread.join();
    }
}

fn queue() -> Option<Queue> {
    RUNNING.with_borrow(|running| running.as_ref().map(|(queue, _)| queue.clone()))
}
