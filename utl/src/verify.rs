//! `snapshot verify`: tests a backup by restoring it.

use std::{collections::BTreeSet, path::Path, time::Duration};

use forebay_proto::etcdserverpb::AlarmType;
use forebay_storage::schema::{self, Status};

use crate::{Error, Result, check, error::Context as _, files, hashkv, restore::Restore, status};

/// The result for a snapshot that was restored and checked without errors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedSnapshot {
    /// The status that `snapshot status` prints for the snapshot.
    pub status: Status,
    /// The hash of the history. It is the same before and after the restore.
    pub hash: hashkv::HashKv,
    /// The kinds of alarms that a restored cluster has.
    pub alarms: BTreeSet<AlarmType>,
}

/// Restores a snapshot into a temporary directory below `scratch`, checks all files there, and compares the history
/// with that of the snapshot. This needs disk space for one more copy.
pub fn verify(snapshot: &Path, scratch: &Path, skip_hash_check: bool) -> Result<VerifiedSnapshot> {
    let wait = Duration::from_secs(1);
    let status = status::status(snapshot)?;
    let before = hashkv::hash_file(snapshot, 0, wait).map_err(|error| error.in_backup(snapshot))?;
    let dir = tempfile::Builder::new()
        .prefix("forebay-verify-")
        .tempdir_in(scratch)
        .context("make a directory in", scratch)?;
    let data_dir = dir.path().join("data");
    let url = "http://localhost:2380".to_owned();
    let restore = Restore {
        snapshot: snapshot.to_owned(),
        data_dir: data_dir.clone(),
        wal_dir: None,
        name: "default".to_owned(),
        peer_urls: vec![url.clone()],
        initial_cluster: vec![("default".to_owned(), vec![url])],
        token: "etcd-cluster".to_owned(),
        skip_hash_check,
        bump_revision: 0,
    };
    let alarms = restore.run()?.alarms;
    check::must_be_whole(&data_dir, None, wait).map_err(|error| error.in_backup(snapshot))?;
    let path = files::db_path(&data_dir);
    let db = files::open_read_only(&path, wait)?;
    let txn = db.begin_read();
    let after = hashkv::hash(&txn, &path, 0)?;
    let restored = schema::read_status(&txn).map_err(Error::schema(&path))?;
    if (after, restored.total_keys, restored.revision) != (before, status.total_keys, status.revision) {
        return Err(Error::refused(format!("the restored data has {after:?}, but the snapshot has {before:?}")));
    }
    Ok(VerifiedSnapshot { status, hash: after, alarms })
}
