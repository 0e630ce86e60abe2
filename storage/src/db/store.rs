//! An open db file: its committed state, its open readers, and functions that read its pages.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::disk::DiskFile;

use super::{
    error::{Error, PageDefect, Result},
    freelist::OpenReaders,
    meta::Meta,
    page::{self, Header, Page},
};

/// The maximum number of pages that one read gets while a tree is walked.
const AHEAD_PAGES: u64 = 256;
/// Smaller reads get a buffer of their own size instead of a shared one of [`AHEAD_PAGES`].
const WINDOW_PAGES_MIN: u64 = 32;
/// The maximum gap, in pages, between two children that are read with one call. The overflow pages of the last page are
/// added to this.
const GAP_PAGES: u64 = 8;
/// For a page with more overflow pages than this, the elements must need the overflow before memory is allocated.
const OVERFLOW_UNPROVEN: u32 = 256;
/// The maximum depth of branch pages and nested buckets. A deeper tree would not fit on any disk.
pub(super) const DEPTH_LIMIT: usize = 64;

#[derive(Debug)]
pub(super) struct Store {
    pub(super) path: PathBuf,
    pub(super) file: Box<dyn DiskFile>,
    pub(super) page_size: usize,
    pub(super) read_only: bool,
    poisoned: AtomicBool,
    replaced: AtomicBool,
    state: Mutex<CommittedState>,
}

/// The last committed state and its readers.
#[derive(Debug)]
pub(super) struct CommittedState {
    pub(super) meta: Meta,
    pub(super) free_pages: u64,
    pub(super) pins: OpenReaders,
    /// The number of readers closed so far; see [`Freelist::release`](super::freelist::Freelist::release).
    pub(super) closed: u64,
}

impl Store {
    pub(super) fn new(path: PathBuf, file: Box<dyn DiskFile>, meta: Meta, read_only: bool) -> Self {
        let state = CommittedState { meta, free_pages: 0, pins: BTreeMap::new(), closed: 0 };
        Self {
            path,
            file,
            page_size: meta.page_size,
            read_only,
            poisoned: AtomicBool::new(false),
            replaced: AtomicBool::new(false),
            state: Mutex::new(state),
        }
    }

    pub(super) fn state<T>(&self, f: impl FnOnce(&mut CommittedState) -> T) -> T {
        f(&mut self.state.lock())
    }

    /// Makes the store refuse all further commits.
    pub(super) fn poison(&self) {
        self.poisoned.store(true, Ordering::Release);
    }

    /// Records that another file has durably taken this one's name. Its space is freed after the last reader.
    pub(super) fn set_replaced(&self) {
        self.replaced.store(true, Ordering::Release);
    }

    pub(super) fn check_writable(&self) -> Result<()> {
        if self.read_only {
            return Err(Error::ReadOnly { path: self.path.clone() });
        }
        if self.poisoned.load(Ordering::Acquire) {
            return Err(Error::Poisoned { path: self.path.clone() });
        }
        Ok(())
    }

    pub(super) fn corrupt(&self, page: u64, flaw: PageDefect) -> Error {
        // The page number may come from a damaged pointer, so it can be any value.
        let offset = page.saturating_mul(self.page_size as u64);
        Error::Corrupt { path: self.path.clone(), page, offset, expected: flaw.expected, found: flaw.found }
    }

    pub(super) fn io(&self, operation: &'static str, offset: u64) -> impl FnOnce(io::Error) -> Error {
        let path = self.path.clone();
        move |source| Error::Io { path, operation, offset, source }
    }

    /// Reads whole pages. The caller must limit `count` by the file's size or by a constant.
    pub(super) fn read_pages(&self, page: u64, count: u64) -> Result<Bytes> {
        let mut bytes = vec![0; count as usize * self.page_size];
        self.read(&mut bytes, page * self.page_size as u64)?;
        Ok(bytes.into())
    }

    /// Fills `buffer` with the bytes of the file from `offset` on.
    pub(super) fn read(&self, buffer: &mut [u8], offset: u64) -> Result<()> {
        let read = self.file.read_at(buffer, offset).map_err(self.io("read", offset))?;
        if read < buffer.len() {
            return Err(self.io("read", offset)(io::ErrorKind::UnexpectedEof.into()));
        }
        Ok(())
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        if *self.replaced.get_mut() {
            self.file.retire();
        }
    }
}

/// Reads the pages of one state of the file. Children that lie close together in the file are read with one call.
#[derive(Debug, Clone)]
pub(super) struct Pages<'s> {
    pub(super) store: &'s Store,
    high_water: u64,
    window: Bytes,
    /// The page at which `window` begins.
    window_at: u64,
    /// The maximum number of pages of the next read. It doubles during a walk, so that a short walk reads little.
    ahead: u64,
    /// The overflow pages of the last page that was returned. Neighbours usually have the same number.
    overflow: u64,
    /// Shared buffers, for a walk over the whole tree.
    buffers: Option<Buffers>,
    bytes_read: usize,
}

/// Buffers that a walk reuses when no page refers to them any more.
///
/// Allocating as much memory as the file has would take longer than reading the file. Reused buffers are also still in
/// the CPU's cache when entries are copied out of them.
#[derive(Debug, Clone, Default)]
struct Buffers(Arc<Mutex<Vec<Vec<u8>>>>);

impl Buffers {
    fn lend(&self, length: usize) -> LentBuffer {
        let buffer = self.0.lock().pop().unwrap_or_else(|| vec![0; length]);
        debug_assert_eq!(buffer.len(), length, "the buffers of a walk have one length");
        LentBuffer { buffer, home: self.clone() }
    }
}

/// A buffer that returns to its [`Buffers`] when it is dropped.
struct LentBuffer {
    buffer: Vec<u8>,
    home: Buffers,
}

impl AsRef<[u8]> for LentBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for LentBuffer {
    fn drop(&mut self) {
        self.home.0.lock().push(std::mem::take(&mut self.buffer));
    }
}

impl<'s> Pages<'s> {
    pub(super) fn new(store: &'s Store, high_water: u64) -> Self {
        Self {
            store,
            high_water,
            window: Bytes::new(),
            window_at: 0,
            ahead: 4,
            overflow: 0,
            buffers: None,
            bytes_read: 0,
        }
    }

    /// For a walk over the whole tree: reads far ahead from the start.
    pub(super) fn eager(store: &'s Store, high_water: u64) -> Self {
        Self { ahead: AHEAD_PAGES, buffers: Some(Buffers::default()), ..Self::new(store, high_water) }
    }

    /// The total size of all pages that were returned.
    pub(super) fn bytes_read(&self) -> usize {
        self.bytes_read
    }

    pub(super) fn get(&mut self, id: u64) -> Result<Page> {
        self.get_within(id, 1)
    }

    /// Returns the child of a branch page. Also reads the following children if they lie close behind it in the file.
    pub(super) fn get_child(&mut self, parent: &Page, index: usize) -> Result<Page> {
        let id = parent.child(index);
        if self.windowed(id).is_some() {
            return self.get_within(id, 1);
        }
        let (mut last, mut widest) = (id, 1);
        for next in (index + 1..parent.count()).map(|index| parent.child(index)) {
            if next <= last || next - last > self.overflow + GAP_PAGES || next - id + widest > self.ahead {
                break;
            }
            widest = widest.max(next - last);
            last = next;
        }
        self.ahead = (self.ahead * 2).min(AHEAD_PAGES);
        // The last child may have as many overflow pages as the others, so read that much more.
        self.get_within(id, last - id + widest)
    }

    /// Returns the child of a branch page, and reads no other. If the next child lies close behind it, the pages
    /// between them are probably its overflow, so they are read with the same call.
    pub(super) fn get_only_child(&mut self, parent: &Page, index: usize) -> Result<Page> {
        let id = parent.child(index);
        let distance = (index + 1 < parent.count()).then(|| parent.child(index + 1).wrapping_sub(id));
        self.get_within(id, distance.filter(|pages| (1..WINDOW_PAGES_MIN).contains(pages)).unwrap_or(1))
    }

    /// The buffered bytes from page `id` on, if the page is in the window.
    fn windowed(&self, id: u64) -> Option<Bytes> {
        let at = usize::try_from(id.checked_sub(self.window_at)?).ok()?.checked_mul(self.store.page_size)?;
        (at < self.window.len()).then(|| self.window.slice(at..))
    }

    fn get_within(&mut self, id: u64, ahead: u64) -> Result<Page> {
        let store = self.store;
        if !(2..self.high_water).contains(&id) {
            let found = format!("page {id} of {}", self.high_water);
            return Err(store.corrupt(id, PageDefect::new("a page inside the file", found)));
        }
        let bytes = match self.windowed(id) {
            Some(bytes) => bytes,
            None => {
                self.window = self.read_window(id, ahead.min(self.high_water - id))?;
                self.window_at = id;
                self.window.clone()
            }
        };
        let header = Header::read(&bytes);
        if header.id != id {
            return Err(store.corrupt(id, PageDefect::new("its own page id", header.id.to_string())));
        }
        let count = u64::from(header.overflow) + 1;
        if count > self.high_water - id {
            let found = format!("{} overflow pages", header.overflow);
            return Err(store.corrupt(id, PageDefect::new("overflow inside the file", found)));
        }
        let length = count as usize * store.page_size;
        let bytes = if length <= bytes.len() {
            bytes.slice(..length)
        } else {
            if header.overflow > OVERFLOW_UNPROVEN {
                self.prove_overflow(id, &header)?;
            }
            store.read_pages(id, count)?
        };
        self.bytes_read += length;
        self.overflow = header.overflow.into();
        Page::parse(bytes).map_err(|flaw| store.corrupt(id, flaw))
    }

    fn read_window(&self, id: u64, count: u64) -> Result<Bytes> {
        let store = self.store;
        let buffers = self.buffers.as_ref().filter(|_| (WINDOW_PAGES_MIN..=AHEAD_PAGES).contains(&count));
        let Some(buffers) = buffers else { return store.read_pages(id, count) };
        let length = count as usize * store.page_size;
        let mut lent = buffers.lend(AHEAD_PAGES as usize * store.page_size);
        store.read(&mut lent.buffer[..length], id * store.page_size as u64)?;
        Ok(Bytes::from_owner(lent).slice(..length))
    }

    /// Refuses a page with more overflow pages than its last element needs, before the overflow is read.
    ///
    /// Otherwise a flipped bit in the overflow count could make us allocate as much memory as the file's size. One page
    /// more than needed is accepted, because old versions of bolt took one.
    fn prove_overflow(&self, id: u64, header: &Header) -> Result<()> {
        let store = self.store;
        let table = page::HEADER + usize::from(header.count) * page::ELEMENT;
        let table_pages = (table.div_ceil(store.page_size) as u64).min(u64::from(header.overflow) + 1);
        let bytes = store.read_pages(id, table_pages)?;
        let end = (header.count > 0 && table <= bytes.len()).then(|| {
            let element = table - page::ELEMENT;
            let word = |n: usize| u64::from(page::u32_at(&bytes, element + n * 4));
            match header.flags {
                page::LEAF => element as u64 + word(1) + word(2) + word(3),
                _ => element as u64 + word(0) + word(1),
            }
        });
        let pages = end.map_or(0, |end| end.div_ceil(store.page_size as u64));
        if u64::from(header.overflow) > pages {
            let found = format!("{} overflow pages for elements of {pages} pages", header.overflow);
            return Err(store.corrupt(id, PageDefect::new("as much overflow as the elements need", found)));
        }
        Ok(())
    }
}
