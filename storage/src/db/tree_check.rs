//! Walks the whole tree when a file is opened, to check its structure and to find the pages in use.
//!
//! etcd's files have no freelist, so every page must be found before the first write. bbolt's pages have no checksums,
//! so this walk is also where damage is noticed before anything is served.

use super::error::{PageDefect, Result};
use super::{
    freelist::PageSet,
    leaves::Leaf,
    meta::{Meta, NO_FREELIST},
    page::{self, BucketValue, Header, Page, PageKind},
    store::{DEPTH_LIMIT, Pages, Store},
};

/// Returns the pages in use by the tree and, if there is one, by the freelist.
///
/// Checks on the way:
/// - page ids, flags, counts, offsets and overflow
/// - no page is used twice
/// - keys are ascending, and between the separators of the parent page
/// - buckets can be parsed, and the root contains nothing else
/// - the freelist names no page in use
pub(super) fn used_pages(store: &Store, meta: &Meta, show: Option<LeafVisitor<'_>>) -> Result<PageSet> {
    let mut tree_check = TreeCheck { pages: Pages::eager(store, meta.high_water), used: PageSet::default(), show };
    tree_check.tree(meta.root, BucketOfPage::Root, 0)?;
    if meta.freelist != NO_FREELIST {
        tree_check.freelist(meta)?;
    }
    Ok(tree_check.used)
}

/// Receives the leaves of one bucket in order during the walk, so that the caller need not read the file again.
pub(super) struct LeafVisitor<'v> {
    pub(super) bucket: &'v [u8],
    pub(super) leaf: &'v mut dyn FnMut(Leaf),
}

struct TreeCheck<'s, 'v> {
    pages: Pages<'s>,
    used: PageSet,
    show: Option<LeafVisitor<'v>>,
}

/// The bucket to which a page belongs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BucketOfPage {
    /// The root bucket, which holds all other buckets and nothing else.
    Root,
    Bucket {
        is_shown: bool,
    },
}

impl TreeCheck<'_, '_> {
    fn tree(&mut self, root: u64, position: BucketOfPage, depth: usize) -> Result<()> {
        let page = self.pages.get(root)?;
        self.subtree(root, &page, (None, None), position, depth)
    }

    /// Checks a subtree, whose keys must be at least `low` and below `high`.
    fn subtree(
        &mut self,
        id: u64,
        page: &Page,
        (low, high): (Option<&[u8]>, Option<&[u8]>),
        position: BucketOfPage,
        depth: usize,
    ) -> Result<()> {
        let store = self.pages.store;
        if depth > DEPTH_LIMIT {
            return Err(store.corrupt(id, PageDefect::new("a tree of at most 64 levels", "more")));
        }
        let count = (page.bytes().len() / store.page_size) as u64;
        self.mark(id, count)?;
        self.check_order(id, page, low, high)?;
        match page.kind {
            PageKind::Branch => {
                for index in 0..page.count() {
                    let child = self.pages.get_child(page, index)?;
                    let next = if index + 1 < page.count() { Some(page.key(index + 1)) } else { high };
                    self.subtree(page.child(index), &child, (Some(page.key(index)), next), position, depth + 1)?;
                }
            }
            PageKind::Leaf => {
                // If damage made a bucket look like a value, its pages would count as free and be overwritten.
                if position == BucketOfPage::Root && (0..page.count()).any(|index| !page.is_bucket(index)) {
                    return Err(store.corrupt(id, PageDefect::new("nothing but buckets in the root", "a value")));
                }
                self.show(id, page, position);
                for index in (0..page.count()).filter(|index| page.is_bucket(*index)) {
                    let bucket =
                        BucketValue::parse(&page.value_bytes(index)).map_err(|flaw| store.corrupt(id, flaw))?;
                    let is_named = self.show.as_ref().is_some_and(|show| show.bucket == page.key(index));
                    let within = BucketOfPage::Bucket { is_shown: position == BucketOfPage::Root && is_named };
                    match bucket.inline {
                        Some(inline) => {
                            self.check_order(id, &inline, None, None)?;
                            self.show(id, &inline, within);
                        }
                        None => self.tree(bucket.root, within, depth + 1)?,
                    }
                }
            }
        }
        Ok(())
    }

    fn show(&mut self, id: u64, page: &Page, position: BucketOfPage) {
        if let Some(show) = &mut self.show
            && position == (BucketOfPage::Bucket { is_shown: true })
            && page.count() > 0
        {
            (show.leaf)(Leaf::new(id, page.clone()));
        }
    }

    fn mark(&mut self, id: u64, count: u64) -> Result<()> {
        for page in id..id + count {
            if !self.used.insert(page) {
                return Err(self.pages.store.corrupt(page, PageDefect::new("one reference to the page", "two")));
            }
        }
        Ok(())
    }

    fn check_order(&self, id: u64, page: &Page, low: Option<&[u8]>, high: Option<&[u8]>) -> Result<()> {
        let wrong =
            |expected, index| Err(self.pages.store.corrupt(id, PageDefect::new(expected, format!("key {index}"))));
        for index in 0..page.count() {
            let key = page.key(index);
            if key.is_empty() {
                return wrong("keys of at least one byte", index);
            }
            let ordered = match index.checked_sub(1) {
                Some(before) => page.key(before) < key,
                None => low.is_none_or(|low| low <= key),
            };
            if !ordered {
                return wrong("keys in ascending order", index);
            }
        }
        match page.count().checked_sub(1) {
            Some(last) if high.is_some_and(|high| page.key(last) >= high) => wrong("keys below the next page's", last),
            _ => Ok(()),
        }
    }

    /// Checks the stored freelist. It is not used to find free pages: those are all pages that the tree does not reach.
    /// But if it names a page in use, either the list or the tree is damaged.
    fn freelist(&mut self, meta: &Meta) -> Result<()> {
        let (store, id) = (self.pages.store, meta.freelist);
        let wrong = |expected, found: String| Err(store.corrupt(id, PageDefect::new(expected, found)));
        if !(2..meta.high_water).contains(&id) {
            return wrong("a freelist page inside the file", format!("page {id} of {}", meta.high_water));
        }
        let header = Header::read(&store.read_pages(id, 1)?);
        if header.id != id || header.flags != page::FREELIST {
            return wrong("a freelist page", format!("page {} with flags {:#x}", header.id, header.flags));
        }
        let pages = u64::from(header.overflow) + 1;
        // A freelist has at most one entry for each page. A longer one is damaged. This check limits the memory used
        // below.
        let most = (meta.high_water as usize * 8 + page::HEADER + 8).div_ceil(store.page_size) as u64 + 1;
        if pages > (meta.high_water - id).min(most) {
            return wrong("overflow inside the file", format!("{} overflow pages", header.overflow));
        }
        self.mark(id, pages)?;
        let bytes = store.read_pages(id, pages)?;
        let entries = &bytes[page::HEADER..];
        let (count, skip) = match header.count {
            u16::MAX => (page::u64_at(entries, 0), 1),
            count => (u64::from(count), 0),
        };
        if count > (entries.len() / 8 - skip) as u64 {
            return wrong("free pages inside the list", format!("{count}"));
        }
        for entry in entries.as_chunks::<8>().0.iter().skip(skip).take(count as usize) {
            let free = page::u64_at(entry, 0);
            if !(2..meta.high_water).contains(&free) || self.used.contains(free) {
                return wrong("free pages that are not in use", format!("page {free}"));
            }
        }
        Ok(())
    }
}
