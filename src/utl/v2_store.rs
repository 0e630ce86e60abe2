//! `check v2store` of etcdutl 3.5: finds out if clients have written keys with etcd's v2 API. Runbooks call it before
//! an upgrade, because later releases of etcd and Forebay do not keep such keys.

use std::{path::Path, sync::Arc};

use forebay_storage::{
    disk::OsDisk,
    snap::{SnapshotFiles, has_v2_keys},
    wal::scan::{LogRecord, Scan, ScanStart},
};
use forebay_utl::{Error, files};

use super::outcome::{CommandResult, Failure, Out};
use crate::flags::Problem;

/// Searches the newest snapshot and the log after it. The texts are etcdutl's.
pub(super) fn check(data_dir: &Path, wal_dir: Option<&Path>, out: Out<'_>) -> CommandResult {
    let snapshot = SnapshotFiles::at(Arc::new(OsDisk), &files::snap_dir(data_dir)).peek().map_err(Error::from)?;
    let is_in_snapshot = snapshot.as_ref().is_some_and(|snapshot| has_v2_keys(snapshot.data()));
    let covered = snapshot.and_then(|snapshot| snapshot.metadata).map_or(0, |metadata| metadata.index());
    let mut is_in_log = false;
    let log = Scan::new(Arc::new(OsDisk), wal_dir.map_or_else(|| files::wal_dir(data_dir), Path::to_owned));
    log.run(ScanStart::Start, &mut |_, record| {
        if let LogRecord::Entry(entry) = record {
            is_in_log |= entry.index() > covered && forebay_server::is_v2_write(&entry);
        }
        Ok(())
    })
    .map_err(Error::from)?;
    let found = match (is_in_snapshot, is_in_log) {
        (false, false) => return Ok(writeln!(out, "No custom content found in both v2store and WAL records.")?),
        (true, false) => "detected custom content in v2store",
        (false, true) => "detected custom v2 content in WAL records",
        (true, true) => "detected custom v2 content in both v2store and WAL records",
    };
    let hint =
        "move the v2 clients and their keys to v3 while etcd still runs, because Forebay does not keep those keys";
    Err(Failure::Failed(Problem::new(found).hint(hint)))
}
