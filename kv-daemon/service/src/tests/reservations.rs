//! Places for members that do not run yet.

use raft_core::membership::{LearnerGoal, MEMBERS_MAX, Member, Membership};
use raft_core::state_machine::StateMachine;
use raft_core::types::NodeId;

use super::snapshot::position_at;
use crate::admin::roster::Roster;
use crate::store::command::Reply;
use crate::store::level::encode_raise;
use crate::store::reservations::ReservationCommand::{self, Cancel, Claim, Move, Reserve};
use crate::store::reservations::ReservationStep::{Invite, Propose};
use crate::store::shared::SharedStore;

fn store_at(level: u32) -> SharedStore {
    let mut store = SharedStore::new();
    store.apply(position_at(1), &encode_raise(level));
    store
}

fn takes_effect(store: &mut SharedStore, command: ReservationCommand) -> bool {
    matches!(store.apply(position_at(2), &command.encode()), Reply::Transaction(it) if it.succeeded)
}

#[test]
fn a_reservation_is_claimed_by_its_node_and_goes_with_it() {
    let member = |address: &str| Member { name: address.into(), address: address.into() };
    let alone = Membership::of_voters([(NodeId(1), member("a:1"))]);
    let [joined, promoted] = [LearnerGoal::Reader, LearnerGoal::Voter].map(|goal| {
        let members = [(NodeId(1), member("a:1")), (NodeId(2), member("b:1"))];
        Membership::new(members.into(), [NodeId(1)].into(), [].into(), [(NodeId(2), goal)].into())
            .unwrap()
    });
    let store = &mut store_at(4);
    assert!(takes_effect(store, Reserve(7, "B:1".into(), true)));
    assert!(matches!(store.reservations().due_steps(&alone)[..], [Invite(7, _)]));
    let holds_back = |membership| store.reservations().holds_back_vote(membership, "b:1");
    assert_eq!([&alone, &joined, &promoted].map(holds_back), [true, true, false]);
    assert_eq!(store.reservations().due_steps(&joined), [Propose(Claim(7, 2))]);
    assert!(takes_effect(store, Claim(7, 2)));
    for late in [Claim(7, 3), Cancel(7, None), Move(7, "c:1".into())] {
        assert!(!takes_effect(store, late));
    }
    assert_eq!(store.reservations().due_steps(&joined), []);
    assert_eq!(store.reservations().pending(&alone).count(), 0);
    assert_eq!(store.reservations().due_steps(&alone), [Propose(Cancel(7, Some(2)))]);
}

#[test]
fn reservations_need_their_level_are_bounded_and_stay_in_their_cluster() {
    let reserve = |id| Reserve(id, format!("a:{id}"), false);
    assert!(!takes_effect(&mut store_at(3), reserve(1)));
    let mut store = store_at(4);
    assert_eq!((0..1000).filter(|id| takes_effect(&mut store, reserve(*id))).count(), MEMBERS_MAX);
    store.raise_revisions(1);
    assert_eq!(store.reservations().get(1), None);
}

#[test]
fn a_late_answer_to_an_invitation_claims_no_place_that_has_changed() {
    let member = Member { name: "a".into(), address: "a:1".into() };
    let alone = Membership::of_voters([(NodeId(1), member)]);
    for (changes, is_accepted) in [
        (vec![], true),
        (vec![Move(7, "c:1".into())], false),
        (vec![Cancel(7, None)], false),
        (vec![Cancel(7, None), Reserve(8, "b:1".into(), true)], false),
    ] {
        let store = &mut store_at(4);
        assert!(takes_effect(store, Reserve(7, "b:1".into(), false)));
        let invited = store.reservations().get(7).unwrap().clone();
        assert!(changes.into_iter().all(|it| takes_effect(store, it)));
        let roster = Roster::new(store.reservations(), alone.clone());
        assert_eq!(roster.accept(7, &invited, NodeId(2)).ok(), is_accepted.then_some(Claim(7, 2)));
    }
}
