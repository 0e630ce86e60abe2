//! The engine for etcd's db file: reads and writes the format of bbolt.
//!
//! The file is a B+tree of buckets, copied on write. A commit writes the changed pages to free places and syncs. Then
//! it writes one of the two meta pages, in turn, and syncs again. So after a power failure at any moment, one meta page
//! is valid and points to a complete tree. There is one writer and any number of readers. Each reader keeps seeing the
//! state at which it began.
//!
//! Differences from bbolt, none of them visible in the file:
//! - Pages are read with pread and not mapped. So damage is an [`Error`] and never a signal, and memory does not grow
//!   with the file.
//! - The structure of the whole file is checked at open.
//! - After a failed write or fsync, the database accepts no more writes.
//!
//! The freelist is not written to the file, as etcd configures bbolt.
//!
//! Start reading at [`Db`], then `write.rs` (commit), `tree.rs` (how pages change), `page.rs` (bytes).

mod bucket;
mod defragment;
mod error;
mod freelist;
mod leaves;
mod meta;
mod node;
mod page;
mod read;
mod sink;
mod snapshot;
mod store;
mod tree;
mod tree_check;
mod write;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::{FairMutex, Mutex};

use crate::{
    data_dir::{LockedDataDir, lock_db},
    disk::{Disk, DiskFile, OsDisk, Space, directory_of},
    failpoint::{Point, reach},
};

use self::{
    freelist::Freelist,
    meta::{META_LENGTH, Meta},
    store::Store,
    tree_check::LeafVisitor,
    write::Writer,
};

pub use self::{
    bucket::{APPEND_FILL, BucketMut, KEY_MAX, VALUE_MAX, check_name_len},
    error::{Error, Result},
    leaves::{Leaf, Leaves},
    read::{Bucket, Cursor, Entry, ReadTxn, ReverseCursor},
    snapshot::SnapshotReader,
    write::WriteTxn,
};

/// Options for opening a database.
#[derive(Debug, Clone)]
pub struct Options {
    /// The page size of a new file. An existing file states its own.
    pub page_size: usize,
    /// Extra bytes to add when the file has to grow. A large value means fewer growths, each of which the file system
    /// must make durable. A small value takes less space from a disk that is nearly full.
    pub growth: u64,
    /// Commits wait until the disk has the data. False is etcd's `--unsafe-no-fsync`: a crash may lose everything.
    pub sync: bool,
    /// Takes a shared lock and refuses write transactions.
    pub read_only: bool,
    pub disk: Arc<dyn Disk>,
}

impl Default for Options {
    fn default() -> Self {
        Self { page_size: 4096, growth: 16 << 20, sync: true, read_only: false, disk: Arc::new(OsDisk) }
    }
}

/// An open database file. Clones share it.
#[derive(Debug, Clone)]
pub struct Db {
    shared: Arc<DbInner>,
}

#[derive(Debug)]
struct DbInner {
    path: PathBuf,
    options: Options,
    /// The file that new readers read. A defragmentation replaces it.
    store: Mutex<Arc<Store>>,
    /// The replaced files that may still have readers.
    replaced: Mutex<Vec<Weak<Store>>>,
    /// Fair, so that a defragmentation gets its turn while one commit follows another.
    writer: FairMutex<Writer>,
    /// Locks on the rest of the data directory. `None` if the caller holds them, or if the file is read-only.
    _locked: Option<LockedDataDir>,
}

/// A database file that is open and ready to replace another one; see [`Db::replace`].
#[derive(Debug)]
pub struct Replacement {
    from: PathBuf,
    writer: Writer,
}

impl Replacement {
    /// Begins a read transaction.
    #[must_use]
    pub fn begin_read(&self) -> ReadTxn {
        ReadTxn::begin(self.writer.store.clone())
    }
}

impl Db {
    /// Opens the file, or creates it.
    ///
    /// Fails with [`Error::Locked`] if another process has locked the file, or the log in the same data directory.
    ///
    /// Reads the whole file once, to find the free pages and to check every page.
    pub fn open(path: impl Into<PathBuf>, options: Options) -> Result<Self> {
        Self::open_and_show(path.into(), options, None)
    }

    /// Like [`Db::open`], and also passes the leaves of one bucket to `leaf`, in order, while the file is read.
    ///
    /// If this call fails, the caller must discard the leaves that it received.
    pub fn open_showing(
        path: impl Into<PathBuf>,
        options: Options,
        bucket: &[u8],
        leaf: &mut dyn FnMut(Leaf),
    ) -> Result<Self> {
        Self::open_and_show(path.into(), options, Some(LeafVisitor { bucket, leaf }))
    }

    /// Like [`Db::open_showing`], for a data directory that the caller has locked. The caller must keep the lock.
    pub fn open_locked(
        dir: &LockedDataDir,
        options: Options,
        bucket: &[u8],
        leaf: &mut dyn FnMut(Leaf),
    ) -> Result<Self> {
        let writer = open_in(dir, &options, Some(LeafVisitor { bucket, leaf }))?;
        Ok(Self::new(dir.db_path().to_owned(), options, writer, None))
    }

    fn open_and_show(path: PathBuf, options: Options, show: Option<LeafVisitor<'_>>) -> Result<Self> {
        if options.read_only {
            let writer = open_shared(&path, &options, show)?;
            return Ok(Self::new(path, options, writer, None));
        }
        let dir = LockedDataDir::of_db(options.disk.clone(), &path)?;
        let writer = open_in(&dir, &options, show)?;
        Ok(Self::new(path, options, writer, Some(dir)))
    }

    fn new(path: PathBuf, options: Options, writer: Writer, locked: Option<LockedDataDir>) -> Self {
        let store = Mutex::new(writer.store.clone());
        Self {
            shared: Arc::new(DbInner {
                path,
                options,
                store,
                replaced: Mutex::default(),
                writer: FairMutex::new(writer),
                _locked: locked,
            }),
        }
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.shared.path
    }

    /// Begins a read transaction on the last committed state.
    #[must_use]
    pub fn begin_read(&self) -> ReadTxn {
        ReadTxn::begin(self.store())
    }

    /// Begins the write transaction. Waits while another write transaction or a defragmentation is running.
    pub fn begin_write(&self) -> Result<WriteTxn<'_>> {
        WriteTxn::begin(self.shared.writer.lock())
    }

    /// Returns a copy of the last committed state as a stream.
    #[must_use]
    pub fn snapshot(&self) -> SnapshotReader {
        SnapshotReader::new(self.begin_read())
    }

    /// The size and the free space of the disk that has the file.
    pub fn disk_space(&self) -> io::Result<Space> {
        self.shared.options.disk.space(directory_of(&self.shared.path))
    }

    /// Writes the database to a new file without its free pages, and switches to that file.
    ///
    /// Writers wait until this is done. Open readers continue on the old file.
    pub fn defragment(&self) -> Result<()> {
        self.rewrite(u64::MAX, &|| true)
    }

    /// Like [`Db::defragment`], for a running member. It leaves room for the log, and stops when `is_wanted` returns
    /// false.
    ///
    /// `is_wanted` is called from time to time. After a stop, the database is as it was before.
    pub fn defragment_while(&self, is_wanted: &dyn Fn() -> bool) -> Result<()> {
        /// The space for the log, unless that is more than an eighth. A member stops if it cannot write its log.
        const LOG_ROOM: u64 = 8 << 20;
        let free = self.disk_space().map_or(u64::MAX, |space| space.free);
        self.rewrite(free - LOG_ROOM.min(free / 8), is_wanted)
    }

    /// Replaces the file by a copy of at most `length_max` bytes.
    fn rewrite(&self, length_max: u64, is_wanted: &dyn Fn() -> bool) -> Result<()> {
        let mut writer = self.shared.writer.lock();
        writer.store.check_writable()?;
        let from = ReadTxn::begin(writer.store.clone());
        *writer = defragment::rewrite(&from, &self.shared.path, &self.shared.options, length_max, is_wanted)?;
        self.switch_readers(&writer);
        Ok(())
    }

    /// Stops writing and unlocks the file, so that another process can open it.
    ///
    /// Later reads may return data that the other process wrote. So the only readers left must be ones that are about
    /// to end.
    pub fn close(&self) {
        let writer = self.shared.writer.lock();
        writer.store.poison();
        if let Err(error) = writer.store.file.unlock() {
            // The operating system releases the lock when the last handle is closed.
            tracing::warn!(%error, path = %self.shared.path.display(), "cannot unlock the db file");
        }
    }

    /// Opens the file at `from`, which will replace this database. Errors name the path of this database.
    ///
    /// Reads the whole file, as [`Db::open_showing`] does. The file must be durable and on the same file system.
    pub fn open_replacement(&self, from: PathBuf, bucket: &[u8], leaf: &mut dyn FnMut(Leaf)) -> Result<Replacement> {
        let DbInner { path, options, .. } = &*self.shared;
        let file = lock_db(&*options.disk, &from)?;
        let writer = open_writer(file, &from, path, options, Some(LeafVisitor { bucket, leaf }))?;
        Ok(Replacement { from, writer })
    }

    /// Replaces the file of this database by another one and switches to it.
    ///
    /// The replacement is atomic: after a crash, the path has either the old file or the new one. Open readers continue
    /// on the old file.
    pub fn replace(&self, replacement: Replacement) -> Result<()> {
        let Replacement { from, writer: new } = replacement;
        let mut writer = self.shared.writer.lock();
        writer.store.check_writable()?;
        *writer = defragment::switch(&from, &writer.store, new, &self.shared.path, &self.shared.options)?;
        self.switch_readers(&writer);
        Ok(())
    }

    fn switch_readers(&self, writer: &Writer) {
        let old = std::mem::replace(&mut *self.shared.store.lock(), writer.store.clone());
        let mut replaced = self.shared.replaced.lock();
        replaced.retain(|store| store.strong_count() > 0);
        replaced.push(Arc::downgrade(&old));
    }

    /// Returns true while readers keep a replaced file, and so its space on the disk.
    #[must_use]
    pub fn is_replaced_file_open(&self) -> bool {
        self.shared.replaced.lock().iter().any(|store| store.strong_count() > 0)
    }

    /// The size of the database as etcd reports it (`dbSize`): all pages, including free ones. The file itself is up to
    /// 16 MiB longer.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.store().state(|state| state.meta.size())
    }

    /// The part of [`size`](Self::size) that is not free (`dbSizeInUse`).
    #[must_use]
    pub fn size_in_use(&self) -> u64 {
        let store = self.store();
        store.state(|state| state.meta.size() - state.free_pages * store.page_size as u64)
    }

    /// The part of [`size_in_use`](Self::size_in_use) that the last commit needs, without the pages that only open
    /// readers still see. Waits for the writer.
    #[must_use]
    pub fn size_of_content(&self) -> u64 {
        let writer = self.shared.writer.lock();
        self.size_in_use() - writer.freelist.pending_count() * writer.store.page_size as u64
    }

    /// The transaction id of the last commit.
    #[must_use]
    pub fn txid(&self) -> u64 {
        self.store().state(|state| state.meta.txid)
    }

    /// The number of read transactions that are open on the current file.
    #[must_use]
    pub fn open_readers(&self) -> usize {
        self.store().state(|state| state.pins.values().sum())
    }

    fn store(&self) -> Arc<Store> {
        self.shared.store.lock().clone()
    }
}

/// Both meta pages lie within this many bytes, whatever the page size is.
const HEAD_BYTES_MAX: u64 = 2 << 16;

/// Opens the db file of a directory, and removes temporary files of an interrupted defragmentation.
fn open_in(dir: &LockedDataDir, options: &Options, show: Option<LeafVisitor<'_>>) -> Result<Writer> {
    let (path, file) = (dir.db_path(), dir.take_db()?);
    defragment::remove_temporaries(&*options.disk, path)?;
    open_writer(file, path, path, options, show)
}

/// Opens a file read-only, with a lock that it shares with other read-only processes.
fn open_shared(path: &Path, options: &Options, show: Option<LeafVisitor<'_>>) -> Result<Writer> {
    let failed =
        |operation: &'static str| move |source| Error::Io { path: path.to_path_buf(), operation, offset: 0, source };
    let file = options.disk.open_read_only(path).map_err(failed("open"))?;
    if !file.try_lock_shared().map_err(failed("lock"))? {
        return Err(Error::Locked { path: path.to_path_buf() });
    }
    open_writer(file, path, path, options, show)
}

/// Reads a file that is open, locked and located at `path`. An empty file becomes a new database. Errors use `name` as
/// the path.
fn open_writer(
    file: Box<dyn DiskFile>,
    path: &Path,
    name: &Path,
    options: &Options,
    show: Option<LeafVisitor<'_>>,
) -> Result<Writer> {
    let failed = |operation: &'static str| {
        let path = name.to_path_buf();
        move |source| Error::Io { path, operation, offset: 0, source }
    };
    let disk = &*options.disk;
    if !options.read_only && options.sync {
        // If an fsync of the previous process failed, the page cache may hold pages that are not on the disk. So sync
        // again, then drop the meta pages from the cache and read them from the disk. Other pages need no such care:
        // they count only if a meta page that was written after them is valid.
        file.sync_data().map_err(failed("fsync"))?;
        file.forget(HEAD_BYTES_MAX).map_err(failed("fadvise"))?;
    }
    let mut length = file.len().map_err(failed("stat"))?;
    if !options.read_only && is_uncreated(&*file, length, options.page_size).map_err(failed("read"))? {
        let image = meta::fresh_image(options.page_size);
        file.write_at(&image, 0).map_err(failed("write"))?;
        reach(Point::DbCreated);
        if options.sync {
            file.sync_data().map_err(failed("fsync"))?;
            disk.sync_dir(directory_of(path)).map_err(failed("fsync of the directory"))?;
        }
        length = length.max(image.len() as u64);
    }
    let meta = read_meta(&*file, name)?;
    if meta.size() > length {
        return Err(Error::Truncated { path: name.to_path_buf(), length, promised: meta.size() });
    }
    let store = Store::new(name.to_path_buf(), file, meta, options.read_only);
    let used = tree_check::used_pages(&store, &meta, show)?;
    let freelist = Freelist::new(&used, meta.high_water);
    store.state(|state| state.free_pages = freelist.free_count());
    if !options.read_only && options.sync {
        // The previous process may have ended after it named the file and before the name was durable.
        disk.sync_dir(directory_of(path)).map_err(failed("fsync of the directory"))?;
    }
    Ok(Writer {
        store: Arc::new(store),
        freelist,
        length,
        growth: options.growth,
        length_max: u64::MAX,
        sync: options.sync,
    })
}

/// Returns true if the file is new, or if a crash interrupted its creation before the first commit.
///
/// Reads the content as well, because a wrong file length from the disk must not lead to overwriting data.
fn is_uncreated(file: &dyn DiskFile, length: u64, page_size: usize) -> std::io::Result<bool> {
    let image_bytes = page_size * 4;
    if length > image_bytes as u64 {
        return Ok(false);
    }
    let mut content = vec![0; image_bytes + 1];
    let read = file.read_at(&mut content, 0)?;
    if read as u64 != length {
        return Err(std::io::Error::other(format!("the file has {length} bytes, but only {read} could be read")));
    }
    content.truncate(read);
    Ok(meta::is_torn_creation(&content, page_size))
}

/// Returns the size that a database has according to its first page, if these bytes begin a db file. It takes no lock.
#[must_use]
pub fn stated_size(first_bytes: &[u8]) -> Option<u64> {
    Meta::read(first_bytes).ok().map(|meta| meta.size())
}

/// Returns the valid meta page with the highest transaction id.
fn read_meta(file: &dyn DiskFile, name: &Path) -> Result<Meta> {
    let read = |offset: u64| {
        let mut bytes = [0; META_LENGTH];
        let read = file.read_at(&mut bytes, offset).map_err(|error| error.to_string())?;
        if read < META_LENGTH {
            return Err(format!("the file ends {read} bytes into it"));
        }
        let meta = Meta::read(&bytes).map_err(|flaw| format!("expected {}, found {}", flaw.expected, flaw.found))?;
        // Meta page 1 begins at one page size, so the page size in it must equal its offset.
        if offset != 0 && offset != meta.page_size as u64 {
            return Err(format!("page size {} at byte {offset}", meta.page_size));
        }
        Ok(meta)
    };
    let first = read(0);
    let second = match &first {
        Ok(first) => read(first.page_size as u64),
        // Without page 0 the page size is unknown, so try all of them.
        Err(_) => (10..=16).map(|shift| read(1 << shift)).find(Result::is_ok).unwrap_or_else(|| read(4096)),
    };
    match (first, second) {
        (Ok(first), Ok(second)) => Ok(if first.txid > second.txid { first } else { second }),
        (Ok(meta), Err(_)) | (Err(_), Ok(meta)) => Ok(meta),
        (Err(first), Err(second)) => Err(Error::NoMeta { path: name.to_path_buf(), first, second }),
    }
}
