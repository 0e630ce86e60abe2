//! Runs the driver on a thread of its own, and cleans up when that thread ends.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::Ordering,
    thread::JoinHandle,
};

use super::{RaftError, StateMachine, Transport, driver::Driver, handle::RaftHandle};

/// The running raft thread.
#[derive(Debug)]
pub struct RaftThread<S> {
    handle: RaftHandle,
    thread: JoinHandle<Result<S, RaftError>>,
}

impl<S> RaftThread<S> {
    /// Waits until the thread has ended. Returns the state machine after [`RaftHandle::stop`]. If the thread ends for
    /// any other reason, returns an error.
    pub fn join(self) -> Result<S, RaftError> {
        self.thread.join().unwrap_or_else(|panic| Err(RaftError::Panicked(panic_text(&*panic))))
    }

    /// The handle for sending requests to the thread.
    pub fn handle(&self) -> &RaftHandle {
        &self.handle
    }
}

/// Starts the thread.
pub(super) fn spawn<S: StateMachine, T: Transport>(mut driver: Driver<S, T>) -> Result<RaftThread<S>, RaftError> {
    let shared = driver.shared.clone();
    let handle = RaftHandle::new(shared.clone());
    let thread = std::thread::Builder::new().name("raft".into()).spawn(move || {
        shared.mailbox.set_reader(std::thread::current());
        let result = catch_unwind(AssertUnwindSafe(|| driver.run()));
        // From here on, no request may wait for this thread.
        shared.sole_read_index.store(0, Ordering::Release);
        let left = shared.mailbox.close();
        let result = result.unwrap_or_else(|panic| {
            let text = panic_text(&*panic);
            let change =
                driver.applying_conf_change.map(|(index, term)| format!("entry {index} of term {term}, ConfChange"));
            Err(RaftError::Panicked(match change.or_else(|| driver.state_machine.applying()) {
                Some(entry) => format!("{entry}, cannot be applied: {text}"),
                None => text,
            }))
        });
        let result = result.map(|()| {
            driver.drop_all(left);
            driver.state_machine
        });
        if let Err(error) = &result {
            tracing::error!(%error, "the raft thread has ended");
        }
        shared.replayed.send_replace(true);
        shared.stopped.send_replace(true);
        result
    });
    let thread = thread.map_err(|error| RaftError::Library(format!("cannot start its thread: {error}")))?;
    Ok(RaftThread { handle, thread })
}

/// The message of a panic.
pub(crate) fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no message".to_owned())
}
