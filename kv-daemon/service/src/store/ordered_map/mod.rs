//! An ordered map whose clones are cheap and unaffected by later changes: a copy-on-write B+ tree.
//!
//! A clone (a "view") shares all nodes of the map and only increments one reference count. A change
//! walks from the root to the entry, and copies each node on the way that is shared with a view. So
//! a view never changes, and a map without views is changed in place.
//!
//! The store keeps all its data in such maps, so low memory use per entry is the main goal. To that
//! end, leaves are kept as full as possible. Also, all leaves of a map have the same allocation
//! size, as do all inner nodes, so the allocator can reuse the memory of a freed node.
//!
//! ```text
//!   inner      [ ..  m  .. ]           separators: "m" is above all keys on its left,
//!               /         \                        and at or below all on its right
//!   leaf  [(a, 1) (c, 3)] [(m, 7) (p, 2) (x, 9)]
//! ```
//!
//! Rules, checked by the tests after every change:
//! - All leaves have the same depth. Keys are in strictly ascending order across the leaves.
//! - A leaf holds at most `WIDTH` entries, an inner node at most `WIDTH` children and at least two.
//! - An inner node knows how many entries lie below it, so a range is counted in O(log n).
//! - Nodes are at least one third full, except the root and the nodes on the right edge, where
//!   ascending keys are appended. Most nodes are much fuller: a full node first moves entries to a
//!   nearby sibling, and is split only if no such sibling has enough free space.
//!
//! The map inspects values only to sum their [`Weight`]. It orders the keys by the `Ord` implementation of `K`.

mod build;
mod differences;
mod encoding;
mod iter;
mod remove;
#[cfg(test)]
mod tests;
mod weight;

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::sync::{Arc, OnceLock};
use std::{fmt, mem};

use arrayvec::ArrayVec;

pub use build::Builder;
pub use weight::Weight;

/// The map. `WIDTH` is the capacity of a node. Wider nodes need less memory for reference counts
/// and separators, but each change has to copy more while a view exists; see
/// `docs/decisions/copy-on-write-b-tree.md`. With 31, a leaf and its counts just fit into a size
/// class of the allocator. The tests use narrow nodes to get deep trees with few keys.
#[derive(Clone)]
pub struct OrderedMap<K, V, const WIDTH: usize = 31> {
    root: Node<K, V, WIDTH>,
}

/// A node, shared with all views that contain it. Its entries or children are in the same
/// allocation as the reference count, so a lookup follows one pointer per level.
#[derive(Clone)]
enum Node<K, V, const WIDTH: usize> {
    Leaf(Arc<Leaf<K, V, WIDTH>>),
    Inner(Arc<Inner<K, V, WIDTH>>),
}

/// Before a full node is split, siblings up to this distance are checked for free space. A larger
/// value gives fuller nodes, but moves more entries.
const SIBLING_DISTANCE_MAX: usize = 2;

type Leaf<K, V, const WIDTH: usize> = ArrayVec<(K, V), WIDTH>;

/// An inner node has one separator less than it has children.
#[derive(Clone)]
struct Inner<K, V, const WIDTH: usize> {
    /// Separator `i` is above all keys of child `i`, and at or below all keys of child `i + 1`. A
    /// separator need not be a key that is still in the map.
    separators: ArrayVec<K, WIDTH>,
    children: ArrayVec<Node<K, V, WIDTH>, WIDTH>,
    /// The number of entries in all leaves below.
    len: usize,
    /// The sum of their [`Weight`], if a read has needed it since the last change.
    weight: OnceLock<[u64; 3]>,
}

impl<K: Ord + Clone, V: Clone, const WIDTH: usize> OrderedMap<K, V, WIDTH> {
    pub fn len(&self) -> usize {
        self.root.len()
    }

    /// The number of keys that are less than `key`.
    pub fn rank<Q: Ord + ?Sized>(&self, key: &Q) -> usize
    where
        K: Borrow<Q>,
    {
        let (mut node, mut rank) = (&self.root, 0);
        loop {
            count_visit();
            match node {
                Node::Leaf(entries) => {
                    return rank + find_key(entries, key).unwrap_or_else(|at| at);
                }
                Node::Inner(inner) => {
                    let child_index = inner.child_index_for(key);
                    rank += total_len(&inner.children[..child_index]);
                    node = &inner.children[child_index];
                }
            }
        }
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let mut node = &self.root;
        loop {
            count_visit();
            match node {
                Node::Leaf(entries) => return Some(&entries[find_key(entries, key).ok()?].1),
                Node::Inner(inner) => node = &inner.children[inner.child_index_for(key)],
            }
        }
    }

    /// The entry with the greatest key that is at most `key`. Unlike an iterator, this needs no allocation.
    pub fn last_up_to<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        self.root.last_up_to(key).map(|(key, value)| (key, value))
    }

    /// Returns the value of a key, to change it. This copies the nodes on the path that are shared
    /// with a view.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let mut node = &mut self.root;
        loop {
            match node {
                Node::Leaf(entries) => {
                    let index = find_key(entries, key).ok()?;
                    return Some(&mut unshare(entries)[index].1);
                }
                Node::Inner(inner) => {
                    let child_index = inner.child_index_for(key);
                    node = &mut Inner::edit(inner).children[child_index];
                }
            }
        }
    }

    /// Like [`insert`](OrderedMap::insert), but needs no search if the key is above all others.
    pub fn append(&mut self, key: K, value: V) {
        if let Err((key, value)) = self.root.push_to_last_leaf(key, value) {
            self.insert(key, value);
        }
    }

    /// Sets the value of a key. Returns the previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        if self.root.item_count() == WIDTH {
            let children = ArrayVec::from_iter([mem::take(&mut self.root)]);
            let mut new_root = Inner::new(ArrayVec::new(), children);
            new_root.split(0, &key, true);
            self.root = Node::Inner(Arc::new(new_root));
        }
        self.root.insert(key, value, true)
    }
}

impl<K: Ord + Clone, V: Clone, const WIDTH: usize> Node<K, V, WIDTH> {
    fn last_up_to<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&(K, V)>
    where
        K: Borrow<Q>,
    {
        match self {
            Node::Leaf(entries) => {
                entries[..find_key(entries, key).map_or_else(|at| at, |at| at + 1)].last()
            }
            Node::Inner(inner) => {
                let children = &inner.children[..=inner.child_index_for(key)];
                children.iter().rev().find_map(|it| it.last_up_to(key))
            }
        }
    }

    /// Gives the entry back if the last leaf is full, or has a key that is not less.
    fn push_to_last_leaf(&mut self, key: K, value: V) -> Result<(), (K, V)> {
        match self {
            Node::Leaf(entries) => {
                if entries.is_full() || entries.last().is_none_or(|(last, _)| key <= *last) {
                    return Err((key, value));
                }
                unshare(entries).push((key, value));
            }
            Node::Inner(inner) => {
                let inner = Inner::edit(inner);
                let last = inner.children.last_mut().expect("an inner node has children");
                last.push_to_last_leaf(key, value)?;
                inner.len += 1;
            }
        }
        Ok(())
    }

    /// Inserts into a node that is not full. A full child gets space before the descent, so when a
    /// child has to be split, its parent always has space for one more.
    fn insert(&mut self, key: K, value: V, is_on_right_edge: bool) -> Option<V> {
        match self {
            Node::Leaf(entries) => {
                let entries = unshare(entries);
                match find_key(entries, &key) {
                    Ok(at) => return Some(mem::replace(&mut entries[at].1, value)),
                    Err(at) => entries.insert(at, (key, value)),
                }
                None
            }
            Node::Inner(inner) => {
                let inner = Inner::edit(inner);
                let mut child_index = inner.child_index_for(&key);
                if inner.children[child_index].item_count() == WIDTH {
                    inner.make_space(child_index, &key, is_on_right_edge);
                    child_index = inner.child_index_for(&key);
                }
                let is_on_right_edge = is_on_right_edge && child_index + 1 == inner.children.len();
                let previous = inner.children[child_index].insert(key, value, is_on_right_edge);
                inner.len += usize::from(previous.is_none());
                previous
            }
        }
    }
}

impl<K, V, const WIDTH: usize> Inner<K, V, WIDTH> {
    fn new(separators: ArrayVec<K, WIDTH>, children: ArrayVec<Node<K, V, WIDTH>, WIDTH>) -> Self {
        Inner { len: total_len(&children), separators, children, weight: OnceLock::new() }
    }
}

impl<K: Ord + Clone, V: Clone, const WIDTH: usize> Inner<K, V, WIDTH> {
    /// Every change of an inner node, or of anything below it, begins here.
    fn edit(node: &mut Arc<Self>) -> &mut Self {
        let node = Arc::make_mut(node);
        node.weight.take();
        node
    }

    /// The index of the child that a key belongs to.
    fn child_index_for<Q: Ord + ?Sized>(&self, key: &Q) -> usize
    where
        K: Borrow<Q>,
    {
        match binary_search(&self.separators, |separator| separator.borrow().cmp(key)) {
            Ok(at) => at + 1,
            Err(at) => at,
        }
    }

    /// Makes space for `key` in the full child `child_index`. Afterwards `key` may belong to
    /// another child.
    fn make_space(&mut self, child_index: usize, key: &K, is_on_right_edge: bool) {
        let last_index = self.children.len() - 1;
        for distance in 1..=SIBLING_DISTANCE_MAX {
            // Look for a sibling with free space, and pass that space to the full child by
            // balancing neighbours. For example, if A has 4 free places and B and C are full,
            // balancing A with B and then B with C gives C one free place. Each step halves the
            // space, so the sibling needs 2^distance free places. Less than an eighth of a node is
            // not worth the work.
            let free_space_min = (1 << distance).max(WIDTH / 8);
            let has_space = |node: &Node<K, V, WIDTH>| node.item_count() + free_space_min <= WIDTH;
            if distance <= child_index && has_space(&self.children[child_index - distance]) {
                (child_index - distance..child_index).for_each(|left| self.balance(left));
                return;
            }
            if child_index + distance <= last_index
                && has_space(&self.children[child_index + distance])
            {
                (child_index..child_index + distance).rev().for_each(|left| self.balance(left));
                return;
            }
        }
        self.split(child_index, key, is_on_right_edge && child_index == last_index);
    }

    /// Splits the full child `child_index`, into which `key` is about to be inserted.
    /// `is_on_right_edge` says whether that child is the last node of its level.
    fn split(&mut self, child_index: usize, key: &K, is_on_right_edge: bool) {
        let (separator, right) = match &mut self.children[child_index] {
            Node::Leaf(entries) => {
                let is_after_last = entries.last().is_some_and(|(last, _)| last < key);
                if is_on_right_edge && is_after_last {
                    // Keys probably arrive in ascending order, so a half-empty left leaf would
                    // never fill up again. Keep that leaf full, and start with an empty new one.
                    (key.clone(), Node::default())
                } else {
                    let right: Leaf<_, _, _> = unshare(entries).drain(WIDTH / 2..).collect();
                    (right[0].0.clone(), Node::Leaf(Arc::new(right)))
                }
            }
            Node::Inner(inner) => {
                let inner = Inner::edit(inner);
                let split_index = if is_on_right_edge { WIDTH - 2 } else { WIDTH / 2 };
                let children = inner.children.drain(split_index..).collect();
                let separators = inner.separators.drain(split_index..).collect();
                let separator =
                    inner.separators.pop().expect("there is a separator between any two children");
                let right = Inner::new(separators, children);
                inner.len -= right.len;
                (separator, Node::Inner(Arc::new(right)))
            }
        };
        self.separators.insert(child_index, separator);
        self.children.insert(child_index + 1, right);
    }

    /// Distributes the entries or children evenly between child `left_index` and its right sibling.
    fn balance(&mut self, left_index: usize) {
        let separator = &mut self.separators[left_index];
        let (left, right) = self.children[left_index..].split_at_mut(1);
        match (&mut left[0], &mut right[0]) {
            (Node::Leaf(left), Node::Leaf(right)) => {
                let (left, right) = (unshare(left), unshare(right));
                balance_lists(left, right);
                *separator = right[0].0.clone();
            }
            (Node::Inner(left), Node::Inner(right)) => {
                let (left, right) = (Inner::edit(left), Inner::edit(right));
                balance_lists(&mut left.children, &mut right.children);
                (left.len, right.len) = (total_len(&left.children), total_len(&right.children));
                // Line up the separators of both nodes, with the parent's separator between them.
                // Then divide them to match the new numbers of children.
                let mut separators = mem::take(&mut left.separators).into_iter();
                let mut separators = separators
                    .by_ref()
                    .chain([separator.clone()])
                    .chain(mem::take(&mut right.separators));
                left.separators = separators.by_ref().take(left.children.len() - 1).collect();
                *separator =
                    separators.next().expect("there is a separator between any two children");
                right.separators = separators.collect();
            }
            _ => unreachable!("all leaves have the same depth"),
        }
    }
}

impl<K, V, const WIDTH: usize> Node<K, V, WIDTH> {
    /// The number of entries in this node or below it.
    fn len(&self) -> usize {
        match self {
            Node::Leaf(entries) => entries.len(),
            Node::Inner(inner) => inner.len,
        }
    }

    fn item_count(&self) -> usize {
        match self {
            Node::Leaf(entries) => entries.len(),
            Node::Inner(inner) => inner.children.len(),
        }
    }

    fn first_leaf(&self) -> &[(K, V)] {
        match self {
            Node::Leaf(entries) => entries,
            Node::Inner(inner) => inner.children[0].first_leaf(),
        }
    }
}

fn total_len<K, V, const WIDTH: usize>(nodes: &[Node<K, V, WIDTH>]) -> usize {
    nodes.iter().map(Node::len).sum()
}

#[cfg(test)]
thread_local! {
    /// How many nodes the reads of this thread have visited. Tests pin the cost of a request by it.
    pub(crate) static VISITS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

fn count_visit() {
    #[cfg(test)]
    VISITS.set(VISITS.get() + 1);
}

/// Like `Arc::make_mut`, but copies only the used part of a shared leaf, directly into the new
/// allocation.
fn unshare<T: Clone, const WIDTH: usize>(
    leaf: &mut Arc<ArrayVec<T, WIDTH>>,
) -> &mut ArrayVec<T, WIDTH> {
    if 1 < Arc::strong_count(leaf) {
        let shared = mem::take(leaf);
        let copy = Arc::get_mut(leaf).expect("a new leaf is not shared");
        copy.extend(shared.iter().cloned());
    }
    Arc::get_mut(leaf).expect("only the owner of the map can share its nodes")
}

/// Moves items between two consecutive lists until their lengths differ by at most one.
fn balance_lists<T, const WIDTH: usize>(
    left: &mut ArrayVec<T, WIDTH>,
    right: &mut ArrayVec<T, WIDTH>,
) {
    let half = (left.len() + right.len()) / 2;
    if left.len() < half {
        let missing_count = half - left.len();
        left.extend(right.drain(..missing_count));
    } else {
        let mut new_right: ArrayVec<T, WIDTH> = left.drain(half..).collect();
        new_right.extend(mem::take(right));
        *right = new_right;
    }
}

/// The position of the key among the entries, or the position where it would be inserted.
fn find_key<K: Borrow<Q>, V, Q: Ord + ?Sized>(entries: &[(K, V)], key: &Q) -> Result<usize, usize> {
    binary_search(entries, |(entry_key, _)| entry_key.borrow().cmp(key))
}

/// A binary search that uses conditional branches, for speed: the processor guesses the result of
/// a comparison and already loads the next key. `slice::binary_search_by` is branch-free, so there
/// each load has to wait for the previous comparison.
fn binary_search<T>(items: &[T], compare: impl Fn(&T) -> Ordering) -> Result<usize, usize> {
    let (mut low, mut high) = (0, items.len());
    while low < high {
        let middle = (low + high) / 2;
        match compare(&items[middle]) {
            Ordering::Less => low = middle + 1,
            Ordering::Equal => return Ok(middle),
            Ordering::Greater => high = middle,
        }
    }
    Err(low)
}

impl<K, V, const WIDTH: usize> Default for Node<K, V, WIDTH> {
    fn default() -> Self {
        Node::Leaf(Arc::default())
    }
}

impl<K, V, const WIDTH: usize> Default for OrderedMap<K, V, WIDTH> {
    fn default() -> Self {
        OrderedMap { root: Node::default() }
    }
}

/// Maps with the same entries are equal, even if their nodes differ.
impl<K: Ord + Clone, V: Clone + PartialEq, const WIDTH: usize> PartialEq
    for OrderedMap<K, V, WIDTH>
{
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other.iter())
    }
}

impl<K: Ord + Clone, V: Clone + Eq, const WIDTH: usize> Eq for OrderedMap<K, V, WIDTH> {}

impl<K, V, const WIDTH: usize> fmt::Debug for OrderedMap<K, V, WIDTH>
where
    K: Ord + Clone + fmt::Debug,
    V: Clone + fmt::Debug,
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}
