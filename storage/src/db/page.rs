//! The bytes of branch and leaf pages. Every offset is checked before it is used.
//!
//! A page is a 16-byte header, `count` elements of 16 bytes, then keys and values. An element gives the position of
//! its key relative to the element itself; the value follows the key.
//!
//! | header | | leaf element | | branch element | |
//! |---|---|---|---|---|---|
//! | id | u64 | flags (1 = bucket) | u32 | key position | u32 |
//! | flags (1 branch, 2 leaf) | u16 | key position | u32 | key size | u32 |
//! | count | u16 | key size | u32 | child page | u64 |
//! | overflow pages | u32 | value size | u32 | | |

use bytes::Bytes;

use super::error::PageDefect;

pub(super) const HEADER: usize = 16;
pub(super) const ELEMENT: usize = 16;

pub(super) const BRANCH: u16 = 0x01;
pub(super) const LEAF: u16 = 0x02;
pub(super) const META: u16 = 0x04;
pub(super) const FREELIST: u16 = 0x10;

/// The flag of a leaf element whose value is a bucket.
pub(super) const BUCKET: u32 = 1;
/// The length of the root page number and the sequence, with which a bucket's value begins.
pub(super) const BUCKET_HEADER: usize = 16;

pub(super) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) id: u64,
    pub(super) flags: u16,
    pub(super) count: u16,
    pub(super) overflow: u32,
}

impl Header {
    /// Panics when there are fewer than [`HEADER`] bytes.
    pub(super) fn read(bytes: &[u8]) -> Self {
        Self { id: u64_at(bytes, 0), flags: u16_at(bytes, 8), count: u16_at(bytes, 10), overflow: u32_at(bytes, 12) }
    }

    pub(super) fn write(&self, out: &mut [u8]) {
        out[0..8].copy_from_slice(&self.id.to_le_bytes());
        out[8..10].copy_from_slice(&self.flags.to_le_bytes());
        out[10..12].copy_from_slice(&self.count.to_le_bytes());
        out[12..16].copy_from_slice(&self.overflow.to_le_bytes());
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PageKind {
    Branch,
    Leaf,
}

/// A branch or leaf page.
///
/// Invariant: every element, its key and its value lie inside `bytes`; a branch has at least one element.
#[derive(Debug, Clone)]
pub(super) struct Page {
    pub(super) kind: PageKind,
    count: usize,
    bytes: Bytes,
}

impl Page {
    /// Parses a page with its overflow pages. The order of the keys is not checked here but when the tree is walked.
    pub(super) fn parse(bytes: Bytes) -> Result<Self, PageDefect> {
        if bytes.len() < HEADER {
            return Err(PageDefect::new("a page header", format!("{} bytes", bytes.len())));
        }
        let header = Header::read(&bytes);
        let kind = match header.flags {
            BRANCH => PageKind::Branch,
            LEAF => PageKind::Leaf,
            flags => return Err(PageDefect::new("a branch or leaf page", format!("flags {flags:#x}"))),
        };
        let page = Self { kind, count: usize::from(header.count), bytes };
        if HEADER + page.count * ELEMENT > page.bytes.len() {
            return Err(PageDefect::new("elements inside the page", format!("{} elements", page.count)));
        }
        if kind == PageKind::Branch && page.count == 0 {
            return Err(PageDefect::new("a branch page with children", "none"));
        }
        for index in 0..page.count {
            let position = page.position(index);
            // A u64 can hold the sum of a usize offset and any three u32.
            let end = position.key_at as u64 + u64::from(position.key_size) + u64::from(position.value_size);
            if end > page.bytes.len() as u64 {
                return Err(PageDefect::new("elements inside the page", format!("element {index} ending at {end}")));
            }
        }
        Ok(page)
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub(super) fn into_vec(self) -> Vec<u8> {
        self.bytes.into()
    }

    /// The position of the element's key and value in the page.
    pub(super) fn position(&self, index: usize) -> ElementPosition {
        debug_assert!(index < self.count);
        let element = HEADER + index * ELEMENT;
        let word = |n: usize| u32_at(&self.bytes, element + n * 4);
        match self.kind {
            PageKind::Leaf => ElementPosition {
                flags: word(0),
                key_at: element + word(1) as usize,
                key_size: word(2),
                value_size: word(3),
            },
            PageKind::Branch => {
                ElementPosition { flags: 0, key_at: element + word(0) as usize, key_size: word(1), value_size: 0 }
            }
        }
    }

    pub(super) fn key(&self, index: usize) -> &[u8] {
        let position = self.position(index);
        &self.bytes[position.key_at..position.value_at()]
    }

    pub(super) fn key_and_value(&self, index: usize) -> (&[u8], &[u8]) {
        let position = self.position(index);
        (&self.bytes[position.key_at..position.value_at()], &self.bytes[position.value_at()..position.end()])
    }

    pub(super) fn is_bucket(&self, index: usize) -> bool {
        self.kind == PageKind::Leaf && self.position(index).flags & BUCKET != 0
    }

    pub(super) fn value_bytes(&self, index: usize) -> Bytes {
        let position = self.position(index);
        self.bytes.slice(position.value_at()..position.end())
    }

    /// The child page of a branch element.
    pub(super) fn child(&self, index: usize) -> u64 {
        debug_assert_eq!(self.kind, PageKind::Branch);
        u64_at(&self.bytes, HEADER + index * ELEMENT + 8)
    }

    /// Returns the index of `key`, or the index at which it would be inserted.
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let (mut low, mut high) = (0, self.count);
        while low < high {
            let middle = (low + high) / 2;
            match self.key(middle).cmp(key) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// The index of the child that may hold `key`: the last child whose first key is not above `key`, or else the first
    /// child.
    pub(super) fn child_index(&self, key: &[u8]) -> usize {
        match self.search(key) {
            Ok(index) => index,
            Err(index) => index.saturating_sub(1),
        }
    }
}

/// The position of an element's key and value in its page.
#[derive(Debug, Clone, Copy)]
pub(super) struct ElementPosition {
    pub(super) flags: u32,
    pub(super) key_at: usize,
    pub(super) key_size: u32,
    pub(super) value_size: u32,
}

impl ElementPosition {
    pub(super) fn value_at(&self) -> usize {
        self.key_at + self.key_size as usize
    }

    pub(super) fn end(&self) -> usize {
        self.value_at() + self.value_size as usize
    }
}

/// The parsed value of a bucket: the root page (0 if the bucket is inline), the sequence, and the inline leaf.
#[derive(Debug, Clone)]
pub(super) struct BucketValue {
    pub(super) root: u64,
    pub(super) sequence: u64,
    pub(super) inline: Option<Page>,
}

impl BucketValue {
    pub(super) fn parse(value: &Bytes) -> Result<Self, PageDefect> {
        if value.len() < BUCKET_HEADER {
            return Err(PageDefect::new("a bucket header of 16 bytes", format!("{} bytes", value.len())));
        }
        let (root, sequence) = (u64_at(value, 0), u64_at(value, 8));
        if root != 0 {
            return Ok(Self { root, sequence, inline: None });
        }
        let page = Page::parse(value.slice(BUCKET_HEADER..))?;
        if page.kind != PageKind::Leaf {
            return Err(PageDefect::new("an inline leaf page", "a branch page"));
        }
        if (0..page.count()).any(|index| page.is_bucket(index)) {
            return Err(PageDefect::new("an inline bucket without buckets", "a bucket"));
        }
        Ok(Self { root, sequence, inline: Some(page) })
    }
}
