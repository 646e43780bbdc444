//! Sums numbers over a range of entries. A read leaves the sums in the inner nodes, and a write only
//! clears those on its path. So the first read visits all entries, and a later one O(log n) nodes besides
//! those that have changed.

use std::borrow::Borrow;

use super::{Node, OrderedMap, count_visit, find_key};

/// The numbers that an entry adds to the sums.
pub trait Weight {
    fn weight(&self) -> [u64; 3];
}

impl<K: Ord + Clone, V: Clone, const WIDTH: usize> OrderedMap<K, V, WIDTH>
where
    (K, V): Weight,
{
    /// The weight of the entries whose keys are less than `end`, or of all.
    pub fn weight_before<Q: Ord + ?Sized>(&self, end: Option<&Q>) -> [u64; 3]
    where
        K: Borrow<Q>,
    {
        let Some(end) = end else { return self.root.weight() };
        let (mut node, mut sum) = (&self.root, [0; 3]);
        loop {
            match node {
                Node::Leaf(entries) => {
                    let count = find_key(entries, end).unwrap_or_else(|at| at);
                    return entries[..count].iter().map(Weight::weight).fold(sum, add);
                }
                Node::Inner(inner) => {
                    let child_index = inner.child_index_for(end);
                    sum = inner.children[..child_index].iter().map(Node::weight).fold(sum, add);
                    node = &inner.children[child_index];
                }
            }
        }
    }
}

impl<K, V, const WIDTH: usize> Node<K, V, WIDTH>
where
    (K, V): Weight,
{
    fn weight(&self) -> [u64; 3] {
        count_visit();
        match self {
            Node::Leaf(entries) => entries.iter().map(Weight::weight).fold([0; 3], add),
            Node::Inner(inner) => *inner
                .weight
                .get_or_init(|| inner.children.iter().map(Node::weight).fold([0; 3], add)),
        }
    }
}

fn add(a: [u64; 3], b: [u64; 3]) -> [u64; 3] {
    [a[0] + b[0], a[1] + b[1], a[2] + b[2]]
}
