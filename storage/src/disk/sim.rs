//! A simulated disk in memory that loses unsynced data.
//!
//! It keeps two states: the one that processes see, and the one that a power cut would leave. [`SimDisk::crash`]
//! returns a disk with the second state; for each unsynced sector, the caller decides if it was written.
//! [`SimDisk::fail_after`] makes one later call fail. As on Linux, bytes of a failed sync stay visible and never become
//! durable. [`SimDisk::misread_at`] makes one later read return wrong data without an error.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};

use super::{Disk, DiskFile, Space};

/// The unit of atomic writes.
pub const SECTOR: usize = 512;

/// A handle to a simulated disk. Clones share the disk.
#[derive(Debug, Clone, Default)]
pub struct SimDisk {
    state: Arc<Mutex<SimState>>,
}

#[derive(Debug, Default)]
struct SimState {
    /// The file names that a process sees.
    names: BTreeMap<PathBuf, Inode>,
    /// The file names that remain after a power cut.
    durable_names: BTreeMap<PathBuf, Inode>,
    dirs: BTreeSet<PathBuf>,
    fault: Option<Fault>,
    mutations: u64,
    /// If true, syncs report success and do nothing.
    lies: bool,
    is_read_only: bool,
    is_full: bool,
    /// The free bytes that the disk reports. `None` is unlimited.
    free: Option<u64>,
    /// The duration of each sync of a file.
    sync_takes: Duration,
    misread: Option<Misread>,
    /// The size of the units in which overwritten data is kept.
    remembers: Option<usize>,
}

/// The kind of wrong data that a read returns.
#[derive(Debug, Clone, Copy)]
pub enum Corruption {
    /// Returns only this many bytes, as if the file ended there. If the length is queried, returns this number as the
    /// length.
    Short(usize),
    /// Returns one unit with its content from before the last write; see [`SimDisk::remember`].
    ///
    /// The number selects one of the overwritten units in the range that is read. If there are fewer, counting starts
    /// again.
    Old(usize),
}

#[derive(Debug)]
struct Misread {
    /// Only paths that contain this text are affected.
    path_filter: &'static str,
    /// The number of matching reads to let pass first.
    spared: u64,
    wrong: Corruption,
}

#[derive(Debug)]
struct Fault {
    /// Only paths that contain this text are affected.
    path_filter: &'static str,
    /// The number of matching calls to let pass first.
    spared: u64,
    kind: io::ErrorKind,
}

type Inode = Arc<Mutex<Content>>;

#[derive(Debug, Default)]
struct Content {
    live: Vec<u8>,
    durable: Vec<u8>,
    pending: Vec<UnsyncedChange>,
    /// For each unit by number: its content from before the last write.
    before: BTreeMap<usize, Vec<u8>>,
    locked: Arc<AtomicBool>,
}

#[derive(Debug, Clone)]
enum UnsyncedChange {
    Write { offset: usize, data: Vec<u8> },
    Len(usize),
}

impl SimDisk {
    /// Creates an empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes one call that changes the disk fail, after `after` such calls have succeeded.
    pub fn fail_after(&self, after: u64, kind: io::ErrorKind) {
        self.fail_at("", after, kind);
    }

    /// Like [`SimDisk::fail_after`], but counts only calls on files whose path contained `path_filter` when they were
    /// opened.
    pub fn fail_at(&self, path_filter: &'static str, after: u64, kind: io::ErrorKind) {
        self.state.lock().fault = Some(Fault { path_filter, spared: after, kind });
    }

    /// Cancels a failure requested by [`SimDisk::fail_after`].
    pub fn fail_never(&self) {
        self.state.lock().fault = None;
    }

    /// From now on, syncs do nothing and report success. A test can check that this is noticed.
    pub fn lie(&self) {
        self.state.lock().lies = true;
    }

    /// Makes the disk read-only, like a file system that was remounted after an error, or writable again.
    pub fn set_read_only(&self, is_read_only: bool) {
        self.state.lock().is_read_only = is_read_only;
    }

    /// From now on, the disk reports this many free bytes.
    pub fn report_free(&self, bytes: u64) {
        self.state.lock().free = Some(bytes);
    }

    /// From now on, changing the length of a file fails as on a full disk.
    pub fn fill(&self) {
        self.state.lock().is_full = true;
    }

    /// Sets the duration of each sync of a file.
    pub fn slow_down(&self, sync_takes: Duration) {
        self.state.lock().sync_takes = sync_takes;
    }

    /// From now on, keeps overwritten data in units of this many bytes, so that [`Corruption::Old`] can return it.
    pub fn remember(&self, unit: usize) {
        self.state.lock().remembers = Some(unit);
    }

    /// Makes one read return wrong data, after `after` reads have passed.
    ///
    /// Only reads of files whose path contains `path_filter` count. Queries of a file's length count too, if `wrong`
    /// can affect them.
    pub fn misread_at(&self, path_filter: &'static str, after: u64, wrong: Corruption) {
        self.state.lock().misread = Some(Misread { path_filter, spared: after, wrong });
    }

    /// Cancels a wrong read requested by [`SimDisk::misread_at`]. Returns true if it had not happened yet.
    pub fn misread_never(&self) -> bool {
        self.state.lock().misread.take().is_some()
    }

    /// Returns the corruption for this read, if it is due, and the size of the kept units.
    fn misread(&self, path: &Path, is_struck: impl Fn(&Corruption) -> bool) -> Option<(Corruption, usize)> {
        let mut state = self.state.lock();
        let misread = state.misread.as_mut().filter(|misread| is_struck(&misread.wrong))?;
        if !path.to_string_lossy().contains(misread.path_filter) {
            return None;
        }
        match misread.spared.checked_sub(1) {
            Some(spared) => {
                misread.spared = spared;
                None
            }
            None => Some((state.misread.take()?.wrong, state.remembers.unwrap_or(SECTOR))),
        }
    }

    /// Returns true if the requested failure has happened.
    pub fn has_failed(&self) -> bool {
        self.state.lock().fault.is_none()
    }

    /// The number of calls so far that changed the disk or tried to.
    pub fn mutations(&self) -> u64 {
        self.state.lock().mutations
    }

    /// Returns the disk as it is after the process was killed.
    ///
    /// All written data is there, durable or not. Locks are gone. Later changes to the old disk do not affect the new
    /// one.
    pub fn killed(&self) -> Self {
        let state = self.state.lock();
        // Two names of the same file must share one content in the copy, too.
        let mut copies: BTreeMap<*const Mutex<Content>, Inode> = BTreeMap::new();
        let mut copy = |inode: &Inode| {
            let copied = || {
                let content = inode.lock();
                let Content { live, durable, pending, before, .. } = &*content;
                let (live, durable, pending) = (live.clone(), durable.clone(), pending.clone());
                Arc::new(Mutex::new(Content { live, durable, pending, before: before.clone(), ..Content::default() }))
            };
            copies.entry(Arc::as_ptr(inode)).or_insert_with(copied).clone()
        };
        let mut copy_all = |names: &BTreeMap<PathBuf, Inode>| -> BTreeMap<PathBuf, Inode> {
            names.iter().map(|(path, inode)| (path.clone(), copy(inode))).collect()
        };
        let (names, durable_names) = (copy_all(&state.names), copy_all(&state.durable_names));
        let (dirs, lies, remembers) = (state.dirs.clone(), state.lies, state.remembers);
        Self {
            state: Arc::new(Mutex::new(SimState {
                names,
                durable_names,
                dirs,
                lies,
                remembers,
                ..SimState::default()
            })),
        }
    }

    /// Returns the disk as it is after a power cut. `survives` is called once for every unsynced sector. Locks are
    /// gone.
    pub fn crash(&self, mut survives: impl FnMut() -> bool) -> Self {
        let state = self.state.lock();
        let names: BTreeMap<_, _> = state
            .durable_names
            .iter()
            .map(|(path, inode)| (path.clone(), Arc::new(Mutex::new(inode.lock().after_crash(&mut survives)))))
            .collect();
        let (dirs, lies) = (state.dirs.clone(), state.lies);
        let state = SimState { durable_names: names.clone(), names, dirs, lies, ..SimState::default() };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// The content of a file as a process sees it.
    pub fn contents(&self, path: &Path) -> Option<Vec<u8>> {
        self.state.lock().names.get(path).map(|inode| inode.lock().live.clone())
    }

    /// Replaces or creates a file durably, for example to damage it.
    pub fn put(&self, path: &Path, content: Vec<u8>) {
        let inode = Arc::new(Mutex::new(Content { live: content.clone(), durable: content, ..Content::default() }));
        let mut state = self.state.lock();
        state.names.insert(path.to_owned(), inode.clone());
        state.durable_names.insert(path.to_owned(), inode);
    }

    fn mutate(&self, path: &Path) -> io::Result<MutexGuard<'_, SimState>> {
        let mut state = self.state.lock();
        state.mutations += 1;
        if state.is_read_only {
            return Err(io::Error::new(io::ErrorKind::ReadOnlyFilesystem, "the file system is read-only"));
        }
        match &mut state.fault {
            Some(fault) if path.to_string_lossy().contains(fault.path_filter) => match fault.spared.checked_sub(1) {
                Some(spared) => fault.spared = spared,
                None => {
                    let kind = fault.kind;
                    state.fault = None;
                    return Err(io::Error::new(kind, "injected fault"));
                }
            },
            _ => {}
        }
        Ok(state)
    }
}

impl Content {
    /// Keeps the old content of the units in a range that is about to be written.
    fn keep(&mut self, range: Range<usize>, unit: usize) {
        for number in range.start / unit..range.end.div_ceil(unit) {
            let end = self.live.len().min((number + 1) * unit);
            let mut old = self.live[end.min(number * unit)..end].to_vec();
            old.resize(unit, 0);
            self.before.insert(number, old);
        }
    }

    fn after_crash(&self, survives: &mut impl FnMut() -> bool) -> Content {
        let mut durable = self.durable.clone();
        for pending in &self.pending {
            match pending {
                UnsyncedChange::Len(len) => {
                    if survives() {
                        resize(&mut durable, *len);
                    }
                }
                UnsyncedChange::Write { offset, data } => {
                    let mut at = 0;
                    while at < data.len() {
                        let end = data.len().min(at + SECTOR - (offset + at) % SECTOR);
                        if survives() {
                            put_at(&mut durable, offset + at, &data[at..end]);
                        }
                        at = end;
                    }
                }
            }
        }
        Content { live: durable.clone(), durable, ..Content::default() }
    }
}

/// Like `Vec::resize` with zeros, which takes a debug build most of a second for one WAL segment.
fn resize(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    bytes.extend_from_slice(&vec![0; len - bytes.len()]);
}

fn put_at(bytes: &mut Vec<u8>, offset: usize, data: &[u8]) {
    if bytes.len() < offset + data.len() {
        resize(bytes, offset + data.len());
    }
    bytes[offset..offset + data.len()].copy_from_slice(data);
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{} does not exist", path.display()))
}

impl Disk for SimDisk {
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let inode = self.state.lock().names.get(path).cloned().ok_or_else(|| not_found(path))?;
        Ok(Box::new(SimFile { disk: self.clone(), path: path.to_owned(), inode, holds: AtomicBool::new(false) }))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.mutate(path)?;
        if !path.parent().is_some_and(|dir| state.dirs.contains(dir)) {
            return Err(not_found(path));
        }
        let inode = Inode::default();
        state.names.insert(path.to_owned(), inode.clone());
        drop(state);
        Ok(Box::new(SimFile { disk: self.clone(), path: path.to_owned(), inode, holds: AtomicBool::new(false) }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.mutate(path)?;
        state.dirs.extend(path.ancestors().map(Path::to_owned));
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.mutate(from)?;
        if let Some(inode) = state.names.remove(from) {
            state.names.insert(to.to_owned(), inode);
            return Ok(());
        }
        if !state.dirs.remove(from) {
            return Err(not_found(from));
        }
        state.dirs.insert(to.to_owned());
        let inside: Vec<_> = state.names.keys().filter(|path| path.starts_with(from)).cloned().collect();
        for path in inside {
            let inode = state.names.remove(&path).expect("listed under the lock");
            let renamed = to.join(path.strip_prefix(from).expect("filtered by the prefix"));
            state.names.insert(renamed, inode);
        }
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.mutate(path)?.names.remove(path).map(|_| ()).ok_or_else(|| not_found(path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.mutate(path)?;
        state.names.retain(|name, _| !name.starts_with(path));
        state.dirs.retain(|dir| !dir.starts_with(path));
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        if !state.dirs.contains(dir) {
            return Err(not_found(dir));
        }
        let inside = state.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside.filter_map(|path| path.file_name()?.to_str().map(str::to_owned)).collect())
    }

    fn exists(&self, path: &Path) -> bool {
        let state = self.state.lock();
        state.names.contains_key(path) || state.dirs.contains(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.mutate(dir)?;
        if state.lies {
            return Ok(());
        }
        // Renaming a directory moves everything in it, so everything below becomes durable too.
        state.durable_names.retain(|path, _| !path.starts_with(dir));
        let inside: Vec<_> =
            state.names.iter().filter(|(path, _)| path.starts_with(dir)).map(|(p, i)| (p.clone(), i.clone())).collect();
        state.durable_names.extend(inside);
        Ok(())
    }

    fn space(&self, _path: &Path) -> io::Result<Space> {
        Ok(Space { free: self.state.lock().free.unwrap_or(u64::MAX), total: u64::MAX })
    }

    fn is_simulated(&self) -> bool {
        true
    }
}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    path: PathBuf,
    inode: Inode,
    holds: AtomicBool,
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        let misread = self.disk.misread(&self.path, |wrong| matches!(wrong, Corruption::Short(_)));
        let len = self.inode.lock().live.len();
        match misread {
            Some((Corruption::Short(bytes), _)) => Ok(len.min(bytes) as u64),
            _ => Ok(len as u64),
        }
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let misread = self.disk.misread(&self.path, |_| true);
        let content = self.inode.lock();
        let start = content.live.len().min(usize::try_from(offset).unwrap_or(usize::MAX));
        let n = buf.len().min(content.live.len() - start);
        buf[..n].copy_from_slice(&content.live[start..start + n]);
        match misread {
            None => Ok(n),
            Some((Corruption::Short(bytes), _)) => Ok(n.min(bytes)),
            Some((Corruption::Old(number), unit)) => {
                let read: Vec<_> = content.before.range(start / unit..(start + n).div_ceil(unit)).collect();
                if let Some((at, old)) = read.get(number % read.len().max(1)) {
                    let (from, to) = (start.max(**at * unit), (start + n).min((**at + 1) * unit));
                    buf[from - start..to - start].copy_from_slice(&old[from - **at * unit..to - **at * unit]);
                }
                Ok(n)
            }
        }
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let failed = self.disk.mutate(&self.path).err();
        let offset = usize::try_from(offset).expect("simulated files are small");
        // A failed write may still have written its first sectors.
        let sectors_end = (offset + data.len() / 2) / SECTOR * SECTOR;
        let data = if failed.is_some() { &data[..sectors_end.saturating_sub(offset)] } else { data };
        let remembers = self.disk.state.lock().remembers;
        let mut content = self.inode.lock();
        if let Some(unit) = remembers {
            content.keep(offset..offset + data.len(), unit);
        }
        put_at(&mut content.live, offset, data);
        content.pending.push(UnsyncedChange::Write { offset, data: data.to_vec() });
        failed.map_or(Ok(()), Err)
    }

    fn sync_data(&self) -> io::Result<()> {
        let takes = self.disk.state.lock().sync_takes;
        if !takes.is_zero() {
            std::thread::sleep(takes);
        }
        let failed = match self.disk.mutate(&self.path) {
            Ok(state) if state.lies => return Ok(()),
            state => state.err(),
        };
        let mut content = self.inode.lock();
        let pending = std::mem::take(&mut content.pending);
        if let Some(error) = failed {
            // The kernel marks the pages as clean. They stay visible until the next crash and never become durable.
            return Err(error);
        }
        for op in pending {
            match op {
                UnsyncedChange::Write { offset, data } => put_at(&mut content.durable, offset, &data),
                UnsyncedChange::Len(len) => resize(&mut content.durable, len),
            }
        }
        Ok(())
    }

    fn forget(&self, len: u64) -> io::Result<()> {
        let mut content = self.inode.lock();
        let Content { live, durable, pending, .. } = &mut *content;
        if !pending.is_empty() {
            return Ok(());
        }
        let end = live.len().min(usize::try_from(len).unwrap_or(usize::MAX));
        let known = end.min(durable.len());
        live[..known].copy_from_slice(&durable[..known]);
        live[known..end].fill(0);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        if self.disk.mutate(&self.path)?.is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut content = self.inode.lock();
        let len = usize::try_from(len).expect("simulated files are small");
        resize(&mut content.live, len);
        content.pending.push(UnsyncedChange::Len(len));
        Ok(())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        if len == 0 {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let is_shorter = (self.inode.lock().live.len() as u64) < len;
        if is_shorter { self.set_len(len) } else { Ok(()) }
    }

    fn try_lock(&self) -> io::Result<bool> {
        let locked = self.inode.lock().locked.clone();
        if self.holds.load(Ordering::Relaxed) {
            return Ok(true);
        }
        let free = !locked.swap(true, Ordering::Relaxed);
        self.holds.store(free, Ordering::Relaxed);
        Ok(free)
    }

    /// Shared locks are not simulated, because a test has one process.
    fn try_lock_shared(&self) -> io::Result<bool> {
        self.try_lock()
    }

    fn unlock(&self) -> io::Result<()> {
        if self.holds.swap(false, Ordering::Relaxed) {
            self.inode.lock().locked.store(false, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        if self.holds.load(Ordering::Relaxed) {
            self.inode.lock().locked.store(false, Ordering::Relaxed);
        }
    }
}
