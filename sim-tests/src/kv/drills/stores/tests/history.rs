//! What the history knows about times and times to live, and what the dry run of an undo foresees.

use std::time::Duration;

use bytes::Bytes;
use carp::Change;
use kv_api::failure::Reason;
use kv_api::json::history::UndoScope;
use kv_api::key_range::KeyRange;
use kv_api::transaction::{Command, KeyOrRange, Operation};
use kv_service::request::{Condition, Request};
use kv_service::revision_times::{LeaderContact, RevisionTimes};
use kv_service::rights::Principal;
use kv_service::store::command::CommandRules;
use kv_service::store::level::{LEVEL_MAX, encode_raise};
use kv_service::store::undo::{Obstacle, UndoPlan, batch_request};
use raft_core::types::{Index, Time};

use super::super::quotas::restart;
use super::client::{KEY_COUNT, expiring_put, key, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::{in_world, members, start_clusters, text, with_store};

fn transaction(then: Vec<Operation>) -> Request {
    Command { then, ..Command::default() }.into_request()
}

fn delete(key: Bytes) -> Request {
    Request::Delete { key, condition: Condition::default() }
}

fn plan(cluster: &Cluster, scope: &UndoScope) -> Checked<UndoPlan> {
    UndoPlan::new(&cluster.store.view(), scope, &KeyRange::default(), |_| true).map_err(text)
}

#[test]
fn an_undo_makes_no_key_permanent_without_a_warning() -> Checked {
    in_world(async |world| {
        let mistakes = [
            delete(key(0)),
            put(key(0), "expiring-1".into()),
            expiring_put(key(0), 1),
            transaction(vec![Operation::PutKeepingExpiry { key: key(0), value: Some("v".into()) }]),
            transaction(vec![Operation::Delete(KeyOrRange::Range(KeyRange::with_prefix(b"k")))]),
        ];
        for (mistake, case) in mistakes.iter().flat_map(|it| (0..4).map(move |case| (it, case))) {
            let (cluster, had_ttl, is_known) =
                (Cluster::alone(world, 8), case & 1 != 0, case & 2 != 0);
            cluster.must(expiring_put(key(0), 1)).await?;
            if !had_ttl {
                cluster.must(put(key(0), "permanent".into())).await?;
            }
            cluster.apply(&encode_raise(if is_known { 9 } else { 8 }));
            cluster.must(mistake.clone()).await?;
            cluster.apply(&encode_raise(9));
            restart(&cluster)?;
            let revision = cluster.store.revision();
            let going_back = is_known.then_some(UndoScope::After(revision - 1));
            for scope in going_back.into_iter().chain([UndoScope::Revisions([revision].into())]) {
                let plan = plan(&cluster, &scope)?;
                let left =
                    Vec::from_iter((had_ttl && is_known).then(|| (key(0), Obstacle::HadTtl)));
                ensure!(
                    plan.left == left
                        && plan.batches.len() == 1 - left.len()
                        && plan.may_lack_ttl != is_known,
                    "case {case} of {mistake:?} has {plan:?}"
                );
            }
        }
        Ok(())
    })
}

#[test]
fn below_level_11_a_plan_names_the_expiring_keys_that_it_removes_or_makes_permanent() -> Checked {
    in_world(async |world| {
        let cluster = Cluster::alone(world, 10);
        cluster.must(put(key(0), "permanent".into())).await?;
        let scope = UndoScope::After(cluster.store.revision());
        for request in [expiring_put(key(0), 1), expiring_put(key(1), 1), put(key(2), "v".into())] {
            cluster.must(request).await?;
        }
        let reversals = plan(&cluster, &scope)?.batches.concat();
        let named = Vec::from_iter(reversals.iter().map(|it| it.loses_ttl));
        ensure!(named == [true, true, false], "{reversals:?}");
        Ok(())
    })
}

#[test]
fn both_sides_of_a_move_know_that_a_key_had_a_time_to_live() -> Checked {
    with_store(false, async |store| {
        let [a, b] = start_clusters(store, ["a", "b"], false);
        for key in (0..KEY_COUNT).map(key) {
            a.must(expiring_put(key, 1)).await?;
        }
        let first = a.store.revision() + 1;
        for key in (0..KEY_COUNT).map(key) {
            a.must(expiring_put(key, 2)).await?;
        }
        store.must(members(Change::Add(b.member()))).await?;
        store.settle().await?;
        restart(&a)?;
        let at_source = plan(&a, &UndoScope::Revisions((first..first + KEY_COUNT).collect()))?;
        let moved = Vec::from_iter((0..KEY_COUNT).map(key).filter(|it| b.store.get(it).is_ok()));
        b.must(delete(moved.first().cloned().ok_or("no key has moved")?)).await?;
        let at_target = plan(&b, &UndoScope::Revisions([b.store.revision()].into()))?;
        for (plan, count) in [(at_source, moved.len()), (at_target, 1)] {
            let named = plan.left.iter().filter(|it| it.1 == Obstacle::HadTtl);
            ensure!(named.count() == count, "{plan:?}");
        }
        Ok(())
    })
}

#[test]
fn a_dry_run_foresees_the_batch_that_the_quota_refuses() -> Checked {
    in_world(async |world| {
        for (limit, due) in [(1000, Some(0)), (200_000, Some(1)), (600_000, None)] {
            let cluster = Cluster::alone(world, LEVEL_MAX);
            let value = Bytes::from(vec![0; 50]);
            for start in [0, 750] {
                let puts = (start..start + 750)
                    .map(|it| Operation::Put { key: key(it), value: value.clone() });
                cluster.must(transaction(puts.collect())).await?;
            }
            let scope = UndoScope::After(cluster.store.revision());
            let all = KeyOrRange::Range(KeyRange::with_prefix(b"k"));
            cluster.must(transaction(vec![Operation::Delete(all)])).await?;
            cluster.quota.set_limit(limit);
            let (plan, state) = (plan(&cluster, &scope)?, cluster.store.view());
            let foresee = |bytes_max| {
                plan.first_refusal(&state, &Principal::Anonymous, &cluster.quota, bytes_max)
            };
            ensure_matches!(
                "a lower limit of values",
                foresee(49),
                Some((0, Reason::TooLarge { .. }))
            );
            let (foreseen, mut refusal) = (foresee(50), None);
            for (number, batch) in plan.batches.iter().enumerate() {
                let request = batch_request(batch.iter().map(|it| it.command(value.clone())));
                refusal =
                    refusal.or(cluster.serve(request, 0).await.err().map(|it| (number, it.reason)));
            }
            ensure!(
                foreseen == refusal && refusal == due.map(|it| (it, Reason::Quota)),
                "{foreseen:?} was foreseen at {limit} bytes, and {refusal:?} came"
            );
        }
        Ok(())
    })
}

/// A follower's look at its store, in which each entry makes a revision.
fn observe(times: &mut RevisionTimes, second: u64, applied: u64, committed: Option<u64>) {
    let at = Time(0) + Duration::from_secs(second);
    let contact = committed.map(|it| LeaderContact { at, committed: Index(it), is_leader: false });
    times.observe((at, second), (Index(applied), applied), contact);
}

#[test]
fn a_revision_has_a_time_only_if_the_node_was_up_to_date() {
    let mut times = RevisionTimes::default();
    let steps = [
        // It replays its log, and catches up.
        (0, 1, None, false),
        (1, 2, Some(3), false),
        (2, 3, Some(4), false),
        // Under load it is always a little behind.
        (3, 4, Some(5), true),
        (4, 5, Some(6), true),
        (7, 6, Some(6), true),
        // It was frozen, and first reads old messages.
        (60, 7, Some(7), false),
        (61, 8, Some(9), false),
        (62, 9, Some(9), false),
        (63, 10, Some(20), true),
        // It falls far behind.
        (68, 11, Some(30), false),
    ];
    for (second, applied, committed, _) in steps {
        observe(&mut times, second, applied, committed);
    }
    for (second, revision, _, is_known) in steps {
        assert_eq!(times.time_of(revision), is_known.then_some(second), "{revision}");
    }
}

#[test]
fn what_a_node_has_missed_while_its_machine_was_suspended_has_no_time() {
    for is_leader in [false, true] {
        let mut times = RevisionTimes::default();
        for (second, unix_time) in (0..).zip([0, 1, 2, 3603, 3604, 3605, 3606, 3607]) {
            let at = Time(0) + Duration::from_secs(second);
            let contact = LeaderContact { at, committed: Index(second + 1), is_leader };
            times.observe((at, unix_time), (Index(second), second), Some(contact));
        }
        assert_eq!(Vec::from_iter((0..8).filter_map(|it| times.time_of(it))), [2, 3607]);
    }
}

#[test]
fn a_new_leader_has_no_backlog() {
    let (mut times, at) = (RevisionTimes::default(), Time(0) + Duration::from_secs(60));
    observe(&mut times, 0, 1, Some(1));
    let contact = LeaderContact { at, committed: Index(1), is_leader: true };
    times.observe((at, 60), (Index(1), 1), Some(contact));
    assert!(times.is_current(at));
}

#[test]
fn a_revision_gets_no_time_from_its_neighbours() {
    let mut times = RevisionTimes::default();
    // The wall clock is the same throughout, as it is for old times within one minute.
    for (revision, second) in [(1, 0), (2, 1), (3, 30), (4, 31)] {
        let at = Time(0) + Duration::from_secs(second);
        let contact = LeaderContact { at, committed: Index(revision), is_leader: true };
        times.observe((at, 60), (Index(revision), revision), Some(contact));
    }
    assert_eq!([2, 3, 4].map(|it| times.time_of(it)), [Some(60), None, Some(60)]);
}

#[test]
fn old_times_lose_their_seconds_and_are_forgotten_at_last() {
    let (mut times, last) = (RevisionTimes::default(), 30 * 86_400);
    (0..=last).step_by(5).for_each(|it| observe(&mut times, it, it, Some(it)));
    let week_ago = last - 7 * 86_400;
    let found = [5, week_ago + 25, last - 5].map(|it| times.time_of(it));
    assert_eq!(found, [None, Some(week_ago), Some(last - 5)]);
}
