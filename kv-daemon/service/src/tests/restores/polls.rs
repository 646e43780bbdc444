//! When the coordinator `a` vouches for all clusters, and when `b` relies on that.

use std::time::Duration;

use kv_api::store_id::StoreId;

use super::*;
use crate::rights::{PollTimer, ends_poll};
use crate::sharding::map_sync::MapSync;
use crate::sharding::serving::{State, Verdict};
use crate::sharding::steps::{ClientAccess, Input, Step};
use crate::store::level::encode_raise;
use crate::store::rights::renew_rights;

fn vouching(map: &ShardMap) -> Finding {
    Finding { vouches_for: Duration::from_millis(600), ..reporting("a", map) }
}

fn agreeing(cluster: &str) -> Finding {
    if cluster == "a" { vouching(&first_map()) } else { reporting(cluster, &first_map()) }
}

fn is_due(sync: &MapSync, at_ms: u64, store: &Store) -> bool {
    sync.is_due(ms(at_ms), store.ownership().map(|it| &**it))
}

/// Runs a round, and returns how many clusters it asks.
fn round(sync: &mut MapSync, at_ms: u64, store: &Store, find: impl Fn(&str) -> Finding) -> usize {
    assert!(is_due(sync, at_ms, store));
    let Some(Step::Survey { members, .. }) = sync.step(ms(at_ms), store, Input::Done) else {
        panic!("a round begins with a survey")
    };
    let findings = members.iter().map(|it| find(it.id.as_str())).collect();
    if let Some(Step::Send { .. }) = sync.step(ms(at_ms), store, Input::Surveyed(findings)) {
        sync.step(ms(at_ms), store, Input::Sent(vec![Ok(())]));
    }
    members.len()
}

fn with_id(own: &str, map: &ShardMap) -> Store {
    let mut store = cluster(own, map).view();
    store.store_id = Some(StoreId::new(1));
    store
}

fn calm(own: &str) -> (MapSync, Store) {
    let (mut sync, store) =
        (MapSync::new(None, 1, ClientAccess::Open, 1), with_id(own, &first_map()));
    assert_eq!(round(&mut sync, 0, &store, agreeing), 2);
    (sync, store)
}

#[test]
fn the_coordinator_vouches_for_one_round_in_which_all_agree() {
    let newer = paced(&first_map(), 1);
    let stricter = Finding { access: Some(ClientAccess::Tokens), ..agreeing("c") };
    for c in [silent(), emptied(), reporting("c", &newer), stricter] {
        let (mut sync, store) = calm("a");
        assert!(!is_due(&sync, 599, &store));
        assert_eq!(round(&mut sync, 600, &store, agreeing), 2);
        assert_eq!(sync.vouches_until(), Some(ms(1400)));
        round(&mut sync, 1200, &store, |it| if it == "c" { c.clone() } else { agreeing(it) });
        assert_eq!(sync.vouches_until(), None, "{c:?}");
    }
}

#[test]
fn all_are_asked_at_once_unless_the_coordinator_vouches_for_our_map() {
    for a in [silent(), reporting("a", &first_map()), vouching(&paced(&first_map(), 1))] {
        let (mut sync, store) = calm("b");
        assert_eq!(round(&mut sync, 1000, &store, agreeing), 1);
        assert_eq!(round(&mut sync, 2000, &store, |_| a.clone()), 1);
        assert_eq!(round(&mut sync, 2100, &store, agreeing), 2, "{a:?}");
        assert_eq!(round(&mut sync, 3100, &store, agreeing), 1);
    }
}

#[test]
fn the_coordinator_is_asked_again_when_its_vouch_ends() {
    for (offered_ms, taken_ms) in [(1, 1), (600, 600), (u64::MAX, 800)] {
        let (mut sync, store) = calm("b");
        let a = Finding { vouches_for: Duration::from_millis(offered_ms), ..agreeing("a") };
        assert_eq!(round(&mut sync, 1000, &store, |_| a.clone()), 1);
        assert!(!is_due(&sync, 1000 + taken_ms - 1, &store), "{offered_ms}");
        assert_eq!(round(&mut sync, 1000 + taken_ms, &store, agreeing), 1);
    }
}

#[test]
fn a_vouch_counts_from_the_question_and_not_from_the_answer() {
    for (answered_at_ms, relies) in [(1599, true), (1600, false)] {
        let (mut sync, store) = calm("b");
        sync.step(ms(1000), &store, Input::Done);
        sync.step(ms(answered_at_ms), &store, Input::Surveyed(vec![agreeing("a")]));
        assert_eq!(sync.relies_on_coordinator(), relies);
        assert_eq!(round(&mut sync, 1600, &store, agreeing), if relies { 1 } else { 2 });
    }
}

#[test]
fn a_cluster_that_moves_waits_doubts_or_complains_asks_all() {
    let moving = edited(&first_map(), |it| {
        it.start_plan(&it.plan(carp::Change::Drain(name("c"))).unwrap()).unwrap()
    });
    for (state, store) in [
        (State::Member, with_id("b", &moving)),
        (State::Member, cluster("b", &first_map()).view()),
        (State::Restarted, with_id("b", &first_map())),
    ] {
        let (mut sync, _) = calm("b");
        sync.set_verdict(Verdict { state, ..Verdict::default() });
        assert_eq!(round(&mut sync, 1000, &store, |_| silent()), 2, "{state:?}");
    }
    let (mut sync, store) = calm("b");
    round(&mut sync, 1000, &store, |_| silent());
    for at_ms in [1100, 2100] {
        let find = |it: &str| if it == "c" { emptied() } else { agreeing(it) };
        assert_eq!(round(&mut sync, at_ms, &store, find), 2);
    }
}

#[test]
fn rights_are_polled_once_a_second_and_without_a_pause_while_they_are_awaited() {
    let mut store = cluster("b", &first_map());
    let mut timer = PollTimer::default();
    let begun = [0, 999, 1000, 1200].map(|it| timer.begins_poll(ms(it), &store));
    assert_eq!(begun, [true, false, true, false]);
    store.apply(position_at(2), &encode_raise(7));
    renew_rights(&mut store, [1; 32]);
    assert!(timer.begins_poll(ms(1400), &store));
}

#[test]
fn only_the_current_rights_of_the_coordinator_end_a_poll() {
    let answer = |is_current| {
        let report = crate::rights::spread::Report { is_current, ..Default::default() };
        [Ok(crate::request::Answer::Transaction(report.into_result(1)))]
    };
    assert!(ends_poll(&answer(true)) && !ends_poll(&answer(false)) && !ends_poll(&[]));
}

#[test]
fn a_cluster_that_becomes_the_coordinator_asks_all_before_it_vouches() {
    let (mut sync, _) = calm("b");
    let store = with_id("b", &without("a"));
    sync.step(ms(1000), &store, Input::Done);
    assert_eq!(sync.vouches_until(), None);
}

#[test]
fn a_new_map_is_compared_with_those_of_all_before_the_coordinator_is_trusted_again() {
    let ((mut sync, _), newer) = (calm("b"), paced(&first_map(), 1));
    let store = with_id("b", &newer);
    let mut without_map = vouching(&newer);
    without_map.report.iter_mut().flatten().for_each(|it| it.map = None);
    assert_eq!(round(&mut sync, 1000, &store, |_| without_map.clone()), 1);
    assert_eq!(round(&mut sync, 1100, &store, |_| silent()), 2);
}

#[test]
fn the_end_of_a_move_is_followed_by_a_round_that_asks_all() {
    let (mut sync, store) = calm("b");
    round(&mut sync, 1000, &store, |_| silent());
    round(&mut sync, 1100, &store, |it| if it == "a" { silent() } else { emptied() });
    // Such a short round is due while slots move.
    sync.step(ms(1200), &store, Input::Done);
    sync.step(ms(1200), &store, Input::Surveyed(vec![agreeing("a")]));
    assert_eq!(round(&mut sync, 2200, &store, agreeing), 2);
}
