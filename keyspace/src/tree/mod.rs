//! The ordered map from keys to their versions.
//!
//! It is a B-tree. Views share inner nodes and leaves in different ways:
//!
//! - **Inner nodes are persistent.** They contain the separators and the number of live keys below each child. The
//!   writer copies a node that a view shares before it changes the node. So a view is one pointer, and it can count any
//!   range exactly in O(log n).
//! - **Leaves are changed in place**, under a short lock. This is safe because each version has its revision, and a
//!   reader ignores versions above its own. So the leaf may be newer than the reader's view. When a leaf is split or
//!   merged, new leaves replace it, and views keep the old one unchanged.
//!
//! So a put to an existing key copies no node. A put of a new key copies a few inner nodes, once for all changes that
//! are published together. If leaves were persistent too, each put after a publish would change the reference counts of
//! all keys in a leaf (64 cache misses).
//!
//! Compaction removes versions from leaves that views may share. If the revision of a reader is still not compacted
//! after the read, the reader has missed nothing. The readers of this crate check this, and read again if necessary.

mod branch;
mod build;
mod chain;
mod heads;
mod leaf;
mod live_keys;
mod separators;
mod skipped;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow;

use forebay_proto::{KeyRange, key_after};
use smallvec::SmallVec;
use triomphe::Arc;

use self::{
    branch::{Branch, Children, RightHalf},
    chain::RemovedVersion,
    leaf::UpdateOutcome,
    live_keys::LiveKeys,
};
pub(crate) use self::{
    chain::Chain,
    leaf::{KeySelection, Leaf},
};
use crate::{batch::Change, record::Version, revision::Revision};

/// Maximum number of keys in a leaf, and of children of an inner node. A larger value makes the tree flatter, but
/// splits and copies more expensive.
const NODE_LEN: usize = 64;

/// Number of keys that a scan collects in a leaf before it calls the visitor. It is small, so that a limit of one stays
/// cheap, but large enough to let cache misses happen in parallel.
const SCAN_LEN: usize = 16;

/// The index of the child at each inner node, from the root down.
type Path = SmallVec<usize, 8>;

/// The ordered map. A clone is a view: it shares all nodes, but its counts do not change.
#[derive(Clone, Debug)]
pub(crate) struct Tree {
    root: Arc<Branch>,
}

/// The direction of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Ascending,
    Descending,
}

/// Selects keys with `lower <= key < upper`. `None` means no bound.
#[derive(Clone, Copy, Debug)]
struct Bounds<'k> {
    lower: Option<&'k [u8]>,
    upper: Option<&'k [u8]>,
}

impl<'k> Bounds<'k> {
    /// The bounds that the child at `index` still has to check. `first` and `last` are the children that contain the
    /// bounds.
    fn below(self, index: usize, first: usize, last: usize) -> Bounds<'k> {
        Bounds { lower: self.lower.filter(|_| index == first), upper: self.upper.filter(|_| index == last) }
    }

    fn children(self, node: &Branch) -> (usize, usize) {
        let first = self.lower.map_or(0, |lower| node.child_of(lower));
        let last = self.upper.map_or(node.len() - 1, |upper| node.child_of(upper));
        (first, last)
    }

    fn is_everything(self) -> bool {
        self.lower.is_none() && self.upper.is_none()
    }
}

/// A part of a range whose keys are counted at some revision.
enum RangePart<'t> {
    /// A node whose number of live keys is known.
    Counted(usize),
    /// A leaf that must be read within these bounds.
    Leaf(&'t Leaf, Bounds<'t>),
}

impl Tree {
    pub(crate) fn new() -> Tree {
        Tree { root: Arc::new(Branch::empty()) }
    }

    /// The version of a key that a reader at position `at` sees.
    pub(crate) fn get(&self, key: &[u8], at: Revision) -> Option<Version> {
        let mut node = &*self.root;
        loop {
            let index = node.child_of(key);
            match &node.children {
                Children::Branches(branches) => node = &branches[index],
                Children::Leaves(leaves) => {
                    let entries = leaves[index].read();
                    let index = entries.search(key).ok()?;
                    return entries.chains()[index].live_at(at).cloned();
                }
            }
        }
    }

    /// Calls `visit` for each version that a reader at `at` sees, in the order of keys, until `visit` breaks.
    ///
    /// A leaf is locked during the calls, so `visit` should only clone the version and return.
    pub(crate) fn scan(
        &self,
        range: &KeyRange,
        at: Revision,
        direction: Direction,
        visit: &mut dyn FnMut(&Version) -> ControlFlow<()>,
    ) {
        // The caller does not need to know if the visitor stopped early.
        let _ = match range {
            KeyRange::Key(key) => match self.get(key, at) {
                Some(version) => visit(&version),
                None => ControlFlow::Continue(()),
            },
            _ if range.is_empty() => ControlFlow::Continue(()),
            _ => scan(&self.root, bounds(range), at, direction, visit),
        };
    }

    /// The number of keys in a range that a reader at `at` sees. It reads the leaves at the ends of the range, and
    /// those in which a key was created or deleted after `at`.
    pub(crate) fn count(&self, range: &KeyRange, at: Revision) -> usize {
        if let KeyRange::Key(key) = range {
            return usize::from(self.get(key, at).is_some());
        }
        let mut count = 0;
        self.for_each_part(range, at, &mut |part| match part {
            RangePart::Counted(keys) => count += keys,
            RangePart::Leaf(leaf, bounds) => {
                let entries = leaf.read();
                let chains = entries.between(bounds.lower, bounds.upper);
                count += chains.iter().filter(|chain| chain.live_at(at).is_some()).count();
            }
        });
        count
    }

    /// The most keys that [`Tree::count`] would read.
    pub(crate) fn count_cost(&self, range: &KeyRange, at: Revision) -> usize {
        let mut leaves = 0;
        self.for_each_part(range, at, &mut |part| leaves += usize::from(matches!(part, RangePart::Leaf(..))));
        leaves * NODE_LEN
    }

    fn for_each_part(&self, range: &KeyRange, at: Revision, visit: &mut impl FnMut(RangePart<'_>)) {
        if !matches!(range, KeyRange::Key(_)) && !range.is_empty() {
            for_each_part(&self.root, bounds(range), at, visit);
        }
    }

    /// The changes of a range at main revisions `from..=upto`, by key. Returns `None` if it would have to read more
    /// than `max` keys, or possibly more than `max` changes of one key. It locks one leaf at a time.
    pub(crate) fn changes(&self, range: &KeyRange, from: i64, upto: i64, max: usize) -> Option<Vec<Change>> {
        let (mut keys, mut changes) = (0, Vec::new());
        let mut visit = |chain: &Chain| {
            keys += 1;
            let fits = keys <= max && changes.len() <= max && chain.changes(from, upto, max, &mut changes);
            if fits { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        self.walk(range, &mut visit).is_continue().then_some(changes)
    }

    /// Calls `visit` for each key of a range with all its versions, in the order of keys. A leaf is locked during the
    /// calls.
    pub(crate) fn for_each_in(&self, range: &KeyRange, visit: &mut dyn FnMut(&Chain)) {
        let walked = self.walk(range, &mut |chain| {
            visit(chain);
            ControlFlow::Continue(())
        });
        debug_assert!(walked.is_continue(), "the visitor never stops early");
    }

    fn walk(&self, range: &KeyRange, visit: &mut dyn FnMut(&Chain) -> ControlFlow<()>) -> ControlFlow<()> {
        match range {
            KeyRange::Key(key) => walk(&self.root, Bounds { lower: Some(key), upper: Some(&key_after(key)) }, visit),
            _ if range.is_empty() => ControlFlow::Continue(()),
            _ => walk(&self.root, bounds(range), visit),
        }
    }

    /// Calls `visit` for every key with all its versions, in the order of keys. A leaf is locked during the calls.
    pub(crate) fn for_each(&self, visit: &mut dyn FnMut(&Chain)) {
        for_each(&self.root, visit);
    }

    /// Adds a version of a key. `make` creates it from the newest version, which may be a tombstone. Returns the new
    /// version and the previous one.
    pub(crate) fn update(
        &mut self,
        key: &[u8],
        make: impl FnOnce(Option<&Version>) -> Version,
    ) -> (Version, Option<Version>) {
        let mut path = Path::new();
        let mut node = &*self.root;
        let updated = loop {
            let index = node.child_of(key);
            path.push(index);
            match &node.children {
                Children::Branches(branches) => node = &branches[index],
                Children::Leaves(leaves) => break leaves[index].update(key, make),
            }
        };
        match updated {
            UpdateOutcome::Done { version, before } => {
                let was_live = before.as_ref().is_some_and(|before| !before.is_tombstone());
                if was_live == version.is_tombstone() {
                    change_live(&mut self.root, &path, &version);
                }
                (version, before)
            }
            UpdateOutcome::Full(version) => {
                if let Some(right) = split(&mut self.root, &path, version.clone()) {
                    self.root = Arc::new(Branch::over(self.root.clone(), right));
                }
                (version, None)
            }
        }
    }

    /// Visits at most `leaves` leaves, beginning with the one of the key `from`. Returns the key to go on with, or
    /// `None` at the end.
    pub(crate) fn visit_leaves(&self, from: &[u8], mut leaves: usize, visit: &mut dyn FnMut(&Leaf)) -> Option<Vec<u8>> {
        let bounds = Bounds { lower: Some(from), upper: None };
        let stopped = for_each_leaf(&self.root, bounds, &mut |leaf, _| {
            if leaves == 0 {
                return leaf
                    .read()
                    .chains()
                    .first()
                    .map_or(ControlFlow::Continue(()), |next| ControlFlow::Break(next.key().to_vec()));
            }
            leaves -= 1;
            visit(leaf);
            ControlFlow::Continue(())
        });
        stopped.break_value()
    }

    /// Replaces the version with the same revision by this one, which differs only in being cold or not.
    pub(crate) fn replace(&self, version: Version) {
        let mut node = &*self.root;
        loop {
            let index = node.child_of(version.key());
            match &node.children {
                Children::Branches(branches) => node = &branches[index],
                Children::Leaves(leaves) => return leaves[index].replace(vec![version]),
            }
        }
    }

    /// Removes a version of a key, see [`Chain::take`], and the key if no version is left. Returns false if the version
    /// was not found. No reader may need the version any more, so it must be replaced or a tombstone.
    pub(crate) fn take(&mut self, key: &[u8], revision: Revision) -> bool {
        let mut path = Path::new();
        let mut node = &*self.root;
        let (taken, is_thin) = loop {
            let index = node.child_of(key);
            path.push(index);
            match &node.children {
                Children::Branches(branches) => node = &branches[index],
                Children::Leaves(leaves) => {
                    let taken = leaves[index].take(key, revision);
                    break (taken, taken == RemovedVersion::Last && leaves[index].read().len() < NODE_LEN / 4);
                }
            }
        };
        if is_thin {
            shrink(&mut self.root, &path);
            while let Children::Branches(branches) = &self.root.children
                && let [only] = &branches[..]
            {
                self.root = only.clone();
            }
        }
        taken != RemovedVersion::Nothing
    }
}

fn bounds(range: &KeyRange) -> Bounds<'_> {
    match range {
        KeyRange::Key(_) => unreachable!("a single key is looked up, not scanned for"),
        KeyRange::Range(start, end) => Bounds { lower: Some(start), upper: Some(end) },
        KeyRange::From(start) if start.is_empty() => Bounds { lower: None, upper: None },
        KeyRange::From(start) => Bounds { lower: Some(start), upper: None },
    }
}

fn scan(
    node: &Branch,
    bounds: Bounds<'_>,
    at: Revision,
    direction: Direction,
    visit: &mut dyn FnMut(&Version) -> ControlFlow<()>,
) -> ControlFlow<()> {
    let (first, last) = bounds.children(node);
    for step in 0..=last - first {
        let index = match direction {
            Direction::Ascending => first + step,
            Direction::Descending => last - step,
        };
        let bounds = bounds.below(index, first, last);
        match &node.children {
            _ if node.live[index].at(at) == Some(0) => {}
            Children::Branches(branches) => scan(&branches[index], bounds, at, direction, visit)?,
            Children::Leaves(leaves) => {
                let entries = leaves[index].read();
                let chains = entries.between(bounds.lower, bounds.upper);
                match direction {
                    Direction::Ascending => {
                        for chains in chains.chunks(SCAN_LEN) {
                            let seen: SmallVec<&Version, SCAN_LEN> =
                                chains.iter().filter_map(|chain| chain.live_at(at)).collect();
                            seen.into_iter().try_for_each(&mut *visit)?;
                        }
                    }
                    Direction::Descending => {
                        for chains in chains.rchunks(SCAN_LEN) {
                            let seen: SmallVec<&Version, SCAN_LEN> =
                                chains.iter().rev().filter_map(|chain| chain.live_at(at)).collect();
                            seen.into_iter().try_for_each(&mut *visit)?;
                        }
                    }
                }
            }
        }
    }
    ControlFlow::Continue(())
}

fn for_each_part(node: &Branch, bounds: Bounds<'_>, at: Revision, visit: &mut impl FnMut(RangePart<'_>)) {
    let (first, last) = bounds.children(node);
    for index in first..=last {
        let bounds = bounds.below(index, first, last);
        match (node.live[index].at(at).filter(|_| bounds.is_everything()), &node.children) {
            (Some(keys), _) => visit(RangePart::Counted(keys)),
            (None, Children::Branches(branches)) => for_each_part(&branches[index], bounds, at, visit),
            (None, Children::Leaves(leaves)) => visit(RangePart::Leaf(&leaves[index], bounds)),
        }
    }
}

/// Calls `visit` for each chain within the bounds, ascending, until it breaks.
fn walk(node: &Branch, bounds: Bounds<'_>, visit: &mut dyn FnMut(&Chain) -> ControlFlow<()>) -> ControlFlow<()> {
    for_each_leaf(node, bounds, &mut |leaf, bounds| {
        leaf.read().between(bounds.lower, bounds.upper).iter().try_for_each(&mut *visit)
    })
}

/// Calls `visit` for each leaf within the bounds, ascending, with the bounds that it still has to check.
fn for_each_leaf<B>(
    node: &Branch,
    bounds: Bounds<'_>,
    visit: &mut dyn FnMut(&Leaf, Bounds<'_>) -> ControlFlow<B>,
) -> ControlFlow<B> {
    let (first, last) = bounds.children(node);
    for index in first..=last {
        let bounds = bounds.below(index, first, last);
        match &node.children {
            Children::Branches(branches) => for_each_leaf(&branches[index], bounds, visit)?,
            Children::Leaves(leaves) => visit(&leaves[index], bounds)?,
        }
    }
    ControlFlow::Continue(())
}

fn for_each(node: &Branch, visit: &mut dyn FnMut(&Chain)) {
    match &node.children {
        Children::Branches(branches) => branches.iter().for_each(|branch| for_each(branch, visit)),
        Children::Leaves(leaves) => leaves.iter().for_each(|leaf| leaf.read().chains().iter().for_each(&mut *visit)),
    }
}

fn change_live(node: &mut Arc<Branch>, path: &[usize], version: &Version) {
    let node = Arc::make_mut(node);
    node.live[path[0]].record(version);
    if let Children::Branches(branches) = &mut node.children {
        change_live(&mut branches[path[0]], &path[1..], version);
    }
}

/// Adds a key to the full leaf at the end of the path. If this splits the node, its right half is returned.
fn split(node: &mut Arc<Branch>, path: &[usize], version: Version) -> Option<RightHalf> {
    let node = Arc::make_mut(node);
    let index = path[0];
    match &mut node.children {
        Children::Leaves(leaves) => {
            let halves = leaves[index].split(version);
            node.replace_leaf(index, halves)
        }
        Children::Branches(branches) => {
            let added = LiveKeys::of(&version);
            match split(&mut branches[index], &path[1..], version) {
                None => {
                    node.live[index] = node.live[index] + added;
                    None
                }
                Some(right) => node.insert_branch(index, right),
            }
        }
    }
}

fn shrink(node: &mut Arc<Branch>, path: &[usize]) {
    let node = Arc::make_mut(node);
    if let Children::Branches(branches) = &mut node.children {
        shrink(&mut branches[path[0]], &path[1..]);
    }
    node.shrink_child(path[0]);
}
