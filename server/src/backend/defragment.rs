//! Copies the db file without its free pages. No commit is possible meanwhile, and a large file takes minutes.

use std::{cell::Cell, sync::Arc, time::Instant};

use forebay_storage::db;
use parking_lot::Mutex;
use tonic::Status;

use super::{Backend, disk_reserve::NO_ROOM_FOR_COPY, unknown};

/// A copy is not repeated at once for fewer free bytes. With large values, a new copy has some megabytes itself.
const GAIN_MIN: u64 = 8 << 20;

#[derive(Debug, Default)]
pub(super) struct Defragmentations {
    /// The end of the last complete copy. Locked during a copy.
    last_ended: Mutex<Option<Instant>>,
    /// Each [`FileClaim`] has a clone of one of these.
    raft_claims: Arc<()>,
    client_claims: Arc<()>,
}

/// Asks a copy that the member has begun by itself to give way, until this is dropped.
pub(crate) struct FileClaim {
    _counted: Arc<()>,
}

impl Backend {
    /// Defragments the file to free disk space. If another copy has ended since `requested`, and has left next to
    /// nothing to free, that one counts.
    ///
    /// Commits and snapshots wait meanwhile. Apply waits too if more changes are added than the limits allow.
    /// `obstacle` is called first, and then regularly; if it returns a reason, the copy is given up and the file stays
    /// as it is.
    pub fn defragment(&self, requested: Instant, obstacle: &dyn Fn() -> Option<&'static str>) -> Result<(), Status> {
        let mut last_ended = self.defragmentations.last_ended.lock();
        self.flush()?;
        let db = self.db();
        if last_ended.is_some_and(|ended| ended > requested)
            && db.size().saturating_sub(db.size_of_content()) <= GAIN_MIN
        {
            return Ok(());
        }
        if let Some(reason) = obstacle() {
            return Err(given_up(reason));
        }
        let reason = Cell::new(None);
        let is_wanted = || {
            reason.set(self.is_stopping().then_some("the member stops").or_else(obstacle));
            reason.get().is_none()
        };
        let metrics = &self.shared.metrics;
        metrics.defragmenting.set(1);
        let timer = metrics.defragment_seconds.start_timer();
        let defragmented = db.defragment_while(&is_wanted);
        timer.observe_duration();
        metrics.defragmenting.set(0);
        defragmented.map_err(|error| match error {
            db::Error::NoSpace { .. } => given_up(NO_ROOM_FOR_COPY),
            error => reason.get().map_or_else(|| unknown(error), given_up),
        })?;
        *last_ended = Some(Instant::now());
        Ok(())
    }

    /// Claims the file to send or install a snapshot. The cluster's quorum may depend on that.
    pub(crate) fn claim_for_raft(&self) -> FileClaim {
        FileClaim { _counted: Arc::clone(&self.defragmentations.raft_claims) }
    }

    pub(crate) fn is_claimed_by_raft(&self) -> bool {
        Arc::strong_count(&self.defragmentations.raft_claims) > 1
    }

    /// Flushes for a client that waits, such as a backup.
    pub(super) fn flush_for_client(&self) -> Result<(), Status> {
        let _claim = FileClaim { _counted: Arc::clone(&self.defragmentations.client_claims) };
        self.flush()
    }

    pub(crate) fn is_claimed_by_client(&self) -> bool {
        Arc::strong_count(&self.defragmentations.client_claims) > 1
    }

    /// Returns true while a copy, or a replaced file that is still read, takes space beside the db file.
    pub(crate) fn has_second_file(&self) -> bool {
        self.defragmentations.last_ended.is_locked() || self.db().is_replaced_file_open()
    }
}

/// The error of a defragmentation that was given up.
fn given_up(reason: &str) -> Status {
    Status::unknown(format!("forebay: defragmentation was given up, because {reason}"))
}
