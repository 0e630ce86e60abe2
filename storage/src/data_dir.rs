//! Locks a data directory before its files are changed.
//!
//! A running etcd member holds two kinds of lock. bbolt takes a `flock` on the db file. The segments of the log have
//! open file description locks (`F_OFD_SETLK`), which are independent of a `flock`. [`LockedDataDir`] takes both, in
//! the same order as etcd. [`Db`](crate::db::Db) and [`Wal`](crate::wal::Wal) take the locks over, and keep them as
//! long as they are open. So members, offline tools and other processes on the same directory exclude each other, both
//! ours and etcd's.

use std::{
    fs, io, mem,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;

use crate::{
    disk::{Disk, DiskFile, OsDisk, directory_of, sync_dir_if_possible},
    wal::{self, Segment, SegmentName, WalError},
};

/// The command that makes a data directory from a snapshot, for the hints of errors.
pub const RESTORE_COMMAND: &str = "forebay utl snapshot restore FILE --data-dir NEW_DIR --bump-revision 1000000000 \
    --mark-compacted, with the member's --name, --initial-cluster and --initial-advertise-peer-urls";

/// Returns the ways to replace a damaged data directory, for the hints of errors.
#[must_use]
pub fn repair_hint() -> String {
    format!(
        "in a cluster, repair the member from the others: forebay utl heal --data-dir DIR --endpoints HOST:PORT of \
         another member, then start it again. For a single member, restore a snapshot: {RESTORE_COMMAND}"
    )
}

/// Returns true if `dir` has the content of a data directory's `member`, and so was probably given by mistake.
#[must_use]
pub fn is_member_dir(dir: &Path) -> bool {
    dir.join("snap/db").is_file() && !dir.join("member").exists()
}

/// Returns a data directory directly below `dir`. Debian's package of etcd, for example, keeps its data in
/// `/var/lib/etcd/default`.
#[must_use]
pub fn data_dir_below(dir: &Path) -> Option<PathBuf> {
    fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path()).filter(|inner| inner.join("member").exists()).min()
}

/// A file in a data directory while a tool replaces its content. A member does not start on such a directory, because
/// it would take the incomplete files for those of a new cluster.
#[derive(Debug)]
pub struct UnfinishedMarker<'a>(pub &'a Path);

impl UnfinishedMarker<'_> {
    /// The path of the file.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.0.join("forebay-unfinished")
    }

    /// Creates the file durably. It is empty, so that it fits on a full disk.
    pub fn set(&self) -> io::Result<()> {
        match fs::File::create_new(self.path()) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => sync_dir_if_possible(&OsDisk, self.0),
        }
    }

    /// Removes the file durably.
    pub fn clear(&self) -> io::Result<()> {
        fs::remove_file(self.path())?;
        sync_dir_if_possible(&OsDisk, self.0)
    }
}

/// A data directory that this process has locked.
///
/// Every function that opens a db file, a log or snapshot files to change them needs one. Locking changes nothing:
/// missing files are created, and locked, when they are opened.
#[derive(Debug)]
pub struct LockedDataDir {
    disk: Arc<dyn Disk>,
    db_path: PathBuf,
    /// `None` if the db file is not in a data directory.
    wal_dir: Option<PathBuf>,
    had_db: bool,
    /// The locked db file, until it is opened.
    db: Mutex<Option<Box<dyn DiskFile>>>,
    /// The locked segments of the log, oldest first, until the log is opened.
    segments: Mutex<Vec<Segment>>,
}

/// The reasons why a data directory cannot be locked.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another process uses the directory.
    #[error("{} is locked by another process", path.display())]
    Locked {
        /// The file that the other process has locked.
        path: PathBuf,
    },
    /// An operation on the disk failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
}

impl LockedDataDir {
    /// Takes every lock that a member running on these files would hold. If this fails, no file was changed.
    pub fn lock(disk: Arc<dyn Disk>, db_path: &Path, wal_dir: &Path) -> Result<Self, LockError> {
        Self::lock_files(disk, db_path, Some(wal_dir.to_owned()))
    }

    /// Locks a db file. If it is in a data directory, locks the log there, too.
    pub fn of_db(disk: Arc<dyn Disk>, db_path: &Path) -> Result<Self, LockError> {
        let member = db_path.parent().filter(|snap| snap.ends_with("member/snap")).and_then(Path::parent);
        Self::lock_files(disk, db_path, member.map(|member| member.join("wal")))
    }

    fn lock_files(disk: Arc<dyn Disk>, db_path: &Path, wal_dir: Option<PathBuf>) -> Result<Self, LockError> {
        // Lock the db file first. If an etcd member starts at this moment, it waits for that lock. If its log were
        // locked, it would give up.
        let db = if disk.exists(db_path) { Some(lock_db(&*disk, db_path)?) } else { None };
        let segments = wal_dir.as_ref().map_or(Ok(Vec::new()), |dir| lock_segments(&*disk, dir))?;
        let (had_db, db, segments) = (db.is_some(), Mutex::new(db), Mutex::new(segments));
        Ok(Self { disk, db_path: db_path.to_owned(), wal_dir, had_db, db, segments })
    }

    /// The disk that holds the directory.
    #[must_use]
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// The path of the db file.
    #[must_use]
    pub fn db_path(&self) -> &Path {
        &self.db_path
    }

    /// Returns true if the db file existed when the directory was locked. Opening it creates it.
    #[must_use]
    pub fn had_db(&self) -> bool {
        self.had_db
    }

    /// The directory of the db file and the snapshot files.
    #[must_use]
    pub fn snap_dir(&self) -> &Path {
        directory_of(&self.db_path)
    }

    /// The directory of the log.
    #[must_use]
    pub fn wal_dir(&self) -> &Path {
        self.wal_dir.as_deref().expect("invariant: a db file that was locked alone is only opened")
    }

    /// Returns true if there is a log, even a damaged one.
    pub fn has_log(&self) -> Result<bool, WalError> {
        wal::exists(&*self.disk, self.wal_dir())
    }

    /// Returns the locked db file. Creates it if it does not exist.
    pub(crate) fn take_db(&self) -> Result<Box<dyn DiskFile>, LockError> {
        let held = self.db.lock().take();
        held.map_or_else(|| lock_db(&*self.disk, &self.db_path), Ok)
    }

    /// Returns the locked segments of the log, oldest first.
    pub(crate) fn take_segments(&self) -> Result<Vec<Segment>, LockError> {
        let held = mem::take(&mut *self.segments.lock());
        if held.is_empty() { lock_segments(&*self.disk, self.wal_dir()) } else { Ok(held) }
    }
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> LockError {
    let path = path.to_owned();
    move |source| LockError::Io { action, path, source }
}

/// Opens a db file for writing, and locks it as bbolt does. Creates an empty file if there is none.
pub(crate) fn lock_db(disk: &dyn Disk, path: &Path) -> Result<Box<dyn DiskFile>, LockError> {
    let file = disk.open_or_create(path).map_err(failed("open", path))?;
    // A member that defragments replaces this file by another one. A lock on the old file then protects nothing.
    let is_ours =
        file.try_lock().map_err(failed("lock", path))? && file.is_at(path).map_err(failed("look at", path))?;
    if is_ours { Ok(file) } else { Err(LockError::Locked { path: path.to_owned() }) }
}

/// Opens all segments of a log for writing, and locks them as etcd does. The newest segment is locked first, because a
/// running member always holds that lock.
fn lock_segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<Segment>, LockError> {
    let names = match disk.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        names => names.map_err(failed("list", dir))?,
    };
    let mut names: Vec<_> = names.iter().filter_map(|name| SegmentName::parse(name)).collect();
    names.sort_unstable_by_key(|name| std::cmp::Reverse(name.sequence));
    let lock = |name: SegmentName| {
        let path = name.path(dir);
        let file = disk.open(&path).map_err(failed("open", &path))?;
        let is_ours = file.try_lock_segment().map_err(failed("lock", &path))?;
        if is_ours { Ok(Segment { name, file }) } else { Err(LockError::Locked { path }) }
    };
    let mut segments = names.into_iter().map(lock).collect::<Result<Vec<_>, _>>()?;
    segments.reverse();
    Ok(segments)
}

#[cfg(test)]
mod tests;
