//! Finds, opens and locks the files that a path refers to.

use std::{
    fs::File,
    io::{Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use forebay_storage::{
    data_dir::{LockError, LockedDataDir},
    db::{self, Db, Options},
    disk::OsDisk,
    schema::KEY,
};
use sha2::{Digest as _, Sha256};

use crate::error::{Context as _, Error, Result};

/// The length of the SHA-256 digest at the end of a saved snapshot.
pub const DIGEST: usize = 32;

/// The pause between two attempts to get a lock.
const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// The db file that a path refers to: that of a data directory, or the path itself.
#[must_use]
pub fn db_path(path: &Path) -> PathBuf {
    if path.is_dir() { snap_dir(path).join("db") } else { path.to_owned() }
}

/// The directory of the db file and the snapshot files in a data directory.
#[must_use]
pub fn snap_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("member/snap")
}

/// The directory of the log in a data directory.
#[must_use]
pub fn wal_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("member/wal")
}

/// Opens a db file for reading, and checks every page in use.
///
/// A running member holds the lock of its file. If the lock is not released within `wait`, this fails. Zero waits
/// without a limit, as etcd's tools do.
pub fn open_read_only(path: &Path, wait: Duration) -> Result<Db> {
    exists(path)?;
    open(path, wait, &Options { read_only: true, ..Options::default() })
}

/// Opens a db file for writing. Waits for its lock.
pub fn open_read_write(path: &Path, wait: Duration) -> Result<Db> {
    exists(path)?;
    open(path, wait, &Options::default())
}

/// Opens the db file of a stopped member for writing. Waits for the locks of the member.
///
/// `path` is a data directory or the db file itself. `wal_dir` is the directory of the log, if it is not in the data
/// directory. The locks are held until both returned values are dropped.
pub fn open_member(path: &Path, wal_dir: Option<&Path>, wait: Duration) -> Result<(Db, Option<LockedDataDir>)> {
    if path.metadata().is_ok_and(|file| file.is_file() && has_digest(file.len())) {
        return Err(Error::refused_with(
            format!("{} is a saved snapshot, and a change would make its hash wrong", path.display()),
            "restore it, and give the new data directory",
        ));
    }
    let db = db_path(path);
    let Some(wal_dir) = wal_dir else { return Ok((open_read_write(&db, wait)?, None)) };
    exists(&db)?;
    exists(wal_dir)?;
    let lock = || LockedDataDir::lock(Arc::new(OsDisk), &db, wal_dir);
    let locked = while_locked(wait, lock, |error| matches!(error, LockError::Locked { .. }))?;
    Ok((Db::open_locked(&locked, Options::default(), KEY, &mut |_| {})?, Some(locked)))
}

/// Refuses a path for a new file if it is the db file of a member, running or stopped.
pub fn must_not_be_a_members(path: &Path) -> Result<()> {
    let resolved = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let is_in_use = || matches!(LockedDataDir::of_db(Arc::new(OsDisk), &resolved), Err(LockError::Locked { .. }));
    if resolved.ends_with("member/snap/db") || resolved.is_file() && is_in_use() {
        return Err(Error::refused_with(
            format!("{} is the database of a member", path.display()),
            "give the snapshot another name; nothing was changed",
        ));
    }
    Ok(())
}

/// Checks that a file exists, so that a typing error does not create a new database.
fn exists(path: &Path) -> Result<()> {
    std::fs::metadata(path).map(drop).context("open", path)
}

fn open(path: &Path, wait: Duration, options: &Options) -> Result<Db> {
    let opened =
        while_locked(wait, || Db::open(path, options.clone()), |error| matches!(error, db::Error::Locked { .. }));
    Ok(opened?)
}

/// Locks the data directory of a stopped member. Waits while another process uses it. `wal_dir` is the directory of the
/// log.
pub fn lock(data_dir: &Path, wal_dir: &Path, wait: Duration) -> Result<LockedDataDir> {
    let db = snap_dir(data_dir).join("db");
    let lock = || LockedDataDir::lock(Arc::new(OsDisk), &db, wal_dir);
    Ok(while_locked(wait, lock, |error| matches!(error, LockError::Locked { .. }))?)
}

/// Repeats `attempt` until the lock is free or `wait` is over. Zero waits without a limit.
fn while_locked<T, E>(
    wait: Duration,
    attempt: impl Fn() -> Result<T, E>,
    is_locked: impl Fn(&E) -> bool,
) -> Result<T, E> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(error) if is_locked(&error) && (wait.is_zero() || began.elapsed() < wait) => thread::sleep(LOCK_PAUSE),
            result => return result,
        }
    }
}

/// The size of a db file is a multiple of this.
pub(crate) const DB_SIZE_UNIT: u64 = 512;

/// Returns true if a file of this length is a db file followed by a digest.
#[must_use]
pub fn has_digest(len: u64) -> bool {
    len % DB_SIZE_UNIT == DIGEST as u64
}

/// Refuses a snapshot that is a directory, compressed or in an archive.
pub(crate) fn must_be_plain_file(path: &Path) -> Result<()> {
    const FORMATS: [(&str, usize, &[u8]); 6] = [
        ("gzip", 0, b"\x1f\x8b"),
        ("bzip2", 0, b"BZh"),
        ("xz", 0, b"\xfd7zXZ"),
        ("zstd", 0, b"\x28\xb5\x2f\xfd"),
        ("zip", 0, b"PK\x03\x04"),
        ("tar", 257, b"ustar"),
    ];
    if path.is_dir() {
        return Err(Error::refused_with(
            format!("{} is a directory", path.display()),
            "name a snapshot file; the db file of a data directory is member/snap/db",
        ));
    }
    let first_bytes = first_bytes(path);
    let is_format = |at: usize, magic| first_bytes.get(at..).is_some_and(|bytes| bytes.starts_with(magic));
    match FORMATS.iter().find(|(_, at, magic)| is_format(*at, magic)) {
        Some((format, ..)) => {
            Err(Error::refused_with(format!("{} is a {format} file", path.display()), "unpack it first"))
        }
        None => Ok(()),
    }
}

/// Returns the beginning of a regular file. It is empty if the file cannot be read.
fn first_bytes(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    if path.is_file() {
        let _ = File::open(path).and_then(|file| file.take(512).read_to_end(&mut bytes));
    }
    bytes
}

/// Returns true if a file begins like a db file or a snapshot, and lacks its end. It reads only the first bytes.
#[must_use]
pub fn is_cut_off(path: &Path) -> bool {
    let (Ok(file), Some(stated)) = (path.metadata(), db::stated_size(&first_bytes(path))) else { return false };
    file.len() < stated || file.len() % DB_SIZE_UNIT != 0 && !has_digest(file.len())
}

/// Reads the digest at the end of a saved snapshot. Also returns the length of the db file before it.
pub fn digest(path: &Path) -> Result<(u64, Option<[u8; DIGEST]>)> {
    let mut file = File::open(path).context("open", path)?;
    let len = file.metadata().context("look at", path)?.len();
    if !has_digest(len) {
        return Ok((len, None));
    }
    let mut digest = [0; DIGEST];
    file.seek(SeekFrom::End(-(DIGEST as i64))).context("read", path)?;
    file.read_exact(&mut digest).context("read", path)?;
    Ok((len - DIGEST as u64, Some(digest)))
}

/// Computes the digest of the first `len` bytes of a file. `each` gets those bytes too, in chunks.
pub(crate) fn compute_digest(path: &Path, len: u64, mut each: impl FnMut(&[u8]) -> Result<()>) -> Result<[u8; DIGEST]> {
    const CHUNK: usize = 1 << 20;
    let mut file = File::open(path).context("open", path)?;
    let (mut buffer, mut hash, mut left) = (vec![0; CHUNK], Sha256::new(), len);
    while left > 0 {
        let chunk = &mut buffer[..usize::try_from(left).map_or(CHUNK, |left| left.min(CHUNK))];
        file.read_exact(chunk).context("read", path)?;
        hash.update(&chunk);
        each(chunk)?;
        left -= chunk.len() as u64;
    }
    Ok(hash.finalize().into())
}

/// Refuses a directory that is not empty.
pub(crate) fn must_be_empty(dir: &Path) -> Result<()> {
    match std::fs::read_dir(dir) {
        Ok(mut names) => match names.next() {
            None => Ok(()),
            Some(_) => Err(Error::refused_with(
                format!("data-dir {dir:?} not empty or could not be read"),
                "choose a directory that does not exist yet; existing data is never overwritten",
            )),
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(Error::Io { action: "list", path: dir.to_owned(), source }),
    }
}
