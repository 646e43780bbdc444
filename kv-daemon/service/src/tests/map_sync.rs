//! Which map the coordinator `a` proposes after it has asked `b` and `c`.

use carp::{Change, ShardMap};
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_api::store_id::StoreId;
use raft_core::state_machine::StateMachine;

use super::call::ms;
use super::ownership::{map_after, map_of, set_map_command, to_cluster_name};
use super::snapshot::position_at;
use crate::sharding::Report;
use crate::sharding::map_sync::{MapFile, MapSync};
use crate::sharding::steps::{Absence, ClientAccess, Finding, Input, Step};
use crate::store::level::{MEMBER_ID_LEVEL, encode_raise};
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

fn step(file: Option<&ShardMap>, level: u32, findings: [Finding; 2]) -> Option<Step> {
    let mut store = SharedStore::new();
    store.apply(position_at(1), &set_map_command("a", &maps()[0]));
    store.apply(position_at(2), &encode_raise(level));
    let mut store = store.view();
    store.store_id = Some(StoreId::new(1));
    let file = file.map(|it| MapFile {
        cluster: to_cluster_name("a"),
        path: "carp.json".to_owned(),
        text: it.to_json().into(),
    });
    let mut sync = MapSync::new(file, 1, ClientAccess::Open, 1);
    let first = sync.step(ms(0), &store, Input::Done);
    assert!(matches!(first, Some(Step::Survey { .. })), "{first:?}");
    sync.step(ms(1), &store, Input::Surveyed(findings.into()))
}

#[test]
fn a_silent_cluster_does_not_hold_up_a_newer_file() {
    let [old, new] = maps();
    let step = step(Some(&new), LEVEL_FLOOR, [reporting("b", &old), silent()]);
    let Some(Step::Send { map_json, .. }) = step else { panic!("{step:?}") };
    assert_eq!(ShardMap::from_json(&map_json).unwrap().epoch(), new.epoch());
}

#[test]
fn ids_are_filled_in_only_once_all_members_have_the_level_and_the_map() {
    let [map, _] = maps();
    let at = |level: u32, name, map| Finding { level: level.into(), ..reporting(name, map) };
    let mut other = map.clone();
    other.set_urls(&to_cluster_name("c"), Vec::new()).unwrap();
    carp::internal::count_as_one_change(&mut other, carp::Epoch(0));
    for (own_level, c, fills) in [
        (MEMBER_ID_LEVEL, at(MEMBER_ID_LEVEL, "c", &map), true),
        (LEVEL_FLOOR, at(MEMBER_ID_LEVEL, "c", &map), false),
        (MEMBER_ID_LEVEL, at(LEVEL_FLOOR, "c", &map), false),
        (MEMBER_ID_LEVEL, at(MEMBER_ID_LEVEL, "c", &other), false),
        (MEMBER_ID_LEVEL, silent(), false),
    ] {
        let step = step(None, own_level, [at(MEMBER_ID_LEVEL, "b", &map), c.clone()]);
        assert_eq!(step == Some(Step::FillIds), fills, "{own_level} {c:?}");
    }
}
