//! The steps of a node of `b` that the simulator does not take, since its clusters have one machine each.

use std::time::Duration;

use carp::Epoch;
use kv_api::store_id::StoreId;

use super::*;
use crate::call::readiness::{Purpose, Readiness};
use crate::sharding::serving::{Event, Input, Node, Record, Serving, State, Step};
use crate::store::level::{MEMBER_ID_LEVEL, encode_raise};

const LEADER: Node = Node { is_leader: true, cluster_id: 1 };

fn started(record: Record, is_new: bool) -> Serving {
    let mut serving = Serving::new(None, false);
    serving.on(Event::Started { record, is_new, is_alone: false });
    serving
}

fn urls(hosts: &[&str]) -> Vec<String> {
    hosts.iter().map(|it| format!("http://{it}:1")).collect()
}

/// Takes steps while the other clusters are down, until one is to wait or `ends` accepts it.
fn run(serving: &mut Serving, store: &Store, node: Node, ends: impl Fn(&Step) -> bool) -> Step {
    let mut input = Input::Done(true);
    loop {
        input = match serving.step(ms(0), store, node, input) {
            step @ Step::Wait(_) => return step,
            step if ends(&step) => return step,
            Step::Survey(members) => Input::Surveyed(vec![silent(); members.len()]),
            step => Input::Done(!matches!(step, Step::FindTwin(_))),
        };
    }
}

fn settle(serving: &mut Serving, store: &Store) -> State {
    run(serving, store, LEADER, |_| false);
    serving.verdict().state
}

/// `b` at the level of ids, with this one in its map.
fn with_id(map: &ShardMap, id: u64) -> Store {
    let mut store = SharedStore::new();
    store.apply(position_at(1), &encode_raise(MEMBER_ID_LEVEL));
    let map = edited(map, |it| it.set_cluster_id(&name("b"), id));
    store.apply(position_at(2), &set_map_command("b", &map));
    store.view()
}

#[test]
fn only_a_leader_follows_the_nodes() {
    let (mut serving, store) =
        (started(Record::default(), true), cluster("b", &first_map()).view());
    for host in ["b", "new"] {
        serving.on(Event::Members(urls(&[host])));
    }
    let step = Step::FollowNodes { listed: urls(&["b"]), urls: urls(&["new"]) };
    let mut follows = |is_leader| {
        run(&mut serving, &store, Node { is_leader, ..LEADER }, |it| *it == step) == step
    };
    assert_eq!([false, true, false, true].map(&mut follows), [false, true, false, false]);
}

#[test]
fn a_map_is_awaited_while_others_ask_and_for_good_once_a_store_has() {
    let (mut serving, store) = (started(Record::default(), true), Store::default());
    assert_eq!(settle(&mut serving, &store), State::Unsharded);
    serving.on(Event::Asked(name("b"), ms(0)));
    let has_problem = |at| serving.problem(ms(at), Duration::from_secs(5)).is_some();
    assert_eq!([0, 5000].map(has_problem), [false, true]);
    for (at, is_awaited) in [(10_000, true), (10_001, false)] {
        serving.step(ms(at), &store, LEADER, Input::Done(true));
        assert_eq!(serving.verdict().awaits_map_as.is_some(), is_awaited);
    }
    serving.on(Event::AskedAsMember(name("b")));
    let record = Record { lost_map_as: Some(name("b")), ..Record::default() };
    assert_eq!(serving.step(ms(99_000), &store, LEADER, Input::Done(true)), Step::Record(record));
    assert_eq!(settle(&mut serving, &cluster("b", &first_map()).view()), State::Member);
    assert!(serving.verdict().is_plain());
}

#[test]
fn a_store_with_another_name_or_its_own_data_is_no_lost_member() {
    for (own_name, is_new, is_alone, is_lost) in [
        (Some("b"), false, false, true),
        (None, true, false, true),
        (Some("c"), true, false, false),
        (None, false, false, false),
        (Some("b"), true, true, false),
    ] {
        let mut serving = Serving::new(own_name.map(name), false);
        serving.on(Event::Started { record: Record::default(), is_new, is_alone });
        // A directory that is not new may still find its map in its log.
        serving.on(Event::AskedEarly(name("b")));
        assert_eq!(serving.verdict().state == State::NotTheMember, is_lost && is_new);
        serving.on(Event::AskedAsMember(name("b")));
        assert_eq!(
            serving.verdict().state == State::NotTheMember,
            is_lost,
            "{own_name:?} {is_new} {is_alone}"
        );
    }
}

#[test]
fn a_restarted_node_asks_again_if_its_log_has_a_later_map() {
    let old = cluster("b", &map_of(&["b"])).view();
    for (store, asks) in
        [(old.clone(), false), (cluster("b", &paced(&first_map(), 1)).view(), true)]
    {
        let mut serving = started(Record::default(), false);
        run(&mut serving, &old, LEADER, |it| *it == Step::CatchUp);
        let readiness = Readiness { serving: serving.verdict(), ..Readiness::default() };
        assert_eq!(readiness.verdict(Some(&store), Purpose::Keys).is_err(), asks);
        let step = serving.step(ms(0), &store, LEADER, Input::Done(true));
        assert_eq!((matches!(step, Step::Survey(_)), serving.verdict().is_plain()), (asks, !asks));
        assert_eq!(settle(&mut serving, &store), State::Member);
        assert!(serving.verdict().is_plain());
    }
}

#[test]
fn what_did_not_serve_without_ids_does_not_begin_to_until_it_has_one() {
    let unchecked = Record { has_unchecked_slots: true, ..Record::default() };
    let replaced = |epoch| Record { replaced_at: Some(Epoch(epoch)), ..Record::default() };
    for (record, store, state) in [
        (&unchecked, restored("b", &first_map()).view(), State::NotTheMember),
        (&unchecked, cluster("b", &first_map()).view(), State::Member),
        (&unchecked, Store::default(), State::Unsharded),
        (&replaced(0), cluster("b", &first_map()).view(), State::NotTheMember),
        (&replaced(1), with_id(&first_map(), 1), State::Member),
        (&replaced(2), with_id(&first_map(), 1), State::NotTheMember),
    ] {
        assert_eq!(settle(&mut started(record.clone(), false), &store), state, "{record:?}");
    }
}

#[test]
fn a_newer_map_ousts_by_its_id_or_else_by_its_urls() {
    let at = |hosts| edited(&first_map(), |it| it.set_urls(&name("b"), urls(hosts)).unwrap());
    let with = |id, map: ShardMap| edited(&map, |it| it.set_cluster_id(&name("b"), id));
    for (newer, state) in [
        (at(&["other"]), State::NotTheMember),
        (at(&["other", "b"]), State::Member),
        (at(&["node"]), State::Member),
        (with(1, at(&["other"])), State::Member),
        (with(2, paced(&first_map(), 1)), State::NotTheMember),
        (without("b"), State::NotTheMember),
        (with(2, first_map()), State::Member),
    ] {
        let (mut serving, store) =
            (started(Record::default(), true), cluster("b", &first_map()).view());
        serving.on(Event::Members(urls(&["node"])));
        serving.on(Event::Saw(newer.clone().into()));
        assert_eq!(serving.verdict().state, State::Restarted);
        assert_eq!(settle(&mut serving, &store), state, "{:?}", newer.member(&name("b")));
    }
}

#[test]
fn a_restarted_node_resigns_only_for_a_map_of_its_own_store() {
    for (store_id, resigns) in [(1, true), (2, false)] {
        let (mut serving, mut store) =
            (started(Record::default(), false), with_id(&first_map(), 1));
        store.store_id = Some(StoreId::new(1));
        run(&mut serving, &store, LEADER, |it| matches!(it, Step::Survey(_)));
        let a = Finding { store_id: Some(StoreId::new(store_id)), ..reporting("a", &without("b")) };
        assert_eq!(
            serving.step(ms(0), &store, LEADER, Input::Surveyed(vec![a, silent()])),
            Step::CatchUp
        );
        let step = run(&mut serving, &store, LEADER, |it| matches!(it, Step::Resign(_)));
        assert_eq!(step == Step::Resign(Epoch(2)), resigns);
    }
}

#[test]
fn a_node_beside_its_twin_neither_speaks_nor_serves() {
    let (mut serving, store) = (started(Record::default(), false), with_id(&first_map(), 1));
    serving.on(Event::Moved);
    assert!(serving.verdict().check_speaking(&store).is_err());
    assert_eq!(
        serving.step(ms(0), &store, LEADER, Input::Done(true)),
        Step::FindTwin(urls(&["b"]))
    );
    assert_eq!(settle(&mut serving, &store), State::NotTheMember);
    assert!(serving.problem(ms(0), Duration::ZERO).unwrap().contains("copy of the directory"));
}

/// Regression: a node that joined later had no such file, and served the keys of the backup.
#[test]
fn the_other_nodes_learn_that_restored_data_has_never_served() {
    let store = restored("b", &first_map()).view();
    let mut old = started(Record { has_unchecked_slots: true, ..Record::default() }, false);
    settle(&mut old, &store);
    let mut new = started(Record::default(), true);
    new.on(Event::PeerIsReplaced(old.replaced_at().expect("it tells its peers")));
    assert_eq!(settle(&mut new, &store), State::NotTheMember);
}
