//! Holds a value that is built from files, and builds it again when the files change.
//!
//! The files are checked each time the value is needed. This costs a few system calls for each handshake. It needs no
//! directory watcher and no signal, and it also notices a mounted secret that is replaced by changing a symbolic link.

use std::{fmt, fs, os::unix::fs::MetadataExt as _, path::PathBuf, sync::Arc};

use parking_lot::Mutex;

use super::Error;

type LoadFn<T> = Box<dyn Fn() -> Result<T, Error> + Send + Sync>;

pub(super) struct ReloadedFromFiles<T> {
    paths: Vec<PathBuf>,
    build: LoadFn<T>,
    built: Mutex<LoadedValue<T>>,
}

impl<T> fmt::Debug for ReloadedFromFiles<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ReloadedFromFiles").field(&self.paths).finish()
    }
}

struct LoadedValue<T> {
    stamps: Vec<Option<FileStamp>>,
    value: Arc<T>,
}

/// The metadata that changes when a file changes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileStamp {
    device: u64,
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

fn stamps(paths: &[PathBuf]) -> Vec<Option<FileStamp>> {
    let stamp = |path: &PathBuf| {
        // A pipe changes while it is read, and cannot be read again.
        let metadata = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
        Some(FileStamp {
            device: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.size(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        })
    };
    paths.iter().map(stamp).collect()
}

impl<T> ReloadedFromFiles<T> {
    /// Builds the value once now, and again whenever one of `paths` has changed.
    pub(super) fn new(
        paths: Vec<PathBuf>,
        build: impl Fn() -> Result<T, Error> + Send + Sync + 'static,
    ) -> Result<ReloadedFromFiles<T>, Error> {
        // The metadata is read before the files. So a change in between is noticed by the next check.
        let stamps = stamps(&paths);
        let value = Arc::new(build()?);
        Ok(ReloadedFromFiles { paths, build: Box::new(build), built: Mutex::new(LoadedValue { stamps, value }) })
    }

    /// The value for the current files. If they cannot be used, it is the last good value.
    pub(super) fn get(&self) -> Arc<T> {
        let mut built = self.built.lock();
        let stamps = stamps(&self.paths);
        if stamps != built.stamps {
            built.stamps = stamps;
            match (self.build)() {
                Ok(value) => {
                    tracing::info!(files = ?self.paths, "reloaded the changed TLS files");
                    built.value = Arc::new(value);
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot use the changed TLS files; their previous contents stay in use");
                }
            }
        }
        Arc::clone(&built.value)
    }
}
