//! Removes entries from the B-tree, and keeps its nodes at least one third full. A node that falls
//! below one third is merged with a neighbour. If the two do not fit into one node, the underfull
//! node takes entries from the neighbour instead.

use std::borrow::Borrow;
use std::sync::Arc;

use super::{Inner, Node, OrderedMap, find_key, unshare};

impl<K: Ord + Clone, V: Clone, const WIDTH: usize> OrderedMap<K, V, WIDTH> {
    /// Removes a key. Returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        // Without this check, removing an absent key would needlessly copy the nodes that this map
        // shares with its clones.
        self.get(key)?;
        let value = self.root.remove(key);
        self.collapse_root();
        Some(value)
    }

    /// Removes entries from the front for as long as `should_remove` returns true. This is much
    /// faster than removing keys one by one. `should_remove` is called in key order, at most once
    /// per entry.
    pub fn remove_first_while(&mut self, mut should_remove: impl FnMut(&K, &V) -> bool) {
        loop {
            let entries = self.root.first_leaf();
            let count = entries.iter().take_while(|(key, value)| should_remove(key, value)).count();
            if count == 0 {
                return;
            }
            let is_whole_leaf = count == entries.len();
            self.root.remove_first(count);
            self.collapse_root();
            if !is_whole_leaf {
                return;
            }
        }
    }

    /// Replaces a root that has a single child by that child. Only the root can be left with a
    /// single child.
    fn collapse_root(&mut self) {
        if let Node::Inner(inner) = &self.root
            && let [only_child] = inner.children.as_slice()
        {
            self.root = only_child.clone();
        }
    }
}

impl<K: Ord + Clone, V: Clone, const WIDTH: usize> Node<K, V, WIDTH> {
    /// Removes a key that exists.
    fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> V
    where
        K: Borrow<Q>,
    {
        match self {
            Node::Leaf(entries) => {
                let index = find_key(entries, key).expect("the caller checked that the key exists");
                unshare(entries).remove(index).1
            }
            Node::Inner(inner) => {
                let inner = Inner::edit(inner);
                let child_index = inner.child_index_for(key);
                let value = inner.children[child_index].remove(key);
                inner.len -= 1;
                if inner.children[child_index].item_count() < const { width_min(WIDTH) } {
                    inner.merge_or_balance(child_index);
                }
                value
            }
        }
    }

    /// Removes the first `count` entries of the first leaf, which has at least that many.
    fn remove_first(&mut self, count: usize) {
        let inner = match self {
            Node::Leaf(entries) => return drop(unshare(entries).drain(..count)),
            Node::Inner(inner) => Inner::edit(inner),
        };
        inner.len -= count;
        if matches!(&inner.children[0], Node::Leaf(entries) if entries.len() == count) {
            // Unlinking the leaf copies no entries, even if a clone of the map shares the leaf.
            inner.children.remove(0);
            inner.separators.remove(0);
            return;
        }
        inner.children[0].remove_first(count);
        if inner.children[0].item_count() < const { width_min(WIDTH) } {
            inner.merge_or_balance(0);
        }
    }
}

impl<K: Ord + Clone, V: Clone, const WIDTH: usize> Inner<K, V, WIDTH> {
    /// Merges a child that is less than one third full with a neighbour, or balances the two. A
    /// neighbour exists, because an inner node always has at least two children.
    fn merge_or_balance(&mut self, child_index: usize) {
        let left = child_index.saturating_sub(1);
        if WIDTH < self.children[left].item_count() + self.children[left + 1].item_count() {
            self.balance(left);
            return;
        }
        let separator = self.separators.remove(left);
        let right = self.children.remove(left + 1);
        match (&mut self.children[left], right) {
            (Node::Leaf(left), Node::Leaf(right)) => {
                unshare(left).extend(Arc::unwrap_or_clone(right));
            }
            (Node::Inner(left), Node::Inner(right)) => {
                let (left, right) = (Inner::edit(left), Arc::unwrap_or_clone(right));
                left.len += right.len;
                left.separators.push(separator);
                left.separators.extend(right.separators);
                left.children.extend(right.children);
            }
            _ => unreachable!("all leaves have the same depth"),
        }
    }
}

/// The minimum number of entries or children of a node. The root and the last node of each level
/// may have fewer.
pub(super) const fn width_min(width: usize) -> usize {
    assert!(6 <= width, "an inner node must have at least two children");
    width / 3
}
