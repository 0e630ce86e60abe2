use std::{
    assert_matches,
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use forebay_proto::raftpb::Entry;
use nix::{
    fcntl::{FcntlArg, fcntl},
    libc,
};
use tempfile::TempDir;

use super::*;
use crate::{
    db::{self, Db, Options},
    disk::OsDisk,
    wal::Wal,
};

const LOG: wal::Options = wal::Options { segment_bytes: 4096, segments_max: 0 };

fn lock(dir: &TempDir) -> Result<LockedDataDir, LockError> {
    let member = dir.path().join("member");
    LockedDataDir::lock(Arc::new(OsDisk), &member.join("snap/db"), &member.join("wal"))
}

/// Retries to take a lock that was just released. Another test may be starting a process, which holds the lock between
/// its fork and its exec.
fn retry_lock<T>(try_lock: impl Fn() -> Option<T>) -> T {
    for _ in 0..1000 {
        match try_lock() {
            Some(locked) => return locked,
            None => std::thread::sleep(Duration::from_millis(1)),
        }
    }
    panic!("the lock is still held");
}

/// Locks a directory that was just unlocked.
fn lock_again(dir: &TempDir) -> LockedDataDir {
    retry_lock(|| match lock(dir) {
        Err(LockError::Locked { .. }) => None,
        locked => Some(locked.unwrap()),
    })
}

fn open_db(locked: &LockedDataDir) -> Db {
    Db::open_locked(locked, Options::default(), b"key", &mut |_| {}).unwrap()
}

/// Creates a data directory with a log of several segments, and with temporary files that the next start removes.
fn stopped() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("member/snap")).unwrap();
    let locked = lock(&dir).unwrap();
    drop(open_db(&locked));
    let mut wal = Wal::create(&locked, LOG, Bytes::new()).unwrap();
    for index in 1..=30 {
        let entry = Entry { term: Some(1), index: Some(index), data: Some(vec![1; 300].into()), ..Entry::default() };
        wal.append(None, &[entry], true).unwrap();
    }
    drop(wal);
    for leftover in ["wal/0.tmp", "wal/1.tmp", "snap/db.tmp.1", "snap/tmp1.snap"] {
        fs::write(dir.path().join("member").join(leftover), b"half a file").unwrap();
    }
    dir
}

fn segments(dir: &TempDir) -> Vec<PathBuf> {
    let mut paths: Vec<_> =
        fs::read_dir(dir.path().join("member/wal")).unwrap().map(|file| file.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|end| end == "wal"));
    paths.sort_unstable();
    paths
}

/// Returns the modification time and the content of every file and directory below a path.
fn state(path: &Path) -> BTreeMap<PathBuf, (SystemTime, Option<Vec<u8>>)> {
    let modified = fs::metadata(path).unwrap().modified().unwrap();
    if path.is_file() {
        return [(path.to_owned(), (modified, Some(fs::read(path).unwrap())))].into();
    }
    let inside = fs::read_dir(path).unwrap().flat_map(|entry| state(&entry.unwrap().path()));
    inside.chain([(path.to_owned(), (modified, None))]).collect()
}

/// Tries to lock a segment in the same way as etcd.
fn lock_as_etcd(path: &Path) -> (File, bool) {
    let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
    let (l_type, l_whence) = (libc::F_WRLCK as libc::c_short, libc::SEEK_SET as libc::c_short);
    let whole_file = libc::flock { l_type, l_whence, l_start: 0, l_len: 0, l_pid: 0 };
    let is_locked = fcntl(&file, FcntlArg::F_OFD_SETLK(&whole_file)).is_ok();
    (file, is_locked)
}

#[test]
fn a_directory_of_which_one_file_is_in_use_is_refused_and_left_as_it_is() {
    let dir = stopped();
    let db = dir.path().join("member/snap/db");
    let by_flock = |path: &Path| {
        let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
        file.try_lock().is_ok().then_some(file)
    };
    let last = segments(&dir).pop().unwrap();
    let before = state(dir.path());
    type Holder<'a> = &'a dyn Fn(&Path) -> Option<File>;
    let as_etcd: Holder<'_> = &|path| {
        let (file, is_locked) = lock_as_etcd(path);
        is_locked.then_some(file)
    };
    for (path, hold) in [(&last, as_etcd), (&last, &by_flock), (&db, &by_flock)] {
        let held = retry_lock(|| hold(path));
        match lock(&dir) {
            Err(LockError::Locked { path: locked }) => assert_eq!(&locked, path),
            other => panic!("{other:?}"),
        }
        let refused = Db::open(&db, Options::default()).unwrap_err();
        assert_matches!(&refused, db::Error::Locked { path: locked } if locked == path, "{refused}");
        assert!(state(dir.path()) == before, "a directory in use was changed");
        drop(held);
    }
    let locked = lock_again(&dir);
    assert!(state(dir.path()) == before, "locking changes nothing");
    drop(locked);
}

#[test]
fn an_open_log_and_db_file_keep_etcd_and_bbolt_out() {
    let dir = stopped();
    let locked = lock_again(&dir);
    let (db, (mut wal, _)) = (open_db(&locked), Wal::open(&locked, LOG, None, None).unwrap());
    drop(locked);
    let before = segments(&dir).len();
    for index in 31..=60 {
        let entry = Entry { term: Some(1), index: Some(index), data: Some(vec![1; 300].into()), ..Entry::default() };
        wal.append(None, &[entry], true).unwrap();
    }
    db.defragment().unwrap();
    let segments = segments(&dir);
    assert!(segments.len() > before, "the log went on in new segments");
    for segment in &segments {
        assert!(!lock_as_etcd(segment).1, "{} can be locked", segment.display());
    }
    assert!(File::open(dir.path().join("member/snap/db")).unwrap().try_lock().is_err());
    assert_matches!(lock(&dir), Err(LockError::Locked { .. }));
}

#[test]
fn a_db_file_outside_of_a_data_directory_is_locked_alone() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("copy.db");
    let first = Db::open(&path, Options::default()).unwrap();
    assert_matches!(Db::open(&path, Options::default()), Err(db::Error::Locked { .. }));
    drop(first);
}
