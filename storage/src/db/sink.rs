//! Allocates and writes the pages of a transaction.
//!
//! Pages are taken from the freelist or from the end of the file. Consecutive pages are written with one call.

use std::{collections::BTreeSet, iter, mem};

use super::{
    error::{Error, Result},
    freelist::{Freelist, PageRun},
    write::Writer,
};

/// Bytes of page images to collect before writing them.
const BUFFER: usize = 512 << 10;

/// The pages that a transaction has written and freed so far.
///
/// None of them takes effect before the meta page is written. So a transaction that is dropped only has to return the
/// pages that it took from the freelist.
#[derive(Debug)]
pub(super) struct StagedPages {
    /// The high-water page of the committed state.
    low: u64,
    /// The current high-water page.
    pub(super) high_water: u64,
    pub(super) written: BTreeSet<PageRun>,
    pub(super) freed: Vec<PageRun>,
    /// The number of runs at the start of `freed` that are known to belong to the committed state.
    examined: usize,
    /// Pages that this transaction has written and freed again. No reader has seen them, so they are free at once.
    spare: Freelist,
}

impl StagedPages {
    pub(super) fn new(high_water: u64) -> Self {
        Self {
            low: high_water,
            high_water,
            written: BTreeSet::new(),
            freed: Vec::new(),
            examined: 0,
            spare: Freelist::default(),
        }
    }

    /// Lets the transaction reuse the pages that it has both written and freed. No write may be buffered.
    pub(super) fn reclaim(&mut self) {
        for run in self.freed.split_off(self.examined) {
            match self.written.remove(&run) {
                true => self.spare.give_back(run),
                false => self.freed.push(run),
            }
        }
        self.examined = self.freed.len();
    }

    /// Removes and returns the reclaimed pages that were not used again.
    pub(super) fn spare(&mut self) -> impl Iterator<Item = PageRun> {
        iter::from_fn(|| self.spare.allocate(1)).map(|page| PageRun { page, count: 1 })
    }

    /// Removes and returns the pages that were taken from the freelist.
    pub(super) fn taken(&mut self) -> impl Iterator<Item = PageRun> {
        let low = self.low;
        let runs = mem::take(&mut self.written).into_iter().chain(self.spare()).filter(move |run| run.page < low);
        // Reclaimed pages from the freelist may have been joined with new ones.
        runs.map(move |run| PageRun { count: run.count.min(low - run.page), ..run })
    }
}

#[derive(Debug)]
pub(super) struct PageSink<'w> {
    writer: &'w mut Writer,
    pub(super) staged: &'w mut StagedPages,
    buffer: Vec<u8>,
    /// The runs of consecutive pages in `buffer`, in the same order.
    rows: Vec<PageRun>,
}

impl<'w> PageSink<'w> {
    pub(super) fn new(writer: &'w mut Writer, staged: &'w mut StagedPages) -> Self {
        Self { writer, staged, buffer: Vec::new(), rows: Vec::new() }
    }

    pub(super) fn page_size(&self) -> usize {
        self.writer.store.page_size
    }

    /// Marks a node's old pages as freed, because the node is written to other pages.
    pub(super) fn free(&mut self, origin: Option<PageRun>) {
        self.staged.freed.extend(origin);
    }

    /// Allocates pages for `size` bytes. `write` gets the first page's id, the number of pages and the buffer, and
    /// appends the page image to the buffer.
    pub(super) fn page(&mut self, size: usize, write: impl FnOnce(u64, usize, &mut Vec<u8>)) -> Result<u64> {
        let page_size = self.page_size();
        let count = size.div_ceil(page_size);
        let run = PageRun { page: self.allocate(count as u64), count: count as u64 };
        self.staged.written.insert(run);
        match self.rows.last_mut() {
            Some(row) if row.page + row.count == run.page => row.count += run.count,
            _ => self.rows.push(run),
        }
        let before = self.buffer.len();
        write(run.page, count, &mut self.buffer);
        assert_eq!(self.buffer.len() - before, count * page_size, "a page image fills its pages");
        if self.buffer.len() >= BUFFER {
            self.flush()?;
            // If the commit's sync wrote all pages at once, the log's syncs would wait behind it, and so would clients.
            if self.writer.sync {
                self.writer.store.file.begin_writeback();
            }
        }
        Ok(run.page)
    }

    fn allocate(&mut self, count: u64) -> u64 {
        self.staged.spare.allocate(count).or_else(|| self.writer.freelist.allocate(count)).unwrap_or_else(|| {
            let page = self.staged.high_water;
            self.staged.high_water += count;
            page
        })
    }

    /// Writes the collected pages.
    ///
    /// After a failed write, the store accepts no more commits. If only growing the file failed, it still accepts them.
    pub(super) fn flush(&mut self) -> Result<()> {
        self.grow()?;
        let store = &self.writer.store;
        let mut at = 0;
        for row in self.rows.drain(..) {
            let bytes = &self.buffer[at..at + row.count as usize * store.page_size];
            at += bytes.len();
            let offset = row.page * store.page_size as u64;
            store.file.write_at(bytes, offset).map_err(|source| {
                store.poison();
                store.io("write", offset)(source)
            })?;
        }
        self.buffer.clear();
        Ok(())
    }

    /// Grows the file if necessary: by `growth` more than needed, or only as needed if the disk has no room for that.
    fn grow(&mut self) -> Result<()> {
        let Writer { store, length, growth, length_max, .. } = &mut *self.writer;
        let needed = self.staged.high_water * store.page_size as u64;
        if needed <= *length {
            return Ok(());
        }
        let generous = needed + store.page_size as u64 + *growth;
        let grow = |length| match length <= *length_max {
            true => store.file.allocate(length).map(|()| length),
            false => Err(std::io::ErrorKind::StorageFull.into()),
        };
        *length = grow(generous).or_else(|_| grow(needed)).map_err(|source| Error::NoSpace {
            path: store.path.clone(),
            length: needed,
            source,
        })?;
        Ok(())
    }
}
