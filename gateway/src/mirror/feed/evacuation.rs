//! Moves the mirror's keys together after it has shrunk. Otherwise the keys that remain would keep most pages of
//! memory in use, and only values of the same size could fill the gaps.

use forebay_keyspace::{
    evacuate::{STRIPES, STRIPES_AT_ONCE_MAX},
    mirror::Mirror,
};
use tokio::task::{self, JoinHandle};

/// The least shrinking that is worth an evacuation.
const FREED_MIN: u64 = 16 << 20;

/// Decides when the mirror is evacuated, and runs one evacuation at a time.
#[derive(Default)]
pub(super) struct Evacuation {
    /// The most memory that the mirror has taken since the last evacuation began.
    peak: u64,
    running: Option<JoinHandle<()>>,
}

impl Evacuation {
    /// Notes the mirror's memory, and begins an evacuation if it has shrunk by a fifth.
    pub(super) fn observe(&mut self, mirror: &Mirror, bytes: u64) {
        self.peak = self.peak.max(bytes);
        let has_shrunk = self.peak - bytes >= FREED_MIN.max(self.peak / 5);
        if has_shrunk && !mirror.needs_trim() && self.running.as_ref().is_none_or(JoinHandle::is_finished) {
            self.peak = bytes;
            let keyspace = mirror.reader().keyspace().clone();
            self.running = Some(task::spawn_blocking(move || {
                for first in (0..STRIPES).step_by(STRIPES_AT_ONCE_MAX) {
                    keyspace.evacuate(&(first..first + STRIPES_AT_ONCE_MAX));
                }
            }));
        }
    }
}
