//! The interface to a disk, and its implementation for the operating system.
//!
//! All files that must survive a crash are written through [`Disk`]. So a test can use [`sim::SimDisk`] instead, which
//! loses or tears writes, or makes them fail. Bytes are durable only after [`DiskFile::sync_data`]. File names are
//! durable only after [`Disk::sync_dir`].

use std::{
    fmt,
    fs::{self, File, OpenOptions},
    io,
    num::NonZeroU64,
    os::{
        fd::AsRawFd as _,
        unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _, chown},
    },
    path::Path,
};

use nix::{
    errno::Errno,
    fcntl::{FcntlArg, fcntl},
    libc,
};

mod descriptors;
mod direct;
mod retire;
pub mod sim;
mod work;

use self::descriptors::with_descriptor;
pub use self::{direct::DirectFile, work::BackgroundWork};

/// The operations of a file system that this crate needs.
pub trait Disk: fmt::Debug + Send + Sync + 'static {
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Opens an existing file for reading.
    fn open_read_only(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.open(path)
    }
    /// Opens a file for reading and writing. Creates it (mode 0600) if it does not exist.
    fn open_or_create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        if self.exists(path) { self.open(path) } else { self.create(path) }
    }
    /// Creates a file (mode 0600). Empties the file if it exists.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Creates a directory and its parents (mode 0700). Succeeds if the directory exists.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Renames a file or a directory. Replaces an existing file with the new name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Copies the owner, group and mode of the file `from` to the file `to`, as far as this user is allowed to.
    fn copy_ownership(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        Ok(())
    }
    /// Removes one file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory with its content. Succeeds if the directory does not exist.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    /// The names in a directory, in ascending order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Returns true if the path exists.
    fn exists(&self, path: &Path) -> bool;
    /// Makes the creations, renames and removals in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// The size and the free space of the file system that contains a path.
    fn space(&self, path: &Path) -> io::Result<Space>;
    /// Returns true if this disk is simulated. A simulation has one thread, so all work on the disk runs in the calling
    /// thread.
    fn is_simulated(&self) -> bool {
        false
    }
}

/// The space of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The space that this user may still use.
    pub free: u64,
    pub total: u64,
}

/// An open file. Dropping it releases its lock.
pub trait DiskFile: fmt::Debug + Send + Sync {
    /// The length of the file, including preallocated space.
    fn len(&self) -> io::Result<u64>;
    /// Returns true if the file has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Reads at `offset` until `buf` is full or the file ends. Returns the number of bytes read.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes all of `data` at `offset`.
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()>;
    /// Asks the system to begin passing the written bytes to the disk, and does not wait. This makes nothing durable.
    /// An error shows in the next [`DiskFile::sync_data`].
    fn begin_writeback(&self) {}
    /// Makes the written bytes durable, and the metadata that is needed to read them.
    ///
    /// After an error, all bytes written since the last successful sync may be lost. The caller must not retry.
    fn sync_data(&self) -> io::Result<()>;
    /// Removes the first `len` bytes from the page cache, so that they are read from the disk again.
    ///
    /// After a failed sync, the page cache may differ from the disk. The system does not repeat the sync, and a later
    /// process cannot know of it. Call [`DiskFile::sync_data`] first, because unwritten bytes stay in the cache.
    fn forget(&self, len: u64) -> io::Result<()>;
    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Reserves space so that the file reads as zeros up to `len`.
    fn allocate(&self, len: u64) -> io::Result<()>;
    /// Like [`DiskFile::allocate`], but succeeds if the disk is full. The file then grows as it is written.
    fn preallocate(&self, len: u64) -> io::Result<()> {
        // The system refuses a length of zero.
        match self.allocate(len.max(1)) {
            Err(error) if is_disk_full(&error) => Ok(()),
            result => result,
        }
    }
    /// Frees the space of a file whose removal is durable, in the background. The file must not be used afterwards.
    fn retire(&self) {}
    /// Takes an exclusive lock, as bbolt does. Returns `false` if another process or handle has a lock.
    fn try_lock(&self) -> io::Result<bool>;
    /// Takes an exclusive lock, as etcd does for segments of its log. Returns `false` if another process or handle has
    /// a lock.
    fn try_lock_segment(&self) -> io::Result<bool> {
        self.try_lock()
    }
    /// Takes a shared lock. Returns `false` if another process or handle has an exclusive lock.
    fn try_lock_shared(&self) -> io::Result<bool>;
    /// Releases the lock of [`DiskFile::try_lock`]. The file stays open.
    fn unlock(&self) -> io::Result<()>;
    /// Returns true if the path still names this file.
    fn is_at(&self, _path: &Path) -> io::Result<bool> {
        Ok(true)
    }
}

/// Creates a directory and its parents, and makes the new names durable.
pub fn create_dir_all_durably(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    let parents = parents_of_missing(path, |path| disk.exists(path));
    disk.create_dir_all(path)?;
    parents.iter().try_for_each(|parent| sync_dir_if_possible(disk, parent))
}

/// Syncs a directory outside the member's own. It may be unreadable, as with mode 0733, or on a file system that cannot
/// sync directories.
pub fn sync_dir_if_possible(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    if_possible(disk.sync_dir(dir))
}

/// Accepts the result of a call that etcd does without, if the process may not make it or the system does not have it.
/// Containers, sandboxes and network file systems refuse such calls. Errors of the disk remain errors.
pub fn if_possible(result: io::Result<()>) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    match result {
        Err(error) if matches!(error.kind(), PermissionDenied | InvalidInput | Unsupported) => Ok(()),
        result => result,
    }
}

/// The directories in which a new name appears when `path` is created, the innermost first.
fn parents_of_missing(path: &Path, exists: impl Fn(&Path) -> bool) -> Vec<&Path> {
    let named = path.ancestors().filter(|ancestor| !ancestor.is_empty());
    let missing = named.take_while(|ancestor| !exists(ancestor));
    missing.filter(|missing| missing.parent().is_some()).map(directory_of).collect()
}

/// The directory that contains a path. For a bare name, it is `.`.
#[must_use]
pub fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.is_empty()).unwrap_or(Path::new("."))
}

/// The file system of the operating system.
#[derive(Debug, Default, Clone, Copy)]
pub struct OsDisk;

impl Disk for OsDisk {
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(OsFile(with_descriptor(|| OpenOptions::new().read(true).write(true).open(path))?)))
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(OsFile(with_descriptor(|| File::open(path))?)))
    }

    fn open_or_create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        Ok(Box::new(OsFile(with_descriptor(|| options.open(path))?)))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true).mode(0o600);
        Ok(Box::new(OsFile(with_descriptor(|| options.open(path))?)))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn copy_ownership(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (wanted, found) = (fs::metadata(from)?, fs::metadata(to)?);
        if (wanted.uid(), wanted.gid()) != (found.uid(), found.gid()) {
            // Only root may change the owner of a file. A member can use its own files in any case.
            if_possible(chown(to, Some(wanted.uid()), Some(wanted.gid())))?;
        }
        if wanted.mode() == found.mode() { Ok(()) } else { if_possible(fs::set_permissions(to, wanted.permissions())) }
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        match fs::remove_dir_all(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in with_descriptor(|| fs::read_dir(dir))? {
            // All our file names are UTF-8, so ignore others.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        with_descriptor(|| File::open(dir))?.sync_all()
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        let stat = rustix::fs::statvfs(path)?;
        if stat.f_blocks == 0 {
            // This is so for ramfs, for tmpfs without a limit, and for some FUSE file systems.
            return Err(io::Error::new(io::ErrorKind::Unsupported, "the file system reports no size"));
        }
        Ok(Space { free: stat.f_bavail * stat.f_frsize, total: stat.f_blocks * stat.f_frsize })
    }
}

#[derive(Debug)]
struct OsFile(File);

impl OsFile {
    fn flock(&self, operation: rustix::fs::FlockOperation) -> io::Result<bool> {
        match rustix::fs::flock(&self.0, operation) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

impl DiskFile for OsFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buf.len() {
            match self.0.read_at(&mut buf[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(n) => filled += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    #[expect(unsafe_code, reason = "neither rustix nor nix has this call")]
    fn begin_writeback(&self) {
        // A length of zero means the whole file.
        // SAFETY: the call takes only numbers, and the descriptor is open for as long as `self` lives.
        unsafe { libc::sync_file_range(self.0.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn forget(&self, len: u64) -> io::Result<()> {
        // A length of zero would mean the whole file.
        let Some(len) = NonZeroU64::new(len) else { return Ok(()) };
        if_possible(rustix::fs::fadvise(&self.0, 0, Some(len), rustix::fs::Advice::DontNeed).map_err(io::Error::from))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        match rustix::io::retry_on_intr(|| rustix::fs::fallocate(&self.0, rustix::fs::FallocateFlags::empty(), 0, len))
        {
            // Old kernels with tmpfs, overlay and network file systems do not support this call. Extending the file is
            // enough, because a hole also reads as zeros.
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => self.0.set_len(len),
            result => Ok(result?),
        }
    }

    fn retire(&self) {
        // After an error, closing the file frees its space at once.
        let _ = retire::free_gradually(&self.0);
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.flock(rustix::fs::FlockOperation::NonBlockingLockExclusive)
    }

    /// Takes two locks: the open file description lock that etcd takes, and a `flock`.
    ///
    /// On systems without open file description locks, etcd takes a `flock`. The two kinds of lock are independent.
    fn try_lock_segment(&self) -> io::Result<bool> {
        let whole_file = libc::flock {
            l_type: libc::F_WRLCK as libc::c_short,
            l_whence: libc::SEEK_SET as libc::c_short,
            l_start: 0,
            l_len: 0,
            l_pid: 0,
        };
        match fcntl(&self.0, FcntlArg::F_OFD_SETLK(&whole_file)) {
            // `EINVAL` means that the system has no such locks.
            Ok(_) | Err(Errno::EINVAL) => self.try_lock(),
            Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn try_lock_shared(&self) -> io::Result<bool> {
        self.flock(rustix::fs::FlockOperation::NonBlockingLockShared)
    }

    fn unlock(&self) -> io::Result<()> {
        self.flock(rustix::fs::FlockOperation::Unlock).map(drop)
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        let own = self.0.metadata()?;
        match fs::metadata(path) {
            Ok(named) => Ok((own.dev(), own.ino()) == (named.dev(), named.ino())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// Returns true if the file system or the user's quota has no space left.
pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_created_in_one_that_cannot_be_read() {
        let parent = tempfile::tempdir().unwrap();
        let set_mode = |mode| rustix::fs::chmod(parent.path(), rustix::fs::Mode::from_raw_mode(mode)).unwrap();
        set_mode(0o300);
        let create = || {
            // Root may read every directory. Capabilities belong to a thread, so other tests keep them.
            let all = rustix::thread::capabilities(None).unwrap();
            let none = rustix::thread::CapabilitySets { effective: rustix::thread::CapabilitySet::empty(), ..all };
            rustix::thread::set_capabilities(None, none).unwrap();
            assert!(OsDisk.sync_dir(parent.path()).is_err());
            create_dir_all_durably(&OsDisk, &parent.path().join("data/member")).unwrap();
        };
        std::thread::scope(|scope| drop(scope.spawn(create)));
        set_mode(0o700);
        assert!(parent.path().join("data/member").is_dir());
    }

    #[test]
    fn every_directory_that_gets_a_name_is_synced() {
        let parents = |path: &'static str, there: &'static [&str]| {
            parents_of_missing(Path::new(path), |path| there.iter().any(|there| path == Path::new(there)))
        };
        let paths = |names: &'static [&str]| names.iter().map(Path::new).collect::<Vec<_>>();
        assert_eq!(parents("/a/b/c", &["/", "/a"]), paths(&["/a/b", "/a"]));
        assert_eq!(parents("/a", &["/", "/a"]), paths(&[]));
        assert_eq!(parents("default.etcd", &[]), paths(&["."]));
        assert_eq!(parents("x/y", &["x"]), paths(&["x"]));
    }

    #[test]
    fn directories_are_made_where_they_are_missing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b");
        create_dir_all_durably(&OsDisk, &path).unwrap();
        create_dir_all_durably(&OsDisk, &path).unwrap();
        assert!(path.is_dir());
    }
}
