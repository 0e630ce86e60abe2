//! Buckets inside a write transaction.

use bytes::Bytes;

use super::{
    error::{Error, Result},
    freelist::PageRun,
    node::{Leaf, Value},
    page::{self, BUCKET_HEADER, BucketValue},
    sink::{PageSink, StagedPages},
    store::Pages,
    tree::Tree,
    write::Writer,
};

/// The default fill: the fraction of a page that is used after a node was split.
pub(super) const DEFAULT_FILL: f64 = 0.5;
/// The fill for buckets to which keys are only appended.
pub const APPEND_FILL: f64 = 0.9;

/// The longest key, in bytes.
pub const KEY_MAX: usize = 32768;
/// The longest value, in bytes.
pub const VALUE_MAX: usize = 1 << 30;

/// Checks the length of the name of a user or a role, which becomes a key. The error is a text for the client.
pub fn check_name_len(kind: &str, len: usize) -> Result<(), String> {
    match len <= KEY_MAX {
        true => Ok(()),
        false => Err(format!("forebay: a {kind} name has at most {KEY_MAX} bytes, this one has {len}")),
    }
}

/// Memory limit for the changed nodes of one bucket. Beyond it, they are written to the file before the commit. With a
/// large value, a page that one transaction changes many times is written once. A small value takes less memory.
const WEIGHT_MAX: usize = 4 << 20;
/// A bucket with long values may hold this many of them instead, up to [`LONG_WEIGHT_MAX`]. Each early write leaves
/// the last leaf's old pages unused, and that leaf has up to four values.
const LONG_VALUES: usize = 24;
const LONG_WEIGHT_MAX: usize = 32 << 20;

/// A bucket that the write transaction has opened.
#[derive(Debug)]
pub(super) struct OpenBucket {
    name: Vec<u8>,
    sequence: u64,
    tree: Tree,
    fill: f64,
    changed: bool,
    /// Bytes of changes in memory since the tree was last written.
    weight: usize,
    /// The length of the longest value that this transaction has put.
    longest_value: usize,
    /// Set while the tree is being written. It stays set after an error, and then the transaction cannot commit.
    broken: bool,
    nested: Vec<OpenBucket>,
}

impl OpenBucket {
    pub(super) fn new(name: Vec<u8>, sequence: u64, tree: Tree) -> Self {
        Self {
            name,
            sequence,
            tree,
            fill: DEFAULT_FILL,
            changed: false,
            weight: 0,
            longest_value: 0,
            broken: false,
            nested: Vec::new(),
        }
    }

    pub(super) fn is_changed(&self) -> bool {
        self.changed || self.nested.iter().any(Self::is_changed)
    }

    pub(super) fn is_broken(&self) -> bool {
        self.broken || self.nested.iter().any(Self::is_broken)
    }

    /// Opens a nested bucket from its entry in this bucket.
    fn open(&self, pages: &mut Pages<'_>, name: &[u8]) -> Result<Option<Self>> {
        let Some((value, flags)) = self.tree.get(pages, name)? else { return Ok(None) };
        if flags & page::BUCKET == 0 {
            return Err(Error::WrongKind(name.to_vec()));
        }
        let value = BucketValue::parse(&value).map_err(|flaw| pages.store.corrupt(0, flaw))?;
        let tree = value.inline.map_or(Tree::at(value.root), Tree::inline);
        Ok(Some(Self::new(name.to_vec(), value.sequence, tree)))
    }

    pub(super) fn delete_nested(
        &mut self,
        pages: &mut Pages<'_>,
        name: &[u8],
        freed: &mut Vec<PageRun>,
    ) -> Result<bool> {
        let bucket = match self.nested.iter().position(|bucket| bucket.name == name) {
            Some(index) => self.nested.swap_remove(index),
            None => match self.open(pages, name)? {
                Some(bucket) => bucket,
                None => return Ok(false),
            },
        };
        self.tree.delete(pages, name, page::BUCKET)?;
        self.changed = true;
        // The entries of buckets nested in the deleted one still point to the pages in the file, because only a commit
        // rewrites those entries.
        bucket.tree.free(pages, freed)?;
        Ok(true)
    }

    /// Writes the changed nested buckets, and updates their entries in this bucket.
    pub(super) fn write_nested(&mut self, pages: &mut Pages<'_>, sink: &mut PageSink<'_>) -> Result<()> {
        for bucket in self.nested.iter_mut().filter(|bucket| bucket.is_changed()) {
            bucket.write_nested(pages, sink)?;
            let value = bucket.write(pages, sink)?;
            self.tree.put(pages, &bucket.name, Value::Borrowed(&value), page::BUCKET)?;
        }
        Ok(())
    }

    /// Writes the bucket and returns its value for the parent's entry.
    ///
    /// The value is normally the number of the root page. A bucket that is one leaf without nested buckets, and fits
    /// into a quarter of a page, is stored inline in the value.
    fn write(&mut self, pages: &mut Pages<'_>, sink: &mut PageSink<'_>) -> Result<Vec<u8>> {
        let mut value = Vec::with_capacity(BUCKET_HEADER);
        self.tree.rebalance(pages, self.fill, &mut sink.staged.freed)?;
        match self.tree.root_leaf() {
            Some(leaf) if leaf.size() <= sink.page_size() / 4 && !leaf.has_buckets() => {
                value.extend_from_slice(&0_u64.to_le_bytes());
                value.extend_from_slice(&self.sequence.to_le_bytes());
                leaf.write_inline(&mut value);
                sink.free(leaf.origin);
            }
            _ => {
                let root = self.tree.spill(sink, self.fill)?;
                value.extend_from_slice(&root.to_le_bytes());
                value.extend_from_slice(&self.sequence.to_le_bytes());
            }
        }
        Ok(value)
    }

    /// Writes the tree to pages and returns its root.
    pub(super) fn write_tree(&mut self, pages: &mut Pages<'_>, sink: &mut PageSink<'_>, fill: f64) -> Result<u64> {
        self.tree.rebalance(pages, fill, &mut sink.staged.freed)?;
        self.tree.spill(sink, fill)
    }
}

/// A bucket in a [`WriteTxn`](super::WriteTxn).
#[derive(Debug)]
pub struct BucketMut<'t> {
    writer: &'t mut Writer,
    staged: &'t mut StagedPages,
    bucket: &'t mut OpenBucket,
}

impl<'t> BucketMut<'t> {
    pub(super) fn new(writer: &'t mut Writer, staged: &'t mut StagedPages, bucket: &'t mut OpenBucket) -> Self {
        Self { writer, staged, bucket }
    }

    /// Sets how full pages are after a split, from 0.1 to 1. Use [`APPEND_FILL`] for keys that are only appended.
    pub fn set_fill(&mut self, fill: f64) {
        self.bucket.fill = fill.clamp(0.1, 1.0);
    }

    pub(super) fn set_sequence(&mut self, sequence: u64) {
        self.bucket.changed |= self.bucket.sequence != sequence;
        self.bucket.sequence = sequence;
    }

    pub fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>> {
        let mut pages = Pages::new(&self.writer.store, self.staged.high_water);
        match self.bucket.tree.get(&mut pages, key)? {
            Some((_, flags)) if flags & page::BUCKET != 0 => Err(Error::WrongKind(key.to_vec())),
            found => Ok(found.map(|(value, _)| value)),
        }
    }

    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.bucket.weight += value.len();
        self.put_value(key, Value::Borrowed(value))
    }

    /// Like [`BucketMut::put`], but refers to the value until it is written. This saves a copy of a long value that the
    /// caller keeps in memory anyway.
    pub fn put_shared(&mut self, key: &[u8], value: Bytes) -> Result<()> {
        self.put_value(key, Value::Shared(value))
    }

    fn put_value(&mut self, key: &[u8], value: Value<'_>) -> Result<()> {
        check_key(key)?;
        if value.len() > VALUE_MAX {
            return Err(Error::ValueSize(value.len()));
        }
        self.bucket.longest_value = self.bucket.longest_value.max(value.len());
        let mut pages = Pages::new(&self.writer.store, self.staged.high_water);
        self.bucket.tree.put(&mut pages, key, value, 0)?;
        self.bucket.weight += pages.bytes_read() + key.len();
        self.bucket.changed = true;
        self.relieve()
    }

    /// Deletes a key. Returns false if the key does not exist.
    pub fn delete(&mut self, key: &[u8]) -> Result<bool> {
        // Write between two leaves. Within one, this would copy values that the next calls delete.
        if !self.bucket.tree.has_leaf_in_memory(key) {
            self.relieve()?;
        }
        let mut pages = Pages::new(&self.writer.store, self.staged.high_water);
        let found = self.bucket.tree.delete(&mut pages, key, 0)?;
        // Before it is written, the leaf may be merged with a sibling into a copy of both.
        self.bucket.weight += 3 * pages.bytes_read();
        self.bucket.changed |= found;
        Ok(found)
    }

    /// Writes the tree to the file if its changes take too much memory. After an error the transaction cannot be
    /// committed.
    fn relieve(&mut self) -> Result<()> {
        if self.bucket.weight < self.bucket.longest_value.saturating_mul(LONG_VALUES).clamp(WEIGHT_MAX, LONG_WEIGHT_MAX)
        {
            return Ok(());
        }
        self.bucket.broken = true;
        let store = self.writer.store.clone();
        let mut pages = Pages::new(&store, self.staged.high_water);
        let mut sink = PageSink::new(self.writer, self.staged);
        self.bucket.write_tree(&mut pages, &mut sink, self.bucket.fill)?;
        sink.flush()?;
        self.staged.reclaim();
        (self.bucket.broken, self.bucket.weight) = (false, 0);
        Ok(())
    }

    /// Opens a bucket nested in this one. The nested bucket must exist.
    pub fn into_bucket(mut self, name: &[u8]) -> Result<Self> {
        match self.open(name)? {
            Some(index) => Ok(self.nested(index)),
            None => Err(Error::NoBucket(name.to_vec())),
        }
    }

    pub fn into_bucket_or_create(mut self, name: &[u8]) -> Result<Self> {
        check_key(name)?;
        if let Some(index) = self.open(name)? {
            return Ok(self.nested(index));
        }
        // This entry only reserves the name. The commit writes the real value.
        let mut value = vec![0; BUCKET_HEADER];
        Leaf::empty().write_inline(&mut value);
        let mut pages = Pages::new(&self.writer.store, self.staged.high_water);
        self.bucket.tree.put(&mut pages, name, Value::Borrowed(&value), page::BUCKET)?;
        let mut created = OpenBucket::new(name.to_vec(), 0, Tree::empty());
        (self.bucket.changed, created.changed) = (true, true);
        self.bucket.nested.push(created);
        let last = self.bucket.nested.len() - 1;
        Ok(self.nested(last))
    }

    pub(super) fn reborrow(&mut self) -> BucketMut<'_> {
        BucketMut { writer: self.writer, staged: self.staged, bucket: self.bucket }
    }

    fn open(&mut self, name: &[u8]) -> Result<Option<usize>> {
        if let Some(index) = self.bucket.nested.iter().position(|bucket| bucket.name == name) {
            return Ok(Some(index));
        }
        let mut pages = Pages::new(&self.writer.store, self.staged.high_water);
        let Some(opened) = self.bucket.open(&mut pages, name)? else { return Ok(None) };
        self.bucket.nested.push(opened);
        Ok(Some(self.bucket.nested.len() - 1))
    }

    fn nested(self, index: usize) -> Self {
        BucketMut { writer: self.writer, staged: self.staged, bucket: &mut self.bucket.nested[index] }
    }
}

fn check_key(key: &[u8]) -> Result<()> {
    if (1..=KEY_MAX).contains(&key.len()) { Ok(()) } else { Err(Error::KeySize(key.len())) }
}
