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
/// The least shrinking as a part of the peak, in percent. With a file, the estimate of the mirror's memory also falls by
/// a fifth when it is measured again.
const FREED_PERCENT_MIN: u64 = 30;

/// Decides when the mirror is evacuated, and runs one evacuation at a time. Dropping it ends that one.
#[derive(Default)]
pub(super) struct Evacuation {
    /// The most memory that the mirror has taken since the last evacuation began.
    peak: u64,
    /// Its receiver lives as long as the running evacuation.
    running: Option<oneshot::Sender<()>>,
}

impl Evacuation {
    /// Notes the mirror's memory, and begins an evacuation if it has shrunk enough.
    pub(super) fn observe(&mut self, mirror: &Mirror, bytes: u64) {
        self.peak = self.peak.max(bytes);
        let has_shrunk = self.peak - bytes >= FREED_MIN.max(self.peak / 100 * FREED_PERCENT_MIN);
        if has_shrunk && !mirror.needs_trim() && self.running.as_ref().is_none_or(oneshot::Sender::is_closed) {
            let (running, mut dropped) = oneshot::channel();
            (self.peak, self.running) = (bytes, Some(running));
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
