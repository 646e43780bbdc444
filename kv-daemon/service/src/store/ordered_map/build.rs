//! Builds a map from entries in ascending order. This needs no search and fills every leaf.

use std::mem;
use std::sync::Arc;

use arrayvec::ArrayVec;

use super::{Inner, Leaf, Node, OrderedMap};

/// Builds a map from entries in ascending order of their keys.
pub struct Builder<K, V, const WIDTH: usize = 32> {
    /// The finished leaves, each with its first key.
    leaves: Vec<(K, Node<K, V, WIDTH>)>,
    /// The leaf that is being filled.
    entries: Leaf<K, V, WIDTH>,
}

impl<K: Ord + Clone, V, const WIDTH: usize> Builder<K, V, WIDTH> {
    pub fn new() -> Self {
        Builder { leaves: Vec::new(), entries: ArrayVec::new() }
    }

    /// Appends an entry.
    ///
    /// # Panics
    /// If `key` is not greater than the previous key.
    pub fn push(&mut self, key: K, value: V) {
        assert!(self.last_key().is_none_or(|last| *last < key), "keys must be in ascending order");
        if self.entries.is_full() {
            self.finish_leaf();
        }
        self.entries.push((key, value));
    }

    pub fn len(&self) -> usize {
        self.leaves.len() * WIDTH + self.entries.len()
    }

    /// The key of the last entry.
    pub fn last_key(&self) -> Option<&K> {
        // A full leaf is finished only by the next `push`, so the last entry is always in
        // `entries`.
        self.entries.last().map(|(key, _)| key)
    }

    pub fn finish(mut self) -> OrderedMap<K, V, WIDTH> {
        let len = self.len();
        if len == 0 {
            return OrderedMap::default();
        }
        self.finish_leaf();
        let mut level = self.leaves;
        while 1 < level.len() {
            level = build_parent_level(level);
        }
        let (_, root) = level.remove(0);
        OrderedMap { root, len }
    }

    fn finish_leaf(&mut self) {
        let first_key = self.entries[0].0.clone();
        self.leaves.push((first_key, Node::Leaf(Arc::new(mem::take(&mut self.entries)))));
    }
}

/// Builds the level above these nodes: as few inner nodes as possible, with the children spread
/// evenly among them.
fn build_parent_level<K, V, const WIDTH: usize>(
    nodes: Vec<(K, Node<K, V, WIDTH>)>,
) -> Vec<(K, Node<K, V, WIDTH>)> {
    let (count, inner_count) = (nodes.len(), nodes.len().div_ceil(WIDTH));
    let mut nodes = nodes.into_iter();
    let inner = |number: usize| {
        let children_count = (number + 1) * count / inner_count - number * count / inner_count;
        let (first_key, first) = nodes.next().expect("each inner node gets at least two children");
        let mut inner = Inner { separators: ArrayVec::new(), children: ArrayVec::new() };
        inner.children.push(first);
        for (separator, child) in nodes.by_ref().take(children_count - 1) {
            inner.separators.push(separator);
            inner.children.push(child);
        }
        (first_key, Node::Inner(Arc::new(inner)))
    };
    (0..inner_count).map(inner).collect()
}
