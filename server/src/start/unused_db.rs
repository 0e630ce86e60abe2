//! Sets aside the db file that a new member of a running cluster finds without a log.
//!
//! The file may be a backup, or come from before the cluster was forced. Its members and its index do not show that,
//! and the leader would only send the entries after that index.

use std::{io, path::Path};

use forebay_storage::disk::{Disk, sync_dir_if_possible};

/// Renames the db file in `snap_dir`, and the snapshot files that belong to it. The new names have the new member's
/// ID, so that they replace no file from an earlier time.
pub(super) fn set_aside(disk: &dyn Disk, snap_dir: &Path, member_id: u64) -> io::Result<()> {
    let mut names = disk.list(snap_dir)?;
    names.retain(|name| name.ends_with(".snap") || name.ends_with(".snap.db"));
    // The db file is the last one, so that the next start finishes an interrupted attempt.
    for name in names.iter().map(String::as_str).chain(["db"]) {
        disk.rename(&snap_dir.join(name), &snap_dir.join(format!("{name}.{member_id:x}.unused")))?;
        sync_dir_if_possible(disk, snap_dir)?;
    }
    tracing::warn!(
        dir = %snap_dir.display(),
        "this new member gets its data from the leader, and has renamed the db file that was here; delete the \
         files that end in .unused when the member is healthy"
    );
    Ok(())
}
