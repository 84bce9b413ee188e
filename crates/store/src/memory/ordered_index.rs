//! The ordered index of the in-memory storage engine: a copy-on-write B+ tree with subtree sizes.
//!
//! A clone shares all nodes, and a change copies only the shared nodes on its path. So a snapshot
//! is cheap, and later writes never affect it (I10: a snapshot is the state at its slot).
//!
//! Each branch stores the number of keys under each of its children. So the keys of any range are
//! counted in O(log n) without visiting them: this is an order-statistic tree (Cormen et al.,
//! "Introduction to Algorithms"). The ordered set of the `imbl` crate isn't used, because it can't
//! count ranges.

use std::ops::Bound;
use std::slice;
use std::sync::Arc;

use synod_protocol::message::KeyRange;
use synod_protocol::metamorphic::Cap;

use super::ordered_key::{LookupKey, OrderedKey};

/// The maximum number of keys in a leaf, and of children in a branch.
const FANOUT: Cap<usize> = Cap::size(32, 4..=6);

/// A set of keys in order. All leaves are at the same depth, and only the root may be empty.
#[derive(Clone)]
pub(super) struct OrderedIndex {
    root: Arc<Node>,
    len: usize,
}

enum Node {
    Leaf(Vec<OrderedKey>),
    Branch(Vec<Child>),
}

/// A branch's entry for one subtree.
#[derive(Clone)]
struct Child {
    /// The separator key. All keys of earlier children are less than the separator, and all keys of
    /// this child are at least the separator. Searches ignore the separator of a branch's first
    /// child, which repeats the separator of the branch itself.
    first: OrderedKey,
    /// The number of keys in the subtree.
    len: usize,
    node: Arc<Node>,
}

/// The index of the child whose subtree contains `key`, or would contain it.
fn child_for(children: &[Child], key: LookupKey<'_>) -> usize {
    children[1..].partition_point(|child| key.compare(&child.first).is_ge())
}

/// The number of a leaf's keys that sort before `key`.
fn position(keys: &[OrderedKey], key: LookupKey<'_>) -> usize {
    keys.partition_point(|other| key.compare(other).is_gt())
}

/// Copies a node's entries, with capacity for one more, since an insert may follow.
fn copy_with_space<T: Clone>(entries: &[T]) -> Vec<T> {
    let mut copy = Vec::with_capacity(entries.len() + 1);
    copy.extend_from_slice(entries);
    copy
}

/// Removes and returns the upper half of a node's entries.
fn split_entries<T>(entries: &mut Vec<T>) -> Vec<T> {
    let mut upper = Vec::with_capacity(FANOUT.get() + 1);
    upper.extend(entries.drain(entries.len() / 2..));
    // Free the spare capacity. If keys are inserted in ascending order, the lower half never grows
    // again.
    entries.shrink_to_fit();
    upper
}

impl Clone for Node {
    fn clone(&self) -> Node {
        match self {
            Node::Leaf(keys) => Node::Leaf(copy_with_space(keys)),
            Node::Branch(children) => Node::Branch(copy_with_space(children)),
        }
    }
}

impl Node {
    /// The number of keys in this leaf, or of children in this branch.
    fn width(&self) -> usize {
        match self {
            Node::Leaf(keys) => keys.len(),
            Node::Branch(children) => children.len(),
        }
    }

    /// Wraps this node, which must not be empty, in an entry for its parent.
    fn into_child(self) -> Child {
        let (first, len) = match &self {
            Node::Leaf(keys) => (keys[0].clone(), keys.len()),
            Node::Branch(children) => (children[0].first.clone(), children.iter().map(|it| it.len).sum()),
        };
        Child { first, len, node: Arc::new(self) }
    }

    /// If this node is too wide, moves its upper half into a new sibling.
    fn split_if_full(&mut self) -> Option<Child> {
        let upper = match self {
            _ if self.width() <= FANOUT.get() => return None,
            Node::Leaf(keys) => Node::Leaf(split_entries(keys)),
            Node::Branch(children) => Node::Branch(split_entries(children)),
        };
        Some(upper.into_child())
    }

    /// Adds a key, which must not be present. Returns the new sibling if the insert splits this
    /// node.
    fn insert(&mut self, lookup: LookupKey<'_>, key: OrderedKey) -> Option<Child> {
        match self {
            Node::Leaf(keys) => keys.insert(position(keys, lookup), key),
            Node::Branch(children) => {
                let at = child_for(children, lookup);
                children[at].len += 1;
                let sibling = Arc::make_mut(&mut children[at].node).insert(lookup, key)?;
                children[at].len -= sibling.len;
                children.insert(at + 1, sibling);
            }
        }
        self.split_if_full()
    }

    /// Removes a key, which must be present.
    fn remove(&mut self, key: LookupKey<'_>) {
        match self {
            Node::Leaf(keys) => {
                let removed = keys.remove(position(keys, key));
                assert!(key.compare(&removed).is_eq(), "S7: the ordered index lacks a key of the hash table");
            }
            Node::Branch(children) => {
                let at = child_for(children, key);
                children[at].len -= 1;
                Arc::make_mut(&mut children[at].node).remove(key);
                if children[at].node.width() < (FANOUT.get() / 4).max(2) {
                    merge(children, at.max(1));
                }
            }
        }
    }
}

/// Merges the child at index `at` into the previous child. If the merged node is too wide, splits
/// it evenly.
fn merge(children: &mut Vec<Child>, at: usize) {
    let Child { first, len, node: right } = children.remove(at);
    let left = &mut children[at - 1];
    left.len += len;
    let node = Arc::make_mut(&mut left.node);
    match (&mut *node, Arc::unwrap_or_clone(right)) {
        (Node::Leaf(keys), Node::Leaf(more)) => keys.extend(more),
        (Node::Branch(grandchildren), Node::Branch(mut more)) => {
            more[0].first = first;
            grandchildren.extend(more);
        }
        _ => unreachable!("all leaves are at the same depth"),
    }

    if let Some(sibling) = node.split_if_full() {
        left.len -= sibling.len;
        children.insert(at, sibling);
    }
}

impl Default for OrderedIndex {
    fn default() -> OrderedIndex {
        OrderedIndex { root: Arc::new(Node::Leaf(Vec::new())), len: 0 }
    }
}

impl OrderedIndex {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds a key, which must not be present.
    pub(super) fn insert(&mut self, key: &[u8], cell: u32) {
        self.len += 1;
        let root = Arc::make_mut(&mut self.root);
        if let Some(upper) = root.insert(LookupKey::new(key), OrderedKey::new(key, cell)) {
            let lower = std::mem::replace(root, Node::Leaf(Vec::new())).into_child();
            *root = Node::Branch(vec![lower, upper]);
        }
    }

    /// Removes a key, which must be present.
    pub(super) fn remove(&mut self, key: &[u8]) {
        self.len -= 1;
        Arc::make_mut(&mut self.root).remove(LookupKey::new(key));
        if let Node::Branch(children) = &*self.root
            && let [only] = &children[..]
        {
            self.root = Arc::clone(&only.node);
        }
    }

    /// The number of keys in a range.
    pub(super) fn count(&self, keys: KeyRange<&[u8]>) -> usize {
        keys.end.map_or(self.len, |end| self.rank(end)).saturating_sub(self.rank(keys.first))
    }

    /// The number of keys that sort before `key`.
    fn rank(&self, key: &[u8]) -> usize {
        let (key, mut node, mut before) = (LookupKey::new(key), &*self.root, 0);
        loop {
            match node {
                Node::Leaf(keys) => return before + position(keys, key),
                Node::Branch(children) => {
                    let at = child_for(children, key);
                    before += children[..at].iter().map(|child| child.len).sum::<usize>();
                    node = &children[at].node;
                }
            }
        }
    }

    /// The keys from `first` on, in order.
    pub(super) fn iter_from(&self, first: Bound<&[u8]>) -> Iter<'_> {
        let key = LookupKey::new(match first {
            Bound::Included(key) | Bound::Excluded(key) => key,
            Bound::Unbounded => &[],
        });

        let (mut node, mut path) = (&*self.root, Vec::new());
        loop {
            match node {
                Node::Branch(children) => {
                    let at = child_for(children, key);
                    path.push(children[at + 1..].iter());
                    node = &children[at].node;
                }
                Node::Leaf(keys) => {
                    let skipped = match first {
                        Bound::Excluded(_) => keys.partition_point(|other| key.compare(other).is_ge()),
                        Bound::Included(_) | Bound::Unbounded => position(keys, key),
                    };
                    return Iter { path, leaf: &keys[skipped..] };
                }
            }
        }
    }

    /// The keys of this index that `newer` lacks, in order. Leaves that both share are skipped.
    pub(super) fn missing_in<'a>(&'a self, newer: &'a OrderedIndex) -> impl Iterator<Item = &'a OrderedKey> {
        let [mut older, mut newer] = [self, newer].map(|index| index.iter_from(Bound::Unbounded));
        std::iter::from_fn(move || {
            loop {
                let (old, new) = (older.rest_of_leaf()?, newer.rest_of_leaf().unwrap_or_default());
                if std::ptr::eq(old, new) {
                    (older.leaf, newer.leaf) = (&[], &[]);
                    continue;
                }

                let Some(order) = new.first().map(|new| new.cmp(&old[0])).filter(|order| order.is_le())
                else {
                    return older.next();
                };
                newer.next();
                if order.is_eq() {
                    older.next();
                }
            }
        })
    }
}

/// Yields keys in order.
pub(super) struct Iter<'a> {
    /// For each branch above the current leaf, the children that haven't been visited yet.
    path: Vec<slice::Iter<'a, Child>>,
    /// The keys of the current leaf that haven't been returned yet.
    leaf: &'a [OrderedKey],
}

impl<'a> Iter<'a> {
    /// The remaining keys of the current leaf, after advancing to the next leaf if none remain.
    /// `None` at the end.
    fn rest_of_leaf(&mut self) -> Option<&'a [OrderedKey]> {
        while self.leaf.is_empty() {
            match self.path.last_mut()?.next().map(|child| &*child.node) {
                Some(Node::Leaf(keys)) => self.leaf = keys,
                Some(Node::Branch(children)) => self.path.push(children.iter()),
                None => drop(self.path.pop()),
            }
        }
        Some(self.leaf)
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = &'a OrderedKey;

    fn next(&mut self) -> Option<&'a OrderedKey> {
        let (key, rest) = self.rest_of_leaf()?.split_first()?;
        self.leaf = rest;
        Some(key)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use synod_protocol::metamorphic::SmallCaps;
    use synod_protocol::random::Random;

    use super::*;

    /// Checks widths, sizes and depths below a node. Returns its number of keys, and its height.
    fn check(node: &Node, is_root: bool) -> (usize, usize) {
        assert!(node.width() <= FANOUT.get() && (is_root || node.width() >= 2), "{} wide", node.width());
        let Node::Branch(children) = node else { return (node.width(), 0) };
        let below = Vec::from_iter(children.iter().map(|child| check(&child.node, false)));
        assert!(children.iter().zip(&below).all(|(child, found)| (child.len, below[0].1) == *found));
        (below.iter().map(|(len, _)| len).sum(), below[0].1 + 1)
    }

    fn keys<'a>(found: impl Iterator<Item = &'a OrderedKey>) -> Vec<Vec<u8>> {
        found.map(OrderedKey::key).collect()
    }

    #[test]
    fn i10_a_random_index_equals_a_set_and_its_clones_never_change() {
        for seed in 0..12 {
            println!("seed {seed}");
            let _small = (seed > 1).then(|| SmallCaps { seed, with_rules: false }.in_thread());
            let (mut random, range) = (Random::new(seed), if seed > 1 { 300 } else { 3_000 });
            let key = |number: u64| format!("{}{number}", "/".repeat(number as usize % 3 * 8)).into_bytes();
            let (mut index, mut set) = (OrderedIndex::default(), BTreeSet::new());
            let mut older = (index.clone(), set.clone());
            // The index grows, shrinks to nothing, and grows again.
            for inserts_of_ten in [9, 5, 1, 0, 0, 0, 0, 0, 7] {
                for _ in 0..range {
                    let (key, is_insert) = (key(random.below(range)), random.below(10) < inserts_of_ten);
                    if is_insert && set.insert(key.clone()) {
                        index.insert(&key, 0);
                    } else if !is_insert && set.remove(&key) {
                        index.remove(&key);
                    }
                    if random.below(range / 4) == 0 {
                        assert_eq!(
                            keys(older.0.iter_from(Bound::Unbounded)),
                            Vec::from_iter(older.1.clone())
                        );
                        let deleted = Vec::from_iter(older.1.difference(&set).cloned());
                        assert_eq!(keys(older.0.missing_in(&index)), deleted);
                        older = (index.clone(), set.clone());
                    }
                }
                assert_eq!((check(&index.root, true).0, index.len()), (set.len(), set.len()));
                for _ in 0..20 {
                    let [first, end] = [(); 2].map(|()| key(random.below(range)));
                    let keys_in = KeyRange { first: &first[..], end: (end[0] != b'1').then_some(&end[..]) };
                    assert_eq!(index.count(keys_in), set.iter().filter(|key| keys_in.contains(key)).count());
                    for first in [Bound::Included(&first[..]), Bound::Excluded(&first[..])] {
                        let expected = set.range::<[u8], _>((first, Bound::Unbounded)).take(40).cloned();
                        assert_eq!(keys(index.iter_from(first).take(40)), Vec::from_iter(expected));
                    }
                }
            }
        }
    }
}
