//! Which map the coordinator `a` proposes after it has asked `b` and `c`.

use carp::{Change, ShardMap};
use raft_core::state_machine::StateMachine;

use super::call::ms;
use super::ownership::{map_after, map_of, set_map_command, to_cluster_name};
use super::snapshot::position_at;
use crate::internal::serving::Verdict;
use crate::internal::sharding::{
    Absence, ClientAccess, Finding, Input, MapFile, MapSync, REVISION_BUMP, Step, StoreId,
};
use crate::sharding::Report;
use crate::store::shared::SharedStore;

/// The map of the backup, and the one after `a` has given its slots away.
fn maps() -> [ShardMap; 2] {
    let old = map_of(&["a", "b", "c"]);
    [old.clone(), map_after(&old, Change::Drain(to_cluster_name("a")))]
}

pub(super) fn silent() -> Finding {
    Finding::absent(Absence::Down(String::new()))
}

pub(super) fn reporting(cluster: &str, map: &ShardMap) -> Finding {
    let report = Report {
        cluster: to_cluster_name(cluster),
        epoch: map.epoch(),
        map: Some(map.to_json().into()),
        gained_slots: Vec::new(),
        slots_serving: 0,
        keys: 0,
        import: None,
        imported: Default::default(),
    };
    Finding { report: Ok(Some(report)), ..silent() }
}

#[derive(Clone, Copy, PartialEq)]
enum Restored {
    Never,
    JustNow,
    LongAgo,
}

fn proposal(
    restored: Restored,
    file: Option<&ShardMap>,
    findings: [Finding; 2],
) -> Option<ShardMap> {
    let mut store = SharedStore::new();
    store.apply(position_at(1), &set_map_command("a", &maps()[0]));
    if restored != Restored::Never {
        store.raise_revisions(REVISION_BUMP);
    }
    let mut store = store.view();
    // Otherwise it would first give the store an id.
    if findings.iter().all(|it| it.with_map().is_some_and(|it| it.epoch == maps()[0].epoch())) {
        store.store_id = Some(StoreId::new(1));
    }
    let file = file.map(|it| MapFile {
        cluster: to_cluster_name("a"),
        path: "carp.json".to_owned(),
        text: it.to_json().into(),
    });
    let mut sync = MapSync::new(file, ClientAccess::Open, 1);
    sync.set_verdict(Verdict {
        has_unchecked_slots: restored != Restored::LongAgo,
        ..Verdict::default()
    });
    let first = sync.step(ms(0), &store, Input::Done);
    assert!(matches!(first, Some(Step::Survey { .. })), "{first:?}");
    match sync.step(ms(1), &store, Input::Surveyed(findings.into()))? {
        Step::Send { map_json, .. } => Some(ShardMap::from_json(&map_json).unwrap()),
        step => panic!("{step:?}"),
    }
}

#[test]
fn a_restored_coordinator_prefers_the_newest_map_to_its_file() {
    let [old, new] = maps();
    for restored in [Restored::JustNow, Restored::LongAgo, Restored::Never] {
        let findings = [reporting("b", &old), reporting("c", &new)];
        // Any other refuses a map that takes its slots, and does not use its file either.
        let expected = (restored != Restored::Never).then(|| new.clone());
        assert_eq!(proposal(restored, Some(&new), findings), expected);
    }
}

#[test]
fn a_silent_cluster_holds_up_the_file_only_right_after_a_restore() {
    let [old, new] = maps();
    let epoch =
        |restored, c| Some(proposal(restored, Some(&new), [reporting("b", &old), c])?.epoch());
    assert_eq!(epoch(Restored::JustNow, silent()), None);
    assert_eq!(epoch(Restored::JustNow, reporting("c", &old)), Some(new.epoch()));
    assert_eq!(epoch(Restored::LongAgo, silent()), Some(new.epoch()));
    assert_eq!(epoch(Restored::Never, silent()), Some(new.epoch()));
}

#[test]
fn a_restored_coordinator_records_no_move_while_a_cluster_is_silent() {
    let [old, _] = maps();
    let owner = |map: &ShardMap, slot| map.owner(slot).unwrap().id.to_string();
    let slot = old.slot_bits().all_slots().find(|it| owner(&old, *it) == "c").unwrap();
    let mut b = reporting("b", &old);
    b.report.as_mut().unwrap().as_mut().unwrap().gained_slots.push((slot, 2));
    assert_eq!(proposal(Restored::JustNow, None, [b.clone(), silent()]), None);
    let recorded = proposal(Restored::JustNow, None, [b, reporting("c", &old)]);
    assert_eq!(owner(&recorded.unwrap(), slot), "b");
}

#[test]
fn a_coordinator_that_was_alone_in_its_backup_asks_the_members_of_its_file() {
    let mut store = SharedStore::new();
    store.apply(position_at(1), &set_map_command("a", &map_of(&["a"])));
    store.raise_revisions(REVISION_BUMP);
    let mut store = store.view();
    store.store_id = Some(StoreId::new(1));
    let (cluster, text) = (to_cluster_name("a"), maps()[1].to_json().into());
    let file = MapFile { cluster, path: "carp.json".to_owned(), text };
    let new = || Finding { report: Ok(None), ..silent() };
    for (c, uses_file) in [(silent(), false), (new(), true)] {
        let mut sync = MapSync::new(Some(file.clone()), ClientAccess::Open, 1);
        sync.set_verdict(Verdict { has_unchecked_slots: true, ..Verdict::default() });
        let first = sync.step(ms(0), &store, Input::Done);
        assert!(matches!(first, Some(Step::Survey { members, .. }) if members.len() == 2));
        let step = sync.step(ms(1), &store, Input::Surveyed(vec![new(), c]));
        assert_eq!(step.is_some(), uses_file);
    }
}
