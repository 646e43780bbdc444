//! Iterates over the entries in ascending or descending order, starting at any key.

use std::borrow::Borrow;
use std::ops::Bound;
use std::slice;

use super::{Node, OrderedMap, count_visit, find_key};

/// An iterator over the entries in ascending order, starting at a given key.
pub struct Range<'a, K, V, const WIDTH: usize> {
    /// For each inner node above the current leaf: the children that are still to be visited.
    unvisited_children: Vec<slice::Iter<'a, Node<K, V, WIDTH>>>,
    /// The remaining entries of the current leaf.
    entries: slice::Iter<'a, (K, V)>,
}

/// An iterator over the entries in descending order, starting at a given key.
pub struct ReverseRange<'a, K, V, const WIDTH: usize> {
    unvisited_children: Vec<slice::Iter<'a, Node<K, V, WIDTH>>>,
    entries: slice::Iter<'a, (K, V)>,
}

impl<K: Ord + Clone, V: Clone, const WIDTH: usize> OrderedMap<K, V, WIDTH> {
    /// Iterates over the entries in ascending order, starting at the lower bound `from`.
    pub fn range<Q: Ord + ?Sized>(&self, from: Bound<&Q>) -> Range<'_, K, V, WIDTH>
    where
        K: Borrow<Q>,
    {
        let mut unvisited_children = Vec::new();
        let mut node = &self.root;
        loop {
            count_visit();
            match node {
                Node::Inner(inner) => {
                    let child_index = match from {
                        Bound::Unbounded => 0,
                        Bound::Included(key) | Bound::Excluded(key) => inner.child_index_for(key),
                    };
                    unvisited_children.push(inner.children[child_index + 1..].iter());
                    node = &inner.children[child_index];
                }
                Node::Leaf(entries) => {
                    let start = match from {
                        Bound::Unbounded => 0,
                        Bound::Included(key) => find_key(entries, key).unwrap_or_else(|at| at),
                        Bound::Excluded(key) => {
                            find_key(entries, key).map_or_else(|at| at, |at| at + 1)
                        }
                    };
                    return Range { unvisited_children, entries: entries[start..].iter() };
                }
            }
        }
    }

    /// Iterates over the entries in descending order, starting at the upper bound `from`.
    pub fn reverse_range<Q: Ord + ?Sized>(&self, from: Bound<&Q>) -> ReverseRange<'_, K, V, WIDTH>
    where
        K: Borrow<Q>,
    {
        let mut unvisited_children = Vec::new();
        let mut node = &self.root;
        loop {
            count_visit();
            match node {
                Node::Inner(inner) => {
                    let child_index = match from {
                        Bound::Unbounded => inner.children.len() - 1,
                        Bound::Included(key) | Bound::Excluded(key) => inner.child_index_for(key),
                    };
                    unvisited_children.push(inner.children[..child_index].iter());
                    node = &inner.children[child_index];
                }
                Node::Leaf(entries) => {
                    let end = match from {
                        Bound::Unbounded => entries.len(),
                        Bound::Included(key) => {
                            find_key(entries, key).map_or_else(|at| at, |at| at + 1)
                        }
                        Bound::Excluded(key) => find_key(entries, key).unwrap_or_else(|at| at),
                    };
                    return ReverseRange { unvisited_children, entries: entries[..end].iter() };
                }
            }
        }
    }

    pub fn iter(&self) -> Range<'_, K, V, WIDTH> {
        self.range(Bound::Unbounded::<&K>)
    }

    /// The entry with the lowest key. Unlike an iterator, this needs no allocation.
    pub fn first(&self) -> Option<(&K, &V)> {
        self.root.first_leaf().first().map(|(key, value)| (key, value))
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }
}

impl<'a, K, V, const WIDTH: usize> Iterator for Range<'a, K, V, WIDTH> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((key, value)) = self.entries.next() {
                return Some((key, value));
            }
            count_visit();
            // Go up to the nearest node with an unvisited child, and down to that child's first
            // leaf.
            match self.unvisited_children.last_mut()?.next() {
                None => _ = self.unvisited_children.pop(),
                Some(Node::Inner(inner)) => self.unvisited_children.push(inner.children.iter()),
                Some(Node::Leaf(entries)) => self.entries = entries.iter(),
            }
        }
    }
}

impl<'a, K, V, const WIDTH: usize> Iterator for ReverseRange<'a, K, V, WIDTH> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((key, value)) = self.entries.next_back() {
                return Some((key, value));
            }
            count_visit();
            // Go up to the nearest node with an unvisited child, and down to that child's last
            // leaf.
            match self.unvisited_children.last_mut()?.next_back() {
                None => _ = self.unvisited_children.pop(),
                Some(Node::Inner(inner)) => self.unvisited_children.push(inner.children.iter()),
                Some(Node::Leaf(entries)) => self.entries = entries.iter(),
            }
        }
    }
}

impl<'a, K: Ord + Clone, V: Clone, const WIDTH: usize> IntoIterator
    for &'a OrderedMap<K, V, WIDTH>
{
    type Item = (&'a K, &'a V);
    type IntoIter = Range<'a, K, V, WIDTH>;

    fn into_iter(self) -> Range<'a, K, V, WIDTH> {
        self.iter()
    }
}
