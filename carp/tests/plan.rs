//! Tests which slots a plan moves, and which changes are refused.

use carp::plan::quotas;
use carp::shard_map::{MEMBERS_MAX, MemberError};
use carp::slots::Contender;
use carp::{
    Change, Epoch, Member, MemberId, MemberState, PlanError, ShardMap, ShardMapError, SlotBits,
};
use serde_json::{Value, json};

fn id(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

fn member(name: &str) -> Member {
    Member::new(id(name), vec![])
}

fn map(names: &[&str]) -> ShardMap {
    let members = names.iter().map(|name| member(name)).collect();
    ShardMap::with_members("kv", SlotBits::new(4).unwrap(), 0, members).unwrap()
}

fn change(map: &mut ShardMap, change: Change) {
    map.apply_plan(&map.plan(change).unwrap()).unwrap();
}

#[test]
fn a_plan_lists_the_slots_that_move() {
    let mut map = map(&["one", "two"]);
    let plan = map.plan(Change::Weight(id("two"), 3)).unwrap();
    let [only] = plan.moves() else { panic!("{:?}", plan.moves()) };
    assert_eq!((&only.from, &only.to, only.slots.len()), (&id("one"), &id("two"), 4));
    assert_eq!((plan.moved_slot_count(), plan.moved_fraction()), (4, 0.25));
    map.apply_plan(&plan).unwrap();
    assert_eq!(map.slot_counts(), [4, 12]);
}

#[test]
fn impossible_changes_are_refused() {
    let mut map = map(&["one", "two"]);
    let error_of = |map: &ShardMap, change| map.plan(change).expect_err("the change was accepted");
    assert_eq!(error_of(&map, Change::Drain(id("six"))), PlanError::UnknownMember(id("six")));
    assert_eq!(error_of(&map, Change::Add(member("two"))), PlanError::AlreadyMember(id("two")));
    assert_eq!(
        error_of(&map, Change::Remove(id("two"))),
        PlanError::StillOwnsSlots { id: id("two"), slots: 8 }
    );
    assert_eq!(
        error_of(&map, Change::Weight(id("two"), 0)),
        PlanError::InvalidMember(MemberError::Weight { id: id("two"), weight: 0 })
    );
    change(&mut map, Change::Drain(id("one")));
    assert_eq!(error_of(&map, Change::Drain(id("two"))), PlanError::NoActiveMember);
}

#[test]
fn setting_a_weight_reactivates_a_drained_member() {
    let mut map = map(&["one", "two"]);
    let before = map.slot_counts();
    change(&mut map, Change::Drain(id("two")));
    assert_eq!((map.members()[1].state, map.slot_counts()), (MemberState::Draining, vec![16, 0]));
    change(&mut map, Change::Weight(id("two"), 1));
    assert_eq!((map.members()[1].state, map.slot_counts()), (MemberState::Active, before));
}

/// Three equal members get 5 of 16 slots each. The one slot that is left over stays with the member
/// that already owns 6.
#[test]
fn no_slot_moves_because_of_a_remainder() {
    let contenders = ["one", "three", "two"].map(|name| Contender::new(name, 1));
    let quotas = |held: [usize; 3]| quotas(SlotBits::new(4).unwrap(), &contenders, &held);
    assert_eq!(quotas([0, 0, 0]), [6, 5, 5]);
    assert_eq!(quotas([5, 5, 6]), [5, 5, 6]);
    assert_eq!(quotas([5, 6, 5]), [5, 6, 5]);
}

/// Removing a drained member leaves every slot with its owner, even though owners are stored as
/// indexes into the member list and the removal shifts those indexes.
#[test]
fn removing_a_member_moves_no_slots() {
    let mut map = map(&["one", "two", "three"]);
    change(&mut map, Change::Drain(id("two")));
    let before = map.clone();
    change(&mut map, Change::Remove(id("two")));
    assert_eq!(before.diff(&map), []);
    assert_eq!(
        map.members().iter().map(|one| one.id.as_str()).collect::<Vec<_>>(),
        ["one", "three"]
    );
}

#[test]
fn the_number_of_members_is_limited() {
    let names: Vec<String> = (0..MEMBERS_MAX).map(|number| format!("m{number}")).collect();
    let full = map(&names.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(full.plan(Change::Add(member("more"))), Err(PlanError::TooManyMembers));
    // 16 slots among 1024 members: the first 16 by name own one each.
    assert_eq!(full.slot_counts().iter().sum::<usize>(), 16);
    assert_eq!(full.slot_counts().into_iter().max(), Some(1));
}

/// A plan is valid for only one epoch of one map: it cannot be applied twice, or after another
/// change.
#[test]
fn a_plan_becomes_stale() {
    let mut ours = map(&["one", "two"]);
    let plan = ours.plan(Change::Weight(id("two"), 3)).unwrap();
    ours.apply_plan(&plan).unwrap();
    let stale = PlanError::Stale { planned: Epoch(1), now: Epoch(2) };
    let before = ours.clone();
    assert_eq!(ours.apply_plan(&plan), Err(stale));
    assert_eq!(ours, before);

    let members = vec![member("one"), member("two")];
    let mut other = ShardMap::with_members("other", SlotBits::new(4).unwrap(), 0, members).unwrap();
    let other_map = PlanError::WrongMapName { planned: "kv".into(), ours: "other".into() };
    assert_eq!(other.apply_plan(&plan), Err(other_map));
}

/// A map parsed from JSON may have an epoch at its maximum value. Planning then fails, and a newer
/// map cannot move a slot whose epoch is at the maximum.
#[test]
fn epochs_never_wrap() {
    let edited = |map: &ShardMap, field: &str, value: Value| {
        let mut text: Value = serde_json::from_str(&map.to_json()).unwrap();
        text[field] = value;
        ShardMap::from_json(text.to_string().as_bytes()).unwrap()
    };
    let first = map(&["one", "two"]);
    let last = edited(&first, "epoch", json!(u64::MAX));
    assert_eq!(last.plan(Change::Drain(id("two"))), Err(PlanError::EpochsExhausted));

    let largest = json!({"min": u32::MAX, "bits": 0, "above_min": ""});
    let mut last = edited(&first, "slot_epochs", largest.clone());
    assert_eq!(last.plan(Change::Drain(id("two"))), Err(PlanError::EpochsExhausted));

    let mut drained = first.clone();
    change(&mut drained, Change::Drain(id("two")));
    let moved = first.diff(&drained)[0].slot;
    let newer = edited(&drained, "slot_epochs", largest);
    assert_eq!(last.replace(newer), Err(ShardMapError::InconsistentSlotEpoch(moved)));
}
