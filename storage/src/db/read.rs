//! Read transactions. Each one sees one committed state of the file, whatever is written meanwhile.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    error::{Error, PageDefect, Result},
    meta::Meta,
    page::{self, BucketValue, Page, PageKind},
    store::{DEPTH_LIMIT, Pages, Store},
    tree::{lookup, too_deep},
};

/// A consistent view of one committed state.
///
/// Its pages are not reused while it is open. So a reader that stays open for long makes the file grow.
#[derive(Debug)]
pub struct ReadTxn {
    pub(super) store: Arc<Store>,
    pub(super) meta: Meta,
}

impl ReadTxn {
    pub(super) fn begin(store: Arc<Store>) -> Self {
        let meta = store.state(|state| {
            *state.pins.entry(state.meta.txid).or_default() += 1;
            state.meta
        });
        Self { store, meta }
    }

    #[must_use]
    pub fn txid(&self) -> u64 {
        self.meta.txid
    }

    /// The size of the database at this state. A snapshot of it has the same length.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.meta.size()
    }

    /// Opens a bucket of the root.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Bucket<'_>>> {
        self.root().bucket(name)
    }

    /// The names of the buckets in the root, in ascending order.
    pub fn buckets(&self) -> Result<Vec<Vec<u8>>> {
        let mut names = Vec::new();
        let mut cursor = self.root().cursor();
        while let Some(entry) = cursor.next_entry()? {
            if entry.is_bucket {
                names.push(entry.key.to_vec());
            }
        }
        Ok(names)
    }

    /// The root bucket, which holds all other buckets.
    #[must_use]
    pub fn root(&self) -> Bucket<'_> {
        Bucket { txn: self, root: Root::Page(self.meta.root), sequence: self.meta.sequence }
    }
}

impl Drop for ReadTxn {
    fn drop(&mut self) {
        self.store.state(|state| {
            let count = state.pins.get_mut(&self.meta.txid).expect("an open reader is pinned");
            *count -= 1;
            if *count == 0 {
                state.pins.remove(&self.meta.txid);
            }
            state.closed += 1;
        });
    }
}

#[derive(Debug, Clone)]
enum Root {
    Page(u64),
    Inline(Page),
}

impl Root {
    fn page(&self, pages: &mut Pages<'_>) -> Result<Page> {
        match self {
            Root::Page(id) => pages.get(*id),
            Root::Inline(page) => Ok(page.clone()),
        }
    }
}

/// A bucket in a [`ReadTxn`].
#[derive(Debug, Clone)]
pub struct Bucket<'t> {
    txn: &'t ReadTxn,
    root: Root,
    pub(super) sequence: u64,
}

impl<'t> Bucket<'t> {
    fn pages(&self) -> Pages<'t> {
        Pages::new(&self.txn.store, self.txn.meta.high_water)
    }

    fn find(&self, key: &[u8]) -> Result<Option<(Bytes, u32)>> {
        match &self.root {
            Root::Page(id) => lookup(&mut self.pages(), *id, key),
            Root::Inline(page) => {
                Ok(page.search(key).ok().map(|index| (page.value_bytes(index), page.position(index).flags)))
            }
        }
    }

    /// The value of `key`. It is copied, so it does not keep the page in memory.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        match self.find(key)? {
            Some((_, flags)) if flags & page::BUCKET != 0 => Err(Error::WrongKind(key.to_vec())),
            found => Ok(found.map(|(value, _)| Bytes::copy_from_slice(&value))),
        }
    }

    /// Opens a bucket nested in this one.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Self>> {
        let Some((value, flags)) = self.find(name)? else { return Ok(None) };
        if flags & page::BUCKET == 0 {
            return Err(Error::WrongKind(name.to_vec()));
        }
        let value = BucketValue::parse(&value).map_err(|flaw| self.corrupt(flaw))?;
        let root = value.inline.map_or(Root::Page(value.root), Root::Inline);
        Ok(Some(Self { txn: self.txn, root, sequence: value.sequence }))
    }

    fn corrupt(&self, flaw: PageDefect) -> Error {
        let page = match self.root {
            Root::Page(id) => id,
            Root::Inline(_) => 0,
        };
        self.txn.store.corrupt(page, flaw)
    }

    /// Returns a cursor before the first key.
    #[must_use]
    pub fn cursor(&self) -> Cursor<'t> {
        Cursor { pages: self.pages(), root: self.root.clone(), path: Vec::new(), leaf: None, next: 0 }
    }

    /// Returns a cursor that reads many pages ahead.
    pub(crate) fn eager_cursor(&self) -> Cursor<'t> {
        Cursor { pages: Pages::eager(&self.txn.store, self.txn.meta.high_water), ..self.cursor() }
    }

    /// Walks the bucket from its last entry to its first.
    #[must_use]
    pub fn backward(&self) -> ReverseCursor<'t> {
        ReverseCursor { pages: self.pages(), root: self.root.clone(), path: Vec::new(), leaf: None, left: 0 }
    }

    /// Calls `f` with the key and value of every entry, in order. A nested bucket has an empty value.
    ///
    /// Reads many pages ahead, so it is meant for reading the whole bucket.
    pub fn for_each(&self, mut f: impl FnMut(&[u8], &[u8])) -> Result<()> {
        let mut cursor = self.eager_cursor();
        while let Some(entry) = cursor.next_entry()? {
            f(entry.key, entry.value);
        }
        Ok(())
    }

    /// The key and value of the last entry.
    pub fn last(&self) -> Result<Option<(Bytes, Bytes)>> {
        let mut pages = self.pages();
        let mut page = self.root.page(&mut pages)?;
        for _ in 0..DEPTH_LIMIT {
            let Some(last) = page.count().checked_sub(1) else { return Ok(None) };
            match page.kind {
                PageKind::Branch => page = pages.get(page.child(last))?,
                PageKind::Leaf => {
                    let (key, value) = page.key_and_value(last);
                    return Ok(Some((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))));
                }
            }
        }
        Err(too_deep(&pages, 0))
    }
}

/// An entry of a bucket. `value` is empty if the entry is a nested bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'c> {
    pub key: &'c [u8],
    pub value: &'c [u8],
    pub is_bucket: bool,
}

/// Reads a bucket in ascending order, from its first key or from the key given to [`Cursor::seek`]. After an
/// error, the cursor must not be used again.
#[derive(Debug)]
pub struct Cursor<'t> {
    pages: Pages<'t>,
    root: Root,
    /// The branch pages from the root down, each with the index of the child that was followed.
    path: Vec<(Page, usize)>,
    /// The current leaf; `None` before the first step. `next` is the index of its next entry.
    leaf: Option<Page>,
    next: usize,
}

impl Cursor<'_> {
    /// Returns the next entry. After [`seek`](Self::seek), this is the first one at or after the sought key.
    pub fn next_entry(&mut self) -> Result<Option<Entry<'_>>> {
        if self.leaf.is_none() {
            let root = self.root.page(&mut self.pages)?;
            self.descend(root, None)?;
        }
        while self.leaf.as_ref().is_some_and(|leaf| self.next >= leaf.count()) {
            if !self.next_leaf()? {
                return Ok(None);
            }
        }
        let Some(leaf) = &self.leaf else { return Ok(None) };
        let index = self.next;
        self.next += 1;
        let is_bucket = leaf.is_bucket(index);
        let (key, value) = leaf.key_and_value(index);
        Ok(Some(Entry { key, value: if is_bucket { &[] } else { value }, is_bucket }))
    }

    /// Moves the cursor before the first key that is equal to or above `key`. Pages that also lead to the
    /// current position are not read again, and nothing is read ahead.
    pub fn seek(&mut self, key: &[u8]) -> Result<()> {
        let fork = self.path.iter().position(|(page, index)| page.child_index(key) != *index);
        let page = match (self.leaf.take(), fork) {
            (Some(leaf), None) => leaf,
            (Some(_), Some(fork)) => self.path.drain(fork..).next().expect("the position was found").0,
            (None, _) => {
                self.path.clear();
                self.root.page(&mut self.pages)?
            }
        };
        self.descend(page, Some(key))
    }

    /// The keys of the leaf at which the cursor is.
    pub fn leaf_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.leaf.iter().flat_map(|leaf| (0..leaf.count()).map(|index| leaf.key(index)))
    }

    /// Returns the error for content of that leaf which only the caller can recognize as wrong.
    #[must_use]
    pub fn corrupt(&self, expected: &'static str, found: String) -> Error {
        let page = self.leaf.as_ref().map_or(0, |leaf| page::Header::read(leaf.bytes()).id);
        self.pages.store.corrupt(page, PageDefect::new(expected, found))
    }

    /// Descends from `page` to the leaf where `key` belongs, or to the first leaf if there is no key.
    fn descend(&mut self, mut page: Page, key: Option<&[u8]>) -> Result<()> {
        while page.kind == PageKind::Branch {
            if self.path.len() > DEPTH_LIMIT {
                return Err(too_deep(&self.pages, 0));
            }
            let index = key.map_or(0, |key| page.child_index(key));
            let child = match key {
                Some(_) => self.pages.get_only_child(&page, index)?,
                None => self.pages.get_child(&page, index)?,
            };
            self.path.push((page, index));
            page = child;
        }
        self.next = match key {
            Some(key) => page.search(key).unwrap_or_else(|index| index),
            None => 0,
        };
        self.leaf = Some(page);
        Ok(())
    }

    /// Moves to the next leaf. Returns false at the end of the bucket.
    fn next_leaf(&mut self) -> Result<bool> {
        // The path stays as it is at the end, because `seek` relies on it.
        let Some(level) = self.path.iter().rposition(|(page, index)| index + 1 < page.count()) else {
            return Ok(false);
        };
        self.path.truncate(level + 1);
        let (page, index) = &mut self.path[level];
        *index += 1;
        let child = self.pages.get_child(page, *index)?;
        self.descend(child, None)?;
        Ok(true)
    }
}

/// Reads a bucket in descending order.
#[derive(Debug)]
pub struct ReverseCursor<'t> {
    pages: Pages<'t>,
    root: Root,
    /// The branch pages from the root down, each with the index of the child that was followed.
    path: Vec<(Page, usize)>,
    /// The current leaf; `None` before the first step. `left` is the number of its entries that are still to be
    /// returned.
    leaf: Option<Page>,
    left: usize,
}

impl ReverseCursor<'_> {
    /// Returns the next entry in descending order, beginning with the last one of the bucket.
    pub fn next_entry(&mut self) -> Result<Option<Entry<'_>>> {
        if self.leaf.is_none() {
            let root = self.root.page(&mut self.pages)?;
            self.descend(root)?;
        }
        while self.left == 0 {
            let Some((page, index)) = self.path.pop() else { return Ok(None) };
            if let Some(before) = index.checked_sub(1) {
                let child = self.pages.get(page.child(before))?;
                self.path.push((page, before));
                self.descend(child)?;
            }
        }
        self.left -= 1;
        let leaf = self.leaf.as_ref().expect("the descent ended in a leaf");
        let is_bucket = leaf.is_bucket(self.left);
        let (key, value) = leaf.key_and_value(self.left);
        Ok(Some(Entry { key, value: if is_bucket { &[] } else { value }, is_bucket }))
    }

    fn descend(&mut self, mut page: Page) -> Result<()> {
        while page.kind == PageKind::Branch {
            if self.path.len() > DEPTH_LIMIT {
                return Err(too_deep(&self.pages, 0));
            }
            let last = page.count() - 1;
            let child = self.pages.get(page.child(last))?;
            self.path.push((page, last));
            page = child;
        }
        self.left = page.count();
        self.leaf = Some(page);
        Ok(())
    }
}
