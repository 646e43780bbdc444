//! The steps of a node of `b` that the simulator does not take, since its clusters have one machine each.

use std::collections::BTreeSet;
use std::time::Duration;

use carp::Epoch;

use super::*;
use crate::internal::serving::{Event, Input, Node, Record, Serving, Sight, State, Step};
use crate::internal::sharding::{MapFile, StoreId};
use crate::internal::{Purpose, Readiness, Unready};
use crate::sharding::own_urls::Target;

const LEADER: Node = Node { is_leader: true };

fn new_node() -> Serving {
    let mut serving = Serving::new(None, None);
    let record = Record { has_unchecked_slots: true, ..Record::default() };
    serving.on(Event::Started { record, is_new: true, is_alone: false });
    serving
}

/// Takes steps while the other clusters are down, until one is to wait or `ends` accepts it.
fn run(
    serving: &mut Serving,
    store: &Store,
    (node, target): (Node, Target),
    ends: impl Fn(&Step) -> bool,
) -> Step {
    let mut input = Input::Done(true);
    loop {
        input = match serving.step(ms(0), store, node, input) {
            step @ Step::Wait(_) => return step,
            step if ends(&step) => return step,
            Step::Survey(members) => Input::Surveyed(vec![silent(); members.len()]),
            Step::Look(_) => Input::Seen(Sight { targets: vec![target], ..Sight::default() }),
            step => Input::Done(step != Step::AskPeers),
        };
    }
}

fn settle(serving: &mut Serving, store: &Store, target: Target) -> State {
    run(serving, store, (LEADER, target), |_| false);
    serving.verdict().state
}

#[test]
fn a_serving_peer_ends_the_wait_once_that_is_recorded() {
    let (mut serving, store) = (new_node(), restored("b", &first_map()).view());
    run(&mut serving, &store, (LEADER, Target::Node), |it| *it == Step::AskPeers);
    let mut step = |at, has_succeeded| {
        (serving.step(ms(at), &store, LEADER, Input::Done(has_succeeded)), serving.verdict().state)
    };
    assert_eq!(step(0, true), (Step::CatchUp, State::Checking));
    assert_eq!(step(0, true), (Step::Record(Record::default()), State::Checking));
    assert_eq!(step(0, false), (Step::Wait(Some(Duration::from_millis(200))), State::Checking));
    assert_eq!(step(200, true).0, Step::Record(Record::default()));
    assert_eq!(step(200, true).1, State::Member);
    assert!(serving.verdict().is_plain());
}

#[test]
fn a_copy_stays_one_although_its_map_lists_no_other_cluster() {
    let (mut serving, store) = (new_node(), restored("b", &map_of(&["b"])).view());
    assert_eq!(
        settle(&mut serving, &store, Target::Rival),
        State::Unattached { has_met_original: true }
    );
    assert!(serving.verdict().serves_as_copy());
}

#[test]
fn a_copy_tries_the_urls_of_the_map_for_each_new_connection() {
    let (mut serving, store) = (new_node(), restored("b", &first_map()).view());
    settle(&mut serving, &store, Target::Nothing);
    let mut check = |connection_count, target, has_timed_out| {
        assert!(serving.way_in_to_check(connection_count, false).is_some());
        serving.on(Event::WayInChecked { connection_count, targets: vec![target], has_timed_out });
        let admits =
            |may_write, is_named| serving.check_way_in((connection_count, may_write), |_| is_named);
        assert!(
            target == Target::Alias || admits(false, true) == Err(Unready::Attachment(name("b")))
        );
        ([false, true].map(|it| admits(it, false).is_ok()), serving.verdict().state.is_unattached())
    };
    assert_eq!(check(1, Target::Nothing, false), ([true, true], true));
    assert_eq!(check(2, Target::Nothing, true), ([true, false], true));
    assert_eq!(check(3, Target::Node, false), ([false, false], true));
    assert_eq!(check(4, Target::Alias, false), ([true, true], false));
    assert_eq!(serving.verdict().state, State::Checking);
}

#[test]
fn an_attachment_overrules_the_look_that_is_under_way() {
    let (mut serving, store) = (new_node(), restored("b", &first_map()).view());
    run(&mut serving, &store, (LEADER, Target::Node), |it| matches!(it, Step::Look(_)));
    serving.on(Event::Attached);
    serving.step(
        ms(0),
        &store,
        LEADER,
        Input::Seen(Sight { targets: vec![Target::Nothing], ..Sight::default() }),
    );
    assert_eq!(serving.verdict().state, State::Checking);
}

#[test]
fn a_peer_in_doubt_makes_a_member_ask_the_others() {
    let (mut serving, store) = (new_node(), cluster("b", &first_map()).view());
    assert_eq!(settle(&mut serving, &store, Target::Node), State::Member);
    serving.on(Event::PeerDoubts);
    assert!(matches!(serving.step(ms(0), &store, LEADER, Input::Done(true)), Step::Survey(_)));
}

#[test]
fn only_a_leader_follows_the_nodes_also_after_a_change_was_taken_back() {
    let (mut serving, store) = (new_node(), cluster("b", &first_map()).view());
    for address in ["b:1", "c:1", "b:1"] {
        serving.on(Event::Members(BTreeSet::from([address.to_owned()])));
    }
    let mut follows = |is_leader| {
        let node = Node { is_leader };
        run(&mut serving, &store, (node, Target::Node), |it| *it == Step::FollowNodes)
            == Step::FollowNodes
    };
    assert_eq!([false, true, false, true].map(&mut follows), [false, true, false, false]);
}

#[test]
fn a_map_is_awaited_while_others_ask_and_for_good_once_a_store_has() {
    let (mut serving, store) = (new_node(), Store::default());
    assert_eq!(settle(&mut serving, &store, Target::Node), State::Unsharded);
    serving.on(Event::Asked(name("b"), ms(0)));
    assert_eq!([0, 5000].map(|it| serving.problems(ms(it), Duration::from_secs(5)).len()), [0, 1]);
    for (at, is_awaited) in [(10_000, true), (10_001, false)] {
        serving.step(ms(at), &store, LEADER, Input::Done(true));
        assert_eq!(serving.verdict().awaits_map_as.is_some(), is_awaited);
    }
    serving.on(Event::AskedAsMember(name("b")));
    let record = Record { lost_map_as: Some(name("b")), ..Record::default() };
    assert_eq!(serving.step(ms(99_000), &store, LEADER, Input::Done(true)), Step::Record(record));
    assert_eq!(
        settle(&mut serving, &cluster("b", &first_map()).view(), Target::Node),
        State::Member
    );
    assert!(serving.verdict().is_plain());
}

#[test]
fn a_store_with_another_name_or_its_own_data_is_no_lost_member() {
    for (own_name, is_new, is_alone, is_member) in [
        (Some("b"), false, false, true),
        (None, true, false, true),
        (Some("c"), true, false, false),
        (None, false, false, false),
        (Some("b"), true, true, false),
    ] {
        let mut serving = Serving::new(own_name.map(name), None);
        let record = Record { has_unchecked_slots: is_new, ..Record::default() };
        serving.on(Event::Started { record, is_new, is_alone });
        serving.on(Event::AskedAsMember(name("b")));
        assert_eq!(
            serving.verdict().is_known_member,
            is_member,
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
        let mut serving = Serving::new(None, None);
        serving.on(Event::Started { record: Record::default(), is_new: false, is_alone: false });
        run(&mut serving, &old, (LEADER, Target::Node), |it| *it == Step::CatchUp);
        let readiness = Readiness { serving: serving.verdict(), ..Readiness::default() };
        assert_eq!(readiness.verdict(Some(&store), Purpose::Keys).is_err(), asks);
        let step = serving.step(ms(0), &store, LEADER, Input::Done(true));
        assert_eq!((matches!(step, Step::Survey(_)), serving.verdict().is_plain()), (asks, !asks));
        assert_eq!(settle(&mut serving, &store, Target::Node), State::Member);
        assert!(serving.verdict().is_plain());
    }
}

#[test]
fn a_map_from_before_its_attachment_makes_no_copy_of_a_restarted_node() {
    let (mut serving, old) = (Serving::new(None, None), restored("b", &first_map()).view());
    serving.on(Event::Started { record: Record::default(), is_new: false, is_alone: false });
    run(&mut serving, &old, (LEADER, Target::Nothing), |it| *it == Step::CatchUp);
    let store = restored("b", &paced(&first_map(), 1)).view();
    assert_eq!(serving.verdict().check_keys(&store), Err(Unready::NewestMap(name("b"))));
    serving.step(ms(0), &store, LEADER, Input::Done(true));
    assert_eq!(serving.verdict().state, State::Restarted);
}

#[test]
fn the_file_holds_up_no_cluster_that_has_forgotten_all_others() {
    let text = first_map().to_json().into();
    let mut serving =
        Serving::new(None, Some(MapFile { cluster: name("b"), path: String::new(), text }));
    let record = Record { has_unchecked_slots: true, ..Record::default() };
    serving.on(Event::Started { record, is_new: true, is_alone: false });
    assert_eq!(
        settle(&mut serving, &restored("b", &first_map()).view(), Target::Node),
        State::Checking
    );
    let alone =
        restored("b", &edited(&without("a"), |it| it.forget_member(&name("c")).unwrap())).view();
    for has_succeeded in [true, false] {
        serving.step(ms(200), &alone, LEADER, Input::Done(has_succeeded));
    }
    assert_eq!(
        serving.step(ms(200), &alone, LEADER, Input::Done(true)),
        Step::Record(Record::default())
    );
}

#[test]
fn a_cluster_that_is_replaced_again_while_it_waits_is_no_copy() {
    let (mut serving, store) = (Serving::new(None, None), restored("b", &first_map()).view());
    let record = Record { replaced_at: Some(Epoch(1)), ..Record::default() };
    serving.on(Event::Started { record, is_new: false, is_alone: false });
    serving.on(Event::Attached);
    let Step::Record(record) = serving.step(ms(0), &store, LEADER, Input::Done(true)) else {
        panic!()
    };
    let mut restarted = Serving::new(None, None);
    restarted.on(Event::Started { record, is_new: false, is_alone: false });
    assert_eq!(settle(&mut restarted, &store, Target::Node), State::Checking);
    for mut serving in [serving, restarted] {
        serving.on(Event::PeerDoubts);
        assert_eq!(settle(&mut serving, &store, Target::Rival), State::Replaced(Epoch(1)));
    }
}

/// The state of a restarted `b` with the map `ours`, to which `a` reports `theirs`.
fn state_after_restart(ours: &ShardMap, theirs: &ShardMap, sight: Sight) -> State {
    let (mut serving, mut store) = (Serving::new(None, None), cluster("b", ours).view());
    store.store_id = Some(StoreId::new(1));
    serving.on(Event::Started { record: Record::default(), is_new: false, is_alone: false });
    serving.step(ms(0), &store, LEADER, Input::Done(true));
    let a = Finding { store_id: store.store_id, ..reporting("a", theirs) };
    serving.step(ms(0), &store, LEADER, Input::Surveyed(vec![a, silent()]));
    serving.step(ms(0), &store, LEADER, Input::Seen(sight));
    serving.verdict().state
}

#[test]
fn a_forgotten_cluster_waits_for_that_map_or_is_replaced_if_it_cannot_take_it() {
    let here = Sight { targets: vec![Target::Node], ..Sight::default() };
    let states = [first_map(), paced(&first_map(), 1)]
        .map(|it| state_after_restart(&it, &without("b"), here.clone()));
    assert_eq!(states, [State::Displaced, State::Replaced(Epoch(2))]);
}

#[test]
fn behind_a_load_balancer_only_another_raft_cluster_is_a_replacement() {
    let states = [true, false].map(|has_other_log| {
        let sight = Sight { targets: vec![Target::Rival], has_other_log, ..Sight::default() };
        state_after_restart(&first_map(), &first_map(), sight)
    });
    assert_eq!(states, [State::Replaced(Epoch(1)), State::Unattached { has_met_original: true }]);
}

#[test]
fn a_copy_that_gets_other_urls_stops_serving_before_it_looks_at_them() {
    let mut serving = new_node();
    settle(&mut serving, &restored("b", &first_map()).view(), Target::Nothing);
    let map = edited(&first_map(), |it| {
        it.set_urls(&name("b"), vec!["http://new:1".to_owned()]).unwrap()
    });
    serving.step(ms(0), &restored("b", &map).view(), LEADER, Input::Done(true));
    assert_eq!(serving.verdict().state, State::Looking);
}
