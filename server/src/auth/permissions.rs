//! Decides which keys a user's permissions cover, exactly as etcd does.
//!
//! etcd puts the ranges of all permissions into an interval tree. Its searches wrongly skip some parts of the tree, so
//! the result depends on the shape of the tree: on the order of the insertions, and on how the release compares ranges.
//! A member with a correct search could refuse an entry that the other members apply, or the reverse. So this code
//! builds the same tree and searches it in the same way.

use std::{cell::Cell, cmp::Ordering, sync::Arc};

use bytes::Bytes;
use forebay_proto::{KeyRange, authpb::Permission, authpb::permission::Type};

use crate::version::Version;

/// How an etcd release orders ranges that begin with the same key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TreeOrder {
    /// Up to 3.6: by insertion order.
    Begin,
    /// Since 3.7: by the end of the range.
    #[default]
    BeginAndEnd,
}

impl TreeOrder {
    /// The order that all members use at this cluster version.
    pub fn of_cluster(version: Option<&str>) -> TreeOrder {
        match version.and_then(Version::parse) {
            Some(version) if (version.major, version.minor) < (3, 7) => TreeOrder::Begin,
            _ => TreeOrder::BeginAndEnd,
        }
    }
}

/// The keys that a user may read and write.
#[derive(Debug)]
pub struct GrantedKeys {
    pub read: PermissionTree,
    pub write: PermissionTree,
}

impl GrantedKeys {
    /// Combines the permissions of a user, which come in the order of the user's roles.
    pub fn by<'p>(permissions: impl Iterator<Item = &'p Permission>, order: TreeOrder) -> Arc<GrantedKeys> {
        let (mut read, mut write) = (PermissionTree::new(order), PermissionTree::new(order));
        for permission in permissions {
            let kind = Type::try_from(permission.perm_type);
            if matches!(kind, Ok(Type::Read | Type::Readwrite)) {
                read.insert(Interval::of_permission(permission));
            }
            if matches!(kind, Ok(Type::Write | Type::Readwrite)) {
                write.insert(Interval::of_permission(permission));
            }
        }
        Arc::new(GrantedKeys { read, write })
    }

    /// The memory of both trees, without the keys.
    pub fn bytes(&self) -> usize {
        (self.read.nodes.capacity() + self.write.nodes.capacity()) * size_of::<Node>()
    }
}

/// The keys from `begin` up to, but not including, `end`. An empty bound is greater than every key.
#[derive(Clone, Debug)]
struct Interval {
    begin: Bytes,
    end: Bytes,
}

impl Interval {
    fn of_permission(permission: &Permission) -> Interval {
        let Permission { key, range_end, .. } = permission;
        match &range_end[..] {
            [] => Interval::point(key),
            [0] => Interval { begin: key.clone(), end: Bytes::new() },
            _ => Interval { begin: key.clone(), end: range_end.clone() },
        }
    }

    fn point(key: &Bytes) -> Interval {
        Interval { begin: key.clone(), end: [key, &b"\0"[..]].concat().into() }
    }

    /// Returns `Equal` if this interval overlaps the other one, otherwise the side on which this one lies.
    fn compare(&self, begin: &[u8], end: &[u8]) -> Ordering {
        if compare(&self.begin, begin).is_lt() && compare(&self.end, begin).is_le() {
            Ordering::Less
        } else if compare(&self.begin, end).is_ge() {
            Ordering::Greater
        } else {
            Ordering::Equal
        }
    }
}

fn compare(a: &[u8], b: &[u8]) -> Ordering {
    a.is_empty().cmp(&b.is_empty()).then_with(|| a.cmp(b))
}

/// The position of a node in `nodes`. The first node is a sentinel for missing children and parents.
type Index = usize;
const NIL: Index = 0;

#[derive(Debug)]
struct Node {
    interval: Interval,
    /// The greatest end in the subtree. As in etcd, this is not always up to date.
    max: Bytes,
    left: Index,
    right: Index,
    parent: Index,
    is_red: bool,
}

/// etcd's interval tree: a red-black tree that finds overlapping intervals.
#[derive(Debug)]
pub struct PermissionTree {
    order: TreeOrder,
    root: Index,
    nodes: Vec<Node>,
}

impl PermissionTree {
    fn new(order: TreeOrder) -> PermissionTree {
        let interval = Interval { begin: Bytes::new(), end: Bytes::new() };
        let nil = Node { interval, max: Bytes::new(), left: NIL, right: NIL, parent: NIL, is_red: false };
        PermissionTree { order, root: NIL, nodes: vec![nil] }
    }

    /// Returns true if the permissions allow a request for these keys.
    pub fn cover(&self, range: &KeyRange) -> bool {
        match range {
            KeyRange::Key(key) => self.covered_until(key).is_some(),
            KeyRange::Range(begin, end) => self.contains(&Interval { begin: begin.clone(), end: end.clone() }),
            KeyRange::From(begin) => self.contains(&Interval { begin: begin.clone(), end: Bytes::new() }),
        }
    }

    /// Returns true if the permissions cover each key of a set. `first_from` returns its first key that is not below a
    /// given one. The time depends on the number of permissions, not on the number of keys.
    pub fn cover_each<'k>(&self, first_from: impl Fn(&[u8]) -> Option<&'k [u8]>) -> bool {
        let mut from: &[u8] = b"";
        while let Some(key) = first_from(from) {
            match self.covered_until(key) {
                None => return false,
                Some([]) => break,
                Some(bound) => from = bound,
            }
        }
        true
    }

    /// Searches for a key. If it is covered, returns a bound up to which the search for any later key takes the same
    /// path, and so has the same result.
    fn covered_until<'t>(&'t self, key: &[u8]) -> Option<&'t [u8]> {
        let (mut at, until) = (self.root, Cell::new(&b""[..]));
        let is_below = |bound: &'t [u8]| {
            let is_below = compare(key, bound).is_lt();
            if is_below && compare(bound, until.get()).is_lt() {
                until.set(bound);
            }
            is_below
        };
        while at != NIL {
            let node = &self.nodes[at];
            if !is_below(&node.interval.begin) && is_below(&node.interval.end) {
                return Some(until.get());
            }
            at = if node.left != NIL && is_below(&self.nodes[node.left].max) { node.left } else { node.right };
        }
        None
    }

    /// Returns true if the intervals that overlap this one cover it without a gap.
    fn contains(&self, interval: &Interval) -> bool {
        let mut covered: Option<(&Bytes, &Bytes)> = None;
        let is_contiguous = self.visit(self.root, interval, &mut |found| {
            let Some((begin, end)) = covered else {
                covered = Some((&found.begin, &found.end));
                return true;
            };
            if compare(end, &found.begin).is_lt() {
                return false;
            }
            if compare(&found.end, end).is_gt() {
                covered = Some((begin, &found.end));
            }
            true
        });
        is_contiguous
            && covered.is_some_and(|(begin, end)| {
                compare(end, &interval.end).is_ge() && compare(begin, &interval.begin).is_le()
            })
    }

    /// Visits the overlapping intervals that etcd's search would find. Stops when `visitor` returns false; returns
    /// false in that case.
    fn visit<'t>(&'t self, at: Index, interval: &Interval, visitor: &mut impl FnMut(&'t Interval) -> bool) -> bool {
        if at == NIL {
            return true;
        }
        let node = &self.nodes[at];
        match interval.compare(&node.interval.begin, &node.interval.end) {
            Ordering::Less => self.visit(node.left, interval, visitor),
            Ordering::Greater => {
                let whole = Interval { begin: node.interval.begin.clone(), end: node.max.clone() };
                whole.compare(&interval.begin, &interval.end).is_ne()
                    || self.visit(node.left, interval, visitor) && self.visit(node.right, interval, visitor)
            }
            Ordering::Equal => {
                self.visit(node.left, interval, visitor)
                    && visitor(&node.interval)
                    && self.visit(node.right, interval, visitor)
            }
        }
    }

    fn insert(&mut self, interval: Interval) {
        let (mut parent, mut at, mut goes_left) = (NIL, self.root, false);
        while at != NIL {
            let other = &self.nodes[at].interval;
            let by_begin = compare(&interval.begin, &other.begin);
            goes_left = match self.order {
                TreeOrder::Begin => by_begin,
                TreeOrder::BeginAndEnd => by_begin.then_with(|| compare(&interval.end, &other.end)),
            }
            .is_lt();
            parent = at;
            at = if goes_left { self.nodes[at].left } else { self.nodes[at].right };
        }
        let added = self.nodes.len();
        let max = interval.end.clone();
        self.nodes.push(Node { interval, max, left: NIL, right: NIL, parent, is_red: true });
        match (parent, goes_left) {
            (NIL, _) => self.root = added,
            (_, true) => self.nodes[parent].left = added,
            (_, false) => self.nodes[parent].right = added,
        }
        self.update_max(parent);
        self.balance(added);
    }

    /// Updates `max` from a node upwards, up to the first node that does not change.
    fn update_max(&mut self, mut at: Index) {
        while at != NIL {
            let node = &self.nodes[at];
            let mut max = &node.interval.end;
            for child in [node.left, node.right] {
                if child != NIL && compare(&self.nodes[child].max, max).is_gt() {
                    max = &self.nodes[child].max;
                }
            }
            if compare(&node.max, max).is_eq() {
                return;
            }
            let max = max.clone();
            let node = &mut self.nodes[at];
            node.max = max;
            at = node.parent;
        }
    }

    /// Restores the rule that no red node has a red parent, from a new node upwards.
    fn balance(&mut self, mut at: Index) {
        while self.nodes[self.nodes[at].parent].is_red {
            let parent = self.nodes[at].parent;
            let grandparent = self.nodes[parent].parent;
            let is_left = parent == self.nodes[grandparent].left;
            let uncle = if is_left { self.nodes[grandparent].right } else { self.nodes[grandparent].left };
            if self.nodes[uncle].is_red {
                self.nodes[uncle].is_red = false;
                self.nodes[parent].is_red = false;
                self.nodes[grandparent].is_red = true;
                at = grandparent;
                continue;
            }
            let inner = if is_left { self.nodes[parent].right } else { self.nodes[parent].left };
            if at == inner {
                at = parent;
                self.rotate(at, is_left);
            }
            let parent = self.nodes[at].parent;
            let grandparent = self.nodes[parent].parent;
            self.nodes[parent].is_red = false;
            self.nodes[grandparent].is_red = true;
            self.rotate(grandparent, !is_left);
        }
        self.nodes[self.root].is_red = false;
    }

    /// Rotates a node to the left, below its right child, or to the right, below its left child.
    fn rotate(&mut self, at: Index, to_left: bool) {
        let up = if to_left { self.nodes[at].right } else { self.nodes[at].left };
        if up == NIL {
            return;
        }
        let moved = if to_left { self.nodes[up].left } else { self.nodes[up].right };
        *self.child(at, !to_left) = moved;
        if moved != NIL {
            self.nodes[moved].parent = at;
        }
        self.update_max(at);
        let parent = self.nodes[at].parent;
        self.nodes[up].parent = parent;
        if parent == NIL {
            self.root = up;
        } else {
            let is_left = at == self.nodes[parent].left;
            *self.child(parent, is_left) = up;
            self.update_max(parent);
        }
        self.nodes[at].parent = up;
        *self.child(up, to_left) = at;
        self.update_max(up);
    }

    fn child(&mut self, at: Index, is_left: bool) -> &mut Index {
        let node = &mut self.nodes[at];
        if is_left { &mut node.left } else { &mut node.right }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::auth::test_numbers::{Hash, Numbers};

    /// The hash of the results of many searches in many trees.
    fn answers(order: TreeOrder) -> u32 {
        let (mut numbers, mut hash) = (Numbers::new(), Hash::default());
        for _ in 0..2000 {
            let permissions: Vec<Permission> = (0..1 + numbers.below(40))
                .map(|_| {
                    let (key, range_end) = (numbers.word(), numbers.end());
                    Permission { perm_type: Type::Read as i32, key, range_end }
                })
                .collect();
            let granted = GrantedKeys::by(permissions.iter(), order);
            for _ in 0..30 {
                let (key, end) = (numbers.word(), numbers.end());
                hash.add(&[granted.read.cover(&KeyRange::new(key, end)).into()]);
            }
        }
        hash.value()
    }

    #[test]
    fn trees_answer_as_those_of_each_release_do() {
        assert_eq!(answers(TreeOrder::Begin), 0x9794_3bb2, "etcd 3.6.14");
        assert_eq!(answers(TreeOrder::BeginAndEnd), 0xe3ee_7d6a, "etcd 3.7.1");
    }

    #[test]
    fn a_set_of_keys_is_covered_exactly_if_each_key_is() {
        let (mut numbers, mut covered) = (Numbers::new(), 0);
        for order in [TreeOrder::Begin, TreeOrder::BeginAndEnd].repeat(1000) {
            let permissions: Vec<Permission> = (0..1 + numbers.below(40))
                .map(|_| Permission { perm_type: Type::Read as i32, key: numbers.word(), range_end: numbers.end() })
                .collect();
            let tree = &GrantedKeys::by(permissions.iter(), order).read;
            let keys: BTreeSet<Bytes> = (0..numbers.below(30)).map(|_| numbers.word()).collect();
            let expected = keys.iter().all(|key| tree.cover(&KeyRange::Key(key.clone())));
            assert_eq!(tree.cover_each(|from| keys.iter().map(|key| &key[..]).find(|key| *key >= from)), expected);
            covered += usize::from(expected);
        }
        assert!((200..1800).contains(&covered), "{covered}");
    }

    #[test]
    fn keys_under_one_permission_need_one_search() {
        let prefix = Permission { perm_type: Type::Write as i32, key: "a/".into(), range_end: "a0".into() };
        let (tree, searches) = (&GrantedKeys::by([&prefix].into_iter(), TreeOrder::default()).write, Cell::new(0));
        let keys: Vec<String> = (1000..2000).map(|number| format!("a/{number}")).collect();
        assert!(tree.cover_each(|from| {
            keys.iter().map(String::as_bytes).find(|key| *key >= from).inspect(|_| searches.set(searches.get() + 1))
        }));
        assert_eq!(searches.get(), 1);
    }

    #[test]
    fn kinds_of_permissions_are_kept_apart() {
        let permission =
            |kind, key: &'static str| Permission { perm_type: kind, key: key.into(), ..Default::default() };
        let permissions =
            [permission(0, "reads"), permission(1, "writes"), permission(2, "both"), permission(9, "none")];
        let granted = GrantedKeys::by(permissions.iter(), TreeOrder::default());
        let may = |key: &'static str| {
            let key = KeyRange::Key(key.into());
            (granted.read.cover(&key), granted.write.cover(&key))
        };
        assert_eq!(
            ["reads", "writes", "both", "none"].map(may),
            [(true, false), (false, true), (true, true), (false, false)]
        );
    }

    #[test]
    fn the_cluster_version_says_which_tree_it_is() {
        let order = |version| TreeOrder::of_cluster(version);
        assert_eq!([order(Some("3.4.0")), order(Some("3.6.0"))], [TreeOrder::Begin; 2]);
        assert_eq!([order(None), order(Some("3.7.0")), order(Some("3.10.0"))], [TreeOrder::BeginAndEnd; 3]);
    }
}
