//! Holds a value that is built from files, and builds it again when the files change.
//!
//! The files are checked before each handshake. This costs a few system calls. It needs no directory watcher and no
//! signal, and it also notices a mounted secret that is replaced by changing a symbolic link. The check runs on a
//! thread that may block, because the files may be on a network volume that hangs.

use std::{
    fmt, fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::{task, time};

use super::{Error, certificates};

/// How long handshakes wait for a check. After that, they use the last good value.
const CHECK_WAIT_MAX: Duration = Duration::from_secs(1);

type LoadFn<T> = Box<dyn Fn(&mut Reload<T>) -> Result<T, Error> + Send + Sync>;

/// One attempt to build a value. It lets the value's parts change independently, so that a broken CA file does not
/// delay a renewed certificate, or the other way round.
pub(super) struct Reload<T> {
    previous: Option<Arc<T>>,
    failures: Vec<Error>,
}

impl<T> Reload<T> {
    /// Returns a part that was just `read`. If that has failed, returns this `part` of the previous value, if any.
    pub(super) fn or_previous<P: Clone>(&mut self, read: Result<P, Error>, part: fn(&T) -> &P) -> Result<P, Error> {
        read.or_else(|error| {
            let Some(previous) = &self.previous else { return Err(error) };
            self.failures.push(error);
            Ok(part(previous).clone())
        })
    }

    /// Logs why other hosts will refuse a certificate that is read again. At the start, the caller does that.
    pub(super) fn warn_about(&self, certificate: &Path) {
        if self.previous.is_some() {
            certificates::warnings(certificate, None).iter().flatten().for_each(|warning| tracing::warn!("{warning}"));
        }
    }
}

pub(super) struct ReloadedFromFiles<T> {
    paths: Vec<PathBuf>,
    build: LoadFn<T>,
    value: Mutex<Arc<T>>,
    /// Locked while the files are checked.
    last_check: Arc<tokio::sync::Mutex<FileCheck>>,
    state: Mutex<CheckState>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CheckState {
    Idle,
    Running,
    /// A handshake has given up waiting for the running check, so no other waits for it.
    Overdue,
}

impl<T> fmt::Debug for ReloadedFromFiles<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ReloadedFromFiles").field(&self.paths).finish()
    }
}

struct FileCheck {
    began: Instant,
    stamps: Vec<Option<FileStamp>>,
    /// True if a file could not be read. That may pass without a change of the file, so each check tries again.
    has_read_failed: bool,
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

impl<T: Send + Sync + 'static> ReloadedFromFiles<T> {
    /// Builds the value once now, and again whenever one of `paths` has changed.
    pub(super) fn new(
        paths: Vec<PathBuf>,
        build: impl Fn(&mut Reload<T>) -> Result<T, Error> + Send + Sync + 'static,
    ) -> Result<ReloadedFromFiles<T>, Error> {
        // The metadata is read before the files. So a change in between is noticed by the next check.
        let last_check =
            Arc::new(FileCheck { began: Instant::now(), stamps: stamps(&paths), has_read_failed: false }.into());
        let value = Mutex::new(Arc::new(build(&mut Reload { previous: None, failures: Vec::new() })?));
        Ok(ReloadedFromFiles { paths, build: Box::new(build), value, last_check, state: Mutex::new(CheckState::Idle) })
    }

    /// The last good value, without a look at the files.
    pub(super) fn last(&self) -> Arc<T> {
        Arc::clone(&self.value.lock())
    }

    /// The value for the current files. If they cannot be used, or cannot be read in time, it is the last good value.
    pub(super) async fn current(self: &Arc<Self>) -> Arc<T> {
        let arrived = Instant::now();
        let checked = async {
            let mut check = Arc::clone(&self.last_check).lock_owned().await;
            // Handshakes that have waited together share one check.
            if check.began <= arrived {
                let files = Arc::clone(self);
                *self.state.lock() = CheckState::Running;
                let _ = task::spawn_blocking(move || files.reload_if_changed(&mut check)).await;
            }
        };
        let is_overdue = *self.state.lock() == CheckState::Overdue;
        if !self.paths.is_empty() && !is_overdue && time::timeout(CHECK_WAIT_MAX, checked).await.is_err() {
            let mut state = self.state.lock();
            if *state == CheckState::Running {
                *state = CheckState::Overdue;
                tracing::warn!(files = ?self.paths, "reading the TLS files hangs; their previous contents stay in use");
            }
        }
        self.last()
    }

    fn reload_if_changed(&self, check: &mut FileCheck) {
        check.began = Instant::now();
        let stamps = stamps(&self.paths);
        let has_changed = stamps != check.stamps;
        if has_changed || check.has_read_failed {
            let mut reload = Reload { previous: Some(self.last()), failures: Vec::new() };
            match (self.build)(&mut reload) {
                Ok(value) => *self.value.lock() = Arc::new(value),
                Err(error) => reload.failures.push(error),
            }
            check.stamps = stamps;
            check.has_read_failed = reload.failures.iter().any(|error| matches!(error, Error::Read { .. }));
            if reload.failures.is_empty() {
                tracing::info!(files = ?self.paths, "reloaded the changed TLS files");
            } else if has_changed || !check.has_read_failed {
                for error in reload.failures {
                    tracing::warn!(%error, "cannot use the changed TLS files; their previous contents stay in use");
                }
            }
        }
        *self.state.lock() = CheckState::Idle;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn a_read_that_failed_is_repeated_until_it_works() {
        let (file, reads) = (tempfile::NamedTempFile::new().unwrap(), AtomicUsize::new(0));
        let read = move |_: &mut _| match reads.fetch_add(1, Ordering::Relaxed) {
            1 | 2 => Err(Error::Read { path: PathBuf::new(), error: rustix::io::Errno::MFILE.into() }),
            number => Ok(number),
        };
        let files = Arc::new(ReloadedFromFiles::new(vec![file.path().to_owned()], read).unwrap());
        fs::write(&file, "new").unwrap();
        for expected in [0, 0, 3, 3] {
            assert_eq!(*files.current().await, expected);
        }
    }

    #[tokio::test]
    async fn a_file_that_hangs_delays_only_the_first_handshakes_and_is_used_afterwards() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (path, volume) = (file.path().to_owned(), Arc::new(tokio::sync::Mutex::new(())));
        let mounted = Arc::clone(&volume);
        let read = move |_: &mut _| {
            let text = fs::read_to_string(&path).unwrap();
            drop((!text.is_empty()).then(|| mounted.blocking_lock()));
            Ok(text)
        };
        let files = Arc::new(ReloadedFromFiles::new(vec![file.path().to_owned()], read).unwrap());

        let hanging = volume.lock().await;
        fs::write(&file, "new").unwrap();
        let began = Instant::now();
        for _ in 0..20 {
            assert_eq!(*files.current().await, "");
        }
        assert!(began.elapsed() < 10 * CHECK_WAIT_MAX, "{:?}", began.elapsed());
        drop(hanging);
        drop(files.last_check.lock().await);
        assert_eq!(*files.current().await, "new");
        fs::write(&file, "newer").unwrap();
        assert_eq!(*files.current().await, "newer");
    }
}
