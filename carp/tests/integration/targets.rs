//! Tests how a shard map plans moves, and how it records their results.
//!
//! A slot is a group of keys. Its *owner* is the member that serves it now, and its *target* is the
//! member to which it should move. A member *publishes* a slot that it has received: it records
//! itself in the map as the slot's new owner.
//! The *epoch* is the version of the map, and a *slot epoch* rises with each new owner of a slot.

use carp::{Change, ClusterName, Epoch, Member, Pace, PlanError, ShardMap, ShardMapError};
use carp::{Slot, SlotBits};
use serde_json::{Value, json};

fn to_cluster_name(name: &str) -> ClusterName {
    ClusterName::new(name).unwrap()
}

/// `a` and `b` own 8 slots each. Half of all slots are to move to `c`, but none has moved yet.
fn map_while_adding_c() -> ShardMap {
    let [a, b, c] = ["a", "b", "c"].map(|name| Member::new(to_cluster_name(name), Vec::new()));
    let mut map = ShardMap::with_members("kv", SlotBits::new(4).unwrap(), 0, vec![a, b]).unwrap();
    map.start_plan(&map.plan(Change::Add(Member { weight: 2, ..c })).unwrap()).unwrap();
    map
}

/// Returns the epoch and three counts: the slots of each member, the slots that still have to move,
/// and the slots that the plan moves in total.
fn progress(map: &ShardMap) -> (Epoch, Vec<usize>, usize, usize) {
    (map.epoch(), map.slot_counts(), map.slots_to_move(), map.slots_planned())
}

#[test]
fn a_plan_changes_no_owner_and_cancelling_it_keeps_what_has_moved() {
    let mut map = map_while_adding_c();
    assert_eq!(progress(&map), (Epoch(2), vec![8, 8, 0], 8, 8));
    let stale_plan = map.plan(Change::Drain(to_cluster_name("a"))).unwrap();
    map.record_gained_slots(&to_cluster_name("c"), &[(map.moves()[0].slots[0], 2)]);
    assert_eq!(progress(&map), (Epoch(3), vec![7, 8, 1], 7, 8));
    assert_eq!(
        map.start_plan(&stale_plan),
        Err(PlanError::Stale { planned: Epoch(2), current: Epoch(3) })
    );
    // The second call must change nothing.
    for _ in 0..2 {
        map.cancel_moves();
        assert_eq!(progress(&map), (Epoch(4), vec![7, 8, 1], 0, 0));
    }
}

#[test]
fn record_gained_slots_ignores_old_slot_epochs_unknown_members_and_unknown_slots() {
    let mut map = map_while_adding_c();
    let slot = map.moves()[0].slots[0];
    assert!(map.record_gained_slots(&to_cluster_name("c"), &[(slot, 3)]));
    let before = map.clone();
    for (name, slot_and_epoch) in
        [("c", (slot, 3)), ("b", (slot, 2)), ("x", (slot, 4)), ("b", (Slot(16), 4))]
    {
        assert!(!map.record_gained_slots(&to_cluster_name(name), &[slot_and_epoch]));
        assert_eq!(map, before);
    }
}

#[test]
fn a_slot_that_is_published_after_its_move_was_cancelled_moves_back() {
    let mut map = map_while_adding_c();
    let slot = map.moves()[0].slots[0];
    map.cancel_moves();
    map.record_gained_slots(&to_cluster_name("c"), &[(slot, 2)]);
    let return_move = &map.moves()[0];
    assert_eq!(
        (&return_move.from, &return_move.to, &return_move.slots),
        (&to_cluster_name("c"), &to_cluster_name("a"), &vec![slot])
    );
}

/// `forget_member` removes a member that is permanently lost. The slot epochs of its slots jump
/// from 1 to 3. They skip 2 because the lost member may already have handed a slot over with slot
/// epoch 2, without the map showing that yet.
#[test]
fn the_slots_of_a_forgotten_member_go_to_their_targets_and_skip_a_slot_epoch() {
    let (before, mut map) = (map_while_adding_c(), map_while_adding_c());
    assert_eq!(
        map.forget_member(&to_cluster_name("x")),
        Err(PlanError::UnknownMember(to_cluster_name("x")))
    );
    map.forget_member(&to_cluster_name("a")).unwrap();
    assert_eq!(before.clone().replace(map.clone()), Ok(true));
    assert_eq!(map.coordinator().id, to_cluster_name("b"));
    for slot in &before.moves()[0].slots {
        assert_eq!(
            (&map.owner(*slot).unwrap().id, map.slot_epoch(*slot)),
            (&to_cluster_name("c"), Some(3))
        );
    }
    assert_eq!(before.diff(&map).len(), 8, "only the 8 slots of a should change owner");
    map.forget_member(&to_cluster_name("c")).unwrap();
    assert_eq!(map.forget_member(&to_cluster_name("b")), Err(PlanError::NoActiveMember));
}

/// Removing the target of a move could lose keys. Suppose that `c` already serves a slot from `a`,
/// but has not published the slot yet, so the map shows `c` without slots. If `c` were removed now,
/// `a` would conclude that `c` is gone forever, and would drop its old copy of the slot's keys. No
/// member of the map would then have those keys.
#[test]
fn the_target_of_a_move_cannot_be_removed_from_the_map() {
    let map = map_while_adding_c();
    let expected_error = PlanError::StillOwnsSlots { id: to_cluster_name("c"), slot_count: 8 };
    assert_eq!(map.plan(Change::Remove(to_cluster_name("c"))), Err(expected_error));
    let json_without_c = br#"{"carp":2,"name":"kv","epoch":3,"members":[{"id":"a"},{"id":"b"}]}"#;
    assert_eq!(
        map.update_from_json(json_without_c),
        Err(ShardMapError::OwnerMissing(to_cluster_name("c")))
    );
}

#[test]
fn an_update_from_json_changes_targets_but_not_owners() {
    let (map, mut wanted_map) = (map_while_adding_c(), map_while_adding_c());
    wanted_map.apply_plan_at_once(&map.plan(Change::Drain(to_cluster_name("a"))).unwrap()).unwrap();
    let updated = map.update_from_json(wanted_map.to_json().as_bytes()).unwrap();
    assert_eq!(updated.diff(&map), []);
    assert!(map.slot_bits().all_slots().all(|slot| updated.target(slot) == wanted_map.owner(slot)));
    assert_eq!(map.update_from_json(map.to_json().as_bytes()), Ok(map));
}

#[test]
fn targets_and_pace_are_part_of_the_json_and_are_checked() {
    let mut map = map_while_adding_c();
    // The second call must not raise the epoch again.
    for _ in 0..2 {
        map.set_pace(Pace { limit_bytes_per_s: 5, paused: true });
        assert_eq!(map.epoch(), Epoch(3));
    }
    let error_for_targets = |targets: String| {
        let mut json: Value = serde_json::from_str(&map.to_json()).unwrap();
        json["slot_targets"] = json!(targets);
        ShardMap::from_json(json.to_string().as_bytes()).unwrap_err()
    };
    assert_eq!(error_for_targets("*".into()), ShardMapError::InvalidBase64("slot_targets"));
    assert_eq!(
        error_for_targets("AAA=".into()),
        ShardMapError::WrongTableLength { expected: 32, found: 2 }
    );
    // "Aw" in base64 makes member 3 the target of slot 0, but the members are numbered 0 to 2.
    let unknown_owner = ShardMapError::UnknownOwner { slot: Slot(0), member_index: 3 };
    assert_eq!(error_for_targets(format!("Aw{}=", "A".repeat(41))), unknown_owner);
    assert_eq!(ShardMap::from_json(map.to_json().as_bytes()), Ok(map));
}

#[test]
fn a_pinned_slot_stays_until_its_member_drains() {
    let (mut map, b) = (map_while_adding_c(), to_cluster_name("b"));
    let slot = map.slot(b"{big}");
    map.pin(b"{big}/1", &b).unwrap();
    let epoch = map.epoch();
    map.pin(b"{big}/2", &b).unwrap();
    assert_eq!((map.epoch(), map.pinned_slots()), (epoch, vec![slot]));
    assert_eq!(ShardMap::from_json(map.to_json().as_bytes()).as_ref(), Ok(&map));

    map.apply_plan_at_once(&map.plan(Change::Weight(to_cluster_name("a"), 1000)).unwrap()).unwrap();
    map.forget_member(&to_cluster_name("c")).unwrap();
    assert_eq!((&map.owner(slot).unwrap().id, map.slot_counts()[1]), (&b, 1));

    map.start_plan(&map.plan(Change::Drain(b.clone())).unwrap()).unwrap();
    assert_eq!((map.pinned_slots(), map.target(slot).unwrap().id.as_str()), (vec![], "a"));
    assert_eq!(map.pin(b"{big}", &b), Err(PlanError::NoActiveMember));
}
