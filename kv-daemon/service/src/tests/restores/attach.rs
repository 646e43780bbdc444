//! What the log of `b` does with promises and new terms, and whom `kv carp attach` waits for.

use std::ops::ControlFlow;
use std::time::Duration;

use carp::internal::{Participant, SlotCopy, begin_term};
use carp::{Epoch, MemberState};
use kv_api::failure::Failure;
use kv_api::json::upgrade::LEVEL_FLOOR;
use raft_core::internal::Deadlines;
use raft_core::types::Time;
use serde_json::json;

use super::*;
use crate::rights::Principal;
use crate::sharding::attach::{Address, Attach, Attached, Heard, Input, Operator, Step, Wish};
use crate::sharding::serving::Serving;
use crate::sharding::steps::{Absence, ClientAccess};
use crate::store::command::Reply;
use crate::store::level::{MEMBER_ID_LEVEL, encode_raise};
use crate::store::map_order::{MapOrder, Promise, Role};
use crate::store::order_check::check_order;
use crate::store::ownership::SetMap;
use crate::store::place::Seat;
use crate::tests::snapshot::{collect_pieces, restore};

/// The cluster ids are the first bytes of the names.
pub(super) fn id_of(cluster: &str) -> u64 {
    cluster.as_bytes()[0].into()
}

pub(super) fn member(own: &str, map: &ShardMap, level: u32) -> SharedStore {
    let mut store = SharedStore::new();
    store.apply(position_at(1), &encode_raise(level));
    let with_ids = edited(map, |it| {
        ["a", "b", "c"].into_iter().for_each(|n| it.set_cluster_id(&name(n), id_of(n)))
    });
    store.apply(position_at(2), &set_map_command(own, &with_ids));
    store
}

fn takes(store: &SharedStore, order: &MapOrder) -> bool {
    let cluster = store.ownership().unwrap().cluster().clone();
    let command = SetMap { cluster, map_json: order.encode() }.encode();
    matches!(store.clone().apply(position_at(3), &command), Reply::MapSet { .. })
}

fn promise(term: u64, stays: bool) -> MapOrder {
    MapOrder::Promise(Promise { term: Epoch(term), cluster_id: id_of("b"), stays })
}

fn map_of_term(term: u64, role: Role) -> MapOrder {
    let participants = ["a", "b", "c"].map(|it| Participant {
        name: name(it),
        cluster_id: id_of(it),
        urls: Vec::new(),
        stays: true,
        copy: SlotCopy::Of(
            Ownership::clone(&cluster(it, &first_map()).ownership().unwrap()).into(),
        ),
    });
    let new = begin_term(&first_map(), &participants, (Epoch(term), term as u32)).unwrap();
    MapOrder::Take(new.map.into(), None, role)
}

#[test]
fn a_promise_is_made_once_and_keeps_out_earlier_terms_and_moves() {
    let store = member("b", &first_map(), MEMBER_ID_LEVEL);
    assert!(takes(&store, &promise(20, true)) && !takes(&store, &promise(20, true)));
    assert!(!takes(&store, &MapOrder::follow(&paced(&first_map(), 1), None)));
    assert!(!takes(&store, &map_of_term(10, Role::Unchanged)) && !store.view().may_move_slots());
    assert!(takes(&store, &map_of_term(20, Role::Unchanged)) && store.view().may_move_slots());
}

#[test]
fn only_the_map_that_it_has_promised_attaches_a_cluster() {
    let store = member("b", &first_map(), MEMBER_ID_LEVEL);
    assert!(takes(&store, &MapOrder::Resign(Epoch(2))));
    assert!(!takes(&store, &promise(10, true)) && !takes(&store, &map_of_term(10, Role::Newcomer)));
    assert!(
        takes(&store, &promise(20, false)) && !takes(&store, &map_of_term(20, Role::Unchanged))
    );
    let mut copy = SharedStore::new();
    restore(&mut copy, &collect_pieces(store.snapshot())).unwrap();
    assert_eq!((copy.view().place().promised, copy.view().place().seat), (Epoch(20), Seat::Lost));
    assert!(takes(&store, &map_of_term(20, Role::Newcomer)));

    // Late copies of either order change nothing.
    takes(&store, &MapOrder::Resign(Epoch(2)));
    assert_eq!(store.view().place().seat, Seat::Taken);
    takes(&store, &MapOrder::Resign(Epoch(30)));
    assert!(!takes(&store, &map_of_term(20, Role::Newcomer)));
}

#[test]
fn below_the_level_a_store_applies_orders_as_the_last_release_does() {
    let store = member("b", &first_map(), LEVEL_FLOOR);
    assert_eq!(*store.ownership().unwrap().shard_map(), first_map());
    assert!(!takes(&store, &promise(20, false)) && !takes(&store, &MapOrder::Resign(Epoch(2))));
    assert!(takes(&store, &map_of_term(20, Role::Candidate)));
    assert!(!store.ownership().unwrap().shard_map().to_json().contains("term"));
    assert_eq!(store.view().place(), Default::default());
}

#[test]
fn an_order_for_another_raft_cluster_is_not_proposed() {
    let store = member("b", &first_map(), MEMBER_ID_LEVEL).view();
    for order in [promise(20, true), map_of_term(20, Role::Unchanged)] {
        assert_eq!(check_order(&store, (&name("b"), id_of("b")), &order), Ok(()));
        assert_refused(check_order(&store, (&name("b"), 1), &order), "this Raft cluster");
    }
    let forgotten = MapOrder::follow(&without("b"), None);
    assert_refused(check_order(&store, (&name("b"), id_of("b")), &forgotten), "this Raft cluster");
}

#[test]
fn a_file_brings_neither_ids_nor_a_term() {
    let MapOrder::Take(map, ..) = map_of_term(20, Role::Unchanged) else { unreachable!() };
    let read = ShardMap::create_from_json(map.to_json().as_bytes()).unwrap();
    assert_eq!(read, (*map.clone()).without_ids());
    let first = edited(&read, |it| carp::internal::count_as_one_change(it, Epoch(0))).to_json();
    assert_eq!(map.update_from_json(first.as_bytes()).as_ref(), Ok(&*map));
    assert_eq!(
        first_map().update_from_json(map.to_json().as_bytes()).map(|it| it.term()),
        Ok(Epoch(0))
    );
}

/// Forgets `c` at `b`. Before `wakes_at`, `c` is slow. After that it is `heard`, or else answers like the others.
fn forget_c(
    map: &ShardMap,
    (wakes_at, heard): (Time, Option<Heard>),
    deadline: Time,
) -> Result<(Attached, Time), Failure> {
    let stores = ["a", "b", "c"].map(|it| (it, member(it, map, MEMBER_ID_LEVEL)));
    let store_at = |address: &Address| {
        let wanted = if let Address::At(name, _) = address { name.as_str() } else { "b" };
        stores.iter().find(|it| it.0 == wanted).unwrap()
    };
    let wish = Wish { forgotten: vec![name("c")], accepts_data_loss: true, ..Wish::default() };
    let (user, deadlines, started_at) =
        (Principal::Trusted, Deadlines::default(), (ms(0), Duration::ZERO));
    let mut attach =
        Attach::new(wish, Operator { user, deadlines, started_at, deadline, random_bits: 1 });
    let (mut at, mut input) = (ms(0), Input::Done(Vec::new()));
    loop {
        input = match attach.step(at, input) {
            ControlFlow::Break(result) => return Ok((result?, at)),
            ControlFlow::Continue(Step::Ask(addresses, _)) => {
                let answer = |(name, store): &(&str, SharedStore)| match (*name, &heard) {
                    ("c", _) if at < wakes_at => Heard::Absent(Absence::Slow(String::new())),
                    ("c", Some(heard)) => heard.clone(),
                    _ => {
                        let holdings = Serving::default().holdings(at, &store.view(), id_of(name));
                        Heard::Holdings(holdings.into(), Some(ClientAccess::Open))
                    }
                };
                Input::Heard(addresses.iter().map(store_at).map(answer).collect())
            }
            ControlFlow::Continue(Step::Order(orders, _)) => {
                for (address, _, order) in &orders {
                    assert!(takes(
                        &store_at(address).1,
                        &MapOrder::decode(order, MEMBER_ID_LEVEL).unwrap()
                    ));
                }
                Input::Done(vec![Ok(()); orders.len()])
            }
            ControlFlow::Continue(Step::Wait(pause)) => {
                at = at + pause;
                Input::Done(Vec::new())
            }
            ControlFlow::Continue(step) => panic!("{step:?}"),
        };
    }
}

fn down() -> Option<Heard> {
    Some(Heard::Absent(Absence::Down(String::new())))
}

#[test]
fn a_member_is_forgotten_only_after_the_time_for_an_election() {
    let forget = |c, deadline| forget_c(&first_map(), c, ms(deadline));
    assert_eq!(forget((ms(0), down()), 5000).unwrap().1, ms(0));
    assert_refused(forget((ms(1900), None), 5000), "still answers");
    assert_eq!(forget((ms(999_000), None), 5000).unwrap().1, ms(2000));
    assert_refused(forget((ms(999_000), None), 1000), "longer timeout");
    assert_refused(forget((ms(0), Some(Heard::OlderRelease)), 5000), "earlier release");
}

#[test]
fn forgetting_ends_a_drain_only_if_nobody_else_could_take_the_slots() {
    let drain = |map: &ShardMap, cluster| {
        edited(map, |it| {
            it.start_plan(&it.plan(carp::Change::Drain(name(cluster))).unwrap()).unwrap()
        })
    };
    let state_of_a =
        |map| forget_c(map, (ms(0), down()), ms(5000)).unwrap().0.map.coordinator().state;
    let map = drain(&first_map(), "a");
    let both = drain(&map, "b");
    assert_eq!([&map, &both].map(state_of_a), [MemberState::Draining, MemberState::Active]);
}

/// `own` with records of its moves. The slot of `a` is the one that moves.
fn participant(own: &str, stays: bool, moves: &[(&str, Value)]) -> Participant {
    let mut json: Value =
        serde_json::from_str(&cluster(own, &first_map()).ownership().unwrap().to_json()).unwrap();
    moves.iter().for_each(|(field, value)| json["moves"][field] = value.clone());
    let copy = SlotCopy::Of(Ownership::from_json(json.to_string().as_bytes()).unwrap().into());
    Participant { name: name(own), cluster_id: id_of(own), urls: Vec::new(), stays, copy }
}

#[test]
fn a_complete_import_loses_to_whoever_may_have_later_writes() {
    let slot = slot_of("a");
    let import = json!({"id": {"from": "a", "to": "b", "number": 1}, "slots": [slot], "received": [[slot, 1]]});
    let b = |stays| participant("b", stays, &[("import", import.clone())]);
    let a = |stays, number, state: Value| {
        participant(
            "a",
            stays,
            &[("exports", json!({"b": {"number": number, "slots": [], "state": state}}))],
        )
    };
    let c =
        |stays| participant("c", stays, &[("unpublished", json!({slot.0.to_string(): ["c", 2]}))]);
    let cancelled = json!({"Cancelled": "FrozenTooLong"});
    for (participants, owner) in [
        (vec![b(true)], "b"),
        (vec![b(true), a(false, 1, json!("Exporting"))], "b"),
        (vec![b(false), a(false, 1, json!("Exporting"))], "b"),
        (vec![b(true), a(true, 1, json!("Frozen"))], "a"),
        (vec![b(true), a(false, 1, cancelled.clone())], "a"),
        (vec![b(false), a(false, 2, json!("Exporting"))], "a"),
        (vec![b(true), c(true)], "c"),
        (vec![b(true), c(false)], "c"),
    ] {
        let term = begin_term(&first_map(), &participants, (Epoch(20), 0)).unwrap();
        assert_eq!(
            term.map.owner(slot).unwrap().id,
            name(owner),
            "{:?}",
            participants.last().map(|it| (&it.name, it.stays))
        );
        assert!(!term.lost_slots.contains(&slot) && !term.is_disputed);
    }
    let both = [participant("a", true, &[]), c(true)];
    assert!(begin_term(&first_map(), &both, (Epoch(20), 0)).unwrap().is_disputed);
}

#[test]
fn a_source_says_nothing_about_a_move_of_an_earlier_term() {
    let store = member("b", &first_map(), MEMBER_ID_LEVEL);
    assert!(takes(&store, &map_of_term(20, Role::Unchanged)));
    let mut own = Ownership::clone(&store.ownership().unwrap());
    for (number, is_known) in [(21, true), (20, false)] {
        let id = carp::moves::MoveId { from: name("b"), to: name("a"), number };
        own.release(&id, 1);
        assert_eq!(own.export_state(&id).is_some(), is_known);
    }
}
