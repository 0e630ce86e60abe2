//! Builds a tree from all keys at once, in sorted order. A restart uses it.

use smallvec::SmallVec;
use triomphe::Arc;

use super::{
    NODE_LEN, Tree,
    branch::{Branch, Children},
    chain::Chain,
    leaf::{Entries, Leaf, separator},
    live_keys::LiveKeys,
};

/// Number of entries in each built node. The free room avoids splitting all nodes at the first new keys.
const FILL_LEN: usize = NODE_LEN - NODE_LEN / 8;

/// A finished node that needs a parent.
struct BuiltNode<N> {
    /// The separator between the previous node and this one.
    separator: Box<[u8]>,
    node: Arc<N>,
    live: LiveKeys,
}

impl Tree {
    /// Builds the tree from keys in ascending order.
    pub(crate) fn build(chains: Vec<Chain>) -> Tree {
        assert!(chains.is_sorted_by(|a, b| a.key() < b.key()), "a tree is built of ascending keys");
        let mut leaves = Vec::with_capacity(chains.len() / FILL_LEN + 1);
        let mut last_key = Vec::new();
        let mut chains = chains.into_iter().peekable();
        while let Some(first) = chains.peek() {
            let separator = if leaves.is_empty() { [].into() } else { separator(&last_key, first.key()) };
            let entries = Entries::of(chains.by_ref().take(FILL_LEN).collect::<SmallVec<_, _>>());
            last_key.clear();
            last_key.extend_from_slice(entries.key(entries.len() - 1));
            leaves.push(BuiltNode { separator, live: entries.live(), node: Arc::new(Leaf::new(entries)) });
        }
        if leaves.is_empty() {
            return Tree::new();
        }
        let mut level = parents(leaves, |leaves| Children::Leaves(Arc::new(leaves)));
        while level.len() > 1 {
            level = parents(level, Children::Branches);
        }
        Tree { root: level.remove(0).node }
    }
}

fn parents<N>(nodes: Vec<BuiltNode<N>>, children: impl Fn(Vec<Arc<N>>) -> Children) -> Vec<BuiltNode<Branch>> {
    let mut parents = Vec::with_capacity(nodes.len() / FILL_LEN + 1);
    let mut nodes = nodes.into_iter().peekable();
    while nodes.peek().is_some() {
        let mut separators = Vec::with_capacity(FILL_LEN);
        let (mut below, mut live) = (Vec::with_capacity(FILL_LEN), Vec::with_capacity(FILL_LEN));
        for built in nodes.by_ref().take(FILL_LEN) {
            separators.push(built.separator);
            below.push(built.node);
            live.push(built.live);
        }
        // The first separator belongs before the parent, not into it.
        let separator = separators.remove(0);
        let separators: Vec<&[u8]> = separators.iter().map(AsRef::as_ref).collect();
        let total = live.iter().copied().sum();
        parents.push(BuiltNode {
            separator,
            live: total,
            node: Arc::new(Branch::of(&separators, children(below), live)),
        });
    }
    parents
}
