//! Tests how evenly a shard map with 3 to 64 members spreads a million keys of each family (naming
//! style, such as counters or URLs), compared with the CARP internet draft. The keys never change,
//! so these numbers are the same on every run.

use std::sync::LazyLock;

use carp::draft::ProxyArray;
use carp::spread::{KeyFamily, Spread};
use carp::{Member, MemberId, ShardMap, SlotBits};

const KEYS: u32 = 1_000_000;

fn names(count: usize) -> Vec<String> {
    (1..=count).map(|number| format!("cluster-{number}")).collect()
}

fn map(count: usize) -> ShardMap {
    let member = |name| Member::new(MemberId::new(name).unwrap(), vec![]);
    let members = names(count).into_iter().map(member).collect();
    ShardMap::with_members("kv", SlotBits::DEFAULT, 0, members).unwrap()
}

/// For each key family, the number of keys in each slot. All maps in this file share these counts.
static KEYS_PER_SLOT: LazyLock<Vec<(KeyFamily, Vec<u64>)>> = LazyLock::new(|| {
    let count = |family: KeyFamily| {
        let mut keys = vec![0; SlotBits::DEFAULT.count()];
        for number in 0..KEYS {
            keys[usize::from(SlotBits::DEFAULT.slot_of(&family.key(number), 0).0)] += 1;
        }
        (family, keys)
    };
    KeyFamily::ALL.into_iter().map(count).collect()
});

fn spread_of_the_map(map: &ShardMap, keys_per_slot: &[u64]) -> Spread {
    let mut keys = vec![0; map.members().len()];
    for (slot, count) in map.slots().all().zip(keys_per_slot) {
        let owner = map.owner(slot).unwrap();
        keys[map.members().iter().position(|one| one.id == owner.id).unwrap()] += count;
    }
    let slots: Vec<u64> = map.slot_counts().into_iter().map(|count| count as u64).collect();
    let by_weight = Spread::of(&keys, &vec![1; keys.len()]).unwrap();
    // Only the placement of keys in slots is random, so the p-value compares each member's keys
    // with its number of slots, not with its weight.
    Spread { p: Spread::of(&keys, &slots).unwrap().p, ..by_weight }
}

#[test]
fn keys_are_spread_evenly_over_members() {
    for (count, limit) in [(3, 1.01), (8, 1.015), (16, 1.02), (64, 1.035)] {
        let map = map(count);
        for (family, keys) in KEYS_PER_SLOT.iter() {
            let spread = spread_of_the_map(&map, keys);
            let what = format!("{} over {count}: {spread:?}", family.name());
            assert!(spread.max_over_expected <= limit, "{what}");
            assert!(1e-4 < spread.p, "{what}");
        }
    }
}

#[test]
fn keys_are_spread_evenly_over_slots() {
    for (family, keys) in KEYS_PER_SLOT.iter() {
        let spread = Spread::of(keys, &vec![1; keys.len()]).unwrap();
        assert!(1e-4 < spread.p && spread.p < 1.0 - 1e-4, "{}: {spread:?}", family.name());
    }
}

/// With 8 or 64 members, the excess load of the busiest member is at most a tenth of the excess
/// under the draft's routing. Each scheme is measured with its worst key family.
#[test]
fn the_draft_spreads_the_same_keys_ten_times_worse() {
    for count in [8, 64] {
        let names = names(count);
        let members: Vec<(&str, u32)> = names.iter().map(|name| (name.as_str(), 1)).collect();
        let (draft, map) = (ProxyArray::new(&members).unwrap(), map(count));
        let (mut map_excess, mut draft_excess) = (0.0f64, 0.0f64);
        for (family, per_slot) in KEYS_PER_SLOT.iter() {
            let mut keys = vec![0; count];
            for number in 0..KEYS {
                let owner = draft.owner(&family.key(number));
                let place = draft.members().iter().position(|one| std::ptr::eq(one, owner));
                keys[place.unwrap()] += 1;
            }
            let spread = Spread::of(&keys, &vec![1; count]).unwrap();
            draft_excess = draft_excess.max(spread.max_over_expected - 1.0);
            map_excess = map_excess.max(spread_of_the_map(&map, per_slot).max_over_expected - 1.0);
        }
        assert!(10.0 * map_excess <= draft_excess, "over {count}: {map_excess}, {draft_excess}");
    }
}
