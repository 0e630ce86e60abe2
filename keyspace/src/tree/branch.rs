//! Inner nodes of the tree. The writer shares them with all views, and copies a node before it changes it.

use triomphe::Arc;

use super::{
    NODE_LEN,
    leaf::{Entries, Leaf, Split},
    live_keys::LiveKeys,
    separators::Separators,
};

/// An inner node.
#[derive(Clone, Debug)]
pub(super) struct Branch {
    /// Behind a pointer, because most copies only change the counts.
    separators: Arc<Separators>,
    pub(super) children: Children,
    /// The live keys below each child.
    pub(super) live: Vec<LiveKeys>,
}

/// The children of an inner node.
#[derive(Clone, Debug)]
pub(super) enum Children {
    /// Behind a pointer, because copying 64 pointers to leaves would change 64 reference counts.
    Leaves(Arc<Vec<Arc<Leaf>>>),
    Branches(Vec<Arc<Branch>>),
}

/// The right half of a split node, and the separator before it.
pub(super) type RightHalf = (Box<[u8]>, Arc<Branch>);

impl Branch {
    /// Creates a node with one empty leaf.
    pub(super) fn empty() -> Branch {
        let children = Children::Leaves(Arc::new(vec![Arc::new(Leaf::default())]));
        Branch::of(&[], children, vec![LiveKeys::default()])
    }

    /// Creates a node above the two halves of a split node.
    pub(super) fn over(left: Arc<Branch>, (separator, right): RightHalf) -> Branch {
        let live = vec![left.all_live(), right.all_live()];
        Branch::of(&[&separator], Children::Branches(vec![left, right]), live)
    }

    /// Creates a node from its parts. There must be one separator less than children.
    pub(super) fn of(separators: &[&[u8]], children: Children, live: Vec<LiveKeys>) -> Branch {
        assert_eq!(separators.len() + 1, live.len(), "separators stand between children");
        Branch { separators: Arc::new(Separators::of(separators)), children, live }
    }

    pub(super) fn len(&self) -> usize {
        self.live.len()
    }

    pub(super) fn all_live(&self) -> LiveKeys {
        self.live.iter().copied().sum()
    }

    /// The index of the child that contains the key, or would contain it.
    pub(super) fn child_of(&self, key: &[u8]) -> usize {
        self.separators.child_of(key)
    }

    /// Replaces a leaf with its two halves. If this node becomes too large, it is split, and its right half is
    /// returned.
    pub(super) fn replace_leaf(&mut self, index: usize, split: Split) -> Option<RightHalf> {
        let Children::Leaves(leaves) = &mut self.children else {
            unreachable!("leaves hang below the lowest branches")
        };
        let leaves = Arc::make_mut(leaves);
        let live = [split.left.as_ref().map_or(self.live[index], Entries::live), split.right.live()];
        if let Some(left) = split.left {
            leaves[index] = Arc::new(Leaf::new(left));
        }
        leaves.insert(index + 1, Arc::new(Leaf::new(split.right)));
        self.inserted(index, &split.separator, live)
    }

    /// Inserts the right half of a split child. If this node becomes too large, it is split, and its right half is
    /// returned.
    pub(super) fn insert_branch(&mut self, index: usize, (separator, right): RightHalf) -> Option<RightHalf> {
        let Children::Branches(branches) = &mut self.children else { unreachable!("branches hang below branches") };
        let live = [branches[index].all_live(), right.all_live()];
        branches.insert(index + 1, right);
        self.inserted(index, &separator, live)
    }

    fn inserted(&mut self, index: usize, separator: &[u8], live: [LiveKeys; 2]) -> Option<RightHalf> {
        self.live.splice(index..=index, live);
        let mut keys = self.separators.to_vec();
        keys.insert(index, separator);
        if self.live.len() <= NODE_LEN {
            self.separators = Arc::new(Separators::of(&keys));
            return None;
        }
        // As for leaves: if keys are inserted in ascending order, full nodes are left behind.
        let at = if index + 2 == self.live.len() { index + 1 } else { self.live.len() / 2 };
        let right = Branch::of(&keys[at..], self.children.split_off(at), self.live.split_off(at));
        let middle = keys[at - 1].into();
        self.separators = Arc::new(Separators::of(&keys[..at - 1]));
        Some((middle, Arc::new(right)))
    }

    /// Merges a small child with a neighbour, or removes it if it is empty, so that the tree does not fill up with
    /// nearly empty nodes. Call it after keys below `index` were removed.
    pub(super) fn shrink_child(&mut self, index: usize) {
        if self.children.size(index) == 0 && self.len() > 1 {
            self.children.remove(index);
            self.live.remove(index);
            self.remove_separator(index.saturating_sub(1));
            return;
        }
        let fits = |left: usize| {
            self.children.size(left) + self.children.size(left + 1) <= NODE_LEN / 2
                && !self.children.has_long_chain(left)
                && !self.children.has_long_chain(left + 1)
        };
        let is_small = self.children.size(index) < NODE_LEN / 4;
        let left = match index {
            _ if !is_small => return,
            _ if index > 0 && fits(index - 1) => index - 1,
            _ if index + 1 < self.len() && fits(index) => index,
            _ => return,
        };
        self.children.merge(left, self.separators.get(left));
        let live = self.live.remove(left + 1);
        self.live[left] = self.live[left] + live;
        self.remove_separator(left);
    }

    fn remove_separator(&mut self, index: usize) {
        let mut keys = self.separators.to_vec();
        keys.remove(index);
        self.separators = Arc::new(Separators::of(&keys));
    }

    /// Merges two neighbours. `separator` is the separator between them in their parent.
    fn merged(&self, separator: &[u8], right: &Branch) -> Branch {
        let keys = [self.separators.to_vec(), vec![separator], right.separators.to_vec()].concat();
        let children = match (&self.children, &right.children) {
            (Children::Leaves(left), Children::Leaves(right)) => {
                Children::Leaves(Arc::new(left.iter().chain(right.iter()).cloned().collect()))
            }
            (Children::Branches(left), Children::Branches(right)) => {
                Children::Branches(left.iter().chain(right).cloned().collect())
            }
            _ => unreachable!("neighbours are of one height"),
        };
        let live = self.live.iter().chain(&right.live).copied().collect();
        Branch::of(&keys, children, live)
    }

    /// Returns true if no leaf below has a key, not even a deleted one.
    fn has_no_keys(&self) -> bool {
        match &self.children {
            Children::Leaves(leaves) => leaves.iter().all(|leaf| leaf.read().len() == 0),
            Children::Branches(branches) => branches.len() == 1 && branches[0].has_no_keys(),
        }
    }
}

impl Children {
    /// The number of entries in a child; 0 only if the child can be removed.
    fn size(&self, index: usize) -> usize {
        match self {
            Children::Leaves(leaves) => leaves[index].read().len(),
            Children::Branches(branches) if branches[index].len() == 1 && branches[index].has_no_keys() => 0,
            Children::Branches(branches) => branches[index].len(),
        }
    }

    /// Returns true if a merge of this child would copy a key with many versions.
    fn has_long_chain(&self, index: usize) -> bool {
        matches!(self, Children::Leaves(leaves) if leaves[index].has_long_chain())
    }

    fn remove(&mut self, index: usize) {
        match self {
            Children::Leaves(leaves) => {
                Arc::make_mut(leaves).remove(index);
            }
            Children::Branches(branches) => {
                branches.remove(index);
            }
        }
    }

    fn merge(&mut self, left: usize, separator: &[u8]) {
        match self {
            Children::Leaves(leaves) => {
                let leaves = Arc::make_mut(leaves);
                let right = leaves.remove(left + 1);
                leaves[left] = Arc::new(leaves[left].merged(&right));
            }
            Children::Branches(branches) => {
                let right = branches.remove(left + 1);
                branches[left] = Arc::new(branches[left].merged(separator, &right));
            }
        }
    }

    fn split_off(&mut self, at: usize) -> Children {
        match self {
            Children::Leaves(leaves) => Children::Leaves(Arc::new(Arc::make_mut(leaves).split_off(at))),
            Children::Branches(branches) => Children::Branches(branches.split_off(at)),
        }
    }
}
