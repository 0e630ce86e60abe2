//! A real disk that a test can make full or slow.

use std::{
    io,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use forebay_storage::disk::{Disk, DiskFile, OsDisk, Space};

#[derive(Debug, Default)]
pub struct TestDisk {
    /// Set if less than the reserve is free.
    pub is_short: AtomicBool,
    /// Set if 10 MiB are free beside the reserve.
    pub is_tight: AtomicBool,
    /// Set if new files fail for lack of space.
    pub is_full: AtomicBool,
    /// No file is created while this is locked.
    pub creating: tokio::sync::Mutex<()>,
    /// Set while a thread waits for `creating`.
    pub is_blocked: AtomicBool,
}

impl Disk for TestDisk {
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        OsDisk.open(path)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        if self.creating.try_lock().is_err() {
            self.is_blocked.store(true, Ordering::Relaxed);
            drop(self.creating.blocking_lock());
            self.is_blocked.store(false, Ordering::Relaxed);
        }
        if self.is_full.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        OsDisk.create(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        OsDisk.create_dir_all(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove_dir_all(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        OsDisk.list(dir)
    }

    fn exists(&self, path: &Path) -> bool {
        OsDisk.exists(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        OsDisk.sync_dir(dir)
    }

    fn space(&self, _path: &Path) -> io::Result<Space> {
        let free = if self.is_short.load(Ordering::Relaxed) {
            1 << 20
        } else if self.is_tight.load(Ordering::Relaxed) {
            74 << 20
        } else {
            1 << 40
        };
        Ok(Space { free, total: 1 << 41 })
    }
}
