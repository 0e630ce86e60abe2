//! The write transaction and its commit. Changed pages are written beside the current state; then the new state takes
//! effect.

use std::sync::Arc;

use parking_lot::FairMutexGuard;

use crate::failpoint::{Point, reach};

use super::{
    bucket::{BucketMut, DEFAULT_FILL, OpenBucket},
    error::{Error, Result},
    freelist::{Freelist, PageRun},
    meta::{META_LENGTH, Meta, NO_FREELIST},
    page::Header,
    sink::{PageSink, StagedPages},
    store::{Pages, Store},
    tree::Tree,
};

/// State that only the one writer uses.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) store: Arc<Store>,
    pub(super) freelist: Freelist,
    /// The file's length, as far as this process knows.
    pub(super) length: u64,
    pub(super) growth: u64,
    /// The length beyond which the file must not grow.
    pub(super) length_max: u64,
    /// If true, a commit waits until the disk has the data.
    pub(super) sync: bool,
}

/// The write transaction. Only one can be open. Dropping it discards its changes.
///
/// Changes are kept in memory, up to about 4 MiB for each bucket, or more with long values. Beyond that they are
/// written to the file, where no reader sees them before the commit.
#[derive(Debug)]
pub struct WriteTxn<'db> {
    writer: FairMutexGuard<'db, Writer>,
    meta: Meta,
    root: OpenBucket,
    staged: StagedPages,
}

impl<'db> WriteTxn<'db> {
    pub(super) fn begin(mut writer: FairMutexGuard<'db, Writer>) -> Result<Self> {
        writer.store.check_writable()?;
        let Writer { store, freelist, .. } = &mut *writer;
        let meta = store.state(|state| {
            freelist.release(&state.pins, state.closed);
            state.meta
        });
        let root = OpenBucket::new(Vec::new(), meta.sequence, Tree::at(meta.root));
        Ok(Self { writer, meta, root, staged: StagedPages::new(meta.high_water) })
    }

    /// Opens a bucket of the root. The bucket must exist.
    pub fn bucket(&mut self, name: &[u8]) -> Result<BucketMut<'_>> {
        self.root_bucket().into_bucket(name)
    }

    pub fn create_bucket_if_missing(&mut self, name: &[u8]) -> Result<BucketMut<'_>> {
        self.root_bucket().into_bucket_or_create(name)
    }

    /// Deletes a bucket with its content. Returns false if the bucket does not exist.
    pub fn delete_bucket(&mut self, name: &[u8]) -> Result<bool> {
        let mut pages = Pages::new(&self.writer.store, self.staged.high_water);
        self.root.delete_nested(&mut pages, name, &mut self.staged.freed)
    }

    fn root_bucket(&mut self) -> BucketMut<'_> {
        BucketMut::new(&mut self.writer, &mut self.staged, &mut self.root)
    }

    /// Makes the changes durable and visible: writes data pages, syncs, writes the meta page, syncs.
    ///
    /// After [`Error::NoSpace`], the database is as it was before the transaction. After any other disk error, it is
    /// unknown whether the commit is in the file, and the database accepts no more commits.
    pub fn commit(mut self) -> Result<()> {
        if self.root.is_broken() {
            return Err(Error::Broken { path: self.writer.store.path.clone() });
        }
        if !self.root.is_changed() {
            return Ok(());
        }
        let store = self.writer.store.clone();
        if self.meta.freelist != NO_FREELIST {
            // Only files that bbolt wrote with its default options have a freelist. Free its pages.
            let header = Header::read(&store.read_pages(self.meta.freelist, 1)?);
            self.staged.freed.push(PageRun { page: self.meta.freelist, count: u64::from(header.overflow) + 1 });
        }
        reach(Point::DbCommit);
        let root = self.write_pages(&store)?;
        reach(Point::DbCommitPages);
        let meta = Meta {
            root,
            freelist: NO_FREELIST,
            high_water: self.staged.high_water,
            txid: self.meta.txid + 1,
            ..self.meta
        };
        let sync = self.writer.sync;
        sync_file(&store, sync)?;
        reach(Point::DbCommitSynced);
        write_meta(&store, &meta)?;
        reach(Point::DbCommitMeta);
        sync_file(&store, sync)?;
        reach(Point::DbCommitted);
        self.publish(&store, meta);
        Ok(())
    }

    fn write_pages(&mut self, store: &Store) -> Result<u64> {
        let mut pages = Pages::new(store, self.staged.high_water);
        let mut sink = PageSink::new(&mut self.writer, &mut self.staged);
        self.root.write_nested(&mut pages, &mut sink)?;
        let root = self.root.write_tree(&mut pages, &mut sink, DEFAULT_FILL)?;
        sink.flush()?;
        Ok(root)
    }

    fn publish(&mut self, store: &Store, meta: Meta) {
        let freelist = &mut self.writer.freelist;
        self.staged.reclaim();
        self.staged.spare().for_each(|run| freelist.give_back(run));
        let written = Vec::from_iter(std::mem::take(&mut self.staged.written));
        store.state(|state| {
            freelist.commit(meta.txid, &written, &self.staged.freed, !state.pins.is_empty());
            // The meta page is durable, so pages that no reader sees are free now, and count as free.
            freelist.release(&state.pins, state.closed);
            state.meta = meta;
            state.free_pages = freelist.free_count();
        });
    }
}

impl Drop for WriteTxn<'_> {
    fn drop(&mut self) {
        // After a commit, this list is empty.
        self.staged.taken().for_each(|run| self.writer.freelist.give_back(run));
    }
}

/// Syncs the file. A failed fsync is final and is never tried again.
///
/// After a failure it is unknown which writes are durable. The kernel may have dropped the pages and report success the
/// second time.
fn sync_file(store: &Store, sync: bool) -> Result<()> {
    if !sync {
        return Ok(());
    }
    store.file.sync_data().map_err(|source| {
        store.poison();
        store.io("fsync", 0)(source)
    })
}

fn write_meta(store: &Store, meta: &Meta) -> Result<()> {
    let id = meta.txid % 2;
    let mut image = vec![0; store.page_size.max(META_LENGTH)];
    meta.write(id, &mut image);
    let offset = id * store.page_size as u64;
    store.file.write_at(&image, offset).map_err(|source| {
        store.poison();
        store.io("write", offset)(source)
    })
}
