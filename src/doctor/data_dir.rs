//! Checks the data directory of a stopped member: can all its files be read completely?
//!
//! The check changes nothing. It opens the db file read-only, and it does not open the WAL as a member does, because
//! that would truncate a torn tail.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use forebay_storage::{
    db::{Db, Error, Options},
    disk::{Disk as _, OsDisk},
    schema,
};
use forebay_utl::check;

/// The facts about one data directory.
#[derive(Clone, Debug, Default)]
pub(super) struct DataDir {
    pub(super) path: PathBuf,
    /// The directory of the WAL, if it is not in the data directory.
    pub(super) wal_dir: Option<PathBuf>,
    /// Why this is not a data directory.
    pub(super) missing: Option<String>,
    /// True if `heal` has made the directory, and its member has not run yet.
    pub(super) is_healed: bool,
    /// A path that the current user may not read.
    pub(super) forbidden: Option<PathBuf>,
    /// True if a process has the db file open.
    pub(super) is_in_use: bool,
    /// Why the db file cannot be read.
    pub(super) db_error: Option<String>,
    pub(super) db: Option<DbContent>,
    /// The first problem that `utl check` finds in the keys or the log.
    pub(super) check_error: Option<String>,
    pub(super) wal_segments: usize,
    /// Free bytes on the disk of the directory.
    pub(super) free_bytes: Option<u64>,
}

/// The content of the db file.
#[derive(Clone, Debug)]
pub(super) struct DbContent {
    pub(super) size: u64,
    pub(super) in_use: u64,
    pub(super) keys: usize,
    pub(super) revision: i64,
    pub(super) alarms: usize,
}

pub(super) fn inspect(path: &Path, wal_dir: Option<&Path>) -> DataDir {
    let mut found = DataDir { path: path.to_owned(), wal_dir: wal_dir.map(Path::to_owned), ..DataDir::default() };
    let (wal, db) = (wal_dir.map_or_else(|| path.join("member/wal"), Path::to_owned), path.join("member/snap/db"));
    match fs::metadata(&db) {
        Ok(metadata) if metadata.is_file() => {}
        Err(error) if is_forbidden(&error) => {
            found.forbidden = Some(db);
            return found;
        }
        _ if check::is_healed(path, wal_dir) => found.is_healed = true,
        _ => {
            found.missing = Some(format!("{} does not exist", db.display()));
            return found;
        }
    }
    match fs::read_dir(&wal) {
        Err(error) if is_forbidden(&error) => {
            found.forbidden = Some(wal);
            return found;
        }
        names => {
            let names = names.into_iter().flatten().flatten();
            found.wal_segments = names.filter(|name| name.path().extension().is_some_and(|end| end == "wal")).count();
        }
    }
    found.free_bytes = OsDisk.space(path).ok().map(|space| space.free);
    if found.is_healed {
        return found;
    }
    match Db::open(&db, Options { read_only: true, ..Options::default() }) {
        Ok(db) => match content(&db) {
            Ok(content) => found.db = Some(content),
            Err(error) => found.db_error = Some(error.to_string()),
        },
        Err(Error::Locked { .. }) => found.is_in_use = true,
        Err(Error::Io { source, .. }) if is_forbidden(&source) => found.forbidden = Some(db),
        Err(error) => found.db_error = Some(error.to_string()),
    }
    if found.db.is_some() && found.wal_segments > 0 {
        let checked = check::must_be_whole(path, wal_dir, Duration::from_secs(1));
        found.check_error = checked.err().map(|error| error.to_string());
    }
    found
}

fn is_forbidden(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied
}

fn content(db: &Db) -> Result<DbContent, schema::Error> {
    let txn = db.begin_read();
    let status = schema::read_status(&txn)?;
    Ok(DbContent {
        size: db.size(),
        in_use: db.size_in_use(),
        keys: status.total_keys,
        revision: status.revision,
        alarms: schema::read_alarms(&txn)?.len(),
    })
}
