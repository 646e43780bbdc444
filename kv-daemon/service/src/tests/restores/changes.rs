//! An operator adopts a map, or adds or removes a member, at `b`.

use std::ops::ControlFlow;
use std::time::Duration;

use carp::{Change, Member};
use kv_api::failure::Failure;
use raft_core::internal::Deadlines;
use raft_core::types::Time;

use super::*;
use crate::admin::map_change::MapChange;
use crate::admin::map_changer::{Changed, MapChanger, Requester};
use crate::rights::Principal;
use crate::sharding::steps::{Absence, ClientAccess, Input, Step};
use crate::store::level::{LEVEL_MAX, encode_raise};

const NEW_URL: &str = "http://new:1";

#[derive(Debug)]
struct Done {
    changed: Changed,
    /// The clusters that got the map, one word for each step.
    receivers: String,
}

/// `b` has `map`, and one key.
fn run(intent: MapChange, map: &ShardMap, a: Finding, c: Finding) -> Result<Done, Failure> {
    run_slowly(intent, map, (a, c), ms(0), ms(10_000))
}

/// No node of `c` answers before `wakes_at`.
fn run_slowly(
    intent: MapChange,
    map: &ShardMap,
    (a, c): (Finding, Finding),
    wakes_at: Time,
    deadline: Time,
) -> Result<Done, Failure> {
    let mut store = cluster("b", map);
    store.apply(position_at(2), &encode_raise(LEVEL_MAX));
    let mut store = store.view();
    store.apply(&encode_as_command(&put(&key_of("b"), "v")));
    let requester = requester(Deadlines::default());
    let mut changer = MapChanger::new(intent, requester, (&store, map.clone()), deadline, 1);
    let find = |member: &Member, at: Time| match member.id.as_str() {
        "a" => a.clone(),
        "b" => reporting("b", map),
        "c" if at < wakes_at => Finding::absent(Absence::Slow(String::new())),
        "new" => Finding { access: Some(ClientAccess::Open), cluster_id: Some(7), ..emptied() },
        "used" => Finding { has_history: true, ..emptied() },
        "plain" => Finding { encrypts: Some(false), ..emptied() },
        _ => c.clone(),
    };
    let (mut at, mut input, mut receivers) = (ms(0), Input::Done, Vec::new());
    loop {
        input = match changer.step(at, &store, input) {
            ControlFlow::Break(result) => {
                return Ok(Done { changed: result?, receivers: receivers.join(" ") });
            }
            ControlFlow::Continue(Step::Survey { members, timeout, .. }) => {
                if let Some(c) = members.iter().find(|it| it.id == name("c") && at < wakes_at) {
                    at = wakes_at.min(at + timeout * c.urls.len() as u32);
                }
                let raised = |it| Finding { level: LEVEL_MAX.into(), ..find(it, at) };
                Input::Surveyed(members.iter().map(raised).collect())
            }
            ControlFlow::Continue(Step::Send { members, .. }) => {
                receivers.push(String::from_iter(members.iter().map(|it| it.id.as_str())));
                Input::Sent(vec![Ok(()); members.len()])
            }
            ControlFlow::Continue(Step::FillIds) => {
                panic!("only the coordinator's rounds fill in ids")
            }
            ControlFlow::Continue(Step::Wait(pause)) => {
                at = at + pause;
                Input::Done
            }
        };
    }
}

fn requester(deadlines: Deadlines) -> Requester {
    let (user, access) = (Principal::Trusted, ClientAccess::Open);
    Requester {
        cluster: name("b"),
        user,
        cluster_id: 1,
        access,
        encrypts: true,
        clients_use_tls: false,
        deadlines,
    }
}

fn pause() -> MapChange {
    MapChange::SetPaused(true)
}

#[test]
fn disputed_owners_stop_a_change() {
    let (ours, theirs) = (paced(&first_map(), 1), moved("b", "c", 2));
    let run = |intent, theirs| run(intent, &ours, reporting("a", &ours), reporting("c", theirs));
    assert_refused(run(pause(), &theirs), "kv carp adopt c");
    run(pause(), &paced(&first_map(), 2)).unwrap();
}

#[test]
fn an_adopted_map_goes_to_its_coordinator_or_its_source_first_and_then_here() {
    let (ours, theirs) = (paced(&first_map(), 1), moved("b", "c", 2));
    for (a, receivers) in [(reporting("a", &ours), "a b c"), (emptied(), "c b")] {
        let adopt = MapChange::Adopt { from: name("c"), accepts_data_loss: true };
        let done = run(adopt, &ours, a, reporting("c", &theirs)).unwrap();
        assert_eq!((&*done.receivers, done.changed.dropped_keys), (receivers, 1));
    }
}

#[test]
fn a_map_with_the_same_owners_is_adopted_without_loss() {
    let [ours, theirs] = [1, 2].map(|it| paced(&first_map(), it));
    let adopt = MapChange::Adopt { from: name("a"), accepts_data_loss: false };
    let changed = run(adopt, &ours, reporting("a", &theirs), silent()).unwrap().changed;
    assert_eq!((changed.map.pace(), changed.dropped_keys), (theirs.pace(), 0));
}

#[test]
fn a_silent_member_is_removed_only_by_forgetting_it() {
    let map = crate::tests::ownership::map_after(&first_map(), Change::Drain(name("c")));
    let remove = MapChange::Members(Change::Remove(name("c")));
    assert_refused(run(remove, &map, reporting("a", &map), silent()), "has to confirm");
}

#[test]
fn a_member_that_the_newest_map_has_elsewhere_changes_nothing() {
    let newest =
        edited(&first_map(), |it| it.set_urls(&name("b"), vec!["http://x:1".to_owned()]).unwrap());
    let run = |intent| run(intent, &first_map(), reporting("a", &newest), silent());
    assert_refused(run(pause()), "not the member");
}

#[test]
fn a_slot_that_was_leaving_a_forgotten_member_goes_to_its_target() {
    for target in ["b", "c"].map(name) {
        let mut map = first_map();
        map.pin(key_of("a").as_bytes(), &target).unwrap();
        map.drop_pins();
        map.forget_member(&name("a")).unwrap();
        assert_eq!(map.owner(slot_of("a")).unwrap().id, target);
    }
}

#[test]
fn a_cluster_that_has_just_been_added_makes_changes() {
    let added = MapChange::Members(Change::Add(first_map().members()[1].clone()))
        .apply(without("b"), &name("a"), &[])
        .unwrap();
    run(pause(), &without("b"), reporting("a", &added), silent()).unwrap();
}

#[test]
fn adopting_the_own_map_says_where_to_run_the_command() {
    let [ours, theirs] = [1, 2].map(|it| paced(&first_map(), it));
    let adopt = MapChange::Adopt { from: name("b"), accepts_data_loss: false };
    assert_refused(run(adopt, &ours, reporting("a", &theirs), silent()), "adopt b -s http://a:1");
}

/// Runs a change for which `c` reports only after two seconds.
fn run_with_late(intent: MapChange, c: Finding) -> Result<Done, Failure> {
    let a = reporting("a", &first_map());
    run_slowly(intent, &first_map(), (a, c), ms(2000), ms(5000))
}

#[test]
fn a_cluster_without_a_key_is_added_only_beside_another_one() {
    for (encrypts, is_added) in [(Some(true), false), (None, false), (Some(false), true)] {
        let plain = Member::new(name("plain"), vec!["http://plain:1".to_owned()]);
        let c = Finding { encrypts, ..reporting("c", &first_map()) };
        let result = run_with_late(MapChange::Members(Change::Add(plain)), c);
        match is_added {
            true => drop(result.unwrap()),
            false => assert_refused(result, "--encryption-key-file"),
        }
    }
}

#[test]
fn a_longer_election_timeout_gives_nodes_longer_to_report_but_leaves_time_for_the_change() {
    let map = first_map();
    let store = cluster("b", &map).view();
    let first_timeout = |election_timeout, deadline| {
        let requester = requester(Deadlines::new(Duration::from_millis(election_timeout)));
        let mut changer = MapChanger::new(pause(), requester, (&store, map.clone()), deadline, 1);
        match changer.step(ms(0), &store, Input::Done) {
            ControlFlow::Continue(Step::Survey { timeout, .. }) => timeout.as_millis(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(first_timeout(400, ms(100_000)), 500);
    assert_eq!(first_timeout(3000, ms(100_000)), 3750);
    assert_eq!(first_timeout(3000, ms(5000)), 2500);
}

fn add(new: &str) -> MapChange {
    let member = Member::new(name(new), vec![NEW_URL.to_owned()]);
    MapChange::Members(Change::Add(member))
}

#[test]
fn the_tokens_of_a_slow_member_count() {
    let c = Finding { access: Some(ClientAccess::Tokens), ..reporting("c", &first_map()) };
    assert_refused(run_with_late(add("new"), c), "requires tokens");
}

#[test]
fn a_new_cluster_gets_the_map_with_its_id_last() {
    let done = run_with_late(add("new"), reporting("c", &first_map())).unwrap();
    assert_eq!(done.receivers, "new a bc new");
    assert_eq!(done.changed.map.cluster_id(&name("new")), Some(7));
}

#[test]
fn a_cluster_is_added_only_with_all_members_and_without_a_history() {
    for c in [silent(), emptied()] {
        assert_refused(run_with_late(add("new"), c), "only while all members answer");
    }
    assert_refused(run_with_late(add("used"), reporting("c", &first_map())), "has had keys");
}

#[test]
fn a_store_without_an_id_pins_a_slot_once_all_members_answer() {
    let pin = || MapChange::Pin(b"tag"[..].into(), name("c"));
    let done = run_with_late(pin(), reporting("c", &first_map())).unwrap();
    assert_eq!(done.changed.map.pinned_slots().len(), 1);
    for c in [silent(), emptied()] {
        assert_refused(run_with_late(pin(), c), "only while all members answer");
    }
}

#[test]
fn a_member_without_an_id_keeps_one_of_its_urls() {
    let change = |urls: &[&str]| {
        let urls = urls.iter().map(|it| it.to_string()).collect();
        let file = edited(&first_map(), |it| it.set_urls(&name("c"), urls).unwrap()).to_json();
        run_with_late(MapChange::Replace(file.into()), silent())
    };
    change(&["http://c:1", NEW_URL]).unwrap();
    assert_refused(change(&[NEW_URL]), "kv carp attach c=URL");
}
