//! Background work for a log: preallocates the next segment and removes old ones.

use std::{io, path::PathBuf, sync::Arc};

use super::{
    error::{Context as _, WalError},
    spare_bytes,
};
use crate::{
    disk::{BackgroundWork, Disk, DiskFile},
    failpoint::{Point, reach},
};

/// A preallocated segment that still has a temporary name.
pub(super) struct PreparedSegment {
    pub(super) path: PathBuf,
    pub(super) file: Box<dyn DiskFile>,
}

pub(super) struct SegmentWorker {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u64,
    /// The next segment, if its preparation has begun.
    next: Option<BackgroundWork<Result<PreparedSegment, WalError>>>,
    /// Segments to remove, oldest first.
    superfluous: Vec<PathBuf>,
    /// The running removal of `superfluous` segments. It returns how many of them are gone, counted from the oldest.
    removal: Option<BackgroundWork<usize>>,
    /// The number of segments prepared so far. Two temporary names alternate, so that a new file never gets a name that
    /// is still in use.
    count: u64,
}

/// The temporary name of a segment, the same as in etcd.
pub(super) fn temporary_name(number: u64) -> String {
    format!("{number}.tmp")
}

/// Returns true if this is the temporary name of a segment.
pub(super) fn is_temporary(name: &str) -> bool {
    name.strip_suffix(".tmp").is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()))
}

impl SegmentWorker {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: PathBuf, segment_bytes: u64) -> Self {
        Self { disk, dir, segment_bytes, next: None, superfluous: Vec::new(), removal: None, count: 0 }
    }

    /// Begins to prepare the next segment, unless that has already begun.
    pub(super) fn prepare(&mut self) {
        if self.next.is_some() {
            return;
        }
        let path = self.dir.join(temporary_name(self.count % 2));
        self.count += 1;
        let (disk, segment_bytes) = (self.disk.clone(), self.segment_bytes);
        self.next = self.begin(move || prepare(&*disk, path, segment_bytes));
    }

    /// Returns the next segment. Waits until it is ready.
    pub(super) fn take(&mut self) -> Result<PreparedSegment, WalError> {
        self.prepare();
        let gone = |what: &str| WalError::Poisoned { cause: format!("the thread that prepares segments {what}") };
        self.next.take().ok_or_else(|| gone("cannot be started"))?.join().map_err(|_| gone("has panicked"))?
    }

    /// Removes segments in the background, strictly from the oldest on.
    ///
    /// A segment stays until all older ones are gone, because a gap would look like a damaged log. Segments that could
    /// not be removed are tried again at the next call.
    pub(super) fn remove(&mut self, paths: impl Iterator<Item = PathBuf>) {
        self.superfluous.extend(paths);
        if self.removal.as_ref().is_some_and(|removal| !removal.is_finished()) {
            return;
        }
        if let Some(Ok(gone)) = self.removal.take().map(BackgroundWork::join) {
            self.superfluous.drain(..gone);
        }
        if self.superfluous.is_empty() {
            return;
        }
        let (disk, paths) = (self.disk.clone(), self.superfluous.clone());
        self.removal = self.begin(move || remove(&*disk, &paths));
    }

    fn begin<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<BackgroundWork<T>> {
        let begun = BackgroundWork::begin(&*self.disk, "wal-files", work);
        begun.inspect_err(|error| tracing::error!(%error, "cannot start a thread for WAL segments")).ok()
    }
}

impl Drop for SegmentWorker {
    fn drop(&mut self) {
        // If that thread panicked, it has already reported the panic.
        let _ = self.removal.take().map(BackgroundWork::join);
        if let Some(Ok(Ok(left))) = self.next.take().map(BackgroundWork::join) {
            let _ = self.disk.remove(&left.path);
        }
    }
}

/// Removes files in this order and stops at the first failure. Returns how many are gone.
fn remove(disk: &dyn Disk, paths: &[PathBuf]) -> usize {
    let is_gone = |path: &PathBuf| {
        reach(Point::WalRemove);
        match disk.remove(path) {
            Ok(()) => tracing::info!(path = %path.display(), "purged a WAL segment"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot purge a WAL segment");
                return false;
            }
        }
        true
    };
    paths.iter().take_while(|path| is_gone(path)).count()
}

fn prepare(disk: &dyn Disk, path: PathBuf, segment_bytes: u64) -> Result<PreparedSegment, WalError> {
    let file = disk.create(&path).context("create", &path)?;
    file.preallocate(segment_bytes.min(spare_bytes(disk, &path))).context("allocate", &path)?;
    Ok(PreparedSegment { path, file })
}
