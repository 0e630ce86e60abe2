//! Opens and reads the db file when a member starts. Installs a db file received from the leader, if that was
//! interrupted.

use std::path::Path;

use forebay_storage::{
    data_dir::LockedDataDir,
    db::{self, Db},
    failpoint::{Point, reach},
    schema,
    snap::received_db_name,
};

use super::{
    disk_reserve::DiskReserve,
    load,
    ops::{self, BackendOp},
    state::{StateError, StoredState, must_have_all_buckets},
};
use crate::{config::Config, maintenance::memory::MemoryLimit, peer, start::error::StartError};

/// Opens the db file, creates it if necessary, and reads its state.
pub(crate) fn open(
    config: &Config,
    memory: &MemoryLimit,
    dir: &LockedDataDir,
    options: db::Options,
) -> Result<(Db, StoredState), StartError> {
    let path = dir.db_path();
    let (db, keys) =
        load::while_opening(memory.loaded_values(path), |show| Db::open_locked(dir, options, schema::KEY, show))
            .map_err(|error| unreadable(path, error))?;
    must_have_all_buckets(&db.begin_read()).map_err(|error| unreadable(path, error))?;
    let mut txn = db.begin_write()?;
    schema::create(&mut txn)?;
    txn.commit()?;
    if let Some(threshold) = config.bootstrap_defrag_threshold_bytes {
        defragment_if_it_frees(&db, threshold)?;
    }
    let state =
        StoredState::read(&db.begin_read(), keys, config.lease_rules()).map_err(|error| unreadable(path, error))?;
    reach(Point::StartOpened);
    Ok((db, state))
}

/// Commits repairs of the stored state, before the member runs.
pub(crate) fn write_repairs(db: &Db, repairs: &[BackendOp], state: &StoredState) -> db::Result<()> {
    if repairs.is_empty() {
        return Ok(());
    }
    let mut txn = db.begin_write()?;
    ops::write(&mut txn, repairs, state.applied.index, state.term)?;
    txn.commit()
}

/// Defragments the file if this frees at least `threshold` bytes, and if the copy fits on the disk.
fn defragment_if_it_frees(db: &Db, threshold: u64) -> db::Result<()> {
    let (size, in_use) = (db.size(), db.size_in_use());
    if size - in_use < threshold {
        tracing::info!(size, in_use, threshold, "Skipping defragmentation");
        return Ok(());
    }
    let reserve = DiskReserve::default();
    let obstacle = reserve.copy_guard(db);
    match db.defragment_while(&|| obstacle().is_none()) {
        Ok(()) => tracing::info!(before = size, after = db.size(), "defragmented the db file"),
        Err(error @ (db::Error::NoSpace { .. } | db::Error::GivenUp { .. })) => tracing::warn!(
            %error,
            "starting without the defragmentation of --bootstrap-defrag-threshold-megabytes, because the disk has no \
             room for a copy of the db file"
        ),
        Err(error) => return Err(error),
    }
    Ok(())
}

fn unreadable(path: &Path, error: StateError) -> StartError {
    let path = path.to_owned();
    match error {
        StateError::Schema(schema::Error::Db(error)) => StartError::Db(error),
        StateError::Memory { needed_mib, limit_mib } => StartError::Memory { path, needed_mib, limit_mib },
        error @ StateError::Newer { .. } => StartError::Newer { path, reason: error.to_string() },
        error => StartError::Damaged { path, reason: error.to_string() },
    }
}

/// Installs a db file that was received from the leader, if the member ended before it was installed. Removes all other
/// received files.
///
/// The log shows that a file must be installed: its snapshot index is higher than the index in the current db file.
pub(crate) fn install_received(
    config: &Config,
    memory: &MemoryLimit,
    dir: &LockedDataDir,
    db: &Db,
    state: StoredState,
    snapshot_index: u64,
) -> Result<StoredState, StartError> {
    let (disk, snap) = (&**dir.disk(), dir.snap_dir());
    let state = if state.applied.index < snapshot_index {
        let received = snap.join(received_db_name(snapshot_index));
        if !disk.exists(&received) {
            if !dir.had_db() {
                // A restore would take the empty file for the member's data.
                let _ = disk.remove(db.path());
                return Err(StartError::MissingDb(db.path().to_owned()));
            }
            let index = state.applied.index;
            let reason = format!("it is at entry {index}, but the log begins at {snapshot_index}");
            return Err(StartError::Damaged { path: db.path().to_owned(), reason });
        }
        drop(state);
        (config.allocator.release)();
        reach(Point::StartInstall);
        let values = memory.loaded_values(&received);
        let (replacement, keys) = load::while_opening(values, |show| db.open_replacement(received, schema::KEY, show))
            .map_err(|error| unreadable(db.path(), error))?;
        let state = StoredState::read(&replacement.begin_read(), keys, config.lease_rules())
            .map_err(|error| unreadable(db.path(), error))?;
        db.replace(replacement)?;
        tracing::info!(index = snapshot_index, "applied snapshot that was received before this start");
        state
    } else {
        state
    };
    peer::remove_received(dir).map_err(|source| StartError::Directory { path: snap.to_owned(), source })?;
    Ok(state)
}
