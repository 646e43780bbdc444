//! Builds the tree of an [`OrderedMap`] from entries in ascending order. Unlike inserting the
//! entries one by one, this needs no search, and every leaf except the last ends up full.

use std::mem;
use std::sync::Arc;

use arrayvec::ArrayVec;

use super::{Inner, Leaf, Node, OrderedMap};

/// Builds a map from entries in ascending order of their keys.
pub struct Builder<K, V, const WIDTH: usize = 31> {
    /// The finished leaves, each with its first key.
    leaves: Vec<(K, Node<K, V, WIDTH>)>,
    /// The leaf that is being filled.
    current_leaf: Leaf<K, V, WIDTH>,
}

impl<K: Ord + Clone, V, const WIDTH: usize> Builder<K, V, WIDTH> {
    pub fn new() -> Self {
        Builder { leaves: Vec::new(), current_leaf: ArrayVec::new() }
    }

    /// Appends an entry.
    ///
    /// # Panics
    /// If `key` is not greater than the previous key.
    pub fn push(&mut self, key: K, value: V) {
        assert!(self.last_key().is_none_or(|last| *last < key), "keys must be in ascending order");
        if self.current_leaf.is_full() {
            self.finish_leaf();
        }
        self.current_leaf.push((key, value));
    }

    pub fn len(&self) -> usize {
        self.leaves.len() * WIDTH + self.current_leaf.len()
    }

    /// The key of the last entry.
    pub fn last_key(&self) -> Option<&K> {
        // A full leaf is finished only by the next `push`, so the last entry is always in
        // `current_leaf`.
        self.current_leaf.last().map(|(key, _)| key)
    }

    pub fn finish(mut self) -> OrderedMap<K, V, WIDTH> {
        if self.len() == 0 {
            return OrderedMap::default();
        }
        self.finish_leaf();
        let mut level = self.leaves;
        while 1 < level.len() {
            level = build_parent_level(level);
        }
        let (_, root) = level.remove(0);
        OrderedMap { root }
    }

    fn finish_leaf(&mut self) {
        let first_key = self.current_leaf[0].0.clone();
        self.leaves.push((first_key, Node::Leaf(Arc::new(mem::take(&mut self.current_leaf)))));
    }
}

/// Builds the level above these nodes: as few inner nodes as possible, with the children spread
/// evenly among them.
fn build_parent_level<K, V, const WIDTH: usize>(
    nodes: Vec<(K, Node<K, V, WIDTH>)>,
) -> Vec<(K, Node<K, V, WIDTH>)> {
    let (node_count, parent_count) = (nodes.len(), nodes.len().div_ceil(WIDTH));
    let mut nodes = nodes.into_iter();
    let build_parent = |parent_index: usize| {
        let child_count = (parent_index + 1) * node_count / parent_count
            - parent_index * node_count / parent_count;
        let (first_key, first_child) =
            nodes.next().expect("each inner node gets at least two children");
        let (mut separators, mut children) = (ArrayVec::new(), ArrayVec::from_iter([first_child]));
        for (separator, child) in nodes.by_ref().take(child_count - 1) {
            separators.push(separator);
            children.push(child);
        }
        (first_key, Node::Inner(Arc::new(Inner::new(separators, children))))
    };
    (0..parent_count).map(build_parent).collect()
}
