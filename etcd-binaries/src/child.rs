//! A child process that cannot outlive the test or measurement that started it.

use std::{
    io,
    ops::{Deref, DerefMut},
    process::Child,
};

use rustix::process::{Pid, Signal, kill_process};

/// A child process that is killed and reaped on drop.
#[derive(Debug)]
pub struct KillOnDrop(pub Child);

impl KillOnDrop {
    /// Sends a signal. The process must not have been reaped, because its ID may then belong to another one.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(Pid::from_child(&self.0), signal)?)
    }

    /// Kills the process if it still runs, and waits for its end.
    pub fn kill_and_wait(&mut self) {
        // These calls fail only if the process has already ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Deref for KillOnDrop {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for KillOnDrop {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.kill_and_wait();
    }
}
