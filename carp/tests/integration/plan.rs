//! Tests which slots a plan moves, and which changes are refused. A shard map divides all keys into
//! slots (16 in these tests) and gives each slot to one member. A plan lists the slots that must
//! move to carry out a change of the members.

use carp::plan::quotas;
use carp::shard_map::{MEMBERS_MAX, MemberError};
use carp::slots::Contender;
use carp::{
    Change, ClusterName, Epoch, Member, MemberState, PlanError, ShardMap, ShardMapError, SlotBits,
};
use serde_json::{Value, json};

fn id(name: &str) -> ClusterName {
    ClusterName::new(name).unwrap()
}

fn member(name: &str) -> Member {
    Member::new(id(name), vec![])
}

fn map_of(names: &[&str]) -> ShardMap {
    let members = names.iter().map(|name| member(name)).collect();
    ShardMap::with_members("kv", SlotBits::new(4).unwrap(), 0, members).unwrap()
}

fn apply_change(map: &mut ShardMap, change: Change) {
    map.apply_plan_at_once(&map.plan(change).unwrap()).unwrap();
}

#[test]
fn a_plan_lists_the_slots_that_move() {
    let mut map = map_of(&["one", "two"]);
    let plan = map.plan(Change::Weight(id("two"), 3)).unwrap();
    let [only_move] = plan.moves() else { panic!("{:?}", plan.moves()) };
    assert_eq!(
        (&only_move.from, &only_move.to, only_move.slots.len()),
        (&id("one"), &id("two"), 4)
    );
    assert_eq!((plan.moved_slot_count(), plan.moved_fraction()), (4, 0.25));
    map.apply_plan_at_once(&plan).unwrap();
    assert_eq!(map.slot_counts(), [4, 12]);
}

#[test]
fn impossible_changes_are_refused() {
    let mut map = map_of(&["one", "two"]);
    let error_of = |map: &ShardMap, change| map.plan(change).expect_err("the change was accepted");
    assert_eq!(error_of(&map, Change::Drain(id("six"))), PlanError::UnknownMember(id("six")));
    assert_eq!(error_of(&map, Change::Add(member("two"))), PlanError::AlreadyMember(id("two")));
    assert_eq!(
        error_of(&map, Change::Remove(id("two"))),
        PlanError::StillOwnsSlots { id: id("two"), slot_count: 8 }
    );
    assert_eq!(
        error_of(&map, Change::Weight(id("two"), 0)),
        PlanError::InvalidMember(MemberError::Weight { id: id("two"), weight: 0 })
    );
    apply_change(&mut map, Change::Drain(id("one")));
    assert_eq!(error_of(&map, Change::Drain(id("two"))), PlanError::NoActiveMember);
}

#[test]
fn setting_a_weight_reactivates_a_drained_member() {
    let mut map = map_of(&["one", "two"]);
    let before = map.slot_counts();
    apply_change(&mut map, Change::Drain(id("two")));
    assert_eq!((map.members()[1].state, map.slot_counts()), (MemberState::Draining, vec![16, 0]));
    apply_change(&mut map, Change::Weight(id("two"), 1));
    assert_eq!((map.members()[1].state, map.slot_counts()), (MemberState::Active, before));
}

/// A quota is the number of slots that a member should own. Three equal members get 5 of 16 slots
/// each. The one slot that is left over stays with the member that already owns 6. If no member
/// owns slots yet, the first member gets the leftover slot.
#[test]
fn a_leftover_slot_stays_with_its_owner() {
    let contenders = ["one", "three", "two"].map(|name| Contender::new(name, 1));
    let quotas =
        |owned_counts: [usize; 3]| quotas(SlotBits::new(4).unwrap(), &contenders, &owned_counts);
    assert_eq!(quotas([0, 0, 0]), [6, 5, 5]);
    assert_eq!(quotas([5, 5, 6]), [5, 5, 6]);
    assert_eq!(quotas([5, 6, 5]), [5, 6, 5]);
}

/// Removing a drained member leaves every slot with its owner, even though owners are stored as
/// indexes into the member list and the removal shifts those indexes.
#[test]
fn removing_a_member_moves_no_slots() {
    let mut map = map_of(&["one", "two", "three"]);
    apply_change(&mut map, Change::Drain(id("two")));
    let before = map.clone();
    apply_change(&mut map, Change::Remove(id("two")));
    assert_eq!(before.diff(&map), []);
    assert_eq!(
        map.members().iter().map(|member| member.id.as_str()).collect::<Vec<_>>(),
        ["one", "three"]
    );
}

#[test]
fn the_number_of_members_is_limited() {
    let names: Vec<String> = (0..MEMBERS_MAX).map(|number| format!("m{number}")).collect();
    let full = map_of(&names.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(full.plan(Change::Add(member("more"))), Err(PlanError::TooManyMembers));
    // 16 slots among 1024 members: the first 16 by name own one each.
    assert_eq!(full.slot_counts().iter().sum::<usize>(), 16);
    assert_eq!(full.slot_counts().into_iter().max(), Some(1));
}

/// A plan is valid for only one epoch (version) of one map: it cannot be applied twice, or after
/// another change.
#[test]
fn a_plan_becomes_stale() {
    let mut kv_map = map_of(&["one", "two"]);
    let plan = kv_map.plan(Change::Weight(id("two"), 3)).unwrap();
    kv_map.apply_plan_at_once(&plan).unwrap();
    let stale_error = PlanError::Stale { planned: Epoch(1), current: Epoch(2) };
    let before = kv_map.clone();
    assert_eq!(kv_map.apply_plan_at_once(&plan), Err(stale_error));
    assert_eq!(kv_map, before);

    let members = vec![member("one"), member("two")];
    let mut other = ShardMap::with_members("other", SlotBits::new(4).unwrap(), 0, members).unwrap();
    let wrong_name_error = PlanError::WrongMapName { planned: "kv".into(), actual: "other".into() };
    assert_eq!(other.apply_plan_at_once(&plan), Err(wrong_name_error));
}

/// Moving a slot must increase two epochs (version numbers): the map's and the slot's. So planning
/// a move fails if either epoch is already at its maximum, which is possible in a map parsed from
/// JSON. For the same reason, `replace` refuses a newer map that moves a slot whose epoch is at the
/// maximum.
#[test]
fn epochs_never_wrap() {
    let with_field = |map: &ShardMap, field: &str, value: Value| {
        let mut map_json: Value = serde_json::from_str(&map.to_json()).unwrap();
        map_json[field] = value;
        ShardMap::from_json(map_json.to_string().as_bytes()).unwrap()
    };
    let original = map_of(&["one", "two"]);
    let at_max_epoch = with_field(&original, "epoch", json!(u64::MAX));
    assert_eq!(at_max_epoch.plan(Change::Drain(id("two"))), Err(PlanError::EpochsExhausted));

    let max_slot_epochs = json!({"min": u32::MAX, "bits": 0, "above_min": ""});
    let mut at_max_slot_epochs = with_field(&original, "slot_epochs", max_slot_epochs.clone());
    assert_eq!(at_max_slot_epochs.plan(Change::Drain(id("two"))), Err(PlanError::EpochsExhausted));

    let mut drained = original.clone();
    apply_change(&mut drained, Change::Drain(id("two")));
    let moved_slot = original.diff(&drained)[0].slot;
    let newer = with_field(&drained, "slot_epochs", max_slot_epochs);
    assert_eq!(
        at_max_slot_epochs.replace(newer),
        Err(ShardMapError::InconsistentSlotEpoch(moved_slot))
    );
}
