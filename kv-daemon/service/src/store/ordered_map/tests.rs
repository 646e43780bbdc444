//! Compares the map with the standard `BTreeMap`, checks that views (clones) do not change, and
//! measures how full the nodes are.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use proptest::collection::vec;
use proptest::prelude::*;

use super::remove::width_min;
use super::{Builder, Node, OrderedMap, VISITS, Weight};

/// A map with at most 8 entries or children per node, so that even a few keys make a deep tree.
type NarrowMap = OrderedMap<u16, u32, 8>;

impl Weight for (u16, u32) {
    fn weight(&self) -> [u64; 3] {
        [self.1.into(); 3]
    }
}

#[derive(Clone, Debug)]
enum Step {
    Insert(u16, u32),
    ChangeInPlace(u16, u32),
    Remove(u16),
    /// Removes consecutive keys, which empties whole nodes.
    RemoveConsecutive(u16, u16),
    RemoveBelow(u16),
    AppendConsecutive(u16),
    TakeView,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let key = 0..400_u16;
    let step = prop_oneof![
        6 => (key.clone(), any::<u32>()).prop_map(|(key, value)| Step::Insert(key, value)),
        1 => (key.clone(), any::<u32>()).prop_map(|(key, value)| Step::ChangeInPlace(key, value)),
        3 => key.clone().prop_map(Step::Remove),
        1 => key.clone().prop_map(Step::RemoveBelow),
        1 => (key, 0..60_u16).prop_map(|(key, count)| Step::RemoveConsecutive(key, count)),
        1 => (0..60_u16).prop_map(Step::AppendConsecutive),
        1 => Just(Step::TakeView),
    ];
    vec(step, 0..300)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::tests::case_count(256)))]

    /// After any operations, the map equals a `BTreeMap` given the same operations, each view
    /// equals the map at the time the view was taken, and the rules in `mod.rs` hold.
    #[test]
    fn the_map_equals_the_standard_one_and_views_do_not_change(steps in steps()) {
        let (mut tree, mut model) = (NarrowMap::default(), BTreeMap::new());
        let mut views = Vec::new();
        for step in steps {
            match step {
                Step::Insert(key, value) => {
                    prop_assert_eq!(tree.insert(key, value), model.insert(key, value));
                }
                Step::ChangeInPlace(key, value) => {
                    let (actual, expected) = (tree.get_mut(&key), model.get_mut(&key));
                    prop_assert_eq!(&actual, &expected);
                    if let (Some(actual), Some(expected)) = (actual, expected) {
                        (*actual, *expected) = (value, value);
                    }
                }
                Step::Remove(key) => prop_assert_eq!(tree.remove(&key), model.remove(&key)),
                Step::RemoveConsecutive(from, count) => for key in from..from + count {
                    prop_assert_eq!(tree.remove(&key), model.remove(&key));
                },
                Step::RemoveBelow(end) => {
                    let mut visited = Vec::new();
                    tree.remove_first_while(|key, _| {
                        visited.push(*key);
                        *key < end
                    });
                    let count = model.range(..end).count();
                    prop_assert!(visited.iter().eq(model.keys().take(count + 1)));
                    model = model.split_off(&end);
                }
                Step::AppendConsecutive(count) => {
                    let last = model.last_key_value().map_or(0, |(last, _)| *last);
                    for key in (last..last.saturating_add(count)).map(|key| key + 1) {
                        tree.append(key, 1);
                        model.insert(key, 1);
                    }
                }
                Step::TakeView => views.push((tree.clone(), model.clone())),
            }
            check_invariants(&tree);
            prop_assert_eq!(tree.len(), model.len());
            let weight: u64 = model.values().map(|it| u64::from(*it)).sum();
            prop_assert_eq!(tree.weight_before::<u16>(None), [weight; 3]);
            prop_assert_eq!(tree.first(), model.first_key_value());
        }
        for (view, old) in &views {
            let keys = BTreeSet::from_iter(old.keys().chain(model.keys()));
            let expected = keys.into_iter().map(|key| (key, old.get(key), model.get(key)));
            prop_assert!(tree.differences(view, u32::eq).eq(expected.filter(|it| it.1 != it.2)));
        }
        views.push((tree, model));
        for (view, model) in views {
            prop_assert!(view.iter().eq(&model), "{view:?} should be {model:?}");
            for key in 0..400 {
                prop_assert_eq!(view.get(&key), model.get(&key));
                prop_assert_eq!(view.last_up_to(&key), model.range(..=key).next_back());
                prop_assert_eq!(view.rank(&key), model.range(..key).count());
                let weight: u64 = model.range(..key).map(|it| u64::from(*it.1)).sum();
                prop_assert_eq!(view.weight_before(Some(&key)), [weight; 3]);
            }
        }
    }

    /// Ranges equal those of a `BTreeMap`, whether or not the start key exists.
    #[test]
    fn ranges_equal_those_of_the_standard_map(keys in vec(0..200_u16, 0..120), from in 0..200_u16) {
        let (mut tree, mut model) = (NarrowMap::default(), BTreeMap::new());
        for key in keys {
            // `append` is meant for ascending keys, but must also handle these unsorted ones.
            tree.append(key, u32::from(key));
            model.insert(key, u32::from(key));
        }
        for bound in [Bound::Unbounded, Bound::Included(&from), Bound::Excluded(&from)] {
            prop_assert!(tree.range(bound).eq(model.range((bound.cloned(), Bound::Unbounded))));
            let below = model.range((Bound::Unbounded, bound.cloned()));
            prop_assert!(tree.reverse_range(bound).eq(below.rev()));
        }
    }

    /// A map from [`Builder`] equals one whose entries were inserted, and can be changed in the
    /// same way.
    #[test]
    fn a_built_map_equals_an_inserted_one(count in 0..1500_u16, keys_to_remove in vec(0..1500_u16, 0..200)) {
        let (mut built, mut inserted) = (build_map::<8>(count), NarrowMap::default());
        (0..count).for_each(|key| _ = inserted.insert(key, u32::from(key)));
        check_invariants(&built);
        prop_assert_eq!(&built, &inserted);
        for key in keys_to_remove {
            prop_assert_eq!(built.remove(&key), inserted.remove(&key));
            check_invariants(&built);
        }
        prop_assert_eq!(&built, &inserted);
    }
}

#[test]
fn ascending_keys_fill_the_leaves() {
    let mut tree = OrderedMap::<u16, u32>::default();
    (0..10_000).for_each(|key| _ = tree.insert(key, 0));
    assert!(0.99 < fill_ratio(&tree), "{}", fill_ratio(&tree));
}

/// "Nearly in order" is the pattern of many clients that together write ascending keys.
#[test]
fn keys_in_any_other_order_leave_leaves_about_four_fifths_full() {
    type Order = fn(u16) -> u16;
    let orders: [(&str, Order); 3] = [
        ("descending", |number| 9_999 - number),
        ("nearly in order", |number| number ^ 0xa5),
        ("random", |number| (u32::from(number) * 7919 % 10_007) as u16),
    ];
    for (name, key_at) in orders {
        let mut tree = OrderedMap::<u16, u32>::default();
        (0..10_000).for_each(|number| _ = tree.insert(key_at(number), 0));
        check_invariants(&tree);
        assert!(0.8 < fill_ratio(&tree), "{name}: {}", fill_ratio(&tree));
    }
}

#[test]
fn a_sum_after_a_change_visits_only_the_children_along_two_paths() {
    let mut tree = build_map::<8>(32_768);
    tree.weight_before::<u16>(None);
    tree.insert(7, 0);
    VISITS.set(0);
    assert_eq!(tree.weight_before(Some(&30_000))[0], 29_999 * 30_000 / 2 - 7);
    assert!(VISITS.get() <= 2 * 4 * 8, "{}", VISITS.get());
}

#[test]
fn a_built_map_has_full_leaves() {
    assert!(0.99 < fill_ratio(&build_map::<32>(10_000)));
}

/// Removing all keys merges nodes until one empty leaf is left.
#[test]
fn removing_all_keys_leaves_one_empty_leaf() {
    let orders: [fn(u16) -> u16; 3] = [|key| key, |key| 4999 - key, |key| key * 3 % 5000];
    for order in orders {
        let mut tree = build_map::<6>(5000);
        for key in (0..5000).map(order) {
            assert_eq!(tree.remove(&key), Some(u32::from(key)));
            assert_eq!(tree.remove(&key), None);
        }
        check_invariants(&tree);
        assert_eq!((tree.len(), tree.iter().next(), leaves(&tree).len()), (0, None, 1));
    }
}

/// Changing one key must not copy the whole map, even if a view shares its nodes.
#[test]
fn a_change_copies_only_the_path_to_the_changed_entry() {
    let mut tree = build_map::<32>(10_000);
    let view = tree.clone();
    tree.remove(&60_000);
    assert!(
        leaves(&tree) == leaves(&view) && unshared_leaf_count(&tree, &view) == 0,
        "removing an absent key must copy nothing"
    );
    *tree.get_mut(&5000).expect("one of the keys") = 7;
    assert_eq!(unshared_leaf_count(&tree, &view), 1);
    assert_eq!((tree.get(&5000), view.get(&5000)), (Some(&7), Some(&5000)));
}

fn build_map<const WIDTH: usize>(count: u16) -> OrderedMap<u16, u32, WIDTH> {
    let mut builder = Builder::new();
    (0..count).for_each(|key| builder.push(key, u32::from(key)));
    builder.finish()
}

/// The number of entries, relative to the capacity of the leaves.
fn fill_ratio<const WIDTH: usize>(tree: &OrderedMap<u16, u32, WIDTH>) -> f64 {
    tree.len() as f64 / (leaves(tree).len() * WIDTH) as f64
}

/// The number of leaves that the two maps do not share. Both must have equally many leaves.
fn unshared_leaf_count<const WIDTH: usize>(
    one: &OrderedMap<u16, u32, WIDTH>,
    other: &OrderedMap<u16, u32, WIDTH>,
) -> usize {
    let pairs = leaves(one).into_iter().zip(leaves(other));
    pairs.filter(|(one, other)| one.as_ptr() != other.as_ptr()).count()
}

fn leaves<const WIDTH: usize>(tree: &OrderedMap<u16, u32, WIDTH>) -> Vec<&[(u16, u32)]> {
    let mut leaves = Vec::new();
    walk(&tree.root, &mut |node| {
        if let Node::Leaf(entries) = node {
            leaves.push(&entries[..]);
        }
    });
    leaves
}

fn walk<'a, const WIDTH: usize>(
    node: &'a Node<u16, u32, WIDTH>,
    visit: &mut impl FnMut(&'a Node<u16, u32, WIDTH>),
) {
    visit(node);
    if let Node::Inner(inner) = node {
        inner.children.iter().for_each(|child| walk(child, visit));
    }
}

/// Checks the rules that are listed in `mod.rs`.
fn check_invariants<const WIDTH: usize>(tree: &OrderedMap<u16, u32, WIDTH>) {
    check_node::<WIDTH>(&tree.root, (None, None), true, true);
    assert!(tree.keys().is_sorted_by(|a, b| a < b), "keys must be in strictly ascending order");
    assert_eq!(tree.iter().count(), tree.len());
}

/// Checks the subtree of `node`, whose keys must be in `low..high`. Returns the depth of its
/// leaves.
fn check_node<const WIDTH: usize>(
    node: &Node<u16, u32, WIDTH>,
    (low, high): (Option<u16>, Option<u16>),
    is_root: bool,
    is_on_right_edge: bool,
) -> usize {
    let may_be_sparse = is_root || is_on_right_edge;
    match node {
        Node::Leaf(entries) => {
            assert!(entries.len() <= WIDTH && (may_be_sparse || width_min(WIDTH) <= entries.len()));
            assert!(is_root || !entries.is_empty(), "a leaf other than the root is empty");
            let is_within_bounds =
                |key| low.is_none_or(|low| low <= key) && high.is_none_or(|it| key < it);
            assert!(
                entries.iter().all(|(key, _)| is_within_bounds(*key)),
                "keys must lie between the separators around their leaf"
            );
            0
        }
        Node::Inner(inner) => {
            let width = inner.children.len();
            assert!((2..=WIDTH).contains(&width) && (may_be_sparse || width_min(WIDTH) <= width));
            assert_eq!(inner.separators.len(), width - 1);
            assert_eq!(inner.len, inner.children.iter().map(Node::len).sum::<usize>());
            let separator_at = |at: usize| inner.separators.get(at).copied();
            let check_child = |(at, child): (usize, &Node<u16, u32, WIDTH>)| {
                let low = at.checked_sub(1).and_then(separator_at).or(low);
                let is_on_right_edge = is_on_right_edge && at + 1 == width;
                check_node::<WIDTH>(
                    child,
                    (low, separator_at(at).or(high)),
                    false,
                    is_on_right_edge,
                )
            };
            let mut depths = inner.children.iter().enumerate().map(check_child);
            let first_depth = depths.next().expect("two or more children");
            assert!(
                depths.all(|depth| depth == first_depth),
                "all leaves must have the same depth"
            );
            first_depth + 1
        }
    }
}
