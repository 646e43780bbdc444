//! An operator adopts a map, attaches a copy or forgets members, at `b`.

use std::ops::ControlFlow;
use std::time::Duration;

use carp::{Change, Member, MemberState};
use raft_core::internal::Deadlines;
use raft_core::types::Time;

use super::*;
use crate::admin::map_change::{MapChange, record_reported_moves};
use crate::internal::sharding::{
    Absence, Changed, ClientAccess, Input, Intent, Location, MapChanger, Requester, Step,
};
use crate::request::Failure;
use crate::rights::Principal;
use crate::sharding::own_urls::Target;
use crate::store::level::{LEVEL_MAX, encode_raise};
use crate::store::lineage::skipped;

const NEW_URL: &str = "http://new:1";

#[derive(Debug)]
struct Done {
    changed: Changed,
    /// The clusters that got the map, one word for each step.
    receivers: String,
    at: Time,
}

/// `b` has `map`, and one key. It is a copy at [`NEW_URL`] if it is to be attached.
fn run(intent: Intent, map: &ShardMap, a: Finding, c: Finding) -> Result<Done, Failure> {
    run_slowly(intent, map, (a, c), ms(0), ms(10_000))
}

/// No node of `c` answers before `wakes_at`.
fn run_slowly(
    intent: Intent,
    map: &ShardMap,
    (a, c): (Finding, Finding),
    wakes_at: Time,
    deadline: Time,
) -> Result<Done, Failure> {
    let is_copy = matches!(intent, Intent::Change(MapChange::Attach));
    let mut store = if is_copy { restored("b", map) } else { cluster("b", map) };
    store.apply(position_at(2), &encode_raise(LEVEL_MAX));
    let mut store = store.view();
    store.apply(&encode_as_command(&put(&key_of("b"), "v")));
    let requester = requester(is_copy, Deadlines::default());
    let mut changer =
        MapChanger::new(intent, requester, (&store, map.clone()), (ms(0), deadline), 1);
    let find = |member: &Member, at: Time| match member.id.as_str() {
        "a" => a.clone(),
        "b" => reporting("b", map),
        "c" if at < wakes_at => Finding::absent(Absence::Slow(String::new())),
        "new" => Finding { access: Some(ClientAccess::Open), ..emptied() },
        "plain" => Finding { encrypts: Some(false), ..emptied() },
        _ => c.clone(),
    };
    let (mut at, mut input, mut receivers) = (ms(0), Input::Done, Vec::new());
    loop {
        input = match changer.step(at, &store, input) {
            ControlFlow::Break(result) => {
                return Ok(Done { changed: result?, receivers: receivers.join(" "), at });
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
            ControlFlow::Continue(Step::Locate(own)) => {
                let target = if own.urls == [NEW_URL] { Target::Node } else { Target::Nothing };
                Input::Located(Location {
                    targets: vec![target],
                    unlisted_nodes: vec![NEW_URL.to_owned()],
                })
            }
            ControlFlow::Continue(Step::Wait(pause)) => {
                at = at + pause;
                Input::Done
            }
        };
    }
}

fn requester(is_copy: bool, deadlines: Deadlines) -> Requester {
    let (user, access) = (Principal::Trusted, ClientAccess::Open);
    Requester {
        cluster: name("b"),
        user,
        is_copy,
        access,
        encrypts: true,
        clients_use_tls: false,
        deadlines,
    }
}

fn forget(names: &[&str]) -> Intent {
    Intent::Forget(names.iter().copied().map(name).collect())
}

fn pause() -> Intent {
    Intent::Change(MapChange::SetPaused(true))
}

fn draining(map: &ShardMap, cluster: &str) -> ShardMap {
    MapChange::Members(Change::Drain(name(cluster))).apply(map.clone()).unwrap()
}

#[test]
fn disputed_owners_stop_a_change_but_no_attachment() {
    let (ours, theirs) = (paced(&first_map(), 1), moved("b", "c", 2));
    let run = |intent, theirs| run(intent, &ours, reporting("a", &ours), reporting("c", theirs));
    assert_refused(run(pause(), &theirs), "kv carp adopt c");
    run(Intent::Change(MapChange::Attach), &theirs).unwrap();
    run(pause(), &paced(&first_map(), 2)).unwrap();
}

#[test]
fn an_adopted_map_goes_to_its_coordinator_or_its_source_first_and_then_here() {
    let (ours, theirs) = (paced(&first_map(), 1), moved("b", "c", 2));
    for (a, receivers) in [(reporting("a", &ours), "a b c"), (emptied(), "c b")] {
        let adopt = Intent::Adopt { from: name("c"), accepts_data_loss: true };
        let done = run(adopt, &ours, a, reporting("c", &theirs)).unwrap();
        assert_eq!((&*done.receivers, done.changed.dropped_keys), (receivers, 1));
    }
}

#[test]
fn a_map_with_the_same_owners_is_adopted_without_loss() {
    let [ours, theirs] = [1, 2].map(|it| paced(&first_map(), it));
    let adopt = Intent::Adopt { from: name("a"), accepts_data_loss: false };
    let changed = run(adopt, &ours, reporting("a", &theirs), silent()).unwrap().changed;
    assert_eq!((changed.map.pace(), changed.dropped_keys), (theirs.pace(), 0));
}

#[test]
fn an_attachment_counts_the_keys_of_slots_that_have_left() {
    for (newest, count) in [(moved("b", "c", 2), 1), (moved("a", "c", 2), 0)] {
        let done =
            run(Intent::Change(MapChange::Attach), &first_map(), reporting("a", &newest), silent());
        assert_eq!(done.unwrap().changed.dropped_keys, count);
    }
}

#[test]
fn a_copy_without_tokens_is_not_attached_to_a_store_with_them() {
    let a = Finding { access: Some(ClientAccess::Tokens), ..reporting("a", &first_map()) };
    assert_refused(
        run(Intent::Change(MapChange::Attach), &first_map(), a, silent()),
        "requires tokens",
    );
}

#[test]
fn forgetting_needs_all_others_only_if_the_coordinator_is_away_or_restored() {
    let map = map_of(&["a", "b", "c", "d"]);
    let run = |intent, a| run(intent, &map, a, silent());
    let restored = Finding { has_unchecked_slots: true, ..reporting("a", &map) };
    assert_refused(run(forget(&["c"]), restored), "kv carp forget c d --accept");
    assert_refused(run(forget(&["a"]), silent()), "kv carp forget a c d --accept");
    // Unlike other changes, it gives a silent cluster the time for an election.
    assert_eq!(run(forget(&["c"]), reporting("a", &map)).unwrap().at, ms(2000));
    assert_eq!(run(pause(), reporting("a", &map)).unwrap().at, ms(0));
}

#[test]
fn the_successor_of_a_lost_coordinator_orders_one_change_at_once() {
    let done = run(forget(&["c", "a"]), &first_map(), silent(), emptied()).unwrap();
    // It then takes the skip, and confirms it.
    let epoch = skipped(&without("a")).epoch();
    assert_eq!((&*done.receivers, done.changed.map.epoch(), done.at), ("b a b b", epoch, ms(0)));
}

#[test]
fn a_member_that_answers_is_not_forgotten() {
    let map = paced(&first_map(), 1);
    assert_refused(
        run(forget(&["c"]), &map, reporting("a", &map), gaining("c", &first_map(), "a")),
        "still answers",
    );
}

#[test]
fn a_silent_member_is_removed_only_by_forgetting_it() {
    let map = crate::tests::ownership::map_after(&first_map(), Change::Drain(name("c")));
    let remove = Intent::Change(MapChange::Members(Change::Remove(name("c"))));
    assert_refused(run(remove, &map, reporting("a", &map), silent()), "has to confirm");
}

#[test]
fn forgetting_records_moves_only_in_place_of_a_lost_coordinator() {
    let map = first_map();
    assert_refused(run(forget(&["c"]), &map, gaining("a", &map, "c"), silent()), "just moved");
    let done = run(forget(&["a"]), &map, silent(), gaining("c", &map, "b")).unwrap();
    assert_eq!(done.changed.map.owner(slot_of("b")).unwrap().id, name("c"));
    let ahead = reporting("c", &paced(&map, 1));
    assert_refused(
        record_reported_moves(&mut first_map(), &name("a"), ahead.with_map().into_iter()),
        "just moved",
    );
}

#[test]
fn a_lost_coordinator_need_not_be_named_first() {
    let map = map_of(&["c", "a", "b", "d"]);
    run(forget(&["d", "c"]), &map, gaining("a", &map, "b"), silent()).unwrap();
}

#[test]
fn forgetting_ignores_a_newer_map_that_may_be_of_another_store() {
    let done = run(forget(&["a"]), &first_map(), silent(), reporting("c", &moved("b", "c", 2)));
    assert_eq!(done.unwrap().changed.map, skipped(&without("a")));
}

#[test]
fn forgetting_ends_a_drain_only_if_nobody_else_could() {
    let state_of_b = |map: &ShardMap| {
        let c = reporting("c", map);
        run(forget(&["a"]), map, silent(), c).unwrap().changed.map.coordinator().state
    };
    let map = draining(&first_map(), "b");
    assert_eq!(state_of_b(&map), MemberState::Draining);
    assert_eq!(state_of_b(&draining(&map, "c")), MemberState::Active);
    let map = draining(&map, "a");
    assert_refused(run(forget(&["c"]), &map, reporting("a", &map), silent()), "active");
}

#[test]
fn a_member_that_the_newest_map_has_elsewhere_can_only_attach_itself() {
    let newest =
        edited(&first_map(), |it| it.set_urls(&name("b"), vec!["http://x:1".to_owned()]).unwrap());
    let run = |intent| run(intent, &first_map(), reporting("a", &newest), silent());
    assert_refused(run(pause()), "at other URLs");
    run(Intent::Change(MapChange::Attach)).unwrap();
}

#[test]
fn a_slot_that_was_leaving_a_forgotten_member_goes_to_its_target() {
    for target in ["b", "c"].map(name) {
        let mut map = first_map();
        map.pin(key_of("a").as_bytes(), &target).unwrap();
        carp::internal::drop_pins(&mut map);
        map.forget_member(&name("a")).unwrap();
        assert_eq!(map.owner(slot_of("a")).unwrap().id, target);
    }
}

#[test]
fn a_cluster_that_has_just_been_added_makes_changes() {
    let added = MapChange::Members(Change::Add(first_map().members()[1].clone()))
        .apply(without("b"))
        .unwrap();
    run(pause(), &without("b"), reporting("a", &added), silent()).unwrap();
}

#[test]
fn adopting_the_own_map_says_where_to_run_the_command() {
    let [ours, theirs] = [1, 2].map(|it| paced(&first_map(), it));
    let adopt = Intent::Adopt { from: name("b"), accepts_data_loss: false };
    assert_refused(run(adopt, &ours, reporting("a", &theirs), silent()), "adopt b -s http://a:1");
}

/// Runs a change for which `c` reports only after two seconds.
fn run_with_late(intent: Intent, c: Finding) -> Result<Done, Failure> {
    let a = reporting("a", &first_map());
    run_slowly(intent, &first_map(), (a, c), ms(2000), ms(5000))
}

#[test]
fn a_slow_member_is_not_forgotten() {
    assert_refused(run_with_late(forget(&["c"]), reporting("c", &first_map())), "still answers");
}

#[test]
fn a_member_that_stays_slow_is_forgotten_late_but_in_time() {
    for node_count in [1, 3, 5] {
        let urls = Vec::from_iter((0..node_count).map(|it| format!("http://c{it}:1")));
        let map = edited(&first_map(), |it| it.set_urls(&name("c"), urls).unwrap());
        let run = |deadline| {
            run_slowly(
                forget(&["c"]),
                &map,
                (reporting("a", &map), silent()),
                ms(999_000),
                deadline,
            )
        };
        assert!((ms(2500)..ms(4000)).contains(&run(ms(5000)).unwrap().at));
        assert!((ms(15_000)..ms(20_000)).contains(&run(ms(600_000)).unwrap().at));
        assert_refused(run(ms(1000)), if node_count < 5 { "longer timeout" } else { "Deadline" });
    }
}

#[test]
fn the_tokens_of_a_slow_member_count() {
    let new = Member::new(name("new"), vec![NEW_URL.to_owned()]);
    for change in [MapChange::Attach, MapChange::Members(Change::Add(new))] {
        let c = Finding { access: Some(ClientAccess::Tokens), ..reporting("c", &first_map()) };
        assert_refused(run_with_late(Intent::Change(change), c), "requires tokens");
    }
}

#[test]
fn a_cluster_without_a_key_is_added_only_beside_another_one() {
    for (encrypts, is_added) in [(Some(true), false), (None, false), (Some(false), true)] {
        let plain = Member::new(name("plain"), vec!["http://plain:1".to_owned()]);
        let c = Finding { encrypts, ..reporting("c", &first_map()) };
        let result = run_with_late(Intent::Change(MapChange::Members(Change::Add(plain))), c);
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
        let requester = requester(false, Deadlines::new(Duration::from_millis(election_timeout)));
        let mut changer =
            MapChanger::new(forget(&["c"]), requester, (&store, map.clone()), (ms(0), deadline), 1);
        match changer.step(ms(0), &store, Input::Done) {
            ControlFlow::Continue(Step::Survey { timeout, .. }) => timeout.as_millis(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(first_timeout(400, ms(100_000)), 500);
    assert_eq!(first_timeout(3000, ms(100_000)), 3750);
    assert_eq!(first_timeout(3000, ms(5000)), 2500);
}
