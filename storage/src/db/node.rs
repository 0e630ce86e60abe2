//! Nodes: pages that a write transaction has read into memory to change them. They are written to other pages.
//!
//! A node keeps the bytes of its page and appends new keys and values to them. Its items point into those bytes. So a
//! put allocates no memory of its own, and a batch of appended revisions is copied only twice: into the node, and from
//! the node to pages. A [shared](Value::Shared) value is copied only to pages.

use std::{num::NonZeroU32, ops::Range};

use bytes::Bytes;

use super::{
    freelist::PageRun,
    page::{self, Header, Page, PageKind},
};

/// Each part of a split node has at least this many items.
const KEYS_PER_PAGE: usize = 2;

#[derive(Debug)]
pub(super) enum Node {
    Leaf(Leaf),
    Branch(Branch),
}

/// A subtree, either still in the file or in memory.
#[derive(Debug)]
pub(super) enum Child {
    Page(u64),
    Node(Box<Node>),
}

/// A value to store.
#[derive(Debug)]
pub(super) enum Value<'v> {
    /// It is copied into the leaf.
    Borrowed(&'v [u8]),
    /// The leaf refers to it.
    Shared(Bytes),
}

impl Value<'_> {
    pub(super) fn len(&self) -> usize {
        match self {
            Value::Borrowed(value) => value.len(),
            Value::Shared(value) => value.len(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Leaf {
    bytes: Vec<u8>,
    shared_values: Vec<Bytes>,
    items: Vec<Item>,
    /// The size of the items in a page, including the page header.
    size: usize,
    /// The pages from which this node was read.
    pub(super) origin: Option<PageRun>,
    /// Set if the node differs from its pages in the file.
    pub(super) dirty: bool,
    /// Set if keys were deleted, so the node may be too small.
    pub(super) shrunk: bool,
}

#[derive(Debug, Clone, Copy)]
struct Item {
    at: usize,
    key_size: u32,
    value_size: u32,
    flags: u32,
    /// The position of the value among the leaf's shared values, counted from 1. `None` if it follows the key.
    shared: Option<NonZeroU32>,
}

impl Item {
    fn key(self, bytes: &[u8]) -> &[u8] {
        &bytes[self.at..self.at + self.key_size as usize]
    }

    fn value(self, leaf: &Leaf) -> &[u8] {
        match self.shared {
            Some(position) => &leaf.shared_values[position.get() as usize - 1],
            None => &leaf.bytes[self.at + self.key_size as usize..][..self.value_size as usize],
        }
    }

    fn size(self) -> usize {
        page::ELEMENT + self.key_size as usize + self.value_size as usize
    }
}

impl Node {
    pub(super) fn from_page(page: Page, origin: Option<PageRun>) -> Self {
        match page.kind {
            PageKind::Leaf => Self::Leaf(Leaf::from_page(page, origin)),
            PageKind::Branch => Self::Branch(Branch::from_page(page, origin)),
        }
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Self::Leaf(leaf) => leaf.items.len(),
            Self::Branch(branch) => branch.items.len(),
        }
    }

    fn size(&self) -> usize {
        match self {
            Self::Leaf(leaf) => leaf.size,
            Self::Branch(branch) => branch.size(),
        }
    }

    pub(super) fn origin(&self) -> Option<PageRun> {
        match self {
            Self::Leaf(leaf) => leaf.origin,
            Self::Branch(branch) => branch.origin,
        }
    }

    /// Returns true if the node lost keys since the last call and is now so small that it should be merged.
    pub(super) fn take_underfull(&mut self, threshold: usize) -> bool {
        let (shrunk, least) = match self {
            Self::Leaf(leaf) => (&mut leaf.shrunk, 1),
            Self::Branch(branch) => (&mut branch.shrunk, 2),
        };
        std::mem::take(shrunk) && (self.size() <= threshold || self.len() <= least)
    }

    /// Makes the next [`take_underfull`](Self::take_underfull) check the node's size again.
    pub(super) fn set_shrunk(&mut self) {
        match self {
            Self::Leaf(leaf) => leaf.shrunk = true,
            Self::Branch(branch) => branch.shrunk = true,
        }
    }

    /// Appends the items of the right sibling. Returns false if one is a leaf and the other a branch.
    pub(super) fn absorb(&mut self, right: Self) -> bool {
        match (self, right) {
            (Self::Leaf(left), Self::Leaf(right)) => left.absorb(&right),
            (Self::Branch(left), Self::Branch(right)) => left.absorb(right),
            _ => return false,
        }
        true
    }
}

impl Leaf {
    /// Creates an empty leaf that is in no page yet.
    pub(super) fn empty() -> Self {
        Self { size: page::HEADER, dirty: true, ..Self::default() }
    }

    pub(super) fn from_page(page: Page, origin: Option<PageRun>) -> Self {
        let items: Vec<Item> = (0..page.count())
            .map(|index| {
                let position = page.position(index);
                Item {
                    at: position.key_at,
                    key_size: position.key_size,
                    value_size: position.value_size,
                    flags: position.flags,
                    shared: None,
                }
            })
            .collect();
        let size = page::HEADER + items.iter().map(|item| item.size()).sum::<usize>();
        Self { bytes: page.into_vec(), items, size, origin, ..Self::default() }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn has_buckets(&self) -> bool {
        self.items.iter().any(|item| item.flags & page::BUCKET != 0)
    }

    /// The root pages of the nested buckets in this leaf, except inline ones.
    pub(super) fn bucket_roots(&self) -> impl Iterator<Item = u64> + '_ {
        let buckets = self.items.iter().filter(|item| item.flags & page::BUCKET != 0);
        let roots = buckets.filter_map(|item| item.value(self).first_chunk().copied().map(u64::from_le_bytes));
        roots.filter(|root| *root != 0)
    }

    pub(super) fn item(&self, index: usize) -> (&[u8], &[u8], u32) {
        let item = self.items[index];
        (item.key(&self.bytes), item.value(self), item.flags)
    }

    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        // Revisions are appended, so check the end first.
        match self.items.last() {
            Some(last) if last.key(&self.bytes) < key => Err(self.items.len()),
            _ => self.items.binary_search_by(|item| item.key(&self.bytes).cmp(key)),
        }
    }

    pub(super) fn put(&mut self, position: Result<usize, usize>, key: &[u8], value: Value<'_>, flags: u32) {
        let (key_size, value_size) = (key.len() as u32, value.len() as u32);
        let mut item = Item { at: self.bytes.len(), key_size, value_size, flags, shared: None };
        self.bytes.extend_from_slice(key);
        match value {
            Value::Borrowed(value) => self.bytes.extend_from_slice(value),
            Value::Shared(value) => {
                self.shared_values.push(value);
                item.shared = NonZeroU32::new(self.shared_values.len() as u32);
            }
        }
        self.size += item.size();
        self.dirty = true;
        match position {
            Ok(index) => {
                self.size -= self.items[index].size();
                self.items[index] = item;
            }
            Err(index) => self.items.insert(index, item),
        }
    }

    pub(super) fn remove(&mut self, index: usize) {
        self.size -= self.items.remove(index).size();
        self.dirty = true;
        self.shrunk = true;
    }

    fn absorb(&mut self, right: &Self) {
        let (shift, shared_shift) = (self.bytes.len(), self.shared_values.len() as u32);
        self.bytes.extend_from_slice(&right.bytes);
        self.shared_values.extend_from_slice(&right.shared_values);
        self.items.extend(right.items.iter().map(|item| Item {
            at: item.at + shift,
            shared: item.shared.map(|position| position.saturating_add(shared_shift)),
            ..*item
        }));
        self.size += right.size - page::HEADER;
        self.dirty = true;
    }

    pub(super) fn split(&self, page_size: usize, fill: f64) -> Vec<Range<usize>> {
        split(self.items.len(), |index| self.items[index].size(), page_size, fill)
    }

    /// Appends a page with the items of `range` to `out`, padded with zeros to `pages` pages.
    pub(super) fn write(&self, range: Range<usize>, id: u64, pages: usize, page_size: usize, out: &mut Vec<u8>) {
        let items = &self.items[range];
        let end = out.len() + pages * page_size;
        write_header(id, page::LEAF, items.len(), pages, out);
        self.write_items(items, out);
        out.resize(end, 0);
    }

    /// Appends the leaf in the form that it has in the value of an inline bucket.
    pub(super) fn write_inline(&self, out: &mut Vec<u8>) {
        write_header(0, page::LEAF, self.items.len(), 1, out);
        self.write_items(&self.items, out);
    }

    fn write_items(&self, items: &[Item], out: &mut Vec<u8>) {
        let mut position = (items.len() * page::ELEMENT) as u32;
        for item in items {
            out.extend_from_slice(&item.flags.to_le_bytes());
            out.extend_from_slice(&position.to_le_bytes());
            out.extend_from_slice(&item.key_size.to_le_bytes());
            out.extend_from_slice(&item.value_size.to_le_bytes());
            position = next_position(position, item.key_size, item.value_size);
        }
        for item in items {
            out.extend_from_slice(item.key(&self.bytes));
            out.extend_from_slice(item.value(self));
        }
    }

    pub(super) fn written_size(&self, range: Range<usize>) -> usize {
        page::HEADER + self.items[range].iter().map(|item| item.size()).sum::<usize>()
    }
}

#[derive(Debug)]
pub(super) struct Branch {
    bytes: Vec<u8>,
    pub(super) items: Vec<Pointer>,
    pub(super) origin: Option<PageRun>,
    pub(super) dirty: bool,
    pub(super) shrunk: bool,
}

/// A child and the position of its first key.
#[derive(Debug)]
pub(super) struct Pointer {
    key_at: usize,
    key_size: u32,
    pub(super) child: Child,
}

impl Pointer {
    fn size(&self) -> usize {
        page::ELEMENT + self.key_size as usize
    }
}

impl Branch {
    fn from_page(page: Page, origin: Option<PageRun>) -> Self {
        let items = (0..page.count())
            .map(|index| {
                let position = page.position(index);
                Pointer { key_at: position.key_at, key_size: position.key_size, child: Child::Page(page.child(index)) }
            })
            .collect();
        Self { bytes: page.into_vec(), items, origin, dirty: false, shrunk: false }
    }

    /// Creates a branch without children that is in no page yet.
    pub(super) fn empty() -> Self {
        Self { bytes: Vec::new(), items: Vec::new(), origin: None, dirty: true, shrunk: false }
    }

    pub(super) fn push(&mut self, key: &[u8], child: Child) {
        let key_at = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.items.push(Pointer { key_at, key_size: key.len() as u32, child });
    }

    fn size(&self) -> usize {
        page::HEADER + self.items.iter().map(Pointer::size).sum::<usize>()
    }

    pub(super) fn key(&self, index: usize) -> &[u8] {
        let pointer = &self.items[index];
        &self.bytes[pointer.key_at..pointer.key_at + pointer.key_size as usize]
    }

    /// The index of the child that may hold `key`: the last child whose first key is not above `key`, or else the first
    /// child.
    pub(super) fn child_index(&self, key: &[u8]) -> usize {
        let last = self.items.len() - 1;
        if self.key(last) <= key {
            return last;
        }
        let after = self
            .items
            .partition_point(|pointer| &self.bytes[pointer.key_at..pointer.key_at + pointer.key_size as usize] <= key);
        after.saturating_sub(1)
    }

    fn absorb(&mut self, right: Self) {
        let shift = self.bytes.len();
        self.bytes.extend_from_slice(&right.bytes);
        self.items.extend(right.items.into_iter().map(|pointer| Pointer { key_at: pointer.key_at + shift, ..pointer }));
        self.dirty = true;
    }

    pub(super) fn split(&self, page_size: usize, fill: f64) -> Vec<Range<usize>> {
        split(self.items.len(), |index| self.items[index].size(), page_size, fill)
    }

    /// Like [`Leaf::write`]. Every child must already be a page.
    pub(super) fn write(&self, range: Range<usize>, id: u64, pages: usize, page_size: usize, out: &mut Vec<u8>) {
        let items = &self.items[range];
        let end = out.len() + pages * page_size;
        write_header(id, page::BRANCH, items.len(), pages, out);
        let mut position = (items.len() * page::ELEMENT) as u32;
        for pointer in items {
            let Child::Page(child) = pointer.child else { panic!("children are written before their branch") };
            out.extend_from_slice(&position.to_le_bytes());
            out.extend_from_slice(&pointer.key_size.to_le_bytes());
            out.extend_from_slice(&child.to_le_bytes());
            position = next_position(position, pointer.key_size, 0);
        }
        for pointer in items {
            out.extend_from_slice(&self.bytes[pointer.key_at..pointer.key_at + pointer.key_size as usize]);
        }
        out.resize(end, 0);
    }

    pub(super) fn written_size(&self, range: Range<usize>) -> usize {
        page::HEADER + self.items[range].iter().map(Pointer::size).sum::<usize>()
    }
}

fn write_header(id: u64, flags: u16, count: usize, pages: usize, out: &mut Vec<u8>) {
    let count = u16::try_from(count).expect("a page holds fewer than 65535 items");
    let overflow = u32::try_from(pages - 1).expect("a page has fewer than 2^32 overflow pages");
    let at = out.len();
    out.resize(at + page::HEADER, 0);
    Header { id, flags, count, overflow }.write(&mut out[at..]);
}

/// Returns the position of the next element's key. Positions are relative to their own element, and the next element is
/// one element size closer to the keys.
fn next_position(position: u32, key_size: u32, value_size: u32) -> u32 {
    let next = u64::from(position) - page::ELEMENT as u64 + u64::from(key_size) + u64::from(value_size);
    u32::try_from(next).expect("the items of a page take less than 4 GiB")
}

/// Splits the items of a node into pages by bbolt's rule.
///
/// A node that fits into a page, or has at most four items, is not split. Otherwise each page is filled up to `fill`.
/// It gets at least two items, and leaves at least two for the next page.
fn split(count: usize, size_of: impl Fn(usize) -> usize, page_size: usize, fill: f64) -> Vec<Range<usize>> {
    let threshold = (page_size as f64 * fill) as usize;
    let (mut pages, mut start) = (Vec::new(), 0);
    loop {
        let mut size = page::HEADER;
        let fits = (start..count).all(|index| {
            size += size_of(index);
            size < page_size
        });
        if count - start <= KEYS_PER_PAGE * 2 || fits {
            pages.push(start..count);
            return pages;
        }
        let mut size = page::HEADER;
        let mut cut = start;
        for index in start..count - KEYS_PER_PAGE {
            cut = index;
            size += size_of(index);
            if index - start >= KEYS_PER_PAGE && size > threshold {
                break;
            }
        }
        pages.push(start..cut);
        start = cut;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_cut_where_bbolt_cuts_them() {
        let split = |count, size: usize, fill| {
            let pages = split(count, |_| size, 4096, fill);
            pages.iter().map(ExactSizeIterator::len).collect::<Vec<_>>()
        };
        // Items of 300 bytes: 13 fit into a page of 4096 bytes, 6 into half of it, 12 into nine tenths.
        assert_eq!(split(13, 300, 0.5), [13]);
        assert_eq!(split(14, 300, 0.5), [6, 8]);
        assert_eq!(split(30, 300, 0.9), [12, 12, 6]);
        // Four items stay together however large they are, and each page gets at least two.
        assert_eq!(split(4, 10_000, 0.5), [4]);
        assert_eq!(split(7, 10_000, 0.5), [2, 2, 3]);
    }

    #[test]
    fn a_leaf_written_to_a_page_reads_back() {
        let mut leaf = Leaf::empty();
        for key in [b"b", b"a", b"c", b"d"] {
            leaf.put(leaf.search(key), key, Value::Shared(vec![key[0]; 1500].into()), 0);
        }
        leaf.put(leaf.search(b"b"), b"b", Value::Borrowed(b"short"), 0);
        leaf.remove(3);
        let mut out = Vec::new();
        leaf.write(0..3, 9, 1, 4096, &mut out);
        assert_eq!(out.len(), 4096);
        let page = Page::parse(out.into()).unwrap();
        let keys: Vec<_> = (0..3).map(|index| page.key_and_value(index)).collect();
        assert_eq!(keys, [(&b"a"[..], &[b'a'; 1500][..]), (b"b", b"short"), (b"c", &[b'c'; 1500])]);
        assert_eq!(Leaf::from_page(page, None).size(), leaf.size());
    }
}
