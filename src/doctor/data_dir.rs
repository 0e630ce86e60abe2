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
use forebay_utl::{check, files};

/// The facts about one data directory.
#[derive(Clone, Debug, Default)]
pub(super) struct DataDir {
    pub(super) path: PathBuf,
    /// The directory of the WAL, if it is not in the data directory.
    pub(super) wal_dir: Option<PathBuf>,
    pub(super) state: DirState,
    pub(super) wal_segments: usize,
    /// Free bytes on the disk of the directory.
    pub(super) free_bytes: Option<u64>,
}

/// The state in which a data directory was found.
#[derive(Clone, Debug, Default)]
pub(super) enum DirState {
    /// It is no data directory, because this db file does not exist.
    Missing(PathBuf),
    /// The current user may not read this path.
    Forbidden(PathBuf),
    /// `heal` has made it, and its member has not run yet.
    #[default]
    Healed,
    /// A process has the db file open.
    InUse,
    /// The db file cannot be read, for this reason.
    DamagedDb(String),
    /// `utl check` finds this problem in the keys or the log.
    FailedCheck(String),
    Readable(DbContent),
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
    let wal = wal_dir.map_or_else(|| files::wal_dir(path), Path::to_owned);
    let db = files::snap_dir(path).join("db");
    let mut found = DataDir { path: path.to_owned(), wal_dir: wal_dir.map(Path::to_owned), ..DataDir::default() };
    let has_db = match fs::metadata(&db) {
        Ok(metadata) if metadata.is_file() => true,
        Err(error) if is_forbidden(&error) => return DataDir { state: DirState::Forbidden(db), ..found },
        _ if check::is_healed(path, wal_dir) => false,
        _ => return DataDir { state: DirState::Missing(db), ..found },
    };
    let names = match fs::read_dir(&wal) {
        Err(error) if is_forbidden(&error) => return DataDir { state: DirState::Forbidden(wal), ..found },
        names => names.into_iter().flatten().flatten(),
    };
    found.wal_segments = names.filter(|name| name.path().extension().is_some_and(|end| end == "wal")).count();
    found.free_bytes = OsDisk.space(path).ok().map(|space| space.free);
    found.state = if has_db { read_db(db) } else { DirState::Healed };
    if matches!(found.state, DirState::Readable(_))
        && found.wal_segments > 0
        && let Err(error) = check::must_be_whole(path, wal_dir, Duration::from_secs(1))
    {
        found.state = DirState::FailedCheck(error.to_string());
    }
    found
}

fn read_db(path: PathBuf) -> DirState {
    match Db::open(&path, Options { read_only: true, ..Options::default() }) {
        Ok(db) => content(&db).map_or_else(|error| DirState::DamagedDb(error.to_string()), DirState::Readable),
        Err(Error::Locked { .. }) => DirState::InUse,
        Err(Error::Io { source, .. }) if is_forbidden(&source) => DirState::Forbidden(path),
        Err(error) => DirState::DamagedDb(error.to_string()),
    }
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
