//! Properties of routing and planning that hold for all shard maps and changes.

use std::collections::{BTreeMap, BTreeSet};

use carp::{Change, Member, MemberId, MemberState, PlanError, Router, ShardMap, Slot, SlotBits};
use proptest::prelude::*;

fn id(number: usize) -> MemberId {
    MemberId::new(format!("cluster-{number}")).unwrap()
}

fn member(number: usize, weight: u32) -> Member {
    Member { weight, ..Member::new(id(number), vec![format!("http://10.0.0.{number}:7001")]) }
}

fn new_map(bits: u8, seed: u64, weights: &[u32]) -> ShardMap {
    let members = weights.iter().enumerate().map(|(at, weight)| member(at, *weight)).collect();
    ShardMap::with_members("kv", SlotBits::new(bits).unwrap(), seed, members).unwrap()
}

fn owners(map: &ShardMap) -> Vec<&MemberId> {
    map.slots().all().map(|slot| &map.owner(slot).unwrap().id).collect()
}

fn weight() -> impl Strategy<Value = u32> {
    prop_oneof![4 => 1..5u32, 1 => 1..1000u32, 1 => 1..=carp::slots::WEIGHT_MAX]
}

fn weights() -> impl Strategy<Value = Vec<u32>> {
    proptest::collection::vec(weight(), 1..8)
}

/// A random change. The `usize` selects the member. Some changes are refused.
#[derive(Clone, Copy, Debug)]
enum AnyChange {
    Add(u32),
    Drain(usize),
    Remove(usize),
    Weight(usize, u32),
}

fn any_change() -> impl Strategy<Value = AnyChange> {
    prop_oneof![
        weight().prop_map(AnyChange::Add),
        any::<usize>().prop_map(AnyChange::Drain),
        any::<usize>().prop_map(AnyChange::Remove),
        (any::<usize>(), weight()).prop_map(|(at, weight)| AnyChange::Weight(at, weight)),
    ]
}

fn change(map: &ShardMap, number: usize, any_change: AnyChange) -> Change {
    let pick = |at: usize| map.members()[at % map.members().len()].id.clone();
    match any_change {
        AnyChange::Add(weight) => Change::Add(member(100 + number, weight)),
        AnyChange::Drain(at) => Change::Drain(pick(at)),
        AnyChange::Remove(at) => Change::Remove(pick(at)),
        AnyChange::Weight(at, weight) => Change::Weight(pick(at), weight),
    }
}

/// Each member's number of slots differs from its exact share by less than one, and is 0 if its
/// weight is 0. Members of the same weight differ by at most one slot.
fn check_quotas(map: &ShardMap) -> Result<(), TestCaseError> {
    let total: f64 = map.members().iter().map(|one| f64::from(one.effective_weight())).sum();
    for (member, count) in map.members().iter().zip(map.slot_counts()) {
        let expected = map.slots().count() as f64 * f64::from(member.effective_weight()) / total;
        prop_assert!(
            (count as f64 - expected).abs() < 1.0 + 1e-6,
            "{} has {count} slots, expected {expected}",
            member.id
        );
        prop_assert!(0 < member.effective_weight() || count == 0);
    }
    let counts_with_weight = |weight: u32| {
        let members = map.members().iter().zip(map.slot_counts());
        members.filter(move |(one, _)| one.effective_weight() == weight).map(|(_, count)| count)
    };
    for member in map.members() {
        let largest = counts_with_weight(member.effective_weight()).max().unwrap();
        let smallest = counts_with_weight(member.effective_weight()).min().unwrap();
        prop_assert!(largest - smallest <= 1);
    }
    Ok(())
}

proptest! {
    /// After any sequence of changes, every key has an active owner. Every plan moves as few slots
    /// as possible: only from members that own fewer slots afterwards to members that own more.
    #[test]
    fn every_change_meets_the_quotas_with_the_fewest_moves(
        bits in 1..=10u8,
        seed: u64,
        weights in weights(),
        changes in proptest::collection::vec(any_change(), 1..12),
        keys in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..20), 1..20),
    ) {
        let mut map = new_map(bits, seed, &weights);
        check_quotas(&map)?;
        for (number, any_change) in changes.into_iter().enumerate() {
            let before = map.clone();
            let change = change(&map, number, any_change);
            let plan = match map.plan(change.clone()) {
                Ok(plan) => plan,
                Err(error) => {
                    let is_expected = matches!(
                        error,
                        PlanError::NoActiveMember | PlanError::StillOwnsSlots { .. }
                    );
                    prop_assert!(is_expected, "{change:?}: {error}");
                    continue;
                }
            };
            map.apply_plan(&plan).unwrap();
            prop_assert_eq!(map.epoch().0, before.epoch().0 + 1);
            check_quotas(&map)?;

            // The plan lists exactly the slots that move, and no plan could move fewer.
            let moved = before.diff(&map);
            prop_assert_eq!(plan.moved_slot_count(), moved.len());
            let counts = |map: &ShardMap| -> BTreeMap<MemberId, usize> {
                let ids = map.members().iter().map(|one| one.id.clone());
                ids.zip(map.slot_counts()).collect()
            };
            let (old_counts, new_counts) = (counts(&before), counts(&map));
            let count = |of: &BTreeMap<MemberId, usize>, id| of.get(id).copied().unwrap_or(0);
            let excess = before.members().iter().map(|one| {
                count(&old_counts, &one.id).saturating_sub(count(&new_counts, &one.id))
            });
            prop_assert_eq!(moved.len(), excess.sum::<usize>());
            for one in plan.moves() {
                prop_assert!(count(&new_counts, &one.from) < count(&old_counts, &one.from));
                prop_assert!(count(&old_counts, &one.to) < count(&new_counts, &one.to));
            }
            let slots: BTreeSet<Slot> = moved.iter().map(|one| one.slot).collect();
            for slot in map.slots().all() {
                let change = u32::from(slots.contains(&slot));
                let epochs = (before.slot_epoch(slot).unwrap(), map.slot_epoch(slot).unwrap());
                prop_assert_eq!(epochs.0 + change, epochs.1);
            }

            for key in &keys {
                let route = map.route(key);
                prop_assert_eq!(route.member.state, MemberState::Active);
                prop_assert_eq!(route.slot, before.route(key).slot, "the slot of a key has changed");
            }
            // A plan is valid only for the epoch it was made for.
            prop_assert_eq!(
                map.apply_plan(&plan),
                Err(PlanError::Stale { planned: before.epoch(), now: map.epoch() })
            );

            // A copy can always be replaced by the next map, never by the previous one.
            let mut copy = before.clone();
            prop_assert_eq!(copy.replace(map.clone()), Ok(true));
            prop_assert_eq!(copy.replace(map.clone()), Ok(false));
            prop_assert!(copy.replace(before).is_err());
            prop_assert_eq!(&copy, &map);
        }
    }

    /// Adding a member to a new map, then draining and removing that member, changes only the
    /// epochs. The test skips one exception: through rounding, the addition can raise another
    /// member's quota (number of slots) by one. Example: of 512 slots, members of weight 436 and 3
    /// own 509 and 3. When a member of weight 1 joins, they own 507 and 4.
    #[test]
    fn add_then_drain_gives_the_same_owners(
        bits in 4..=12u8,
        weights in weights(),
        newcomer_weight in weight(),
    ) {
        let before = new_map(bits, 0, &weights);
        let mut map = before.clone();
        let steps = [Change::Add(member(100, newcomer_weight)), Change::Drain(id(100)), Change::Remove(id(100))];
        for (at, change) in steps.into_iter().enumerate() {
            let plan = map.plan(change).unwrap();
            prop_assume!(at != 0 || plan.moves().iter().all(|it| it.to == id(100)));
            map.apply_plan(&plan).unwrap();
        }
        prop_assert_eq!(owners(&before), owners(&map));
        prop_assert_eq!(before.members(), map.members());
    }

    /// The owners in a new map do not depend on the order in which members are listed.
    #[test]
    fn owners_do_not_depend_on_the_order_of_members(
        bits in 1..=10u8,
        members in Just((0..6).map(|at| member(at, 1 + at as u32 / 2)).collect::<Vec<_>>()).prop_shuffle(),
    ) {
        let bits = SlotBits::new(bits).unwrap();
        let mut sorted = members.clone();
        sorted.sort_by(|a, b| a.id.cmp(&b.id));
        let shuffled = ShardMap::with_members("kv", bits, 0, members).unwrap();
        let sorted = ShardMap::with_members("kv", bits, 0, sorted).unwrap();
        prop_assert_eq!(owners(&shuffled), owners(&sorted));
    }

    /// Writing a map as JSON and reading it gives the same map, and the router sends each key to
    /// the owner in the map.
    #[test]
    fn json_and_router_agree_with_the_map(
        bits in 1..=16u8,
        seed: u64,
        weights in weights(),
        newcomer_weight in weight(),
        keys in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..20), 1..20),
    ) {
        let mut map = new_map(bits, seed, &weights);
        for change in [Change::Add(member(100, newcomer_weight)), Change::Drain(id(0))] {
            let text = map.to_json();
            prop_assert_eq!(ShardMap::from_json(text.as_bytes()), Ok(map.clone()));
            let router = Router::new(ShardMap::from_json(text.as_bytes()).unwrap());
            for key in &keys {
                let (target, route) = (router.route(key), map.route(key));
                prop_assert_eq!(target.owner, &route.member.id);
                prop_assert_eq!(target.urls, &route.member.urls);
                prop_assert_eq!((target.slot, target.slot_epoch), (route.slot, route.slot_epoch));
            }
            map.apply_plan(&map.plan(change).unwrap()).unwrap();
        }
        prop_assert_eq!(ShardMap::from_json(map.to_json().as_bytes()), Ok(map));
    }
}
