//! Which slots the restored cluster `a` may serve, and which maps may take slots from it.

use carp::moves::{Import, MoveId};
use serde_json::json;

use super::*;
use crate::internal::keep_share_of;
use crate::internal::sharding::{Absence, MapFile, StoreId};
use crate::sharding::gate::check_new_map;
use crate::sharding::restored::{self, check_slots, members_to_ask};

fn check(store: &Store, b: Finding, c: Finding) -> Result<(), String> {
    check_slots(store, None, &members_to_ask(store, None), &[b, c])
}

fn count_empty_slots(store: &Store, map: &ShardMap) -> usize {
    restored::count_empty_slots(store, map.to_json().as_bytes())
}

fn import(from: &str, to: &str, is_ready: bool) -> Import {
    let (id, slot) = (MoveId { from: name(from), to: name(to), number: 1 }, slot_of(from));
    Import { id, slots: vec![slot], received: is_ready.then(|| vec![(slot, 2)]) }
}

fn with_unpublished(store: &SharedStore, from: &str, to: &str) -> Store {
    with_moves(store, "unpublished", json!({ slot_of(from).0.to_string(): [to, 2] }))
}

#[test]
fn only_a_restored_member_among_others_doubts_its_slots() {
    let map = first_map();
    let stores = [
        restored("a", &map),
        cluster("a", &map),
        restored("d", &map),
        restored("a", &map_of(&["a"])),
    ];
    assert_eq!(
        stores.map(|it| !members_to_ask(&it.view(), None).is_empty()),
        [true, false, false, false]
    );
}

#[test]
fn it_waits_for_each_member_of_the_newest_map() {
    let map = first_map();
    let (store, b) = (restored("a", &map).view(), || reporting("b", &map));
    assert_eq!(check(&store, b(), reporting("c", &map)), Ok(()));
    assert_refused(check(&store, b(), silent()), "cluster c may have taken over");
    assert_refused(check(&store, b(), emptied()), "has no map itself");
    assert_eq!(check(&store, reporting("b", &without("c")), silent()), Ok(()));
}

#[test]
fn it_waits_only_for_moves_that_may_have_taken_its_own_slots() {
    let map = first_map();
    let check = |b| check(&restored("a", &map).view(), b, reporting("c", &map));
    let importing = |from, is_ready| {
        reporting_with("b", &map, |it| it.import = Some(import(from, "b", is_ready)))
    };
    assert_refused(check(importing("a", true)), "has taken over");
    assert_refused(check(gaining("b", &map, "a")), "has taken over");
    assert_refused(check(reporting("b", &moved("a", "b", 2))), "slots have left");
    let unknown_slot = reporting_with("b", &map, |it| it.gained_slots.push((Slot(16), 2)));
    for b in [importing("a", false), importing("c", true), gaining("b", &map, "c"), unknown_slot] {
        assert_eq!(check(b), Ok(()));
    }
}

#[test]
fn it_waits_until_an_import_from_before_the_backup_is_settled() {
    let map = moved("b", "c", 3);
    let store = restored("a", &map);
    let check = |store| check(&store, reporting("b", &map), reporting("c", &map));
    let importing = |is_ready| with_moves(&store, "import", json!(import("b", "a", is_ready)));
    assert_eq!(check(importing(false)), Ok(()));
    assert_refused(check(importing(true)), "not settled");
    assert_refused(check(with_unpublished(&store, "b", "a")), "not settled");
}

#[test]
fn a_slot_counts_as_empty_if_it_came_by_a_move_after_the_backup() {
    let (store, gained) = (restored("a", &first_map()), moved("b", "a", 2));
    let source_is_gone = edited(&gained, |it| it.forget_member(&name("b")).unwrap());
    for map in [&gained, &moved("b", "a", 3), &source_is_gone] {
        assert_eq!(count_empty_slots(&store.view(), map), 1);
    }
    for map in [moved("b", "c", 2), moved("a", "a", 3), without("b")] {
        assert_eq!(count_empty_slots(&store.view(), &map), 0);
    }
    let has_the_keys = with_moves(&store, "import", json!(import("b", "a", true)));
    assert_eq!(count_empty_slots(&has_the_keys, &gained), 0);
    assert_eq!(count_empty_slots(&cluster("a", &first_map()).view(), &gained), 0);
}

#[test]
fn a_map_takes_unreleased_slots_only_within_one_store_or_after_a_restore() {
    let (map, [ours, theirs]) = (moved("a", "b", 2), [1, 2].map(|it| Some(StoreId::new(it))));
    let mut store = restored("a", &first_map()).view();
    assert_eq!(check_new_map(&store, &map, None), Ok(()));
    store.store_id = ours;
    assert_eq!(check_new_map(&store, &map, ours), Ok(()));
    assert_refused(check_new_map(&store, &map, theirs), "that of the store");
    assert_refused(check_new_map(&store, &map, None), "have not moved");
}

#[test]
fn without_ids_only_a_forgotten_member_explains_a_new_owner() {
    let store = cluster("a", &first_map());
    for map in [moved("a", "b", 2), moved("a", "b", 3), moved("b", "a", 2)] {
        assert_refused(check_new_map(&store.view(), &map, None), "have not moved");
    }
    let left_after_move = edited(&moved("a", "b", 2), |it| it.forget_member(&name("a")).unwrap());
    assert_refused(check_new_map(&store.view(), &left_after_move, None), "gives 1 slots");
    assert_eq!(check_new_map(&store.view(), &without("b"), None), Ok(()));
    let store = with_unpublished(&store, "b", "a");
    assert_eq!(check_new_map(&store, &without("a"), None), Ok(()));
    assert_refused(check_new_map(&store, &moved("b", "c", 3), None), "have not moved");
}

#[test]
fn a_backup_from_before_sharding_keeps_only_the_keys_of_its_member() {
    let mut store = SharedStore::new();
    for (index, owner) in (1..).zip(["a", "b"]) {
        store.apply(position_at(index), &encode_as_command(&put(&key_of(owner), "v")));
    }
    assert_refused(keep_share_of(&mut store, &name("d"), first_map()), "does not list d");
    keep_share_of(&mut store, &name("a"), first_map()).unwrap();
    assert_eq!(store.view().key_count(), 1);
    assert!(store.get(key_of("a").as_bytes()).unwrap().0.is_some());
    assert_refused(keep_share_of(&mut store, &name("a"), first_map()), "a shard map of its own");
}

#[test]
fn it_waits_until_all_have_it_at_its_new_urls() {
    let urls = vec!["http://new:1".to_owned()];
    let map = edited(&first_map(), |it| it.set_urls(&name("a"), urls).unwrap());
    let check = |c| check(&restored("a", &map).view(), reporting("b", &map), c);
    assert_refused(check(reporting("c", &first_map())), "c has this one at other URLs");
    assert_eq!(check(reporting("c", &map)), Ok(()));
}

#[test]
fn a_false_start_waits_although_the_map_that_has_it_elsewhere_is_newer() {
    let newer = edited(&first_map(), |it| {
        it.set_urls(&name("a"), vec!["http://new:1".to_owned()]).unwrap()
    });
    let result =
        check(&restored("a", &first_map()).view(), reporting("b", &newer), reporting("c", &newer));
    assert_refused(result, "b has this one at other URLs");
}

#[test]
fn it_advises_to_forget_only_a_cluster_whose_ports_are_closed() {
    let (map, store) = (first_map(), restored("a", &first_map()).view());
    let advises = |c| check(&store, reporting("b", &map), c).unwrap_err().contains("forget");
    assert!(advises(silent()));
    for absence in [Absence::Slow, Absence::Stranger] {
        assert!(!advises(Finding::absent(absence(String::new()))));
    }
    let added = paced(&map_of(&["a", "b", "c", "d"]), 1);
    assert!(!advises(reporting("c", &added)));
}

#[test]
fn alone_in_its_map_it_waits_for_the_clusters_of_its_file_whatever_the_epoch() {
    let (lone, cluster) = (paced(&map_of(&["a"]), 1), name("a"));
    let file =
        MapFile { cluster, path: "carp.json".to_owned(), text: first_map().to_json().into() };
    let store = restored("a", &lone).view();
    let check =
        |b| check_slots(&store, Some(&file), &members_to_ask(&store, Some(&file)), &[b, silent()]);
    for b in [emptied(), reporting("b", &paced(&lone, 2))] {
        assert_refused(check(b), "since the backup: c.");
    }
    let without_c = paced(&paced(&map_of(&["a", "b"]), 1), 2);
    assert_eq!(check(reporting("b", &without_c)), Ok(()));
}
