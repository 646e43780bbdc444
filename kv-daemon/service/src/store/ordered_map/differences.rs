//! Compares a map with an older view of it. The nodes that both share are skipped, so that costs what has changed.

use std::cmp::Ordering;
use std::iter;
use std::sync::Arc;

use super::{Node, OrderedMap, count_visit};

/// The part of a map that is still to be compared.
struct Rest<'a, K, V, const WIDTH: usize> {
    entries: &'a [(K, V)],
    /// What follows the entries, in descending order.
    nodes: Vec<&'a Node<K, V, WIDTH>>,
}

impl<K: Ord + Clone, V: Clone, const WIDTH: usize> OrderedMap<K, V, WIDTH> {
    /// Whether one map is a clone of the other, and neither has changed since.
    pub fn is_clone_of(&self, other: &Self) -> bool {
        self.root.is(&other.root)
    }

    /// Each key whose value differs, in order, with its value in `old` and that in this map. `is_same` must hold
    /// for a value and its clone.
    pub fn differences<'a>(
        &'a self,
        old: &'a Self,
        is_same: fn(&V, &V) -> bool,
    ) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)> {
        let differs = !self.is_clone_of(old);
        let [mut old, mut new] = [old, self]
            .map(|it| Rest { entries: &[], nodes: Vec::from_iter(differs.then_some(&it.root)) });
        iter::from_fn(move || {
            loop {
                match (old.next_node(), new.next_node()) {
                    (Some(a), Some(b)) if a.is(b) => _ = (old.nodes.pop(), new.nodes.pop()),
                    // The larger node may contain the other.
                    (Some(a), Some(b)) if a.len() < b.len() => new.open_node(),
                    (Some(_), _) => old.open_node(),
                    (None, Some(_)) => new.open_node(),
                    (None, None) => {
                        let order = match (old.entries.first(), new.entries.first()) {
                            (Some(a), Some(b)) => a.0.cmp(&b.0),
                            (Some(_), None) => Ordering::Less,
                            (None, _) => Ordering::Greater,
                        };
                        let a = if order.is_le() { old.entries.split_off_first() } else { None };
                        let b = if order.is_ge() { new.entries.split_off_first() } else { None };
                        if !a.zip(b).is_some_and(|(a, b)| is_same(&a.1, &b.1)) {
                            return Some((&a.or(b)?.0, a.map(|it| &it.1), b.map(|it| &it.1)));
                        }
                    }
                }
            }
        })
    }
}

impl<'a, K, V, const WIDTH: usize> Rest<'a, K, V, WIDTH> {
    /// `None` if an entry is next, or nothing.
    fn next_node(&self) -> Option<&'a Node<K, V, WIDTH>> {
        self.nodes.last().copied().filter(|_| self.entries.is_empty())
    }

    fn open_node(&mut self) {
        count_visit();
        match self.nodes.pop().expect("a node is next") {
            Node::Leaf(entries) => self.entries = entries,
            Node::Inner(inner) => self.nodes.extend(inner.children.iter().rev()),
        }
    }
}

impl<K, V, const WIDTH: usize> Node<K, V, WIDTH> {
    fn is(&self, other: &Self) -> bool {
        match (self, other) {
            (Node::Leaf(a), Node::Leaf(b)) => Arc::ptr_eq(a, b),
            (Node::Inner(a), Node::Inner(b)) => Arc::ptr_eq(a, b),
            _ => false,
        }
    }
}
