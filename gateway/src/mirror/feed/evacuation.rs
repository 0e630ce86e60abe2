//! Moves the mirror's keys together after it has shrunk. Otherwise the keys that remain would keep most pages of
//! memory in use, and only values of the same size could fill the gaps.

use forebay_keyspace::{
    evacuate::{STRIPES, STRIPES_AT_ONCE_MAX},
    mirror::Mirror,
};
use tokio::{
    sync::oneshot::{self, error::TryRecvError},
    task,
};

/// The least shrinking that is worth an evacuation.
const FREED_MIN: u64 = 16 << 20;

/// Decides when the mirror is evacuated, and runs one evacuation at a time. Dropping it ends that one.
#[derive(Default)]
pub(super) struct Evacuation {
    /// The largest size of the mirror since it last shrank.
    peak: u64,
    /// True if it has shrunk since the last evacuation began.
    is_due: bool,
    /// Its receiver lives as long as the running evacuation.
    running: Option<oneshot::Sender<()>>,
}

impl Evacuation {
    /// Notes the mirror's size. If it has shrunk by a fifth, begins an evacuation once the old versions are removed.
    pub(super) fn observe(&mut self, mirror: &Mirror) {
        let bytes = mirror.bytes_with_values();
        self.peak = self.peak.max(bytes);
        if self.peak - bytes >= FREED_MIN.max(self.peak / 5) {
            (self.peak, self.is_due) = (bytes, true);
        }
        if self.is_due && !mirror.needs_trim() && self.running.as_ref().is_none_or(oneshot::Sender::is_closed) {
            let (running, mut dropped) = oneshot::channel();
            (self.is_due, self.running) = (false, Some(running));
            let keyspace = mirror.reader().keyspace().clone();
            task::spawn_blocking(move || {
                let passes = (0..STRIPES).step_by(STRIPES_AT_ONCE_MAX);
                for first in passes.take_while(|_| dropped.try_recv() == Err(TryRecvError::Empty)) {
                    keyspace.evacuate(&(first..first + STRIPES_AT_ONCE_MAX));
                }
            });
        }
    }
}
