//! Tests how a shard map plans moves, and how it records their results.

use carp::{Change, Epoch, Member, MemberId, Pace, PlanError, ShardMap, ShardMapError};
use carp::{Slot, SlotBits};
use serde_json::{Value, json};

fn id(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

/// `a` and `b` own 8 slots each, and a started plan gives half of all slots to `c`.
fn growing_map() -> ShardMap {
    let [a, b, c] = ["a", "b", "c"].map(|name| Member::new(id(name), Vec::new()));
    let mut map = ShardMap::with_members("kv", SlotBits::new(4).unwrap(), 0, vec![a, b]).unwrap();
    map.start_plan(&map.plan(Change::Add(Member { weight: 2, ..c })).unwrap()).unwrap();
    map
}

/// The epoch, the slots of each member, the slots that still have to move, and the slots that the
/// plan moves in total.
fn progress(map: &ShardMap) -> (Epoch, Vec<usize>, usize, usize) {
    (map.epoch(), map.slot_counts(), map.slots_left(), map.slots_planned())
}

#[test]
fn a_plan_changes_no_owner_and_cancelling_it_keeps_what_has_moved() {
    let mut map = growing_map();
    assert_eq!(progress(&map), (Epoch(2), vec![8, 8, 0], 8, 8));
    let stale = map.plan(Change::Drain(id("a"))).unwrap();
    map.publish(&id("c"), &[(map.moves()[0].slots[0], 2)]);
    assert_eq!(progress(&map), (Epoch(3), vec![7, 8, 1], 7, 8));
    assert_eq!(map.start_plan(&stale), Err(PlanError::Stale { planned: Epoch(2), now: Epoch(3) }));
    for _ in 0..2 {
        map.cancel_moves();
        assert_eq!(progress(&map), (Epoch(4), vec![7, 8, 1], 0, 0));
    }
}

#[test]
fn only_a_later_slot_epoch_of_a_member_is_published() {
    let mut map = growing_map();
    let slot = map.moves()[0].slots[0];
    assert!(map.publish(&id("c"), &[(slot, 3)]));
    let before = map.clone();
    for (name, gained) in
        [("c", (slot, 3)), ("b", (slot, 2)), ("x", (slot, 4)), ("b", (Slot(16), 4))]
    {
        assert!(!map.publish(&id(name), &[gained]));
        assert_eq!(map, before);
    }
}

#[test]
fn a_slot_that_is_published_after_its_move_was_cancelled_moves_back() {
    let mut map = growing_map();
    let slot = map.moves()[0].slots[0];
    map.cancel_moves();
    map.publish(&id("c"), &[(slot, 2)]);
    let back = &map.moves()[0];
    assert_eq!((&back.from, &back.to, &back.slots), (&id("c"), &id("a"), &vec![slot]));
}

#[test]
fn the_slots_of_a_forgotten_member_go_to_their_targets_and_skip_a_slot_epoch() {
    let (before, mut map) = (growing_map(), growing_map());
    assert_eq!(map.forget(&id("x")), Err(PlanError::UnknownMember(id("x"))));
    map.forget(&id("a")).unwrap();
    assert_eq!(before.clone().replace(map.clone()), Ok(true));
    assert_eq!(map.coordinator().id, id("b"));
    for slot in &before.moves()[0].slots {
        assert_eq!((&map.owner(*slot).unwrap().id, map.slot_epoch(*slot)), (&id("c"), Some(3)));
    }
    assert_eq!(before.diff(&map).len(), 8, "only the 8 slots of a should change owner");
    map.forget(&id("c")).unwrap();
    assert_eq!(map.forget(&id("b")), Err(PlanError::NoActiveMember));
}

/// The target of a move may already serve slots that are not published yet. If the target were
/// removed from the map, the previous owner would treat the target as lost, and drop its own copy
/// of the keys.
#[test]
fn the_target_of_a_move_cannot_be_removed_from_the_map() {
    let map = growing_map();
    let still_owns = PlanError::StillOwnsSlots { id: id("c"), slots: 8 };
    assert_eq!(map.plan(Change::Remove(id("c"))), Err(still_owns));
    let without_c = br#"{"carp":2,"name":"kv","epoch":3,"members":[{"id":"a"},{"id":"b"}]}"#;
    assert_eq!(map.update_from_json(without_c), Err(ShardMapError::OwnerMissing(id("c"))));
}

#[test]
fn a_text_with_other_owners_sets_only_the_targets() {
    let (map, mut wanted) = (growing_map(), growing_map());
    wanted.apply_plan(&map.plan(Change::Drain(id("a"))).unwrap()).unwrap();
    let updated = map.update_from_json(wanted.to_json().as_bytes()).unwrap();
    assert_eq!(updated.diff(&map), []);
    assert!(map.slots().all().all(|slot| updated.target(slot) == wanted.owner(slot)));
    assert_eq!(map.update_from_json(map.to_json().as_bytes()), Ok(map));
}

#[test]
fn targets_and_pace_are_part_of_the_json_and_are_checked() {
    let mut map = growing_map();
    for _ in 0..2 {
        map.set_pace(Pace { limit_bytes_per_s: 5, paused: true });
        assert_eq!(map.epoch(), Epoch(3));
    }
    let with_targets = |targets: String| {
        let mut json: Value = serde_json::from_str(&map.to_json()).unwrap();
        json["slot_targets"] = json!(targets);
        ShardMap::from_json(json.to_string().as_bytes()).unwrap_err()
    };
    assert_eq!(with_targets("*".into()), ShardMapError::Base64("slot_targets"));
    assert_eq!(with_targets("AAA=".into()), ShardMapError::WrongLength { expected: 32, found: 2 });
    let unknown = ShardMapError::UnknownOwner { slot: Slot(0), member: 3 };
    assert_eq!(with_targets(format!("Aw{}=", "A".repeat(41))), unknown);
    assert_eq!(ShardMap::from_json(map.to_json().as_bytes()), Ok(map));
}
